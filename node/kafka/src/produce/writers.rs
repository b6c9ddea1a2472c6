//! The partitions that a connection produces to, and the sequence numbers of the connection's
//! idempotent producer in each partition.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard};

use graven_net::lock::lock;
use graven_net::tls::Access;
use graven_node::handle::{BudgetCharge, Following, Partition};
use graven_protocol::streams::Producer;
use graven_replica::features::producers::OLDEST_BIT;

use super::DELETED_MAX;
use crate::connection::session::{Lookup, Session, is_topic_name};
use crate::errors::{Code, Error};

/// The partitions that a connection has produced to.
#[derive(Debug, Default)]
pub(crate) struct Writers {
    /// The open partitions, by topic name and partition number.
    open: HashMap<String, HashMap<i32, Target>>,
    /// The idempotent producer's sequence numbers in partitions of deleted topics, kept in case a
    /// topic is recreated.
    deleted: HashMap<(String, i32), Progress>,
}

#[derive(Debug)]
pub(crate) struct Target {
    pub(crate) partition: Partition,
    /// The current state of the topic's partition 0, which tells whether the topic still exists.
    pub(crate) topic: Arc<Following>,
    /// This partition's slot in the Kafka port's limit on open partitions. If no slot was free,
    /// this is `None` and the partition is closed after the current request.
    pub(crate) kept: Option<BudgetCharge>,
    pub(crate) progress: Progress,
}

impl Target {
    fn exists(&self) -> bool {
        self.topic.stream.borrow().as_ref().is_some_and(|stream| !stream.info.is_dropped)
    }
}

/// The partitions of one topic that a produce request writes to.
#[derive(Debug)]
pub(crate) struct Targets<'a> {
    kept: Option<&'a HashMap<i32, Target>>,
    transient: HashMap<i32, Target>,
    /// The error for requested partitions that could not be opened; `None` if those partitions
    /// simply do not exist.
    error: Option<Error>,
}

impl Targets<'_> {
    pub(crate) fn get(&self, topic: &str, number: i32) -> Result<&Target, Error> {
        let missing =
            || Code::UnknownTopicOrPartition.because(format!("there is no partition {number} of a topic {topic:?}"));
        let found = self.kept.and_then(|kept| kept.get(&number)).or_else(|| self.transient.get(&number));
        found.ok_or_else(|| self.error.clone().unwrap_or_else(missing))
    }
}

impl Writers {
    /// Returns the open partitions with the given `numbers` for a produce request. Partitions that
    /// are not open yet are looked up in a single call.
    pub(crate) async fn targets(
        &mut self,
        session: &Session,
        lookup: &mut Lookup<'_>,
        topic: &str,
        numbers: impl Iterator<Item = i32> + Clone,
    ) -> Targets<'_> {
        let mut transient = HashMap::new();
        let mut error = None;
        let open = self.open.get(topic);
        if !numbers.clone().all(|number| open.and_then(|open| open.get(&number)).is_some_and(Target::exists)) {
            self.close_deleted();
            let open = self.open.get(topic);
            let missing = numbers.filter(|number| open.is_none_or(|open| !open.contains_key(number))).collect();
            error = Box::pin(self.open(session, lookup, topic, missing, &mut transient)).await.err();
        }
        Targets { kept: self.open.get(topic), transient, error }
    }

    /// The stream id under which `topic` is open.
    pub(crate) fn topic_id(&self, topic: &str) -> Option<u64> {
        self.open.get(topic)?.values().next().map(|target| target.partition.topic.info.id)
    }

    fn close_deleted(&mut self) {
        self.open.retain(|topic, targets| {
            for (number, target) in targets.extract_if(|_, target| !target.exists()) {
                if self.deleted.len() >= DELETED_MAX {
                    self.deleted.clear();
                }
                self.deleted.insert((topic.clone(), number), target.progress);
            }
            !targets.is_empty()
        });
    }

    /// Opens the `missing` partitions. Partitions beyond the port's limit on open partitions go
    /// into `transient`, and stay open only for this request.
    async fn open(
        &mut self,
        Session { port, service, .. }: &Session,
        lookup: &mut Lookup<'_>,
        name: &str,
        mut missing: BTreeSet<i32>,
        transient: &mut HashMap<i32, Target>,
    ) -> Result<(), Error> {
        service.may_write().map_err(Error::of_append)?;
        if !is_topic_name(name) {
            return Err(Code::UnknownTopicOrPartition.because("no topic can have that name or partition"));
        }

        // This node may lag, so catch up and retry before reporting a partition as missing.
        for is_retry in [false, true] {
            if missing.is_empty() {
                break;
            }
            if is_retry {
                lookup.catch_up().await?;
            }

            let numbers = missing.iter().filter_map(|number| u32::try_from(*number).ok()).collect();
            let found = service.cached_partitions(name, numbers, Access::Write).await.map_err(Error::of_read)?;
            let Some((_, any)) = found.first() else { continue };
            let topic = Arc::new(service.follow_topic(any).await.map_err(Error::of_append)?);
            for (number, partition) in found {
                let number = number.cast_signed();
                missing.remove(&number);
                let progress = self.deleted.remove(&(name.to_owned(), number)).unwrap_or_default();
                let kept = port.open_partitions.try_one(&service.caller.name);
                let targets =
                    if kept.is_some() { self.open.entry(name.to_owned()).or_default() } else { &mut *transient };
                targets.insert(number, Target { partition, topic: Arc::clone(&topic), kept, progress });
            }
        }
        Ok(())
    }
}

/// A sequence number of a producer in one of its epochs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Sequence {
    producer: u64,
    epoch: u64,
    number: u64,
}

impl Sequence {
    pub(crate) fn of(batch: &Producer) -> Option<Sequence> {
        Some(Sequence { producer: batch.kafka_id()?, epoch: batch.epoch, number: batch.sequence })
    }
}

/// The sequence numbers of the connection's idempotent producer in one partition. This value is
/// shared with the appends in flight.
#[derive(Debug, Clone, Default)]
pub(crate) struct Progress(Arc<Mutex<Sequences>>);

#[derive(Debug, Default)]
struct Sequences {
    /// The first sequence number of the last received batch.
    received: Option<Sequence>,
    /// The sequence number that follows the last stored batch.
    after_stored: Option<Sequence>,
}

impl Progress {
    fn lock(&self) -> MutexGuard<'_, Sequences> {
        lock(&self.0)
    }

    /// Notes that a batch has arrived. Returns true if the producer has no earlier batch
    /// outstanding. That is the case if this batch directly follows the last stored batch. It is
    /// also the case if the sequence numbers start over, because a client resends its oldest
    /// outstanding batch first.
    pub(crate) fn receive(&self, batch: Sequence) -> bool {
        let mut sequences = self.lock();
        let previous = sequences.received.replace(batch);
        let has_gone_back = previous.is_some_and(|previous| {
            // Sequence numbers wrap at `OLDEST_BIT`.
            let behind = previous.number.wrapping_sub(batch.number) % OLDEST_BIT;
            (previous.producer, previous.epoch) == (batch.producer, batch.epoch) && behind < OLDEST_BIT / 2
        });
        has_gone_back || sequences.after_stored == Some(batch)
    }

    pub(crate) fn on_stored(&self, batch: Sequence, records: u64) {
        self.lock().after_stored = Some(Sequence { number: (batch.number + records) % OLDEST_BIT, ..batch });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_is_the_oldest_after_a_stored_one_or_when_its_producer_goes_back() {
        let (progress, batch) = (Progress::default(), |number| Sequence { producer: 7, epoch: 0, number });
        let last = (1 << 31) - 1;
        let found = [last, 1, 2, last, 1].map(|number| progress.receive(batch(number)));
        assert_eq!(found, [false, false, false, true, false]);
        progress.on_stored(batch(1), 4);
        assert_eq!([5, 6].map(|number| progress.receive(batch(number))), [true, false]);
        assert!(!progress.receive(Sequence { producer: 8, ..batch(5) }), "another producer");
    }
}
