//! Latency of appends at a fixed rate, with and without concurrent snapshots of gigabytes that are
//! written, uploaded, or sent to a follower.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::{Arc, Condvar, Mutex};

use graven::config::NodeConfig;
use graven::init::{NewCluster, NewNode, Setting};
use graven::{ApplyError, Node, Record, StateMachine, WriteSnapshot};
use serde_json::Value;

use crate::common::{Dev, PATIENCE, finish, free_base_port, graven, wait_for, wait_for_exit};

const MIB: u64 = 1 << 20;

/// Number of rounds, seconds per slice, and bytes of a snapshot.
fn scale() -> (usize, u64, u64) {
    if crate::is_benchmark() { (4, 8, 1024 * MIB) } else { (1, 1, 48 * MIB) }
}

#[derive(Debug, Clone, Copy)]
struct Slice {
    p50_us: f64,
    p99_us: f64,
    /// Of the node that uses most.
    memory: u64,
}

/// Appends for this many seconds. The latency of a call counts from the time at which it was due,
/// so a stall shows in all later calls.
fn append(client: &Path, seconds: u64) -> Slice {
    let mut command = graven();
    command.arg("--client").arg(client).args(["--json", "bench", "append", "--live", "--rate", "1000", "--batch", "1"]);
    command.args(["--clients", "4", "--in-flight", "64", "--seconds", &seconds.to_string()]);
    let said = finish(&mut command, b"").expect(0).text();
    let said: Value = serde_json::from_str(&said).expect("JSON");
    assert_eq!(said["errors"].as_u64(), Some(0), "{said}");
    assert!(said["records"].as_u64() > Some(0), "{said}");
    let nodes = said["nodes"].as_array().expect("nodes").iter();
    Slice {
        p50_us: said["p50_us"].as_f64().expect("a time"),
        p99_us: said["p99_us"].as_f64().expect("a time"),
        memory: nodes.filter_map(|node| node["rss_anon_bytes"].as_u64()).max().expect("a node"),
    }
}

/// Appends as fast as possible. A node under load uses more memory than a new one, for its newest
/// entries and in its allocator.
fn warm_up(client: &Path, seconds: u64) {
    let mut command = graven();
    command.arg("--client").arg(client).args(["bench", "append", "--live", "--seconds", &seconds.to_string()]);
    finish(&mut command, b"").expect(0);
    append(client, seconds);
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Prints the medians of the slices without and with `what`.
fn print_medians(what: &str, rounds: &[(Slice, Slice)]) {
    let of = |felt: fn(&(Slice, Slice)) -> f64| median(rounds.iter().map(felt).collect());
    println!(
        "{what}: p99 {:.0} us without, {:.0} us with, {:.2} times; p50 {:.0} us, {:.0} us; {} MiB more memory",
        of(|round| round.0.p99_us),
        of(|round| round.1.p99_us),
        of(|round| round.1.p99_us / round.0.p99_us),
        of(|round| round.0.p50_us),
        of(|round| round.1.p50_us),
        grown(rounds) / MIB,
    );
}

/// The additional memory of a node compared with the slice before. Growth between rounds has other
/// causes, which `bench append` measures.
fn grown(rounds: &[(Slice, Slice)]) -> u64 {
    rounds.iter().map(|(without, with)| with.memory.saturating_sub(without.memory)).max().expect("a round")
}

/// Whether snapshots are requested, and how many were written.
#[derive(Debug, Default)]
struct Order {
    bytes: u64,
    over: bool,
    written: usize,
}

/// A state machine that writes snapshots continuously while the test requests them.
#[derive(Debug, Clone, Default)]
struct Big(Arc<(Mutex<Order>, Condvar)>);

impl Big {
    fn order(&self, change: impl FnOnce(&mut Order)) {
        change(&mut self.0.0.lock().expect("no panic"));
        self.0.1.notify_all();
    }
}

impl WriteSnapshot for Big {
    fn write(self, out: &mut dyn Write) -> io::Result<()> {
        let order = self.0.0.lock().expect("no panic");
        let order = self.0.1.wait_while(order, |order| order.bytes == 0 && !order.over).expect("no panic");
        let (bytes, piece) = (order.bytes, [0x5a; 64 << 10]);
        drop(order);
        for _ in 0..bytes / piece.len() as u64 {
            out.write_all(&piece)?;
        }
        self.order(|order| order.written += 1);
        Ok(())
    }
}

impl StateMachine for Big {
    type Response = ();
    type Snapshot = Big;

    fn apply(&mut self, batch: &[Record], out: &mut Vec<()>) -> Result<(), ApplyError> {
        out.resize(batch.len(), ());
        Ok(())
    }

    fn snapshot(&mut self) -> Big {
        self.clone()
    }

    fn restore(_: &mut dyn Read) -> io::Result<Big> {
        Err(io::Error::other("it is not started twice"))
    }
}

pub(crate) fn saved_by_a_machine() {
    let (rounds, seconds, bytes) = scale();
    let dir = tempfile::tempdir().expect("a directory");
    let node = NewNode::parse(&format!("n1=127.0.0.1:{}", free_base_port(1))).expect("good");
    let settings = vec![Setting::parse("snapshot.entries=1").expect("good")];
    let made = NewCluster { dir: dir.path().to_owned(), nodes: vec![node], settings }.create().expect("made");
    let config = NodeConfig::load(&made.node_files[0]).expect("made by init");
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime");
    let big = Big::default();
    let node = runtime.block_on(Node::start(config, big.clone())).expect("starts");
    let client = dir.path().join("client.toml");
    warm_up(&client, seconds);
    let felt: Vec<_> = (0..rounds)
        .map(|_| {
            let without = append(&client, seconds);
            big.order(|order| order.bytes = bytes);
            let with = append(&client, seconds);
            big.order(|order| order.bytes = 0);
            (without, with)
        })
        .collect();
    let written = || big.0.0.lock().expect("no panic").written;
    wait_for("a snapshot", || (written() > 0).then_some(()));
    print_medians(&format!("{} snapshots of {} MiB by a state machine", written(), bytes / MIB), &felt);
    big.order(|order| order.over = true);
    runtime.block_on(node.shutdown()).expect("it runs");
}

fn body(dev: &Dev, bytes: u64) -> PathBuf {
    let path = dev.dir.join("body");
    let mut file = std::fs::File::create(&path).expect("a file");
    (0..bytes / MIB).for_each(|number| file.write_all(&vec![number as u8; MIB as usize]).expect("written"));
    path
}

fn put(dev: &Dev, body: &Path) -> Child {
    let mut command = dev.command(&["snapshot", "put", "big", "--offset", "1"]);
    command.arg(body).stdin(Stdio::null()).stdout(Stdio::null()).spawn().expect("starts")
}

/// The files of a node whose names end so.
fn files(dev: &Dev, node: &str, end: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dev.dir.join(node).join("data")).expect("the data directory");
    let paths = entries.map(|entry| entry.expect("an entry").path());
    let named = |path: &PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("snapshot-"));
    paths.filter(named).filter(|path| path.to_string_lossy().ends_with(end)).collect()
}

pub(crate) fn put_and_fetched() {
    let (rounds, seconds, bytes) = scale();
    let mut dev = Dev::start(3, &[]);
    let body = body(&dev, bytes);
    warm_up(&dev.client, seconds);
    let (mut taken, mut spread, mut given) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..rounds {
        let without = append(&dev.client, seconds);
        let mut putting = put(&dev, &body);
        taken.push((without, append(&dev.client, seconds)));
        let leader = dev.leader();
        let others: Vec<_> = ["n1", "n2", "n3"].into_iter().filter(|node| *node != leader).collect();
        wait_for("the followers to fetch it", || {
            (!files(&dev, others[0], ".part").is_empty() || !matches!(putting.try_wait(), Ok(None))).then_some(())
        });
        spread.push((without, append(&dev.client, seconds)));
        assert!(wait_for_exit(&mut putting, 2 * PATIENCE).success());

        // One of the nodes has lost its file.
        let follower = others[1];
        wait_for("the file", || files(&dev, follower, "").iter().all(|file| file.extension().is_none()).then_some(()));
        dev.kill(follower);
        files(&dev, follower, "").iter().for_each(|file| std::fs::remove_file(file).expect("removed"));
        append(&dev.client, 1);
        let without = append(&dev.client, seconds);
        dev.start_node(follower);
        given.push((without, append(&dev.client, seconds)));
        wait_for("the file on the follower", || {
            let files = files(&dev, follower, "");
            (files.len() == 1 && files[0].extension().is_none()).then_some(())
        });
        dev.run(&["snapshot", "drop", "big"]).expect(0);
        append(&dev.client, 1);
    }
    print_medians(&format!("a snapshot of {} MiB, while a client puts it", bytes / MIB), &taken);
    print_medians("while two followers fetch it", &spread);
    print_medians("while one that lost it does", &given);
}
