//! Spawns tokio tasks in a way that keeps the binary small, by instantiating tokio's generic task
//! code only once.
//!
//! `tokio::spawn` is instantiated four times for every type of future, at about 3 KB each. The
//! functions here box the work and its result, so that all tasks share one instance.

use std::any::Any;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_core::future::BoxFuture;
use tokio::task::{AbortHandle, JoinError};

/// Like `tokio::spawn`.
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    JoinHandle(spawn_erased(Box::pin(Erasing(Box::pin(future) as BoxFuture<'static, T>))), PhantomData)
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

type Erased = Box<dyn Any + Send>;

#[inline(never)]
fn spawn_erased(future: BoxFuture<'static, Erased>) -> tokio::task::JoinHandle<Erased> {
    tokio::spawn(future)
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

/// The result of a task. Dropping the handle does not cancel the task.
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
