//! The groups that different callers run under one name.
//!
//! Each restricted caller is a team, and all unrestricted callers together are one. Every team has
//! its own [`Group`], because a member can keep any partition from the other members. Offsets
//! belong to the name and a partition, so only one team at a time may consume a topic under it.

use std::collections::HashSet;
use std::sync::Arc;

use graven_net::server::Caller;
use graven_net::wire;
use graven_node::handle::Admitted;
use graven_replica::groups::table::MEMBERS_BYTES_MAX;

use super::errors::Code;
use crate::groups::{Detail, Group};

/// The lowest feature level at which several teams can have members under one name.
pub(crate) const TEAMS_LEVEL: u32 = 9;
/// Memory limit for bincode, which counts each number at its size in memory.
const DECODED_BYTES_MAX: usize = 8 * MEMBERS_BYTES_MAX;

/// The teams of one name. Only [`Teams::remove_idle`] changes their positions.
#[derive(Debug, Default)]
pub(crate) struct Teams(Vec<Team>);

#[derive(Debug)]
struct Team {
    group: Group,
    /// The caller of the latest request; `None` until this Raft leader has heard the team.
    caller: Option<Arc<Admitted>>,
}

fn is_own(group: &Group, caller: &Caller) -> bool {
    let (owner, is_restricted) = &group.owner;
    *is_restricted == caller.scope.is_some() && (!is_restricted || **owner == *caller.name)
}

/// Whether the caller may see the members of `group`, and remove them.
pub(crate) fn is_visible(group: &Group, caller: &Caller) -> bool {
    !group.members.is_empty() && (caller.scope.is_none() || is_own(group, caller))
}

impl Teams {
    /// Continues the groups that [`Teams::encode`] has stored.
    pub(crate) fn resume(bytes: &[u8], now: u64) -> Option<Teams> {
        let alone = wire::decode::<DECODED_BYTES_MAX, Group>(bytes).map(|first| (first, Vec::new()));
        let (first, others) = alone.or_else(|_| wire::decode::<DECODED_BYTES_MAX, _>(bytes)).ok()?;
        let groups = std::iter::once(first).chain(others);
        Some(Teams(groups.map(|group| Team { group: group.resume(now), caller: None }).collect()))
    }

    /// The groups with members, in as much detail as fits the log; `None` if nothing fits.
    pub(crate) fn encode(&self) -> Option<Vec<u8>> {
        [Detail::Whole, Detail::Assignments, Detail::Members].into_iter().find_map(|detail| {
            let active = self.groups().filter(|group| !group.members.is_empty());
            match &active.map(|group| group.to_stored(detail)).collect::<Vec<_>>()[..] {
                [] => Some(Vec::new()),
                [first] => wire::encode::<MEMBERS_BYTES_MAX>(first).ok(),
                [first, others @ ..] => wire::encode::<MEMBERS_BYTES_MAX>(&(first, others)).ok(),
            }
        })
    }

    pub(crate) fn groups(&self) -> impl Iterator<Item = &Group> {
        self.0.iter().map(|team| &team.group)
    }

    pub(crate) fn groups_mut(&mut self) -> impl Iterator<Item = &mut Group> {
        self.0.iter_mut().map(|team| &mut team.group)
    }

    /// The group of the caller's team, which is empty if the team is new.
    pub(crate) fn own(&mut self, service: &Arc<Admitted>) -> &mut Group {
        let caller = &service.caller;
        let at = self.groups().position(|group| is_own(group, caller)).unwrap_or(self.0.len());
        if at == self.0.len() {
            self.0.push(Team { group: Group::default(), caller: None });
        }
        let team = &mut self.0[at];
        team.caller = Some(Arc::clone(service));
        if team.group.members.is_empty() {
            team.group.owner = (caller.name.to_string(), caller.scope.is_some());
        }
        &mut team.group
    }

    /// The memory use of the caller's team.
    pub(crate) fn own_bytes(&self, caller: &Caller) -> usize {
        self.groups().find(|group| is_own(group, caller)).map_or(0, Group::bytes)
    }

    /// The topics that other teams than the caller's consume under the group's `name`.
    pub(crate) fn rivals<'a>(&self, name: &'a str, caller: &Caller) -> Rivals<'a> {
        let active = self.0.iter().filter(|team| !team.group.members.is_empty());
        let (own, others): (Vec<&Team>, Vec<&Team>) = active.partition(|team| is_own(&team.group, caller));
        let reach = |team: &Team| Reach {
            topics: team.group.subscriptions(),
            is_restricted: team.group.owner.1,
            caller: team.caller.clone(),
        };
        let own = own.first().copied().filter(|_| !others.is_empty()).map(reach);
        Rivals { name, own, others: others.into_iter().map(reach).collect() }
    }

    /// Removes the teams whose state is completely stored in the log. Returns whether any team is
    /// left.
    pub(crate) fn remove_idle(&mut self) -> bool {
        self.0.retain(|team| !team.group.is_idle());
        !self.0.is_empty()
    }
}

/// A snapshot of the topics that the teams of one name consume, as one caller sees them.
#[derive(Debug)]
pub(crate) struct Rivals<'a> {
    name: &'a str,
    own: Option<Reach>,
    others: Vec<Reach>,
}

#[derive(Debug)]
struct Reach {
    /// `None` if the subscriptions are unknown, and may be any.
    topics: Option<HashSet<String>>,
    is_restricted: bool,
    caller: Option<Arc<Admitted>>,
}

impl Rivals<'_> {
    pub(crate) fn is_empty(&self) -> bool {
        self.others.is_empty()
    }

    /// Fails if another team consumes `topic`. A subscription beyond a team's rights does not
    /// count, or that team could lock others out of their own topics.
    pub(crate) fn check(&self, topic: &str) -> Result<(), Code> {
        let subscribes = |reach: &&Reach| reach.topics.as_ref().is_none_or(|topics| topics.contains(topic));
        if self.own.iter().any(|own| subscribes(&own)) {
            return Ok(());
        }
        self.others.iter().filter(subscribes).try_for_each(|other| match &other.caller {
            // The team's rights are unknown until its next heartbeat, so the client retries.
            None if other.is_restricted => Err(Code::CoordinatorLoadInProgress),
            Some(caller) if caller.check_offsets(self.name, topic).is_err() => Ok(()),
            _ => Err(Code::GroupAuthorizationFailed),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;
    use crate::groups::{Claim, Member, Room, Written};

    const CLAIM: Claim<'_> = Claim { generation: 1, member: "a", instance: None };

    /// A team whose only member has metadata and an assignment of these sizes.
    fn team(metadata_bytes: usize, assignment_bytes: usize) -> Team {
        let (mut group, room) = (Group::default(), Room { newcomer: 8 << 20, member: 8 << 20 });
        let protocols = vec![("range".to_owned(), vec![1; metadata_bytes])];
        let member = Member { id: "a".to_owned(), session_ms: 10_000, protocols, ..Member::default() };
        group.join(member, "consumer", true, room, 0).expect("valid");
        group.tick(3000);
        group.sync(CLAIM, &HashMap::from([("a", &vec![2; assignment_bytes][..])]), room, 3000).expect("a member");
        group.on_written(group.revision(), Written::Stored, 3000);
        Team { group, caller: None }
    }

    /// For each team at the next leader: the size of its metadata, and whether it goes on.
    fn resumed(teams: Vec<Team>) -> Vec<(usize, Result<(), Code>)> {
        let mut teams = Teams::resume(&Teams(teams).encode().expect("fits"), 0).expect("valid");
        teams.groups_mut().map(|group| (group.members[0].first_metadata().len(), group.heartbeat(CLAIM, 0))).collect()
    }

    #[test]
    fn all_teams_are_stored_in_as_much_detail_as_fits() {
        assert_eq!(resumed(vec![team(3, 1), team(4, 1)]), [(3, Ok(())), (4, Ok(()))]);
        assert_eq!(resumed(vec![team(MEMBERS_BYTES_MAX, 1)]), [(0, Ok(()))]);
        assert_eq!(resumed(vec![team(1, MEMBERS_BYTES_MAX)]), [(0, Err(Code::RebalanceInProgress))]);
    }
}
