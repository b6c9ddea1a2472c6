//! The socket between `graven lock` and its guard, the child process that supervises the command.
//!
//! Both ends run the same executable, so the format may change between versions. `graven lock`
//! sends [`Notice`]s, and the guard sends [`Report`]s.

use std::io::{IoSlice, IoSliceMut, Read as _, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustix::cmsg_space;
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};
use rustix::process::Signal;

use super::members::Identity;

/// A message from `graven lock` to the guard process that supervises its command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Notice {
    /// The deadline of the session, on the clock of [`graven_net::client::since_boot`].
    Until(Duration),
    /// `graven lock` has received this signal.
    Got(Signal, Sent),
}

/// How a signal was sent to `graven lock`. This tells whether the guarded command may have received
/// the signal too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sent {
    /// A terminal sent the signal to its foreground process group, which does not include the
    /// guarded command.
    ByTerminal,
    /// The signal went either to `graven lock` alone, or to all processes of a service including
    /// the guarded command.
    Unknown,
}

/// A message from the guard process that supervises the command to `graven lock`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Report {
    /// The command has been started. Holds the identity of its process.
    Started(Identity),
    /// The command has exited with this status, and none of its processes is left.
    Ended(u8),
    /// The command could not be started, with this `errno`.
    NotStarted(u8),
    /// The guard process told the command to exit, because the lock is about to be lost.
    Lost,
}

const NOTICE_BYTES: usize = 9;
const REPORT_BYTES: usize = 13;

impl Notice {
    fn encode(self) -> [u8; NOTICE_BYTES] {
        let (kind, number) = match self {
            Notice::Until(until) => (0, u64::try_from(until.as_nanos()).unwrap_or(u64::MAX)),
            Notice::Got(signal, Sent::Unknown) => (1, signal.as_raw().unsigned_abs().into()),
            Notice::Got(signal, Sent::ByTerminal) => (2, signal.as_raw().unsigned_abs().into()),
        };
        let mut bytes = [kind; NOTICE_BYTES];
        bytes[1..].copy_from_slice(&number.to_le_bytes());
        bytes
    }

    fn decode(bytes: [u8; NOTICE_BYTES]) -> Option<Notice> {
        let [kind, number @ ..] = bytes;
        let number = u64::from_le_bytes(number);
        let signal = || Signal::from_named_raw(i32::try_from(number).ok()?);
        match kind {
            0 => Some(Notice::Until(Duration::from_nanos(number))),
            1 => Some(Notice::Got(signal()?, Sent::Unknown)),
            2 => Some(Notice::Got(signal()?, Sent::ByTerminal)),
            _ => None,
        }
    }
}

impl Report {
    fn encode(self) -> [u8; REPORT_BYTES] {
        let (kind, short, long) = match self {
            Report::Started(process) => (0, process.pid.unsigned_abs(), process.started),
            Report::Ended(status) => (1, status.into(), 0),
            Report::NotStarted(cause) => (2, cause.into(), 0),
            Report::Lost => (3, 0, 0),
        };
        let mut bytes = [kind; REPORT_BYTES];
        bytes[1..5].copy_from_slice(&short.to_le_bytes());
        bytes[5..].copy_from_slice(&long.to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Report> {
        let short = u32::from_le_bytes(*bytes.get(1..5)?.first_chunk()?);
        let started = u64::from_le_bytes(*bytes.get(5..)?.first_chunk()?);
        match bytes.first()? {
            0 => Some(Report::Started(Identity { pid: i32::try_from(short).ok()?, started })),
            1 => Some(Report::Ended(u8::try_from(short).ok()?)),
            2 => Some(Report::NotStarted(u8::try_from(short).ok()?)),
            3 => Some(Report::Lost),
            _ => None,
        }
    }
}

/// The end of the socket that `graven lock` uses to talk to its guard process.
#[derive(Debug)]
pub(super) struct Master {
    socket: UnixStream,
    received: Vec<u8>,
}

impl Master {
    /// Sends the guard process the session's first deadline, and passes it this process's stdin for
    /// the command to use.
    pub(super) fn begin(socket: UnixStream, until: Duration) -> std::io::Result<Master> {
        let stdin = std::io::stdin();
        let fds = [stdin.as_fd()];
        let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(1))];
        let mut message = SendAncillaryBuffer::new(&mut space);
        message.push(SendAncillaryMessage::ScmRights(&fds));
        sendmsg(&socket, &[IoSlice::new(&Notice::Until(until).encode())], &mut message, SendFlags::empty())?;
        socket.set_nonblocking(true)?;
        Ok(Master { socket, received: Vec::new() })
    }

    /// Sends a message to the guard process without blocking. Fails if the guard has exited, or has
    /// been suspended for so long that the socket's buffer is full.
    pub(super) fn send(&mut self, notice: Notice) -> std::io::Result<()> {
        self.socket.write_all(&notice.encode())
    }

    /// Returns all messages that the guard process has sent so far. Never blocks.
    pub(super) fn reports(&mut self) -> Vec<Report> {
        let _ = self.socket.read_to_end(&mut self.received);
        self.received.chunks_exact(REPORT_BYTES).filter_map(Report::decode).collect()
    }
}

/// The end of the socket that the guard process uses to talk to `graven lock`.
#[derive(Debug)]
pub(super) struct GuardEnd {
    socket: UnixStream,
    unread: Vec<u8>,
    /// Whether `graven lock` has ended.
    pub(super) is_alone: bool,
}

impl GuardEnd {
    /// Receives the first message of `graven lock`: the stdin to give to the command, and the
    /// session's deadline.
    pub(super) fn begin(socket: UnixStream) -> std::io::Result<(GuardEnd, OwnedFd, Duration)> {
        let mut bytes = [0; NOTICE_BYTES];
        let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(1))];
        let mut message = RecvAncillaryBuffer::new(&mut space);
        recvmsg(&socket, &mut [IoSliceMut::new(&mut bytes)], &mut message, RecvFlags::empty())?;
        let received = message.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut fds) => fds.next(),
            _ => None,
        });
        let stdin = received.ok_or(std::io::ErrorKind::InvalidData)?;
        let Some(Notice::Until(until)) = Notice::decode(bytes) else {
            return Err(std::io::ErrorKind::InvalidData.into());
        };

        // macOS has no `MSG_CMSG_CLOEXEC`, so set close-on-exec separately. The descriptor cannot
        // leak in between, because the guard process has not started a child yet.
        fcntl_setfd(&stdin, FdFlags::CLOEXEC)?;
        socket.set_nonblocking(true)?;
        Ok((GuardEnd { socket, unread: Vec::new(), is_alone: false }, stdin, until))
    }

    /// Returns the messages from `graven lock` that have arrived since the last call, without
    /// blocking.
    pub(super) fn receive(&mut self) -> Vec<Notice> {
        let mut bytes = [0; 64 * NOTICE_BYTES];
        while !self.is_alone {
            match self.socket.read(&mut bytes) {
                Ok(0) => self.is_alone = true,
                Ok(count) => self.unread.extend_from_slice(&bytes[..count]),
                Err(cause) if cause.kind() == std::io::ErrorKind::Interrupted => {}
                Err(cause) if cause.kind() == std::io::ErrorKind::WouldBlock => break,
                Err(_) => self.is_alone = true,
            }
        }

        let whole = self.unread.len() / NOTICE_BYTES * NOTICE_BYTES;
        let notices: Vec<u8> = self.unread.drain(..whole).collect();
        notices.chunks_exact(NOTICE_BYTES).filter_map(|notice| Notice::decode(*notice.first_chunk()?)).collect()
    }

    pub(super) fn report(&mut self, report: Report) {
        // Ignore write errors: the write fails only if `graven lock` has exited, and then nobody
        // needs the report.
        let _ = self.socket.write_all(&report.encode());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_and_reports_come_back_from_their_bytes() {
        let until = Duration::from_nanos(1 << 50);
        for notice in
            [Notice::Until(until), Notice::Got(Signal::TERM, Sent::Unknown), Notice::Got(Signal::INT, Sent::ByTerminal)]
        {
            assert_eq!(Notice::decode(notice.encode()), Some(notice));
        }
        let process = Identity { pid: 4_000_000, started: u64::MAX };
        for report in [Report::Started(process), Report::Ended(255), Report::NotStarted(2), Report::Lost] {
            assert_eq!(Report::decode(&report.encode()), Some(report));
        }
    }
}
