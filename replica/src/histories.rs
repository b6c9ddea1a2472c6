//! The restores and recoveries that this log has gone through. Restarting all nodes from an older
//! copy of their directories (a *cold copy*) counts as a restore.
//!
//! Each restore or recovery begins a new *history*: the log may have lost its end, so offsets that
//! readers have seen can be reused for other records. A history is identified by the timestamp of
//! the membership entry that begins it. A log that was never restored has the history 0.
//!
//! A restore from a backup begins two histories, [`RESTORE_MARK_MS`] apart. That tells it from a
//! recovery and a cold copy, in the entries and checkpoints that all releases read.

mod cold_copy;

use graven_frame::{Frame, Kind};

use crate::Replica;
use graven_protocol::levels::stored::HISTORIES_LEVEL;

use crate::codec::Fields;
use crate::codec::TableError::{self, Invalid, Malformed};
use crate::membership::{Members, voids_sessions};
use crate::tables::table::Table;

pub use self::cold_copy::ColdCopy;

/// Maximum number of restores and recoveries that are remembered. Beyond that, the oldest are
/// forgotten, except for the very first.
pub(crate) const HISTORIES_MAX: usize = 64;

/// The time between the two histories that a restore from a backup begins.
pub const RESTORE_MARK_MS: u64 = 1;

/// The timestamps of this log's restores and recoveries, oldest first. Each timestamp is the id of
/// a *history*: the part of the log from one restore or recovery to the next.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Histories(Vec<u64>);

impl Histories {
    /// The id of the current history: the timestamp of the last restore or recovery, or 0 if there
    /// was none.
    #[must_use]
    pub fn current(&self) -> u64 {
        self.0.last().copied().unwrap_or(0)
    }

    /// The timestamp of the last restore from a backup; `None` if there was none.
    #[must_use]
    pub fn last_restore_ms(&self) -> Option<u64> {
        self.0.windows(2).rfind(|pair| pair[1] - pair[0] == RESTORE_MARK_MS).map(|pair| pair[1])
    }

    /// The time before which this log has the same records as a log whose last restore or recovery
    /// was at the timestamp `history`. Returns 0 if this log does not descend from that log, for
    /// example if the two were restored separately from the same backup.
    #[must_use]
    pub fn shared_before_ms(&self, history: u64) -> u64 {
        let next = match self.0.binary_search(&history) {
            // A full list keeps its first restore but forgets the ones right after it, so the time
            // of the second restore may be unknown. Return the time of the first instead, because
            // too early a time is safe.
            Ok(0) if self.0.len() == HISTORIES_MAX => return history,
            Ok(at) => at + 1,
            Err(_) if history == 0 => 0,
            Err(_) => return 0,
        };
        self.0.get(next).copied().unwrap_or(u64::MAX)
    }
}

impl Table for Histories {
    /// The timestamp of the membership entry that marks a restore or recovery.
    type Command = u64;
    const KIND: Kind = Kind::Membership;
    const SECTION: Option<u32> = Some(13);

    fn concerns(frame: &Frame) -> bool {
        if frame.header().kind != Kind::Membership {
            return false;
        }

        let body = frame.body().concat();
        voids_sessions(&body) && Members::decode(&body).is_ok_and(|members| members.feature_level >= HISTORIES_LEVEL)
    }

    fn command(frame: &Frame) -> Option<u64> {
        Some(frame.header().timestamp_ms)
    }

    fn apply(&mut self, timestamp_ms: &u64) {
        if *timestamp_ms > self.current() {
            self.0.push(*timestamp_ms);
        }
        if self.0.len() > HISTORIES_MAX {
            self.0.remove(1);
        }
    }

    fn encode(&self) -> Option<Vec<u8>> {
        (!self.0.is_empty()).then(|| self.0.iter().flat_map(|history| history.to_le_bytes()).collect())
    }

    fn decode(from: &mut Fields<'_>) -> Result<Histories, TableError> {
        let mut histories = Histories::default();
        while !from.rest().is_empty() {
            let history = from.u64().ok_or(Malformed)?;
            if history <= histories.current() {
                return Err(Invalid("the histories are out of order"));
            }
            histories.0.push(history);
        }
        if !(1..=HISTORIES_MAX).contains(&histories.0.len()) {
            return Err(Invalid("the number of histories is out of range"));
        }
        Ok(histories)
    }
}

impl Replica {
    /// The restores and recoveries in this node's log, including uncommitted ones. Including them
    /// is safe, because no later record is visible before the entry that marks the restore is
    /// committed.
    #[must_use]
    pub fn histories(&self) -> &Histories {
        self.tables.histories.latest()
    }
}

/// The key-value revision to continue from after a disaster recovery at `at_ms`. It exceeds all
/// earlier revisions, unless the cluster made over two million changes a second.
pub(crate) fn lifted_revision(at_ms: u64) -> u64 {
    (at_ms / 1000) << 21
}

#[cfg(test)]
mod tests {
    use super::*;

    fn restored_at(times_ms: impl IntoIterator<Item = u64>) -> Histories {
        let mut histories = Histories::default();
        for time_ms in times_ms {
            histories.apply(&time_ms);
        }
        histories
    }

    #[test]
    fn a_history_shares_the_records_from_before_the_next_restore() {
        let histories = restored_at([100, 200]);
        let shared = [0, 100, 200, 150].map(|history| histories.shared_before_ms(history));
        assert_eq!(shared, [100, 200, u64::MAX, 0]);

        let bytes = histories.encode().expect("not empty");
        assert_eq!(Histories::decode(&mut Fields::new(&bytes)), Ok(histories));
    }

    #[test]
    fn forgotten_histories_make_no_other_one_share_more() {
        let histories = restored_at(1..=100);
        assert_eq!([0, 1, 2, 99].map(|history| histories.shared_before_ms(history)), [1, 1, 0, 100]);
    }
}
