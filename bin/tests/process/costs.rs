//! Large inputs: what they cost a node or a command, in counts and in shares of processor time.

use std::io::Read as _;
use std::process::Stdio;
use std::time::Duration;

use graven::{Change, Start};
use serde_json::Value;

use crate::common::{Dev, connect, now_ms, wait_for};

/// The processor time that the threads of node n1 have used, whose names contain `name`.
pub(crate) fn thread_time(dev: &Dev, name: &str) -> Duration {
    let threads = std::fs::read_dir(format!("/proc/{}/task", dev.node_pid("n1").expect("n1 runs"))).expect("listed");
    let nanoseconds = threads.filter_map(|thread| {
        let thread = thread.ok()?.path();
        std::fs::read_to_string(thread.join("comm")).ok().filter(|found| found.contains(name))?;
        std::fs::read_to_string(thread.join("schedstat")).ok()?.split(' ').next()?.parse::<u64>().ok()
    });
    Duration::from_nanos(nanoseconds.sum())
}

/// The processor time of node n1, with that of threads that have ended. It is rounded down to
/// [`TICK`] twice: for the program and for the kernel.
fn node_time(dev: &Dev) -> Duration {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", dev.node_pid("n1").expect("n1 runs"))).expect("read");
    let (_, fields) = stat.rsplit_once(") ").expect("a name");
    fields.split(' ').skip(11).take(2).map(|ticks| TICK * ticks.parse::<u32>().expect("a number")).sum()
}

const TICK: Duration = Duration::from_millis(10);

/// Runs `work`, and fails if the threads called `name` use half of the node's processor time.
#[track_caller]
pub(crate) fn assert_spares(dev: &Dev, name: &str, work: impl FnOnce()) {
    let own_before = thread_time(dev, name);
    let all_before = node_time(dev);
    work();

    let own = thread_time(dev, name) - own_before;
    let all = node_time(dev) - all_before + 2 * TICK;
    assert!(own < all / 2, "the thread {name} has used {own:?} of {all:?}");
}

#[test]
fn scheduled_batches_share_log_entries_and_keep_their_order() {
    let dev = Dev::start(1, &[]);
    let entries = || wait_for("an index", || dev.status()["nodes"][0]["last_index"].as_u64());
    let input: String = (0..200).map(|number| format!("{number}\n")).collect();

    let before = entries();
    let schedule = ["append", "--stream", "mail", "--batch", "1", "--in", "1ms"];
    assert_eq!(dev.run_with(&schedule, input.as_bytes()).expect(0).text(), "200\n");
    assert_eq!(dev.run(&["read", "--stream", "mail", "--follow", "--count", "200"]).expect(0).text(), input);
    assert!(entries() - before < 50);
}

#[test]
fn the_scheduled_batches_before_a_refused_one_are_stored() {
    let dev = Dev::start(1, &[]);
    dev.run(&["stream", "create", "mail", "--type", "application/json"]).expect(0);
    let schedule = ["--json", "append", "--stream", "mail", "--batch", "1", "--in", "1h"];
    assert_eq!(dev.run_with(&schedule, b"1\n2\nthree\n4\n").expect(4).error()["details"]["scheduled"], 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cursors_of_a_topic_are_listed_in_pages_with_their_lags() {
    const CURSORS: usize = 70;
    let dev = Dev::start(1, &[]);
    dev.run(&["stream", "create", "orders", "--partitions", "64"]).expect(0);
    let client = connect(&dev.client).await;
    let appended_ms = client.stream("orders/1").append(["a", "b"]).await.expect("appended").timestamp;

    let names = Vec::from_iter((0..CURSORS).map(|number| format!("reader-{number:02}")));
    let create = |(number, name)| {
        let cursor = client.topic_cursor("orders", name);
        async move { cursor.create(if number % 2 == 0 { Start::Beginning } else { Start::End }).await }
    };
    futures_util::future::try_join_all(names.iter().enumerate().map(create)).await.expect("created");

    let earliest_ms = now_ms();
    let listed = client.topic_cursors("orders").await.expect("listed");
    assert!(listed.iter().map(|cursor| &cursor.name).eq(&names));
    for (number, cursor) in listed.iter().enumerate() {
        let (lag, ages) =
            if number % 2 == 0 { (2, earliest_ms - appended_ms..=now_ms() - appended_ms) } else { (0, 0..=0) };
        assert_eq!((cursor.lag, cursor.partitions[1].lag), (lag, lag), "{}", cursor.name);
        assert!(ages.contains(&cursor.lag_ms), "{cursor:?}");
    }
    let shown = wait_for("the cursors", || dev.status()["cursors"].as_array().map(Vec::len).filter(|len| *len > 0));
    assert_eq!(shown, 5);
}

/// The most memory that `graven key list` has used when it begins to print, in KiB.
fn peak_of_key_list(dev: &Dev, args: &[&str]) -> u64 {
    let mut lister = dev.command(&[&["key", "list"], args].concat()).stdout(Stdio::piped()).spawn().expect("starts");
    // The output is larger than the pipe, so the command is still running.
    lister.stdout.as_mut().expect("piped").read_exact(&mut [0]).expect("output");
    let status = std::fs::read_to_string(format!("/proc/{}/status", lister.id())).expect("it runs");
    assert!(lister.wait_with_output().expect("ends").status.success());

    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("a peak");
    peak.trim().trim_end_matches(" kB").parse().expect("a number")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_of_keys_takes_little_memory_for_each() {
    let dev = Dev::start(1, &[]);
    let client = connect(&dev.client).await;
    for part in 0..40 {
        let changes = (0..1000).map(|number| Change::put(format!("hosts/{part:02}/{number:03}"), "10.0.0.1:80"));
        client.apply(Vec::from_iter(changes)).await.expect("applied");
    }

    let few = peak_of_key_list(&dev, &["hosts/0"]);
    for args in [&[][..], &["--json"]] {
        let bytes_per_key = peak_of_key_list(&dev, args).saturating_sub(few) * 1024 / 30_000;
        assert!(bytes_per_key < 800, "{args:?}: {bytes_per_key} bytes");
    }
    let listed: Value =
        serde_json::from_slice(&dev.run(&["key", "list", "--json", "hosts/00/000"]).stdout).expect("JSON");
    assert_eq!(listed["keys"][0]["value"], "10.0.0.1:80");
}
