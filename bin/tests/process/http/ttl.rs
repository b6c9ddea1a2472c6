//! Which requests keep a stream with a time to live from expiring.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::BufMut as _;
use graven::{Start, StreamChanges, SubscribeOptions};

use super::{Follower, curl, has_curl};
use crate::common::{Dev, PATIENCE, connect};

const TTL_SECONDS: u32 = 6;
/// The streams that must stay. Each is a topic with two partitions, and has one user.
const USED: [&str; 9] = ["native", "topic", "part", "events", "durable", "polled", "fetched", "worked", "awaited"];

/// Fetches from partition 1 of `topic` with Kafka's `Fetch` of version 4, which waits for a second.
fn fetch(dev: &Dev, topic: &str) {
    // API 1, version 4, correlation id 0, no client id, no replica.
    let mut request = vec![0, 1, 0, 4, 0, 0, 0, 0, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF];
    let wait_ms = 1000;
    let min_bytes = 1;
    let max_bytes = 1000;
    for number in [wait_ms, min_bytes, max_bytes] {
        request.put_u32(number);
    }
    // Uncommitted reads, one topic, and one of its partitions at offset 0.
    request.extend([0, 0, 0, 0, 1]);
    request.put_u16(topic.len() as u16);
    request.put_slice(topic.as_bytes());
    request.extend([0, 0, 0, 1, 0, 0, 0, 1]);
    request.put_u64(0);
    request.put_u32(max_bytes);

    let mut socket = TcpStream::connect(("127.0.0.1", dev.base_port + 3)).expect("the Kafka port is open");
    socket.set_read_timeout(Some(PATIENCE)).expect("a timeout");
    socket.write_all(&[&(request.len() as u32).to_be_bytes()[..], &request].concat()).expect("sent");
    socket.read_exact(&mut [0; 4]).expect("a response");
}

/// Repeats the short requests until `is_over`. The command is slowest, and has a thread of its own.
fn poll(dev: &Dev, is_over: &AtomicBool) {
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                dev.run(&["read", "--stream", "polled/1", "--cursor", "report"]);
                fetch(dev, "fetched");
            }
        });

        while !is_over.load(Ordering::Relaxed) {
            curl(&[&dev.url(2, "/v1/stream/durable/1")]);
            curl(&["-X", "POST", &dev.url(3, "/v1/work/mailer?topic=worked")]);
            fetch(dev, "fetched");

            dev.run(&["stream", "info", "unused"]);
            curl(&["-I", &dev.url(1, "/v1/stream/unused")]);
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_and_takes_on_every_port_count_as_use_and_nothing_else_does() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(3, &[]);
    let client = connect(&dev.client).await;
    for name in USED.into_iter().chain(["unused"]) {
        dev.run(&["stream", "create", name, "--partitions", "2"]).expect(0);
    }

    let mut at_follower = SubscribeOptions::new(Start::Beginning);
    at_follower.node = Some(if dev.leader() == "n1" { "n2" } else { "n1" }.to_owned());
    let _subscriptions = [
        client.partition("native", 0).subscribe_with(at_follower.clone()).await,
        client.stream("part/1").subscribe(Start::End).await,
        client.subscribe_topic("topic", at_follower.clone()).await,
        client.subscribe_prefix("unused", at_follower).await,
        client.subscribe(Start::Beginning).await,
    ]
    .map(|opened| opened.expect("subscribed"));
    let _followers = [
        Follower::start(&[&dev.url(2, "/v1/log?topic=events&live=sse")]),
        Follower::start(&["-X", "POST", &dev.url(3, "/v1/work/mailer?topic=awaited&wait=60s")]),
    ];

    let is_over = AtomicBool::new(false);
    let set_ttl = async |name, seconds| {
        let changes = StreamChanges { ttl_seconds: Some(Some(seconds)), ..StreamChanges::default() };
        client.stream(name).set(changes).await.expect("set");
    };
    let watch = async {
        for name in USED {
            set_ttl(name, TTL_SECONDS).await;
        }
        set_ttl("unused", TTL_SECONDS + 2).await;

        let began = Instant::now();
        let mut touches = Vec::new();
        while client.stream("unused").info().await.expect("answered").is_some() && began.elapsed() < PATIENCE {
            touches.extend(client.stream("native").info().await.expect("answered").map(|info| info.used_ms));
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        (touches, client.streams("").await.expect("listed"))
    };
    let (mut touches, left) = std::thread::scope(|scope| {
        scope.spawn(|| poll(&dev, &is_over));
        let wait = || tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(watch));
        let watched = std::panic::catch_unwind(std::panic::AssertUnwindSafe(wait));
        is_over.store(true, Ordering::Relaxed);
        watched.expect("no panic")
    });

    let left: Vec<&str> = left.iter().map(|info| info.name.as_str()).filter(|name| !name.contains('/')).collect();
    assert!(left.len() == USED.len() && USED.iter().all(|name| left.contains(name)), "{left:?}");
    touches.dedup();
    assert!(touches.windows(2).all(|pair| pair[1] - pair[0] >= u64::from(TTL_SECONDS) * 100), "{touches:?}");
}
