//! The contents of a run's items, which follow from the run's id and the item's number.

use graven_frame::{Body, GroupBuilder, GroupHeaderSpec};

use super::lines::RunId;
use crate::error::{CliResult, Failure};

/// Most items share a disk block with their neighbours, so that syncs rewrite blocks.
const SMALL_WORDS_MAX: u64 = 128;
/// One item in [`LARGE_EVERY`] can span several blocks, which a disk may store in any order.
const LARGE_WORDS_MAX: u64 = 4096;
const LARGE_EVERY: u64 = 64;

/// The body of the log entry that holds an item.
pub(super) struct Item {
    pub(super) body: Body,
    pub(super) body_crc: u32,
}

impl Item {
    pub(super) fn of(run: RunId, number: u64) -> CliResult<Item> {
        let seed = mix(run.0 ^ mix(number));
        let max_words = if number.is_multiple_of(LARGE_EVERY) { LARGE_WORDS_MAX } else { SMALL_WORDS_MAX };
        let mut payload = Vec::new();
        for word in 0..=seed % max_words {
            payload.extend_from_slice(&mix(seed.wrapping_add(word)).to_le_bytes());
        }

        let mut builder = GroupBuilder::new();
        builder.push(&[], &payload).map_err(Failure::internal)?;
        let group = builder.finish(GroupHeaderSpec::default());
        Ok(Item { body: group.body().clone(), body_crc: group.crc() })
    }
}

/// The output function of SplitMix64. A library's generator could change between the version that
/// writes a run and the one that verifies it.
fn mix(mut value: u64) -> u64 {
    value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}
