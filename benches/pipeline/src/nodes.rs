//! The measured processes, and the processor time of their threads.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{Result, rounded};

/// The threads whose work more processors cannot divide.
const SERIAL_THREADS: [&str; 3] = ["graven-protocol", "graven-log", SENDER];
/// A node has one such thread for each follower. They are reported one by one, with their ids.
const SENDER: &str = "graven-send";
/// Processes count as idle if they use less than a twentieth of a processor for this long.
const IDLE_FOR: Duration = Duration::from_millis(500);
const IDLE_WAIT_MAX: Duration = Duration::from_secs(10);

/// Three nodes of `graven dev`, stopped on drop.
#[derive(Debug)]
pub(crate) struct Dev {
    pub(crate) broker: String,
    pub(crate) pids: Vec<u32>,
    process: Child,
    _dir: TempDir,
}

impl Dev {
    pub(crate) fn start(program: &str, base_port: u16) -> Result<Dev> {
        let dir = TempDir::new()?;
        let mut command = Command::new(program);
        command.args(["dev", "-q", "--set", "http.plain=true", "--base-port", &base_port.to_string(), "--dir"]);
        let process = command.arg(dir.path().join("cluster")).stdout(Stdio::piped()).spawn()?;
        let mut dev = Dev { broker: format!("127.0.0.1:{}", base_port + 3), pids: Vec::new(), process, _dir: dir };
        let mut line = String::new();
        BufReader::new(dev.process.stdout.as_mut().ok_or("no output")?).read_line(&mut line)?;
        if !line.starts_with("ready") {
            return Err("`graven dev` did not start".into());
        }
        let parent = format!("PPid:\t{}\n", dev.process.id());
        let is_node =
            |pid: &u32| fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|status| status.contains(&parent));
        dev.pids = numbers_in("/proc").filter(is_node).collect();
        Ok(dev)
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        // SIGTERM, so that it stops its nodes.
        let _ = Command::new("kill").arg(self.process.id().to_string()).status();
        let _ = self.process.wait();
    }
}

fn numbers_in(dir: &str) -> impl Iterator<Item = u32> + use<> {
    fs::read_dir(dir).into_iter().flatten().filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
}

/// The processor time of threads up to one moment.
#[derive(Debug)]
pub(crate) struct Times {
    at: Instant,
    /// Name and nanoseconds, by the ids of process and thread.
    threads: BTreeMap<(u32, u32), (String, u64)>,
    /// The benchmark's own time. It includes ended threads, and so has a resolution of 10 ms.
    client_ns: u64,
}

impl Times {
    /// The times once the processes are idle, or after [`IDLE_WAIT_MAX`]. A node prepares segments
    /// after a start and after a load, which must not count for the next phase.
    pub(crate) fn when_idle(pids: &[u32]) -> Times {
        let begun = Instant::now();
        let mut before = Times::now(pids);
        let total = |times: &Times| Duration::from_nanos(times.threads.values().map(|(_, ns)| ns).sum());
        loop {
            std::thread::sleep(IDLE_FOR);
            let after = Times::now(pids);
            if total(&after) < total(&before) + IDLE_FOR / 20 || begun.elapsed() > IDLE_WAIT_MAX {
                return after;
            }
            before = after;
        }
    }

    pub(crate) fn now(pids: &[u32]) -> Times {
        let thread = |(pid, tid): (u32, u32)| {
            let read = |file| fs::read_to_string(format!("/proc/{pid}/task/{tid}/{file}")).ok();
            let ns = read("schedstat")?.split(' ').next()?.parse().ok()?;
            Some(((pid, tid), (read("comm")?.trim().to_owned(), ns)))
        };
        let ids = pids.iter().flat_map(|pid| numbers_in(&format!("/proc/{pid}/task")).map(|tid| (*pid, tid)));
        // User and system time are the 12th and 13th field after the name.
        let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
        let ticks = stat.rsplit(") ").take(1).flat_map(|fields| fields.split(' ').skip(11).take(2));
        let client_ns = ticks.flat_map(str::parse::<u64>).sum::<u64>() * 10_000_000;
        Times { at: Instant::now(), threads: ids.filter_map(thread).collect(), client_ns }
    }

    /// The figures of a phase that began at `before`. Times are in microseconds for each record.
    pub(crate) fn since(&self, before: &Times, records: u64) -> Value {
        let each = |ns: u64| ns as f64 / 1e3 / records as f64;
        let mut nodes = BTreeMap::<u32, BTreeMap<String, f64>>::new();
        for (id, (name, ns)) in &self.threads {
            let ns = ns.saturating_sub(before.threads.get(id).map_or(0, |(_, ns)| *ns));
            let name = if name == SENDER { format!("{name} {}", id.1) } else { name.clone() };
            *nodes.entry(id.0).or_default().entry(name).or_default() += each(ns);
        }
        let total = |threads: &BTreeMap<String, f64>| threads.values().sum::<f64>();
        let mut nodes = Vec::from_iter(nodes.into_values());
        nodes.sort_by(|a, b| total(b).total_cmp(&total(a)));
        let mut figures = json!({
            "records_per_second": (records as f64 / (self.at - before.at).as_secs_f64()) as u64,
            "nodes_us": (!nodes.is_empty()).then(|| rounded(nodes.iter().map(total).sum())),
            "client_us": rounded(each(self.client_ns - before.client_ns)),
        });
        let is_serial = |name: &str| SERIAL_THREADS.iter().any(|serial| name.starts_with(serial));
        let serial = nodes.iter().flatten().filter(|(name, _)| is_serial(name)).map(|(_, us)| us);
        if let Some(slowest) = serial.copied().reduce(f64::max) {
            let busy = |threads: &BTreeMap<String, f64>| {
                Value::from_iter(threads.iter().filter(|(_, us)| **us >= 0.01).map(|(name, us)| (name, rounded(*us))))
            };
            // The busiest node comes first. The ceiling is the rate that saturates a serial thread.
            figures["threads_us"] = nodes.iter().map(busy).collect();
            figures["ceiling_per_second"] = json!((1e6 / slowest) as u64);
        }
        figures
    }
}
