//! Measures the output that the reader of stdout has not read yet.
//!
//! | stdout | measured by |
//! |---|---|
//! | a pipe | `FIONREAD` |
//! | a pipe of macOS, whose writing end has no `FIONREAD` | the size that `fstat` gives |
//! | a Unix socket of Linux, such as a "pipe" of Node.js | the kernel's socket diagnostics |
//! | any other socket; a named pipe of macOS | nothing |

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// The kernel's buffer between stdout and the program that reads it.
#[derive(Debug)]
pub(super) struct Backlog {
    stdout: File,
    kind: Kind,
}

#[derive(Debug)]
enum Kind {
    Pipe,
    MacPipe,
    #[cfg(target_os = "linux")]
    Socket(diagnostics::SendQueue),
}

impl Kind {
    fn of_pipe(metadata: &Metadata) -> io::Result<Kind> {
        if !cfg!(target_os = "macos") {
            return Ok(Kind::Pipe);
        }
        // Only a named pipe belongs to a device.
        if metadata.dev() == 0 { Ok(Kind::MacPipe) } else { Err(io::ErrorKind::Unsupported.into()) }
    }

    #[cfg(target_os = "linux")]
    fn of_socket(metadata: &Metadata) -> io::Result<Kind> {
        diagnostics::SendQueue::open(metadata.ino()).map(Kind::Socket)
    }

    #[cfg(not(target_os = "linux"))]
    fn of_socket(_: &Metadata) -> io::Result<Kind> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// The result of a measurement.
#[derive(Debug, Clone, Copy)]
pub(super) enum Unread {
    /// An upper bound of the unread bytes. It is 0 once all output is read.
    AtMost(u64),
    /// The reader is gone, and the kernel has discarded an unknown amount of output.
    Discarded,
}

/// Whether all output that was handed to a write has reached the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Writes {
    Complete,
    /// A write is in progress, or has failed.
    Incomplete,
}

impl Backlog {
    /// `None` for a file or a terminal, where written output counts as delivered.
    ///
    /// # Errors
    /// If stdout has a buffer that cannot be measured.
    pub(super) fn of(stdout: &File) -> io::Result<Option<Backlog>> {
        let metadata = stdout.metadata()?;
        let file_type = metadata.file_type();
        if !file_type.is_fifo() && !file_type.is_socket() {
            return Ok(None);
        }

        let kind = if file_type.is_fifo() { Kind::of_pipe(&metadata)? } else { Kind::of_socket(&metadata)? };
        Ok(Some(Backlog { stdout: stdout.try_clone()?, kind }))
    }

    /// Measures the buffer. No write may begin meanwhile if `writes` is `Complete`.
    #[cfg_attr(not(target_os = "linux"), allow(unused_variables, reason = "only sockets need `writes`"))]
    pub(super) fn measure(&self, writes: Writes) -> io::Result<Unread> {
        // A close empties the buffer of a socket, or of a pipe of macOS. So look for a close after
        // the measurement.
        match &self.kind {
            Kind::Pipe => Ok(Unread::AtMost(rustix::io::ioctl_fionread(&self.stdout)?)),
            Kind::MacPipe => {
                let bytes = self.stdout.metadata()?.len();
                let is_closed = self.events()?.intersects(PollFlags::HUP | PollFlags::ERR);
                Ok(if is_closed { Unread::Discarded } else { Unread::AtMost(bytes) })
            }
            #[cfg(target_os = "linux")]
            Kind::Socket(queue) => {
                let bytes = queue.bytes()?;
                let events = self.events()?;

                // A close that discards output leaves an error on the socket, but a blocked write
                // clears that error.
                let may_hide_error = events.contains(PollFlags::HUP) && writes == Writes::Incomplete;
                let is_discarded = events.contains(PollFlags::ERR) || may_hide_error;
                Ok(if is_discarded { Unread::Discarded } else { Unread::AtMost(bytes) })
            }
        }
    }

    fn events(&self) -> io::Result<PollFlags> {
        // macOS reports a hang-up only if some event is requested.
        let mut fds = [PollFd::new(&self.stdout, PollFlags::OUT)];
        poll(&mut fds, Some(&Timespec { tv_sec: 0, tv_nsec: 0 }))?;
        Ok(fds[0].revents())
    }
}

/// The send queue of a Unix socket, from `sock_diag(7)`. The ioctl `SIOCOUTQ` gives the same
/// number, but needs unsafe code.
#[cfg(target_os = "linux")]
mod diagnostics {
    use std::io;
    use std::os::fd::OwnedFd;

    use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with};

    #[derive(Debug)]
    pub(super) struct SendQueue {
        netlink: OwnedFd,
        inode: u32,
    }

    impl SendQueue {
        /// Fails unless `inode` is a Unix socket of this process's network namespace.
        pub(super) fn open(inode: u64) -> io::Result<SendQueue> {
            let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
            let netlink = socket_with(AddressFamily::NETLINK, SocketType::DGRAM, flags, Some(netlink::SOCK_DIAG))?;
            let queue = SendQueue { netlink, inode: u32::try_from(inode).map_err(io::Error::other)? };
            queue.bytes()?;
            Ok(queue)
        }

        /// The memory of the writes that the peer has not read in full, with the kernel's overhead.
        pub(super) fn bytes(&self) -> io::Result<u64> {
            // The kernel has queued its reply when `send` returns.
            send(&self.netlink, &self.request(), SendFlags::empty())?;
            let mut reply = [0; 256];
            let (len, _) = recv(&self.netlink, &mut reply[..], RecvFlags::empty())?;
            send_queue_in(&reply[..len]).map(u64::from).ok_or_else(|| io::ErrorKind::Unsupported.into())
        }

        fn request(&self) -> Vec<u8> {
            let mut request = Vec::new();

            // `nlmsghdr`: length, type, flags, and zeros for the sequence number and the port.
            request.extend(REQUEST_BYTES.to_ne_bytes());
            request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
            request.extend(NLM_F_REQUEST.to_ne_bytes());
            request.extend([0; 8]);

            // `unix_diag_req`: family, any state, inode, the wanted attribute, any cookie.
            request.extend([AF_UNIX, 0, 0, 0]);
            request.extend(u32::MAX.to_ne_bytes());
            request.extend(self.inode.to_ne_bytes());
            request.extend(UDIAG_SHOW_RQLEN.to_ne_bytes());
            request.extend(u64::MAX.to_ne_bytes());
            request
        }
    }

    /// The field `udiag_wqueue` of a reply; `None` if the reply is an error.
    fn send_queue_in(reply: &[u8]) -> Option<u32> {
        let u16_at = |at: usize| Some(u16::from_ne_bytes(*reply.get(at..)?.first_chunk()?));
        if u16_at(4)? != SOCK_DIAG_BY_FAMILY {
            return None;
        }

        // Each attribute has its length and its type in four bytes, and then its value.
        let mut at = ATTRIBUTES_AT;
        while u16_at(at + 2)? != UNIX_DIAG_RQLEN {
            at += usize::from(u16_at(at)?).max(4).next_multiple_of(4);
        }
        Some(u32::from_ne_bytes(*reply.get(at + 8..)?.first_chunk()?))
    }

    const REQUEST_BYTES: u32 = 40;
    /// The size of `nlmsghdr` and `unix_diag_msg`, with which a reply begins.
    const ATTRIBUTES_AT: usize = 32;
    const AF_UNIX: u8 = 1;
    const NLM_F_REQUEST: u16 = 1;
    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    const UDIAG_SHOW_RQLEN: u32 = 0x10;
    const UNIX_DIAG_RQLEN: u16 = 4;
}
