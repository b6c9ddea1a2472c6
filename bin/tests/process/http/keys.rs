//! The key-value store over HTTP.

use std::time::Instant;

use serde_json::json;

use super::{Follower, curl, has_curl};
use crate::common::{Dev, PATIENCE, wait_for};

#[test]
fn any_node_changes_reads_and_watches_keys() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(3, &[]);
    let key = |node: u16, rest: &str| dev.url(node, &format!("/v1/keys/{rest}"));
    for (node, revision) in (1..=3).zip(1..) {
        let put = curl(&["-X", "PUT", &key(node, "db/url"), "-d", &format!("X{node}")]).expect(200);
        assert_eq!(put.body, format!("{{\"revision\":{revision}}}\n"));
        let got = curl(&[&key(node % 3 + 1, "db/url")]).expect(200);
        assert_eq!(got.body, format!("X{node}"));
        assert!(got.head.contains(&format!("graven-revision: {revision}")), "{}", got.head);
    }
    let watch = Follower::start(&[&key(2, "db/?watch=3")]);
    assert_eq!(
        curl(&["-X", "PUT", &key(1, "db/url?if=1"), "-d", "Y"]).expect(409).json()["error"]["details"]["revision"],
        3
    );
    curl(&["-X", "PUT", &key(1, "elsewhere"), "-d", "1"]).expect(200);
    curl(&["-X", "PUT", &key(1, "db/a%20b?if=0"), "-d", "a\n\nid: 9\n"]).expect(200);
    curl(&["-X", "DELETE", &key(3, "db/url?if=3")]).expect(200);
    assert_eq!(watch.event(), Some((5, json!({"key": "db/a b", "revision": 5, "value": "a\n\nid: 9\n"}))));
    assert_eq!(watch.event(), Some((6, json!({"key": "db/url", "revision": 6, "deleted": true}))));
    assert_eq!(curl(&[&key(2, "db/url")]).expect(404).code(), "not_found");
    let list = curl(&[&key(2, "db/?list")]).expect(200);
    assert_eq!((list.body.lines().count(), list.json()["key"].as_str()), (1, Some("db/a b")));
    assert_eq!(curl(&[&dev.url(1, "/v1/keys")]).expect(200).body.lines().count(), 2);
    for (status, args) in [
        (400, vec!["-X", "PUT", "-d", "x", &*key(1, "")]),
        (400, vec![&*key(1, "db/?watch=x")]),
        (400, vec!["-X", "DELETE", &*key(1, "a?fi=3")]),
        (405, vec!["-d", "x", &*key(1, "a")]),
    ] {
        assert_eq!(curl(&args).status, status, "{args:?}");
    }
}

#[test]
fn any_node_changes_several_keys_at_once() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(3, &[]);
    for node in 1..=3 {
        let lines =
            format!("{{\"key\":\"n\",\"value\":\"{node}\"}}\n{{\"key\":\"only/{node}\",\"value\":\"\",\"if\":0}}");
        let apply = || curl(&[&dev.url(node, "/v1/keys"), "--data-binary", &lines]);
        assert_eq!(apply().expect(200).json()["revision"], 2 * node);
        assert_eq!(apply().expect(409).json()["error"]["details"]["key"], format!("only/{node}"));
    }
    curl(&[&dev.url(1, "/v1/keys"), "-d", "{}"]).expect(400);
}

#[test]
fn a_watch_of_quiet_keys_keeps_its_place() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &[]);
    let key = |node: u16, rest: &str| dev.url(node, &format!("/v1/keys/{rest}"));
    curl(&["-X", "PUT", &key(1, "cfg/a"), "-d", "1"]).expect(200);
    let watch = Follower::start(&[&key(1, "cfg/?watch=0")]);
    assert_eq!(watch.event(), Some((1, json!({"key": "cfg/a", "revision": 1, "value": "1"}))));
    let large = dev.dir.join("large");
    std::fs::write(&large, vec![b'x'; 1 << 20]).expect("written");
    let data = format!("@{}", large.display());
    let mut last = 0;
    for _ in 0..10 {
        let put = curl(&["-X", "PUT", &key(1, "busy"), "--data-binary", &data]).expect(200);
        last = put.json()["revision"].as_u64().expect("a number");
    }
    wait_for("the node to forget the first change", || (curl(&[&key(1, "cfg/?watch=0")]).status == 410).then_some(()));
    // The position is an event without data: `EventSource` stores its id and delivers nothing.
    let (position, deadline) = (format!("id: {last}"), Instant::now() + PATIENCE);
    while watch
        .lines
        .recv_timeout(deadline.saturating_duration_since(Instant::now()))
        .expect("an event with the position")
        != position
    {}
    let resumed = Follower::start(&[&key(1, "cfg/?watch=0"), "-H", &format!("last-event-id: {last}")]);
    let put = curl(&["-X", "PUT", &key(1, "cfg/a"), "-d", "2"]).expect(200).json();
    let revision = put["revision"].as_u64().expect("a number");
    assert_eq!(resumed.event(), Some((revision, json!({"key": "cfg/a", "revision": revision, "value": "2"}))));
    curl(&[&key(1, "cfg/?watch=0"), "-H", "last-event-id: x"]).expect(400);
    curl(&[&key(1, &format!("cfg/?watch={}", u64::MAX))]).expect(409);
}
