//! Estimates the disk space used by a client's streams, to enforce the client's disk quota.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use graven_frame::{GROUP_HEADER_BYTES, RECORD_HEADER_BYTES};
use graven_protocol::streams::StreamStart;
use graven_protocol::work::is_dead_letter_stream;

use super::directory::Entries;
use super::reader::{StreamCursor, StreamStep};
use crate::features::streams::table::{Stream, Streams};
use crate::offsets::{LogOffset, StreamOffset};
use crate::workers::archive::footprint::{self, Piece};
use crate::workers::archive::live::{LiveReason, LiveRecords};
use crate::workers::archive::reader::RecordReader;

/// The disk space that a set of streams uses: their records with headers. A fork is also charged
/// for the records that it inherited from its source stream, once the source has trimmed them or is
/// dropped.
///
/// The stream table does not store the sizes of single records. So it gives only an upper bound for
/// inherited records, and for a stream that lost records to a trim of the log. [`Tally::sample`]
/// replaces these bounds with estimates, and takes compression into account.
#[derive(Debug, Default)]
pub struct Tally {
    counted: u64,
    uncertain: Vec<Uncertain>,
    log_first: LogOffset,
    streams: Vec<Arc<Stream>>,
    last_id: u64,
    /// How many of the bytes in `counted` belong to records scheduled for later delivery. Includes
    /// the copies that delivery will make.
    scheduled: u64,
}

/// A range of records whose size the stream table knows only as an upper bound. A better estimate
/// requires reading them.
#[derive(Debug)]
struct Uncertain {
    /// The stream through which the records at `offsets` are read: the stream that they were
    /// appended to, or a fork that inherited them. It may have only some of them.
    stream: Arc<Stream>,
    offsets: Range<StreamOffset>,
    bytes_max: u64,
}

impl Tally {
    /// Adds up the disk space of the streams that `own` lists. `streams` is the table of all
    /// streams. `record_bytes_max` is the size limit of a record. `log_first` is the log's first
    /// offset.
    pub fn of<'a>(
        streams: &Streams,
        own: impl Iterator<Item = &'a Arc<Stream>>,
        record_bytes_max: u64,
        log_first: LogOffset,
    ) -> Tally {
        let mut tally = Tally { log_first, last_id: streams.last_id(), ..Tally::default() };
        let mut inherited = HashMap::<u64, Uncertain>::new();

        for stream in own {
            tally.add_own(stream);
            // Records that are scheduled for later delivery count twice: they are stored once until
            // they are due, and delivery then copies them into this stream.
            let scheduled = streams.committed_hidden_of(stream.info.id).map_or(0, |hidden| 2 * hidden.schedule().bytes);
            tally.counted += scheduled;
            tally.scheduled += scheduled;

            for source in stream.sources() {
                let offsets = stream.first_offset()..source.next_offset();
                if offsets.is_empty() {
                    continue;
                }
                let new = || Uncertain { stream: Arc::clone(stream), offsets: offsets.clone(), bytes_max: 0 };
                let part = inherited.entry(source.id).or_insert_with(new);
                if offsets.end > part.offsets.end {
                    part.stream = Arc::clone(stream);
                }
                part.offsets = part.offsets.start.min(offsets.start)..part.offsets.end.max(offsets.end);
            }
        }

        for (id, part) in inherited {
            if let Some(source) = streams.get(id) {
                tally.add_inherited(source, part, record_bytes_max);
            }
        }
        tally
    }

    fn add_own(&mut self, stream: &Arc<Stream>) {
        self.streams.push(Arc::clone(stream));
        let offsets = stream.first_offset().max(own_first(stream))..stream.next_offset();
        let bytes_max = with_headers(stream, offsets.clone(), |_| stream.kept_bytes());

        if stream.mark().place.offset_or_zero() >= self.log_first {
            self.counted += bytes_max;
        } else {
            self.uncertain.push(Uncertain { stream: Arc::clone(stream), offsets, bytes_max });
        }
    }

    fn add_inherited(&mut self, source: &Stream, mut part: Uncertain, record_bytes_max: u64) {
        let has_trimmed = part.offsets.start < source.first_offset();
        let mut payload_max = if has_trimmed { source.info.bytes - source.kept_bytes() } else { 0 };

        // While the source stream exists, its untrimmed records count against its own usage. They
        // count against the fork only once the source is dropped.
        if source.info.is_dropped {
            payload_max += source.kept_bytes();
        } else {
            part.offsets.end = part.offsets.end.min(source.first_offset());
        }

        let payload = |records: u64| payload_max.min(records.saturating_mul(record_bytes_max));
        part.offsets.start = part.offsets.start.max(own_first(source));
        part.bytes_max = with_headers(source, part.offsets.clone(), payload);
        self.uncertain.push(part);
    }

    /// An upper bound of the streams' disk space in bytes. Reads no records.
    #[must_use]
    pub fn bytes_max(&self) -> u64 {
        self.uncertain.iter().map(|part| part.bytes_max).fold(self.counted, u64::saturating_add)
    }

    /// Estimates the streams' disk space in bytes, by reading samples of their records. Blocks on
    /// the disk.
    #[must_use]
    pub fn sample(mut self, reader: &RecordReader) -> u64 {
        self.uncertain.sort_by_key(|part| Reverse(part.bytes_max));
        for part in self.uncertain.iter_mut().take(SAMPLED_STREAMS_MAX) {
            let sampled = part.sample(&mut Entries::new(reader, self.log_first));
            part.bytes_max = part.bytes_max.min(sampled.unwrap_or(u64::MAX));
        }
        self.bytes_max().min(self.measure_compressed(reader).unwrap_or(u64::MAX))
    }

    /// The bytes that the streams take in the log and, compressed, in the archive; `None` if
    /// nothing is archived.
    fn measure_compressed(&self, reader: &RecordReader) -> Option<u64> {
        let list = Some(reader.list()).filter(|list| !list.files.is_empty())?;
        let live = LiveRecords::returned_by(&self.streams, self.last_id).trimmed(self.log_first);

        let mut bytes = 0.0;
        let mut add = |piece: Piece| {
            if matches!(piece.keeper, Some(LiveReason::Stream(_) | LiveReason::Forks(_))) {
                bytes += piece.bytes;
            }
        };
        footprint::of_log(reader.log(), &live, list.front(), &mut add);
        footprint::of_files(reader, &Vec::from_iter(&list.files), &live, footprint::Dead::Apart, &mut add);
        Some(self.scheduled + bytes as u64)
    }
}

impl Uncertain {
    /// Estimates the records' size by stratified sampling: splits the untrimmed offsets into equal
    /// ranges, and extrapolates from the first log entry in each range. `None` if the records
    /// cannot be read.
    fn sample(&self, entries: &mut Entries<'_>) -> Option<u64> {
        let Uncertain { stream, offsets, .. } = self;
        if offsets.start < stream.first_offset() {
            return None;
        }

        let (_, begins) = StreamCursor::open_in(entries, stream, StreamStart::Beginning).ok()?;
        let first = begins.max(offsets.start);
        let width = offsets.end.since(first).div_ceil(STRATA).max(1);

        let mut bytes = 0;
        for from in (first.0..offsets.end.0).step_by(width as usize).map(StreamOffset) {
            let (mut cursor, _) = StreamCursor::open_in(entries, stream, StreamStart::Offset(from.0)).ok()?;
            let frames = match cursor.read_on(entries, stream, 1).ok()? {
                StreamStep::Frames(frames) | StreamStep::Compacted { frames, .. } => frames,
                StreamStep::Trimmed { .. } => continue,
            };

            let read: u64 = frames.iter().map(|frame| frame.body().len() as u64).sum();
            let covered = cursor.next_offset().since(StreamOffset(frames.first()?.header().base_offset).min(from));
            bytes += read * width.min(offsets.end - from) / covered.max(1);
        }
        Some(bytes)
    }
}

/// An [upper bound](Tally::bytes_max) of the bytes that the streams listed by `own` take on disk.
pub fn kept_by<'a>(streams: &Streams, own: impl Iterator<Item = &'a Arc<Stream>>, record_bytes_max: u64) -> u64 {
    Tally::of(streams, own, record_bytes_max, LogOffset::ZERO).bytes_max()
}

/// The offset of the first record that was appended to `stream` itself: the fork point for a fork,
/// otherwise 0.
fn own_first(stream: &Stream) -> StreamOffset {
    stream.info.source.map_or(StreamOffset::ZERO, |source| StreamOffset(source.next_offset()))
}

/// Maximum number of streams that one estimate samples. With [`STRATA`] reads per stream, an
/// estimate takes at most about a thousand reads.
const SAMPLED_STREAMS_MAX: usize = 64;
const STRATA: u64 = 16;

/// Total size in bytes of all dead letter streams that belong to the same client as the stream
/// `source`, and so count against that client's quota. Returns 0 if an admin created `source`.
#[must_use]
pub fn dead_letters_beside(streams: &Streams, source: &Stream) -> u64 {
    let is_charged = |stream: &&Arc<Stream>| source.owner.is_some() && stream.owner == source.owner;
    let letters = streams.all().filter(is_charged).filter(|stream| is_dead_letter_stream(&stream.info.name));
    letters
        .map(|stream| with_headers(stream, stream.first_offset()..stream.next_offset(), |_| stream.kept_bytes()))
        .sum()
}

/// Estimates the size, including headers, of the records in `offsets`. Records that `stream`
/// inherited as a fork are not counted. `payload` returns the size of a given number of records
/// without headers.
fn with_headers(stream: &Stream, offsets: Range<StreamOffset>, payload: impl Fn(u64) -> u64) -> u64 {
    let own_first = own_first(stream);
    let records = offsets.end.since(offsets.start.max(own_first));
    let all = stream.next_offset().since(own_first).max(1);
    // Assume that this range has the same average number of records per append as the whole stream.
    let appends = u128::from(stream.appends()) * u128::from(records) / u128::from(all);
    let append_bytes = u64::try_from(appends).unwrap_or(records) * (GROUP_HEADER_BYTES + stream.info.name.len()) as u64;
    payload(records) + records * RECORD_HEADER_BYTES as u64 + append_bytes
}

#[cfg(test)]
mod tests {
    use graven_frame::{Body, Chain, Frame, GroupBuilder, GroupHeaderSpec, HeaderSpec, Kind};
    use graven_protocol::streams::{STREAM_BIT, StreamHead, StreamSource};
    use graven_raft::Index;

    use super::*;
    use crate::features::streams::table::{NewStream, StreamCommand, encode_commands};
    use crate::shares::Owner;
    use crate::tables::table::LogTable as _;

    fn run(streams: &mut Streams, index: u64, commands: &[StreamCommand]) {
        let body = Body::from_chunks(vec![encode_commands(commands).into()]);
        let spec = HeaderSpec { kind: Kind::COMMAND, term: 1, index, base_offset: 0, count: 0, timestamp_ms: 1 };
        let crc = body.crc();
        streams.note(&Frame::seal(spec, Chain::START, body, crc)).expect("well formed");
    }

    /// Appends ten records of `size` bytes to the stream, all in the log entry with index 2.
    fn fill(streams: &mut Streams, (id, name): (u64, &str), size: usize) {
        let (head, mut builder) = (StreamHead { name: name.to_owned(), ..StreamHead::default() }, GroupBuilder::new());
        builder.push(&head.encode(), &vec![0; size]).expect("small");
        let group = builder.finish(GroupHeaderSpec { fence: Some(STREAM_BIT | id), ..GroupHeaderSpec::default() });
        (0..10).for_each(|at| drop(streams.lead_append(Index(2), &group, LogOffset(at))));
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
        streams.pass(Index(3));
        kept_by(&streams, streams.named(name).into_iter(), 1000)
    }

    #[test]
    fn dead_letters_count_against_the_creator_of_their_source() {
        let (mut streams, app) = (Streams::default(), Owner::of("app"));
        let named = [("jobs", app), ("old/failed", app), ("own", Owner::default()), ("own/failed", Owner::default())];
        let create = |(name, owner): (&str, _)| NewStream { name: name.to_owned(), owner, ..NewStream::default() };
        run(&mut streams, 1, &named.map(create).map(StreamCommand::Create));
        (1..).zip(named).for_each(|(id, (name, _))| fill(&mut streams, (id, name), 1000));
        streams.pass(Index(2));
        let beside = |name| dead_letters_beside(&streams, streams.named(name).expect("created")) / 10_000;
        assert_eq!(["jobs", "own"].map(beside), [1, 0]);
    }

    #[test]
    fn a_fork_pays_for_the_records_that_only_it_keeps() {
        let headers = (RECORD_HEADER_BYTES + GROUP_HEADER_BYTES + "source".len()) as u64;
        let (drop, trim) = (StreamCommand::Drop(1), |id, before| StreamCommand::Trim {
            id,
            before: StreamOffset(before),
            last_ms: None,
        });
        assert_eq!(kept("fork", 1000, &[]), 0);
        assert_eq!(kept("fork", 1000, std::slice::from_ref(&drop)), 5 * (1000 + headers));
        assert_eq!(kept("fork", 1000, &[trim(1, 10)]), 5 * (1000 + headers));
        assert_eq!(kept("fork", 1000, &[drop, trim(2, 5)]), 0);
        assert_eq!(kept("source", 0, &[]), 10 * headers, "empty records take space too");
    }
}
