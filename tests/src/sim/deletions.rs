//! Deleted files: somebody removes any file of a running node, while clients append and trim.
//!
//! The scrubber reads nothing here, like one that is far away in a large log. So only the regular
//! check of the files notices a deletion. In each round:
//!
//! 1. Files are deleted, sometimes while a follower is away. Snapshots and archive files cannot be
//!    copied for a while, and `doctor` may be quiet only if a majority still has each of them.
//! 2. Copies work again. Every node must get its files back, and must be able to start from them.
//!
//! No round deletes the last copy of anything.

use graven_replica::disk::restore::restore;
use graven_replica::features::archive::table::FileId;
use graven_replica::workers::archive::file::is_intact;
use graven_wal::{Disk, Wal};

use crate::check::{Checked, violated};
use crate::cluster::{Cluster, Event};
use crate::node::{Node, Process};

const ROUNDS: u64 = 4;
/// Time for a file check and a follower's report.
const NOTICED_US: u64 = 300_000;
const SEGMENTS: &str = ".seg";
const CHECKPOINTS: &str = "checkpoint-";

impl Cluster {
    /// Continues a healed run with rounds of deletions.
    pub(crate) fn live_with_deletions(&mut self) -> Checked {
        self.is_scrub_paused = true;
        // Only another node's checkpoint can stand in for the one at which a trimmed log begins.
        let loses_checkpoints = self.leader();
        for _ in 0..ROUNDS {
            let away = self.maybe_stop_follower();
            self.append_and_trim()?;
            if away.is_none() && self.rng.chance(100) {
                self.move_active_segment()?;
            }

            self.are_copies_blocked = true;
            self.delete_files(away, loses_checkpoints);
            self.fill_writers(40);
            self.run_with_file_checks(NOTICED_US)?;
            self.check_doctor()?;
            self.are_copies_blocked = false;

            if let Some(node) = away {
                self.schedule(self.now_us, Event::Start { node });
            }
            self.run_with_file_checks(NOTICED_US)?;
            self.healed_at = Some(self.now_us);
            self.settle()?;
            self.run_with_file_checks(2 * NOTICED_US)?;
            self.running().try_for_each(|(node, process)| check_files(node, process))?;
        }
        self.is_scrub_paused = false;
        Ok(())
    }

    fn running(&self) -> impl Iterator<Item = (&Node, &Process)> {
        self.nodes.iter().filter_map(|node| Some((node, node.process.as_ref()?)))
    }

    fn maybe_stop_follower(&mut self) -> Option<u64> {
        let follower = self.leader()? % self.nodes.len() as u64 + 1;
        (self.rng.chance(400) && self.stop(follower, false)).then_some(follower)
    }

    fn append_and_trim(&mut self) -> Checked {
        let before = self.checkers.committed_records();
        self.fill_writers(60);
        self.run_for(NOTICED_US)?;

        let leader = self.leader().unwrap_or(1);
        if self.profile.snapshot_us > 0 {
            self.put_or_drop_snapshot(leader);
        }
        if !self.profile.archive {
            let offset = self.rng.between(before, self.checkers.committed_records() + 1);
            self.ask_trim(leader, offset);
        }
        self.run_for(NOTICED_US)
    }

    /// Moves the active segment of a node away. The node must end, and starts once it is back.
    fn move_active_segment(&mut self) -> Checked {
        let node = self.rng.between(1, self.nodes.len() as u64 + 1);
        let disk = self.node(node).disk.clone();
        let Some(name) = self.active_segment(node) else { return Ok(()) };
        let Some(process) = &mut self.node_mut(node).process else { return Ok(()) };

        disk.rename(&name, "elsewhere").expect("no fault");
        if process.wal.check_in_place().is_ok() {
            return violated("P1", format!("node {node} goes on without its active segment {name}"));
        }
        disk.rename("elsewhere", &name).expect("no fault");

        self.crash(node, false);
        self.healed_at = Some(self.now_us);
        self.settle()
    }

    /// Deletes one to three files of one node. Some other nodes lose the same snapshots and archive
    /// files.
    fn delete_files(&mut self, away: Option<u64>, loses_checkpoints: Option<u64>) {
        let running = Vec::from_iter(self.running().map(|(node, _)| node.id));
        let any = *self.rng.pick(&running);
        let node = if self.rng.chance(500) { self.leader().unwrap_or(any) } else { any };

        for _ in 0..self.rng.between(1, 4) {
            let mut names = self.node(node).disk.names();
            names.extend(self.node(node).snapshots.iter().map(|id| graven_snapshot::body::file_of(*id)));
            let name = self.rng.pick(&names).clone();

            if FileId::of_name(&name).is_some() || graven_snapshot::body::id_of(&name).is_some() {
                self.delete_copies(&name);
                continue;
            }

            let may_go = if name.ends_with(SEGMENTS) {
                self.may_lose_segment(node, &name, away)
            } else {
                !name.starts_with(CHECKPOINTS) || loses_checkpoints == Some(node)
            };
            if may_go {
                self.delete(node, &name);
            }
        }
    }

    /// Deletes the file `name` on some of the running nodes, but not on all.
    fn delete_copies(&mut self, name: &str) {
        let holders = Vec::from_iter(self.running().filter(|(node, _)| has(node, name)).map(|(node, _)| node.id));
        if holders.is_empty() {
            return;
        }

        let spared = *self.rng.pick(&holders);
        // The remaining copy may have rotted before. And the files of an unfinished step must stay,
        // because its checker counts their copies.
        let is_listed =
            |id| self.running().all(|(_, peer)| peer.replica.archive().files.iter().any(|file| file.id == id));
        if FileId::of_name(name).is_some_and(|id| !is_listed(id) || !is_intact(&self.node(spared).disk, id)) {
            return;
        }
        for node in holders {
            if node != spared && self.rng.chance(700) {
                self.delete(node, name);
            }
        }
    }

    /// Whether the segment `name` of `node` is a spare one, or has entries that all peers have too.
    fn may_lose_segment(&self, node: u64, name: &str, away: Option<u64>) -> bool {
        let Some(reader) = self.node(node).process.as_ref().map(|process| &process.reader) else { return false };
        let name_of = |index: u64| reader.segment_of(index).map(|segment| format!("{segment}{SEGMENTS}"));
        let Some(active) = self.active_segment(node) else { return false };
        if name >= active.as_str() {
            return name != active;
        }

        let front = self.running().map(|(_, peer)| peer.replica.core().base().index.0).max().unwrap_or(0);
        away.is_none() && (front == 0 || name_of(front + 1).is_some_and(|first| first.as_str() < name))
    }

    fn active_segment(&self, node: u64) -> Option<String> {
        Some(format!("{}{SEGMENTS}", self.node(node).process.as_ref()?.wal.active_segment()))
    }

    fn delete(&mut self, node: u64, name: &str) {
        self.trace.line(self.now_us, format_args!("n{node} loses the file {name}"));
        self.stats.deletions += 1;
        match graven_snapshot::body::id_of(name) {
            Some(id) => drop(self.node_mut(node).snapshots.remove(&id)),
            None => self.node(node).disk.lose(name),
        }
    }

    fn run_with_file_checks(&mut self, us: u64) -> Checked {
        let until = self.now_us + us;
        while self.now_us < until {
            let pause = self.rng.below(NOTICED_US / 4);
            self.run_for(pause)?;
            (1..=self.nodes.len() as u64).try_for_each(|node| self.call_roll(node))?;
        }
        Ok(())
    }

    /// Lets `node` look for missing files, as the threads of the daemon do regularly.
    fn call_roll(&mut self, node: u64) -> Checked {
        let now_us = self.now_us;
        let Some(process) = &mut self.node_mut(node).process else { return Ok(()) };
        if let Err(error) = process.wal.check_in_place() {
            return violated("P5", format!("node {node} ends: {error}"));
        }

        process.archive.keeper.find_deleted().expect("the directory exists");
        for damage in process.reader.missing_segments().expect("the directory exists") {
            process.scrub.found(damage.segment, now_us);
        }

        let mut lost = process.replica.needed_files();
        lost.retain(|file| !has(self.node(node), &file.name()));
        lost.into_iter().try_for_each(|file| self.input(node, |replica, now| replica.file_lost(now, file)))
    }

    /// Checks that `doctor` has a finding if no majority has a snapshot or an archive file.
    fn check_doctor(&mut self) -> Checked {
        let Some((_, leader)) = self.running().find(|(node, _)| Some(node.id) == self.leader()) else { return Ok(()) };
        let snapshots = leader.replica.names().iter().filter_map(|(_, named)| named.current);
        let snapshots = snapshots.map(|snapshot| graven_snapshot::body::file_of(snapshot.id));
        let files = Vec::from_iter(snapshots.chain(leader.replica.archive().files.iter().map(|file| file.id.name())));

        let has_index = |node: &Node, name: &str| FileId::of_name(name).is_some_and(|id| has(node, &id.index_name()));
        let copies = |name: &str| self.running().filter(|(node, _)| has(node, name) || has_index(node, name)).count();
        let Some(rare) = files.iter().find(|name| 2 * copies(name) <= self.nodes.len()) else { return Ok(()) };

        let shortfalls = leader.replica.shortfalls(leader.clock.now(self.now_us).tick).unwrap_or_default();
        if shortfalls.is_empty() && self.running().all(|(_, process)| process.archive.missing == 0) {
            return violated("P15", format!("doctor is quiet, and only {} nodes have {rare}", copies(rare)));
        }
        self.stats.findings += 1;
        Ok(())
    }
}

fn has(node: &Node, name: &str) -> bool {
    match graven_snapshot::body::id_of(name) {
        Some(id) => node.snapshots.contains(&id),
        None => node.disk.names().iter().any(|found| found == name),
    }
}

/// Checks that `node` could start from its files, with all entries that it has made durable.
fn check_files(node: &Node, process: &Process) -> Checked {
    let fails = |why: String| violated("P5", format!("node {} could not start from its files: {why}", node.id));
    let disk = node.disk.copy();
    let (wal, recovered) = match Wal::open(disk.clone(), node.options()) {
        Ok(opened) => opened,
        Err(error) => return fails(error.to_string()),
    };

    let durable = process.replica.view().durable_index;
    if recovered.last_index < durable || recovered.first_index > process.reader.first_index() {
        return fails(format!(
            "they have the entries {} to {} of {durable}",
            recovered.first_index, recovered.last_index
        ));
    }
    restore(&disk, &recovered, &wal.reader()).map_or_else(|error| fails(error.to_string()), |_| Ok(()))
}
