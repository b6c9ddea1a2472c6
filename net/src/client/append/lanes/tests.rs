//! The lanes against a model of a node, with refusals, cancellations and faults from a seed.

use std::collections::BTreeSet;

use futures_util::FutureExt as _;
use graven_protocol::Outcome;
use graven_protocol::streams::StreamHeadRef;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::client::append::AppendOptions;
use crate::client::streams::StreamMark;

const TIMEOUT: Duration = Duration::from_secs(3600);
const MALFORMED: &[u8] = b"malformed";

/// Stores the records of each stream, by the stream's name. The log's name is empty.
#[derive(Default)]
struct Node {
    /// The results of each session's appends.
    sessions: BTreeMap<u64, Vec<Ack>>,
    opened: u64,
    stored: BTreeMap<String, Vec<Vec<u8>>>,
    requests: usize,
}

impl Node {
    fn open(&mut self) -> IdleSession {
        self.opened += 1;
        self.sessions.insert(self.opened, Vec::new());
        IdleSession { id: self.opened, next_sequence: 1 }
    }

    fn append(&mut self, group: &Group) -> Result<Ack, Rejection> {
        let refused = |code| Err(Rejection::Failed(Failure::refused(code, "refused")));
        self.requests += 1;
        let Some(results) = self.sessions.get_mut(&group.header().session.unwrap()) else {
            return refused(ErrorCode::SessionExpired);
        };

        let position = group.header().sequence.unwrap() as usize - 1;
        if let Some(ack) = results.get(position) {
            return Ok(*ack);
        }
        if position > results.len() {
            return Err(Rejection::Gap { expected: results.len() as u64 + 1 });
        }
        if group.records().any(|record| record.payload() == MALFORMED) {
            return refused(ErrorCode::Conflict);
        }

        let meta = group.first_record().meta();
        let head = StreamHeadRef::decode(&meta);
        assert_eq!(meta.len(), head.map_or(0, |head| head.len), "a resent append has one header");
        let stored = self.stored.entry(head.map_or("", |head| head.name).to_owned()).or_default();

        let first = stored.len() as u64;
        stored.extend(group.records().map(|record| record.payload().to_vec()));
        let records = u64::from(group.header().count);
        let ack = Ack { first, last: first + records - 1, records, term: 1, timestamp: 0 };
        results.push(ack);
        Ok(ack)
    }
}

struct Call {
    stream: String,
    records: Vec<Vec<u8>>,
    is_owned: bool,
    /// `None` if the call was cancelled.
    answer: Option<Answer>,
    is_withdrawn: bool,
}

struct Run {
    rng: StdRng,
    lanes: Lanes,
    node: Node,
    owned: LaneId,
    idle: Vec<IdleSession>,
    written: VecDeque<Group>,
    /// The attempts on lost connections, which may still arrive.
    late: Vec<Group>,
    calls: Vec<Call>,
}

impl Run {
    fn new(seed: u64) -> Run {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut node = Node::default();
        let mut lanes = Lanes::new([2000, 1 << 20][rng.random_range(0..2)], TIMEOUT);
        let owned = lanes.open_owned(Owner::default(), node.open(), Instant::now());
        Run { rng, lanes, node, owned, idle: Vec::new(), written: VecDeque::new(), late: Vec::new(), calls: Vec::new() }
    }

    fn call(&mut self, stream_id: u64, is_malformed: bool) {
        // The last two streams belong to an appender.
        let is_owned = stream_id > 3;
        if is_owned && self.lanes.lane(self.owned).owner.as_ref().unwrap().failure.is_some() {
            return;
        }

        let record = |position| format!("{} {position}", self.calls.len()).into_bytes();
        let mut records = Vec::from_iter((0..self.rng.random_range(1..4)).map(record));
        records.extend(is_malformed.then(|| MALFORMED.to_vec()));

        let name = if stream_id == 0 { String::new() } else { format!("stream-{stream_id}") };
        let mark = (stream_id > 0).then(|| StreamMark { id: stream_id, name: name.as_str().into() });
        let append = Append::new(records.iter().collect(), AppendOptions::default(), mark).unwrap();
        let answer =
            if is_owned { self.lanes.add(self.owned, append, OnDrop::Send) } else { self.lanes.submit(append) };
        self.calls.push(Call { stream: name, records, is_owned, answer: Some(answer), is_withdrawn: false });
    }

    fn cancel(&mut self) {
        let position = self.calls.len().saturating_sub(self.rng.random_range(1..10));
        if let Some(call) = self.calls.get_mut(position)
            && let Some(mut answer) = call.answer.take()
        {
            call.is_withdrawn = answer.try_withdraw();
        }
    }

    fn carry_out_effects(&mut self) {
        let effects = std::mem::take(&mut self.lanes.effects);
        if effects.has_expired {
            self.idle.clear();
        }
        self.idle.extend(effects.idle_sessions.into_iter().map(|(session, _)| session));
        for (id, _) in effects.lacking_sessions {
            let session = self.idle.pop().unwrap_or_else(|| self.node.open());
            self.lanes.on_session(id, session, Instant::now());
        }
    }

    fn write(&mut self) {
        let mut groups = Vec::new();
        self.lanes.is_stream_open = true;
        self.lanes.take_attempts(self.rng.random_range(1..5000), Instant::now(), &mut groups);
        self.written.extend(groups);
    }

    fn answer(&mut self) {
        let Some(group) = self.written.pop_front() else { return };
        let header = group.header();
        let result = self.node.append(&group);
        if self.lanes.on_answer(header.session.unwrap(), header.sequence.unwrap(), result, Instant::now()) {
            self.lose_connection();
        }
    }

    fn lose_connection(&mut self) {
        self.late.extend(self.written.drain(..));
        self.lanes.is_stream_open = false;
        self.lanes.rewind();
    }

    fn step(&mut self, has_failures: bool) {
        match self.rng.random_range(0..100) {
            0..40 => {
                let stream_id = self.rng.random_range(0..6);
                let is_malformed = self.rng.random_ratio(1, if stream_id > 3 { 60 } else { 10 });
                self.call(stream_id, is_malformed);
            }
            40..45 => self.cancel(),
            45..52 => self.carry_out_effects(),
            52..60 => self.write(),
            60..94 => self.answer(),
            94 => self.lose_connection(),
            95..98 if !self.late.is_empty() => {
                let _ = self.node.append(&self.late[self.rng.random_range(0..self.late.len())]);
            }
            98 if has_failures => self.node.sessions.clear(),
            99 if has_failures => {
                self.lanes.expire(Instant::now() + 2 * TIMEOUT, || Failure::refused(ErrorCode::Unavailable, "late"));
            }
            _ => {}
        }
    }

    fn settle(&mut self) {
        for _ in 0..100_000 {
            if self.lanes.is_idle() {
                return;
            }
            self.carry_out_effects();
            self.write();
            self.answer();
        }
        panic!("calls stay unanswered");
    }
}

/// Compares each answer with what is stored. Returns the outcomes of the failed calls.
fn check(seed: u64) -> Vec<Outcome> {
    let has_failures = seed % 2 == 1;
    let mut run = Run::new(seed);
    (0..600).for_each(|_| run.step(has_failures));
    run.settle();
    run.late.iter().for_each(|group| _ = run.node.append(group));

    let mut outcomes = Vec::new();
    let mut last_offsets = BTreeMap::new();
    let mut has_gap = BTreeSet::new();
    let is_guilty = |records: &[Vec<u8>]| records.last().is_some_and(|last| last == MALFORMED);
    let has_appender_failed = run.calls.iter().any(|call| call.is_owned && is_guilty(&call.records));

    for Call { stream, records, is_owned, answer, is_withdrawn } in run.calls {
        let context = format!("seed {seed}, {stream:?}, {:?}", String::from_utf8_lossy(&records[0]));
        let stored = run.node.stored.get(&stream).map_or(&[][..], Vec::as_slice);
        let offsets = Vec::from_iter((0..stored.len()).filter(|offset| stored[*offset] == records[0]));
        assert!(offsets.len() <= usize::from(!is_withdrawn), "{context}: stored at {offsets:?}");
        assert!(offsets.iter().all(|first| stored[*first..].starts_with(&records)), "{context}: not whole");

        if is_owned && offsets.is_empty() {
            has_gap.insert(stream.clone());
        }
        assert!(offsets.is_empty() || !has_gap.contains(&stream), "{context}: stored behind a gap");

        match answer.map(|answer| answer.now_or_never().expect("an answer")) {
            Some(Ok(ack)) => {
                assert_eq!((&offsets[..], ack.records), (&[ack.first as usize][..], records.len() as u64), "{context}");
                assert!(last_offsets.insert(stream, ack.first) < Some(ack.first), "{context}: out of order");
            }
            Some(Err(failure)) => {
                let may_fail = has_failures || is_guilty(&records) || (is_owned && has_appender_failed);
                assert!(may_fail, "{context}: {failure}");
                assert!(failure.outcome == Outcome::Unknown || offsets.is_empty(), "{context}: refused and stored");
                outcomes.push(failure.outcome);
            }
            None => {}
        }
    }

    run.lanes.expire(Instant::now(), || unreachable!("nothing is queued"));
    assert!(run.lanes.lanes.values().all(|lane| (lane.load.calls, lane.load.bytes) == (0, 0)), "seed {seed}");
    outcomes
}

#[test]
fn every_call_gets_its_own_true_answer() {
    let outcomes = Vec::from_iter((0..100).flat_map(check));
    assert!(outcomes.contains(&Outcome::Refused) && outcomes.contains(&Outcome::Unknown));
}

#[test]
fn concurrent_calls_share_one_request_for_each_target() {
    let mut run = Run::new(0);
    (0..300).for_each(|call| run.call(call % 6, false));
    run.settle();
    assert_eq!(run.node.requests, 6);
}

#[test]
fn a_refusal_that_delays_other_calls_gives_its_stream_a_lane_until_that_has_recovered() {
    let mut run = Run::new(0);
    let is_quarantined = |run: &Run| run.lanes.lanes.contains_key(&LaneId::Quarantine(1));
    run.call(1, true);
    run.settle();
    assert!(!is_quarantined(&run));

    run.call(1, true);
    run.call(2, false);
    run.settle();
    assert!(is_quarantined(&run));

    for _ in 0..APPENDS_MAX {
        run.call(1, false);
        run.settle();
    }
    assert!(!is_quarantined(&run));
    assert!(run.node.opened <= 4, "refusals have cost {} sessions", run.node.opened);
}

#[test]
fn a_call_after_a_timeout_wakes_the_task_for_timeouts() {
    let mut run = Run::new(0);
    run.call(0, false);
    run.settle();
    run.lose_connection();

    for _ in 0..2 {
        run.carry_out_effects();
        run.call(0, false);
        assert!(run.lanes.effects.has_work);
        run.lanes.expire(Instant::now() + 2 * TIMEOUT, || Failure::refused(ErrorCode::Unavailable, "late"));
        assert!(run.lanes.is_idle());
    }
}
