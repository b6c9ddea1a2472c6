//! Golden captures of the bulk protocol, version 1. Later versions must read and write the same
//! bytes.

use std::fmt::Debug;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::wire::{
    BLOCK_HEAD_BYTES, CheckpointHead, Hello, PREAMBLE, REFUSAL_BYTES_MAX, REQUEST_BYTES_MAX, SnapshotHead, Tag,
    decode_block_head, refusal_block,
};
use super::{META_BYTES_MAX, Refusal};
use crate::captures::Captures;
use crate::fuzzing::bulk::{block_of, checkpoint_head, hello, refusals, replies, requests, snapshot_head};
use crate::fuzzing::prefixed_message;
use crate::peer::hello::{HELLO_BYTES_MAX, PREAMBLE_BYTES};
use crate::wire;

/// The first word of a value's `Debug` output.
fn word(value: &impl Debug) -> String {
    let text = format!("{value:?}").to_lowercase();
    text.split(|letter: char| !letter.is_alphanumeric()).next().unwrap_or_default().to_owned()
}

/// Compares the length-prefixed encoding of each message in `all` with its golden capture. Each
/// capture is named `{what}-{index}-{variant}`.
fn messages<const LIMIT: usize, T>(captures: &mut Captures, what: &str, all: Vec<T>)
where
    T: Serialize + DeserializeOwned + PartialEq + Debug,
{
    for (at, message) in all.into_iter().enumerate() {
        let bytes = wire::encode_prefixed::<LIMIT>(&message).expect("below the limit");
        captures.check(&format!("{what}-{at}-{}", word(&message)), &bytes, |golden| {
            assert_eq!(prefixed_message::<LIMIT, T>(golden), Some(message));
        });
    }
}

#[test]
fn golden_captures_of_fetches() {
    assert_eq!((PREAMBLE.oldest, PREAMBLE.newest), (1, 1), "a new version needs its own directory of captures");
    let mut all = Captures::open("bulk.txt");
    all.check("hello", &PREAMBLE.encode(&hello()).expect("below the limit"), |golden| {
        let (fixed, rest) = golden.split_first_chunk::<PREAMBLE_BYTES>().expect("a complete capture");
        assert_eq!(PREAMBLE.check(*fixed), Ok(()));
        assert_eq!(prefixed_message::<HELLO_BYTES_MAX, Hello>(rest), Some(hello()));
    });
    messages::<HELLO_BYTES_MAX, _>(&mut all, "reply", replies());
    messages::<REQUEST_BYTES_MAX, _>(&mut all, "request", requests());
    for tag in Tag::ALL {
        all.check(&format!("block-{}", word(&tag)), &block_of(tag), |golden| {
            let (head, bytes) = golden.split_first_chunk::<BLOCK_HEAD_BYTES>().expect("a complete capture");
            assert_eq!(decode_block_head(*head), Ok((tag, bytes.len())));
            match tag {
                Tag::Checkpoint => {
                    assert_eq!(wire::decode::<META_BYTES_MAX, CheckpointHead>(bytes), Ok(checkpoint_head()));
                }
                Tag::Snapshot => assert_eq!(wire::decode::<1024, SnapshotHead>(bytes), Ok(snapshot_head())),
                _ => {}
            }
        });
    }
    for refusal in refusals() {
        all.check(&format!("refusal-{}", word(&refusal)), &refusal_block(&refusal), |golden| {
            let bytes = &golden[BLOCK_HEAD_BYTES..];
            assert_eq!(wire::decode::<REFUSAL_BYTES_MAX, Refusal>(bytes), Ok(refusal));
        });
    }
    all.close();
}
