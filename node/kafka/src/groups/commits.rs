//! `OffsetCommit`, `OffsetFetch` and `OffsetDelete`. A consumer group's offset in a partition is
//! stored as a cursor in that partition's stream. The cursor has the group's name.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use graven_net::tls::{Access, Role};
use graven_protocol::ErrorCode;
use graven_protocol::topics::split_partition;
use graven_replica::StreamOffset;
use graven_replica::features::groups::table::{COMMIT_TEXT_BYTES_MAX, Committed, GroupChange};
use tracing::warn;

use super::Group;
use super::membership::read_claim;
use crate::connection::session::{Session, is_topic_name};
use crate::errors::Code;
use crate::wire::{ByTopic, Decoded, Reader, Writer};

/// The topics and partitions of a request. Each partition has either its stream's id, or the error
/// code for which it is skipped.
type Resolved<'a, T> = ByTopic<'a, Result<(u64, T), Code>>;

/// Looks up the stream of each partition in a request. If `failed` is set, nothing is looked up and
/// every partition gets that error code.
async fn resolve<'a, T>(
    session: &Session,
    group: &str,
    topics: ByTopic<'a, T>,
    failed: Option<Code>,
) -> Resolved<'a, T> {
    let mut resolved = Vec::new();
    let mut lookup = session.lookup();
    for (name, partitions) in topics {
        let is_forbidden = session.service.check_offsets(group, name).is_err();
        let mut refused = failed.or(is_forbidden.then_some(Code::TopicAuthorizationFailed));
        if refused.is_none() && !partitions.is_empty() {
            refused = lookup.catch_up_on_drop(name).await.err().map(Code::from);
        }

        let mut found = Vec::new();
        for (number, item) in partitions {
            let partition = match refused {
                Some(code) => Err(code),
                None => lookup.find(name, number, Access::Read).await.map_err(Code::from),
            };
            let result = match partition {
                Ok(partition) => Ok((partition.stream.info.id, item)),
                Err(Code::NotLeaderOrFollower) => Err(Code::NotCoordinator),
                Err(code) => Err(code),
            };
            found.push((number, result));
        }
        resolved.push((name, found));
    }
    resolved
}

fn found<'a, T>(topics: &'a Resolved<'_, T>) -> impl Iterator<Item = &'a (u64, T)> {
    topics.iter().flat_map(|(_, partitions)| partitions).filter_map(|(_, found)| found.as_ref().ok())
}

pub(crate) async fn commit(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let name = from.string()?;
    let claim = read_claim(from, 7)?;
    let _retention_ms = (from.version <= 4).then(|| from.i64()).transpose()?;
    let topics = read_offsets(from, 6)?;

    let (topics, mut done) = check_offsets(session, name, topics, &|group, now| group.check_commit(claim, now)).await;
    let offsets = accepted(&topics);
    if done.is_ok() && !offsets.is_empty() {
        let committed = session.service.change_group(name, GroupChange::Commit(offsets)).await;
        // The response has only a code, so the reason goes to the log.
        if let Err(failure) = &committed
            && failure.code == ErrorCode::Conflict
            && session.port.may_warn()
        {
            warn!(group = name, caller = &*session.service.caller.name, "refused a commit: {}", failure.message);
        }
        done = committed.map_err(|failure| Code::of_commit(&failure));
    }

    to.throttle_since(3).topics(topics, |to, found| to.code(&found.and(done)));
    Ok(())
}

/// Decodes the offsets of a commit request. `version` is the first API version in which each offset
/// also carries a leader epoch.
pub(crate) fn read_offsets<'a>(from: &mut Reader<'a>, version: i16) -> Decoded<ByTopic<'a, Committed>> {
    from.topics(|from| {
        let offset = from.i64()?;
        let _leader_epoch = from.since(version, Reader::i32)?;
        let text = from.nullable_string()?.unwrap_or_default().to_owned();
        Ok(Committed { offset, cursor: StreamOffset::ZERO, text })
    })
}

/// The offsets that have passed [`check_offsets`], by the id of their stream.
pub(crate) fn accepted(topics: &Resolved<'_, Committed>) -> Vec<(u64, Committed)> {
    found(topics).cloned().collect()
}

/// Validates an offset commit for the consumer group `name`: each offset, and the commit as a
/// whole. `check_member` gets the group and the current time, and checks the committing member.
///
/// Use the result before the next `await`, because the group may change there.
pub(crate) async fn check_offsets<'a>(
    session: &Session,
    name: &str,
    topics: ByTopic<'a, Committed>,
    check_member: &(dyn Fn(&mut Group, u64) -> Result<(), Code> + Sync),
) -> (Resolved<'a, Committed>, Result<(), Code>) {
    let check = || {
        session.with_teams(name, |teams, now| {
            check_member(teams.own(&session.service), now)?;
            Ok(teams.rivals(name, &session.service.caller))
        })
    };
    let mut topics = resolve(session, name, topics, check().err()).await;
    session.port.coordinator.first_commits.check(session, name, found(&topics).collect()).await;

    // Check the group member again, because its generation may have ended while the partitions were
    // looked up.
    let rivals = check();
    for (topic, partitions) in &mut topics {
        let refused = match rivals.as_ref().map_or(Ok(()), |rivals| rivals.check(topic)) {
            // Another caller consumes this topic in a separate group with the same name. An
            // unrestricted caller gets `UNKNOWN_MEMBER_ID`, like any non-member that commits to an
            // active group.
            Err(Code::GroupAuthorizationFailed) if session.service.caller.scope.is_none() => {
                Some(Code::UnknownMemberId)
            }
            checked => checked.err(),
        };
        for (_, found) in partitions {
            let Ok((_, committed)) = found else { continue };
            let is_too_long = committed.text.len() > COMMIT_TEXT_BYTES_MAX;
            if let Some(code) = refused.or(is_too_long.then_some(Code::OffsetMetadataTooLarge)) {
                *found = Err(code);
            }
        }
    }
    (topics, rivals.map(drop))
}

/// The partitions in which a group has committed offsets.
#[derive(Debug, Default)]
pub(crate) struct CommittedPartitions {
    /// The partitions that the caller may see, by topic.
    pub(crate) topics: BTreeMap<String, Vec<(i32, ())>>,
    /// Whether `topics` omits no partition.
    pub(crate) may_see_all: bool,
}

pub(crate) async fn partitions_of(session: &Session, group: &str) -> Result<CommittedPartitions, Code> {
    let mut topics = BTreeMap::<_, Vec<_>>::new();
    let mut may_see_all = true;
    for stream in session.port.node.group_streams(group.to_owned()).await.map_err(|failure| Code::of_group(&failure))? {
        let (topic, number) = split_partition(&stream);
        if is_topic_name(topic) && session.service.check_offsets(group, topic).is_ok() {
            topics.entry(topic.to_owned()).or_default().push((number as i32, ()));
        } else {
            may_see_all = false;
        }
    }
    Ok(CommittedPartitions { topics, may_see_all })
}

pub(crate) async fn fetch(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    fn read_group<'a>(from: &mut Reader<'a>) -> Decoded<(&'a str, Option<ByTopic<'a, ()>>)> {
        let name = from.string()?;
        Ok((name, from.nullable_array(|from| Ok((from.string()?, from.values(|from| Ok((from.i32()?, ())))?)))?))
    }

    to.throttle_since(3);
    let Some(mut groups) = from.since(8, |from| from.array(read_group))? else {
        let (name, asked) = read_group(from)?;
        write_offsets(session, name, asked, read_stability(from)?, to).await;
        return Ok(());
    };
    let stability = read_stability(from)?;

    // Deduplicate: repeated entries would let a small request cause a huge response.
    let mut seen = HashSet::new();
    groups.retain(|(name, _)| seen.insert(*name));

    to.len(groups.len() as i32);
    for (name, asked) in groups {
        write_offsets(session, name, asked, stability, to.string(name)).await;
        to.no_tags();
    }
    Ok(())
}

/// Whether a client accepts a committed offset that an open transaction may still replace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stability {
    Any,
    Required,
}

fn read_stability(from: &mut Reader<'_>) -> Decoded<Stability> {
    Ok(if from.since(7, Reader::bool)? == Some(true) { Stability::Required } else { Stability::Any })
}

/// Writes one group's committed offsets and the group's error code to the response. Covers the
/// `asked` partitions, or all partitions if `asked` is `None`.
async fn write_offsets(
    session: &Session,
    name: &str,
    asked: Option<ByTopic<'_, ()>>,
    stability: Stability,
    to: &mut Writer,
) {
    // Access to offsets depends only on the rights to their topics, not on who is in the group.
    let mut failed = session.with_teams(name, |_, _| Ok(())).err();
    if asked.is_none() && failed.is_none() {
        failed = session.catch_up_on_groups().await.err();
    }

    let mut all = BTreeMap::new();
    if asked.is_none() && failed.is_none() {
        match partitions_of(session, name).await {
            Ok(committed) => all = committed.topics,
            Err(code) => failed = Some(code),
        }
    }
    let mut asked = asked.unwrap_or_else(|| all.iter().map(|(topic, numbers)| (&**topic, numbers.clone())).collect());

    // Deduplicate: repeated entries would let a small request cause a huge response.
    let mut seen = HashSet::new();
    for (topic, numbers) in &mut asked {
        numbers.retain(|(number, ())| seen.insert((*topic, *number)));
    }
    let mut topics = resolve(session, name, asked, failed).await;

    let ids = found(&topics).map(|(id, ())| *id).collect::<Vec<_>>();
    let mut offsets = BTreeMap::new();
    let mut unstable = BTreeSet::new();
    if failed.is_none() {
        match session.port.node.group_offsets(name.to_owned(), ids).await {
            Ok(read) => (offsets, unstable) = read,
            Err(failure) => failed = Some(Code::of_group(&failure)),
        }
    }
    if failed.is_some() && to.version >= 2 {
        topics.clear();
    }

    let done = failed.map_or(Ok(()), Err);
    let is_unstable = |(id, ()): &(u64, ())| stability == Stability::Required && unstable.contains(id);
    to.topics(topics, |to, found| {
        let found =
            found.and_then(|stream| if is_unstable(&stream) { Err(Code::UnstableOffsetCommit) } else { Ok(stream) });
        let (offset, text) =
            found.ok().and_then(|(id, ())| offsets.get(&id)).map_or((-1, ""), |(at, text)| (*at, &**text));
        // A missing topic is not an error; it just has no committed offset.
        let found =
            found.map(drop).or_else(|code| if code == Code::UnknownTopicOrPartition { Ok(()) } else { Err(code) });
        to.i64(offset).since(5, |to| to.i32(-1)).string(text).code(&done.and(found))
    });
    to.since(2, |to| to.code(&done));
}

pub(crate) async fn delete(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let name = from.string()?;
    let asked = from.topics(|_| Ok(()))?;
    let topics = forget(session, name, asked).await;
    to.code(&topics).throttle_since(0).topics(topics.unwrap_or_default(), |to, found| to.code(&found));
    Ok(())
}

/// Deletes the group's offsets in the `asked` partitions, except in topics that the group's members
/// are consuming.
pub(crate) async fn forget<'a>(
    session: &Session,
    name: &str,
    asked: ByTopic<'a, ()>,
) -> Result<Resolved<'a, ()>, Code> {
    session.service.caller.check_role(Role::Admin).map_err(|failure| Code::of_group(&failure))?;
    let (own, rivals) = session.with_teams(name, |teams, _| {
        let own = teams.own(&session.service).subscriptions().ok_or(Code::NonEmptyGroup)?;
        Ok((own, teams.rivals(name, &session.service.caller)))
    })?;

    let mut topics = resolve(session, name, asked, None).await;
    for (_, partitions) in topics.iter_mut().filter(|(topic, _)| own.contains(*topic) || rivals.check(topic).is_err()) {
        for (_, found) in partitions {
            *found = found.and(Err(Code::GroupSubscribedToTopic));
        }
    }

    let change = GroupChange::Forget(found(&topics).map(|(id, ())| *id).collect());
    session.service.change_group(name, change).await.map_err(|failure| Code::of_group(&failure))?;
    Ok(topics)
}
