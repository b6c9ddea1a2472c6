//! The HTTP port of real nodes, tested with curl.

mod access;
mod browser;
mod compacted;
mod cut;
mod dropped;
mod follow;
mod health;
mod keys;
#[cfg(target_os = "linux")]
mod large;
mod locks;
mod monitoring;
mod openapi;
mod ordered_work;
mod preview;
mod records;
mod requests;
mod restored;
mod rights;
mod scheduled;
mod sessions;
mod shares;
mod status_page;
mod stream_reads;
mod stream_sets;
mod topic_work;
mod topics;
mod transactions;
mod ttl;
mod whole_reads;
mod work;

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use graven_test_support::{isolated, skipped};
use serde_json::Value;

use crate::common::{Dev, PATIENCE, finish, wait_for};

#[derive(Debug)]
struct Reply {
    status: u16,
    head: String,
    body: String,
}

impl Reply {
    #[track_caller]
    fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// The `code` in the body of an error response.
    #[track_caller]
    fn code(&self) -> String {
        self.json()["error"]["code"].as_str().unwrap_or_else(|| panic!("no code: {self:?}")).to_owned()
    }

    #[track_caller]
    fn expect(self, status: u16) -> Reply {
        assert_eq!(self.status, status, "{self:?}");
        self
    }
}

/// Runs curl until it exits. The status is 0 if the node was not reached.
fn curl(args: &[&str]) -> Reply {
    let mut command = isolated("curl");
    command.args(["-s", "--max-time", "60", "-D", "/dev/stderr", "-w", "\n%{http_code}"]).args(args);
    let done = finish(&mut command, b"");
    let text = done.text();
    let (body, status) = text.rsplit_once('\n').expect("the status is on the last line");
    Reply { status: status.parse().expect("a number"), head: done.stderr, body: body.to_owned() }
}

/// Whether curl is installed. If not, reports the test as skipped.
pub(crate) fn has_curl() -> bool {
    let found = isolated("curl").arg("--version").output().is_ok_and(|output| output.status.success());
    if !found {
        skipped("curl is not installed");
    }
    found
}

impl Dev {
    /// The URL of a path on a node. Nodes are numbered from 1.
    pub(crate) fn url(&self, node: u16, path: &str) -> String {
        format!("http://localhost:{}{path}", self.base_port + 10 * (node - 1) + 2)
    }
}

/// A running `curl -N` that follows an event stream.
pub(crate) struct Follower {
    curl: Child,
    lines: mpsc::Receiver<String>,
}

impl Follower {
    pub(crate) fn start(args: &[&str]) -> Follower {
        let mut command = isolated("curl");
        let mut curl =
            command.args(["-sN"]).args(args).stdin(Stdio::null()).stdout(Stdio::piped()).spawn().expect("curl starts");
        let stdout = BufReader::new(curl.stdout.take().expect("piped"));
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || stdout.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
        Follower { curl, lines }
    }

    /// Id and data of the next event; `None` when the stream has ended.
    pub(crate) fn event(&self) -> Option<(u64, Value)> {
        let mut id = None;
        loop {
            let line = match self.lines.recv_timeout(PATIENCE) {
                Ok(line) => line,
                Err(mpsc::RecvTimeoutError::Disconnected) => return None,
                Err(mpsc::RecvTimeoutError::Timeout) => panic!("no event came"),
            };
            if let Some(number) = line.strip_prefix("id: ") {
                id = number.parse().ok();
            } else if let Some(data) = line.strip_prefix("data: ") {
                return Some((id.expect("the id comes first"), serde_json::from_str(data).expect("JSON")));
            }
        }
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        let _ = self.curl.kill();
        let _ = self.curl.wait();
    }
}

#[test]
fn the_first_examples_of_the_manual_work() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(3, &["limits.port_threads=3"]);
    // Each node accepts appends and reads, whichever leads.
    for (node, offset) in (1..=3).zip(0..) {
        let reply = curl(&[&dev.url(node, "/v1/log"), "-d", "hello"]).expect(200);
        assert_eq!(reply.body, format!("{{\"first\":{offset},\"last\":{offset}}}\n"));
        let record = curl(&[&dev.url(node % 3 + 1, &format!("/v1/log?from={offset}"))]).expect(200).json();
        assert_eq!((record["offset"].as_u64(), record["text"].as_str()), (Some(offset), Some("hello")));
    }
    let file = dev.dir.join("lines");
    std::fs::write(&file, "{\"a\":1}\n\nnot json\r\n\u{7f}last").expect("written");
    let data = format!("@{}", file.display());
    let lines = ["-H", "content-type: application/x-ndjson", "--data-binary", &data];
    let reply = curl(&[&[dev.url(2, "/v1/log").as_str()], &lines[..]].concat()).expect(200);
    assert_eq!(reply.body, "{\"first\":3,\"last\":6}\n");
    let read = |query: &str| curl(&[&dev.url(3, &format!("/v1/log{query}"))]).expect(200).body;
    let texts: Vec<String> = read("?from=3")
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).expect("JSON")["text"].as_str().expect("text").to_owned())
        .collect();
    assert_eq!(texts, ["{\"a\":1}", "", "not json\r", "\u{7f}last"]);
    assert_eq!(
        read("?from=1&until=5&count=2"),
        dev.run(&["read", "--format", "json", "--from", "1", "--count", "2"]).text()
    );
    assert_eq!(read("?from=end"), "");
    assert_eq!(read("?from=@-1h").lines().count(), 7);
}

#[test]
fn an_append_with_an_idempotency_key_is_stored_once_across_leaders() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(3, &["raft.election_ms=300"]);
    let post = |node: u16, key: &str, body: &str| {
        curl(&[&dev.url(node, "/v1/log"), "-H", &format!("idempotency-key: {key}"), "-d", body])
    };
    let first = post(1, "order-7", "seven").expect(200).body;
    assert_eq!(post(2, "order-7", "seven").expect(200).body, first, "another node, the same offsets");
    assert_eq!(post(3, "order-7", "eight").expect(409).code(), "conflict");
    assert_ne!(post(3, "order-8", "seven").expect(200).body, first, "another key");
    assert_eq!(post(1, &"x".repeat(129), "seven").expect(400).code(), "usage");
    let leader = dev.leader();
    dev.kill(&leader);
    let alive = (1..=3).find(|node| format!("n{node}") != leader).expect("two nodes are left");
    assert_eq!(post(alive, "order-7", "seven").expect(200).body, first, "another leader, the same offsets");
    assert_eq!(curl(&[&dev.url(alive, "/v1/log")]).expect(200).body.lines().count(), 2);
}

#[test]
fn invalid_requests_get_a_specific_error() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &["limits.max_record_bytes=1000"]);
    let log = dev.url(1, "/v1/log");
    curl(&[&log, "-d", "0"]).expect(200);
    let large = "x".repeat(1001);
    let nd = "content-type: application/x-ndjson";
    let requests: [(u16, &str, &[&str]); 14] = [
        (404, "not_found", &[&dev.url(1, "/v1/logs")]),
        (405, "usage", &[&log, "-X", "DELETE"]),
        (405, "usage", &[&dev.url(1, "/v1/status"), "-d", "x"]),
        (400, "out_of_range", &[&format!("{log}?from=7")]),
        (400, "usage", &[&format!("{log}?from=yesterday")]),
        (400, "usage", &[&format!("{log}?form=7")]),
        (400, "usage", &[&format!("{log}?live=ws")]),
        (400, "usage", &[&log, "-H", nd, "--data-binary", ""]),
        (400, "usage", &[&format!("{log}?live=sse"), "-H", "last-event-id: x"]),
        (413, "too_large", &[&log, "-d", &large]),
        (413, "too_large", &[&log, "-H", nd, "--data-binary", &format!("a\n{large}")]),
        (413, "too_large", &[&log, "-H", "transfer-encoding: chunked", "-d", &large]),
        (409, "conflict", &[&format!("{log}?expect=7"), "-d", "x"]),
        (409, "conflict", &[&format!("{log}?expect=0"), "-d", "x"]),
    ];
    for (status, code, args) in requests {
        let reply = curl(args);
        assert_eq!((reply.status, reply.code().as_str()), (status, code), "{args:?}: {reply:?}");
        assert_eq!(reply.json()["error"]["outcome"], "refused", "{args:?}");
    }
    assert_eq!(curl(&[&log]).expect(200).body.lines().count(), 1, "refused requests append nothing");
    dev.run(&["trim", "--before", "1"]).expect(0);
    let gone = curl(&[&format!("{log}?from=0")]).expect(410);
    assert_eq!((gone.code().as_str(), gone.json()["error"]["details"]["first_offset"].as_u64()), ("trimmed", Some(1)));
}

#[test]
fn a_node_without_an_http_address_opens_no_port() {
    if !has_curl() {
        return;
    }
    let mut dev = Dev::start(1, &["limits.port_threads=3"]);
    assert!(dev.stop().success());
    let config = std::fs::read_to_string(dev.config("n1")).expect("read");
    let without = config.lines().filter(|line| !line.starts_with("http = ")).collect::<Vec<_>>().join("\n");
    assert_ne!(config.lines().count(), without.lines().count());
    std::fs::write(dev.config("n1"), without).expect("written");
    // The port is in use, which must not matter to a node without an HTTP port.
    let taken = std::net::TcpListener::bind(("127.0.0.1", dev.base_port + 2)).expect("the port is free");
    dev.resume(&[]).expect("the node starts");
    drop(taken);
    dev.run_with(&["append"], b"one\n").expect(0);
    assert_eq!(curl(&[&dev.url(1, "/livez")]).status, 0);
}

/// Repeats a request until it gets this status.
fn wait_for_status(status: u16, args: &[&str]) -> Reply {
    wait_for(&format!("status {status} of {args:?}"), || Some(curl(args)).filter(|reply| reply.status == status))
}

/// Time limit for requests that need no leader.
const AT_ONCE: Duration = Duration::from_secs(5);

#[test]
fn an_append_through_any_node_returns_a_receipt() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(3, &[]);
    dev.run(&["stream", "create", "orders"]).expect(0);
    for (node, path) in (1..=3).flat_map(|node| [(node, "/v1/log"), (node, "/v1/stream/orders")]) {
        let url = dev.url(node, &format!("{path}?receipt=true"));
        let reply = curl(&[&url, "-H", "content-type: application/octet-stream", "-d", "hello"]).expect(200);
        assert_eq!(reply.json()["stream"].is_null(), path == "/v1/log");
        dev.run(&["verify", &reply.body]).expect(0);
    }
    curl(&[&dev.url(1, "/v1/log?receipt=yes"), "-d", "hello"]).expect(400);
}
