//! Keys with values on real nodes: durability, concurrent changes, and gapless watches.

use graven::{Client, ErrorCode, If, Transaction};
use serde_json::{Value, json};

use crate::common::{Dev, connect, run, wait_for};

fn with_client<T>(dev: &Dev, work: impl AsyncFnOnce(Client) -> T) -> T {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime");
    runtime.block_on(async { work(connect(&dev.client).await).await })
}

fn json_of(dev: &Dev, args: &[&str]) -> Value {
    let args: Vec<&str> = ["--json", "key"].iter().chain(args).copied().collect();
    serde_json::from_slice(&dev.run(&args).expect(0).stdout).expect("JSON")
}

#[test]
fn apply_changes_all_keys_or_none() {
    let dev = Dev::start(1, &[]);
    let apply = |lines: &str| dev.run_with(&["--json", "key", "apply"], lines.as_bytes());
    let first = "{\"key\":\"a\",\"value\":\"1\"}\r\n\n{\"key\":\"b\",\"base64\":\"/wA=\",\"if\":0}";
    assert_eq!(dev.run_with(&["key", "apply"], first.as_bytes()).expect(0).text(), "2\n");
    let before = json_of(&dev, &["list"]);
    assert_eq!(before["keys"][1], json!({"key": "b", "revision": 2, "base64": "/wA="}));
    for stale in [
        "{\"key\":\"a\",\"value\":null}\n{\"key\":\"b\",\"value\":\"2\",\"if\":1}",
        r#"{"key":"b","value":"2","if":1}"#,
    ] {
        assert_eq!(apply(stale).expect(4).error()["details"]["key"], "b");
    }
    let twice = "{\"key\":\"a\",\"value\":\"2\"}\n{\"key\":\"a\",\"value\":null}";
    for invalid in [twice, "", r#"{"key":"a"}"#, r#"{"key":"a","value":1}"#, r#"{"key":"a","value":"","fi":1}"#] {
        apply(invalid).expect(2);
    }
    assert_eq!(json_of(&dev, &["list"]), before);
    let changes = [graven::Change::put("c", "3"), graven::Change::delete("b").at(2)];
    assert_eq!(with_client(&dev, async |client| client.apply(changes).await).expect("applied"), 4);
    dev.run(&["key", "get", "b"]).expect(4);
}

#[test]
fn a_transaction_commits_only_at_the_expected_revision_of_a_key() {
    let dev = Dev::start(1, &[]);
    assert_eq!(json_of(&dev, &["put", "price", "5"])["revision"], 1);

    with_client(&dev, async |client| {
        let sale = |key: &str| Transaction::new().change(graven::Change::put(key, "sold"));
        for (key, revision) in [("price", 0), ("price", 2), ("missing", 1)] {
            let error = client.transact(sale("refused").expect_key(key, revision)).await.expect_err("stale");
            assert_eq!(error.code(), ErrorCode::Conflict, "{key} at {revision}");
        }

        let current = sale("accepted").expect_key("price", 1).expect_key("missing", 0);
        client.transact(current).await.expect("both conditions hold");
    });

    dev.run(&["key", "get", "refused"]).expect(4);
    assert_eq!(json_of(&dev, &["get", "accepted"])["value"], "sold");
    assert_eq!(json_of(&dev, &["get", "price"])["revision"], 1);
}

#[test]
fn the_commands_do_as_their_help_says() {
    // A busy machine must not cause an election, which leaves the outcome of a change unknown.
    let dev = Dev::start(3, &["raft.election_ms=3000"]);
    assert_eq!(json_of(&dev, &["put", "db/url", "X"]), json!({"key": "db/url", "revision": 1}));
    assert_eq!(dev.run(&["key", "get", "db/url"]).expect(0).text(), "X\n");
    assert_eq!(json_of(&dev, &["get", "db/url"]), json!({"key": "db/url", "revision": 1, "value": "X"}));
    json_of(&dev, &["put", "db/url", "Y", "--if", "1"]);
    let refused = dev.run(&["--json", "key", "put", "db/url", "Z", "--if", "1"]).expect(4).error();
    assert_eq!((refused["code"].as_str(), refused["details"]["revision"].as_u64()), (Some("conflict"), Some(2)));
    dev.run(&["key", "put", "db/url", "Z", "--if", "0"]).expect(4);
    dev.run_with(&["key", "put", "db/blob", "-", "--if", "0"], &[0xff, 0]).expect(0);
    assert_eq!(dev.run(&["key", "get", "--no-newline", "db/blob"]).expect(0).stdout, [0xff, 0], "byte for byte");
    dev.run(&["key", "put", "other", "1"]).expect(0);
    let (blob, url) = (
        json!({"key": "db/blob", "revision": 3, "base64": "/wA="}),
        json!({"key": "db/url", "revision": 2, "value": "Y"}),
    );
    assert_eq!(json_of(&dev, &["list", "db/"]), json!({"keys": [blob, url], "revision": 4}));
    assert_eq!(dev.run(&["key", "get", "db"]).expect(4).code(), 4);
    assert_eq!(json_of(&dev, &["delete", "db/url", "--if", "2"]), json!({"key": "db/url", "revision": 5}));
    dev.run(&["key", "delete", "db/url"]).expect(4);
    let wrong = dev.run(&["--json", "key", "put", "a\nb", "1"]).expect(2).error();
    assert_eq!(wrong["code"], "usage");
    assert_eq!(
        dev.run_with(&["--json", "key", "put", "a", "-"], &vec![0; (1 << 20) + 1]).expect(4).error()["code"],
        "too_large"
    );

    let dir = dev.dir.to_str().expect("a path");
    run(["certs", "client", "reader", "--role", "read", "--dir", dir]).expect(0);
    let reader = dev.dir.join("client-reader/client.toml");
    let reader = reader.to_str().expect("a path");
    run(["key", "get", "other", "--client", reader]).expect(0);
    run(["key", "put", "other", "2", "--client", reader]).expect(5);
}

#[test]
fn a_value_that_begins_with_a_dash_is_put_as_it_is() {
    let dev = Dev::start(1, &[]);
    for (args, value) in [
        (&["zone", "-05:00"][..], "-05:00\n"),
        (&["--", "zone", "-1"], "-1\n"),
        // The form that the message for the next case advises.
        (&["zone", "--", "--utc"], "--utc\n"),
    ] {
        dev.run(&[&["key", "put"], args].concat()).expect(0);
        assert_eq!(dev.run(&["key", "get", "zone"]).expect(0).text(), value);
    }
    let refused = dev.run(&["key", "put", "zone", "--utc"]).expect(2);
    assert!(refused.stderr.contains("-- --utc"), "{}", refused.stderr);
}

#[test]
fn keys_survive_leaders_restarts_checkpoints_and_installs() {
    let mut dev = Dev::start(3, &["wal.segment_bytes=64K"]);
    let large = "x".repeat(50_000);
    dev.run_with(&["key", "put", "large", "-"], large.as_bytes()).expect(0);
    dev.run(&["key", "put", "early", "1"]).expect(0);
    let get = |dev: &Dev, key: &str| dev.run(&["key", "get", key]);
    let leader = dev.leader();
    dev.kill(&leader);
    wait_for("another leader", || (get(&dev, "early").code() == 0).then_some(()));
    dev.run(&["key", "put", "late", "2", "--if", "0"]).expect(0);

    // The node is down until the entries that it lacks are trimmed. It then needs a checkpoint.
    let line = format!("{}\n", "x".repeat(999));
    for _ in 0..10 {
        dev.run_with(&["append", "--batch", "20"], line.repeat(500).as_bytes()).expect(0);
    }
    let bytes = |dev: &Dev, node: &str| {
        let status = dev.status();
        status["nodes"].as_array()?.iter().find(|it| it["name"] == *node)?["bytes"].as_u64()
    };
    let before = wait_for("a status", || bytes(&dev, &dev.leader()));
    dev.run(&["trim", "--before", "4900"]).expect(0);
    for node in ["n1", "n2", "n3"].into_iter().filter(|node| *node != leader) {
        wait_for("files that go", || bytes(&dev, node).filter(|now| *now < before / 2));
    }
    dev.start_node(&leader);
    wait_for("the leadership", || (dev.run(&["transfer", &leader]).code() == 0).then_some(()));
    assert_eq!(get(&dev, "large").expect(0).text(), large.clone() + "\n");
    assert_eq!(dev.run(&["key", "list"]).expect(0).text().lines().count(), 4, "a line a key");
    for node in ["n1", "n2", "n3"] {
        dev.kill(node);
    }
    for node in ["n1", "n2", "n3"] {
        dev.start_node(node);
    }
    wait_for("a leader", || (get(&dev, "late").code() == 0).then_some(()));
    assert_eq!(get(&dev, "large").expect(0).text(), large + "\n");
    assert_eq!(json_of(&dev, &["get", "early"])["revision"], 2);
    assert_eq!(json_of(&dev, &["put", "early", "3", "--if", "2"])["revision"], 4, "the count goes on");
    with_client(&dev, async |client| {
        let mut watch = client.watch("", 1).await.expect("begun");
        watch.next().await.expect("an answer").expect("the checkpoint has the changes");
    });
}

/// Several clients increment one key, each from the value that it read, while leaders change. A
/// watch sees every step.
#[test]
fn conditional_changes_lose_no_update_and_a_watch_misses_none() {
    let dev = Dev::start(3, &[]);
    with_client(&dev, async |client| {
        let first = client.put("count/shared", "0", If::Revision(0)).await.expect("new");
        let mut watch = client.watch("count/", first).await.expect("watched");
        let count_up = |client: Client| async move {
            let mut done = 0;
            while done < 50 {
                let found = client.get("count/shared").await.expect("read").expect("it is there");
                let value = String::from_utf8(found.value.expect("a value").to_vec()).expect("text");
                let next = value.parse::<u64>().expect("a number") + 1;
                match client.put("count/shared", next.to_string(), If::Revision(found.revision)).await {
                    Ok(_) => done += 1,
                    Err(error) if error.code() == ErrorCode::Conflict => {}
                    // The change may have been made. It is not counted here, but the watch below
                    // sees it.
                    Err(error) => assert_eq!(error.outcome(), graven::Outcome::Unknown, "{error}"),
                }
            }
        };
        let both = [tokio::spawn(count_up(client.clone())), tokio::spawn(count_up(client.clone()))];
        for node in ["n1", "n2", "n3"] {
            // A transfer to a lagging node is refused. The others succeed often enough.
            let _ = client.transfer(node).await;
            tokio::time::sleep(std::time::Duration::from_millis(30)).await;
        }
        for client in both {
            client.await.expect("no panic");
        }
        let last = client.get("count/shared").await.expect("read").expect("it is there");
        let (mut expected, mut revision) = (1, first);
        while revision < last.revision {
            let change = watch.next().await.expect("it goes on").expect("no error");
            assert!(change.revision > revision, "in order");
            assert_eq!(change.value.as_deref(), Some(expected.to_string().as_bytes()), "none is missing");
            (expected, revision) = (expected + 1, change.revision);
        }
        assert!(expected > 100, "{expected} steps of a hundred acknowledged ones");
    });
}

#[test]
fn a_watch_that_comes_too_late_is_told_and_all_keys_together_have_a_bound() {
    let dev = Dev::start(1, &[]);
    with_client(&dev, async |client| {
        let value = vec![b'x'; 1 << 20];
        for at in 0..31 {
            client.put(&format!("large/{at}"), value.clone(), If::Any).await.expect("there is room");
        }
        let full = client.put("large/31", value.clone(), If::Any).await.expect_err("there is no room");
        assert_eq!(full.code(), ErrorCode::Conflict);
        assert_eq!(client.list("large/").await.expect("listed").keys.len(), 31);
        let mut watch = client.watch("", 1).await.expect("begun");
        let error = watch.next().await.expect("an answer").expect_err("more than 8 MiB were changed since");
        assert_eq!(error.code(), ErrorCode::Trimmed);
        let Some(graven::Detail::Number(first)) = error.failure().details.get("revision").cloned() else {
            panic!("no revision in {error:?}")
        };
        let mut watch = client.watch("", first).await.expect("begun");
        assert_eq!(watch.next().await.expect("a change").expect("no error").revision, first + 1);
        client.delete("large/0", If::Any).await.expect("deleted");
        client.put("large/31", value, If::Any).await.expect("there is room again");
    });
}

/// A silent node is given up after five seconds in any case, so the watch must be faster than that.
/// A busy machine can make any one attempt slow.
#[test]
fn a_watch_leaves_a_killed_leader_as_soon_as_another_leads() {
    let mut dev = Dev::start(3, &[]);
    wait_for("a watch that is prompt", || {
        let leader = dev.leader();
        let silence = with_client(&dev, async |client| {
            // Connects to all nodes, so that the watch chooses the leader.
            client.status().await;
            let revision = client.put("a", "0", If::Any).await.ok()?;
            let mut watch = client.watch("a", revision).await.ok()?;
            client.put("a", "1", If::Any).await.ok()?;
            watch.next().await?.ok()?;
            let killed = std::time::Instant::now();
            dev.kill(&leader);
            while client.put("a", "2", If::Any).await.is_err() {}
            watch.next().await?.ok()?;
            Some(killed.elapsed())
        })?;
        dev.start_node(&leader);
        (silence.as_secs() < 4).then_some(())
    });
}
