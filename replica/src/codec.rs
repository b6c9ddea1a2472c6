//! Encoding and decoding of integers and byte strings in checkpoints and control entries.

/// Decodes consecutive fields; each method returns `None` if too few bytes are left.
pub(crate) struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Fields<'a> {
        Fields(bytes)
    }

    pub(crate) fn rest(&self) -> &'a [u8] {
        self.0
    }

    pub(crate) fn u128(&mut self) -> Option<u128> {
        self.bytes(16)?.try_into().ok().map(u128::from_le_bytes)
    }

    pub(crate) fn bytes(&mut self, len: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(taken)
    }

    pub(crate) fn u32(&mut self) -> Option<u32> {
        self.bytes(4)?.try_into().ok().map(u32::from_le_bytes)
    }

    pub(crate) fn u64(&mut self) -> Option<u64> {
        self.bytes(8)?.try_into().ok().map(u64::from_le_bytes)
    }

    /// Decodes a number written by [`put_varint`]; `None` also if the encoding is not the shortest
    /// one.
    pub(crate) fn varint(&mut self) -> Option<u128> {
        let mut number = 0;
        for at in 0..VARINT_BYTES_MAX {
            let [byte] = *self.bytes(1)?.first_chunk::<1>()?;
            number |= u128::from(byte & 0x7f) << (7 * at);
            if byte < 0x80 {
                return (byte > 0 || at == 0).then_some(number);
            }
        }
        None
    }

    pub(crate) fn varint_u64(&mut self) -> Option<u64> {
        self.varint()?.try_into().ok()
    }
}

/// The longest varint. Ten bytes hold 70 bits: enough for a 64-bit number and three flag bits.
const VARINT_BYTES_MAX: usize = 10;

/// Appends a variable-length integer of at most 70 bits, seven bits per byte.
pub(crate) fn put_varint(out: &mut Vec<u8>, number: impl Into<u128>) {
    let mut left: u128 = number.into();
    debug_assert!(left >> (7 * VARINT_BYTES_MAX) == 0, "{left} exceeds 70 bits");
    while left >= 0x80 {
        out.push(left as u8 | 0x80);
        left >>= 7;
    }
    out.push(left as u8);
}
