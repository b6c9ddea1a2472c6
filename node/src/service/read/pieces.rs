//! Cuts large log entries into pieces, for readers that convert each record.
//!
//! An entry may have two million records. Converting them in one step would hold the thread for a
//! second, and the text would take far more memory than the entry. A task owns the entry, and
//! copies the next piece whenever the reader asks for one.

use std::time::Duration;

use graven_frame::{Frame, GroupBuilder, GroupHeaderSpec, RECORD_HEADER_BYTES, RecordRef};
use graven_net::server::{ErrorCode, Failure};
use graven_net::task;
use graven_protocol::streams::{StreamHeadRef, is_of_stream};
use tokio::sync::{mpsc, oneshot};
use tokio::task::yield_now;
use tokio::time::{Instant, timeout};

use super::drop_filter::{damaged, frame_like, with_head};

/// Target size of a piece. A piece ends with the record that reaches this size.
pub(super) const PIECE_BYTES: usize = 64 << 10;
/// Frames within both of these limits stay whole, so that live readers can share their text.
const WHOLE_RECORDS_MAX: u64 = (PIECE_BYTES / RECORD_HEADER_BYTES) as u64;
const WHOLE_BYTES_MAX: usize = 1 << 20;
/// The number of records that are skipped in about half a millisecond.
const SKIPPED_AT_ONCE: u64 = 1 << 16;
/// How long a reader that asks for no piece may keep the entry in memory.
const STALL_MAX: Duration = Duration::from_secs(30);
/// How long a slow reader of one entry may keep a deleted segment on the disk.
const HOLD_MAX: Duration = Duration::from_secs(60);

type Piece = Result<Vec<Frame>, Failure>;

/// The unread pieces of some frames.
#[derive(Debug)]
pub(super) struct Pieces {
    requests: mpsc::Sender<oneshot::Sender<Piece>>,
    requested: Option<oneshot::Receiver<Piece>>,
    /// The offset after the last piece that the reader has got.
    next: u64,
    end: u64,
}

impl Pieces {
    /// Whether `frames` are too large for one step of a reader at the offset `from`.
    pub(super) fn are_needed(frames: &[Frame], from: u64) -> bool {
        let records: u64 = frames.iter().map(|frame| u64::from(frame.header().count)).sum();
        let bytes: usize = frames.iter().map(Frame::encoded_len).sum();
        let is_large = records > WHOLE_RECORDS_MAX || (records > 1 && bytes > WHOLE_BYTES_MAX);
        is_large && from < end_of(frames)
    }

    /// Begins to cut the records of `frames` from the offset `from` on. `holds_deleted` tells
    /// whether a deleted file is still in use.
    pub(super) fn start(frames: Vec<Frame>, from: u64, holds_deleted: impl Fn() -> bool + Send + 'static) -> Pieces {
        let end = end_of(&frames);
        let (requests, received) = mpsc::channel(1);
        let cutter = Cutter { requests: received, began: Instant::now(), holds_deleted: Box::new(holds_deleted) };
        task::spawn(cutter.run(frames, from));
        Pieces { requests, requested: None, next: from, end }
    }

    /// The next piece. Cancel safe.
    pub(super) async fn next(&mut self) -> Piece {
        let requested = self.requested.get_or_insert_with(|| {
            let (reply, requested) = oneshot::channel();
            // If the task has ended, the dropped `reply` reports that.
            let _ = self.requests.try_send(reply);
            requested
        });
        let piece = requested.await;
        self.requested = None;

        let stalled = |_| Failure::refused(ErrorCode::Unavailable, "the reader is too slow for a large append");
        let frames = piece.map_err(stalled)??;
        self.next = frames.last().map_or(self.end, Frame::next_offset);
        Ok(frames)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.next >= self.end
    }
}

/// The offset after the last record of `frames`.
fn end_of(frames: &[Frame]) -> u64 {
    frames.iter().rfind(|frame| frame.header().count > 0).map_or(0, Frame::next_offset)
}

struct Cutter {
    requests: mpsc::Receiver<oneshot::Sender<Piece>>,
    began: Instant,
    holds_deleted: Box<dyn Fn() -> bool + Send>,
}

impl Cutter {
    /// Answers the reader's requests, until the frames end or the reader is gone.
    async fn run(mut self, frames: Vec<Frame>, from: u64) -> Option<()> {
        let mut reply = self.next_request().await?;
        let mut piece = PieceBuilder::default();

        for frame in &frames {
            let mut records = frame.records();
            let mut append = None;
            while let Some(record) = records.next() {
                let (offset, record) = match record {
                    Ok(record) => record,
                    Err(cause) => return reply.send(Err(damaged(cause))).ok(),
                };
                if let (fence, true) = records.fence() {
                    piece.end_part(frame);
                    append = Some(Append { fence, offset, first: record });
                }

                if offset < from {
                    if offset.is_multiple_of(SKIPPED_AT_ONCE) {
                        yield_now().await;
                    }
                    continue;
                }
                if let Err(failure) = piece.push(append.as_ref()?, offset, record) {
                    return reply.send(Err(failure)).ok();
                }

                if piece.bytes >= PIECE_BYTES {
                    piece.end_part(frame);
                    reply.send(Ok(std::mem::take(&mut piece).frames)).ok()?;
                    reply = self.next_request().await?;
                }
            }
            piece.end_part(frame);
        }
        reply.send(Ok(piece.frames)).ok()
    }

    /// `None` if the reader is gone, has stalled, or is slow while it may keep a deleted segment.
    async fn next_request(&mut self) -> Option<oneshot::Sender<Piece>> {
        if self.began.elapsed() >= HOLD_MAX && (self.holds_deleted)() {
            return None;
        }
        timeout(STALL_MAX, self.requests.recv()).await.ok().flatten()
    }
}

/// The beginning of the append that is being cut.
struct Append<'a> {
    fence: Option<u64>,
    offset: u64,
    first: RecordRef<'a>,
}

/// Builds a piece, with one frame for each *part*: consecutive records of one append.
#[derive(Default)]
struct PieceBuilder {
    frames: Vec<Frame>,
    bytes: usize,
    part: GroupBuilder,
    part_offset: u64,
    part_fence: Option<u64>,
}

impl PieceBuilder {
    fn push(&mut self, append: &Append<'_>, offset: u64, record: RecordRef<'_>) -> Result<(), Failure> {
        let mut meta = record.borrowed_meta();
        if self.part.count() == 0 {
            self.part_offset = offset;
            self.part_fence = append.fence;
            if offset > append.offset
                && append.fence.is_some_and(is_of_stream)
                && let Some(head) = StreamHeadRef::decode(&append.first.borrowed_meta())
            {
                meta = with_head(head, offset - append.offset, &meta).into();
            }
        }

        self.bytes += RECORD_HEADER_BYTES + meta.len() + record.payload_len();
        self.part.push(&meta, &record.borrowed_payload()).map_err(damaged)
    }

    fn end_part(&mut self, entry: &Frame) {
        if self.part.count() > 0 {
            let group = self.part.finish(GroupHeaderSpec { fence: self.part_fence, ..GroupHeaderSpec::default() });
            self.frames.push(frame_like(entry, self.part_offset, group.header().count, group.body().clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use graven_frame::{Body, Chain, HeaderSpec, Kind};
    use graven_net::client::Records;
    use graven_protocol::streams::{STREAM_BIT, StreamHead};

    use super::*;

    /// An entry at `base_offset` with a plain append and an append to a stream, of `count` records
    /// each.
    fn entry(base_offset: u64, count: u32) -> Frame {
        let head = StreamHead { name: "orders".to_owned(), number: 7, ..StreamHead::default() }.encode();
        let mut chunks = Vec::new();
        for (mut meta, fence) in [(Vec::new(), None), (head, Some(STREAM_BIT | 1))] {
            let mut builder = GroupBuilder::new();
            for number in 0..count {
                meta.push(b'm');
                builder.push(&std::mem::take(&mut meta), &number.to_le_bytes()).expect("fits");
            }
            chunks.push(builder.finish(GroupHeaderSpec { fence, ..GroupHeaderSpec::default() }).body().concat());
        }

        let body = Body::from_chunks(chunks);
        let crc = body.crc();
        let spec =
            HeaderSpec { kind: Kind::Records, term: 1, index: 1, base_offset, count: 2 * count, timestamp_ms: 9 };
        Frame::seal(spec, Chain::START, body, crc)
    }

    /// Everything that a reader sees of each record from the offset `from` on.
    fn seen(frames: &[Frame], from: u64) -> Vec<String> {
        let mut seen = Vec::new();
        for entry in frames.iter().filter_map(|frame| Records::of_frame(frame.clone(), from).expect("valid")) {
            let mut records = entry.iter();
            while let Some(record) = records.next() {
                seen.push(format!("{record:?} {:?} {:?}", records.stream(), records.stream_offset()));
            }
        }
        seen
    }

    #[tokio::test]
    async fn pieces_are_small_and_have_the_records_of_their_frames() {
        let frames = [entry(10, 2), entry(100, 6000)];
        for from in [0, 11, 14, 100, 6099, 6100, 6101, 12_099] {
            assert!(Pieces::are_needed(&frames, from));
            let mut pieces = Pieces::start(frames.to_vec(), from, || false);
            let mut cut = Vec::new();
            while !pieces.is_empty() {
                let piece = pieces.next().await.expect("a piece");
                assert!(piece.iter().map(Frame::encoded_len).sum::<usize>() < PIECE_BYTES + 1024);
                cut.extend(piece);
            }
            assert!(seen(&cut, 0) == seen(&frames, from), "from {from}");
        }
    }

    #[cfg(feature = "all-tests")]
    #[tokio::test(start_paused = true)]
    async fn a_reader_fails_if_it_stalls_or_is_slow_while_deleted_files_are_in_use() {
        let slow = STALL_MAX - Duration::from_secs(1);
        for (pause, holds_deleted, fails) in [(2 * STALL_MAX, false, true), (slow, true, true), (slow, false, false)] {
            let mut pieces = Pieces::start(vec![entry(0, 30_000)], 0, move || holds_deleted);
            while !pieces.is_empty() && pieces.next().await.is_ok() {
                tokio::time::sleep(pause).await;
            }
            assert_eq!(!pieces.is_empty(), fails, "{pause:?} {holds_deleted}");
        }
    }
}
