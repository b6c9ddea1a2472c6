//! Retention by size, in a log that has records which it does not govern.

use graven_protocol::stream_retention::{Keep, StreamRetention};

use super::*;
use crate::config::Retention;
use crate::features::retention::marks::RetentionMarks;

const KEEP_BYTES: u64 = 256 << 10;
const RECORD_BYTES: u64 = 4096;
const KEEP_RECORDS: u64 = KEEP_BYTES / RECORD_BYTES;

impl Fixture {
    /// A node whose stream `orders` has one record. An older record of `hold` stops retention.
    pub(super) fn with_held_retention() -> Fixture {
        let mut fixture = Fixture::new();
        let retention = Retention { bytes: Some(KEEP_BYTES), ..Retention::default() };
        let replica = &mut fixture.node.replica;
        replica.features.retention = RetentionMarks::new(retention, &[], replica.ctx.log.readable());

        for (name, keep) in [("hold", Keep::Forever), ("orders", Keep::AsLog)] {
            fixture.create_keeping(name, keep);
            fixture.append_noise(name, 1);
        }
        fixture
    }

    pub(super) fn create_keeping(&mut self, name: &str, keep: Keep) {
        let retention = StreamRetention { keep, keep_bytes: None };
        assert!(self.submit(StreamCommand::Create(NewStream { name: name.into(), retention, ..NewStream::default() })));
    }

    /// Appends records that compression cannot shrink.
    pub(super) fn append_noise(&mut self, name: &str, count: u64) {
        let head = StreamHead { name: name.to_owned(), ..StreamHead::default() }.encode();
        let fence = Some(STREAM_BIT | self.row(name).info.id);
        for _ in 0..count {
            let seed = self.node.replica.view().next_offset * RECORD_BYTES;
            let word = |nth: u64| xxhash_rust::xxh3::xxh3_64(&(seed + nth).to_le_bytes()).to_le_bytes();
            let mut builder = GroupBuilder::new();
            builder.push(&head, &Vec::from_iter((0..RECORD_BYTES / 8).flat_map(word))).expect("small");

            self.node.replica.append(RequestId(2), builder.finish(GroupHeaderSpec { fence, ..Default::default() }));
            self.flush();
        }
    }

    pub(super) fn drop_stream(&mut self, name: &str) {
        assert!(self.submit(StreamCommand::Drop(self.row(name).info.id)));
    }

    /// The log's first offset, after retention has had its turn.
    pub(super) fn first_after_retention(&mut self) -> u64 {
        self.node.survey_size(&self.reader);
        self.node.pass(2_000);
        self.node.replica.view().first_offset
    }
}

#[test]
fn records_that_are_dead_or_have_their_own_retention_delete_no_others() {
    for is_archived in [false, true] {
        for keep in [Keep::Forever, Keep::AsLog] {
            let mut fixture = Fixture::with_held_retention();
            fixture.create_keeping("import", keep);
            for _ in 0..3 {
                fixture.append_noise("import", KEEP_RECORDS);
                if is_archived {
                    fixture.archive_now();
                }
            }
            assert_eq!(fixture.first_after_retention(), 0);

            if keep == Keep::AsLog {
                fixture.drop_stream("import");
            }
            fixture.drop_stream("hold");
            assert_eq!(fixture.first_after_retention(), 0, "{keep:?}, archived: {is_archived}");
        }
    }
}

#[test]
fn retention_keeps_its_bytes_and_little_more_among_dead_records() {
    let mut fixture = Fixture::with_held_retention();
    fixture.create_keeping("import", Keep::Forever);
    for _ in 0..2 * KEEP_RECORDS {
        fixture.append_noise("orders", 1);
        fixture.append_noise("import", 1);
    }
    fixture.drop_stream("import");
    fixture.drop_stream("hold");

    let kept = (fixture.node.replica.view().next_offset - fixture.first_after_retention()) / 2;
    assert!((KEEP_RECORDS * 9 / 10..KEEP_RECORDS * 5 / 4).contains(&kept), "{kept} of {KEEP_RECORDS} records");
}

#[test]
fn archived_records_count_by_their_share_of_the_file() {
    for (newer_records, is_older_file_due) in [(KEEP_RECORDS / 2, false), (KEEP_RECORDS + 8, true)] {
        // The older file is too large to be merged with the newer one.
        let mut fixture = Fixture::with_held_retention();
        fixture.append_noise("orders", 5 * KEEP_RECORDS);
        fixture.archive_now();
        let older_end = fixture.node.replica.view().next_offset;

        fixture.create_keeping("import", Keep::Forever);
        fixture.append_noise("orders", newer_records);
        fixture.append_noise("import", KEEP_RECORDS);
        fixture.archive_now();
        fixture.drop_stream("hold");

        assert_eq!(fixture.first_after_retention(), if is_older_file_due { older_end } else { 0 });
    }
}
