//! Entries that reach the log without the validation that would have stopped them.

use graven_wal::sim::SimDisk;

use super::*;
use crate::testing::{START, TestNode};

/// The indexes of the entries for which `replica` has raised the alarm.
fn not_applied(replica: &mut Replica) -> Vec<Index> {
    let index_of = |effect| if let Effect::NotApplied(alarm) = effect { Some(alarm.index) } else { None };
    std::iter::from_fn(|| replica.poll()).filter_map(index_of).collect()
}

#[test]
fn a_leader_raises_an_alarm_for_its_own_entry_that_it_cannot_apply() {
    for kind in [Kind::RESERVE_COMMAND, Kind::Membership] {
        let mut node = TestNode::start(&SimDisk::new(1), 1, START);
        let index = node.replica.propose(START, ControlEntry::new(kind, vec![0xff; 3])).expect("it leads");
        assert!(not_applied(&mut node.replica).contains(&index), "{kind:?}");
    }
}

#[test]
fn a_follower_raises_an_alarm_for_an_entry_that_its_sessions_cannot_take() {
    let mut node = TestNode::start(&SimDisk::new(1), 3, START);
    let replica = &mut node.replica;
    let last = replica.ctx.log.last();
    let term = Term(last.term + 1);
    let index = last.index.next();

    let body = Body::from_chunks(vec![vec![0xff; 3].into()]);
    let crc = body.crc();
    let spec =
        HeaderSpec { kind: Kind::Session, term: term.0, index: index.0, base_offset: 0, count: 0, timestamp_ms: 1 };
    let frame = Frame::seal(spec, last.chain, body, crc);

    let entry =
        graven_raft::Entry { id: LogId { term, index }, meta: entry_meta(Kind::Session, frame.encoded_len(), None) };
    let prev = LogId { term: Term(last.term), index: last.index };
    let head = AppendHead { term, prev, prev_chain: 0, commit: Index::ZERO, request: 1, epoch: 0 };
    replica.stash = vec![frame].into();
    replica.ctx.core.receive_append(START.tick, NodeId(2), head, vec![entry]);
    replica.settle(START);

    assert!(not_applied(replica).contains(&index));
}
