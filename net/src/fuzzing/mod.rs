//! Entry points for fuzzers and property tests, one for each place where bytes arrive from the
//! network. None may panic or take more memory than its limits, whatever the bytes are.
//!
//! The targets in `fuzz/` and the tests of this crate call them. [`seeds`] returns well-formed
//! bytes for each target.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

pub use bulk::{bulk_answer, bulk_request};
use bytes::{Bytes, BytesMut};
use graven_frame::{
    Chain, Frame, GroupBuilder, GroupHeaderSpec, HEADER_BYTES, HeaderSpec, Kind, MAX_BODY_BYTES, MAX_GROUP_BYTES,
};
use graven_protocol::append::{
    Ack, Answer, GROUP_PREFIX_BYTES, Rejection, decode_answer, decode_prefix, encode_answer, encode_prefix,
};
use graven_protocol::backup::{BackupHead, BackupReply, BackupRequest};
use graven_protocol::feed::{ITEM_BYTES, ItemHead, MAX_FRAME_BYTES, SubscribeRequest};
use graven_protocol::keys::{KeyReply, KeyRequest};
use graven_protocol::snapshots::{
    BLOCK_BYTES, BlockHead, CHUNK_BYTES, GetAnswer, GetRequest, PutAnswer, PutRequest, chunk_head, decode_end,
    end_block, message_block,
};
use graven_protocol::{
    Failure, Hello, HelloReply, LeaderView, MAX_MESSAGE_BYTES, MAX_REQUEST_BYTES, Request, Response, StreamKind,
    Welcome,
};
use graven_raft::{AppendHead, Index, LogId, Message, NodeId, Term};
pub use messages::messages;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client::Records;
use crate::framing::chunk_queue::{ChunkQueue, body_for};
use crate::framing::tcp_frames::{FrameReader, Pieces};
use crate::peer::append::{ReceivedAppend, encode_head, read_append};
use crate::peer::chunk_reader::{ChunkReader, ChunkSource};
use crate::peer::hello::{
    HELLO_BYTES_MAX, Hello as PeerHello, LocalNode, PREAMBLE, PREAMBLE_BYTES, Reply, Welcome as PeerWelcome,
};
use crate::peer::{APPEND_BYTES_MAX, CONTROL_MESSAGE_BYTES_MAX, Lane, Refusal, Roster, RosterEntry};
use crate::server::append::{parse, too_large};
use crate::tls::{Identity, NodeIdentity, UnixTime, Verified};
use crate::wire;

pub(crate) mod bulk;
mod messages;

/// Fuzz target for a stream from a client: one byte for the kind of stream, then the request.
pub fn client_request(bytes: &[u8]) {
    let Some((kind, rest)) = bytes.split_first() else { return };
    match StreamKind::from_u8(*kind) {
        Some(StreamKind::Hello) => assert_round_trip::<MAX_REQUEST_BYTES, Hello>(rest),
        Some(StreamKind::Unary) => assert_round_trip::<MAX_REQUEST_BYTES, Request>(rest),
        Some(StreamKind::Append | StreamKind::NumberedAppend) => groups(rest, 0),
        Some(StreamKind::Subscribe) => assert_round_trip::<MAX_MESSAGE_BYTES, SubscribeRequest>(rest),
        Some(StreamKind::PutSnapshot) => blocks::<MAX_REQUEST_BYTES, PutRequest>(rest),
        Some(StreamKind::GetSnapshot) => assert_round_trip::<MAX_REQUEST_BYTES, GetRequest>(rest),
        Some(StreamKind::Backup) => assert_round_trip::<MAX_REQUEST_BYTES, BackupRequest>(rest),
        Some(StreamKind::Keys) => drop(prefixed_message::<MAX_REQUEST_BYTES, KeyRequest>(rest)),
        Some(StreamKind::Operation) => drop(rest.get(4..).and_then(graven_protocol::operation::open)),
        // A forwarded stream wraps a stream of another kind.
        Some(StreamKind::Forward) if rest.first() != Some(kind) => client_request(rest),
        // The body of a `Call` stream is opaque to this crate: the embedding program decodes it.
        Some(StreamKind::Forward | StreamKind::Leader | StreamKind::Call) | None => {}
    }
}

/// Fuzz target for a client's append stream. The first byte is a chunk size; the remaining bytes
/// are fed to the decoder in chunks of that size. They are also read as the frames of a TCP
/// connection.
pub fn client_append(bytes: &[u8]) {
    let Some((cut, rest)) = bytes.split_first() else { return };
    groups(rest, *cut);
    tcp_frames(rest, *cut);
}

fn tcp_frames(rest: &[u8], cut: u8) {
    let mut frames = FrameReader::new(Pieces(pieces(rest, cut).into()), MAX_REQUEST_BYTES);
    let mut body_bytes = 0;
    while let Ok(Some(frame)) = block_on(frames.next()) {
        body_bytes += frame.body.len();
    }
    assert!(body_bytes <= rest.len(), "a byte was read twice");
}

fn groups(rest: &[u8], cut: u8) {
    let mut chunks = ChunkQueue::default();
    pieces(rest, cut).into_iter().for_each(|piece| chunks.push(piece));
    assert_eq!(chunks.len(), rest.len(), "a byte was lost");

    while let Some(prefix) = chunks.take_array::<GROUP_PREFIX_BYTES>() {
        let Some((len, crc)) = decode_prefix(prefix) else { return };
        assert!(len <= MAX_GROUP_BYTES, "the length of a group exceeds its limit");
        let Some(parts) = chunks.take(len) else { return };

        let joined = parts.concat();
        let whole = parse(vec![Bytes::from(joined.clone())], crc);
        let Ok(group) = parse(parts, crc) else {
            assert!(whole.is_err(), "the chunk boundaries changed the result");
            // Parse again with a correct checksum, so that the input also reaches the checks of the
            // record lengths.
            let _ = parse(vec![Bytes::from(joined.clone())], crc32fast::hash(&joined));
            return;
        };

        assert_eq!(group.records().count(), group.header().count as usize, "the header has another number of records");
        let largest = group.records().map(|record| record.payload_len()).max().unwrap_or(0);
        assert!(group.has_large_meta() || too_large(&group, 10).is_some() == (largest > 10));
    }
}

/// Fuzz target for the bytes that a node sends to a client. The first byte selects the decoder.
pub fn node_answer(bytes: &[u8]) {
    let Some((kind, rest)) = bytes.split_first() else { return };
    match kind % 10 {
        0 => answers(rest),
        1 => feed(rest, kind / 10),
        2 => assert_round_trip::<MAX_MESSAGE_BYTES, HelloReply>(rest),
        3 => assert_round_trip::<MAX_MESSAGE_BYTES, Response>(rest),
        4 => assert_round_trip::<MAX_MESSAGE_BYTES, LeaderView>(rest),
        5 => assert_round_trip::<MAX_MESSAGE_BYTES, Failure>(rest),
        6 => blocks::<MAX_MESSAGE_BYTES, PutAnswer>(rest),
        7 => blocks::<MAX_MESSAGE_BYTES, GetAnswer>(rest),
        8 => drop(prefixed_message::<MAX_MESSAGE_BYTES, BackupReply>(rest)),
        _ => drop(prefixed_message::<MAX_MESSAGE_BYTES, KeyReply>(rest)),
    }
}

/// Fuzz target for the first message on a connection between nodes (the hello), and for its reply.
/// A hello that decodes is also checked against a membership with one peer.
pub fn peer_hello(bytes: &[u8]) {
    assert_round_trip::<HELLO_BYTES_MAX, Reply>(bytes);
    let Some((preamble, rest)) = bytes.split_first_chunk::<PREAMBLE_BYTES>() else { return };
    if PREAMBLE.check(*preamble).is_err() {
        return;
    }
    let Some(hello) = prefixed_message::<HELLO_BYTES_MAX, PeerHello>(rest) else { return };
    let (roster, verified) = known_peer();
    if let Ok(admitted) = local().admit(&hello, &verified, &roster) {
        assert_eq!((hello.cluster, hello.from, hello.to, hello.incarnation), (7, NodeId(2), NodeId(1), 22));
        assert!(admitted.unknown_member.is_none(), "the roster contains the node");
    }
}

/// Fuzz target for a stream of length-prefixed Raft messages from a peer.
pub fn peer_control(mut bytes: &[u8]) {
    while let Some((len, rest)) = bytes.split_first_chunk::<4>() {
        let len = u32::from_le_bytes(*len) as usize;
        if len > CONTROL_MESSAGE_BYTES_MAX {
            return;
        }
        let Some((message, rest)) = rest.split_at_checked(len) else { return };
        assert_round_trip::<CONTROL_MESSAGE_BYTES_MAX, Message>(message);
        bytes = rest;
    }
}

/// Fuzz target for a stream of Raft appends from a peer. The first byte is a chunk size; the
/// remaining bytes are fed to the decoder in chunks of that size.
pub fn peer_append(bytes: &[u8]) {
    let Some((cut, rest)) = bytes.split_first() else { return };
    let mut reader = ChunkReader::new(Memory(pieces(rest, *cut)));
    block_on(async {
        while let Ok(Some(ReceivedAppend { head, frames, bytes: size })) = read_append(&mut reader).await {
            assert!(
                size <= rest.len() && size <= APPEND_BYTES_MAX + HELLO_BYTES_MAX,
                "an append is longer than its input"
            );
            let Ok((again, total)) = encode_head(&head, &frames) else {
                panic!("a received append cannot be encoded again")
            };
            assert!(again.len() <= total);
            for frame in &frames {
                let _ = frame.check_groups();
                let _ = frame.records().take_while(Result::is_ok).count();
            }
        }
    });
}

/// A fuzz target, which must accept any bytes.
pub type Target = fn(&[u8]);

/// All fuzz targets with their names. [`seeds`] takes such a name, and returns valid inputs for
/// that target.
pub const TARGETS: [(&str, Target); 8] = [
    ("client_request", client_request),
    ("client_append", client_append),
    ("node_answer", node_answer),
    ("peer_hello", peer_hello),
    ("peer_control", peer_control),
    ("peer_append", peer_append),
    ("bulk_request", bulk_request),
    ("bulk_answer", bulk_answer),
];

/// Valid inputs for the fuzz target named `target`; none for an unknown name.
#[must_use]
pub fn seeds(target: &str) -> Vec<Vec<u8>> {
    let tagged = |tag: u8, bytes: Vec<u8>| [vec![tag], bytes].concat();
    match target {
        "client_request" => messages::streams(),
        "client_append" => vec![tagged(0, group_on_stream(3, 20)), tagged(7, group_on_stream(1, 5000))],
        "node_answer" => node_answers(),
        "peer_hello" => peer_hellos(),
        "peer_control" => {
            let all: Vec<Vec<u8>> = messages().iter().map(|message| prefixed(&encoded(message))).collect();
            all.iter().cloned().chain([all.concat()]).collect()
        }
        "peer_append" => {
            vec![tagged(0, append_on_lane(1, 3)), tagged(5, [append_on_lane(2, 2), append_on_lane(4, 0)].concat())]
        }
        "bulk_request" => bulk::request_seeds(),
        "bulk_answer" => bulk::answer_seeds(),
        _ => Vec::new(),
    }
}

/// Asserts that encoding and decoding a value gives the same value again. The bytes are not
/// compared: a value can have several encodings, and [`wire::encode`] writes the shortest.
pub(crate) fn assert_round_trip<const LIMIT: usize, T: DeserializeOwned + Serialize + PartialEq + Debug>(bytes: &[u8]) {
    let Ok(value) = wire::decode::<LIMIT, T>(bytes) else { return };
    let again = wire::encode::<LIMIT>(&value);
    assert!(again.as_ref().is_ok_and(|again| again.len() <= bytes.len()), "the encoding became longer: {value:?}");
    assert_eq!(again.and_then(|again| wire::decode::<LIMIT, T>(&again)), Ok(value));
}

/// Decodes a message with its length prefix; `None` when the bytes are not valid.
pub(crate) fn prefixed_message<const LIMIT: usize, T>(bytes: &[u8]) -> Option<T>
where
    T: DeserializeOwned + Serialize + PartialEq + Debug,
{
    let (len, rest) = bytes.split_first_chunk::<4>()?;
    let len = u32::from_le_bytes(*len) as usize;
    let message = rest.get(..len).filter(|_| len <= LIMIT)?;
    assert_round_trip::<LIMIT, T>(message);
    wire::decode::<LIMIT, T>(message).ok()
}

/// Decodes the blocks of a snapshot upload or download. Blocks that hold a message are decoded as
/// `T`.
fn blocks<const LIMIT: usize, T: DeserializeOwned + Serialize + PartialEq + Debug>(mut bytes: &[u8]) {
    while let Some((head, rest)) = bytes.split_first_chunk::<BLOCK_BYTES>() {
        let Ok(found) = BlockHead::decode(*head) else { return };
        assert!((1..=CHUNK_BYTES).contains(&found.len()), "the length of a block exceeds its limit");
        let Some((block, rest)) = rest.split_at_checked(found.len()) else { return };
        // A real receiver stops at a wrong checksum. The fuzzer decodes the block anyway.
        let again = match found {
            BlockHead::Message { .. } => {
                assert_round_trip::<LIMIT, T>(block);
                message_block(block)
            }
            BlockHead::Chunk { .. } => chunk_head(block),
            BlockHead::End { .. } => {
                let Some(end) = block.first_chunk() else { panic!("an end block has a fixed length") };
                let (total, digest) = decode_end(*end);
                end_block(total, digest)
            }
        };
        assert_eq!(found.holds(block), again.starts_with(head), "the checksum was judged wrongly");
        bytes = rest;
    }
}

fn answers(bytes: &[u8]) {
    let mut buffer = BytesMut::from(bytes);
    while let Ok(Some(answer)) = decode_answer(&mut buffer) {
        let mut again = BytesMut::new();
        encode_answer(&answer, &mut again);
        let decoded = decode_answer(&mut again);
        assert!(matches!(&decoded, Ok(Some(same)) if *same == answer) || is_lossy(&answer), "{answer:?}: {decoded:?}");
    }
}

/// Whether `answer` may change when it is encoded and decoded again. The encoding truncates long
/// texts and clamps numbers near `u64::MAX`.
fn is_lossy(answer: &Answer) -> bool {
    match &answer.result {
        Ok(_) => false,
        Err(Rejection::Failed(failure)) => {
            failure.message.len() > 1000
                || ["next_offset", "limit", "fence"].iter().any(|key| failure.number(key) == Some(u64::MAX))
        }
        Err(_) => true,
    }
}

fn feed(bytes: &[u8], cut: u8) {
    let mut chunks = ChunkQueue::default();
    pieces(bytes, cut).into_iter().for_each(|piece| chunks.push(piece));
    while let Some(head) = chunks.take_array::<ITEM_BYTES>() {
        match ItemHead::decode(head) {
            Ok(ItemHead::Frame { len }) => {
                assert!((HEADER_BYTES..=MAX_FRAME_BYTES).contains(&len));
                let Some(header) = chunks.take_array::<HEADER_BYTES>() else { return };
                let Some(parts) = chunks.take(len - HEADER_BYTES) else { return };
                let Ok(frame) = Frame::from_parts(&header, body_for(parts, 1)) else { return };
                if frame.verify(None).is_ok()
                    && let Ok(Some(records)) = Records::of_frame(frame, 0)
                {
                    assert_eq!(records.iter().count(), records.len());
                }
            }
            Ok(ItemHead::Failed { len }) => {
                let Some(parts) = chunks.take(len) else { return };
                assert_round_trip::<MAX_MESSAGE_BYTES, Failure>(&parts.concat());
            }
            Ok(other) => assert_eq!(
                other.encode()[..].try_into().map_err(|_| "a head has a fixed length").and_then(ItemHead::decode),
                Ok(other)
            ),
            Err(_) => return,
        }
    }
}

/// Splits `bytes` into separately allocated pieces of `cut` bytes. A `cut` of 0 gives one piece.
fn pieces(bytes: &[u8], cut: u8) -> Vec<Bytes> {
    if cut == 0 {
        return vec![Bytes::copy_from_slice(bytes)];
    }
    bytes.chunks(usize::from(cut)).map(Bytes::copy_from_slice).collect()
}

struct Memory(Vec<Bytes>);

impl ChunkSource for Memory {
    async fn read(&mut self, bufs: &mut [Bytes]) -> Result<Option<usize>, quinn::ReadError> {
        let count = self.0.len().min(bufs.len());
        for (buf, piece) in bufs.iter_mut().zip(self.0.drain(..count)) {
            *buf = piece;
        }
        Ok((count > 0).then_some(count))
    }
}

/// Runs a future that is always ready, because all its input is in memory.
fn block_on<T>(ready: impl Future<Output = T>) -> T {
    thread_local! {
        static RUNTIME: std::cell::OnceCell<tokio::runtime::Runtime> = const { std::cell::OnceCell::new() };
    }
    RUNTIME.with(|runtime| {
        let build = || tokio::runtime::Builder::new_current_thread().enable_time().build();
        let runtime = runtime.get_or_init(|| build().expect("a runtime without I/O can be built"));
        runtime.block_on(async {
            tokio::time::timeout(Duration::from_secs(5), ready)
                .await
                .expect("the future waits although all bytes are in memory")
        })
    })
}

/// A membership whose only member is node 2, and that node's verified certificate.
fn known_peer() -> (Roster, Verified) {
    let entry = RosterEntry { name: "n2".to_owned(), address: "h:1".to_owned(), incarnation: 22 };
    let roster = Roster { members: BTreeMap::from([(NodeId(2), entry)]), newest: NodeId(2) };
    let identity = Identity::Node(NodeIdentity { cluster: 7, node: 2, name: "n2".to_owned() });
    (roster, Verified { scope: None, identity, not_after: UnixTime(0) })
}

fn local() -> LocalNode {
    LocalNode {
        cluster: 7,
        node: NodeId(1),
        incarnation: 11,
        boot: 1,
        feature_level: 1,
        min_feature_level: 0,
        advertised: "h:1".to_owned(),
    }
}

fn encoded(value: &impl Serialize) -> Vec<u8> {
    wire::encode::<MAX_MESSAGE_BYTES>(value).unwrap_or_default()
}

pub(crate) fn prefixed(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_le_bytes()[..], bytes].concat()
}

fn group_on_stream(records: u8, size: usize) -> Vec<u8> {
    let mut builder = GroupBuilder::new();
    for number in 0..records {
        let _ = builder.push(b"m", &vec![number; size]);
    }
    let group = builder.finish(GroupHeaderSpec { session: Some(5), sequence: Some(1), ..GroupHeaderSpec::default() });
    [&encode_prefix(group.body().len(), group.crc())[..], &group.body().concat()].concat()
}

pub(crate) fn records_frame(index: u64) -> Frame {
    let mut builder = GroupBuilder::new();
    let _ = builder.push(b"", b"stone");
    let _ = builder.push(b"meta", &[7; 100]);
    let group = builder.finish(GroupHeaderSpec { session: Some(5), sequence: Some(1), ..GroupHeaderSpec::default() });
    let count = group.header().count;
    let spec = HeaderSpec { kind: Kind::Records, term: 7, index, base_offset: 10, count, timestamp_ms: 9 };
    Frame::seal(spec, Chain::START, group.body().clone(), group.crc())
}

fn append_on_lane(request: u64, frames: u64) -> Vec<u8> {
    let head = AppendHead {
        term: Term(7),
        prev: LogId { term: Term(6), index: Index(1) },
        prev_chain: 5,
        commit: Index(1),
        request,
        epoch: 1,
    };
    let frames: Vec<Frame> = (0..frames).map(|more| records_frame(2 + more)).collect();
    let Ok((mut bytes, _)) = encode_head(&head, &frames).map(|(head, total)| (head.to_vec(), total)) else {
        return Vec::new();
    };
    for frame in &frames {
        bytes.extend_from_slice(frame.head());
        bytes.extend_from_slice(&frame.body().concat());
    }
    bytes
}

fn node_answers() -> Vec<Vec<u8>> {
    let view = messages::view();
    let failure = messages::failure();
    let results = [
        Ok(Ack { first: 5, last: 7, records: 3, term: 2, timestamp: 11 }),
        Err(Rejection::NotLeader(view.clone())),
        Err(Rejection::Gap { expected: 4 }),
        Err(Rejection::Failed(failure.clone())),
    ];
    let mut answers = BytesMut::from(&[0_u8][..]);
    for result in results {
        encode_answer(&Answer { session: 5, sequence: 1, result }, &mut answers);
    }

    let frame = records_frame(2);
    let feed = [
        &[1][..],
        &ItemHead::Begin { from: 0 }.encode(),
        &ItemHead::Frame { len: frame.encoded_len() }.encode(),
        frame.head(),
        &frame.body().concat(),
        &ItemHead::Trimmed { from: 1, to: 2 }.encode(),
        &ItemHead::Done.encode(),
    ]
    .concat();

    let welcome = Welcome {
        version: 1,
        feature_level: 1,
        cluster: 7,
        node: 1,
        name: "n1".to_owned(),
        software: "0.1.0".to_owned(),
        max_record_bytes: 1 << 20,
    };
    let tagged = |tag: u8, bytes: &[u8]| [&[tag], bytes].concat();
    let put = [PutAnswer::Go, PutAnswer::Done(messages::snapshot())].map(|answer| message_block(&encoded(&answer)));
    let get =
        [message_block(&encoded(&GetAnswer::Begin(messages::snapshot()))), chunk_head(b"state"), b"state"[..].into()];
    let head = BackupHead { cluster: 7, first: 2, last: 9, first_offset: 1, next_offset: 5, checkpoint_bytes: 300 };
    let replies = [BackupReply::Accepted(head), BackupReply::Refused(failure.clone())];

    let others = [
        answers.to_vec(),
        feed,
        tagged(2, &encoded(&HelloReply::Welcome(welcome))),
        tagged(4, &encoded(&view)),
        tagged(5, &encoded(&failure)),
        tagged(6, &put.concat()),
        tagged(7, &[&get.concat()[..], &end_block(5, 9)].concat()),
    ];

    let responses = messages::responses();
    let responses = responses.iter().map(|response| tagged(3, &encoded(response)));
    let replies = replies.iter().map(|reply| tagged(8, &prefixed(&encoded(reply))));
    let keys = messages::key_replies();
    let keys = keys.iter().map(|reply| tagged(9, &prefixed(&encoded(reply))));
    others.into_iter().chain(responses).chain(replies).chain(keys).collect()
}

fn peer_hellos() -> Vec<Vec<u8>> {
    let other = LocalNode { node: NodeId(2), incarnation: 22, ..local() };
    let body = encoded(&other.hello(NodeId(1), Lane::Append));
    let mut bytes = b"GRVPEER\0".to_vec();
    bytes.extend_from_slice(&[1, 0, 1, 0]);
    bytes.extend_from_slice(&prefixed(&body));
    let welcome = PeerWelcome { version: 1, node: NodeId(1), incarnation: 11, boot: 1, feature_level: 1 };
    let refusals = [
        Refusal::Malformed("it does not begin as a peer's".to_owned()),
        Refusal::Incarnation { node: 2, expected: "16".to_owned(), seen: "17".to_owned() },
    ];
    let refused = refusals.into_iter().map(|refusal| encoded(&Reply::Refused(refusal)));
    [bytes, encoded(&Reply::Welcome(welcome))].into_iter().chain(refused).collect()
}

/// The fuzz targets assume that the largest log entry fits into one Raft append.
const _: () = assert!(MAX_BODY_BYTES <= APPEND_BYTES_MAX);

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of inputs for a smoke test; `GRAVEN_LONG=1` multiplies it by two hundred.
    fn rounds() -> u64 {
        if graven_test_support::is_long() { 400_000 } else { 2000 }
    }

    #[test]
    fn well_formed_bytes_pass_every_target() {
        for (name, target) in TARGETS {
            let seeds = seeds(name);
            assert!(!seeds.is_empty(), "{name}");
            seeds.iter().for_each(|bytes| target(bytes));
        }
    }

    #[test]
    fn bytes_changed_at_random_pass_every_target() {
        for (name, target) in TARGETS {
            let seeds = seeds(name);
            for round in 0..rounds() {
                let bytes = changed(&seeds, round);
                let outcome = std::panic::catch_unwind(|| target(&bytes));
                assert!(outcome.is_ok(), "{name}, round {round}: {bytes:?}");
            }
        }
    }

    /// Picks one of `seeds` and mutates it a few times, with `round` as the random seed. A mutation
    /// flips a bit, replaces a byte, writes a huge length, truncates the input or repeats its end.
    fn changed(seeds: &[Vec<u8>], round: u64) -> Vec<u8> {
        let mut state = round.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
        let mut below = |limit: usize| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            usize::try_from(state >> 16).unwrap_or(0) % limit.max(1)
        };
        let mut bytes = seeds[below(seeds.len())].clone();
        for _ in 0..=below(4) {
            let at = below(bytes.len());
            match below(6) {
                0 => bytes.truncate(at),
                1 if at < bytes.len() => bytes[at] ^= 1 << (round % 8),
                2 if at < bytes.len() => bytes[at] = round as u8,
                1 | 2 => {}
                3 => bytes.iter_mut().skip(at).take(8).for_each(|byte| *byte = 0xFF),
                4 => bytes.iter_mut().skip(at).take(8).zip((1_u64 << 63).to_le_bytes()).for_each(|(to, by)| *to = by),
                _ => bytes.extend_from_within(at..),
            }
        }
        bytes
    }
}
