//! A follower whose disk another program has filled, while keys make the checkpoints grow.
//!
//! The follower falls behind, and the leader deletes the entries that it needs. It must catch up as
//! soon as a checkpoint fits into its spare segment: at once, or when the keys are deleted.

use super::loads::{Load, accepted};
use super::{LARGE_DISK_BYTES, Urgency};
use crate::check::Checked;
use crate::cluster::Cluster;

/// So many keys take several segments.
const KEYS_MAX: u64 = 40;
/// So many records fill the follower's spare segments, and some more of the leader's.
const RECORDS: u64 = 60;
/// A checkpoint without keys is smaller than this.
const SMALL_CHECKPOINT_BYTES: u64 = 4096;

impl Cluster {
    pub(super) fn outgrow_a_follower(&mut self) -> Checked {
        let sizes = Vec::from_iter(self.nodes.iter().map(|node| node.disk_bytes));
        self.limit_disks(|_| Some(LARGE_DISK_BYTES));
        self.trim_all()?;
        self.run_with_chores(1_000_000)?;

        let nodes = self.nodes.len() as u64;
        let leader = self.await_leader("a leader", |replica| Some(replica.id().0))?;
        let follower = (leader - 1 + self.rng.between(1, nodes)) % nodes + 1;
        let used = self.node(follower).disk.used_bytes();
        self.trace.line(self.now_us, format_args!("another program fills the disk of n{follower}"));
        self.limit_disks(|node| Some(if node == follower { used } else { LARGE_DISK_BYTES }));

        let max_keys = *self.rng.pick(&[KEYS_MAX / 5, KEYS_MAX]);
        for key in 0..self.rng.between(1, max_keys) {
            let value = self.noise();
            accepted(self.change_key(key, Some(value))?)?;
        }
        self.append_many(Load::Trimmed, Urgency::Patient, RECORDS / 2)?;
        if self.rng.chance(300) {
            self.hand_over_to_other_than(follower)?;
        }
        self.append_many(Load::Trimmed, Urgency::Patient, RECORDS / 2)?;

        self.trim_all()?;
        let wait_us = self.rng.between(500_000, 5_000_000);
        self.run_with_chores(wait_us)?;
        let fits = |cluster: &Cluster| cluster.has_space_for_checkpoint(follower);
        self.await_follower(follower, "a follower with a spare segment", fits)?;

        for key in 0..KEYS_MAX {
            let _ = self.change_key(key, None)?;
        }
        if self.rng.chance(500) {
            self.append_many(Load::Trimmed, Urgency::Patient, RECORDS / 4)?;
        }
        self.trim_all()?;
        let has_any_space = |cluster: &Cluster| cluster.has_any_space(follower);
        self.await_follower(follower, "a follower, after the keys are deleted", has_any_space)?;

        self.trace.line(self.now_us, format_args!("the other program frees its space"));
        self.limit_disks(|node| sizes[node as usize - 1]);
        Ok(())
    }

    fn limit_disks(&mut self, size: impl Fn(u64) -> Option<u64>) {
        for node in &mut self.nodes {
            node.disk_bytes = size(node.id);
            node.disk.full(node.disk_bytes);
        }
    }

    /// Causes an election, whose term the full `follower` must store.
    fn hand_over_to_other_than(&mut self, follower: u64) -> Checked {
        let leader = self.await_leader("a leader", |replica| Some(replica.id().0))?;
        if let Some(successor) = (1..=self.nodes.len() as u64).find(|node| ![leader, follower].contains(node)) {
            self.ask_transfer(leader, successor);
        }
        self.run_with_chores(500_000)
    }

    /// Trims all records of the log.
    fn trim_all(&mut self) -> Checked {
        let end = self.committed_records();
        let began = self.now_us;
        loop {
            let (leader, first) =
                self.await_leader("a leader", |replica| Some((replica.id().0, replica.view().first_offset)))?;
            if first >= end {
                return Ok(());
            }
            self.ask_trim(leader, end);
            self.run_with_chores(100_000)?;
            self.check_patience(began, "a trim")?;
        }
    }

    /// Whether each checkpoint that any node has would fit into the spare segment of `follower`.
    fn has_space_for_checkpoint(&self, follower: u64) -> bool {
        let sizes = self.nodes.iter().flat_map(|node| {
            let stored = graven_snapshot::stored(&node.disk).unwrap_or_default();
            stored.into_iter().filter_map(|index| Some(node.disk.bytes_of(&graven_snapshot::name_of(index))?.len()))
        });
        let node = self.node(follower);
        // The reserve goes only if a sealed segment can take its place.
        let has_spare = node
            .process
            .as_ref()
            .is_some_and(|process| process.wal.has_reserve() && process.reader.stats().segments > 1);
        let segment_bytes = node.options().segment_bytes;
        has_spare && sizes.max().is_some_and(|bytes| (bytes as u64) < segment_bytes / 8 * 7)
    }

    /// Whether the other program has left `follower` space for a small checkpoint. Votes can use up
    /// its spare segment, and P14 promises nothing for a disk of less than ten segments.
    fn has_any_space(&self, follower: u64) -> bool {
        let node = self.node(follower);
        let free = node.disk_bytes.unwrap_or(u64::MAX).saturating_sub(node.disk.used_bytes());
        let has_spare = node.process.as_ref().is_none_or(|process| process.wal.has_reserve());
        has_spare || free + graven_snapshot::spare_bytes(&node.disk) >= SMALL_CHECKPOINT_BYTES
    }

    /// Runs until `follower` has all entries that are committed now, for as long as `can` holds.
    fn await_follower(&mut self, follower: u64, what: &str, can: impl Fn(&Cluster) -> bool) -> Checked {
        let committed = self.checkers.log().len() as u64;
        let began = self.now_us;
        while self.replica(follower).is_none_or(|replica| replica.view().readable_index < committed) && can(self) {
            self.run_with_chores(100_000)?;
            self.check_patience(began, what).inspect_err(|_| self.trace_disks())?;
        }
        Ok(())
    }
}
