//! An entry point for fuzzing the decoders of [`crate::wire`], in both encodings.

use super::{ByTopic, Decoded, Reader, Writer};
use crate::apis::Request;

/// One sample field of each length-prefixed type: a string, bytes and an array.
type Fields<'a> = (Option<&'a str>, &'a [u8], Vec<i32>);

/// Decodes `bytes` as a request's header, followed by topics and partitions with fields of every
/// kind. Asserts that the fields stay the same after a round trip through both the classic and the
/// flexible encoding.
pub fn fuzz(bytes: &[u8]) {
    let Ok(topics) = Request::parse(bytes).and_then(|mut request| read(&mut request.from)) else { return };
    for is_flexible in [false, true] {
        let mut to = Writer::new(0, 0);
        if is_flexible {
            to.begin_flexible().no_tags();
        }
        to.topics(topics.clone(), |to, (text, bytes, numbers)| {
            to.nullable_string(text).bytes(bytes).values(numbers, Writer::i32)
        });
        let written = to.finish();
        let mut from = Reader::new(&written[8..]);
        assert!(!is_flexible || from.begin_flexible().is_ok());
        assert_eq!(read(&mut from).as_ref(), Ok(&topics));
    }
}

fn read<'a>(from: &mut Reader<'a>) -> Decoded<ByTopic<'a, Fields<'a>>> {
    from.topics(|from| Ok((from.nullable_string()?, from.bytes()?, from.values(Reader::i32)?)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Malformed;

    /// The request header of a Metadata request of version 12, without its tagged fields.
    const HEADER: &[u8] = b"\0\x03\0\x0c\0\0\0\x01\0\x01c";
    /// A request body with one topic and one partition. The request header and the partition each
    /// have a tagged field.
    const BODY: &[u8] = b"\x01\x85\x01\x02ab\x02\x02t\x02\0\0\0\x07\0\x03xy\x02\0\0\0\x09\x01\0\x01z\0\0";

    /// Decodes `body` as the bytes that follow a request header without tagged fields.
    fn decode<T>(body: &[u8], read: fn(&mut Reader<'_>) -> Decoded<T>) -> Decoded<T> {
        read(&mut Request::parse(&[HEADER, b"\0", body].concat())?.from)
    }

    #[test]
    fn tagged_fields_are_skipped_and_any_changed_byte_is_refused_or_survives() {
        let valid = [HEADER, BODY].concat();
        let topics = read(&mut Request::parse(&valid).expect("a header").from);
        assert_eq!(topics, Ok(vec![("t", vec![(7, (None, &b"xy"[..], vec![9]))])]));
        for (at, byte) in (0..valid.len()).flat_map(|at| (0..=255).map(move |byte| (at, byte))) {
            let mut changed = valid.clone();
            changed[at] = byte;
            fuzz(&changed);
            fuzz(&changed[..=at]);
        }
    }

    #[test]
    fn varints_strings_and_counts_are_bounded() {
        let bytes = |body: &[u8]| decode(body, |from| from.bytes().map(<[u8]>::len));
        assert_eq!(bytes(b"\x81\x80\x80\x80\0"), Ok(0));
        assert_eq!(bytes(b"\x81\x80\x80\x80\x80\0"), Err(Malformed), "six bytes");
        assert_eq!(bytes(b"\x81\x80\x80\x80\x10"), Err(Malformed), "33 bits");
        assert_eq!(bytes(b"\xff\xff\xff\xff\x0f"), Err(Malformed), "beyond the request");

        let padded = |start: &[u8]| [start, &vec![0; 1 << 20]].concat();
        let string = |start| decode(&padded(start), |from| from.string().map(str::len));
        assert_eq!([string(b"\x80\x80\x02"), string(b"\x81\x80\x02")], [Ok(32_767), Err(Malformed)]);

        let array = |start| decode(&padded(start), |from| from.array(|_| Ok(())).map(|items| items.len()));
        assert_eq!([array(b"\x80\x80\x01"), array(b"\x80\x80\x10")], [Ok(16_383), Err(Malformed)]);
        assert_eq!([array(b"\x02\x80\x80\x01"), array(b"\x02\x80\x80\x10")], [Ok(1), Err(Malformed)], "tagged fields");
    }
}
