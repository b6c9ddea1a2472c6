//! Restores from buckets that lack objects, and the last upload of a node that stops.

use std::fs;
use std::path::Path;

use graven_node::bucket::Bucket;
use rustix::process::Signal;

use super::{STATUS, json, restore, restore_command, started, uploaded};
use crate::backup::TINY_SEGMENTS;
use crate::bare_cluster::{Bare, lines};
use crate::common::{PATIENCE, finish, signal, wait_for};
use crate::minio::{Minio, URL};

/// Starts one node, and waits for its first base.
fn start(minio: &Minio, every: &str) -> Bare {
    let settings = minio.settings(&[TINY_SEGMENTS, every]);
    let mut bare = Bare::made(1, &Vec::from_iter(settings.iter().map(String::as_str)));
    bare.start_all();
    wait_for("a recovery point", || json(bare.run(&STATUS, b""))["recovery_point_ms"].as_u64());
    bare
}

fn keys(bucket: &Bucket, part: &str) -> Vec<String> {
    let objects = bucket.wait(bucket.list("", None)).expect("listed");
    objects.into_iter().map(|object| object.name).filter(|key| key.contains(part)).collect()
}

fn delete<'a>(bucket: &Bucket, keys: impl IntoIterator<Item = &'a String>) {
    for key in keys {
        bucket.wait(bucket.delete(key)).expect("deleted");
    }
}

/// Fills the bucket with 100 records, and then with 3000 more that a base has in archive files.
/// Returns the keys from before the 3000.
fn fill(minio: &Minio) -> Vec<String> {
    let bare = start(minio, "bucket.every=1s");
    let bucket = minio.bucket();
    bare.run(&["append", "--stream", "events"], &lines(0, 100)).expect(0);
    uploaded(|| bare.run(&STATUS, b""));
    let early = keys(&bucket, "/");

    bare.run(&["append", "--stream", "events", "--batch", "100"], &lines(100, 3000)).expect(0);
    uploaded(|| bare.run(&STATUS, b""));
    bare.run(&["archive", "now"], b"").expect(0);
    wait_for("a base with the archive", || (keys(&bucket, "/base/").len() > 1).then_some(()));

    bare.run(&["append", "--stream", "recent"], b"new\n").expect(0);
    uploaded(|| bare.run(&STATUS, b""));
    early
}

#[test]
fn a_node_that_stops_uploads_its_last_records_or_warns() {
    let Some(minio) = Minio::start() else { return };
    let mut bare = start(&minio, "bucket.every=1h");
    bare.run(&["append"], &lines(0, 100)).expect(0);
    signal(bare.pid(1).expect("it runs"), Signal::TERM);
    assert!(bare.wait(1, PATIENCE).success());

    let temp = tempfile::tempdir().expect("a temporary directory");
    let restored = json(restore(&minio, &temp.path().join("new"), &[]));
    // A busy host can exceed the time limit of the upload.
    assert!(restored["next_offset"] == 100 || bare.words(1).contains("upload takes longer"), "{restored}");

    minio.set_secret("wrong");
    bare.start_all();
    bare.run(&["append"], b"late\n").expect(0);
    signal(bare.pid(1).expect("it runs"), Signal::TERM);
    assert!(bare.wait(1, PATIENCE).success());
    assert!(bare.words(1).contains("the last entries may not be in the bucket"));
}

#[test]
fn a_restore_says_that_the_log_went_on_and_the_next_one_uses_what_it_has_fetched() {
    let Some(minio) = Minio::start() else { return };
    let early = fill(&minio);
    let bucket = minio.bucket();
    delete(&bucket, keys(&bucket, "/log/").iter().filter(|key| !early.contains(key)));

    let temp = tempfile::tempdir().expect("a temporary directory");
    let dir = temp.path().join("new");
    let said = restore(&minio, &dir, &[]).expect(6).stderr;
    assert!(said.contains("from offset 100 on") && said.contains("--allow-loss"), "{said}");

    // Only the first run's copies of the log are intact now, and its copies of the bases are torn.
    for key in keys(&bucket, "/log/") {
        bucket.wait(bucket.put(&key, b"rotten"[..].into())).expect("written");
    }
    for key in keys(&bucket, "/base/") {
        fs::write(dir.join(".graven-fetched").join(key.replace('/', "-")), b"torn").expect("written");
    }
    let restored = json(restore(&minio, &dir, &["--allow-loss"]));
    let missing = &restored["losses"][0]["streams"][0];
    assert!(missing["stream"] == "events" && missing["first_offset"] == 100, "{restored}");
    assert!(restored["next_offset"] == 100 && !dir.join(".graven-fetched").exists(), "{restored}");
}

#[test]
fn lost_archive_files_come_from_an_older_base_or_else_read_as_damaged() {
    let Some(minio) = Minio::start() else { return };
    let early = fill(&minio);
    let bucket = minio.bucket();
    let temp = tempfile::tempdir().expect("a temporary directory");

    delete(&bucket, &keys(&bucket, "/archive/"));
    assert_eq!(json(restore(&minio, &temp.path().join("whole"), &[]))["next_offset"], 3101);

    delete(&bucket, early.iter().filter(|key| key.contains("/base/")));
    let dir = temp.path().join("part");
    let said = restore(&minio, &dir, &[]).expect(6).stderr;
    assert!(said.contains("/archive/"), "{said}");
    let restored = json(restore(&minio, &dir, &["--allow-loss"]));
    let mut missing = restored["losses"].as_array().expect("a list").iter().map(|loss| &loss["streams"][0]);
    assert!(missing.any(|records| records["stream"] == "events" && records["first_offset"] == 0), "{restored}");

    let second = temp.path().join("second");
    restore(&minio, &second, &["--allow-loss"]).expect(0);

    let bare = started(&dir);
    assert_eq!(bare.run(&["read", "--stream", "recent"], b"").expect(0).text(), "new\n");
    wait_for("damage", || {
        (bare.run(&["read", "--stream", "events", "--timeout", "1s"], b"").code() == 6).then_some(())
    });

    // Without the stream, the new cluster has a complete backup again.
    bare.run(&["stream", "drop", "events"], b"").expect(0);
    uploaded(|| bare.run(&STATUS, b""));
    drop(bare);

    // So it has after a trim past the lost records, which keeps the later ones.
    let bare = started(&second);
    bare.run(&["append", "--stream", "events"], b"later\n").expect(0);
    bare.run(&["stream", "trim", "events", "--before", "3100"], b"").expect(0);
    uploaded(|| bare.run(&STATUS, b""));
    assert_eq!(bare.run(&["read", "--stream", "events"], b"").expect(0).text(), "later\n");
}

#[test]
fn a_refused_or_missing_snapshot_is_a_loss() {
    let Some(minio) = Minio::start() else { return };
    let dev = super::start(&minio, 1);
    dev.run_with(&["append"], b"one\n").expect(0);
    dev.put_snapshot("orders", "1", b"state");

    let bucket = minio.bucket();
    wait_for("the snapshot's object", || keys(&bucket, "/snapshot/").pop());
    uploaded(|| dev.run(&STATUS));
    drop(dev);

    let temp = tempfile::tempdir().expect("a temporary directory");
    let endpoint = minio.endpoint_that_refuses("/snapshot/");
    let mut refused = restore_command(Path::new(URL), &temp.path().join("refused"), 1);
    refused.envs(minio.env()).env("AWS_ENDPOINT_URL", &endpoint).arg("--allow-loss");
    assert_eq!(json(finish(&mut refused, b""))["losses"][0]["snapshot"], "orders");

    delete(&bucket, &keys(&bucket, "/snapshot/"));
    let dir = temp.path().join("new");
    restore(&minio, &dir, &[]).expect(6);
    assert_eq!(json(restore(&minio, &dir, &["--allow-loss"]))["losses"][0]["snapshot"], "orders");
}

#[test]
fn verify_reports_a_bucket_without_a_base() {
    let Some(minio) = Minio::start() else { return };
    let bare = start(&minio, "bucket.every=1h");
    let bucket = minio.bucket();
    bare.run(&["bucket", "verify"], b"").expect(0);

    delete(&bucket, &keys(&bucket, "/base/"));
    let said = bare.run(&["bucket", "verify"], b"").expect(6);
    assert!((said.text() + &said.stderr).contains("base"), "{said:?}");
}
