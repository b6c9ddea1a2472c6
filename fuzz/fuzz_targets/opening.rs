//! The first block of a segment.

#![no_main]

mod checksum;

const OPENING_BYTES: usize = 4096;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    graven_wal::fuzzing::opening(bytes);

    // Most of the block is reserved, so a short input stands for its beginning.
    let mut block = bytes.to_vec();
    block.resize(OPENING_BYTES, 0);
    graven_wal::fuzzing::opening(&checksum::corrected(&block, OPENING_BYTES));
});
