//! Sends the appends of all sessions of a client to the leader over one stream, and delivers the
//! answers.
//!
//! After a leader change or a lost connection, the sending task opens another stream and resends
//! all unanswered appends in order. Nodes detect duplicates by session and sequence number.
//!
//! A stream uses the leader's TCP connection if there is one. Otherwise it uses QUIC, and moves to
//! TCP once that can be dialled.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use graven_protocol::append::{Answer, Rejection, decode_answer};
use graven_protocol::{ErrorCode, Failure, LeaderView, Outcome, StreamKind};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::lane::Lanes;
use super::session::Verdict;
use super::sessions::Sessions;
use crate::backoff::Backoff;
use crate::client::calls::runtime::vanished;
use crate::client::connection::leader::SILENT_LEADER_TIMEOUT;
use crate::client::connection::link::{Link, TransportChoice};
use crate::client::connection::pool::ConnectionPool;
use crate::client::connection::standby;
use crate::framing::append_io::{StreamReader, StreamWriter};
use crate::framing::chunk_writer::ChunkBuffer;
use crate::lock::lock;

/// The client's background task for appends: sends them, times them out, and replaces expired
/// sessions. Runs until the client is dropped or its runtime ends.
pub(crate) fn run(pool: Arc<ConnectionPool>, sessions: Arc<Sessions>, lanes: Arc<Lanes>) -> impl Future<Output = ()> {
    // The guard exists before the first poll, which may never come.
    let running = Running { pool, sessions, lanes };
    async move {
        let Running { pool, sessions, .. } = &running;
        tokio::join!(send_to_leader(pool, sessions), expire_unanswered(pool, sessions), renew_expired(pool, sessions));
    }
}

/// Fails all appends when the background task ends, because nothing would answer them.
struct Running {
    pool: Arc<ConnectionPool>,
    sessions: Arc<Sessions>,
    lanes: Arc<Lanes>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.pool.runtime.on_end();
        self.sessions.abort(&vanished(Outcome::Refused));
        self.lanes.abort(&vanished(Outcome::Refused));
    }
}

/// Replaces each session that has expired, and moves its pending appends to the new session.
async fn renew_expired(pool: &Arc<ConnectionPool>, sessions: &Sessions) {
    loop {
        let session = sessions.next_expired().await;
        match pool.open_session().await {
            Ok(id) => sessions.renew(&session, id),
            // Each waiting append has a deadline of its own.
            Err(Failure { code: ErrorCode::Unavailable | ErrorCode::Timeout, .. })
                if session.in_flight() > 0 && pool.fatal_leader_failure().is_none() =>
            {
                pool.pause().await;
                sessions.queue_renewal(&session);
            }
            Err(failure) => session.abort(failure),
        }
    }
}

/// Fails sessions that get no answer within the timeout.
async fn expire_unanswered(pool: &ConnectionPool, sessions: &Sessions) {
    loop {
        if sessions.is_idle() {
            sessions.in_flight.notified().await;
        }

        let now = Instant::now();
        for session in sessions.all() {
            session.expire(now, pool.timeout, || pool.connection_errors());
        }
        tokio::time::sleep(pool.timeout / EXPIRE_CHECKS).await;
    }
}

async fn send_to_leader(pool: &Arc<ConnectionPool>, sessions: &Sessions) {
    // Set while an idle writer wants its stream back, so that its next append is sent at once.
    let mut reopen: Option<Backoff> = None;
    loop {
        // The previous append stream, if any, is gone. All unanswered appends must be resent on the
        // next stream.
        sessions.rewind();
        let due = reopen.as_mut().map(|backoff| Instant::now() + backoff.next_pause());
        while !sessions.is_expected.swap(false, Ordering::Relaxed) && !sessions.has_work() {
            tokio::select! {
                () = sessions.work.notified() => {}
                () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => break,
            }
        }
        reopen.get_or_insert_with(reopen_backoff);

        if let Some(failure) = pool.fatal_leader_failure() {
            sessions.on_stream_lost();
            sessions.abort(&failure);
            reopen = None;
            continue;
        }
        let Ok(link) = pool.leader_link_for(TransportChoice::Appends).await else {
            // No leader is known yet. That is normal when a client starts.
            sessions.on_stream_lost();
            pool.pause().await;
            if pool.view().borrow().leader.is_some() {
                sessions.expect_appends();
            }
            continue;
        };

        let opened = Instant::now();
        let end = match link.tcp() {
            Some(tcp) => {
                let (send, recv) = tcp.open_appends();
                serve(pool, sessions, &link, send, recv).await
            }
            None => match link.open(StreamKind::Append).await {
                Ok((send, recv)) => serve(pool, sessions, &link, send, recv).await,
                Err(_) => End::Lost,
            },
        };

        if opened.elapsed() > REOPEN_DELAY_MAX {
            reopen = Some(reopen_backoff());
        }
        if matches!(end, End::Lost | End::NotLeader(_)) {
            sessions.on_stream_lost();
        }
        match end {
            End::Superseded => sessions.expect_appends(),
            // The TCP connection was lost, perhaps because the node's process ended. Probe the node
            // at once, because the QUIC connection to it would fail only much later.
            End::Lost if link.tcp().is_some() => tokio::select! {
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
            End::Refused(failure) => {
                sessions.abort(&failure);
                reopen = None;
            }
        }
    }
}

fn reopen_backoff() -> Backoff {
    Backoff::new(REOPEN_DELAY_MIN, REOPEN_DELAY_MAX)
}

/// Why the client stopped using an append stream. The reason decides what the client does next.
enum End {
    /// The client should open a new append stream: another node leads now, the leader can be
    /// reached directly instead of through a follower, or a connection over TCP or with renewed
    /// certificates is ready.
    Superseded,
    Lost,
    NotLeader(LeaderView),
    /// The node refused an append for a temporary reason. All unanswered appends are resent on a
    /// new stream.
    Resend,
    /// The node refused the whole stream, which fails all sessions.
    Refused(Failure),
}

/// Dials the leader over TCP, and resolves when that connection can replace the QUIC connection
/// `link`. Dials only while appends are being answered. Never resolves unless `link` is a direct
/// QUIC connection over the network.
async fn connect_tcp(pool: &Arc<ConnectionPool>, link: &Link, progress: &Progress) {
    if link.tcp().is_some() || link.is_forwarded || !pool.route.is_network() {
        return std::future::pending().await;
    }

    loop {
        let earliest = Instant::now() + TCP_DELAY.mul_f64(rand::random_range(0.5..1.5));
        let due = pool.tcp_backoff_until(&link.name).map_or(earliest, |until| until.max(earliest));
        tokio::time::sleep_until(due).await;
        while progress.answered_at() < due {
            progress.arrived.notified().await;
        }

        if pool.add_tcp(link).await {
            return;
        }
    }
}

/// Sends appends and reads answers on one append stream until the stream ends. If a better
/// connection becomes ready, waits for the outstanding answers and then ends the stream.
async fn serve(
    pool: &Arc<ConnectionPool>,
    sessions: &Sessions,
    link: &Link,
    mut send: impl StreamWriter,
    recv: impl StreamReader,
) -> End {
    let progress = Progress::new();
    let is_leaving = AtomicBool::new(false);
    sessions.on_stream_opened();

    let switch = async {
        tokio::select! {
            () = connect_tcp(pool, link, &progress) => {}
            () = link.replaced() => {}
        }
        drain_for_switch(sessions, &progress, link, &is_leaving).await;
    };

    let end = tokio::select! {
        () = write(sessions, &progress, &mut send, &is_leaving) => End::Lost,
        end = read(sessions, &progress, recv) => end,
        () = switch => End::Superseded,
        () = superseded(pool, &progress, link) => End::Superseded,
        () = watch_answers(pool, sessions, &progress, link) => End::Lost,
        () = pool.leader_reachable(link) => End::Superseded,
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

    let mut backoff = Backoff::new(SWITCH_DELAY_MIN, SWITCH_DELAY_MAX);
    loop {
        is_leaving.store(true, Ordering::Relaxed);
        if tokio::time::timeout(SWITCH_TIMEOUT + link.slack(), answered()).await.is_ok() {
            return;
        }

        // If there is nothing new to send, keep waiting for the outstanding answers. Sending is
        // paused during this wait, so new appends would be delayed.
        if !sessions.has_work() {
            continue;
        }

        // The outstanding answers are late: the disks are slow, or there is no majority.
        // Postpones the switch, and resumes sending on the old stream.
        is_leaving.store(false, Ordering::Relaxed);
        sessions.work.notify_one();
        tokio::time::sleep(backoff.next_pause()).await;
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

        if let Some(end) = deliver(sessions, &mut answers) {
            return end;
        }
        progress.on_answers();
    }
}

/// Passes answers to their sessions. Returns `Some` if an answer requires abandoning the stream.
fn deliver(sessions: &Sessions, answers: &mut Vec<Answer>) -> Option<End> {
    let mut end = None;
    for Answer { session, sequence, result } in answers.drain(..) {
        let verdict = match result {
            Err(Rejection::Failed(failure)) if session == 0 => return Some(End::Refused(failure)),
            result => sessions.on_answer(session, sequence, result),
        };

        match verdict {
            Verdict::NotLeader(view) => end = Some(End::NotLeader(view)),
            Verdict::Resend if end.is_none() => end = Some(End::Resend),
            Verdict::Continue | Verdict::Resend | Verdict::Renew | Verdict::Expired | Verdict::Ended => {}
        }
    }
    end
}

/// Resolves when another node has become the leader, and the former leader (the node of `link`) has
/// stopped answering appends.
async fn superseded(pool: &ConnectionPool, progress: &Progress, link: &Link) {
    pool.other_leader(link).await;
    let left = || SILENT_LEADER_TIMEOUT.checked_sub(progress.answered_at().elapsed());
    while let Some(left) = left().filter(|left| !left.is_zero()) {
        tokio::time::sleep(left).await;
    }
}

/// Probes the node of `link` whenever its answers are overdue, so that the client notices a dead
/// leader and finds the new one. Never resolves.
async fn watch_answers(pool: &ConnectionPool, sessions: &Sessions, progress: &Progress, link: &Link) {
    let mut since = Instant::now();
    let mut suspicions_left = standby::suspicions_allowed();
    loop {
        if !sessions.has_sent() {
            progress.sent.notified().await;
            since = Instant::now();
        }

        tokio::time::sleep_until(since + SILENT_LEADER_TIMEOUT + link.slack()).await;
        let answered_at = progress.answered_at();
        if answered_at > since {
            since = answered_at;
            suspicions_left = standby::suspicions_allowed();
            continue;
        }

        // After several inconclusive liveness probes, dial a standby connection to another node.
        // Any answer to an append resets the count, so a slow but responsive leader is not
        // abandoned.
        if sessions.has_sent() && pool.is_suspect(link).await {
            suspicions_left = suspicions_left.saturating_sub(1);
            if suspicions_left == 0 {
                pool.want_standby();
            }
        }
        since = Instant::now();
    }
}

/// The activity on one append stream: writes of appends, and arrivals of answers.
#[derive(Debug)]
struct Progress {
    /// When the last answer arrived. The client keeps using a former leader's stream while answers
    /// still arrive, which saves resending those appends.
    answered_at: Mutex<Instant>,
    /// Notified when answers have arrived. Only the code that switches to another connection waits
    /// for it.
    arrived: Notify,
    /// Notified when appends are written.
    sent: Notify,
}

impl Progress {
    fn new() -> Progress {
        Progress { answered_at: Mutex::new(Instant::now()), arrived: Notify::new(), sent: Notify::new() }
    }

    fn on_answers(&self) {
        *lock(&self.answered_at) = Instant::now();
        self.arrived.notify_one();
    }

    fn answered_at(&self) -> Instant {
        *lock(&self.answered_at)
    }
}

/// Mean time that an append stream stays on QUIC before the client dials TCP. The delay spares
/// short-lived clients the handshake. It is randomised, so that many clients do not dial at once.
const TCP_DELAY: Duration = Duration::from_secs(1);
/// Minimum and maximum backoff before an idle writer reopens a lost append stream.
const REOPEN_DELAY_MIN: Duration = Duration::from_millis(10);
const REOPEN_DELAY_MAX: Duration = Duration::from_secs(1);
/// Maximum number of chunks per read from the append stream: enough for a few hundred answers.
const CHUNKS_PER_READ: usize = 16;
/// Before a switch to another connection, the client stops sending and waits this long for
/// outstanding answers. If they take longer while appends are queued, the switch is postponed.
/// Enough for a few fsyncs.
const SWITCH_TIMEOUT: Duration = Duration::from_millis(100);
/// Minimum and maximum backoff before retrying a postponed switch to another connection.
const SWITCH_DELAY_MIN: Duration = Duration::from_millis(200);
const SWITCH_DELAY_MAX: Duration = Duration::from_secs(60);
/// How many times per timeout period the client checks for timed-out appends. A timeout is
/// therefore detected at most 5 % late.
const EXPIRE_CHECKS: u32 = 20;
