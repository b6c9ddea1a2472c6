//! The faults of a round. They come one after the other, and records flow between them.

use std::fmt::Debug;
use std::sync::atomic::Ordering;
use std::thread::sleep;
use std::time::{Duration, Instant};

use graven::{Client, Consistency, ErrorCode, Item, Keep, Start, StreamAttributes, StreamRetention, SubscribeOptions};
use graven_protocol::archive::ArchiveNow;
use graven_protocol::topics::ChangeTopic;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;

use super::super::text;
use super::cluster::{Cluster, NODES};
use super::group::{Group, Mode};
use super::ledger::{BATCH, Source};
use super::relay::Network;
use super::{Round, TIMEOUT};
use crate::common::{PATIENCE, pause, signal, wait_for};
use crate::findings::locked;
use crate::service_seconds;

pub(super) const FIRST_PARTITIONS: u32 = 2;
/// The time in which a group must catch up. A reader may stay at a cut-off node for 15 s.
const CATCH_UP_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy)]
enum Fault {
    Outage,
    CutOffFollower,
    CutOffLeader,
    FreezeLeader,
    /// The leader is killed while a follower lags, so readers resume beyond that follower's end.
    Lag,
    FullDisks,
    AddPartition,
    TrimStreams,
    TrimLog,
    Compact,
    Drop,
    Restore,
}

const FAULTS: [Fault; 12] = [
    Fault::Outage,
    Fault::CutOffFollower,
    Fault::CutOffLeader,
    Fault::FreezeLeader,
    Fault::Lag,
    Fault::FullDisks,
    Fault::AddPartition,
    Fault::TrimStreams,
    Fault::TrimLog,
    Fault::Compact,
    Fault::Drop,
    Fault::Restore,
];
const FAULTS_IN_SHORT_ROUND: usize = 3;

pub(super) struct Operator<'a> {
    round: &'a Round,
    cluster: Cluster,
    admin: Client,
    rng: StdRng,
}

impl<'a> Operator<'a> {
    /// Creates all streams.
    pub(super) fn new(round: &'a Round, cluster: Cluster, seed: u64) -> Operator<'a> {
        let admin = locked(&round.writer).client.clone();
        let operator = Operator { round, cluster, admin, rng: StdRng::seed_from_u64(seed) };

        for source in Source::STREAMS {
            operator.create(source);
        }
        for group in round.groups.iter().filter(|group| group.mode.is_copier()) {
            operator.repeat(async |admin| admin.stream(&group.name).create(StreamAttributes::default()).await);
        }
        operator
    }

    pub(super) fn make_faults(&mut self) {
        // Each group gets a position first, because a trim before its first start is no loss.
        self.await_groups(|_| true);
        for fault in self.choose_faults() {
            println!("fault: {fault:?}, at record {}", locked(&self.round.ledger).end());
            self.make(fault);
            self.await_records();
        }
        self.await_groups(|_| true);
    }

    /// The faults that the test's arguments name, as the mutants do. Otherwise a few random faults,
    /// or in a long run each fault twice.
    fn choose_faults(&mut self) -> Vec<Fault> {
        let parse = |argument: String| FAULTS.into_iter().find(|fault| format!("{fault:?}") == argument);
        let named: Vec<Fault> = std::env::args().filter_map(parse).collect();
        if !named.is_empty() {
            return named;
        }

        let mut faults = FAULTS.repeat(2);
        faults.shuffle(&mut self.rng);
        if service_seconds() == 0 {
            faults.truncate(FAULTS_IN_SHORT_ROUND);
        }
        faults
    }

    fn make(&mut self, fault: Fault) {
        match fault {
            Fault::Outage => {
                let duration = self.timeouts(2.5..4.0);
                self.restart_all(duration);
            }
            Fault::CutOffFollower => {
                let follower = self.move_steady_readers_to_follower();
                self.cut_off(follower);
            }
            Fault::CutOffLeader => self.cut_off(self.leader()),
            Fault::FreezeLeader => {
                let pid = self.cluster.nodes.pid(self.leader()).expect("the node runs");
                signal(pid, Signal::STOP);
                sleep(self.timeouts(0.5..3.0));
                signal(pid, Signal::CONT);
            }
            Fault::Lag => self.kill_leader_while_follower_lags(),
            Fault::FullDisks => self.fill_disks(),
            Fault::AddPartition => {
                let mut writer = locked(&self.round.writer);
                writer.partitions += 1;
                self.repeat(async |admin| admin.stream(Source::Topic.name()).set_partitions(writer.partitions).await);
            }
            Fault::TrimStreams => self.overtake_readers(Self::trim_streams),
            Fault::TrimLog => self.overtake_readers(Self::trim_log),
            Fault::Compact => self.overtake_readers(Self::compact),
            Fault::Drop => self.drop_and_create(),
            Fault::Restore => self.restore(),
        }
    }

    fn restart_all(&mut self, outage: Duration) {
        self.cluster.kill_all();
        sleep(outage);
        self.cluster.start_all();
    }

    /// Readers begin at the leader, and stay there after it has handed over. Returns that node.
    fn move_steady_readers_to_follower(&mut self) -> u16 {
        self.restart_steady_readers();
        self.await_groups(|group| group.mode == Mode::Steady);

        let former = self.leader();
        let successor = self.other_node(former);
        self.repeat(async |admin| admin.transfer(&format!("n{successor}")).await);
        self.await_records();
        former
    }

    /// Cuts a node off from the others until all groups have got records that it lacks.
    fn cut_off(&self, node: u16) {
        self.cluster.relay.set(Network::CutOff(node));
        self.await_groups(|_| true);
        self.cluster.relay.set(Network::Healthy);
    }

    fn kill_leader_while_follower_lags(&mut self) {
        let leader = self.leader();
        let follower = self.other_node(leader);
        let delay = self.timeouts(0.3..1.0);
        self.cluster.relay.set(Network::Delayed(follower, delay));
        sleep(delay);

        self.cluster.nodes.kill(leader);
        sleep(delay);
        self.cluster.relay.set(Network::Healthy);
        self.cluster.nodes.start(leader, &[]);
    }

    fn fill_disks(&mut self) {
        if !self.cluster.has_small_disks {
            return;
        }
        for node in NODES {
            self.cluster.nodes.fill(node, u64::MAX);
        }

        // These records use up the nodes' spare segments.
        let append = || self.round.runtime.block_on(async { self.admin.append([vec![0; 30_000]]).await });
        wait_for("a refusal for full disks", || append().err().filter(|error| error.code() == ErrorCode::DiskFull));
        sleep(self.timeouts(1.5..3.0));

        for node in NODES {
            self.cluster.nodes.free(node);
        }
    }

    /// Removes records that paused readers have not received. The restart of the nodes keeps those
    /// records out of the readers' connections.
    fn overtake_readers(&mut self, remove: fn(&mut Self)) {
        self.round.holds_back.store(true, Ordering::Relaxed);
        self.restart_all(Duration::ZERO);
        self.await_records();
        remove(self);
        self.round.holds_back.store(false, Ordering::Relaxed);
    }

    /// Trims all records of the stream, and of all partitions of the topic but one.
    fn trim_streams(&mut self) {
        // Each partition needs an unread record, so that the trim causes a loss whichever
        // partition it spares.
        self.await_records_in_each_partition();

        let writer = locked(&self.round.writer);
        let spared = self.rng.random_range(0..writer.partitions);
        let partitions = (0..writer.partitions).filter(|partition| *partition != spared);

        for (source, partition) in partitions.map(|partition| (Source::Topic, partition)).chain([(Source::Stream, 0)]) {
            locked(&self.round.ledger).on_trim(source, partition);
            self.repeat(async |admin| {
                let stream = admin.partition(source.name(), partition);
                stream.trim(stream.info().await?.expect("it exists").next_offset).await
            });
        }
    }

    fn trim_log(&mut self) {
        let _stopped = locked(&self.round.writer);
        let end = self.repeat(async |admin| admin.bounds(Consistency::Linearizable, None).await).next_offset;
        for group in &self.round.groups {
            self.check_outputs(group);
        }

        locked(&self.round.ledger).on_trim(Source::Log, 0);
        self.repeat(async |admin| admin.trim_forced(end).await);
    }

    /// Compacts twice, because a tombstone is removed only after its key's values have gone.
    fn compact(&mut self) {
        self.await_groups(|group| group.source == Source::Table && group.mode == Mode::Cursor);
        for _ in 0..2 {
            let goal = self.repeat(async |admin| admin.run(&ArchiveNow(None)).await).goal;
            let poll = || self.repeat(async |admin| admin.run(&ArchiveNow(Some(goal))).await);
            wait_for("the compaction", || poll().is_done.then_some(()));
        }
    }

    /// Drops the stream and the topic, and uses their names again.
    fn drop_and_create(&mut self) {
        let mut writer = locked(&self.round.writer);
        for source in [Source::Stream, Source::Topic] {
            locked(&self.round.ledger).on_drop(source);
            self.repeat(async |admin| match admin.stream(source.name()).remove().await {
                Err(error) if error.code() == ErrorCode::NotFound => Ok(()),
                removed => removed,
            });
            self.create(source);
        }
        locked(&self.round.ledger).on_new_history();
        writer.partitions = FIRST_PARTITIONS;
        drop(writer);

        // The cursors went with their streams, so the groups need a position again.
        self.await_groups(|_| true);
    }

    /// Makes a cold copy, lets the consumers read further records, and puts the copy back.
    fn restore(&mut self) {
        let writer = locked(&self.round.writer);
        let first_lost = locked(&self.round.ledger).end();
        self.cluster.kill_all();
        self.cluster.make_cold_copy();
        self.cluster.start_all();
        drop(writer);
        self.await_groups(|group| group.mode == Mode::Steady);

        let writer = locked(&self.round.writer);
        self.cluster.kill_all();
        locked(&self.round.ledger).on_restore(first_lost);
        self.cluster.put_cold_copy_back();
        // No real restore is faster than a request's timeout.
        sleep(TIMEOUT);
        self.cluster.start_all();

        locked(&self.round.ledger).on_new_history();
        drop(writer);

        // Each client goes on without a restart.
        self.await_records();
        self.await_groups(|group| group.mode == Mode::Steady);
    }

    fn create(&self, source: Source) {
        self.repeat(async |admin| {
            let stream = admin.stream(source.name());
            let attributes = StreamAttributes::default();
            if source != Source::Table {
                let partitions = if source == Source::Topic { FIRST_PARTITIONS } else { 1 };
                return stream.create_partitioned(attributes, StreamRetention::default(), partitions).await.map(drop);
            }

            if stream.info().await?.is_none() {
                let retention = StreamRetention { keep: Keep::Forever, keep_bytes: None };
                stream.create_compacted(attributes, retention, 1).await?;
            }
            let id = stream.info().await?.expect("it exists").id;
            let settings = [("cleanup.policy", "compact"), ("delete.retention.ms", "0")];
            let settings = Some(settings.map(|(name, value)| (name.to_owned(), value.to_owned())).into());
            admin.run(&ChangeTopic { id, settings, ..ChangeTopic::default() }).await
        });
    }

    fn restart_steady_readers(&self) {
        *locked(&self.round.restarted_at) = Instant::now();
    }

    /// Waits until the writer has stored two further batches in each source.
    fn await_records(&self) {
        let first = locked(&self.round.ledger).end();
        let count = 2 * Source::STREAMS.len() * BATCH;
        wait_for("new records", || (locked(&self.round.ledger).acknowledged_since(first) >= count).then_some(()));
    }

    fn await_records_in_each_partition(&self) {
        let partitions = locked(&self.round.writer).partitions as usize;
        let first = locked(&self.round.ledger).end();
        let are_all_written = || locked(&self.round.ledger).partitions_written_since(first) == partitions;
        wait_for("new records in each partition", || are_all_written().then_some(()));
    }

    /// Waits until these groups have handled a record that the writer sends from now on.
    fn await_groups(&self, is_wanted: impl Fn(&Group) -> bool) {
        let first = locked(&self.round.ledger).end();
        let began = Instant::now();
        for group in self.round.groups.iter().filter(|group| is_wanted(group)) {
            self.check_outputs(group);
            while locked(&group.progress).checked <= first {
                if began.elapsed() >= CATCH_UP_MAX {
                    let error = locked(&group.progress).last_error.clone();
                    panic!("{} has not got beyond record {first}; its last error: {error:?}", group.name);
                }
                pause(began);
                self.check_outputs(group);
            }
        }
    }

    /// Passes the new outputs of a copier to its group's check.
    fn check_outputs(&self, group: &Group) {
        if !group.mode.is_copier() {
            return;
        }
        self.repeat(async |admin| -> Result<(), Box<dyn std::error::Error>> {
            let outputs = admin.stream(&group.name);
            let end = outputs.info().await?.expect("it exists").next_offset;
            let next = locked(&group.progress).next_output;
            if next == end {
                return Ok(());
            }

            let mut options = SubscribeOptions::new(Start::Offset(next));
            options.until = Some(end);
            let mut items = outputs.subscribe_with(options).await?;
            while let Some(item) = items.next().await {
                // An output that this read loses shows as a skipped record.
                let Item::Records(records) = item? else { continue };
                for record in records.iter() {
                    group.on_handled(text(&record).parse().expect("a number"), &self.round.ledger);
                    locked(&group.progress).next_output = record.offset + 1;
                }
            }
            Ok(())
        });
    }

    fn leader(&self) -> u16 {
        wait_for("a leader", || self.admin.leader()?.strip_prefix('n')?.parse().ok())
    }

    fn other_node(&mut self, node: u16) -> u16 {
        (node + self.rng.random_range(0..2)) % 3 + 1
    }

    fn timeouts(&mut self, range: std::ops::Range<f64>) -> Duration {
        TIMEOUT.mul_f64(self.rng.random_range(range))
    }

    /// Repeats a request until it succeeds. An election or a disk that was just freed may fail it.
    #[track_caller]
    fn repeat<T, E: Debug>(&self, request: impl AsyncFn(&Client) -> Result<T, E>) -> T {
        let began = Instant::now();
        loop {
            match self.round.runtime.block_on(request(&self.admin)) {
                Ok(answer) => return answer,
                Err(error) => assert!(began.elapsed() < PATIENCE, "{error:?}"),
            }
            pause(began);
        }
    }
}
