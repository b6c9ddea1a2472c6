//! `JoinGroup`, `SyncGroup`, `Heartbeat` and `LeaveGroup`; their rules are in [`crate::groups`].

use std::collections::{BTreeMap, HashMap};

use graven_replica::features::groups::stored::Protocol;

use super::commits::partitions_of;
use super::teams::is_visible;
use crate::connection::session::Session;
use crate::errors::Code;
use crate::groups::{Claim, GrowthLimit, Joined, JoinedMember, Member, PendingResponse, subscription};
use crate::wire::{Decoded, Reader, Writer};

/// The longest time that a rebalance waits for a member to rejoin: one day.
const REBALANCE_MS_MAX: i32 = 86_400_000;
/// Maximum number of protocols that a member offers. Real clients offer up to four protocols.
const PROTOCOLS_MAX: usize = 32;
/// Number of characters of the client id that are used as the prefix of a member id.
const ID_PREFIX_CHARS: usize = 48;

/// Reads the generation and the member id. In API version `version` and later, also reads the
/// instance id that follows them.
pub(crate) fn read_claim<'a>(from: &mut Reader<'a>, version: i16) -> Decoded<Claim<'a>> {
    let generation = from.i32()?;
    let member = from.string()?;
    Ok(Claim { generation, member, instance: from.since(version, Reader::nullable_string)?.flatten() })
}

/// Waits for the answer to a group request. The answer's sender is dropped if this node loses the
/// leadership.
async fn answered<T>(answer: Result<PendingResponse<T>, Code>) -> Result<T, Code> {
    answer?.await.unwrap_or(Err(Code::NotCoordinator))
}

/// A group request whose response waits for other members, or for a write to the log.
#[derive(Debug)]
pub(crate) enum Waiting {
    /// A waiting `JoinGroup`. `id` is the member id to put in the response if the request fails.
    Join { id: String, answers: Result<PendingJoin, Code> },
    /// A waiting `SyncGroup`.
    Sync(Result<PendingSync, Code>),
}

#[derive(Debug)]
pub(crate) struct PendingJoin {
    /// Resolves when the group has been written to the log.
    flushed: PendingResponse<()>,
    joined: PendingResponse<Joined>,
}

#[derive(Debug)]
pub(crate) struct PendingSync {
    assignment: PendingResponse<Vec<u8>>,
    protocol_type: String,
    protocol: String,
}

impl Waiting {
    pub(crate) async fn respond(self, to: &mut Writer) {
        match self {
            Waiting::Join { id, answers } => {
                let joined = async {
                    let PendingJoin { flushed, joined } = answers?;
                    answered(Ok(flushed)).await?;
                    answered(Ok(joined)).await
                };
                write_joined(to, joined.await, id);
            }
            Waiting::Sync(waiting) => {
                let (answer, names) = match waiting {
                    Ok(pending) => (Ok(pending.assignment), [pending.protocol_type, pending.protocol]),
                    Err(code) => (Err(code), Default::default()),
                };
                let assigned = answered(answer).await;
                let [protocol_type, protocol] = names.each_ref().map(|name| assigned.is_ok().then_some(&**name));
                to.throttle_since(1).code(&assigned);
                to.since(5, |to| to.nullable_string(protocol_type).nullable_string(protocol));
                to.bytes(&assigned.unwrap_or_default());
            }
        }
    }
}

fn write_joined(to: &mut Writer, joined: Result<Joined, Code>, id: String) {
    to.throttle_since(2).code(&joined);
    let is_joined = joined.is_ok();
    let mut joined = joined.unwrap_or_else(|_| Joined { generation: -1, member: id, ..Joined::default() });
    // A restarted static leader must not compute a new assignment. Older API versions have no flag
    // for that. So name its previous member id as the leader, which makes it act as an ordinary
    // member.
    if let Some(predecessor) = joined.predecessor.take_if(|_| to.version < 9) {
        joined.leader = predecessor;
        joined.members = Vec::new();
    }

    to.i32(joined.generation).since(7, |to| to.nullable_string(is_joined.then_some(&joined.protocol_type)));
    let protocol = (is_joined || to.version < 7).then_some(&*joined.protocol);
    to.nullable_string(protocol).string(&joined.leader).since(9, |to| to.bool(joined.predecessor.is_some()));
    to.string(&joined.member).array(joined.members, |to, JoinedMember { id, instance, metadata }| {
        to.string(&id).since(5, |to| to.nullable_string(instance.as_deref())).bytes(&metadata)
    });
}

pub(crate) async fn join(session: &Session, client_id: &str, from: &mut Reader<'_>) -> Decoded<Waiting> {
    let name = from.string()?;
    let session_ms = from.i32()?;
    let rebalance_ms = from.since(1, Reader::i32)?.filter(|ms| *ms > 0).unwrap_or(session_ms);
    let given_id = from.string()?;
    let instance = from.since(5, Reader::nullable_string)?.flatten();
    let protocol_type = from.string()?;

    let prefix: String = instance.unwrap_or(client_id).chars().take(ID_PREFIX_CHARS).collect();
    let id = if given_id.is_empty() { session.new_member_id(&prefix) } else { given_id.to_owned() };
    let member = Member {
        id: id.clone(),
        instance: instance.map(str::to_owned),
        client_id: client_id.to_owned(),
        host: format!("/{}", session.address.to_canonical()),
        session_ms: session_ms.max(0) as u64,
        rebalance_ms: rebalance_ms.clamp(0, REBALANCE_MS_MAX) as u64,
        protocols: from
            .array(|from| Ok(Protocol { name: from.string()?.to_owned(), metadata: from.bytes()?.to_vec() }))?,
        ..Member::default()
    };

    // Newer clients first get a member id, and then join with it. Otherwise a client that times out
    // while joining, and joins again without an id, would leave an orphaned member in the group.
    let needs_id = given_id.is_empty() && instance.is_none() && from.version >= 4;
    let last_generation = session.port.node.last_generation(name.to_owned()).await;
    let allowed = check_rivals(session, name, subscription(protocol_type, member.first_metadata())).await;
    let room = session.room(name);
    let answers = session.with_group(name, |group, now| {
        allowed?;
        let rules = &session.port.node.config().kafka.rules;
        group.first_delay_ms = rules.group_initial_delay.as_millis() as u64;
        if group.members.is_empty() {
            // Continue from the group's last stored generation. If two members claim a partition,
            // Kafka's sticky assignors treat the member with the higher generation as its owner.
            group.generation = group.generation.max(last_generation.map_err(|_| Code::NotCoordinator)?);
        }

        let allowed_ms = rules.group_min_session.as_millis()..=rules.group_max_session.as_millis();
        if !u128::try_from(session_ms).is_ok_and(|ms| allowed_ms.contains(&ms)) {
            return Err(Code::InvalidSessionTimeout);
        }
        if member.protocols.len() > PROTOCOLS_MAX {
            return Err(Code::InconsistentGroupProtocol);
        }
        if needs_id {
            group.check_protocols(&member, protocol_type)?;
            group.add_pending_member(member, room, now)?;
            return Err(Code::MemberIdRequired);
        }

        let joined = group.join(member, protocol_type, given_id.is_empty(), room, now)?;
        // Wait until the group is written to the log, because the next Raft leader must know the id
        // of a restarted static member.
        Ok(PendingJoin { flushed: group.flushed(), joined })
    });

    let id = if matches!(answers, Err(Code::MemberIdRequired)) { id } else { given_id.to_owned() };
    Ok(Waiting::Join { id, answers })
}

/// Fails if a caller from [another team](crate::groups::teams) consumes one of `topics` in a
/// separate group with the same name. The two groups would share their offsets. The join must
/// follow this check without an `await` in between.
async fn check_rivals(session: &Session, name: &str, topics: Option<Vec<&str>>) -> Result<(), Code> {
    let committed = if topics.is_some() { BTreeMap::new() } else { partitions_of(session, name).await?.topics };
    let rivals = session.with_teams(name, |teams, _| Ok(teams.rivals(name, &session.service.caller)))?;

    let topics = topics.unwrap_or_else(|| committed.keys().map(String::as_str).collect());
    let mut allowed = topics.into_iter().filter(|topic| session.service.check_offsets(name, topic).is_ok());
    allowed.try_for_each(|topic| rivals.check(topic))
}

pub(crate) fn sync(session: &Session, from: &mut Reader<'_>) -> Decoded<Waiting> {
    let name = from.string()?;
    let claim = read_claim(from, 3)?;
    let expected_type = from.since(5, Reader::nullable_string)?.flatten();
    let expected_protocol = from.since(5, Reader::nullable_string)?.flatten();
    let assignments: HashMap<_, _> = from.array(|from| Ok((from.string()?, from.bytes()?)))?.into_iter().collect();

    let room = if assignments.is_empty() { GrowthLimit { newcomer: 0, member: 0 } } else { session.room(name) };
    Ok(Waiting::Sync(session.with_group(name, |group, now| {
        group.heartbeat(claim, now)?;
        let protocol_type = group.protocol_type.clone();
        let protocol = group.protocol.clone();
        if expected_type.is_some_and(|name| name != protocol_type)
            || expected_protocol.is_some_and(|name| name != protocol)
        {
            return Err(Code::InconsistentGroupProtocol);
        }
        Ok(PendingSync { assignment: group.sync(claim, &assignments, room, now)?, protocol_type, protocol })
    })))
}

pub(crate) fn heartbeat(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let name = from.string()?;
    let claim = read_claim(from, 3)?;
    to.throttle_since(1).code(&session.with_group(name, |group, now| group.heartbeat(claim, now)));
    Ok(())
}

pub(crate) async fn leave(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let name = from.string()?;
    let members = from.since(3, |from| {
        from.array(|from| {
            let member = from.string()?;
            let instance = from.nullable_string()?;
            let _reason = from.since(5, Reader::nullable_string)?;
            Ok((member, instance))
        })
    })?;
    let leaving = match members {
        Some(members) => members,
        None => vec![(from.string()?, None)],
    };

    let leave = async {
        let (left, flushes) = session.with_teams(name, |teams, now| {
            let mut left = vec![Err(Code::UnknownMemberId); leaving.len()];
            let mut flushes = Vec::new();
            // Several callers may each have a group with this name. Always search this caller's
            // group, even if it has no members: a client that was given a member id may leave
            // before it has joined.
            let own = teams.own(&session.service).owner.clone();
            let mut groups: Vec<_> = teams
                .groups_mut()
                .filter(|group| group.owner == own || is_visible(group, &session.service.caller))
                .collect();
            // Other callers' groups may use the same instance id, so search this caller's group
            // first.
            groups.sort_by_key(|group| group.owner != own);

            for group in groups {
                for (left, &(member, instance)) in left.iter_mut().zip(&leaving) {
                    if *left == Err(Code::UnknownMemberId) {
                        *left = group.leave(Claim { generation: 0, member, instance }, now);
                    }
                }
                flushes.push(group.flushed());
            }
            Ok((left, flushes))
        })?;
        for flushed in flushes {
            answered(Ok(flushed)).await?;
        }
        Ok(left)
    };
    let left = leave.await;

    to.throttle_since(1);
    if to.version < 3 {
        to.code(&left.and_then(|left| left.into_iter().collect::<Result<(), _>>()));
    } else {
        to.code(&left).array(leaving.iter().zip(left.unwrap_or_default()), |to, ((member, instance), left)| {
            to.string(member).nullable_string(*instance).code(&left)
        });
    }
    Ok(())
}
