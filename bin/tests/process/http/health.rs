//! Health, metrics and status.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::Stdio;

use graven_test_support::{isolated, skipped};

use super::{AT_ONCE, curl, has_curl, wait_for_status};
use crate::common::{Dev, wait_for};

#[test]
fn a_node_without_a_leader_is_alive_and_not_ready() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(3, &["raft.election_ms=300"]);
    assert_eq!(wait_for_status(200, &[&dev.url(1, "/readyz")]).body, "ok\n");
    let verbose = curl(&[&dev.url(1, "/readyz?verbose")]).expect(200).body;
    assert!(verbose.lines().filter(|line| line.starts_with("[+]")).count() >= 4, "{verbose}");
    dev.kill("n2");
    dev.kill("n3");
    let reply = wait_for_status(503, &[&dev.url(1, "/readyz")]);
    assert!(reply.body.contains("[-]leader failed"), "{}", reply.body);
    curl(&[&dev.url(1, "/livez"), "--max-time", &AT_ONCE.as_secs().to_string()]).expect(200);
    let status = curl(&[&dev.url(1, "/v1/status")]).expect(200).json();
    assert!(status["leader"].is_null(), "{status}");
    let reachable: Vec<_> =
        status["nodes"].as_array().expect("nodes").iter().map(|it| it["reachable"].clone()).collect();
    assert_eq!(reachable, [true, false, false]);
    let refused = curl(&[&dev.url(1, "/v1/log"), "-d", "x"]).expect(503).json();
    assert_eq!(refused["error"]["outcome"], "refused", "nothing was appended, so the outcome is not unknown");
    let metrics = curl(&[&dev.url(1, "/metrics")]).expect(200).body;
    assert!(metrics.contains("\ngraven_server_has_leader 0\n"), "{metrics}");
}

#[test]
fn every_node_reports_the_same_status_as_the_command() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(3, &["raft.election_ms=1000"]);
    dev.run_with(&["append"], b"one\n").expect(0);
    let keys = |status: &serde_json::Value| -> Vec<String> {
        let node = status["nodes"][0].as_object().expect("a node");
        node.keys().cloned().collect()
    };
    let is_complete = |status: &serde_json::Value| {
        status["nodes"].as_array().expect("nodes").iter().all(|node| !node["http_address"].is_null())
    };
    let command = wait_for("the answers of all nodes", || Some(dev.status()).filter(is_complete));
    for node in 1..=3 {
        let status = wait_for("the answers of all nodes", || {
            Some(curl(&[&dev.url(node, "/v1/status")]).expect(200).json()).filter(is_complete)
        });
        assert_eq!(keys(&status), keys(&command), "node {node}");
        assert_eq!((&status["leader"], &status["cluster_id"]), (&command["leader"], &command["cluster_id"]));
        let http: Vec<_> =
            status["nodes"].as_array().expect("nodes").iter().map(|it| it["http_address"].clone()).collect();
        let ports = [2, 12, 22].map(|port| format!("127.0.0.1:{}", dev.base_port + port));
        assert_eq!(http, ports);
    }
}

#[test]
fn metrics_are_valid_for_prometheus() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(3, &[]);
    dev.run_with(&["append", "--batch", "1"], "x\n".repeat(64).as_bytes()).expect(0);
    let leader = dev.leader()[1..].parse().expect("a number");
    let text = wait_for("appends to be counted", || {
        let text = curl(&[&dev.url(leader, "/metrics")]).expect(200).body;
        text.contains("\ngraven_append_duration_seconds_count").then_some(text)
    });
    for name in [
        "graven_server_has_leader 1",
        "graven_server_is_leader 1",
        "graven_log_next_offset 64",
        "graven_records_acked_total 64",
        "graven_disk_wal_fsync_duration_seconds_bucket{le=\"0.001024\"}",
        "graven_commit_duration_seconds_count 64",
        "graven_network_peer_round_trip_time_seconds_sum",
        "graven_certificate_expiry_timestamp_seconds",
        "process_cpu_seconds_total",
    ] {
        assert!(text.contains(&format!("\n{name}")), "{name} is missing: {text}");
    }
    let started = || {
        let text = curl(&[&dev.url(leader, "/metrics")]).expect(200).body;
        text.lines().find(|line| line.starts_with("process_start_time_seconds ")).expect("the metric exists").to_owned()
    };
    let first = started();
    assert!((0..20).all(|_| started() == first), "the start time of a process is constant");
    let Ok(mut promtool) =
        isolated("promtool").args(["check", "metrics"]).stdin(Stdio::piped()).stderr(Stdio::piped()).spawn()
    else {
        return skipped("promtool is not installed");
    };
    promtool.stdin.take().expect("piped").write_all(text.as_bytes()).expect("promtool reads its input");
    let done = promtool.wait_with_output().expect("promtool exits");
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
}

/// Monitoring must reach a node whose callers use all connections.
#[test]
fn health_is_answered_beyond_the_limit_of_connections() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &["http.connections=4"]);
    let callers: Vec<TcpStream> =
        (0..4).map(|_| TcpStream::connect(("127.0.0.1", dev.base_port + 2)).expect("connected")).collect();
    wait_for_status(429, &[&dev.url(1, "/v1/log")]);
    curl(&[&dev.url(1, "/livez")]).expect(200);
    curl(&[&dev.url(1, "/metrics")]).expect(200);
    drop(callers);
    wait_for_status(200, &[&dev.url(1, "/v1/log")]);
}

#[test]
fn a_malformed_request_closes_only_its_own_connection() {
    let dev = Dev::start(1, &[]);
    for bytes in [&b"\x16\x03\x01\x02\x00\x01\x00"[..], b"GET / HTTP/9.9\r\n\r\n", &[0; 70_000]] {
        let mut stream = TcpStream::connect(("127.0.0.1", dev.base_port + 2)).expect("connected");
        // The node may close the connection before it has read everything.
        let _ = stream.write_all(bytes);
        let _ = stream.shutdown(std::net::Shutdown::Write);
        let mut answer = Vec::new();
        let _ = stream.read_to_end(&mut answer);
        let answer = String::from_utf8_lossy(&answer).into_owned();
        assert!(answer.is_empty() || answer.contains(" 4") || answer.contains(" 505"), "{answer}");
    }
    dev.run_with(&["append"], b"one\n").expect(0);
}

#[test]
fn a_removed_node_says_why_it_has_no_leader() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(3, &[]);
    // On a busy host, the leader may not have heard both other voters yet.
    wait_for("the removal", || (dev.run(&["member", "remove", "n3"]).code() == 0).then_some(()));
    for path in ["/readyz", "/v1/status"] {
        wait_for(path, || curl(&[&dev.url(3, path)]).body.contains("not a member").then_some(()));
    }
    // Both wait some seconds for a leader.
    let log = dev.url(3, "/v1/log");
    std::thread::scope(|scope| {
        for args in [vec![&*log], vec![&log, "-d", "x"]] {
            scope.spawn(move || assert!(curl(&args).expect(503).body.contains("not a member"), "{args:?}"));
        }
    });
}
