//! What a node tells its readers about trims after their start time, and about dropped streams.

use graven::{Client, ErrorCode, Item, Start, SubscribeOptions};

use crate::bare_cluster::Bare;
use crate::common::{Dev, connect, now_ms, wait_for};

const TRIMMED: Result<usize, ErrorCode> = Err(ErrorCode::Trimmed);

#[derive(Debug, Clone, Copy)]
enum Source<'a> {
    Log,
    Stream(&'a str),
    Topic(&'a str),
    Prefix(&'a str),
}

/// The number of records from `start` on.
async fn count(client: &Client, source: Source<'_>, start: Start) -> Result<usize, ErrorCode> {
    count_with(client, source, SubscribeOptions::new(start)).await
}

async fn count_with(client: &Client, source: Source<'_>, options: SubscribeOptions) -> Result<usize, ErrorCode> {
    let opened = match source {
        Source::Log => client.subscribe_with(options).await,
        Source::Stream(name) => client.stream(name).subscribe_with(options).await,
        Source::Topic(name) => client.subscribe_topic(name, options).await,
        Source::Prefix(prefix) => client.subscribe_prefix(prefix, options).await,
    };

    let mut items = opened.map_err(|error| error.code())?;
    let mut count = 0;
    loop {
        match items.next().await.expect("no end").map_err(|error| error.code())? {
            Item::Records(records) => count += records.iter().count(),
            Item::CaughtUp { .. } => return Ok(count),
            _ => {}
        }
    }
}

/// Appends one record, which is later than all earlier ones. Returns its timestamp.
async fn append(client: &Client, stream: Option<&str>) -> u64 {
    let begun_ms = now_ms();
    wait_for("the next millisecond", || (now_ms() > begun_ms).then_some(()));
    let ack = match stream {
        Some(name) => client.stream(name).append(["x"]).await,
        None => client.append(["x"]).await,
    };
    ack.expect("appended").timestamp
}

/// Restarts the only node from a checkpoint, after which no earlier entry is replayed.
fn restart_from_checkpoint(bare: &mut Bare) {
    bare.run(&["append"], &[b'x'; 70_000]).expect(0);
    bare.run(&["append"], b"x").expect(0);
    bare.run(&["archive", "now"], b"").expect(0);
    wait_for("the checkpoint", || (!bare.path(1, "data/0000000000000001.seg").exists()).then_some(()));
    bare.kill(1);
    bare.start_all();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_time_fails_exactly_if_a_trim_of_a_stream_has_reached_it() {
    let mut bare = Bare::made(1, &["wal.segment_bytes=64K"]);
    bare.start_all();
    bare.run(&["stream", "create", "t", "--partitions", "2"], b"").expect(0);
    let client = connect(&bare.dir.join("client.toml")).await;

    append(&client, Some("t/1")).await;
    let lost_ms = append(&client, Some("t/1")).await;
    append(&client, Some("t/1")).await;
    client.stream("t/1").cursor("old").create(Start::End).await.expect("created");
    client.stream("t/1").trim(2).await.expect("trimmed");

    for is_restarted in [false, true] {
        if is_restarted {
            restart_from_checkpoint(&mut bare);
        }
        let client = connect(&bare.dir.join("client.toml")).await;
        for source in [Source::Stream("t/1"), Source::Topic("t"), Source::Prefix("t/")] {
            assert_eq!(count(&client, source, Start::Time(lost_ms)).await, TRIMMED, "{source:?}");
            assert_eq!(count(&client, source, Start::Time(lost_ms + 1)).await, Ok(1), "{source:?}");

            let mut skipping = SubscribeOptions::new(Start::Time(lost_ms));
            skipping.skip_trimmed = true;
            assert_eq!(count_with(&client, source, skipping).await, Ok(1), "{source:?}");
        }
    }

    let client = connect(&bare.dir.join("client.toml")).await;
    let lost = || Start::Time(lost_ms);
    let old = client.stream("t/1").cursor("old");
    assert_eq!(old.create(lost()).await.expect("exists"), (3, false));
    assert_eq!(old.set(lost()).await.expect_err("refused").code(), ErrorCode::Trimmed);
    assert_eq!(old.set(Start::Time(lost_ms + 1)).await.expect("set"), 2);

    let new = client.stream("t/1").cursor("new");
    assert_eq!(new.create(lost()).await.expect_err("refused").code(), ErrorCode::Trimmed);
    assert_eq!(client.topic_cursor("t", "new").create(lost()).await.expect_err("refused").code(), ErrorCode::Trimmed);
    assert_eq!(client.topic_cursor("t", "old").create(lost()).await.expect("exists").0, [Some(0), Some(2)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_time_of_a_trim_of_the_log_fails_only_readers_of_the_log() {
    let dev = Dev::start(1, &[]);
    let client = connect(&dev.client).await;
    let lost_ms = append(&client, None).await;
    append(&client, Some("orders")).await;
    client.trim(1).await.expect("trimmed");

    assert_eq!(count(&client, Source::Log, Start::Time(lost_ms)).await, TRIMMED);
    assert_eq!(count(&client, Source::Log, Start::Time(lost_ms + 1)).await, Ok(1));
    for source in [Source::Stream("orders"), Source::Prefix("o")] {
        assert_eq!(count(&client, source, Start::Time(lost_ms)).await, Ok(1), "{source:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn retention_stores_the_time_of_its_last_record() {
    let dev = Dev::start(1, &["retention.age=1s"]);
    dev.run(&["stream", "create", "orders", "--keep", "1s"]).expect(0);
    let client = connect(&dev.client).await;
    let in_stream_ms = append(&client, Some("orders")).await;
    let in_log_ms = append(&client, None).await;
    wait_for("the trims", || dev.run(&["read", "--format", "none"]).expect(0).text().starts_with('0').then_some(()));

    for (source, lost_ms) in [(Source::Log, in_log_ms), (Source::Stream("orders"), in_stream_ms)] {
        assert_eq!(count(&client, source, Start::Time(lost_ms)).await, TRIMMED, "{source:?}");
        assert_eq!(count(&client, source, Start::Time(lost_ms + 1)).await, Ok(0), "{source:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prefix_does_not_resume_after_a_record_whose_offset_another_one_has() {
    let dev = Dev::start(1, &[]);
    let client = connect(&dev.client).await;
    append(&client, Some("acct/a")).await;
    let other_ms = append(&client, Some("other")).await;

    let refused = dev.run(&["--json", "read", "--prefix", "acct/", "--after", &format!("1-{}", other_ms - 1)]);
    assert_eq!(refused.expect(4).error()["code"], "conflict");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_stream_is_a_loss_for_its_prefix_and_a_gap_for_the_log() {
    let mut bare = Bare::made(1, &["wal.segment_bytes=64K"]);
    bare.start_all();
    let client = connect(&bare.dir.join("client.toml")).await;
    let first_ms = append(&client, Some("acct/gone")).await;
    append(&client, Some("acct/gone")).await;
    append(&client, Some("acct/kept")).await;
    append(&client, Some("other")).await;
    for name in ["acct/gone", "other"] {
        client.stream(name).remove().await.expect("dropped");
    }
    wait_for("the leader's trim", || (bare.says(1, "first_offset") == 2).then_some(()));

    assert_eq!(count(&client, Source::Log, Start::Offset(0)).await, Ok(1));
    assert_eq!(count(&client, Source::Log, Start::Time(first_ms)).await, Ok(1));

    restart_from_checkpoint(&mut bare);
    let client = connect(&bare.dir.join("client.toml")).await;
    let prefix = Source::Prefix("acct/");
    assert_eq!(count(&client, prefix, Start::Offset(1)).await, TRIMMED);
    for start in [Start::Offset(2), Start::Beginning, Start::Time(first_ms)] {
        assert_eq!(count(&client, prefix, start.clone()).await, Ok(1), "{start:?}");
    }
    assert_eq!(count(&client, Source::Log, Start::Offset(0)).await, Ok(3));
}
