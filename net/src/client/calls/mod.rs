//! Keeps the calls on one client independent of each other.
//!
//! A caller may drop its future, or stop polling it, at any time. So that future holds no lock,
//! permit or place in a queue. Work that needs one runs in a task of the client
//! ([`ConnectionPool::call`]), and the caller's future only awaits the result.
//!
//! A call has one deadline for all its queues and requests: the client's timeout after its last
//! [`progress`].

pub(crate) mod queue;
pub(crate) mod runtime;

use std::cell::Cell;
use std::sync::Arc;

use futures_core::future::BoxFuture;
use graven_protocol::{ErrorCode, Failure, Outcome};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use self::queue::Queue;
use self::runtime::vanished;
use super::connection::pool::ConnectionPool;

/// Maximum number of short requests in flight. A node allows 256 streams on a connection, and
/// replaces used ones in steps of 32. The rest is for urgent requests and the first that wait.
const REQUESTS_MAX: usize = 176;
/// Maximum number of calls to the program that embeds the nodes.
const PROGRAM_CALLS_MAX: usize = 256;
/// Maximum number of periodic requests of subscriptions in flight. On a long path, many followers
/// then poll less often, and leave the connection to other calls.
const POLLS_MAX: usize = 16;

tokio::task_local! {
    static PROGRESS: Cell<Progress>;
}

#[derive(Debug, Clone, Copy)]
struct Progress {
    began: Instant,
    /// The last answer to this call, or to one ahead of it in a queue.
    answered: Option<Instant>,
}

/// The budget that a request uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Budget {
    /// Queues with the client's other short requests.
    Short,
    /// Never queues: renewals, and requests that must not wait behind those for a missing leader.
    Urgent,
    /// Waits at the node, and so takes a [seat](super::connection::seats).
    Waiting,
    /// Goes to the program that embeds the nodes, which may take any time.
    Program,
}

/// The queues of the budgets that have one.
#[derive(Debug)]
pub(crate) struct Budgets {
    short: Arc<Queue>,
    program: Arc<Queue>,
    /// The periodic requests of subscriptions.
    pub(crate) polls: Arc<Queue>,
}

impl Default for Budgets {
    fn default() -> Budgets {
        Budgets {
            short: Queue::new(REQUESTS_MAX),
            program: Queue::new(PROGRAM_CALLS_MAX),
            polls: Queue::new(POLLS_MAX),
        }
    }
}

/// When the current call began, got its last answer, or saw its queue move. Outside a call, now.
pub(crate) fn progress() -> Instant {
    let Ok(Progress { began, answered }) = PROGRESS.try_with(Cell::get) else { return Instant::now() };
    answered.unwrap_or(began).max(began)
}

/// Counts the current call's timeout from an answer that came `at` that time,
/// unless it has made progress since.
pub(crate) fn note_progress(at: Instant) {
    let _ =
        PROGRESS.try_with(|progress| progress.update(|own| Progress { answered: own.answered.max(Some(at)), ..own }));
}

/// Counts `result` as progress of the current call, if it is the cluster's answer.
pub(crate) fn note_answer<T>(result: &Result<T, Failure>) {
    if !matches!(result, Err(Failure { code: ErrorCode::Unavailable | ErrorCode::Timeout, .. })) {
        note_progress(Instant::now());
    }
}

/// Runs `work` as a call whose timeout counts from `began`. Only for the client's own tasks.
pub(crate) fn as_call<F: Future>(began: Instant, work: F) -> impl Future<Output = F::Output> {
    PROGRESS.scope(Cell::new(Progress { began, answered: None }), work)
}

impl ConnectionPool {
    /// Runs `work` in a task of the client, which is aborted if this future is dropped. Work that
    /// is a part of another call runs in that call's task.
    pub(crate) async fn call<T: Send + 'static>(
        &self,
        work: BoxFuture<'static, Result<T, Failure>>,
    ) -> Result<T, Failure> {
        if PROGRESS.try_with(|_| ()).is_ok() {
            return work.await;
        }
        self.runtime.check()?;
        self.maybe_reconnect_after_pause();

        let task = self.runtime.spawn(as_call(Instant::now(), work));
        let _abort = AbortOnDrop(task.abort_handle());
        match self.runtime.result_of(task).await? {
            Ok(result) => result,
            Err(cause) if cause.is_panic() => std::panic::resume_unwind(cause.into_panic()),
            Err(_) => Err(vanished(Outcome::Unknown)),
        }
    }

    /// Runs `send` as a [call](ConnectionPool::call), once `budget` has room. `send` must end by
    /// the [deadline](ConnectionPool::deadline).
    pub(crate) fn request<T: Send + 'static>(
        self: &Arc<Self>,
        budget: Budget,
        send: BoxFuture<'static, Result<T, Failure>>,
    ) -> BoxFuture<'_, Result<T, Failure>> {
        Box::pin(async move {
            let turn = match budget {
                Budget::Short => Some(self.budgets.short.line_up_within(self.timeout)),
                Budget::Program => Some(self.budgets.program.line_up_within(self.timeout)),
                Budget::Urgent | Budget::Waiting => None,
            };

            let pool = self.clone();
            let queued = async move {
                let _place = if let Some(turn) = turn { turn.await } else { None };
                pool.check_deadline()?;
                let result = send.await;
                note_answer(&result);
                result
            };
            self.call(Box::pin(queued)).await
        })
    }

    /// The deadline of the current call.
    pub(crate) fn deadline(&self) -> Instant {
        progress() + self.timeout
    }

    /// Refuses the current call if its time has run out in a queue.
    pub(crate) fn check_deadline(&self) -> Result<(), Failure> {
        if Instant::now() < self.deadline() { Ok(()) } else { Err(self.timed_out(false)) }
    }
}

struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}
