//! Handlers that cancel each call after a few milliseconds, while the cluster is down.

use std::time::Duration;

use graven::{AppendOptions, Client, Consistency, If, NamedStream, Session, TopicWriter, Transaction};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::footprint::Footprint;
use super::{Stage, TIMEOUT};

const HANDLERS: usize = 20;
const CALLS: usize = 100;
const RECORD_BYTES: usize = 200_000;
/// Two windows of sent appends, the calls in flight, and memory that the allocator keeps. The tasks
/// are the releases of cancelled claims, and the dials.
const ALLOWED: Footprint = Footprint { memory_mib: 64, tasks: 160, descriptors: 8 };

#[derive(Debug, Clone, Copy)]
enum Call {
    Log,
    Stream,
    NewHandle,
    Topic,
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
    topic: TopicWriter,
    session: Session,
}

pub(super) async fn run(stage: &mut Stage) {
    let client = stage.connect(6 * TIMEOUT).await;
    let session = client.session(60 * TIMEOUT).await.expect("a session");
    let service = Service { uploads: client.stream("uploads"), topic: client.topic_writer("topic"), session, client };
    service.call_each_kind(stage).await;

    stage.with_cluster(|dev| dev.kill("n1")).await;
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

    stage.with_cluster(|dev| dev.start_node("n1")).await;
    service.call_each_kind(stage).await;
    newcomer.append(["last"]).await.expect("appended");
    let stored = newcomer.bounds(Consistency::Linearizable, None).await.expect("bounds").next_offset;
    if stored >= 1000 {
        stage.findings.add("cancelled calls were sent after the outage", format!("{stored} records are stored"));
    }
}

impl Service {
    async fn call_each_kind(&self, stage: &Stage) {
        // An append comes first, because it outlasts a connection that the outage has ended.
        self.uploads.append(["small"]).await.expect("appended");
        self.client.get("key").await.expect("read");

        for call in APPENDS.into_iter().chain(OTHERS) {
            if let Err(error) = self.call(call, b"small".to_vec()).await {
                stage.findings.add(format!("{call:?} has failed on a healthy cluster"), error);
            }
        }
    }

    async fn cancel_calls(self, mut rng: StdRng) {
        for _ in 0..CALLS {
            let kinds = if rng.random() { &APPENDS[..] } else { &OTHERS[..] };
            let call = kinds[rng.random_range(0..kinds.len())];
            let patience = Duration::from_millis(rng.random_range(0..20));
            let _ = timeout(patience, self.call(call, vec![b'x'; RECORD_BYTES])).await;
        }
    }

    async fn call(&self, call: Call, record: Vec<u8>) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let fenced = AppendOptions { expect: None, fence: Some(1) };
        match call {
            Call::Log => _ = self.client.append([record]).await?,
            Call::Stream => _ = self.uploads.append([record]).await?,
            Call::NewHandle => _ = self.client.stream("uploads").append([record]).await?,
            Call::Topic => _ = self.topic.append([record]).await?,
            Call::Conditional => _ = self.client.append_with([record], fenced).await?,
            Call::Transaction => _ = self.client.transact(Transaction::new().append("uploads", [record])).await?,
            Call::Put => _ = self.client.put("key", record, If::Any).await?,
            Call::Lock => _ = self.session.lock("lock").await?,
        }
        Ok(())
    }
}
