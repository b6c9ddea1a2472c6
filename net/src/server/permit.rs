//! An operation's permit under its caller's limit on running requests.

use std::cell::Cell;
use std::sync::Arc;

use tokio::sync::OwnedSemaphorePermit;

tokio::task_local! {
    static PERMIT: Cell<Option<OwnedSemaphorePermit>>;
}

/// Runs `operation` under `permit`, and returns the permit with the result.
pub(super) async fn with_permit<T>(
    permit: Option<OwnedSemaphorePermit>,
    operation: impl Future<Output = T>,
) -> (T, Option<OwnedSemaphorePermit>) {
    PERMIT.scope(Cell::new(permit), async { (operation.await, PERMIT.with(Cell::take)) }).await
}

/// Awaits `wait`, during which the current operation does not count as running. The limits on
/// connections and their streams bound the number of such waits. Public only for graven's node.
#[doc(hidden)]
pub async fn without_permit<T>(wait: impl Future<Output = T>) -> T {
    let permits = PERMIT.try_with(Cell::take).ok().flatten().map(|permit| Arc::clone(permit.semaphore()));
    let waited = wait.await;
    if let Some(permits) = permits {
        let permit = permits.acquire_owned().await.ok();
        PERMIT.with(|held| held.set(permit));
    }
    waited
}
