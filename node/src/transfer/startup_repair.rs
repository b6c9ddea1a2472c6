//! Repairs a damaged log with entries from other nodes, before the node starts.
//!
//! During the repair the node takes no part in Raft and serves no records; its status is
//! `recovering`. It does serve its intact entries to peers, so that several damaged nodes can
//! repair each other. A damaged range (a "hole") is replaced only once all of its entries have been
//! fetched.
//!
//! The repair keeps retrying while some peer is unreachable. It fails if all peers have answered
//! and none has the missing entries. The exception is entries that cannot have been committed,
//! because no peer ever had them: the log is truncated before those entries.
//!
//! A damaged checkpoint at the start of a trimmed log is also replaced by a peer's copy.

use std::error::Error;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use graven_frame::Frame;
use graven_net::backoff::Backoff;
use graven_net::server::{DamagedRange, NodeState, Server, ServerConfig};
use graven_net::task;
use graven_net::tls::{Identity as Certified, NodeIdentity, TlsIdentity};
use graven_raft::Index;
use graven_replica::disk::restore;
use graven_replica::disk::restore::{CUT_CHECKPOINTS, RestoreError};
use graven_replica::membership::Members;
use graven_snapshot::Checkpoint;
use graven_wal::repair::{self, Filled, Hole as Found, LogRepair, ReadableEntries, RepairError};
use graven_wal::{LogBase, RealDisk};
use tokio::sync::watch;
use tracing::{error, info, warn};

use super::checkpoints;
use super::fetch_entries::{Fetcher, Hole, Round};
use super::repair_service::{Phase, RecoveringService};
use crate::addresses::peers_file;
use crate::addresses::peers_file::Peer;
use crate::config::NodeConfig;
use crate::context::bulk_identity;
use crate::disk::damage::LogHealth;
use crate::disk::leftovers::find_leftovers;
use crate::disk::newest_segment::forget_newest_segment;
use crate::errors::StartError;
use crate::metrics::Counter;
use crate::start::open::{VOTE_IN_DOUBT, check_certificate, load_tls, log_options, reset_key};

/// Initial backoff while a log repair waits for a peer that has the missing data.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// Runs a log repair if the previous run of this node requested one, for damage that it could not
/// repair online. The node starts even if damage remains, because it was already running with that
/// damage.
///
/// # Errors
/// Any error other than remaining damage.
pub(crate) async fn run_requested_repair(config: &NodeConfig, announce: &mut impl FnMut()) -> Result<(), StartError> {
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
    // Remove the request for a log repair even if damage remains. The scrubber will find that
    // damage again and make a new request.
    blocking(|| repair::withdraw_request(&disk))
        .map_err(|cause| mending(config, &cause, format_args!("the request to repair it cannot be removed: {cause}")))
}

/// When to give up a repair.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RepairUntil {
    /// For damage that prevents a start: keep trying until the log is repaired, or until every peer
    /// has answered that it does not have the missing entries.
    Repaired,
    /// For damage that the node can run with: ask every reachable peer once, then give up.
    AllAsked,
}

/// How long a node whose log repair has failed keeps answering its peers before it exits. This
/// gives every peer that is repairing its own log time to ask this node once more.
const LINGER: Duration = Duration::from_secs(12);

/// Whether this startup error indicates log damage that a repair may fix.
pub(crate) fn may_help(cause: &StartError) -> bool {
    match cause {
        StartError::Log { source, .. } => source.is_damage(),
        StartError::Restore { source, .. } => {
            matches!(source, RestoreError::FilesMissing { .. } | RestoreError::Headless { .. } | RestoreError::Read(_))
        }
        StartError::Read { .. } => true,
        _ => false,
    }
}

/// Repairs this node's log with entries from its peers. Calls `announce` once the client listener
/// is open.
///
/// # Errors
/// [`StartError::Unmendable`] and [`StartError::InDoubt`] if the repair is impossible or not
/// enough, and any other error that prevents a start.
pub(crate) async fn repair_log(
    config: &NodeConfig,
    until: RepairUntil,
    announce: impl FnMut(),
) -> Result<(), StartError> {
    let tls = load_tls(config)?;
    check_certificate(config, &tls)?;
    let Certified::Node(me) = tls.current().identity().clone() else {
        let why = "its certificate does not belong to a node".to_owned();
        return Err(unrepairable(config, Vec::new(), why, Alone::No));
    };

    let peers = peers_file::read(config);
    let health = LogHealth { state: NodeState::Recovering, range: None };
    let phase =
        watch::Sender::new(Phase { health, peers: peers.clone(), incarnation: 0, sound: None, base: Index::ZERO });
    let reloading = crate::certificate::keep_reloading(tls.clone());
    let mut startup_repair = StartupRepair { config, until, tls, me, peers, phase, server: None, announce };
    let result = tokio::select! {
        result = startup_repair.run() => result,
        never = reloading => match never {},
    };

    if let Err(cause @ StartError::Unmendable { .. }) = &result
        && startup_repair.server.is_some()
        && until == RepairUntil::Repaired
    {
        // Keep answering peers for a while after the repair has failed. Peers with the same damage
        // give up only after every node has answered them, and would otherwise wait for this node
        // forever.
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
        // Open the listener before the slow scan of the log, but only if peers are known. Opening
        // it also announces that the node is ready. That would be premature without peers, because
        // the repair may need entries that only a peer can supply.
        self.maybe_listen().await?;
        let mut log_repair = self.scan_log().await?;
        if let Some(members) = newest_members(log_repair.memberships()) {
            self.peers = peers_file::others(&members, self.me.node);
        }
        let identity = log_repair.identity();
        self.phase.send_modify(|phase| {
            phase.peers.clone_from(&self.peers);
            phase.incarnation = identity.incarnation;
            phase.base = Index(log_repair.base().index);
        });
        self.publish_entries(&log_repair);

        let holes = log_repair.holes().to_vec();
        for hole in &holes {
            error!("the log is damaged: {hole}");
        }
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
        self.maybe_cut_tail(&mut log_repair)?;
        self.finish(log_repair).await
    }

    /// Truncates the log if the damage reaches its end.
    fn maybe_cut_tail(&self, log_repair: &mut LogRepair<RealDisk>) -> Result<(), StartError> {
        let Some(kept) = log_repair.kept_before_tail() else { return Ok(()) };

        // Move aside the checkpoints that lie beyond the new end of the log, and only then
        // truncate the log. In the opposite order, a crash between the two steps would leave a
        // checkpoint beyond the log's end, and the node would refuse to start.
        let disk = RealDisk::open(&self.config.data_dir);
        blocking(|| graven_snapshot::move_above(&disk, kept, CUT_CHECKPOINTS))
            .map_err(|cause| mending(self.config, &cause, &cause))?;

        blocking(|| forget_newest_segment(&self.config.data_dir))
            .map_err(|cause| mending(self.config, &cause, &cause))?;

        // Truncates the damaged tail, which may have held acknowledged entries. `cut_tail`
        // leaves a marker file that keeps this node from voting until the node has those
        // entries again.
        let marker = blocking(|| log_repair.cut_tail()).map_err(|cause| self.failed(&cause))?;
        warn!(
            "the damage reaches the end of the log: it now ends at entry {}, and this node does not vote until a \
                leader has sent it everything that it may have acknowledged",
            marker.last_kept
        );
        Ok(())
    }

    /// Opens the client listener for use during the repair. Does nothing if the listener is open
    /// already, or if no peers are known.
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

    async fn scan_log(&self) -> Result<LogRepair<RealDisk>, StartError> {
        let disk = RealDisk::open(&self.config.data_dir);
        let options = log_options(self.config, &self.tls);
        let open = move || {
            // A repair must not choose between the files of two copies.
            find_leftovers(&disk)?;
            let origin = restore::origin(&disk);
            let mut log_repair = LogRepair::open_behind(disk.clone(), options, origin)?;
            log_repair.note_committed(restore::committed_by_checkpoints(&disk).0);
            Ok(log_repair)
        };
        let opened = task::spawn_blocking(open).await;
        let opened = opened.map_err(|cause| StartError::Thread(std::io::Error::other(cause)))?;
        opened.map_err(|source| StartError::Log { dir: self.config.data_dir.clone(), source })
    }

    async fn close_holes(&self, fetcher: &Fetcher, log_repair: &mut LogRepair<RealDisk>) -> Result<(), StartError> {
        let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        let mut turn = 0;
        while let Some(wanted) = log_repair.wanted() {
            let hole = log_repair.holes().get(wanted.hole).cloned();
            let range = hole.as_ref().map(range_of);
            self.publish_health(NodeState::Recovering, range.clone());

            let mut open = Open { log_repair: &mut *log_repair, number: wanted.hole };
            match fetcher.round(&self.peers, &mut turn, &mut open).await.map_err(|cause| self.failed(&cause))? {
                Round::Closed => {
                    info!("fetched the missing entries {} to {}", wanted.first, wanted.last);
                    self.publish_entries(log_repair);
                    backoff.reset();
                }
                Round::Nobody { reasons, never } => {
                    let reasons = reasons.join("; ");
                    if !(never && blocking(|| log_repair.give_up(wanted.hole)).is_ok()) {
                        let left = log_repair.holes().get(wanted.hole..).unwrap_or_default().to_vec();
                        let why = format!("no other node has the missing entries ({reasons})");
                        return Err(unrepairable(self.config, left, why, Alone::No));
                    }
                    warn!(
                        "the entries from {} on were never committed as far as is known, and no other node has them \
                        ({reasons}): the log is cut before them, and the rest is kept in the quarantine",
                        hole.map_or(wanted.first, |hole| hole.first)
                    );
                    self.publish_entries(log_repair);
                }
                Round::Later(reasons) if self.until == RepairUntil::AllAsked => {
                    let why = format!("not every node could be asked ({})", reasons.join("; "));
                    let left = log_repair.holes().get(wanted.hole..).unwrap_or_default().to_vec();
                    return Err(unrepairable(self.config, left, why, Alone::No));
                }
                Round::Later(reasons) => {
                    self.publish_health(NodeState::Damaged, range);
                    warn!(
                        "waiting for a node that has the missing entries {} to {}: {}",
                        wanted.first,
                        wanted.last,
                        reasons.join("; ")
                    );
                    tokio::time::sleep(backoff.next_pause()).await;
                }
            }
        }
        Ok(())
    }

    /// If the log is trimmed and has no intact checkpoint to start from, downloads a matching
    /// checkpoint from a peer.
    async fn maybe_fetch_checkpoint(
        &self,
        fetcher: &Fetcher,
        log_repair: &LogRepair<RealDisk>,
    ) -> Result<(), StartError> {
        let wanted = Beginning::of(log_repair);
        let disk = RealDisk::open(&self.config.data_dir);
        if blocking(|| wanted.is_startable(&disk)) || self.peers.is_empty() {
            return Ok(());
        }

        let base = Index(wanted.base.index);
        error!("the checkpoint at the start of this log, at entry {base}, cannot be used: fetching another node's");
        let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        loop {
            let mut reasons = Vec::new();
            let mut all_answered = true;
            for peer in &self.peers {
                let config = fetcher.config_for(peer);
                match checkpoints::fetch_from(
                    config,
                    &fetcher.tls,
                    base,
                    &mut checkpoints::Partial::default(),
                    &Counter::default(),
                )
                .await
                {
                    Ok(found) if blocking(|| wanted.matches(&found)) => {
                        blocking(|| graven_snapshot::save(&disk, &found))
                            .map_err(|cause| mending(self.config, &cause, &cause))?;
                        let index = found.base.index;
                        info!("replaced this node's checkpoint by the one of node {} at entry {index}", peer.name);
                        return Ok(());
                    }
                    Ok(found) => {
                        let index = found.base.index;
                        reasons.push(format!(
                            "the checkpoint at entry {index} of node {} does not match this log",
                            peer.name
                        ));
                    }
                    Err(cause) => {
                        all_answered &= cause.is_final();
                        reasons.push(cause.to_string());
                    }
                }
            }
            let reasons = reasons.join("; ");

            if all_answered {
                return Err(StartError::Unmendable {
                    dir: self.config.data_dir.clone(),
                    damage: format!("the checkpoint before entry {} cannot be used", base.next()),
                    why: format!("no other node has a matching one ({reasons})"),
                    alone: false,
                });
            }

            self.publish_health(NodeState::Damaged, None);
            warn!("waiting for a node that has a matching checkpoint: {reasons}");
            tokio::time::sleep(backoff.next_pause()).await;
        }
    }

    async fn finish(&self, log_repair: LogRepair<RealDisk>) -> Result<(), StartError> {
        let finished = task::spawn_blocking(move || log_repair.finish()).await;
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

    /// Makes the log's currently intact entries available for peers to fetch.
    fn publish_entries(&self, log_repair: &LogRepair<RealDisk>) {
        self.phase.send_modify(|phase| phase.sound = Some(log_repair.readable_entries()));
    }

    fn publish_health(&self, state: NodeState, range: Option<DamagedRange>) {
        self.phase.send_modify(|phase| phase.health = LogHealth { state, range });
    }

    fn failed(&self, cause: &RepairError) -> StartError {
        match cause.source() {
            Some(source) => mending(self.config, cause, format_args!("{cause}: {source}")),
            None => mending(self.config, cause, cause),
        }
    }
}

/// The error for a step of the repair that has failed with `cause`. `text` describes the failure.
fn mending(config: &NodeConfig, cause: &(dyn Error + 'static), text: impl std::fmt::Display) -> StartError {
    StartError::maybe_denied(&config.data_dir, "repair the log in", cause)
        .unwrap_or_else(|| StartError::Mending { dir: config.data_dir.clone(), cause: text.to_string() })
}

/// Adapts one damaged range of the log under repair to the code that fetches missing entries from
/// peers.
struct Open<'a> {
    log_repair: &'a mut LogRepair<RealDisk>,
    number: usize,
}

impl Hole for Open<'_> {
    fn wanted(&mut self) -> Result<Option<RangeInclusive<Index>>, RepairError> {
        let wanted = self.log_repair.wanted().filter(|wanted| wanted.hole == self.number);
        Ok(wanted.map(|wanted| Index(wanted.first)..=Index(wanted.last)))
    }

    fn fill(&mut self, frames: &[Frame]) -> Result<Filled, RepairError> {
        blocking(|| self.log_repair.fill(self.number, frames))
    }
}

/// What is known about the start of the log under repair; used to check whether a checkpoint
/// matches that log.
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

    /// Whether the node can start from this log: either the log was never trimmed, or an intact
    /// checkpoint matches it.
    fn is_startable(&self, disk: &RealDisk) -> bool {
        if self.base.index == 0 {
            return true;
        }
        let stored = graven_snapshot::stored(disk).unwrap_or_default();
        stored.into_iter().any(|index| {
            index >= self.base.index && graven_snapshot::load(disk, index).is_ok_and(|found| self.matches(&found))
        })
    }

    /// Whether the checkpoint `found` matches this log. The checkpoint must belong to the same
    /// cluster, and its last entry must equal the log's entry at the same index.
    fn matches(&self, found: &Checkpoint) -> bool {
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

/// Runs the blocking closure `work`. On a multi-threaded runtime, other tasks such as the client
/// listener keep running. On a single-threaded runtime, they wait until `work` returns.
fn blocking<T>(work: impl FnOnce() -> T) -> T {
    match tokio::runtime::Handle::current().runtime_flavor() {
        tokio::runtime::RuntimeFlavor::MultiThread => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// Decodes the newest readable cluster membership from `frames`, which are ordered newest first.
fn newest_members(frames: &[Frame]) -> Option<Members> {
    frames.iter().find_map(|frame| Members::decode(&frame.body().concat()).ok())
}

enum Alone {
    Yes,
    No,
}

fn unrepairable(config: &NodeConfig, holes: Vec<Found>, why: String, alone: Alone) -> StartError {
    let damage: Vec<String> = holes.iter().take(HOLES_LISTED_MAX).map(ToString::to_string).collect();
    let more = holes.len().saturating_sub(HOLES_LISTED_MAX);
    let more = if more > 0 { format!(", and {more} more") } else { String::new() };
    StartError::Unmendable {
        dir: config.data_dir.clone(),
        damage: format!("{}{more}", damage.join(", ")),
        why,
        alone: matches!(alone, Alone::Yes),
    }
}

/// Maximum number of damaged log ranges listed in an error message.
const HOLES_LISTED_MAX: usize = 4;

fn range_of(hole: &Found) -> DamagedRange {
    DamagedRange { first: hole.first, last: hole.last, segment: hole.segment.to_string(), from: hole.from, to: hole.to }
}
