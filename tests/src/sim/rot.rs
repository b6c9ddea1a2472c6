//! Bit rot: bytes in the log of a node change on its disk.
//!
//! A running node detects damage itself (`scrub.rs`). At startup the damage is repaired here, like
//! in the daemon: the log lists its gaps, which are filled with frames of other nodes that match
//! the chain on both sides. A log that lost its end is truncated, with a durable marker, and the
//! node does not vote before it has all entries again.
//!
//! One node at a time is damaged, and the next one only after that node votes again: entries that
//! are damaged on all nodes are lost.
//!
//! graven does not promise to survive rot in the last bytes before a sync point, which looks like
//! an unfinished write, or rot that may have changed a vote, after which the node must be replaced.
//! In these two cases the simulation restores the disk.

use graven_frame::Frame;
use graven_raft::Index;
use graven_replica::LostEnd;
use graven_replica::disk::restore;
use graven_wal::repair::{self, LogRepair, Marker, RepairError};
use graven_wal::sim::SimDisk;
use graven_wal::{Recovered, Wal};

use crate::check::Checked;
use crate::cluster::{Cluster, Event};
use crate::node::StartError;

/// Size of a request for frames.
const FETCH_BYTES: usize = 16 << 10;
/// The extension of segment files.
const SEGMENTS: &str = ".seg";
/// Delay before a node requests missing frames again.
const AGAIN_US: u64 = 20_000;

/// The node whose log was damaged.
pub(crate) struct Damaged {
    node: u64,
    since_us: u64,
    before: Before,
    /// Whether the repair truncated the log.
    cut: bool,
}

/// The state before the damage.
enum Before {
    /// The node has not started since. Its disk, the state recovered from that disk, and the
    /// changed bytes.
    Stopped(Box<(SimDisk, Recovered)>, Vec<Rotted>),
    /// The node has written more since. The changed bytes.
    Running(Vec<Rotted>),
}

impl Damaged {
    pub(crate) fn node(&self) -> u64 {
        self.node
    }

    pub(crate) fn is(&self, node: u64) -> bool {
        self.node == node
    }

    /// Whether this is `node`, and its log was truncated.
    pub(crate) fn is_cut(&self, node: u64) -> bool {
        self.node == node && self.cut
    }

    /// Whether the recovered log is complete: no missing entry, no superseded entry in place of the
    /// valid one, and the latest term and vote.
    fn is_whole(&self, found: &Recovered) -> bool {
        let end = |of: &Recovered| (of.last_index, of.last_chain, of.hard_state);
        match &self.before {
            Before::Stopped(before, _) => end(found) == end(&before.1),
            // Sealed segments were damaged. [`crate::check::durability`] checks whether all synced
            // entries are there.
            Before::Running(_) => true,
        }
    }
}

/// File, position and old value of a byte that changed.
type Rotted = (String, u64, u8);

/// Result of a repair.
enum Mended {
    /// The log is complete, or was truncated and has a marker that says so.
    Whole,
    /// No reachable node has the missing frames.
    Later,
    /// The damage is beyond what graven promises to survive.
    Beyond,
}

impl Cluster {
    /// Damages the log of `node`, if no other node is damaged: of a stopped node at any place, of a
    /// running one in a sealed segment.
    pub(crate) fn rot_somewhere(&mut self, node: u64) {
        if self.damaged.is_some() {
            return;
        }
        let runs = self.node(node).process.is_some();
        let before = if runs && self.profile.scrubs && self.rng.chance(700) {
            self.rot_running(node)
        } else {
            self.rot_stopped(node)
        };
        let Some(before) = before else { return };
        self.stats.rots += 1;
        self.damaged = Some(Damaged { node, since_us: self.now_us, before, cut: false });
    }

    fn rot_stopped(&mut self, node: u64) -> Option<Before> {
        let power = self.rng.chance(self.profile.power);
        if self.node(node).process.is_some() {
            self.crash(node, power);
        }
        let before = self.node(node).disk.copy();
        let (_, found) = Wal::open(before.copy(), self.node(node).options()).ok()?;
        let files: Vec<String> = before.names().into_iter().filter(|name| name.ends_with(SEGMENTS)).collect();
        if files.is_empty() {
            return None;
        }
        let mut rotted = Vec::new();
        for _ in 0..self.rng.between(1, 4) {
            let name = self.rng.pick(&files).clone();
            rotted.extend(self.rot_file(node, &name));
        }
        Some(Before::Stopped(Box::new((before, found)), rotted))
    }

    fn rot_running(&mut self, node: u64) -> Option<Before> {
        let process = self.node(node).process.as_ref()?;
        let (first, durable) = (process.reader.first_index(), process.replica.view().durable_index);
        let active = process.reader.segment_of(durable)?;
        let index = self.rng.between(first, durable + 1);
        let segment = self.node(node).process.as_ref()?.reader.segment_of(index).filter(|it| *it != active)?;
        let name = format!("{segment}{SEGMENTS}");
        let mut rotted = Vec::new();
        for _ in 0..self.rng.between(1, 3) {
            rotted.extend(self.rot_file(node, &name));
        }
        Some(Before::Running(rotted))
    }

    /// Flips a bit of a file, or clears a sector. Returns the old bytes.
    fn rot_file(&mut self, node: u64, name: &str) -> Vec<Rotted> {
        let disk = self.node(node).disk.clone();
        let bytes = disk.bytes_of(name).unwrap_or_default();
        let at = self.rng.below((bytes.len() as u64).max(1));
        self.trace.line(self.now_us, format_args!("n{node} rots in {name} at {at}"));
        if self.rng.chance(300) {
            // The medium returns zeroes for a whole sector.
            let sector = at / 512 * 512;
            let there = (sector..sector + 512).zip(bytes.iter().skip(sector as usize));
            let before = there.map(|(at, byte)| (name.to_owned(), at, *byte)).collect::<Vec<_>>();
            before.iter().for_each(|(_, at, _)| disk.rot(name, *at, |byte| *byte = 0));
            return before;
        }
        let bit = self.rng.below(8);
        disk.rot(name, at, |byte| *byte ^= 1 << bit);
        bytes.get(at as usize).map(|byte| (name.to_owned(), at, *byte)).into_iter().collect()
    }

    /// Repairs `node` if it is the damaged one and did not start, or started with an incomplete
    /// log. Returns whether it repaired the node.
    pub(crate) fn maybe_mend(
        &mut self,
        node: u64,
        started: Result<&Recovered, &StartError>,
    ) -> Result<bool, crate::check::Violation> {
        let Some(damaged) = self.damaged.as_mut().filter(|damaged| damaged.node == node) else { return Ok(false) };
        match started {
            Ok(found) if damaged.cut || damaged.is_whole(found) => {
                // The node writes more from now on, so its old disk is useless.
                if let Before::Stopped(_, rotted) = &mut damaged.before {
                    damaged.before = Before::Running(std::mem::take(rotted));
                }
                return Ok(false);
            }
            // No sync point followed the changed bytes, so they look like an unfinished write.
            Ok(_) => self.give_disk_back(node),
            Err(error) if error.is_fault() => return Ok(false),
            Err(_) => match self.mend(node)? {
                Mended::Whole | Mended::Later => {}
                Mended::Beyond => self.give_disk_back(node),
            },
        }
        self.node_mut(node).process = None;
        self.schedule(self.now_us + AGAIN_US, Event::Start { node });
        Ok(true)
    }

    /// Runs the repairs that the last process of `node` left for the next start. Returns whether
    /// the start must wait.
    pub(crate) fn mend_what_was_left(&mut self, node: u64) -> Result<bool, crate::check::Violation> {
        let disk = self.node(node).disk.clone();
        if !repair::is_requested(&disk) {
            return Ok(false);
        }
        match self.mend(node)? {
            // Without the repair the node starts with the damage, and detects it again.
            Mended::Whole | Mended::Later => {}
            Mended::Beyond => self.give_disk_back(node),
        }
        let failed = repair::withdraw_request(&self.node(node).disk).is_err();
        if failed {
            self.schedule(self.now_us + AGAIN_US, Event::Start { node });
        }
        Ok(failed)
    }

    fn give_disk_back(&mut self, node: u64) {
        if let Some(damaged) = self.damaged.take() {
            self.trace.line(self.now_us, format_args!("n{node} is given its disk back"));
            match damaged.before {
                Before::Stopped(before, _) => self.node_mut(node).disk = before.0,
                Before::Running(rotted) => {
                    // In reverse order: a later change recorded the bytes that an earlier one had
                    // left.
                    let disk = &self.node(node).disk;
                    rotted.iter().rev().for_each(|(name, at, was)| disk.rot(name, *at, |byte| *byte = *was));
                }
            }
        }
    }

    /// Repairs the log of `node` with frames of the reachable nodes.
    fn mend(&mut self, node: u64) -> Result<Mended, crate::check::Violation> {
        let disk = self.node(node).disk.clone();
        let origin = restore::origin(&disk);
        let Ok(mut mender) = LogRepair::open_behind(disk.clone(), self.node(node).options(), origin) else {
            return Ok(Mended::Beyond);
        };
        mender.note_committed(restore::committed_by_checkpoints(&disk).0);
        if mender.holes().is_empty() && !repair::is_requested(&disk) {
            // The log looks complete, but a checkpoint covers more entries, so there was rot before
            // a sync point.
            return Ok(Mended::Beyond);
        }
        for hole in mender.holes() {
            self.trace.line(self.now_us, format_args!("n{node} has a hole: {hole}"));
        }
        while let Some(wanted) = mender.wanted() {
            let mut moved = false;
            let (mut answered, others) = (0, self.nodes.len() - 1);
            for peer in self.peers_of(node) {
                let range = (wanted.first, wanted.last);
                let Some(frames) = self.give_frames(peer, node, range) else { continue };
                answered += 1;
                match mender.fill(wanted.hole, &frames) {
                    Ok(filled) if filled.done || filled.next > wanted.first => moved = true,
                    Ok(_) | Err(RepairError::Refused { .. }) => continue,
                    Err(_) => return Ok(Mended::Beyond),
                }
                break;
            }
            if !moved && answered == others {
                // All other nodes answered and none has these frames: they were never committed.
                if mender.give_up(wanted.hole).is_err() {
                    return Ok(Mended::Beyond);
                }
            } else if !moved {
                return Ok(Mended::Later);
            }
        }
        if let Some(kept) = mender.kept_before_tail() {
            if graven_snapshot::move_above(&disk, kept, restore::CUT_CHECKPOINTS).is_err() {
                return Ok(Mended::Beyond);
            }
            let Ok(marker) = mender.cut_tail() else { return Ok(Mended::Beyond) };
            self.trace.line(self.now_us, format_args!("n{node} lost the end of its log, behind {}", marker.last_kept));
            self.stats.cut_ends += 1;
            if let Some(damaged) = &mut self.damaged {
                damaged.cut = true;
            }
        }
        let Ok(mended) = mender.finish() else { return Ok(Mended::Beyond) };
        self.trace.line(self.now_us, format_args!("n{node} is mended with {} entries", mended.entries));
        self.stats.mended += mended.entries;
        Ok(if mended.hard_state_certain && mended.left.is_empty() { Mended::Whole } else { Mended::Beyond })
    }

    pub(crate) fn peers_of(&mut self, node: u64) -> Vec<u64> {
        let count = self.nodes.len() as u64;
        let first = self.rng.below(count);
        (0..count).map(|step| (first + step) % count + 1).filter(|peer| *peer != node).collect()
    }

    /// The durable and verified frames of a range that `peer` sends to `node`. `None` if `peer`
    /// cannot be reached.
    pub(crate) fn give_frames(&self, peer: u64, node: u64, (first, last): (u64, u64)) -> Option<Vec<Frame>> {
        let process = self.node(peer).process.as_ref().filter(|_| !self.network.is_cut(peer, node))?;
        let last = last.min(process.replica.view().durable_index);
        let frames = process.reader.frames(first, last.max(first), FETCH_BYTES).unwrap_or_default();
        Some(
            frames.into_iter().take_while(|frame| frame.header().index <= last && frame.verify(None).is_ok()).collect(),
        )
    }

    /// Ends the damaged state of a node once it votes again and, with a scrubber, a full pass since
    /// the damage found no error.
    pub(crate) fn maybe_repaired(&mut self, node: u64) -> Checked {
        let Some(since_us) =
            self.damaged.as_ref().filter(|damaged| damaged.node == node).map(|damaged| damaged.since_us)
        else {
            return Ok(());
        };
        let is_repaired = self.node(node).process.as_ref().is_some_and(|process| {
            let is_whole = !self.profile.scrubs || process.scrub.is_clean_since(since_us);
            is_whole && !process.replica.view().recovering
        });
        if is_repaired {
            self.trace.line(self.now_us, format_args!("n{node} is well"));
            self.damaged = None;
            self.checkers.durability.repaired(node);
        }
        Ok(())
    }
}

/// The last entry that a truncated log must reach again. An error if a vote may be lost too.
pub(crate) fn recovering(disk: &SimDisk) -> Result<Option<LostEnd>, StartError> {
    match Marker::read(disk) {
        Ok(marker) if marker.as_ref().is_none_or(|marker| marker.hard_state_certain) => {
            Ok(marker.map(|marker| LostEnd { index: Index(marker.highest_index), term: marker.highest_term }))
        }
        other => Err(StartError::Read(format!("a vote may be lost: {other:?}"))),
    }
}
