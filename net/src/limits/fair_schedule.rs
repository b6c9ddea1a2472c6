//! Fair scheduling of connection tasks on a shared thread: one long-running task at a time.
//!
//! One poll (a "run") of a connection's task sends up to 130 KB, which takes 100 us and more. To
//! answer one append, a task must run several times, each time after all other ready tasks. Without
//! this module, an append took 30 ms next to fifty connections that read the log at full speed.
//!
//! So a task whose runs are long needs a permit for its next run. A schedule has one permit, and an
//! endpoint one schedule for each thread. The permit is released after all other ready tasks have
//! run and the socket was polled. A short task then waits for at most one long run, however many
//! connections are busy. Total throughput stays the same.
//!
//! A saturated thread releases the permit only some hundred times a second. So two kinds of long
//! runs need none: an isolated one, which was probably preempted, and the first [`FREE_POLLS`] of a
//! task, in which its connection opens.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use crate::lock::lock;

/// A semaphore with a single permit. Tasks whose polls are slow must take the permit in turn, so
/// that they do not delay quick tasks.
#[derive(Debug, Default)]
pub(crate) struct FairSchedule(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    permit: Permit,
    /// The tasks that wait for the permit. Each connection has at most one entry.
    waiting: VecDeque<WaitingTask>,
    last_number: u64,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Permit {
    #[default]
    Free,
    /// A task has taken the permit. The permit is released once all other ready tasks have run.
    Taken,
    /// The permit is reserved for the task with this id, which has been woken to take it.
    Given(u64),
}

#[derive(Debug)]
struct WaitingTask {
    number: u64,
    waker: Waker,
}

impl FairSchedule {
    /// Acquires the permit for task `number`, or registers the task's waker and returns `false`.
    fn acquire(&self, number: u64, waker: &Waker) -> bool {
        let mut state = lock(&self.0);
        if state.permit == Permit::Free || state.permit == Permit::Given(number) {
            state.permit = Permit::Taken;
            return true;
        }
        match state.waiting.iter_mut().find(|task| task.number == number) {
            Some(task) => task.waker.clone_from(waker),
            None => state.waiting.push_back(WaitingTask { number, waker: waker.clone() }),
        }
        false
    }

    /// Hands the permit to the next waiting task.
    fn release(&self) {
        let mut state = lock(&self.0);
        let next = state.waiting.pop_front();
        state.permit = next.as_ref().map_or(Permit::Free, |task| Permit::Given(task.number));
        drop(state);
        if let Some(task) = next {
            task.waker.wake();
        }
    }

    fn forget(&self, number: u64) {
        let mut state = lock(&self.0);
        state.waiting.retain(|task| task.number != number);
        let was_given = state.permit == Permit::Given(number);
        drop(state);
        if was_given {
            self.release();
        }
    }
}

impl Wake for FairSchedule {
    fn wake(self: Arc<Self>) {
        self.release();
    }
}

/// Wraps a task for fair scheduling. A poll is long if it takes more than [`LONG`]. If the last
/// poll was long, and so was one of the three polls before it, the task must acquire the permit of
/// its [`FairSchedule`] before its next poll.
pub(crate) struct FairTask {
    task: Pin<Box<dyn Future<Output = ()> + Send>>,
    schedule: Arc<FairSchedule>,
    number: u64,
    /// One bit for each recent poll of the task, set if that poll was slow. The lowest bit is the
    /// most recent poll.
    long_polls: u8,
    /// How many more slow polls this task may make before fair scheduling applies to it. New tasks
    /// are exempt at first.
    free_polls: u8,
}

impl FairTask {
    pub(crate) fn new(schedule: Arc<FairSchedule>, task: Pin<Box<dyn Future<Output = ()> + Send>>) -> FairTask {
        let mut state = lock(&schedule.0);
        state.last_number += 1;
        let number = state.last_number;
        drop(state);
        FairTask { task, schedule, number, long_polls: 0, free_polls: FREE_POLLS }
    }
}

impl Future for FairTask {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let needs_permit = self.long_polls & 1 != 0 && self.long_polls & 0b1110 != 0;
        if needs_permit && !self.schedule.acquire(self.number, context.waker()) {
            return Poll::Pending;
        }

        if needs_permit {
            // Schedule the release of the permit, with a waker that releases it when woken.
            // `yield_now` wakes that waker after all other ready tasks have run and the socket was
            // polled. Do this before polling the task, so that a panic cannot leak the permit.
            let permit = Waker::from(self.schedule.clone());
            let _ = pin!(tokio::task::yield_now()).poll(&mut Context::from_waker(&permit));
        }

        let begun = Instant::now();
        let polled = self.task.as_mut().poll(context);
        let is_long = begun.elapsed() > LONG;
        self.long_polls = (self.long_polls << 1) | u8::from(is_long && self.free_polls == 0);
        self.free_polls = self.free_polls.saturating_sub(u8::from(is_long));
        polled
    }
}

impl Drop for FairTask {
    fn drop(&mut self) {
        self.schedule.forget(self.number);
    }
}

/// A poll of a connection's task that takes longer than this counts as long. Handling one append
/// takes 10 to 20 us; sending a full batch of packets takes 60 us and more.
const LONG: Duration = Duration::from_micros(40);
/// How many slow polls a new task may make before fair scheduling applies to it. Even on a slow
/// host this covers connection setup, opening a session, and the appends before a client switches
/// to TCP.
const FREE_POLLS: u8 = 64;

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    /// Wraps `task` as if it had already used up its [`FREE_POLLS`].
    fn aged(schedule: &Arc<FairSchedule>, task: Pin<Box<dyn Future<Output = ()> + Send>>) -> FairTask {
        let mut task = FairTask::new(schedule.clone(), task);
        task.free_polls = 0;
        task
    }

    #[tokio::test]
    async fn a_new_task_needs_no_permit() {
        let (schedule, done) = (Arc::new(FairSchedule::default()), Arc::new(AtomicUsize::new(0)));
        assert!(schedule.acquire(0, Waker::noop()));
        let mut task = FairTask::new(schedule, Box::pin(work(1000, done.clone())));
        for _ in 0..2 * FREE_POLLS {
            let _ = Pin::new(&mut task).poll(&mut Context::from_waker(Waker::noop()));
        }
        assert_eq!(done.load(Ordering::Relaxed), usize::from(FREE_POLLS) + 2);
    }

    /// Simulates a CPU-heavy task. In each of `times` iterations, it spins for longer than
    /// [`LONG`], increments `done` and yields.
    async fn work(times: usize, done: Arc<AtomicUsize>) {
        for _ in 0..times {
            let begun = Instant::now();
            while begun.elapsed() <= 2 * LONG {}
            done.fetch_add(1, Ordering::Relaxed);
            let mut woken = false;
            std::future::poll_fn(|context| {
                context.waker().wake_by_ref();
                if std::mem::replace(&mut woken, true) { Poll::Ready(()) } else { Poll::Pending }
            })
            .await;
        }
    }

    #[tokio::test]
    async fn a_short_task_waits_for_one_long_run_at_a_time() {
        let (schedule, done) = (Arc::new(FairSchedule::default()), Arc::new(AtomicUsize::new(0)));
        let mut tasks = tokio::task::JoinSet::new();
        for _ in 0..50 {
            tasks.spawn(aged(&schedule, Box::pin(work(10, done.clone()))));
        }
        let mut most = 0;
        // A task is throttled only after its second slow poll.
        while done.load(Ordering::Relaxed) < 100 {
            tokio::task::yield_now().await;
        }
        for _ in 0..20 {
            let before = done.load(Ordering::Relaxed);
            tokio::task::yield_now().await;
            most = most.max(done.load(Ordering::Relaxed) - before);
        }
        assert!(most <= 2, "{most} long runs before a short one");
        while tasks.join_next().await.is_some() {}
        assert_eq!(done.load(Ordering::Relaxed), 500, "all tasks completed");
        assert_eq!(lock(&schedule.0).waiting.len(), 0);
    }

    #[tokio::test]
    async fn a_panicking_task_does_not_block_the_others() {
        let (schedule, done) = (Arc::new(FairSchedule::default()), Arc::new(AtomicUsize::new(0)));
        let panics = {
            let done = done.clone();
            async move {
                work(3, done).await;
                panic!("on purpose");
            }
        };
        let panics = tokio::spawn(aged(&schedule, Box::pin(panics)));
        let other = tokio::spawn(aged(&schedule, Box::pin(work(20, done.clone()))));
        assert!(panics.await.is_err_and(|error| error.is_panic()));
        tokio::time::timeout(Duration::from_secs(60), other)
            .await
            .expect("the other task is blocked")
            .expect("the other task panicked");
        assert_eq!(done.load(Ordering::Relaxed), 23);
    }

    #[tokio::test]
    async fn a_permit_reserved_for_an_aborted_task_is_released() {
        let (schedule, done) = (Arc::new(FairSchedule::default()), Arc::new(AtomicUsize::new(0)));
        let mut tasks = tokio::task::JoinSet::new();
        for round in 0..100 {
            let aborted = tasks.spawn(aged(&schedule, Box::pin(work(1000, done.clone()))));
            tasks.spawn(aged(&schedule, Box::pin(work(3, done.clone()))));
            for _ in 0..round % 7 {
                tokio::task::yield_now().await;
            }
            aborted.abort();
        }
        while tasks.join_next().await.is_some() {}
        // Let the scheduler run: the permit is released only some time after the last task has used
        // it.
        tokio::task::yield_now().await;
        tokio::task::yield_now().await;
        assert_eq!(lock(&schedule.0).permit, Permit::Free);
    }
}
