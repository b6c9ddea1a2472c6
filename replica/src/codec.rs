//! Encoding and decoding of integers and byte strings in checkpoints and control entries.

pub(crate) use graven_frame::Fields;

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
