//! Teams: isolation between callers that use the same consumer group name.
//!
//! A *team* is a set of callers (authenticated clients) that may be in one consumer group together.
//! A caller that is restricted to certain streams is a team by itself. All unrestricted callers
//! form one team.
//!
//! Teams that use the same group name each get a separate [`Group`]. In a shared group, one team's
//! member could withhold partitions from the other teams.
//!
//! Offsets are stored only by group name and partition. So under one group name, only one team at a
//! time may consume a topic.

use std::collections::HashSet;
use std::sync::Arc;

use graven_net::server::Caller;
use graven_node::handle::Admitted;
use graven_replica::features::groups::stored::{self, GroupOwner};

use crate::errors::Code;
use crate::groups::{Detail, Group};

/// All consumer groups with one name. Each restricted caller has its own group, and all
/// unrestricted callers share one. Only [`Teams::remove_idle`] changes the groups' positions in the
/// list.
#[derive(Debug, Default)]
pub(crate) struct Teams(Vec<Team>);

#[derive(Debug)]
struct Team {
    group: Group,
    /// The caller that made the latest request for `group`; `None` until the current Raft leader
    /// has received such a request.
    caller: Option<Arc<Admitted>>,
}

fn is_own(group: &Group, caller: &Caller) -> bool {
    let GroupOwner { name, is_restricted } = &group.owner;
    *is_restricted == caller.scope.is_some() && (!is_restricted || **name == *caller.name)
}

/// Whether the caller may see the members of `group`, and may remove those members.
pub(crate) fn is_visible(group: &Group, caller: &Caller) -> bool {
    !group.members.is_empty() && (caller.scope.is_none() || is_own(group, caller))
}

impl Teams {
    /// Restores the groups that [`Teams::encode`] has stored.
    pub(crate) fn resume(bytes: &[u8], now: u64) -> Option<Teams> {
        let groups = stored::decode(bytes)?.into_iter();
        Some(Teams(groups.map(|group| Team { group: Group::resume(group, now), caller: None }).collect()))
    }

    /// Encodes the groups that have members, in as much detail as the size limit allows; `None` if
    /// even the least detailed form is too large. If no group has members, encodes only the highest
    /// generation number.
    pub(crate) fn encode(&self) -> Option<Vec<u8>> {
        if self.groups().all(|group| group.members.is_empty()) {
            return self.groups().map(|group| group.generation).max().map(stored::encode_last_generation);
        }

        [Detail::Whole, Detail::Assignments, Detail::Members].into_iter().find_map(|detail| {
            let active = self.groups().filter(|group| !group.members.is_empty());
            let groups: Vec<_> = active.map(|group| group.to_stored(detail)).collect();
            stored::encode(&groups)
        })
    }

    pub(crate) fn groups(&self) -> impl Iterator<Item = &Group> {
        self.0.iter().map(|team| &team.group)
    }

    pub(crate) fn groups_mut(&mut self) -> impl Iterator<Item = &mut Group> {
        self.0.iter_mut().map(|team| &mut team.group)
    }

    /// Returns the caller's own consumer group. Creates an empty group if the caller has none.
    pub(crate) fn own(&mut self, service: &Arc<Admitted>) -> &mut Group {
        let caller = &service.caller;
        let at = self.groups().position(|group| is_own(group, caller)).unwrap_or(self.0.len());
        if at == self.0.len() {
            self.0.push(Team { group: Group::default(), caller: None });
        }

        let team = &mut self.0[at];
        team.caller = Some(Arc::clone(service));
        if team.group.members.is_empty() {
            team.group.owner = GroupOwner { name: caller.name.to_string(), is_restricted: caller.scope.is_some() };
        }
        &mut team.group
    }

    /// The memory used by the caller's own consumer group, in bytes.
    pub(crate) fn own_bytes(&self, caller: &Caller) -> usize {
        self.groups().find(|group| is_own(group, caller)).map_or(0, Group::bytes)
    }

    /// Collects the topics that other callers consume in their separate groups with the name
    /// `name`.
    pub(crate) fn rivals<'a>(&self, name: &'a str, caller: &Caller) -> Rivals<'a> {
        let active = self.0.iter().filter(|team| !team.group.members.is_empty());
        let (own, others): (Vec<&Team>, Vec<&Team>) = active.partition(|team| is_own(&team.group, caller));
        let subscriber = |team: &Team| Subscriber {
            topics: team.group.subscriptions(),
            is_restricted: team.group.owner.is_restricted,
            caller: team.caller.clone(),
        };
        let own = own.first().copied().filter(|_| !others.is_empty()).map(subscriber);
        Rivals { name, own, others: others.into_iter().map(subscriber).collect() }
    }

    /// Removes from this list the groups that have no members and nothing to write to the log.
    /// Returns whether any group is left.
    pub(crate) fn remove_idle(&mut self) -> bool {
        self.0.retain(|team| !team.group.is_idle());
        !self.0.is_empty()
    }
}

/// The subscriptions of all consumer groups with one name, split into one caller's own group and
/// the groups of other callers.
#[derive(Debug)]
pub(crate) struct Rivals<'a> {
    name: &'a str,
    own: Option<Subscriber>,
    others: Vec<Subscriber>,
}

/// The topics that one consumer group consumes, and the access rights of its caller.
#[derive(Debug)]
struct Subscriber {
    /// The topics to which the group subscribes. `None` means that the subscriptions are unknown,
    /// so they may include any topic.
    topics: Option<HashSet<String>>,
    is_restricted: bool,
    caller: Option<Arc<Admitted>>,
}

impl Rivals<'_> {
    pub(crate) fn is_empty(&self) -> bool {
        self.others.is_empty()
    }

    /// Fails if another caller's group with the same name consumes `topic`. That group is ignored
    /// if its caller may not read the topic. Otherwise a caller could block any topic just by
    /// subscribing to it.
    pub(crate) fn check(&self, topic: &str) -> Result<(), Code> {
        let subscribes =
            |subscriber: &&Subscriber| subscriber.topics.as_ref().is_none_or(|topics| topics.contains(topic));
        if self.own.iter().any(|own| subscribes(&own)) {
            return Ok(());
        }
        self.others.iter().filter(subscribes).try_for_each(|other| match &other.caller {
            // The other caller's rights are unknown until its group sends the next heartbeat.
            // Return an error that makes the client retry.
            None if other.is_restricted => Err(Code::CoordinatorLoadInProgress),
            Some(caller) if caller.check_offsets(self.name, topic).is_err() => Ok(()),
            _ => Err(Code::GroupAuthorizationFailed),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use graven_replica::features::groups::stored::Protocol;
    use graven_replica::features::groups::table::MEMBERS_BYTES_MAX;

    use super::*;
    use crate::groups::{Claim, GrowthLimit, Member, Written};

    const CLAIM: Claim<'_> = Claim { generation: 1, member: "a", instance: None };

    /// Creates a consumer group with one member, whose metadata and assignment have these sizes.
    fn team(metadata_bytes: usize, assignment_bytes: usize) -> Team {
        let mut group = Group::default();
        let room = GrowthLimit { newcomer: 8 << 20, member: 8 << 20 };
        let protocols = vec![Protocol { name: "range".to_owned(), metadata: vec![1; metadata_bytes] }];
        let member = Member { id: "a".to_owned(), session_ms: 10_000, protocols, ..Member::default() };
        group.join(member, "consumer", true, room, 0).expect("valid");
        group.sync(CLAIM, &HashMap::from([("a", &vec![2; assignment_bytes][..])]), room, 3000).expect("a member");
        group.on_written(group.revision(), Written::Stored, 3000);
        Team { group, caller: None }
    }

    /// Encodes and decodes one-member groups, as happens when the Raft leader changes. For each
    /// group, returns the size of the member's metadata and the result of a heartbeat in the old
    /// generation.
    fn resumed(teams: Vec<Team>) -> Vec<(usize, Result<(), Code>)> {
        let mut teams = Teams::resume(&Teams(teams).encode().expect("fits"), 0).expect("valid");
        teams.groups_mut().map(|group| (group.members[0].first_metadata().len(), group.heartbeat(CLAIM, 0))).collect()
    }

    #[test]
    fn a_group_without_members_stores_only_its_generation() {
        let mut teams = Teams(vec![team(1, 1)]);
        teams.0[0].group.leave(CLAIM, 3000).expect("a member");

        let bytes = teams.encode().expect("small");
        assert_eq!(stored::decode_last_generation(&bytes), Some(2));
        assert!(stored::decode(&bytes).is_none());
    }

    #[test]
    fn all_teams_are_stored_in_as_much_detail_as_fits() {
        assert_eq!(resumed(vec![team(3, 1), team(4, 1)]), [(3, Ok(())), (4, Ok(()))]);
        assert_eq!(resumed(vec![team(MEMBERS_BYTES_MAX, 1)]), [(0, Ok(()))]);
        assert_eq!(resumed(vec![team(1, MEMBERS_BYTES_MAX)]), [(0, Err(Code::RebalanceInProgress))]);
    }
}
