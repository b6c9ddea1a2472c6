//! The log entries that change the [table of transactional ids](super::table); their bytes are in
//! `wal/FORMAT.md`.

use bytes::Bytes;
use graven_frame::{Body, Frame, GROUP_HEADER_BYTES, Group, Kind, combine_crc};
use graven_protocol::wire;
use graven_raft::Index;
use serde::{Deserialize, Serialize};

use super::ID_BYTES_MAX;
use super::row::Creator;
use crate::codec::Fields;
use crate::features::groups::table::Committed;
use crate::features::producers::ProducerEpoch;
use crate::offsets::StreamOffset;
use crate::tables::tags;

/// The format version at the start of a `Staged` log entry, which holds records of an open
/// transaction.
const BODY_VERSION: u32 = 1;
/// Size of a `Staged` entry's header: the version, the index of the previous staged entry, the
/// length of the transactional id, and the number of batches.
const STAGED_HEAD_BYTES: usize = 20;
/// Memory limit for decoding. Bincode charges each integer at its size in memory, not as encoded.
const DECODED_BYTES_MAX: usize = 32 << 20;

/// A batch of changes to transactional ids. It is stored in a `Cursor` or `Trim` entry, or in the
/// command section of a transaction's entry.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Changes {
    /// The cluster time: a time that a majority of the nodes' clocks has reached, in milliseconds
    /// since 1970.
    pub(crate) time_ms: u64,
    pub(crate) changes: Vec<(String, Change)>,
}

/// A change of one transactional id. This type is part of the log format, so new variants must go
/// last.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Change {
    /// Starts a new producer epoch, which aborts the open transaction. `creator` is ignored unless
    /// the id is new.
    Init {
        creator: Creator,
        producer: ProducerEpoch,
        previous: Option<ProducerEpoch>,
        timeout_ms: u32,
    },
    Begin,
    Offsets {
        group: String,
        offsets: Vec<(u64, Committed)>,
    },
    /// The commit has copied the transaction's records to their streams, up to the log entry
    /// `through`. `bytes` is the size of the entries copied since the previous `Copied`.
    Copied {
        through: Index,
        bytes: u64,
    },
    /// Completes the transaction, after all its staged entries have been copied to their streams.
    Commit,
    Abort,
    /// Aborts the transaction at its deadline, and increments the producer epoch.
    TimeOut,
    /// Removes the transactional id.
    Forget,
}

impl Changes {
    pub(super) fn of(id: &str, change: Change, time_ms: u64) -> Changes {
        Changes { time_ms, changes: vec![(id.to_owned(), change)] }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let encoded = wire::encode::<DECODED_BYTES_MAX>(self).expect("the changes are bounded");
        [&tags::TRANSACTIONAL_IDS.to_le_bytes()[..], &encoded].concat()
    }

    pub(super) fn decode(body: &[u8]) -> Option<Changes> {
        wire::decode::<DECODED_BYTES_MAX, _>(body.strip_prefix(&tags::TRANSACTIONAL_IDS.to_le_bytes())?).ok()
    }
}

/// Whether `body` holds [`Changes`] to transactional ids. The log entry's kind does not tell,
/// because many tables share the kinds `Cursor` and `Trim`.
pub(crate) fn changes_transactional_ids(body: &[u8]) -> bool {
    body.starts_with(&tags::TRANSACTIONAL_IDS.to_le_bytes())
}

/// The content of a `Staged` entry: the accepted batches of one request.
#[derive(Debug)]
pub(crate) struct Staged {
    pub(crate) id: String,
    /// Index of the transaction's previous staged entry; 0 if there is none.
    pub(crate) previous: Index,
    /// Each batch, with the stream offset that was reported to its producer.
    pub(crate) batches: Vec<(StreamOffset, Group)>,
}

impl Staged {
    /// The entry's body and its CRC. The records are not copied.
    pub(super) fn encode(&self) -> (Body, u32) {
        let mut head = BODY_VERSION.to_le_bytes().to_vec();
        head.extend(self.previous.0.to_le_bytes());
        head.extend((self.id.len() as u32).to_le_bytes());
        head.extend((self.batches.len() as u32).to_le_bytes());
        head.extend(self.id.as_bytes());
        head.extend(self.batches.iter().flat_map(|(offset, _)| offset.0.to_le_bytes()));

        let mut crc = crc32fast::hash(&head);
        let mut chunks = vec![Bytes::from(head)];
        for (_, group) in &self.batches {
            crc = combine_crc(crc, group.crc(), group.body().len());
            chunks.extend_from_slice(group.body().chunks());
        }
        (Body::from_chunks(chunks), crc)
    }

    /// Decodes the body of a `Staged` entry; `None` if it is malformed.
    pub(crate) fn decode(body: &Body) -> Option<Staged> {
        let take = |at: usize, len: usize| (at + len <= body.len()).then(|| body.slice(at..at + len));
        let StagedHead { previous, id_len, count } = decode_head(body)?;
        let id = String::from_utf8(take(STAGED_HEAD_BYTES, id_len)?.into()).ok()?;
        let offsets = take(STAGED_HEAD_BYTES + id_len, 8 * count)?;

        let mut at = STAGED_HEAD_BYTES + id_len + offsets.len();
        let mut batches = Vec::with_capacity(count);
        let mut offsets = Fields::new(&offsets);
        while let Some(offset) = offsets.u64() {
            let len = Fields::new(&take(at, 4)?).u32()? as usize;
            let end = at.checked_add(len).filter(|end| *end <= body.len())?;
            batches.push((StreamOffset(offset), Group::parse(body.share(at..end)).ok()?));
            at = end;
        }
        (at == body.len()).then_some(Staged { id, previous, batches })
    }

    /// [`Staged::previous`] of an entry, without reading its records.
    pub(crate) fn previous_of(frame: &Frame) -> Option<Index> {
        decode_head(frame.body()).filter(|_| frame.header().kind == Kind::Staged).map(|head| head.previous)
    }
}

/// The header of a `Staged` entry's body.
struct StagedHead {
    /// Log index of the same transaction's previous `Staged` entry; see [`Staged::previous`].
    previous: Index,
    id_len: usize,
    /// The number of batches.
    count: usize,
}

fn decode_head(body: &Body) -> Option<StagedHead> {
    let head = body.slice(0..STAGED_HEAD_BYTES.min(body.len()));
    let mut from = Fields::new(head.strip_prefix(&BODY_VERSION.to_le_bytes())?);
    let previous = Index(from.u64()?);
    let id_len = from.u32()? as usize;
    let count = from.u32()? as usize;
    (id_len <= ID_BYTES_MAX && count <= body.len() / GROUP_HEADER_BYTES).then_some(StagedHead {
        previous,
        id_len,
        count,
    })
}
