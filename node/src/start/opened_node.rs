//! The steps of a startup before any thread runs: recovering the log, and building the context.

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use graven_net::tls::TlsIdentity;
#[cfg(feature = "s3")]
use graven_raft::Index;
use graven_replica::Replica;
use graven_wal::{LogReader, RealDisk, Wal};
use tokio::sync::{Semaphore, mpsc, watch};

#[cfg(feature = "s3")]
use crate::bucket::objects::ObjectReader;
use crate::config::NodeConfig;
use crate::context::snapshot_readers::SnapshotReaders;
use crate::context::uploads::Uploads;
use crate::context::zones::Zones;
use crate::context::{
    BucketState, ClientsState, KeysState, LocalNode, NodeContext, ReplicatedLog, SnapshotsState, Storage, StreamsState,
    Telemetry,
};
use crate::disk::damage::{DamageReports, LogHealth};
use crate::errors::StartError;
use crate::handle::budget::Budget;
use crate::handle::last_answer::LastAnswer;
use crate::init::cold_copy;
use crate::metrics::Counter;
use crate::requests::input::Input;
use crate::service::streams::set_feed::SET_STREAMS_MAX;
use crate::start::open::{check_certificate, check_divergence, load_tls, open_log, reset_key, restore};
#[cfg(feature = "s3")]
use crate::threads::bucket;
use crate::threads::protocol::Published;
use crate::transfer::snapshot_files;

/// A node whose log is recovered, and whose threads have not started yet.
pub(super) struct OpenedNode {
    pub(super) replica: Replica,
    reader: LogReader,
    pub(super) wal: Wal<RealDisk>,
    identity: graven_wal::Identity,
    tls: TlsIdentity,
    started: Instant,
    is_embedded: bool,
}

impl OpenedNode {
    /// Checks that the node may start, recovers its log, and restores its replica.
    pub(super) fn open(config: &NodeConfig, state_machine: bool) -> Result<OpenedNode, StartError> {
        let started = Instant::now();
        let tls = load_tls(config)?;
        check_certificate(config, &tls)?;
        check_divergence(config)?;

        let (wal, recovered) = open_log(config, &tls)?;
        let reader = wal.reader();
        let mut replica = restore(config, wal.disk(), &recovered, &reader, state_machine)?;
        replica.use_background();
        replica.knows_level(config.feature_level);
        if let Some(copy) = cold_copy::read(config)? {
            replica.started_from(copy);
        }
        #[cfg(feature = "s3")]
        if config.bucket.is_some() && !state_machine {
            replica.pin_for_upload_at_startup(Index(reader.base().index), bucket::held_checkpoints_max(config));
        }
        if let Some((in_force, known)) = replica.unsupported_feature_level() {
            return Err(StartError::FeatureLevel { in_force, known });
        }

        snapshot_files::sweep(wal.disk(), &replica.named_snapshots(), state_machine)
            .map_err(|cause| StartError::Restore { dir: config.data_dir.clone(), source: cause.into() })?;
        Ok(OpenedNode { replica, reader, wal, identity: recovered.identity, tls, started, is_embedded: state_machine })
    }

    /// Builds the node's shared state around the given ends of its channels.
    pub(super) fn context(
        &self,
        config: NodeConfig,
        inputs: mpsc::Sender<Input>,
        published: Published,
        damage_reports: DamageReports,
        log_health: watch::Receiver<LogHealth>,
        #[cfg_attr(not(feature = "s3"), expect(unused_variables))] stopped: &watch::Receiver<bool>,
    ) -> Result<Arc<NodeContext>, StartError> {
        let records = self.replica.record_reader(self.reader.clone(), self.wal.disk().clone());
        let bucket = BucketState {
            uploads: Arc::new(Uploads::new(&config)),
            #[cfg(feature = "s3")]
            objects: ObjectReader::open(&config, self.is_embedded, &records, stopped)?,
        };
        let scrub_rate = config.wal.scrub_bytes_per_second;
        let zones = Arc::new(Zones::load(&config));
        let clients = ClientsState::new(&config);
        let streams =
            StreamsState::new(published.stream_followers, published.stream_changes, Budget::new(SET_STREAMS_MAX));

        let local = Arc::new(LocalNode {
            reset_key: reset_key(&config),
            config,
            identity: self.identity,
            tls: self.tls.clone(),
            started: self.started,
            is_embedded: self.is_embedded,
            had_only_daemons: self.replica.records_machine() == Some(false),
            fetched_bytes: Counter::default(),
        });
        let log = Arc::new(ReplicatedLog {
            local: Arc::clone(&local),
            inputs,
            report_permits: Arc::new(Semaphore::new(ReplicatedLog::REPORTS_MAX)),
            view: published.view,
            leader: published.leader,
            members: published.members,
            history: published.history,
            dropped: published.dropped,
            readers: published.readers,
            applied: Arc::default(),
            up_to_date: LastAnswer::default(),
            peer_status: Arc::default(),
            peer_streams: OnceLock::new(),
        });

        Ok(Arc::new(NodeContext {
            local,
            log,
            storage: Arc::new(Storage::new(self.reader.clone(), records, damage_reports, log_health, scrub_rate)),
            telemetry: Telemetry::new(Arc::clone(self.replica.stages())),
            clients,
            archive: Arc::default(),
            bucket,
            keys: KeysState {
                watches: published.key_watches,
                watchers: Default::default(),
                last_changes: LastAnswer::default(),
            },
            lock_changes: published.lock_changes,
            machine_health: Arc::default(),
            pending_events: Arc::default(),
            snapshots: SnapshotsState {
                names: published.snapshot_names,
                readers: SnapshotReaders::default(),
                state_requests: Arc::default(),
            },
            staged: Arc::default(),
            streams: Arc::new(streams),
            tails: Arc::default(),
            work: Arc::default(),
            zones,
        }))
    }
}
