//! Encoding and decoding of integers and byte strings in checkpoints and control entries.

pub(crate) use graven_frame::Fields;
use graven_protocol::wire::WireError;
use serde::de::DeserializeOwned;

/// Why a stored table cannot be decoded. Each message follows the name of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TableError {
    /// The bytes end early, or a field or row cannot be decoded.
    #[error("is malformed")]
    Malformed,
    #[error("has trailing bytes")]
    TrailingBytes,
    /// The decoded values break an invariant of the table.
    #[error("is invalid: {0}")]
    Invalid(&'static str),
}

impl From<WireError> for TableError {
    fn from(error: WireError) -> TableError {
        match error {
            WireError::Trailing { .. } => TableError::TrailingBytes,
            _ => TableError::Malformed,
        }
    }
}

/// Decodes bincode values that follow each other. Later versions have added fields to the end of
/// stored tables, and omit them while they are unused. `LIMIT` bounds the memory for each value.
pub(crate) struct Values<'a, const LIMIT: usize>(&'a [u8]);

impl<'a, const LIMIT: usize> Values<'a, LIMIT> {
    /// Lets `read` decode all of `bytes`. `read` returns `None` if a value is malformed.
    pub(crate) fn decode<T>(bytes: &'a [u8], read: impl FnOnce(&mut Self) -> Option<T>) -> Result<T, TableError> {
        if bytes.len() > LIMIT {
            return Err(TableError::Malformed);
        }

        let mut values = Values(bytes);
        let decoded = read(&mut values).ok_or(TableError::Malformed)?;
        if values.is_at_end() { Ok(decoded) } else { Err(TableError::TrailingBytes) }
    }

    pub(crate) fn is_at_end(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn required<T: DeserializeOwned>(&mut self) -> Option<T> {
        let config = bincode::config::standard().with_limit::<LIMIT>();
        let (value, used) = bincode::serde::decode_from_slice(self.0, config).ok()?;
        self.0 = &self.0[used..];
        Some(value)
    }

    /// The next value, or the default if the bytes have ended.
    pub(crate) fn optional<T: DeserializeOwned + Default>(&mut self) -> Option<T> {
        if self.is_at_end() { Some(T::default()) } else { self.required() }
    }
}

/// Appends a variable-length integer of at most 70 bits, seven bits per byte.
/// [`Fields::varint`] decodes it.
pub(crate) fn put_varint(out: &mut Vec<u8>, number: impl Into<u128>) {
    let mut left: u128 = number.into();
    debug_assert!(left >> (7 * Fields::VARINT_BYTES_MAX) == 0, "{left} exceeds 70 bits");
    while left >= 0x80 {
        out.push(left as u8 | 0x80);
        left >>= 7;
    }
    out.push(left as u8);
}

/// Appends a string after its length (`u16`). [`read_text`] decodes it.
pub(crate) fn put_text(text: &str, out: &mut Vec<u8>) {
    out.extend((text.len() as u16).to_le_bytes());
    out.extend(text.as_bytes());
}

pub(crate) fn read_text(from: &mut Fields<'_>) -> Option<String> {
    let len = u16::from_le_bytes(*from.bytes(2)?.first_chunk::<2>()?);
    std::str::from_utf8(from.bytes(len.into())?).ok().map(str::to_owned)
}
