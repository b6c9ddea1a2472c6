//! The directory of a run, `DIR/graven-cut`. It holds a log and the control page.
//!
//! The control page's file has the run's id in its name, because a disk that lies can leave any
//! bytes in a file.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use graven_node::internals::{Mount, Volume};
use graven_wal::{Disk, RealDisk, inspect};
use rustix::fs::XattrFlags;
use rustix::io::Errno;

use super::lines::RunId;
use crate::error::{CliResult, Failure};

const NAME: &str = "graven-cut";
const CONTROL_PREFIX: &str = "control-";
const CONTROL_BYTES: usize = 4096;
/// The lock file of a log, as in `wal/FORMAT.md`.
const LOCK: &str = "LOCK";
/// An extended attribute of `DIR` with the ids of the last runs that `verify` has removed. Without
/// it, a second `verify` of the same lines would take the missing files for a loss.
const VERIFIED: &str = "user.graven.cut.verified";
/// Maximum length of the attribute `VERIFIED`: 256 runs, which fit into one block of ext4.
const VERIFIED_BYTES_MAX: usize = 2048;

pub(super) struct RunDirectory {
    /// `DIR` as an absolute path without links.
    pub(super) parent: PathBuf,
    pub(super) path: PathBuf,
    pub(super) mount_point: PathBuf,
    /// The volume of `DIR`, or of its nearest ancestor that exists.
    pub(super) volume: Volume,
}

impl RunDirectory {
    /// Locates the run's directory under `dir`. Neither has to exist.
    pub(super) fn under(dir: &Path) -> CliResult<RunDirectory> {
        let failed = |error: &io::Error| Failure::io(format_args!("find {}", dir.display()), error);
        let absolute = std::path::absolute(dir).map_err(|error| failed(&error))?;

        for ancestor in absolute.ancestors() {
            match ancestor.canonicalize() {
                Ok(existing) => {
                    let missing = absolute.components().skip(ancestor.components().count());
                    let parent = PathBuf::from_iter(existing.components().chain(missing));
                    let volume = Volume::of(&existing);
                    let mount_point = mount_point(&existing, volume.mount.as_ref());
                    return Ok(RunDirectory { path: parent.join(NAME), parent, mount_point, volume });
                }
                Err(error) if is_obstacle(&error) => return Err(failed(&error)),
                Err(_) => {}
            }
        }
        Err(failed(&io::ErrorKind::NotFound.into()))
    }

    /// The id of the file system that holds the mount point, if that id outlasts a restart. ext4
    /// and btrfs derive it from their UUID, but XFS from the number of its device.
    pub(super) fn file_system_id(&self) -> Option<u64> {
        if !matches!(self.volume.filesystem(), "ext4" | "btrfs") {
            return None;
        }
        rustix::fs::statvfs(&self.mount_point).ok().map(|stat| stat.f_fsid)
    }

    pub(super) fn disk(&self) -> RealDisk {
        RealDisk::open(&self.path)
    }

    /// Creates the directory, unless an earlier run has left files in it.
    pub(super) fn create(&self) -> CliResult {
        // This removes only an empty directory.
        let _ = fs::remove_dir(&self.path);

        match fs::DirBuilder::new().mode(0o755).create(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                self.check_unused()?;
                Err(self.occupied())
            }
            created => created.map_err(|error| self.failure("create", &error)),
        }
    }

    /// The refusal of a directory that is not empty.
    fn occupied(&self) -> Failure {
        let path = self.path.display();
        let names = self.disk().list().unwrap_or_default();

        match names.first() {
            Some(name) if !names.iter().any(|name| is_file_of_run(name)) => Failure::usage(format!(
                "{path} holds no run, but other files such as {name}; move them away, because a run needs that \
                 directory for itself"
            )),
            _ => Failure::usage(format!(
                "{path} holds a run that was not verified, or that lost data; pass its lines to `graven bench cut \
                 verify`, or remove that directory"
            )),
        }
    }

    /// Durably creates the control page, and makes the whole path of the directory durable.
    pub(super) fn create_control(&self, run: RunId) -> CliResult<Control> {
        let create = || {
            let file = File::options().write(true).create_new(true).mode(0o644).open(self.control_path(run))?;
            file.write_all_at(&[0; CONTROL_BYTES], 0)?;
            file.sync_all()?;
            self.sync_path()?;
            Ok(Control(file))
        };
        create().map_err(|error| self.failure("create the control page in", &error))
    }

    /// Syncs the directory and its ancestors. The user may have created `DIR` a moment ago, and an
    /// honest disk could then lose it with the whole run.
    fn sync_path(&self) -> io::Result<()> {
        for dir in self.path.ancestors().take_while(|dir| dir.starts_with(&self.mount_point)) {
            match File::open(dir) {
                // An ancestor without read permission cannot be opened, so sync everything.
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => rustix::fs::sync(),
                opened => opened?.sync_all()?,
            }
        }
        Ok(())
    }

    /// Fails if a writer runs in the directory.
    pub(super) fn check_unused(&self) -> CliResult {
        match self.unless_lost(self.disk().lock_holder(LOCK))?.flatten() {
            Some(pid) => Err(Failure::usage(format!(
                "`graven bench cut write` still runs in {} as process {pid}; cut the power first, or end that process",
                self.path.display()
            ))),
            None => Ok(()),
        }
    }

    /// The run whose files are in the directory; `None` if no file tells that.
    pub(super) fn run(&self) -> CliResult<Option<RunId>> {
        let names = self.unless_lost(self.disk().list())?.unwrap_or_default();
        let of_name = |name: &String| RunId::try_from(name.strip_prefix(CONTROL_PREFIX)?.to_owned()).ok();
        let of_log = || u64::try_from(inspect::identity(&self.disk()).ok()?.cluster).ok().map(RunId);
        Ok(names.iter().find_map(of_name).or_else(of_log))
    }

    /// The item number in the control page; `None` if the page cannot be read.
    pub(super) fn read_control(&self, run: RunId) -> CliResult<Option<u64>> {
        let mut number = [0; 8];
        let read = File::open(self.control_path(run)).and_then(|file| file.read_exact_at(&mut number, 0));
        Ok(self.unless_lost(read)?.map(|()| u64::from_le_bytes(number)))
    }

    /// Whether `verify` has removed this run's files.
    pub(super) fn was_verified(&self, run: RunId) -> bool {
        self.verified_runs().chunks(8).any(|id| id == run.0.to_le_bytes())
    }

    /// Notes that `run` was verified. Best effort: not every file system has extended attributes.
    pub(super) fn note_verified(&self, run: RunId) {
        let mut runs = [&run.0.to_le_bytes(), self.verified_runs().as_slice()].concat();
        runs.truncate(VERIFIED_BYTES_MAX);
        let _ = rustix::fs::setxattr(&self.parent, VERIFIED, &runs, XattrFlags::empty());
    }

    fn verified_runs(&self) -> Vec<u8> {
        let mut runs = [0; VERIFIED_BYTES_MAX];
        let length = rustix::fs::getxattr(&self.parent, VERIFIED, &mut runs[..]).unwrap_or(0);
        runs[..length].to_vec()
    }

    /// Removes the run's files, and the directory unless it holds others. The removal is synced, so
    /// that the next cut cannot undo it.
    pub(super) fn remove(&self) -> io::Result<()> {
        for name in self.disk().list()?.iter().filter(|name| is_file_of_run(name)) {
            fs::remove_file(self.path.join(name))?;
        }
        fs::remove_dir(&self.path)?;
        File::open(&self.parent)?.sync_all()
    }

    /// The result of a read in the directory; `None` if the data is missing or damaged.
    pub(super) fn unless_lost<T>(&self, read: io::Result<T>) -> CliResult<Option<T>> {
        match read {
            Err(error) if is_obstacle(&error) => Err(self.failure("read", &error)),
            read => Ok(read.ok()),
        }
    }

    pub(super) fn failure(&self, operation: &str, error: &io::Error) -> Failure {
        Failure::io(format_args!("{operation} {}", self.path.display()), error)
    }

    fn control_path(&self, run: RunId) -> PathBuf {
        self.path.join(format!("{CONTROL_PREFIX}{run}"))
    }
}

/// The mount point above `dir`, which must exist and contain no links. If the kernel names no
/// mount, as on macOS, that is the highest directory on the same device.
fn mount_point(dir: &Path, mount: Option<&Mount>) -> PathBuf {
    if let Some(mount) = mount {
        return mount.point.clone();
    }

    let device = |path: &Path| fs::metadata(path).map(|found| found.dev()).ok();
    dir.ancestors().take_while(|ancestor| device(ancestor) == device(dir)).last().unwrap_or(dir).to_owned()
}

/// Whether `write` creates a file of this name. `wal/FORMAT.md` lists those of a log.
fn is_file_of_run(name: &str) -> bool {
    [LOCK, "cut", "first.new"].contains(&name)
        || name.ends_with(".seg")
        || name.starts_with(CONTROL_PREFIX)
        || name.starts_with("deleting-before-")
}

/// Whether an error says nothing about the data, but that this process cannot get at it. A damaged
/// file system can return almost any other error.
fn is_obstacle(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::ACCESS | Errno::PERM | Errno::MFILE | Errno::NFILE | Errno::NOMEM)
    )
}

/// A page that is overwritten in place and never synced again. An appended file would not do,
/// because the file system's journal can take its data to the disk.
pub(super) struct Control(File);

impl Control {
    pub(super) fn set(&self, item: u64) -> io::Result<()> {
        self.0.write_all_at(&item.to_le_bytes(), 0)
    }
}

/// The name of this machine.
pub(super) fn host() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}
