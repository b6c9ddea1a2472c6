//! The holds, the shares and the reports of retention, as measured in a log and its archive.

use graven_protocol::stream_retention::{Keep, StreamRetention};

use super::*;
use crate::features::groups::table::{Committed, GroupChange, GroupCommand};
use crate::features::retention::stop::StopCause;
use crate::workers::streams::usage::Tally;

const RECORD_BYTES: u64 = 4096;

impl Fixture {
    /// The kind and name of each hold that is as large as some records, and its size in records.
    fn holds(&self) -> Vec<(String, u64)> {
        let holds = self.node.replica.hold_survey().run(&self.reader).into_iter();
        let holds = holds.map(|hold| (format!("{} {}", hold.kind, hold.name), hold.bytes / RECORD_BYTES));
        holds.filter(|(_, records)| *records >= 10).collect()
    }

    /// The headers of entries and of the small segments add about a sixth.
    #[track_caller]
    fn assert_holds(&self, expected: &[(&str, u64)]) {
        let holds = self.holds();
        let is_close = |((name, records), expected): (&(String, u64), &(&str, u64))| {
            name == expected.0 && (expected.1 * 7 / 8..=expected.1 * 5 / 4).contains(records)
        };
        assert!(holds.len() == expected.len() && holds.iter().zip(expected).all(is_close), "{holds:?}");
    }

    /// The percentage of the largest hold that `keepers` keep too, according to its remedy.
    fn overlap(&self, keepers: &str) -> Option<u64> {
        let holds = self.node.replica.hold_survey().run(&self.reader);
        let (_, rest) = holds[0].remedy.split_once(&format!("{keepers} about "))?;
        rest.split(' ').next()?.parse().ok()
    }

    fn append_zeroes(&mut self, name: &str, count: u64) {
        let head = StreamHead { name: name.to_owned(), ..StreamHead::default() }.encode();
        let fence = Some(STREAM_BIT | self.row(name).info.id);
        for _ in 0..count {
            let mut builder = GroupBuilder::new();
            builder.push(&head, &[0; RECORD_BYTES as usize]).expect("small");
            self.node.replica.append(RequestId(2), builder.finish(GroupHeaderSpec { fence, ..Default::default() }));
            self.flush();
        }
    }

    fn share_of(&self, name: &str) -> u64 {
        let streams = self.node.replica.streams();
        let tally = Tally::of(streams, streams.named(name).into_iter(), RECORD_BYTES, LogOffset::ZERO);
        tally.sample(&self.reader) / RECORD_BYTES
    }
}

#[test]
fn the_partitions_of_a_topic_are_one_hold() {
    let mut fixture = Fixture::new();
    let clicks = NewStream { name: "clicks".to_owned(), ..NewStream::default() };
    assert!(fixture.submit(TopicCommand::Create(clicks, 4, Default::default())));
    fixture.create_keeping("clicks/7", Keep::Forever);
    for (name, count) in [("clicks", 25), ("clicks/1", 25), ("clicks/2", 25), ("clicks/3", 25), ("clicks/7", 50)] {
        fixture.append_noise(name, count);
    }

    fixture.assert_holds(&[("stream clicks", 100), ("stream clicks/7", 50)]);
    fixture.drop_stream("clicks/7");
    fixture.assert_holds(&[("stream clicks", 100), ("log dead bytes", 50)]);
}

#[test]
fn each_slow_consumer_is_a_hold_whose_remedy_tells_of_the_others() {
    let mut fixture = Fixture::new();
    fixture.create_keeping("jobs", Keep::UntilRead);
    fixture.append_noise("jobs", 100);
    assert!(fixture.submit(CursorCommand::new(1, "slow".to_owned(), CursorChange::Create(StreamOffset::ZERO))));
    assert_eq!(fixture.overlap("other consumers keep"), None);

    assert!(fixture.submit(CursorCommand::new(1, "ahead".to_owned(), CursorChange::Create(StreamOffset(50)))));
    fixture.assert_holds(&[("cursor slow of jobs", 100), ("cursor ahead of jobs", 50)]);
    assert!(matches!(fixture.overlap("other consumers keep"), Some(40..=60)));
}

#[test]
fn a_group_without_members_is_named_also_where_it_has_not_committed() {
    let mut fixture = Fixture::new();
    let retention = StreamRetention { keep: Keep::UntilRead, keep_bytes: None };
    let topic = NewStream { name: "jobs".to_owned(), retention, ..NewStream::default() };
    assert!(fixture.submit(TopicCommand::Create(topic, 2, Default::default())));
    fixture.append_noise("jobs", 50);
    fixture.append_noise("jobs/1", 50);

    let commit = GroupChange::Commit(vec![(1, Committed::default())]);
    assert!(fixture.submit(GroupCommand::new("trial".to_owned(), commit)));
    fixture.assert_holds(&[("stream jobs", 100)]);

    for partition in [1, 2] {
        let at_end = CursorChange::Create(StreamOffset(50));
        assert!(fixture.submit(CursorCommand::new(partition, "billing".to_owned(), at_end)));
    }
    fixture.assert_holds(&[("group trial of jobs", 100)]);
}

#[test]
fn the_remedy_of_a_stop_tells_that_retention_would_stop_again() {
    let mut fixture = Fixture::with_held_retention();
    fixture.append_noise("orders", 100);
    fixture.create_keeping("second", Keep::Forever);
    fixture.append_noise("second", 1);
    fixture.append_noise("orders", 164);
    fixture.first_after_retention();
    assert!(matches!(fixture.overlap("stop retention keep"), Some(30..=70)));

    fixture.drop_stream("second");
    fixture.first_after_retention();
    assert_eq!(fixture.overlap("stop retention keep"), None);
}

#[test]
fn the_holds_that_are_not_listed_are_summed_up() {
    let mut fixture = Fixture::new();
    for number in 0..30 {
        let name = format!("device{number}");
        fixture.create_keeping(&name, Keep::Forever);
        fixture.append_noise(&name, 4);
    }

    let holds = fixture.node.replica.hold_survey().run(&fixture.reader);
    let last = holds.last().expect("some holds");
    assert!(last.kind == "others" && (30..=70).contains(&(last.bytes / RECORD_BYTES)), "{holds:?}");
}

#[test]
fn archive_files_count_for_the_bucket_only_if_their_upload_frees_them() {
    let mut fixture = Fixture::new();
    fixture.create_keeping("noise", Keep::Forever);
    fixture.append_noise("noise", 50);
    fixture.archive_now();

    let largest = |local_bytes: u64| {
        let mut holds = fixture.node.replica.hold_survey().with_local_bytes(local_bytes).run(&fixture.reader);
        holds.remove(0).kind
    };
    assert_eq!([largest(u64::MAX), largest(0)], ["stream", "bucket"]);
}

#[test]
fn holds_and_shares_count_compressed_bytes() {
    let mut fixture = Fixture::new();
    fixture.create_keeping("zeroes", Keep::Forever);
    fixture.create_keeping("noise", Keep::Forever);
    fixture.append_zeroes("zeroes", 200);
    fixture.append_noise("noise", 50);
    fixture.assert_holds(&[("stream zeroes", 200), ("stream noise", 50)]);
    assert!(fixture.share_of("zeroes") >= 200);

    fixture.archive_now();
    fixture.assert_holds(&[("stream noise", 50)]);
    assert!(fixture.share_of("zeroes") < 5 && fixture.share_of("noise").abs_diff(50) < 5);
}

#[test]
fn a_trim_of_the_log_lowers_a_hold_by_what_it_has_taken() {
    let mut fixture = Fixture::new();
    fixture.create_keeping("early", Keep::AsLog);
    fixture.create_keeping("late", Keep::AsLog);
    for (name, count) in [("early", 200), ("late", 60), ("early", 30)] {
        fixture.append_noise(name, count);
    }
    fixture.node.replica.trim(fixture.node.now, RequestId(3), LogOffset(200));
    fixture.node.settle();

    fixture.assert_holds(&[("stream late", 60), ("stream early", 30)]);
    assert_eq!(fixture.row("early").kept_bytes_from(StreamOffset(200)), 30 * RECORD_BYTES);
}

#[test]
fn retention_reports_a_stop_only_while_records_that_it_governs_are_overdue() {
    let mut fixture = Fixture::with_held_retention();
    let stop = |fixture: &mut Fixture| {
        fixture.first_after_retention();
        fixture.node.replica.retention_stop().map(|stop| (stop.cause, stop.name.clone()))
    };
    fixture.append_noise("hold", 100);
    assert_eq!(stop(&mut fixture), None);

    // Retention keeps 64 records.
    fixture.append_noise("orders", 264);
    assert_eq!(stop(&mut fixture), Some((StopCause::Stream, "hold".to_owned())));
    fixture.assert_holds(&[("retention hold", 200), ("stream hold", 100), ("stream orders", 64)]);

    fixture.drop_stream("hold");
    assert_eq!(stop(&mut fixture), None);
    fixture.assert_holds(&[("stream orders", 64)]);
}

#[test]
fn a_tight_cluster_takes_tombstones_for_compacted_streams_and_no_other_records() {
    let mut fixture = Fixture::new();
    fixture.create("a", &[(CLEANUP_POLICY, "compact")]);
    fixture.create("plain", &[]);
    fixture.disk.full(Some(2 << 20));
    fixture.node.measure();
    while fixture.node.append() {
        fixture.node.measure();
    }

    let mut is_accepted = |name: &str, values: &[Option<&[u8]>]| {
        let mut builder = GroupBuilder::new();
        let mut head = StreamHead { name: name.to_owned(), ..StreamHead::default() }.encode();
        for value in values.iter().cycle().take(200) {
            let fields = RecordFields { key: Some(b"key".into()), is_null: value.is_none(), ..RecordFields::default() };
            let meta = [std::mem::take(&mut head), fields.encode(0)].concat();
            builder.push(&meta, value.unwrap_or_default()).expect("small");
        }
        let fence = Some(STREAM_BIT | fixture.row(name).info.id);
        fixture.node.replica.append(RequestId(2), builder.finish(GroupHeaderSpec { fence, ..Default::default() }));
        fixture.node.replica.flush(fixture.node.now);
        fixture.node.settle();
        fixture.node.answers.pop().expect("an answer").is_ok()
    };
    assert!(!is_accepted("a", &[None, Some(b"")]));
    assert!(!is_accepted("plain", &[None]));
    assert!(is_accepted("a", &[None]));
    assert!((0..1000).any(|_| !is_accepted("a", &[None])), "they cannot fill the disk");
    assert!(fixture.node.replica.ctx.no_room().is_none());

    let holds = fixture.node.replica.hold_survey().run(&fixture.reader);
    let remedy = &holds.iter().find(|hold| hold.name == "a").expect("the tombstones are a hold").remedy;
    assert!(remedy.contains("no space for tombstones"), "{remedy}");
}
