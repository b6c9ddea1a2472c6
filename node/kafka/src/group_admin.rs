//! `ListGroups`, `DescribeGroups` and `DeleteGroups`.

use std::collections::BTreeMap;

use graven_net::tls::Role;
use graven_replica::groups::table::GroupChange;

use super::commits::partitions_of;
use super::coordinator::Use;
use super::errors::Code;
use super::metadata::NO_OPERATIONS;
use super::session::Session;
use super::wire::{Decoded, Reader, Writer};
use crate::groups::Group;

/// Clients ask every broker, so all but the leader list no group.
pub(crate) async fn list(session: &Session, to: &mut Writer) {
    let list = async {
        let mut groups: BTreeMap<String, String> = match session.active_groups() {
            Err(Code::NotCoordinator) if session.port.node.view().borrow().leader.is_some() => {
                return Ok(BTreeMap::new());
            }
            active => active.map_err(|_| Code::CoordinatorLoadInProgress)?.into_iter().collect(),
        };
        for (name, protocol_type) in session.port.node.groups().await.map_err(|it| Code::of_group(&it))? {
            if session.service.caller.scope.is_none() || !partitions_of(session, &name).await?.0.is_empty() {
                groups.entry(name).or_insert(protocol_type);
            }
        }
        Ok(groups)
    };
    let groups = list.await;
    to.throttle_since(1)
        .code(&groups)
        .array(groups.unwrap_or_default(), |to, (name, kind)| to.string(&name).string(&kind));
}

pub(crate) async fn describe(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let mut names = from.array(Reader::string)?;
    // A name that is repeated must not repeat a large group in the response.
    let mut seen = std::collections::HashSet::new();
    names.retain(|name| seen.insert(*name));
    let mut stored = Vec::new();
    for name in &names {
        stored.push(session.port.node.group_type((*name).to_owned()).await.unwrap_or_default());
    }
    to.throttle_since(1).array(names.into_iter().zip(stored), |to, (name, stored)| {
        let written = session.with_group(name, Use::Visit, |group, _| {
            if group.members.is_empty() {
                let state = if stored.is_some() { "Empty" } else { "Dead" };
                to.i16(0).string(name).string(state).string(&stored.unwrap_or_default()).string("").i32(0);
            } else {
                write_group(to.i16(0).string(name), group);
            }
            Ok(())
        });
        if written.is_err() {
            to.code(&written).string(name).string("").string("").string("").i32(0);
        }
        to.since(3, |to| to.i32(NO_OPERATIONS))
    });
    Ok(())
}

fn write_group(to: &mut Writer, group: &Group) {
    // During a rebalance, protocol, metadata and assignments are outdated.
    let protocol = if group.is_stable() { &*group.protocol } else { "" };
    to.string(group.state_name()).string(&group.protocol_type).string(protocol).array(&group.members, |to, member| {
        to.string(&member.id).since(4, |to| to.nullable_string(member.instance.as_deref()));
        to.string(&member.client_id).string(&member.host).bytes(member.metadata(protocol).unwrap_or_default());
        to.bytes(if group.is_stable() { &member.assignment } else { &[] })
    });
}

pub(crate) async fn delete(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let mut results = Vec::new();
    for name in from.array(Reader::string)? {
        let delete = async {
            let (_, may_see_all) = partitions_of(session, name).await?;
            session.with_group(name, Use::Visit, |it, _| {
                if it.members.is_empty() { Ok(()) } else { Err(Code::NonEmptyGroup) }
            })?;
            if !may_see_all || session.service.caller.check_role(Role::Admin).is_err() {
                return Err(Code::GroupAuthorizationFailed);
            }
            session.service.change_group(name, GroupChange::Delete).await.map_err(|it| Code::of_group(&it))
        };
        results.push((name, delete.await));
    }
    to.throttle_since(0).array(results, |to, (name, result)| to.string(name).code(&result));
    Ok(())
}
