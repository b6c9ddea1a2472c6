//! The facts about a stream's append that take a look at each of its records.
//!
//! An append may have two million records, and reading them would hold the protocol thread for tens
//! of milliseconds. So the result is cached in the append, and the node computes it beforehand on
//! another thread. The first record is left out, because the leader rewrites its metadata.

use graven_frame::{Group, Survey};
use graven_protocol::record_fields::RecordFields;
use graven_protocol::record_time::producer_timestamp;

const NO_RECORDS: Survey = Survey { highest_ms: i64::MIN, has_untimed: false, are_tombstones: true };

/// The survey of the records of `group` after the first. Only the first call reads them.
#[inline]
pub fn survey(group: &Group) -> Survey {
    if group.header().count == 1 {
        return NO_RECORDS;
    }
    *group.cached_survey().get_or_init(|| read_records(group))
}

fn read_records(group: &Group) -> Survey {
    let mut survey = NO_RECORDS;
    for record in group.records().skip(1) {
        let meta = record.borrowed_meta();
        match producer_timestamp(&meta) {
            Some(ms) => survey.highest_ms = survey.highest_ms.max(ms),
            None => survey.has_untimed = true,
        }
        survey.are_tombstones = survey.are_tombstones && is_tombstone(&meta, record.payload_len());
    }
    survey
}

/// Whether a record with this metadata and a payload of this length is a tombstone.
pub(super) fn is_tombstone(meta: &[u8], payload_len: usize) -> bool {
    payload_len == 0 && matches!(RecordFields::of(meta), RecordFields { key: Some(_), is_null: true, .. })
}

/// The highest record timestamp of `group`, if it is appended at `now_ms`. `first_meta` is its
/// first record's metadata, without the stream header.
#[inline]
pub(crate) fn highest_timestamp(group: &Group, first_meta: &[u8], now_ms: u64) -> i64 {
    let now_ms = now_ms.cast_signed();
    let later = survey(group);
    let highest_ms = producer_timestamp(first_meta).unwrap_or(now_ms).max(later.highest_ms);
    if later.has_untimed { highest_ms.max(now_ms) } else { highest_ms }
}

#[cfg(test)]
mod tests {
    use graven_frame::{GroupBuilder, GroupHeaderSpec};
    use graven_protocol::record_meta::RecordMeta;
    use graven_protocol::record_time::Clock;

    use super::*;

    const NOW_MS: u64 = 50;

    fn timed(timestamp_ms: i64) -> Vec<u8> {
        let mut meta = Vec::new();
        RecordMeta { timestamp_ms, is_null: false, key: None, encoded_headers: &[0] }.encode(&mut meta);
        meta
    }

    fn group_of(metas: &[&[u8]]) -> Group {
        let mut builder = GroupBuilder::new();
        metas.iter().for_each(|meta| builder.push(meta, b"value").expect("small"));
        builder.finish(GroupHeaderSpec::default())
    }

    #[test]
    fn the_highest_timestamp_is_that_of_any_record_or_of_the_append() {
        let kinds = [Vec::new(), timed(-1), timed(10), timed(90)];
        for choice in 0..kinds.len().pow(3) {
            let metas = [1, 4, 16].map(|place| &kinds[choice / place % 4][..]);
            for metas in [&metas[..1], &metas[..2], &metas] {
                let expected = metas.iter().map(|meta| Clock::Producer.timestamp_of(meta, NOW_MS)).max();
                assert_eq!(Some(highest_timestamp(&group_of(metas), metas[0], NOW_MS)), expected, "{metas:?}");
            }
        }
    }

    #[test]
    fn a_surveyed_append_is_not_read_again_even_with_a_new_header() {
        let group = group_of(&[b"", &timed(10)]);
        group.cached_survey().set(Survey { highest_ms: 70, ..NO_RECORDS }).expect("the cache is empty");
        assert_eq!(highest_timestamp(&group.with_first_meta(b"header", None), b"", NOW_MS), 70);
    }
}
