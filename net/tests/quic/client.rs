//! Tests of the client library against real listeners with a fake cluster behind them.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use graven_net::client::{
    AppendOptions, Batch, Client, ClientConfig, Consistency, ErrorCode, Item, NodeRole, NodeStatus, NodeValue, Outcome,
    Start, SubscribeOptions, Subscription,
};
use graven_net::protocol::{ALPN, CLOSE_PROTOCOL, FEATURE_LEVEL, Hello, StreamKind};
use graven_net::tls::{Authority, Role, TlsFiles, TlsIdentity, server_name};
use graven_net::wire;

use crate::common::PATIENCE;
use crate::fake::{self, Cluster};
use crate::long_path::until;

/// Polls until `value` is positive and has stopped changing, and returns it.
async fn wait_until_stable(mut value: impl FnMut() -> usize) -> usize {
    let mut before = value();
    loop {
        tokio::time::sleep(Duration::from_millis(200)).await;
        let after = value();
        if after > 0 && after == before {
            return after;
        }
        before = after;
    }
}

/// Reads `count` records. Fails on a gap or a repetition.
async fn read(stream: &mut Subscription, count: usize) -> Vec<String> {
    let mut payloads = Vec::new();
    let mut next = None;
    while payloads.len() < count {
        match stream.next().await.expect("the subscription ended").expect("the subscription failed") {
            Item::Records(records) => {
                for record in &records {
                    assert_eq!(*next.get_or_insert(record.offset), record.offset, "a record is missing or repeated");
                    next = Some(record.offset + 1);
                    payloads.push(String::from_utf8(record.payload.to_vec()).unwrap());
                }
            }
            Item::Progress { .. } | Item::CaughtUp { .. } => {}
            other => panic!("unexpected {other:?}"),
        }
    }
    payloads
}

fn numbered(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("r{number}")).collect()
}

/// Elects `leader` after 80 ms.
fn elect_later(cluster: &Cluster, leader: &'static str) {
    let world = cluster.world.clone();
    tokio::spawn(async move {
        tokio::time::sleep(Duration::from_millis(80)).await;
        fake::elect(&world, Some(leader));
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_send_of_an_appender_gets_its_own_offsets() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client().await;
    let appender = client.appender().await.unwrap();
    let mut sends = Vec::new();
    for pair in numbered(2000).chunks(2) {
        sends.push(appender.send(pair).await.unwrap());
    }

    appender.flush().await.unwrap();
    assert_eq!(appender.in_flight(), 0);
    for (first, sent) in (0..).step_by(2).zip(sends) {
        let ack = futures_util::FutureExt::now_or_never(sent).expect("flushed").unwrap();
        assert_eq!((ack.first, ack.last, ack.records), (first, first + 1, 2));
    }

    let clone = appender.clone();
    assert_eq!(appender.finish().await.unwrap().map(|ack| (ack.first, ack.last)), Some((1998, 1999)));
    assert_eq!(clone.send(["late"]).await.unwrap_err().code(), ErrorCode::Closed);
    assert_eq!(cluster.stored(), numbered(2000));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn appends_of_many_tasks_are_stored_in_call_order_under_one_session() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    let calls: Vec<_> = numbered(600)
        .into_iter()
        .map(|record| {
            let client = client.clone();
            Box::pin(async move { client.append([record]).await.unwrap().first })
        })
        .collect();
    let firsts = futures_util::future::join_all(calls).await;
    assert_eq!(firsts, (0..600).collect::<Vec<u64>>());
    assert_eq!(cluster.stored(), numbered(600));
    assert_eq!(cluster.world.lock().unwrap().opened, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_changes_neither_lose_nor_repeat_appends() {
    let mut cluster = Cluster::start(3).await;
    // A small window, so that sending waits for answers.
    let mut config = cluster.config("app", Role::Append);
    config.window_bytes = 20_000;
    let appender = cluster.connect(config).await.unwrap().appender().await.unwrap();
    let records = numbered(3000);
    for (number, record) in records.iter().enumerate() {
        match number {
            // The old leader stores appends, but its answers are lost.
            500 => {
                cluster.faults("n1").lose_acks.store(true, Ordering::SeqCst);
                elect_later(&cluster, "n2");
            }
            // There is no leader for a while, and the client's window fills.
            1200 => {
                cluster.elect(None);
                elect_later(&cluster, "n3");
            }
            // The leader is killed.
            2000 => {
                cluster.kill("n3");
                elect_later(&cluster, "n2");
            }
            // The leader shuts down in order.
            2500 => {
                cluster.elect(Some("n1"));
                cluster.faults("n1").lose_acks.store(false, Ordering::SeqCst);
                cluster.stop("n2").await;
            }
            _ => {}
        }
        appender.send([record]).await.unwrap();
    }
    let last = appender.finish().await.unwrap().unwrap();
    assert_eq!(last.last, 2999);
    assert_eq!(cluster.stored(), records);
    assert!(cluster.world.lock().unwrap().duplicates > 0, "no append was retried");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unanswered_append_moves_to_the_new_leader_before_the_timeout() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client().await;
    client.append(["first"]).await.unwrap();
    cluster.faults("n1").ignore_appends.store(true, Ordering::SeqCst);
    let append = tokio::spawn({
        let client = client.clone();
        async move { client.append(["second"]).await }
    });
    until("n1 has received the append", || cluster.faults("n1").unanswered() > 0).await;
    let elected = Instant::now();
    cluster.elect(Some("n2"));
    assert_eq!(append.await.unwrap().unwrap().first, 1);
    assert!(elected.elapsed() < PATIENCE / 2, "{:?}", elected.elapsed());
    assert_eq!(cluster.stored(), ["first", "second"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_connects_without_a_leader_finds_the_next_one() {
    // Several attempts, because a busy machine may stall for longer than the client's timeout.
    const ATTEMPTS: usize = 5;
    for attempt in 1..=ATTEMPTS {
        let mut cluster = Cluster::start(3).await;
        let mut config = cluster.config("late", Role::Admin);
        // Shorter than the timeout of dialling a dead node.
        config.timeout = Duration::from_millis(1200);
        cluster.kill("n1");
        let Ok(client) = cluster.connect(config).await else { continue };
        elect_later(&cluster, "n2");
        match client.append(["first"]).await {
            Ok(ack) => return assert_eq!(ack.first, 0),
            Err(error) => println!("attempt {attempt}: {error}"),
        }
    }
    panic!("no append within the timeout in {ATTEMPTS} attempts");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscription_resumes_after_its_server_is_killed_and_restarted() {
    let mut cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    let records = numbered(900);
    client.append(&records[..300]).await.unwrap();
    let mut stream = client.subscribe(Start::Beginning).await.unwrap();
    let mut seen = read(&mut stream, 100).await;
    cluster.kill("n1");
    cluster.restart("n1").await;
    client.append(&records[300..600]).await.unwrap();
    seen.extend(read(&mut stream, 600 - seen.len()).await);
    cluster.stop("n1").await;
    cluster.restart("n1").await;
    client.append(&records[600..]).await.unwrap();
    seen.extend(read(&mut stream, 900 - seen.len()).await);
    assert_eq!(seen, records);
    let notices = stream.take_notices();
    assert!(notices.iter().any(|notice| notice.contains("continued at offset 600")), "{notices:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subscription_continues_at_another_node() {
    let mut cluster = Cluster::start(3).await;
    let client = cluster.client().await;
    client.append(["a", "b"]).await.unwrap();
    let mut stream = client.subscribe(Start::Offset(1)).await.unwrap();
    assert_eq!(read(&mut stream, 1).await, ["b"]);
    cluster.kill("n1");
    cluster.elect(Some("n2"));
    client.append(["c"]).await.unwrap();
    assert_eq!(read(&mut stream, 1).await, ["c"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pinned_subscription_waits_for_its_node_until_the_timeout() {
    let mut cluster = Cluster::start(2).await;
    let mut config = cluster.config("pinned", Role::Append);
    config.timeout = Duration::from_secs(3);
    let client = cluster.connect(config).await.unwrap();
    client.append(["a"]).await.unwrap();
    let mut options = SubscribeOptions::new(Start::Beginning);
    options.node = Some("n2".to_owned());
    let mut stream = client.subscribe_with(options.clone()).await.unwrap();
    assert_eq!(read(&mut stream, 1).await, ["a"]);
    cluster.kill("n2");
    let failure = loop {
        match stream.next().await.unwrap() {
            Ok(Item::CaughtUp { .. } | Item::Progress { .. }) => {}
            Ok(other) => panic!("unexpected {other:?}"),
            Err(failure) => break failure,
        }
    };
    assert_eq!(failure.code(), ErrorCode::Unavailable);
    assert!(stream.next().await.is_none());
    options.node = Some("n9".to_owned());
    assert_eq!(client.subscribe_with(options).await.unwrap_err().code(), ErrorCode::Usage);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupted_frame_is_an_error() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    client.append(["precious"]).await.unwrap();
    cluster.faults("n1").corrupt.store(true, Ordering::SeqCst);
    let mut stream = client.subscribe(Start::Beginning).await.unwrap();
    let failure = stream.next().await.unwrap().unwrap_err();
    assert_eq!(failure.code(), ErrorCode::Damaged);
    assert!(stream.next().await.is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frame_skipped_by_a_node_is_an_error() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    for record in numbered(3) {
        client.append([record]).await.unwrap();
    }
    cluster.faults("n1").skip_frame.store(true, Ordering::SeqCst);
    let mut stream = client.subscribe(Start::Beginning).await.unwrap();
    let failure = stream.next().await.unwrap().unwrap_err();
    assert_eq!((failure.code(), failure.failure().number("next_offset")), (ErrorCode::Damaged, Some(0)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subscription_returns_exactly_the_requested_range() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    client.append(numbered(2)).await.unwrap();
    client.append(numbered(8)).await.unwrap();
    for (start, from) in [(Start::Offset(3), 3), (Start::Last(7), 3), (Start::Time(1002), 2), (Start::Beginning, 0)] {
        let mut options = SubscribeOptions::new(start);
        options.until = Some(6);
        let mut stream = client.subscribe_with(options).await.unwrap();
        assert_eq!(stream.from(), from);
        let mut offsets = Vec::new();
        while let Some(item) = stream.next().await {
            if let Item::Records(records) = item.unwrap() {
                assert_eq!(records.len(), records.iter().count());
                offsets.extend(records.iter().map(|record| record.offset));
            }
        }
        assert_eq!(offsets, (from..6).collect::<Vec<_>>());
    }
    let beyond = client.subscribe(Start::Offset(11)).await.unwrap_err();
    assert_eq!((beyond.code(), beyond.failure().number("next_offset")), (ErrorCode::OutOfRange, Some(10)));
    let mut at_end = client.subscribe(Start::Offset(10)).await.unwrap();
    assert!(matches!(at_end.next().await, Some(Ok(Item::CaughtUp { next_offset: 10 }))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_trimmed_range_is_reported() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    client.append(numbered(10)).await.unwrap();
    cluster.world.lock().unwrap().first_offset = 4;
    let failure = client.subscribe(Start::Offset(2)).await.unwrap_err();
    assert_eq!((failure.code(), failure.failure().number("first_offset")), (ErrorCode::Trimmed, Some(4)));
    let mut options = SubscribeOptions::new(Start::Offset(2));
    options.skip_trimmed = true;
    let mut stream = client.subscribe_with(options).await.unwrap();
    assert!(matches!(stream.next().await, Some(Ok(Item::Trimmed { from: 2, to: 4 }))));
    assert_eq!(read(&mut stream, 6).await, numbered(10)[4..]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn next_item_is_cancel_safe() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    let mut stream = client.subscribe(Start::Beginning).await.unwrap();
    let writer = tokio::spawn({
        let client = client.clone();
        async move {
            for record in numbered(500) {
                client.append([record]).await.unwrap();
            }
        }
    });
    let (mut seen, mut cancelled) = (Vec::new(), 0);
    while seen.len() < 500 {
        // Cancels the call unless an item is ready at once. Each record takes a round trip, so
        // nearly every call is cancelled.
        let item = tokio::select! {
            biased;
            item = stream.next() => item,
            () = std::future::ready(()) => {
                cancelled += 1;
                tokio::time::sleep(Duration::from_micros(50)).await;
                continue;
            }
        };
        if let Item::Records(records) = item.unwrap().unwrap() {
            seen.extend(records.iter().map(|record| String::from_utf8(record.payload.to_vec()).unwrap()));
        }
    }
    writer.await.unwrap();
    assert_eq!(seen, numbered(500));
    assert!(cancelled > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_role_has_its_permissions() {
    let cluster = Cluster::start(1).await;
    let reader = cluster.connect(cluster.config("reader", Role::Read)).await.unwrap();
    let writer = cluster.connect(cluster.config("writer", Role::Append)).await.unwrap();
    let admin = cluster.connect(cluster.config("admin", Role::Admin)).await.unwrap();
    let refused = reader.append(["no"]).await.unwrap_err();
    assert_eq!((refused.code(), refused.outcome()), (ErrorCode::Forbidden, Outcome::Refused));
    writer.append(["yes"]).await.unwrap();
    for client in [&reader, &writer] {
        assert_eq!(client.transfer("n1").await.unwrap_err().code(), ErrorCode::Forbidden);
    }
    admin.transfer("n1").await.unwrap();
    for client in [&reader, &writer, &admin] {
        assert_eq!(client.bounds(Consistency::Linearizable, None).await.unwrap().next_offset, 1);
        assert_eq!(read(&mut client.subscribe(Start::Beginning).await.unwrap(), 1).await, ["yes"]);
    }
    assert_eq!(cluster.stored(), ["yes"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_that_cannot_be_sent_is_refused_before_sending() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    let refused = client.append([vec![0; 10], vec![0; (1 << 20) + 1]]).await.unwrap_err();
    assert_eq!((refused.code(), refused.outcome()), (ErrorCode::TooLarge, Outcome::Refused));
    assert_eq!(refused.failure().number("position"), Some(1));
    assert_eq!(client.append(Batch::new()).await.unwrap_err().code(), ErrorCode::Usage);
    let appender = client.appender().await.unwrap();
    assert_eq!(appender.send([vec![0; 2 << 20]]).await.unwrap_err().code(), ErrorCode::TooLarge);
    appender.send(["fine"]).await.unwrap();
    appender.finish().await.unwrap();
    assert_eq!(cluster.stored(), ["fine"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_timeout_is_refused_or_unknown_as_it_happened() {
    let cluster = Cluster::start(2).await;
    let patient = cluster.client().await;
    patient.append(["first"]).await.unwrap();
    let mut config = cluster.config("hasty", Role::Append);
    config.timeout = Duration::from_secs(2);
    let hasty = Client::lazy(config).unwrap();
    // There is no leader, so every node refuses the append. On a busy machine the timeout may fall
    // between a request and its answer. The outcome is then unknown.
    cluster.elect(None);
    let mut refused = hasty.append(["never"]).await.unwrap_err();
    while refused.outcome() == Outcome::Unknown {
        refused = hasty.append(["never"]).await.unwrap_err();
    }
    assert!(matches!(refused.code(), ErrorCode::Unavailable | ErrorCode::Timeout), "{refused}");
    // The leader stores the append but does not answer. Until the client has reached the leader,
    // appends are refused and not stored.
    cluster.faults("n1").lose_acks.store(true, Ordering::SeqCst);
    cluster.elect(Some("n1"));
    let mut unknown = hasty.append(["perhaps"]).await.unwrap_err();
    while unknown.outcome() == Outcome::Refused {
        assert_eq!(cluster.stored(), ["first"], "{unknown}");
        unknown = hasty.append(["perhaps"]).await.unwrap_err();
    }
    assert_eq!((unknown.code(), unknown.outcome()), (ErrorCode::Timeout, Outcome::Unknown));
    cluster.faults("n1").lose_acks.store(false, Ordering::SeqCst);
    patient.append(["last"]).await.unwrap();
    let stored = cluster.stored();
    assert!(stored == ["first", "perhaps", "last"] || stored == ["first", "last"], "{stored:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_idle_session_is_replaced() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    let appender = client.appender().await.unwrap();
    assert_eq!(appender.send(["a"]).await.unwrap().await.unwrap().first, 0);
    client.append(["b"]).await.unwrap();
    cluster.world.lock().unwrap().sessions.clear();
    assert_eq!(client.append(["c"]).await.unwrap().first, 2);
    let first = appender.send(["d"]).await.unwrap();
    appender.send(["e"]).await.unwrap();
    assert_eq!(first.await.unwrap().first, 3);
    assert_eq!(appender.finish().await.unwrap().unwrap().first, 4);
    assert_eq!(cluster.stored(), ["a", "b", "c", "d", "e"]);
}

/// A node may have stored an append whose acknowledgement was lost. Without the session the client
/// cannot find out.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unanswered_append_of_an_expired_session_is_unknown() {
    let cluster = Cluster::start(2).await;
    let client = cluster.client().await;
    let appender = client.appender().await.unwrap();
    cluster.faults("n1").lose_acks.store(true, Ordering::SeqCst);
    let sent = appender.send(["perhaps"]).await.unwrap();
    while cluster.stored().is_empty() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    cluster.world.lock().unwrap().sessions.clear();
    cluster.elect(Some("n2"));
    let expired = sent.await.unwrap_err();
    assert_eq!((expired.code(), expired.outcome()), (ErrorCode::SessionExpired, Outcome::Unknown));
    assert_eq!(cluster.stored(), ["perhaps"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conflict_names_the_next_offset_and_leaves_the_client_usable() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    let expect = |offset| AppendOptions { expect: Some(offset), ..AppendOptions::default() };
    assert_eq!(client.append_with(["a"], expect(0)).await.unwrap().first, 0);
    let conflict = client.append_with(["b"], expect(0)).await.unwrap_err();
    assert_eq!((conflict.code(), conflict.outcome()), (ErrorCode::Conflict, Outcome::Refused));
    assert_eq!(conflict.failure().number("next_offset"), Some(1));
    assert_eq!(client.append_with(["c"], expect(1)).await.unwrap().first, 1);
    assert_eq!(cluster.world.lock().unwrap().opened, 1, "the conflict ended a session");
    client.append(["d"]).await.unwrap();
    assert_eq!(cluster.stored(), ["a", "c", "d"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_after_a_refused_one_are_refused() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    let appender = client.appender().await.unwrap();
    let before = appender.send(["a"]).await.unwrap();
    let refused = appender.send_with(["b"], AppendOptions { expect: Some(9), fence: None }).await.unwrap();
    let after = async { appender.send(["c"]).await?.await }.await;
    assert_eq!(before.await.unwrap().first, 0);
    assert_eq!(refused.await.unwrap_err().code(), ErrorCode::Conflict);
    assert_eq!(after.unwrap_err().outcome(), Outcome::Refused);
    assert_eq!(appender.finish().await.unwrap_err().code(), ErrorCode::Conflict);
    assert_eq!(cluster.stored(), ["a"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_busy_service_bounds_the_memory_of_the_server() {
    let cluster = Cluster::start(1).await;
    let appender = cluster.client().await.appender().await.unwrap();
    cluster.faults("n1").busy.store(true, Ordering::SeqCst);
    let sending = tokio::spawn(async move {
        for _ in 0..40 {
            appender.send([vec![7; 1 << 20]]).await.unwrap();
        }
        appender.finish().await
    });
    let held = wait_until_stable(|| cluster.server("n1").stats().unanswered_bytes).await;
    assert!(held < 3 << 20, "only one group may be held: {held} bytes");
    cluster.faults("n1").busy.store(false, Ordering::SeqCst);
    cluster.faults("n1").not_busy.notify_one();
    assert_eq!(sending.await.unwrap().unwrap().unwrap().last, 39);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_reader_holds_at_most_its_windows() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    let appender = client.appender().await.unwrap();
    for number in 0..48u8 {
        appender.send([vec![number; 1 << 20]]).await.unwrap();
    }
    appender.finish().await.unwrap();
    let mut stream = client.subscribe(Start::Beginning).await.unwrap();
    let given = wait_until_stable(|| cluster.faults("n1").frames_read.load(Ordering::SeqCst)).await;
    assert!(given <= 12, "more than the windows of the client and of QUIC, and one frame: {given} MiB");
    let mut offsets = 0;
    while offsets < 48 {
        if let Item::Records(records) = stream.next().await.unwrap().unwrap() {
            for record in &records {
                assert!(record.offset == offsets && record.payload.iter().all(|byte| u64::from(*byte) == offsets));
                offsets += 1;
            }
        }
    }
}

/// Appends `batches` of 256 records of 1 KiB, and opens `subscriptions` from the beginning with
/// small windows.
async fn subscribed(client: &Client, batches: usize, subscriptions: usize) -> Vec<Subscription> {
    for _ in 0..batches {
        client.append(vec!["x".repeat(1 << 10); 256]).await.unwrap();
    }
    let mut streams = Vec::new();
    for _ in 0..subscriptions {
        let mut options = SubscribeOptions::new(Start::Beginning);
        options.window_bytes = 64 << 10;
        streams.push(client.subscribe_with(options).await.unwrap());
    }
    streams
}

/// Each subscription fills its own window. Other streams of the connection have windows of their
/// own.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_subscriptions_do_not_block_other_streams() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    let _unread = subscribed(&client, 8, 6).await;
    // Waits until all windows are full.
    wait_until_stable(|| cluster.faults("n1").frames_read.load(Ordering::SeqCst)).await;
    let ack = tokio::time::timeout(PATIENCE, client.append(["y"])).await;
    assert_eq!(ack.expect("the answer is blocked").unwrap().first, 2048);
    let mut stream = client.subscribe(Start::Offset(2048)).await.unwrap();
    let read = tokio::time::timeout(PATIENCE, read(&mut stream, 1)).await;
    assert_eq!(read.expect("the record is blocked"), ["y"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_certificates_are_unauthenticated_at_once() {
    let cluster = Cluster::start(2).await;
    let stranger = Authority::create(fake::CLUSTER).unwrap();
    let (certificate, key) = (cluster.path("stranger.crt"), cluster.path("stranger.key"));
    stranger.issue_client("stranger", Role::Admin).unwrap().save(&certificate, &key).unwrap();
    let dir = tempfile::tempdir().unwrap();
    stranger.save(dir.path()).unwrap();
    let config = cluster.config("native", Role::Admin);
    // With the first `ca` the client refuses the nodes. With the second one, which has both
    // authorities, the nodes refuse the client.
    let both = dir.path().join("both.crt");
    let ours = std::fs::read_to_string(cluster.path("ca.crt")).unwrap();
    std::fs::write(&both, ours + stranger.certificate_pem()).unwrap();
    for ca in [dir.path().join("ca.crt"), both] {
        let config = ClientConfig::new(config.endpoints.clone(), ca, certificate.clone(), key.clone());
        let begun = Instant::now();
        let refused = Client::connect(config).await.unwrap_err();
        assert_eq!((refused.code(), refused.outcome()), (ErrorCode::Unauthenticated, Outcome::Refused), "{refused}");
        assert!(begun.elapsed() < PATIENCE / 2, "{:?}", begun.elapsed());
    }
}

/// A client that is configured with n2's address for the leader n1, so the certificate there is
/// refused. The nodes report the address of `told` for n1.
async fn cluster_with_a_refused_leader(told: &str) -> (Cluster, Client) {
    let cluster = Cluster::start(3).await;
    cluster.misdirect("n1", told);
    cluster.elect(Some("n1"));
    let mut config = cluster.config("misled", Role::Admin);
    config.endpoints.insert("n1".to_owned(), cluster.nodes["n2"].2.to_string());
    config.timeout = Duration::from_secs(20);
    let client = cluster.connect(config).await.unwrap();
    (cluster, client)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn append_waits_for_the_successor_of_a_refused_leader() {
    let (cluster, client) = cluster_with_a_refused_leader("n2").await;
    elect_later(&cluster, "n3");
    client.append(["x"]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_refused_at_one_address_is_used_at_another() {
    let (cluster, client) = cluster_with_a_refused_leader("n1").await;
    client.append(["x"]).await.unwrap();
    assert_eq!(cluster.stored(), ["x"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_error_names_dead_nodes_and_nodes_without_a_leader() {
    let mut cluster = Cluster::start(2).await;
    cluster.elect(None);
    cluster.kill("n1");
    let mut config = cluster.config("orphan", Role::Admin);
    config.timeout = Duration::from_secs(2);
    let said = cluster.connect(config).await.unwrap().append(["x"]).await.unwrap_err().to_string();
    assert!(said.contains("node n1 at") && said.contains("cannot be reached"), "{said}");
    assert!(said.contains("node n2 at") && said.contains("answers and knows no leader"), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_cluster_is_unavailable() {
    let mut cluster = Cluster::start(2).await;
    let mut config = cluster.config("lonely", Role::Read);
    config.timeout = Duration::from_millis(300);
    cluster.kill("n1");
    cluster.kill("n2");
    assert_eq!(cluster.connect(config.clone()).await.unwrap_err().code(), ErrorCode::Unavailable);
    let status = Client::lazy(config).unwrap().status().await;
    assert_eq!((status.cluster_id, status.leader), (None, None));
    assert!(status.nodes.iter().all(|node| !node.reachable && node.role == NodeRole::Unknown));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_includes_members_that_are_not_configured() {
    let mut cluster = Cluster::start(3).await;
    let mut config = cluster.config("curious", Role::Read);
    config.endpoints = BTreeMap::from_iter(config.endpoints.into_iter().filter(|(name, _)| name == "n2"));
    let client = cluster.connect(config).await.unwrap();
    cluster.kill("n3");
    let status = client.status().await;
    assert_eq!(status.cluster_id.as_deref(), Some("00000000000000000000000000c0ffee"));
    assert_eq!(status.leader.as_deref(), Some("n1"));
    let reachable: Vec<_> = status.nodes.iter().map(|node| (&*node.name, node.reachable)).collect();
    assert_eq!(reachable, [("n1", true), ("n2", true), ("n3", false)]);
    // These nodes refuse requests for named values, like a node under repair. Their status is
    // complete without them.
    assert_eq!(client.node_values("n2").await.unwrap_err().code(), ErrorCode::Usage);
    for node in &status.nodes[..2] {
        let member = (NodeStatus::MEMBER.to_owned(), Some(NodeValue::Flag(true)));
        let member_id = (NodeStatus::MEMBER_ID.to_owned(), node.id.map(NodeValue::Number));
        assert_eq!(node.more, [member, member_id].into(), "only the client's own values are expected");
    }
    let reason = status.nodes[2].more[NodeStatus::UNREACHABLE_REASON].as_ref();
    assert!(matches!(reason, Some(NodeValue::Text(reason)) if reason.starts_with("node n3 ")), "{reason:?}");
    assert_eq!(client.node_stats("n2").await.unwrap().frames, 0);
    assert_eq!(client.node_stats("n9").await.unwrap_err().code(), ErrorCode::Usage);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_is_sent_to_the_current_leader() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client().await;
    cluster.elect(Some("n3"));
    client.transfer("n2").await.unwrap();
    assert_eq!(cluster.world.lock().unwrap().leader.as_deref(), Some("n2"));
    client.append(["at n2"]).await.unwrap();
    assert_eq!(client.leader().as_deref(), Some("n2"));
    client.close().await;
    let late = client.append(["late"]).await.unwrap_err();
    assert_eq!((late.code(), late.outcome()), (ErrorCode::Unavailable, Outcome::Refused));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_streams_end_only_their_own_connection() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    let config = cluster.config("fuzzer", Role::Append);
    let tls = TlsFiles { ca: config.ca, certificate: config.certificate, key: config.key };
    let crypto = TlsIdentity::load(tls).unwrap().current().quic_client(ALPN).unwrap();
    let endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = cluster.server("n1").local_address();
    let hello = Hello { oldest: 1, newest: 9, feature_level: FEATURE_LEVEL, software: String::new() };
    let hello = wire::encode::<1024>(&hello).unwrap();
    let impossible_length = [&[StreamKind::Append as u8][..], &[0xFF; 8]].concat();
    let zeros = [&[StreamKind::Append as u8][..], &64u32.to_le_bytes(), &[0; 68]].concat();
    let no_request = [StreamKind::Unary as u8, 0xFF, 0xFF];
    for bytes in [&impossible_length[..], &zeros, &no_request, &[77]] {
        let config = quinn::ClientConfig::new(crypto.clone());
        let connection = endpoint.connect_with(config, address, &server_name("n1")).unwrap().await.unwrap();
        for bytes in [&[&[StreamKind::Hello as u8], &hello[..]].concat(), bytes] {
            let (mut send, mut recv) = connection.open_bi().await.unwrap();
            send.write_all(bytes).await.unwrap();
            send.finish().unwrap();
            let _ = recv.read_to_end(1024).await;
        }
        match connection.closed().await {
            quinn::ConnectionError::ApplicationClosed(close) => assert_eq!(close.error_code, CLOSE_PROTOCOL.into()),
            other => panic!("unexpected {other} for {bytes:?}"),
        }
    }
    client.append(["fine"]).await.unwrap();
    assert_eq!(cluster.stored(), ["fine"]);
}

/// A reader of a damaged node continues at another one. It gets an error only when no node has the
/// records.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subscription_switches_from_damaged_nodes() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client().await;
    for record in numbered(30) {
        client.append([record]).await.unwrap();
    }
    // The damage begins at different offsets, so the reader has to switch nodes twice.
    for (node, from) in [("n1", 10), ("n2", 20)] {
        cluster.faults(node).damaged_from.store(from, Ordering::SeqCst);
    }
    for _ in 0..5 {
        let mut stream = client.subscribe(Start::Beginning).await.unwrap();
        assert_eq!(read(&mut stream, 30).await, numbered(30));
    }
    let mut pinned = SubscribeOptions::new(Start::Beginning);
    pinned.node = Some("n1".to_owned());
    let mut stream = client.subscribe_with(pinned).await.unwrap();
    assert_eq!(read(&mut stream, 10).await, numbered(10));
    let code = loop {
        if let Err(error) = stream.next().await.expect("the subscription ended without an error") {
            break error.code();
        }
    };
    assert_eq!(code, ErrorCode::Damaged);
    cluster.faults("n3").damaged_from.store(15, Ordering::SeqCst);
    let mut stream = client.subscribe(Start::Beginning).await.unwrap();
    assert_eq!(read(&mut stream, 20).await, numbered(20), "records that one of the nodes has are missing");
    let code = loop {
        if let Err(error) = stream.next().await.expect("the subscription ended without an error") {
            break error.code();
        }
    };
    assert_eq!(code, ErrorCode::Damaged, "no node has the other records");
}

#[cfg(feature = "all-tests")]
mod slow {
    use std::sync::Arc;
    use std::sync::atomic::AtomicUsize;

    use tokio::task::JoinSet;

    use super::*;

    /// The subscriptions together want more than the connection carries, and share it fairly.
    // On one thread, so that a pause of that thread delays all readers alike.
    #[tokio::test]
    async fn subscriptions_of_one_connection_progress_evenly() {
        let cluster = Cluster::start(1).await;
        let client = cluster.client().await;
        let streams = subscribed(&client, 64, 16).await;
        let came = Arc::new([const { AtomicUsize::new(0) }; 16]);
        let mut readers = JoinSet::new();
        for (number, mut stream) in streams.into_iter().enumerate() {
            let came = came.clone();
            readers.spawn(async move {
                while came[number].load(Ordering::Relaxed) < 64 {
                    read(&mut stream, 256).await;
                    came[number].fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        readers.join_next().await.unwrap().unwrap();
        let came = came.each_ref().map(|count| count.load(Ordering::Relaxed));
        assert!(came.iter().all(|count| *count >= 32), "batches of 64 when the first reader had all: {came:?}");
    }
}
