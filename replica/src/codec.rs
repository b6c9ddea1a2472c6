//! Encoding and decoding of integers and byte strings in checkpoints and control entries.

pub(crate) use graven_frame::Fields;
use serde::de::DeserializeOwned;

/// Decodes bincode values that follow each other. Later versions have added fields to the end of
/// stored tables, and omit them while they are unused. `LIMIT` bounds the memory for each value.
pub(crate) struct Values<'a, const LIMIT: usize>(&'a [u8]);

impl<'a, const LIMIT: usize> Values<'a, LIMIT> {
    /// Lets `read` decode `bytes`; `None` if they are malformed, or go on after the last value.
    pub(crate) fn decode<T>(bytes: &'a [u8], read: impl FnOnce(&mut Self) -> Option<T>) -> Option<T> {
        let mut values = (bytes.len() <= LIMIT).then_some(Values(bytes))?;
        read(&mut values).filter(|_| values.is_at_end())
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
