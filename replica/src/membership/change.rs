//! Computation of the next members in a membership change.
//!
//! A change of voters goes through a joint membership (Raft paper 6; thesis 4.3):
//! [`Members::changed`] marks members as joining or leaving, and once that is committed the leader
//! proposes [`Members::settled`]. A new node is always a learner first, and becomes a voter when it
//! has caught up, so that it never counts towards a quorum before it has the log (thesis 4.2.1).
//! The leader decides whether the learner has caught up, and whether enough of the new voters are
//! alive.
//!
//! This module resolves names and checks the operator's request. The new sets of voters and
//! learners are computed by Raft's [`Membership`], and the members' roles follow from those sets.

pub use graven_protocol::{MemberChange, NewMember};
use graven_raft::{Change, ChangeError, Membership, NodeId};

use super::{Member, MemberRole, Members};

/// Why a membership change is refused. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum ChangeRefused {
    #[error("no member is called {name}; the members are {}", .known.join(", "))]
    Unknown { name: String, known: Vec<String> },
    #[error(
        "a member is called {name} already, with id {id}; if its disk is lost, run `graven member replace {name} {name}`"
    )]
    NameTaken { name: String, id: u64 },
    #[error("{address} is the address of {name}; each node needs its own")]
    AddressTaken { address: String, name: String },
    /// A new member's id must be higher than all earlier ids, because nodes use the ids to tell
    /// newly added nodes from removed nodes.
    #[error(
        "id {id} is not above {newest}, the newest id of this cluster; stop the node, remove its directory, and run `graven init --join` again"
    )]
    IdUsed { id: u64, newest: u64 },
    #[error("{name} is a member already, at {address}; `graven member update {name}` gives it another address")]
    MemberElsewhere {
        name: String,
        /// The member's current peer address.
        address: String,
    },
    /// A replacement of a member requires that `old` is a voter and `new` is a learner, and that is
    /// not the case.
    #[error("{new} cannot take the place of {old}: {reason}")]
    CannotReplace {
        old: String,
        /// The member that was meant to replace `old` as a voter.
        new: String,
        /// Why the replacement is impossible, and which command the operator probably meant.
        reason: &'static str,
    },
    #[error("not every member is known to understand feature level {level}; upgrade and start, or remove: {}", .names.join(", "))]
    NotUpgraded {
        /// Names of the members that have announced a lower feature level, or have announced no
        /// level since this leader started.
        names: Vec<String>,
        level: u32,
    },
    #[error("{name} is {role} and not a learner; add a new node first with `graven member add`")]
    NotALearner { name: String, role: &'static str },
    #[error("{name} is the only voter; promote another member first")]
    LastVoter { name: String },
    /// The learner cannot be promoted yet, because it lacks too many log entries. As a voter it
    /// would delay appends.
    #[error("{name} is {entries} entries behind{}; it gets a vote when it has caught up", if *.alive { "" } else { " and does not answer" })]
    Behind {
        name: String,
        entries: u64,
        /// Whether the learner answered the leader within the last election timeout.
        alive: bool,
    },
    /// The learner cannot be promoted yet, because this leader does not know how far its log
    /// reaches.
    #[error("{name} has not answered this leader yet; it gets a vote when it has caught up")]
    NotHeard {
        name: String,
        /// Upper bound on the number of entries that the learner lacks. It equals the leader's last
        /// log index.
        entries_max: u64,
    },
    /// A new voter lacks archive files, or too few voters would have the complete archive after the
    /// change.
    #[error("{name} lacks {files} files of the archive; the voters can change when it has fetched them")]
    LacksArchive { name: String, files: u64 },
    /// Like [`ChangeRefused::LacksArchive`], but a named snapshot or the embedded state machine's
    /// state is missing.
    #[error("{name} lacks {item}; the voters can change when it has fetched that")]
    Lacks { name: String, item: String },
    /// Too few voters would have the embedded state machine's state, because `name` is a plain
    /// daemon.
    #[error(
        "{name} runs no state machine, so no majority of the new voters would have the machine's state; run the \
         embedding program there in place of `graven start`, or add --allow-loss"
    )]
    NoMachine { name: String },
    /// No running member has the snapshots, state or archive named in `items`, so no new voter can
    /// fetch them.
    #[error(
        "no running member has {}; start a member that has, or add --allow-loss to change the voters all the same",
        .items.join(", or ")
    )]
    Lost { items: Vec<String> },
    #[error(
        "only {alive} of the {voters} voters after the change have answered the leader in time, {needed} are needed; if `graven status` shows the others running, they are busy, so repeat the command; else start or remove a stopped one first"
    )]
    NoQuorum {
        /// How many of the new voters answered a heartbeat that was sent after the membership
        /// change was requested.
        alive: usize,
        voters: usize,
        needed: usize,
    },
    /// Raft does not allow the change, for example because the membership is joint.
    #[error(transparent)]
    Raft(#[from] ChangeError),
    #[error("the members cannot be stored: {reason}")]
    Encoding { reason: String },
    /// The request asks for a kind of membership change that only a newer software version
    /// supports.
    #[error("this node does not know that change; upgrade it first")]
    NotKnown,
    /// The cluster would exceed [`VOTERS_MAX`] or [`MEMBERS_MAX`].
    #[error("the cluster would have {count} {what}, the limit is {limit}; remove a member first")]
    TooMany {
        /// Which limit is exceeded: `"voters"` or `"members"`.
        what: &'static str,
        count: usize,
        limit: usize,
    },
    /// The learner that would be removed may have the last copy of a file.
    #[error(
        "no running member besides {learner} has {item}; wait until {lacking} has fetched that, or add --allow-loss"
    )]
    LastCopy { learner: String, lacking: String, item: String },
}

/// Maximum number of voters; more would only slow down appends.
pub const VOTERS_MAX: usize = 7;
/// Maximum number of members: enough to replace all voters of a cluster at once.
pub const MEMBERS_MAX: usize = 2 * VOTERS_MAX;

impl Members {
    /// The members after `change`. For a change of voters this is the joint membership, which
    /// [`Members::settled`] completes. The result equals `self` if the change has already been
    /// made. `self` must not be joint.
    ///
    /// # Errors
    /// [`ChangeRefused`].
    pub fn changed(&self, change: &MemberChange) -> Result<Members, ChangeRefused> {
        let mut next = self.clone();
        match change {
            MemberChange::Add(new) => next.add(new, None)?,
            MemberChange::AddInPlace { old, new } => next.add(new, Some(old))?,
            MemberChange::Promote { name } => next.promote(name)?,
            MemberChange::Remove { name } => {
                // Removing an unknown member is an error. The request may be the retry of a removal
                // that succeeded, but the leader cannot tell that from a wrong name.
                let Some(member) = self.by_name(name) else { return Err(self.unknown(name)) };
                next.remove(member, None)?;
            }
            MemberChange::Replace { old, new } => next.replace(old, new)?,
            MemberChange::Move { name, peer_address, client_address } => {
                next.move_to(name, peer_address, client_address)?
            }
            _ => return Err(ChangeRefused::NotKnown),
        }
        next.check_size()?;
        Ok(next)
    }

    /// The members once the joint membership is completed: joining members become voters, and
    /// leaving members are removed.
    #[must_use]
    pub fn settled(&self) -> Members {
        let membership = self.membership();
        let mut next = self.clone();
        next.assign_roles(&membership.leave_joint().unwrap_or(membership));
        next.forget_removed();
        next
    }

    /// Adds a learner. The learner may reuse the addresses of the member `in_place_of`, so that it
    /// can replace that member on the same host.
    fn add(&mut self, new: &NewMember, in_place_of: Option<&str>) -> Result<(), ChangeRefused> {
        if let Some(known) = self.by_id(new.id) {
            if known.is(new) {
                return Ok(());
            }
            if known.name == new.name && known.incarnation == new.incarnation {
                return Err(ChangeRefused::MemberElsewhere {
                    name: new.name.clone(),
                    address: known.peer_address.clone(),
                });
            }
            return Err(ChangeRefused::IdUsed { id: new.id, newest: self.newest_id() });
        }

        if let Some(other) = self.by_name(&new.name) {
            return Err(ChangeRefused::NameTaken { name: new.name.clone(), id: other.id });
        }
        self.check_addresses([&new.peer_address, &new.client_address], in_place_of)?;
        if new.id <= self.newest_id() {
            return Err(ChangeRefused::IdUsed { id: new.id, newest: self.newest_id() });
        }

        self.nodes.push(Member {
            id: new.id,
            name: new.name.clone(),
            peer_address: new.peer_address.clone(),
            client_address: new.client_address.clone(),
            incarnation: new.incarnation,
            role: MemberRole::Learner,
        });
        self.forget_removed();
        Ok(())
    }

    /// Changes a member's addresses. If another member has the new peer address, the two swap
    /// addresses. So a single change handles two nodes that swapped hosts, without a moment in
    /// which they share an address.
    fn move_to(&mut self, name: &str, peer_address: &str, client_address: &str) -> Result<(), ChangeRefused> {
        let Some(moved) = self.by_name(name).cloned() else { return Err(self.unknown(name)) };
        let mut others =
            self.nodes.iter_mut().filter(|member| member.id != moved.id && member.role != MemberRole::Removed);
        if let Some(other) = others.find(|other| other.peer_address == peer_address) {
            other.peer_address = moved.peer_address;
            other.client_address = moved.client_address;
        }

        self.check_addresses([peer_address, client_address], Some(name))?;
        for member in self.nodes.iter_mut().filter(|member| member.name == name && member.role != MemberRole::Removed) {
            member.peer_address = peer_address.to_owned();
            member.client_address = client_address.to_owned();
        }
        Ok(())
    }

    fn check_addresses(&self, addresses: [&str; 2], except: Option<&str>) -> Result<(), ChangeRefused> {
        for address in addresses {
            let mut others = self.present().filter(|other| except != Some(other.name.as_str()));
            if let Some(other) = others.find(|other| other.peer_address == address || other.client_address == address) {
                return Err(ChangeRefused::AddressTaken { address: address.to_owned(), name: other.name.clone() });
            }
        }
        Ok(())
    }

    fn promote(&mut self, name: &str) -> Result<(), ChangeRefused> {
        let Some(member) = self.by_name(name) else { return Err(self.unknown(name)) };
        match member.role {
            MemberRole::Learner => self.change_roles(&[Change::Voter(NodeId(member.id))])?,
            MemberRole::Voter => {}
            role => return Err(ChangeRefused::NotALearner { name: name.to_owned(), role: role.as_str() }),
        }
        Ok(())
    }

    /// Makes the learner `new` a voter in place of the member `old`, and removes `old`.
    fn replace(&mut self, old: &str, new: &str) -> Result<(), ChangeRefused> {
        let Some(leaving) = self.by_name(old).cloned() else {
            // If `old` is no longer a member and `new` is a voter, this request is the retry of a
            // replacement that succeeded.
            let is_done = self.by_name(new).is_some_and(Member::votes);
            return if is_done { Ok(()) } else { Err(self.unknown(old)) };
        };

        let Some(coming) = self.by_name(new) else { return Err(self.unknown(new)) };
        let reason = match (leaving.role, coming.role) {
            _ if old == new => "it is the same member; `graven member update` gives a member another address",
            (_, role) if role != MemberRole::Learner => {
                "it has a vote of its own; `graven member remove` removes a member without a replacement"
            }
            (MemberRole::Learner, _) => {
                "a learner has no vote to hand over; `graven member remove` removes it, `graven member promote` gives a vote"
            }
            _ => return self.remove(&leaving, Some(NodeId(coming.id))),
        };
        Err(ChangeRefused::CannotReplace { old: old.to_owned(), new: new.to_owned(), reason })
    }

    /// Removes the member `gone`. The learner `successor` becomes a voter in the same step.
    fn remove(&mut self, gone: &Member, successor: Option<NodeId>) -> Result<(), ChangeRefused> {
        let mut changes = vec![Change::Remove(NodeId(gone.id))];
        changes.extend(successor.map(Change::Voter));

        self.change_roles(&changes).map_err(|error| match error {
            ChangeError::NoVoters => ChangeRefused::LastVoter { name: gone.name.clone() },
            error => error.into(),
        })?;
        self.forget_removed();
        Ok(())
    }

    /// Applies `changes` at once if they leave the voters alone, and otherwise enters a joint
    /// membership, even for a single voter.
    fn change_roles(&mut self, changes: &[Change]) -> Result<(), ChangeError> {
        let current = self.membership();
        let next = match current.simple(changes) {
            Ok(next) if next.voters == current.voters => next,
            _ => current.enter_joint(changes)?,
        };
        self.assign_roles(&next);
        Ok(())
    }

    /// Gives each member its role in `membership`: the inverse of [`Members::membership`].
    fn assign_roles(&mut self, membership: &Membership) {
        let old_voters = if membership.is_joint() { &membership.outgoing } else { &membership.voters };
        for member in self.nodes.iter_mut().filter(|member| member.role != MemberRole::Removed) {
            let node = NodeId(member.id);
            member.role = match (old_voters.contains(&node), membership.voters.contains(&node)) {
                (true, true) => MemberRole::Voter,
                (false, true) => MemberRole::Joining,
                (true, false) => MemberRole::Leaving,
                (false, false) if membership.learners.contains(&node) => MemberRole::Learner,
                (false, false) => MemberRole::Removed,
            };
        }
    }

    /// Deletes removed members from the list. A removed member stays in the list if it has the
    /// highest id, so that this id is never reused.
    fn forget_removed(&mut self) {
        let newest = self.newest_id();
        self.nodes.retain(|member| member.role != MemberRole::Removed || member.id == newest);
    }

    fn check_size(&self) -> Result<(), ChangeRefused> {
        let voters = self.membership().voters.len();
        let members = self.present().count();
        let too_many = |what, count, limit| Err(ChangeRefused::TooMany { what, count, limit });
        if voters > VOTERS_MAX {
            too_many("voters", voters, VOTERS_MAX)
        } else if members > MEMBERS_MAX {
            too_many("members", members, MEMBERS_MAX)
        } else {
            Ok(())
        }
    }

    fn unknown(&self, name: &str) -> ChangeRefused {
        let known = self.present().map(|member| member.name.clone()).collect();
        ChangeRefused::Unknown { name: name.to_owned(), known }
    }
}

impl Member {
    /// Whether the member will vote once any joint membership is completed.
    #[must_use]
    pub fn votes(&self) -> bool {
        matches!(self.role, MemberRole::Voter | MemberRole::Joining)
    }

    fn is(&self, new: &NewMember) -> bool {
        self.id == new.id
            && self.name == new.name
            && self.incarnation == new.incarnation
            && self.peer_address == new.peer_address
            && self.client_address == new.client_address
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn new_member(id: u64) -> NewMember {
        NewMember {
            id,
            name: format!("n{id}"),
            peer_address: format!("h{id}:1"),
            client_address: format!("h{id}:2"),
            incarnation: [id as u8; 16],
        }
    }

    fn voters(count: u64) -> Members {
        let mut members = Members::default();
        for id in 1..=count {
            members.add(&new_member(id), None).expect("new");
            members.nodes.last_mut().expect("just added").role = MemberRole::Voter;
        }
        members
    }

    fn promote(name: &str) -> MemberChange {
        MemberChange::Promote { name: name.to_owned() }
    }

    fn remove(name: &str) -> MemberChange {
        MemberChange::Remove { name: name.to_owned() }
    }

    fn replace(old: &str, new: &str) -> MemberChange {
        MemberChange::Replace { old: old.to_owned(), new: new.to_owned() }
    }

    fn roles(members: &Members) -> Vec<(u64, MemberRole)> {
        members.nodes.iter().map(|member| (member.id, member.role)).collect()
    }

    #[test]
    fn a_node_comes_as_a_learner_and_votes_through_a_joint_membership() {
        let with = voters(3).changed(&MemberChange::Add(new_member(4))).expect("new");
        assert!(!with.is_joint());
        assert_eq!(with.by_id(4).map(|member| member.role), Some(MemberRole::Learner));
        let joint = with.changed(&promote("n4")).expect("a learner");
        assert_eq!(joint.membership().voters.len(), 4);
        assert_eq!(joint.membership().outgoing.len(), 3);
        assert!(!joint.settled().is_joint());
        assert_eq!(joint.settled().membership().voters.len(), 4);
    }

    #[test]
    fn a_replacement_swaps_in_one_step() {
        let with = voters(3).changed(&MemberChange::Add(new_member(4))).expect("new");
        let joint = with.changed(&replace("n1", "n4")).expect("a learner");
        let both = joint.membership();
        assert_eq!((both.voters.len(), both.outgoing.len()), (3, 3));
        let settled = joint.settled();
        assert_eq!(roles(&settled), [(2, MemberRole::Voter), (3, MemberRole::Voter), (4, MemberRole::Voter)]);
    }

    #[test]
    fn a_wish_that_is_done_already_changes_nothing() {
        let with = voters(3).changed(&MemberChange::Add(new_member(4))).expect("new");
        assert_eq!(with.changed(&MemberChange::Add(new_member(4))).expect("the same"), with);
        assert_eq!(with.changed(&promote("n1")).expect("votes"), with);
        let replaced = with.changed(&replace("n1", "n4")).expect("a learner").settled();
        assert_eq!(replaced.changed(&replace("n1", "n4")).expect("done"), replaced);
    }

    #[test]
    fn a_replacement_that_would_not_move_a_vote_is_refused() {
        let with = voters(3).changed(&MemberChange::Add(new_member(4))).expect("new");
        let with = with.changed(&MemberChange::Add(new_member(5))).expect("new");
        for (old, new) in [("n3", "n3"), ("n4", "n4"), ("n1", "n2"), ("n4", "n1"), ("n4", "n5")] {
            let refused = with.changed(&replace(old, new));
            assert!(matches!(refused, Err(ChangeRefused::CannotReplace { .. })), "{old} by {new}: {refused:?}");
        }
        assert!(matches!(with.changed(&replace("n1", "n9")), Err(ChangeRefused::Unknown { .. })));
        assert!(matches!(with.changed(&replace("n9", "n4")), Err(ChangeRefused::Unknown { .. })));
    }

    #[test]
    fn a_member_that_is_added_from_another_address_is_told_how_it_moves() {
        let moved = NewMember { peer_address: "new:1".into(), client_address: "new:2".into(), ..new_member(2) };
        let refused = voters(3).changed(&MemberChange::Add(moved.clone()));
        assert!(matches!(refused, Err(ChangeRefused::MemberElsewhere { .. })), "{refused:?}");
        let another_life = NewMember { incarnation: [9; 16], ..moved };
        assert!(matches!(voters(3).changed(&MemberChange::Add(another_life)), Err(ChangeRefused::IdUsed { .. })));
    }

    #[test]
    fn an_id_is_never_given_twice() {
        let with = voters(3).changed(&MemberChange::Add(new_member(9))).expect("new");
        let without = with.changed(&remove("n9")).expect("a learner");
        assert!(without.by_name("n9").is_none());
        assert_eq!(without.newest_id(), 9);
        let again = NewMember { name: "n9b".into(), ..new_member(9) };
        assert!(matches!(without.changed(&MemberChange::Add(again)), Err(ChangeRefused::IdUsed { newest: 9, .. })));
        let newer = without.changed(&MemberChange::Add(new_member(10))).expect("new");
        assert_eq!(newer.nodes.len(), 4, "the newest id speaks for the older one");
    }

    #[test]
    fn a_node_may_take_over_the_address_of_the_one_that_it_replaces_and_of_nobody_else() {
        let at_n2 = NewMember { id: 4, name: "n2-2".into(), ..new_member(2) };
        let in_place_of =
            |old: &str| voters(3).changed(&MemberChange::AddInPlace { old: old.to_owned(), new: at_n2.clone() });
        assert!(matches!(
            voters(3).changed(&MemberChange::Add(at_n2.clone())),
            Err(ChangeRefused::AddressTaken { .. })
        ));
        assert!(matches!(in_place_of("n3"), Err(ChangeRefused::AddressTaken { .. })));
        let with = in_place_of("n2").expect("its own host");
        let settled = with.changed(&replace("n2", "n2-2")).expect("a learner").settled();
        assert_eq!(roles(&settled), [(1, MemberRole::Voter), (3, MemberRole::Voter), (4, MemberRole::Voter)]);
    }

    #[test]
    fn a_member_that_moves_to_the_addresses_of_another_one_swaps_with_it() {
        let to = |name: &str, host: &str| MemberChange::Move {
            name: name.to_owned(),
            peer_address: format!("{host}:1"),
            client_address: format!("{host}:2"),
        };
        let moved = voters(3).changed(&to("n2", "new")).expect("free");
        assert_eq!(moved.by_id(2).map(|member| member.client_address.as_str()), Some("new:2"));
        assert_eq!(moved.membership(), voters(3).membership());
        assert_eq!(moved.changed(&to("n2", "new")).expect("there already"), moved);
        let swapped = voters(3).changed(&to("n2", "h1")).expect("n1 gets the others");
        let addresses = |id| swapped.by_id(id).map(|member| (&*member.peer_address, &*member.client_address));
        assert_eq!([addresses(1), addresses(2)], [Some(("h2:1", "h2:2")), Some(("h1:1", "h1:2"))]);
        assert_eq!(swapped.changed(&to("n1", "h2")).expect("there already"), swapped);
        let of_two =
            MemberChange::Move { name: "n2".into(), peer_address: "h1:1".into(), client_address: "h3:2".into() };
        assert!(matches!(voters(3).changed(&of_two), Err(ChangeRefused::AddressTaken { .. })));
        assert!(matches!(voters(3).changed(&to("n9", "new")), Err(ChangeRefused::Unknown { .. })));
    }

    #[test]
    fn names_addresses_and_sizes_are_checked() {
        let cluster = voters(3);
        let add = |new| cluster.changed(&MemberChange::Add(new));
        assert!(matches!(add(NewMember { name: "n1".into(), ..new_member(4) }), Err(ChangeRefused::NameTaken { .. })));
        let address = NewMember { peer_address: "h2:2".into(), ..new_member(4) };
        assert!(matches!(add(address), Err(ChangeRefused::AddressTaken { .. })));
        assert!(matches!(cluster.changed(&promote("n7")), Err(ChangeRefused::Unknown { .. })));
        assert!(matches!(cluster.changed(&remove("n7")), Err(ChangeRefused::Unknown { .. })));
        assert!(matches!(voters(1).changed(&remove("n1")), Err(ChangeRefused::LastVoter { .. })));
        let full = voters(VOTERS_MAX as u64).changed(&MemberChange::Add(new_member(8))).expect("a learner");
        assert!(matches!(full.changed(&promote("n8")), Err(ChangeRefused::TooMany { .. })));
        assert!(full.changed(&replace("n1", "n8")).is_ok());
    }

    proptest! {
        /// Every change of voters goes through a joint membership, so that consecutive majorities
        /// overlap (Raft thesis 4.1, 4.3).
        #[test]
        fn every_step_is_one_that_the_core_allows(wishes in proptest::collection::vec((0u8..4, 1u64..9, 1u64..9), 0..40)) {
            let mut members = voters(3);
            for (kind, a, b) in wishes {
                let (old, new) = (format!("n{a}"), format!("n{b}"));
                let change = match kind {
                    0 => MemberChange::Add(new_member(a)),
                    1 => promote(&new),
                    2 => remove(&old),
                    _ => replace(&old, &new),
                };
                let newest = members.newest_id();
                let Ok(next) = members.changed(&change) else { continue };
                prop_assert!(next.newest_id() >= newest);
                let (before, after) = (members.membership(), next.membership());
                prop_assert!(!after.voters.is_empty());
                if before.voters != after.voters {
                    prop_assert_eq!(&after.outgoing, &before.voters);
                }
                members = if next.is_joint() { next.settled() } else { next };
                prop_assert!(!members.is_joint());
                prop_assert_eq!(&members.membership().voters, &after.voters);
            }
        }
    }
}
