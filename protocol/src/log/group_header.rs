//! The meanings of the fields `fence` and `session` in the header of an append group.
//!
//! Each field can hold several kinds of value, and its top bits tell which kind. Only [`Fence`] and
//! [`Dedup`] decode these fields.

use graven_frame::GroupHeader;

use crate::locks::LOCK_BIT;
use crate::streams::STREAM_BIT;

/// The bit of an append's session field that marks the value as an idempotency key instead of a
/// session id.
pub const KEY_BIT: u64 = 1 << 63;

/// The largest expected offset that an append can encode. No log reaches it, so an append with this
/// offset only asks for the result of an earlier attempt.
pub const UNREACHABLE_OFFSET: u64 = u64::MAX - 1;

/// The content of an append's `fence` field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fence {
    /// An append that belongs to no stream and has no fencing token.
    None,
    /// A fencing token that the client chose. The append is refused if an earlier append had a
    /// higher token.
    Token(u64),
    /// The fencing token of a lock. The append is refused unless the lock is still held.
    Lock(u64),
    /// The id of the stream that is appended to. If such an append also depends on a lock, the
    /// lock's fencing token is in the stream header.
    Stream(u64),
}

impl Fence {
    /// Decodes the `fence` field of an append's header.
    #[inline]
    #[must_use]
    pub fn decode(field: Option<u64>) -> Fence {
        match field {
            None => Fence::None,
            Some(bits) if bits & LOCK_BIT != 0 => Fence::Lock(bits & !LOCK_BIT),
            Some(bits) if bits & STREAM_BIT != 0 => Fence::Stream(bits & !STREAM_BIT),
            Some(token) => Fence::Token(token),
        }
    }

    /// Encodes the `fence` field of an append's header. The token or stream id must be below 2^62,
    /// or it may decode as another variant.
    #[inline]
    #[must_use]
    pub fn encode(self) -> Option<u64> {
        match self {
            Fence::None => None,
            Fence::Token(token) => Some(token),
            Fence::Lock(token) => Some(token | LOCK_BIT),
            Fence::Stream(id) => Some(id | STREAM_BIT),
        }
    }

    /// The stream's id, for an append to a stream.
    #[inline]
    #[must_use]
    pub fn stream(self) -> Option<u64> {
        if let Fence::Stream(id) = self { Some(id) } else { None }
    }
}

/// How the leader recognises a retry of an append. Decoded from the fields `session` and `sequence`
/// of the append's header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dedup {
    /// Retries are not recognised: each attempt appends the records again.
    None,
    /// The append has a session id, and a sequence number within that session.
    Session {
        /// The session's id.
        id: u64,
        /// The append's number in the session, from 1.
        sequence: u64,
    },
    /// The append has an idempotency key.
    Key {
        /// A hash of the client's name and the idempotency key, with [`KEY_BIT`] set.
        key: u64,
        /// A hash of the records.
        digest: u64,
    },
}

impl Dedup {
    /// Decodes the fields `session` and `sequence` of `header`.
    #[inline]
    #[must_use]
    pub fn of(header: &GroupHeader) -> Dedup {
        let number = header.sequence.unwrap_or(0);
        match header.session {
            None => Dedup::None,
            Some(key) if key & KEY_BIT != 0 => Dedup::Key { key, digest: number },
            Some(id) => Dedup::Session { id, sequence: number },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_top_bits_of_a_fence_keep_their_released_meanings() {
        for (field, fence) in [
            (None, Fence::None),
            (Some(7), Fence::Token(7)),
            (Some(0x4000_0000_0000_0007), Fence::Stream(7)),
            (Some(0x8000_0000_0000_0007), Fence::Lock(7)),
            (Some(0xc000_0000_0000_0007), Fence::Lock(0x4000_0000_0000_0007)),
        ] {
            assert_eq!(Fence::decode(field), fence);
            assert_eq!(fence.encode(), field);
        }
    }
}
