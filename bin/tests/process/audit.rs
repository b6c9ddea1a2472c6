//! The audit log and receipts.

use std::path::Path;

use serde_json::{Value, json};

use crate::backup::restore_command;
use crate::bare_cluster::{Bare, SMALL_SEGMENTS};
use crate::common::{Dev, finish, run, wait_for};

fn parse(lines: &str) -> Vec<Value> {
    lines.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

#[test]
fn events_name_who_made_a_change_and_survive_a_trim_a_node_and_a_restore() {
    let dev = Dev::start(3, &[]);
    dev.run_with(&["append", "--stream", "orders"], b"a\nb\n").expect(0);
    let changes: [&[&str]; 8] = [
        &["certs", "token", "deploy", "--role", "read"],
        &["certs", "token", "revoke", "deploy"],
        &["fence", "set", "7"],
        &["stream", "set", "orders", "--keep", "30d"],
        &["stream", "trim", "orders", "--before", "1"],
        // Changes nothing, and is no event.
        &["stream", "trim", "orders", "--before", "1"],
        &["stream", "drop", "orders"],
        &["trim", "--before", "2"],
    ];
    for change in changes {
        dev.run(change).expect(0);
    }
    dev.run(&["stream", "drop", "missing"]).expect(4);
    dev.kill(&dev.leader());
    let by_callers = |lines: &str| Vec::from_iter(parse(lines).into_iter().filter(|it| it["by"] != "automatic"));
    let events = by_callers(&dev.run(&["audit", "--json"]).expect(0).text());
    let kinds: Vec<&Value> = events.iter().map(|event| &event["what"]).collect();
    assert_eq!(kinds, ["token", "revoke", "fence", "retention", "trim", "drop", "trim"]);
    for event in &events {
        assert_eq!((&event["credential"], &event["by"]), (&json!("certificate"), &events[0]["by"]));
        assert!(event["address"].as_str().is_some_and(|address| address.starts_with("127.0.0.1:")), "{event}");
    }
    let first = dev.run(&["audit", "--since", "1h"]).expect(0).text();
    assert_eq!(first.split(' ').next(), events[0]["time"].as_str());
    assert_eq!(dev.run(&["audit", "--since", "2099-01-01T00:00:00Z"]).expect(0).text(), "");

    let temp = tempfile::tempdir().expect("a temporary directory");
    let (backup, restored) = (temp.path().join("backup"), temp.path().join("restored"));
    dev.run(&["backup", text(&backup)]).expect(0);
    finish(&mut restore_command(&backup, &restored, 1), b"").expect(0);
    let mut bare = Bare::over(restored, 1, tempfile::tempdir().expect("a directory"));
    bare.start_all();
    assert_eq!(by_callers(&bare.run(&["audit", "--json"], b"").expect(0).text()), events);
}

#[test]
fn a_receipt_tells_an_old_copy_a_trim_and_a_forgery_from_a_lost_record() {
    let (dev, temp) = (Dev::start(3, &[]), tempfile::tempdir().expect("a temporary directory"));
    let [before, after, restored] = ["before", "after", "restored"].map(|name| temp.path().join(name));
    dev.run_with(&["append", "--stream", "orders"], b"first\n").expect(0);
    dev.run(&["backup", text(&before)]).expect(0);
    let receipt = dev.run_with(&["append", "--stream", "orders", "--receipt"], b"abc\n").expect(0).text();
    dev.run(&["backup", text(&after)]).expect(0);
    let fields = parse(&receipt).remove(0);
    let digest = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
    assert_eq!(
        (&fields["stream"], &fields["offset"], &fields["records"]),
        (&json!("orders"), &json!(1), &json!([digest]))
    );
    assert!(fields["synced"].as_array().is_some_and(|nodes| nodes.len() >= 2), "{fields}");

    for node in ["n1", "n2", "n3"] {
        dev.run(&["verify", &receipt, "--node", node]).expect(0);
    }
    run(["verify", &receipt, "--backup", text(&after)]).expect(0);
    run(["verify", &receipt, "--backup", text(&before)]).expect(3);
    dev.run(&["verify", &receipt.replace("ba7816", "ba7817")]).expect(5);

    // A cluster that was restored from the older backup has lost the record.
    finish(&mut restore_command(&before, &restored, 1), b"").expect(0);
    let mut bare = Bare::over(restored, 1, tempfile::tempdir().expect("a directory"));
    bare.start_all();
    for _ in 0..5 {
        bare.run(&["append", "--stream", "orders"], b"other\n").expect(0);
    }
    bare.run(&["verify", &receipt], b"").expect(6);
    // Another cluster does not know the authority.
    Dev::start(1, &[]).run(&["verify", &receipt]).expect(5);

    dev.run(&["stream", "drop", "orders"]).expect(0);
    let gone = dev.run(&["--json", "verify", &receipt]).expect(4).error();
    assert!(gone["details"]["by"].is_string() && gone["details"]["time"].is_string(), "{gone}");
}

#[test]
fn trims_by_retention_are_one_event_an_hour() {
    let dev = Dev::start(1, &[]);
    dev.run(&["stream", "create", "clicks", "--keep-bytes", "1"]).expect(0);
    let automatic = || dev.run(&["audit"]).expect(0).text().matches("by automatic").count();
    for round in 1..=3 {
        dev.run_with(&["append", "--stream", "clicks"], b"aa\nbb\n").expect(0);
        let info = || parse(&dev.run(&["stream", "info", "clicks", "--json"]).expect(0).text()).remove(0);
        wait_for("a trim", || (info()["first_offset"] == 2 * round - 1 && automatic() > 0).then_some(()));
    }
    assert_eq!(automatic(), 1);
}

#[test]
fn a_repeated_request_to_remove_the_leader_is_one_event_a_minute() {
    const REQUESTS: usize = 4;
    let mut bare = Bare::made(1, &[SMALL_SEGMENTS]);
    bare.start_all();
    for _ in 0..REQUESTS {
        bare.run(&["member", "remove", "n1"], b"").expect(4);
    }

    let events = parse(&bare.run(&["audit", "--json"], b"").expect(0).text());
    let requested = events.iter().filter(|event| event["target"] == "remove n1 (requested)").count();
    assert!((1..REQUESTS).contains(&requested), "{events:?}");
}
