//! A backup that a program makes, without the command line.

use std::path::PathBuf;

use graven_net::client::Client;
use graven_net::task;
use graven_protocol::{ErrorCode, Failure};
use tokio::sync::oneshot;
use tracing::warn;

use super::Manifest;
use super::copy::{Copier, CopyError, Observer, Part, ShowProgress};

/// Backs up a running cluster into `dir`, which must be new or empty, as `graven backup` does.
/// `client` needs the role admin; that of `Node::admin` has it.
///
/// The backup has everything that was acknowledged before the call. Appends continue meanwhile.
///
/// # Errors
/// [`CopyError`]. The unfinished backup is removed.
///
/// # Cancel safety
/// After the future is dropped, the unfinished backup is removed in the background.
pub async fn create(client: &Client, dir: impl Into<PathBuf>) -> Result<Manifest, CopyError> {
    let client = client.clone();
    let dir = dir.into();
    let runtime = tokio::runtime::Handle::current();
    let (_wanted, cancelled) = oneshot::channel::<()>();

    // The copier syncs files, which must not stall the tasks of an embedded node on this runtime.
    let copied = task::spawn_blocking(move || {
        let copier = Copier { client: &client, node: None, observer: &Logged };
        let copy = async {
            copier.store_authorities().await;
            copier.create(&dir).await
        };
        runtime.block_on(async {
            tokio::select! {
                biased;
                _ = cancelled => Err(Failure::refused(ErrorCode::Unavailable, "the backup was cancelled").into()),
                copied = copy => copied,
            }
        })
    });
    copied.await.map_err(|cause| Failure::refused(ErrorCode::Internal, format!("the backup has failed: {cause}")))?
}

/// An observer that logs the backup's messages as warnings, and ignores its progress.
struct Logged;

impl Observer for Logged {
    fn note(&self, message: &str) {
        warn!("backup: {message}");
    }

    fn begin(&self, _part: Part, _total: u64) -> ShowProgress {
        Box::new(|_| ())
    }
}
