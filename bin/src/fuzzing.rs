//! Entry points for fuzzing the decoders of a node's file formats. For any bytes, a decoder must
//! neither panic nor use more memory than its limits allow.
//!
//! Only the targets in `fuzz/` and the tests of this crate call these functions.

use std::path::Path;

use graven_node::backup::Manifest;

/// Decodes `bytes` as the replica state in a checkpoint. If the bytes are valid, asserts that the
/// state survives another encoding and decoding.
pub fn state(bytes: &[u8]) {
    let Some(again) = graven_replica::state_again(bytes) else { return };
    assert_eq!(graven_replica::state_again(&again).as_ref(), Some(&again), "read as it was written");
}

/// Decodes `bytes` as a backup manifest, once unchanged and once with a valid digest added. Asserts
/// that a decoded manifest survives a round trip.
pub fn manifest(bytes: &[u8]) {
    for bytes in [bytes.to_vec(), Manifest::seal(bytes)] {
        let Ok(found) = Manifest::decode(&bytes, Path::new("backup")) else { continue };
        let again = found.encode().map(|again| Manifest::decode(&again, Path::new("backup")).ok());
        assert_eq!(again, Ok(Some(found)), "read as it was written");
    }
}

/// Gives `bytes` a valid length and checksum, and converts the result from a Kafka record batch to
/// graven's records. Asserts that a Kafka fetch returns the same records.
pub fn kafka_batch(bytes: &[u8]) {
    graven_kafka::fuzz_batch(bytes);
}

/// Decodes `bytes` as a Kafka request header and as Kafka fields of every type. Asserts that the
/// decoded values survive a round trip.
pub fn kafka_request(bytes: &[u8]) {
    graven_kafka::fuzz_request(bytes);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

    /// A fuzzing entry point, and a valid input for it.
    type Target = (fn(&[u8]), &'static [u8]);

    /// Generates copies of `valid` that have up to five changed bytes and may be truncated.
    fn changed(valid: &'static [u8]) -> impl Strategy<Value = Vec<u8>> {
        let len = valid.len();
        (prop::collection::vec((0..len, any::<u8>()), 0..6), 0..=2 * len).prop_map(move |(edits, cut)| {
            let mut bytes = valid.to_vec();
            edits.into_iter().for_each(|(at, byte)| bytes[at] = byte);
            bytes.truncate(cut);
            bytes
        })
    }

    /// With `GRAVEN_LONG=1`, this test runs a hundred times as many cases.
    #[test]
    fn randomly_changed_states_and_manifests_are_decoded_or_refused() {
        let cases = if graven_test_support::is_long() { 300_000 } else { 3000 };
        let targets: [Target; 7] = [
            (super::state, include_bytes!("../../replica/src/disk/golden/state-v1")),
            (super::state, include_bytes!("../../replica/src/disk/golden/state-v2")),
            (super::state, include_bytes!("../../replica/src/disk/golden/state-v3")),
            (super::manifest, include_bytes!("../../node/src/backup/golden-v1/manifest.toml")),
            (super::manifest, include_bytes!("../../node/src/backup/golden-v2/manifest.toml")),
            (super::manifest, include_bytes!("../../node/src/backup/golden-v4/manifest.toml")),
            (super::manifest, include_bytes!("../../node/src/backup/golden-v5/manifest.toml")),
        ];
        for (target, valid) in targets {
            target(valid);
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
