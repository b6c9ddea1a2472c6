//! Submits records to a model of a cluster that loses appends and answers, and expires sessions.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeSet;

use graven_frame::{Chain, Frame, Group, GroupHeader, HeaderSpec, Kind};
use graven_raft::Index;
use graven_replica::Rejection;
use graven_replica::append::sessions::{Placed, Sessions, Verdict};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::embedded::batches::tests::limits;
use crate::service::Confirmation;

/// A model of a cluster: a leader with the real session table, and this node's state machine. The
/// machine responds to each record with that record's payload.
struct Cluster {
    rng: StdRng,
    sessions: Sessions,
    index: Index,
    log: Vec<Frame>,
    next_offset: LogOffset,
    /// The number of entries that this node has applied or skipped.
    applied: usize,
    /// The offset ranges that this node skipped by restoring a snapshot.
    skipped: Vec<std::ops::Range<LogOffset>>,
    waiting: Arc<Waiting<Bytes>>,
    faults: Faults,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Faults {
    None,
    /// Only faults that do not end a session, such as leader changes and lost connections.
    Temporary,
    All,
    /// No append is ever answered.
    Silence,
}

impl Cluster {
    fn append(&mut self, group: &Group) -> Result<LogOffset, WriteError> {
        let lost = || Failure::unknown(ErrorCode::Unavailable, "the connection is lost").into();
        let has_faults = self.faults != Faults::None;
        match self.rng.random_range(0..100) {
            _ if !has_faults => {}
            0..3 => return Err(Failure::leader_changed().into()),
            3..6 => return Err(lost()),
            6 if self.faults == Faults::All => return Err(Rejection::DiskFull.into()),
            7 if self.faults == Faults::All => self.sessions.void(self.index),
            _ => {}
        }

        let first = match self.sessions.validate(group.header(), self.next_offset.0) {
            Verdict::Accept => self.store(group),
            Verdict::Duplicate(placed) => LogOffset(placed.first),
            Verdict::Gap { expected } => return Err(Rejection::Gap { expected }.into()),
            _ => return Err(Rejection::SessionExpired.into()),
        };
        if has_faults && self.rng.random_ratio(1, 20) { Err(lost()) } else { Ok(first) }
    }

    fn store(&mut self, group: &Group) -> LogOffset {
        let GroupHeader { count, sequence, .. } = *group.header();
        let first = self.next_offset;
        self.index = self.index.next();
        self.next_offset += u64::from(count);

        let index = self.index;
        let placed = Placed { sequence: sequence.unwrap(), index, first: first.0, count, term: 1, timestamp_ms: 0 };
        self.sessions.append(group.header(), placed);
        let spec =
            HeaderSpec { kind: Kind::Records, term: 1, index: index.0, base_offset: first.0, count, timestamp_ms: 0 };
        self.log.push(Frame::seal(spec, Chain::default(), group.body().clone(), group.crc()));
        first
    }

    /// Applies the next entry, or now and then restores a snapshot of the whole log.
    fn step_machine(&mut self) {
        let Some(frame) = self.log.get(self.applied) else { return };
        if self.faults == Faults::All && self.rng.random_ratio(1, 30) {
            self.skipped.push(LogOffset(frame.header().base_offset)..self.next_offset);
            self.applied = self.log.len();
            return self.waiting.on_restored(self.next_offset);
        }

        let responses: Vec<Bytes> = frame.records().map(|record| record.unwrap().1.payload()).collect();
        self.waiting.on_applied(frame, responses.into_iter());
        self.applied += 1;
    }

    fn offsets_of(&self, payload: &Bytes) -> Vec<LogOffset> {
        let records = self.log.iter().flat_map(Frame::records).map(Result::unwrap);
        let matching = records.filter(|(_, record)| *record.borrowed_payload() == **payload);
        matching.map(|(offset, _)| LogOffset(offset)).collect()
    }
}

struct Link(Arc<Mutex<Cluster>>);

impl LeaderLink for Link {
    fn open_session(&self) -> BoxFuture<'_, Result<u64, Failure>> {
        let mut cluster = self.0.lock().unwrap();
        cluster.index = cluster.index.next();
        let index = cluster.index;
        cluster.sessions.open(index);
        std::future::ready(Ok(index.0)).boxed()
    }

    fn send(&self, group: Group) -> BoxFuture<'_, Confirmation> {
        let mut cluster = self.0.lock().unwrap();
        if cluster.faults == Faults::Silence {
            return std::future::ready(std::future::pending().boxed()).boxed();
        }

        let answer = cluster.append(&group);
        let delay = Duration::from_millis(cluster.rng.random_range(0..10));
        std::future::ready(tokio::time::sleep(delay).map(|()| answer).boxed()).boxed()
    }

    fn pause(&self) -> BoxFuture<'_, ()> {
        tokio::time::sleep(Duration::from_millis(5)).boxed()
    }

    fn stopped(&self) -> BoxFuture<'_, ()> {
        std::future::pending().boxed()
    }
}

fn start(seed: u64, faults: Faults) -> (Arc<Mutex<Cluster>>, Submitter<Bytes>) {
    let waiting = Arc::new(Waiting::new(LogOffset::ZERO));
    let cluster = Arc::new(Mutex::new(Cluster {
        rng: StdRng::seed_from_u64(seed),
        sessions: Sessions::default(),
        index: Index::ZERO,
        log: Vec::new(),
        next_offset: LogOffset::ZERO,
        applied: 0,
        skipped: Vec::new(),
        waiting: Arc::clone(&waiting),
        faults,
    }));
    let submitter = Submitter::start(Box::new(Link(Arc::clone(&cluster))), limits(1 << 20), waiting);
    (cluster, submitter)
}

/// Returns the payload and the result of every record of several concurrent callers.
async fn submit_all(cluster: &Mutex<Cluster>, submitter: &Submitter<Bytes>) -> Vec<(Bytes, Result<Bytes, NodeError>)> {
    let caller = async |caller: u32| {
        let mut results = Vec::new();
        for call in 0..10 {
            let payloads = Vec::from_iter((0..=caller % 3).map(|at| Bytes::from(format!("{caller} {call} {at}"))));
            let records = payloads.iter().map(|payload| (Bytes::new(), payload.clone())).collect();
            let responses = submitter.submit_batch(records).await;
            let response_at = |at: usize| responses.clone().map(|responses| responses[at].clone());
            results.extend(payloads.into_iter().enumerate().map(|(at, payload)| (payload, response_at(at))));
            tokio::time::sleep(Duration::from_millis(caller.into())).await;
        }
        results
    };
    let machine = async {
        loop {
            tokio::time::sleep(Duration::from_millis(3)).await;
            cluster.lock().unwrap().step_machine();
        }
    };

    tokio::select! {
        results = futures_util::future::join_all((0..6).map(caller)) => results.concat(),
        () = machine => unreachable!(),
        () = tokio::time::sleep(3 * TIMEOUT) => panic!("a caller is never answered"),
    }
}

/// Checks each result of one run against the log. Returns the kinds of results that occurred.
async fn check_results(seed: u64) -> BTreeSet<&'static str> {
    let faults = if seed.is_multiple_of(2) { Faults::Temporary } else { Faults::All };
    let (cluster, submitter) = start(seed, faults);
    let results = submit_all(&cluster, &submitter).await;

    let cluster = cluster.lock().unwrap();
    let mut seen = BTreeSet::new();
    for (payload, result) in results {
        let offsets = cluster.offsets_of(&payload);
        let is_skipped = offsets.iter().any(|offset| cluster.skipped.iter().any(|range| range.contains(offset)));
        let (kind, is_true) = match &result {
            Ok(response) => ("applied", offsets.len() == 1 && *response == payload),
            Err(NodeError::Skipped) => ("skipped", offsets.len() == 1 && is_skipped),
            Err(NodeError::Failed(Failure { outcome: Outcome::Refused, .. })) => ("refused", offsets.is_empty()),
            Err(NodeError::Failed(_)) => ("unknown", offsets.len() <= 1),
            Err(_) => ("other", false),
        };
        let is_allowed = result.is_ok() || faults == Faults::All;
        assert!(is_true && is_allowed, "seed {seed}: {payload:?} is at {offsets:?}, and got {result:?}");
        seen.insert(kind);
    }
    seen
}

/// Expires the session. The next record must end as unknown, and must not be sent again.
async fn check_expiry(cluster: &Mutex<Cluster>, submitter: &Submitter<Bytes>) {
    cluster.lock().unwrap().sessions.void(Index::ZERO);

    let payload = Bytes::from("late");
    let Err(NodeError::Failed(failure)) = submitter.submit(b"", &payload).unwrap().await else { panic!() };
    assert_eq!((failure.code, failure.outcome), (ErrorCode::SessionExpired, Outcome::Unknown));
    assert!(submit_all(cluster, submitter).await.iter().all(|(_, result)| result.is_ok()));
    assert_eq!(cluster.lock().unwrap().offsets_of(&payload), [LogOffset::ZERO; 0]);
}

#[tokio::test]
async fn the_results_of_a_few_seeds_tell_the_truth_about_the_log() {
    futures_util::future::join_all((0..4).map(check_results)).await;
}

#[tokio::test]
async fn a_record_of_an_expired_session_is_unknown() {
    let (cluster, submitter) = start(1, Faults::None);
    submit_all(&cluster, &submitter).await;
    check_expiry(&cluster, &submitter).await;
}

/// These tests pause tokio's clock, which needs a build of tokio with another feature.
#[cfg(feature = "all-tests")]
mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn every_result_tells_the_truth_about_the_log() {
        let mut seen = BTreeSet::new();
        for seed in 0..100 {
            seen.extend(check_results(seed).await);
        }
        assert_eq!(Vec::from_iter(seen), ["applied", "refused", "skipped", "unknown"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_record_of_an_expired_session_is_unknown_and_is_not_sent_again() {
        let (cluster, submitter) = start(1, Faults::Temporary);
        submit_all(&cluster, &submitter).await;
        // Lets the last answers arrive.
        tokio::time::sleep(TIMEOUT).await;
        check_expiry(&cluster, &submitter).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_leader_ends_in_a_timeout() {
        let (_, submitter) = start(1, Faults::Silence);
        let began = Instant::now();
        let result = submitter.submit(b"", b"").unwrap().await;
        assert_eq!((result, began.elapsed().as_secs()), (Err(timed_out().into()), TIMEOUT.as_secs()));
    }
}
