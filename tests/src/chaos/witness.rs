//! Power cuts under `graven bench cut`, with this process as its witness.
//!
//! An honest disk must never get the result `lost`, whenever the cut comes and even if the last
//! lines are missing. Disks with a [`Flaw`](super::virtual_disks::Flaw) must be found in nine cuts
//! of ten.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use serde::Serialize;

use super::device::Moment;
use super::power::{PowerCuts, broken};
use super::storm::{PROGRESS, Stop};
use super::virtual_disks::{FileSystem, SYNC_METHODS, VirtualDisks};
use super::wrong;
use crate::rng::Rng;

/// The lines before an early cut, which `write` prints in about a second.
const EARLY_LINES: std::ops::Range<u64> = 1..1500;
/// The lines before a late cut, when `write` has begun to release segments.
const LATE_LINES: std::ops::Range<u64> = 4500..5000;
/// The beginning of a segment's opening block, which each rotation writes.
const ROTATION: Moment = Moment::AfterWriteOf("GRVNSEG");
/// A part of each segment's name, which the file system writes when a segment is created or reused.
const DIRECTORY_CHANGE: Moment = Moment::AfterWriteOf(".seg");
/// The time whose lines the witness misses in some cuts.
const MISSED: Duration = Duration::from_secs(1);

/// The number of cuts with each result.
#[derive(Debug, Clone, Copy, Default, Serialize)]
#[allow(missing_docs, reason = "the fields are named after the results")]
pub struct Results {
    pub held: u64,
    pub inconclusive: u64,
    pub lost: u64,
    /// Cuts after which the file system could not be mounted, which also shows a flaw.
    pub unmountable: u64,
}

/// Checks the results of a run on flawed disks.
pub(super) fn check_found(results: &BTreeMap<String, Results>) -> Result<(), Stop> {
    let missed: u64 = results.values().map(|results| results.held + results.inconclusive).sum();
    let found: u64 = results.values().map(|results| results.lost + results.unmountable).sum();

    // A few cuts may include one in which the disk has lost nothing.
    if missed > (missed + found).div_ceil(10) {
        return Err(wrong("benchmark", format!("{found} cuts have found the flaw, and {missed} have missed it")));
    }
    Ok(())
}

impl PowerCuts<'_> {
    /// Cuts the power `cuts` times under `program`, with the sync methods in turn.
    pub(super) fn cut_benchmark(
        &mut self,
        program: &Path,
        system: FileSystem,
        cuts: u64,
        rng: &mut Rng,
    ) -> Result<(), Stop> {
        let mut disks = self.make_disks(1, system, rng)?;
        for (cut, sync) in (0..cuts).zip(SYNC_METHODS.into_iter().cycle()) {
            self.check_not_asked()?;
            if cut > 0 && self.flaw.is_some() {
                // The last cut may have damaged the file system.
                drop(disks);
                self.clear()?;
                disks = self.make_disks(1, system, rng)?;
            }

            let lines = self.witness_cut(program, sync, &mut disks, rng)?;
            let results = self.results.entry(format!("{} {sync}", system.name())).or_default();
            match disks.restart() {
                Err(_) if self.flaw.is_some() => results.unmountable += 1,
                Err(cause) => return Err(broken(cause)),
                Ok(()) => match verify(program, disks.place(0), &lines)? {
                    Verdict::Held => results.held += 1,
                    Verdict::Inconclusive => results.inconclusive += 1,
                    Verdict::Lost(_) if self.flaw.is_some() => results.lost += 1,
                    Verdict::Lost(words) => return Err(wrong("benchmark", format!("an honest disk got {words}"))),
                },
            }
            self.done += 1;
        }
        Ok(())
    }

    /// Runs `write`, and cuts the power. Returns the output that has reached the witness.
    fn witness_cut(&self, program: &Path, sync: &str, disks: &mut VirtualDisks, rng: &mut Rng) -> Result<String, Stop> {
        let goal = if rng.chance(500) { EARLY_LINES } else { LATE_LINES };
        let goal = rng.between(goal.start, goal.end);
        let moment = *rng.pick(&[Moment::Now, ROTATION, DIRECTORY_CHANGE]);
        let misses_lines = self.flaw.is_none() && rng.chance(333);

        // A directory that nobody has synced, as an operator would make it.
        let dir = disks.place(0).join("test");
        std::fs::create_dir_all(&dir).map_err(|cause| broken(cause.to_string()))?;
        let mut writer = Writer::start(program, &dir, sync)?;
        let mut lines = Vec::new();
        while (lines.len() as u64) < goal {
            let line = writer.lines.recv_timeout(PROGRESS);
            lines.push(line.map_err(|cause| broken(format!("`bench cut write` prints no line: {cause}")))?);
        }

        // The writer is killed before the disk answers again, so all its lines precede the cut.
        disks
            .cut_power(moment, || writer.process.kill())
            .map_err(broken)?
            .map_err(|cause| broken(cause.to_string()))?;
        let cut_at = Instant::now();
        lines.extend(writer.lines.iter());

        let mut kept = lines.len();
        if misses_lines {
            kept = lines.partition_point(|line| line.received + MISSED < cut_at).max(1);
        }
        self.events.tell(&format!("power cut {moment:?} with {sync}; the witness has {kept} of {} lines", lines.len()));

        let mut output = String::from_iter(lines[..kept].iter().map(|line| format!("{}\n", line.text)));
        if let Some(cut_off) = lines.get(kept) {
            output.push_str(&cut_off.text[..rng.below(cut_off.text.len() as u64) as usize]);
        }
        Ok(output)
    }
}

/// A running `graven bench cut write`. Dropping this kills it.
struct Writer {
    process: Child,
    /// Holds the lines between the last one that is awaited and the cut.
    lines: Receiver<Line>,
}

struct Line {
    text: String,
    received: Instant,
}

impl Writer {
    fn start(program: &Path, dir: &Path, sync: &str) -> Result<Writer, Stop> {
        let mut command = Command::new(program);
        command.args(["bench", "cut", "write", "--quiet", "--sync", sync, "--dir"]).arg(dir);
        let mut process = command.stdout(Stdio::piped()).spawn().map_err(|cause| cannot_run(program, &cause))?;

        let stdout = process.stdout.take().expect("piped");
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            let mut texts = BufReader::new(stdout).lines().map_while(Result::ok);
            texts.try_for_each(|text| sender.send(Line { text, received: Instant::now() }))
        });
        Ok(Writer { process, lines })
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

enum Verdict {
    Held,
    Inconclusive,
    /// With the output of `verify`.
    Lost(String),
}

fn verify(program: &Path, place: &Path, lines: &str) -> Result<Verdict, Stop> {
    let mut command = Command::new(program);
    command.args(["bench", "cut", "verify", "--json", "--dir"]).arg(place.join("test"));
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut run = || {
        let mut process = command.spawn()?;
        process.stdin.take().expect("piped").write_all(lines.as_bytes())?;
        process.wait_with_output()
    };
    let output = run().map_err(|cause| cannot_run(program, &cause))?;

    let words = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim().to_owned();
    match output.status.code() {
        Some(0) => Ok(Verdict::Held),
        Some(4) => Ok(Verdict::Inconclusive),
        Some(6) => Ok(Verdict::Lost(words)),
        _ => Err(broken(format!("`bench cut verify` has ended with {}: {words}", output.status))),
    }
}

fn cannot_run(program: &Path, cause: &std::io::Error) -> Stop {
    broken(format!("cannot run {}: {cause}", program.display()))
}
