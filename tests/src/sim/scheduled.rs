//! Clients schedule records, and the nodes move them. Moves arrive late and twice, and each restart
//! of a node sets its clock to another time.

use std::sync::{Arc, Mutex};

use graven_protocol::scheduled::{Due, Placement};
use graven_protocol::topics::Settings;
use graven_protocol::transactions::PackedRecords;
use graven_replica::features::scheduled::deliveries::{DeliveryInput, Move};
use graven_replica::features::scheduled::leader::{CreateHidden, Scheduling};
use graven_replica::features::streams::table::NewStream;
use graven_replica::features::topics::commands::TopicCommand;
use graven_replica::features::transactions::{Step, Transaction};
use graven_replica::{Answer, Rejection, RequestId};

use crate::check::scheduled::{attempt_of, payload_of};
use crate::check::{Checked, violated};
use crate::clock::WALL_START_MS;
use crate::cluster::{Cluster, Event};
use crate::streams::{NAMES, StreamRequest};
use crate::workload::Request;

/// The last one is also closed, trimmed and dropped by other clients.
const TARGETS: [&str; 3] = ["soon", "later", NAMES[0]];
/// The size of a move: a few requests.
pub(crate) const MOVE_BYTES: u64 = 1000;
/// Records that are due at this time or later stay until the end of a run.
const DISTANT_MS: u64 = WALL_START_MS + 3_600_000;
/// Time for the last moves. The clocks may have gone back by 20 s.
const LAST_MOVES_US: u64 = 40_000_000;

#[derive(Debug, Clone)]
pub(crate) enum ScheduleRequest {
    /// An attempt of the client's request with this number.
    Schedule(u64),
    Create(CreateHidden),
    Survey,
    /// A survey that the process with this number has yet to plan.
    Plan(u64, DeliveryInput),
    Move(Arc<Mutex<Option<Move>>>),
}

impl Cluster {
    /// Schedules some records, or begins a round of a node.
    pub(crate) fn use_schedule(&mut self, node: u64) -> Checked {
        let to = if self.rng.chance(850) { self.leader().unwrap_or(node) } else { node };
        if self.rng.chance(500) {
            self.ask(to, Request::Schedule(ScheduleRequest::Survey));
        } else {
            self.schedule_some(to, node);
        }
        self.check_due()
    }

    /// Sends a request to `to`. A time in it is by the clock of `beside`.
    fn schedule_some(&mut self, to: u64, beside: u64) {
        let (name, id) = (*self.rng.pick(&TARGETS), self.next_request + 1);
        let Some(replica) = self.replica(to) else { return };
        let Some(target) = replica.streams().named(name).map(|stream| stream.info.id) else {
            let new = NewStream { name: name.to_owned(), ..NewStream::default() };
            return self.ask(to, Request::Stream(StreamRequest::Topic(TopicCommand::Create(new, 2, Settings::new()))));
        };
        let clock_ms = self.node(beside).process.as_ref().map_or(0, |it| it.clock.now(self.now_us).wall_ms);
        let due = match self.rng.below(20) {
            0 if name != TARGETS[0] => Due::AtMs(DISTANT_MS),
            0..8 => Due::AtMs(clock_ms + self.rng.below(500)),
            8..11 => Due::AtMs(0),
            _ => Due::InMs(self.rng.below(100)),
        };
        let (mut records, count) = (PackedRecords::default(), 1 + self.rng.below(3));
        for _ in 0..count {
            records.push(&[], payload_of(id, self.rng.below(200) as usize).as_bytes());
        }
        let placement = *self.rng.pick(&[Placement::Stream, Placement::ByKey]);
        let due_ms = if let Due::AtMs(ms) = due { ms } else { 0 };
        self.checkers.scheduled.begin(id, Scheduling { target, placement, due, records, count }, due_ms);
        for _ in 0..=self.rng.below(5) / 4 {
            self.ask(to, Request::Schedule(ScheduleRequest::Schedule(id)));
        }
    }

    pub(crate) fn on_schedule_request(&mut self, node: u64, id: RequestId, request: ScheduleRequest) -> Checked {
        match request {
            ScheduleRequest::Schedule(number) => {
                let steps = self.checkers.scheduled.step(number).map(|step| (1, Step::Schedule(step)));
                self.input(node, |replica, now| {
                    replica.transact(
                        9,
                        id,
                        "".into(),
                        Transaction::new(Vec::from_iter(steps), Some(attempt_of(number))),
                    );
                    replica.flush(now);
                })
            }
            ScheduleRequest::Create(create) => self.input(node, |replica, now| replica.submit(now, id, "", create)),
            ScheduleRequest::Survey => {
                // A node plans each survey before it asks for the next one.
                let Some(process) = self.node_mut(node).process.as_mut().filter(|it| !it.is_surveying) else {
                    return Ok(());
                };
                process.is_surveying = true;
                self.input(node, |replica, now| replica.survey_schedules(now, id))
            }
            ScheduleRequest::Plan(life, survey) if life == self.node(node).life => self.plan_moves(node, survey),
            ScheduleRequest::Plan(..) => Ok(()),
            ScheduleRequest::Move(step) => {
                let Some(step) = step.lock().ok().and_then(|mut step| step.take()) else { return Ok(()) };
                self.input(node, |replica, now| replica.move_scheduled(now, id, step))
            }
        }
    }

    fn plan_moves(&mut self, node: u64, survey: DeliveryInput) -> Checked {
        let times = 1 + self.rng.below(10) / 9;
        let Some(process) = self.node_mut(node).process.as_mut() else { return Ok(()) };
        process.is_surveying = false;
        if process.replica.view().readable_index < survey.index.0 {
            return Ok(());
        }
        let plans = Vec::from_iter((0..times).map(|_| process.mover.plan(&process.records, &survey)));
        for step in plans.into_iter().flat_map(|plan| plan.moves) {
            self.next_request += 1;
            self.requests.push(Request::Schedule(ScheduleRequest::Move(Arc::new(Mutex::new(Some(step))))));
            let most_us = *self.rng.pick(&[300, 3_000, 3_000, 30_000]);
            self.after(30, most_us, Event::Request { node, request: self.next_request });
        }
        Ok(())
    }

    pub(crate) fn schedule_answered(
        &mut self,
        node: u64,
        request: &ScheduleRequest,
        answer: Result<Answer, Rejection>,
    ) -> Checked {
        match (request, answer) {
            (ScheduleRequest::Schedule(id), Ok(_)) => return self.checkers.scheduled.acknowledged(*id),
            (ScheduleRequest::Schedule(_), Err(rejection)) => {
                if let Some(create) = CreateHidden::asked_by(&rejection) {
                    self.ask(node, Request::Schedule(ScheduleRequest::Create(create)));
                }
            }
            (ScheduleRequest::Survey, answer) => match answer.ok().and_then(|answer| answer.typed().ok()) {
                Some(survey) => self.ask(node, Request::Schedule(ScheduleRequest::Plan(self.node(node).life, survey))),
                None => {
                    if let Some(process) = &mut self.node_mut(node).process {
                        process.is_surveying = false;
                    }
                }
            },
            (ScheduleRequest::Move(_), Ok(_)) => self.stats.scheduled_moves += 1,
            // A move that its targets refuse would be repeated forever.
            (ScheduleRequest::Move(_), Err(Rejection::Line(_, cause))) => {
                return violated("answers", format!("node {node} refuses a move with {cause:?}"));
            }
            _ => {}
        }
        self.check_due()
    }

    /// Checks the latest moves against the highest time that a majority's clocks have ever shown.
    fn check_due(&mut self) -> Checked {
        let mut clocks = Vec::from_iter(self.nodes.iter().map(|node| node.fastest_clock_ms));
        clocks.sort_unstable();
        self.checkers.scheduled.were_due(clocks[(clocks.len() - 1) / 2] + self.now_us / 1000)
    }

    /// After the faults: checks that all records but the distant ones are moved, and that the
    /// leader counts those.
    pub(crate) fn move_all_scheduled(&mut self) -> Checked {
        let until_us = self.now_us + LAST_MOVES_US;
        while let Some(problem) = self.unmoved() {
            if self.now_us > until_us {
                return violated("liveness", problem);
            }
            let moves = self.stats.scheduled_moves;
            self.ask(self.leader().unwrap_or(1), Request::Schedule(ScheduleRequest::Survey));
            self.run_for(40_000)?;
            self.run_for(if self.stats.scheduled_moves == moves { 200_000 } else { 0 })?;
        }
        self.healed_at = Some(self.now_us);
        self.settle()
    }

    /// Describes a stream whose scheduled records are not as they should be in the end.
    fn unmoved(&self) -> Option<String> {
        let Some(replica) = self.leader().and_then(|leader| self.replica(leader)) else {
            return Some("there is no leader".to_owned());
        };
        let streams = TARGETS.iter().filter_map(|name| replica.streams().named(name));
        streams.filter(|stream| !stream.info.is_dropped).find_map(|stream| {
            let [due, all] = [DISTANT_MS, u64::MAX].map(|ms| self.checkers.scheduled.waiting(stream.info.id, ms));
            let counted = replica.scheduled_for(std::slice::from_ref(stream)).records;
            let name = &stream.info.name;
            (due > 0 || counted != all).then(|| format!("{due} of {all} records for {name} are due; {counted} counted"))
        })
    }
}
