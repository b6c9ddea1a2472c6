//! The state of the disk space, which the protocol thread publishes for the rest of the node.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use graven_net::lock::lock;
use graven_protocol::space::Hold;
use graven_replica::features::retention::stop::RetentionStop;
use graven_replica::space::Balance;
use graven_replica::{LogOffset, Replica, TrimLoss, View};
use tokio::sync::Notify;

#[derive(Debug, Default)]
pub(crate) struct SpaceState {
    balance: Mutex<Option<Balance>>,
    retention_stop: Mutex<Option<RetentionStop>>,
    /// The names of the nodes that were out of disk space when the leader last refused new data.
    tight_nodes: Mutex<String>,
    /// The largest hold, which is something that keeps old data on the disk. It is measured only
    /// while disk space is short.
    largest_hold: Mutex<Option<Hold>>,
    /// The bytes of tombstones that each caller has appended since it exceeded its disk share.
    tombstones: Mutex<HashMap<Arc<str>, u64>>,
    /// Notified when disk space is short. It wakes the task that finds out what keeps the most old
    /// data on the disk.
    pub(crate) is_short: Notify,
    /// See [`Replica::expired_before`].
    expired_before: AtomicU64,
    /// The two fields of [`Replica::trim_loss`].
    lost_before: AtomicU64,
    lost_ms: AtomicU64,
}

impl SpaceState {
    pub(crate) fn publish(&self, replica: &Replica) {
        let balance = replica.balance();
        if balance.is_some_and(|balance| balance.is_refusing) {
            self.note_tight_nodes(replica);
        }
        *lock(&self.balance) = balance;
        *lock(&self.retention_stop) = replica.retention_stop().cloned();

        if replica.leads() && self.may_refuse_soon() {
            self.is_short.notify_one();
        }
    }

    /// Whether disk space is so short that appends are refused, or soon may be. The node then finds
    /// out what keeps the most old data on the disk, for the error message.
    fn may_refuse_soon(&self) -> bool {
        self.balance().is_some_and(|balance| balance.is_refusing || balance.room_bytes < 2 * balance.owed_bytes)
    }

    pub(crate) fn publish_largest_hold(&self, hold: Option<Hold>) {
        *lock(&self.largest_hold) = hold;
    }

    /// Publishes what the readers of the log have lost. Must precede the publication of `view`.
    pub(crate) fn publish_losses(&self, replica: &Replica, view: &View) {
        let TrimLoss { end, last_ms } = replica.trim_loss(LogOffset(view.first_offset));
        self.lost_ms.store(last_ms, Ordering::Release);
        self.lost_before.store(end.0, Ordering::Release);
        self.expired_before.store(replica.expired_before().0, Ordering::Release);
    }

    /// The error message for a request that is refused for lack of disk space. It describes the
    /// largest hold (something that keeps old data on the disk). It omits the hold's name, because
    /// restricted callers get the message too.
    pub(crate) fn explain(&self, replica: &Replica) -> String {
        self.note_tight_nodes(replica);
        self.explanation()
    }

    fn note_tight_nodes(&self, replica: &Replica) {
        let names = replica.members_without_room();
        *lock(&self.tight_nodes) =
            if names.is_empty() { "a majority of the nodes".to_owned() } else { names.join(", ") };
    }

    fn explanation(&self) -> String {
        let hold = match &*lock(&self.largest_hold) {
            Some(hold) => format!("({}, {} MiB): {}", hold.kind, hold.bytes.div_ceil(1 << 20), hold.remedy),
            None => "(not measured yet)".to_owned(),
        };
        let has_quota = self.balance().is_some_and(|balance| balance.quota.is_some());
        let enlarge = if has_quota { "raise the quota" } else { "remove other programs' files" };

        let nodes = lock(&self.tight_nodes);
        format!(
            "there is no disk space for new records on {nodes}; {enlarge} there, or release the largest hold {hold}; \
            see `graven space`"
        )
    }

    /// Adds `bytes` to the size of the tombstones that `caller` has appended. Returns `false`
    /// instead if the caller's total would exceed a sixteenth of the disk.
    pub(crate) fn try_charge_tombstones(&self, caller: &Arc<str>, bytes: u64) -> bool {
        let allowance = self.balance().map_or(0, |balance| balance.capacity_bytes / 16);
        let mut tombstones = lock(&self.tombstones);
        let used = tombstones.entry(Arc::clone(caller)).or_default();
        let fits = *used + bytes <= allowance;
        if fits {
            *used += bytes;
        }
        fits
    }

    /// Called when `caller` is within its disk quota again. Resets the count of the tombstone bytes
    /// that it was allowed to append while over the quota.
    pub(crate) fn forget_tombstones(&self, caller: &str) {
        lock(&self.tombstones).remove(caller);
    }

    pub(crate) fn retention_stop(&self) -> Option<RetentionStop> {
        lock(&self.retention_stop).clone()
    }

    pub(crate) fn balance(&self) -> Option<Balance> {
        *lock(&self.balance)
    }

    /// Why this node, as the leader, refuses new data.
    pub(crate) fn problem(&self) -> Option<String> {
        self.balance().filter(|balance| balance.is_refusing).map(|_| self.explanation())
    }

    pub(crate) fn expired_before(&self) -> LogOffset {
        LogOffset(self.expired_before.load(Ordering::Acquire))
    }

    /// The offset after the last record that a trim or an expiry has taken from the log's readers.
    /// Between it and the log's first offset, there were only records of dropped streams.
    pub(crate) fn lost_before(&self) -> LogOffset {
        LogOffset(self.lost_before.load(Ordering::Acquire)).max(self.expired_before())
    }

    /// At most the timestamp of that record; `None` if no trim has stored a time.
    pub(crate) fn lost_ms(&self) -> Option<u64> {
        Some(self.lost_ms.load(Ordering::Acquire)).filter(|ms| *ms > 0)
    }

    /// `view` as readers of the whole log see it: expired records count as trimmed.
    pub(crate) fn unexpired(&self, view: View) -> View {
        View { first_offset: view.first_offset.max(self.expired_before().0.min(view.next_offset)), ..view }
    }
}
