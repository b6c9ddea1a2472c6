//! Emulated disks with volatile write caches and one power supply.
//!
//! Each disk is a file of a FUSE file system. A loop device on that file passes on the writes of a
//! real file system, and turns its flushes into syncs of the file. A power cut keeps a random part
//! of each cache.
//!
//! The FUSE server is a process of its own, in a mount namespace of its own. A process cannot end
//! while it waits for a disk, and the last one in a namespace waits for all of its file systems to
//! be unmounted. Either would deadlock a server that is killed.

mod cache;
mod fuse;

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::Shutdown;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;

use self::cache::CachedDisk;
use self::fuse::{Connection, Operation, REQUEST_BYTES_MAX, Request};
use super::wires;
use crate::rng::Rng;

/// Probabilities that a cached block outlasts a power cut. Each disk draws one.
/// With a higher one, a disk that gets no flushes would often lose nothing.
const KEPT_PERMILLE: [u64; 5] = [0, 100, 300, 500, 800];
/// A cut that waits for a write comes at most this many requests after that write.
const REQUESTS_AFTER_MATCH_MAX: u64 = 3;
/// The deadline for a cut that waits for a write, on a slow machine.
const PATIENCE: Duration = Duration::from_secs(120);

/// What a disk does when it is asked to flush its cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flushes {
    /// It stores the cache, and then answers.
    Obeyed,
    /// It answers at once. A power cut loses its whole cache, which leaves an older state of the
    /// file system without any sign of damage.
    Ignored,
}

/// When the power is cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Moment {
    /// Between the next two requests.
    Now,
    /// Just after the next write whose data contain this text.
    AfterWriteOf(&'static str),
}

/// The disks while they have power. Dropping this unmounts their files and ends their server.
#[derive(Debug)]
pub struct Device {
    server: Child,
    control: UnixStream,
    mount_point: PathBuf,
}

impl Device {
    /// Serves `images` as the files of [`Device::file`], in the empty directory `mount_point`. The
    /// seed decides what a power cut keeps.
    ///
    /// # Errors
    /// This machine lacks FUSE, or this process the right to mount it.
    pub fn power_on(images: &[PathBuf], mount_point: &Path, flushes: Flushes, seed: u64) -> Result<Device, String> {
        let failed = |cause: io::Error| format!("cannot start an emulated disk on /dev/fuse: {cause}");
        let fuse = File::options().read(true).write(true).open("/dev/fuse").map_err(failed)?;
        let (control, their_control) = UnixStream::pair().map_err(failed)?;
        control.set_read_timeout(Some(PATIENCE)).map_err(failed)?;

        let mut server = Command::new("unshare");
        server.arg("--mount").arg(wires::program()).args(["device", "--seed", &seed.to_string()]);
        server.args((flushes == Flushes::Ignored).then_some("--ignores-flushes")).args(images);
        server.stdin(fuse.try_clone().map_err(failed)?).stdout(OwnedFd::from(their_control));
        // In a group of its own, the server outlasts a Ctrl-C until its disks are unmounted.
        let server = server.env("PATH", wires::path()).process_group(0).spawn().map_err(failed)?;
        let device = Device { server, control, mount_point: mount_point.to_owned() };

        let mut mount = Command::new("mount");
        mount.args(["--internal-only", "-t", "fuse", "-o", "fd=0,rootmode=40000,user_id=0,group_id=0", "disks"]);
        let mounted = mount.arg(mount_point).env("PATH", wires::path()).stdin(fuse).output().map_err(failed)?;
        if !mounted.status.success() {
            return Err(format!("cannot mount FUSE: {}", String::from_utf8_lossy(&mounted.stderr).trim()));
        }
        Ok(device)
    }

    /// The file for the loop device of a disk.
    #[must_use]
    pub fn file(&self, disk: usize) -> PathBuf {
        self.mount_point.join(disk.to_string())
    }

    /// Cuts the power of all disks at one moment, and then calls `observe`.
    ///
    /// No request is answered while `observe` runs, so each sync that it knows of has preceded the
    /// cut. It must not wait for a disk. Afterwards the disks answer again, but store nothing.
    ///
    /// # Errors
    /// The server has ended, or the moment has not come in time.
    pub fn cut_power<T>(&mut self, moment: Moment, observe: impl FnOnce() -> T) -> Result<T, String> {
        let failed = |cause: io::Error| format!("cannot cut the power of the emulated disks ({moment:?}): {cause}");
        let text = match moment {
            Moment::Now => "",
            Moment::AfterWriteOf(text) => text,
        };
        self.control.write_all(format!("{text}\n").as_bytes()).map_err(failed)?;
        self.control.read_exact(&mut [0]).map_err(failed)?;

        let observed = observe();
        self.control.write_all(b"\n").map_err(failed)?;
        Ok(observed)
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        // Lazily, because a loop device closes its file a moment after its last use. This fails
        // only if the mount has failed before.
        let _ = wires::run(Command::new("umount").args(["--lazy", "--no-canonicalize"]).arg(&self.mount_point));
        let _ = self.control.shutdown(Shutdown::Both);
        let _ = self.server.wait();
    }
}

/// The main function of the server. Its stdin is the connection to FUSE, and its stdout the socket
/// of its [`Device`]. It ends when either is closed.
///
/// # Errors
/// An image cannot be read or written.
pub fn serve(images: &[PathBuf], flushes: Flushes, seed: u64) -> Result<(), String> {
    let served = Server::new(images, flushes, seed).and_then(|mut server| server.run());
    match served {
        Err(cause) if Errno::from_io_error(&cause) == Some(Errno::NODEV) => Ok(()),
        served => served.map_err(|cause| format!("the emulated disks have failed: {cause}")),
    }
}

struct Server {
    connection: Connection,
    control: BufReader<UnixStream>,
    disks: Vec<CachedDisk>,
    flushes: Flushes,
    rng: Rng,
    cut: Cut,
}

/// The progress of the power cut.
enum Cut {
    NotAsked,
    AfterWriteOf(String),
    AfterRequests(u64),
}

impl Server {
    fn new(images: &[PathBuf], flushes: Flushes, seed: u64) -> io::Result<Server> {
        let open = |image| File::options().read(true).write(true).open(image).map(CachedDisk::new);
        let disks = images.iter().map(open).collect::<io::Result<Vec<_>>>()?;
        let lengths = disks.iter().map(CachedDisk::len).collect::<io::Result<_>>()?;

        let connection = Connection { device: io::stdin().as_fd().try_clone_to_owned()?.into(), lengths };
        let control = BufReader::new(io::stdout().as_fd().try_clone_to_owned()?.into());
        Ok(Server { connection, control, disks, flushes, rng: Rng::new(seed), cut: Cut::NotAsked })
    }

    fn run(&mut self) -> io::Result<()> {
        let mut buffer = vec![0; REQUEST_BYTES_MAX];
        loop {
            if self.wait_for_input()? == Input::Control {
                let mut text = String::new();
                if self.control.read_line(&mut text)? == 0 {
                    return Ok(());
                }
                text.pop();
                self.cut = if text.is_empty() { Cut::AfterRequests(0) } else { Cut::AfterWriteOf(text) };
            } else {
                match self.connection.receive(&mut buffer) {
                    Ok(Some(request)) => self.on_request(&request)?,
                    Ok(None) => {}
                    // The file system is not mounted yet.
                    Err(cause) if cause.kind() == io::ErrorKind::PermissionDenied => {
                        std::thread::sleep(Duration::from_millis(1));
                    }
                    Err(cause) => return Err(cause),
                }
            }

            if matches!(self.cut, Cut::AfterRequests(0)) {
                self.cut_power()?;
            }
        }
    }

    fn wait_for_input(&self) -> io::Result<Input> {
        let mut inputs =
            [PollFd::new(self.control.get_ref(), PollFlags::IN), PollFd::new(&self.connection.device, PollFlags::IN)];
        rustix::io::retry_on_intr(|| poll(&mut inputs, None))?;
        Ok(if inputs[0].revents().is_empty() { Input::Kernel } else { Input::Control })
    }

    fn on_request(&mut self, request: &Request<'_>) -> io::Result<()> {
        let disk = &mut self.disks[request.file];
        let mut read = Vec::new();
        match request.operation {
            Operation::Read { at, len } => read = disk.read(at, len)?,
            Operation::Write { at, bytes } => disk.write(at, bytes, Instant::now())?,
            Operation::Sync if self.flushes == Flushes::Obeyed => disk.flush()?,
            Operation::Sync => {}
        }

        match (&mut self.cut, &request.operation) {
            (Cut::AfterRequests(left), _) => *left -= 1,
            (Cut::AfterWriteOf(text), Operation::Write { bytes, .. })
                if bytes.windows(text.len()).any(|window| window == text.as_bytes()) =>
            {
                self.cut = Cut::AfterRequests(self.rng.below(REQUESTS_AFTER_MATCH_MAX + 1));
            }
            _ => {}
        }
        self.connection.answer(request, &read)
    }

    /// Cuts the power, reports that, and waits until the report is confirmed.
    fn cut_power(&mut self) -> io::Result<()> {
        self.cut = Cut::NotAsked;
        for disk in &mut self.disks {
            let kept_permille = match self.flushes {
                Flushes::Obeyed => *self.rng.pick(&KEPT_PERMILLE),
                Flushes::Ignored => 0,
            };
            disk.cut_power(kept_permille, &mut self.rng)?;
        }

        self.control.get_mut().write_all(b"\n")?;
        self.control.skip_until(b'\n').map(drop)
    }
}

#[derive(PartialEq, Eq)]
enum Input {
    Control,
    Kernel,
}
