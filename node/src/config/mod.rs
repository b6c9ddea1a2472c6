//! The configuration of a node, `graven.toml`.
//!
//! An unknown key is an error that names its line, because a setting that is silently ignored looks
//! as if it were in force. Sizes are integers or strings such as `"64M"` (K, M, G = 1024). Relative
//! paths are relative to the file, so that a node's directory can be copied to its host as a whole.

mod archive;
mod bucket;
mod http;
mod kafka;
mod load;
mod port_files;
mod units;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use graven_net::text_file;
pub use graven_net::tls::PortFiles;
use graven_net::tls::{hide_keys, looks_like_key};
use graven_protocol::zones::check_zone;
pub use graven_replica::Retention;
use serde::Deserialize;

pub use self::archive::ArchiveSection;
use self::archive::RawArchive;
use self::bucket::RawBucket;
#[cfg(feature = "s3")]
pub(crate) use self::bucket::is_region;
pub use self::bucket::{BucketSection, CredentialSource};
pub use self::http::HttpSection;
use self::http::RawHttp;
use self::kafka::RawKafka;
pub use self::kafka::{KafkaRules, KafkaSection};
#[doc(hidden)]
pub use self::units::parse_ttl;
use self::units::{Age, Size};
pub use self::units::{parse_duration, parse_size, show_size};

/// A validated configuration with all paths resolved.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct NodeConfig {
    /// Absolute path of the configuration file. `graven.pid` is written beside it.
    pub file: PathBuf,
    /// The node's name, unique in the cluster.
    pub name: String,
    /// The node's zone, such as a rack or an availability zone.
    pub zone: Option<String>,
    /// Directory of the log. `graven init` creates it, `graven start` never does.
    pub data_dir: PathBuf,
    pub listen: Listen,
    pub advertise: Advertise,
    pub tls: TlsFiles,
    pub raft: RaftSection,
    /// `raft.leader_zones`: where the leader should be. Empty if it may be anywhere.
    pub leader_zones: Vec<String>,
    pub wal: WalSection,
    pub limits: Limits,
    pub retention: Retention,
    pub archive: ArchiveSection,
    pub bucket: Option<BucketSection>,
    pub snapshot: SnapshotSection,
    /// `snapshot.keep_bytes`: how many bytes of log an embedded node retains although its state
    /// machine has already saved their effect. `None` stands for 64M, or a quarter of
    /// `snapshot.bytes` if that is less.
    pub snapshot_keep_bytes: Option<u64>,
    pub log: LogSection,
    /// The settings of the HTTP port, from `listen.http` and `[http]`.
    pub http: HttpSection,
    pub kafka: KafkaSection,
    /// The highest cluster feature level that this node supports. This cannot be set in
    /// `graven.toml`. A program that embeds nodes lowers the level to test clusters of mixed
    /// versions.
    #[doc(hidden)]
    pub feature_level: u32,
    /// The delay between the upgrade of the last member and the automatic raise of the cluster's
    /// feature level. This cannot be set in `graven.toml`.
    #[doc(hidden)]
    pub feature_level_wait: Duration,
}

/// `[listen]`: the UDP addresses that a node binds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Listen {
    pub peer: SocketAddr,
    pub client: SocketAddr,
}

/// `[advertise]`: the `HOST:PORT` at which others reach this node. Defaults to the listen
/// addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Advertise {
    pub peer: String,
    pub client: String,
}

/// `[tls]`: the paths of the node's certificate, key and certificate authority, all in PEM format.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct TlsFiles {
    /// Certificate of the cluster's certificate authority.
    pub ca: PathBuf,
    pub certificate: PathBuf,
    pub key: PathBuf,
}

/// `[raft]`: timing of elections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RaftSection {
    /// Interval of the heartbeats of an idle leader.
    pub heartbeat_ms: u64,
    /// Minimum election timeout; the maximum is twice this value.
    pub election_ms: u64,
    /// A leader hands over when one sync takes longer than this, and the other nodes are much
    /// faster.
    pub disk_stall_ms: u64,
}

/// `[wal]`: how the log is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct WalSection {
    pub segment_bytes: u64,
    pub sync: SyncMode,
    /// Rate at which a running node re-reads its sealed segments to detect bit rot. After the first
    /// full pass, the node uses a quarter of this rate. 0 turns scrubbing off.
    pub scrub_bytes_per_second: u64,
}

/// How written bytes are made durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SyncMode {
    /// Write, then `fdatasync`.
    Fdatasync,
    /// Every write returns only once its data is durable (`O_DSYNC`).
    Dsync,
    /// Bypasses the page cache (`O_DIRECT`), then calls `fdatasync`. The node keeps a copy of the
    /// active segment in memory. Linux only.
    Direct,
    /// No sync: a power failure loses acknowledged records. Requires `unsafe_no_sync = true`.
    None,
}

/// `[limits]`: bounds on what clients may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Limits {
    pub max_record_bytes: usize,
    /// Clients are slowed down when the appends that are queued in the node reach this many bytes.
    pub queue_bytes: usize,
    /// Maximum number of open client connections, from 1 to 65,536. The default is 2048.
    pub connections: usize,
    /// Number of threads that the HTTP port and the Kafka port each use, from 1 to 256. The default
    /// depends on the number of processors.
    pub port_threads: usize,
    /// The most threads that encrypt and send entries to followers, from 0 to 64. With 0, the
    /// protocol thread does that. The default depends on the number of processors.
    pub sender_threads: usize,
    /// Whether the ports serve only the node's owner and root under `http.plain`. The default is
    /// `false`. Needs Linux.
    pub plain_owner_only: bool,
    /// The longest timeout that a Kafka producer may set for its transactions. The default is 1h.
    pub transaction_timeout: Duration,
    /// Whether clients may append. If not, only the embedding program's own records reach its state
    /// machine. The default is `true`.
    pub direct_appends: bool,
}

/// `[snapshot]`: when an embedded state machine is saved, and how fast snapshots are transferred. A
/// save is triggered by whichever of `bytes`, `entries` and `age` is reached first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotSection {
    /// Saves the state machine after this many bytes of log since the last save. At least 64K.
    pub bytes: u64,
    /// Saves the state machine after this many entries since the last save. `None` sets no such
    /// limit.
    pub entries: Option<u64>,
    /// Saves the state machine this long after the last save, provided that there is a new entry.
    /// `None` sets no such limit.
    pub age: Option<Duration>,
    /// Maximum bytes per second at which this node receives snapshots, from clients and from other
    /// nodes. 0 is unlimited.
    pub transfer_rate: u64,
}

/// `[log]`: the node's diagnostic output, as opposed to the replicated log.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct LogSection {
    /// One of `off`, `error`, `warn`, `info`, `debug`, `trace`.
    pub level: String,
    pub format: LogFormat,
    /// Log file that replaces stderr. SIGHUP reopens it.
    pub file: Option<PathBuf>,
}

/// The value of `log.format`: how the node's diagnostic messages are written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// One line of plain text per message. The default.
    Text,
    /// One JSON object per line, for log collectors.
    Json,
}

/// Why a node's `graven.toml` was refused. The message names the file, and the line or key if
/// known.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages and the names of the fields say it")]
pub enum ConfigError {
    #[error("cannot read {}: {cause}", path.display())]
    Read {
        path: PathBuf,
        #[source]
        cause: std::io::Error,
    },
    /// Not TOML, an unknown or missing key, or a value of the wrong type.
    #[error("{}: line {line}: {message}", path.display())]
    Syntax {
        path: PathBuf,
        /// The line of the error, counted from 1.
        line: usize,
        message: String,
    },
    /// A value that is out of range or contradicts another one.
    #[error("{}: {key} {reason}", path.display())]
    Value {
        path: PathBuf,
        /// The invalid key with its section, such as `wal.segment_bytes`.
        key: &'static str,
        /// The rest of the message after the key, such as `is 63K, it must be 64K to 4G`.
        reason: String,
    },
}

/// A [`ConfigError::Value`] without the path of the file.
#[derive(Debug, PartialEq, Eq)]
struct InvalidValue {
    key: &'static str,
    reason: String,
}

impl InvalidValue {
    fn new(key: &'static str, reason: String) -> InvalidValue {
        InvalidValue { key, reason }
    }
}

impl NodeConfig {
    /// Parses and validates `text`, the contents of `file`. Relative paths are resolved against the
    /// directory of `file`.
    ///
    /// # Errors
    /// [`ConfigError::Syntax`] or [`ConfigError::Value`].
    pub fn parse(text: &str, file: &Path) -> Result<NodeConfig, ConfigError> {
        let raw: RawConfig = text_file::parse_toml(text).map_err(|(line, message)| ConfigError::Syntax {
            path: file.to_owned(),
            line,
            message: hide_keys(&message),
        })?;
        let fail = |key: &'static str, reason: String| ConfigError::Value { path: file.to_owned(), key, reason };
        let invalid = |InvalidValue { key, reason }| fail(key, reason);

        for (key, path) in
            [("tls.key", &raw.tls.key), ("tls.certificate", &raw.tls.certificate), ("tls.ca", &raw.tls.ca)]
        {
            if path.to_str().is_some_and(looks_like_key) {
                return Err(fail(key, "is a private key itself; write it to a file and name that".to_owned()));
            }
        }

        let dir = file.parent().unwrap_or(Path::new("."));
        let client =
            advertised(raw.advertise.client, raw.listen.client).map_err(|why| fail("advertise.client", why))?;
        let http = raw.http.listening_on(raw.listen.http, dir).map_err(invalid)?;
        let chain = raw.kafka.chain(dir, http.plain).map_err(invalid)?;
        let rules = raw.kafka.checked().map_err(invalid)?;
        let kafka = KafkaSection::new(raw.listen.kafka, raw.advertise.kafka, &client, rules, chain);

        let config = NodeConfig {
            file: file.to_owned(),
            name: raw.name,
            zone: raw.zone,
            data_dir: dir.join(raw.data_dir),
            advertise: Advertise {
                peer: advertised(raw.advertise.peer, raw.listen.peer).map_err(|why| fail("advertise.peer", why))?,
                client,
            },
            listen: Listen { peer: raw.listen.peer, client: raw.listen.client },
            tls: TlsFiles {
                ca: dir.join(raw.tls.ca),
                certificate: dir.join(raw.tls.certificate),
                key: dir.join(raw.tls.key),
            },
            raft: RaftSection {
                heartbeat_ms: raw.raft.heartbeat_ms,
                election_ms: raw.raft.election_ms,
                disk_stall_ms: raw.raft.disk_stall_ms,
            },
            leader_zones: raw.raft.leader_zones,
            wal: WalSection {
                segment_bytes: raw.wal.segment_bytes.0,
                sync: raw.wal.sync,
                scrub_bytes_per_second: raw.wal.scrub_bytes_per_second.0,
            },
            limits: Limits {
                max_record_bytes: clamp_usize(raw.limits.max_record_bytes.0),
                queue_bytes: clamp_usize(raw.limits.queue_bytes.0),
                connections: raw.limits.connections,
                port_threads: raw.limits.port_threads.unwrap_or_else(crate::threads::port::default_threads),
                sender_threads: raw.limits.sender_threads.unwrap_or_else(crate::threads::default_sender_threads),
                plain_owner_only: raw.limits.plain_owner_only,
                transaction_timeout: raw.limits.transaction_timeout.0,
                direct_appends: raw.limits.direct_appends,
            },
            retention: raw.retention.checked().map_err(|why| fail("retention.share", why))?,
            archive: raw.archive.checked(raw.bucket.is_some()).map_err(invalid)?,
            bucket: raw.bucket.map(|bucket| bucket.checked(dir)).transpose().map_err(invalid)?,
            snapshot: SnapshotSection {
                bytes: raw.snapshot.bytes.0,
                entries: raw.snapshot.entries,
                age: raw.snapshot.age.map(|age| age.0),
                transfer_rate: raw.snapshot.transfer_rate.0,
            },
            snapshot_keep_bytes: raw.snapshot.keep_bytes.map(|size| size.0),
            log: LogSection {
                level: raw.log.level,
                format: raw.log.format,
                file: raw.log.file.map(|file| dir.join(file)),
            },
            http,
            kafka,
            feature_level: graven_protocol::FEATURE_LEVEL,
            feature_level_wait: graven_replica::config::LEVEL_WAIT,
        };

        config.check_names().map_err(invalid)?;
        if raw.version != CONFIG_VERSION {
            return Err(fail("version", format!("is {}, this graven reads version {CONFIG_VERSION}", raw.version)));
        }
        if config.wal.sync == SyncMode::None && !raw.wal.unsafe_no_sync {
            let why = "\"none\" loses acknowledged records at a power failure; if you want that, set wal.unsafe_no_sync = true";
            return Err(fail("wal.sync", why.to_owned()));
        }
        config.check_ranges().map_err(invalid)?;
        Ok(config)
    }

    fn check_names(&self) -> Result<(), InvalidValue> {
        check_name(&self.name).map_err(|why| InvalidValue::new("name", why))?;
        if let Some(zone) = &self.zone {
            check_zone(zone).map_err(|why| InvalidValue::new("zone", why))?;
        }
        for zone in &self.leader_zones {
            check_zone(zone).map_err(|why| InvalidValue::new("raft.leader_zones", format!("has a name that {why}")))?;
        }
        Ok(())
    }

    fn check_ranges(&self) -> Result<(), InvalidValue> {
        let range = |key, value: u64, low: u64, high: u64, show: fn(u64) -> String| {
            if (low..=high).contains(&value) {
                return Ok(());
            }
            Err(InvalidValue::new(key, format!("is {}, it must be {} to {}", show(value), show(low), show(high))))
        };
        let plain = |value: u64| value.to_string();

        range("raft.heartbeat_ms", self.raft.heartbeat_ms, 1, 10_000, plain)?;
        range("raft.election_ms", self.raft.election_ms, 10, 60_000, plain)?;
        if self.raft.heartbeat_ms * 2 > self.raft.election_ms {
            let why = format!(
                "is {}, it must be at most half of raft.election_ms ({})",
                self.raft.heartbeat_ms, self.raft.election_ms
            );
            return Err(InvalidValue::new("raft.heartbeat_ms", why));
        }
        if self.leader_zones.len() > LEADER_ZONES_MAX {
            return Err(InvalidValue::new("raft.leader_zones", format!("has more than {LEADER_ZONES_MAX} zones")));
        }
        range("raft.disk_stall_ms", self.raft.disk_stall_ms, 50, 30_000, plain)?;

        range("wal.segment_bytes", self.wal.segment_bytes, 64 << 10, 4 << 30, show_size)?;
        range("limits.max_record_bytes", self.limits.max_record_bytes as u64, 1, 16 << 20, show_size)?;
        range("limits.queue_bytes", self.limits.queue_bytes as u64, 1 << 20, 4 << 30, show_size)?;
        if self.limits.queue_bytes < self.limits.max_record_bytes {
            return Err(InvalidValue::new(
                "limits.queue_bytes",
                "is below limits.max_record_bytes: the largest record would never fit".to_owned(),
            ));
        }
        range("limits.connections", self.limits.connections as u64, 1, 65_536, plain)?;
        range("limits.port_threads", self.limits.port_threads as u64, 1, 256, plain)?;
        range("limits.sender_threads", self.limits.sender_threads as u64, 0, 64, plain)?;
        let timeout = self.limits.transaction_timeout.as_secs();
        range("limits.transaction_timeout", timeout, 1, 7 * 86_400, |s| format!("{s}s"))?;

        range("snapshot.bytes", self.snapshot.bytes, 64 << 10, u64::MAX >> 1, show_size)?;
        if let Some(entries) = self.snapshot.entries {
            range("snapshot.entries", entries, 1, u64::MAX, plain)?;
        }
        if let Some(age) = self.snapshot.age {
            range("snapshot.age", age.as_secs(), 1, 365 * 86_400, |s| format!("{s}s"))?;
        }

        if let Some(bytes) = self.retention.bytes {
            range("retention.bytes", bytes, 1 << 20, u64::MAX >> 1, show_size)?;
        }
        if let Some(age) = self.retention.age {
            range("retention.age", age.as_secs(), 1, 100 * 365 * 86_400, |s| format!("{s}s"))?;
        }

        if self.listen.peer == self.listen.client && self.listen.peer.port() != 0 {
            return Err(InvalidValue::new(
                "listen.client",
                format!("is {}, the same as listen.peer", self.listen.client),
            ));
        }
        self.http.check()?;
        self.kafka.check(self.http.plain)?;
        if self.limits.plain_owner_only && !cfg!(target_os = "linux") {
            return Err(InvalidValue::new("limits.plain_owner_only", "needs Linux; remove it".to_owned()));
        }
        if !LOG_LEVELS.contains(&self.log.level.as_str()) {
            return Err(InvalidValue::new(
                "log.level",
                format!("is \"{}\", it must be one of {}", self.log.level, LOG_LEVELS.join(", ")),
            ));
        }
        Ok(())
    }

    /// The value of `snapshot.keep_bytes` that is in force.
    pub(crate) fn keep_bytes(&self) -> u64 {
        self.snapshot_keep_bytes.unwrap_or(KEEP_BYTES.min(self.snapshot.bytes / 4))
    }

    /// The file with the process id of the running node, beside the configuration.
    #[must_use]
    pub fn pid_file(&self) -> PathBuf {
        self.file.with_file_name("graven.pid")
    }
}

/// The only accepted value of the key `version` in `graven.toml`.
pub const CONFIG_VERSION: u32 = 1;

/// The default of `snapshot.keep_bytes`.
const KEEP_BYTES: u64 = 64 << 20;
/// Maximum number of zones in `raft.leader_zones`. It exceeds the maximum number of voters.
const LEADER_ZONES_MAX: usize = 16;
const LOG_LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];

/// Validates the name of a node. The rules are strict because such a name becomes a
/// directory name and part of a DNS name in a certificate.
///
/// # Errors
/// The end of an error message, such as `is "ca", ..`. The caller puts the setting's name in front.
pub fn check_name(name: &str) -> Result<(), String> {
    if graven_net::tls::check_name(name).is_err() {
        return Err(format!(
            "is {name:?}, it must be 1 to 40 letters, digits, - or _, with a letter or digit at both ends"
        ));
    }
    if name == "ca" {
        return Err("is \"ca\", which is the directory of the authority; take another one".to_owned());
    }
    Ok(())
}

/// Splits `HOST:PORT`. An IPv6 host is in brackets.
///
/// # Errors
/// Why the address is invalid, worded to follow the name of a key or option: `is "a", ..`.
pub fn split_address(address: &str) -> Result<(&str, u16), String> {
    let wrong = || format!("is {address:?}, it must be HOST:PORT");
    let (host, port) = address.rsplit_once(':').ok_or_else(wrong)?;
    let port: u16 = port.parse().map_err(|_| wrong())?;
    let host = match host.strip_prefix('[') {
        Some(rest) => rest.strip_suffix(']').filter(|h| h.parse::<std::net::Ipv6Addr>().is_ok()).ok_or_else(wrong)?,
        None if host.contains(':') => return Err(wrong()),
        None => host,
    };

    let is_valid = !host.is_empty()
        && host.len() <= 253
        && host.bytes().all(|b| b.is_ascii_alphanumeric() || b".-_:".contains(&b));
    if is_valid { Ok((host, port)) } else { Err(wrong()) }
}

fn advertised(given: Option<String>, listen: SocketAddr) -> Result<String, String> {
    match given {
        Some(address) => {
            split_address(&address)?;
            Ok(address)
        }
        None if listen.ip().is_unspecified() => {
            Err(format!("is missing and {listen} is no address that others can reach; set it to HOST:PORT"))
        }
        None => Ok(listen.to_string()),
    }
}

fn clamp_usize(value: u64) -> usize {
    usize::try_from(value).unwrap_or(usize::MAX)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawConfig {
    version: u32,
    name: String,
    zone: Option<String>,
    data_dir: PathBuf,
    listen: RawListen,
    #[serde(default)]
    advertise: RawAdvertise,
    tls: RawTls,
    #[serde(default)]
    raft: RawRaft,
    #[serde(default)]
    wal: RawWal,
    #[serde(default)]
    limits: RawLimits,
    #[serde(default)]
    retention: RawRetention,
    #[serde(default)]
    archive: RawArchive,
    bucket: Option<RawBucket>,
    #[serde(default)]
    snapshot: RawSnapshot,
    #[serde(default)]
    log: RawLog,
    #[serde(default)]
    http: RawHttp,
    #[serde(default)]
    kafka: RawKafka,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawListen {
    peer: SocketAddr,
    client: SocketAddr,
    http: Option<SocketAddr>,
    kafka: Option<SocketAddr>,
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields)]
struct RawAdvertise {
    peer: Option<String>,
    client: Option<String>,
    kafka: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawTls {
    ca: PathBuf,
    certificate: PathBuf,
    key: PathBuf,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, default)]
struct RawRaft {
    heartbeat_ms: u64,
    election_ms: u64,
    disk_stall_ms: u64,
    leader_zones: Vec<String>,
    /// Has no effect. It is accepted because stored files may contain it.
    #[serde(rename = "congestion")]
    _congestion: Option<String>,
}

/// The default of `raft.election_ms`.
#[doc(hidden)]
pub const ELECTION_MS: u64 = 150;

impl Default for RawRaft {
    fn default() -> RawRaft {
        RawRaft {
            heartbeat_ms: 50,
            election_ms: ELECTION_MS,
            disk_stall_ms: 1000,
            leader_zones: Vec::new(),
            _congestion: None,
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, default)]
struct RawWal {
    segment_bytes: Size,
    sync: SyncMode,
    unsafe_no_sync: bool,
    scrub_bytes_per_second: Size,
}

impl Default for RawWal {
    fn default() -> RawWal {
        RawWal {
            segment_bytes: Size(64 << 20),
            sync: SyncMode::Fdatasync,
            unsafe_no_sync: false,
            scrub_bytes_per_second: Size(32 << 20),
        }
    }
}

/// The default of `snapshot.transfer_rate` in bytes per second: roughly a 1 Gbit/s network. Faster
/// networks and disks keep most of their bandwidth for other traffic.
const TRANSFER_RATE: u64 = 100 << 20;

#[derive(Deserialize)]
#[serde(deny_unknown_fields, default)]
struct RawLimits {
    max_record_bytes: Size,
    queue_bytes: Size,
    connections: usize,
    port_threads: Option<usize>,
    sender_threads: Option<usize>,
    plain_owner_only: bool,
    transaction_timeout: Age,
    direct_appends: bool,
}

impl Default for RawLimits {
    fn default() -> RawLimits {
        RawLimits {
            max_record_bytes: Size(1 << 20),
            queue_bytes: Size(64 << 20),
            connections: 2048,
            port_threads: None,
            sender_threads: None,
            plain_owner_only: false,
            // One hour is the default transaction timeout of Apache Flink.
            transaction_timeout: Age(Duration::from_secs(3600)),
            direct_appends: true,
        }
    }
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
struct RawRetention {
    bytes: Option<Size>,
    age: Option<Age>,
    share: Option<f64>,
}

impl RawRetention {
    /// Validates the `[retention]` section of the configuration. Every error is about
    /// `retention.share`; the caller adds that setting's name to the message.
    fn checked(self) -> Result<Retention, String> {
        let mut retention =
            Retention { bytes: self.bytes.map(|size| size.0), age: self.age.map(|age| age.0), ..Retention::default() };
        if let Some(share) = self.share {
            if !(0.01..=1.0).contains(&share) {
                return Err(format!("is {share}, it must be 0.01 to 1"));
            }
            if retention.age.is_none() {
                return Err("is set without retention.age, and is for that alone".to_owned());
            }
            retention.share_thousandths = (share * 1000.0) as u32;
        }
        Ok(retention)
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, default)]
struct RawSnapshot {
    bytes: Size,
    entries: Option<u64>,
    age: Option<Age>,
    transfer_rate: Size,
    keep_bytes: Option<Size>,
}

impl Default for RawSnapshot {
    fn default() -> RawSnapshot {
        // By default, the state machine is saved after 256 MiB of log, which is four segments of
        // the default size. That limits how much a restart replays, without writing a large state
        // too often.
        RawSnapshot {
            bytes: Size(256 << 20),
            entries: None,
            age: None,
            transfer_rate: Size(TRANSFER_RATE),
            keep_bytes: None,
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, default)]
struct RawLog {
    level: String,
    format: LogFormat,
    file: Option<PathBuf>,
}

impl Default for RawLog {
    fn default() -> RawLog {
        RawLog { level: "info".to_owned(), format: LogFormat::Text, file: None }
    }
}

#[cfg(test)]
mod tests;
