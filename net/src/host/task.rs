//! Spawns tokio tasks in a way that keeps the binary small, by instantiating tokio's generic task
//! code only once.
//!
//! `tokio::spawn` is instantiated four times for every type of future, at about 3 KB each. The
//! functions here box the work and its result, so that all tasks share one instance.
//!
//! A panic ends only the task in which it occurs. That suits a task that serves one request. Panics
//! in tasks that a node cannot do without are reported to a [`Supervisor`].

use std::any::Any;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use futures_core::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::task::{AbortHandle, JoinError};

/// Like `tokio::spawn`. Within [`Supervisor::scope`], the task is supervised.
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    JoinHandle(spawn_erased(Box::pin(Erasing(Box::pin(future) as BoxFuture<'static, T>))), PhantomData)
}

/// Like [`spawn`], on `runtime`.
pub(crate) fn spawn_on<T: Send + 'static>(runtime: &Handle, future: BoxFuture<'static, T>) -> JoinHandle<T> {
    let erased: BoxFuture<'static, Erased> = Box::pin(Erasing(future));
    JoinHandle(runtime.spawn(supervised(erased)), PhantomData)
}

/// Like `tokio::task::spawn_blocking`.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    JoinHandle(spawn_blocking_erased(Box::new(move || Box::new(work()))), PhantomData)
}

/// Boxes a future, so that a `JoinSet` or a runtime is not instantiated again for this future's
/// type.
pub fn boxed<'a, T>(future: impl Future<Output = T> + Send + 'a) -> BoxFuture<'a, T> {
    Box::pin(future)
}

/// Wraps `future`, so that a panic in it is reported to the [current](Supervisor::current)
/// supervisor, if there is one.
#[must_use]
pub fn supervised<T: 'static>(future: BoxFuture<'static, T>) -> BoxFuture<'static, T> {
    match Supervisor::current() {
        Some(supervisor) => supervisor.watch(future),
        None => future,
    }
}

/// Watches threads and tasks, and calls a callback when one of them panics.
#[derive(Clone, Default)]
pub struct Supervisor(Arc<OnceLock<Box<dyn Fn() + Send + Sync>>>);

tokio::task_local! {
    static SUPERVISOR: Supervisor;
}

impl Supervisor {
    /// Sets the callback for panics. The panicking thread calls it while unwinding. Only the first
    /// call of `on_panic` has an effect.
    pub fn on_panic(&self, report: impl Fn() + Send + Sync + 'static) {
        self.0.get_or_init(|| Box::new(report));
    }

    /// Forwards all panic reports to the supervisor `other`. This is for tasks that were started
    /// before `other` existed.
    pub fn report_to(&self, other: &Supervisor) {
        let other = other.clone();
        self.on_panic(move || drop(other.guard()));
    }

    /// The supervisor in whose [scope](Supervisor::scope) the caller runs.
    #[must_use]
    pub fn current() -> Option<Supervisor> {
        SUPERVISOR.try_with(Supervisor::clone).ok()
    }

    /// Runs the future `start`, and watches the tasks that it [spawns](spawn) directly. Tasks
    /// spawned by those tasks are not watched.
    pub fn scope<F: Future>(&self, start: F) -> impl Future<Output = F::Output> + use<F> {
        SUPERVISOR.scope(self.clone(), start)
    }

    /// Wraps `future`, so that a panic in it is reported to this supervisor.
    #[must_use]
    pub fn watch<T: 'static>(&self, future: BoxFuture<'static, T>) -> BoxFuture<'static, T> {
        let supervisor = self.clone();
        Box::pin(async move {
            let _guard = supervisor.guard();
            future.await
        })
    }

    /// Returns a guard that reports to this supervisor if the guard is dropped during a panic.
    #[must_use]
    pub fn guard(&self) -> PanicGuard {
        PanicGuard(self.clone())
    }
}

impl std::fmt::Debug for Supervisor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Supervisor")
    }
}

/// See [`Supervisor::guard`].
#[derive(Debug)]
pub struct PanicGuard(Supervisor);

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if let Some(report) = self.0.0.get().filter(|_| std::thread::panicking()) {
            report();
        }
    }
}

type Erased = Box<dyn Any + Send>;

#[inline(never)]
fn spawn_erased(future: BoxFuture<'static, Erased>) -> tokio::task::JoinHandle<Erased> {
    tokio::spawn(supervised(future))
}

#[inline(never)]
fn spawn_blocking_erased(work: Box<dyn FnOnce() -> Erased + Send>) -> tokio::task::JoinHandle<Erased> {
    tokio::task::spawn_blocking(work)
}

/// A future that boxes the result of another future. Unlike an `async` block, this type is
/// instantiated only once per result type.
struct Erasing<T>(BoxFuture<'static, T>);

impl<T: Send + 'static> Future for Erasing<T> {
    type Output = Erased;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Erased> {
        self.0.as_mut().poll(cx).map(|result| Box::new(result) as Erased)
    }
}

/// A handle that resolves to the result of a task. Dropping the handle does not cancel the task.
#[derive(Debug)]
pub struct JoinHandle<T>(tokio::task::JoinHandle<Erased>, PhantomData<fn() -> T>);

impl<T> JoinHandle<T> {
    /// Cancels the task. A blocking task that has already started cannot be cancelled.
    pub fn abort(&self) {
        self.0.abort();
    }

    /// A handle that can only cancel the task.
    #[must_use]
    pub fn abort_handle(&self) -> AbortHandle {
        self.0.abort_handle()
    }

    /// Whether the task has ended.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.0.is_finished()
    }
}

impl<T: 'static> Future for JoinHandle<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(cx).map_ok(|result| *result.downcast().expect("the task was spawned with this type"))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test]
    async fn only_the_panic_of_a_task_that_began_in_the_scope_is_reported() {
        let supervisor = Supervisor::default();
        let reports = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&reports);
        supervisor.on_panic(move || _ = counter.fetch_add(1, Ordering::Relaxed));

        let serves_a_request = async { spawn(async { panic!("a request") }).await.is_err() };
        assert!(supervisor.scope(async { spawn(serves_a_request).await }).await.expect("it goes on"));
        let cancelled = async {
            let task = spawn(std::future::pending::<()>());
            tokio::task::yield_now().await;
            task.abort();
            task.await
        };
        assert!(supervisor.scope(cancelled).await.is_err());
        assert_eq!(reports.load(Ordering::Relaxed), 0);

        assert!(supervisor.scope(async { spawn(async { panic!("in the background") }).await }).await.is_err());
        assert_eq!(reports.load(Ordering::Relaxed), 1);
    }
}
