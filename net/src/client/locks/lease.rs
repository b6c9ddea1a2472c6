//! The lease of a [`Session`](crate::client::Session), renewed by a background task of the client.
//!
//! The client counts a lease's time to live from the moment it sends a renewal, on a clock that
//! keeps running while the host is suspended. It subtracts 1 %, because its clock may be slower
//! than the leader's. It renews after a third of the time to live, so one renewal may be lost.
//!
//! A cancelled lock request may still have been granted, so the client releases it. If the cluster
//! does not confirm a release within a third of the time to live, the client stops renewing the
//! lease. The lock is then freed when the lease expires.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use graven_protocol::locks::RENEWED_MAX;
use graven_protocol::{Request, Response};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;

use crate::client::calls::queue::Queue;
use crate::client::connection::pool::ConnectionPool;
use crate::lock::lock;
use crate::task;

/// Time since the host booted, including time spent suspended.
/// [`Session::deadline`](crate::client::Session::deadline) uses this clock.
#[must_use]
pub fn since_boot() -> Duration {
    #[cfg(any(target_os = "linux", target_os = "macos"))]
    {
        #[cfg(target_os = "linux")]
        let clock = rustix::time::ClockId::Boottime;
        // On macOS the monotonic clock keeps running while the host is suspended.
        #[cfg(target_os = "macos")]
        let clock = rustix::time::ClockId::Monotonic;
        let now = rustix::time::clock_gettime(clock);
        Duration::new(u64::try_from(now.tv_sec).unwrap_or(0), u32::try_from(now.tv_nsec).unwrap_or(0))
    }
    #[cfg(not(any(target_os = "linux", target_os = "macos")))]
    {
        static FIRST: std::sync::LazyLock<std::time::Instant> = std::sync::LazyLock::new(std::time::Instant::now);
        FIRST.elapsed() + Duration::from_secs(1)
    }
}

#[derive(Debug)]
pub(crate) struct Lease {
    pub(crate) id: u64,
    ttl: Duration,
    /// When the lease expires, by the clock of [`since_boot`]. Zero once the lease has ended.
    end: watch::Sender<Duration>,
    /// The locks that the client is releasing and whose release the cluster has not confirmed yet.
    /// Maps the sequence number of each lock claim to the time when its release was requested.
    releasing: Mutex<BTreeMap<u64, Duration>>,
    /// Sequence number of the last lock request (claim) made under this lease.
    pub(crate) last_claim: AtomicU64,
    /// A claim keeps its place here until it is committed, because nodes expect claims in order.
    pub(crate) claims: Arc<Queue>,
}

impl Lease {
    /// Creates the client-side state of a lease. The time to live counts from `sent`, the time at
    /// which the client requested the lease.
    pub(crate) fn new(id: u64, ttl: Duration, sent: Duration) -> Lease {
        let ttl = ttl - ttl / 100;
        let end = watch::Sender::new(sent + ttl);
        Lease { id, ttl, end, releasing: Mutex::default(), last_claim: AtomicU64::new(0), claims: Queue::new(1) }
    }

    pub(crate) fn end(&self) -> watch::Receiver<Duration> {
        self.end.subscribe()
    }

    pub(crate) fn is_live(&self) -> bool {
        since_boot() < *self.end.borrow()
    }

    pub(crate) async fn ended(&self) {
        let mut end = self.end.subscribe();
        loop {
            let left = end.borrow_and_update().saturating_sub(since_boot());
            if left.is_zero() {
                return;
            }
            // Waits until the lease expires or its expiry time changes. `changed` cannot fail,
            // because `self` owns the sender.
            let _ = tokio::time::timeout(left, end.changed()).await;
        }
    }

    /// Applies the leader's answer to a renewal that was sent at the time `sent`. Unless the lease
    /// has ended, its new expiry is `sent` plus the time to live.
    fn renewed(&self, sent: Duration, has_ended: bool) {
        let next = if has_ended { Duration::ZERO } else { sent + self.ttl };
        // A late renewal must not revive an expired lease: the user may have been told that the
        // lease is lost.
        self.end.send_if_modified(|end| {
            let changes = (has_ended || next > *end) && since_boot() < *end;
            if changes {
                *end = next;
            }
            changes
        });
    }

    /// Marks the lease as ended, on the client only. Returns the time at which the lease would have
    /// expired.
    pub(crate) fn close(&self) -> Duration {
        self.end.send_replace(Duration::ZERO)
    }

    fn begin_release(&self, number: u64) {
        lock(&self.releasing).entry(number).or_insert_with(since_boot);
    }

    /// Whether to renew the lease now. `false` while the release of a lock is overdue, so that the
    /// lease expires and frees the lock.
    fn wants_renewal(&self, now: Duration) -> bool {
        let is_stuck = lock(&self.releasing).values().any(|since| *since + self.ttl / 3 < now);
        self.due() <= now + self.ttl / 10 && !is_stuck
    }

    /// When the next renewal is due: after a third of the time to live.
    fn due(&self) -> Duration {
        (*self.end.borrow()).saturating_sub(self.ttl / 3 * 2)
    }
}

#[derive(Debug)]
pub(crate) enum LeaseJob {
    /// Starts renewing this lease periodically, until it ends or is dropped.
    Keep(Weak<Lease>),
    /// Releases the lease's lock claim with this sequence number, in the background.
    Release(Arc<Lease>, u64),
    /// Asks the cluster to end the lease, with retries until the given expiry time. Afterwards
    /// notifies the oneshot channel, if there is one.
    End(Arc<Lease>, Duration, Option<oneshot::Sender<()>>),
}

/// The queue of the task that renews leases. It needs no bound, because each session or lock causes
/// at most two jobs.
#[derive(Debug, Clone)]
pub(crate) struct LeaseJobs {
    queue: mpsc::UnboundedSender<(LeaseJob, Unfinished)>,
    unfinished: watch::Sender<()>,
}

/// Counts a job as unfinished until it is dropped.
type Unfinished = watch::Receiver<()>;
type JobReceiver = mpsc::UnboundedReceiver<(LeaseJob, Unfinished)>;

impl LeaseJobs {
    pub(crate) fn new() -> (LeaseJobs, JobReceiver) {
        let (queue, jobs) = mpsc::unbounded_channel();
        (LeaseJobs { queue, unfinished: watch::Sender::new(()) }, jobs)
    }

    pub(crate) fn queue(&self, job: LeaseJob) {
        // Fails only after the runtime has shut down, when nothing is renewed any more.
        let _ = self.queue.send((job, self.unfinished.subscribe()));
    }

    /// Whether all queued jobs have finished, such as the ends of dropped sessions.
    pub(crate) fn is_idle(&self) -> bool {
        self.unfinished.is_closed()
    }
}

/// Releases a lock. `number` identifies the lock request within the lease. Retries until the leader
/// confirms the release or the lease ends.
pub(crate) async fn release(pool: &Arc<ConnectionPool>, lease: &Lease, number: u64) {
    let request = Request::ReleaseLock { lease: lease.id, number };
    lease.begin_release(number);

    let confirmed = async {
        // Retries after every kind of failure: even a reachable leader cannot commit while disks
        // are full.
        while !matches!(pool.ask_leader(&request).await, Ok(Response::LockReleased)) {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    };
    tokio::select! {
        () = confirmed => drop(lock(&lease.releasing).remove(&number)),
        () = lease.ended() => {}
    }
}

/// Asks the leader to end a lease, with retries until the leader confirms or the lease expires at
/// `end`.
async fn end(pool: &Arc<ConnectionPool>, lease: &Lease, end: Duration) {
    let request = Request::EndLease { lease: lease.id };
    while since_boot() < end && !matches!(pool.ask_leader(&request).await, Ok(Response::LeaseEnded)) {
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// The background task that renews a client's leases and runs [`LeaseJob`]s. Aborting it aborts
/// those jobs.
pub(crate) async fn renew_leases(pool: Arc<ConnectionPool>, mut jobs: JobReceiver) {
    let mut keeper = Keeper::default();
    let mut next_check = Duration::ZERO;
    loop {
        let wait = next_check.saturating_sub(since_boot());
        tokio::select! {
            job = jobs.recv() => match job {
                Some((job, unfinished)) => keeper.on_job(&pool, job, unfinished),
                None => return,
            },
            Some(_) = keeper.releases.join_next() => {}
            Some(_) = keeper.ends.join_next() => {}
            () = tokio::time::sleep(wait), if !keeper.leases.is_empty() => {}
        }
        keeper.start_releases(&pool);

        // Checks for due renewals after every job, not only when the timer fires, so that a stream
        // of jobs cannot starve the renewals.
        if since_boot() >= next_check {
            keeper.leases.retain(|_, lease| lease.upgrade().is_some_and(|lease| lease.is_live()));
            renew(&pool, &keeper.leases).await;
            next_check = since_boot() + CHECK_INTERVAL;
        }
    }
}

/// The state of the task that renews leases.
#[derive(Default)]
struct Keeper {
    leases: BTreeMap<u64, Weak<Lease>>,
    /// The releases that wait while [`RELEASES_MAX`] others run, each with its claim's number.
    queued: VecDeque<(Arc<Lease>, u64)>,
    releases: JoinSet<()>,
    ends: JoinSet<()>,
}

impl Keeper {
    fn on_job(&mut self, pool: &Arc<ConnectionPool>, job: LeaseJob, unfinished: Unfinished) {
        match job {
            LeaseJob::Keep(lease) => {
                if let Some(id) = lease.upgrade().map(|lease| lease.id) {
                    self.leases.insert(id, lease);
                }
            }
            // A client that is dropped need not wait for this job: the lease's end follows it.
            LeaseJob::Release(lease, number) => {
                lease.begin_release(number);
                self.queued.push_back((lease, number));
            }
            LeaseJob::End(lease, until, ended) => {
                let pool = pool.clone();
                self.ends.spawn(task::boxed(async move {
                    end(&pool, &lease, until).await;
                    drop(unfinished);
                    if let Some(ended) = ended {
                        // Fails only if the caller has stopped waiting for the lease to end.
                        let _ = ended.send(());
                    }
                }));
            }
        }
    }

    fn start_releases(&mut self, pool: &Arc<ConnectionPool>) {
        while self.releases.len() < RELEASES_MAX
            && let Some((lease, number)) = self.queued.pop_front()
        {
            let pool = pool.clone();
            self.releases.spawn(task::boxed(async move { release(&pool, &lease, number).await }));
        }
    }
}

/// Renews the leases that are due, batched into as few requests as possible.
async fn renew(pool: &Arc<ConnectionPool>, leases: &BTreeMap<u64, Weak<Lease>>) {
    let now = since_boot();
    let due = leases.values().filter_map(Weak::upgrade).filter(|lease| lease.wants_renewal(now));
    let due: Vec<Arc<Lease>> = due.collect();

    for batch in due.chunks(RENEWED_MAX) {
        let request = Request::RenewLeases { leases: batch.iter().map(|lease| lease.id).collect() };
        let sent = since_boot();
        // A failure is ignored: the leases stay due, so the next periodic check retries them.
        if let Ok(Response::LeasesRenewed { ended }) = pool.ask_leader(&request).await {
            batch.iter().for_each(|lease| lease.renewed(sent, ended.contains(&lease.id)));
        }
    }
}

/// Maximum number of background releases in flight: as many requests as a node runs for one client.
/// During an outage, each cancelled claim would otherwise keep a task that retries.
const RELEASES_MAX: usize = 64;
/// Delay between attempts to release a lock or to end a lease.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How often the client looks for leases to renew: a tenth of the shortest allowed time to live.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_lease_lasts_from_its_last_renewal_and_stays_ended() {
        let sent = since_boot();
        let lease = Lease::new(1, Duration::from_secs(100), sent);
        assert!(lease.is_live() && lease.due() == sent + Duration::from_secs(33));
        lease.renewed(sent + Duration::from_secs(5), false);
        lease.renewed(sent, false);
        assert_eq!(
            *lease.end().borrow(),
            sent + Duration::from_secs(104),
            "an older answer does not shorten the lease"
        );
        lease.renewed(sent, true);
        lease.ended().await;
        lease.renewed(since_boot(), false);
        assert!(!lease.is_live());
    }

    #[test]
    fn a_lease_with_an_overdue_release_is_not_renewed() {
        let sent = since_boot();
        let lease = Lease::new(1, Duration::from_secs(100), sent);
        assert!(!lease.wants_renewal(sent) && lease.wants_renewal(sent + Duration::from_secs(30)));
        lock(&lease.releasing).insert(1, sent + Duration::from_secs(29));
        assert!(lease.wants_renewal(sent + Duration::from_secs(30)), "the release is not overdue yet");
        assert!(!lease.wants_renewal(sent + Duration::from_secs(70)));
    }
}
