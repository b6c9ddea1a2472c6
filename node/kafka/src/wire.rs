//! The primitive types of Kafka's protocol, without the "flexible" encodings of its newer versions.
//! Numbers are big-endian; strings, bytes and arrays begin with their length, which is -1 for null.

use bytes::BufMut as _;
use graven_replica::streams::table::STREAMS_MAX;

/// A request that cannot be decoded. Kafka answers it by closing the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Malformed;

pub(crate) type Decoded<T> = Result<T, Malformed>;

/// Topics by name, each with something for some of its partitions.
pub(crate) type ByTopic<'a, T> = Vec<(&'a str, Vec<(i32, T)>)>;

/// Maximum number of elements in all arrays of a request. It bounds the size of the response, and
/// lets a request name every topic and partition of the cluster.
const ELEMENTS_MAX: usize = 2 * STREAMS_MAX;

/// Decodes the fields of one request. Strings and bytes are borrowed from it.
#[derive(Debug)]
pub(crate) struct Reader<'a> {
    pub(crate) version: i16,
    rest: &'a [u8],
    elements_left: usize,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Reader<'a> {
        Reader { version: 0, rest: bytes, elements_left: ELEMENTS_MAX }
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

    /// Reads a field that exists from `version` on.
    pub(crate) fn since<T>(&mut self, version: i16, read: impl FnOnce(&mut Self) -> Decoded<T>) -> Decoded<Option<T>> {
        (self.version >= version).then(|| read(self)).transpose()
    }

    fn take(&mut self, len: i32) -> Decoded<Option<&'a [u8]>> {
        let Ok(len) = usize::try_from(len) else { return Ok(None) };
        self.rest.split_off(..len).map(Some).ok_or(Malformed)
    }

    pub(crate) fn nullable_string(&mut self) -> Decoded<Option<&'a str>> {
        let len = self.i16()?;
        self.take(len.into())?.map(|bytes| str::from_utf8(bytes).map_err(|_| Malformed)).transpose()
    }

    pub(crate) fn string(&mut self) -> Decoded<&'a str> {
        self.nullable_string()?.ok_or(Malformed)
    }

    /// Reads bytes. Null counts as empty.
    pub(crate) fn bytes(&mut self) -> Decoded<&'a [u8]> {
        let len = self.i32()?;
        Ok(self.take(len)?.unwrap_or_default())
    }

    pub(crate) fn nullable_array<T>(
        &mut self,
        mut read: impl FnMut(&mut Self) -> Decoded<T>,
    ) -> Decoded<Option<Vec<T>>> {
        let Ok(len) = usize::try_from(self.i32()?) else { return Ok(None) };
        self.elements_left = self.elements_left.checked_sub(len).ok_or(Malformed)?;
        (0..len).map(|_| read(self)).collect::<Decoded<_>>().map(Some)
    }

    /// Reads an array. Null counts as empty.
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
    out: Vec<u8>,
}

impl Writer {
    /// Begins a response with room for its length, and the id of its request.
    pub(crate) fn new(version: i16, correlation_id: i32) -> Writer {
        let mut writer = Writer { version, out: Vec::with_capacity(128) };
        writer.i32(0).i32(correlation_id);
        writer
    }

    pub(crate) fn finish(mut self) -> Vec<u8> {
        let len = (self.out.len() - 4) as i32;
        self.out[..4].copy_from_slice(&len.to_be_bytes());
        self.out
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

    /// Writes fields that exist from `version` on.
    pub(crate) fn since(&mut self, version: i16, write: impl FnOnce(&mut Writer) -> &mut Writer) -> &mut Writer {
        if self.version >= version { write(self) } else { self }
    }

    /// Writes the time for which the client was throttled, a field from `version` on. It is always
    /// 0.
    pub(crate) fn throttle_since(&mut self, version: i16) -> &mut Writer {
        self.since(version, |to| to.i32(0))
    }

    /// Writes a string. Only error messages can exceed the limit of 32,767 bytes; they are cut.
    pub(crate) fn string(&mut self, text: &str) -> &mut Writer {
        let len = (0..=text.len().min(i16::MAX as usize)).rfind(|len| text.is_char_boundary(*len)).unwrap_or(0);
        self.i16(len as i16).out.put_slice(&text.as_bytes()[..len]);
        self
    }

    pub(crate) fn nullable_string(&mut self, text: Option<&str>) -> &mut Writer {
        match text {
            Some(text) => self.string(text),
            None => self.i16(-1),
        }
    }

    pub(crate) fn bytes(&mut self, bytes: &[u8]) -> &mut Writer {
        self.i32(bytes.len() as i32).out.put_slice(bytes);
        self
    }

    pub(crate) fn array<T>(
        &mut self,
        items: impl IntoIterator<Item = T, IntoIter: ExactSizeIterator>,
        mut write: impl FnMut(&mut Writer, T) -> &mut Writer,
    ) -> &mut Writer {
        let items = items.into_iter();
        self.i32(items.len() as i32);
        items.fold(self, |to, item| write(to, item))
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
