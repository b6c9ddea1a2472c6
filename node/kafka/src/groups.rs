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
//! Members get their assignments only after these are in the log, so the next Raft leader continues
//! the generation. Times are milliseconds of a monotonic clock.

use std::collections::HashMap;

use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::errors::Code;

/// How long the first rebalance of a group waits for further members; as in Kafka.
const FIRST_DELAY_MS: u64 = 3000;
/// The silence of a member that this Raft leader has never heard is stored in steps of this size.
const SILENCE_STEP_MS: u64 = 2000;
/// A new Raft leader waits at least this long for a member, whose stored silence may be outdated.
const RESUMED_MS_MIN: u64 = 4000;
/// Maximum number of members, including those that have an id and have not joined with it yet.
const MEMBERS_MAX: usize = 1024;
/// Memory that is charged for a member or a group besides its strings and bytes.
const OVERHEAD_BYTES: usize = 256;

/// The answer to a request, which may come after other requests.
pub(crate) type Answer<T> = oneshot::Receiver<Result<T, Code>>;
type Waiter<T> = Option<oneshot::Sender<Result<T, Code>>>;

/// A group. The serialized fields are stored in the log: see `snapshot/FORMAT.md`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Group {
    /// The caller that the first member authenticated as, and whether it is restricted to some
    /// names.
    pub(crate) owner: (String, bool),
    generation: i32,
    pub(crate) protocol_type: String,
    /// The protocol of this generation; for consumers, the name of an assignor. Empty during a
    /// rebalance, so that a new Raft leader continues it.
    pub(crate) protocol: String,
    /// The first one leads.
    #[serde(serialize_with = "serialize_established")]
    pub(crate) members: Vec<Member>,
    #[serde(skip)]
    state: State,
    /// Ids that were given to clients who have yet to join with them, and when each expires.
    #[serde(skip)]
    promised: HashMap<String, u64>,
    /// Whether the log lacks the present members.
    #[serde(skip)]
    is_dirty: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    Empty,
    /// `not_before` is 0 unless the group was empty.
    Joining {
        not_before: u64,
        deadline: u64,
    },
    Syncing {
        deadline: u64,
    },
    Storing,
    Stable,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Member {
    pub(crate) id: String,
    /// Set for a static member, which keeps its assignment across a restart.
    pub(crate) instance: Option<String>,
    pub(crate) client_id: String,
    pub(crate) host: String,
    pub(crate) session_ms: u64,
    pub(crate) rebalance_ms: u64,
    /// The protocols that the member supports, best first, each with its metadata.
    pub(crate) protocols: Vec<(String, Vec<u8>)>,
    pub(crate) assignment: Vec<u8>,
    /// For how long the Raft leaders since its last request have not heard it, rounded down.
    /// Without this, a dead member would stay for as long as leaders change more often than
    /// sessions end.
    pub(crate) silent_ms: u64,
    #[serde(skip)]
    pub(crate) session: MemberSession,
}

#[derive(Debug, Default)]
pub(crate) struct MemberSession {
    heard: u64,
    /// Its silence under earlier Raft leaders, until this one has heard it.
    silent_before: Option<u64>,
    /// Whether it waits for its first generation.
    is_new: bool,
    joining: Waiter<Joined>,
    syncing: Waiter<Vec<u8>>,
}

/// New members are not stored: one that loses its connection may come back under another id.
fn serialize_established<S: serde::Serializer>(members: &[Member], to: S) -> Result<S::Ok, S::Error> {
    members.iter().filter(|member| !member.session.is_new).collect::<Vec<_>>().serialize(to)
}

/// How a request names its member.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Claim<'a> {
    pub(crate) generation: i32,
    pub(crate) member: &'a str,
    pub(crate) instance: Option<&'a str>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Joined {
    pub(crate) generation: i32,
    pub(crate) protocol: String,
    pub(crate) leader: String,
    pub(crate) member: String,
    /// For the leader: id, instance and metadata of all members.
    pub(crate) members: Vec<(String, Option<String>, Vec<u8>)>,
}

impl Member {
    pub(crate) fn metadata(&self, protocol: &str) -> Option<&[u8]> {
        self.protocols.iter().find(|(name, _)| name == protocol).map(|(_, metadata)| &metadata[..])
    }

    pub(crate) fn bytes(&self) -> usize {
        let protocols = self.protocols.iter().map(|(name, metadata)| OVERHEAD_BYTES / 4 + name.len() + metadata.len());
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
        // The client may have disconnected.
        let _ = waiter.send(result);
    }
}

/// Registers a waiting request. An earlier one of the same member is told to start over.
fn wait<T>(waiter: &mut Waiter<T>) -> Answer<T> {
    answer(waiter, Err(Code::RebalanceInProgress));
    let (sender, receiver) = oneshot::channel();
    *waiter = Some(sender);
    receiver
}

impl Group {
    /// Continues a stored group. The time without a leader does not count for its members'
    /// sessions.
    pub(crate) fn resume(mut self, now: u64) -> Group {
        for Member { session, silent_ms, session_ms, .. } in &mut self.members {
            let silent = session_ms.saturating_sub(RESUMED_MS_MIN).min(*silent_ms);
            (session.heard, session.silent_before) = (now, Some(silent));
        }
        self.state = State::Stable;
        if self.protocol.is_empty() {
            self.rebalance(now);
        }
        self
    }

    /// Reserves `id` for a client that will join with it.
    pub(crate) fn promise(&mut self, id: String, session_ms: u64, now: u64) -> Result<(), Code> {
        self.check_room()?;
        self.promised.insert(id, now + session_ms);
        Ok(())
    }

    /// Handles `JoinGroup`. `is_new` means that the request had no member id, and `member.id` is
    /// fresh.
    pub(crate) fn join(
        &mut self,
        mut member: Member,
        protocol_type: &str,
        is_new: bool,
        now: u64,
    ) -> Result<Answer<Joined>, Code> {
        let at = if is_new || self.promised.remove(&member.id).is_some() {
            self.members.iter().position(|it| it.instance.is_some() && it.instance == member.instance)
        } else {
            Some(self.find(Claim { generation: 0, member: &member.id, instance: member.instance.as_deref() })?)
        };
        let others = || self.members.iter().enumerate().filter(|(place, _)| Some(*place) != at).map(|(_, other)| other);
        let is_common = |(name, _): &(String, _)| others().all(|other| other.metadata(name).is_some());
        let is_same_type = others().next().is_none() || protocol_type == self.protocol_type;
        if protocol_type.is_empty() || !is_same_type || !member.protocols.iter().any(is_common) {
            return Err(Code::InconsistentGroupProtocol);
        }
        protocol_type.clone_into(&mut self.protocol_type);
        member.session.heard = now;
        let joined = wait(&mut member.session.joining);
        match at {
            Some(at) => self.rejoin(at, member, now),
            None => {
                self.check_room()?;
                member.session.is_new = true;
                self.members.push(member);
                self.rebalance(now);
            }
        }
        self.tick(now);
        Ok(joined)
    }

    /// Replaces the member at `at` by the same one, or by a new process of a static one.
    fn rejoin(&mut self, at: usize, member: Member, now: u64) {
        let mut before = std::mem::replace(&mut self.members[at], member);
        let member = &mut self.members[at];
        let is_restart = before.id != member.id;
        before.session.fail(if is_restart { Code::FencedInstanceId } else { Code::RebalanceInProgress });
        (member.assignment, member.silent_ms) = (before.assignment, before.silent_ms);
        member.session.is_new = before.session.is_new;
        let needs_no_rebalance = match self.state {
            State::Stable if is_restart => member.metadata(&self.protocol).is_some(),
            // A leader joins again when it wants new assignments, for example for new partitions.
            State::Stable => at > 0 && before.protocols == member.protocols,
            State::Syncing { .. } | State::Storing => !is_restart && before.protocols == member.protocols,
            State::Empty | State::Joining { .. } => false,
        };
        if !needs_no_rebalance {
            return self.rebalance(now);
        }
        let mut joined = self.joined(at);
        if is_restart && at == 0 {
            // The new process must not assign anew, so it is told that its predecessor leads.
            (joined.leader, joined.members) = (before.id, Vec::new());
        }
        self.is_dirty |= is_restart;
        answer(&mut self.members[at].session.joining, Ok(joined));
    }

    fn joined(&self, at: usize) -> Joined {
        let describe = |it: &Member| {
            (it.id.clone(), it.instance.clone(), it.metadata(&self.protocol).unwrap_or_default().to_vec())
        };
        Joined {
            generation: self.generation,
            protocol: self.protocol.clone(),
            leader: self.members[0].id.clone(),
            member: self.members[at].id.clone(),
            members: if at == 0 { self.members.iter().map(describe).collect() } else { Vec::new() },
        }
    }

    /// Handles `SyncGroup`. Only the leader's `assignments`, by member id, count.
    pub(crate) fn sync(
        &mut self,
        claim: Claim<'_>,
        assignments: &HashMap<&str, &[u8]>,
        now: u64,
    ) -> Result<Answer<Vec<u8>>, Code> {
        self.heartbeat(claim, now)?;
        let at = self.find(claim)?;
        let assigned = wait(&mut self.members[at].session.syncing);
        match self.state {
            State::Syncing { .. } if at == 0 => {
                for member in &mut self.members {
                    member.assignment = assignments.get(&*member.id).copied().unwrap_or_default().to_vec();
                }
                (self.state, self.is_dirty) = (State::Storing, true);
            }
            State::Stable => self.hand_out(now),
            _ => {}
        }
        Ok(assigned)
    }

    fn hand_out(&mut self, now: u64) {
        for member in self.members.iter_mut().filter(|member| member.session.syncing.is_some()) {
            member.session.heard = now;
            answer(&mut member.session.syncing, Ok(member.assignment.clone()));
        }
    }

    pub(crate) fn heartbeat(&mut self, claim: Claim<'_>, now: u64) -> Result<(), Code> {
        self.hear(claim, now)?;
        if matches!(self.state, State::Joining { .. }) { Err(Code::RebalanceInProgress) } else { Ok(()) }
    }

    /// Checks that offsets may be committed: by a member, or by anyone while there is none.
    pub(crate) fn check_commit(&mut self, claim: Claim<'_>, now: u64) -> Result<(), Code> {
        if claim.generation < 0 && self.members.is_empty() {
            return Ok(());
        }
        self.hear(claim, now)?;
        if matches!(self.state, State::Syncing { .. } | State::Storing) {
            Err(Code::RebalanceInProgress)
        } else {
            Ok(())
        }
    }

    fn hear(&mut self, claim: Claim<'_>, now: u64) -> Result<(), Code> {
        let at = self.find(claim)?;
        if claim.generation != self.generation {
            return Err(Code::IllegalGeneration);
        }
        let session = &mut self.members[at].session;
        (session.heard, session.silent_before) = (now, None);
        Ok(())
    }

    /// Removes a member. An operator names a static member by its instance alone.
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

    /// Removes silent members, and completes a rebalance that is due.
    pub(crate) fn tick(&mut self, now: u64) {
        self.promised.retain(|_, expires| *expires > now);
        let is_late =
            matches!(self.state, State::Joining { deadline, .. } | State::Syncing { deadline } if now >= deadline);
        for Member { session, silent_ms, .. } in &mut self.members {
            let silent = session.silent_before.map_or(0, |before| before + now.saturating_sub(session.heard));
            let rounded = silent - silent % SILENCE_STEP_MS;
            self.is_dirty |= std::mem::replace(silent_ms, rounded) != rounded;
        }
        let before = self.members.len();
        self.members.retain(|Member { session, session_ms, .. }| {
            let is_alive = now + session.silent_before.unwrap_or(0) < session.heard + session_ms;
            session.joining.is_some() || session.syncing.is_some() || (!is_late && is_alive)
        });
        if self.members.len() < before {
            self.note_removal(now);
        }
        let has_all = self.members.iter().all(|member| member.session.joining.is_some());
        if matches!(self.state, State::Joining { not_before, .. } if now >= not_before || self.members.is_empty())
            && has_all
        {
            self.begin_generation(now);
        }
    }

    /// Rebalances, and stores the removal at once, so that the next Raft leader does not wait for
    /// the member.
    fn note_removal(&mut self, now: u64) {
        self.is_dirty = true;
        self.rebalance(now);
    }

    fn rebalance(&mut self, now: u64) {
        self.protocol.clear();
        self.state = match self.state {
            State::Joining { not_before: 0, .. } => return,
            State::Joining { deadline, .. } => {
                State::Joining { not_before: deadline.min(now + FIRST_DELAY_MS), deadline }
            }
            State::Empty => State::Joining {
                not_before: now + FIRST_DELAY_MS,
                deadline: self.deadline(now).max(now + FIRST_DELAY_MS),
            },
            State::Syncing { .. } | State::Storing | State::Stable => {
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
            (self.state, self.is_dirty) = (State::Empty, true);
            return;
        }
        self.state = State::Syncing { deadline: self.deadline(now) };
        for at in 0..self.members.len() {
            let (joined, session) = (self.joined(at), &mut self.members[at].session);
            (session.heard, session.is_new) = (now, false);
            answer(&mut session.joining, Ok(joined));
        }
    }

    /// Each member votes for its first protocol that all support. The leader's order breaks ties.
    fn elect_protocol(&self) -> Option<String> {
        let names = self.members.first()?.protocols.iter().map(|(name, _)| name);
        let common: Vec<&String> =
            names.filter(|name| self.members.iter().all(|it| it.metadata(name).is_some())).collect();
        let votes: Vec<&String> = self
            .members
            .iter()
            .filter_map(|it| it.protocols.iter().map(|(name, _)| name).find(|name| common.contains(name)))
            .collect();
        common.into_iter().rev().max_by_key(|name| votes.iter().filter(|vote| *vote == name).count()).cloned()
    }

    /// If the group must be written to the log now, returns its generation for [`Group::stored`].
    pub(crate) fn take_dirty(&mut self) -> Option<i32> {
        let is_settled = matches!(self.state, State::Empty | State::Storing | State::Stable);
        ((is_settled || self.protocol.is_empty()) && std::mem::take(&mut self.is_dirty)).then_some(self.generation)
    }

    /// Reports the end of a write. After a failure the group is written again.
    pub(crate) fn stored(&mut self, generation: i32, is_done: bool, now: u64) {
        self.is_dirty |= !is_done;
        if is_done && generation == self.generation && self.state == State::Storing {
            self.state = State::Stable;
            self.hand_out(now);
        }
    }

    fn instance(&self, instance: Option<&str>) -> Option<usize> {
        self.members.iter().position(|member| instance.is_some() && member.instance.as_deref() == instance)
    }

    fn find(&self, claim: Claim<'_>) -> Result<usize, Code> {
        match self.instance(claim.instance) {
            Some(at) if self.members[at].id != claim.member => Err(Code::FencedInstanceId),
            _ => self.members.iter().position(|member| member.id == claim.member).ok_or(Code::UnknownMemberId),
        }
    }

    fn check_room(&self) -> Result<(), Code> {
        if self.members.len() + self.promised.len() < MEMBERS_MAX { Ok(()) } else { Err(Code::GroupMaxSizeReached) }
    }

    /// Whether the log has all there is to know about this group.
    pub(crate) fn is_idle(&self) -> bool {
        self.state == State::Empty && self.promised.is_empty() && !self.is_dirty
    }

    pub(crate) fn is_stable(&self) -> bool {
        self.state == State::Stable
    }

    /// The state under Kafka's name.
    pub(crate) fn state_name(&self) -> &'static str {
        match self.state {
            State::Empty => "Empty",
            State::Joining { .. } => "PreparingRebalance",
            State::Syncing { .. } | State::Storing => "CompletingRebalance",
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
mod tests {
    use super::*;

    fn join(group: &mut Group, id: &str, instance: Option<&str>, now: u64) -> Answer<Joined> {
        let (protocols, instance) = (vec![("range".to_owned(), id.as_bytes().to_vec())], instance.map(str::to_owned));
        let member = Member {
            id: id.to_owned(),
            instance,
            session_ms: 10_000,
            rebalance_ms: 60_000,
            protocols,
            ..Member::default()
        };
        let is_new = group.members.iter().all(|member| member.id != id);
        group.join(member, "consumer", is_new, now).expect("a valid request")
    }

    fn claim(member: &str, generation: i32) -> Claim<'_> {
        Claim { generation, member, instance: None }
    }

    /// A group whose members `a`, which is static, and `b` got their assignments of generation 1 at
    /// 4 s.
    fn stable() -> Group {
        let mut group = Group::default();
        let (mut a, _b) = (join(&mut group, "a", Some("one"), 0), join(&mut group, "b", None, 1000));
        group.tick(3999);
        assert!(a.try_recv().is_err(), "a new member prolongs the first rebalance");
        group.tick(4000);
        assert_eq!(a.try_recv().expect("answered").map(|joined| (joined.generation, joined.members.len())), Ok((1, 2)));
        let mut b = group.sync(claim("b", 1), &HashMap::new(), 4000).expect("a member");
        group.sync(claim("a", 1), &HashMap::from([("a", &b"0"[..]), ("b", b"1")]), 4000).expect("a member");
        for is_done in [false, true] {
            assert!(b.try_recv().is_err(), "the assignments are not in the log");
            assert_eq!(group.take_dirty(), Some(1));
            group.stored(1, is_done, 4000);
        }
        assert_eq!(b.try_recv(), Ok(Ok(b"1".to_vec())));
        group
    }

    #[test]
    fn a_stored_group_continues_its_generation() {
        let stored = graven_net::wire::encode::<1024>(&stable()).expect("small");
        let expected =
            b"\0\0\x02\x08consumer\x05range\x02\x01a\x01\x03one\0\0\xfb\x10\x27\xfb\x60\xea\x01\x05range\x01a\x010\0\
                         \x01b\0\0\0\xfb\x10\x27\xfb\x60\xea\x01\x05range\x01b\x011\0";
        assert_eq!(stored, expected);
        let mut group = graven_net::wire::decode::<4096, Group>(&stored).expect("valid").resume(50_000);
        group.tick(59_000);
        assert_eq!(group.check_commit(claim("b", 1), 59_000), Ok(()));
        assert_eq!(group.check_commit(claim("b", 0), 59_000), Err(Code::IllegalGeneration));
        assert_eq!(group.check_commit(claim("", -1), 59_000), Err(Code::UnknownMemberId));
    }

    #[test]
    fn the_next_leader_knows_that_a_member_has_left() {
        let mut group = stable();
        group.leave(claim("a", 1), 5000).expect("a member");
        assert_eq!(group.take_dirty(), Some(1));
        let stored = graven_net::wire::encode::<1024>(&group).expect("small");
        let mut group = graven_net::wire::decode::<4096, Group>(&stored).expect("valid").resume(6000);
        assert_eq!(group.heartbeat(claim("b", 1), 6000), Err(Code::RebalanceInProgress));
        let joined = join(&mut group, "b", None, 6000).try_recv().expect("answered").expect("joined");
        assert_eq!((joined.generation, joined.members.len()), (2, 1));
    }

    #[test]
    fn dead_members_are_removed_although_no_leader_lasts_as_long_as_their_sessions() {
        let mut group = stable();
        for term in 0..3 {
            let stored = graven_net::wire::encode::<1024>(&group).expect("small");
            group = graven_net::wire::decode::<4096, Group>(&stored).expect("valid").resume(0);
            let mut joined = join(&mut group, &format!("c{term}"), None, 0);
            group.tick(4500);
            let members = joined.try_recv().ok().map(|joined| joined.expect("joined").members.len());
            assert_eq!(members, (term == 2).then_some(1));
            assert!(term == 2 || group.take_dirty().is_some());
        }
    }

    #[test]
    fn a_silent_member_is_removed_and_the_last_one_leaves_an_empty_group() {
        let mut group = stable();
        group.heartbeat(claim("b", 1), 13_000).expect("a member");
        group.tick(14_000);
        assert_eq!(group.heartbeat(claim("a", 1), 14_000), Err(Code::UnknownMemberId));
        assert_eq!(group.heartbeat(claim("b", 1), 14_000), Err(Code::RebalanceInProgress));
        assert_eq!(group.check_commit(claim("b", 1), 14_000), Ok(()), "members commit before they join again");
        let joined = join(&mut group, "b", None, 14_000).try_recv().expect("answered").expect("joined");
        assert_eq!((joined.generation, &*joined.leader), (2, "b"));
        group.leave(claim("b", 2), 15_000).expect("a member");
        assert_eq!((group.is_idle(), group.take_dirty(), group.is_idle()), (false, Some(3), true));
    }

    #[test]
    fn a_member_that_only_sends_heartbeats_cannot_hold_up_a_rebalance() {
        let mut group = stable();
        let (mut c, _a) = (join(&mut group, "c", None, 5000), join(&mut group, "a", Some("one"), 5000));
        for now in (5000..=65_000).step_by(5000) {
            assert!(c.try_recv().is_err());
            assert_eq!(group.heartbeat(claim("b", 1), now), Err(Code::RebalanceInProgress));
            group.tick(now);
        }
        assert_eq!((c.try_recv().expect("answered").map(|it| it.generation), group.members.len()), (Ok(2), 2));
    }

    #[test]
    fn a_restarted_static_member_keeps_its_assignment_and_fences_its_predecessor() {
        let mut group = stable();
        let joined = join(&mut group, "a2", Some("one"), 5000).try_recv().expect("answered").expect("joined");
        assert_eq!((joined.generation, &*joined.leader, joined.members.len()), (1, "a", 0));
        let mut assigned = group.sync(claim("a2", 1), &HashMap::new(), 5000).expect("a member");
        assert_eq!((assigned.try_recv(), group.take_dirty()), (Ok(Ok(b"0".to_vec())), Some(1)));
        assert_eq!(
            group.heartbeat(Claim { instance: Some("one"), ..claim("a", 1) }, 5000),
            Err(Code::FencedInstanceId)
        );
    }
}
