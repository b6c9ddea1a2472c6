//! `graven bench floor`: the minimum cost of an append on this machine.
//!
//! The bytes take the same path as in `graven bench append`: over TCP to a leader, from there over
//! QUIC to two followers, and into three logs. But no node runs Raft. This process is the client,
//! and each node is a worker process ([`node`]).

mod node;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::ffi::OsString;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use graven_frame::{GroupBuilder, GroupHeaderSpec};
use graven_net::raw::{RawReceiver, RawSender, tcp};
use graven_net::transport::WRITE_CHUNK_BYTES;
use serde_json::Value;
use tokio::sync::watch;

pub(super) use self::node::FloorNode;
use super::latencies::Latencies;
use super::worker::{NAME, Worker, create_identity};
use super::{Calls, WARM_UP, number};
use crate::context::{Signals, block_on_this_thread};
use crate::error::{CliResult, Failure};
use crate::scratch::Scratch;
use crate::{Global, out};

/// Measure the least cost of an append: the same bytes sent into three logs, without Raft
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Example: graven bench floor --size 256 --batch 16, to compare with graven bench append --dev --size 256 --batch 16\n\nThe records go over TCP to one process, and from there over QUIC to two others, with graven's settings and certificates. Each process writes them to a log like that of a node, with one sync for all that arrived meanwhile. A call is complete when two of the three processes have synced it."
)]
pub(super) struct Floor {
    #[command(flatten)]
    calls: Calls,
    /// Calls in flight [default: as many as fit into a client's window]
    #[arg(long, value_name = "F", value_parser = clap::value_parser!(u32).range(1..))]
    in_flight: Option<u32>,
    /// Whole seconds to measure
    #[arg(long, value_name = "T", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
}

/// Maximum number of bytes that a graven client has in flight.
const CLIENT_WINDOW_BYTES: usize = 4 << 20;
/// The benchmark fails if no acknowledgement arrives for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

impl Floor {
    pub(super) fn run(&self, global: &Global) -> CliResult {
        // The client runs on one thread: it shares the machine with three node processes, so more
        // threads would not help.
        let figures = block_on_this_thread(global, async {
            let mut signals = Signals::install_with_hangup()?;
            let scratch = Scratch::create_here()?;
            let mut nodes = Vec::new();
            let figures = signals.interrupt(self.measure(&mut nodes, &scratch.path)).await;
            futures_util::future::join_all(nodes.into_iter().map(Worker::end)).await;
            figures
        })?;
        out::print_result(global, &figures, || {
            let of = |pointer: &str| number(&figures, pointer);
            format!(
                "{:.0} records/s, {:.1} MB/s\nlatency of a call of {} records: p50 {} us, p99 {} us\n",
                of("/records_per_second"),
                of("/mb_per_second"),
                self.calls.batch,
                of("/p50_us"),
                of("/p99_us")
            )
        })
    }

    async fn measure(&self, nodes: &mut Vec<Worker>, dir: &Path) -> CliResult<Value> {
        let call = self.call()?;
        let tls = create_identity(dir)?;
        self.start_nodes(nodes, dir, call.len()).await?;
        let port = nodes.last().map_or(0, |node| node.port);
        let (sender, receiver) = tcp::dial(loopback(port), NAME, &tls).await.map_err(Failure::internal)?;
        self.append(&call, sender, receiver).await
    }

    /// Encodes one append request of `--batch` random records, as a real client sends it.
    fn call(&self) -> CliResult<Bytes> {
        let payload: Vec<u8> = (0..self.calls.size).map(|_| rand::random()).collect();
        let mut builder = GroupBuilder::new();
        for _ in 0..self.calls.batch {
            builder.push(b"", &payload).map_err(|error| Failure::usage(format!("--size times --batch: {error}")))?;
        }
        Ok(builder.finish(GroupHeaderSpec::default()).body().concat())
    }

    /// Starts two followers, then the leader, which needs their ports.
    async fn start_nodes(&self, nodes: &mut Vec<Worker>, dir: &Path, call_bytes: usize) -> CliResult {
        for at in 1..=3 {
            let numbers = [("--at", at), ("--call-bytes", call_bytes), ("--call-records", self.calls.batch as usize)];
            let mut options = vec![OsString::from("--dir"), dir.into()];
            options.extend(numbers.into_iter().flat_map(|(name, number)| [name.into(), number.to_string().into()]));
            if at == 3 {
                options.extend(nodes.iter().flat_map(|node| ["--follower".into(), node.port.to_string().into()]));
            }
            nodes.push(Worker::start("floor-node", options).await?);
        }
        Ok(())
    }

    async fn append(&self, call: &Bytes, sender: RawSender, receiver: RawReceiver) -> CliResult<Value> {
        let window = (CLIENT_WINDOW_BYTES / call.len()).max(1) as u64;
        let window = self.in_flight.map_or(window, |calls| u64::from(calls).min(window));
        let begin = Instant::now() + WARM_UP;
        let end = begin + Duration::from_secs(self.seconds);

        let done = watch::Sender::new(0);
        let sent = Sent::default();
        let mut latencies = Latencies::new()?;
        let on_done = |calls: u64, now: Instant| {
            let mut sent = sent.borrow_mut();
            let mut from = *done.borrow();
            while let Some(SentWrite { total_calls, at }) = sent.front().copied()
                && from < calls
            {
                let to = total_calls.min(calls);
                if (begin..end).contains(&now) {
                    latencies.record_n(now - at, to - from);
                }
                if total_calls <= calls {
                    sent.pop_front();
                }
                from = to;
            }
            now < end
        };

        tokio::select! {
            failed = send(call, window, sender, done.subscribe(), &sent) => Err(failed),
            received = receive(receiver, &done, on_done) => received,
        }
        .map_err(Failure::internal)?;
        let records = latencies.count() * u64::from(self.calls.batch);
        Ok(latencies.with_throughput(records, self.calls.size, self.seconds as f64))
    }
}

fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, port))
}

/// The unacknowledged writes to the leader.
type Sent = RefCell<VecDeque<SentWrite>>;

#[derive(Clone, Copy)]
struct SentWrite {
    /// The number of appends sent up to and including this write.
    total_calls: u64,
    at: Instant,
}

/// Sends append requests until an error occurs, with at most `window` requests in flight.
async fn send(
    call: &Bytes,
    window: u64,
    mut sender: RawSender,
    mut done: watch::Receiver<u64>,
    sent: &Sent,
) -> io::Error {
    // Combine small append requests into one write, as the real client does.
    let together = (WRITE_CHUNK_BYTES / call.len()).max(1);
    let calls = Bytes::from(call.repeat(together));
    let mut next = 0;
    loop {
        let Ok(room) = done.wait_for(|done| next - done < window).await.map(|done| window - (next - *done)) else {
            return io::ErrorKind::ConnectionAborted.into();
        };
        let count = room.min(together as u64);
        next += count;
        sent.borrow_mut().push_back(SentWrite { total_calls: next, at: Instant::now() });
        if let Err(error) = sender.send(&mut [calls.slice(..count as usize * call.len())]).await {
            return error;
        }
    }
}

/// Reads acknowledgements, each of which holds the total number of completed appends. Passes the
/// newest total to `on_done`, then publishes that total in `done`. Ends when `on_done` returns
/// `false`.
async fn receive(
    mut receiver: RawReceiver,
    done: &watch::Sender<u64>,
    mut on_done: impl FnMut(u64, Instant) -> bool,
) -> io::Result<()> {
    let mut bytes = Vec::new();
    loop {
        let chunks = tokio::time::timeout(STALL_TIMEOUT, receiver.receive()).await??;
        if chunks.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        bytes.extend(chunks.iter().flatten());

        // Acknowledgements are cumulative 8-byte counts, so only the last complete count matters.
        let whole = bytes.len() / 8 * 8;
        if let Some(last) = bytes[..whole].last_chunk() {
            let calls = u64::from_le_bytes(*last);
            let more = on_done(calls, Instant::now());
            done.send_replace(calls);
            if !more {
                return Ok(());
            }
        }
        bytes.drain(..whole);
    }
}
