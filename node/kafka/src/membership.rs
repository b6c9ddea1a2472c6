//! `JoinGroup`, `SyncGroup`, `Heartbeat` and `LeaveGroup`; their rules are in [`crate::groups`].

use std::ops::RangeInclusive;

use super::coordinator::Use;
use super::errors::Code;
use super::session::Session;
use super::wire::{Decoded, Reader, Writer};
use crate::groups::{Answer, Claim, Joined, Member};

/// The allowed session timeouts; as in Kafka.
const SESSION_MS: RangeInclusive<i32> = 6000..=1_800_000;
/// The longest wait for a member to join again: a day.
const REBALANCE_MS_MAX: i32 = 86_400_000;
/// Maximum number of protocols that a member offers. Clients have up to four.
const PROTOCOLS_MAX: usize = 32;
/// Characters of a client's id at the start of its member id.
const ID_PREFIX_CHARS: usize = 48;

/// Reads generation and member id, and the instance id that follows them from `version` on.
pub(crate) fn read_claim<'a>(from: &mut Reader<'a>, version: i16) -> Decoded<Claim<'a>> {
    let (generation, member) = (from.i32()?, from.string()?);
    Ok(Claim { generation, member, instance: from.since(version, Reader::nullable_string)?.flatten() })
}

/// The answer is dropped when this node stops leading.
async fn answered<T>(answer: Result<Answer<T>, Code>) -> Result<T, Code> {
    answer?.await.unwrap_or(Err(Code::NotCoordinator))
}

pub(crate) async fn join(session: &Session, client_id: &str, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let (name, session_ms) = (from.string()?, from.i32()?);
    let rebalance_ms = from.since(1, Reader::i32)?.filter(|ms| *ms > 0).unwrap_or(session_ms);
    let (given, instance) = (from.string()?, from.since(5, Reader::nullable_string)?.flatten());
    let protocol_type = from.string()?;
    let prefix: String = instance.unwrap_or(client_id).chars().take(ID_PREFIX_CHARS).collect();
    let id = if given.is_empty() { format!("{prefix}-{:032x}", rand::random::<u128>()) } else { given.to_owned() };
    let member = Member {
        id: id.clone(),
        instance: instance.map(str::to_owned),
        client_id: client_id.to_owned(),
        host: format!("/{}", session.address.to_canonical()),
        session_ms: session_ms.max(0) as u64,
        rebalance_ms: rebalance_ms.clamp(0, REBALANCE_MS_MAX) as u64,
        protocols: from.array(|from| Ok((from.string()?.to_owned(), from.bytes()?.to_vec())))?,
        ..Member::default()
    };
    // A client that times out while it waits, and joins again without an id, would leave a ghost
    // member behind. So newer clients get their id first.
    let needs_id = given.is_empty() && instance.is_none() && from.version >= 4;
    // Otherwise a restricted caller could occupy another application's group while that is empty.
    let is_foreign = session.service.caller.scope.is_some()
        && super::commits::partitions_of(session, name).await.is_ok_and(|(_, may_see_all)| !may_see_all);
    let waiting = session.with_group(name, Use::Join(member.bytes() + protocol_type.len()), |group, now| {
        if is_foreign {
            return Err(Code::GroupAuthorizationFailed);
        }
        if !SESSION_MS.contains(&session_ms) {
            return Err(Code::InvalidSessionTimeout);
        }
        if member.protocols.len() > PROTOCOLS_MAX {
            return Err(Code::InconsistentGroupProtocol);
        }
        if needs_id {
            group.promise(member.id, member.session_ms, now)?;
            return Err(Code::MemberIdRequired);
        }
        group.join(member, protocol_type, given.is_empty(), now)
    });
    let joined = answered(waiting).await;
    to.throttle_since(2).code(&joined);
    let id = |code| if code == Code::MemberIdRequired { id } else { given.to_owned() };
    let Joined { generation, protocol, leader, member, members } =
        joined.unwrap_or_else(|code| Joined { generation: -1, member: id(code), ..Joined::default() });
    to.i32(generation).string(&protocol).string(&leader).string(&member).array(
        members,
        |to, (id, instance, metadata)| {
            to.string(&id).since(5, |to| to.nullable_string(instance.as_deref())).bytes(&metadata)
        },
    );
    Ok(())
}

pub(crate) async fn sync(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let (name, claim) = (from.string()?, read_claim(from, 3)?);
    let how = Use::Join(from.rest().len());
    let assignments = from.array(|from| Ok((from.string()?, from.bytes()?)))?.into_iter().collect();
    let assigned = answered(session.with_group(name, how, |group, now| group.sync(claim, &assignments, now))).await;
    to.throttle_since(1).code(&assigned).bytes(&assigned.unwrap_or_default());
    Ok(())
}

pub(crate) fn heartbeat(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let (name, claim) = (from.string()?, read_claim(from, 3)?);
    to.throttle_since(1).code(&session.with_group(name, Use::Visit, |group, now| group.heartbeat(claim, now)));
    Ok(())
}

pub(crate) fn leave(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let name = from.string()?;
    let leaving = match from.since(3, |from| from.array(|from| Ok((from.string()?, from.nullable_string()?))))? {
        Some(members) => members,
        None => vec![(from.string()?, None)],
    };
    let left = session.with_group(name, Use::Visit, |group, now| {
        let leave = |&(member, instance)| group.leave(Claim { generation: 0, member, instance }, now);
        Ok(leaving.iter().map(leave).collect::<Vec<_>>())
    });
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
