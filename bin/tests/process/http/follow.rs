//! Following the log as server-sent events.

use std::time::{SystemTime, UNIX_EPOCH};

use super::{Follower, curl, has_curl};
use crate::backup::rfc3339;
use crate::common::{Dev, PATIENCE, wait_for};

#[test]
fn a_follower_continues_at_another_node_after_a_failure() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(3, &["raft.election_ms=300", "limits.port_threads=3"]);
    let leader = dev.leader();
    let of = |name: &str| name[1..].parse::<u16>().expect("a number");
    let alive = (1..=3).find(|node| *node != of(&leader)).expect("two followers");
    let append = |node: u16, count: u64| {
        for _ in 0..count {
            // While there is no leader, the append is refused and retried. The key makes retries
            // safe.
            let key = format!("idempotency-key: {}", rand::random::<u64>());
            wait_for("a leader", || {
                (curl(&[&dev.url(node, "/v1/log"), "-H", &key, "-d", "x"]).status == 200).then_some(())
            });
        }
    };
    append(alive, 20);
    let follower = Follower::start(&[&dev.url(of(&leader), "/v1/log?live=sse&from=5")]);
    let mut seen: Vec<u64> = (5..20).map(|_| follower.event().expect("an event arrives").0).collect();
    append(alive, 5);
    seen.extend((0..5).map(|_| follower.event().expect("an event arrives").0));
    dev.kill(&leader);
    assert!(follower.event().is_none(), "the stream ends with its node");
    append(alive, 5);
    let last = format!("last-event-id: {}", seen.last().expect("events"));
    let follower = Follower::start(&[&dev.url(alive, "/v1/log?live=sse&from=0"), "-H", &last]);
    seen.extend((0..5).map(|_| follower.event().expect("an event arrives").0));
    assert_eq!(seen, (5..30).collect::<Vec<u64>>());
}

/// Followers start at different offsets, and new records arrive while they catch up.
#[test]
fn followers_from_all_places_get_everything_once() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    let lines: String = (0..3000).map(|nth| format!("{nth}\n")).collect();
    dev.run_with(&["append", "--batch", "7"], lines.as_bytes()).expect(0);
    let url = dev.url(1, "/v1/log?live=sse&from=");
    let followers: Vec<_> =
        (0..12).map(|nth| (nth * 250, Follower::start(&[&format!("{url}{}", nth * 250)]))).collect();
    dev.run_with(&["append", "--batch", "3"], lines.as_bytes()).expect(0);
    for (from, follower) in followers {
        for offset in from..6000 {
            let (id, data) = follower.event().expect("an event arrives");
            let text = (offset % 3000).to_string();
            assert_eq!((id, data["offset"].as_u64(), data["text"].as_str()), (offset, Some(offset), Some(&text[..])));
        }
    }
}

#[test]
fn what_users_store_stays_text() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    let payload = "a\r\ndata: b\n\nid: 99\n\n</script><script>alert(1)</script>\n# HELP x\n\u{2028}\0";
    let file = dev.dir.join("payload");
    std::fs::write(&file, payload).expect("written");
    curl(&[&dev.url(1, "/v1/log"), "--data-binary", &format!("@{}", file.display())]).expect(200);
    let follower = Follower::start(&[&dev.url(1, "/v1/log?live=sse")]);
    let (id, data) = follower.event().expect("an event arrives");
    assert_eq!((id, data["text"].as_str()), (0, Some(payload)));
    let reply = curl(&[&dev.url(1, "/v1/log")]).expect(200);
    assert_eq!((reply.body.lines().count(), reply.json()["text"].as_str()), (1, Some(payload)));
    for header in
        ["content-security-policy: sandbox", "x-content-type-options: nosniff", "content-type: application/x-ndjson"]
    {
        assert!(reply.head.contains(header), "{header}: {}", reply.head);
    }
}

#[test]
fn followers_pass_trimmed_records_only_if_they_ask_to() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    dev.run_with(&["append"], b"0\n1\n2\n3\n").expect(0);
    dev.run(&["trim", "--before", "2"]).expect(0);
    assert_eq!(curl(&[&dev.url(1, "/v1/log?live=sse&from=0")]).expect(410).code(), "trimmed");
    let resume = |more: &str| curl(&[&dev.url(1, &format!("/v1/log?live=sse&until=4{more}")), "-Hlast-event-id: 0"]);
    assert_eq!(resume("").expect(410).code(), "trimmed");
    let resumed = resume("&skip_trimmed=true").expect(200).body;
    let gap = "id: 1\ndata: {\"trimmed\":{\"from\":1,\"to\":2}}\n\nid: 1@0\n\nid: 2\n";
    assert!(resumed.contains(gap), "{resumed}");
    let done = curl(&[&dev.url(1, "/v1/log?live=sse&until=4"), "-H", "last-event-id: 3"]);
    assert_eq!((done.status, done.body.as_str()), (204, ""), "a browser does not reconnect after a 204");
    let some = curl(&[&dev.url(1, "/v1/log?live=sse&until=4&count=1")]).expect(200).body;
    assert!(some.starts_with("retry: 1000\n\nid: 2\ndata: {") && some.ends_with("}\n\nid: 2@0\n\n"), "{some}");
}

#[test]
fn a_follower_until_a_time_ends_then_although_it_got_no_record() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    dev.run(&["stream", "create", "chat"]).expect(0);
    dev.run_with(&["append", "--stream", "chat"], b"before\n").expect(0);

    for source in ["", "&stream=chat", "&prefix=ch"] {
        // A request that arrives after its time gets 204, and is repeated.
        let events = wait_for("a read that begins in time", || {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970");
            let until = rfc3339(now.as_millis() as u64 + 2000);
            let url = dev.url(1, &format!("/v1/log?live=sse&from=end&until=@{until}{source}"));
            Some(curl(&[&url, "--limit-rate", "10k"])).filter(|reply| reply.status != 204)
        });

        let body = events.expect(200).body;
        let ids = body.lines().filter(|line| line.starts_with("id:")).count();
        assert!((1..=2).contains(&ids) && !body.contains("data:"), "{ids} events from {source:?}");
    }
}

/// The id of the next event without data. Browsers store such ids too, and send the last one when
/// they reconnect.
fn id_without_data(follower: &Follower) -> String {
    let next = || follower.lines.recv_timeout(PATIENCE).expect("an id comes");
    let id = std::iter::repeat_with(next).find_map(|line| line.strip_prefix("id: ").map(str::to_owned));
    assert_eq!(next(), "", "the event ends without data");
    id.expect("the iterator is endless")
}

#[test]
fn a_follower_that_had_no_record_yet_does_not_lose_its_place() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    let queries = ["from=end", "from=end&stream=s", "from=end&until=100"];
    dev.run(&["stream", "create", "s"]).expect(0);
    for (round, query) in queries.into_iter().cycle().take(6).enumerate() {
        let url = dev.url(1, &format!("/v1/log?live=sse&{query}"));
        let id = id_without_data(&Follower::start(&[&url]));
        let missed = format!("missed-{round}");
        let stream: &[&str] = if query.contains("stream") { &["--stream", "s"] } else { &[] };
        dev.run_with(&[&["append"], stream].concat(), missed.as_bytes()).expect(0);
        let resumed = Follower::start(&[&url, "-H", &format!("last-event-id: {id}")]);
        assert_eq!(resumed.event().expect("an event arrives").1["text"], missed, "{query} after {id}");
    }
}

#[test]
fn a_follower_of_a_dropped_topic_cannot_resume_in_its_successor() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    let url = dev.url(1, "/v1/log?live=sse&topic=t&until=100");
    dev.run(&["stream", "create", "t"]).expect(0);
    let last = format!("last-event-id: {}", id_without_data(&Follower::start(&[&url])));

    dev.run_with(&["append", "--topic", "t"], b"unread").expect(0);
    assert_eq!(Follower::start(&[&url, "-H", &last]).event().expect("an event arrives").1["text"], "unread");

    dev.run(&["stream", "drop", "t"]).expect(0);
    dev.run(&["stream", "create", "t"]).expect(0);
    curl(&[&url, "-H", &last]).expect(410);
}

/// After any status but 200, an `EventSource` gives up for good, although a leader may be back
/// within a second.
#[test]
fn followers_reconnect_while_there_is_no_leader() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(3, &["raft.election_ms=300", "limits.port_threads=3"]);
    let stream = dev.url(1, "/v1/stream/s");
    curl(&["-X", "PUT", &stream]).expect(201);
    dev.kill("n2");
    dev.kill("n3");
    wait_for("the node to lose its leader", || (curl(&[&dev.url(1, "/readyz")]).status == 503).then_some(()));
    let paths = ["/v1/log?live=sse&from=end", "/v1/stream/s?live=sse&offset=now"];
    let asked = paths.map(|path| {
        let url = dev.url(1, path);
        std::thread::spawn(move || curl(&[&url]))
    });
    let lists = ["/v1/cursors?lagging", "/v1/groups?lagging"].map(|path| {
        let url = dev.url(1, path);
        std::thread::spawn(move || curl(&[&url]))
    });
    for list in lists {
        list.join().expect("no panic").expect(503);
    }
    for reply in asked {
        let reply = reply.join().expect("no panic").expect(200);
        assert!(reply.head.contains("content-type: text/event-stream"), "{reply:?}");
        assert!(reply.body.contains("retry: 1000\n\n: {\"error\""), "{reply:?}");
    }
    assert_eq!(
        curl(&[&dev.url(1, "/v1/log")]).expect(503).code(),
        "unavailable",
        "requests without events get the error"
    );
}

#[test]
fn event_streams_disable_proxy_buffering() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    curl(&["-X", "PUT", &dev.url(1, "/v1/stream/s")]).expect(201);
    for (path, is_live) in [
        ("/v1/log?from=end&live=sse", true),
        ("/v1/keys/?watch=0", true),
        ("/v1/stream/s?offset=-1&live=sse", true),
        ("/v1/log", false),
    ] {
        let head = Follower::start(&["-i", &dev.url(1, path)]);
        let lines =
            std::iter::from_fn(|| head.lines.recv_timeout(PATIENCE).ok().filter(|line| !line.trim().is_empty()));
        let asks = lines.collect::<Vec<_>>().iter().any(|line| line.trim() == "x-accel-buffering: no");
        assert_eq!(asks, is_live, "{path}");
    }
}
