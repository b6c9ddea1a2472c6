//! Transactions through the route, the command and the library, and `graven work --to`.

use std::process::Stdio;
use std::time::Duration;

use graven::{Change, ErrorCode, Outcome, Transaction};
use graven_test_support::is_long;
use serde_json::{Value, json};

use super::{curl, has_curl};
use crate::backup::restore_command;
use crate::bare_cluster::Bare;
use crate::common::{Dev, client_command, connect, finish, run, wait_for};
use crate::work::Running;

const SALE: &str = r#"{"stream":"orders","text":"paid","expect":0,"record_key":"alice","headers":[["trace","1"]]}
{"stream":"mail","base64":"aGk="}
{"stream":"orders","text":"sent"}
{"key":"stock/7","value":"41","if":0}
{"cursor":"audit","stream":"in","offset":1,"expect":0}"#;

fn shop(nodes: u16, settings: &[&str]) -> Dev {
    let dev = Dev::start(nodes, settings);
    dev.run_with(&["append", "--stream", "in"], b"a\nb\n").expect(0);
    dev.run(&["stream", "create", "orders"]).expect(0);
    dev.run(&["stream", "create", "mail"]).expect(0);
    dev
}

fn records(dev: &Dev, stream: &str) -> String {
    dev.run(&["read", "--stream", stream]).expect(0).text()
}

#[test]
fn a_transaction_is_all_or_nothing_for_readers_retries_and_restores() {
    if !has_curl() {
        return;
    }
    let dev = shop(1, &["limits.max_record_bytes=1000"]);
    let url = dev.url(1, "/v1/transactions");
    let post = |key: &str, body: &str| curl(&[&url, "-H", &format!("idempotency-key: {key}"), "--data-binary", body]);
    let large = format!(r#"{{"stream":"mail","text":"{}"}}"#, "x".repeat(1001));
    let refusals = [
        (r#"{"stream":"mail","txet":""}"#, 400, "usage", json!({})),
        (r#"{"key":"stock/7","if":0}"#, 400, "usage", json!({"key": "stock/7"})),
        (r#"{"stream":"in","expect":1}"#, 409, "conflict", json!({"next_offset": 2})),
        (r#"{"key":"absent","if":1}"#, 409, "conflict", json!({"key": "absent", "revision": 0})),
        (r#"{"lock":9}"#, 409, "fenced", json!({})),
        (r#"{"stream":"absent","text":""}"#, 404, "not_found", json!({})),
        (&large, 413, "too_large", json!({"limit": 1000})),
    ];
    for (line, status, code, mut details) in refusals {
        details["line"] = json!(6);
        let reply = post("sale", &format!("{SALE}\n{line}")).expect(status);
        assert_eq!((reply.code().as_str(), &reply.json()["error"]["details"]), (code, &details), "{line}");
    }
    let answer = r#"{"streams":{"mail":{"first":0,"last":0},"orders":{"first":0,"last":1}},"revision":1}"#;
    assert_eq!(post("sale", SALE).expect(200).body.trim(), answer);
    assert_eq!(post("sale", r#"{"lock":9}"#).expect(409).code(), "conflict", "the key of another transaction");
    assert_eq!(dev.run_with(&["transact", "--json"], SALE.as_bytes()).expect(4).error()["details"]["line"], 1);
    assert_eq!(dev.run(&["read"]).expect(0).text(), "a\nb\npaid\nsent\nhi\n");
    let first = dev.run(&["read", "--stream", "orders", "--format", "json", "--count", "1"]).expect(0).text();
    assert!(first.contains(r#""key":"alice","headers":[["trace","1"]]"#), "{first}");

    let temp = tempfile::tempdir().expect("a temporary directory");
    let backup = temp.path().join("backup");
    dev.run(&["backup", backup.to_str().expect("UTF-8")]).expect(0);
    for (until, log, keys) in [("4", "a\nb\n", 4), ("5", "a\nb\npaid\nsent\nhi\n", 0)] {
        finish(restore_command(&backup, &temp.path().join(until), 1).args(["--until", until]), b"").expect(0);
        let mut bare = Bare::over(temp.path().join(until), 1, tempfile::tempdir().expect("a directory"));
        bare.start_all();
        bare.run(&["key", "get", "stock/7"], b"").expect(keys);
        assert_eq!(bare.run(&["read"], b"").expect(0).text(), log);
    }

    dev.run(&["stream", "drop", "mail"]).expect(0);
    assert_eq!(post("sale", SALE).expect(200).body.trim(), answer, "a retry outlives a stream");
    dev.run(&["stream", "create", "mail"]).expect(0);
    let again = dev.run_with(&["transact"], br#"{"stream":"mail","text":"new"}"#).expect(0).text();
    assert_eq!(again.trim(), r#"{"streams":{"mail":{"first":0,"last":0}},"revision":0}"#);
    dev.run(&["trim", "--before", "6"]).expect(0);
    assert_eq!(post("sale", SALE).expect(200).json(), json!({"repeated": true}));
}

#[test]
fn each_line_needs_its_rights_and_a_late_worker_stores_nothing() {
    let dev = shop(1, &[]);
    let dir = dev.dir.to_str().expect("UTF-8");
    run(["certs", "client", "clerk", "--role", "append", "--only", "orders", "--read", "in", "--dir", dir]).expect(0);
    let lines = [
        (r#"{"stream":"in","expect":2}"#, 0),
        (r#"{"stream":"in","text":""}"#, 5),
        (r#"{"stream":"mail"}"#, 5),
        (r#"{"key":"in","value":""}"#, 5),
        (r#"{"key":"mail","if":0}"#, 5),
        (r#"{"cursor":"audit","stream":"in","offset":1}"#, 5),
    ];
    for (line, code) in lines {
        let mut command = client_command(&dev.dir.join("client-clerk/client.toml"), &["transact"]);
        finish(&mut command, format!("{{\"stream\":\"orders\",\"text\":\"one\"}}\n{line}").as_bytes()).expect(code);
    }
    tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
        let client = connect(&dev.client).await;
        let session = client.session(Duration::from_secs(600)).await.expect("a session");
        let held = session.lock("till").await.expect("free");
        let sale = Transaction::new().append("orders", ["two"]).expect("orders", 1).held(&held);
        let sale = sale.change(Change::put("stock/7", "41").at(0)).advance("in", "audit", 0..2);
        assert_eq!(client.transact(sale).await.expect("accepted").revision, 1);

        let mut work = client.stream("in").work("billing").await.expect("a queue");
        let late = work.next().await.expect("open").expect("a task");
        dev.run(&["cursor", "set", "billing", "0", "--stream", "in"]).expect(0);
        let task = work.next().await.expect("open").expect("the same record");
        task.ack_with(Transaction::new().append("orders", ["three"])).await.expect("accepted");
        let error = late.ack_with(Transaction::new().append("orders", ["late"])).await.expect_err("finished");
        assert_eq!((error.code(), error.outcome()), (ErrorCode::Conflict, Outcome::Refused));
        assert_eq!(error.failure().json_details()["offsets"], json!([0]));
    });
    assert_eq!(records(&dev, "orders"), "one\ntwo\nthree\n");
}

#[test]
fn only_the_output_of_a_command_that_succeeds_is_stored() {
    let dev = Dev::start(1, &[]);
    dev.run_with(&["append", "--stream", "in"], b"late\nfails\ninvalid\nendless\nsilent\n").expect(0);
    dev.run(&["stream", "close", "in"]).expect(0);
    dev.run(&["stream", "create", "out", "--type", "application/json"]).expect(0);
    let work = |cursor, options: &[&str], script| {
        dev.run(&[&["work", "in", "--cursor", cursor, "--to", "out"], options, &["--", "sh", "-c", script]].concat())
    };
    let script = "case $(cat) in late) echo 1; (sleep 0.1; printf 2) & ;; fails) echo 3; exit 1;; \
                  invalid) echo 4; echo {;; endless) yes 5;; esac";
    work("c", &["--attempts", "1"], script).expect(0);
    assert_eq!(
        (records(&dev, "out").as_str(), records(&dev, "in/failed").as_str()),
        ("1\n2\n", "fails\ninvalid\nendless\n")
    );
    work("c", &["--failed", "-0"], r"printf '[\n%d]\0' $GRAVEN_OFFSET").expect(0);
    assert_eq!(records(&dev, "out"), "1\n2\n[\n1]\n[\n2]\n[\n3]\n");

    let closes =
        format!("{} stream close -q --client {} out; echo 6", env!("CARGO_BIN_EXE_graven"), dev.client.display());
    work("d", &[], &closes).expect(4);
    let info = dev.run(&["cursor", "info", "d", "--stream", "in", "--json"]).expect(0).stdout;
    let released = &serde_json::from_slice::<Value>(&info).expect("JSON")["unfinished"][0];
    assert_eq!((&released["state"], &released["attempt"]), (&json!("waiting"), &json!(1)));
}

#[test]
fn each_output_is_stored_once_while_workers_and_leaders_are_killed() {
    let (count, kills) = if is_long() { (100_000, 100) } else { (400, 2) };
    let mut dev = Dev::start(3, &["raft.election_ms=300"]);
    dev.run(&["stream", "create", "in", "--partitions", "3"]).expect(0);
    let start = |dev: &Dev| {
        let mut command =
            dev.command(&["work", "-q", "--topic", "in", "--cursor", "c", "--to", "out", "--lease", "2s"]);
        command.args(["--retry", "1ms", "--attempts", "1000", "--at-once", "4", "--batch", "20", "--", "cat"]);
        Running(command.stdin(Stdio::null()).spawn().expect("it starts"))
    };
    let stored = |dev: &Dev| {
        let info: Value = serde_json::from_slice(&dev.run(&["stream", "info", "out", "--json"]).stdout).ok()?;
        info["next_offset"].as_u64()
    };
    let (mut worker, part) = (start(&dev), count / kills);
    for round in 0..kills {
        let lines: String = (round * part..(round + 1) * part).map(|number| format!("[{number}]\n")).collect();
        dev.run_with(&["append", "--topic", "in", "--key-from", "/0"], lines.as_bytes()).expect(0);
        wait_for("the first outputs of the round", || {
            // A worker gives up if it finds no leader at its start.
            if worker.0.try_wait().expect("a child").is_some() {
                worker = start(&dev);
            }
            stored(&dev).filter(|stored| *stored > round * part)
        });
        if round % 2 == 0 {
            worker = start(&dev);
        } else {
            let leader = dev.leader();
            dev.kill(&leader);
            dev.start_node(&leader);
        }
    }
    wait_for("the end of the queue", || {
        let info = dev.run(&["cursor", "info", "c", "--topic", "in", "--json"]).stdout;
        (serde_json::from_slice::<Value>(&info).ok()?["lag"] == 0).then_some(())
    });
    let text = records(&dev, "out");
    let mut numbers: Vec<u64> = text.lines().filter_map(|line| line.trim_matches(['[', ']']).parse().ok()).collect();
    numbers.sort_unstable();
    assert!(numbers.iter().copied().eq(0..count), "{} outputs for {count} records", numbers.len());
}
