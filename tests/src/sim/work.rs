//! Workers of one queue in each stream. They take records, and acknowledge, extend, fail or release
//! them, also long after their lease has ended. Every second queue is ordered.

use graven_protocol::work::{Report, Terms};
use graven_replica::features::transactions::Step;
use graven_replica::features::work::order::OrderedTake;
use graven_replica::features::work::table::{Applied, CursorChange, CursorCommand};
use graven_replica::{Answer, Rejection, RequestId, StreamOffset};

use crate::check::Checked;
use crate::check::work::order::is_ordered;
use crate::cluster::Cluster;
use crate::streams::NAMES;
use crate::workload::Request;

const CURSOR: &str = "workers";
/// The shortest lease, so that many end during a run.
const LEASE_MS: u64 = 1000;

#[derive(Debug, Clone)]
pub(crate) struct WorkRequest {
    stream: u64,
    change: CursorChange,
    /// The offsets of a report that a later hold was known to have when it was sent.
    superseded: Vec<u64>,
}

impl Cluster {
    /// Sends a few requests to a random queue. They often share an entry.
    pub(crate) fn use_some_queue(&mut self, node: u64) -> Checked {
        let has_records = |name: &&str| {
            let stream = self.replica(node).and_then(|replica| replica.streams().named(name));
            stream.is_some_and(|stream| stream.info.next_offset > 0)
        };
        let Some(name) = NAMES.into_iter().find(has_records) else { return self.use_some_stream(node) };
        (0..=self.rng.below(4)).try_for_each(|_| self.use_queue(node, name))
    }

    /// Checks the queue of the stream `name` as `node` sees it, and sends a random request to it.
    fn use_queue(&mut self, node: u64, name: &str) -> Checked {
        let Some(replica) = self.replica(node).filter(|replica| !replica.view().diverged) else { return Ok(()) };
        let Some(stream) = replica.streams().named(name).map(|stream| stream.info.id) else { return Ok(()) };
        let queue = replica.stream_cursors().get(&(stream, CURSOR.to_owned())).cloned();
        if let Some(queue) = &queue {
            self.checkers.work.shows(node, stream, queue)?;
        }
        let held = self.checkers.work.some_hold(stream, self.rng.below(1 << 20)).filter(|_| self.rng.chance(500));
        let mut superseded = Vec::new();
        let change = match (queue, held) {
            (None, _) => CursorChange::Create(StreamOffset::ZERO),
            (Some(_), Some((hold, mut offsets))) => {
                let reports = [
                    Report::Ack,
                    Report::Ack,
                    Report::Extend(LEASE_MS),
                    Report::Fail(String::new()),
                    Report::Release(0),
                ];
                let report = self.rng.pick(&reports).clone();
                if is_ordered(stream) && report == Report::Ack && offsets.len() > 1 && self.rng.chance(300) {
                    offsets.remove(self.rng.below(2) as usize);
                }
                superseded = self.checkers.work.reporting(stream, hold, &offsets, &report);
                CursorChange::Report { hold, offsets: offsets.into_iter().map(StreamOffset).collect(), report }
            }
            (Some(_), None) => {
                let (max, retry_ms) = (1 + self.rng.below(3) as u32, self.rng.below(100));
                let terms = Terms { max, lease_ms: LEASE_MS, attempts: 3, retry_ms, ..Terms::default() };
                CursorChange::Take { terms, first: StreamOffset::ZERO, end: StreamOffset::ZERO }
            }
        };
        let node = if self.rng.chance(900) { self.leader().unwrap_or(node) } else { node };
        self.ask(node, Request::Work(WorkRequest { stream, change, superseded }));
        Ok(())
    }

    /// A step that acknowledges one of the last holds of a queue that `node` knows.
    pub(crate) fn some_ack(&mut self, node: u64, dice: u64) -> Option<Step> {
        let streams = self.replica(node)?.streams();
        let mut ids = NAMES.into_iter().filter_map(|name| Some(streams.named(name)?.info.id));
        let (stream, (hold, offsets)) = ids.find_map(|id| Some((id, self.checkers.work.some_hold(id, dice)?)))?;
        self.checkers.work.reporting(stream, hold, &offsets, &Report::Ack);
        let offsets = offsets.into_iter().map(StreamOffset).collect();
        Some(Step::Ack { cursor: (stream, CURSOR.to_owned()), hold, offsets })
    }

    pub(crate) fn on_work_request(&mut self, node: u64, request: u64, wanted: WorkRequest) -> Checked {
        let is_ordered_take = is_ordered(wanted.stream) && matches!(wanted.change, CursorChange::Take { .. });
        let command = CursorCommand::new(wanted.stream, CURSOR.to_owned(), wanted.change);
        if is_ordered_take {
            let take = OrderedTake::Stream(command);
            return self.input(node, |replica, now| replica.submit(now, RequestId(request), "", take));
        }
        self.input(node, |replica, now| replica.submit(now, RequestId(request), "", command))
    }

    pub(crate) fn work_answered(&mut self, request: &WorkRequest, answer: Result<Answer, Rejection>) -> Checked {
        let Some(applied) = answer.ok().and_then(|answer| answer.typed::<Applied>().ok()) else { return Ok(()) };
        let (work, until_ms) = (&mut self.checkers.work, applied.time_ms + LEASE_MS);
        match &request.change {
            CursorChange::Take { .. } => work.taken(request.stream, &applied, until_ms),
            CursorChange::Report { hold, report, .. } => {
                let extended = matches!(report, Report::Extend(_)).then_some(until_ms);
                work.reported((request.stream, *hold), &request.superseded, &applied.finished, extended)
            }
            _ => Ok(()),
        }
    }
}
