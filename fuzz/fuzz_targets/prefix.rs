//! A record prefix, and the payload after it.

#![no_main]

mod checksum;

const PREFIX_BYTES: usize = 64;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    graven_wal::fuzzing::prefix(bytes);
    graven_wal::fuzzing::prefix(&checksum::corrected(bytes, PREFIX_BYTES));
});
