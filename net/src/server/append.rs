//! One append stream: receives append groups (batches of records), and sends their answers.
//!
//! Before the bytes of a group are read, its length is checked and charged to the limits of the
//! connection, the client and the node. The bytes stay in the chunks in which they arrive, unless
//! the group has many small records.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use graven_frame::{FrameError, Group, GroupBuilder, GroupHeaderSpec};
use graven_protocol::Action;
use graven_protocol::append::{GROUP_PREFIX_BYTES, decode_prefix};
use graven_protocol::group_header::UNREACHABLE_OFFSET;
use graven_protocol::record_meta::limited_bytes;
use graven_protocol::streams::{StreamHeadRef, is_of_stream};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout};

use super::answers::Answers;
use super::client_limits::ClientLimits;
use super::context::{ServerContext, check_role};
use super::flow_control::ReceiveWindow;
use super::violation::Violation;
use super::{AppendReply, Busy, Caller, ErrorCode, Failure, Rejection, Service};
use crate::byte_budget::ByteBudget;
use crate::framing::append_io::{StreamReader, StreamWriter};
use crate::framing::chunk_queue::{ChunkQueue, body_for, peek};
use crate::task;

/// The largest append that is validated on the stream's thread, which takes about a millisecond.
/// The budget of bytes limits how many larger ones take a thread.
const INLINE_BYTES_MAX: usize = 2 << 20;
const INLINE_RECORDS_MAX: usize = 1 << 16;

/// State shared by the append streams of one connection.
pub(super) struct AppendContext {
    pub(super) limits: Arc<ClientLimits>,
    pub(super) caller: Caller,
    pub(super) window: ReceiveWindow,
    /// Limits the bytes of the connection's unanswered appends.
    pub(super) connection: Arc<ByteBudget>,
    /// Limits the bytes of the client's unanswered appends, over all its connections.
    pub(super) client: Arc<ByteBudget>,
    pub(super) number: u64,
    /// Limits the bytes of the unanswered appends of all clients.
    pub(super) server: Arc<ByteBudget>,
    /// Limits the number of open append streams on the connection.
    pub(super) streams: Semaphore,
    pub(super) max_record_bytes: usize,
    /// Whether answers identify an append by its position in the stream, instead of by session and
    /// sequence number: see [`StreamKind::NumberedAppend`].
    ///
    /// [`StreamKind::NumberedAppend`]: graven_protocol::StreamKind::NumberedAppend
    pub(super) is_numbered: bool,
    /// Whether a follower relays this stream for a client. The node may end such a stream early,
    /// because the client then resends its appends.
    pub(super) is_relayed: bool,
    /// Becomes true when the node shuts down. No more appends are read then, but those already
    /// received are answered.
    pub(super) draining: watch::Receiver<bool>,
}

impl AppendContext {
    /// Creates the limits for the appends of one client connection, or of one stream that another
    /// node forwards.
    pub(super) fn new<S>(context: &ServerContext<S>, caller: &Caller, window: ReceiveWindow) -> AppendContext {
        let (number, client) = context.client_limits.appends(&caller.name);
        AppendContext {
            limits: context.client_limits.clone(),
            caller: caller.clone(),
            window,
            connection: ByteBudget::new(context.connection_bytes),
            client,
            number,
            server: context.appends.clone(),
            streams: Semaphore::new(STREAMS_MAX),
            max_record_bytes: context.max_record_bytes,
            is_numbered: false,
            is_relayed: false,
            draining: context.draining.clone(),
        }
    }

    /// Checks that the caller may append this batch of records. `oversized` is the result of
    /// [`too_large`].
    fn check(&self, group: &Group, oversized: Option<usize>) -> Result<(), Failure> {
        self.caller.check_append(group)?;
        // Check that the caller owns the append's session. A `NumberedAppend` stream needs no such
        // check: the forwarding node sets the session there, so the client cannot name another's.
        if !self.is_numbered {
            self.caller.check_session(group.header().session.unwrap_or(0))?;
        }

        let limit = self.max_record_bytes;
        let Some(size) = oversized else { return Ok(()) };
        let message = format!("a record has {size} bytes, the limit is {limit} (max_record_bytes)");
        Err(Failure::refused(ErrorCode::TooLarge, message).with("limit", limit as u64))
    }

    /// Counts `refused` appends against the client's rate limit for refused appends. Sleeps if the
    /// client has exceeded that limit.
    async fn delay_after_refusals(&self, refused: u32) {
        let wait = self.limits.delay_after_refusals(&self.caller.name, refused);
        // Skips a zero wait, because tokio's sleep would still take a millisecond.
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
    }
}

/// Serves an append stream, if the caller's role allows it.
///
/// # Errors
/// As [`serve`].
pub(super) async fn serve_checked<S: Service>(
    context: &ServerContext<S>,
    caller: &Caller,
    appends: &AppendContext,
    send: impl StreamWriter,
    recv: impl StreamReader,
) -> Result<(), Violation> {
    match check_role(caller, Action::Append) {
        Ok(()) => serve(&context.service, appends, send, recv).await,
        Err(failure) => {
            refuse(Rejection::Failed(failure), send).await;
            Ok(())
        }
    }
}

/// Reads appends from a stream, passes them to the service, and writes the answers, until the
/// stream ends.
///
/// # Errors
/// The client's bytes are malformed, or an append stays incomplete for too long. The caller then
/// closes the connection.
async fn serve<S: Service>(
    service: &S,
    context: &AppendContext,
    mut send: impl StreamWriter,
    recv: impl StreamReader,
) -> Result<(), Violation> {
    let Ok(_slot) = context.streams.try_acquire() else {
        return Err(Violation::TooManyStreams { limit: STREAMS_MAX });
    };

    let stopped = send.stopped();
    let answers = Arc::new(Answers::default());
    let _closed = CloseOnDrop(&answers);
    let mut draining = context.draining.clone();

    let reader = async {
        let ended = tokio::select! {
            ended = read_groups(service, context, &answers, recv) => ended,
            _ = draining.wait_for(|draining| *draining) => Ok(()),
        };
        answers.finish();
        ended
    };
    let writer = write_answers(&answers, &mut send);
    tokio::pin!(reader, writer);

    let (ended, reads_answers) = tokio::select! {
        ended = &mut reader => (ended, true),
        // `writer` and `stopped` each end when the client stops reading answers.
        () = &mut writer => (Ok(()), false),
        _ = stopped => (Ok(()), false),
    };
    if ended.is_ok() && reads_answers {
        writer.await;
    }

    context.limits.add_refusals(&context.caller.name, answers.take_refused());
    ended
}

/// Sends one rejection for the whole append stream and finishes it, without reading any append.
async fn refuse(rejection: Rejection, mut send: impl StreamWriter) {
    let answers = Answers::default();
    answers.push_for_stream(rejection);
    answers.finish();
    write_answers(&answers, &mut send).await;
}

async fn write_answers(answers: &Answers, send: &mut impl StreamWriter) {
    while let Some(bytes) = answers.next().await {
        if !send.write(&mut [bytes.freeze()]).await {
            return;
        }
    }
    send.finish().await;
}

async fn read_groups<S: Service>(
    service: &S,
    context: &AppendContext,
    answers: &Arc<Answers>,
    mut recv: impl StreamReader,
) -> Result<(), Violation> {
    let mut chunks = ChunkQueue::default();
    // If the client is throttled for refused appends on its earlier streams, waits before reading
    // this stream. Otherwise a client could evade that rate limit by opening new streams.
    context.delay_after_refusals(0).await;

    let mut position = 0;
    loop {
        let prefix = loop {
            if let Some(prefix) = chunks.take_array::<GROUP_PREFIX_BYTES>() {
                break prefix;
            }
            if fill(&mut chunks, &mut recv, &context.window).await == 0 {
                return Ok(());
            }
        };
        let (len, crc) = decode_prefix(prefix).ok_or(Violation::GroupLength)?;

        let refused = context.window.wait(answers.room()).await;
        if refused > 0 {
            context.delay_after_refusals(refused).await;
        }
        let charges = async {
            let bytes = len + GROUP_OVERHEAD_BYTES;
            let own = async { [context.connection.charge(bytes).await, context.client.charge(bytes).await] };
            let [connection, client] =
                if context.is_relayed { timeout(RELAYED_WAIT_MAX, own).await.ok()? } else { own.await };
            Some([connection, client, context.server.charge(bytes).await])
        };
        let Some(charges) = context.window.wait(charges).await else { return Ok(()) };

        let Some(parts) = read_group(&mut chunks, &mut recv, &context.window, len).await? else { return Ok(()) };
        let limit = context.max_record_bytes;
        let count = peek_count(&parts);
        let validate = move || parse(parts, crc).map(|group| (too_large(&group, limit), group));
        let Some(validated) = beside_if_large(len, count, validate).await else { return Ok(()) };
        let (oversized, group) = validated?;

        position += 1;
        let (session, sequence) = match (group.header().session, group.header().sequence) {
            _ if context.is_numbered => (0, position),
            (Some(session), Some(sequence)) => (session, sequence),
            _ => return Err(Violation::MissingSession),
        };
        let reply = answers.reply(context.number, session, sequence, charges);

        match context.check(&group, oversized) {
            Ok(()) => submit(service, context, group, reply).await,
            Err(failure) => reply.done(Err(Rejection::Failed(failure))),
        }
    }
}

/// Runs `work` on an append of `len` bytes and `count` records, for a large one on another thread.
/// `None` if the runtime is stopping.
async fn beside_if_large<T: Send + 'static>(
    len: usize,
    count: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    if len <= INLINE_BYTES_MAX && count <= INLINE_RECORDS_MAX {
        return Some(work());
    }
    task::spawn_blocking(work).await.ok()
}

/// Hands a valid append to the service. Waits while the service's queue is full.
async fn submit<S: Service>(service: &S, context: &AppendContext, mut group: Group, mut reply: AppendReply) {
    match context.window.wait(service.admit(&context.caller, &group)).await {
        Ok(()) => {}
        // The append may be the retry of one that a leader with other rules has stored. Only the
        // service can tell, so it gets a placeholder.
        Err(Rejection::Failed(failure)) => {
            let count = group.header().count as usize;
            let replace = beside_if_large(group.body().len(), count, move || unstorable(&group));
            let Some(placeholder) = replace.await else { return };
            group = placeholder;
            reply = reply.refuse_with(failure);
        }
        Err(rejection) => return reply.done(Err(rejection)),
    }

    while let Err(Busy(returned)) = service.append(group, reply) {
        (group, reply) = *returned;
        context.window.wait(service.ready()).await;
    }
}

/// Builds a placeholder append that tests whether `group` is already stored. The placeholder has
/// the session, sequence number and record count of `group`, so the leader acknowledges it as a
/// duplicate if `group` is stored. Otherwise the leader answers `conflict` and stores nothing,
/// because the placeholder's expected offset is unreachable.
#[must_use]
pub fn unstorable(group: &Group) -> Group {
    let mut builder = GroupBuilder::new();
    for _ in 0..group.header().count.max(1) {
        // Cannot fail: empty records take no more room than those of `group`.
        let _ = builder.push(&[], &[]);
    }

    let spec = GroupHeaderSpec {
        session: group.header().session,
        sequence: group.header().sequence,
        expected_offset: Some(UNREACHABLE_OFFSET),
        fence: None,
    };
    builder.finish(spec)
}

/// Reads the `len` bytes of one append; `None` if the stream ends first.
///
/// Sending too slowly is a protocol violation, because an incomplete append holds memory budget.
/// Sending tiny pieces is also a violation, because a tiny packet costs the node as much as a full
/// one.
async fn read_group(
    chunks: &mut ChunkQueue,
    recv: &mut impl StreamReader,
    window: &ReceiveWindow,
    len: usize,
) -> Result<Option<Vec<Bytes>>, Violation> {
    let deadline = Instant::now() + GROUP_STALL + Duration::from_secs((len / GROUP_BYTES_PER_SECOND) as u64);
    let mut pieces = 0;
    loop {
        if pieces > PIECES_FREE + chunks.len() / PIECE_BYTES {
            return Err(Violation::FragmentedGroup { len });
        }
        if let Some(parts) = chunks.take(len) {
            return Ok(Some(parts));
        }

        let until = deadline.min(Instant::now() + GROUP_STALL);
        match tokio::time::timeout_at(until, fill(chunks, recv, window)).await {
            Ok(0) => return Ok(None),
            Ok(count) => pieces += count,
            Err(_) => return Err(Violation::StalledGroup { len }),
        }
    }
}

/// Decodes an append and verifies its checksum. The error is a message for the user.
pub(crate) fn parse(parts: Vec<Bytes>, crc: u32) -> Result<Group, FrameError> {
    let count = peek_count(&parts);
    Group::parse_checked(body_for(parts, count), crc)
}

/// The number of records that an append claims in its header. It is not verified yet.
fn peek_count(parts: &[Bytes]) -> usize {
    peek::<8>(parts).map_or(0, |head| u32::from_le_bytes([head[4], head[5], head[6], head[7]])) as usize
}

/// The size of the first record that exceeds `limit`; `None` if all records fit.
pub(crate) fn too_large(group: &Group, limit: usize) -> Option<usize> {
    if group.body().len() <= limit {
        return None;
    }

    // An append to a named stream has a header in its first record's metadata. That header does not
    // count towards the size limit.
    let first =
        group.records().next().filter(|_| group.has_large_meta() && group.header().fence.is_some_and(is_of_stream));
    let mut head_bytes = first.and_then(|first| Some(StreamHeadRef::decode(&first.meta())?.len)).unwrap_or(0);
    for record in group.records() {
        let size = limited_bytes(record.meta_len() - head_bytes, record.payload_len());
        if size > limit {
            return Some(size);
        }
        head_bytes = 0;
    }
    None
}

/// Reads more bytes from the stream into `chunks`. Returns the number of chunks read; 0 if the
/// stream has ended or was lost.
async fn fill(chunks: &mut ChunkQueue, recv: &mut impl StreamReader, window: &ReceiveWindow) -> usize {
    let mut parts = [const { Bytes::new() }; CHUNKS_PER_READ];
    let count = recv.read(&mut parts).await;
    // Reports the bytes to flow control after each read, so that the receive window can grow in the
    // middle of an append. One append may be hundreds of times larger than the window.
    window.read(parts[..count].iter().map(Bytes::len).sum());
    parts.into_iter().take(count).for_each(|part| chunks.push(part));
    count
}

struct CloseOnDrop<'a>(&'a Answers);

impl Drop for CloseOnDrop<'_> {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// How long a relayed append stream may wait for its client's memory budget before it is ended.
///
/// All streams from one follower share a receive window, and a waiting stream fills that window
/// with unread bytes. This can block the follower's other streams, even those that must make
/// progress to free the budget.
const RELAYED_WAIT_MAX: Duration = Duration::from_millis(500);
/// Minimum rate at which a client must send the bytes of an append: 512 kbit/s.
const GROUP_BYTES_PER_SECOND: usize = 64 << 10;
/// Maximum number of append streams on a connection. Each stream may buffer a flow-control window
/// of unread bytes. A correct client needs one stream, or two while it switches to a new stream.
const STREAMS_MAX: usize = 8;
/// Bytes that each append counts against the memory limits in addition to its own size. They cover
/// the append's queue entries and its answer.
pub(super) const GROUP_OVERHEAD_BYTES: usize = 256;
/// Maximum number of chunks per read from a QUIC stream. On most systems, one read of the socket
/// returns at most this many packets.
const CHUNKS_PER_READ: usize = 32;
/// Base limit on the number of chunks in which one append may arrive. The limit grows by one for
/// every [`PIECE_BYTES`] received. Correct clients stay below the limit, because they fill their
/// packets.
const PIECES_FREE: usize = 32;
const PIECE_BYTES: usize = 64;
/// A client that pauses this long in the middle of an append is considered dead or hostile. Correct
/// clients write a whole append at once.
const GROUP_STALL: Duration = Duration::from_secs(10);
