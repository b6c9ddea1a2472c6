//! What a restore does about security-relevant changes and about retention.

use serde_json::{Value, json};

use crate::backup::restore_command;
use crate::bare_cluster::Bare;
use crate::common::{Dev, finish, wait_for};

#[test]
fn a_revoked_token_stays_revoked_in_a_cluster_of_the_time_before() {
    let dev = Dev::start(1, &[]);
    for name in ["stolen", "renewed", "kept"] {
        dev.run(&["certs", "token", name, "--role", "admin"]).expect(0);
    }
    dev.run(&["stream", "create", "private"]).expect(0);
    dev.run_with(&["append"], b"one\ntwo\n").expect(0);
    dev.run_with(&["append"], b"three\n").expect(0);
    for name in ["stolen", "renewed"] {
        dev.run(&["certs", "token", "revoke", name]).expect(0);
    }
    dev.run(&["certs", "token", "renewed", "--role", "read"]).expect(0);
    dev.run(&["fence", "set", "7"]).expect(0);
    dev.run(&["stream", "drop", "private"]).expect(0);
    dev.run(&["trim", "--before", "1"]).expect(0);
    let temp = tempfile::tempdir().expect("a temporary directory");
    let backup = temp.path().join("backup");
    dev.run(&["backup", backup.to_str().expect("UTF-8")]).expect(0);

    let mut command = restore_command(&backup, &temp.path().join("as-json"), 1);
    let told: Value =
        serde_json::from_slice(&finish(command.args(["--until", "2", "--keep-tokens"]), b"").expect(0).stdout)
            .expect("JSON");
    assert_eq!((&told["revoked_tokens"], &told["tokens"]), (&json!(["renewed", "stolen"]), &json!(["kept"])));
    assert_eq!((&told["trimmed_later"], &told["dropped_later"]), (&json!(1), &json!(["private"])));
    let mut bare = Bare::over(temp.path().join("as-json"), 1, tempfile::tempdir().expect("a directory"));
    bare.start_all();
    let tokens = bare.run(&["certs", "token", "list"], b"").expect(0).text();
    assert!(tokens.starts_with("kept admin ") && tokens.lines().count() == 1, "{tokens}");
    assert_eq!(bare.run(&["fence", "get"], b"").expect(0).text(), "7\n", "older writers stay out");
    assert_eq!(bare.run(&["read"], b"").expect(0).text(), "one\ntwo\n");
}

/// The backup cannot contain revocations that were made after it.
#[test]
fn a_restore_voids_all_tokens_unless_told_to_keep_them() {
    let dev = Dev::start(1, &[]);
    dev.run(&["certs", "token", "stolen", "--role", "admin"]).expect(0);
    let temp = tempfile::tempdir().expect("a temporary directory");
    let backup = temp.path().join("backup");
    dev.run(&["backup", backup.to_str().expect("UTF-8")]).expect(0);
    dev.run(&["certs", "token", "revoke", "stolen"]).expect(0);
    let mut command = crate::common::graven();
    command.arg("restore").arg(&backup).arg("--dir").arg(temp.path().join("restored"));
    let said = finish(command.args(["--node", "n1=127.0.0.1:5470", "--keep-tokens"]), b"").expect(0).stderr;
    assert!(said.contains("stolen") && said.contains("`graven certs token revoke NAME --client "), "{said}");

    let told = finish(&mut restore_command(&backup, &temp.path().join("voided"), 1), b"").expect(0).stdout;
    assert_eq!(serde_json::from_slice::<Value>(&told).expect("JSON")["voided_tokens"], json!(["stolen"]));
    let mut bare = Bare::over(temp.path().join("voided"), 1, tempfile::tempdir().expect("a directory"));
    bare.start_all();
    assert_eq!(bare.run(&["certs", "token", "list"], b"").expect(0).text(), "");
}

#[test]
fn a_directory_with_only_lost_and_found_is_empty() {
    let mut bare = Bare::made(1, &[]);
    bare.start_all();
    let new_disk = |name: &str| {
        std::fs::create_dir_all(bare.dir.join(name).join("lost+found")).expect("made");
        bare.dir.join(name).display().to_string()
    };

    let backup = new_disk("backup");
    bare.run(&["backup", &backup], b"").expect(0);
    let restore = ["restore", &backup, "--dir", &new_disk("restored"), "--node", "n1=127.0.0.1:9"];
    assert!(bare.run(&restore, b"").expect(0).stderr.contains("[retention]"));

    let node = new_disk("n2");
    bare.run(&["init", "--join", "n2=127.0.0.1:9", "--dir", &bare.dir.display().to_string()], b"").expect(0);
    bare.run(&["wal", "verify", &format!("{node}/data")], b"").expect(0);
}

#[test]
fn a_restore_pauses_retention_by_age_and_doctor_names_what_will_go() {
    let dev = Dev::start(1, &[]);
    dev.run(&["stream", "create", "orders", "--keep", "1h"]).expect(0);
    dev.run_with(&["append"], b"plain\n").expect(0);
    dev.run_with(&["append", "--stream", "orders"], b"order\n").expect(0);
    let temp = tempfile::tempdir().expect("a temporary directory");
    let backup = temp.path().join("backup");
    dev.run(&["backup", backup.to_str().expect("UTF-8")]).expect(0);

    let mut command = restore_command(&backup, &temp.path().join("restored"), 1);
    let told = finish(command.args(["--set", "retention.age=1s", "--set", "retention.share=1"]), b"").expect(0).stdout;
    assert!(serde_json::from_slice::<Value>(&told).expect("JSON")["deletions_paused_until"].is_string());
    let mut bare = Bare::over(temp.path().join("restored"), 1, tempfile::tempdir().expect("a directory"));
    bare.start_all();
    let read = |stream: &str| bare.run(&["read", "--stream", stream], b"").expect(0).text();

    // Retention has run once a new stream has lost a record that is younger than the restored ones.
    bare.run(&["stream", "create", "new", "--keep", "2s"], b"").expect(0);
    bare.run(&["append", "--stream", "new"], b"new\n").expect(0);
    wait_for("the trim of the new stream", || read("new").is_empty().then_some(()));
    assert!(bare.run(&["read"], b"").expect(0).text().starts_with("plain\norder\n"));

    let findings = bare.run(&["doctor"], b"").text();
    let named = r#"the log's records before offset 3, and old records, or all, of the streams "orders""#;
    assert!(findings.contains(named), "{findings}");

    bare.run(&["stream", "set", "orders", "--keep", "1s"], b"").expect(0);
    wait_for("the trim of the restored stream", || read("orders").is_empty().then_some(()));
}
