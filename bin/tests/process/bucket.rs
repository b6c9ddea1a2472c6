//! The continuous backup in a bucket, and restores from it.

mod losses;

use std::path::Path;

use rustix::process::Signal;
use serde_json::Value;

use crate::backup::{TINY_SEGMENTS, restore_command};
use crate::bare_cluster::{Bare, lines};
use crate::common::{Dev, Done, finish, now_ms, signal, wait_for};
use crate::minio::{KEY, Minio, SECRET, URL};

fn start(minio: &Minio, nodes: u16) -> Dev {
    let settings = minio.settings(&[TINY_SEGMENTS, "bucket.every=1s"]);
    Dev::start(nodes, &settings.iter().map(String::as_str).collect::<Vec<_>>())
}

fn json(done: Done) -> Value {
    serde_json::from_slice(&done.expect(0).stdout).expect("JSON")
}

/// Waits until the bucket has everything from before this call.
fn uploaded(status: impl Fn() -> Done) {
    wait_for("the uploads", || (json(status())["waiting_bytes"] == 0).then_some(()));
}

fn restore(minio: &Minio, dir: &Path, more: &[&str]) -> Done {
    let mut command = restore_command(Path::new(URL), dir, 1);
    let settings = minio.settings(&["bucket.every=1s"]).into_iter().flat_map(|setting| ["--set".to_owned(), setting]);
    finish(command.envs(minio.env()).args(settings).args(more), b"")
}

fn started(dir: &Path) -> Bare {
    let mut bare = Bare::over(dir.to_owned(), 1, tempfile::tempdir().expect("a directory"));
    bare.start_all();
    bare
}

/// Removes `[bucket]` and `archive.local_bytes` from a node's configuration. Returns its old text.
fn remove_bucket(config: &Path) -> String {
    let text = std::fs::read_to_string(config).expect("read");
    let kept = text.split("\n\n").filter(|part| !part.starts_with("[bucket]") && !part.contains("local_bytes"));
    std::fs::write(config, kept.collect::<Vec<_>>().join("\n\n")).expect("written");
    text
}

const STATUS: [&str; 3] = ["bucket", "status", "--json"];

#[test]
fn a_cluster_without_disks_comes_back_from_its_bucket_also_as_it_was_before_a_drop() {
    let Some(minio) = Minio::start() else { return };
    let (dev, bucket) = (start(&minio, 1), minio.bucket());
    let names = |kind: &str| {
        let objects = bucket.wait(bucket.list("", None)).expect("listed").into_iter();
        objects.map(|object| object.name).filter(|name| name.contains(kind)).collect::<Vec<_>>()
    };
    uploaded(|| dev.run(&STATUS));
    dev.run_with(&["append", "--stream", "events", "--batch", "100"], &lines(0, 4000)).expect(0);
    dev.run_with(&["append", "--stream", "gone"], b"secret\n").expect(0);
    dev.run(&["key", "put", "colour", "blue"]).expect(0);
    dev.put_snapshot("orders", "4001", b"state");
    let moment = now_ms() + 1;
    let second = graven_net::tls::UnixTime((moment / 1000) as i64).to_string();
    let before_drop = format!("@{}.{:03}Z", second.trim_end_matches('Z'), moment % 1000);
    wait_for("that moment", || (now_ms() >= moment).then_some(()));
    dev.run(&["stream", "drop", "gone"]).expect(0);
    dev.run(&["archive", "now"]).expect(0);
    wait_for("a base with the archive", || (names("/base/").len() > 1).then_some(()));
    dev.run_with(&["append", "--stream", "events"], &lines(4000, 10)).expect(0);
    let events = dev.run(&["read", "--stream", "events"]).expect(0).stdout;
    uploaded(|| dev.run(&STATUS));
    dev.run(&["bucket", "verify"]).expect(0);
    drop(dev);

    let (temp, old) = (tempfile::tempdir().expect("a temporary directory"), names("/"));
    let (newest, earlier) = (temp.path().join("newest"), temp.path().join("earlier"));
    restore(&minio, &newest, &["--set", "archive.local_bytes=0"]).expect(0);
    let files = std::fs::read_dir(newest.join("n1/data")).expect("listed").flatten().map(|it| it.file_name());
    let archive: Vec<_> =
        files.filter_map(|it| it.into_string().ok()).filter(|it| it.starts_with("archive-")).collect();
    assert!(!archive.is_empty() && archive.iter().all(|name| name.ends_with(".index")), "{archive:?}");
    check_without_bucket(&minio, &newest);
    let bare = started(&newest);
    assert!(bare.run(&["read", "--stream", "events"], b"").expect(0).stdout == events);
    assert_eq!(bare.run(&["key", "get", "colour"], b"").expect(0).text().trim(), "blue");
    assert_eq!(bare.run(&["snapshot", "get", "orders"], b"").expect(0).text(), "state");
    assert_ne!(bare.run(&["read", "--stream", "gone"], b"").code(), 0);
    uploaded(|| bare.run(&STATUS, b""));
    bare.run(&["bucket", "verify"], b"").expect(0);
    drop(bare);

    let cluster = &old[0][..32];
    assert_eq!(names(cluster), old, "the new cluster writes only in its own folder");
    let said = restore(&minio, &earlier, &[]).expect(2).stderr;
    assert!(said.contains("--cluster") && said.contains(&format!("{cluster} (last upload 2")), "{said}");
    assert!(!earlier.exists());
    restore(&minio, &earlier, &["--cluster", cluster, "--until", &before_drop]).expect(0);
    assert_eq!(started(&earlier).run(&["read", "--stream", "gone"], b"").expect(0).text(), "secret\n");
}

#[test]
fn the_recovery_point_outlasts_a_restart_of_all_nodes_during_an_outage() {
    let Some(minio) = Minio::start() else { return };
    let mut dev = start(&minio, 1);
    wait_for("the saved extent", || {
        std::fs::read_to_string(dev.dir.join("n1/data/bucket-extent")).ok().filter(|text| text.contains(URL))
    });
    minio.set_secret("wrong");
    dev.kill("n1");
    let killed_ms = now_ms();

    dev.start_node("n1");
    let point_ms = wait_for("the recovery point", || dev.status()["nodes"][0]["bucket_recovery_point_ms"].as_u64());
    assert!(point_ms <= killed_ms);
}

/// Checks that a node with only indexes names the cause when it cannot reach its files.
fn check_without_bucket(minio: &Minio, dir: &Path) {
    let config = dir.join("n1/graven.toml");
    let text = remove_bucket(&config);
    let bare = started(dir);
    wait_for("the doctor's finding", || bare.run(&["doctor"], b"").text().contains("bucket_removed").then_some(()));
    drop(bare);

    std::fs::write(config, text).expect("written");
    minio.set_secret("wrong");
    let backup = dir.with_file_name("backup");
    let said = started(dir).run(&["backup", backup.to_str().expect("UTF-8")], b"").expect(3).stderr;
    assert!(said.contains("403 Forbidden"), "{said}");
    minio.set_secret(SECRET);
}

#[test]
fn appends_and_elections_go_on_while_the_bucket_hangs_or_refuses_and_it_catches_up() {
    let Some(minio) = Minio::start() else { return };
    let mut dev = start(&minio, 2);
    let lead = |dev: &Dev, name| wait_for("a transfer", || (dev.run(&["transfer", name]).code() == 0).then_some(()));
    lead(&dev, "n1");
    wait_for("the follower to learn", || dev.status()["nodes"][1]["bucket_recovery_point_ms"].as_u64());
    signal(minio.process_id(), Signal::STOP);
    dev.run_with(&["append", "--stream", "events", "--batch", "100"], &lines(0, 4000)).expect(0);
    let appended = now_ms();
    dev.run(&["archive", "now"]).expect(0);
    wait_for("the new leader's report", || {
        lead(&dev, "n2");
        dev.status()["nodes"][1]["bucket_lag_ms"].as_u64()
    });
    let status = json(dev.run(&STATUS));
    let is_old = status["recovery_point_ms"].as_u64().is_some_and(|point| point < appended);
    assert!(is_old && status["waiting_bytes"].as_u64() > Some(4000), "{status}");

    minio.set_secret("wrong");
    signal(minio.process_id(), Signal::CONT);
    dev.run(&["key", "put", "colour", "blue"]).expect(0);
    let says = |dev: &Dev, command: &[&str], words: &str| {
        wait_for(words, || Some(dev.run(command).text()).filter(|text| text.contains(words)))
    };
    let said = says(&dev, &["status"], "403 Forbidden") + &says(&dev, &["doctor"], "bucket_failing");
    minio.set_secret(SECRET);
    uploaded(|| dev.run(&STATUS));
    let said = said + &std::fs::read_to_string(dev.dir.join("n2/graven.log")).expect("a log");
    assert!(![KEY, SECRET, "object_store"].iter().any(|word| said.contains(word)), "{said}");

    // The outage has left no hole. This restore has the nodes' source of credentials only.
    let temp = tempfile::tempdir().expect("a temporary directory");
    let mut command = restore_command(Path::new(URL), &temp.path().join("half"), 1);
    command.env_remove("AWS_ACCESS_KEY_ID").env("AWS_ENDPOINT_URL", &minio.endpoint).args(["--until", "2000"]);
    command.args(minio.settings(&[]).iter().flat_map(|setting| ["--set", setting]));
    assert_eq!(json(finish(&mut command, b""))["next_offset"], 2000);

    check_lost_tail(&minio, &dev);
    dev.kill("n1");
    remove_bucket(&dev.config("n1"));
    dev.start_node("n1");
    wait_for("the follower's complaint", || {
        lead(&dev, "n1");
        dev.run(&["bucket", "status"]).text().contains("the leader has no [bucket]").then_some(())
    });
}

/// Checks that a verification finds a damaged or missing last log object, which is then mended.
fn check_lost_tail(minio: &Minio, dev: &Dev) {
    let bucket = minio.bucket();
    for word in ["damaged", "missing"] {
        // An election or a listing may repair the object first.
        wait_for(word, || {
            dev.run(&["key", "put", "colour", word]).expect(0);
            uploaded(|| dev.run(&STATUS));

            let objects = bucket.wait(bucket.list("", None)).expect("listed");
            let last = objects.iter().rfind(|object| object.name.contains("/log/")).expect("a log object");
            let zeros = vec![0; last.bytes as usize].into();
            let spoil = if word == "damaged" { bucket.put(&last.name, zeros) } else { bucket.delete(&last.name) };
            bucket.wait(spoil).expect("changed");

            let verified = dev.run(&["bucket", "verify"]);
            (verified.code() == 6 && verified.stderr.contains(word)).then_some(())
        });
        wait_for("the repair", || (dev.run(&["bucket", "verify"]).code() == 0).then_some(()));
        wait_for("no findings", || json(dev.run(&STATUS))["findings"].as_array()?.is_empty().then_some(()));
    }
}
