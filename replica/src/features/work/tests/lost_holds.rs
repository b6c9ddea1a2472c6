//! Acknowledgements that come too late.

use graven_protocol::stream_retention::Keep;
use graven_protocol::work::{Report, Terms};

use super::Cluster;
use crate::features::work::table::CursorChange;
use crate::offsets::StreamOffset;

impl Cluster {
    fn with_queue() -> Cluster {
        let mut cluster = Cluster::new(Keep::Forever);
        cluster.cursor(1, "q", CursorChange::Create(StreamOffset::ZERO));
        cluster
    }

    /// Takes up to `max` records for a second, and returns the hold.
    fn lease(&mut self, max: u32, attempts: u32) -> u64 {
        let terms = Terms { max, attempts, lease_ms: 1000, retry_ms: 0, ..Terms::default() };
        self.cursor(1, "q", CursorChange::Take { terms, first: StreamOffset::ZERO, end: StreamOffset::ZERO }).hold
    }

    /// The offsets for which the report was ignored.
    fn ignored(&mut self, hold: u64, offsets: &[u64], report: Report) -> Vec<u64> {
        let offsets = offsets.iter().copied().map(StreamOffset).collect();
        self.cursor(1, "q", CursorChange::Report { hold, offsets, report }).finished.foreign
    }
}

#[test]
fn an_ack_is_told_of_a_record_that_another_worker_has_taken() {
    let mut cluster = Cluster::with_queue();
    let late = cluster.lease(1, 5);
    cluster.node.pass(2000);
    let other = cluster.lease(1, 5);

    assert_eq!(cluster.ignored(late, &[], Report::Ack), [0]);
    for offsets in [&[0][..], &[0], &[]] {
        assert!(cluster.ignored(other, offsets, Report::Ack).is_empty(), "a repeated ack succeeds");
    }
    assert_eq!(cluster.ignored(late, &[0], Report::Ack), [0]);
}

#[test]
fn an_ack_is_told_of_a_dead_letter_before_and_after_its_move() {
    let mut cluster = Cluster::with_queue();
    let late = cluster.lease(1, 1);
    cluster.node.pass(2000);
    cluster.lease(1, 1);
    assert_eq!(cluster.ignored(late, &[], Report::Ack), [0]);

    cluster.cursor(1, "q", CursorChange::Moved(u64::MAX));
    for offsets in [&[0][..], &[]] {
        assert_eq!(cluster.ignored(late, offsets, Report::Ack), [0]);
    }
}

#[test]
fn an_ack_of_the_rest_of_a_hold_leaves_out_the_records_that_were_handed_back() {
    let mut cluster = Cluster::with_queue();
    let hold = cluster.lease(3, 5);
    cluster.ignored(hold, &[0], Report::Release(0));
    cluster.ignored(hold, &[1], Report::Fail("no".to_owned()));
    cluster.lease(1, 5);
    assert!(cluster.ignored(hold, &[], Report::Ack).is_empty());
}
