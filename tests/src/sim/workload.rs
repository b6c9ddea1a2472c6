//! Requests of clients in a run, their answers, and the subscribers that follow the log.

use graven_frame::{Group, GroupBuilder, GroupHeaderSpec};
use graven_raft::NodeId;
use graven_replica::features::cursors::table::Move;
use graven_replica::features::keys::commands::KeyRequest;
use graven_replica::features::snapshots::table::SnapshotMeta;
use graven_replica::membership::change::MemberChange;
use graven_replica::workers::archive::reader::RecordReadError;
use graven_replica::workers::log_reader::{ReadCursor, Step};
use graven_replica::{Answer, LogOffset, Rejection, Replica, RequestId};
use graven_wal::ReadError;

use crate::check::{Asked, Checked, Violation};
use crate::client::Wish;
use crate::cluster::{Cluster, Event, LANES, first_broken};
use crate::locks::LockRequest;
use crate::node::Node;
use crate::scheduled::ScheduleRequest;
use crate::streams::StreamRequest;
use crate::tellers::TellerRequest;
use crate::work::WorkRequest;

/// A request that was sent to a node.
#[derive(Debug, Clone)]
pub(crate) enum Request {
    /// Unused, because request numbers start at 1.
    None,
    Open {
        writer: usize,
    },
    Append {
        writer: usize,
        group: Group,
        asked: Asked,
    },
    Read {
        asked: Asked,
    },
    /// An append that expects an empty log, and is refused with the length of the log.
    Probe {
        asked: Asked,
    },
    Transfer {
        to: u64,
    },
    /// A membership change.
    Change(MemberChange),
    Trim {
        before: u64,
    },
    /// Creates a named snapshot.
    Put {
        name: String,
        snapshot: SnapshotMeta,
    },
    /// Drops the name of a snapshot.
    DropName {
        name: String,
    },
    /// Moves a cursor. `asked` is the number of moves committed when the request arrived.
    Move {
        wanted: Move,
        asked: usize,
    },
    /// A linearizable read of a cursor.
    Look {
        name: String,
        asked: usize,
    },
    /// Changes a key. `asked` is the number of changes committed when the request arrived.
    ChangeKey {
        wanted: KeyRequest,
        asked: usize,
    },
    /// A linearizable read of a key.
    ReadKey {
        key: String,
        asked: usize,
    },
    /// A request about a lock.
    Lock(LockRequest),
    /// A request about a stream.
    Stream(StreamRequest),
    Work(WorkRequest),
    /// An attempt of the bank's transfer with this number.
    Bank(u64),
    Teller(TellerRequest),
    Schedule(ScheduleRequest),
    /// An append of a test, which takes the answer from `answered`.
    Outside {
        client: u64,
        group: Group,
    },
    /// A linearizable read of a test, which takes the answer from `answered`.
    OutsideRead,
}

impl Cluster {
    pub(crate) fn on_request(&mut self, node: u64, request: u64) -> Checked {
        let life = self.node(node).life;
        let id = RequestId(request);
        let about_leader = matches!(self.requests[request as usize], Request::Transfer { .. } | Request::Change(_));
        self.leader_requests += u64::from(about_leader && self.replica(node).is_some_and(Replica::leads));
        match self.requests[request as usize].clone() {
            Request::None => Ok(()),
            Request::Open { .. } => self.input(node, |replica, now| replica.open_session(now, id)),
            Request::Append { writer, group, .. } => {
                let asked = self.checkers.append_began(&group);
                self.requests[request as usize] = Request::Append { writer, group: group.clone(), asked };
                let Some(process) = self.node_mut(node).process.as_mut() else { return Ok(()) };
                if !std::mem::replace(&mut process.flushing, true) {
                    self.after(0, 60, Event::Flush { node, life });
                }
                self.input(node, |replica, _| replica.append_of(writer as u64 + 1, id, group))
            }
            Request::Read { .. } => {
                let asked = self.checkers.read_began();
                self.requests[request as usize] = Request::Read { asked };
                self.input(node, |replica, now| replica.read_index(now, id))
            }
            Request::Probe { .. } => {
                let asked = self.checkers.read_began();
                self.requests[request as usize] = Request::Probe { asked };
                self.input(node, |replica, now| {
                    replica.append(id, hopeless_append());
                    replica.flush(now);
                })
            }
            Request::Transfer { to } => self.input(node, |replica, now| replica.transfer(now, id, NodeId(to))),
            Request::Change(change) => self.input(node, |replica, now| replica.change_members(now, id, &change)),
            Request::Trim { before } => self.input(node, |replica, now| replica.trim(now, id, LogOffset(before))),
            Request::Put { name, snapshot } => self.on_put(node, request, name, snapshot),
            Request::DropName { name } => self.input(node, |replica, now| replica.drop_snapshot(now, id, &name)),
            Request::Move { wanted, .. } => self.on_move(node, request, wanted),
            Request::Look { name, .. } => self.on_look(node, request, name),
            Request::ChangeKey { wanted, .. } => self.on_change_key(node, request, wanted),
            Request::ReadKey { key, .. } => self.on_read_key(node, request, key),
            Request::Lock(wanted) => self.on_lock_request(node, request, wanted),
            Request::Work(wanted) => self.on_work_request(node, request, wanted),
            Request::Bank(transfer) => self.on_transfer(node, request, transfer),
            Request::Teller(wanted) => self.on_teller_request(node, request, wanted),
            Request::Schedule(wanted) => self.on_schedule_request(node, id, wanted),
            Request::Stream(wanted) => self.on_stream_request(node, request, wanted),
            Request::OutsideRead => self.input(node, |replica, now| replica.read_index(now, id)),
            Request::Outside { client, group } => self.input(node, |replica, now| {
                replica.append_of(client, id, group);
                replica.flush(now);
            }),
        }
    }

    /// Sends `group` to `node` without delay. The answer will be in `answered` under the returned
    /// number.
    pub(crate) fn append_from_outside(&mut self, node: u64, group: Group) -> Result<u64, Violation> {
        self.append_as(0, node, group)
    }

    /// Like [`Cluster::append_from_outside`], on behalf of `client`.
    pub(crate) fn append_as(&mut self, client: u64, node: u64, group: Group) -> Result<u64, Violation> {
        self.next_request += 1;
        self.requests.push(Request::Outside { client, group });
        self.on_request(node, self.next_request)?;
        Ok(self.next_request)
    }

    /// Checks the answer of `node` to a request: its guarantees must hold from now on.
    pub(crate) fn on_answer(&mut self, node: u64, request: RequestId, answer: Result<Answer, Rejection>) -> Checked {
        self.trace.line(self.now_us, format_args!("n{node} answers {}: {answer:?}", request.0));
        let unexpected = |answer| {
            Err(Violation { property: "answers", detail: format!("node {node} answers {request:?} with {answer:?}") })
        };
        let (writer, group) = match &self.requests[request.0 as usize] {
            Request::Open { writer } => (*writer, None),
            Request::Append { writer, group, asked } => (*writer, Some((group, *asked))),
            Request::Read { asked } => {
                return match answer {
                    Ok(Answer::ReadIndex { next_offset }) => {
                        self.stats.reads += 1;
                        self.checkers.read_answered(*asked, next_offset.0)
                    }
                    Ok(other) => unexpected(Ok(other)),
                    Err(_) => Ok(()),
                };
            }
            Request::Probe { asked } => {
                return match answer {
                    Ok(other) => unexpected(Ok(other)),
                    Err(rejection) => self.checkers.refused(&hopeless_append(), rejection, *asked),
                };
            }
            Request::Transfer { .. } => return Ok(()),
            Request::Change(change) => {
                return match answer {
                    Ok(Answer::MembersChanged) => self.checkers.members_changed(change),
                    Ok(other) => unexpected(Ok(other)),
                    Err(_) => Ok(()),
                };
            }
            Request::Trim { before } => {
                return match answer {
                    Ok(Answer::Trimmed { first_offset }) => self.checkers.trimmed(*before, first_offset.0),
                    // The reason of a refusal must match the log.
                    Err(Rejection::NeededBySnapshot { offset, .. }) if offset.0 >= *before => unexpected(answer),
                    Err(Rejection::TrimBeyond { next_offset }) if next_offset.0 >= *before => unexpected(answer),
                    Ok(other) => unexpected(Ok(other)),
                    Err(_) => Ok(()),
                };
            }
            Request::Put { snapshot, .. } => return self.put_answered(*snapshot, answer),
            Request::DropName { .. } => return Ok(()),
            Request::ChangeKey { wanted, asked } => {
                let (wanted, asked) = (wanted.clone(), *asked);
                return self.key_changed(&wanted, asked, answer);
            }
            Request::ReadKey { key, asked } => {
                let (key, asked) = (key.clone(), *asked);
                return self.key_read(node, &key, asked, &answer);
            }
            Request::Lock(request) => {
                let request = request.clone();
                return self.lock_answered(node, &request, answer);
            }
            Request::Work(request) => {
                let request = request.clone();
                return self.work_answered(&request, answer);
            }
            Request::Bank(transfer) => return self.transfer_answered(node, *transfer, answer),
            Request::Teller(request) => return self.teller_answered(node, request.clone(), answer),
            Request::Schedule(request) => return self.schedule_answered(node, &request.clone(), answer),
            Request::Stream(request) => {
                let request = request.clone();
                return self.stream_answered(node, &request, answer);
            }
            Request::Move { wanted, asked } => {
                let (wanted, asked) = (wanted.clone(), *asked);
                return self.moved(&wanted, asked, answer);
            }
            Request::Look { name, asked } => {
                let (name, asked) = (name.clone(), *asked);
                return self.looked(node, &name, asked, &answer);
            }
            Request::OutsideRead => {
                self.answered.insert(request.0, answer);
                return Ok(());
            }
            Request::Outside { group, .. } => {
                if let Ok(Answer::Appended(placed)) = answer {
                    self.checkers.acknowledged(node, placed.index.0, placed.first, group)?;
                    self.stats.acked += 1;
                }
                self.answered.insert(request.0, answer);
                return Ok(());
            }
            Request::None => return unexpected(answer),
        };
        match (group, answer.clone()) {
            (Some((group, _)), Ok(Answer::Appended(placed))) => {
                let header = group.header();
                if placed.count != header.count || Some(placed.sequence) != header.sequence {
                    return unexpected(answer);
                }
                self.checkers.acknowledged(node, placed.index.0, placed.first, group)?;
                self.stats.acked += 1;
            }
            (None, Ok(Answer::SessionOpened { session })) => self.checkers.session_opened(session)?,
            // These sessions are too young to expire.
            (_, Ok(_) | Err(Rejection::SessionExpired | Rejection::Malformed)) => return unexpected(answer),
            (Some((group, asked)), Err(rejection)) => {
                self.stats.judged +=
                    u64::from(matches!(rejection, Rejection::Conflict { .. } | Rejection::Fenced { .. }));
                self.checkers.refused(group, rejection, asked)?;
            }
            (None, Err(_)) => {}
        }
        if self.rng.chance(self.profile.client_loss) {
            return Ok(());
        }
        let at = self.lane(writer, node as usize + LANES);
        self.schedule(at, Event::Answer { request: request.0, answer });
        Ok(())
    }

    /// Arrival time of the next message on a lane of a writer, not before the previous one.
    fn lane(&mut self, writer: usize, lane: usize) -> u64 {
        let at = (self.now_us + self.rng.between(30, 300)).max(self.client_lanes[writer][lane]);
        self.client_lanes[writer][lane] = at;
        at
    }

    pub(crate) fn on_writer(&mut self, at: usize) -> Checked {
        let committed = self.checkers.committed_records();
        let mut wishes = Vec::new();
        let writer = &mut self.writers[at];
        writer.act(self.now_us, committed, &mut self.next_request, &mut wishes);
        let (target, pause) = (writer.target, writer.pause_us());
        for (request, wish) in wishes {
            self.requests.push(match wish {
                Wish::Open => Request::Open { writer: at },
                Wish::Append(group) => {
                    self.checkers.called(&group);
                    Request::Append { writer: at, group, asked: Asked::default() }
                }
            });
            if !self.rng.chance(self.profile.client_loss) {
                let arrives = self.lane(at, target as usize);
                self.schedule(arrives, Event::Request { node: target, request });
            }
        }
        self.schedule(self.now_us + pause * self.profile.pace, Event::Writer { at });
        Ok(())
    }

    pub(crate) fn ask(&mut self, node: u64, request: Request) {
        self.next_request += 1;
        self.requests.push(request);
        self.after(30, 300, Event::Request { node, request: self.next_request });
    }

    pub(crate) fn ask_change(&mut self, node: u64, change: MemberChange) {
        self.ask(node, Request::Change(change));
    }

    pub(crate) fn ask_trim(&mut self, node: u64, before: u64) {
        self.ask(node, Request::Trim { before });
    }

    pub(crate) fn ask_transfer(&mut self, node: u64, to: u64) {
        self.ask(node, Request::Transfer { to });
    }

    pub(crate) fn on_read(&mut self) -> Checked {
        let any = self.rng.between(1, self.nodes.len() as u64 + 1);
        // A deposed leader that does not know its state is most likely to answer wrong.
        let leads = |node: &&Node| node.process.as_ref().is_some_and(|process| process.replica.leads());
        let oldest = self.nodes.iter().filter(leads).min_by_key(|node| {
            let replica = node.process.as_ref().map(|process| &process.replica);
            replica.map(|replica| replica.view().term)
        });
        let oldest = oldest.map_or(any, |node| node.id);
        let node = if self.rng.chance(500) { oldest } else { any };
        // The refusal of an append with an impossible condition also contains the length of the
        // log, and must be as recent as a read.
        match self.rng.chance(400) && self.checkers.committed_records() > 0 {
            true => self.ask(node, Request::Probe { asked: Asked::default() }),
            false => self.ask(node, Request::Read { asked: Asked::default() }),
        }
        let pace = self.profile.pace;
        self.after(1_000 * pace, 20_000 * pace, Event::Read);
        Ok(())
    }

    pub(crate) fn on_subscriber(&mut self, at: usize) -> Checked {
        let pace = self.profile.pace;
        self.after(2_000 * pace, 30_000 * pace, Event::Subscriber { at });
        let count = self.nodes.len() as u64;
        let next = self.checkers.reader_next(at);
        // A slow subscriber must not stay for long at a node that is no member.
        let moves = self.rng.chance(if self.profile.is_distant() { 300 } else { 30 });
        let stale = self.rng.chance(300);
        let other = self.rng.between(1, count + 1);
        let subscriber = &mut self.subscribers[at];
        if moves
            || subscriber.feed.is_none()
            || self.nodes[subscriber.node as usize - 1].alive(subscriber.life).is_none()
        {
            subscriber.node = other;
            subscriber.life = self.nodes[other as usize - 1].life;
            subscriber.feed = Some(ReadCursor::new(LogOffset(next)));
            subscriber.view = None;
            if self.node(other).paused_until(self.now_us).is_none() {
                self.input(other, |replica, now| replica.report_readers(now))?;
            }
        }
        let subscriber = &mut self.subscribers[at];
        let Some(process) = self.nodes[subscriber.node as usize - 1].process.as_ref() else {
            subscriber.feed = None;
            return Ok(());
        };
        let Some(feed) = &mut subscriber.feed else { return Ok(()) };
        // A subscriber may still have an old view.
        let news = process.replica.view();
        let mut view = subscriber.view.filter(|_| stale).unwrap_or(news);
        subscriber.view = Some(news);
        for _ in 0..4 {
            match feed.step(&view) {
                Step::Read => {
                    // Read from memory first, then from files, like a node.
                    let read = match feed.read_in_memory(&process.records, &view, READ_BYTES) {
                        none if none.is_empty() => feed.read(&process.records, &view, READ_BYTES),
                        frames => Ok(frames),
                    };
                    let mut frames = match read {
                        Ok(frames) => frames,
                        // The subscriber gets an error, and connects to another node.
                        Err(RecordReadError::Log(ReadError::Damaged(damage)))
                            if self.damaged.as_ref().is_some_and(|damaged| damaged.is(subscriber.node))
                                || process.reader.missing_segments().is_ok_and(|missing| !missing.is_empty()) =>
                        {
                            let node = subscriber.node;
                            subscriber.feed = None;
                            self.suspect(node, damage.first_index);
                            return Ok(());
                        }
                        // The view is from before a trim.
                        Err(RecordReadError::Log(ReadError::Trimmed { .. }))
                            if feed.next_offset().0 < news.first_offset =>
                        {
                            view = news;
                            continue;
                        }
                        Err(error) => {
                            let node = subscriber.node;
                            subscriber.feed = None;
                            if self.may_lack_records(node, &error) {
                                return Ok(());
                            }
                            let detail = format!("node {node} cannot read for its reader at {next}: {error:?}");
                            return Err(Violation { property: "P4", detail });
                        }
                    };
                    let broken = first_broken(&mut frames);
                    for frame in &frames {
                        self.checkers.delivered(at, frame)?;
                    }
                    if let Some(index) = broken {
                        let node = subscriber.node;
                        subscriber.feed = None;
                        self.suspect(node, index);
                        return Ok(());
                    }
                }
                Step::CaughtUp { next_offset } => {
                    self.checkers.caught_up(at, next_offset.0, view.next_offset)?;
                }
                Step::Wait => break,
                Step::Trimmed { from, to } => self.checkers.told_trimmed(at, from.0, to.0)?,
            }
        }
        Ok(())
    }

    /// Limits each writer to a few more appends, which the healed cluster must accept.
    pub(crate) fn finish_writers(&mut self) {
        for writer in &mut self.writers {
            writer.finish_after(3);
        }
    }
}

/// An append without a session that expects an empty log. The log is never empty when it is sent.
fn hopeless_append() -> Group {
    let mut builder = GroupBuilder::new();
    // One byte is within all limits.
    let _ = builder.push(&[], b"!");
    builder.finish(GroupHeaderSpec { expected_offset: Some(0), ..GroupHeaderSpec::default() })
}

/// Small, so that a subscriber receives the log in many parts.
const READ_BYTES: usize = 4096;
