//! Sends snapshots to one receiver after the other.
//!
//! When the sender or a shared disk is the bottleneck, two concurrent transfers take as long as two
//! consecutive ones. But with concurrent transfers a majority has the snapshot later, and both slow
//! down appends. So only one transfer is active at a time. Waiting transfers send a chunk now and
//! then, so that their receivers do not time out.
//!
//! A transfer that is slow for another reason, such as a distant receiver or a rate limit, is
//! exempt: it neither delays the others nor waits for them.

use std::pin::pin;
use std::time::Duration;

use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, timeout};

/// Makes the snapshot transfers from this node take turns, so that only one sends at full speed.
#[derive(Debug)]
pub(super) struct SerialTransfers {
    /// Held by the one snapshot transfer that may currently send at full speed.
    active: Mutex<()>,
    /// If sending one chunk takes longer than this, the active snapshot transfer lets the next
    /// waiting transfer become active.
    stall: Duration,
    /// A snapshot transfer that waits for another transfer still sends one chunk at this interval,
    /// so that its receiver does not time out.
    wait_max: Duration,
}

impl Default for SerialTransfers {
    fn default() -> SerialTransfers {
        SerialTransfers { active: Mutex::default(), stall: STALL, wait_max: WAIT_MAX }
    }
}

impl SerialTransfers {
    pub(super) fn begin(&self) -> Transfer<'_> {
        Transfer { all: self, active: None, chunks: 0, took: Duration::ZERO }
    }
}

/// The transfer of one snapshot. Dropping it lets the next waiting transfer send at full speed.
#[derive(Debug)]
pub(super) struct Transfer<'a> {
    all: &'a SerialTransfers,
    active: Option<MutexGuard<'a, ()>>,
    chunks: u32,
    /// Time spent on sending chunks, without the waits for other transfers.
    took: Duration,
}

impl Transfer<'_> {
    /// Sends a chunk by running `send`. First waits until no other transfer is active, but at most
    /// for `wait_max`.
    ///
    /// # Cancel safety
    /// Cancel-safe if `send` is.
    pub(super) async fn send<T>(&mut self, send: impl Future<Output = T>) -> T {
        if self.is_slow() {
            self.active = None;
        } else if self.active.is_none() {
            self.active = timeout(self.all.wait_max, self.all.active.lock()).await.ok();
        }

        let begun = Instant::now();
        let mut send = pin!(send);
        let sent = match timeout(self.all.stall, &mut send).await {
            Ok(sent) => sent,
            Err(_) => {
                self.active = None;
                send.await
            }
        };

        self.chunks += 1;
        self.took += begun.elapsed();
        sent
    }

    fn is_slow(&self) -> bool {
        self.chunks >= CHUNKS_MEASURED && self.took > SLOW * self.chunks
    }
}

/// If sending one chunk takes this long, the active snapshot transfer yields to the next waiting
/// transfer. Even a busy disk reads a chunk in less time than this.
const STALL: Duration = Duration::from_secs(1);
/// Longest pause between two chunks of a snapshot transfer that waits for another transfer. Well
/// below the receiver's timeout.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// A snapshot transfer that averages more than this time per 1 MiB chunk (under 20 MB/s) may run
/// concurrently with other transfers. Even several such slow transfers hardly delay appends.
const SLOW: Duration = Duration::from_millis(50);
/// Number of chunks that a snapshot transfer sends before its speed is judged. The first few chunks
/// mostly measure the connection's slow start.
const CHUNKS_MEASURED: u32 = 8;

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::task::{Context, Waker};

    use super::*;

    const LONG: Duration = Duration::from_secs(20);

    fn transfers(stall: Duration, wait_max: Duration) -> SerialTransfers {
        SerialTransfers { stall, wait_max, ..SerialTransfers::default() }
    }

    #[tokio::test]
    async fn one_transfer_sends_all_of_its_chunks_before_the_next_one() {
        let transfers = transfers(LONG, LONG);
        let (mut first, mut second) = (transfers.begin(), transfers.begin());
        first.send(ready(())).await;
        let mut waiting = pin!(second.send(ready(())));
        let mut context = Context::from_waker(Waker::noop());
        for _ in 0..10 {
            assert!(waiting.as_mut().poll(&mut context).is_pending());
            first.send(ready(())).await;
        }
        drop(first);
        assert!(waiting.as_mut().poll(&mut context).is_ready());
    }

    #[tokio::test]
    async fn a_waiting_transfer_sends_a_chunk_after_a_while() {
        let transfers = transfers(LONG, Duration::from_millis(1));
        let (mut first, mut second) = (transfers.begin(), transfers.begin());
        first.send(ready(())).await;
        second.send(ready(())).await;
        assert!(first.active.is_some() && second.active.is_none());
    }

    #[tokio::test]
    async fn a_transfer_that_is_not_read_lets_the_next_one_send() {
        let transfers = transfers(Duration::from_millis(1), LONG);
        let (mut first, mut second) = (transfers.begin(), transfers.begin());
        tokio::select! {
            () = first.send(pending()) => {}
            () = second.send(ready(())) => {}
        }
        assert!(second.active.is_some());
    }

    #[tokio::test]
    async fn a_slow_transfer_neither_delays_others_nor_waits_for_them() {
        let transfers = transfers(LONG, LONG);
        let (mut slow, mut quick) = (transfers.begin(), transfers.begin());
        slow.send(ready(())).await;
        assert!(slow.active.is_some());
        (slow.chunks, slow.took) = (CHUNKS_MEASURED, 2 * SLOW * CHUNKS_MEASURED);
        slow.send(ready(())).await;
        quick.send(ready(())).await;
        assert!(quick.active.is_some() && slow.active.is_none());
        slow.send(ready(())).await;
    }
}
