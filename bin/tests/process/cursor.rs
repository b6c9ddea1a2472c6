//! Named cursors on real nodes: durability, concurrent moves, and limits.

use graven::{AppendOptions, Client, ErrorCode};

use crate::common::{Dev, Done, connect, run, wait_for};

/// Makes a hundred segments from a few megabytes, with frequent checkpoints.
const TINY_SEGMENTS: &str = "wal.segment_bytes=64K";

fn with_client<T>(dev: &Dev, work: impl AsyncFnOnce(Client) -> T) -> T {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime");
    runtime.block_on(async { work(connect(&dev.client).await).await })
}

fn append(dev: &Dev, records: usize) {
    let line = format!("{}\n", "x".repeat(999));
    for _ in 0..records.div_ceil(500) {
        dev.run_with(&["append", "--batch", "20"], line.repeat(records.min(500)).as_bytes()).expect(0);
    }
}

fn get(dev: &Dev, name: &str) -> Done {
    dev.run(&["--json", "cursor", "get", name])
}

fn stands_at(dev: &Dev, name: &str, offset: u64) {
    let found: serde_json::Value = serde_json::from_slice(&get(dev, name).expect(0).stdout).expect("JSON");
    assert_eq!(found, serde_json::json!({"name": name, "offset": offset}));
}

fn says(dev: &Dev, node: &str, key: &str) -> Option<u64> {
    let status = dev.status();
    status["nodes"].as_array()?.iter().find(|it| it["name"] == *node)?[key].as_u64()
}

#[test]
fn a_cursor_is_set_listed_and_dropped_and_what_makes_no_sense_is_exit_4() {
    let dev = Dev::start(1, &[]);
    append(&dev, 10);
    let missing = get(&dev, "billing").expect(4).error();
    assert_eq!(missing["code"], "out_of_range");
    // The first run of a consumer.
    let from = dev.run(&["cursor", "get", "billing", "--default", "start"]).expect(0).text();
    assert_eq!(dev.run(&["read", "--from", from.trim_end(), "--format", "none"]).expect(0).text(), "10\n");
    dev.run(&["cursor", "get", "billing", "--default", "yesterday"]).expect(2);
    dev.run(&["cursor", "set", "billing", "7"]).expect(0);
    assert_eq!(dev.run(&["cursor", "get", "billing", "--default", "start"]).expect(0).text(), "7\n");
    assert_eq!(dev.run(&["cursor", "get", "billing"]).expect(0).text(), "7\n");
    // An admin may move a cursor back.
    dev.run(&["cursor", "set", "billing", "3"]).expect(0);
    stands_at(&dev, "billing", 3);
    let beyond = dev.run(&["--json", "cursor", "set", "billing", "11"]).expect(4).error();
    assert_eq!((beyond["code"].as_str(), beyond["details"]["next_offset"].as_u64()), (Some("out_of_range"), Some(10)));
    assert_eq!(dev.run(&["--json", "cursor", "set", "a/b", "1"]).expect(2).error()["code"], "usage");
    dev.run(&["cursor", "set", "audit", "10"]).expect(0);
    let list: serde_json::Value =
        serde_json::from_slice(&dev.run(&["--json", "cursor", "list"]).expect(0).stdout).expect("JSON");
    let all = serde_json::json!([{"name": "audit", "offset": 10}, {"name": "billing", "offset": 3}]);
    assert_eq!(list["cursors"], all);
    dev.run(&["cursor", "drop", "audit"]).expect(0);
    dev.run(&["cursor", "drop", "audit"]).expect(4);
    get(&dev, "audit").expect(4);
    stands_at(&dev, "billing", 3);
}

#[test]
fn a_reader_advances_a_cursor_and_never_takes_it_back() {
    let dev = Dev::start(1, &[]);
    append(&dev, 10);
    let dir = dev.dir.to_str().expect("a path");
    run(["certs", "client", "follower", "--role", "read", "--dir", dir]).expect(0);
    let file = dev.dir.join("client-follower/client.toml");
    let as_reader = |args: &[&str]| run(["--json", "--client", file.to_str().expect("a path")].iter().chain(args));
    as_reader(&["cursor", "advance", "billing", "7"]).expect(0);
    stands_at(&dev, "billing", 7);
    let told: serde_json::Value =
        serde_json::from_slice(&as_reader(&["cursor", "advance", "billing", "3"]).expect(0).stdout).expect("JSON");
    assert_eq!(told, serde_json::json!({"name": "billing", "offset": 7}), "it is further already");
    stands_at(&dev, "billing", 7);
    let beyond = as_reader(&["cursor", "advance", "billing", "11"]).expect(4).error();
    assert_eq!(beyond["details"]["next_offset"].as_u64(), Some(10));
    assert_eq!(as_reader(&["cursor", "set", "billing", "8"]).expect(5).error()["code"], "forbidden");
}

#[test]
fn cursors_survive_leaders_restarts_checkpoints_and_installs() {
    let mut dev = Dev::start(3, &[TINY_SEGMENTS]);
    append(&dev, 100);
    dev.run(&["cursor", "set", "early", "40"]).expect(0);
    dev.run(&["cursor", "set", "moved", "50"]).expect(0);

    // The leader dies: the next one knows both cursors.
    let leader = dev.leader();
    dev.kill(&leader);
    wait_for("another leader", || (get(&dev, "early").code() == 0).then_some(()));
    stands_at(&dev, "early", 40);
    dev.run(&["cursor", "set", "moved", "60"]).expect(0);

    // The node is down until the entries that it lacks are trimmed. It then needs a checkpoint, the
    // only remaining place of those moves.
    append(&dev, 5_000);
    let bytes = wait_for("a status", || says(&dev, &dev.leader(), "bytes"));
    dev.run(&["trim", "--before", "4500"]).expect(0);
    for node in ["n1", "n2", "n3"].into_iter().filter(|node| *node != leader) {
        wait_for("files that go", || says(&dev, node, "bytes").filter(|now| *now < bytes / 2));
    }
    dev.start_node(&leader);
    wait_for("the checkpoint", || (says(&dev, &leader, "next_offset") == Some(5_100)).then_some(()));
    wait_for("the leadership", || (dev.run(&["transfer", &leader]).code() == 0).then_some(()));
    // A trim moves no cursor.
    stands_at(&dev, "early", 40);
    stands_at(&dev, "moved", 60);
    let trimmed = dev.run(&["--json", "read", "--from", "40"]).expect(4).error();
    assert_eq!(trimmed["code"], "trimmed");

    for node in ["n1", "n2", "n3"] {
        dev.kill(node);
    }
    for node in ["n1", "n2", "n3"] {
        dev.start_node(node);
    }
    wait_for("a leader", || (get(&dev, "moved").code() == 0).then_some(()));
    stands_at(&dev, "early", 40);
    stands_at(&dev, "moved", 60);
}

#[test]
fn two_consumers_of_one_cursor_never_take_it_back_also_while_leaders_change() {
    let dev = Dev::start(3, &[]);
    append(&dev, 500);
    with_client(&dev, async |client| {
        let advance = |client: Client, step: usize| async move {
            let cursor = client.cursor("shared");
            let mut before = 0;
            for offset in (0..=500).step_by(step) {
                let at = cursor.advance(offset).await.expect("advanced");
                assert!(at >= offset && at >= before, "{at} after {before}, at least {offset} wanted");
                let seen = cursor.get().await.expect("read").expect("it is there");
                assert!(seen >= at, "{seen} was seen after {at} was acknowledged");
                before = seen;
            }
        };
        let both = [tokio::spawn(advance(client.clone(), 5)), tokio::spawn(advance(client.clone(), 4))];
        let push = async {
            for node in ["n1", "n2", "n3"] {
                // A transfer to a lagging node is refused. The others succeed often enough.
                let _ = client.transfer(node).await;
                tokio::time::sleep(std::time::Duration::from_millis(30)).await;
            }
        };
        push.await;
        for consumer in both {
            consumer.await.expect("a consumer that saw its cursor go back");
        }
        assert_eq!(client.cursor("shared").get().await.expect("read"), Some(500));
        assert_eq!(client.cursor("shared").advance(7).await.expect("stays"), 500);
    });
}

#[test]
fn there_are_at_most_1024_cursors_and_a_list_has_all_of_them() {
    let dev = Dev::start(1, &[]);
    append(&dev, 10);
    with_client(&dev, async |client| {
        let mut made = tokio::task::JoinSet::new();
        for at in 0..1_024 {
            let cursor = client.cursor(format!("{at:04}-{}", "x".repeat(59)));
            made.spawn(async move { cursor.advance(at % 11).await });
        }
        while let Some(done) = made.join_next().await {
            done.expect("no panic").expect("advanced");
        }
        let error = client.cursor("one-more").advance(1).await.expect_err("there are enough");
        assert_eq!(error.code(), ErrorCode::Conflict);
        let all = client.cursors().await.expect("listed");
        assert_eq!(all.len(), 1_024);
        assert!(
            all.iter()
                .enumerate()
                .all(|(at, (name, offset))| { name.starts_with(&format!("{at:04}-")) && *offset == at as u64 % 11 })
        );
        assert_eq!(client.cursor(all[3].0.clone()).remove().await.expect("dropped"), Some(3));
        client.cursor("one-more").advance(1).await.expect("there is room");
    });
}

#[test]
fn the_fence_is_seen_by_readers_and_set_by_admins() {
    let mut dev = Dev::start(1, &[]);
    let fenced = |dev: &Dev, fence: u64| {
        with_client(dev, async |client| {
            let options = AppendOptions { fence: Some(fence), ..AppendOptions::default() };
            client.append_with(["record"], options).await.map(drop).map_err(|error| error.code())
        })
    };
    dev.run(&["fence", "get"]).expect(0);
    assert_eq!(fenced(&dev, 900), Ok(()));
    run(["certs", "client", "reader", "--role", "read", "--dir", dev.dir.to_str().expect("UTF-8")]).expect(0);
    let reader = dev.dir.join("client-reader/client.toml");
    let reader = reader.to_str().expect("UTF-8");
    assert_eq!(run(["fence", "get", "--client", reader]).expect(0).text(), "900\n");
    run(["fence", "set", "7", "--client", reader]).expect(5);
    assert_eq!(fenced(&dev, 7), Err(ErrorCode::Fenced));
    assert_eq!(dev.run(&["fence", "set", "7", "--json"]).expect(0).text(), "{\"fence\":7}\n");
    assert_eq!((fenced(&dev, 6), fenced(&dev, 7)), (Err(ErrorCode::Fenced), Ok(())));
    // The cursor is in the log.
    dev.kill("n1");
    dev.start_node("n1");
    assert_eq!(dev.run(&["fence", "get"]).expect(0).text(), "7\n");
    assert_eq!(fenced(&dev, 6), Err(ErrorCode::Fenced));
}

#[test]
fn a_cursor_command_does_not_take_one_stream_or_the_log_for_another() {
    let dev = Dev::start(1, &[]);
    let run = |line: &str| dev.run(&Vec::from_iter(line.split(' ')));
    let first_id = |source: &str| run(&format!("read --count 1 --format json {source}")).record_id();
    dev.run_with(&["append", "--stream", "orders"], b"old\n").expect(0);
    let dropped = first_id("--stream orders");
    run(&format!("cursor advance report {dropped} --stream orders")).expect(0);
    assert_eq!(run("cursor get report --stream orders").text(), "1\n");

    let said = run("cursor set report start").expect(2).stderr;
    assert!(said.contains("--stream orders"), "{said}");
    get(&dev, "report").expect(4);
    run(&format!("cursor advance report {}", first_id("--from 0"))).expect(0);
    stands_at(&dev, "report", 1);
    run("cursor set report start").expect(0);
    run("cursor advance report 0-1").expect(4);

    run("stream drop orders").expect(0);
    dev.run_with(&["append", "--stream", "orders"], b"new\nnewer\n").expect(0);
    run(&format!("cursor advance report {dropped} --stream orders")).expect(4);
    run("cursor advance report 1 --stream orders").expect(4);
    assert_eq!(run("read --stream orders --cursor report").text(), "new\nnewer\n");
}
