//! The wait of every live read. It owns the heartbeat, the turns of a crowd, and the check whether
//! this node lags.
//!
//! Sending each record to each of a thousand readers would fill the port's threads, and records
//! would queue. So each wake-up adds a fixed [`Cost`] to the port's *backlog*, which drains in real
//! time. A reader's turn comes one backlog after its last item, and it then gets all new records
//! at once. A reader that has been idle for that long, or is alone on its source, does not wait.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use graven_net::lock::lock;
use graven_net::server::{Failure, FeedItem};
use tokio::time::{Instant, sleep_until};

use super::feeds::Source;
use super::lag::LagWatch;
use crate::context::ReplicatedLog;
use crate::context::readers::{Counted, Headcount};

/// The default interval between heartbeats to an idle reader.
pub(crate) const HEARTBEAT: Duration = Duration::from_secs(1);
/// Over QUIC, the node itself handles each packet and acknowledgement, and sends each frame.
pub(crate) const QUIC_TURN: Cost =
    Cost { wake_up: Duration::from_micros(60), frame: Duration::from_micros(7), max: Duration::from_micros(220) };
/// Over TCP, a turn is one write.
pub(crate) const TCP_TURN: Cost =
    Cost { wake_up: Duration::from_micros(35), frame: Duration::ZERO, max: Duration::from_micros(35) };
/// The backlog that this many readers can cause delays nobody.
const FREE_READERS: u32 = 128;

/// The time that one reader's turn adds to a thread's backlog. It exceeds the time of the work,
/// which leaves room for appends.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Cost {
    wake_up: Duration,
    frame: Duration,
    /// The longest backlog for each reader of the port.
    max: Duration,
}

/// One reader's wait for new records.
#[derive(Debug)]
pub struct Wait {
    heartbeat: Duration,
    client: Option<Client>,
}

#[derive(Debug)]
struct Client {
    lag: LagWatch,
    turns: Arc<Turns>,
    _counted: [Counted; 2],
}

impl Wait {
    /// A wait with only a heartbeat, for the node's own readers and for reads of existing records.
    pub(crate) fn plain() -> Wait {
        Wait { heartbeat: HEARTBEAT, client: None }
    }

    /// A wait for a client of the port with these `turns`. `resumes` is true if the client is
    /// reconnecting.
    pub(crate) fn of_client(log: &ReplicatedLog, turns: &Arc<Turns>, resumes: bool) -> Wait {
        let counted = [log.readers.waiting.enter(), turns.readers.enter()];
        let client = Client { lag: LagWatch::new(log, resumes), turns: Arc::clone(turns), _counted: counted };
        Wait { heartbeat: HEARTBEAT, client: Some(client) }
    }

    /// Sets the interval of [`FeedItem::Progress`], which is the only cost of an idle reader.
    #[must_use]
    pub fn with_heartbeat(self, heartbeat: Duration) -> Wait {
        Wait { heartbeat, ..self }
    }

    /// Waits for the next item of `source`. Call it once the last item is sent. Cancel safe.
    pub(crate) async fn next(&self, source: &mut impl Source, max_bytes: usize) -> FeedItem {
        let sent = Instant::now();
        let read = async {
            let mut turns: Option<&Turns> = None;
            loop {
                if let Some(item) = source.read(max_bytes).await? {
                    if let Some(turns) = turns
                        && let FeedItem::Frames(frames) = &item
                    {
                        turns.add(Instant::now(), turns.cost.frame * frames.len() as u32);
                    }
                    return Ok(item);
                }

                source.changed().await?;
                if source.is_shared() {
                    self.turn(sent).await;
                    turns = self.client.as_ref().map(|client| &*client.turns);
                }
            }
        };

        match self.until(sent + self.heartbeat, read).await {
            Ok(Some(Ok(item))) => item,
            Ok(None) => FeedItem::Progress { next_offset: source.next_offset() },
            Ok(Some(Err(failure))) | Err(failure) => FeedItem::End(failure),
        }
    }

    /// Waits for `news`; `None` at the `deadline`.
    ///
    /// # Errors
    /// This node lags, so the client should move to another one.
    pub async fn until<T>(&self, deadline: Instant, news: impl Future<Output = T>) -> Result<Option<T>, Failure> {
        self.unless_lagging(tokio::time::timeout_at(deadline, news)).await.map(Result::ok)
    }

    /// Like [`Wait::until`], without a deadline.
    pub(crate) async fn unless_lagging<T>(&self, work: impl Future<Output = T>) -> Result<T, Failure> {
        let Some(client) = &self.client else { return Ok(work.await) };
        client.lag.check()?;
        tokio::select! {
            biased;
            done = work => Ok(done),
            failure = client.lag.failure() => Err(failure),
        }
    }

    /// Waits for the turn of a woken reader, which got its last item at `sent`.
    pub async fn turn(&self, sent: Instant) {
        let Some(client) = &self.client else { return };
        let now = Instant::now();
        let due = sent + client.turns.take(now);
        if due > now {
            sleep_until(due).await;
        }
    }
}

/// The turns of the live readers of one port.
#[derive(Debug)]
pub(crate) struct Turns {
    cost: Cost,
    threads: u32,
    readers: Headcount,
    /// When the backlog will have drained.
    drained: Mutex<Instant>,
}

impl Turns {
    pub(crate) fn new(cost: Cost, threads: usize) -> Arc<Turns> {
        let threads = threads.max(1) as u32;
        Arc::new(Turns { cost, threads, readers: Headcount::default(), drained: Mutex::new(Instant::now()) })
    }

    /// Adds a wake-up to the backlog. Returns the least time between two items for one reader.
    fn take(&self, now: Instant) -> Duration {
        self.add(now, self.cost.wake_up).saturating_sub(self.cost.max * FREE_READERS / self.threads)
    }

    /// Adds `cost` to the backlog, and returns the backlog.
    fn add(&self, now: Instant, cost: Duration) -> Duration {
        let longest = self.cost.max * self.readers.count() as u32 / self.threads;
        let mut drained = lock(&self.drained);
        let backlog = (drained.saturating_duration_since(now) + cost / self.threads).min(longest);
        *drained = now + backlog;
        backlog
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_busy_crowd_waits_and_at_most_for_one_round() {
        let turns = Turns::new(QUIC_TURN, 1);
        let now = Instant::now();
        let longest_pause = |now| (0..5000).map(|_| turns.take(now)).max();

        let mut readers = vec![turns.readers.enter(); FREE_READERS as usize];
        assert_eq!(longest_pause(now), Some(Duration::ZERO));

        readers.resize(1000, turns.readers.enter());
        assert_eq!(longest_pause(now), Some(QUIC_TURN.max * (1000 - FREE_READERS)));
        assert_eq!(turns.take(now + QUIC_TURN.max * 1000), Duration::ZERO);
    }

    /// A source that is woken again and again without a record.
    struct Restless;

    impl Source for Restless {
        async fn read(&mut self, _: usize) -> Result<Option<FeedItem>, Failure> {
            Ok(None)
        }

        async fn changed(&mut self) -> Result<(), Failure> {
            tokio::task::yield_now().await;
            Ok(())
        }

        fn next_offset(&self) -> u64 {
            7
        }
    }

    #[tokio::test]
    async fn wake_ups_do_not_postpone_the_heartbeat() {
        let wait = Wait::plain().with_heartbeat(Duration::from_millis(20));
        let item = tokio::time::timeout(Duration::from_secs(60), wait.next(&mut Restless, 1)).await;
        assert!(matches!(item, Ok(FeedItem::Progress { next_offset: 7 })), "{item:?}");
    }
}
