//! Truncated responses must not look complete to their callers.

use std::io::Read as _;
use std::process::{Child, Stdio};

use graven_test_support::isolated;

use super::access::Secured;
use super::whole_reads::event_ids;
use super::{curl, has_curl};
use crate::common::{Dev, PATIENCE, signal, wait_for, wait_for_exit};

/// 20 MB, more than the buffers between a node and its caller hold.
fn lines() -> Vec<u8> {
    format!("{:01000}\n", 7).repeat(20_000).into_bytes()
}

/// Starts a read and takes only the first records, so that backpressure stops the rest.
fn begin_to_read(args: &[&str]) -> Child {
    let mut command = isolated("curl");
    let mut reader = command.arg("-sS").args(args).stdout(Stdio::piped()).spawn().expect("curl starts");
    reader.stdout.as_mut().expect("piped").read_exact(&mut [0; 1000]).expect("the first record comes");
    reader
}

/// Reads the rest. Returns whether curl saw a complete response.
fn looks_complete(mut reader: Child) -> bool {
    let mut rest = reader.stdout.take().expect("piped");
    std::io::copy(&mut rest, &mut std::io::sink()).expect("a pipe");
    wait_for_exit(&mut reader, PATIENCE).success()
}

#[test]
fn a_read_that_is_cut_off_by_a_revoked_token_does_not_look_complete() {
    if !has_curl() {
        return;
    }
    let cluster = Secured::start();
    cluster.graven_with(&["append", "--batch", "1000"], &lines()).expect(0);
    let token = cluster.graven(&["certs", "token", "reader", "--role", "read"]).expect(0).text();
    let (bearer, ca) = (format!("authorization: Bearer {}", token.trim()), cluster.path("ca.crt"));
    let url = format!("https://127.0.0.1:{}/v1/log", cluster.base_port + 2);
    let ca = ca.display().to_string();
    // TLS cannot negotiate HTTP/1.0, so a client that speaks it sends no ALPN.
    let versions = [("--http1.0", "--no-alpn"), ("--http1.1", "--alpn"), ("--http2", "--alpn")];
    // The rate limit keeps curl from buffering the whole HTTP/2 response at once.
    let common = [url.as_str(), "--cacert", &ca, "-H", &bearer, "--limit-rate", "2M"];
    let readers = versions.map(|(version, alpn)| (version, begin_to_read(&[&common[..], &[version, alpn]].concat())));
    cluster.graven(&["certs", "token", "revoke", "reader"]).expect(0);
    wait_for("the node to refuse the token", || (cluster.curl(1, &["-H", &bearer]).status == 401).then_some(()));
    for (version, reader) in readers {
        assert!(!looks_complete(reader), "{version}: curl reports a truncated response as complete");
    }
}

#[test]
fn a_read_that_a_trim_overtakes_fails_unless_it_skips() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    dev.run_with(&["append", "--batch", "1000", "--stream", "s"], &lines()).expect(0);
    let begin = |query: &str| begin_to_read(&[&dev.url(1, &format!("/v1/log?{query}"))]);
    let failing = ["", "stream=s", "topic=s", "prefix=s&live=sse&until=end"].map(|query| (query, begin(query)));
    let skipping = begin("topic=s&skip_trimmed=true");
    let mut follower = begin("topic=s&live=sse");

    dev.run(&["trim", "--before", "19999"]).expect(0);
    for (query, reader) in failing {
        assert!(!looks_complete(reader), "{query}");
    }
    assert!(looks_complete(skipping));

    let mut events = String::new();
    follower.stdout.take().expect("piped").read_to_string(&mut events).expect("text");
    wait_for_exit(&mut follower, PATIENCE);
    assert!(events.trim_end().lines().next_back().is_some_and(|line| line.contains(r#""code":"trimmed""#)));

    let last = event_ids(&events).pop().expect("an id");
    curl(&[&dev.url(1, &format!("/v1/log?topic=s&live=sse&lastEventId={last}"))]).expect(410);
}

#[test]
fn a_read_from_a_node_that_stops_does_not_look_complete() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    dev.run_with(&["append", "--batch", "1000", "--stream", "s"], &lines()).expect(0);
    let begin = |path: &'static str| {
        ["--http1.0", "--http1.1", "--http2-prior-knowledge"]
            .map(|version| (path, version, begin_to_read(&[&dev.url(1, path), version])))
    };
    let readers = [begin("/v1/log"), begin("/v1/stream/s")];
    signal(dev.node_pid("n1").expect("the node runs"), rustix::process::Signal::TERM);
    wait_for("the node to exit", || dev.node_pid("n1").is_none().then_some(()));
    for (path, version, reader) in readers.into_iter().flatten() {
        assert!(!looks_complete(reader), "{path} {version}: curl reports a truncated response as complete");
    }
}
