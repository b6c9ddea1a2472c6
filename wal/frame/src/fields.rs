//! A decoder for consecutive little-endian fields, shared by graven's storage formats.

/// Decodes consecutive fields; each method returns `None` if too few bytes are left.
///
/// Public only for graven's own crates, and not part of the stable interface.
#[derive(Debug)]
pub struct Fields<'a> {
    rest: &'a [u8],
}

impl<'a> Fields<'a> {
    /// Maximum length of a varint in bytes. Ten bytes hold 70 bits: enough for a 64-bit number and
    /// three flag bits.
    pub const VARINT_BYTES_MAX: usize = 10;

    /// Starts decoding at the first of `bytes`.
    #[inline]
    pub fn new(bytes: &'a [u8]) -> Fields<'a> {
        Fields { rest: bytes }
    }

    /// The bytes that are not decoded yet.
    #[inline]
    pub fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// Takes the next `len` bytes.
    #[inline]
    pub fn bytes(&mut self, len: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.rest.split_at_checked(len)?;
        self.rest = rest;
        Some(taken)
    }

    /// Decodes a little-endian `u32`.
    #[inline]
    pub fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    /// Decodes a little-endian `u64`.
    #[inline]
    pub fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    /// Decodes a little-endian `u128`.
    #[inline]
    pub fn u128(&mut self) -> Option<u128> {
        self.array().map(u128::from_le_bytes)
    }

    /// Decodes a variable-length integer with seven bits per byte, lowest bits first. Returns
    /// `None` if the input is too short, or the encoding is not the shortest possible.
    #[inline]
    pub fn varint(&mut self) -> Option<u128> {
        let mut number = 0;
        for at in 0..Self::VARINT_BYTES_MAX {
            let [byte] = self.array::<1>()?;
            number |= u128::from(byte & 0x7f) << (7 * at);
            if byte < 0x80 {
                return (byte > 0 || at == 0).then_some(number);
            }
        }
        None
    }

    /// Like [`Fields::varint`], but also returns `None` if the number exceeds 64 bits.
    #[inline]
    pub fn varint_u64(&mut self) -> Option<u64> {
        self.varint()?.try_into().ok()
    }

    #[inline]
    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.bytes(N)?.try_into().ok()
    }
}
