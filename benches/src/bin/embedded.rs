//! One embedded node under load from its own process, for `run.py embedding`.
//!
//! The arguments are `graven HOME NODE BASE_PORT`, where `HOME` was made by `graven init`. Each
//! line of stdin gets one line in reply:
//!
//! - `leads`: `true` or `false`;
//! - `CALL CALLERS BYTES MILLISECONDS`: the records per second of callers that each wait for one
//!   call at a time. `CALL` is `propose`, `submit` or `submit_batch`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use graven::config::NodeConfig;
use graven::node::NodeError;
use graven::{ApplyError, Node, Record, StateMachine, WriteSnapshot};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::task::JoinSet;

/// The records of one `submit_batch`.
const BATCH: usize = 100;

type Error = Box<dyn std::error::Error>;

/// A machine without state.
struct Nothing;

impl StateMachine for Nothing {
    type Response = ();
    type Snapshot = Nothing;

    fn apply(&mut self, batch: &[Record], out: &mut Vec<()>) -> Result<(), ApplyError> {
        out.resize(batch.len(), ());
        Ok(())
    }

    fn snapshot(&mut self) -> Nothing {
        Nothing
    }

    fn restore(_: &mut dyn std::io::Read) -> std::io::Result<Nothing> {
        Ok(Nothing)
    }
}

impl WriteSnapshot for Nothing {
    fn write(self, _: &mut dyn std::io::Write) -> std::io::Result<()> {
        Ok(())
    }
}

#[derive(Clone, Copy)]
enum Call {
    Propose,
    Submit,
    SubmitBatch,
}

impl Call {
    /// Makes the call, and returns the number of its records.
    async fn make(self, node: &Node<Nothing>, record: &Bytes) -> Result<usize, NodeError> {
        match self {
            Call::Propose => node.propose(record.clone())?.await.map(|()| 1),
            Call::Submit => node.submit(record.clone()).await.map(|()| 1),
            Call::SubmitBatch => Ok(node.submit_batch(std::iter::repeat_n(record.clone(), BATCH)).await?.len()),
        }
    }
}

#[derive(Default)]
struct Load {
    answered: AtomicU64,
    is_over: AtomicBool,
}

impl Load {
    async fn call_until_over(self: Arc<Self>, node: Node<Nothing>, call: Call, record: Bytes) -> Result<(), NodeError> {
        while !self.is_over.load(Ordering::Relaxed) {
            let records = call.make(&node, &record).await?;
            self.answered.fetch_add(records as u64, Ordering::Relaxed);
        }
        Ok(())
    }
}

async fn records_per_second(node: &Node<Nothing>, command: &str) -> Result<f64, Error> {
    let [call, callers, bytes, milliseconds] = *command.split(' ').collect::<Vec<_>>() else {
        return Err(format!("{command:?} is not CALL CALLERS BYTES MILLISECONDS").into());
    };
    let call = match call {
        "propose" => Call::Propose,
        "submit" => Call::Submit,
        "submit_batch" => Call::SubmitBatch,
        other => return Err(format!("there is no call {other:?}").into()),
    };

    let load = Arc::new(Load::default());
    let mut running = JoinSet::new();
    for _ in 0..callers.parse()? {
        let record = rand::random_iter::<u8>().take(bytes.parse()?).collect();
        running.spawn(Arc::clone(&load).call_until_over(node.clone(), call, record));
    }

    let began = Instant::now();
    tokio::time::sleep(Duration::from_millis(milliseconds.parse()?)).await;
    let rate = load.answered.load(Ordering::Relaxed) as f64 / began.elapsed().as_secs_f64();
    load.is_over.store(true, Ordering::Relaxed);

    running.join_all().await.into_iter().collect::<Result<(), _>>()?;
    Ok(rate)
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let [_, _, home, number, _] = &*Vec::from_iter(std::env::args()) else {
        return Err("usage: embedded graven HOME NODE BASE_PORT".into());
    };
    let node = Node::start(NodeConfig::load(format!("{home}/n{number}/graven.toml"))?, Nothing).await?;

    let mut commands = BufReader::new(tokio::io::stdin()).lines();
    while let Some(command) = commands.next_line().await? {
        match command.as_str() {
            "leads" => println!("{}", node.leads()),
            load => println!("{}", records_per_second(&node, load).await?),
        }
    }
    Ok(())
}
