//! The snapshot catalogue: named snapshots that external applications store in the cluster.
//!
//! An `Offer` entry announces a snapshot that at least the leader stores; the other nodes then
//! fetch the file. A `Commit` entry states that a majority of the voters stores the file durably.
//! From then on the name refers to this snapshot, and the previous snapshot may be deleted. A
//! `Withdraw` entry ends an offer whose file cannot be fetched, and a `Drop` entry removes a name.
//! All nodes ignore commands that are invalid in the current state.
//!
//! An entry's body, little-endian: version 1 (`u32`), command (`u32`: 1 offer, 2 commit, 3 drop,
//! 4 withdraw), id (`u64`), offset (`u64`), file size (`u64`), digest (`u128`), name. Unused fields
//! are zero: a commit and a withdrawal use only id and name, a drop only the name. Checkpoint
//! format: `snapshot/FORMAT.md`.

pub use crate::effect::values::SnapshotMeta;
use std::collections::{BTreeMap, BTreeSet};

use graven_frame::{Frame, Kind};

use crate::codec::Fields;
use crate::codec::TableError::{self, Invalid, Malformed};
pub use crate::features::names::{NAME_BYTES_MAX, is_name};
use crate::offsets::LogOffset;
use crate::tables::table::{Replicated, Table};

const ENTRY_VERSION: u32 = 1;
const HEAD_BYTES: usize = 48;
/// The values that are encoded for an absent snapshot, and for unused fields.
const NO_SNAPSHOT: SnapshotMeta = SnapshotMeta { id: 0, offset: 0, bytes: 0, digest: 0, timestamp_ms: 0 };
/// Maximum number of snapshot names. The limit is low because each name may need two large files on
/// every node: the current snapshot and its replacement.
pub const NAMES_MAX: usize = 64;

/// What a snapshot name refers to: the current snapshot, and possibly a replacement in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct NamedSnapshot {
    /// The committed snapshot, which readers get.
    pub current: Option<SnapshotMeta>,
    /// A snapshot that is being replicated and will replace `current`.
    pub offered: Option<SnapshotMeta>,
}

impl NamedSnapshot {
    fn snapshots(&self) -> impl Iterator<Item = SnapshotMeta> + use<> {
        self.current.into_iter().chain(self.offered)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SnapshotCommand {
    Offer(String, SnapshotMeta),
    Commit(String, u64),
    Drop(String),
    Withdraw(String, u64),
}

impl SnapshotCommand {
    /// Encodes the command as the body of a log entry. The snapshot's timestamp is left out,
    /// because the decoder takes the timestamp from the entry's header.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let (tag, name, meta) = match self {
            SnapshotCommand::Offer(name, meta) => (1_u32, name, *meta),
            SnapshotCommand::Commit(name, id) => (2, name, SnapshotMeta { id: *id, ..NO_SNAPSHOT }),
            SnapshotCommand::Drop(name) => (3, name, NO_SNAPSHOT),
            SnapshotCommand::Withdraw(name, id) => (4, name, SnapshotMeta { id: *id, ..NO_SNAPSHOT }),
        };
        let SnapshotMeta { id, offset, bytes, digest, .. } = meta;

        let mut body = Vec::with_capacity(HEAD_BYTES + name.len());
        body.extend(ENTRY_VERSION.to_le_bytes());
        body.extend(tag.to_le_bytes());
        for number in [id, offset, bytes] {
            body.extend(number.to_le_bytes());
        }
        body.extend(digest.to_le_bytes());
        body.extend(name.as_bytes());
        body
    }

    fn decode(body: &[u8], timestamp_ms: u64) -> Option<SnapshotCommand> {
        let mut from = Fields::new(body);
        if from.u32()? != ENTRY_VERSION {
            return None;
        }
        let tag = from.u32()?;
        let id = from.u64()?;
        let offset = from.u64()?;
        let bytes = from.u64()?;
        let digest = from.u128()?;
        let name = String::from_utf8(from.rest().to_vec()).ok().filter(|name| is_name(name))?;

        match tag {
            1 if id > 0 => Some(SnapshotCommand::Offer(name, SnapshotMeta { id, offset, bytes, digest, timestamp_ms })),
            2 if id > 0 => Some(SnapshotCommand::Commit(name, id)),
            3 => Some(SnapshotCommand::Drop(name)),
            4 if id > 0 => Some(SnapshotCommand::Withdraw(name, id)),
            _ => None,
        }
    }
}

/// The replicated table that maps names to the snapshots that applications have uploaded.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SnapshotCatalogue(BTreeMap<String, NamedSnapshot>);

impl SnapshotCatalogue {
    /// All snapshot names in ascending order, each with the snapshots that it refers to.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &NamedSnapshot)> {
        self.0.iter().map(|(name, named)| (name.as_str(), named))
    }

    /// The current snapshot of `name` and its pending replacement; `None` if the name is unknown.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&NamedSnapshot> {
        self.0.get(name)
    }

    /// Whether the catalogue has fewer than [`NAMES_MAX`] snapshot names, so that another name can
    /// be added.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.0.len() < NAMES_MAX
    }

    /// Name and offset of the snapshot with the lowest offset. Records from that offset on must not
    /// be trimmed.
    #[must_use]
    pub fn lowest(&self) -> Option<(&str, LogOffset)> {
        let offsets = self.iter().filter_map(|(name, named)| {
            let offset = named.snapshots().map(|snapshot| snapshot.log_offset()).min()?;
            Some((name, offset))
        });
        offsets.min_by_key(|(_, offset)| *offset)
    }

    /// Ids of all snapshots, both current ones and replacements that are still being replicated.
    #[must_use]
    pub fn ids(&self) -> BTreeSet<u64> {
        self.0.values().flat_map(NamedSnapshot::snapshots).map(|snapshot| snapshot.id).collect()
    }
}

impl Table for SnapshotCatalogue {
    type Command = SnapshotCommand;
    const KIND: Kind = Kind::Snapshot;
    const SECTION: Option<u32> = Some(2);

    fn command(frame: &Frame) -> Option<SnapshotCommand> {
        let body = frame.body().concat();
        SnapshotCommand::decode(&body, frame.header().timestamp_ms).filter(|command| command.encode() == *body)
    }

    fn apply(&mut self, command: &SnapshotCommand) {
        match command {
            SnapshotCommand::Offer(name, snapshot) => {
                let has_room = self.has_room();
                let current = self.0.get(name).and_then(|named| named.current);
                let old = current.map_or(0, |current| current.offset);
                if snapshot.offset >= old && (has_room || self.0.contains_key(name)) {
                    self.0.entry(name.clone()).or_default().offered = Some(*snapshot);
                }
            }
            SnapshotCommand::Commit(name, id) => {
                if let Some(named) = self.0.get_mut(name)
                    && let Some(offered) = named.offered.take_if(|offered| offered.id == *id)
                {
                    named.current = Some(offered);
                }
            }
            SnapshotCommand::Drop(name) => {
                self.0.remove(name);
            }
            SnapshotCommand::Withdraw(name, id) => {
                if let Some(named) = self.0.get_mut(name)
                    && named.offered.take_if(|offered| offered.id == *id).is_some()
                    && named.current.is_none()
                {
                    self.0.remove(name);
                }
            }
        }
    }

    fn encode(&self) -> Option<Vec<u8>> {
        if self.0.is_empty() {
            return None;
        }

        let mut out = (self.0.len() as u32).to_le_bytes().to_vec();
        for (name, named) in &self.0 {
            out.extend((name.len() as u32).to_le_bytes());
            out.extend(name.as_bytes());
            for snapshot in [named.current, named.offered] {
                let SnapshotMeta { id, offset, bytes, digest, timestamp_ms } = snapshot.unwrap_or(NO_SNAPSHOT);
                for number in [id, offset, bytes] {
                    out.extend(number.to_le_bytes());
                }
                out.extend(digest.to_le_bytes());
                out.extend(timestamp_ms.to_le_bytes());
            }
        }
        Some(out)
    }

    fn decode(from: &mut Fields<'_>) -> Result<SnapshotCatalogue, TableError> {
        let mut names = BTreeMap::new();
        let count = from.u32().ok_or(Malformed)?;
        for _ in 0..count {
            let len = from.u32().ok_or(Malformed)? as usize;
            let name = from.bytes(len).ok_or(Malformed)?;
            let name = String::from_utf8(name.to_vec()).ok().filter(|name| is_name(name)).ok_or(Malformed)?;
            let mut snapshots = [None; 2];
            for snapshot in &mut snapshots {
                let meta = SnapshotMeta {
                    id: from.u64().ok_or(Malformed)?,
                    offset: from.u64().ok_or(Malformed)?,
                    bytes: from.u64().ok_or(Malformed)?,
                    digest: from.u128().ok_or(Malformed)?,
                    timestamp_ms: from.u64().ok_or(Malformed)?,
                };
                *snapshot = (meta.id > 0).then_some(meta);
            }

            let [current, offered] = snapshots;
            if names.last_key_value().is_some_and(|(last, _)| *last >= name) {
                return Err(Invalid("the snapshots are out of order"));
            }
            if names.len() == NAMES_MAX {
                return Err(Invalid("there are too many snapshots"));
            }
            names.insert(name, NamedSnapshot { current, offered });
        }
        Ok(SnapshotCatalogue(names))
    }
}

impl Replicated<SnapshotCatalogue> {
    /// Ids of all snapshots in the committed catalogue, plus those announced by uncommitted
    /// entries. Uncommitted deletions are ignored, because their log entries may still be
    /// truncated.
    pub(crate) fn all_ids(&self) -> BTreeSet<u64> {
        let offered = self.pending().filter_map(|command| match command {
            SnapshotCommand::Offer(_, snapshot) => Some(snapshot.id),
            _ => None,
        });
        self.visible().ids().into_iter().chain(offered).collect()
    }

    /// Whether the `Commit` command for snapshot `id` is in the log but not yet visible to readers.
    pub(crate) fn is_committing(&self, id: u64) -> bool {
        self.pending().any(|command| matches!(command, SnapshotCommand::Commit(_, committed) if *committed == id))
    }
}

#[cfg(test)]
mod tests {
    use graven_frame::{Body, Chain, HeaderSpec};
    use graven_raft::Index;

    use super::*;
    use crate::tables::table::LogTable;

    fn snapshot(id: u64, offset: u64) -> SnapshotMeta {
        SnapshotMeta { id, offset, bytes: id * 100, digest: u128::from(id) << 70, timestamp_ms: 9 }
    }

    fn frame(index: u64, body: Vec<u8>) -> Frame {
        let spec = HeaderSpec { kind: Kind::Snapshot, term: 1, index, base_offset: 0, count: 0, timestamp_ms: 9 };
        let body = Body::from_chunks(vec![body.into()]);
        let crc = body.crc();
        Frame::seal(spec, Chain::START, body, crc)
    }

    fn names(words: &[SnapshotCommand]) -> Replicated<SnapshotCatalogue> {
        let mut names = Replicated::default();
        for (index, word) in (1..).zip(words) {
            names.note(&frame(index, word.encode())).expect("well formed");
        }
        names
    }

    fn offer(name: &str, id: u64, offset: u64) -> SnapshotCommand {
        SnapshotCommand::Offer(name.into(), snapshot(id, offset))
    }

    #[test]
    fn words_are_read_back_and_others_refused() {
        for word in [
            offer("a", 7, 70),
            SnapshotCommand::Commit("b.c".into(), 7),
            SnapshotCommand::Drop("x-1".into()),
            SnapshotCommand::Withdraw("d".into(), 7),
        ] {
            let body = word.encode();
            assert_eq!(SnapshotCatalogue::command(&frame(3, body.clone())), Some(word));
            for end in 0..HEAD_BYTES + 1 {
                assert!(SnapshotCatalogue::command(&frame(3, body[..end].to_vec())).is_none(), "cut at {end}");
            }
            for at in [0, 4, 7] {
                let mut other = body.clone();
                other[at] ^= 0x40;
                assert!(SnapshotCatalogue::command(&frame(3, other)).is_none(), "byte {at}");
            }
        }
        for name in ["", "-a", ".a", "a/b", "ä", &"x".repeat(65)] {
            assert!(
                SnapshotCatalogue::command(&frame(3, SnapshotCommand::Drop(name.into()).encode())).is_none(),
                "{name:?}"
            );
        }
    }

    #[test]
    fn a_name_means_the_committed_snapshot_until_a_newer_one_is() {
        let mut names =
            names(&[offer("a", 1, 10), SnapshotCommand::Commit("a".into(), 1), offer("a", 2, 30), offer("b", 3, 20)]);
        names.pass(Index(1));
        assert_eq!(names.visible().get("a"), Some(&NamedSnapshot { current: None, offered: Some(snapshot(1, 10)) }));
        names.pass(Index(3));
        let a = NamedSnapshot { current: Some(snapshot(1, 10)), offered: Some(snapshot(2, 30)) };
        assert_eq!(names.visible().get("a"), Some(&a));
        assert_eq!((names.visible().lowest(), names.latest().get("b").is_some()), (Some(("a", LogOffset(10))), true));
        names.truncate(Index(4), &mut crate::background::Background::default());
        assert!(names.latest().get("b").is_none());
        names.note(&frame(4, SnapshotCommand::Commit("a".into(), 2).encode())).expect("well formed");
        assert!(names.is_committing(2));
        names.pass(Index(4));
        assert_eq!(names.visible().lowest(), Some(("a", LogOffset(30))));
        assert_eq!(names.visible().ids(), BTreeSet::from([2]));
    }

    #[test]
    fn a_snapshot_whose_name_a_later_entry_takes_is_still_in_the_catalogue() {
        let all = names(&[offer("a", 1, 4), offer("a", 2, 5), SnapshotCommand::Drop("a".to_owned())]);
        assert_eq!((all.latest().ids(), all.all_ids()), (BTreeSet::new(), BTreeSet::from([1, 2])));
    }

    #[test]
    fn a_withdrawal_ends_only_its_own_offer() {
        let withdraw = |name: &str, id| SnapshotCommand::Withdraw(name.into(), id);
        let mut words = vec![offer("a", 1, 10), SnapshotCommand::Commit("a".into(), 1), offer("a", 2, 30)];
        words.extend([offer("b", 3, 5), offer("c", 4, 20)]);
        words.extend([withdraw("a", 1), withdraw("a", 2), withdraw("b", 3), withdraw("c", 5)]);

        let names = names(&words);
        assert_eq!(names.latest().ids(), BTreeSet::from([1, 4]));
        assert_eq!(names.latest().get("b"), None);
    }

    #[test]
    fn what_makes_no_sense_is_ignored() {
        let mut words = vec![offer("a", 1, 10), SnapshotCommand::Commit("a".into(), 1)];
        words.extend([
            offer("a", 2, 9),
            SnapshotCommand::Commit("a".into(), 2),
            SnapshotCommand::Commit("z".into(), 5),
            SnapshotCommand::Drop("z".into()),
        ]);
        words.extend((0..2 * NAMES_MAX as u64).map(|at| offer(&format!("n{at}"), 100 + at, 50)));
        let mut names = names(&words);
        names.pass(Index::MAX);
        assert_eq!(names.visible().get("a"), Some(&NamedSnapshot { current: Some(snapshot(1, 10)), offered: None }));
        assert_eq!(names.visible().iter().count(), NAMES_MAX);
    }

    #[test]
    fn a_checkpoint_has_what_readers_see() {
        let mut names =
            names(&[offer("a", 1, 10), SnapshotCommand::Commit("a".into(), 1), offer("a", 2, 30), offer("b", 3, 20)]);
        assert_eq!(names.visible().encode(), None);
        names.pass(Index(3));
        let bytes = names.visible().encode().expect("a name");
        let back = SnapshotCatalogue::decode(&mut Fields::new(&bytes)).expect("whole");
        assert_eq!(&back, names.visible());
        for end in 0..bytes.len() {
            assert!(SnapshotCatalogue::decode(&mut Fields::new(&bytes[..end])).is_err(), "cut at {end}");
        }
    }
}
