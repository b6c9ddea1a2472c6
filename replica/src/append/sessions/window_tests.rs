//! A writer's [`Window`] against the session table, over a network that loses, delays and repeats
//! attempts. Each seed is one run.

use std::collections::{BTreeMap, VecDeque};

use graven_frame::{Group, GroupBuilder, GroupHeaderSpec};
use graven_protocol::append::{Ack, Rejection};
use graven_protocol::window::{APPENDS_MAX, Fate, Window};
use graven_protocol::{ErrorCode, Failure};
use graven_raft::Index;
use proptest::prelude::RngExt as _;
use proptest::test_runner::{RngAlgorithm, TestRng};

use super::{Placed, Sessions, Verdict};

const SEEDS: u64 = 400;
const STEPS: usize = 400;

/// The number of an append, which is also its only record.
type Id = u64;

#[derive(Default)]
struct Leader {
    sessions: Sessions,
    index: Index,
    /// The appends by offset; `None` for those of other writers.
    log: Vec<Option<Id>>,
    is_full: bool,
}

impl Leader {
    fn open(&mut self) -> u64 {
        self.index = self.index.next();
        self.sessions.open(self.index);
        self.index.0
    }

    fn append(&mut self, group: &Group) -> Result<Ack, Rejection> {
        let refused = |code| Failure::refused(code, "refused");
        let failure = match self.sessions.validate(group.header(), self.log.len() as u64) {
            Verdict::Duplicate(placed) => return Ok(ack(placed.first)),
            Verdict::Accept if !self.is_full => return Ok(self.store(group)),
            Verdict::Gap { expected } => return Err(Rejection::Gap { expected }),
            Verdict::Accept => refused(ErrorCode::DiskFull),
            Verdict::Conflict { next_offset } => refused(ErrorCode::Conflict).with("next_offset", next_offset),
            Verdict::Fenced { fence } => refused(ErrorCode::Fenced).with("fence", fence),
            _ => refused(ErrorCode::SessionExpired),
        };
        Err(Rejection::Failed(failure))
    }

    fn store(&mut self, group: &Group) -> Ack {
        let first = self.log.len() as u64;
        let sequence = group.header().sequence.unwrap();
        self.index = self.index.next();
        let placed = Placed { sequence, index: self.index, first, count: 1, term: 1, timestamp_ms: 0 };
        self.sessions.append(group.header(), placed);

        self.log.push(Some(Id::from_le_bytes(group.first_record().payload()[..].try_into().unwrap())));
        ack(first)
    }
}

fn ack(first: u64) -> Ack {
    Ack { first, last: first, records: 1, term: 1, timestamp: 0 }
}

struct Run {
    rng: TestRng,
    leader: Leader,
    window: Window<Id>,
    next_id: Id,
    /// The attempts on the current connection, and the answers on their way back.
    attempts: VecDeque<Group>,
    answers: Vec<(u64, Result<Ack, Rejection>)>,
    /// Attempts that the writer has given up on. They may arrive at any time, and more than once.
    late: Vec<Group>,
    fates: BTreeMap<Id, Fate>,
    reused_sessions: usize,
}

impl Run {
    fn new(seed: u64) -> Run {
        let mut leader = Leader::default();
        Run {
            rng: TestRng::from_seed(RngAlgorithm::ChaCha, &seed.to_le_bytes().repeat(4)),
            window: Window::new(leader.open(), 1),
            leader,
            next_id: 0,
            attempts: VecDeque::new(),
            answers: Vec::new(),
            late: Vec::new(),
            fates: BTreeMap::new(),
            reused_sessions: 0,
        }
    }

    fn step(&mut self) {
        match self.rng.random_range(0..200) {
            0..30 => self.push(),
            30..70 => self.write(),
            70..120 => self.deliver_attempt(),
            120..170 => self.deliver_answer(),
            170..180 => self.deliver_late_attempt(),
            180..188 => self.lose_connection(),
            188..192 => self.leader.log.push(None),
            192..195 => self.leader.is_full = self.rng.random_ratio(1, 3),
            195..197 => self.leader.sessions.set_fence(self.leader.index, self.rng.random_range(0..4)),
            197 => self.leader.sessions.void(self.leader.index),
            198 => (0..APPENDS_MAX + 1).for_each(|_| self.push()),
            // A deadline passes.
            _ => self.close(),
        }
    }

    fn push(&mut self) {
        if self.window.room() == 0 {
            return;
        }

        let end = (self.leader.log.len() + self.window.len()) as u64;
        let expected_offset =
            self.rng.random_ratio(1, 6).then(|| (end + self.rng.random_range(0..3)).saturating_sub(1));
        let fence = self.rng.random_ratio(1, 6).then(|| self.rng.random_range(1..4));

        let mut builder = GroupBuilder::new();
        builder.push(&[], &self.next_id.to_le_bytes()).unwrap();
        self.window.push(self.next_id, |spec| builder.finish(GroupHeaderSpec { expected_offset, fence, ..spec }));
        self.next_id += 1;
        assert!(self.window.len() <= APPENDS_MAX);
    }

    fn write(&mut self) {
        self.attempts.extend(self.window.next_attempt().map(|(group, _)| group.clone()));
    }

    fn deliver_attempt(&mut self) {
        let Some(group) = self.attempts.pop_front() else { return };
        let result = match self.rng.random_range(0..20) {
            0 => Err(Rejection::Again),
            1 => {
                self.late.push(group.clone());
                Err(Rejection::Unsure)
            }
            _ => self.leader.append(&group),
        };
        self.answers.push((group.header().sequence.unwrap(), result));
    }

    fn deliver_late_attempt(&mut self) {
        if !self.late.is_empty() {
            let _ = self.leader.append(&self.late[self.rng.random_range(0..self.late.len())]);
        }
    }

    fn take_any_answer(&mut self) -> Option<(u64, Result<Ack, Rejection>)> {
        (!self.answers.is_empty()).then(|| self.answers.remove(self.rng.random_range(0..self.answers.len())))
    }

    fn deliver_answer(&mut self) {
        let Some((sequence, result)) = self.take_any_answer() else { return };
        self.window.on_answer(sequence, result);

        while let Some((id, ack)) = self.window.pop_stored() {
            self.settle(id, Fate::Stored(ack));
        }
        if self.window.failure().is_some() {
            self.close();
        } else if self.window.must_rewind() {
            self.lose_connection();
        }
    }

    fn lose_connection(&mut self) {
        self.late.extend(self.attempts.drain(..));
        self.answers.clear();
        self.window.rewind();
    }

    /// Ends the window, and continues in its session if that is allowed.
    fn close(&mut self) {
        for (id, fate) in self.window.close() {
            self.settle(id, fate);
        }

        if self.rng.random() {
            while !self.attempts.is_empty() {
                self.deliver_attempt();
            }
            while let Some((sequence, result)) = self.take_any_answer() {
                self.window.on_answer(sequence, result);
            }
        }
        self.lose_connection();

        let unused = self.window.unused_sequence().filter(|_| self.rng.random_ratio(4, 5));
        self.reused_sessions += usize::from(unused.is_some());
        self.window = match unused {
            Some(sequence) => Window::new(self.window.session(), sequence),
            None => Window::new(self.leader.open(), 1),
        };
    }

    fn settle(&mut self, id: Id, fate: Fate) {
        assert_eq!(id, self.fates.len() as u64, "appends settle once, and in order");
        self.fates.insert(id, fate);
    }

    /// Lets every late attempt arrive under the best conditions, and compares the fates with the
    /// log.
    fn check(&mut self, seed: u64) {
        self.close();
        self.leader.is_full = false;
        for _ in 0..3 {
            for group in &self.late {
                self.leader.sessions.set_fence(self.leader.index, 0);
                let _ = self.leader.append(group);
            }
            self.leader.log.push(None);
        }

        let mut offsets = BTreeMap::new();
        for (offset, id) in (0..).zip(&self.leader.log) {
            let Some(id) = id else { continue };
            assert_eq!(offsets.insert(*id, offset), None, "seed {seed}: append {id} is stored twice");
        }

        assert_eq!(self.fates.len() as u64, self.next_id, "seed {seed}: an append has not settled");
        for (id, fate) in &self.fates {
            match fate {
                Fate::Stored(ack) => assert_eq!(offsets.get(id), Some(&ack.first), "seed {seed}: append {id}"),
                Fate::Refused => assert_eq!(offsets.get(id), None, "seed {seed}: the refused append {id} is stored"),
                Fate::Unknown => {}
            }
        }
    }
}

#[test]
fn every_fate_tells_the_truth_about_the_log() {
    let mut fates = Vec::new();
    let mut reused_sessions = 0;
    for seed in 0..SEEDS {
        let mut run = Run::new(seed);
        (0..STEPS).for_each(|_| run.step());
        run.check(seed);

        fates.extend(run.fates.into_values());
        reused_sessions += run.reused_sessions;
    }

    assert!(fates.iter().any(|fate| matches!(fate, Fate::Stored(_))));
    assert!(fates.contains(&Fate::Refused) && fates.contains(&Fate::Unknown) && reused_sessions > 0);
}

/// After a change of leader, the usual conflict of two writers must not become unknown.
#[test]
fn a_retry_whose_expected_offset_is_taken_is_refused() {
    let mut builder = GroupBuilder::new();
    builder.push(&[], b"record").unwrap();
    let mut window = Window::new(7, 1);
    window.push((), |spec| builder.finish(GroupHeaderSpec { expected_offset: Some(4), ..spec }));

    assert!(window.next_attempt().is_some());
    window.rewind();
    assert!(window.next_attempt().is_some());
    let conflict = Failure::refused(ErrorCode::Conflict, "taken").with("next_offset", 5);
    window.on_answer(1, Err(Rejection::Failed(conflict)));

    assert_eq!(window.close(), [((), Fate::Refused)]);
}
