//! Estimates the disk space used by a client's streams, to enforce the client's disk quota.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use graven_frame::{GROUP_HEADER_BYTES, RECORD_HEADER_BYTES};

use super::table::{Stream, Streams};

/// Estimates the disk space used by the streams in `own`. This includes their records with headers.
/// For a fork, it also includes the inherited records that the source stream has trimmed or
/// dropped.
///
/// The table has no sizes of single records, so inherited records are counted at an upper bound.
/// `record_bytes_max` is the size limit of a record.
pub fn kept_by<'a>(streams: &Streams, own: impl Iterator<Item = &'a Arc<Stream>>, record_bytes_max: u64) -> u64 {
    let (mut bytes, mut inherited) = (0_u64, HashMap::<u64, Range<u64>>::new());
    for stream in own {
        bytes += with_headers(stream, stream.first_offset()..stream.info.next_offset, |_| stream.kept_bytes());
        // Count scheduled records twice, because delivery copies them from the hidden stream into
        // this stream.
        bytes += streams.committed_hidden_of(stream.info.id).map_or(0, |hidden| 2 * hidden.schedule().bytes);
        for source in stream.sources() {
            let (first, end) = (stream.first_offset(), source.end.0 + u64::from(source.end.1 > 0));
            if first < end {
                let range = inherited.entry(source.id).or_insert(first..end);
                *range = range.start.min(first)..range.end.max(end);
            }
        }
    }
    let of_source = |(id, Range { start, end }): (u64, Range<u64>)| {
        let source = streams.get(id)?;
        let trimmed = if start < source.first_offset() { source.info.bytes - source.kept_bytes() } else { 0 };
        // The untrimmed records of an undropped source are charged to the source, not to the fork.
        let (end, most) = if source.info.is_dropped {
            (end, trimmed + source.kept_bytes())
        } else {
            (end.min(source.first_offset()), trimmed)
        };
        Some(with_headers(source, start..end, |records| most.min(records.saturating_mul(record_bytes_max))))
    };
    inherited.into_iter().filter_map(of_source).fold(bytes, u64::saturating_add)
}

/// Total size of the dead letter streams that count against the quota of the client that created
/// `source`; 0 if that client is an admin.
#[must_use]
pub fn dead_letters_beside(streams: &Streams, source: &Stream) -> u64 {
    let is_charged = |stream: &&Arc<Stream>| source.owner.is_some() && stream.owner == source.owner;
    let letters = streams.all().filter(is_charged).filter(|stream| stream.info.name.ends_with("/failed"));
    letters.map(|it| with_headers(it, it.first_offset()..it.info.next_offset, |_| it.kept_bytes())).sum()
}

/// Estimates the size, including headers, of the records in `offsets`. Records that `stream`
/// inherited as a fork are not counted. `payload` returns the size of a given number of records
/// without headers.
fn with_headers(stream: &Stream, offsets: Range<u64>, payload: impl Fn(u64) -> u64) -> u64 {
    let own_first = stream.info.source.map_or(0, |source| source.next_offset());
    let records = offsets.end.saturating_sub(offsets.start.max(own_first));
    let all = stream.info.next_offset.saturating_sub(own_first).max(1);
    // Assume that this range has the same average number of records per append as the whole stream.
    let appends = u128::from(stream.appends()) * u128::from(records) / u128::from(all);
    let append_bytes = u64::try_from(appends).unwrap_or(records) * (GROUP_HEADER_BYTES + stream.info.name.len()) as u64;
    payload(records) + records * RECORD_HEADER_BYTES as u64 + append_bytes
}

#[cfg(test)]
mod tests {
    use graven_frame::{Body, Chain, Frame, GroupBuilder, GroupHeaderSpec, HeaderSpec, Kind};
    use graven_protocol::streams::{STREAM_BIT, StreamHead, StreamSource};

    use super::*;
    use crate::shares::Owner;
    use crate::streams::table::{NewStream, StreamCommand, encode_commands};
    use crate::tables::table::LogTable as _;

    fn run(streams: &mut Streams, index: u64, commands: &[StreamCommand]) {
        let body = Body::from_chunks(vec![encode_commands(commands).into()]);
        let spec = HeaderSpec { kind: Kind::Cursor, term: 1, index, base_offset: 0, count: 0, timestamp_ms: 1 };
        let crc = body.crc();
        streams.note(&Frame::seal(spec, Chain::START, body, crc)).expect("well formed");
    }

    /// Appends ten records of `size` bytes, in entry 2.
    fn fill(streams: &mut Streams, (id, name): (u64, &str), size: usize) {
        let (head, mut builder) = (StreamHead { name: name.to_owned(), ..StreamHead::default() }, GroupBuilder::new());
        builder.push(&head.encode(), &vec![0; size]).expect("small");
        let group = builder.finish(GroupHeaderSpec { fence: Some(STREAM_BIT | id), ..GroupHeaderSpec::default() });
        (0..10).for_each(|at| drop(streams.lead_append(2, &group, at)));
    }

    /// Returns the disk usage of the stream `name` in this scenario: `source` gets ten records of
    /// `size` bytes, is forked as `fork` after the fifth, and then `commands` run.
    fn kept(name: &str, size: usize, commands: &[StreamCommand]) -> u64 {
        let mut streams = Streams::default();
        let create = |name: &str, source| {
            StreamCommand::Create(NewStream { name: name.to_owned(), source, ..NewStream::default() })
        };
        run(&mut streams, 1, &[create("source", None)]);
        fill(&mut streams, (1, "source"), size);
        let fork = create("fork", Some(StreamSource { id: 1, offset: 5, bytes: 0, place: 5 }));
        run(&mut streams, 3, &[&[fork], commands].concat());
        streams.pass(3);
        kept_by(&streams, streams.named(name).into_iter(), 1000)
    }

    #[test]
    fn dead_letters_count_against_the_creator_of_their_source() {
        let (mut streams, app) = (Streams::default(), Owner::of("app"));
        let named = [("jobs", app), ("old/failed", app), ("own", Owner::default()), ("own/failed", Owner::default())];
        let create = |(name, owner): (&str, _)| NewStream { name: name.to_owned(), owner, ..NewStream::default() };
        run(&mut streams, 1, &named.map(create).map(StreamCommand::Create));
        (1..).zip(named).for_each(|(id, (name, _))| fill(&mut streams, (id, name), 1000));
        streams.pass(2);
        let beside = |name| dead_letters_beside(&streams, streams.named(name).expect("created")) / 10_000;
        assert_eq!(["jobs", "own"].map(beside), [1, 0]);
    }

    #[test]
    fn a_fork_pays_for_the_records_that_only_it_keeps() {
        let headers = (RECORD_HEADER_BYTES + GROUP_HEADER_BYTES + "source".len()) as u64;
        let (drop, trim) = (StreamCommand::Drop(1), |id, before| StreamCommand::Trim { id, before });
        assert_eq!(kept("fork", 1000, &[]), 0);
        assert_eq!(kept("fork", 1000, std::slice::from_ref(&drop)), 5 * (1000 + headers));
        assert_eq!(kept("fork", 1000, &[trim(1, 10)]), 5 * (1000 + headers));
        assert_eq!(kept("fork", 1000, &[drop, trim(2, 5)]), 0);
        assert_eq!(kept("source", 0, &[]), 10 * headers, "empty records take space too");
    }
}
