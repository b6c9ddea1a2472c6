//! One append stream: receives groups, and sends their answers.
//!
//! Before the bytes of a group are read, its length is checked and charged to the limits of the
//! connection, the client and the node. The bytes stay in the chunks in which they arrive, unless
//! the group has many small records.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use graven_frame::{Group, GroupBuilder, GroupHeaderSpec};
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use super::answers::Answers;
use super::client_limits::ClientLimits;
use super::context::{ServerContext, Violation, check_role};
use super::flow_control::ReceiveWindow;
use super::{AppendReply, Busy, Caller, ErrorCode, Failure, Rejection, Service};
use crate::append_io::{StreamReader, StreamWriter};
use crate::byte_budget::ByteBudget;
use crate::chunk_queue::{ChunkQueue, body_for, peek};
use crate::protocol::Action;
use crate::protocol::append::{GROUP_PREFIX_BYTES, decode_prefix};
use crate::protocol::streams::is_of_stream;

/// State shared by the append streams of one connection.
pub(super) struct AppendContext {
    pub(super) limits: Arc<ClientLimits>,
    pub(super) caller: Caller,
    pub(super) window: ReceiveWindow,
    /// Limits the unanswered groups of the connection.
    pub(super) connection: Arc<ByteBudget>,
    /// Limits the unanswered groups of the client, on all its connections.
    pub(super) client: Arc<ByteBudget>,
    pub(super) number: u64,
    /// Limits the unanswered groups of all clients.
    pub(super) server: Arc<ByteBudget>,
    /// Limits the number of append streams.
    pub(super) streams: Semaphore,
    pub(super) max_record_bytes: usize,
    /// Whether answers contain their group's position in the stream: see
    /// [`StreamKind::NumberedAppend`].
    ///
    /// [`StreamKind::NumberedAppend`]: crate::protocol::StreamKind::NumberedAppend
    pub(super) is_numbered: bool,
    /// Becomes true when the node shuts down: no more groups are read, but the received ones are
    /// answered.
    pub(super) draining: watch::Receiver<bool>,
}

impl AppendContext {
    /// The context of a client's connection, or of a stream that another node forwards.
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
            draining: context.draining.clone(),
        }
    }

    /// Checks the caller's right to append a group, and the size of its records.
    fn check(&self, group: &Group) -> Result<(), Failure> {
        self.caller.check_append(group)?;
        // On a numbered stream, another node has derived the session field from the caller's name.
        if !self.is_numbered {
            self.caller.check_session(group.header().session.unwrap_or(0))?;
        }
        let limit = self.max_record_bytes;
        let Some(size) = too_large(group, limit) else { return Ok(()) };
        let message = format!("a record has {size} bytes, the limit is {limit} (max_record_bytes)");
        Err(Failure::refused(ErrorCode::TooLarge, message).with("limit", limit as u64))
    }

    /// Counts refused groups, and waits while the client exceeds the rate of refusals.
    async fn delay_after_refusals(&self, refused: u32) {
        let wait = self.limits.delay_after_refusals(&self.caller.name, refused);
        // Sleeping takes at least a millisecond, even for zero.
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

/// Serves an append stream to its end.
///
/// # Errors
/// The client's bytes are not append groups, or a group is incomplete for too long. The connection
/// is closed then.
async fn serve<S: Service>(
    service: &S,
    context: &AppendContext,
    mut send: impl StreamWriter,
    recv: impl StreamReader,
) -> Result<(), Violation> {
    let Ok(_slot) = context.streams.try_acquire() else {
        return Err(format!("more than {STREAMS_MAX} append streams on one connection").into());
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
        // Both of these end when the client reads no more answers.
        () = &mut writer => (Ok(()), false),
        _ = stopped => (Ok(()), false),
    };
    if ended.is_ok() && reads_answers {
        writer.await;
    }
    context.limits.add_refusals(&context.caller.name, answers.take_refused());
    ended
}

/// Refuses a whole append stream.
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
    // Refusals on earlier streams count, too. Otherwise a client could evade the limit with new
    // streams.
    context.delay_after_refusals(0).await;
    let mut place = 0;
    loop {
        let prefix = loop {
            if let Some(prefix) = chunks.take_array::<GROUP_PREFIX_BYTES>() {
                break prefix;
            }
            if fill(&mut chunks, &mut recv, &context.window).await == 0 {
                return Ok(());
            }
        };
        let (len, crc) = decode_prefix(prefix)
            .ok_or_else(|| Violation::deliberate("the length of an append group is impossible"))?;
        let refused = context.window.wait(answers.room()).await;
        if refused > 0 {
            context.delay_after_refusals(refused).await;
        }
        let charges = async {
            let connection = context.connection.charge(len + GROUP_OVERHEAD_BYTES).await;
            let client = context.client.charge(len + GROUP_OVERHEAD_BYTES).await;
            [connection, client, context.server.charge(len + GROUP_OVERHEAD_BYTES).await]
        };
        let charges = context.window.wait(charges).await;
        let Some(parts) = read_group(&mut chunks, &mut recv, &context.window, len).await? else { return Ok(()) };
        let group = parse(parts, crc).map_err(Violation::deliberate)?;
        place += 1;
        let id = match (group.header().session, group.header().sequence) {
            _ if context.is_numbered => (0, place),
            (Some(session), Some(sequence)) => (session, sequence),
            _ => return Err("an append group has no session".to_owned().into()),
        };
        let reply = answers.reply(context.number, id, charges);
        if let Err(failure) = context.check(&group) {
            reply.done(Err(Rejection::Failed(failure)));
            continue;
        }
        let mut offer = (group, reply);
        if offer.0.header().fence.is_some_and(is_of_stream) {
            let checked = async {
                check_quota(service, &context.caller).await.map_err(Rejection::Failed)?;
                service.check(&offer.0).await
            };
            match context.window.wait(checked).await {
                Ok(()) => {}
                Err(Rejection::Failed(failure)) => offer = never_stored(&offer.0, offer.1, failure),
                Err(rejection) => {
                    offer.1.done(Err(rejection));
                    continue;
                }
            }
        }
        while let Err(Busy(back)) = service.append(offer.0, offer.1) {
            offer = *back;
            context.window.wait(service.ready()).await;
        }
    }
}

/// Only restricted callers have a quota of the disk.
pub(super) async fn check_quota<S: Service>(service: &S, caller: &Caller) -> Result<(), Failure> {
    if caller.scope.is_some() { service.check_quota(caller).await } else { Ok(()) }
}

/// Replaces a group that must not be stored by one whose condition can never hold.
///
/// The service looks for an earlier copy before it checks the condition. A group that an earlier
/// version has stored is therefore acknowledged when the client retries it, and any other one is
/// answered with `failure`.
pub(super) fn never_stored(group: &Group, reply: AppendReply, failure: Failure) -> (Group, AppendReply) {
    let mut builder = GroupBuilder::new();
    // Cannot fail: an empty record always fits.
    let _ = builder.push(&[], &[]);
    let (session, sequence) = (group.header().session, group.header().sequence);
    let spec = GroupHeaderSpec { session, sequence, expected_offset: Some(UNREACHABLE_OFFSET), fence: None };
    (builder.finish(spec), reply.refuse_with(failure))
}

/// The largest offset that a group can expect. No log reaches it.
const UNREACHABLE_OFFSET: u64 = u64::MAX - 1;

/// Reads the `len` bytes of a group; `None` if the stream ends before.
///
/// The client must keep sending, and finish before a deadline, because an incomplete group holds
/// its charges. It must not send tiny pieces, because each packet costs as much as a full one.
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
            return Err(Violation::deliberate(format!(
                "an append group of {len} bytes arrives in pieces of a few bytes"
            )));
        }
        if let Some(parts) = chunks.take(len) {
            return Ok(Some(parts));
        }
        let until = deadline.min(Instant::now() + GROUP_STALL);
        match tokio::time::timeout_at(until, fill(chunks, recv, window)).await {
            Ok(0) => return Ok(None),
            Ok(count) => pieces += count,
            Err(_) => return Err(format!("an append group of {len} bytes stopped half-way").into()),
        }
    }
}

/// Decodes and verifies a group. The error is a message for the user.
pub(crate) fn parse(parts: Vec<Bytes>, crc: u32) -> Result<Group, String> {
    // The number of records follows the length. Here it only decides whether to join the chunks;
    // `Group` verifies it.
    let count = peek::<8>(&parts).map_or(0, |head| u32::from_le_bytes([head[4], head[5], head[6], head[7]]));
    Group::parse_checked(body_for(parts, count as usize), crc).map_err(|cause| cause.to_string())
}

/// The size of the first record that exceeds the limit.
pub(crate) fn too_large(group: &Group, limit: usize) -> Option<usize> {
    if group.body().len() <= limit {
        return None;
    }
    group.records().map(|record| record.payload_len()).find(|size| *size > limit)
}

/// Waits for more bytes. Returns the number of chunks; 0 if the stream has ended or was lost.
async fn fill(chunks: &mut ChunkQueue, recv: &mut impl StreamReader, window: &ReceiveWindow) -> usize {
    let mut parts = [const { Bytes::new() }; CHUNKS_PER_READ];
    let count = recv.read(&mut parts).await;
    // Counted at once and not per group, because a group may be hundreds of windows long.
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

/// Minimum rate at which a client must send a group: 512 kbit/s.
const GROUP_BYTES_PER_SECOND: usize = 64 << 10;
/// Maximum number of append streams on a connection. A client needs one, and a second one while it
/// switches between them. Each may hold a window of unread bytes.
const STREAMS_MAX: usize = 8;
/// Memory that a group takes besides its bytes: its place in queues, and its answer.
pub(super) const GROUP_OVERHEAD_BYTES: usize = 256;
/// Number of packets that one read from the socket returns on most systems.
const CHUNKS_PER_READ: usize = 32;
/// A group may arrive in this many pieces of any size, and one more for each [`PIECE_BYTES`]. A
/// correct client fills its packets, except for the last one of each write.
const PIECES_FREE: usize = 32;
const PIECE_BYTES: usize = 64;
/// After this time without another byte of a group, its client is considered dead or hostile:
/// correct clients write a whole group at once.
const GROUP_STALL: Duration = Duration::from_secs(10);
