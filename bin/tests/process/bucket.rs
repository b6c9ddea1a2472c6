//! The continuous backup in a bucket, and restores from it.

use std::path::Path;

use serde_json::Value;

use crate::backup::{TINY_SEGMENTS, restore_command};
use crate::bare::{Bare, lines};
use crate::common::{Dev, Done, finish, now_ms, wait_for};
use crate::minio::{Minio, SECRET, URL};

fn start(minio: &Minio, nodes: u16) -> Dev {
    let settings = minio.settings(&[TINY_SEGMENTS, "bucket.every=1s"]);
    Dev::start(nodes, &settings.iter().map(String::as_str).collect::<Vec<_>>())
}

fn json(done: Done) -> Value {
    serde_json::from_slice(&done.expect(0).stdout).expect("JSON")
}

/// Waits until the bucket has everything from before this call, and returns a time after that.
fn uploaded(status: impl Fn() -> Done) -> u64 {
    let now = now_ms();
    wait_for("the recovery point", || {
        let status = json(status());
        let is_done = status["waiting_bytes"] == 0 && status["inherited_files"] == 0;
        status["recovery_point_ms"].as_u64().filter(|point| *point > now && is_done)
    })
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

const STATUS: [&str; 3] = ["bucket", "status", "--json"];

#[test]
fn a_cluster_without_disks_comes_back_from_its_bucket_also_as_it_was_before_a_drop() {
    let Some(minio) = Minio::start() else { return };
    let (dev, bucket) = (start(&minio, 3), minio.bucket());
    let names = |kind: &str| {
        let objects = bucket.wait(bucket.list("", None)).expect("listed").into_iter();
        objects.map(|object| object.name).filter(|name| name.contains(kind)).collect::<Vec<_>>()
    };
    uploaded(|| dev.run(&STATUS));
    dev.run_with(&["append", "--stream", "events", "--batch", "100"], &lines(0, 4000)).expect(0);
    dev.run_with(&["append", "--stream", "gone"], b"secret\n").expect(0);
    dev.run(&["key", "set", "colour", "blue"]).expect(0);
    dev.put_snapshot("orders", "4001", b"state");
    let before_drop = format!("@{}", graven_net::tls::UnixTime((uploaded(|| dev.run(&STATUS)) / 1000 + 1) as i64));
    let second = now_ms() / 1000 + 1;
    wait_for("the next second", || (now_ms() / 1000 >= second).then_some(()));
    dev.run(&["stream", "drop", "gone"]).expect(0);
    dev.run(&["archive", "now"]).expect(0);
    wait_for("a base with the archive", || (names("/base/").len() > 1).then_some(()));
    dev.run_with(&["append", "--stream", "events"], &lines(4000, 4010)).expect(0);
    let events = dev.run(&["read", "--stream", "events"]).expect(0).stdout;
    uploaded(|| dev.run(&STATUS));
    dev.run(&["bucket", "verify"]).expect(0);
    drop(dev);

    let (temp, old) = (tempfile::tempdir().expect("a temporary directory"), names("/"));
    let (newest, earlier) = (temp.path().join("newest"), temp.path().join("earlier"));
    restore(&minio, &newest, &[]).expect(0);
    let files = std::fs::read_dir(newest.join("n1/data")).expect("listed").flatten().map(|it| it.file_name());
    let archive: Vec<_> =
        files.filter_map(|it| it.into_string().ok()).filter(|it| it.starts_with("archive-")).collect();
    assert!(!archive.is_empty() && archive.iter().all(|name| name.ends_with(".index")), "{archive:?}");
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
    assert!(restore(&minio, &earlier, &[]).expect(2).stderr.contains("--cluster") && !earlier.exists());
    restore(&minio, &earlier, &["--cluster", cluster, "--until", &before_drop]).expect(0);
    assert_eq!(started(&earlier).run(&["read", "--stream", "gone"], b"").expect(0).text(), "secret\n");
}

#[test]
fn appends_go_on_while_the_bucket_refuses_and_it_catches_up() {
    let Some(minio) = Minio::start() else { return };
    let dev = start(&minio, 1);
    uploaded(|| dev.run(&STATUS));
    minio.set_secret("wrong");
    dev.run_with(&["append", "--stream", "events", "--batch", "100"], &lines(0, 4000)).expect(0);
    let appended = now_ms();
    dev.run(&["archive", "now"]).expect(0);
    let status = wait_for("a problem", || Some(json(dev.run(&STATUS))).filter(|it| it["problem"].is_string()));
    assert!(status["recovery_point_ms"].as_u64() < Some(appended) && status["waiting_bytes"] != 0, "{status}");
    assert!(dev.run(&["doctor", "--json"]).text().contains("bucket_failing"));
    minio.set_secret(SECRET);
    uploaded(|| dev.run(&STATUS));
    let temp = tempfile::tempdir().expect("a temporary directory");
    assert_eq!(json(restore(&minio, &temp.path().join("whole"), &[]))["next_offset"], 4000);

    let bucket = minio.bucket();
    let objects = bucket.wait(bucket.list("", None)).expect("listed");
    let last = objects.iter().rfind(|object| object.name.contains("/log/")).expect("a log object");
    bucket.wait(bucket.put(&last.name, vec![0; last.bytes as usize].into())).expect("written");
    let said = dev.run(&["bucket", "verify"]).stderr;
    assert!(said.contains(&last.name) && said.contains("damaged"), "{said}");
}
