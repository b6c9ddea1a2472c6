//! Encoding and decoding of control messages, with a size limit.
//!
//! Messages are bincode 2 (`config::standard`: little endian, variable-length integers). The size
//! limit is a type parameter, so that no call can omit it. A length field that exceeds `LIMIT` is
//! refused before memory is allocated for it. Bytes after the end of a message are refused, too:
//! they are a newer format or an attack, never padding.
//!
//! Record bytes do not pass through this module: frames and append headers have fixed layouts
//! (`net/PROTOCOL.md`).

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Encodes `value` so that [`decode`] with the same `LIMIT` accepts it.
///
/// # Errors
/// [`WireError::TooLarge`] when the encoding exceeds `LIMIT`.
pub fn encode<const LIMIT: usize>(value: &impl Serialize) -> Result<Vec<u8>, WireError> {
    let bytes = bincode::serde::encode_to_vec(value, bincode::config::standard())
        .map_err(|cause| WireError::Encode(cause.to_string()))?;
    if bytes.len() > LIMIT {
        return Err(WireError::TooLarge { size: bytes.len(), limit: LIMIT });
    }
    Ok(bytes)
}

/// Decodes one message from all of `bytes`.
///
/// # Errors
/// `bytes` is longer than `LIMIT`, is not a `T`, contains a length beyond `LIMIT`, or continues
/// after the message.
pub fn decode<const LIMIT: usize, T: DeserializeOwned>(bytes: &[u8]) -> Result<T, WireError> {
    if bytes.len() > LIMIT {
        return Err(WireError::TooLarge { size: bytes.len(), limit: LIMIT });
    }
    let config = bincode::config::standard().with_limit::<LIMIT>();
    let (value, used) =
        bincode::serde::decode_from_slice(bytes, config).map_err(|cause| WireError::Malformed(cause.to_string()))?;
    if used != bytes.len() {
        return Err(WireError::Trailing { used, size: bytes.len() });
    }
    Ok(value)
}

/// Encodes `value` with a length prefix: a u32, little endian.
///
/// # Errors
/// As [`encode`].
pub fn encode_prefixed<const LIMIT: usize>(value: &impl Serialize) -> Result<Vec<u8>, WireError> {
    let message = encode::<LIMIT>(value)?;
    // The cast cannot truncate: every `LIMIT` in use is far below 4 GiB.
    let mut bytes = (message.len() as u32).to_le_bytes().to_vec();
    bytes.extend_from_slice(&message);
    Ok(bytes)
}

/// An error from [`encode`] or [`decode`]. Its text is meant for operators.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum WireError {
    #[error("control message has {size} bytes, the limit is {limit}")]
    TooLarge { size: usize, limit: usize },
    #[error("control message cannot be encoded: {0}")]
    Encode(String),
    #[error("control message is malformed: {0}; the other side may run another version of graven")]
    Malformed(String),
    /// The message decoded, but more bytes follow it. They may be fields of a newer version.
    #[error("control message of {size} bytes ends at byte {used}; the other side may run a newer version of graven")]
    Trailing {
        /// Length of the message in bytes.
        used: usize,
        /// Length of the input in bytes.
        size: usize,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_survive_a_round_trip() {
        let value = (7_u64, String::from("stone"), vec![1_u8, 2, 3]);
        let bytes = encode::<64>(&value).unwrap();
        assert_eq!(decode::<64, (u64, String, Vec<u8>)>(&bytes).unwrap(), value);
    }

    #[test]
    fn trailing_bytes_are_refused() {
        let mut bytes = encode::<64>(&7_u64).unwrap();
        bytes.push(0);
        assert_eq!(decode::<64, u64>(&bytes), Err(WireError::Trailing { used: 1, size: 2 }));
    }

    #[test]
    fn length_beyond_the_limit_is_refused_before_allocation() {
        // A vector of 2^60 bytes, in bincode's 9-byte form of a large integer.
        let mut bytes = vec![253];
        bytes.extend_from_slice(&(1_u64 << 60).to_le_bytes());
        assert!(matches!(decode::<64, Vec<u8>>(&bytes), Err(WireError::Malformed(_))));
    }

    #[test]
    fn message_over_the_limit_is_refused_on_both_sides() {
        let large = vec![0_u8; 65];
        assert!(matches!(encode::<64>(&large), Err(WireError::TooLarge { limit: 64, .. })));
        assert!(matches!(decode::<64, Vec<u8>>(&large), Err(WireError::TooLarge { size: 65, limit: 64 })));
    }
}
