//! A counter on three nodes, from graven-wal, graven-snapshot, graven-raft and graven-net.
//!
//! The leader stops, and the others count on and compact their logs. The old leader restarts from
//! its disk, and catches up by installing a checkpoint. For brevity, one loop polls all nodes and
//! waits for their disks. A real node waits for an event or for `Core::next_deadline`.
//!
//! `cargo run -p graven-net --example replicated_counter`

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use graven_net::bulk::CheckpointExchange;
use graven_net::peer::{PeerConfig, PeerEvent, PeerPlane, Roster, RosterEntry};
use graven_net::tls::{Authority, TlsFiles, TlsIdentity};
use graven_raft::wal::{noop_frame, record_frame};
use graven_raft::{AppendHead, Config, Core, Entry, Index, LogId, Membership, Message, NodeId, Output, Restored, Tick};
use graven_snapshot::{self as snapshot, Checkpoint};
use graven_wal::{Disk, Frame, Identity, LogBase, Options, RealDisk, Wal};
use tokio::sync::mpsc;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

const CLUSTER: u128 = 7;
const MEMBERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const ENTRIES_PER_CHECKPOINT: u64 = 8;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result {
    let root = tempfile::tempdir()?;
    let dir_of = |id: NodeId| root.path().join(id.to_string());
    let authority = Authority::create(CLUSTER)?;

    let mut nodes = BTreeMap::new();
    for id in MEMBERS {
        create_node(id, &dir_of(id), &authority)?;
        nodes.insert(id, Node::start(&dir_of(id)).await?);
    }
    let leader = count_to(10, &mut nodes).await?;

    println!("node {leader} stops");
    nodes.remove(&leader);
    count_to(30, &mut nodes).await?;

    nodes.insert(leader, Node::start(&dir_of(leader)).await?);
    count_to(35, &mut nodes).await?;
    assert!(nodes[&leader].wal.reader().base().next_offset > 20, "a checkpoint has replaced the log");
    Ok(())
}

/// Runs the nodes until all have counted to `target`, and returns their leader.
async fn count_to(target: u64, nodes: &mut BTreeMap<NodeId, Node>) -> Result<NodeId> {
    // The system chooses new ports at each start, so tell every node the current addresses.
    let members = nodes.iter().map(|(id, node)| (*id, node.entry.clone())).collect();
    let roster = Roster { members, newest: NodeId(3) };
    let exchanges = nodes.iter().map(|(id, node)| (*id, node.exchange.local_address().to_string())).collect();
    for node in nodes.values_mut() {
        node.plane.set_roster(roster.clone());
        node.exchanges.clone_from(&exchanges);
    }

    let deadline = Instant::now() + Duration::from_secs(300);
    while Instant::now() < deadline {
        for node in nodes.values_mut() {
            node.step().await?;

            // With no entry in flight, an election cannot make the counter overshoot.
            let is_idle_leader = node.core.is_established() && node.applied == node.wal.tail();
            if is_idle_leader && node.count < target {
                node.add(1).await?;
            }
        }

        let leader = nodes.keys().find(|id| nodes[id].core.is_established());
        if let Some(leader) = leader.filter(|_| nodes.values().all(|node| node.count == target)) {
            println!("{} nodes have counted to {target}, led by node {leader}", nodes.len());
            return Ok(*leader);
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Err(format!("the nodes have not counted to {target} in time").into())
}

/// Creates a directory with an empty log, a checkpoint of the count 0, and a certificate.
fn create_node(id: NodeId, dir: &Path, authority: &Authority) -> Result {
    fs::create_dir(dir)?;
    let disk = RealDisk::open(dir);
    let identity = Identity { cluster: CLUSTER, node: id.0, incarnation: u128::from(disk.random()?) << 64 };
    Wal::create(disk.clone(), identity, log_options(), &[])?;
    snapshot::save(&disk, &checkpoint_of(0, LogBase::default()))?;

    let files = tls_files(dir);
    fs::write(files.ca, authority.certificate_pem())?;
    Ok(authority.issue_node(&format!("n{id}"), id.0, ["127.0.0.1"])?.save(files.certificate, files.key)?)
}

struct Node {
    count: u64,
    /// The last entry that `count` includes.
    applied: LogBase,
    core: Core,
    started: Instant,
    wal: Wal<RealDisk>,
    plane: PeerPlane,
    events: mpsc::Receiver<PeerEvent>,
    entry: RosterEntry,
    exchange: CheckpointExchange,
    /// The addresses at which the nodes serve their checkpoints.
    exchanges: BTreeMap<NodeId, String>,
}

impl Node {
    async fn start(dir: &Path) -> Result<Node> {
        let disk = RealDisk::open(dir);
        let (wal, log) = Wal::open(disk.clone(), log_options())?;
        snapshot::settle(&disk, log.base.index)?;
        let checkpoint = snapshot::load(&disk, snapshot::stored(&disk)?.pop().ok_or("no checkpoint")?)?;
        let count = decode(&checkpoint.state)?;
        let applied = checkpoint.base;

        let id = NodeId(log.identity.node);
        let config = Config::new(id, disk.random()?);
        config.validate()?;
        let restored = Restored::from_wal(&log, applied, memberships()).ok_or("log and checkpoint do not fit")?;
        let core = Core::new(config, restored, Tick(0));
        let started = Instant::now();

        let any_port = "127.0.0.1:0".parse()?;
        let incarnation = log.identity.incarnation;
        let config = PeerConfig::new(any_port, CLUSTER, id, incarnation);
        let (sender, events) = mpsc::channel(256);
        let plane = PeerPlane::start(config, TlsIdentity::load(tls_files(dir))?, Roster::default(), sender).await?;
        let entry = RosterEntry { name: format!("n{id}"), address: plane.local_address().to_string(), incarnation };

        let exchange = CheckpointExchange::start(any_port, &plane).await?;
        exchange.publish(checkpoint.encode());
        Ok(Node { count, applied, core, started, wal, plane, events, entry, exchange, exchanges: BTreeMap::new() })
    }

    async fn add(&mut self, amount: u64) -> Result {
        let frame = record_frame(self.wal.tail(), self.core.term(), &amount.to_le_bytes())?;
        self.core.propose(self.now(), Entry::from(&frame).meta)?;
        self.drain(vec![frame]).await
    }

    /// Gives the core the events that have arrived, and then the time.
    async fn step(&mut self) -> Result {
        while let Ok(event) = self.events.try_recv() {
            match event {
                PeerEvent::Up { node } => self.core.reachable(self.now(), node),
                PeerEvent::Down { node, .. } => self.core.unreachable(self.now(), node),
                PeerEvent::Message { from, message } => {
                    // Offers can get lost, so repeat them. The core sends one only if it is needed.
                    if matches!(message, Message::HeartbeatReply { .. }) {
                        self.core.offer_install(self.now(), from, self.core.base());
                        self.drain(Vec::new()).await?;
                    }
                    self.core.receive(self.now(), from, message);
                }
                PeerEvent::Append { from, head, frames, .. } => {
                    self.check_chain(head.prev, head.prev_chain)?;
                    for frame in &frames {
                        self.check_chain(Entry::from(frame).id, frame.header().chain.0)?;
                    }
                    self.core.receive_append(self.now(), from, head, frames.iter().map(Entry::from).collect());
                    self.drain(frames).await?;
                }
                _ => {}
            }
            self.drain(Vec::new()).await?;
        }

        self.core.tick(self.now());
        self.drain(Vec::new()).await?;

        if self.core.applied_index().since(self.core.base().index) >= ENTRIES_PER_CHECKPOINT {
            let checkpoint = checkpoint_of(self.count, self.applied);
            snapshot::save(self.wal.disk(), &checkpoint)?;
            self.compact(&checkpoint)?;
        }
        Ok(())
    }

    /// Performs the core's outputs. `frames` are the entries of its last input.
    async fn drain(&mut self, mut frames: Vec<Frame>) -> Result {
        while let Some(output) = self.core.poll() {
            match output {
                Output::Noop { id } => frames = vec![noop_frame(self.wal.tail(), id.term)],
                Output::Persist(write) => {
                    if let Some(hard_state) = write.hard_state {
                        self.wal.set_hard_state(hard_state.into())?;
                    }
                    if let Some(entries) = write.entries {
                        frames.retain(|frame| entries.contains(&Index(frame.header().index)));
                        self.wal.append(&frames)?;
                    }
                    self.wal.sync()?;
                    self.core.durable(self.now(), write.term, write.last);
                }
                // Every earlier write is synced already. Raft repeats messages that are not sent.
                Output::Send { to, message } | Output::SendAfterPersist { to, message } => {
                    let _ = self.plane.send(to, &message);
                }
                Output::Append { to, prev, first, last, max_bytes, commit, request, epoch, term } => {
                    let log = self.wal.reader();
                    let batch = if first > last { vec![] } else { log.frames(first.0, last.0, max_bytes as usize)? };
                    let bytes = batch.iter().map(|frame| frame.encoded_len() as u64).sum();
                    self.core.sent(self.now(), to, request, prev.index + batch.len() as u64, bytes, epoch);

                    let prev_chain = self.chain_of(prev)?.ok_or("the entry before an append is missing")?;
                    let head = AppendHead { term, prev, prev_chain, commit, request, epoch };
                    let _ = self.plane.send_append(to, head, batch);
                }
                Output::Commit { up_to } => self.apply(up_to)?,
                Output::InstallOffered { from, base } if self.exchanges.contains_key(&from) => {
                    let fetched = self.exchange.fetch(from, &self.exchanges[&from], snapshot::file_bytes_max()).await;
                    if let Ok(bytes) = &fetched {
                        self.install(&Checkpoint::decode(bytes)?)?;
                    }
                    self.core.answer_install(self.now(), from, base, fetched.is_ok());
                }
                Output::Alarm(alarm) => return Err(format!("{alarm:?}").into()),
                _ => {}
            }
        }
        Ok(())
    }

    /// The hash of the log up to the entry `id`, if the log has that entry or begins after it.
    fn chain_of(&self, id: LogId) -> Result<Option<u64>> {
        let log = self.wal.reader();
        let found = if (log.first_index()..=self.wal.last_index()).contains(&id.index.0) {
            LogBase::after(&log.header(id.index.0)?)
        } else {
            log.base()
        };
        Ok((found.index == id.index.0 && found.term == id.term.0).then_some(found.chain.0))
    }

    /// Fails if this log has the entry `id` with another history than the leader's. The core
    /// compares only terms and indexes, and `Wal::append` sees only the entries that are new.
    fn check_chain(&self, id: LogId, leaders_chain: u64) -> Result {
        match self.chain_of(id)? {
            Some(chain) if chain != leaders_chain => Err(format!("the logs differ at entry {}", id.index).into()),
            _ => Ok(()),
        }
    }

    fn apply(&mut self, up_to: Index) -> Result {
        for index in self.applied.index + 1..=up_to.0 {
            let header = self.wal.reader().header(index)?;
            if header.count > 0 {
                self.count += decode(&self.wal.reader().bytes(index)?)?;
            }
            self.applied = LogBase::after(&header);
        }
        self.core.applied(self.now(), up_to);
        Ok(())
    }

    /// Replaces the log. If power fails, `settle` completes or undoes that at the next start.
    fn install(&mut self, checkpoint: &Checkpoint) -> Result {
        snapshot::stage(self.wal.disk(), checkpoint)?;
        self.wal.reset(checkpoint.base)?;
        self.wal.sync()?;
        snapshot::settle(self.wal.disk(), checkpoint.base.index)?;

        self.count = decode(&checkpoint.state)?;
        self.applied = checkpoint.base;
        self.core.installed(self.now(), checkpoint.base.into(), memberships());
        println!("node {} has installed a checkpoint of the count {}", self.core.config().id, self.count);
        self.compact(checkpoint)
    }

    /// Serves a durable checkpoint, and deletes the entries and checkpoints that it replaces.
    fn compact(&mut self, checkpoint: &Checkpoint) -> Result {
        self.exchange.publish(checkpoint.encode());
        self.core.trimmed(self.now(), Index(checkpoint.base.index));
        self.wal.release_before(checkpoint.base.index + 1)?;
        snapshot::forget(self.wal.disk(), checkpoint.base.index, usize::MAX)?;
        Ok(())
    }

    fn now(&self) -> Tick {
        Tick(self.started.elapsed().as_micros() as u64)
    }
}

fn checkpoint_of(count: u64, base: LogBase) -> Checkpoint {
    Checkpoint { cluster: CLUSTER, base, state: count.to_le_bytes().into() }
}

fn decode(bytes: &[u8]) -> Result<u64> {
    Ok(u64::from_le_bytes(bytes.try_into()?))
}

fn memberships() -> Vec<(Index, Membership)> {
    vec![(Index(0), Membership::of_voters(MEMBERS))]
}

fn log_options() -> Options {
    Options { segment_bytes: 1 << 20, ..Options::default() }
}

fn tls_files(dir: &Path) -> TlsFiles {
    TlsFiles { ca: dir.join("ca.crt"), certificate: dir.join("node.crt"), key: dir.join("node.key") }
}
