//! The primitive types of Kafka's protocol. Numbers are big-endian; strings, bytes and arrays begin
//! with their length, which is -1 for null.
//!
//! In the "flexible" encoding of newer versions, a length is a varint of the length plus one, and
//! every structure ends with tagged fields. This port skips tagged fields in requests, and writes
//! none in responses. Handlers are the same for both encodings, if they use `array` only for arrays
//! of structures, and `values` for arrays of numbers or strings.

#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzzing;

use std::io::IoSlice;

use bytes::BufMut as _;
use graven_replica::features::streams::table::STREAMS_MAX;

/// A request that cannot be decoded. The connection is then closed, as in Kafka.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Malformed;

pub(crate) type Decoded<T> = Result<T, Malformed>;

/// Topics by name, each with a value of `T` per listed partition.
pub(crate) type ByTopic<'a, T> = Vec<(&'a str, Vec<(i32, T)>)>;

/// Maximum number of array elements and tagged fields in a request. It bounds the size of the
/// response, yet is high enough for a request to name every topic and partition of the cluster.
const ELEMENTS_MAX: usize = 2 * STREAMS_MAX;
/// Maximum length of a string. As in Kafka, this limit also applies in the flexible encoding.
const STRING_BYTES_MAX: usize = i16::MAX as usize;
/// [`Writer::owned_bytes`] copies up to this many bytes, so that a response has few buffers.
pub(crate) const COPIED_BYTES_MAX: usize = 8 << 10;

/// Decodes the fields of one request. Decoded strings and bytes borrow from the request's buffer.
#[derive(Debug)]
pub(crate) struct Reader<'a> {
    pub(crate) version: i16,
    is_flexible: bool,
    rest: &'a [u8],
    elements_left: usize,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Reader<'a> {
        Reader { version: 0, is_flexible: false, rest: bytes, elements_left: ELEMENTS_MAX }
    }

    /// Skips the tagged fields of a request's header, and changes to the flexible encoding.
    pub(crate) fn begin_flexible(&mut self) -> Decoded<()> {
        self.is_flexible = true;
        self.skip_tags()
    }

    pub(crate) fn rest(&self) -> &'a [u8] {
        self.rest
    }

    fn fixed<const N: usize>(&mut self) -> Decoded<[u8; N]> {
        let (first, rest) = self.rest.split_first_chunk().ok_or(Malformed)?;
        self.rest = rest;
        Ok(*first)
    }

    pub(crate) fn i8(&mut self) -> Decoded<i8> {
        self.fixed().map(i8::from_be_bytes)
    }

    pub(crate) fn bool(&mut self) -> Decoded<bool> {
        Ok(self.i8()? != 0)
    }

    pub(crate) fn i16(&mut self) -> Decoded<i16> {
        self.fixed().map(i16::from_be_bytes)
    }

    pub(crate) fn i32(&mut self) -> Decoded<i32> {
        self.fixed().map(i32::from_be_bytes)
    }

    pub(crate) fn i64(&mut self) -> Decoded<i64> {
        self.fixed().map(i64::from_be_bytes)
    }

    /// Reads a field that exists only in API version `version` and later.
    pub(crate) fn since<T>(&mut self, version: i16, read: impl FnOnce(&mut Self) -> Decoded<T>) -> Decoded<Option<T>> {
        (self.version >= version).then(|| read(self)).transpose()
    }

    /// Reads an unsigned varint of at most 32 bits.
    fn varint(&mut self) -> Decoded<usize> {
        let mut number = 0u64;
        for shift in [0, 7, 14, 21, 28] {
            let [byte] = self.fixed()?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return u32::try_from(number).map(|number| number as usize).map_err(|_| Malformed);
            }
        }
        Err(Malformed)
    }

    /// Reads the length prefix of a byte string or an array; `None` for null.
    fn len(&mut self) -> Decoded<Option<usize>> {
        Ok(if self.is_flexible { self.varint()?.checked_sub(1) } else { usize::try_from(self.i32()?).ok() })
    }

    fn take(&mut self, len: usize) -> Decoded<&'a [u8]> {
        self.rest.split_off(..len).ok_or(Malformed)
    }

    fn count_elements(&mut self, count: usize) -> Decoded<()> {
        self.elements_left = self.elements_left.checked_sub(count).ok_or(Malformed)?;
        Ok(())
    }

    /// Skips the tagged fields at the end of a structure.
    fn skip_tags(&mut self) -> Decoded<()> {
        let count = if self.is_flexible { self.varint()? } else { 0 };
        self.count_elements(count)?;
        for _ in 0..count {
            let _tag = self.varint()?;
            let len = self.varint()?;
            self.take(len)?;
        }
        Ok(())
    }

    pub(crate) fn nullable_string(&mut self) -> Decoded<Option<&'a str>> {
        let len = if self.is_flexible { self.len()? } else { usize::try_from(self.i16()?).ok() };
        match len {
            None => Ok(None),
            Some(len @ 0..=STRING_BYTES_MAX) => str::from_utf8(self.take(len)?).map(Some).map_err(|_| Malformed),
            Some(_) => Err(Malformed),
        }
    }

    pub(crate) fn string(&mut self) -> Decoded<&'a str> {
        self.nullable_string()?.ok_or(Malformed)
    }

    /// Reads a length-prefixed byte string. Null counts as empty.
    pub(crate) fn bytes(&mut self) -> Decoded<&'a [u8]> {
        let len = self.len()?;
        self.take(len.unwrap_or(0))
    }

    fn nullable_values<T>(&mut self, mut read: impl FnMut(&mut Self) -> Decoded<T>) -> Decoded<Option<Vec<T>>> {
        let Some(len) = self.len()? else { return Ok(None) };
        self.count_elements(len)?;
        let mut items = Vec::new();
        for _ in 0..len {
            items.push(read(self)?);
        }
        Ok(Some(items))
    }

    /// Reads an array of numbers or strings. Null counts as empty.
    pub(crate) fn values<T>(&mut self, read: impl FnMut(&mut Self) -> Decoded<T>) -> Decoded<Vec<T>> {
        Ok(self.nullable_values(read)?.unwrap_or_default())
    }

    /// Reads an array of structures. `read` must decode all fields of one element.
    pub(crate) fn nullable_array<T>(
        &mut self,
        mut read: impl FnMut(&mut Self) -> Decoded<T>,
    ) -> Decoded<Option<Vec<T>>> {
        self.nullable_values(|from| {
            let item = read(from)?;
            from.skip_tags()?;
            Ok(item)
        })
    }

    /// Reads an array of structures. Null counts as empty.
    pub(crate) fn array<T>(&mut self, read: impl FnMut(&mut Self) -> Decoded<T>) -> Decoded<Vec<T>> {
        Ok(self.nullable_array(read)?.unwrap_or_default())
    }

    /// Reads topics and their partitions. `read` decodes what follows a partition's number.
    pub(crate) fn topics<T>(&mut self, mut read: impl FnMut(&mut Self) -> Decoded<T>) -> Decoded<ByTopic<'a, T>> {
        self.array(|from| Ok((from.string()?, from.array(|from| Ok((from.i32()?, read(from)?)))?)))
    }
}

/// Encodes the fields of one response.
#[derive(Debug)]
pub(crate) struct Writer {
    pub(crate) version: i16,
    is_flexible: bool,
    out: Vec<u8>,
    attached: Vec<Attached>,
}

/// A large byte string within a response. It is sent from its own buffer, to avoid a copy.
#[derive(Debug)]
struct Attached {
    /// The position in [`Writer::out`] at which `bytes` is spliced in when the response is sent.
    at: usize,
    bytes: Vec<u8>,
}

impl Writer {
    /// Begins a response: reserves space for its length, and writes the request's correlation id.
    pub(crate) fn new(version: i16, correlation_id: i32) -> Writer {
        let mut writer = Writer { version, is_flexible: false, out: Vec::with_capacity(128), attached: Vec::new() };
        writer.i32(0).i32(correlation_id);
        writer
    }

    /// Makes the following writes use Kafka's flexible encoding.
    pub(crate) fn begin_flexible(&mut self) -> &mut Writer {
        self.is_flexible = true;
        self
    }

    /// Ends a structure by writing an empty list of tagged fields.
    pub(crate) fn no_tags(&mut self) -> &mut Writer {
        if self.is_flexible { self.i8(0) } else { self }
    }

    /// Ends a response that was written without [`Writer::owned_bytes`].
    pub(crate) fn finish(mut self) -> Vec<u8> {
        assert!(self.attached.is_empty(), "the response has several buffers");
        self.end();
        self.out
    }

    /// Ends the response, and returns its buffers for a vectored write.
    pub(crate) fn finish_vectored(&mut self) -> Vec<IoSlice<'_>> {
        self.end();

        let mut slices = Vec::with_capacity(2 * self.attached.len() + 1);
        let mut from = 0;
        for Attached { at, bytes } in &self.attached {
            slices.extend([IoSlice::new(&self.out[from..*at]), IoSlice::new(bytes)]);
            from = *at;
        }
        slices.push(IoSlice::new(&self.out[from..]));
        slices
    }

    fn end(&mut self) {
        self.no_tags();
        let attached_bytes: usize = self.attached.iter().map(|attached| attached.bytes.len()).sum();
        let len = (self.out.len() - 4 + attached_bytes) as i32;
        self.out[..4].copy_from_slice(&len.to_be_bytes());
    }

    pub(crate) fn reserve(&mut self, bytes: usize) {
        self.out.reserve(bytes);
    }

    pub(crate) fn i8(&mut self, number: i8) -> &mut Writer {
        self.out.put_i8(number);
        self
    }

    pub(crate) fn bool(&mut self, flag: bool) -> &mut Writer {
        self.i8(flag.into())
    }

    pub(crate) fn i16(&mut self, number: i16) -> &mut Writer {
        self.out.put_i16(number);
        self
    }

    pub(crate) fn i32(&mut self, number: i32) -> &mut Writer {
        self.out.put_i32(number);
        self
    }

    pub(crate) fn i64(&mut self, number: i64) -> &mut Writer {
        self.out.put_i64(number);
        self
    }

    /// Writes fields that exist only in API version `version` and later.
    pub(crate) fn since(&mut self, version: i16, write: impl FnOnce(&mut Writer) -> &mut Writer) -> &mut Writer {
        if self.version >= version { write(self) } else { self }
    }

    /// Writes `throttle_time_ms`, which is always 0. The field exists only in API version `version`
    /// and later.
    pub(crate) fn throttle_since(&mut self, version: i16) -> &mut Writer {
        self.since(version, |to| to.i32(0))
    }

    /// Writes the length prefix of a byte string or an array, or -1 for null.
    pub(crate) fn len(&mut self, len: i32) -> &mut Writer {
        if !self.is_flexible {
            return self.i32(len);
        }
        let mut rest = len.cast_unsigned().wrapping_add(1);
        while rest >= 0x80 {
            self.out.push(rest as u8 | 0x80);
            rest >>= 7;
        }
        self.out.push(rest as u8);
        self
    }

    fn string_len(&mut self, len: i16) -> &mut Writer {
        if self.is_flexible { self.len(len.into()) } else { self.i16(len) }
    }

    /// Writes a string. Only error messages can exceed the limit of 32,767 bytes; they are
    /// truncated.
    pub(crate) fn string(&mut self, text: &str) -> &mut Writer {
        let len = (0..=text.len().min(STRING_BYTES_MAX)).rfind(|len| text.is_char_boundary(*len)).unwrap_or(0);
        self.string_len(len as i16).out.put_slice(&text.as_bytes()[..len]);
        self
    }

    pub(crate) fn nullable_string(&mut self, text: Option<&str>) -> &mut Writer {
        match text {
            Some(text) => self.string(text),
            None => self.string_len(-1),
        }
    }

    pub(crate) fn bytes(&mut self, bytes: &[u8]) -> &mut Writer {
        self.len(bytes.len() as i32).out.put_slice(bytes);
        self
    }

    /// Like [`Writer::bytes`], but does not copy a large byte string.
    pub(crate) fn owned_bytes(&mut self, bytes: Vec<u8>) -> &mut Writer {
        if bytes.len() <= COPIED_BYTES_MAX {
            return self.bytes(&bytes);
        }
        self.len(bytes.len() as i32);
        self.attached.push(Attached { at: self.out.len(), bytes });
        self
    }

    /// Writes an array of numbers or strings.
    pub(crate) fn values<T>(
        &mut self,
        items: impl IntoIterator<Item = T, IntoIter: ExactSizeIterator>,
        mut write: impl FnMut(&mut Writer, T) -> &mut Writer,
    ) -> &mut Writer {
        let items = items.into_iter();
        self.len(items.len() as i32);
        for item in items {
            write(self, item);
        }
        self
    }

    /// Writes an array of structures.
    pub(crate) fn array<T>(
        &mut self,
        items: impl IntoIterator<Item = T, IntoIter: ExactSizeIterator>,
        mut write: impl FnMut(&mut Writer, T) -> &mut Writer,
    ) -> &mut Writer {
        self.values(items, |to, item| write(to, item).no_tags())
    }

    /// Writes topics and their partitions. `write` encodes what follows a partition's number.
    pub(crate) fn topics<T>(
        &mut self,
        topics: Vec<(impl AsRef<str>, Vec<(i32, T)>)>,
        mut write: impl FnMut(&mut Writer, T) -> &mut Writer,
    ) -> &mut Writer {
        self.array(topics, |to, (name, partitions)| {
            to.string(name.as_ref()).array(partitions, |to, (number, item)| write(to.i32(number), item))
        })
    }
}
