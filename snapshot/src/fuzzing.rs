//! Entry points for fuzzers and property tests: each parses untrusted bytes of checkpoints or
//! snapshots. No entry point may panic or exceed its memory limits, whatever the input.
//!
//! Only the targets in `fuzz/` and the tests of this crate call these functions. Nearly every
//! random input fails a checksum, so each function tries the bytes as they are, and once more with
//! corrected checksums.

use graven_wal::LogBase;
use graven_wal::sim::SimDisk;
use xxhash_rust::xxh3::xxh3_64;

use crate::body::{BodyReader, CHUNK_BYTES, HEADER_BYTES, INFO_BYTES, Info, Options, Partial, file_of, own_file_at};
use crate::{Checkpoint, released, renew_released};

/// Fuzz target: decodes `bytes` as a checkpoint file, and checks that a valid checkpoint survives a
/// round trip.
pub fn checkpoint(bytes: &[u8]) {
    let mut corrected = bytes.to_vec();
    correct_checkpoint(&mut corrected);
    for bytes in [bytes, &corrected] {
        if let Ok(found) = Checkpoint::decode(bytes) {
            assert!(found.state.len() < bytes.len(), "the state is smaller than its file");
            assert_eq!(Checkpoint::decode(&found.encode()), Ok(found), "read as it was written");
        }
    }
}

/// Fuzz target: reads `bytes` as the file `released`, which records how far the log was compacted.
pub fn released_file(bytes: &[u8]) {
    let mut corrected = bytes.to_vec();
    [32, 64].into_iter().for_each(|len| sum(corrected.get_mut(..len)));
    for bytes in [bytes, &corrected] {
        let disk = SimDisk::new(1);
        disk.edit("released", |all| all.extend_from_slice(bytes));
        let Ok(found) = released(&disk) else { continue };
        if renew_released(&disk, &LogBase::default()).is_ok() {
            let again = released(&disk).map(|again| (again.index, again.base));
            assert_eq!(again.ok(), Some((found.index, found.base)), "a renewed record has the same content");
        }
    }
}

/// Fuzz target: reads `bytes` as a snapshot file, and also as a snapshot transfer from another
/// node.
pub fn snapshot(bytes: &[u8]) {
    let mut corrected = bytes.to_vec();
    correct_snapshot(&mut corrected);
    for bytes in [bytes, &corrected] {
        let Some(id) = bytes.get(32..40).and_then(|id| id.try_into().ok()).map(u64::from_le_bytes) else { return };
        let Some(offset) = bytes.get(40..48).and_then(|at| at.try_into().ok()).map(u64::from_le_bytes) else { return };
        for name in [file_of(id), own_file_at(offset)] {
            let disk = SimDisk::new(1);
            disk.edit(&name, |all| all.extend_from_slice(bytes));
            read(&disk, &name);
        }
    }
    let mut head = bytes.get(..INFO_BYTES).unwrap_or_default().to_vec();
    correct_snapshot(&mut head);
    let Ok(info) = Info::decode(&head) else { return };
    assert_eq!(Info::decode(&info.encode()).as_ref(), Ok(&info), "read as it was written");
    // Try only small snapshots: the receiver preallocates the whole file, and the simulated disk is
    // in memory.
    if info.bytes <= CHUNK_BYTES as u64
        && let Ok(mut partial) = Partial::open(&SimDisk::new(1), info, Options::default())
    {
        let _ = partial.accept(0, bytes.get(HEADER_BYTES..).unwrap_or_default());
        let _ = partial.finish();
    }
}

fn read(disk: &SimDisk, name: &str) {
    let Ok(mut reader) = BodyReader::open(disk, name) else { return };
    let mut taken = 0;
    loop {
        match reader.next_chunk() {
            Ok(Some(chunk)) => taken += chunk.len() as u64,
            Ok(None) => return assert_eq!(taken, reader.info().bytes, "the body has the length in the footer"),
            Err(_) => return,
        }
    }
}

/// Writes the correct CRC into the last four bytes of a block.
fn sum(block: Option<&mut [u8]>) {
    if let Some((before, sum)) = block.and_then(<[u8]>::split_last_chunk_mut::<4>) {
        *sum = crc32fast::hash(before).to_le_bytes();
    }
}

/// Corrects the checksums and the digest of a checkpoint with one chunk.
fn correct_checkpoint(all: &mut [u8]) {
    sum(all.get_mut(..HEADER_BYTES));
    let Some((content, footer)) = all.split_last_chunk_mut::<32>() else { return };
    if let Some((head, state)) = content.get_mut(HEADER_BYTES..).and_then(<[u8]>::split_first_chunk_mut::<8>) {
        head[4..].copy_from_slice(&crc32fast::hash(state).to_le_bytes());
    }
    footer[16..24].copy_from_slice(&xxh3_64(content).to_le_bytes());
    sum(Some(footer));
}

/// Corrects the checksums and the digest of a snapshot with at most one chunk.
fn correct_snapshot(all: &mut [u8]) {
    sum(all.get_mut(..HEADER_BYTES));
    let Some((content, footer)) = all.split_last_chunk_mut::<40>() else { return };
    let Some((header, chunk)) = content.split_first_chunk_mut::<HEADER_BYTES>() else { return };
    let mut digest = xxh3_64(b"");
    if let Some((head, body)) = chunk.split_first_chunk_mut::<8>() {
        let place = [&header[32..40], &[0; 8], &head[..4], body].concat();
        head[4..].copy_from_slice(&crc32fast::hash(&place).to_le_bytes());
        digest = xxh3_64(body);
    }
    footer[24..32].copy_from_slice(&digest.to_le_bytes());
    footer[32..36].copy_from_slice(&header[HEADER_BYTES - 4..]);
    sum(Some(footer));
}
