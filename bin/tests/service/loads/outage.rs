//! Handlers that cancel each call after a few milliseconds, while the cluster is down or frozen.

use std::time::Duration;

use graven::{
    AppendOptions, Client, Consistency, If, NamedStream, Session, StreamAttributes, TopicWriter, Transaction,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::footprint::Footprint;
use super::{Stage, TIMEOUT};
use crate::common::signal;
use crate::findings::locked;

const HANDLERS: usize = 20;
const CALLS: usize = 100;
const REFUSING_STREAMS: usize = 64;
const RECORD_BYTES: usize = 200_000;
/// Three windows of sent appends, the calls in flight, and memory that the allocator keeps. The
/// tasks release cancelled claims, wait in lanes, and dial.
const ALLOWED: Footprint = Footprint { memory_mib: 64, tasks: 240, descriptors: 8 };

#[derive(Debug, Clone, Copy)]
enum Call {
    Log,
    Stream,
    NewHandle,
    Topic,
    /// An append to the stream with this index in `Service::refusing`.
    AfterRefusal(usize),
    Conditional,
    Transaction,
    Put,
    Lock,
}

const APPENDS: [Call; 3] = [Call::Log, Call::Stream, Call::Topic];
const OTHERS: [Call; 5] = [Call::NewHandle, Call::Conditional, Call::Transaction, Call::Put, Call::Lock];

#[derive(Clone)]
struct Service {
    client: Client,
    uploads: NamedStream,
    /// Streams that have each refused an append.
    refusing: Vec<NamedStream>,
    topic: TopicWriter,
    session: Session,
}

pub(super) async fn run(stage: &mut Stage) {
    let client = stage.connect(6 * TIMEOUT).await;
    let session = client.session(60 * TIMEOUT).await.expect("a session");
    let refusing = refuse_once(&client).await;
    let topic = client.topic_writer("topic");
    let service = Service { uploads: client.stream("uploads"), refusing, topic, session, client };
    service.call_each_kind(stage).await;

    let is_frozen = stage.rng.random();
    let node = locked(&stage.dev).node_pid("n1").expect("the node runs");
    stage.with_cluster(move |dev| if is_frozen { signal(node, Signal::STOP) } else { dev.kill("n1") }).await;
    let before = Footprint::now();
    let mut handlers = JoinSet::new();
    for _ in 0..HANDLERS {
        handlers.spawn(service.clone().cancel_calls(StdRng::seed_from_u64(stage.rng.random())));
    }
    handlers.join_all().await;

    match before.await_growth(ALLOWED, TIMEOUT).await {
        Ok(growth) => println!("after cancelled calls: {growth:?}"),
        Err(growth) => stage.findings.add("cancelled calls have left something", format!("{growth:?}")),
    }

    // This client has never reached a node, so it cannot have sent anything.
    let newcomer = Client::lazy(stage.config(6 * TIMEOUT)).expect("a client");
    let _ = timeout(Duration::from_millis(50), newcomer.append(vec!["cancelled"; 1000])).await;

    stage.with_cluster(move |dev| if is_frozen { signal(node, Signal::CONT) } else { dev.start_node("n1") }).await;
    service.call_each_kind(stage).await;
    newcomer.append(["last"]).await.expect("appended");
    let stored = newcomer.bounds(Consistency::Linearizable, None).await.expect("bounds").next_offset;
    if stored >= 1000 {
        stage.findings.add("cancelled calls were sent after the outage", format!("{stored} records are stored"));
    }
}

async fn refuse_once(client: &Client) -> Vec<NamedStream> {
    let json = StreamAttributes { content_type: "application/json".into(), ..StreamAttributes::default() };
    let streams: Vec<_> = (0..REFUSING_STREAMS).map(|number| client.stream(&format!("events-{number}"))).collect();
    for stream in &streams {
        stream.create(json.clone()).await.expect("created");
        stream.append(["null"]).await.expect("appended");

        // A stream gets its own lane only if another append is in flight behind the refused one.
        let (bad, good) = tokio::join!(stream.append(["{"]), stream.append(["null"]));
        bad.expect_err("not JSON");
        good.expect("appended");
    }
    streams
}

impl Service {
    async fn call_each_kind(&self, stage: &Stage) {
        // An append comes first, because it outlasts a connection that the outage has ended.
        self.uploads.append(["small"]).await.expect("appended");
        self.client.get("key").await.expect("read");

        for call in APPENDS.into_iter().chain([Call::AfterRefusal(0)]).chain(OTHERS) {
            if let Err(error) = self.call(call, b"1".to_vec()).await {
                stage.findings.add(format!("{call:?} has failed on a healthy cluster"), error);
            }
        }
    }

    async fn cancel_calls(self, mut rng: StdRng) {
        for _ in 0..CALLS {
            let call = match rng.random_range(0..4) {
                0 => APPENDS[rng.random_range(0..APPENDS.len())],
                1 => Call::AfterRefusal(rng.random_range(0..REFUSING_STREAMS)),
                _ => OTHERS[rng.random_range(0..OTHERS.len())],
            };
            let patience = Duration::from_millis(rng.random_range(0..20));
            let _ = timeout(patience, self.call(call, vec![b'1'; RECORD_BYTES])).await;
        }
    }

    async fn call(&self, call: Call, record: Vec<u8>) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let fenced = AppendOptions { expect: None, fence: Some(1) };
        match call {
            Call::Log => _ = self.client.append([record]).await?,
            Call::Stream => _ = self.uploads.append([record]).await?,
            Call::NewHandle => _ = self.client.stream("uploads").append([record]).await?,
            Call::AfterRefusal(index) => _ = self.refusing[index].append([record]).await?,
            Call::Topic => _ = self.topic.append([record]).await?,
            Call::Conditional => _ = self.client.append_with([record], fenced).await?,
            Call::Transaction => _ = self.client.transact(Transaction::new().append("uploads", [record])).await?,
            Call::Put => _ = self.client.put("key", record, If::Any).await?,
            Call::Lock => _ = self.session.lock("lock").await?,
        }
        Ok(())
    }
}
