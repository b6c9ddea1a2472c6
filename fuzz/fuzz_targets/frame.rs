//! A frame from a peer, a client or a disk.

#![no_main]

mod checksum;

use std::ops::Range;

use graven_wal::frame::HEADER_BYTES;

const BODY_LEN: Range<usize> = 16..20;
const BODY_CRC: Range<usize> = 56..60;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    graven_wal::fuzzing::frame(bytes);

    // Once more with a header that fits all the bytes after it.
    if let Some(body) = bytes.get(HEADER_BYTES..) {
        let mut frame = bytes.to_vec();
        frame[BODY_LEN].copy_from_slice(&(body.len() as u32).to_le_bytes());
        frame[BODY_CRC].copy_from_slice(&checksum::of(body));
        graven_wal::fuzzing::frame(&checksum::corrected(&frame, HEADER_BYTES));
    }
});
