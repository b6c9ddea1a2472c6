//! One consumer group of Kafka's classic protocol, as a state machine without clock or I/O.
//!
//! | state | meaning | ends when |
//! |---|---|---|
//! | `Empty` | no members | one joins |
//! | `Joining` | all members must join again | all have, or the rebalance timeout is over |
//! | `Syncing` | a generation awaits its assignments | its leader sends them, or that timeout |
//! | `Storing` | the generation is on its way into the log | it is committed |
//! | `Stable` | members have their assignments | one joins, leaves or falls silent |
//!
//! Members get their assignments only after the assignments are in the log, so the next Raft leader
//! continues the generation. The answers to a leaving member and to a restarted static member also
//! wait for the log. Times are milliseconds of a monotonic clock.

pub(crate) mod admin;
pub(crate) mod commits;
pub(crate) mod coordinator;
pub(crate) mod first_commits;
pub(crate) mod membership;
pub(crate) mod teams;

use std::collections::{HashMap, HashSet};

use graven_replica::features::groups::stored::{CONSUMER, GroupOwner, Protocol, StoredGroup, StoredMember};
use tokio::sync::oneshot;

use super::errors::Code;
use super::wire::Reader;

/// Granularity of the stored time since a group member's last request. The log stores this time so
/// that changes of the Raft leader do not restart the member's session timeout. The stored time is
/// 0 once the current leader has heard from the member.
const SILENCE_STEP_MS: u64 = 2000;
/// A new Raft leader waits at least this long for a member's heartbeat, because the member's stored
/// time of silence may be outdated.
const RESUMED_MS_MIN: u64 = 4000;
/// Maximum number of members in a consumer group. This includes clients that were given a member id
/// and have not joined with it yet.
const MEMBERS_MAX: usize = 1024;
/// Fixed memory overhead that is charged for each member and each group, in addition to the size of
/// its strings and byte fields.
const OVERHEAD_BYTES: usize = 256;
/// Delay before writing a group to the log again, after the write was refused because the disk or
/// the replicated table of groups was full.
const WRITE_AGAIN_MS: u64 = 5000;

/// The receiver of a response that may have to wait for other members' requests.
pub(crate) type PendingResponse<T> = oneshot::Receiver<Result<T, Code>>;
type Waiter<T> = Option<oneshot::Sender<Result<T, Code>>>;

/// A consumer group. It is written to the log as a [`StoredGroup`].
#[derive(Debug, Default)]
pub(crate) struct Group {
    /// `kafka.group_initial_delay`, which the coordinator sets before each join.
    pub(crate) first_delay_ms: u64,
    /// The caller (authenticated client) that added the group's first member.
    pub(crate) owner: GroupOwner,
    pub(crate) generation: i32,
    pub(crate) protocol_type: String,
    /// The protocol of this generation; for consumers, the name of an assignor. It is empty during
    /// a rebalance, and an empty value tells a new Raft leader to continue the rebalance.
    pub(crate) protocol: String,
    /// The members; the first is the group's leader.
    pub(crate) members: Vec<Member>,
    state: State,
    /// Member ids that were handed out but not yet used to join, each with its expiry time.
    promised: HashMap<String, u64>,
    writes: Writes,
}

/// Progress of writing a group to the log.
#[derive(Debug, Default)]
struct Writes {
    /// A counter of the group's changes that must be written to the log.
    revision: u64,
    /// The latest group revision whose write to the log has finished. The revision was either
    /// stored, or refused for lack of space.
    ended: u64,
    /// When to retry writing the group to the log, after a write was refused.
    retry_at: Option<u64>,
    /// Requests that wait until the group is written to the log, each with the group revision that
    /// it waits for.
    waiting: Vec<(u64, Waiter<()>)>,
}

/// The result of writing a consumer group to the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Written {
    Stored,
    /// The write was refused because the disk or the replicated table of groups is full. Waiting
    /// requests are answered anyway, so that the consumers keep running. Until a retry succeeds, a
    /// new Raft leader would lack the group's current state, and the group would rebalance.
    Refused,
}

/// How much of a consumer group's state is written to the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Detail {
    Whole,
    /// Stores the members and their assignments, but not their metadata. Members send their
    /// metadata again in the next rebalance.
    Assignments,
    /// Stores only the members, without metadata and assignments. The next Raft leader then starts
    /// a rebalance.
    Members,
}

/// The number of bytes that a request may add to a group. Existing members get a higher limit, so
/// that a full group refuses only new members.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GrowthLimit {
    pub(crate) newcomer: usize,
    pub(crate) member: usize,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    Empty,
    /// Waiting for all members to join. The rebalance does not complete before the time
    /// `not_before`, which is 0 unless the group was empty when the rebalance began.
    Joining {
        not_before: u64,
        deadline: u64,
    },
    Syncing {
        deadline: u64,
    },
    Storing {
        revision: u64,
    },
    Stable,
}

#[derive(Debug, Default)]
pub(crate) struct Member {
    pub(crate) id: String,
    /// The group instance id. Only a static member has one; such a member keeps its assignment
    /// across a restart.
    pub(crate) instance: Option<String>,
    pub(crate) client_id: String,
    pub(crate) host: String,
    pub(crate) session_ms: u64,
    pub(crate) rebalance_ms: u64,
    /// The protocols that the member supports, in order of preference.
    pub(crate) protocols: Vec<Protocol>,
    pub(crate) assignment: Vec<u8>,
    /// How long the member has been silent since its last request, summed over all Raft leaders and
    /// rounded down. Without this sum, frequent leader changes would keep a dead member from ever
    /// timing out.
    pub(crate) silent_ms: u64,
    pub(crate) session: MemberSession,
}

#[derive(Debug, Default)]
pub(crate) struct MemberSession {
    heard: u64,
    /// How long the member was silent under earlier Raft leaders; `None` once this leader has heard
    /// from the member.
    silent_before: Option<u64>,
    /// Whether the member is waiting for its first generation.
    is_new: bool,
    joining: Waiter<Joined>,
    syncing: Waiter<Vec<u8>>,
}

/// The fields with which a request identifies its group member.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Claim<'a> {
    pub(crate) generation: i32,
    pub(crate) member: &'a str,
    pub(crate) instance: Option<&'a str>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Joined {
    pub(crate) generation: i32,
    pub(crate) protocol_type: String,
    pub(crate) protocol: String,
    pub(crate) leader: String,
    pub(crate) member: String,
    /// All members. This list is filled only in the response to the group's leader.
    pub(crate) members: Vec<JoinedMember>,
    /// Set if the group's leader is a static member that has restarted: its previous member id. The
    /// group does not rebalance in that case, so the leader must not compute a new assignment.
    pub(crate) predecessor: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct JoinedMember {
    pub(crate) id: String,
    pub(crate) instance: Option<String>,
    /// The member's metadata for the elected protocol.
    pub(crate) metadata: Vec<u8>,
}

/// Creates a member id. Ids can be ordered by age: they contain the Raft term and the time of
/// creation.
pub(crate) fn member_id(prefix: &str, term: u64, now: u64) -> String {
    format!("{prefix}-{term:08x}{now:012x}.{:032x}", rand::random::<u128>())
}

/// The term and time in a [`member_id`]; `None` for ids that earlier versions issued.
fn issued_at(id: &str) -> Option<&str> {
    let (start, _) = id.rsplit_once('.').filter(|(_, random)| random.len() == 32)?;
    Some(start.rsplit_once('-')?.1)
}

/// The topics in a member's metadata; `None` if the metadata is not a consumer's subscription.
pub(crate) fn subscription<'a>(protocol_type: &str, metadata: &'a [u8]) -> Option<Vec<&'a str>> {
    let mut from = Reader::new(metadata);
    let _version = from.i16().ok().filter(|_| protocol_type == CONSUMER)?;
    from.values(Reader::string).ok()
}

impl Member {
    /// The metadata for the member's preferred protocol.
    pub(crate) fn first_metadata(&self) -> &[u8] {
        self.protocols.first().map_or(&[], |protocol| &protocol.metadata)
    }

    fn to_stored(&self, detail: Detail) -> StoredMember {
        let protocol = |Protocol { name, metadata }: &Protocol| Protocol {
            name: name.clone(),
            metadata: if detail == Detail::Whole { metadata.clone() } else { Vec::new() },
        };
        StoredMember {
            id: self.id.clone(),
            instance: self.instance.clone(),
            client_id: self.client_id.clone(),
            host: self.host.clone(),
            session_ms: self.session_ms,
            rebalance_ms: self.rebalance_ms,
            protocols: self.protocols.iter().map(protocol).collect(),
            assignment: if detail == Detail::Members { Vec::new() } else { self.assignment.clone() },
            silent_ms: self.silent_ms,
        }
    }

    fn resume(stored: StoredMember, now: u64) -> Member {
        let StoredMember { id, instance, client_id, host, session_ms, rebalance_ms, protocols, assignment, silent_ms } =
            stored;
        let silent_before = Some(session_ms.saturating_sub(RESUMED_MS_MIN).min(silent_ms));
        let session = MemberSession { heard: now, silent_before, ..MemberSession::default() };
        Member { id, instance, client_id, host, session_ms, rebalance_ms, protocols, assignment, silent_ms, session }
    }

    pub(crate) fn metadata(&self, protocol: &str) -> Option<&[u8]> {
        self.protocols.iter().find(|offered| offered.name == protocol).map(|offered| &offered.metadata[..])
    }

    pub(crate) fn bytes(&self) -> usize {
        let protocols =
            self.protocols.iter().map(|Protocol { name, metadata }| OVERHEAD_BYTES / 4 + name.len() + metadata.len());
        let texts = self.id.len() + self.client_id.len() + self.instance.as_ref().map_or(0, String::len);
        OVERHEAD_BYTES + texts + protocols.sum::<usize>() + self.assignment.len()
    }
}

impl MemberSession {
    fn fail(&mut self, code: Code) {
        answer(&mut self.joining, Err(code));
        answer(&mut self.syncing, Err(code));
    }
}

fn answer<T>(waiter: &mut Waiter<T>, result: Result<T, Code>) {
    if let Some(waiter) = waiter.take() {
        // The send fails if the client has disconnected, which is harmless.
        let _ = waiter.send(result);
    }
}

/// Registers a waiting request. If the member already has a waiting request, the older request is
/// told to rejoin.
fn wait<T>(waiter: &mut Waiter<T>) -> PendingResponse<T> {
    answer(waiter, Err(Code::RebalanceInProgress));
    let (sender, receiver) = oneshot::channel();
    *waiter = Some(sender);
    receiver
}

impl Group {
    /// The copy of the group that is written to the log. It omits new members, because a new member
    /// that loses its connection may rejoin under another id.
    pub(crate) fn to_stored(&self, detail: Detail) -> StoredGroup {
        let has_assignments = matches!(self.state, State::Storing { .. } | State::Stable) && detail != Detail::Members;
        let established = self.members.iter().filter(|member| !member.session.is_new);
        StoredGroup {
            owner: self.owner.clone(),
            generation: self.generation,
            protocol_type: self.protocol_type.clone(),
            protocol: if has_assignments { self.protocol.clone() } else { String::new() },
            members: established.map(|member| member.to_stored(detail)).collect(),
        }
    }

    /// Restores a group from the log. Time without a Raft leader does not count towards session
    /// timeouts.
    pub(crate) fn resume(stored: StoredGroup, now: u64) -> Group {
        let StoredGroup { owner, generation, protocol_type, protocol, members } = stored;
        let members = members.into_iter().map(|member| Member::resume(member, now)).collect();
        let mut group =
            Group { owner, generation, protocol_type, protocol, members, state: State::Stable, ..Group::default() };

        if group.protocol.is_empty() {
            group.rebalance(now);
        }
        group
    }

    /// Reserves the id of `member`, so that the client can join the group with that id later.
    pub(crate) fn add_pending_member(&mut self, member: Member, room: GrowthLimit, now: u64) -> Result<(), Code> {
        self.check_newcomer(member.bytes(), room)?;
        self.promised.insert(member.id, now + member.session_ms);
        Ok(())
    }

    /// Checks that a joining member shares its protocol type and a protocol with all other members.
    pub(crate) fn check_protocols(&self, member: &Member, protocol_type: &str) -> Result<(), Code> {
        let is_same = |other: &Member| {
            if member.instance.is_some() { other.instance == member.instance } else { other.id == member.id }
        };
        let others = || self.members.iter().filter(|other| !is_same(other));
        let is_common = |protocol: &Protocol| others().all(|other| other.metadata(&protocol.name).is_some());
        let is_same_type = others().next().is_none() || protocol_type == self.protocol_type;

        if protocol_type.is_empty() || !is_same_type || !member.protocols.iter().any(is_common) {
            return Err(Code::InconsistentGroupProtocol);
        }
        Ok(())
    }

    /// Handles `JoinGroup`. `is_new` means that the request had no member id, and `member.id` is
    /// fresh.
    pub(crate) fn join(
        &mut self,
        mut member: Member,
        protocol_type: &str,
        is_new: bool,
        room: GrowthLimit,
        now: u64,
    ) -> Result<PendingResponse<Joined>, Code> {
        self.check_protocols(&member, protocol_type)?;

        let at = if is_new || self.promised.remove(&member.id).is_some() {
            self.instance(member.instance.as_deref())
        } else {
            Some(self.find(Claim { generation: 0, member: &member.id, instance: member.instance.as_deref() })?)
        };
        match at.map(|at| &self.members[at]) {
            None => self.check_newcomer(member.bytes() + protocol_type.len(), room)?,
            // Refuse a rejoin that grows the member beyond the memory limit. The member keeps its
            // old assignment, so that counts towards its new size.
            Some(before) if member.bytes() + before.assignment.len() > before.bytes() + room.member => {
                return Err(Code::GroupMaxSizeReached);
            }
            Some(_) => {}
        }

        protocol_type.clone_into(&mut self.protocol_type);
        member.session.heard = now;
        let joined = wait(&mut member.session.joining);
        match at {
            Some(at) => self.rejoin(at, member, now),
            None => {
                member.session.is_new = true;
                self.members.push(member);
                self.rebalance(now);
            }
        }

        self.tick(now);
        Ok(joined)
    }

    /// Handles a rejoin of the member at index `at`, which may be a restarted static member.
    fn rejoin(&mut self, at: usize, member: Member, now: u64) {
        let mut before = std::mem::replace(&mut self.members[at], member);
        let member = &mut self.members[at];
        let is_restart = before.id != member.id;
        before.session.fail(if is_restart { Code::FencedInstanceId } else { Code::RebalanceInProgress });
        member.assignment = before.assignment;
        member.silent_ms = before.silent_ms;
        member.instance = before.instance;
        member.session.is_new = before.session.is_new;
        if is_restart {
            self.writes.revision += 1;
        }

        let member = &self.members[at];
        let needs_no_rebalance = match self.state {
            // Start a rebalance, because the group's leader needs all members' subscriptions, and
            // those may not have been stored in the log.
            State::Stable if is_restart && at == 0 && self.lacks_subscriptions() => false,
            State::Stable if is_restart => self.elect_protocol().is_some_and(|elected| elected == self.protocol),
            // The group's leader rejoins when it wants new assignments, for example for new
            // partitions.
            State::Stable => at > 0 && before.protocols == member.protocols,
            State::Syncing { .. } | State::Storing { .. } => !is_restart && before.protocols == member.protocols,
            State::Empty | State::Joining { .. } => false,
        };
        if !needs_no_rebalance {
            return self.rebalance(now);
        }

        let joined = Joined { predecessor: (is_restart && at == 0).then_some(before.id), ..self.joined(at) };
        answer(&mut self.members[at].session.joining, Ok(joined));
    }

    fn lacks_subscriptions(&self) -> bool {
        self.protocol_type == CONSUMER && self.members.iter().any(|member| member.first_metadata().is_empty())
    }

    fn joined(&self, at: usize) -> Joined {
        let describe = |member: &Member| JoinedMember {
            id: member.id.clone(),
            instance: member.instance.clone(),
            metadata: member.metadata(&self.protocol).unwrap_or_default().to_vec(),
        };
        Joined {
            generation: self.generation,
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone(),
            leader: self.members[0].id.clone(),
            member: self.members[at].id.clone(),
            members: if at == 0 { self.members.iter().map(describe).collect() } else { Vec::new() },
            predecessor: None,
        }
    }

    /// Handles `SyncGroup`. `assignments` holds an assignment for each member id, and is ignored
    /// unless the request comes from the group's leader.
    pub(crate) fn sync(
        &mut self,
        claim: Claim<'_>,
        assignments: &HashMap<&str, &[u8]>,
        room: GrowthLimit,
        now: u64,
    ) -> Result<PendingResponse<Vec<u8>>, Code> {
        self.heartbeat(claim, now)?;
        let at = self.find(claim)?;
        let assigned = wait(&mut self.members[at].session.syncing);

        match self.state {
            State::Syncing { .. } if at == 0 => {
                let assignment = |member: &Member| assignments.get(&*member.id).copied().unwrap_or_default();
                let before: usize = self.members.iter().map(|member| member.assignment.len()).sum();
                if self.members.iter().map(|member| assignment(member).len()).sum::<usize>() > before + room.member {
                    self.members[at].session.syncing = None;
                    return Err(Code::GroupMaxSizeReached);
                }

                for member in &mut self.members {
                    member.assignment = assignment(member).to_vec();
                }
                self.writes.revision += 1;
                self.state = State::Storing { revision: self.writes.revision };
            }
            State::Stable => self.send_assignments(now),
            _ => {}
        }
        Ok(assigned)
    }

    fn send_assignments(&mut self, now: u64) {
        for member in self.members.iter_mut().filter(|member| member.session.syncing.is_some()) {
            member.session.heard = now;
            answer(&mut member.session.syncing, Ok(member.assignment.clone()));
        }
    }

    pub(crate) fn heartbeat(&mut self, claim: Claim<'_>, now: u64) -> Result<(), Code> {
        self.renew_session(claim, now)?;
        if matches!(self.state, State::Joining { .. }) { Err(Code::RebalanceInProgress) } else { Ok(()) }
    }

    /// Checks whether the sender may commit offsets. Members of the group may commit, and anyone
    /// may commit while the group is empty.
    pub(crate) fn check_commit(&mut self, claim: Claim<'_>, now: u64) -> Result<(), Code> {
        if claim.generation < 0 && self.members.is_empty() {
            return Ok(());
        }
        self.renew_session(claim, now)?;
        if matches!(self.state, State::Syncing { .. } | State::Storing { .. }) {
            Err(Code::RebalanceInProgress)
        } else {
            Ok(())
        }
    }

    /// Like [`Group::check_commit`], for offsets in a transaction. The producer need not name a
    /// member, and never gets `REBALANCE_IN_PROGRESS`, which is fatal for Java's producer.
    pub(crate) fn check_transactional_commit(&mut self, claim: Claim<'_>, now: u64) -> Result<(), Code> {
        let is_anonymous = claim.generation < 0 && (claim.member.is_empty() || self.members.is_empty());
        if is_anonymous { Ok(()) } else { self.renew_session(claim, now) }
    }

    fn renew_session(&mut self, claim: Claim<'_>, now: u64) -> Result<(), Code> {
        let at = self.find(claim)?;
        if claim.generation != self.generation {
            return Err(Code::IllegalGeneration);
        }
        let session = &mut self.members[at].session;
        session.heard = now;
        session.silent_before = None;
        Ok(())
    }

    /// Removes a member. An operator may identify a static member by its instance id alone.
    pub(crate) fn leave(&mut self, claim: Claim<'_>, now: u64) -> Result<(), Code> {
        if self.promised.remove(claim.member).is_some() {
            return Ok(());
        }
        let at = match self.instance(claim.instance).filter(|_| claim.member.is_empty()) {
            Some(at) => at,
            None => self.find(claim)?,
        };

        self.members.remove(at).session.fail(Code::UnknownMemberId);
        self.note_removal(now);
        self.tick(now);
        Ok(())
    }

    /// Removes members whose session has timed out, and completes a rebalance that is due.
    pub(crate) fn tick(&mut self, now: u64) {
        self.promised.retain(|_, expires| *expires > now);
        if self.writes.retry_at.take_if(|at| now >= *at).is_some() {
            self.writes.revision += 1;
        }

        self.update_silence(now);
        self.remove_timed_out(now);
        self.maybe_begin_generation(now);
    }

    /// Updates each member's [`Member::silent_ms`]. If a value changes, marks the group as needing
    /// a write to the log.
    fn update_silence(&mut self, now: u64) {
        for Member { session, silent_ms, .. } in &mut self.members {
            let silent = session.silent_before.map_or(0, |before| before + now.saturating_sub(session.heard));
            let rounded = silent - silent % SILENCE_STEP_MS;
            if *silent_ms != rounded {
                *silent_ms = rounded;
                self.writes.revision += 1;
            }
        }
    }

    /// Removes the members whose session has timed out, or who have missed a rebalance.
    fn remove_timed_out(&mut self, now: u64) {
        let is_late =
            matches!(self.state, State::Joining { deadline, .. } | State::Syncing { deadline } if now >= deadline);
        let is_joining = matches!(self.state, State::Joining { .. });
        let is_consumer = self.protocol_type == CONSUMER;

        let before = self.members.len();
        self.members.retain(|member| {
            let session = &member.session;
            let is_alive = now + session.silent_before.unwrap_or(0) < session.heard + member.session_ms;
            // A static member that misses the rebalance stays in the group until its session times
            // out. But remove it if the previous Raft leader did not store its subscription,
            // because the assignment needs all subscriptions.
            let may_be_late =
                is_joining && member.instance.is_some() && !(is_consumer && member.first_metadata().is_empty());
            session.joining.is_some() || session.syncing.is_some() || (is_alive && (!is_late || may_be_late))
        });
        if self.members.len() < before {
            self.note_removal(now);
        }
    }

    /// Ends the state `Joining` once all members have joined, or the rebalance timeout has expired.
    fn maybe_begin_generation(&mut self, now: u64) {
        let State::Joining { not_before, deadline } = self.state else { return };
        let has_joined = |member: &Member| member.session.joining.is_some();
        if self.members.is_empty() || (now >= not_before && self.members.iter().all(has_joined)) {
            self.begin_generation(now);
        } else if now >= deadline {
            // The group's leader must be present, because it computes the assignments.
            if let Some(leader) = self.members.iter().position(has_joined) {
                self.members[..=leader].rotate_right(1);
                self.begin_generation(now);
            } else {
                self.state = State::Joining { not_before: 0, deadline: self.deadline(now) };
            }
        }
    }

    /// Starts a rebalance after a member was removed. The removal is written to the log
    /// immediately, so that the next Raft leader does not wait for that member.
    fn note_removal(&mut self, now: u64) {
        self.writes.revision += 1;
        self.rebalance(now);
    }

    pub(crate) fn awaits_assignment(&self) -> bool {
        matches!(self.state, State::Syncing { .. })
    }

    fn rebalance(&mut self, now: u64) {
        let delay_ms = self.first_delay_ms;
        self.protocol.clear();
        self.state = match self.state {
            State::Joining { not_before: 0, .. } => return,
            State::Joining { deadline, .. } => State::Joining { not_before: deadline.min(now + delay_ms), deadline },
            State::Empty => {
                State::Joining { not_before: now + delay_ms, deadline: self.deadline(now).max(now + delay_ms) }
            }
            State::Syncing { .. } | State::Storing { .. } | State::Stable => {
                State::Joining { not_before: 0, deadline: self.deadline(now) }
            }
        };

        for member in self.members.iter_mut().filter(|member| member.session.syncing.is_some()) {
            member.session.heard = now;
            answer(&mut member.session.syncing, Err(Code::RebalanceInProgress));
        }
    }

    fn deadline(&self, now: u64) -> u64 {
        now + self.members.iter().map(|member| member.rebalance_ms).max().unwrap_or(0)
    }

    fn begin_generation(&mut self, now: u64) {
        self.generation = self.generation.checked_add(1).unwrap_or(1);
        self.protocol = self.elect_protocol().unwrap_or_default();
        if self.members.is_empty() {
            self.state = State::Empty;
            self.writes.revision += 1;
            return;
        }

        self.state = State::Syncing { deadline: self.deadline(now) };
        for at in 0..self.members.len() {
            let joined = self.joined(at);
            let session = &mut self.members[at].session;
            if session.joining.is_some() {
                session.heard = now;
                session.is_new = false;
                answer(&mut session.joining, Ok(joined));
            }
        }
    }

    /// Chooses the group's protocol. Each member votes for its most preferred protocol among those
    /// that all members support. The group leader's order of preference breaks ties.
    fn elect_protocol(&self) -> Option<String> {
        let names = self.members.first()?.protocols.iter().map(|protocol| &protocol.name);
        let common: Vec<&String> =
            names.filter(|name| self.members.iter().all(|member| member.metadata(name).is_some())).collect();
        let votes: Vec<&String> = self
            .members
            .iter()
            .filter_map(|member| {
                member.protocols.iter().map(|protocol| &protocol.name).find(|name| common.contains(name))
            })
            .collect();
        common.into_iter().rev().max_by_key(|name| votes.iter().filter(|vote| *vote == name).count()).cloned()
    }

    /// Whether the group has changed since it was last written to the log.
    pub(crate) fn is_dirty(&self) -> bool {
        self.writes.ended < self.writes.revision
    }

    /// The group's change counter, to pass to [`Group::on_written`].
    pub(crate) fn revision(&self) -> u64 {
        self.writes.revision
    }

    /// Resolves when all changes made to the group so far have been written to the log.
    pub(crate) fn flushed(&mut self) -> PendingResponse<()> {
        let mut waiter = None;
        let flushed = wait(&mut waiter);
        if self.is_dirty() {
            self.writes.waiting.push((self.writes.revision, waiter));
        } else {
            answer(&mut waiter, Ok(()));
        }
        flushed
    }

    /// Handles the result of writing the group's `revision` to the log.
    pub(crate) fn on_written(&mut self, revision: u64, written: Written, now: u64) {
        self.writes.ended = revision;
        self.writes.retry_at = (written == Written::Refused).then_some(now + WRITE_AGAIN_MS);
        for (_, mut waiter) in self.writes.waiting.extract_if(.., |(needed, _)| *needed <= revision) {
            answer(&mut waiter, Ok(()));
        }
        if matches!(self.state, State::Storing { revision: needed } if needed <= revision) {
            self.state = State::Stable;
            self.send_assignments(now);
        }
    }

    /// The topics to which the members subscribe; `None` if the subscriptions are unknown.
    pub(crate) fn subscriptions(&self) -> Option<HashSet<String>> {
        let mut distinct: Vec<&[u8]> = self.members.iter().map(Member::first_metadata).collect();
        distinct.dedup();
        let mut topics = HashSet::new();
        for metadata in distinct {
            topics.extend(subscription(&self.protocol_type, metadata)?);
        }
        Some(topics.into_iter().map(str::to_owned).collect())
    }

    fn instance(&self, instance: Option<&str>) -> Option<usize> {
        self.members.iter().position(|member| instance.is_some() && member.instance.as_deref() == instance)
    }

    fn find(&self, claim: Claim<'_>) -> Result<usize, Code> {
        if claim.instance.is_none() {
            return self.members.iter().position(|member| member.id == claim.member).ok_or(Code::UnknownMemberId);
        }
        let at = self.instance(claim.instance).ok_or(Code::UnknownMemberId)?;

        let id = &self.members[at].id;
        if id == claim.member {
            Ok(at)
        } else if issued_at(claim.member) > issued_at(id) {
            // The log has no record of this static member's restart, because the log was full or
            // was restored from a backup. Make the restarted client rejoin, because a fencing error
            // would terminate that client.
            Err(Code::UnknownMemberId)
        } else {
            Err(Code::FencedInstanceId)
        }
    }

    fn check_newcomer(&self, bytes: usize, room: GrowthLimit) -> Result<(), Code> {
        let fits = self.members.len() + self.promised.len() < MEMBERS_MAX && bytes <= room.newcomer;
        if fits { Ok(()) } else { Err(Code::GroupMaxSizeReached) }
    }

    /// Whether the group has no state beyond what is stored in the log.
    pub(crate) fn is_idle(&self) -> bool {
        self.state == State::Empty && self.promised.is_empty() && !self.is_dirty() && self.writes.retry_at.is_none()
    }

    pub(crate) fn is_stable(&self) -> bool {
        self.state == State::Stable
    }

    /// Kafka's name for the group's state.
    pub(crate) fn state_name(&self) -> &'static str {
        match self.state {
            State::Empty => "Empty",
            State::Joining { .. } => "PreparingRebalance",
            State::Syncing { .. } | State::Storing { .. } => "CompletingRebalance",
            State::Stable => "Stable",
        }
    }

    /// Approximate memory use.
    pub(crate) fn bytes(&self) -> usize {
        let members = self.members.iter().map(Member::bytes).sum::<usize>();
        OVERHEAD_BYTES * (2 + self.promised.len()) + self.protocol_type.len() + members
    }
}

#[cfg(test)]
mod tests;
