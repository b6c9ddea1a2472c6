//! Finds damage in the data directory of a stopped node, for `graven wal verify` and `graven
//! doctor`. Covers every file that a node reads at startup.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use graven_frame::Kind;
use graven_node::init::cold_copy::{OVER_NEWER_FILES, UNFINISHED_COPY, mixed_copies_advice};
use graven_node::internals::{NEWEST_SEGMENT_FILE, denial_in, find_leftovers, find_lost_segment, foreign_checkpoints};
use graven_replica::LogOffset;
use graven_replica::disk::proven_release::{LogExtent, proven_release};
use graven_replica::disk::restore::origin;
use graven_replica::features::archive::table::FileId;
use graven_replica::features::replay::ReplayedState;
use graven_replica::workers::archive::file::is_intact;
use graven_replica::workers::archive::remote::has_intact_index;
use graven_snapshot::body::{self, BodyError, BodyFlaw, Info};
use graven_snapshot::{Checkpoint, CheckpointError, Flaw as CheckpointFlaw};
use graven_wal::inspect::{self, EntryInfo, Inspection};
use graven_wal::leftovers::Leftovers;
use graven_wal::repair::{Hole, Marker, MarkerError, find_holes};
use graven_wal::{Disk, OpenError, RealDisk, SegmentId};

/// What [`check`] found in a data directory.
#[derive(Debug)]
pub(crate) struct Checked {
    /// The structure of the log. `None` if damage prevented reading the log to its end.
    pub(crate) log: Option<Inspection>,
    /// Released segments that a copy has kept. They were not checked.
    pub(crate) leftovers: Leftovers,
    /// Number of undamaged snapshots.
    pub(crate) snapshots: usize,
    /// All damage that was found: first in the log, then in the other files.
    pub(crate) flaws: Vec<Flaw>,
}

/// Why the directory could not be checked.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CheckError {
    /// The log is missing or in use, or the disk failed.
    #[error(transparent)]
    Log(#[from] OpenError),
    /// A checkpoint, or the file `released` that records the log's deleted prefix, could not be
    /// read.
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    #[error(transparent)]
    Snapshot(#[from] BodyError),
    /// The kernel has denied access to a file that would otherwise look damaged or missing.
    #[error("cannot open {file}")]
    Denied {
        file: String,
        #[source]
        cause: io::Error,
    },
}

impl CheckError {
    /// Whether the check failed because a newer version of graven wrote a file.
    pub(crate) fn is_newer(&self) -> bool {
        match self {
            CheckError::Log(cause) => matches!(cause, OpenError::NewerVersion { .. }),
            CheckError::Checkpoint(cause) => {
                matches!(cause, CheckpointError::Flawed { flaw: CheckpointFlaw::Newer { .. }, .. })
            }
            CheckError::Snapshot(_) | CheckError::Denied { .. } => false,
        }
    }
}

/// A damaged part of the directory.
#[derive(Debug)]
pub(crate) enum Flaw {
    /// A damaged byte range in the log's segments.
    Hole(Hole),
    /// Damage in the log that could not be narrowed down to a byte range.
    Log(OpenError),
    /// A damaged checkpoint. `spare` is true if the node can start from another checkpoint, or
    /// needs no checkpoint.
    Checkpoint { file: String, cause: CheckpointError, spare: bool },
    /// A checkpoint is intact, but does not belong to this log.
    Misplaced { file: String, why: Misplaced },
    /// The log begins at entry `first`, and the checkpoint that covers the earlier entries is
    /// missing.
    Headless { first: u64 },
    /// Damage in the file `released`, which records the log's deleted prefix in two copies.
    /// `blocks` is the number of damaged copies.
    Released { blocks: usize },
    /// The log ends before the entry that the file `newest-segment` names. The text says so.
    LostSegment(String),
    /// Damage in the file `recovering`, which records that the log has lost its tail.
    Marker,
    /// A damaged snapshot, of an application or of the embedded state machine.
    Snapshot { file: String, chunk: Option<Chunk>, flaw: BodyFlaw },
    /// A damaged file of the archive.
    Archive { file: String },
    /// An archive file is missing, and the node has no other copy of that file's records.
    MissingArchive { file: String },
    /// The file of the committed snapshot `name` is missing.
    MissingSnapshot { file: String, name: String },
}

/// Why an undamaged checkpoint does not belong to the log.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Misplaced {
    /// The checkpoint was written by another cluster.
    Foreign,
    /// The log ends before the last entry of the checkpoint.
    Beyond { index: u64, last: u64 },
    /// The checkpoint was made from another history of this cluster's log.
    Contradicted,
}

/// A byte range in a snapshot's file.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Chunk {
    pub(crate) number: u64,
    /// Offset of the chunk's first byte in the file.
    pub(crate) from: u64,
    pub(crate) to: u64,
}

impl std::fmt::Display for Flaw {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Flaw::Hole(hole) => write!(f, "{hole}"),
            Flaw::Log(cause) => write!(f, "{cause}"),
            Flaw::Checkpoint { cause, .. } => write!(f, "{cause}"),
            Flaw::Misplaced { file, why: Misplaced::Foreign } => {
                write!(f, "{file} is of another cluster: it was copied here")
            }
            Flaw::Misplaced { file, why: Misplaced::Beyond { index, last } } => write!(
                f,
                "the log ends at entry {last}, and {file} covers entry {index}: its end was lost, and perhaps a vote"
            ),
            Flaw::Misplaced { file, why: Misplaced::Contradicted } => {
                write!(f, "{file} was made from a different log than the segments")
            }
            Flaw::Headless { first } => {
                write!(f, "the log begins at entry {first}, and the checkpoint of the entries before it is missing")
            }
            Flaw::Released { blocks: 1 } => f.write_str("one of the two records in the file `released` is damaged"),
            Flaw::Released { .. } => f.write_str("both records in the file `released` are damaged"),
            Flaw::LostSegment(what) => f.write_str(what),
            Flaw::Marker => write!(f, "{}", MarkerError::Damaged),
            Flaw::Snapshot { file, chunk: Some(chunk), flaw } => {
                write!(f, "{file} bytes {}..{}: {flaw}", chunk.from, chunk.to)
            }
            Flaw::Snapshot { file, chunk: None, flaw } => write!(f, "{file}: {flaw}"),
            Flaw::Archive { file } => write!(f, "{file} does not match its checksum"),
            Flaw::MissingArchive { file } => write!(f, "{file} is missing"),
            Flaw::MissingSnapshot { file, name } => write!(f, "{file} of the snapshot {name} is missing"),
        }
    }
}

impl Flaw {
    /// The name of the damaged file in the data directory. `None` for damage in the log's segment
    /// files.
    pub(crate) fn file(&self) -> Option<&str> {
        match self {
            Flaw::Hole(_) | Flaw::Log(_) | Flaw::Headless { .. } => None,
            Flaw::Checkpoint { file, .. }
            | Flaw::Misplaced { file, .. }
            | Flaw::Snapshot { file, .. }
            | Flaw::MissingSnapshot { file, .. }
            | Flaw::Archive { file }
            | Flaw::MissingArchive { file } => Some(file),
            Flaw::Released { .. } => Some("released"),
            Flaw::LostSegment(_) => Some(NEWEST_SEGMENT_FILE),
            Flaw::Marker => Some(MARKER_FILE),
        }
    }

    /// The sentence that tells the user how to repair this damage.
    pub(crate) fn next(&self, dir: &Path) -> String {
        match self {
            Flaw::Released { blocks: 1 } => "`graven start` writes that record again".to_owned(),
            Flaw::Checkpoint { spare: true, .. } => {
                "`graven start` sets the damaged checkpoint aside and starts without it".to_owned()
            }
            Flaw::Checkpoint { .. } | Flaw::Headless { .. } => {
                format!("{UNFINISHED_COPY}; otherwise `graven start` fetches what is missing from the other nodes, or says why it cannot; a single node is created again from a backup with `graven restore`")
            }
            Flaw::Misplaced { why: Misplaced::Foreign, file } => format!("move {file} away"),
            Flaw::Misplaced { why: Misplaced::Contradicted, .. } | Flaw::Log(OpenError::Mixed { .. }) => {
                mixed_copies_advice()
            }
            Flaw::Misplaced { .. } | Flaw::LostSegment(_) => {
                let replace = "if the other nodes have a leader, replace this node with `graven member replace`";
                format!("{UNFINISHED_COPY}; otherwise restore the missing files; {OVER_NEWER_FILES}; {replace}")
            }
            Flaw::Marker => "`graven start` prints the commands that put a new node in its place".to_owned(),
            Flaw::Snapshot { file, .. } if body::id_of(file).is_some() => {
                "`graven start` sets a damaged snapshot aside and fetches it from another node; if no other node has it, store it again with `graven snapshot put`".to_owned()
            }
            Flaw::Snapshot { .. } => {
                "when the program that embeds this node starts, it sets the damaged state aside and uses the one before it or that of another node".to_owned()
            }
            Flaw::MissingSnapshot { .. } => {
                "the running node fetches a missing snapshot from another node; if no other node has it, store it again with `graven snapshot put`".to_owned()
            }
            Flaw::Archive { .. } | Flaw::MissingArchive { .. } => {
                "the running node fetches what it lacks from the other nodes; a single node gets the file of that name from a backup".to_owned()
            }
            _ => next_step(dir),
        }
    }
}

/// The sentence that tells the user how to repair a damaged log in `dir`.
pub(crate) fn next_step(dir: &Path) -> String {
    if is_journal(&RealDisk::open(dir)) {
        return format!("restore the journal from a copy, or see what `graven wal repair {}` can keep", dir.display());
    }
    format!(
        "{UNFINISHED_COPY}; otherwise `graven start` fetches what is missing from the other nodes, or says why it cannot; a single node cuts its log before the damage with `graven wal repair --accept-data-loss {}`",
        dir.display()
    )
}

/// Whether the directory holds a program's journal, which has none of a node's other files.
pub(super) fn is_journal(disk: &impl Disk) -> bool {
    inspect::identity(disk).is_ok_and(|identity| identity.is_journal())
}

/// Reads the whole directory `dir` without changing it. `open` opens it, once for each pass
/// over the log.
///
/// # Errors
/// [`CheckError`]. If damage was found before the error, the damage is returned instead.
pub(crate) fn check<D: Disk>(dir: &Path, open: impl Fn() -> D) -> Result<Checked, CheckError> {
    let leftovers = match find_leftovers(&RealDisk::open(dir)) {
        Err(mixed @ OpenError::Mixed { .. }) => {
            let flaws = vec![Flaw::Log(mixed)];
            return Ok(Checked { log: None, leftovers: Leftovers::default(), snapshots: 0, flaws });
        }
        found => found?,
    };
    let open = || leftovers.hide(open());

    let disk = open();
    let origin = origin(&disk);
    let (log, cause) = match inspect::verify(&disk) {
        Ok(found) => {
            let cause = found.damage.first().cloned().map(OpenError::Damaged);
            (Some(found), cause)
        }
        Err(cause) if cause.is_damage() => (None, Some(cause)),
        Err(cause) => return Err(cause.into()),
    };
    if is_journal(&disk) {
        return Ok(Checked { log, leftovers, snapshots: 0, flaws: Vec::from_iter(cause.map(Flaw::Log)) });
    }

    let begins = log.as_ref().map(|log| log.base.index);
    let due = origin.map(|origin| origin.index);
    let due = due.map(|due| log.as_ref().and_then(|log| trimmed_up_to(&disk, log, due)).unwrap_or(due));
    let cause = cause.or_else(|| lost_beginning(log.as_ref()?, due?));

    let mut checked = Checked { log, leftovers, snapshots: 0, flaws: Vec::new() };
    let files_checked = checked.check_files(&disk, begins.into_iter().chain(due).min().unwrap_or(0), cause.is_none());
    drop(disk);

    let whole_log = checked.log.as_ref().filter(|_| cause.is_none());
    let lost = whole_log.and_then(|log| find_lost_segment(&RealDisk::open(dir), &log.identity, log.tail.index));
    checked.flaws.extend(lost.map(Flaw::LostSegment));

    if let Some(cause) = cause {
        // `inspect::verify` stopped at the first damage. A second pass finds all damaged ranges.
        let holes = match find_holes(&open(), origin) {
            Ok(holes) => holes,
            // Even the start of the log is unreadable, so no byte ranges can be reported.
            Err(cause) if cause.is_damage() => Vec::new(),
            Err(cause) => return Err(cause.into()),
        };
        let unplaced = holes.is_empty().then_some(Flaw::Log(cause));
        checked.flaws.splice(..0, holes.into_iter().map(Flaw::Hole).chain(unplaced));
    }

    match files_checked {
        Err(cause) if checked.flaws.is_empty() => Err(cause),
        _ => Ok(checked),
    }
}

/// The entry up to which the log is provably trimmed, if it begins after the entry `due` that the
/// file `released` names. A start then writes that file again.
fn trimmed_up_to<D: Disk>(disk: &D, log: &Inspection, due: u64) -> Option<u64> {
    if log.base.index <= due || !log.damage.is_empty() {
        return None;
    }

    let extent = LogExtent {
        cluster: log.identity.cluster,
        base: log.base,
        known_commit: log.known_commit,
        last_index: log.tail.index,
    };
    let entries = entries_after(disk, log, log.base.index)?;
    let frame = |index: u64| {
        let position = entries.binary_search_by_key(&index, |entry| entry.header.index).ok()?;
        inspect::frame(disk, &entries[position]).ok()
    };
    proven_release(disk, extent, &graven_snapshot::released(disk).ok()?, frame).map(|base| base.index)
}

/// Returns an error if the log's first segments are missing. `due` is the index of the entry after
/// which the log must begin at the latest.
fn lost_beginning(log: &Inspection, due: u64) -> Option<OpenError> {
    let segment = SegmentId(log.segments.first().map_or(1, |first| first.id.0.saturating_sub(1)));
    (due < log.base.index).then_some(OpenError::MissingSegment { segment, first_index: due + 1 })
}

/// The checkpoints that do not belong to `log`. `newest` is the one that a start would use.
fn misplaced<D: Disk>(disk: &D, log: &Inspection, newest: &Checkpoint) -> Result<Vec<Flaw>, OpenError> {
    let flaw = |index, why| Flaw::Misplaced { file: graven_snapshot::name_of(index), why };
    let index = newest.base.index;
    let last = log.tail.index;
    if newest.cluster != log.identity.cluster {
        return Ok(vec![flaw(index, Misplaced::Foreign)]);
    }

    let foreign = foreign_checkpoints(disk, log)?;
    let beyond = (index > last && !foreign.contains(&index)).then(|| flaw(index, Misplaced::Beyond { index, last }));
    Ok(foreign.into_iter().map(|index| flaw(index, Misplaced::Contradicted)).chain(beyond).collect())
}

impl Checked {
    /// Checks the checkpoints, snapshots and other files beside the log. `first` is the index just
    /// before the log's first entry. The files are compared with the log only if `is_whole` says
    /// that the log is undamaged.
    fn check_files<D: Disk>(&mut self, disk: &D, first: u64, is_whole: bool) -> Result<(), CheckError> {
        self.check_checkpoints(disk, first, is_whole)?;

        let blocks = graven_snapshot::released(disk)?.damaged;
        if blocks > 0 {
            self.flaws.push(Flaw::Released { blocks });
        }
        check_access(disk, MARKER_FILE)?;
        if matches!(Marker::read(disk), Err(MarkerError::Damaged)) {
            self.flaws.push(Flaw::Marker);
        }

        self.check_archive(disk, is_whole)?;
        if is_whole && let Some(log) = &self.log {
            self.flaws.extend(missing_snapshots(disk, log).into_iter().flatten());
        }
        self.check_snapshots(disk)
    }

    fn check_checkpoints<D: Disk>(&mut self, disk: &D, first: u64, is_whole: bool) -> Result<(), CheckError> {
        let mut newest = None;
        let mut damaged = Vec::new();
        let mut failed = None;
        for index in graven_snapshot::stored(disk)?.into_iter().filter(|index| *index >= first) {
            match graven_snapshot::load(disk, index) {
                Err(CheckpointError::Flawed { name, flaw }) if !matches!(flaw, CheckpointFlaw::Newer { .. }) => {
                    damaged.push((graven_snapshot::name_of(index), CheckpointError::Flawed { name, flaw }));
                }
                Ok(found) => newest = Some(found),
                Err(cause) => {
                    failed = Some(cause);
                    break;
                }
            }
        }

        let spare = newest.is_some() || first == 0;
        if is_whole && !spare && failed.is_none() && damaged.is_empty() && !graven_snapshot::is_staged(disk, first)? {
            self.flaws.push(Flaw::Headless { first: first + 1 });
        }
        self.flaws.extend(damaged.into_iter().map(|(file, cause)| Flaw::Checkpoint { file, cause, spare }));
        if let Some(cause) = failed {
            return Err(cause.into());
        }

        if is_whole && let Some((log, newest)) = self.log.as_ref().zip(newest) {
            self.flaws.extend(misplaced(disk, log, &newest)?);
        }
        Ok(())
    }

    fn check_archive<D: Disk>(&mut self, disk: &D, is_whole: bool) -> Result<(), CheckError> {
        let names = disk.list().unwrap_or_default();
        for name in names.iter().filter(|name| FileId::of_name(name).or(FileId::of_index_name(name)).is_some()) {
            check_access(disk, name)?;
        }

        let mut stored: BTreeSet<FileId> = names.iter().filter_map(|name| FileId::of_name(name)).collect();
        let damaged = stored.iter().filter(|id| !is_intact(disk, **id));
        self.flaws.extend(damaged.map(|id| Flaw::Archive { file: id.name() }));

        for id in names.iter().filter_map(|name| FileId::of_index_name(name)) {
            stored.insert(id);
            if !has_intact_index(disk, id) {
                self.flaws.push(Flaw::Archive { file: id.index_name() });
            }
        }

        if let Some(log) = self.log.as_ref().filter(|log| is_whole && log.base.next_offset > 0) {
            let missing = missing_archive(disk, log, &stored).into_iter().flatten();
            self.flaws.extend(missing.map(|id| Flaw::MissingArchive { file: id.name() }));
        }
        Ok(())
    }

    /// Verifies every byte of the snapshots, except for incomplete and quarantined snapshot files.
    fn check_snapshots<D: Disk>(&mut self, disk: &D) -> Result<(), CheckError> {
        let cluster = self.log.as_ref().map(|log| log.identity.cluster);
        for stored in body::stored(disk)? {
            let verified = match stored.info {
                // The file was copied here from another cluster. The node ignores it.
                Ok(info) if cluster.is_some_and(|own| info.header.cluster != own) => continue,
                Ok(info) => body::verify(disk, &stored.file).map_err(|cause| (cause, Some(info))),
                Err(cause) => Err((cause, None)),
            };
            match verified {
                Ok(_) => self.snapshots += 1,
                // Not damage: a newer version of graven wrote the file, and this version ignores
                // the file at startup.
                Err((BodyError::Flawed { flaw: BodyFlaw::Newer { .. }, .. }, _)) => {}
                Err((BodyError::Flawed { file, flaw }, info)) => {
                    let chunk = info.and_then(|info| chunk_of(&info, &flaw));
                    self.flaws.push(Flaw::Snapshot { file, chunk, flaw });
                }
                Err((cause, _)) => return Err(cause.into()),
            }
        }
        Ok(())
    }
}

/// The file that records that the log has lost its end.
const MARKER_FILE: &str = "recovering";

fn check_access<D: Disk>(disk: &D, file: &str) -> Result<(), CheckError> {
    match disk.open(file, None) {
        Err(cause) if denial_in(&cause).is_some() => Err(CheckError::Denied { file: file.to_owned(), cause }),
        _ => Ok(()),
    }
}

/// The archive files that the log refers to but that are not in `stored`; `None` if the log cannot
/// be replayed.
///
/// After the list of archive files changes, a node keeps using the old files until it has fetched
/// the new ones. So nothing counts as missing if the node has all files of an earlier list, and
/// they cover every record before the log's start.
fn missing_archive<D: Disk>(disk: &D, log: &Inspection, stored: &BTreeSet<FileId>) -> Option<Vec<FileId>> {
    let mut usable = graven_snapshot::stored(disk).ok()?.into_iter().filter(|index| *index >= log.base.index);
    let oldest = usable.find_map(|index| graven_snapshot::load(disk, index).ok())?;
    let mut state = ReplayedState::new(Some(&oldest)).ok()?;

    let missing = |state: &ReplayedState| -> Vec<FileId> {
        state.archive().files.iter().map(|file| file.id).filter(|id| !stored.contains(id)).collect()
    };
    let suffices = |state: &ReplayedState| {
        LogOffset(log.base.next_offset) <= LogOffset(state.first_offset()).max(state.archive().front())
            && missing(state).is_empty()
    };
    if suffices(&state) {
        return Some(Vec::new());
    }

    for entry in &entries_after(disk, log, oldest.base.index)? {
        state.push(&inspect::frame(disk, entry).ok()?).ok()?;
        if entry.header.kind == Kind::RESERVE_COMMAND && suffices(&state) {
            break;
        }
    }
    Some(missing(&state))
}

/// The named snapshots at the end of the log that have no file; `None` if the log cannot be
/// replayed. A node that was stopped while it fetched one of them is only lagging.
fn missing_snapshots<D: Disk>(disk: &D, log: &Inspection) -> Option<Vec<Flaw>> {
    let checkpoints = graven_snapshot::stored(disk).ok()?;
    let newest = checkpoints.into_iter().rev().find_map(|index| graven_snapshot::load(disk, index).ok());
    let mut state = ReplayedState::new(newest.as_ref()).ok()?;
    for entry in &entries_after(disk, log, state.at().index)? {
        state.push(&inspect::frame(disk, entry).ok()?).ok()?;
    }
    if state.at().chain != log.tail.chain {
        return None;
    }

    let files = disk.list().ok()?;
    let partials = body::partials(disk).ok()?;
    let mut missing = Vec::new();
    for (name, snapshot) in state.snapshots() {
        let file = body::file_of(snapshot.id);
        if files.contains(&file) {
            continue;
        }
        if partials.iter().any(|partial| partial.header.file_name() == file) {
            return Some(Vec::new());
        }
        missing.push(Flaw::MissingSnapshot { file, name });
    }
    Some(missing)
}

/// The entries of `log` after entry `index`, without superseded ones.
fn entries_after<D: Disk>(disk: &D, log: &Inspection, index: u64) -> Option<Vec<EntryInfo>> {
    let mut entries: Vec<EntryInfo> = Vec::new();
    // Ignore read errors, because leftover data in recycled segment files causes them. Replaying
    // the entries still detects a missing entry.
    for entry in inspect::entries(disk).ok()?.flatten() {
        // A later entry with the same or a lower index replaces the entries from that index on.
        entries.truncate(entries.partition_point(|earlier| earlier.header.index < entry.header.index));
        if (index + 1..=log.tail.index).contains(&entry.header.index) {
            entries.push(entry);
        }
    }
    Some(entries)
}

fn chunk_of(info: &Info, flaw: &BodyFlaw) -> Option<Chunk> {
    let BodyFlaw::Chunk { number } = *flaw else { return None };
    let bytes = info.chunk_range(number);
    Some(Chunk { number, from: bytes.start, to: bytes.end })
}
