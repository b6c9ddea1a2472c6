//! A node's threads.
//!
//! | thread | work |
//! |---|---|
//! | protocol | the replica and the peers' endpoint ([`self::protocol`]) |
//! | tables | checkpoints and reports, from copies of the tables (`protocol::background`) |
//! | log | writes and syncs ([`self::log`]) |
//! | load | reads old entries for followers ([`self::load`]) |
//! | scrub | verifies sealed segments and repairs damage ([`self::scrub`]) |
//! | archive | writes, fetches and deletes archive files ([`self::archive`]) |
//! | bucket | uploads the log and the archive ([`self::bucket`]) |
//! | http, kafka | the ports' connections ([`self::port`]) |
//!
//! The clients' endpoint ([`crate::service`]) runs beside them on its own runtime.

pub(crate) mod archive;
mod archive_surveys;
pub(crate) mod bucket;
mod freeing;
pub(crate) mod load;
pub(crate) mod log;
mod peer_watch;
pub(crate) mod port;
pub(crate) mod protocol;
pub(crate) mod scrub;
mod turn;

use std::thread::JoinHandle;

use crate::errors::StartError;

pub(crate) fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> Result<JoinHandle<()>, StartError> {
    std::thread::Builder::new().name(name.to_owned()).spawn(run).map_err(StartError::Thread)
}
