//! A worker process that simulates a node without running Raft. The worker writes the received
//! appends to its log, forwards them to its followers, and reports how many appends a majority has
//! synced.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::Instant;

use bytes::Bytes;
use clap::Args;
use graven_frame::{Body, Frame, MAX_BODY_BYTES};
use graven_net::peer::WINDOW_BYTES;
use graven_net::raw::tcp::RawTcpListener;
use graven_net::raw::{Lane, RawConnection, RawListener, RawReceiver, RawSender, RawSettings};
use graven_net::tls::TlsIdentity;
use graven_net::transport::Mtu;
use graven_node::internals::log_thread;
use graven_node::internals::log_thread::{LogInput, LogMeasures, LogReport};
use graven_raft::Index;
use graven_replica::DiskJob;
use graven_wal::{LogBase, Options, RealDisk, Wal};
use tokio::sync::{mpsc, watch};

use super::super::log::{create_log, records_after};
use super::super::worker::{NAME, load_identity, stdin_closed};
use super::{loopback, receive};
use crate::context::block_on_this_thread;
use crate::error::{CliResult, Failure};
use crate::scratch::Scratch;
use crate::{Global, out};

/// Worker process of `graven bench floor`
#[derive(Debug, Clone, Args)]
#[command(hide = true)]
pub(crate) struct FloorNode {
    /// The benchmark's directory, removed at the end
    #[arg(long)]
    dir: PathBuf,
    /// The number of the node, from 1 to 3
    #[arg(long)]
    at: u64,
    #[arg(long)]
    call_bytes: usize,
    #[arg(long)]
    call_records: u32,
    /// Ports of its followers
    #[arg(long)]
    follower: Vec<u16>,
}

/// How many appends each node has synced: this node at index 0, then its followers.
type Synced = watch::Sender<Vec<u64>>;

/// Maximum lag of the slowest node in bytes. Beyond this lag, the leader stops reading from the
/// client.
const BEHIND_BYTES: u64 = 64 << 20;
/// Capacity of the channels to and from the log thread. The thread is given one write at a time.
const JOBS: usize = 1;
/// The QUIC settings of real nodes.
const BETWEEN_NODES: RawSettings = RawSettings { lane: Lane::Peer, mtu: Mtu::Auto, window_bytes: WINDOW_BYTES };

impl FloorNode {
    /// Serves until the client disconnects or the parent process ends.
    pub(crate) fn run(&self, global: &Global) -> CliResult {
        if !Scratch::is_one(&self.dir) {
            return Err(Failure::usage("this worker deletes its directory; only `graven bench floor` may start it"));
        }

        let ended = block_on_this_thread(global, async {
            let log = Log::create(&self.dir.join(format!("n{}", self.at)))?;
            let frames = Frames { node: self, waiting: Vec::new(), last: LogBase::default() };
            let served = tokio::select! {
                served = serve(self, frames, log.jobs, log.reports) => served,
                () = stdin_closed() => Ok(()),
            };
            // The log thread ends by itself, because its job channel has been dropped.
            let _ = log.thread.join();
            served
        });
        // Clean up here, because the parent process cannot if it was killed. Each node removes its
        // own log, and the last node removes the benchmark's directory.
        let log = |at: u64| self.dir.join(format!("n{at}"));
        let _ = std::fs::remove_dir_all(log(self.at));
        if !(1..=3).any(|at| log(at).exists()) {
            let _ = std::fs::remove_dir_all(&self.dir);
        }
        ended
    }
}

async fn serve(
    node: &FloorNode,
    frames: Frames<'_>,
    jobs: SyncSender<LogInput>,
    reports: mpsc::Receiver<LogReport>,
) -> CliResult {
    let tls = load_identity(&node.dir)?;
    let synced = Synced::new(vec![0; 1 + node.follower.len()]);
    let (own, own_end) = mpsc::unbounded_channel();
    let mut queues = vec![own];
    let mut forwarding = Vec::new();
    for (at, port) in (1..).zip(&node.follower) {
        let (queue, end) = mpsc::unbounded_channel();
        queues.push(queue);
        forwarding.push(forward(node, *port, &tls, end, &synced, at));
    }

    let (mut answers, mut calls) = accept(node, &tls).await?;

    let take_in = async {
        let mut seen = synced.subscribe();
        let mut received = 0;
        loop {
            // The benchmark ends when the client disconnects.
            let Some(chunks) = calls.receive().await.ok().filter(|chunks| !chunks.is_empty()) else { return };
            let body = Body::from_chunks(chunks);
            received += body.len() as u64;
            for queue in &queues {
                let _ = queue.send(body.clone());
            }
            // Backpressure: stops reading while the slowest node is too far behind, which keeps the
            // unbounded queues small.
            let slowest = |synced: &Vec<u64>| synced.iter().min().map_or(0, |calls| calls * node.call_bytes as u64);
            let _ = seen.wait_for(|synced| received - slowest(synced) <= BEHIND_BYTES).await;
        }
    };

    let answer = async {
        let mut seen = synced.subscribe();
        let mut told = 0;
        loop {
            let Ok(now) = seen.wait_for(|synced| majority(synced) > told).await.map(|synced| majority(&synced)) else {
                return;
            };
            told = now;
            if answers.send(&mut [Bytes::copy_from_slice(&told.to_le_bytes())]).await.is_err() {
                return;
            }
        }
    };

    tokio::select! {
        () = take_in => Ok(()),
        () = answer => Ok(()),
        Err(end) = futures_util::future::try_join_all(forwarding) => Err(end),
        end = write(frames, own_end, jobs, reports, &synced) => end,
    }
}

/// Prints this node's port, and accepts one connection: the leader's over QUIC, or the client's
/// over TCP.
async fn accept(node: &FloorNode, tls: &TlsIdentity) -> CliResult<(RawSender, RawReceiver)> {
    let announce =
        |address: io::Result<SocketAddr>| out::print(&format!("{}\n", address.map_err(Failure::internal)?.port()));

    if node.follower.is_empty() {
        let listener = RawListener::bind(BETWEEN_NODES, tls).map_err(Failure::internal)?;
        announce(listener.address())?;
        listener.accept().await.map_err(Failure::internal)
    } else {
        let listener = RawTcpListener::bind(tls).await.map_err(Failure::internal)?;
        announce(listener.address())?;
        listener.accept().await.map_err(Failure::internal)
    }
}

/// The highest count of synced appends that a majority of the nodes has reached.
fn majority(synced: &[u64]) -> u64 {
    let mut sorted = synced.to_vec();
    sorted.sort_unstable();
    sorted[(sorted.len() - 1) / 2]
}

/// Forwards the appends to one follower. At most [`WINDOW_BYTES`] may be sent but not yet synced by
/// the follower.
async fn forward(
    node: &FloorNode,
    port: u16,
    tls: &TlsIdentity,
    mut queue: mpsc::UnboundedReceiver<Body>,
    synced: &Synced,
    at: usize,
) -> CliResult {
    let connection = RawConnection::dial(loopback(port), NAME, BETWEEN_NODES, tls).await.map_err(Failure::internal)?;
    let (mut sender, receiver) = connection.open().await.map_err(Failure::internal)?;

    let send = async {
        let mut seen = synced.subscribe();
        let mut sent = 0;
        while let Some(body) = queue.recv().await {
            let bytes = body.len() as u64;
            let in_flight = |synced: &Vec<u64>| sent - (synced[at] * node.call_bytes as u64).min(sent);
            // An append larger than the flow-control window is sent when nothing else is in flight.
            let has_room = |left: u64| left < node.call_bytes as u64 || left + bytes <= WINDOW_BYTES;
            let _ = seen.wait_for(|synced| has_room(in_flight(synced))).await;
            sender.send(&mut body.chunks().to_vec()).await?;
            sent += bytes;
        }
        Ok(())
    };

    let done = watch::Sender::new(0);
    let told = receive(receiver, &done, |calls, _| {
        synced.send_modify(|synced| synced[at] = calls);
        true
    });
    tokio::try_join!(send, told).map(|_| ()).map_err(Failure::internal)
}

/// Writes the appends to the log with group commit: all appends that arrive during one write are
/// batched into the next write.
async fn write(
    mut frames: Frames<'_>,
    mut queue: mpsc::UnboundedReceiver<Body>,
    jobs: SyncSender<LogInput>,
    mut reports: mpsc::Receiver<LogReport>,
    synced: &Synced,
) -> CliResult {
    let mut writing = None;
    loop {
        tokio::select! {
            body = queue.recv() => match body {
                Some(body) => frames.waiting.extend(body.chunks().iter().cloned()),
                None => return Ok(()),
            },
            report = reports.recv() => match report {
                Some(LogReport::Done(report, _)) if report.waits => return Err(Failure::internal("the disk is full")),
                Some(LogReport::Done(report, _)) => {
                    if let Some((_, calls)) = writing.take_if(|(sequence, _)| *sequence <= report.sequence) {
                        synced.send_modify(|synced| synced[0] += calls);
                    }
                }
                Some(LogReport::Measured(_)) => {}
                Some(LogReport::Refused) => return Err(Failure::internal("the disk is full")),
                Some(LogReport::Failed(error)) => return Err(Failure::internal(error)),
                None => return Err(Failure::internal("the log's thread ended")),
            },
        }

        if writing.is_none()
            && let Some((frame, calls)) = frames.next()
        {
            let sequence = frame.header().index;
            let job = DiskJob { sequence, commit: Index::ZERO, hard_state: None, frames: vec![frame], file_op: None };
            jobs.try_send(LogInput::Job(job, Instant::now())).map_err(Failure::internal)?;
            writing = Some((sequence, calls));
        }
    }
}

/// Collects the received bytes and splits them into log entries, each of which holds only whole
/// appends.
struct Frames<'a> {
    node: &'a FloorNode,
    waiting: Vec<Bytes>,
    last: LogBase,
}

impl Frames<'_> {
    /// Builds a log entry from the appends that have fully arrived. Returns the entry and the
    /// number of appends in it, or `None` if no append is complete.
    fn next(&mut self) -> Option<(Frame, u64)> {
        let have: usize = self.waiting.iter().map(Bytes::len).sum();
        let calls = have.min(MAX_BODY_BYTES) / self.node.call_bytes;
        if calls == 0 {
            return None;
        }

        let all = Body::from_chunks(std::mem::take(&mut self.waiting));
        let border = calls * self.node.call_bytes;
        self.waiting = all.share(border..have).chunks().to_vec();
        let body = all.share(0..border);
        let crc = body.crc();
        let frame = records_after(&self.last, calls as u32 * self.node.call_records, body, crc);
        self.last = LogBase::after(frame.header());
        Some((frame, calls as u64))
    }
}

/// A write-ahead log that is written by a thread of its own, as in a real node.
struct Log {
    jobs: SyncSender<LogInput>,
    reports: mpsc::Receiver<LogReport>,
    thread: JoinHandle<()>,
}

impl Log {
    fn create(dir: &Path) -> CliResult<Log> {
        std::fs::create_dir(dir).map_err(Failure::internal)?;
        create_log(dir, &Options::default()).map_err(Failure::internal)?;
        let (wal, _) = Wal::open(RealDisk::open(dir), Options::default()).map_err(Failure::internal)?;
        let (jobs, jobs_end) = sync_channel(JOBS);
        let (reports_in, reports) = mpsc::channel(JOBS);
        let work = move || log_thread::run(wal, &jobs_end, &reports_in, &LogMeasures::default());
        let thread =
            std::thread::Builder::new().name("graven-log".to_owned()).spawn(work).map_err(Failure::internal)?;
        Ok(Log { jobs, reports, thread })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_is_done_when_more_than_half_have_it() {
        assert_eq!(majority(&[7]), 7);
        assert_eq!(majority(&[0, 9, 5]), 5);
        assert_eq!(majority(&[9, 2, 2]), 2);
    }
}
