//! Sends the appends of all sessions of a client to the leader over one stream, and delivers the
//! answers.
//!
//! After a leader change or a lost connection, the sending task opens another stream and resends
//! all unanswered appends in order. Nodes detect duplicates by session and sequence number.
//!
//! A stream uses the leader's TCP connection if there is one. Otherwise it uses QUIC, and moves to
//! TCP once that can be dialled.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use graven_protocol::append::{Answer, Rejection, decode_answer, encode_prefix};
use graven_protocol::{ErrorCode, Failure, LeaderView, Outcome, StreamKind};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::lanes::Lanes;
use super::shared::Appends;
use crate::backoff::Backoff;
use crate::client::calls::runtime::vanished;
use crate::client::connection::leader::SILENT_LEADER_TIMEOUT;
use crate::client::connection::link::{Link, TransportChoice};
use crate::client::connection::pool::ConnectionPool;
use crate::client::connection::standby;
use crate::framing::append_io::{StreamReader, StreamWriter};
use crate::framing::chunk_writer::ChunkBuffer;
use crate::lock::lock;

/// The client's background task for appends: sends them, and times them out. Runs until the client
/// is dropped or its runtime ends.
pub(crate) fn run(appends: Arc<Appends>) -> impl Future<Output = ()> {
    // The guard exists before the first poll, which may never come.
    let running = Running(appends);
    async move {
        let running = running;
        tokio::join!(send_to_leader(&running.0.pool, &running.0), expire_unanswered(&running.0));
    }
}

/// Fails all appends when the background task ends, because nothing would answer them.
struct Running(Arc<Appends>);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.pool.runtime.on_end();
        self.0.change(|lanes| lanes.abort(&vanished(Outcome::Refused)));
    }
}

/// Fails the appends that get no answer within the timeout.
async fn expire_unanswered(appends: &Arc<Appends>) {
    let pool = &appends.pool;
    loop {
        if appends.is_idle() {
            appends.unanswered.notified().await;
        }

        tokio::time::sleep(pool.timeout / EXPIRE_CHECKS).await;
        appends.change(|lanes| lanes.expire(Instant::now(), || pool.timed_out(false)));
    }
}

async fn send_to_leader(pool: &Arc<ConnectionPool>, appends: &Arc<Appends>) {
    // Set while an idle writer wants its stream back, so that its next append is sent at once.
    let mut reopen: Option<Backoff> = None;
    loop {
        // The previous append stream, if any, is gone. All unanswered appends must be resent on the
        // next stream.
        appends.lanes().rewind();
        let due = reopen.as_mut().map(|backoff| Instant::now() + backoff.next_pause());
        while !appends.is_expected.swap(false, Ordering::Relaxed) && !appends.lanes().has_work() {
            tokio::select! {
                () = appends.work.notified() => {}
                () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => break,
            }
        }
        reopen.get_or_insert_with(reopen_backoff);

        if let Some(failure) = pool.fatal_leader_failure() {
            appends.lanes().is_stream_open = false;
            appends.change(|lanes| lanes.abort(&failure));
            reopen = None;
            continue;
        }
        let Ok(link) = pool.leader_link_for(TransportChoice::Appends).await else {
            // No leader is known yet. That is normal when a client starts.
            appends.lanes().is_stream_open = false;
            pool.pause().await;
            if pool.view().borrow().leader.is_some() {
                appends.expect_appends();
            }
            continue;
        };

        let opened = Instant::now();
        let end = match link.tcp() {
            Some(tcp) => {
                let (send, recv) = tcp.open_appends();
                serve(pool, appends, &link, send, recv).await
            }
            None => match link.open(StreamKind::Append).await {
                Ok((send, recv)) => serve(pool, appends, &link, send, recv).await,
                Err(_) => End::Lost,
            },
        };

        if opened.elapsed() > REOPEN_DELAY_MAX {
            reopen = Some(reopen_backoff());
        }
        if matches!(end, End::Lost | End::NotLeader(_)) {
            appends.lanes().is_stream_open = false;
        }
        match end {
            End::Superseded => appends.expect_appends(),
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
                appends.change(|lanes| lanes.abort(&failure));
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
    appends: &Arc<Appends>,
    link: &Link,
    mut send: impl StreamWriter,
    recv: impl StreamReader,
) -> End {
    let progress = Progress::new();
    let is_leaving = AtomicBool::new(false);
    appends.lanes().is_stream_open = true;

    let switch = async {
        tokio::select! {
            () = connect_tcp(pool, link, &progress) => {}
            () = link.replaced() => {}
        }
        drain_for_switch(appends, &progress, link, &is_leaving).await;
    };

    let end = tokio::select! {
        () = write(appends, &progress, &mut send, &is_leaving) => End::Lost,
        end = read(appends, &progress, recv) => end,
        () = switch => End::Superseded,
        () = superseded(pool, &progress, link) => End::Superseded,
        () = watch_answers(pool, appends, &progress, link) => End::Lost,
        () = pool.leader_reachable(link) => End::Superseded,
    };

    // A reset makes the node discard a partially written append.
    send.reset();
    end
}

/// Stops sending by setting `is_leaving`, and resolves when all sent appends are answered.
async fn drain_for_switch(appends: &Arc<Appends>, progress: &Progress, link: &Link, is_leaving: &AtomicBool) {
    let answered = async || {
        while appends.lanes().is_awaiting() {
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
        if !appends.lanes().has_work() {
            continue;
        }

        // The outstanding answers are late: the disks are slow, or there is no majority.
        // Postpones the switch, and resumes sending on the old stream.
        is_leaving.store(false, Ordering::Relaxed);
        appends.work.notify_one();
        tokio::time::sleep(backoff.next_pause()).await;
    }
}

async fn write(appends: &Arc<Appends>, progress: &Progress, send: &mut impl StreamWriter, is_leaving: &AtomicBool) {
    let mut groups = Vec::new();
    let mut out = ChunkBuffer::default();
    loop {
        if !appends.lanes().has_work() || is_leaving.load(Ordering::Relaxed) {
            appends.work.notified().await;
            continue;
        }

        gather(appends, progress).await;
        if !is_leaving.load(Ordering::Relaxed) {
            appends.change(|lanes| lanes.take_attempts(WRITE_BYTES, Instant::now(), &mut groups));
        }
        if groups.is_empty() {
            continue;
        }

        for group in groups.drain(..) {
            out.push_copy(&encode_prefix(group.body().len(), group.crc()));
            group.body().chunks().iter().for_each(|chunk| out.push(chunk));
        }
        progress.sent.notify_one();
        if !send.write(&mut out.take()).await {
            return;
        }
    }
}

/// Lets the tasks that are ready to run add their calls to the open batches, until a yield adds
/// nothing. A lone call does not wait.
async fn gather(appends: &Appends, progress: &Progress) {
    // The callers that were answered together are probably about to call again.
    if progress.woken_calls.swap(0, Ordering::Relaxed) <= 1 && !appends.lanes().has_concurrent_calls() {
        return;
    }

    let began = Instant::now();
    loop {
        let calls = appends.lanes().calls;
        tokio::task::yield_now().await;
        if appends.lanes().calls == calls || began.elapsed() >= GATHER_MAX {
            return;
        }
    }
}

async fn read(appends: &Arc<Appends>, progress: &Progress, mut recv: impl StreamReader) -> End {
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

        let end = appends.change(|lanes| {
            let end = deliver(lanes, &mut answers);
            progress.woken_calls.store(lanes.effects.woken.iter().map(Vec::len).sum(), Ordering::Relaxed);
            end
        });
        if let Some(end) = end {
            return end;
        }
        progress.on_answers();
    }
}

/// Passes answers to their lanes. Returns `Some` if an answer requires abandoning the stream.
fn deliver(lanes: &mut Lanes, answers: &mut Vec<Answer>) -> Option<End> {
    let now = Instant::now();
    let mut end = None;
    for Answer { session, sequence, mut result } in answers.drain(..) {
        let mut view = None;
        match &mut result {
            Err(Rejection::Failed(failure)) if session == 0 => return Some(End::Refused(failure.clone())),
            // The node cannot speak for earlier attempts, but has not stored this one.
            Err(Rejection::Failed(failure)) if failure.code == ErrorCode::SessionExpired => {
                failure.outcome = Outcome::Refused;
            }
            Err(Rejection::NotLeader(leader)) => view = Some(leader.clone()),
            _ => {}
        }

        if lanes.on_answer(session, sequence, result, now) {
            end = view.map(End::NotLeader).or(end).or(Some(End::Resend));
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
async fn watch_answers(pool: &ConnectionPool, appends: &Arc<Appends>, progress: &Progress, link: &Link) {
    let mut since = Instant::now();
    let mut suspicions_left = standby::suspicions_allowed();
    loop {
        if !appends.lanes().is_awaiting() {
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
        if appends.lanes().is_awaiting() && pool.is_suspect(link).await {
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
    /// The number of calls that the last answers have ended.
    woken_calls: AtomicUsize,
}

impl Progress {
    fn new() -> Progress {
        Progress {
            answered_at: Mutex::new(Instant::now()),
            arrived: Notify::new(),
            sent: Notify::new(),
            woken_calls: AtomicUsize::new(0),
        }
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
/// How many times per timeout period the client closes the open batches and checks for timed-out
/// appends. A timeout is therefore detected at most 5 % late.
const EXPIRE_CHECKS: u32 = 40;
/// Bytes of appends per write to the stream: small enough to be fair between lanes, and large
/// enough to fill the flow-control window in a few writes.
const WRITE_BYTES: usize = 256 << 10;
/// The time after which the sending task stops yielding to callers that keep coming.
const GATHER_MAX: Duration = Duration::from_micros(200);
