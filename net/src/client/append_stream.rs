//! Sends the appends of all sessions of a client to the leader over one stream, and delivers the
//! answers.
//!
//! After a leader change or a lost connection, the sending task opens another stream and resends
//! all unanswered appends in order. Nodes detect duplicates by session and sequence number.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use graven_protocol::append::{Answer, Rejection, decode_answer};
use graven_protocol::{ErrorCode, Failure, LeaderView, Outcome, Request, Response, StreamKind};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::connection_pool::ConnectionPool;
use super::dial::Link;
use super::leader::SILENT_LEADER_TIMEOUT;
use super::session::{Session, Verdict};
use super::standby;
use super::unexpected;
use crate::append_io::{StreamReader, StreamWriter, TcpReader, TcpWriter};
use crate::chunk_writer::ChunkBuffer;
use crate::lock::lock;

/// All append sessions of a client, and the queues through which its background tasks serve them.
#[derive(Debug, Default)]
pub(super) struct Sessions {
    by_id: Mutex<HashMap<u64, Arc<Session>>>,
    /// The sessions that have unsent appends, served round-robin.
    unsent: Mutex<VecDeque<Arc<Session>>>,
    /// Wakes the sending task when a session has unsent appends.
    work: Notify,
    /// Set while a session is being opened. The sending task then opens the append stream early,
    /// before the session's first append.
    is_expected: AtomicBool,
    /// Wakes the task that checks timeouts, which sleeps while no append is in flight.
    in_flight: Notify,
    /// Sessions that the cluster expired while they were idle. They wait here for a new session id.
    expired: Mutex<Vec<Arc<Session>>>,
    has_expired: Notify,
}

impl Sessions {
    pub(super) fn add(&self, session: &Arc<Session>) {
        let mut sessions = lock(&self.by_id);
        sessions.retain(|_, session| !session.is_over());
        sessions.insert(session.id(), session.clone());
    }

    /// Makes the sending task open the append stream now, although no append is queued yet.
    pub(super) fn expect_appends(&self) {
        self.is_expected.store(true, Ordering::Relaxed);
        self.work.notify_one();
    }

    pub(super) fn remove(&self, session: &Session) {
        lock(&self.by_id).remove(&session.id());
    }

    /// Queues a session that has unsent appends, and wakes both the sending task and the task that
    /// checks timeouts.
    pub(super) fn announce(&self, session: &Arc<Session>) {
        lock(&self.unsent).push_back(session.clone());
        self.work.notify_one();
        self.in_flight.notify_one();
    }

    /// Fills `out` with about [`WRITE_BYTES`] of unsent appends, taken from the sessions in
    /// round-robin order.
    fn collect(&self, out: &mut ChunkBuffer) {
        let mut budget = WRITE_BYTES;
        while budget > 0 {
            let Some(session) = lock(&self.unsent).pop_front() else { return };
            if session.take_unsent(&mut budget, out) {
                lock(&self.unsent).push_back(session);
            }
        }
    }

    /// Marks all unanswered appends as unsent, so that they are resent on the next stream.
    fn rewind(&self) {
        let mut ready = lock(&self.unsent);
        ready.clear();
        ready.extend(lock(&self.by_id).values().filter(|session| session.rewind()).cloned());
    }

    fn renew(&self, session: &Arc<Session>, id: u64) {
        let mut sessions = lock(&self.by_id);
        sessions.remove(&session.id());
        session.renew(id);
        sessions.insert(id, session.clone());
        drop(sessions);
        self.announce(session);
    }

    fn all(&self) -> Vec<Arc<Session>> {
        lock(&self.by_id).values().cloned().collect()
    }

    fn abort(&self, failure: &Failure) {
        self.all().into_iter().for_each(|session| session.abort(failure.clone()));
    }

    /// Whether an append was written to the current stream and is not answered yet.
    fn has_sent(&self) -> bool {
        lock(&self.by_id).values().any(|session| session.has_sent())
    }

    fn has_work(&self) -> bool {
        !lock(&self.unsent).is_empty()
    }
}

/// The client's background task for appends: sends them, times them out, and replaces expired
/// sessions. Runs until the client is dropped.
pub(super) async fn run(pool: Arc<ConnectionPool>, sessions: Arc<Sessions>) {
    tokio::join!(
        send_to_leader(&pool, &sessions),
        expire_unanswered(&pool, &sessions),
        renew_expired(&pool, &sessions)
    );
}

/// Replaces each idle session that the cluster has expired, and moves its pending appends to the
/// new session.
async fn renew_expired(pool: &Arc<ConnectionPool>, sessions: &Sessions) {
    loop {
        let Some(session) = lock(&sessions.expired).pop() else {
            sessions.has_expired.notified().await;
            continue;
        };
        match pool.ask_leader(&Request::OpenSession).await {
            Ok(Response::SessionOpened { session: id }) => sessions.renew(&session, id),
            Ok(other) => session.abort(unexpected(&other)),
            Err(failure) => session.abort(Failure { outcome: Outcome::Refused, ..failure }),
        }
    }
}

/// Fails sessions that get no answer within the timeout.
async fn expire_unanswered(pool: &ConnectionPool, sessions: &Sessions) {
    loop {
        let open = sessions.all();
        if open.iter().all(|session| session.in_flight() == 0) {
            sessions.in_flight.notified().await;
        }
        let now = Instant::now();
        open.iter().for_each(|session| session.expire(now, pool.timeout, || pool.connection_errors()));
        tokio::time::sleep(pool.timeout / EXPIRE_CHECKS).await;
    }
}

async fn send_to_leader(pool: &Arc<ConnectionPool>, sessions: &Sessions) {
    // A TCP connection that is ready to take over the appends, and the QUIC connection to the same
    // node.
    let mut over_tcp = None;
    let mut tcp_from = Instant::now();

    loop {
        // The previous append stream, if any, is gone. All unanswered appends must be resent on the
        // next stream.
        sessions.rewind();
        while !sessions.is_expected.swap(false, Ordering::Relaxed) && !sessions.has_work() {
            sessions.work.notified().await;
        }

        if let Some(failure) = pool.fatal_leader_failure() {
            sessions.abort(&failure);
            continue;
        }
        let Ok(link) = pool.leader_link().await else {
            // No leader is known yet. That is normal when a client starts.
            pool.pause().await;
            if pool.view().borrow().leader.is_some() {
                sessions.expect_appends();
            }
            continue;
        };

        let mut has_lost_tcp = false;
        let end = match over_tcp.take().filter(|(quic_link, _)| Arc::ptr_eq(quic_link, &link)) {
            Some((_, (send, recv))) => {
                let began = Instant::now();
                let end = serve(pool, sessions, &link, send, recv, Transport::Tcp).await;
                has_lost_tcp = matches!(end, End::Lost);
                if has_lost_tcp {
                    count_tcp_loss(&link, began.elapsed());
                }
                end
            }
            None => match link.open(StreamKind::Append).await {
                Ok((send, recv)) => serve(pool, sessions, &link, send, recv, Transport::Quic { tcp_from }).await,
                Err(_) => End::Lost,
            },
        };

        match end {
            End::SwitchToTcp(stream) => over_tcp = Some((link, *stream)),
            End::Superseded => {}
            End::TcpStalled => tcp_from = Instant::now() + TCP_PAUSE,
            // The TCP connection was lost, possibly because the node's process has ended. QUIC
            // would detect that only much later.
            End::Lost if has_lost_tcp => tokio::select! {
                () = pool.pause() => {}
                () = pool.watch_after(Duration::ZERO, &link) => {}
            },
            End::Lost => pool.pause().await,
            End::NotLeader(view) => {
                pool.merge_view(&view);
                if pool.view().borrow().leader.as_ref() == Some(&link.name) {
                    pool.pause().await;
                }
            }
            End::Resend => pool.pause().await,
            End::Refused(failure) => sessions.abort(&failure),
        }
    }
}

/// Why the client stopped using an append stream. The reason decides what the client does next.
enum End {
    /// The client should open a new append stream: another node leads now, the leader can be
    /// reached directly instead of through a follower, or the connection was replaced.
    Superseded,
    /// A TCP connection to the leader is ready to take over, and all sent appends are answered.
    SwitchToTcp(Box<(TcpWriter, TcpReader)>),
    Lost,
    /// The answers on a TCP connection are overdue. A NAT or a tunnel may be dropping its packets.
    TcpStalled,
    NotLeader(LeaderView),
    /// The node refused an append for a temporary reason. All unanswered appends are resent on a
    /// new stream.
    Resend,
    /// The node refused the whole stream, which fails all sessions.
    Refused(Failure),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Transport {
    /// A QUIC stream, which a TCP connection may replace from the time `tcp_from` on.
    Quic {
        tcp_from: Instant,
    },
    Tcp,
}

/// Waits until the client appends at a sustained rate. Then connects to the leader over TCP, and
/// retries until that succeeds. Never resolves if `link` reaches the leader through a follower.
async fn connect_tcp(
    pool: &ConnectionPool,
    sessions: &Sessions,
    link: &Link,
    progress: &Progress,
) -> (TcpWriter, TcpReader) {
    if link.is_forwarded || !pool.route.is_network() {
        // The client reaches the leader only through another node, so a direct TCP connection is
        // unlikely to work.
        return std::future::pending().await;
    }

    progress.sustained(sessions, SLOW_ANSWER + link.connection.min_rtt()).await;
    tokio::time::sleep(TCP_SPREAD.mul_f64(rand::random_range(0.0..1.0))).await;

    let mut wait = tcp_delay(link.tcp_losses.load(Ordering::Relaxed));
    loop {
        if !wait.is_zero() {
            tokio::time::sleep(wait.mul_f64(rand::random_range(0.5..1.0))).await;
        }
        match pool.dial_tcp(link).await {
            Ok(stream) => return stream,
            Err(cause) => tracing::debug!(node = link.name, "appends stay on QUIC for now: {cause}"),
        }
        wait = (2 * wait).clamp(TCP_DELAY, TCP_DELAY_MAX);
    }
}

/// Counts a lost TCP connection. A connection with a long `lifetime` restarts the count.
fn count_tcp_loss(link: &Link, lifetime: Duration) {
    let earlier = if lifetime > TCP_DELAY_MAX { 0 } else { link.tcp_losses.load(Ordering::Relaxed) };
    link.tcp_losses.store(earlier.saturating_add(1), Ordering::Relaxed);
}

/// Backoff before dialling TCP, after `losses` TCP connections in a row were lost: none, 800 ms,
/// 3.2 s and so on.
fn tcp_delay(losses: u32) -> Duration {
    if losses == 0 {
        return Duration::ZERO;
    }
    TCP_DELAY.saturating_mul(4_u32.saturating_pow(losses)).min(TCP_DELAY_MAX)
}

/// Sends appends and reads answers on one append stream until the stream ends. If the stream uses
/// QUIC and a TCP connection becomes ready, waits for the outstanding answers and then switches to
/// TCP.
async fn serve(
    pool: &ConnectionPool,
    sessions: &Sessions,
    link: &Link,
    mut send: impl StreamWriter,
    recv: impl StreamReader,
    transport: Transport,
) -> End {
    let progress = Progress::new();
    let is_leaving = AtomicBool::new(false);

    let switch = async {
        let over_tcp = async {
            let Transport::Quic { tcp_from } = transport else { return std::future::pending().await };
            if tcp_from > Instant::now() {
                tokio::time::sleep_until(tcp_from).await;
            }
            connect_tcp(pool, sessions, link, &progress).await
        };

        let next = tokio::select! {
            stream = over_tcp => End::SwitchToTcp(Box::new(stream)),
            () = link.replaced() => End::Superseded,
        };
        drain_for_switch(sessions, &progress, link, &is_leaving).await;
        next
    };

    let end = tokio::select! {
        () = write(sessions, &progress, &mut send, &is_leaving) => End::Lost,
        end = read(sessions, &progress, recv) => end,
        end = switch => end,
        () = superseded(pool, &progress, link) => End::Superseded,
        () = watch_answers(pool, sessions, &progress, link) => End::Lost,
        () = stalled(sessions, &progress, link), if transport == Transport::Tcp => End::TcpStalled,
        () = pool.leader_reachable(link) => End::Superseded,
        () = link.closed_here() => End::Superseded,
    };

    // A reset makes the node discard a partially written append.
    send.reset();
    end
}

/// Stops sending by setting `is_leaving`, and resolves when all sent appends are answered.
async fn drain_for_switch(sessions: &Sessions, progress: &Progress, link: &Link, is_leaving: &AtomicBool) {
    let answered = async || {
        while sessions.has_sent() {
            progress.arrived.notified().await;
        }
    };

    let mut wait = TCP_DELAY;
    loop {
        is_leaving.store(true, Ordering::Relaxed);
        if tokio::time::timeout(SWITCH_TIMEOUT + link.slack(), answered()).await.is_ok() {
            return;
        }

        // Waiting longer costs nothing while no append is held back.
        if !sessions.has_work() {
            continue;
        }

        // The outstanding answers are late: the disks are slow, or there is no majority.
        // Postpones the switch to TCP, and resumes sending on the old stream.
        is_leaving.store(false, Ordering::Relaxed);
        sessions.work.notify_one();
        tokio::time::sleep(wait).await;
        wait = (2 * wait).min(TCP_DELAY_MAX);
    }
}

async fn write(sessions: &Sessions, progress: &Progress, send: &mut impl StreamWriter, is_leaving: &AtomicBool) {
    let mut out = ChunkBuffer::default();
    loop {
        if !is_leaving.load(Ordering::Relaxed) {
            sessions.collect(&mut out);
        }
        let mut chunks = out.take();
        if chunks.is_empty() {
            sessions.work.notified().await;
            continue;
        }

        progress.sent.notify_one();
        if !send.write(&mut chunks).await {
            return;
        }
    }
}

async fn read(sessions: &Sessions, progress: &Progress, mut recv: impl StreamReader) -> End {
    let mut bytes = BytesMut::new();
    let mut parts = [const { Bytes::new() }; CHUNKS_PER_READ];
    let mut answers = Vec::new();

    loop {
        match recv.read(&mut parts).await {
            0 => return End::Lost,
            // Copies the bytes, because keeping a chunk would keep its whole datagram buffer
            // allocated.
            count => parts[..count].iter_mut().for_each(|part| bytes.extend_from_slice(&std::mem::take(part))),
        }

        loop {
            match decode_answer(&mut bytes) {
                Ok(Some(answer)) => answers.push(answer),
                Ok(None) => break,
                Err(sentence) => return End::Refused(Failure::refused(ErrorCode::Internal, sentence)),
            }
        }

        let count = answers.len();
        if let Some(end) = deliver(sessions, &mut answers) {
            return end;
        }
        progress.answered(count);
    }
}

/// Passes answers to their sessions. Returns `Some` if an answer requires abandoning the stream.
fn deliver(sessions: &Sessions, answers: &mut Vec<Answer>) -> Option<End> {
    let mut end = None;
    let by_id = lock(&sessions.by_id);
    for Answer { session, sequence, result } in answers.drain(..) {
        let verdict = match (by_id.get(&session), result) {
            (Some(session), result) => session.on_answer(sequence, result),
            (None, Err(Rejection::Failed(failure))) if session == 0 => return Some(End::Refused(failure)),
            // An answer for an unknown session is ignored: the user has dropped that session.
            (None, _) => Verdict::Continue,
        };

        match verdict {
            Verdict::Continue => {}
            Verdict::NotLeader(view) => end = Some(End::NotLeader(view)),
            Verdict::Resend if end.is_none() => end = Some(End::Resend),
            Verdict::Resend => {}
            Verdict::Renew => {
                lock(&sessions.expired).extend(by_id.get(&session).cloned());
                sessions.has_expired.notify_one();
            }
        }
    }
    end
}

/// Resolves when there is a new leader, and the former leader, to which `link` connects, has
/// stopped answering appends.
async fn superseded(pool: &ConnectionPool, progress: &Progress, link: &Link) {
    pool.other_leader(link).await;
    let left = || SILENT_LEADER_TIMEOUT.checked_sub(progress.answers().last_at.elapsed());
    while let Some(left) = left().filter(|left| !left.is_zero()) {
        tokio::time::sleep(left).await;
    }
}

/// Probes the node of `link` whenever its answers are overdue, so that the client notices a dead
/// leader and finds the new one. Never resolves.
async fn watch_answers(pool: &ConnectionPool, sessions: &Sessions, progress: &Progress, link: &Link) {
    let mut since = Instant::now();
    let mut doubts_left = standby::doubts_allowed();
    loop {
        if !sessions.has_sent() {
            progress.sent.notified().await;
            since = Instant::now();
        }

        tokio::time::sleep_until(since + SILENT_LEADER_TIMEOUT + link.slack()).await;
        let answered_at = progress.answers().last_at;
        if answered_at > since {
            since = answered_at;
            doubts_left = standby::doubts_allowed();
            continue;
        }

        // Any answer to an append resets the count of inconclusive liveness probes, so a slow but
        // responsive leader is not abandoned.
        if sessions.has_sent() && pool.is_in_doubt(link).await {
            doubts_left = doubts_left.saturating_sub(1);
            if doubts_left == 0 {
                pool.want_standby();
            }
        }
        since = Instant::now();
    }
}

/// Resolves when appends have waited for [`TCP_STALL`] and four round trips without any answer.
async fn stalled(sessions: &Sessions, progress: &Progress, link: &Link) {
    let mut since = Instant::now();

    while since.elapsed() < TCP_STALL + 2 * link.slack() {
        let was_idle = !sessions.has_sent();
        tokio::time::sleep(TCP_STALL / 3).await;
        since = if was_idle { Instant::now() } else { since.max(progress.answers().last_at) };
    }
}

/// The activity on one append stream: writes of appends, and arrivals of answers.
#[derive(Debug)]
struct Progress {
    answers: Mutex<Answers>,
    /// Notified when answers have arrived. Only the code that switches from QUIC to TCP waits for
    /// it.
    arrived: Notify,
    /// Notified when appends are written.
    sent: Notify,
}

#[derive(Debug, Clone, Copy)]
struct Answers {
    count: usize,
    /// When the last answer arrived. The client keeps using a former leader's stream while answers
    /// still arrive, which saves resending those appends.
    last_at: Instant,
}

impl Progress {
    fn new() -> Progress {
        let answers = Mutex::new(Answers { count: 0, last_at: Instant::now() });
        Progress { answers, arrived: Notify::new(), sent: Notify::new() }
    }

    fn answered(&self, count: usize) {
        let mut answers = lock(&self.answers);
        *answers = Answers { count: answers.count.wrapping_add(count), last_at: Instant::now() };
        drop(answers);
        self.arrived.notify_one();
    }

    fn answers(&self) -> Answers {
        *lock(&self.answers)
    }

    /// Resolves when [`SUSTAINED_APPENDS`] appends were answered within [`SUSTAINED_WITHIN`].
    /// [`SUSTAINED_SLOW_ANSWERS`] are enough if each was still outstanding `slow_after` after the
    /// previous answer.
    async fn sustained(&self, sessions: &Sessions, slow_after: Duration) {
        let mut first = self.answers();
        let mut slow_answers = 0;
        loop {
            if tokio::time::timeout(slow_after, self.arrived.notified()).await.is_err() {
                slow_answers += usize::from(sessions.has_sent());
                self.arrived.notified().await;
            }

            let newest = self.answers();
            if newest.last_at - first.last_at > SUSTAINED_WITHIN {
                first = newest;
                slow_answers = 0;
            } else if newest.count.wrapping_sub(first.count) >= SUSTAINED_APPENDS
                || slow_answers >= SUSTAINED_SLOW_ANSWERS
            {
                return;
            }
        }
    }
}

/// Number of appends within [`SUSTAINED_WITHIN`] after which a client switches to TCP. Such a
/// client is likely to keep appending, and after about forty appends TCP has saved more than its
/// handshake cost.
const SUSTAINED_APPENDS: usize = 16;
const SUSTAINED_WITHIN: Duration = Duration::from_secs(4);
/// Number of slow answers within [`SUSTAINED_WITHIN`] after which a client switches to TCP. They
/// indicate a busy leader, which gains most from TCP and may never answer [`SUSTAINED_APPENDS`] in
/// that time.
const SUSTAINED_SLOW_ANSWERS: usize = 4;
/// An answer is slow if it takes this much longer than a round trip. This is QUIC's maximum ACK
/// delay, after which the append's ACK costs a packet of its own.
const SLOW_ANSWER: Duration = Duration::from_millis(25);
/// Maximum random delay of the first TCP dial, so that clients do not dial at the same moment.
const TCP_SPREAD: Duration = Duration::from_millis(400);
/// Bytes of appends per write to the stream: small enough to be fair between sessions, and large
/// enough to fill the flow-control window in a few writes.
const WRITE_BYTES: usize = 256 << 10;
/// How long answers over TCP may be missing before the appends return to QUIC, which follows
/// changes of address and MTU. Longer than a leader with a stalled disk takes to hand over.
const TCP_STALL: Duration = Duration::from_millis(1500);
/// How long appends stay on QUIC after TCP has stalled.
const TCP_PAUSE: Duration = Duration::from_secs(3600);
/// Maximum number of chunks per read from the append stream: enough for a few hundred answers.
const CHUNKS_PER_READ: usize = 16;
/// First backoff after a failed TCP dial or a postponed switch to TCP.
const TCP_DELAY: Duration = Duration::from_millis(200);
/// Before a switch to TCP, the client stops sending and waits this long for outstanding answers. If
/// they take longer while appends are queued, the switch is postponed. Enough for a few fsyncs.
const SWITCH_TIMEOUT: Duration = Duration::from_millis(100);
/// Maximum backoff between attempts to dial TCP. The backoff is reset if a TCP connection lasted
/// longer than this.
const TCP_DELAY_MAX: Duration = Duration::from_secs(60);
/// How many times per timeout period the client checks for timed-out appends. A timeout is
/// therefore detected at most 5 % late.
const EXPIRE_CHECKS: u32 = 20;
