//! A read over HTTP gives everything that it asked for, or fails.

use super::{Follower, Reply, curl, has_curl};
use crate::common::{Dev, PATIENCE};

fn graven(dev: &Dev, command: &str, input: &str) {
    dev.run_with(&Vec::from_iter(command.split(' ')), input.as_bytes()).expect(0);
}

fn get(dev: &Dev, path: &str) -> Reply {
    curl(&[&dev.url(1, path)])
}

/// The ids of all events in a response, in order.
pub(super) fn event_ids(body: &str) -> Vec<&str> {
    body.lines().filter_map(|line| line.strip_prefix("id: ")).collect()
}

/// The first line of an event stream that begins with `start`.
fn line_with(follower: &Follower, start: &str) -> String {
    let mut lines = std::iter::repeat_with(|| follower.lines.recv_timeout(PATIENCE).expect("the line comes"));
    lines.find(|line| line.starts_with(start)).expect("the iterator is endless")
}

#[test]
fn a_topic_is_read_only_as_a_topic_or_by_partition() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    graven(&dev, "stream create t --type text/plain", "");
    graven(&dev, "append --stream t", "a\n");

    let paths = ["/v1/log?stream=t&live=sse", "/v1/stream/t?offset=-1&live=sse"];
    let followers = paths.map(|path| Follower::start(&[&dev.url(1, path)]));
    let ids = followers.each_ref().map(|follower| line_with(follower, "id: "));
    let partition = Follower::start(&[&dev.url(1, "/v1/log?topic=t&partition=0&live=sse")]);
    partition.event().expect("the first record");

    graven(&dev, "stream set t --partitions 2", "");
    curl(&[&dev.url(1, "/v1/stream/t?partition=0"), "-Hcontent-type: text/plain", "-db"]).expect(204);
    assert_eq!(partition.event().expect("the second record").1["text"], "b");
    for ((path, follower), id) in paths.iter().zip(&followers).zip(ids) {
        assert!(line_with(follower, ": {").contains(r#""code":"conflict""#), "{path}");
        assert_eq!(curl(&[&dev.url(1, path), &format!("-Hlast-event-{id}")]).expect(409).code(), "conflict");
    }

    let requests = [
        ("GET", "/v1/log"),
        ("GET", "/v1/cursors"),
        ("POST", "/v1/cursors/c"),
        ("GET", "/v1/cursors/c"),
        ("POST", "/v1/work/w"),
    ];
    for (method, path) in requests {
        let refused = curl(&["-X", method, &dev.url(1, &format!("{path}?stream=t"))]).expect(400);
        assert!(refused.body.contains("topic=t&partition=0"), "{refused:?}");
        curl(&["-X", method, &dev.url(1, &format!("{path}?topic=t&partition=0"))]).expect(200);
    }
    assert_eq!(get(&dev, "/v1/stream/t").expect(400).code(), "usage");
    assert_eq!(get(&dev, "/v1/stream/t?partition=0").expect(200).body, "ab");
    assert_eq!(get(&dev, "/v1/stream/t?partition=1").expect(200).body, "");
    get(&dev, "/v1/stream/t?partition=2").expect(404);
}

#[test]
fn a_reconnecting_browser_fails_only_for_trims_since_its_start() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    graven(&dev, "stream create t --partitions 2", "");
    graven(&dev, "append --stream t", "a\nb\n");
    graven(&dev, "append --stream t/1", "gone\nc\nd\n");
    graven(&dev, "stream trim t/1 --before 1", "");

    let paths = ["topic=t", "prefix=t", "topic=t&from=-4"].map(|source| {
        let path = format!("/v1/log?{source}&live=sse&until=5");
        let events = get(&dev, &path).expect(200).body;
        format!("{path}&lastEventId={}", event_ids(&events)[1])
    });
    for path in &paths {
        let events = get(&dev, path).expect(200).body;
        assert!(events.matches("data: ").count() == 3 && !events.contains("trimmed"), "{events}");
    }

    graven(&dev, "stream trim t/1 --before 2", "");
    for path in &paths {
        assert_eq!(get(&dev, path).expect(410).code(), "trimmed");
    }
}

#[test]
fn a_start_at_a_time_fails_for_later_trims_or_reports_them() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    graven(&dev, "append --stream s", "gone\nkept\n");
    graven(&dev, "stream trim s --before 1", "");

    for source in ["stream=s", "topic=s", "prefix=s"] {
        let path = format!("/v1/log?{source}&from=@-1h");
        assert_eq!(get(&dev, &path).expect(410).code(), "trimmed");

        let lines = get(&dev, &format!("{path}&skip_trimmed=true")).expect(200).body;
        assert!(lines.starts_with(r#"{"trimmed":"#) && lines.lines().count() == 2, "{lines}");
        get(&dev, &format!("/v1/log?{source}&live=sse&until=@-1h")).expect(204);
    }
}
