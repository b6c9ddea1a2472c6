//! The S3 client, and nodes that keep only the indexes of their archive.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;

use bytes::{Buf as _, BufMut as _};
use graven_node::bucket::BucketError;
use graven_test_support::{is_long, isolated, skipped, skipped_as_long};
use rustix::process::Signal;

use crate::archive::noise;
use crate::backup::{TINY_SEGMENTS, restored};
use crate::bare_cluster::{Bare, SMALL_SEGMENTS, lines};
use crate::common::{Dev, PATIENCE, finish, signal, wait_for};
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
        assert!(said.contains("403 Forbidden: SignatureDoesNotMatch (") && !said.contains(KEY), "{said}");
        minio.set_secret(SECRET);
    });
}

/// Fetches one-partition topics from their offsets, with version 4 of Kafka's API. Returns the
/// error code of each, and whether it has records.
fn fetch<const N: usize>(dev: &Dev, topics: [(&str, u64); N]) -> [(i16, bool); N] {
    // API 1, version 4, correlation id 0, no client id.
    let mut request = vec![0, 1, 0, 4, 0, 0, 0, 0, 0xFF, 0xFF];
    let (replica, wait_ms, min_bytes, max_bytes) = (-1, PATIENCE.as_millis() as i32 / 2, 1, 1 << 20);
    [replica, wait_ms, min_bytes, max_bytes].into_iter().for_each(|number| request.put_i32(number));
    request.put_u8(0);
    request.put_u32(N as u32);
    for (name, offset) in topics {
        request.put_u16(name.len() as u16);
        request.put_slice(name.as_bytes());
        // One partition, whose number is 0.
        request.put_u64(1 << 32);
        request.put_u64(offset);
        request.put_i32(max_bytes);
    }
    let mut socket = TcpStream::connect(("127.0.0.1", dev.base_port + 3)).expect("the Kafka port is open");
    socket.set_read_timeout(Some(PATIENCE)).expect("a timeout");
    socket.write_all(&[&(request.len() as u32).to_be_bytes()[..], &request].concat()).expect("sent");
    let mut length = [0; 4];
    socket.read_exact(&mut length).expect("a response");
    let mut response = vec![0; u32::from_be_bytes(length) as usize];
    socket.read_exact(&mut response).expect("a response");
    // After the correlation id, the throttle time and the number of topics.
    let mut fields = &response[12..];
    topics.map(|(name, _)| {
        fields.advance(2 + name.len() + 4 + 4);
        let error = fields.get_i16();
        // The two end offsets, and the aborted transactions.
        fields.advance(8 + 8 + 4);
        let bytes = fields.get_u32() as usize;
        fields.advance(bytes);
        (error, bytes > 0)
    })
}

/// Checks that requests do not wait for a hanging bucket. A wait would end in an error for the old
/// records, or in a timeout.
fn check_hanging(dev: &mut Dev, minio: &Minio) {
    // The restart empties the caches.
    dev.stop();
    signal(minio.process_id(), Signal::STOP);
    dev.resume(&[]).expect("starts");
    dev.run_with(&["append", "--stream", "recent"], b"new\n").expect(0);
    assert_eq!(fetch(dev, [("events", 0), ("recent", 0)]), [(0, false), (0, true)]);
    dev.run(&["cursor", "set", "slow", "0", "--stream", "events"]).expect(0);
    dev.run(&["stream", "info", "events", "--timeout", "8s"]).expect(0);
    signal(minio.process_id(), Signal::CONT);
    assert_eq!(fetch(dev, [("events", 0), ("recent", 1)]), [(0, true), (0, false)]);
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
    let first_segment = dev.dir.join("n1/data/0000000000000001.seg");
    wait_for("the log to shrink", || (!first_segment.exists()).then_some(()));
    check_hanging(&mut dev, &minio);

    for read in [&["read", "--stream", "events"][..], &["read", "--topic", "events"], &["read", "--until", "2000"]] {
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
    let (storage_error, has_records) = (56, false);
    assert_eq!(fetch(&dev, [("events", 0)]), [(storage_error, has_records)]);
    let failed = dev.run(&["read", "--stream", "events", "--json", "--timeout", "1s"]);
    assert!(failed.stdout.is_empty() && failed.error().to_string().contains("does not exist"), "{}", failed.error());
    let is_found = || dev.run(&["bucket", "status", "--json"]).text().contains(r#""problem":"missing""#);
    wait_for("a finding", || is_found().then_some(()));
    wait_for("a warning", || dev.run(&["doctor"]).text().contains("bucket_failing").then_some(()));

    // Without the stream, nothing needs the lost files, and there is a recovery point again.
    dev.run(&["stream", "drop", "events"]).expect(0);
    let is_whole = || dev.run(&["bucket", "status", "--json"]).text().contains(r#""waiting_bytes":0"#);
    wait_for("a complete base", || is_whole().then_some(()));

    drop(dev);
    let (bare, _) = restored(&backup, 1);
    assert!(bare.run(&["read", "--stream", "events"], b"").expect(0).stdout == lines(0, 2000));
}

#[test]
fn a_small_disk_that_filled_up_during_an_outage_empties_itself_into_the_bucket() {
    if !is_long() {
        return skipped_as_long();
    }

    const RECORDS: usize = 200_000;
    let Some(minio) = Minio::start() else { return };
    let settings = minio.settings(&[SMALL_SEGMENTS, "archive.local_bytes=0", "bucket.every=1s"]);
    let mut bare = Bare::made(1, &Vec::from_iter(settings.iter().map(String::as_str)));
    // A node is sure to recover only with space beyond ten segments, 20 MiB and its obligations.
    if let Err(why) = bare.mount(&[48]) {
        return skipped(&why);
    }
    minio.set_secret("wrong");
    bare.start_all();
    let (text, mut stored) = (noise(0, RECORDS), 0);
    let mut append = || {
        let done = bare.run(&["append", "--stream", "events", "--batch", "500", "--json"], &text[200 * stored..]);
        if done.code() == 0 {
            return Some(());
        }
        assert_eq!(done.error()["code"], "disk_full", "{}", done.error());
        stored += done.error()["details"]["acknowledged"]["records"].as_u64().unwrap_or(0) as usize;
        None
    };
    assert_eq!(append(), None, "an empty node leaves only 26 MiB");
    minio.set_secret(SECRET);
    wait_for("room for all records", append);
    assert!(bare.run(&["read", "--stream", "events"], b"").expect(0).stdout == text);
}
