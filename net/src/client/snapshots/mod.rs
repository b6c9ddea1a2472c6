//! Uploads and downloads of named snapshots.
//!
//! The source of an upload cannot be read twice, so the client reads it only after the leader has
//! accepted the upload. A download can use any node, and resumes at another node with the first
//! missing chunk. Each transfer has a connection of its own.

use std::time::Duration;

use graven_protocol::snapshots::{PutRequest, SnapshotEntry, SnapshotInfo};
use graven_protocol::{Request, Response};
use tokio::io::AsyncRead;

pub(super) use self::download::Download;
pub use self::download::{SnapshotItem, SnapshotReader};
use self::upload::Upload;
use super::{Client, RequestError, unexpected};

mod blocks;
mod download;
mod upload;

impl Client {
    /// Uploads a snapshot: an application's state after it has applied all records before `offset`.
    /// The data is read from `body` until end of file.
    ///
    /// Returns when a majority of the nodes has stored it durably. `name` then refers to this
    /// snapshot, and readers that start from it do not need the records before `offset`. `name` has
    /// 1 to 64 letters, digits, `.`, `_` and `-`, and begins with a letter, a digit or `_`. `body`
    /// is not read before the leader has accepted the snapshot. Needs the role append.
    ///
    /// # Errors
    /// `out_of_range`: `offset` is not committed yet. `trimmed`: `offset` is before the first
    /// record. `conflict`: the name has a snapshot of a later offset, another upload for it is
    /// running or was faster, or there are too many names. `disk_full`: the leader's disk has no
    /// room. `timeout`: `body` returned nothing for 30 s, or no majority had the snapshot within
    /// the client's timeout plus a second for each MiB, counted from the end of the upload.
    /// `usage`: the name is invalid, or reading `body` failed. `unavailable`: there is no leader,
    /// or it was lost during the upload.
    ///
    /// Nothing is stored unless [`RequestError::outcome`] is *unknown*. Then [`Client::snapshots`]
    /// shows the result, and repeating the upload is safe.
    ///
    /// # Cancel safety
    /// When the future is dropped before the end of `body` was sent, nothing is stored. Later the
    /// snapshot may be committed. A part of `body` may have been read.
    pub async fn put_snapshot(
        &self,
        name: &str,
        offset: u64,
        body: impl AsyncRead + Send + Unpin,
    ) -> Result<SnapshotInfo, RequestError> {
        self.put_snapshot_sized(name, offset, None, body).await
    }

    /// Like [`Client::put_snapshot`], but announces the size of `body` in advance. A node without
    /// enough disk space then refuses before the upload.
    ///
    /// # Errors
    /// As [`Client::put_snapshot`]; `usage` when `body` has another size.
    ///
    /// # Cancel safety
    /// As [`Client::put_snapshot`].
    pub async fn put_snapshot_sized(
        &self,
        name: &str,
        offset: u64,
        bytes: Option<u64>,
        body: impl AsyncRead + Send + Unpin,
    ) -> Result<SnapshotInfo, RequestError> {
        let request = PutRequest { name: name.to_owned(), offset, bytes };
        let accepted = Upload::accepted(&self.inner, &request).await?;
        Ok(accepted.send(body, bytes, self.inner.pool.timeout).await?)
    }

    /// Starts downloading the committed snapshot with this name. Returns the snapshot's metadata,
    /// and a reader of its data. The reader continues at another node if the current node is lost
    /// or has a damaged copy.
    ///
    /// # Errors
    /// `out_of_range`: no snapshot has that name. `unavailable`: no node that has it was reached
    /// within the timeout.
    ///
    /// # Cancel safety
    /// Dropping the future closes the connection.
    pub async fn get_snapshot(&self, name: &str) -> Result<(SnapshotInfo, SnapshotReader), RequestError> {
        let opened = Download::open(&self.inner, name).await?;
        Ok((opened.info.clone(), opened.read()))
    }

    /// Downloads the newest saved state of the state machine embedded in `node`, or in any node.
    /// Returns the state's metadata, in which the name is empty, and a reader of the state's bytes.
    /// `None` if there is no state, or if `node` is given and its state is older than the log
    /// offset `least`. Needs the role admin.
    ///
    /// A backup of a cluster with embedded state machines must include such a state, because the
    /// nodes trim the records that a saved state covers. A state machine with its own store writes
    /// its state on this request, and the call waits for that.
    ///
    /// # Errors
    /// `unavailable`: a node that may have a state was not reached, or nodes run a state machine
    /// and none has a state that reaches `least`. `forbidden`; `usage` for an unknown node.
    ///
    /// # Cancel safety
    /// Dropping the future closes the connection.
    pub async fn own_state(
        &self,
        node: Option<&str>,
        least: u64,
    ) -> Result<Option<(SnapshotInfo, SnapshotReader)>, RequestError> {
        let opened = Download::open_own(&self.inner, node, least).await?;
        Ok(opened.map(|opened| (opened.info.clone(), opened.read())))
    }

    /// Reads the snapshot that `info` describes, from `node` or from any node. `info` comes from
    /// [`Client::snapshots`] or from the log. Must be called on a tokio runtime.
    ///
    /// The reader fails with `conflict` if the snapshot was dropped or replaced before the download
    /// began. A download that has begun can finish, as long as the node that serves it stays up.
    #[must_use]
    pub fn read_snapshot(&self, info: SnapshotInfo, node: Option<&str>) -> SnapshotReader {
        Download::unopened(self.inner.clone(), info, node).read()
    }

    /// All snapshots, sorted by name. A name is listed twice if it has both a committed snapshot
    /// and a newer snapshot that is still being replicated.
    ///
    /// [`SnapshotEntry::held_by`] comes from the leader, and is missing when the leader does not
    /// answer within a second.
    ///
    /// # Errors
    /// `unavailable` or `timeout` when no node answers, or there is no leader.
    pub async fn snapshots(&self) -> Result<Vec<SnapshotEntry>, RequestError> {
        let mut list = match self.inner.ask(None, &Request::Snapshots).await? {
            Response::Snapshots(list) => list,
            other => return Err(unexpected(&other).into()),
        };

        if let Ok(Some(mut holders)) = tokio::time::timeout(HOLDERS_TIMEOUT, self.snapshot_holders()).await {
            holders.sort_unstable();
            for entry in &mut list {
                let holds = holders.iter().filter(|(_, held)| held.contains(&entry.info.id));
                entry.held_by = Some(holds.map(|(name, _)| name.clone()).collect());
            }
        }
        Ok(list)
    }

    /// Asks the leader for the ids of the snapshots that each node stores. `None` if the leader is
    /// unreachable.
    async fn snapshot_holders(&self) -> Option<Vec<(String, Vec<u64>)>> {
        let pool = &self.inner.pool;
        let _ = pool.view().wait_for(|view| view.leader.is_some()).await;
        let link = pool.leader_link().await.ok()?;
        match link.unary(&Request::SnapshotHolders).await.ok()? {
            Response::SnapshotHolders(holders) => Some(holders),
            _ => None,
        }
    }

    /// Deletes the snapshot with this name on all nodes. The log can then be trimmed beyond the
    /// snapshot's offset. Needs the role admin.
    ///
    /// # Errors
    /// `out_of_range`: no snapshot has that name. `unavailable` or `timeout` when there is no
    /// leader; `forbidden`. With the outcome *unknown* it may be deleted. The request is not
    /// retried, because that could delete a newer snapshot of the same name.
    ///
    /// # Cancel safety
    /// Dropping the future withdraws an unsent request. A sent one may still take effect.
    pub async fn drop_snapshot(&self, name: &str) -> Result<(), RequestError> {
        match self.inner.pool.ask_leader_once(&Request::DropSnapshot { name: name.to_owned() }).await? {
            Response::SnapshotDropped => Ok(()),
            other => Err(unexpected(&other).into()),
        }
    }
}

/// How long `Client::snapshots` waits for the leader to report which nodes store each snapshot. The
/// timeout is short, because that information is optional.
const HOLDERS_TIMEOUT: Duration = Duration::from_secs(1);
