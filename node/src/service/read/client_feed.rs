//! One type for all kinds of subscription, from which the node's servers read records for clients.

use std::sync::Arc;

use graven_frame::Frame;
use graven_net::server::{Failure, Feed, FeedItem};
use graven_protocol::stream_sets::StreamSet;
use graven_replica::workers::streams::set::Loss;
use graven_wal::LogReader;

use super::drop_filter::DropFilter;
use super::feeds::Source;
use super::pieces::{PIECE_BYTES, Pieces};
use super::subscriptions::NodeFeed;
use super::wait::Wait;
use crate::context::NodeContext;
use crate::context::stream_uses::InUse;
use crate::context::tails::{Batch, Bookmark, Encode, SourceKey, Tail, Tails};
use crate::render::sets::Selection;
use crate::service::large_work::Pace;
use crate::service::streams::feed::StreamFeed;
use crate::service::streams::set_feed::SetFeed;

/// A client's subscription. It reads with its own cursor until it has caught up, and then shares
/// the tail of its source with the other readers there.
#[derive(Debug)]
pub struct ClientFeed {
    reader: Reader,
    wait: Wait,
    /// The rest of a large item of [`ClientFeed::next_piece`].
    pieces: Option<Pieces>,
    pace: Pace,
    log: LogReader,
    /// Keeps a stream or topic with a time to live from expiring.
    _in_use: Option<InUse>,
}

#[derive(Debug)]
struct Reader {
    own: OwnFeed,
    tails: Arc<Tails>,
    tail: Option<Tail>,
    /// The source has no record between this offset and the reader's position. The two differ in a
    /// set of streams, whose readers pass the log's other records at different times.
    quiet_since: u64,
    /// Set for a reader of the whole log.
    filter: Option<DropFilter>,
}

/// A reader's own cursor.
#[derive(Debug)]
pub enum OwnFeed {
    /// Reads the whole log.
    Log(Box<NodeFeed>),
    /// Reads one stream.
    Stream(Box<StreamFeed>),
    /// Reads a topic, or the streams with a prefix.
    Set(Box<SetFeed>),
}

/// Evaluates `$body` for whichever feed an [`OwnFeed`] holds.
macro_rules! with_feed {
    ($own:expr, $feed:ident => $body:expr) => {
        match $own {
            OwnFeed::Log($feed) => $body,
            OwnFeed::Stream($feed) => $body,
            OwnFeed::Set($feed) => $body,
        }
    };
}

/// A [`Source`] whose cursor can pass records that another reader has read.
pub(crate) trait Shareable: Source {
    fn key(&self) -> SourceKey;

    /// Whether only new records can come next: the read has no end, nothing is pending, and no
    /// trim is known to have overtaken the reader.
    fn is_following(&self) -> bool;

    /// The state of a cursor that is following; `None` if that state may keep a file open.
    fn bookmark(&self) -> Option<Bookmark>;

    fn pass(&mut self, batch: &Batch);
}

impl ClientFeed {
    pub(crate) fn new(context: &NodeContext, own: OwnFeed) -> ClientFeed {
        let source = with_feed!(&own, feed => feed.key());
        let filter = (source == SourceKey::Log).then(|| DropFilter::new(context.log.dropped.clone()));
        let in_use = match source {
            SourceKey::Stream { id, .. } | SourceKey::Set { set: StreamSet::Topic { id, .. }, .. } => {
                Some(context.streams.uses.begin(id))
            }
            SourceKey::Log | SourceKey::Set { .. } => None,
        };

        let reader = Reader { own, tails: Arc::clone(&context.tails), tail: None, quiet_since: 0, filter };
        let log = context.storage.reader.clone();
        ClientFeed { reader, wait: Wait::plain(), pieces: None, pace: Pace::new(PIECE_BYTES), log, _in_use: in_use }
    }

    /// Makes this a live read, which takes turns and ends if the node lags.
    #[must_use]
    pub fn with_wait(self, wait: Wait) -> ClientFeed {
        ClientFeed { wait, ..self }
    }

    /// The reader's own cursor.
    pub fn own(&mut self) -> &mut OwnFeed {
        &mut self.reader.own
    }

    /// The reader's own cursor, if it reads one stream.
    pub fn stream(&self) -> Option<&StreamFeed> {
        if let OwnFeed::Stream(feed) = &self.reader.own { Some(feed) } else { None }
    }

    /// Like [`Feed::next`], for a reader that converts each record. Large entries come in pieces,
    /// without the records before the offset `from`, and other tasks run between the items. Cancel
    /// safe.
    pub async fn next_piece(&mut self, from: u64) -> FeedItem {
        self.pace.maybe_yield().await;

        let item = loop {
            if let Some(pieces) = &mut self.pieces {
                break pieces.next().await.map_or_else(FeedItem::End, FeedItem::Frames);
            }
            match self.next(PIECE_BYTES).await {
                FeedItem::Frames(frames) if Pieces::are_needed(&frames, from) => self.cut(frames, from),
                item => break item,
            }
        };
        self.pieces.take_if(|pieces| pieces.is_empty());

        if let FeedItem::Frames(frames) = &item {
            self.pace.add(frames.iter().map(Frame::encoded_len).sum());
        }
        item
    }

    fn cut(&mut self, frames: Vec<Frame>, from: u64) {
        // The tail's shared text encodes whole frames, so a piece cannot use it.
        if let Some(tail) = &mut self.reader.tail {
            tail.release();
        }
        let log = self.log.clone();
        self.pieces = Some(Pieces::start(frames, from, move || log.stats().held_bytes > 0));
    }

    /// Whether a large entry is only partly delivered.
    pub fn has_pieces(&self) -> bool {
        self.pieces.is_some()
    }

    /// The last item's records from the offset `next` on, as text that all readers share. `encode`
    /// must depend on `selection` alone. `None` if the caller must encode the records itself.
    pub fn shared_text(&self, next: u64, selection: &Selection, encode: &Encode<'_>) -> Option<Vec<u8>> {
        self.reader.tail.as_ref()?.text(next, selection, encode)
    }
}

impl Feed for ClientFeed {
    async fn next(&mut self, max_bytes: usize) -> FeedItem {
        self.wait.next(&mut self.reader, max_bytes).await
    }

    fn is_gap(&self, from: u64) -> bool {
        match &self.reader.own {
            OwnFeed::Log(feed) => self.reader.filter.as_ref().is_some_and(DropFilter::is_at_gap) || feed.is_gap(from),
            OwnFeed::Stream(feed) => feed.is_at_gap,
            OwnFeed::Set(_) => false,
        }
    }

    fn trimmed_stream(&self) -> Option<&str> {
        self.reader.last_loss().map(|loss| loss.stream.as_str())
    }

    fn trimmed_stream_id(&self) -> Option<u64> {
        self.reader.last_loss().map(|loss| loss.id)
    }
}

impl Reader {
    /// The loss that a read of a set has last reported.
    fn last_loss(&self) -> Option<&Loss> {
        if let OwnFeed::Set(feed) = &self.own { feed.trimmed.as_ref() } else { None }
    }

    /// Reads the next item from the tail or with the reader's own cursor.
    async fn read_unfiltered(&mut self, max_bytes: usize) -> Result<Option<FeedItem>, Failure> {
        let tail = self.tail.as_mut();
        let item = with_feed!(&mut self.own, feed => read(&mut **feed, tail, self.quiet_since, max_bytes).await?);

        match &item {
            Some(FeedItem::Frames(frames)) => {
                self.quiet_since = frames.last().map_or(self.quiet_since, Frame::next_offset);
            }
            // A batch must not span a loss, which its other readers would not be told of.
            Some(FeedItem::Trimmed { .. }) => self.tail = None,
            None if self.tail.is_none() && with_feed!(&self.own, feed => feed.is_following()) => {
                self.tail = Some(self.tails.join(with_feed!(&self.own, feed => feed.key())));
                self.quiet_since = self.next_offset();
            }
            _ => {}
        }
        Ok(item)
    }
}

impl Source for Reader {
    async fn read(&mut self, max_bytes: usize) -> Result<Option<FeedItem>, Failure> {
        if let Some(filter) = &mut self.filter {
            // Hidden records never fill a socket, so nothing else would let other clients run.
            if filter.is_at_gap() && filter.is_empty() {
                tokio::task::yield_now().await;
            }
            if let Some(item) = filter.pop() {
                return Ok(Some(item));
            }
        }

        let from = self.next_offset();
        let item = self.read_unfiltered(max_bytes).await?;
        if let Some(filter) = &mut self.filter
            && let Some(FeedItem::Frames(frames)) = &item
            && filter.absorb(frames, from)?
        {
            // The tail's text has the hidden records too.
            if let Some(tail) = &mut self.tail {
                tail.release();
            }
            return Ok(filter.pop());
        }
        Ok(item)
    }

    async fn changed(&mut self) -> Result<(), Failure> {
        with_feed!(&mut self.own, feed => feed.changed().await)
    }

    fn next_offset(&self) -> u64 {
        with_feed!(&self.own, feed => feed.next_offset())
    }

    fn is_shared(&self) -> bool {
        self.tail.as_ref().is_none_or(Tail::is_shared)
    }
}

/// Takes the next records from `tail`, or else reads them from `feed` and offers them to `tail`.
async fn read(
    feed: &mut impl Shareable,
    mut tail: Option<&mut Tail>,
    quiet_since: u64,
    max_bytes: usize,
) -> Result<Option<FeedItem>, Failure> {
    if let Some(tail) = &mut tail {
        tail.release();
    }
    let mut tail = tail.filter(|tail| tail.is_shared() && feed.is_following());
    if let Some((frames, last)) = tail.as_mut().and_then(|tail| tail.take(feed.next_offset(), max_bytes)) {
        feed.pass(&last);
        return Ok(Some(FeedItem::Frames(frames)));
    }

    let item = feed.read(max_bytes).await?;
    if let Some(tail) = tail
        && let Some(FeedItem::Frames(frames)) = &item
        && feed.is_following()
        && let Some(bookmark) = feed.bookmark()
    {
        tail.offer(quiet_since, feed.next_offset(), frames, bookmark);
    }
    Ok(item)
}
