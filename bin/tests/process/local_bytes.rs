//! The S3 client, and nodes that keep only the indexes of their archive.

use std::path::Path;

use graven_node::bucket::BucketError;

use crate::backup::{TINY_SEGMENTS, restored};
use crate::bare::lines;
use crate::common::{Dev, finish, isolated, wait_for};
use crate::minio::{KEY, Minio, SECRET};

/// The numbers of whole archive files and of index files in a node's directory.
fn files(node: &Path) -> (usize, usize) {
    let names = std::fs::read_dir(node.join("data")).expect("a directory").flatten();
    let names = names.filter_map(|it| it.file_name().into_string().ok()).filter(|it| it.starts_with("archive-"));
    let (indexes, whole): (Vec<_>, Vec<_>) = names.partition(|name| name.contains(".index"));
    (whole.len(), indexes.len())
}

fn check_client(minio: &Minio) {
    let bucket = minio.bucket();
    bucket.wait(async {
        bucket.put("c/a/1", b"0123456789"[..].into()).await.expect("written");
        bucket.copy("c/a/1", "c/a/2").await.expect("copied");
        assert_eq!(bucket.get_range("c/a/2", 2..5).await.expect("read"), b"234"[..]);
        for range in [5..11, 10..11] {
            assert!(matches!(bucket.get_range("c/a/2", range).await, Err(BucketError::TooShort(_))));
        }
        assert_eq!(bucket.directories().await.expect("listed"), ["c"]);
        let later = bucket.list("c", Some("c/a/1")).await.expect("listed");
        assert_eq!(Vec::from_iter(later.iter().map(|it| (&*it.name, it.bytes))), [("c/a/2", 10)]);
        for name in ["c/a/1", "c/a/2", "c/a/2"] {
            bucket.delete(name).await.expect("deleted");
        }
        assert!(matches!(bucket.get("c/a/1").await, Err(BucketError::NotFound(_))));
        minio.set_secret("wrong");
        let Err(BucketError::Denied(said)) = bucket.get("c/a/1").await else { panic!("not refused") };
        assert!(said.ends_with("403 Forbidden: SignatureDoesNotMatch") && !said.contains(KEY), "{said}");
        minio.set_secret(SECRET);
    });
}

#[test]
fn nodes_without_local_files_read_and_back_up_from_the_bucket_and_report_a_lost_object() {
    let Some(minio) = Minio::start() else { return };
    check_client(&minio);
    let settings = minio.settings(&[TINY_SEGMENTS, "archive.local_bytes=0", "bucket.every=1s"]);
    let mut dev = Dev::start(1, &Vec::from_iter(settings.iter().map(String::as_str)));
    dev.run_with(&["append", "--stream", "events", "--batch", "100"], &lines(0, 2000)).expect(0);
    dev.run(&["archive", "now"]).expect(0);
    wait_for("only indexes", || matches!(files(&dev.dir.join("n1")), (0, 1..)).then_some(()));

    for read in [&["read", "--stream", "events"][..], &["read", "--topic", "events"], &["read"]] {
        assert!(dev.run(read).expect(0).stdout == lines(0, 2000), "{read:?}");
    }
    let url = format!("localhost:{}/v1/stream/events?format=lines&limit=1", dev.base_port + 2);
    let answer = finish(isolated("curl").args(["-is", &url]), b"").text();
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    let temp = tempfile::tempdir().expect("a temporary directory");
    let backup = temp.path().join("backup");
    dev.run(&["backup", backup.to_str().expect("UTF-8")]).expect(0);

    dev.stop();
    let bucket = minio.bucket();
    for object in bucket.wait(bucket.list("", None)).expect("listed").iter().filter(|it| it.name.contains("/archive/"))
    {
        bucket.wait(bucket.delete(&object.name)).expect("deleted");
    }
    dev.resume(&[]).expect("starts");
    dev.run_with(&["append", "--stream", "events"], b"new\n").expect(0);
    assert_eq!(dev.run(&["read", "--stream", "events", "--from", "2000"]).expect(0).text(), "new\n");
    let failed = dev.run(&["read", "--stream", "events", "--json", "--timeout", "1s"]);
    assert!(failed.stdout.is_empty() && failed.error().to_string().contains("does not exist"), "{}", failed.error());

    drop(dev);
    let (bare, _) = restored(&backup, 1);
    assert!(bare.run(&["read", "--stream", "events"], b"").expect(0).stdout == lines(0, 2000));
}
