//! Snapshot files compared with plain files. Both are measured alternately in the same run, so that
//! the ratios are independent of the machine.
//!
//! - write: a durable snapshot, compared with plain writes of as many bytes and one sync;
//! - verify: reading and checking a snapshot, compared with plain reads, both without the page
//!   cache;
//! - effect on a log: the 99th percentile of a small synced write while no snapshot is written,
//!   while one is written with the default options, and during plain writes with one sync at the
//!   end;
//! - removal: the longest such write while a snapshot is removed, at once and in steps.
//!
//! `cargo bench -p graven-benches --bench snapshot`; `GRAVEN_BENCH_MIB` sets the size, 512 by
//! default.

use std::hint::black_box;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use graven_snapshot::body::{BodyWriter, CHUNK_BYTES, Header, Name, Options, Pace, remove, remove_in_steps, verify};
use graven_wal::{Disk, DiskFile, RealDisk, WriteMode};

const PLAIN: &str = "plain";
const LOG: &str = "log";

fn main() {
    let is_bench = std::env::args().any(|argument| argument == "--bench");
    let asked = std::env::var("GRAVEN_BENCH_MIB").ok().and_then(|mib| mib.parse().ok());
    // As a test, run with a minimal size.
    let (mib, pairs) = if is_bench { (asked.unwrap_or(512), 5) } else { (3, 1) };
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("temporary directory");
    let disk = RealDisk::open(dir.path());
    println!("{mib} MiB, medians of {pairs} pairs, load {}", load());
    // Warm up, because some disks allocate space at the first write, which would slow down the
    // first measurement.
    write(&disk, mib, Options::default());
    write_plain(&disk, mib);
    compare("write", mib, pairs, || write(&disk, mib, Options::default()), || write_plain(&disk, mib));
    compare("verify", mib, pairs, || check(&disk), || read_plain(&disk));
    beside_a_log(&disk, mib, if is_bench { 3 } else { 1 });
    beside_a_removal(&disk, mib, if is_bench { 3 } else { 1 });
    println!("load {}", load());
}

fn compare(what: &str, mib: u64, pairs: usize, ours: impl Fn() -> Duration, plain: impl Fn() -> Duration) {
    let mut times: Vec<[Duration; 2]> = Vec::new();
    for pair in 0..pairs {
        // Alternate the order, because the disk may still be busy with the first of a pair.
        times.push(if pair % 2 == 0 {
            [ours(), plain()]
        } else {
            let plain = plain();
            [ours(), plain]
        });
    }
    let rate = |time: Duration| mib as f64 / time.as_secs_f64();
    let [ours, plain] = [0, 1].map(|side| median(times.iter().map(|pair| rate(pair[side])).collect()));
    let ratio = median(times.iter().map(|pair| rate(pair[0]) / rate(pair[1])).collect());
    println!("{what}: {ours:.0} MiB/s, plain {plain:.0} MiB/s, ratio {ratio:.2}");
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

fn header() -> Header {
    Header { cluster: 1, id: 1, name: Name::new("bench").expect("valid name"), offset: 1, timestamp_ms: 1 }
}

/// Bytes that a disk cannot compress.
fn chunk(salt: u64) -> Vec<u8> {
    let word =
        |at: u64| (at + salt).wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(29).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    (0..CHUNK_BYTES as u64 / 8).flat_map(|at| word(at).to_le_bytes()).collect()
}

fn write(disk: &RealDisk, mib: u64, options: Options) -> Duration {
    remove(disk, &header().file_name()).expect("removed");
    let piece = chunk(1);
    let start = Instant::now();
    let mut writer = BodyWriter::create(disk, header(), options).expect("free space");
    for _ in 0..mib {
        writer.put(&piece).expect("free space");
    }
    writer.finish().expect("free space");
    start.elapsed()
}

fn write_plain(disk: &RealDisk, mib: u64) -> Duration {
    // The file may not exist.
    let _ = disk.remove(PLAIN);
    let piece = chunk(1);
    let start = Instant::now();
    let file = disk.create(PLAIN, WriteMode::Buffered).expect("benchmark file");
    for number in 0..mib {
        file.write_at(number * CHUNK_BYTES as u64, &piece).expect("free space");
    }
    file.sync_data().expect("synced");
    start.elapsed()
}

/// Drops a file from the page cache.
fn cool(disk: &RealDisk, name: &str) {
    let file = std::fs::File::open(disk.path().join(name)).expect("benchmark file");
    file.sync_data().expect("synced");
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).expect("fadvise succeeds");
}

fn check(disk: &RealDisk) -> Duration {
    let name = header().file_name();
    cool(disk, &name);
    let start = Instant::now();
    verify(disk, &name).expect("intact");
    start.elapsed()
}

fn read_plain(disk: &RealDisk) -> Duration {
    cool(disk, PLAIN);
    let start = Instant::now();
    let file = disk.open(PLAIN, None).expect("benchmark file");
    let mut piece = vec![0; CHUNK_BYTES];
    let mut at = 0;
    loop {
        let read = file.read_at(at, &mut piece).expect("readable");
        black_box(&piece);
        if read == 0 {
            return start.elapsed();
        }
        at += read as u64;
    }
}

fn beside_a_log(disk: &RealDisk, mib: u64, rounds: usize) {
    let file = disk.create(LOG, WriteMode::Buffered).expect("benchmark file");
    file.write_at(0, &vec![0; LOG_BYTES as usize]).expect("free space");
    file.sync_data().expect("synced");
    let mut figures: Vec<[Duration; 4]> = Vec::new();
    for _ in 0..rounds {
        let alone = p99_while(&file, || std::thread::sleep(Duration::from_millis(mib.min(2000))));
        let ours = p99_while(&file, || {
            write(disk, mib, Options::default());
        });
        let paced = p99_while(&file, || {
            write(disk, mib, Options { pace: Some(pace(PACE_BYTES)), ..Options::default() });
        });
        let plain = p99_while(&file, || {
            write_plain(disk, mib);
        });
        figures.push([alone, ours, paced, plain]);
    }
    let [alone, ours, paced, plain] =
        [0, 1, 2, 3].map(|side| median(figures.iter().map(|figure| figure[side].as_secs_f64() * 1e3).collect()));
    let ratio = |side: usize| {
        median(figures.iter().map(|figure| figure[side].as_secs_f64() / figure[0].as_secs_f64()).collect())
    };
    println!("p99 of a synced write of 4 KiB: alone {alone:.2} ms, beside a snapshot {ours:.2} ms ({:.1}x)", ratio(1));
    println!(
        "  at {} MiB/s {paced:.2} ms ({:.1}x); beside plain writes {plain:.2} ms ({:.1}x)",
        PACE_BYTES >> 20,
        ratio(2),
        ratio(3)
    );
}

fn beside_a_removal(disk: &RealDisk, mib: u64, rounds: usize) {
    let file = disk.open(LOG, Some(WriteMode::Buffered)).expect("benchmark file");
    let name = header().file_name();
    let mut figures: Vec<[Duration; 3]> = Vec::new();
    for _ in 0..rounds {
        // The file system discards the freed space shortly after the removal.
        let settle = || std::thread::sleep(Duration::from_millis(mib.min(500)));
        let alone = longest_while(&file, settle);
        write(disk, mib, Options::default());
        let at_once = longest_while(&file, || {
            remove(disk, &name).expect("removed");
            settle();
        });
        write(disk, mib, Options::default());
        let in_steps = longest_while(&file, || {
            remove_in_steps(disk, &name, || std::thread::sleep(Duration::from_millis(10))).expect("removed");
            settle();
        });
        figures.push([alone, at_once, in_steps]);
    }
    let [alone, at_once, in_steps] =
        [0, 1, 2].map(|side| median(figures.iter().map(|figure| figure[side].as_secs_f64() * 1e3).collect()));
    println!(
        "longest synced write of 4 KiB: alone {alone:.1} ms, beside a removal {at_once:.1} ms, in steps {in_steps:.1} ms"
    );
}

/// A rate at which a snapshot of 1 GiB takes five seconds.
const PACE_BYTES: u64 = 200 << 20;

fn pace(bytes_per_second: u64) -> Box<dyn Pace> {
    let begin = Instant::now();
    let mut total = 0;
    Box::new(move |bytes: usize| {
        total += bytes as u64;
        let due = Duration::from_secs_f64(total as f64 / bytes_per_second as f64);
        std::thread::sleep(due.saturating_sub(begin.elapsed()));
    })
}

const LOG_BYTES: u64 = 16 << 20;

/// The 99th percentile of the time of a small synced write while `work` runs on another thread.
fn p99_while(file: &impl DiskFile, work: impl FnOnce() + Send) -> Duration {
    let times = times_while(file, work);
    times[(times.len() * 99 / 100).min(times.len() - 1)]
}

fn longest_while(file: &impl DiskFile, work: impl FnOnce() + Send) -> Duration {
    times_while(file, work).into_iter().next_back().expect("at least one sample")
}

/// The times of small synced writes while `work` runs on another thread, ascending.
fn times_while(file: &impl DiskFile, work: impl FnOnce() + Send) -> Vec<Duration> {
    let done = AtomicBool::new(false);
    let mut times = Vec::new();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            work();
            done.store(true, Ordering::Release);
        });
        let record = [7; 4096];
        while times.is_empty() || !done.load(Ordering::Acquire) {
            let at = times.len() as u64 * record.len() as u64 % LOG_BYTES;
            let start = Instant::now();
            file.write_at(at, &record).expect("free space");
            file.sync_data().expect("synced");
            times.push(start.elapsed());
        }
    });
    times.sort_unstable();
    times
}

fn load() -> String {
    std::fs::read_to_string("/proc/loadavg").unwrap_or_default().split(' ').take(3).collect::<Vec<_>>().join(" ")
}
