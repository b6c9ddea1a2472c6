//! Publishes the replica's state for the node's other threads.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use graven_net::server::LeaderView;
use graven_raft::{NodeId, Role};
use graven_replica::features::snapshots::table::SnapshotCatalogue;
use graven_replica::features::streams::table::DroppedRecords;
use graven_replica::membership::Members;
use graven_replica::{LogOffset, Now, Replica, View};
use tokio::sync::watch;

use super::Protocol;
use crate::addresses::peers_file::roster_of;
use crate::context::key_watches::KeyWatches;
use crate::context::readers::Readers;
use crate::context::stream_changes::StreamChanges;
use crate::context::stream_followers::StreamFollowers;
use crate::errors::Fatal;
use crate::metrics::Counter;

/// The senders through which the protocol thread publishes the replica's state to other threads.
pub(super) struct Publisher {
    view: watch::Sender<View>,
    leader: watch::Sender<LeaderView>,
    members: watch::Sender<Members>,
    snapshot_names: watch::Sender<Arc<SnapshotCatalogue>>,
    key_watches: Arc<KeyWatches>,
    lock_changes: watch::Sender<u64>,
    history: watch::Sender<u64>,
    dropped: watch::Sender<Arc<DroppedRecords>>,
    stream_followers: Arc<StreamFollowers>,
    stream_changes: Arc<StreamChanges>,
    readers: Arc<Readers>,

    /// The version of the membership that was last published, kept to detect changes.
    members_version: u64,
    /// The version of the list of named snapshots that was last published.
    names_version: u64,
    /// The revision of the keys that was last published.
    keys_revision: u64,
    /// The values from which `leader` was last computed.
    leadership: Option<Leadership>,
}

/// The receivers through which other threads watch the replica's state.
pub(crate) struct Published {
    pub(crate) view: watch::Receiver<View>,
    pub(crate) leader: watch::Receiver<LeaderView>,
    pub(crate) members: watch::Receiver<Members>,
    pub(crate) snapshot_names: watch::Receiver<Arc<SnapshotCatalogue>>,
    pub(crate) key_watches: Arc<KeyWatches>,
    pub(crate) lock_changes: watch::Receiver<u64>,
    pub(crate) history: watch::Receiver<u64>,
    pub(crate) dropped: watch::Receiver<Arc<DroppedRecords>>,
    pub(crate) stream_followers: Arc<StreamFollowers>,
    pub(crate) stream_changes: Arc<StreamChanges>,
    pub(crate) readers: Arc<Readers>,
}

/// The values on which a [`LeaderView`] depends.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Leadership {
    term: u64,
    leader: Option<NodeId>,
    members_version: u64,
}

impl Publisher {
    pub(super) fn new(replica: &Replica) -> Publisher {
        Publisher {
            view: watch::Sender::new(replica.view()),
            leader: watch::Sender::new(LeaderView::default()),
            members: watch::Sender::new(replica.members().cloned().unwrap_or_default()),
            snapshot_names: watch::Sender::new(Arc::new(replica.names().clone())),
            key_watches: Arc::new(KeyWatches::new(replica.keys().revision())),
            lock_changes: watch::Sender::new(replica.locks().counter()),
            history: watch::Sender::new(replica.histories().current()),
            dropped: watch::Sender::new(dropped_records(replica)),
            stream_followers: Arc::default(),
            stream_changes: Arc::default(),
            readers: Arc::default(),
            members_version: 0,
            names_version: 0,
            keys_revision: replica.keys().revision(),
            leadership: None,
        }
    }

    pub(super) fn subscribe(&self) -> Published {
        Published {
            view: self.view.subscribe(),
            leader: self.leader.subscribe(),
            members: self.members.subscribe(),
            snapshot_names: self.snapshot_names.subscribe(),
            key_watches: Arc::clone(&self.key_watches),
            lock_changes: self.lock_changes.subscribe(),
            history: self.history.subscribe(),
            dropped: self.dropped.subscribe(),
            stream_followers: Arc::clone(&self.stream_followers),
            stream_changes: Arc::clone(&self.stream_changes),
            readers: Arc::clone(&self.readers),
        }
    }

    /// Publishes the changes of snapshots, keys, locks and streams.
    pub(super) fn publish_tables(&mut self, replica: &mut Replica) {
        self.publish_names(replica);
        self.publish_keys(replica);
        send_if_changed(&self.lock_changes, replica.locks().counter());

        let changed = replica.take_changed_streams();
        let streams = replica.streams();
        let view = replica.view();
        if changed.as_ref().is_none_or(|ids| !ids.is_empty() && streams.has_dropped_since(&self.dropped.borrow())) {
            self.dropped.send_replace(dropped_records(replica));
        }
        self.stream_changes.publish(changed.as_ref(), streams, LogOffset(view.next_offset));
        self.stream_followers.publish(changed, |id| streams.get(id).cloned());
        self.readers.has_unsynced_commits.store(view.commit_index > view.readable_index, Ordering::Release);
    }

    fn publish_keys(&mut self, replica: &Replica) {
        let keys = replica.keys();
        if self.keys_revision != keys.revision() {
            self.key_watches.publish(keys.revision(), keys.changes(self.keys_revision).ok());
            self.keys_revision = keys.revision();
        }
    }

    fn publish_names(&mut self, replica: &Replica) {
        if self.names_version != replica.names_version() {
            self.names_version = replica.names_version();
            self.snapshot_names.send_replace(Arc::new(replica.names().clone()));
        }
    }

    /// Publishes the replica's current `View`. Wakes the receivers only if a field has changed that
    /// affects readers of the log.
    fn publish_view(&self, view: View) {
        self.view.send_if_modified(|published| {
            let readers = |view: &View| (view.readable_index, view.first_offset, view.diverged);
            let changed = readers(published) != readers(&view);
            *published = view;
            changed
        });
    }

    fn publish_leader(&mut self, replica: &Replica, view: &View, leader_changes: &Counter) {
        let leadership = Leadership { term: view.term.0, leader: view.leader, members_version: self.members_version };
        if self.leadership == Some(leadership) {
            return;
        }

        let is_new = view.leader.is_some() && self.leadership.is_none_or(|before| before.leader != view.leader);
        leader_changes.add(u64::from(is_new));
        self.leadership = Some(leadership);
        self.leader.send_replace(leader_view(replica));
    }
}

impl Drop for Publisher {
    /// Withdraws the leader, because receivers keep the last values after the protocol thread ends.
    fn drop(&mut self) {
        let view = View { role: Role::Follower, leader: None, ..*self.view.borrow() };
        self.publish_view(view);
        self.leader.send_replace(LeaderView::unknown(view.term.0));
    }
}

impl Protocol {
    pub(super) fn publish(&mut self) {
        if self.channels.publisher.members_version != self.replica.members_version() {
            self.publish_members();
        }

        let publisher = &mut self.channels.publisher;
        publisher.publish_names(&self.replica);

        let view = self.replica.view();
        self.space.publish_losses(&self.replica, &view);
        publisher.publish_view(view);
        publisher.publish_leader(&self.replica, &view, &self.metrics.leader_changes);
    }

    fn publish_members(&mut self) {
        let members = self.replica.members().cloned().unwrap_or_default();
        self.peer_status.update(|seen| {
            seen.stopped.retain(|id, _| members.by_id(*id).is_some());
            seen.unreachable.retain(|id, _| members.by_id(*id).is_some());
        });
        self.plane.set_roster(roster_of(&self.replica.all_members()));
        if let Some((in_force, known)) = self.replica.unsupported_feature_level() {
            let _ = self.channels.fatal.try_send(Fatal::FeatureLevel { in_force, known });
        }

        let publisher = &mut self.channels.publisher;
        publisher.members_version = self.replica.members_version();
        publisher.history.send_replace(self.replica.histories().current());
        publisher.members.send_replace(members);
    }

    /// Tells the leader if this node is serving subscribers or other readers, so that the leader
    /// sends commits without delay.
    pub(super) fn maybe_report_readers(&mut self, now: Now) {
        let has_readers = self.channels.publisher.readers.waiting.count() > 0;
        if has_readers && self.readers_reported.is_none_or(|at| at.elapsed() >= PUBLISH_EVERY) {
            self.readers_reported = Some(Instant::now());
            self.replica.report_readers(now);
        }
    }

    /// Every [`PUBLISH_EVERY`], publishes the state of the peers.
    pub(super) fn publish_peers(&mut self) {
        if self.looked.is_some_and(|at| at.elapsed() < PUBLISH_EVERY) {
            return;
        }
        self.looked = Some(Instant::now());
        let now = self.now();

        self.space.publish(&self.replica);
        self.peer_watch.sample(&mut self.replica, &self.plane, now.tick);
    }
}

pub(super) fn leader_view(replica: &Replica) -> LeaderView {
    let leader = replica.core().leader();
    let member = leader.and_then(|id| replica.members()?.by_id(id.0));
    LeaderView {
        term: replica.core().term().0,
        leader: member.map(|member| member.name.clone()),
        address: member.map(|member| member.client_address.clone()),
    }
}

fn dropped_records(replica: &Replica) -> Arc<DroppedRecords> {
    Arc::new(replica.streams().dropped_records(LogOffset(replica.view().next_offset)))
}

fn send_if_changed(channel: &watch::Sender<u64>, number: u64) {
    channel.send_if_modified(|published| std::mem::replace(published, number) != number);
}

/// How often the protocol thread publishes the peers' state for `graven status`. At the same
/// interval, a follower that is serving subscribers asks the leader again to send new commits
/// without delay.
const PUBLISH_EVERY: Duration = Duration::from_millis(250);
