//! Loads that append to a new log.

use std::fs::{self, File};
use std::io::{ErrorKind, Read};
use std::path::Path;
use std::sync::Barrier;
use std::thread;
use std::time::{Duration, Instant};

use graven_wal::{Journal, Options};
use tokio::task::JoinSet;

use crate::logs::{Files, Library, Log};
use crate::report::Sample;
use crate::settings::Settings;
use crate::sync_check::SyncMark;
use crate::{Result, scratch_dir};

pub const BATCH_ITEMS: usize = 4000;
const ITEM_BYTES: usize = 256;
const TASKS: usize = 1024;

/// Measures each number of threads in turn, on the same log.
pub fn threads(library: Library, settings: &Settings) -> Result<Vec<Sample>> {
    let dir = scratch_dir(&settings.dir)?;
    let log = library.open(dir.path(), Files::ZeroFilled)?;
    let item = noise(ITEM_BYTES);
    // Untimed, because this sync can include the zero-filling.
    log.append_checked(0, &[&item])?;

    let mut samples = Vec::new();
    for &count in &settings.threads {
        let ready = Barrier::new(count + 1);
        let writer = |id: u64| -> Result<u64> {
            ready.wait();
            let deadline = Instant::now() + settings.duration;
            let mut appends = 0;
            while Instant::now() < deadline {
                log.append_checked(id, &[&item])?;
                appends += 1;
            }
            Ok(appends)
        };

        samples.extend(thread::scope(|scope| {
            let handles: Vec<_> = (0..count as u64).map(|id| scope.spawn(move || writer(id))).collect();
            measure_appends(&format!("threads {count}"), || {
                ready.wait();
                handles.into_iter().map(|handle| handle.join().expect("a writer has panicked")).sum()
            })
        })?);
    }
    Ok(samples)
}

pub fn tasks(settings: &Settings) -> Result<Vec<Sample>> {
    let dir = scratch_dir(&settings.dir)?;
    let journal = Journal::open(dir.path(), Options::default())?;
    let runtime = tokio::runtime::Builder::new_multi_thread().build()?;
    let item = noise(ITEM_BYTES);
    journal.append(&item)?;

    let samples = measure_appends(&format!("tasks {TASKS}"), || {
        let deadline = Instant::now() + settings.duration;
        let mut tasks = JoinSet::new();
        for _ in 0..TASKS {
            tasks.spawn_on(submit_until(deadline, journal.clone(), item.clone()), runtime.handle());
        }
        runtime.block_on(tasks.join_all()).into_iter().sum()
    })?;

    journal.close()?;
    Ok(samples)
}

async fn submit_until(deadline: Instant, journal: Journal, item: Vec<u8>) -> Result<u64> {
    let mut appends = 0;
    while Instant::now() < deadline {
        let mark = SyncMark::now();
        journal.submit([&item]).await?;
        mark.ensure_synced()?;
        appends += 1;
    }
    Ok(appends)
}

/// Times `load`, which returns its number of appends.
fn measure_appends(name: &str, load: impl FnOnce() -> Result<u64>) -> Result<Vec<Sample>> {
    let mark = SyncMark::now();
    let started = Instant::now();
    let appends = load()? as f64;

    Ok(vec![
        Sample::rate(format!("{name}, appends/s"), appends / started.elapsed().as_secs_f64()),
        Sample::rate(format!("{name}, appends/sync"), appends / mark.syncs_since() as f64),
    ])
}

pub fn bulk(library: Library, settings: &Settings) -> Result<Vec<Sample>> {
    let dir = scratch_dir(&settings.dir)?;
    let log = library.open(dir.path(), Files::Default)?;
    let elapsed = append_batches(log.as_ref(), settings.bulk_batches, ITEM_BYTES)?;

    let megabytes = (settings.bulk_batches * BATCH_ITEMS * ITEM_BYTES) as f64 / 1e6;
    Ok(vec![Sample::rate("bulk, MB/s", megabytes / elapsed.as_secs_f64())])
}

/// Appends batches of [`BATCH_ITEMS`], and returns the time for the appends alone.
pub fn append_batches(log: &dyn Log, batches: usize, item_bytes: usize) -> Result<Duration> {
    let payload = noise(BATCH_ITEMS * item_bytes);
    let batch: Vec<&[u8]> = payload.chunks(item_bytes).collect();

    let started = Instant::now();
    for _ in 0..batches {
        log.append_checked(0, &batch)?;
    }
    Ok(started.elapsed())
}

pub fn size_on_disk(library: Library, settings: &Settings) -> Result<Vec<Sample>> {
    let dir = scratch_dir(&settings.dir)?;
    let log = library.open(dir.path(), Files::Default)?;
    let payload = noise(200 * 32);
    let items: Vec<&[u8]> = payload.chunks(32).collect();
    // Keeps the files' headers out of the figure.
    log.append_checked(0, &[items[0]])?;

    let mut samples = Vec::new();
    for batch_items in [1, 100] {
        let initial_bytes = used_bytes(dir.path())?;
        for batch in items.chunks(batch_items) {
            log.append_checked(0, batch)?;
        }

        let added_bytes = used_bytes(dir.path())? as f64 - initial_bytes as f64;
        samples
            .push(Sample::cost(format!("size in batches of {batch_items}, bytes"), added_bytes / items.len() as f64));
    }
    Ok(samples)
}

/// The size of a small log: the first MiB of each file, up to the last byte that is not zero.
fn used_bytes(dir: &Path) -> Result<usize> {
    let mut used = 0;
    for entry in fs::read_dir(dir)? {
        let file = match File::open(entry?.path()) {
            // A background thread has renamed a spare file.
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            opened => opened?,
        };

        let mut head = Vec::new();
        file.take(1 << 20).read_to_end(&mut head)?;
        used += head.iter().rev().skip_while(|&&byte| byte == 0).count();
    }
    Ok(used)
}

/// Incompressible bytes, which are the same for every library.
fn noise(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    fastrand::Rng::with_seed(1).fill(&mut bytes);
    bytes
}
