//! Entries that reach the log without the validation that would have stopped them.

use graven_frame::FrameError;
use graven_raft::Entry;
use graven_wal::sim::SimDisk;

use super::*;
use crate::testing::{START, TestNode};

/// Gives a follower an entry of `kind` with a malformed body. Returns the causes of its alarms.
fn alarms_for_malformed(kind: Kind) -> Vec<FrameError> {
    let mut replica = TestNode::start(&SimDisk::new(1), 3, START).replica;
    let last = replica.ctx.log.last();
    let prev = LogId { term: Term(last.term), index: last.index };
    let id = LogId { term: Term(last.term + 1), index: last.index.next() };

    let body = Body::from_chunks(vec![vec![0xff; 3].into()]);
    let crc = body.crc();
    let spec = HeaderSpec { kind, term: id.term.0, index: id.index.0, base_offset: 0, count: 0, timestamp_ms: 1 };
    let frame = Frame::seal(spec, last.chain, body, crc);

    // The Raft core never sees the body, so it accepts the entry as a no-op.
    let entry = Entry { id, meta: entry_meta(Kind::Noop, frame.encoded_len(), None) };
    let head = AppendHead { term: id.term, prev, prev_chain: 0, commit: Index::ZERO, request: 1, epoch: 0 };
    replica.stash = vec![frame].into();
    replica.ctx.core.receive_append(START.tick, NodeId(2), head, vec![entry]);
    replica.settle(START);

    let cause_of = |effect| match effect {
        Effect::NotApplied(alarm) if alarm.index == id.index => Some(alarm.cause),
        _ => None,
    };
    std::iter::from_fn(|| replica.poll()).filter_map(cause_of).collect()
}

#[test]
fn an_entry_that_sessions_tables_or_members_cannot_take_raises_an_alarm() {
    for (kind, expected) in
        [(Kind::Session, "session entry"), (Kind::RESERVE_COMMAND, "control entry"), (Kind::Membership, "membership")]
    {
        let causes = alarms_for_malformed(kind);
        let is_expected = |cause: &FrameError| matches!(cause, FrameError::Malformed { what, .. } if *what == expected);
        assert!(causes.iter().any(is_expected), "{kind:?}: {causes:?}");
    }
}
