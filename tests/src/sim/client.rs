//! Simulated clients: writers with sessions, and subscribers.
//!
//! A writer keeps several appends in flight, in the client library's [`Window`]. When one is
//! refused, lost or late, it sends all unacknowledged appends again, in order, under the same
//! session and sequence numbers, and perhaps to another node. Every fifth append has an idempotency
//! key instead, as those that come over HTTP.

use std::collections::BTreeMap;

use graven_frame::{Group, GroupBuilder, GroupHeaderSpec};
use graven_protocol::append::Ack;
use graven_protocol::window::Window;
use graven_replica::append::idempotency_keys::KEY_BIT;
use graven_replica::append::sessions::Placed;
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
    /// Maximum number of appends from the oldest unacknowledged one on.
    in_flight_max: u64,
    /// The appends of the open session, each with its number.
    session: Option<Window<u64>>,
    /// The unacknowledged appends that have an idempotency key, by their numbers.
    keyed: BTreeMap<u64, Keyed>,
    opening: Option<(u64, u64)>,
    /// Number of appends so far.
    made: u64,
    /// The attempts whose answers still count, by request.
    attempts: BTreeMap<u64, Attempt>,
    /// Number of further appends; `None` while faults go on.
    budget: Option<u64>,
    fences: bool,
    tiny: bool,
    /// Number of repeated appends.
    pub retries: u64,
}

#[derive(Debug)]
struct Keyed {
    group: Group,
    is_sent: bool,
}

#[derive(Debug)]
struct Attempt {
    /// The number of the append.
    number: u64,
    sent_us: u64,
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
            in_flight_max: if tiny { *rng.pick(&[8, 64, 128]) } else { *rng.pick(&[1, 4, 8]) },
            session: None,
            keyed: BTreeMap::new(),
            opening: None,
            made: 0,
            attempts: BTreeMap::new(),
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
        self.keyed.clear();
        self.attempts.clear();
    }

    /// An unacknowledged append of the current session.
    #[must_use]
    pub fn unsettled(&self) -> Option<Group> {
        self.session.as_ref()?.appends().next_back().map(|(group, _)| group.clone())
    }

    /// Whether all appends are acknowledged, and no further ones follow.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.budget == Some(0) && self.in_flight() == 0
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
        if self.attempts.values().any(|attempt| now_us - attempt.sent_us > self.patience_us) {
            self.move_on(None);
            self.send_again();
        }
        // The client sometimes crashes. Its appends in flight may be committed or not, and are
        // never repeated.
        if self.budget.is_none() && self.rng.chance(4) {
            return self.restart();
        }
        let mut fresh = 1 + self.rng.below(if self.tiny { 24 } else { 3 });
        while fresh > 0 && self.in_flight() < self.in_flight_max && self.budget != Some(0) {
            fresh -= 1;
            self.budget = self.budget.map(|left| left - 1);
            self.made += 1;
            self.add_append(committed);
        }
        for (number, group) in self.take_unsent() {
            let request = name();
            self.attempts.insert(request, Attempt { number, sent_us: now_us });
            out.push((request, Wish::Append(group)));
        }
    }

    /// The number of appends from the oldest unacknowledged one on.
    fn in_flight(&self) -> u64 {
        let of_session = self.session.iter().flat_map(|window| window.appends().next()).map(|(_, number)| number);
        of_session.chain(self.keyed.keys().next()).min().map_or(0, |oldest| self.made + 1 - oldest)
    }

    fn take_unsent(&mut self) -> BTreeMap<u64, Group> {
        let mut unsent = BTreeMap::new();
        while let Some((group, number)) = self.session.as_mut().and_then(Window::next_attempt) {
            unsent.insert(*number, group.clone());
        }
        for (number, keyed) in self.keyed.iter_mut().filter(|(_, keyed)| !keyed.is_sent) {
            keyed.is_sent = true;
            unsent.insert(*number, keyed.group.clone());
        }
        unsent
    }

    /// Handles the answer to a request.
    pub fn answered(&mut self, request: u64, answer: Result<Answer, Rejection>) {
        if self.opening.is_some_and(|(opening, _)| opening == request) {
            self.opening = None;
            match answer {
                Ok(Answer::SessionOpened { session }) => self.session = Some(Window::new(session, 1)),
                other => self.move_on(other.err()),
            }
            return;
        }
        let Some(&Attempt { number, .. }) = self.attempts.get(&request) else { return };
        match answer {
            Ok(Answer::Appended(placed)) => {
                self.attempts.remove(&request);
                self.on_stored(number, placed);
            }
            // No later append of this session can be committed: open another session.
            Err(Rejection::Conflict { .. } | Rejection::Fenced { .. }) => self.restart(),
            Err(rejection) => {
                self.move_on(Some(rejection));
                self.send_again();
            }
            Ok(_) => {}
        }
    }

    fn on_stored(&mut self, number: u64, placed: Placed) {
        if self.keyed.remove(&number).is_none()
            && let Some(window) = &mut self.session
        {
            let Placed { sequence, first, count, term, timestamp_ms, .. } = placed;
            let records = u64::from(count);
            let ack = Ack { first, last: first + records - 1, records, term, timestamp: timestamp_ms };
            window.on_answer(sequence, Ok(ack));
            while window.pop_stored().is_some() {}
        }
    }

    fn send_again(&mut self) {
        self.retries += std::mem::take(&mut self.attempts).len() as u64;
        self.keyed.values_mut().for_each(|keyed| keyed.is_sent = false);
        if let Some(window) = &mut self.session {
            window.rewind();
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

    fn add_append(&mut self, committed: u64) {
        let Some(window) = &mut self.session else { return };
        let session = Some(window.session());
        let mut builder = GroupBuilder::new();
        let records = if self.tiny { 1 } else { 1 + self.rng.below(4) };
        for at in 0..records {
            let mut payload = format!("w{}.{session:?}.{}.{at}.", self.id, self.made).into_bytes();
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
        if self.made.is_multiple_of(5) {
            let key = session.map(|session| KEY_BIT | session << 24 | self.made);
            let spec = GroupHeaderSpec { session: key, sequence: Some(self.made), expected_offset, fence };
            self.keyed.insert(self.made, Keyed { group: builder.finish(spec), is_sent: false });
        } else {
            window.push(self.made, |spec| builder.finish(GroupHeaderSpec { expected_offset, fence, ..spec }));
        }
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
