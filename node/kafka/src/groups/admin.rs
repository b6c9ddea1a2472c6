//! `ListGroups`, `DescribeGroups` and `DeleteGroups`.

use std::collections::{BTreeMap, HashSet};

use graven_net::tls::Role;
use graven_replica::features::groups::table::GroupChange;

use super::commits::{CommittedPartitions, forget, partitions_of};
use super::coordinator::GroupSummary;
use super::teams::is_visible;
use crate::cluster::metadata::NO_OPERATIONS;
use crate::connection::session::Session;
use crate::errors::Code;
use crate::groups::Group;
use crate::wire::{Decoded, Reader, Writer};

/// The group type that is reported for every consumer group. graven does not implement Kafka's
/// newer group protocols.
const CLASSIC: &str = "classic";

/// Answers `ListGroups`. Clients merge the lists of all brokers, so only the leader lists any
/// groups.
pub(crate) async fn list(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let states = read_filter(from, 4)?;
    let types = read_filter(from, 5)?;

    let list = async {
        let mut groups = match session.active_groups() {
            Err(Code::NotCoordinator) if session.port.node.view().borrow().leader.is_some() => {
                return Ok(BTreeMap::new());
            }
            active => active.map_err(|_| Code::CoordinatorLoadInProgress)?,
        };
        session.catch_up_on_groups().await?;
        for (name, protocol_type) in session.port.node.groups().await.map_err(|failure| Code::of_group(&failure))? {
            if may_see_stored(session, &name).await? {
                groups.entry(name).or_insert(GroupSummary { protocol_type, state: "Empty" });
            }
        }
        groups.retain(|_, group| passes(&states, group.state) && passes(&types, CLASSIC));
        Ok(groups)
    };
    let groups = list.await;

    to.throttle_since(1).code(&groups).array(groups.unwrap_or_default(), |to, (name, group)| {
        let GroupSummary { protocol_type, state } = group;
        to.string(&name).string(&protocol_type).since(4, |to| to.string(state)).since(5, |to| to.string(CLASSIC))
    });
    Ok(())
}

/// Whether the caller may learn of the stored group `name`. A restricted caller needs the right to
/// one of its offsets.
async fn may_see_stored(session: &Session, name: &str) -> Result<bool, Code> {
    Ok(session.service.caller.scope.is_none() || !partitions_of(session, name).await?.topics.is_empty())
}

/// Decodes a list of names. The field exists only in API version `version` and later. As in Kafka,
/// the names are case-insensitive.
fn read_filter(from: &mut Reader<'_>, version: i16) -> Decoded<HashSet<String>> {
    let names = from.since(version, |from| from.values(Reader::string))?.unwrap_or_default();
    Ok(names.into_iter().map(|name| name.trim().to_ascii_lowercase()).collect())
}

fn passes(filter: &HashSet<String>, name: &str) -> bool {
    filter.is_empty() || filter.contains(&name.to_ascii_lowercase())
}

pub(crate) async fn describe(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let mut names = from.values(Reader::string)?;
    // Deduplicate the names, so that a request cannot repeat a large group in the response.
    let mut seen = HashSet::new();
    names.retain(|name| seen.insert(*name));

    let caught_up = session.catch_up_on_groups().await;
    let mut stored = Vec::new();
    for name in &names {
        let protocol_type = session.port.node.group_type((*name).to_owned()).await.unwrap_or_default();
        let is_seen = protocol_type.is_some() && may_see_stored(session, name).await.unwrap_or(false);
        stored.push(protocol_type.filter(|_| is_seen));
    }

    to.throttle_since(1).array(names.into_iter().zip(stored), |to, (name, stored)| {
        let written = session.with_teams(name, |teams, _| {
            caught_up?;
            let groups: Vec<&Group> =
                teams.groups().filter(|group| is_visible(group, &session.service.caller)).collect();
            if groups.is_empty() {
                let state = if stored.is_some() { "Empty" } else { "Dead" };
                to.i16(0).string(name).string(state).string(&stored.unwrap_or_default()).string("").len(0);
            } else {
                write_groups(to.i16(0).string(name), &groups);
            }
            Ok(())
        });
        if written.is_err() {
            to.code(&written).string(name).string("").string("").string("").len(0);
        }
        to.since(3, |to| to.i32(NO_OPERATIONS))
    });
    Ok(())
}

/// Encodes `groups` as a single consumer group. They have the same name, but belong to different
/// callers. The reported state is that of the first group.
fn write_groups(to: &mut Writer, groups: &[&Group]) {
    // The group's protocol name for a `DescribeGroups` response. It is empty during a rebalance,
    // because the protocol, metadata and assignments are then outdated.
    fn protocol(group: &Group) -> &str {
        if group.is_stable() { &group.protocol } else { "" }
    }

    let members: Vec<_> =
        groups.iter().flat_map(|group| group.members.iter().map(move |member| (group, member))).collect();
    to.string(groups[0].state_name()).string(&groups[0].protocol_type).string(protocol(groups[0]));
    to.array(members, |to, (group, member)| {
        to.string(&member.id).since(4, |to| to.nullable_string(member.instance.as_deref()));
        to.string(&member.client_id).string(&member.host).bytes(member.metadata(protocol(group)).unwrap_or_default());
        to.bytes(if group.is_stable() { &member.assignment } else { &[] })
    });
}

pub(crate) async fn delete(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let caught_up = session.catch_up_on_groups().await;
    let mut results = Vec::new();
    for name in from.values(Reader::string)? {
        results.push((name, if caught_up.is_ok() { delete_one(session, name).await } else { caught_up }));
    }
    to.throttle_since(0).array(results, |to, (name, result)| to.string(name).code(&result));
    Ok(())
}

/// Deletes a consumer group. If other callers use the same group name, a restricted caller deletes
/// only its own offsets.
async fn delete_one(session: &Session, name: &str) -> Result<(), Code> {
    let caller = &session.service.caller;
    let CommittedPartitions { topics, may_see_all } = partitions_of(session, name).await?;
    let rivals = session.with_teams(name, |teams, _| {
        let has_members = teams.groups().any(|group| is_visible(group, caller));
        if has_members { Err(Code::NonEmptyGroup) } else { Ok(teams.rivals(name, caller)) }
    })?;
    caller.check_role(Role::Admin).map_err(|failure| Code::of_group(&failure))?;

    if may_see_all && rivals.is_empty() {
        return session
            .service
            .change_group(name, GroupChange::Delete)
            .await
            .map_err(|failure| Code::of_group(&failure));
    }
    if topics.is_empty() {
        return Err(Code::GroupAuthorizationFailed);
    }
    topics.keys().try_for_each(|topic| rivals.check(topic)).map_err(|_| Code::NonEmptyGroup)?;
    let own = topics.iter().map(|(topic, numbers)| (&**topic, numbers.clone())).collect();
    let forgotten = forget(session, name, own).await?;
    forgotten.into_iter().flat_map(|(_, partitions)| partitions).try_for_each(|(_, found)| found.map(drop))
}
