//! A journal's memory and time to open, measured in a child process with a fresh heap.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;
use std::{env, fs};

use graven_wal::{Journal, Options};

use crate::Result;
use crate::logs::journal::total_bytes;
use crate::reading::StoredLog;
use crate::report::Sample;

/// Makes this program run [`probe`] on the directory that follows the flag.
pub const PROBE_FLAG: &str = "--probe";
const READ_BYTES: &str = "read bytes";

pub fn measure(stored: &StoredLog, label: &str) -> Result<Vec<Sample>> {
    let child =
        Command::new(env::current_exe()?).arg(PROBE_FLAG).arg(stored.path()).stderr(Stdio::inherit()).output()?;
    if !child.status.success() {
        return Err(format!("the probe has ended with {}", child.status).into());
    }

    let mut samples = Vec::new();
    for line in String::from_utf8(child.stdout)?.lines() {
        match line.split_once('\t').ok_or("the probe has printed a line without a tab")? {
            (READ_BYTES, value) => stored.ensure_complete(value.parse()?)?,
            (name, value) => samples.push(Sample::cost(format!("{label}: {name}"), value.parse()?)),
        }
    }
    Ok(samples)
}

/// Opens and reads a journal, and prints a name and a value on each line.
pub fn probe(dir: &Path) -> Result<()> {
    let started = Instant::now();
    let journal = Journal::open(dir, Options::default())?;
    println!("open, ms\t{}", started.elapsed().as_secs_f64() * 1e3);
    print_memory("opening")?;

    println!("{READ_BYTES}\t{}", total_bytes(journal.iter(0))?);
    print_memory("reading")?;

    Ok(journal.close()?)
}

fn print_memory(step: &str) -> Result<()> {
    let status = fs::read_to_string("/proc/self/status")?;
    for (name, field) in [("resident", "VmRSS:"), ("anonymous", "RssAnon:")] {
        let value = status.lines().find_map(|line| line.strip_prefix(field)?.strip_suffix("kB"));
        let kib: f64 = value.ok_or_else(|| format!("/proc/self/status lacks {field}"))?.trim().parse()?;
        println!("{name} after {step}, MiB\t{}", kib / 1024.0);
    }
    Ok(())
}
