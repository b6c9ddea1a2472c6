//! Clients that compete for a few locks and elections while the cluster is under faults.
//!
//! They share one process, so each grant is checked against the leases that the other clients hold
//! at that moment. Some clients release a lock, some stop waiting, and some close their connections
//! and let the lease expire. After the faults end, every lock must become free.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use graven::{Client, ErrorCode, Held, LockKind, RequestError, Session, since_boot};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::clients::ClientContext;
use crate::check::Violation;
use crate::rng::Rng;

const HOLDERS: usize = 6;
const LOCKS: [(LockKind, &str); 3] =
    [(LockKind::Lock, "backup"), (LockKind::Lock, "report"), (LockKind::Election, "backup")];
/// Shorter than many faults, so that leases expire.
const TTL: Duration = Duration::from_secs(2);
/// The lease with which a client takes each lock at the end. It must not expire, also where a
/// renewal takes two round trips of 600 ms.
const LAST_TTL: Duration = Duration::from_secs(10);
/// Longest time for which a client holds a lock.
const HOLD_MS: u64 = 30;
/// Time for a lock to become free after the faults: a lease, an election, and one turn of each
/// client.
const FREE_WITHIN: Duration = Duration::from_secs(30);
const AGAIN: Duration = Duration::from_millis(50);

/// Current holder of each lock, as the clients know it.
#[derive(Debug, Default)]
struct Holds(Mutex<BTreeMap<(LockKind, &'static str), Hold>>);

#[derive(Debug)]
struct Hold {
    holder: usize,
    fence: u64,
    /// Deadline of the holder's lease; `None` once the lock is released.
    until: Option<watch::Receiver<Duration>>,
}

impl Holds {
    /// Notes a grant to `holder`, and checks it against the previous one.
    fn enter(&self, lock: (LockKind, &'static str), holder: usize, held: &Held) -> Result<(), Violation> {
        let (fence, until) = (held.fence(), Some(held.session().deadline()));
        let before = self.lock().insert(lock, Hold { holder, fence, until });
        let Some(before) = before else { return Ok(()) };
        let counts = before.until.is_some_and(|until| *until.borrow() > since_boot());
        if counts || fence <= before.fence {
            let detail = format!(
                "holder {holder} got {lock:?} with fence {fence}; holder {} had it with {}, still held: {counts}",
                before.holder, before.fence
            );
            return Err(Violation { property: "locks", detail });
        }
        Ok(())
    }

    /// Notes that `holder` no longer relies on the lock.
    fn leave(&self, lock: (LockKind, &'static str), holder: usize) {
        if let Some(hold) = self.lock().get_mut(&lock).filter(|hold| hold.holder == holder) {
            hold.until = None;
        }
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, BTreeMap<(LockKind, &'static str), Hold>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Starts all holders.
pub(super) fn start(context: &ClientContext, rng: &mut Rng, tasks: &mut JoinSet<()>) {
    let holds = Arc::new(Holds::default());
    for number in 0..HOLDERS {
        let holder = Holder { number, context: context.clone(), holds: Arc::clone(&holds), rng: rng.fork() };
        tasks.spawn(async move {
            let journal = holder.context.journal.clone();
            if let Err(violation) = holder.run().await {
                journal.violated(violation);
            }
        });
    }
}

struct Holder {
    number: usize,
    context: ClientContext,
    holds: Arc<Holds>,
    rng: Rng,
}

impl Holder {
    async fn run(mut self) -> Result<(), Violation> {
        while !self.context.journal.is_closing() {
            let Ok(client) = Client::lazy(self.context.config.clone()) else { return Ok(()) };
            let Ok(session) = client.session(TTL).await else {
                tokio::time::sleep(AGAIN).await;
                continue;
            };
            for _ in 0..self.rng.between(5, 200) {
                let lock = *self.rng.pick(&LOCKS);
                let patience = Duration::from_millis(if self.rng.chance(900) { 10_000 } else { self.rng.below(100) });
                // A client that stops waiting leaves the queue.
                let Ok(held) = tokio::time::timeout(patience, claim(&session, lock)).await else { continue };
                let held = match held {
                    Ok(held) => held,
                    Err(error) => {
                        self.check_error(&error)?;
                        break;
                    }
                };
                self.holds.enter(lock, self.number, &held)?;
                self.context.journal.holds.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep(Duration::from_millis(self.rng.below(HOLD_MS))).await;
                self.holds.leave(lock, self.number);
                if self.rng.chance(5) {
                    // The cluster is not informed, so the lock stays taken until the lease expires.
                    client.close().await;
                    break;
                }
                held.release().await;
                if self.context.journal.is_closing() {
                    break;
                }
            }
        }
        self.all_become_free().await
    }

    /// Checks that every lock becomes free after its holder has gone.
    async fn all_become_free(&self) -> Result<(), Violation> {
        let stuck = |what: &dyn std::fmt::Display| Violation {
            property: "locks",
            detail: format!("holder {} at the end: {what}", self.number),
        };
        let free = async {
            let client = Client::connect(self.context.config.clone()).await.map_err(|error| stuck(&error))?;
            let session = client.session(LAST_TTL).await.map_err(|error| stuck(&error))?;
            for lock in LOCKS {
                let held = claim(&session, lock).await.map_err(|error| stuck(&error))?;
                self.holds.enter(lock, self.number, &held)?;
                self.holds.leave(lock, self.number);
                held.release().await;
            }
            Ok(())
        };
        tokio::time::timeout(FREE_WITHIN, free).await.unwrap_or_else(|_| Err(stuck(&"a lock does not become free")))
    }

    /// Accepts only an expired session, which injected faults can cause.
    fn check_error(&self, error: &RequestError) -> Result<(), Violation> {
        if error.code() == ErrorCode::SessionExpired {
            return Ok(());
        }
        Err(Violation { property: "locks", detail: format!("holder {} got no lock: {error}", self.number) })
    }
}

async fn claim(session: &Session, (kind, name): (LockKind, &str)) -> Result<Held, RequestError> {
    match kind {
        LockKind::Lock => session.lock(name).await,
        LockKind::Election => session.campaign(name, "value").await,
    }
}
