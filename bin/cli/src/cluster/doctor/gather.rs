//! Collects the input of `graven doctor`, either from a cluster through a client, or from the files
//! of a node.

use std::fs;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use graven_net::client::{Client, ClientConfig, ClusterStatus, DialRefusal};
use graven_net::tls::{Purpose, TlsError};
use graven_net::wall_clock::now_ms;
use graven_node::config::NodeConfig;
use graven_node::internals::{check_certificate, check_may_start};
use graven_node::{StartError, certificate, health};
use graven_protocol::SyncHealth;
use graven_protocol::archive::ListUncompacted;
use graven_protocol::inventory::{CanBeginBackup, ListShortfalls};
use graven_protocol::space::DescribeSpace;
use graven_protocol::stream_retention::{DescribeFront, DescribePause};
use graven_protocol::tables::DescribeTables;
use graven_protocol::topic_info::DescribeGroups;
use graven_wal::{OpenError, RealDisk};
use tokio::task::JoinSet;

use super::LAG_INTERVAL;
use super::facts::{
    CertificateState, ClusterFacts, Credentials, Damaged, Facts, FileFacts, LogCondition, NodeFacts, StartBlocker,
};
use crate::Global;
use crate::cluster::status::cluster_status;
use crate::context::{block_on, client_config, node_config, quoted};
use crate::error::{CliResult, ErrorCode, Failure};
use crate::nodes::credentials;
use crate::nodes::permissions::Denied;
use crate::recovery::recover::interrupted_recovery;
use crate::recovery::wal::damage::{CheckError, Flaw, check};

pub(super) fn cluster(global: &Global) -> CliResult<Facts> {
    let config = client_config(global)?;
    let cluster = block_on(global, cluster_facts(&config, global))?;
    Ok(Facts { now_ms: now_ms(), cluster: Some(cluster), files: None })
}

async fn cluster_facts(config: &ClientConfig, global: &Global) -> CliResult<ClusterFacts> {
    let credentials = Credentials {
        certificate_expires: health::expires_soon(&config.certificate, &config.ca),
        ca_expires: health::expires_soon(&config.ca, &config.ca),
        readable_keys: health::readable_keys([config.key.as_path()]),
    };

    let mut client = None;
    let earlier = match cluster_status(global, &mut client).await {
        Ok(status) => status,
        Err(Failure::Error(error)) if error.code == ErrorCode::Unauthenticated => {
            let nothing = ClusterStatus { cluster_id: None, leader: None, nodes: Vec::new() };
            let facts = ClusterFacts::new(nothing.clone(), nothing, credentials);
            return Ok(ClusterFacts { refused: Some(error.message), ..facts });
        }
        Err(failure) => return Err(failure),
    };

    tokio::time::sleep(LAG_INTERVAL).await;
    let mut status = cluster_status(global, &mut client).await?;
    // If there is no leader, polls for longer than an election takes before reporting the missing
    // leader. Does not wait if no node answers at all.
    for _ in 0..LEADER_ATTEMPTS {
        if status.leader.is_some() || client.is_none() {
            break;
        }
        tokio::time::sleep(LAG_INTERVAL).await;
        status = cluster_status(global, &mut client).await?;
    }

    let mut facts = ClusterFacts::new(earlier, status, credentials);
    let Some(client) = client else {
        probe_unreachable(&Client::lazy(config.clone())?, &mut facts).await;
        return Ok(facts);
    };

    probe_unreachable(&client, &mut facts).await;
    if facts.status.leader.is_some() {
        facts.members = client.members().await.ok();
        facts.front = client.run(&DescribeFront).await.ok().flatten();
        facts.paused = client.run(&DescribePause).await.ok().flatten();
        facts.uncompacted = client.run(&ListUncompacted).await.unwrap_or_default();
        facts.space = client.run(&DescribeSpace).await.unwrap_or_default();
        facts.tables = client.run(&DescribeTables).await.unwrap_or_default();
        facts.shortfalls = match client.run(&ListShortfalls).await {
            Err(error) if error.code() == ErrorCode::Unavailable => Err(error.to_string()),
            // Treat any other error as an empty list: restricted clients are not allowed to send
            // it.
            listed => Ok(listed.unwrap_or_default()),
        };
        facts.cursors = crate::cluster::status::lagging_cursors(&client, u16::MAX).await;
        facts.groups = client.run(&DescribeGroups::Lagging).await.ok().map(|(groups, _)| groups);
    }

    let mut asked = JoinSet::new();
    for node in facts.status.nodes.iter().filter(|node| node.reachable) {
        asked.spawn(ask(client.clone(), node.name.clone()));
    }

    while let Some(answer) = asked.join_next().await {
        match answer {
            Ok(Ok((name, node))) => drop(facts.nodes.insert(name, node)),
            Ok(Err(ErrorCode::Forbidden)) => facts.lacks_rights = true,
            _ => {}
        }
    }

    // A failure is no finding: the node is under repair, or the caller is no admin.
    let plan = |name| tokio::time::timeout(REFUSAL_TIMEOUT, client.run_at(name, &CanBeginBackup));
    let plans = join_all(facts.nodes.keys().map(String::as_str).map(plan)).await;
    let lacking = facts.nodes.keys().zip(plans).filter(|(_, plan)| matches!(plan, Ok(Ok(false))));
    facts.without_checkpoint = lacking.map(|(name, _)| name.clone()).collect();
    Ok(facts)
}

/// Connects to each unreachable node. If the node is running but refuses the connection, records
/// the reason.
async fn probe_unreachable(client: &Client, facts: &mut ClusterFacts) {
    let mut probes = JoinSet::new();
    for node in facts.status.nodes.iter().filter(|node| !node.reachable) {
        let client = client.clone();
        let name = node.name.clone();
        probes.spawn(async move {
            let refusal = tokio::time::timeout(REFUSAL_TIMEOUT, client.dial_refusal(&name)).await.ok()??;
            Some((name, refusal))
        });
    }

    for (name, refusal) in probes.join_all().await.into_iter().flatten() {
        match refusal {
            DialRefusal::Certificate(message) => facts.refusals.insert(name, message),
            DialRefusal::Busy(message) => facts.busy.insert(name, message),
        };
    }
}

async fn ask(client: Client, name: String) -> Result<(String, NodeFacts), ErrorCode> {
    // The first request may include the connection setup, so only the second request is timed.
    client.node_health(&name).await.map_err(|error| error.code())?;
    let asked_ms = now_ms();
    let health = client.node_health(&name).await.map_err(|error| error.code())?;
    Ok((name, NodeFacts { health, asked_ms, answered_ms: now_ms() }))
}

pub(super) fn files(file: &Path) -> CliResult<Facts> {
    let config = node_config(file)?;
    let log = log_of(&config);
    let pid = fs::read_to_string(config.pid_file()).ok().and_then(|text| text.trim().parse().ok());
    let pid = pid.filter(|_| log == LogCondition::Running);
    let open_files = pid.and_then(health::open_files);
    let syncs = measure_syncs(&config.data_dir);

    // `barred` checks whether an earlier run has forbidden this node to start again. That check
    // runs only if the log could be read.
    let is_readable = matches!(log, LogCondition::Whole { .. } | LogCondition::Damaged(_));
    let files = FileFacts {
        name: config.name.clone(),
        config: quoted(file),
        data_dir: config.data_dir.display().to_string(),
        // Inspect the data directory only now, after the sync measurement has removed its temporary
        // file.
        place: health::place(&config),
        syncs,
        credentials: Credentials {
            certificate_expires: health::expires_soon(&config.tls.certificate, &config.tls.ca),
            ca_expires: health::expires_soon(&config.tls.ca, &config.tls.ca),
            // Leave this list empty, because `health::place` already checks the permissions of the
            // node's private key.
            readable_keys: Vec::new(),
        },
        certificate: certificate_of(&config),
        barred: if is_readable { barred(&config) } else { None },
        #[cfg(target_os = "linux")]
        denied_to_owner: super::owner::denied_to_owner(&config, pid),
        #[cfg(not(target_os = "linux"))]
        denied_to_owner: None,
        log,
        open_files,
    };
    Ok(Facts { now_ms: now_ms(), cluster: None, files: Some(files) })
}

fn certificate_of(config: &NodeConfig) -> CertificateState {
    match certificate::load(config) {
        Ok(tls) => {
            if let Err(StartError::WrongCertificate { file, reason }) = check_certificate(config, &tls) {
                let what = format!("{}: {reason}", file.display());
                return CertificateState::Unusable { what, remedy: credentials::for_foreign(config) };
            }

            let of_ports = certificate::presented(&tls).filter(|presented| presented.purpose != Purpose::Node);
            let problem = certificate::problem(config, &tls).or_else(|| certificate::warning(config, of_ports));
            problem.map_or(CertificateState::Usable, CertificateState::Incomplete)
        }
        // A separate check of the expiry date reports an expired certificate.
        Err(TlsError::Expired { .. }) => CertificateState::Usable,
        Err(cause) => {
            let denied = Denied::of_tls(&cause).map(|denied| denied.advice);
            let remedy = denied.or_else(|| credentials::for_unusable(config, &cause));
            let remedy = remedy.unwrap_or_else(|| credentials::reissue(config));
            CertificateState::Unusable { what: cause.to_string(), remedy }
        }
    }
}

fn log_of(config: &NodeConfig) -> LogCondition {
    let dir = &config.data_dir;
    if let Some(remedy) = interrupted_recovery(config) {
        return LogCondition::InterruptedRecovery { remedy };
    }

    let checked = match check(dir, || RealDisk::open(dir)) {
        Ok(checked) => checked,
        Err(CheckError::Log(OpenError::Locked { .. })) => return LogCondition::Running,
        Err(CheckError::Log(
            error
            @ (OpenError::Missing | OpenError::Empty | OpenError::NotALog { .. } | OpenError::WrongCluster { .. }),
        )) => return LogCondition::NotOurs(error.to_string()),
        Err(error) if error.is_newer() => return LogCondition::Newer(error.to_string()),
        Err(error) => {
            if let Some(denied) = Denied::of_data(dir, &error) {
                return LogCondition::Denied(denied);
            }
            let cause = std::error::Error::source(&error).map(|cause| format!(": {cause}")).unwrap_or_default();
            return LogCondition::Unreadable(format!("{error}{cause}"));
        }
    };

    if let Some(foreign) = checked.log.as_ref().and_then(|log| foreign(config, &log.identity)) {
        return LogCondition::NotOurs(foreign);
    }

    // Skip damage to the file `recovering`. That damage prevents the node from starting, so
    // `barred` reports it.
    let flaws = checked.flaws.iter().filter(|flaw| !matches!(flaw, Flaw::Marker));
    let damaged: Vec<Damaged> = flaws.map(|flaw| Damaged { what: flaw.to_string(), next: flaw.next(dir) }).collect();
    if damaged.is_empty() {
        LogCondition::Whole { torn_bytes: checked.log.map_or(0, |log| log.torn_bytes) }
    } else {
        LogCondition::Damaged(damaged)
    }
}

fn barred(config: &NodeConfig) -> Option<StartBlocker> {
    match check_may_start(config).err()? {
        StartError::Diverged { why, .. } => Some(StartBlocker::Diverged(why)),
        // Access to the marker file was denied, so its contents are unknown.
        StartError::Log { .. } => None,
        cause => Some(StartBlocker::InDoubt(cause.to_string())),
    }
}

/// Returns an error message if the log's node id or cluster id differs from the id in the
/// configured certificate. A certificate with another node's name is a finding of its own.
fn foreign(config: &NodeConfig, identity: &graven_wal::Identity) -> Option<String> {
    let reports = graven_net::tls::check([&config.tls.certificate]).ok()?;
    let own = reports.iter().find(|report| report.node().is_some() && report.name() == Some(&config.name))?;
    let is_own = own.node() == Some(identity.node) && own.cluster() == Some(identity.cluster);
    let certificate = config.tls.certificate.display();
    (!is_own).then(|| {
        format!(
            "it is the log of node {} of cluster {:032x}, but {certificate} is of another node",
            identity.node, identity.cluster
        )
    })
}

/// Measures some syncs of a small file in `dir`. Returns `None` if the file cannot be written.
fn measure_syncs(dir: &Path) -> Option<SyncHealth> {
    let path = dir.join(format!(".graven-doctor-{}", std::process::id()));
    let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path).ok()?;
    let took = sync_times(&mut file);
    // A leftover file would be harmless, because the log ignores it.
    let _ = fs::remove_file(&path);
    took.ok().map(SyncHealth::of)
}

fn sync_times(file: &mut fs::File) -> std::io::Result<Vec<u64>> {
    let mut took = Vec::with_capacity(SYNCS);
    let until = Instant::now() + SYNCS_MAX;
    while took.len() < SYNCS && Instant::now() < until {
        file.write_all(&[0; 512])?;
        let began = Instant::now();
        file.sync_data()?;
        took.push(u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX));
    }
    Ok(took)
}

/// How many times the status is polled before a missing leader is reported. The polls take two
/// seconds in total, which is several election timeouts.
const LEADER_ATTEMPTS: usize = 4;
/// How long to wait for a node to refuse a connection. A refusal takes one round trip, and a node
/// that is down must not delay the command.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of syncs that are timed. A healthy disk needs milliseconds for all of them.
const SYNCS: usize = 16;
/// Time limit of the sync measurement, so that a slow disk does not hold up the command.
const SYNCS_MAX: Duration = Duration::from_secs(3);
