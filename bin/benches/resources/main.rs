//! The memory and the context switches of real nodes. These figures depend on the machine, so they
//! are printed and not asserted.
//!
//! `cargo bench -p graven --features all-tests --bench resources [NAME]` measures, and `cargo test`
//! runs each measurement at a small size.

#[allow(dead_code, reason = "the tests of processes use the rest")]
#[path = "../../tests/common/mod.rs"]
mod common;
mod snapshots;

use std::net::UdpSocket;
use std::time::Duration;

use futures_util::StreamExt as _;
use tokio::runtime::Runtime;

use crate::common::{Dev, connect};

const MEASUREMENTS: [(&str, fn()); 5] = [
    ("state", snapshots::saved_by_a_machine),
    ("snapshot", snapshots::put_and_fetched),
    ("scheduled", scheduled_records),
    ("noise", noise),
    ("threads", client_threads),
];

fn main() {
    let chosen = std::env::args().skip(1).find(|argument| !argument.starts_with('-'));
    for (name, measure) in MEASUREMENTS {
        if chosen.as_ref().is_none_or(|chosen| chosen == name) {
            measure();
        }
    }
}

fn is_benchmark() -> bool {
    std::env::args().any(|argument| argument == "--bench")
}

/// The anonymous resident memory of n1.
fn memory_kib(dev: &Dev) -> u64 {
    let stats = async { connect(&dev.client).await.node_stats("n1").await };
    Runtime::new().expect("a runtime").block_on(stats).expect("counters").rss_anon_bytes >> 10
}

/// Each record has a request and a time of its own, which costs the most memory.
fn scheduled_records() {
    let count: u64 = if is_benchmark() { 1_000_000 } else { 200 };
    let dev = Dev::start(1, &[]);
    dev.run(&["stream", "create", "jobs"]).expect(0);
    let before_kib = memory_kib(&dev);

    Runtime::new().expect("a runtime").block_on(async {
        let jobs = &connect(&dev.client).await.stream("jobs");
        let delay = |number: u64| Duration::from_millis(86_400_000 + number * 7919 % count);
        let requests = (0..count).map(|number| jobs.schedule(delay(number), [format!("{number:0100}")]));
        let answers = futures_util::stream::iter(requests).buffer_unordered(32);
        answers.for_each(async |answer| assert_eq!(answer, Ok(1))).await;
    });

    // This record is moved only when the heap is complete.
    dev.run_with(&["append", "--stream", "jobs", "--in", "0s"], b"first\n").expect(0);
    let moved = dev.run(&["read", "--stream", "jobs", "--from", "0", "--follow", "--count", "1"]).expect(0);
    assert_eq!(moved.text(), "first\n");
    println!("{count} scheduled records: {} KiB", memory_kib(&dev).saturating_sub(before_kib));
}

fn noise() {
    let dev = Dev::start(1, &[]);
    let before_kib = memory_kib(&dev);

    let socket = UdpSocket::bind("127.0.0.1:0").expect("a socket");
    let count = if is_benchmark() { 200_000 } else { 200 };
    for _ in 0..count {
        let datagram: [u8; 1200] = rand::random();
        for port in [dev.base_port, dev.base_port + 1] {
            let _ = socket.send_to(&datagram, ("127.0.0.1", port));
        }
    }
    println!("{count} random datagrams to each port: {} KiB", memory_kib(&dev).saturating_sub(before_kib));
}

/// Shows whether the clients are spread over the threads that serve them.
fn client_threads() {
    let dev = Dev::start(1, &["limits.port_threads=4"]);
    dev.run(&["bench", "append", "--live", "--clients", "8", "--rate", "500", "--batch", "1", "--seconds", "1"])
        .expect(0);

    let pid = dev.node_pid("n1").expect("the node runs");
    for name in ["graven-clients", "graven-tls"] {
        println!("voluntary context switches of each thread {name}: {:?}", sleeps(pid, name));
    }
}

/// How often each thread of process `pid` with this name has gone to sleep.
fn sleeps(pid: i32, name: &str) -> Vec<u64> {
    let of_thread = |thread: std::fs::DirEntry| {
        let status = std::fs::read_to_string(thread.path().join("status")).ok()?;
        let field = |key: &str| status.lines().find_map(|line| line.strip_prefix(key)).map(str::trim);
        field("voluntary_ctxt_switches:").filter(|_| field("Name:") == Some(name))?.parse().ok()
    };
    std::fs::read_dir(format!("/proc/{pid}/task")).expect("the node runs").flatten().filter_map(of_thread).collect()
}
