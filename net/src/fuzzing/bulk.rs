//! Fuzz targets for the bulk protocol, by which nodes fetch data from each other, and an example of
//! each message.
//!
//! Each list of messages is built by a `match` over all variants, so that a new variant does not
//! compile without an example.

use std::iter::successors;

use bytes::Bytes;
use graven_frame::Frame;
use graven_protocol::archive::ArchiveRange;

use super::{assert_round_trip, encoded, known_peer, prefixed, prefixed_message, records_frame};
use crate::bulk::server::admit;
use crate::bulk::wire::{
    BLOCK_HEAD_BYTES, CHECKPOINT_HEAD_BYTES_MAX, CheckpointHead, Hello, PREAMBLE, REFUSAL_BYTES_MAX, REQUEST_BYTES_MAX,
    Reply, Request, SNAPSHOT_BLOCK_BYTES_MAX, SnapshotHead, Tag, Welcome, block, decode_block_head, refusal_block,
};
use crate::bulk::{BulkIdentity, FrameFilter, FrameRange, Refusal, SnapshotWanted};
use crate::peer;
use crate::peer::hello::{HELLO_BYTES_MAX, PREAMBLE_BYTES};

/// Fuzz target for the bytes that a fetching node sends. If the first byte is even, the rest is
/// decoded as the connection's opening message; otherwise as a request.
pub fn bulk_request(bytes: &[u8]) {
    let Some((kind, rest)) = bytes.split_first() else { return };
    if kind % 2 == 1 {
        return drop(prefixed_message::<REQUEST_BYTES_MAX, Request>(rest));
    }
    let Some((preamble, rest)) = rest.split_first_chunk::<PREAMBLE_BYTES>() else { return };
    if PREAMBLE.check(*preamble).is_err() {
        return;
    }
    let Some(received) = prefixed_message::<HELLO_BYTES_MAX, Hello>(rest) else { return };
    let (roster, verified) = known_peer();
    if admit(&received, &verified, BulkIdentity { cluster: 7, node: 1, incarnation: 11 }, &roster).is_ok() {
        assert_eq!(received, hello(), "no other hello is accepted");
    }
}

/// Fuzz target for the bytes that a serving node sends. If the first byte is even, the rest is
/// decoded as the reply to the connection's opening message; otherwise as the answer to a request.
pub fn bulk_answer(bytes: &[u8]) {
    let Some((kind, mut rest)) = bytes.split_first() else { return };
    if kind % 2 == 0 {
        return drop(prefixed_message::<HELLO_BYTES_MAX, Reply>(rest));
    }
    while let Some((head, behind)) = rest.split_first_chunk::<BLOCK_HEAD_BYTES>() {
        let Ok((tag, len)) = decode_block_head(*head) else { return };
        assert!(len <= tag.limit(), "the length of a block exceeds its limit");
        let Some((block, behind)) = behind.split_at_checked(len) else { return };
        match tag {
            Tag::Frame => {
                if let Ok((frame, used)) = Frame::parse(Bytes::copy_from_slice(block)) {
                    assert!(used <= len, "a frame is longer than its block");
                    let _ = frame.verify(None);
                }
            }
            Tag::Refused => assert_round_trip::<REFUSAL_BYTES_MAX, Refusal>(block),
            Tag::Checkpoint => assert_round_trip::<CHECKPOINT_HEAD_BYTES_MAX, CheckpointHead>(block),
            Tag::Snapshot => assert_round_trip::<SNAPSHOT_BLOCK_BYTES_MAX, SnapshotHead>(block),
            // These blocks are empty or opaque to the protocol, so there is nothing to decode.
            Tag::End | Tag::Bytes | Tag::Listed | Tag::Chunk => {}
        }
        rest = behind;
    }
}

pub(super) fn request_seeds() -> Vec<Vec<u8>> {
    let tagged = |tag: u8, bytes: Vec<u8>| [vec![tag], bytes].concat();
    let requests = requests();
    let requests = requests.iter().map(|request| tagged(1, prefixed(&encoded(request))));
    requests.chain([tagged(0, PREAMBLE.encode(&hello()).unwrap_or_default())]).collect()
}

pub(super) fn answer_seeds() -> Vec<Vec<u8>> {
    let replies = replies();
    let replies = replies.iter().map(|reply| prefixed(&encoded(reply)));
    let refusals = refusals();
    let refusals = refusals.iter().map(refusal_block);
    let blocks = Tag::ALL.into_iter().map(block_of);
    let tagged = |tag: u8, bytes: Vec<u8>| [vec![tag], bytes].concat();
    replies.map(|reply| tagged(0, reply)).chain(refusals.chain(blocks).map(|block| tagged(1, block))).collect()
}

pub(crate) fn hello() -> Hello {
    Hello { cluster: 7, from: 2, to: 1, incarnation: 22 }
}

pub(crate) fn replies() -> Vec<Reply> {
    let next = |reply: &Reply| match reply {
        Reply::Welcome(_) => Some(Reply::Refused(peer::Refusal::WrongNode { expected: 1, seen: 3 })),
        Reply::Refused(_) => None,
    };
    successors(Some(Reply::Welcome(Welcome { version: 1, node: 1, incarnation: 11 })), next).collect()
}

pub(crate) fn requests() -> Vec<Request> {
    let frames = |only| Request::Frames { wanted: FrameRange { first: 2, last: 300, only }, max_bytes: 1 << 20 };
    let snapshot = |wanted| Request::Snapshot { wanted, head: vec![7; 8], chunk: 3, max_chunks: 64 };
    let next = |request: &Request| {
        Some(match request {
            Request::Frames { wanted: FrameRange { only: FrameFilter::Committed, .. }, .. } => {
                frames(FrameFilter::Durable)
            }
            Request::Frames { wanted: FrameRange { only: FrameFilter::Durable, .. }, .. } => {
                Request::Checkpoint { meta: 300_u64.to_le_bytes().to_vec(), at: 4096 }
            }
            Request::Checkpoint { .. } => Request::Snapshots,
            Request::Snapshots => snapshot(SnapshotWanted::Id(0x1122)),
            Request::Snapshot { wanted: SnapshotWanted::Id(_), .. } => snapshot(SnapshotWanted::Own { offset: 300 }),
            Request::Snapshot { wanted: SnapshotWanted::Own { .. }, .. } => frames(FrameFilter::Compared),
            Request::Frames { wanted: FrameRange { only: FrameFilter::Compared, .. }, .. } => {
                Request::Archive(ArchiveRange { serial: 5, crc: 0x1122, from: 512, to: 1024 })
            }
            Request::Archive(_) => return None,
        })
    };
    successors(Some(frames(FrameFilter::Committed)), next).collect()
}

pub(crate) fn refusals() -> Vec<Refusal> {
    let next = |refusal: &Refusal| {
        Some(match refusal {
            Refusal::Trimmed { .. } => Refusal::NotYet { last: 300 },
            Refusal::NotYet { .. } => Refusal::Damaged { index: 300 },
            Refusal::Damaged { .. } => Refusal::Busy,
            Refusal::Busy => Refusal::NoCheckpoint,
            Refusal::NoCheckpoint => Refusal::Malformed("entries 9 to 7".to_owned()),
            Refusal::Malformed(_) => Refusal::NoSnapshot,
            Refusal::NoSnapshot => Refusal::SnapshotDamaged { chunk: 3 },
            Refusal::SnapshotDamaged { .. } => return None,
        })
    };
    successors(Some(Refusal::Trimmed { first: 300 }), next).collect()
}

pub(crate) fn checkpoint_head() -> CheckpointHead {
    CheckpointHead { meta: 300_u64.to_le_bytes().to_vec(), size: 8192, at: 4096 }
}

pub(crate) fn snapshot_head() -> SnapshotHead {
    SnapshotHead { head: vec![7; 8], chunks: 9, chunk: 3 }
}

pub(crate) fn block_of(tag: Tag) -> Vec<u8> {
    let bytes = match tag {
        Tag::Frame => {
            let frame = records_frame(2);
            [frame.head(), &frame.body().concat()[..]].concat()
        }
        Tag::End => Vec::new(),
        Tag::Refused => encoded(&Refusal::Busy),
        Tag::Checkpoint => encoded(&checkpoint_head()),
        Tag::Bytes | Tag::Listed | Tag::Chunk => b"opaque here".to_vec(),
        Tag::Snapshot => encoded(&snapshot_head()),
    };
    block(tag, &bytes)
}
