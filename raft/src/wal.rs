//! Conversions for a driver that keeps its log in `graven-wal`. Needs the feature `wal`.
//!
//! | of the log | of the core | by |
//! |---|---|---|
//! | [`graven_wal::HardState`] | [`HardState`] | `From`, in both directions |
//! | [`LogBase`] | [`LogId`] | `From` |
//! | [`Kind`] | [`EntryKind`] | `From` |
//! | [`Frame`] | [`Entry`] | `From<&Frame>` |
//! | [`Recovered`] | [`Restored`] | [`Restored::from_wal`] |
//!
//! [`record_frame`] and [`noop_frame`] build a leader's entries. Nothing here does I/O.

use graven_wal::frame::{Body, GroupBuilder, GroupHeaderSpec, HeaderSpec, Kind, RecordError};
use graven_wal::{Frame, LogBase, Recovered};

use crate::config::Restored;
use crate::types::{Entry, EntryKind, EntryMeta, HardState, Index, LogId, Membership, NodeId, Term};

/// Builds the entry after `tail` with `payload` as its only record, which
/// [`graven_wal::LogReader::bytes`] reads. The entry has the timestamp of `tail`.
///
/// # Errors
/// The payload is larger than 16 MiB.
///
/// # Panics
/// As [`noop_frame`].
pub fn record_frame(tail: LogBase, term: Term, payload: &[u8]) -> Result<Frame, RecordError> {
    let mut builder = GroupBuilder::new();
    builder.push(&[], payload)?;
    let group = builder.finish(GroupHeaderSpec::default());

    let spec = HeaderSpec { kind: Kind::Records, count: 1, ..noop_spec(tail, term) };
    Ok(Frame::seal(spec, tail.chain, group.body().clone(), group.crc()))
}

/// Builds the entry after `tail` that [`crate::Output::Noop`] asks for.
///
/// # Panics
/// If `term` is 0, which is no leader's term, or if index or offset would exceed
/// [`graven_wal::frame::MAX_INDEX`].
#[must_use]
pub fn noop_frame(tail: LogBase, term: Term) -> Frame {
    let body = Body::default();
    let crc = body.crc();
    Frame::seal(noop_spec(tail, term), tail.chain, body, crc)
}

fn noop_spec(tail: LogBase, term: Term) -> HeaderSpec {
    HeaderSpec {
        kind: Kind::Noop,
        term: term.0,
        index: tail.index + 1,
        base_offset: tail.next_offset,
        count: 0,
        timestamp_ms: tail.timestamp_ms,
    }
}

impl Restored {
    /// The state of a node that has opened its log, and loaded a checkpoint that ends with the
    /// entry `base`. Without a checkpoint, `base` is `LogBase::default()`. The driver decodes
    /// [`Restored::memberships`] from its checkpoint and the entries [`Recovered::memberships`].
    ///
    /// Returns `None` if the log does not continue the checkpoint: the log neither holds `base` nor
    /// begins directly after it.
    #[must_use]
    pub fn from_wal(log: &Recovered, base: LogBase, memberships: Vec<(Index, Membership)>) -> Option<Restored> {
        let term = if base.index == log.base.index {
            log.base.term
        } else if (log.first_index..=log.last_index).contains(&base.index) {
            log.term_runs.iter().rfind(|run| run.first_index <= base.index)?.term
        } else {
            return None;
        };

        (term == base.term).then(|| Restored {
            hard_state: log.hard_state.into(),
            first: Index(base.index).next(),
            base: base.into(),
            term_runs: log.term_runs.iter().map(|run| (Term(run.term), Index(run.first_index))).collect(),
            last: Index(log.last_index),
            memberships,
            commit: Index(log.known_commit.max(base.index)),
            applied: Index(base.index),
        })
    }
}

impl From<graven_wal::HardState> for HardState {
    fn from(stored: graven_wal::HardState) -> Self {
        Self { term: Term(stored.term), vote: stored.vote.map(NodeId) }
    }
}

impl From<HardState> for graven_wal::HardState {
    fn from(state: HardState) -> Self {
        Self { term: state.term.0, vote: state.vote.map(|node| node.0) }
    }
}

impl From<LogBase> for LogId {
    fn from(base: LogBase) -> Self {
        Self { term: Term(base.term), index: Index(base.index) }
    }
}

impl From<Kind> for EntryKind {
    fn from(kind: Kind) -> Self {
        match kind {
            Kind::Records => Self::Records,
            Kind::Noop => Self::Noop,
            Kind::Membership => Self::Membership,
            Kind::Trim => Self::Trim,
            Kind::Session => Self::Session,
            Kind::Snapshot => Self::Snapshot,
            Kind::Cursor | Kind::Staged => Self::Cursor,
        }
    }
}

impl From<&Frame> for Entry {
    /// Converts the frame's header. For a membership entry, the driver must then decode the body
    /// into [`EntryMeta::membership`], or the core refuses the entry.
    fn from(frame: &Frame) -> Self {
        let header = frame.header();
        let bytes = u32::try_from(frame.encoded_len()).unwrap_or(u32::MAX);
        Self { id: LogBase::after(header).into(), meta: EntryMeta::plain(header.kind.into(), bytes) }
    }
}

#[cfg(test)]
mod tests {
    use graven_wal::sim::SimDisk;
    use graven_wal::{Identity, Options, Wal};

    use super::*;
    use crate::{Config, Core, Tick};

    #[test]
    fn a_core_restarts_only_from_a_checkpoint_that_its_log_continues() {
        let disk = SimDisk::new(1);
        let options = Options { segment_bytes: 16 << 10, ..Options::default() };
        Wal::create(disk.clone(), Identity { cluster: 1, node: 1, incarnation: 1 }, options.clone(), &[]).unwrap();
        let (mut wal, _) = Wal::open(disk.clone(), options.clone()).unwrap();

        let voted = HardState { term: Term(3), vote: Some(NodeId(2)) };
        let start = LogBase { index: 5, term: 1, ..LogBase::default() };
        wal.set_hard_state(voted.into()).unwrap();
        wal.reset(start).unwrap();
        wal.append(&[record_frame(start, Term(2), b"x").unwrap()]).unwrap();
        let middle = wal.tail();
        wal.append(&[noop_frame(middle, Term(3))]).unwrap();
        let end = wal.tail();
        wal.close().unwrap();

        let (wal, log) = Wal::open(disk, options).unwrap();
        assert_eq!(wal.reader().bytes(6).unwrap(), "x");
        let restore = |base| Restored::from_wal(&log, base, vec![(Index(0), Membership::of_voters([NodeId(1)]))]);
        for base in [start, middle, end] {
            let core = Core::new(Config::new(NodeId(1), 0), restore(base).unwrap(), Tick(0));
            assert_eq!(core.hard_state(), voted);
            assert_eq!(core.applied_index(), Index(base.index));
            assert_eq!(core.last_id(), LogId { term: Term(3), index: Index(7) });
        }
        for base in [LogBase::default(), LogBase { term: 3, ..middle }, LogBase { index: 8, ..end }] {
            assert_eq!(restore(base), None);
        }
    }
}
