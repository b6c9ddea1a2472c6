//! The pause of deletions after a restore.

use graven_protocol::stream_retention::PausedDeletions;

use super::*;
use crate::features::streams::front::Mark;
use crate::histories::{ColdCopy, RESTORE_MARK_MS};
use crate::offsets::{LogOffset, LogPosition};

const HOUR_MS: u64 = DAY_MS / 24;

impl Cluster {
    /// Begins `histories` histories, and lets 18 hours pass. In the middle of that time, the
    /// records of `orders` become too old, and the stream `sale` expires.
    fn overdue_after(histories: usize) -> Cluster {
        let mut cluster = Cluster::new(Keep::For(Duration::from_millis(9 * HOUR_MS)));
        // The ids of new streams are derived from the second of the restore.
        cluster.node.pass(1000);
        let mut sale = NewStream { name: "sale".to_owned(), ..NewStream::default() };
        sale.attributes.expires_ms = Some(cluster.node.now.wall_ms + 9 * HOUR_MS);
        cluster.submit(StreamCommand::Create(sale));

        // Stands in for the leader's first look at the stream's oldest record.
        let place = LogPosition::of(LogOffset::ZERO);
        let mark = Mark { place, timestamp_ms: cluster.node.now.wall_ms, ..Mark::default() };
        let retention = cluster.node.replica.streams().get(1).expect("orders").retention();
        let trim = PlannedTrim { id: 1, retention, read: StreamOffset::ZERO, mark, last_ms: None, needs_sample: false };
        cluster.submit(PlannedTrims(vec![trim]));

        for _ in 0..histories {
            let history = cluster.node.replica.histories().current();
            cluster.node.replica.started_from(ColdCopy { history, keeps_tokens: true });
            cluster.node.pass(RESTORE_MARK_MS);
        }
        cluster.pass_hours(18);
        cluster
    }

    fn pass_hours(&mut self, hours: u64) {
        for _ in 0..hours {
            self.node.pass(HOUR_MS);
        }
    }

    /// Whether `orders` is due for a trim, and whether `sale` is gone.
    fn deletions(&mut self) -> (bool, bool) {
        self.node.pass(1000);
        let is_due = self.due().streams.iter().any(|stream| stream.info.id == 1);
        (is_due, self.node.replica.streams().named("sale").is_none())
    }

    fn paused(&mut self) -> Option<PausedDeletions> {
        self.node.replica.paused_deletions(self.node.now, RequestId(1));
        self.node.settle();
        self.node.answers.pop().expect("answered").expect("accepted").typed().expect("a report")
    }
}

#[test]
fn a_restore_pauses_age_and_expiry_for_a_day_also_across_a_restart() {
    let mut cluster = Cluster::overdue_after(2).stop_for(HOUR_MS);
    assert_eq!(cluster.deletions(), (false, false));
    assert_eq!(cluster.paused().expect("a pause").streams, ["orders", "sale"]);

    cluster.pass_hours(6);
    assert_eq!(cluster.deletions(), (true, true));
    assert_eq!(cluster.paused(), None);
}

#[test]
fn a_cold_copy_has_no_pause() {
    assert_eq!(Cluster::overdue_after(1).deletions(), (true, true));
}

#[test]
fn setting_a_rule_ends_the_pause_of_only_that_rule() {
    let mut cluster = Cluster::overdue_after(2);
    let keep = Some(Keep::For(Duration::from_millis(9 * HOUR_MS)));
    for id in [1, 2] {
        cluster.submit(StreamCommand::Set { id, changes: StreamChanges { keep, ..StreamChanges::default() } });
    }
    assert_eq!(cluster.deletions(), (true, false));
}

#[test]
fn a_stream_that_is_created_during_the_pause_expires() {
    let mut cluster = Cluster::overdue_after(2);
    let mut new = NewStream { name: "new".to_owned(), ..NewStream::default() };
    new.attributes.ttl_seconds = Some(60);
    cluster.submit(StreamCommand::Create(new));

    cluster.pass_hours(1);
    assert!(cluster.node.replica.streams().named("new").is_none());
    assert_eq!(cluster.deletions(), (false, false));
}

#[test]
fn a_lack_of_space_ends_the_pause_for_good() {
    let mut cluster = Cluster::overdue_after(2);
    cluster.disk.full(Some(cluster.disk.used_bytes() + (1 << 30)));
    cluster.node.measure();
    assert_eq!(cluster.deletions(), (false, false));

    for free in [4096, 1 << 30] {
        cluster.disk.full(Some(cluster.disk.used_bytes() + free));
        cluster.node.measure();
    }
    assert_eq!(cluster.deletions(), (true, true));
}
