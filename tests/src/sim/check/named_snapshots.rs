//! Named snapshots: a committed snapshot is on a majority, also after a change of voters. All nodes
//! have the same names, and no trim deletes records after a snapshot.

use std::collections::{BTreeMap, BTreeSet};

use graven_frame::{Frame, Kind};
use graven_raft::{Membership, NodeId};

use super::membership::{is_quorum, membership_in};
use super::{Checked, violated};

/// Id and offset of a snapshot.
pub type Version = (u64, u64);

/// The snapshots of a name: the committed one, and the proposed next one.
pub type Meaning = (Option<Version>, Option<Version>);

/// The names according to the committed log.
#[derive(Debug, Default)]
pub struct NamedSnapshots {
    /// The names after each entry that changed them, with its index.
    history: Vec<(u64, BTreeMap<String, Meaning>)>,
    /// Node and snapshot id of every file that was ever durable.
    held: BTreeSet<(u64, u64)>,
    committed: BTreeSet<u64>,
    /// The newest committed membership.
    membership: Membership,
}

fn field(body: &[u8], at: usize) -> Option<u64> {
    body.get(at..at + 8)?.try_into().ok().map(u64::from_le_bytes)
}

impl NamedSnapshots {
    /// Notes that the file of snapshot `id` is durable on `node`.
    pub fn held(&mut self, node: u64, id: u64) {
        self.held.insert((node, id));
    }

    /// The names at the end of the committed log.
    #[must_use]
    pub fn now(&self) -> BTreeMap<String, Meaning> {
        self.history.last().map(|(_, names)| names.clone()).unwrap_or_default()
    }

    /// The files that every node must have at the end of a run.
    #[must_use]
    pub fn ids(&self) -> BTreeSet<u64> {
        let both = |(current, offered): &Meaning| current.iter().chain(offered).map(|(id, _)| *id).collect::<Vec<_>>();
        self.now().values().flat_map(both).collect()
    }

    /// Notes an entry of the old cluster, from which this cluster was founded. All `voters` nodes
    /// count as holders of its snapshot.
    pub fn inherits(&mut self, frame: &Frame, voters: u64) {
        let id = field(&frame.body().concat(), 8).filter(|_| frame.header().kind == Kind::Snapshot);
        id.into_iter().for_each(|id| (1..=voters).for_each(|node| self.held(node, id)));
    }

    /// The nodes on which the file of snapshot `id` was ever durable.
    pub(crate) fn holders(&self, id: u64) -> BTreeSet<NodeId> {
        self.held.iter().filter(|(_, held)| *held == id).map(|(node, _)| NodeId(*node)).collect()
    }

    /// Applies a committed membership. If it begins a change of voters, a majority of the new
    /// voters must have each snapshot.
    fn change_members(&mut self, next: Membership) -> Checked {
        self.membership = next;
        if self.membership.outgoing.is_empty() {
            return Ok(());
        }

        let voters = &self.membership.voters;
        for (name, (current, _)) in self.now() {
            let Some((id, _)) = current else { continue };
            let holders = self.holders(id);
            if 2 * voters.intersection(&holders).count() <= voters.len() {
                return violated("P1", format!("{voters:?} become the voters, and only {holders:?} had {name}"));
            }
        }
        Ok(())
    }

    /// Applies `frame`, the next committed entry.
    ///
    /// # Errors
    /// No majority has a snapshot, or a trim deletes records after a snapshot.
    pub fn committed(&mut self, frame: &Frame) -> Checked {
        if let Some(next) = membership_in(frame) {
            return self.change_members(next);
        }

        let index = frame.header().index;
        let body = frame.body().concat();
        if super::trims_log(frame) {
            let before = field(&body, 8).unwrap_or(0);
            let both = |(current, offered): Meaning| current.into_iter().chain(offered);
            let needed =
                self.now().into_iter().flat_map(|(name, meaning)| both(meaning).map(move |it| (it.1, name.clone())));
            return match needed.min().filter(|(offset, _)| before > *offset) {
                Some((offset, name)) => violated(
                    "P2",
                    format!("the entry at {index} trims up to {before}, but the snapshot {name} ends at {offset}"),
                ),
                None => Ok(()),
            };
        }
        if frame.header().kind != Kind::Snapshot {
            return Ok(());
        }
        let word = (field(&body, 0).map(|word| word >> 32), field(&body, 8), field(&body, 16), body.get(48..));
        let (Some(what), Some(id), Some(offset), Some(name)) = word else {
            return violated("P2", format!("the entry at {index} about a snapshot cannot be read"));
        };
        let name = String::from_utf8_lossy(name).into_owned();
        let mut names = self.now();
        match what {
            1 => names.entry(name).or_default().1 = Some((id, offset)),
            2 => {
                let holders = self.holders(id);
                if !is_quorum(&self.membership, &holders) {
                    return violated(
                        "P1",
                        format!("snapshot {id:x} of {name} is committed, but only {holders:?} had it"),
                    );
                }
                self.committed.insert(id);
                if let Some(meaning) = names.get_mut(&name)
                    && meaning.1.is_some_and(|(offered, _)| offered == id)
                {
                    *meaning = (meaning.1, None);
                }
            }
            4 => {
                if let Some(meaning) = names.get_mut(&name) {
                    meaning.1.take_if(|(offered, _)| *offered == id);
                }
                names.retain(|_, meaning| *meaning != (None, None));
            }
            _ => drop(names.remove(&name)),
        }
        self.history.push((index, names));
        Ok(())
    }

    /// Compares the names on `node`, whose readable index is `readable`, with the log.
    ///
    /// # Errors
    /// They differ.
    pub fn shows(&self, node: u64, readable: u64, names: &BTreeMap<String, Meaning>) -> Checked {
        let known = self.history.partition_point(|(at, _)| *at <= readable);
        let none = BTreeMap::new();
        let should = known.checked_sub(1).map_or(&none, |at| &self.history[at].1);
        if names == should {
            return Ok(());
        }
        violated("P2", format!("node {node} at entry {readable} has the snapshots {names:?}, they are {should:?}"))
    }

    /// Checks the acknowledgement of snapshot `id`.
    ///
    /// # Errors
    /// It is not committed.
    pub fn answered(&self, id: u64) -> Checked {
        match self.committed.contains(&id) {
            true => Ok(()),
            false => violated("P1", format!("snapshot {id:x} was acknowledged, but never committed")),
        }
    }
}

#[cfg(test)]
mod tests {
    use graven_frame::{Body, Chain, HeaderSpec};

    use super::*;

    fn frame(kind: Kind, index: u64, body: Vec<u8>) -> Frame {
        let spec = HeaderSpec { kind, term: 1, index, base_offset: 0, count: 0, timestamp_ms: 0 };
        let body = Body::from_chunks(vec![body.into()]);
        let crc = body.crc();
        Frame::seal(spec, Chain::START, body, crc)
    }

    fn word(index: u64, what: u32, id: u64, offset: u64) -> Frame {
        let mut body = [1u32.to_le_bytes(), what.to_le_bytes()].concat();
        [id, offset, 0, 0, 0].iter().for_each(|number| body.extend(number.to_le_bytes()));
        body.extend(b"a");
        frame(Kind::Snapshot, index, body)
    }

    fn trim(index: u64, before: u64) -> Frame {
        frame(Kind::Trim, index, [1u64.to_le_bytes(), before.to_le_bytes()].concat())
    }

    fn of_three_voters() -> NamedSnapshots {
        NamedSnapshots { membership: joint([1, 2, 3], []), ..NamedSnapshots::default() }
    }

    fn joint<const OLD: usize>(voters: [u64; 3], outgoing: [u64; OLD]) -> Membership {
        Membership { voters: voters.map(NodeId).into(), outgoing: outgoing.map(NodeId).into(), ..Membership::default() }
    }

    #[test]
    fn a_change_of_voters_needs_a_majority_of_the_new_ones() {
        let mut names = of_three_voters();
        names.held(1, 7);
        names.held(2, 7);
        names.committed(&word(1, 1, 7, 50)).expect("valid offer");
        names.committed(&word(2, 2, 7, 0)).expect("on two nodes");

        names.change_members(joint([1, 2, 4], [1, 2, 3])).expect("both holders stay");
        assert!(names.change_members(joint([2, 3, 4], [1, 2, 3])).is_err());
    }

    #[test]
    fn a_commit_needs_a_majority_and_a_trim_stops_at_the_lowest() {
        let mut names = of_three_voters();
        names.committed(&word(1, 1, 7, 50)).expect("valid offer");
        names.held(1, 7);
        assert!(names.committed(&word(2, 2, 7, 0)).is_err_and(|violation| violation.property == "P1"));
        assert!(names.answered(7).is_err());
        names.held(2, 7);
        names.committed(&word(2, 2, 7, 0)).expect("on two nodes");
        names.answered(7).expect("committed");
        names.committed(&trim(3, 50)).expect("trim up to the snapshot");
        assert!(names.committed(&trim(4, 51)).is_err_and(|violation| violation.property == "P2"));
        names.committed(&word(5, 3, 0, 0)).expect("snapshot is deleted");
        names.committed(&trim(6, 51)).expect("no snapshot is left");
    }

    #[test]
    fn a_node_shows_the_names_of_its_own_place_in_the_log() {
        let mut names = of_three_voters();
        names.committed(&word(4, 1, 7, 50)).expect("valid offer");
        let offered = BTreeMap::from([("a".to_owned(), (None, Some((7, 50))))]);
        names.shows(1, 3, &BTreeMap::new()).expect("offer is not applied yet");
        names.shows(1, 4, &offered).expect("offer is applied");
        assert!(names.shows(1, 4, &BTreeMap::new()).is_err());
        assert!(names.shows(1, 3, &offered).is_err());
    }
}
