//! A benchmark of graven-wal's `Journal` and three other write-ahead logs, for Linux.
//!
//! `docs/evaluate/performance.md` has the results, and `--help` lists the loads. To run one load:
//!
//! ```sh
//! cargo run --release --manifest-path benches/wal-peers/Cargo.toml -- DIRECTORY bulk --rounds 3
//! ```
//!
//! The libraries run in one process. In a round they take turns, and the next round starts with
//! another one.
//!
//! - A write load fails if an append returns before a sync that started during the call has
//!   succeeded. Only the journal runs async tasks, because no peer returns a future.
//! - Files have 64 MiB. Those of okaywal and raft-engine are zero-filled before the threads start.
//!   The journal zero-fills by itself while it is timed, and raft-log cannot.
//! - Reads use a cleanly closed log with items of 1,000 bytes, and verify checksums. Borrowed items
//!   point into the journal's memory map.
//! - Sizes on disk exclude preallocated space. The journal's items share the headers of their
//!   entry, so an item that is synced alone takes several times as much space as in a peer.
//! - Resident memory includes the mapped pages of segments, which the kernel can reclaim.
//!
//! The modules in `logs` have each library's settings.

mod growth;
mod logs;
mod reading;
mod report;
mod settings;
mod sync_check;
mod writing;

use std::collections::btree_map::{BTreeMap, Entry};
use std::fs::File;
use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

use tempfile::TempDir;

use logs::Library;
use reading::StoredLog;
use report::{Report, Sample};
use settings::{Load, Settings, USAGE};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if arguments.iter().any(|argument| argument == "--help" || argument == "-h") {
        println!("{USAGE}");
        return ExitCode::SUCCESS;
    }

    let outcome = match arguments.as_slice() {
        [flag, dir] if flag == growth::PROBE_FLAG => growth::probe(Path::new(dir)),
        _ => Settings::parse(&arguments).and_then(|settings| run(&settings)),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("wal-peers: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(settings: &Settings) -> Result<()> {
    let mut bench = Bench { settings, stored: BTreeMap::new() };
    let mut report = Report::default();

    for &load in &settings.loads {
        let started = Instant::now();
        let mut order = settings.libraries.clone();
        for _ in 0..settings.rounds {
            for &library in &order {
                let samples = bench.measure(load, library).map_err(|error| format!("{}: {error}", library.name()))?;
                report.add(library, samples);
            }
            order.rotate_left(1);
        }
        eprintln!("{} took {:.1?}", load.name(), started.elapsed());
    }

    if settings.prints_samples {
        report.print_samples();
    } else {
        report.print_table(&settings.libraries);
    }
    Ok(())
}

struct Bench<'a> {
    settings: &'a Settings,
    /// Logs for the reading loads, by library and number of batches. Each is written on first use.
    stored: BTreeMap<(Library, usize), StoredLog>,
}

impl Bench<'_> {
    fn measure(&mut self, load: Load, library: Library) -> Result<Vec<Sample>> {
        let settings = self.settings;
        let batches = settings.stored_batches;

        match load {
            Load::Tasks | Load::Growth if library != Library::Journal => Ok(Vec::new()),
            Load::Threads => writing::threads(library, settings),
            Load::Tasks => writing::tasks(settings),
            Load::Bulk => writing::bulk(library, settings),
            Load::Size => writing::size_on_disk(library, settings),
            Load::Open => self.stored(library, batches)?.reopen(),
            Load::Scan => self.stored(library, batches)?.read_in_order(),
            Load::Random => self.stored(library, batches)?.read_at_random(settings.duration),
            Load::Growth => {
                let mut samples = growth::measure(self.stored(library, batches)?, "small")?;
                samples.extend(growth::measure(self.stored(library, 10 * batches)?, "large")?);
                Ok(samples)
            }
        }
    }

    fn stored(&mut self, library: Library, batches: usize) -> Result<&StoredLog> {
        Ok(match self.stored.entry((library, batches)) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(StoredLog::write(library, &self.settings.dir, batches)?),
        })
    }
}

/// Creates a directory for one log.
fn scratch_dir(parent: &Path) -> Result<TempDir> {
    let dir = TempDir::with_prefix_in("wal-peers-", parent)?;
    // Otherwise the first timed sync would also commit the deletion of the previous log.
    File::open(&dir)?.sync_all()?;
    Ok(dir)
}
