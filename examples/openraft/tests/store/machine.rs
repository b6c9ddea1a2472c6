//! The state machine that openraft's suite needs beside a log store. It has no application data.

use std::io;
use std::sync::Arc;

use futures_util::{Stream, TryStreamExt};
use openraft::entry::RaftEntry;
use openraft::storage::{EntryResponder, RaftStateMachine, Snapshot};
use openraft::type_config::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use openraft::{RaftSnapshotBuilder, StoredMembership};
use tokio::sync::Mutex;

use crate::Types;

/// A clone serves as the snapshot builder: it copies the state, and shares the latest snapshot.
#[derive(Clone, Default)]
pub struct Machine {
    applied: SnapshotMetaOf<Types>,
    snapshot: Arc<Mutex<Option<SnapshotOf<Types, ()>>>>,
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = ();
    type SnapshotBuilder = Machine;

    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        Ok((self.applied.last_log_id, self.applied.last_membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            self.applied.last_log_id = Some(entry.log_id);
            if let Some(membership) = entry.get_membership() {
                self.applied.last_membership = StoredMembership::new(Some(entry.log_id), membership);
            }

            if let Some(responder) = responder {
                responder.send(());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Machine {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<Types>, _data: ()) -> io::Result<()> {
        self.applied = meta.clone();
        self.build_snapshot().await?;
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<Types, ()>>> {
        Ok(self.snapshot.lock().await.clone())
    }
}

impl RaftSnapshotBuilder<Types> for Machine {
    type SnapshotData = ();

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<Types, ()>> {
        let snapshot = Snapshot { meta: self.applied.clone(), snapshot: () };
        *self.snapshot.lock().await = Some(snapshot.clone());
        Ok(snapshot)
    }
}
