//! The wire format of append streams. It is encoded by hand, because a serializer would cost time
//! on the hot path.
//!
//! The client sends append groups (batches of records), each after a prefix of
//! [`GROUP_PREFIX_BYTES`]. The node sends answers of [`ANSWER_BYTES`], each followed by an optional
//! text such as an error message. Integers are little-endian.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use graven_frame::{GROUP_HEADER_BYTES, MAX_GROUP_BYTES};

use crate::{ErrorCode, Failure, LeaderView, Outcome, wire};

/// Size of the prefix that precedes each batch of records on an append stream: the batch's length
/// (u32) and its CRC32 (u32).
pub const GROUP_PREFIX_BYTES: usize = 8;
/// Size of the fixed part of an answer to an append, which an optional text follows. Layout: code
/// u8, outcome u8, text length u16, record count u32, session u64, sequence u64, and three u64
/// whose meaning depends on the code.
pub const ANSWER_BYTES: usize = 48;
/// Maximum length of an answer's text: an error message, or a node's name and address.
pub const MAX_ANSWER_TEXT_BYTES: usize = 1024;

/// The acknowledgement of an append: its records are committed and fsynced on a majority.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ack {
    /// Offset of the append's first record. For an append to a named stream, the offset counts
    /// within that stream; otherwise within the log.
    pub first: u64,
    /// Offset of the append's last record, inclusive.
    pub last: u64,
    /// Number of records: `last - first + 1`.
    pub records: u64,
    /// The Raft term in which the append was committed.
    pub term: u64,
    /// The records' timestamp: milliseconds since 1970, by the leader's clock.
    pub timestamp: u64,
}

/// Why a node did not acknowledge an append. The client retries after every variant except
/// `Failed`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Rejection {
    /// The node is not the leader and appended nothing. The client retries at the leader.
    NotLeader(LeaderView),
    /// The node appended nothing, because it lacks earlier appends of the session. The client
    /// resends all unanswered appends in order.
    Gap {
        /// The sequence number that the session's next append must have.
        expected: u64,
    },
    /// The node appended nothing, for a temporary reason. The client retries.
    Again,
    /// The node lost its leadership, and the append may or may not be committed. The client retries
    /// at the new leader.
    Unsure,
    /// A permanent failure: the session cannot continue.
    Failed(Failure),
}

/// A node's answer to one append, which the client identifies by session and sequence number.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Answer {
    /// The session of the answered append. Session 0 with sequence 0 means that the node refuses
    /// the whole append stream.
    pub session: u64,
    pub sequence: u64,
    pub result: Result<Ack, Rejection>,
}

const CODE_ACK: u8 = 0;
const CODE_NOT_LEADER: u8 = 200;
const CODE_GAP: u8 = 201;
const CODE_AGAIN: u8 = 202;
const CODE_UNSURE: u8 = 203;
/// Index of [`ErrorCode::Internal`] in [`ErrorCode::ALL`].
const INTERNAL: usize = 14;
/// The keys of [`Failure::details`] that an answer to an append can carry, in the order of the
/// answer's three u64 fields.
const DETAIL_KEYS: [&str; 3] = ["next_offset", "limit", "fence"];

/// Encodes the 8 bytes that precede a batch of records on the wire: its length and its CRC32.
#[must_use]
pub fn encode_prefix(len: usize, crc: u32) -> [u8; GROUP_PREFIX_BYTES] {
    debug_assert!(len <= MAX_GROUP_BYTES, "the group builder limits the size");
    let mut bytes = [0; GROUP_PREFIX_BYTES];
    bytes[..4].copy_from_slice(&(len as u32).to_le_bytes());
    bytes[4..].copy_from_slice(&crc.to_le_bytes());
    bytes
}

/// Decodes the 8 bytes before a batch of records into its length and CRC32. `None` if the length is
/// too small or too large for a batch.
#[must_use]
pub fn decode_prefix(bytes: [u8; GROUP_PREFIX_BYTES]) -> Option<(usize, u32)> {
    let mut bytes = &bytes[..];
    let len = bytes.get_u32_le() as usize;
    (GROUP_HEADER_BYTES..=MAX_GROUP_BYTES).contains(&len).then(|| (len, bytes.get_u32_le()))
}

/// Appends the encoded answer to `out`. Its text is truncated to [`MAX_ANSWER_TEXT_BYTES`].
pub fn encode_answer(answer: &Answer, out: &mut BytesMut) {
    let mut text = Bytes::new();
    let mut outcome = Outcome::Refused;
    let (code, count, numbers) = match &answer.result {
        // The cast is lossless: an append has at most `u32::MAX` records.
        Ok(ack) => (CODE_ACK, ack.records as u32, [ack.first, ack.term, ack.timestamp]),
        Err(Rejection::NotLeader(view)) => {
            // If the leader's name and address are too long, they are omitted. The client then
            // learns them from the node's next leader announcement.
            text = wire::encode::<MAX_ANSWER_TEXT_BYTES>(view).unwrap_or_default().into();
            (CODE_NOT_LEADER, 0, [view.term, 0, 0])
        }
        Err(Rejection::Gap { expected }) => (CODE_GAP, 0, [*expected, 0, 0]),
        Err(Rejection::Again) => (CODE_AGAIN, 0, [0; 3]),
        Err(Rejection::Unsure) => (CODE_UNSURE, 0, [0; 3]),
        Err(Rejection::Failed(failure)) => {
            outcome = failure.outcome;
            text = Bytes::copy_from_slice(failure.message.as_bytes());
            let number = ErrorCode::ALL.iter().position(|code| *code == failure.code).unwrap_or(INTERNAL);
            // Each numeric detail of the failure is sent as its value + 1, so that zero can mean
            // "absent".
            let numbers = DETAIL_KEYS.map(|key| failure.number(key).map_or(0, |number| number.saturating_add(1)));
            (number as u8 + 1, 0, numbers)
        }
    };

    let text = truncated(&text);
    out.reserve(ANSWER_BYTES + text.len());
    out.put_u8(code);
    out.put_u8(u8::from(outcome == Outcome::Unknown));
    out.put_u16_le(text.len() as u16);
    out.put_u32_le(count);
    out.put_u64_le(answer.session);
    out.put_u64_le(answer.sequence);
    numbers.iter().for_each(|number| out.put_u64_le(*number));
    out.put_slice(text);
}

/// Decodes the first answer in `bytes` and removes it. `Ok(None)` if it is incomplete.
///
/// # Errors
/// The bytes are not a valid answer.
pub fn decode_answer(bytes: &mut BytesMut) -> Result<Option<Answer>, &'static str> {
    if bytes.len() < ANSWER_BYTES {
        return Ok(None);
    }
    let text_len = usize::from(u16::from_le_bytes([bytes[2], bytes[3]]));
    if text_len > MAX_ANSWER_TEXT_BYTES {
        return Err("the text of an answer is too long");
    }
    if bytes.len() < ANSWER_BYTES + text_len {
        return Ok(None);
    }

    let code = bytes.get_u8();
    let outcome = if bytes.get_u8() == 0 { Outcome::Refused } else { Outcome::Unknown };
    bytes.advance(2);
    let count = bytes.get_u32_le();
    let session = bytes.get_u64_le();
    let sequence = bytes.get_u64_le();
    let numbers = [bytes.get_u64_le(), bytes.get_u64_le(), bytes.get_u64_le()];
    let text = bytes.split_to(text_len);

    let result = match code {
        CODE_ACK => Ok(decode_ack(count, numbers)?),
        CODE_NOT_LEADER => {
            let unknown = LeaderView { term: numbers[0], ..LeaderView::default() };
            Err(Rejection::NotLeader(wire::decode::<MAX_ANSWER_TEXT_BYTES, _>(&text).unwrap_or(unknown)))
        }
        CODE_GAP => Err(Rejection::Gap { expected: numbers[0] }),
        CODE_AGAIN => Err(Rejection::Again),
        CODE_UNSURE => Err(Rejection::Unsure),
        code => Err(Rejection::Failed(decode_failure(code, outcome, &text, numbers)?)),
    };
    Ok(Some(Answer { session, sequence, result }))
}

fn decode_failure(code: u8, outcome: Outcome, text: &[u8], details: [u64; 3]) -> Result<Failure, &'static str> {
    let code = code.checked_sub(1).and_then(|at| ErrorCode::ALL.get(usize::from(at)));
    let code = *code.ok_or("an answer has an unknown code")?;

    let mut failure = Failure::refused(code, String::from_utf8_lossy(text));
    failure.outcome = outcome;
    for (key, number) in DETAIL_KEYS.iter().zip(details).filter(|(_, number)| *number > 0) {
        failure = failure.with(key, number - 1);
    }
    Ok(failure)
}

fn decode_ack(count: u32, [first, term, timestamp]: [u64; 3]) -> Result<Ack, &'static str> {
    let last = u64::from(count).checked_sub(1).and_then(|more| first.checked_add(more));
    let last = last.ok_or("an acknowledgement covers no record")?;
    Ok(Ack { first, last, records: u64::from(count), term, timestamp })
}

/// Truncates a text to [`MAX_ANSWER_TEXT_BYTES`], at a character boundary.
fn truncated(text: &[u8]) -> &[u8] {
    if text.len() <= MAX_ANSWER_TEXT_BYTES {
        return text;
    }
    let mut end = MAX_ANSWER_TEXT_BYTES;
    while end > 0 && text[end] & 0xC0 == 0x80 {
        end -= 1;
    }
    &text[..end]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round_trip(result: Result<Ack, Rejection>) {
        let answer = Answer { session: 7, sequence: 9, result };
        let mut bytes = BytesMut::new();
        encode_answer(&answer, &mut bytes);
        let whole = bytes.clone();
        for cut in 0..whole.len() {
            let mut part = BytesMut::from(&whole[..cut]);
            assert_eq!(decode_answer(&mut part), Ok(None), "cut at {cut}");
            assert_eq!(part.len(), cut, "an incomplete answer is left as it is");
        }
        assert_eq!(decode_answer(&mut bytes), Ok(Some(answer)));
        assert!(bytes.is_empty());
    }

    #[test]
    fn every_answer_survives_its_encoding() {
        round_trip(Ok(Ack { first: 5, last: 7, records: 3, term: 2, timestamp: 11 }));
        let view = LeaderView { term: 3, leader: Some("n2".to_owned()), address: Some("127.0.0.1:1".to_owned()) };
        round_trip(Err(Rejection::NotLeader(view)));
        round_trip(Err(Rejection::Gap { expected: 4 }));
        round_trip(Err(Rejection::Again));
        round_trip(Err(Rejection::Unsure));
        for code in ErrorCode::ALL {
            let failure = Failure::unknown(code, "what, where, what to do").with("next_offset", 0);
            round_trip(Err(Rejection::Failed(failure)));
        }
    }

    #[test]
    fn impossible_answers_and_prefixes_are_refused() {
        let mut no_record = BytesMut::zeroed(ANSWER_BYTES);
        assert!(decode_answer(&mut no_record).is_err());
        let mut unknown_code = BytesMut::zeroed(ANSWER_BYTES);
        unknown_code[0] = 199;
        assert!(decode_answer(&mut unknown_code).is_err());
        let mut long_text = BytesMut::zeroed(ANSWER_BYTES);
        long_text[2..4].copy_from_slice(&u16::MAX.to_le_bytes());
        assert!(decode_answer(&mut long_text).is_err());
        assert_eq!(decode_prefix(encode_prefix(MAX_GROUP_BYTES, 5)), Some((MAX_GROUP_BYTES, 5)));
        assert_eq!(decode_prefix([0; GROUP_PREFIX_BYTES]), None);
        assert_eq!(decode_prefix([0xFF; GROUP_PREFIX_BYTES]), None);
    }
}
