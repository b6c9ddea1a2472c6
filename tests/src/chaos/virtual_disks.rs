//! Real file systems that can lose power, each on a loop device over an [emulated
//! disk](super::device).
//!
//! - All disks lose power at the same moment. If one lost it earlier, it could lack a vote or an
//!   entry that other nodes already rely on, and no protocol survives that.
//! - Each node has a disk of its own. On a shared one, the sync of one node would also store data
//!   that another node forgot to sync.
//!
//! The mounts belong to the mount namespace of this program, and loop devices detach with their
//! last mount. So the kernel removes both when the run ends, also after a kill.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use super::device::{Device, Flushes, Moment};
use super::wires::run;
use crate::rng::Rng;

/// Size of each disk: `mkfs.xfs` makes none below 300 MiB. An image takes only the space that is
/// written.
const DISK_BYTES: u64 = 512 << 20;

/// The durable values of `wal.sync`.
pub const SYNC_METHODS: [&str; 3] = ["fdatasync", "dsync", "direct"];

/// The file system on the disks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileSystem {
    /// ext4, with a journal.
    Ext4,
    /// XFS.
    Xfs,
    /// btrfs.
    Btrfs,
}

/// A defect that makes disks lose synced data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Flaw {
    /// The disks confirm flushes that they have not done
    IgnoresFlushes,
    /// The file systems are mounted with `nobarrier`, and send no flushes
    NoBarriers,
}

impl FileSystem {
    /// Its name for `mount`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            FileSystem::Ext4 => "ext4",
            FileSystem::Xfs => "xfs",
            FileSystem::Btrfs => "btrfs",
        }
    }

    /// The file systems that this machine can make and that can have `flaw`, from a random one on.
    ///
    /// # Errors
    /// There is none, or one is missing although `GRAVEN_NO_SKIP=1` forbids skips.
    pub fn available(flaw: Option<Flaw>, rng: &mut Rng) -> Result<Vec<FileSystem>, String> {
        let mut found = Vec::new();
        for system in [FileSystem::Ext4, FileSystem::Xfs, FileSystem::Btrfs] {
            match run(system.mkfs().arg("-V")) {
                // XFS has no option to turn barriers off.
                Ok(()) if system == FileSystem::Xfs && flaw == Some(Flaw::NoBarriers) => {}
                Ok(()) => found.push(system),
                Err(why) => super::skip(&format!("power cuts on {}", system.name()), &why)?,
            }
        }

        if found.is_empty() {
            return Err("no file system can be made".to_owned());
        }
        let first = rng.below(found.len() as u64) as usize;
        found.rotate_left(first);
        Ok(found)
    }

    fn mkfs(self) -> Command {
        Command::new(format!("mkfs.{}", self.name()))
    }

    fn format(self, image: &Path) -> Result<(), String> {
        let sparse = File::create_new(image).and_then(|file| file.set_len(DISK_BYTES));
        sparse.map_err(|cause| format!("cannot write {}: {cause}", image.display()))?;

        // On so small a disk, ext4 could get blocks of 1 KiB.
        let options: &[&str] = if self == FileSystem::Ext4 { &["-b", "4096"] } else { &[] };
        run(self.mkfs().arg("-q").args(options).arg(image))
    }
}

/// Mounted disks. Dropping this unmounts them, and leaves their images.
#[derive(Debug)]
pub struct VirtualDisks {
    /// `None` while the power is off.
    device: Option<Device>,
    /// The mount point of the device's files.
    files: PathBuf,
    images: Vec<PathBuf>,
    /// The mount point of each disk.
    places: Vec<PathBuf>,
    /// The number of disks that are mounted, which are the first ones.
    mounted: usize,
    file_system: FileSystem,
    flaw: Option<Flaw>,
    rng: Rng,
}

impl VirtualDisks {
    /// Makes and mounts `count` empty disks in `directory`, which must not exist.
    ///
    /// # Errors
    /// Rights, tools, FUSE or loop devices are missing.
    pub fn create(
        directory: &Path,
        count: usize,
        file_system: FileSystem,
        flaw: Option<Flaw>,
        rng: Rng,
    ) -> Result<VirtualDisks, String> {
        let files = directory.join("device");
        let places = Vec::from_iter((1..=count).map(|number| directory.join(number.to_string())));
        let images = Vec::from_iter(places.iter().map(|place| place.with_extension("img")));
        for dir in places.iter().chain([&files]) {
            fs::create_dir_all(dir).map_err(|cause| format!("cannot make {}: {cause}", dir.display()))?;
        }
        images.iter().try_for_each(|image| file_system.format(image))?;

        let mut disks = VirtualDisks { device: None, files, images, places, mounted: 0, file_system, flaw, rng };
        disks.power_on()?;
        Ok(disks)
    }

    /// The mount point of a disk.
    #[must_use]
    pub fn place(&self, disk: usize) -> &Path {
        &self.places[disk]
    }

    /// Durably moves each of these directories to one disk, which is then mounted in its place.
    ///
    /// # Errors
    /// A system call fails.
    pub fn take_over(&mut self, directories: &[PathBuf]) -> Result<(), String> {
        for (place, directory) in self.places.iter_mut().zip(directories) {
            run(Command::new("cp").args(["--archive", "--no-target-directory"]).args([directory, place]))?;
            run(Command::new("sync").arg("--file-system").arg(&place))?;

            let emptied = fs::remove_dir_all(directory).and_then(|()| fs::create_dir(directory));
            emptied.map_err(|cause| format!("cannot empty {}: {cause}", directory.display()))?;
            run(Command::new("mount").arg("--move").args([place, directory]))?;
            place.clone_from(directory);
        }
        Ok(())
    }

    /// As [`Device::cut_power`].
    ///
    /// # Errors
    /// The power is off, or the device fails.
    pub fn cut_power<T>(&mut self, moment: Moment, observe: impl FnOnce() -> T) -> Result<T, String> {
        self.device.as_mut().ok_or("the disks have no power")?.cut_power(moment, observe)
    }

    /// Mounts what the power cut has left. No process may use the disks.
    ///
    /// # Errors
    /// A system call fails, or a file system is too damaged to be mounted.
    pub fn restart(&mut self) -> Result<(), String> {
        self.power_off()?;
        self.power_on()
    }

    fn power_on(&mut self) -> Result<(), String> {
        let flushes = if self.flaw == Some(Flaw::IgnoresFlushes) { Flushes::Ignored } else { Flushes::Obeyed };
        let options = if self.flaw == Some(Flaw::NoBarriers) { "loop,nobarrier" } else { "loop" };
        let device = self.device.insert(Device::power_on(&self.images, &self.files, flushes, self.rng.draw())?);

        for (disk, place) in self.places.iter().enumerate() {
            let mut mount = Command::new("mount");
            run(mount.args(["-t", self.file_system.name(), "-o", options]).arg(device.file(disk)).arg(place))?;
            self.mounted += 1;
        }
        Ok(())
    }

    fn power_off(&mut self) -> Result<(), String> {
        while self.mounted > 0 {
            self.mounted -= 1;
            run(Command::new("umount").arg(&self.places[self.mounted]))?;
        }
        self.device = None;
        Ok(())
    }
}

impl Drop for VirtualDisks {
    fn drop(&mut self) {
        // After an error a disk stays mounted until the mount namespace ends.
        if let Err(cause) = self.power_off() {
            eprintln!("{cause}");
        }
    }
}
