//! The archive thread of each node, damage of its files, and readers of old records.
//!
//! A round has three events, so that the replica moves on between its task, its work and its
//! report.

use std::ops::Range;
use std::sync::Arc;

use graven_frame::{Frame, Kind};
use graven_replica::LogOffset;
use graven_replica::features::archive::holders::{ArchiveReport, ArchiveTask};
use graven_replica::features::archive::table::{ArchiveCommand, ArchiveFile, FileId, FileList};
use graven_replica::features::archive::timing::{Demand, Timing};
use graven_replica::membership::Members;
use graven_replica::workers::archive::archiver::{Archiver, Peers, Placement};
use graven_replica::workers::archive::file::{is_intact, read_range};
use graven_replica::workers::archive::reader::{RecordReadError, RecordReader};
use graven_replica::workers::archive::remote::has_intact_index;
use graven_replica::workers::archive::size_survey::SizeSurveyor;
use graven_replica::workers::log_reader::{ReadCursor, Step};
use graven_snapshot::body::Pace;
use graven_wal::sim::SimDisk;

use crate::bucket::SimBucket;
use crate::check::{Checked, violated};
use crate::cluster::{Cluster, Event};
use crate::node::Node;
use crate::profile::Profile;
use crate::streams::StreamRequest;
use crate::workload::Request;

/// What the keeper takes for the size of a segment. Small, so that a short run has many steps.
const STEP_BYTES: u64 = 8 << 10;
/// The choices of a process with a bucket: no whole files, the newest one or two, or all.
const LOCAL_BYTES: [u64; 4] = [0, 0, STEP_BYTES / 2, u64::MAX];

/// The archive thread of a process.
#[derive(Debug)]
pub(crate) struct ArchiveThread {
    pub(crate) keeper: Archiver<SimDisk>,
    task: Option<ArchiveTask>,
    report: Option<ArchiveReport>,
    /// The list whose files were all verified in a round after the faults had ended.
    verified: Option<Arc<FileList>>,
    /// Drawn for the first task.
    timing: Option<Timing>,
    local_bytes: u64,
    /// Number of listed files that were in the bucket in the last round.
    uploaded: usize,
    /// Number of listed files that the node lacked in the last round.
    pub(crate) missing: usize,
}

impl ArchiveThread {
    pub(crate) fn new(disk: SimDisk, records: RecordReader, profile: &Profile) -> ArchiveThread {
        let step_bytes = if profile.has_small_disks() { 4 * STEP_BYTES } else { STEP_BYTES };
        let keeper = Archiver::new(disk, records, step_bytes);
        ArchiveThread {
            keeper,
            task: None,
            report: None,
            verified: None,
            timing: None,
            local_bytes: u64::MAX,
            uploaded: 0,
            missing: 0,
        }
    }
}

/// The disks of the members that a node reaches.
struct Reached(Vec<SimDisk>);

impl Pace for Reached {
    fn admit(&mut self, bytes: usize) -> usize {
        bytes.min(2048)
    }
}

impl Peers for Reached {
    fn fetch(&mut self, file: FileId, range: Range<u64>, crc: u32) -> Option<Vec<u8>> {
        let found = self.0.iter().filter_map(|disk| read_range(disk, file, range.clone()));
        // A damaged chunk is returned if there is no other, because the keeper must not trust it.
        found.max_by_key(|bytes| crc32fast::hash(bytes) == crc)
    }
}

impl Cluster {
    /// Lets the new process of `node` keep only the indexes of some files.
    pub(crate) fn use_bucket(&mut self, node: u64, bucket: SimBucket) {
        let local_bytes = *self.rng.pick(&LOCAL_BYTES);
        self.trace.line(self.now_us, format_args!("n{node} keeps {local_bytes} bytes of whole files"));
        let Node { cluster, process: Some(process), .. } = self.node_mut(node) else { return };
        process.archive.local_bytes = local_bytes;
        process.archive.keeper.use_bucket(Arc::new(bucket), Placement { cluster: *cluster, local_bytes });
    }

    pub(crate) fn on_archive(&mut self, node: u64, life: u64) -> Checked {
        if self.node_mut(node).alive(life).is_some() {
            self.after(0, if self.healed_at.is_some() { 60_000 } else { 12_000 }, Event::Archive { node, life });
        }
        let until = self.checkers.committed_records().saturating_sub(self.rng.below(8));
        let (drawn, now_us, is_demanded) = (self.some_timing(), self.now_us, self.rng.chance(60));
        let is_healed = self.healed_at.is_some();
        let is_demanded = is_demanded && !self.profile.has_small_disks();
        let Some(process) = self.node_mut(node).alive(life) else { return Ok(()) };
        if let Some(report) = process.archive.report.take() {
            return self.input_of(node, life, |replica, now| replica.archive_kept(now, report));
        }
        match process.archive.task.take() {
            Some(task) => {
                let needed = self.copies_of_spoiled(node, task.archive.list());
                self.archive_round(node, &task);

                let disk = &self.node(node).disk;
                let is_dropped =
                    |file: &&FileId| disk.bytes_of(&file.name()).is_none() && has_intact_index(disk, **file);
                if let Some(file) = needed.iter().find(is_dropped).filter(|_| self.replica(node).is_some()) {
                    return violated("P1", format!("n{node} drops {} for a spoiled object", file.name()));
                }
            }
            None => {
                let (timing, time_ms) =
                    (process.archive.timing.get_or_insert(drawn), process.clock.now(now_us).wall_ms);
                timing.time_ms = time_ms;
                if is_demanded && !is_healed {
                    let until = LogOffset(process.replica.view().next_offset);
                    timing.demand = Some(Demand { until, since_ms: time_ms });
                }
                let mut task = process.replica.archive_task(Some(LogOffset(until)));
                task.timing = *timing;
                process.archive.task = Some(task);
            }
        }
        Ok(())
    }

    /// Runs the survey that retention by size needs once there are scheduled records.
    pub(crate) fn on_size_survey(&mut self, node: u64, life: u64) -> Checked {
        let Some(process) = self.node_mut(node).alive(life) else { return Ok(()) };
        let survey = process.replica.size_survey();
        let excess = survey.and_then(|survey| SizeSurveyor::default().run(&survey, &process.records));

        self.after(0, 100_000, Event::SizeSurvey { node, life });
        let Some(excess) = excess else { return Ok(()) };
        self.input_of(node, life, |replica, now| replica.size_surveyed(now, excess))
    }

    /// The listed files that are intact on `node`, and spoiled in the bucket.
    fn copies_of_spoiled(&self, node: u64, list: &FileList) -> Vec<FileId> {
        let Some(bucket) = &self.bucket else { return Vec::new() };
        let spoiled = list.files.iter().filter(|file| list.object_of(file).is_some_and(|key| bucket.is_spoiled(&key)));
        spoiled.map(|file| file.id).filter(|id| is_intact(&self.node(node).disk, *id)).collect()
    }

    fn some_timing(&mut self) -> Timing {
        if self.profile.has_small_disks() {
            // Only pressure makes the archive run.
            return Timing { after_ms: Some(1 << 40), ..Timing::default() };
        }

        Timing {
            after_ms: *self.rng.pick(&[None, Some(200), Some(1 << 40)]),
            log_bytes: 48 << 10,
            keys_max: *self.rng.pick(&[2, 1000]),
            ..Timing::default()
        }
    }

    fn archive_round(&mut self, node: u64, task: &ArchiveTask) {
        let members = self.replica(node).and_then(|replica| replica.members());
        let members = members.filter(|_| !self.are_copies_blocked);
        let is_reached = |peer: &&Node| {
            let is_member = members.is_some_and(|members| members.present().any(|member| member.id == peer.id));
            peer.id != node && is_member && peer.process.is_some() && !self.network.is_cut(peer.id, node)
        };
        let mut peers = Reached(self.nodes.iter().filter(is_reached).map(|peer| peer.disk.clone()).collect());
        let (is_healed, scrubs) = (self.healed_at.is_some(), self.rng.chance(50));
        let may_scrub = !self.is_scrub_paused;
        let power_off = (!is_healed && self.rng.chance(if self.profile.has_small_disks() { 2 } else { 40 }))
            .then(|| self.rng.below(10));
        let Node { disk, process: Some(process), .. } = self.node_mut(node) else { return };
        let (thread, list, changes) = (&mut process.archive, task.archive.list(), disk.changes());
        let is_verified = thread.verified.as_ref().is_some_and(|verified| Arc::ptr_eq(verified, list));
        if may_scrub && (scrubs || (is_healed && !is_verified)) {
            (0..).map_while(|at| thread.keeper.scrub(at)).for_each(drop);
        }
        // The power fails only in a round that is likely to change files.
        let uploaded = list.files.iter().filter(|file| list.home_of(file).is_some()).count();
        let has_new_uploads = std::mem::replace(&mut thread.uploaded, uploaded) < uploaded;
        let power_off = power_off.filter(|_| task.archive.offered().is_some() || has_new_uploads);
        if let Some(after) = power_off {
            disk.power_off_after(after);
        }
        let round = thread.keeper.round(task, &mut peers);
        let is_sound = |file: &ArchiveFile| {
            is_intact(disk, file.id) || (disk.bytes_of(&file.id.name()).is_none() && has_intact_index(disk, file.id))
        };
        let is_whole = || round.missing == 0 && list.files.iter().all(is_sound);
        if is_healed && !is_verified && is_whole() {
            thread.verified = Some(Arc::clone(list));
        }
        let (step, changes) = (round.report.step.clone(), disk.changes() - changes);
        thread.report = Some(round.report);
        thread.missing = round.missing;
        let dropped = if thread.local_bytes == 0 { round.placed as u64 } else { 0 };
        self.stats.dropped_files += dropped;
        self.stats.archive_repairs += round.damaged.len() as u64;
        let packed = step.as_ref().filter(|step| step.replaces.is_empty()).and_then(|step| step.packed.as_ref());
        self.stats.compactions += u64::from(packed.is_some_and(|packed| packed.omits_before > LogOffset::ZERO));
        if !round.trims.is_empty() {
            self.ask(node, Request::Stream(StreamRequest::Planned(round.trims)));
        }
        if changes > 0 || step.is_some() {
            let (step, missing) = (step.map(|step| (step.serial, step.replaces)), round.missing);
            self.trace.line(self.now_us, format_args!("n{node} keeps the archive: lacks {missing}, plans {step:?}"));
        }
        if power_off.is_some() {
            self.crash(node, true);
        }
    }

    /// Flips a bit in an archive file of `node`, or in its index file. Each node's damage of a
    /// whole file is in a chunk of its own, so that any two copies repair each other.
    pub(crate) fn rot_archive(&mut self, node: u64) {
        let Some(list) = self.replica(node).map(|it| Arc::clone(it.archive())).filter(|it| !it.files.is_empty()) else {
            return;
        };
        let file = &list.files[self.rng.below(list.files.len() as u64) as usize];
        let chunk = file.parts().nth(node as usize - 1);
        let has_it = |id: u64| self.node(id).disk.bytes_of(&file.id.name()).is_some();
        let is_everywhere = self.members().is_some_and(|members| members.present().all(|member| has_it(member.id)));
        let target = if has_it(node) {
            chunk.filter(|_| is_everywhere || list.home_of(file).is_some()).map(|chunk| (file.id.name(), chunk))
        } else {
            let index = self.node(node).disk.bytes_of(&file.id.index_name());
            index.map(|bytes| (file.id.index_name(), 0..bytes.len() as u64))
        };
        if let Some((name, chunk)) = target {
            let at = self.rng.between(chunk.start, chunk.end);
            self.trace.line(self.now_us, format_args!("n{node} gets damage in {name} at {at}"));
            self.node(node).disk.rot(&name, at, |byte| *byte ^= 4);
        }
    }

    /// Checks that a majority of the voters durably has the files of a step, if the committed entry
    /// at position `at` completes one.
    pub(crate) fn check_completion(&mut self, at: usize) -> Checked {
        let log = self.checkers.log();
        let Some(ArchiveCommand::Complete(serial)) = ArchiveCommand::of(&log[at]) else { return Ok(()) };
        let members = log[..at].iter().rfind(|frame| frame.header().kind == Kind::Membership);
        let Some(members) = members.and_then(|frame| Members::decode(&frame.body().concat()).ok()) else {
            return Ok(());
        };
        let (files, voters) = (self.checkers.archived_files(serial), members.membership().voters);
        let has_all = |id: u64| {
            let disk = self.node(id).disk.crash_keeping(|_| false);
            files.iter().all(|file| disk.bytes_of(&file.name()).is_some_and(|bytes| bytes.starts_with(b"GRVN")))
        };
        let holders = voters.iter().filter(|voter| has_all(voter.0)).count();
        self.stats.archived += 1;
        if 2 * holders <= voters.len() {
            return violated("P1", format!("{files:?} are in force, and {holders} of {voters:?} have them"));
        }
        Ok(())
    }

    /// Whether `node` may fail to find records that others have.
    pub(crate) fn may_lack_records(&self, node: u64, error: &RecordReadError) -> bool {
        let Some(process) = self.node(node).process.as_ref() else { return false };
        let is_catching_up = process.reader.base().next_offset > process.replica.view().first_offset;
        // Compacted streams are read from the archive even if the segments still have them.
        let has_compacted = process.replica.streams().list("", "").any(|stream| stream.may_have_gaps());
        let is_plausible = match error {
            RecordReadError::Missing { .. } => is_catching_up || has_compacted,
            // Even without faults, a node that lags may ask for a file that is swept.
            RecordReadError::Bucket(_) => self.bucket.is_some(),
            _ => false,
        };
        is_plausible && !self.is_reading_back
    }

    /// The members whose archive is not verified since the faults have ended.
    pub(crate) fn lacking_archive(&self) -> Vec<u64> {
        let lacks = |node: &&Node| {
            let is_whole = |process: &crate::node::Process| {
                process.archive.verified.as_ref().is_some_and(|list| Arc::ptr_eq(list, process.replica.archive()))
            };
            self.profile.archive && self.is_member(node.id) && !node.process.as_ref().is_some_and(is_whole)
        };
        self.nodes.iter().filter(lacks).map(|node| node.id).collect()
    }

    fn is_member(&self, node: u64) -> bool {
        self.members().is_none_or(|members| members.by_id(node).is_some())
    }

    /// Reads the whole log and every stream on every member, at the end of a run.
    pub(crate) fn read_all_records(&mut self) -> Checked {
        self.is_reading_back = true;
        for node in (1..=self.nodes.len() as u64).filter(|node| self.profile.archive && self.is_member(*node)) {
            self.read_log(node, 0, u64::MAX)?;
            let streams = self.replica(node).into_iter().flat_map(|replica| replica.streams().list("", ""));
            streams.into_iter().try_for_each(|stream| self.read_stream(node, stream, 0))?;
        }
        self.is_reading_back = false;
        Ok(())
    }

    /// Reads at least `count` offsets of the log on `node`, from the offset `from` on.
    pub(crate) fn read_log(&self, node: u64, from: u64, count: u64) -> Checked {
        let Some(process) = self.node(node).process.as_ref() else { return Ok(()) };
        let view = process.replica.view();
        let mut cursor = ReadCursor::new(LogOffset(from));
        let mut next = from;
        // Only the first frame, and the one after a trim, may begin before the reader's offset.
        let mut may_overlap = true;
        while next < view.next_offset.min(from.saturating_add(count)) {
            let frames = match cursor.step(&view) {
                Step::Trimmed { from: LogOffset(from), to: LogOffset(to) } if from == next && to > from => {
                    self.checkers.are_trimmed(from..to)?;
                    (next, may_overlap) = (to, to == view.first_offset);
                    continue;
                }
                Step::Read if next >= view.first_offset => cursor.read(&process.records, &view, 1024),
                step => return violated("P4", format!("node {node} at offset {next} of {view:?} says {step:?}")),
            };
            match frames {
                Ok(frames) if frames.is_empty() && !cursor.is_at_gap() => {
                    return violated("P4", format!("node {node} gives nothing at offset {next}"));
                }
                Ok(frames) if !may_overlap && frames.first().is_some_and(|it| it.header().base_offset < next) => {
                    return violated("P4", format!("node {node} repeats records before offset {next}"));
                }
                Ok(frames) => {
                    may_overlap &= frames.is_empty();
                    next = frames.iter().try_fold(next, |next, it: &Frame| self.checkers.old_read(next, it))?;
                }
                Err(error) if self.may_lack_records(node, &error) => break,
                Err(error) => return violated("P2", format!("node {node} cannot read offset {next}: {error:?}")),
            }
        }
        Ok(())
    }
}
