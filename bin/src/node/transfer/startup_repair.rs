//! Repairs a damaged log with entries of other nodes before the node starts.
//!
//! During the repair there is no replica and no peers' endpoint: the node neither votes nor
//! acknowledges, and serves no records. Its status is `recovering`. It serves its intact entries to
//! other nodes that repair theirs, so that several damaged nodes can repair each other. Each hole
//! is replaced only when all its entries are available; until then the log is unchanged.
//!
//! The repair fails if all other nodes have answered and none has the missing entries. While a node
//! is unreachable, the repair continues to ask. There is one exception: entries beyond the known
//! commit index that every other node's intact log never contained are given up, and the log is cut
//! before them.
//!
//! A damaged checkpoint at the start of a trimmed log is replaced in the same way.

use std::sync::Arc;
use std::time::Duration;

use graven_frame::Frame;
use graven_net::server::{DamagedRange, NodeState, Server, ServerConfig};
use graven_net::tls::{Identity as Certified, NodeIdentity, TlsIdentity};
use graven_snapshot::Checkpoint;
use graven_wal::repair::{self, Filled, Hole as Found, LogRepair, ReadableEntries, RepairError};
use graven_wal::{LogBase, RealDisk};
use tokio::sync::watch;
use tracing::{error, info, warn};

use crate::config::NodeConfig;
use crate::members::Members;
use crate::node::context::bulk_identity;
use crate::node::damage::LogHealth;
use crate::node::errors::StartError;
use crate::node::open::{VOTE_IN_DOUBT, check_certificate, load_tls, log_options, reset_key};
use crate::node::peers_file::{self, Peer};
use crate::node::threads::NodeThreads;
use crate::node::transfer::checkpoints;
use crate::node::transfer::fetch_entries::{Fetcher, Hole, Round};
use crate::node::transfer::repair_service::{Phase, RecoveringService};
use crate::replica::disk::restore::{self, CUT_CHECKPOINTS, RestoreError};

/// First and longest pause between two rounds of asking all peers.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// Starts a node, repairing a damaged log first. Calls `announce` when the listener answers during
/// the repair.
///
/// # Errors
/// [`StartError`].
pub(crate) async fn start(
    config: NodeConfig,
    state_machine: bool,
    mut announce: impl FnMut(),
) -> Result<NodeThreads, StartError> {
    run_requested_repair(&config, &mut announce).await?;
    for _ in 0..REPAIRS_MAX {
        match NodeThreads::start(config.clone(), state_machine).await {
            Ok(threads) => return Ok(threads),
            Err(cause) if may_help(&cause) => {
                error!("the log needs a repair: {cause}");
                repair_log(&config, RepairUntil::Repaired, &mut announce).await?;
            }
            Err(cause) => return Err(cause),
        }
    }
    NodeThreads::start(config, state_machine).await
}

/// Attempts a repair that the last run of this node requested because it could not do it while
/// running. The node starts even if the repair fails, since the last run was able to continue with
/// the damage as well.
///
/// # Errors
/// Any error other than remaining damage.
async fn run_requested_repair(config: &NodeConfig, announce: &mut impl FnMut()) -> Result<(), StartError> {
    let disk = RealDisk::open(&config.data_dir);
    if !blocking(|| repair::is_requested(&disk)) {
        return Ok(());
    }
    info!("repairing damage that was found while the node ran: reading the whole log");
    match repair_log(config, RepairUntil::AllAsked, announce).await {
        Ok(()) => {}
        Err(cause @ StartError::Unmendable { .. }) => warn!("the node starts without a repair: {cause}"),
        Err(cause) => return Err(cause),
    }
    // Damage that remains will be found again, with a new request.
    blocking(|| repair::withdraw_request(&disk))
        .map_err(|cause| mending(config, format_args!("the request to repair it cannot be removed: {cause}")))
}

/// When to give up a repair.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RepairUntil {
    /// The node must not start with the damage: continue until it is repaired, or until no node can
    /// have the missing entries.
    Repaired,
    /// The node can start with the damage: ask every reachable peer once.
    AllAsked,
}

/// One repair covers all damage found. The second is for damage that appears meanwhile; further
/// ones would not help.
const REPAIRS_MAX: usize = 2;

/// How long a node that gives up continues to serve others. Longer than their longest pause between
/// two rounds, including the time to detect unreachable nodes.
const LINGER: Duration = Duration::from_secs(12);

/// Whether a repair of the log may remove this cause.
fn may_help(cause: &StartError) -> bool {
    match cause {
        StartError::Log { source, .. } => source.is_damage(),
        StartError::Restore { source, .. } => {
            matches!(source, RestoreError::FilesMissing { .. } | RestoreError::Headless { .. } | RestoreError::Read(_))
        }
        StartError::Read { .. } => true,
        _ => false,
    }
}

/// Repairs the log of the node that `config` describes. Calls `announce` when its listener answers.
///
/// # Errors
/// [`StartError::Unmendable`] and [`StartError::InDoubt`] if the repair is impossible or not
/// enough, and any other error that prevents a start.
async fn repair_log(config: &NodeConfig, until: RepairUntil, announce: impl FnMut()) -> Result<(), StartError> {
    let tls = load_tls(config)?;
    check_certificate(config, &tls)?;
    let Certified::Node(me) = tls.current().identity().clone() else {
        let why = "its certificate does not belong to a node".to_owned();
        return Err(unrepairable(config, Vec::new(), why, Alone::No));
    };
    let peers = peers_file::read(config);
    let health = LogHealth { state: NodeState::Recovering, range: None };
    let phase = watch::Sender::new(Phase { health, peers: peers.clone(), incarnation: 0, sound: None, base: 0 });
    let mut startup_repair = StartupRepair { config, until, tls, me, peers, phase, server: None, announce };
    let result = startup_repair.run().await;
    if let Err(cause @ StartError::Unmendable { .. }) = &result
        && startup_repair.server.is_some()
        && until == RepairUntil::Repaired
    {
        // Other nodes may lack the same entries. They give up only after this node has answered
        // them.
        error!("{cause}; this node serves the others for another {} s, then ends", LINGER.as_secs());
        tokio::time::sleep(LINGER).await;
    }
    if let Some(server) = startup_repair.server.take() {
        server.close().await;
    }
    result
}

struct StartupRepair<'a, F: FnMut()> {
    config: &'a NodeConfig,
    until: RepairUntil,
    tls: TlsIdentity,
    me: NodeIdentity,
    peers: Vec<Peer>,
    phase: watch::Sender<Phase>,
    server: Option<Server>,
    announce: F,
}

impl<F: FnMut()> StartupRepair<'_, F> {
    async fn run(&mut self) -> Result<(), StartError> {
        // Verifying a whole log takes a while. A node that knows other nodes answers during that
        // time. A node that may be alone must not announce that it is ready, because the repair may
        // be impossible.
        self.maybe_listen().await?;
        let mut log_repair = self.survey().await?;
        if let Some(members) = newest_members(log_repair.memberships()) {
            self.peers = peers_file::others(&members, self.me.node);
        }
        let identity = log_repair.identity();
        self.phase.send_modify(|phase| {
            phase.peers.clone_from(&self.peers);
            phase.incarnation = identity.incarnation;
            phase.base = log_repair.base().index;
        });
        self.show(&log_repair);
        let holes = log_repair.holes().to_vec();
        holes.iter().for_each(|hole| error!("the log is damaged: {}", hole));
        if self.peers.is_empty() && (log_repair.has_damaged_tail() || holes.iter().any(Found::needs_frames)) {
            let why = "this node is alone in its cluster, so no other node has these entries".to_owned();
            return Err(unrepairable(self.config, holes, why, Alone::Yes));
        }
        self.maybe_listen().await?;
        let fetcher = Fetcher { local: bulk_identity(identity), tls: self.tls.clone() };
        if let Err(cause) = self.close_holes(&fetcher, &mut log_repair).await {
            // Removes the files of an incomplete repair.
            blocking(|| log_repair.abandon()).unwrap_or_else(|left| warn!("{left}"));
            return Err(cause);
        }
        self.maybe_fetch_checkpoint(&fetcher, &log_repair).await?;
        if let Some(kept) = log_repair.kept_before_tail() {
            // Must happen before the cut: a restart would treat a log that is shorter than its
            // checkpoint as truncated, and refuse to start.
            let disk = RealDisk::open(&self.config.data_dir);
            blocking(|| graven_snapshot::move_above(&disk, kept, CUT_CHECKPOINTS))
                .map_err(|cause| mending(self.config, cause))?;
            // Some of the removed entries may have been acknowledged. The marker keeps this node
            // from voting until it has them again.
            let marker = blocking(|| log_repair.cut_tail()).map_err(|cause| self.failed(&cause))?;
            warn!(
                "the damage reaches the end of the log: it now ends at entry {}, and this node does not vote until a \
                leader has sent it everything that it may have acknowledged",
                marker.last_kept
            );
        }
        self.finish(log_repair).await
    }

    /// Opens the listener if another node is known that can help.
    async fn maybe_listen(&mut self) -> Result<(), StartError> {
        if self.server.is_some() || self.peers.is_empty() {
            return Ok(());
        }
        let mut server = ServerConfig::new(self.config.listen.client);
        server.reset_key = reset_key(self.config);
        server.max_connections = self.config.limits.connections;
        let service = RecoveringService::new(self.config, &self.tls, &self.me, self.phase.subscribe());
        let bulk = Arc::new(service.clone());
        self.server = Some(Server::start_with_bulk(server, self.tls.clone(), service, bulk).await?);
        (self.announce)();
        Ok(())
    }

    async fn survey(&self) -> Result<LogRepair<RealDisk>, StartError> {
        let disk = RealDisk::open(&self.config.data_dir);
        let options = log_options(self.config, &self.tls);
        let open = move || {
            let origin = restore::origin(&disk);
            let mut log_repair = LogRepair::open_behind(disk.clone(), options, origin)?;
            log_repair.note_committed(restore::committed_by_checkpoints(&disk));
            Ok(log_repair)
        };
        let opened = tokio::task::spawn_blocking(open).await;
        let opened = opened.map_err(|cause| StartError::Thread(std::io::Error::other(cause)))?;
        opened.map_err(|source| StartError::Log { dir: self.config.data_dir.clone(), source })
    }

    async fn close_holes(&self, fetcher: &Fetcher, log_repair: &mut LogRepair<RealDisk>) -> Result<(), StartError> {
        let (mut pause, mut turn) = (PAUSE_MIN, 0);
        while let Some(wanted) = log_repair.wanted() {
            let hole = log_repair.holes().get(wanted.hole).cloned();
            let range = hole.as_ref().map(range_of);
            self.say(NodeState::Recovering, range.clone());
            let mut open = Open { log_repair: &mut *log_repair, number: wanted.hole };
            match fetcher.round(&self.peers, &mut turn, &mut open).await.map_err(|cause| self.failed(&cause))? {
                Round::Closed => {
                    info!("fetched the missing entries {} to {}", wanted.first, wanted.last);
                    self.show(log_repair);
                    pause = PAUSE_MIN;
                }
                Round::Nobody { sentences, never } => {
                    let said = sentences.join("; ");
                    if !(never && blocking(|| log_repair.give_up(wanted.hole)).is_ok()) {
                        let left = log_repair.holes().get(wanted.hole..).unwrap_or_default().to_vec();
                        let why = format!("no other node has the missing entries ({said})");
                        return Err(unrepairable(self.config, left, why, Alone::No));
                    }
                    warn!(
                        "the entries from {} on were never committed as far as is known, and no other node has them \
                        ({said}): the log is cut before them, and the rest is kept in the quarantine",
                        hole.map_or(wanted.first, |hole| hole.first)
                    );
                    self.show(log_repair);
                }
                Round::Later(sentences) if self.until == RepairUntil::AllAsked => {
                    let why = format!("not every node could be asked ({})", sentences.join("; "));
                    let left = log_repair.holes().get(wanted.hole..).unwrap_or_default().to_vec();
                    return Err(unrepairable(self.config, left, why, Alone::No));
                }
                Round::Later(sentences) => {
                    self.say(NodeState::Damaged, range);
                    warn!(
                        "waiting for a node that has the missing entries {} to {}: {}",
                        wanted.first,
                        wanted.last,
                        sentences.join("; ")
                    );
                    tokio::time::sleep(pause).await;
                    pause = (pause * 2).min(PAUSE_MAX);
                }
            }
        }
        Ok(())
    }

    /// Ensures that a trimmed log has an intact checkpoint to start from: this node's own, or one
    /// of another node.
    async fn maybe_fetch_checkpoint(
        &self,
        fetcher: &Fetcher,
        log_repair: &LogRepair<RealDisk>,
    ) -> Result<(), StartError> {
        let wanted = Beginning::of(log_repair);
        let disk = RealDisk::open(&self.config.data_dir);
        if blocking(|| wanted.is_there(&disk)) || self.peers.is_empty() {
            return Ok(());
        }
        let base = wanted.base.index;
        error!("the checkpoint at the start of this log, at entry {base}, cannot be used: fetching another node's");
        let mut pause = PAUSE_MIN;
        loop {
            let (mut sentences, mut all_answered) = (Vec::new(), true);
            for peer in &self.peers {
                let config = fetcher.config_for(peer);
                match checkpoints::fetch_from(config, &fetcher.tls, base).await {
                    Ok(found) if blocking(|| wanted.takes(&found)) => {
                        blocking(|| graven_snapshot::save(&disk, &found))
                            .map_err(|cause| mending(self.config, cause))?;
                        let index = found.base.index;
                        info!("replaced this node's checkpoint by the one of node {} at entry {index}", peer.name);
                        return Ok(());
                    }
                    Ok(found) => {
                        let index = found.base.index;
                        sentences.push(format!(
                            "the checkpoint at entry {index} of node {} does not match this log",
                            peer.name
                        ));
                    }
                    Err(cause) => {
                        all_answered &= cause.is_final();
                        sentences.push(cause.to_string());
                    }
                }
            }
            let said = sentences.join("; ");
            if all_answered {
                return Err(StartError::Unmendable {
                    dir: self.config.data_dir.clone(),
                    damage: format!("the checkpoint before entry {} cannot be used", base + 1),
                    why: format!("no other node has a matching one ({said})"),
                    alone: false,
                });
            }
            self.say(NodeState::Damaged, None);
            warn!("waiting for a node that has a matching checkpoint: {said}");
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    async fn finish(&self, log_repair: LogRepair<RealDisk>) -> Result<(), StartError> {
        let finished = tokio::task::spawn_blocking(move || log_repair.finish()).await;
        let finished = finished.map_err(|cause| StartError::Thread(std::io::Error::other(cause)))?;
        let repaired = finished.map_err(|cause| self.failed(&cause))?;
        info!(
            entries = repaired.entries,
            quarantine = repaired.quarantine.as_deref().unwrap_or("-"),
            "the log is repaired; the damaged parts are kept in the quarantine"
        );
        if !repaired.left.is_empty() {
            let why = "these places could not be repaired".to_owned();
            return Err(unrepairable(self.config, repaired.left, why, Alone::No));
        }
        if !repaired.hard_state_certain {
            return Err(StartError::InDoubt { dir: self.config.data_dir.clone(), why: VOTE_IN_DOUBT.to_owned() });
        }
        Ok(())
    }

    /// Publishes the intact entries for other nodes.
    fn show(&self, log_repair: &LogRepair<RealDisk>) {
        self.phase.send_modify(|phase| phase.sound = Some(log_repair.readable_entries()));
    }

    fn say(&self, state: NodeState, range: Option<DamagedRange>) {
        self.phase.send_modify(|phase| phase.health = LogHealth { state, range });
    }

    fn failed(&self, cause: &RepairError) -> StartError {
        match std::error::Error::source(cause) {
            Some(source) => mending(self.config, format_args!("{cause}: {source}")),
            None => mending(self.config, cause),
        }
    }
}

fn mending(config: &NodeConfig, cause: impl std::fmt::Display) -> StartError {
    StartError::Mending { dir: config.data_dir.clone(), cause: cause.to_string() }
}

/// One hole of the log under repair.
struct Open<'a> {
    log_repair: &'a mut LogRepair<RealDisk>,
    number: usize,
}

impl Hole for Open<'_> {
    fn wanted(&mut self) -> Result<Option<(u64, u64)>, RepairError> {
        let wanted = self.log_repair.wanted().filter(|wanted| wanted.hole == self.number);
        Ok(wanted.map(|wanted| (wanted.first, wanted.last)))
    }

    fn fill(&mut self, frames: &[Frame]) -> Result<Filled, RepairError> {
        blocking(|| self.log_repair.fill(self.number, frames))
    }
}

/// Requirements for the checkpoint at the start of the log.
struct Beginning {
    cluster: u128,
    base: LogBase,
    sound: ReadableEntries<RealDisk>,
}

impl Beginning {
    fn of(log_repair: &LogRepair<RealDisk>) -> Beginning {
        Beginning {
            cluster: log_repair.identity().cluster,
            base: log_repair.base(),
            sound: log_repair.readable_entries(),
        }
    }

    /// Whether the log needs no checkpoint or has an intact one.
    fn is_there(&self, disk: &RealDisk) -> bool {
        if self.base.index == 0 {
            return true;
        }
        let stored = graven_snapshot::stored(disk).unwrap_or_default();
        stored.into_iter().any(|index| {
            index >= self.base.index && graven_snapshot::load(disk, index).is_ok_and(|found| self.takes(&found))
        })
    }

    /// Whether `found` matches this log: it belongs to the same cluster, and its last entry is the
    /// one that the log has at that index.
    fn takes(&self, found: &Checkpoint) -> bool {
        let index = found.base.index;
        if found.cluster != self.cluster || index < self.base.index {
            return false;
        }
        if index == self.base.index {
            return found.base == self.base;
        }
        let frames = self.sound.frames(index, index, 1).unwrap_or_default();
        frames.first().is_some_and(|frame| LogBase::after(frame.header()) == found.base)
    }
}

/// Runs blocking `work`. On a multi-threaded runtime other tasks continue, such as the listener. On
/// a single-threaded one they wait.
fn blocking<T>(work: impl FnOnce() -> T) -> T {
    match tokio::runtime::Handle::current().runtime_flavor() {
        tokio::runtime::RuntimeFlavor::MultiThread => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// The first membership that can be decoded; `frames` starts with the newest.
fn newest_members(frames: &[Frame]) -> Option<Members> {
    frames.iter().find_map(|frame| Members::decode(&frame.body().concat()).ok())
}

enum Alone {
    Yes,
    No,
}

fn unrepairable(config: &NodeConfig, holes: Vec<Found>, why: String, alone: Alone) -> StartError {
    let damage: Vec<String> = holes.iter().take(HOLES_TOLD).map(ToString::to_string).collect();
    let more = holes.len().saturating_sub(HOLES_TOLD);
    let more = if more > 0 { format!(", and {more} more") } else { String::new() };
    StartError::Unmendable {
        dir: config.data_dir.clone(),
        damage: format!("{}{more}", damage.join(", ")),
        why,
        alone: matches!(alone, Alone::Yes),
    }
}

/// Maximum number of holes listed in an error message.
const HOLES_TOLD: usize = 4;

fn range_of(hole: &Found) -> DamagedRange {
    DamagedRange { first: hole.first, last: hole.last, segment: hole.segment.to_string(), from: hole.from, to: hole.to }
}
