//! The meanings of the fields `fence` and `session` in the header of an append group.
//!
//! Each field holds one of several things, which its top bits tell apart. [`Fence`] and [`Dedup`]
//! are their only decoders.

use graven_frame::GroupHeader;

use crate::locks::LOCK_BIT;
use crate::streams::STREAM_BIT;

/// The bit of an append's session field that marks the value as an idempotency key instead of a
/// session id.
pub const KEY_BIT: u64 = 1 << 63;

/// The content of an append's `fence` field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fence {
    /// An append to the plain log, without a condition.
    None,
    /// A fencing token that the client chose. The append is refused after one with a higher token.
    Token(u64),
    /// The fencing token of a lock. The append is refused unless the lock is still held.
    Lock(u64),
    /// The id of the append's stream. A lock's token is then in the stream header.
    Stream(u64),
}

impl Fence {
    /// Decodes the field.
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

    /// Encodes the field. The number must be below 2^62, or it may decode as another variant.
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

/// How the leader recognises a retry of an append: the content of `session` and `sequence`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dedup {
    /// Each attempt is a separate append.
    None,
    /// The append has a place in a session.
    Session {
        /// The session's id.
        id: u64,
        /// The append's number in the session, from 1.
        sequence: u64,
    },
    /// The append has an idempotency key.
    Key {
        /// A hash of the caller and its key, with [`KEY_BIT`] set.
        key: u64,
        /// A hash of the records.
        digest: u64,
    },
}

impl Dedup {
    /// Decodes the fields of `header`.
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
