//! Simulated clients: writers with sessions, and subscribers.
//!
//! A writer behaves like the client library: it keeps several appends in flight. When one is
//! refused, lost or late, it sends all unacknowledged appends again, in order, under the same
//! session and sequence numbers, and perhaps to another node. Every fifth append has an idempotency
//! key instead, as those that come over HTTP.

use std::collections::VecDeque;

use graven_frame::{Group, GroupBuilder, GroupHeaderSpec};
use graven_replica::append::idempotency_keys::{KEY_BIT, has_key};
use graven_replica::workers::log_reader::ReadCursor;
use graven_replica::{Answer, Rejection, View};

use crate::rng::Rng;

/// How long a writer waits for an answer before it tries another node: less than an election takes,
/// or more.
const PATIENCE_US: [u64; 2] = [60_000, 400_000];

/// One writer.
#[derive(Debug)]
pub struct Writer {
    /// The writer's number.
    pub id: u64,
    /// The node that receives its requests.
    pub target: u64,
    nodes: u64,
    rng: Rng,
    /// Mean pause between two actions.
    pace_us: u64,
    pub(crate) patience_us: u64,
    window: usize,
    session: Option<u64>,
    opening: Option<(u64, u64)>,
    next_sequence: u64,
    /// Number of appends so far.
    made: u64,
    pending: VecDeque<Pending>,
    /// Number of further appends; `None` while faults go on.
    budget: Option<u64>,
    fences: bool,
    tiny: bool,
    /// Number of repeated appends.
    pub retries: u64,
}

#[derive(Debug)]
struct Pending {
    sequence: u64,
    group: Group,
    sent: Option<(u64, u64)>,
    acknowledged: bool,
}

/// A request of a writer to its target.
#[derive(Debug, Clone)]
pub enum Wish {
    /// Open a session.
    Open,
    /// Append this group.
    Append(Group),
}

impl Writer {
    /// A writer in a cluster of `nodes` nodes, whose appends are `tiny` or of all sizes.
    #[must_use]
    pub fn new(id: u64, nodes: u64, tiny: bool, mut rng: Rng) -> Writer {
        Writer {
            id,
            target: rng.between(1, nodes + 1),
            nodes,
            pace_us: *rng.pick(&[2_000, 8_000, 30_000]),
            patience_us: *rng.pick(&PATIENCE_US),
            // Many tiny appends, so that the unsynced part of the log is longer than a record of
            // term and vote.
            window: if tiny { *rng.pick(&[8, 64, 128]) } else { *rng.pick(&[1, 4, 8]) },
            session: None,
            opening: None,
            next_sequence: 1,
            made: 0,
            pending: VecDeque::new(),
            budget: None,
            fences: rng.chance(300),
            tiny,
            retries: 0,
            rng,
        }
    }

    /// Draws the pause before the next action.
    pub fn pause_us(&mut self) -> u64 {
        self.rng.between(self.pace_us / 2, self.pace_us * 3 / 2)
    }

    /// Limits the writer to `appends` further appends.
    pub fn finish_after(&mut self, appends: u64) {
        self.budget = Some(appends);
    }

    /// Forgets the session and its appends, like a client that was started again.
    pub(crate) fn restart(&mut self) {
        self.session = None;
        self.opening = None;
        self.pending.clear();
    }

    /// An unacknowledged append of the current session.
    #[must_use]
    pub fn unsettled(&self) -> Option<Group> {
        let of_session = self.pending.iter().rfind(|pending| !has_key(pending.group.header()));
        self.session.and(of_session).map(|pending| pending.group.clone())
    }

    /// Whether all appends are acknowledged, and no further ones follow.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.budget == Some(0) && self.pending.is_empty()
    }

    /// Adds the requests that the writer sends now to `out`. `committed` is an offset that the log
    /// has reached; `next_request` counts requests.
    pub fn act(&mut self, now_us: u64, committed: u64, next_request: &mut u64, out: &mut Vec<(u64, Wish)>) {
        let mut name = || {
            *next_request += 1;
            *next_request
        };
        if self.session.is_none() {
            if self.opening.is_some_and(|(_, at)| now_us - at > self.patience_us) {
                self.opening = None;
                self.move_on(None);
            }
            if self.opening.is_none() && self.budget != Some(0) {
                let request = name();
                self.opening = Some((request, now_us));
                out.push((request, Wish::Open));
            }
            return;
        }
        if self.pending.iter().any(|pending| pending.sent.is_some_and(|(_, at)| now_us - at > self.patience_us)) {
            self.move_on(None);
            self.send_again();
        }
        // The client sometimes crashes. Its appends in flight may be committed or not, and are
        // never repeated.
        if self.budget.is_none() && self.rng.chance(4) {
            self.session = None;
            self.pending.clear();
            return;
        }
        let mut fresh = 1 + self.rng.below(if self.tiny { 24 } else { 3 });
        while fresh > 0 && self.pending.len() < self.window && self.budget != Some(0) {
            fresh -= 1;
            self.budget = self.budget.map(|left| left - 1);
            self.made += 1;
            let group = self.make_group(committed);
            self.next_sequence += u64::from(!has_key(group.header()));
            let sequence = group.header().sequence.unwrap_or(0);
            self.pending.push_back(Pending { sequence, group, sent: None, acknowledged: false });
        }
        for pending in self.pending.iter_mut().filter(|pending| pending.sent.is_none() && !pending.acknowledged) {
            let request = name();
            pending.sent = Some((request, now_us));
            out.push((request, Wish::Append(pending.group.clone())));
        }
    }

    /// Handles the answer to a request.
    pub fn answered(&mut self, request: u64, answer: Result<Answer, Rejection>) {
        if self.opening.is_some_and(|(opening, _)| opening == request) {
            self.opening = None;
            match answer {
                Ok(Answer::SessionOpened { session }) => {
                    self.session = Some(session);
                    self.next_sequence = 1;
                }
                other => self.move_on(other.err()),
            }
            return;
        }
        // The answer to an earlier attempt counts only if it is an acknowledgement.
        if let Ok(Answer::Appended(placed)) = answer {
            let found = self.pending.iter_mut().find(|pending| {
                pending.sequence == placed.sequence && pending.sent.is_some_and(|(current, _)| current == request)
            });
            if let Some(pending) = found {
                pending.acknowledged = true;
                pending.sent = None;
            }
            while self.pending.front().is_some_and(|pending| pending.acknowledged) {
                self.pending.pop_front();
            }
            return;
        }
        if !self.pending.iter().any(|pending| pending.sent.is_some_and(|(current, _)| current == request)) {
            return;
        }
        match answer {
            // No later append of this session can be committed: open another session.
            Err(Rejection::Conflict { .. } | Rejection::Fenced { .. }) => {
                self.session = None;
                self.pending.clear();
            }
            Err(rejection) => {
                self.move_on(Some(rejection));
                self.send_again();
            }
            Ok(_) => {}
        }
    }

    fn send_again(&mut self) {
        for pending in &mut self.pending {
            self.retries += u64::from(pending.sent.is_some());
            pending.sent = None;
        }
    }

    fn move_on(&mut self, rejection: Option<Rejection>) {
        let told = match rejection {
            Some(Rejection::NotLeader { leader } | Rejection::LostLeadership { leader }) => {
                leader.map(|leader| leader.0)
            }
            // The target is right, but cannot append at the moment.
            Some(Rejection::Gap { .. } | Rejection::Transferring | Rejection::DiskFull) => Some(self.target),
            _ => None,
        };
        self.target = told.unwrap_or_else(|| self.rng.between(1, self.nodes + 1));
    }

    fn make_group(&mut self, committed: u64) -> Group {
        let mut builder = GroupBuilder::new();
        let records = if self.tiny { 1 } else { 1 + self.rng.below(4) };
        for at in 0..records {
            let mut payload = format!("w{}.{:?}.{}.{at}.", self.id, self.session, self.made).into_bytes();
            let padding = match self.rng.below(1000) {
                _ if self.tiny => 0,
                // Larger than the replication window, and sometimes than a segment.
                0..2 => self.rng.below(90_000),
                2..30 => self.rng.below(3_000),
                _ => self.rng.below(120),
            };
            payload.resize(payload.len() + padding as usize, b'a' + (at as u8));
            let meta: &[u8] = if self.rng.chance(100) { b"meta" } else { b"" };
            if builder.push(meta, &payload).is_err() {
                break;
            }
        }
        // Never above the committed length, which only grows, so that a conflict is final.
        let expected_offset = self.rng.chance(30).then_some(committed);
        // Fences grow, but not strictly: about half of the appends meet a higher fence.
        let fence = (self.fences && self.rng.chance(200)).then(|| 1 + committed / 16 + self.rng.below(16));
        let (session, sequence) = match self.made % 5 {
            0 => (self.session.map(|session| KEY_BIT | session << 24 | self.made), self.made),
            _ => (self.session, self.next_sequence),
        };
        builder.finish(GroupHeaderSpec { session, sequence: Some(sequence), expected_offset, fence })
    }
}

/// A subscriber.
#[derive(Debug)]
pub struct Subscriber {
    /// The node that it reads from.
    pub node: u64,
    /// The number of that node's process.
    pub life: u64,
    /// Position in the log of that node; `None` if the subscriber must reconnect.
    pub feed: Option<ReadCursor>,
    /// The last view of that node.
    pub view: Option<View>,
}

impl Subscriber {
    /// A subscriber that is not connected.
    #[must_use]
    pub fn new() -> Subscriber {
        Subscriber { node: 1, life: 0, feed: None, view: None }
    }
}

impl Default for Subscriber {
    fn default() -> Subscriber {
        Subscriber::new()
    }
}
