//! Notifies the service manager of readiness, shutdown and liveness, by systemd's `sd_notify`
//! protocol.
//!
//! systemd passes its socket in `NOTIFY_SOCKET` and the watchdog timeout in `WATCHDOG_USEC`.
//! Without these variables nothing is sent.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use graven_node::handle::NodeHandle;
use tracing::warn;

/// The service manager that started this process, if any.
#[derive(Debug, Default)]
pub(super) struct ServiceManager {
    socket: Option<UnixDatagram>,
    /// Watchdog timeout: the service manager kills a process that sends no keep-alive for this
    /// long.
    watchdog: Option<Duration>,
}

impl ServiceManager {
    pub(super) fn from_environment() -> ServiceManager {
        let Some(name) = std::env::var_os("NOTIFY_SOCKET") else { return ServiceManager::default() };
        let socket = match connect(&name) {
            Ok(socket) => Some(socket),
            Err(cause) => {
                warn!("cannot notify the service manager, because connecting to {} failed: {cause}", name.display());
                None
            }
        };
        let number = |name| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
        let watchdog = watchdog(number("WATCHDOG_USEC"), number("WATCHDOG_PID"), std::process::id());
        ServiceManager { socket, watchdog }
    }

    /// Tells the service manager that the node is up. A node that is repairing its log counts as
    /// up, because it already answers status requests.
    pub(super) fn ready(&self) {
        self.notify("READY=1");
    }

    pub(super) fn stopping(&self) {
        self.notify("STOPPING=1");
    }

    /// Sends watchdog keep-alives to the service manager as long as the node's protocol thread
    /// responds. During startup, keep-alives are sent unconditionally, because reading or repairing
    /// a large log takes a long time.
    pub(super) async fn keep_alive(&self, node: Arc<OnceLock<NodeHandle>>) {
        let Some(timeout) = self.watchdog else { return };
        loop {
            match node.get() {
                Some(node) if !node.answers(timeout).await => warn!("the protocol thread does not answer"),
                _ => self.notify("WATCHDOG=1"),
            }
            tokio::time::sleep(timeout / KEEP_ALIVES_PER_TIMEOUT).await;
        }
    }

    fn notify(&self, state: &str) {
        // The socket is non-blocking. If the service manager's queue is full, this message is lost.
        if let Some(Err(cause)) = self.socket.as_ref().map(|socket| socket.send(state.as_bytes())) {
            warn!("cannot send {state} to the service manager: {cause}");
        }
    }
}

/// Number of keep-alives sent per watchdog timeout. Sending several makes one late or lost
/// keep-alive harmless.
const KEEP_ALIVES_PER_TIMEOUT: u32 = 3;

/// The watchdog timeout from `WATCHDOG_USEC`. `None` if it is unset or 0, or if `WATCHDOG_PID`
/// (`pid`) names a process other than `me`.
fn watchdog(microseconds: Option<u64>, pid: Option<u64>, me: u32) -> Option<Duration> {
    let is_meant = pid.is_none_or(|pid| pid == u64::from(me));
    microseconds.filter(|time| *time > 0 && is_meant).map(Duration::from_micros)
}

fn connect(name: &OsStr) -> io::Result<UnixDatagram> {
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    socket.connect_addr(&address(name)?)?;
    Ok(socket)
}

/// Parses the service manager's socket address. `name` is a path, or starts with `@` for an
/// abstract socket on Linux.
fn address(name: &OsStr) -> io::Result<SocketAddr> {
    #[cfg(target_os = "linux")]
    if let Some(name) = name.as_bytes().strip_prefix(b"@") {
        return <SocketAddr as std::os::linux::net::SocketAddrExt>::from_abstract_name(name);
    }
    SocketAddr::from_pathname(OsStr::from_bytes(name.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signs_of_life_are_wanted_of_the_process_that_is_named() {
        let half = Some(Duration::from_millis(500));
        assert_eq!(watchdog(Some(500_000), None, 7), half);
        assert_eq!(watchdog(Some(500_000), Some(7), 7), half);
        assert_eq!(watchdog(Some(500_000), Some(8), 7), None);
        assert_eq!(watchdog(Some(0), None, 7), None);
        assert_eq!(watchdog(None, None, 7), None);
    }
}
