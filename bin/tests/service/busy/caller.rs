//! A task's way to call the client: it mistreats futures, and checks deadlines and errors.

use std::fmt::Debug;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use graven::{AppendError, ErrorCode, Failure, Outcome, RequestError, StreamError, SubscribeError};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use super::TIMEOUT;
use super::health::Clock;
use super::state::Service;
use crate::findings::{locked, panic_on_purpose};

/// How long an abandoned future is kept: longer than any other call may wait.
const ABANDONED: Duration = Duration::from_secs(60);

/// The result of a call; `None` if the call was cancelled or overdue.
pub(super) type Answer<T> = Option<Result<T, Failure>>;

pub(super) struct Caller {
    pub(super) service: Arc<Service>,
    pub(super) rng: StdRng,
    pub(super) manner: Manner,
    pub(super) clock: Clock,
    /// A fault after this time excuses a failure.
    pub(super) began: Instant,
    has_napped: bool,
}

/// The mishaps that a caller's futures may meet.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Manner {
    /// Polls each future to its end.
    Patient,
    /// Also cancels and panics.
    Hasty,
    /// Also stops polling.
    Careless,
}

enum Mishap {
    Cancel,
    Panic,
    Nap(Duration),
    Abandon,
}

impl Caller {
    pub(super) fn new(service: &Arc<Service>, seed: u64) -> Caller {
        Caller {
            service: service.clone(),
            rng: StdRng::seed_from_u64(seed),
            manner: Manner::Patient,
            clock: Clock::Running,
            began: Instant::now(),
            has_napped: false,
        }
    }

    pub(super) fn fork(&mut self) -> Caller {
        Caller::new(&self.service, self.rng.random())
    }

    /// Makes a call that the cluster may refuse for any reason.
    pub(super) async fn call<T: Send>(&mut self, name: &str, call: impl Call<T>) -> Answer<T> {
        let mut answer = None;
        self.drive(name, Box::pin(async { answer = Some(call.answer().await) })).await;

        if let Some(result) = &answer {
            self.service.count(if self.is_calm() { "answers in calm" } else { "answers near faults" });
            if let Err(failure) = result
                && is_transient(failure)
            {
                self.check_failure(name, failure);
            }
        }
        answer
    }

    /// Makes a call that only a fault can make fail.
    pub(super) async fn ok<T: Send>(&mut self, name: &str, call: impl Call<T>) -> Option<T> {
        let answer = self.call(name, call).await;
        self.expect_success(name, answer)
    }

    /// Makes a call that must be refused with `code`.
    pub(super) async fn refused<T: Send>(
        &mut self,
        name: &str,
        code: ErrorCode,
        call: impl Call<T>,
    ) -> Option<Failure> {
        match self.call(name, call).await?.map(drop) {
            Err(failure) if is_transient(&failure) => None,
            Err(failure) if failure.code == code && failure.outcome == Outcome::Refused => Some(failure),
            other => {
                self.check(name, false, other);
                None
            }
        }
    }

    pub(super) fn expect_success<T>(&self, name: &str, answer: Answer<T>) -> Option<T> {
        answer?.inspect_err(|failure| self.check(name, is_transient(failure), failure)).ok()
    }

    pub(super) fn check(&self, name: &str, is_right: bool, answer: impl Debug) {
        if !is_right {
            self.service.findings.add(format!("wrong answer: {name}"), format!("{answer:?}"));
        }
    }

    pub(super) fn check_failure(&self, name: &str, failure: &Failure) {
        self.service.count("failures");
        self.check(name, is_transient(failure), failure);
        if self.is_calm() {
            let example = format!("after {:.1?}, {:?}: {failure}", self.began.elapsed(), failure.outcome);
            self.service.findings.add(format!("failed without a fault: {name}"), example);
        }
    }

    /// Whether a failure has no excuse. A call may miss its own timeout while it is not polled.
    pub(super) fn is_calm(&self) -> bool {
        !self.has_napped && self.service.health.is_calm_since(self.began)
    }

    async fn drive(&mut self, name: &str, mut call: BoxFuture<'_, ()>) {
        if self.manner != Manner::Patient && self.service.is_closing.load(Ordering::Relaxed) {
            return;
        }
        let Some(mishap) = self.choose_mishap() else {
            let _ = self.poll_up_to(usize::MAX, name, &mut call).await;
            return;
        };

        let polls = if self.rng.random() { 1 } else { self.rng.random_range(2..6) };
        let delay_ms = self.rng.random_range(0..20_u64).saturating_sub(10);
        if self.poll_up_to(polls, name, &mut call).await.is_ready() {
            return;
        }
        // Meanwhile the client's own tasks take the call to a later stage.
        if delay_ms > 0 {
            sleep(Duration::from_millis(delay_ms)).await;
        }

        self.service.count("mishaps");
        match mishap {
            Mishap::Cancel => {}
            Mishap::Panic => panic_on_purpose(),
            Mishap::Abandon => sleep(ABANDONED).await,
            Mishap::Nap(time) => {
                self.has_napped = true;
                sleep(time).await;
                let _ = self.poll_up_to(usize::MAX, name, &mut call).await;
            }
        }
    }

    fn choose_mishap(&mut self) -> Option<Mishap> {
        match (self.manner, self.rng.random_range(0..32)) {
            (Manner::Patient, _) => None,
            (_, 0..4) => Some(Mishap::Cancel),
            (_, 4) => Some(Mishap::Panic),
            (Manner::Careless, 5..8) => Some(Mishap::Nap(2 * TIMEOUT / self.rng.random_range(1..20))),
            (Manner::Careless, 8..10) => Some(Mishap::Abandon),
            _ => None,
        }
    }

    /// Polls `call` at most `polls` times. An overdue call is reported, and counts as ready.
    async fn poll_up_to(&self, mut polls: usize, name: &str, call: &mut BoxFuture<'_, ()>) -> Poll<()> {
        let _open = locked(&self.service.open_calls).clone();
        let limited = poll_fn(|context| {
            let state = call.as_mut().poll(context);
            polls -= 1;
            if state.is_ready() || polls == 0 { Poll::Ready(state) } else { Poll::Pending }
        });

        // The deadline comes first, so that its timer cannot hide a lost wake-up.
        tokio::select! {
            biased;
            () = self.service.health.overdue(self.clock) => {
                let example = format!("no answer after {:.1?}", self.began.elapsed());
                self.service.findings.add(format!("overdue: {name}"), example);
                Poll::Ready(())
            }
            state = limited => state,
        }
    }
}

fn is_transient(failure: &Failure) -> bool {
    matches!(failure.code, ErrorCode::Unavailable | ErrorCode::Timeout | ErrorCode::SessionExpired)
}

/// Makes a [`Call`] of a future that has no error.
pub(super) async fn infallible<T>(future: impl Future<Output = T>) -> Result<T, Failure> {
    Ok(future.await)
}

/// A future with any of the client's error types.
pub(super) trait Call<T>: Send {
    fn answer<'a>(self) -> BoxFuture<'a, Result<T, Failure>>
    where
        Self: 'a;
}

impl<T, E: ClientError, F: Future<Output = Result<T, E>> + Send> Call<T> for F {
    fn answer<'a>(self) -> BoxFuture<'a, Result<T, Failure>>
    where
        Self: 'a,
    {
        Box::pin(async { self.await.map_err(E::unwrap_failure) })
    }
}

trait ClientError {
    fn unwrap_failure(self) -> Failure;
}

impl ClientError for Failure {
    fn unwrap_failure(self) -> Failure {
        self
    }
}

macro_rules! client_errors {
    ($($error:ty),*) => {$(
        impl ClientError for $error {
            fn unwrap_failure(self) -> Failure {
                self.into_failure()
            }
        }
    )*};
}

client_errors!(AppendError, RequestError, StreamError, SubscribeError);
