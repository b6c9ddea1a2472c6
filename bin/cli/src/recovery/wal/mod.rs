//! `graven wal`: inspects, verifies and repairs the log in a data directory.
//!
//! Only `repair --accept-data-loss` modifies files. The other commands scan the log through
//! [`ReadOnlyDisk`], which refuses every write and shows a progress bar. `inspect --entries` also
//! reads the list of entries directly from the disk, without a progress bar.

use std::error::Error;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use graven_node::init::cold_copy::mixed_copies_advice;
use graven_node::internals::{check_may_cut, find_leftovers, foreign_checkpoints, forget_newest_segment};
use graven_replica::disk::restore::{CUT_CHECKPOINTS, committed_by_checkpoints};
use graven_wal::inspect::{self, EntryInfo, Inspection, SegmentInfo, SegmentState};
use graven_wal::leftovers::Leftovers;
use graven_wal::repair::Hole;
use graven_wal::salvage::{Consent, SalvagePlan, salvage};
use graven_wal::{Damage, Disk, OpenError, RealDisk};
use serde_json::{Value, json};

use self::damage::{CheckError, Flaw, Misplaced, check, next_step};
use self::read_only::ReadOnlyDisk;
use crate::Global;
use crate::context::in_use;
use crate::error::{CliResult, ErrorCode, Failure};
use crate::nodes::permissions::Denied;
use crate::nodes::start::MIXED_UP;
use crate::out::{self, Out, human_size, note};

pub(crate) mod damage;
mod read_only;

/// Inspect, verify and repair the log in a data directory
#[derive(Debug, Args)]
pub(crate) struct Wal {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show the segments of a log, also while its node runs
    #[command(
        after_help = "Example: graven wal inspect graven-dev/n1/data\n\nWith --json a line for the log, then a line for each entry. While the node runs, its newest entry may be reported as incomplete."
    )]
    Inspect {
        #[command(flatten)]
        data: DataDir,
        /// List all entries too, in the order they were written, including those that were replaced
        #[arg(long)]
        entries: bool,
    },
    /// Verify every byte of a stopped node's data directory
    #[command(after_help = "Example: graven wal verify graven-dev/n1/data\n\nWrites nothing. Damage: exit 6.")]
    Verify {
        #[command(flatten)]
        data: DataDir,
    },
    /// Truncate a stopped node's log before its first damaged entry
    #[command(
        after_help = "Example: graven wal repair graven-dev/n1/data\n\nWithout --accept-data-loss the command changes nothing and lists the steps (exit 6 if there is damage). With it, the cut part is moved into a directory beside the log; no byte is deleted. A node with peers does not need a repair: `graven start` fetches missing entries from them."
    )]
    Repair {
        #[command(flatten)]
        data: DataDir,
        /// Only list the steps (the default)
        #[arg(long, conflicts_with = "accept_data_loss")]
        dry_run: bool,
        /// Carry out the repair, even though this node loses acknowledged entries
        #[arg(long)]
        accept_data_loss: bool,
    },
}

#[derive(Debug, Args)]
struct DataDir {
    /// The data directory
    #[arg(value_name = "DATADIR")]
    dir: PathBuf,
}

impl Wal {
    pub(crate) fn run(&self, global: &Global) -> CliResult {
        match &self.action {
            Action::Inspect { data: DataDir { dir }, entries } => inspect(dir, *entries, global),
            Action::Verify { data: DataDir { dir } } => verify(dir, global),
            Action::Repair { data: DataDir { dir }, dry_run: _, accept_data_loss } => {
                repair(dir, *accept_data_loss, global)
            }
        }
    }
}

fn inspect(dir: &Path, entries: bool, global: &Global) -> CliResult {
    let leftovers = find_leftovers(&RealDisk::open(dir)).map_err(|error| failure(&error, dir))?;
    note_leftovers(leftovers, global);

    let found = scan(&leftovers.hide(ReadOnlyDisk::open(dir, global))).map_err(|error| failure(&error, dir))?;
    show(&found, global)?;
    if entries {
        out::despite_closed(list(dir, leftovers, global))?;
    }
    match found.damage.first() {
        Some(damage) => Err(damaged(damage, found.damage.len(), dir)),
        None => Ok(()),
    }
}

fn verify(dir: &Path, global: &Global) -> CliResult {
    let checked = check(dir, || ReadOnlyDisk::open(dir, global));
    let checked = checked.map_err(|error| denied(&error, dir).unwrap_or_else(|| unread(&error, dir)))?;
    note_leftovers(checked.leftovers, global);
    if let Some(found) = &checked.log {
        show(found, global)?;
    }

    if !checked.flaws.is_empty() {
        if !global.json {
            for flaw in &checked.flaws {
                let what = if flaw.file().is_some() { "damaged" } else { "hole" };
                out::print(&format!("{what}: {flaw}\n"))?;
            }
        }
        return Err(with_flaws(&checked.flaws, dir));
    }

    if let Some(found) = checked.log.filter(|_| !global.json) {
        let entries = found.tail.index - found.base.index;
        let snapshots = match checked.snapshots {
            0 => String::new(),
            1 => " and 1 snapshot".to_owned(),
            count => format!(" and {count} snapshots"),
        };
        out::print(&format!("verified: {entries} entries{snapshots} are undamaged\n"))?;
    }
    Ok(())
}

fn note_leftovers(leftovers: Leftovers, global: &Global) {
    if let Some(first) = leftovers.first_kept() {
        let what = format!("the segments before {first} were released, and a copy of the directory has kept them");
        let start = if leftovers.is_rest_damaged() { "a start after the log's repair" } else { "the next start" };
        note(global, format_args!("{what}; they are ignored here, and {start} moves them aside"));
    }
}

/// The error for a call that the kernel has denied; `None` if `error` has another cause.
fn denied(error: &(dyn Error + 'static), dir: &Path) -> Option<Failure> {
    Some(Denied::of_data(dir, error)?.failure(error))
}

fn unread(error: &CheckError, dir: &Path) -> Failure {
    match error {
        CheckError::Log(error) => failure(error, dir),
        _ if error.is_newer() => Failure::usage(format!("{}: {error}", dir.display())),
        _ => Failure::internal(format!("{}: {error}", dir.display())),
    }
}

/// The error for a damaged data directory. Its message names a few of the flaws, and its JSON
/// details list all damaged ranges and files.
fn with_flaws(flaws: &[Flaw], dir: &Path) -> Failure {
    let mut holes: Vec<&Hole> = Vec::new();
    for flaw in flaws {
        if let Flaw::Hole(hole) = flaw {
            holes.push(hole);
        }
    }

    // If any damaged range destroyed log entries, the error message omits ranges that lost none.
    let destroyed_entries = holes.iter().any(|hole| hole.needs_frames());
    let is_named = |hole: &Hole| hole.needs_frames() || !destroyed_entries;
    let named = flaws.iter().filter(|flaw| match flaw {
        Flaw::Hole(hole) => is_named(hole),
        _ => true,
    });
    let (files, log): (Vec<&Flaw>, Vec<&Flaw>) = named.partition(|flaw| flaw.file().is_some());

    let shown: Vec<&Flaw> = log.iter().take(NAMED_MAX).chain(files.iter().take(NAMED_MAX)).copied().collect();
    let more = log.len() + files.len() - shown.len();
    let more = if more > 0 { format!("; and {more} more places") } else { String::new() };

    let mut next: Vec<String> = Vec::new();
    for step in log.iter().chain(&files).map(|flaw| flaw.next(dir)) {
        if !next.contains(&step) {
            next.push(step);
        }
    }
    let shown: Vec<String> = shown.iter().map(ToString::to_string).collect();
    let message = format!("{} is damaged: {}{more}; next: {}", dir.display(), shown.join("; "), next.join("; "));

    let mut failure = Failure::new(ErrorCode::Damaged, message);
    if let Some(hole) = holes.iter().find(|hole| is_named(hole)) {
        let all: Vec<Value> = holes.iter().copied().map(hole_json).collect();
        failure = failure.with("damage", hole_json(hole)).with("holes", all);
    }
    if let Some(Flaw::Checkpoint { file, .. }) = files.iter().find(|flaw| matches!(flaw, Flaw::Checkpoint { .. })) {
        failure = failure.with("checkpoint", file.as_str());
    }
    if files.is_empty() {
        failure
    } else {
        failure.with("files", files.iter().map(|flaw| file_json(flaw)).collect::<Vec<_>>())
    }
}

/// The error message lists at most this many damaged log ranges, and at most this many other
/// damaged files. The command's regular output lists all of them.
const NAMED_MAX: usize = 3;

fn file_json(flaw: &Flaw) -> Value {
    let chunk = if let Flaw::Snapshot { chunk, .. } = flaw { *chunk } else { None };
    json!({
        "file": flaw.file(),
        "chunk": chunk.map(|chunk| chunk.number),
        "from": chunk.map(|chunk| chunk.from),
        "to": chunk.map(|chunk| chunk.to),
        "what": flaw.to_string(),
    })
}

fn hole_json(hole: &Hole) -> Value {
    let lost = hole.needs_frames();
    json!({
        "segment": hole.segment.to_string(),
        "from": hole.from,
        "to": hole.to,
        "first_index": lost.then_some(hole.first),
        "last_index": hole.last.filter(|_| lost),
        "places": hole.places.iter().map(|place| json!({
            "segment": place.segment.to_string(),
            "from": place.from,
            "to": place.to,
        })).collect::<Vec<_>>(),
        "what": hole.what,
    })
}

/// Fails if an undamaged log has checkpoints of another history beside it. Only the operator knows
/// which of the two counts.
fn check_one_history(dir: &Path) -> CliResult {
    let disk = RealDisk::open(dir);
    let Some(log) = inspect::scan(&disk).ok().filter(|log| log.damage.is_empty()) else { return Ok(()) };
    let foreign = foreign_checkpoints(&disk, &log).map_err(|error| failure(&error, dir))?;

    let flaw = |index| Flaw::Misplaced { file: graven_snapshot::name_of(index), why: Misplaced::Contradicted };
    let flaws: Vec<Flaw> = foreign.into_iter().map(flaw).collect();
    if flaws.is_empty() { Ok(()) } else { Err(with_flaws(&flaws, dir)) }
}

fn repair(dir: &Path, accept_data_loss: bool, global: &Global) -> CliResult {
    check_one_history(dir)?;
    let plan = find_leftovers(&RealDisk::open(dir)).and_then(|leftovers| {
        note_leftovers(leftovers, global);
        check_may_cut(&leftovers.hide(RealDisk::open(dir)))?;
        if accept_data_loss {
            salvage(&leftovers.hide(RealDisk::open(dir)), Consent::AcceptDataLoss)
        } else {
            salvage(&leftovers.hide(ReadOnlyDisk::open(dir, global)), Consent::DryRun)
        }
    });
    let mut plan = plan.map_err(|error| denied(&error, dir).unwrap_or_else(|| failure(&error, dir)))?;

    // An intact log may still have lost its end, which only a checkpoint shows.
    let covered = committed_by_checkpoints(&RealDisk::open(dir)).0;
    if let Some((_, last)) = plan.keeps
        && plan.reason.is_none()
        && covered > last
    {
        plan.reason = Some(format!("the log ends at entry {last}, but a checkpoint covers entry {covered}"));
        plan.loses = Some((last + 1, covered));
        plan.quarantine = Some(CUT_CHECKPOINTS.to_owned());
        plan.done = accept_data_loss;
    }

    if accept_data_loss && let Some((_, last)) = plan.keeps {
        // Move aside the checkpoints that cover truncated entries, because the node would trust
        // those checkpoints at its next start. If this process crashes before the move, running the
        // repair again moves them.
        let aside = plan.quarantine.clone().unwrap_or_else(|| CUT_CHECKPOINTS.to_owned());
        graven_snapshot::move_above(&RealDisk::open(dir), last, &aside).map_err(|error| {
            denied(&error, dir).unwrap_or_else(|| Failure::internal(format!("{}: {error}", dir.display())))
        })?;
    }

    if accept_data_loss {
        forget_newest_segment(dir).map_err(|error| {
            denied(&error, dir).unwrap_or_else(|| Failure::io(format_args!("change {}", dir.display()), &error))
        })?;
    }

    out::print_result(global, &plan_json(&plan), || plan_text(&plan, dir))?;
    match &plan.reason {
        Some(reason) if !plan.done => {
            let next = "`graven wal repair --accept-data-loss` carries out the listed steps and deletes no byte";
            let message = format!("{}: {reason}; {next}", dir.display());
            Err(Failure::new(ErrorCode::Damaged, message).with("plan", plan_json(&plan)))
        }
        _ => Ok(()),
    }
}

fn plan_json(plan: &SalvagePlan) -> Value {
    let range =
        |range: Option<(u64, u64)>| range.map(|(first, last)| json!({"first_index": first, "last_index": last}));
    json!({
        "reason": plan.reason,
        "keeps": range(plan.keeps),
        "loses": range(plan.loses),
        "term": plan.hard_state.term,
        "vote": plan.hard_state.vote,
        "cut": plan.cut.map(|(segment, from)| json!({"segment": segment.to_string(), "from": from})),
        "moved": plan.moved.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "quarantine": plan.quarantine,
        "done": plan.done,
    })
}

/// The file that only the directory of a journal has.
const JOURNAL_FILE: &str = "journal";

fn plan_text(plan: &SalvagePlan, dir: &Path) -> String {
    let range = |range: Option<(u64, u64)>| {
        range.map_or_else(|| "no entries".to_owned(), |(first, last)| format!("entries {first}..{last}"))
    };
    let Some(reason) = &plan.reason else {
        return format!("nothing to repair: {} are undamaged\n", range(plan.keeps));
    };

    let mut text = format!("{}:\n", if plan.done { "repaired" } else { "a repair has these steps" });
    // A journal's reason counts items, and its user knows no entries.
    let is_journal = dir.join(JOURNAL_FILE).exists() || damage::is_journal(&RealDisk::open(dir));
    if is_journal {
        text.extend(reason.split("; ").map(|part| format!("  {part}\n")));
    } else {
        // The plan counts only the entries that are still in the files.
        let loses = if plan.loses.is_some() { range(plan.loses) } else { "any later entries".to_owned() };
        text.push_str(&format!("  keep {}\n  lose {loses}\n", range(plan.keeps)));
    }
    if let Some((segment, from)) = plan.cut {
        text.push_str(&format!("  cut segment {segment} at byte {from}\n"));
    }
    for segment in &plan.moved {
        text.push_str(&format!("  move segment {segment} away\n"));
    }
    if let Some(quarantine) = &plan.quarantine {
        text.push_str(&format!("  keep what is cut and moved in {quarantine}\n"));
    }
    if !is_journal {
        text.push_str(&format!("  keep term {}, {}\n", plan.hard_state.term, vote(plan.hard_state.vote)));
    }
    text
}

fn vote(vote: Option<u64>) -> String {
    vote.map_or_else(|| "no vote".to_owned(), |node| format!("vote for node {node}"))
}

/// Scans a log that a running node may be changing. The node may add an entry or delete a segment
/// during a scan, so damage is reported only if a repeated scan finds it too.
fn scan(disk: &impl Disk) -> Result<Inspection, OpenError> {
    let mut before: Vec<Damage> = Vec::new();
    let mut gone = None;
    let mut scans = 1;
    let mut trims = 0;
    loop {
        match inspect::scan(disk) {
            Ok(found) if found.damage.is_empty() || found.damage == before || scans == MAX_SCANS => return Ok(found),
            Ok(found) => {
                before = found.damage;
                scans += 1;
            }
            Err(error @ (OpenError::Missing | OpenError::Empty | OpenError::NotALog { .. })) => return Err(error),
            // A running node is trimming its log, and deleted a segment during the scan. Retries as
            // long as a different segment is missing each time.
            Err(error) if is_gone(&error) && trims < MAX_SCANS_DURING_TRIM && error.location() != gone => {
                gone = error.location();
                trims += 1;
            }
            Err(error) if scans == MAX_SCANS => return Err(error),
            Err(_) => scans += 1,
        }
        std::thread::sleep(SCAN_INTERVAL);
    }
}

/// Whether a segment was deleted after it had been listed.
fn is_gone(error: &OpenError) -> bool {
    matches!(error, OpenError::Io { cause, .. } if cause.kind() == std::io::ErrorKind::NotFound)
}

/// Maximum number of scans of a log that keeps changing. An entry that a running node is still
/// writing may look damaged in one scan, but not in this many consecutive scans.
const MAX_SCANS: u32 = 5;
/// How many times to rescan a log whose segments a running node keeps deleting. All scans together
/// take about ten seconds, in which even a slow disk deletes a few thousand segments.
const MAX_SCANS_DURING_TRIM: u32 = 1000;
/// Pause between two scans, so that a running node can finish the entry that it is writing.
const SCAN_INTERVAL: Duration = Duration::from_millis(10);

fn show(found: &Inspection, global: &Global) -> CliResult {
    out::print_result(global, &as_json(found), || as_text(found))
}

fn list(dir: &Path, leftovers: Leftovers, global: &Global) -> CliResult {
    let entries = inspect::entries(&leftovers.hide(RealDisk::open(dir))).map_err(|error| failure(&error, dir))?;
    let mut out = Out::stdout()?;
    for entry in entries {
        let line = match (entry, global.json) {
            (Ok(entry), true) => entry_json(&entry).to_string(),
            (Ok(entry), false) => entry_text(&entry),
            (Err(OpenError::Damaged(damage)), true) => json!({ "damage": damage_json(&damage) }).to_string(),
            (Err(OpenError::Damaged(damage)), false) => format!("damaged: {damage}"),
            // A running node has deleted the segment meanwhile.
            (Err(error), _) if is_gone(&error) => continue,
            (Err(error), _) => return Err(failure(&error, dir)),
        };
        out.buffer().extend_from_slice(line.as_bytes());
        out.buffer().push(b'\n');
        out.maybe_flush()?;
    }
    out.flush()
}

fn kind(entry: &EntryInfo) -> String {
    format!("{:?}", entry.header.kind).to_lowercase()
}

/// The entry's chained hash in hexadecimal. Two logs with the same hash at an entry are equal up to
/// that entry.
fn chain(entry: &EntryInfo) -> String {
    format!("{:016x}", entry.header.chain.0)
}

fn entry_json(entry: &EntryInfo) -> Value {
    let header = &entry.header;
    json!({
        "index": header.index,
        "term": header.term,
        "kind": kind(entry),
        "first_offset": header.base_offset,
        "next_offset": header.next_offset(),
        "body_bytes": header.body_len,
        "timestamp": header.timestamp_ms,
        "chain": chain(entry),
        "segment": entry.segment.to_string(),
        "at": entry.at,
    })
}

fn entry_text(entry: &EntryInfo) -> String {
    let header = &entry.header;
    let offsets = if header.count > 0 {
        format!(" offsets {}..{}", header.base_offset, header.next_offset())
    } else {
        String::new()
    };
    format!(
        "entry {} term {} {}{offsets}, chain {}, {} at byte {} of segment {}",
        header.index,
        header.term,
        kind(entry),
        chain(entry),
        human_size(header.body_len.into()),
        entry.at,
        entry.segment
    )
}

fn failure(error: &OpenError, dir: &Path) -> Failure {
    let shown = dir.display();
    match error {
        OpenError::Locked { pid } => in_use(dir, *pid, "stop that node first"),
        OpenError::Damaged(damage) => damaged(damage, 1, dir),
        OpenError::Mixed { .. } => {
            Failure::new(ErrorCode::Damaged, format!("{shown}: {error}; next: {}", mixed_copies_advice()))
        }
        _ if error.is_damage() => {
            Failure::new(ErrorCode::Damaged, format!("{shown}: {error}; next: {}", next_step(dir)))
        }
        OpenError::Io { cause, .. } => Failure::internal(format!("{shown}: {error}: {cause}")),
        OpenError::WrongCluster { .. } => Failure::usage(format!("{shown}: {error}; {MIXED_UP}")),
        _ => Failure::usage(format!("{shown}: {error}")),
    }
}

fn damaged(damage: &Damage, places: usize, dir: &Path) -> Failure {
    let more = if places > 1 { format!(", and {} more places", places - 1) } else { String::new() };
    let message = format!("{} is damaged: {damage}{more}; next: {}", dir.display(), next_step(dir));
    Failure::new(ErrorCode::Damaged, message).with("damage", damage_json(damage))
}

fn damage_json(damage: &Damage) -> Value {
    json!({
        "segment": damage.segment.to_string(),
        "from": damage.from,
        "to": damage.to,
        "first_index": damage.first_index,
        "last_index": damage.last_index,
        "what": damage.what,
    })
}

fn state(segment: &SegmentInfo) -> &'static str {
    match segment.state {
        SegmentState::Sealed => "sealed",
        SegmentState::Active => "active",
        SegmentState::Prepared => "prepared",
    }
}

/// The range of record offsets in each segment, with an exclusive end. `None` for a preallocated
/// segment that is not in use yet.
fn offsets(found: &Inspection) -> Vec<Option<Range<u64>>> {
    let begun = |segment: &&SegmentInfo| segment.state != SegmentState::Prepared;
    let nexts = found.segments.iter().filter(begun).skip(1).map(|segment| segment.opened_at.next_offset);
    let mut nexts = nexts.chain([found.tail.next_offset]);

    let mut ranges = Vec::new();
    for segment in &found.segments {
        let next = if segment.state == SegmentState::Prepared { None } else { nexts.next() };
        ranges.push(next.map(|next| segment.opened_at.next_offset..next));
    }
    ranges
}

fn as_json(found: &Inspection) -> Value {
    let segments = found.segments.iter().zip(offsets(found)).map(|(segment, offsets)| {
        json!({
            "segment": segment.id.to_string(),
            "state": state(segment),
            "file_bytes": segment.file_bytes,
            "written": segment.written,
            "proven": segment.proven,
            "first_index": segment.entries.map(|(first, _)| first),
            "last_index": segment.entries.map(|(_, last)| last),
            "first_offset": offsets.as_ref().map(|range| range.start),
            "next_offset": offsets.as_ref().map(|range| range.end),
            "opened_at_index": segment.opened_at.index,
            "opened_at_term": segment.hard_state.term,
            "salt": format!("{:016x}", segment.salt),
        })
    });
    let runs = found.term_runs.iter().map(|run| json!({"term": run.term, "first_index": run.first_index}));

    json!({
        "cluster_id": format!("{:032x}", found.identity.cluster),
        "node": found.identity.node,
        "incarnation": format!("{:032x}", found.identity.incarnation),
        "term": found.hard_state.term,
        "vote": found.hard_state.vote,
        "first_index": found.base.index + 1,
        "last_index": found.tail.index,
        "last_term": found.tail.term,
        "first_offset": found.base.next_offset,
        "next_offset": found.tail.next_offset,
        "known_commit": found.known_commit,
        "terms": runs.collect::<Vec<_>>(),
        "torn_bytes": found.torn_bytes,
        "stale_bytes": found.stale_bytes,
        "segments": segments.collect::<Vec<_>>(),
        "damage": found.damage.iter().map(damage_json).collect::<Vec<_>>(),
        "healed": found.healed.iter().map(damage_json).collect::<Vec<_>>(),
    })
}

fn as_text(found: &Inspection) -> String {
    let identity = &found.identity;
    let tail = &found.tail;
    let mut text = format!(
        "cluster {:032x}, node {}, incarnation {:032x}\nterm {}, {}\nentries {}..{} (last of term {}), offsets {}..{}, committed at least to {}\n",
        identity.cluster,
        identity.node,
        identity.incarnation,
        found.hard_state.term,
        vote(found.hard_state.vote),
        found.base.index + 1,
        tail.index,
        tail.term,
        found.base.next_offset,
        tail.next_offset,
        found.known_commit,
    );

    for (segment, offsets) in found.segments.iter().zip(offsets(found)) {
        text.push_str(&segment_text(segment, offsets));
    }
    if found.torn_bytes > 0 {
        text.push_str(&format!("unfinished write at the end: {} bytes, cut at the next start\n", found.torn_bytes));
    }
    if found.stale_bytes > 0 {
        text.push_str(&format!("after the end: {} old bytes of a reused segment, ignored\n", found.stale_bytes));
    }
    for damage in &found.healed {
        text.push_str(&format!("damaged without loss: {damage}\n"));
    }
    for damage in &found.damage {
        text.push_str(&format!("damaged: {damage}\n"));
    }
    text
}

fn segment_text(segment: &SegmentInfo, offsets: Option<Range<u64>>) -> String {
    let size = human_size(segment.file_bytes);
    let Some(Range { start: first_offset, end: next_offset }) = offsets else {
        return format!("segment {} prepared: {size}\n", segment.id);
    };
    let entries =
        segment.entries.map_or_else(|| "no entries".to_owned(), |(first, last)| format!("entries {first}..{last}"));
    format!(
        "segment {} {}: {entries}, offsets {first_offset}..{next_offset}, written to byte {}, proven durable to {}, of {size}\n",
        segment.id,
        state(segment),
        segment.written,
        segment.proven
    )
}
