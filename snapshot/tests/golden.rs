//! Golden files: checkpoints and `released` files of every version must stay readable, and the
//! current version must produce the same bytes. They were made from FORMAT.md by a separate
//! program. A change of the format needs a new version and a new file.

use graven_frame::Chain;
use graven_snapshot::{Checkpoint, load, name_of, note_released, released, save};
use graven_wal::LogBase;
use graven_wal::sim::SimDisk;

const CHECKPOINT: &[u8] = include_bytes!("golden/checkpoint-000000000000012c");
/// The record of each version, which both blocks begin with.
const RELEASED: [&[u8]; 2] = [include_bytes!("golden/released-v1"), include_bytes!("golden/released-v2")];
const BLOCK_BYTES: usize = 4096;

fn base() -> LogBase {
    let chain = Chain(0x0123_4567_89ab_cdef);
    LogBase { index: 300, term: 7, chain, next_offset: 70_000, timestamp_ms: 1_700_000_000_000 }
}

#[test]
fn a_checkpoint_of_version_1_is_read_and_written_as_it_was() {
    let cluster = (0xfeed << 112) | 1;
    let checkpoint = Checkpoint { cluster, base: base(), state: b"what the node says of itself".to_vec() };
    let old = SimDisk::new(1);
    old.edit(&name_of(300), |bytes| bytes.extend_from_slice(CHECKPOINT));
    assert_eq!(load(&old, 300).expect("old format is readable"), checkpoint);
    let new = SimDisk::new(2);
    save(&new, &checkpoint).expect("free space");
    assert_eq!(new.bytes_of(&name_of(300)).expect("saved"), CHECKPOINT);
}

fn released_file(record: &[u8]) -> Vec<u8> {
    let mut block = record.to_vec();
    block.resize(BLOCK_BYTES, 0);
    block.repeat(2)
}

#[test]
fn released_is_read_in_both_versions_and_written_in_the_second() {
    for (record, known) in RELEASED.into_iter().zip([None, Some(base())]) {
        let old = SimDisk::new(1);
        old.edit("released", |bytes| bytes.extend(released_file(record)));
        let found = released(&old).expect("old format is readable");
        assert_eq!((found.index, found.base, found.damaged), (300, known, 0));
    }
    let new = SimDisk::new(2);
    note_released(&new, 300, Some(base())).expect("free space");
    let mut made = new.bytes_of("released").expect("written");
    // The simulated disk omits the zeros at the end.
    made.resize(2 * BLOCK_BYTES, 0);
    assert!(made == released_file(RELEASED[1]), "{:02x?}", &made[..64]);
}

#[cfg(feature = "fuzzing")]
mod changed_files {
    use graven_snapshot::fuzzing;
    use proptest::prelude::*;
    use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

    use super::*;

    const SNAPSHOT: &[u8] = include_bytes!("golden/snapshot-1122334455667788");

    /// Valid bytes with a few changes, or truncated.
    fn changed(valid: Vec<u8>) -> impl Strategy<Value = Vec<u8>> {
        let len = valid.len();
        (prop::collection::vec((0..len, any::<u8>()), 0..6), 0..=2 * len).prop_map(move |(edits, cut)| {
            let mut bytes = valid.clone();
            edits.into_iter().for_each(|(at, byte)| bytes[at] = byte);
            bytes.truncate(cut);
            bytes
        })
    }

    /// An entry point, and valid bytes for it.
    type Target = (fn(&[u8]), Vec<u8>);

    /// Random inputs for the fuzzer's entry points; a hundred times as many with `GRAVEN_LONG=1`.
    #[test]
    fn randomly_changed_files_do_no_harm() {
        let cases = if graven_test_support::is_long() { 300_000 } else { 3000 };
        let targets: [Target; 4] = [
            (fuzzing::checkpoint, CHECKPOINT.to_vec()),
            (fuzzing::snapshot, SNAPSHOT.to_vec()),
            (fuzzing::released_file, RELEASED[0].to_vec()),
            (fuzzing::released_file, released_file(RELEASED[1])),
        ];
        for (target, valid) in targets {
            target(&valid);
            let config = Config { cases, failure_persistence: None, ..Config::default() };
            let mut runner = TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
            let run = runner.run(&changed(valid), |bytes| {
                target(&bytes);
                Ok(())
            });
            run.unwrap_or_else(|error| panic!("{error}"));
        }
    }
}
