//! Status fields that nodes report by name.
//!
//! To add a field, declare it in [`FIELDS`]; nothing else is needed. `graven status` prints it in
//! JSON and, if it has a heading, in the table. The field is `null` for a node that does not know
//! it.
//!
//! Fields that predate this mechanism are members of
//! [`NodeStatus`](graven_protocol::NodeStatus), whose wire format cannot change.

use graven_net::server::Response;
use graven_net::tls::fingerprint;
use graven_protocol::zones::{LEADER_ZONES, PEER_ZONES, ZONE};
use graven_protocol::{NodeValue, NodeValues, VALUES_MAX, space};
use graven_raft::Index;

use crate::certificate;
use crate::config::NodeConfig;
use crate::context::NodeContext;
use crate::disk::calls::size_bytes;
use crate::errors::log_place;
use crate::threads::log::SYNC_DURATION;

/// A field of `graven status --json`.
pub struct StatusField {
    /// Key in `graven status --json`.
    pub name: &'static str,
    /// Column heading in the table of `graven status`; `None` if the field appears only in JSON.
    pub heading: Option<&'static str>,
    /// Evaluates the field on the node; `None` becomes `null`.
    read: fn(&NodeContext) -> Option<NodeValue>,
}

impl StatusField {
    /// Creates a status field that never has a value, for tests of the table that `graven status`
    /// prints.
    pub fn for_test(name: &'static str, heading: Option<&'static str>) -> StatusField {
        StatusField { name, heading, read: |_| None }
    }
}

/// The name of the status field with the `HOST:PORT` of a node's Kafka port.
pub const KAFKA_ADDRESS: &str = "kafka_address";

/// The name of the status field with a follower's round trip to its leader.
pub const ROUND_TRIP_MS: &str = "round_trip_ms";
/// The name of the status field with the median duration of the last few writes to the log.
pub const RECENT_WRITE_US: &str = "recent_write_us";
/// The name of the status field with the unplanned elections that a node has won in the last hour.
pub const RECENT_ELECTIONS: &str = "recent_elections";

/// The name of the status field with the reason why a leader cannot commit.
pub const COMMIT_PROBLEM: &str = "commit_problem";

/// The name of the status field that is `restoring`, `stuck` or `failed` while an embedded state
/// machine does not apply the log.
pub const MACHINE_STATE: &str = "machine_state";
/// The name of the status field with the cause of [`MACHINE_STATE`].
pub const MACHINE_PROBLEM: &str = "machine_problem";

/// The name of the status field that lists the clients that still use the old certificate
/// authority. This applies while a node trusts both an old and a new authority.
pub const OLD_AUTHORITY_CLIENTS: &str = "old_authority_clients";
const USERS_SHOWN: usize = 50;
/// The name of the status field that counts the open connections of the old authority's clients.
pub const OLD_AUTHORITY_CONNECTIONS: &str = "old_authority_connections";
/// The name of the status field with the earliest expiry of all certificates that a node presents.
pub const FIRST_CERTIFICATE_EXPIRES: &str = "first_certificate_expires";
/// The name of the status field that lists the node's certificates whose renewal is overdue.
pub const CERTIFICATE_WARNING: &str = "certificate_warning";
/// The name of the status field with the fingerprints of the authorities that a node trusts.
pub const TRUSTED_AUTHORITIES: &str = "trusted_authorities";
/// The name of the status field with the fingerprint of the authority of a node's own certificate.
pub const CERTIFICATE_AUTHORITY: &str = "certificate_authority";

/// The name of the status field with the addresses that a node's certificate must name.
pub const ADVERTISED: &str = "advertised";
/// The name of the status field with the highest id that any member has had.
pub const NEWEST_NODE_ID: &str = "newest_node_id";
/// The name of the status field with the settings that all members should share, as `KEY=VALUE`
/// with spaces between them.
pub const SHARED_SETTINGS: &str = "shared_settings";

/// The status fields with statistics of a node's archive.
pub const ARCHIVE_FIELDS: [&str; 5] =
    ["archive_bytes", "archive_raw_bytes", "archive_front", "archive_step", "archive_list_percent"];
/// The name of the status field with the number of archive files that are missing or damaged on a
/// node.
pub const ARCHIVE_MISSING_FILES: &str = "archive_missing_files";

/// The name of the status field with a node's bucket.
pub const BUCKET_URL: &str = "bucket_url";
/// The status fields with statistics of a leader's uploads.
pub const BUCKET_NUMBERS: [&str; 6] = [
    "bucket_recovery_point_ms",
    "bucket_earliest_ms",
    "bucket_waiting_bytes",
    "bucket_lag_ms",
    "bucket_every_ms",
    "bucket_inherited_files",
];
/// The name of the status field with the last entry that is known to be in the bucket.
pub(crate) const BUCKET_UPLOADED: &str = "bucket_uploaded_index";
/// The name of the status field with the reason why a leader's uploads fail, or why a node without
/// a bucket needs one.
pub const BUCKET_PROBLEM: &str = "bucket_problem";
/// The names of two fields of a leader's status: the problems found with objects in the bucket, and
/// the failing bucket tasks. Each line of a field has an object or a task, a tab, and the problem.
pub const BUCKET_LISTS: [&str; 2] = ["bucket_findings", "bucket_failing_tasks"];

/// The names of the status fields about unfinished Kafka transactions. The fields give the number
/// of transactions, the age of the oldest transaction, the size of their batches, and the offset
/// from which they keep the log from being trimmed.
pub const TRANSACTION_FIELDS: [&str; 4] =
    ["open_transactions", "oldest_transaction_ms", "staged_bytes", "transactions_hold_offset"];

/// All named status fields, in the order of their columns in `graven status`.
pub const FIELDS: &[StatusField] = &[
    StatusField {
        name: "sync_p99_us",
        heading: None,
        // 99th percentile of the log's sync latency. Measures only the sync call, not the preceding
        // writes.
        read: |context| {
            let syncs = context.telemetry.metrics.histogram(SYNC_DURATION).read();
            (syncs.count() > 0).then(|| NodeValue::Number(syncs.quantile_us(0.99)))
        },
    },
    StatusField {
        name: RECENT_WRITE_US,
        heading: None,
        read: |context| Some(NodeValue::Number(context.storage.write_times.recent_us())),
    },
    StatusField {
        name: RECENT_ELECTIONS,
        heading: None,
        read: |context| Some(NodeValue::Number(context.telemetry.elections.in_last_hour())),
    },
    StatusField {
        name: "http_address",
        heading: None,
        // Address of the HTTP port. The host part is the host that the node advertises to clients.
        read: |context| {
            let port = context.local.config.http.listen?.port();
            let (host, _) = context.local.config.advertise.client.rsplit_once(':')?;
            Some(NodeValue::Text(format!("{host}:{port}")))
        },
    },
    StatusField {
        name: KAFKA_ADDRESS,
        heading: None,
        read: |context| {
            context.local.config.kafka.advertise.clone().filter(|_| !context.local.is_embedded).map(NodeValue::Text)
        },
    },
    StatusField {
        name: ADVERTISED,
        heading: None,
        read: |context| {
            Some(NodeValue::Text(Vec::from_iter(certificate::advertised(&context.local.config).cloned()).join(" ")))
        },
    },
    StatusField {
        name: NEWEST_NODE_ID,
        heading: None,
        read: |context| Some(NodeValue::Number(context.log.members.borrow().newest_id())),
    },
    StatusField {
        name: SHARED_SETTINGS,
        heading: None,
        read: |context| {
            let pairs = shared_settings(&context.local.config).map(|(key, value)| format!("{key}={value}"));
            Some(NodeValue::Text(pairs.join(" ")))
        },
    },
    StatusField { name: ZONE, heading: None, read: |context| context.zones.own().map(NodeValue::Text) },
    StatusField {
        name: PEER_ZONES,
        heading: None,
        read: |context| crate::service::cluster::zones::describe_peers(context).map(NodeValue::Text),
    },
    StatusField {
        name: LEADER_ZONES,
        heading: None,
        read: |context| {
            let zones = &context.local.config.leader_zones;
            (!zones.is_empty()).then(|| NodeValue::Text(zones.join(" ")))
        },
    },
    StatusField {
        name: ROUND_TRIP_MS,
        heading: None,
        read: |context| {
            let leader = context.log.view.borrow().leader?;
            let rtt_us = context.log.peer_status.read().peers.iter().find(|peer| peer.id == leader.0)?.rtt_us?;
            Some(NodeValue::Number(rtt_us.div_ceil(1000)))
        },
    },
    StatusField {
        name: MACHINE_STATE,
        heading: None,
        read: |context| Some(NodeValue::Text(context.machine_health.finding()?.state.to_owned())),
    },
    StatusField {
        name: MACHINE_PROBLEM,
        heading: None,
        read: |context| Some(NodeValue::Text(context.machine_health.finding()?.cause)),
    },
    StatusField {
        name: COMMIT_PROBLEM,
        heading: None,
        read: |context| context.log.peer_status.read().commit_stall.map(|stall| NodeValue::Text(stall.to_string())),
    },
    StatusField {
        name: "unreachable_peers",
        heading: None,
        // Members that this node cannot reach, each with the error.
        read: |context| {
            let peers: Vec<String> = context.log.peer_status.read().unreachable.into_values().collect();
            (!peers.is_empty()).then(|| NodeValue::Text(peers.join("; ")))
        },
    },
    StatusField {
        name: "log_command",
        heading: None,
        // A shell command that prints the node's latest diagnostic output on its host.
        read: |context| log_place::command(&context.local.config).map(NodeValue::Text),
    },
    StatusField {
        name: "certificate_problem",
        heading: None,
        // Why HTTP clients reject this node's certificate, or why new certificate files are not in
        // use.
        read: |context| certificate::problem(&context.local.config, &context.local.tls).map(NodeValue::Text),
    },
    StatusField {
        name: FIRST_CERTIFICATE_EXPIRES,
        heading: None,
        read: |context| {
            let first = certificate::presented(&context.local.tls).map(|presented| presented.dates.not_after).min()?;
            Some(NodeValue::Text(first.to_string()))
        },
    },
    StatusField {
        name: CERTIFICATE_WARNING,
        heading: None,
        read: |context| {
            certificate::warning(&context.local.config, certificate::presented(&context.local.tls)).map(NodeValue::Text)
        },
    },
    StatusField {
        name: TRUSTED_AUTHORITIES,
        heading: None,
        read: |context| {
            let trusted: Vec<_> =
                context.local.tls.current().authorities().take(USERS_SHOWN).map(fingerprint).collect();
            Some(NodeValue::Text(trusted.join(" ")))
        },
    },
    StatusField {
        name: CERTIFICATE_AUTHORITY,
        heading: None,
        read: |context| Some(NodeValue::Text(fingerprint(context.local.tls.current().authority()))),
    },
    StatusField {
        name: OLD_AUTHORITY_CONNECTIONS,
        heading: None,
        read: |context| Some(NodeValue::Number(context.local.tls.connections_of_first_authority()? as u64)),
    },
    StatusField {
        name: OLD_AUTHORITY_CLIENTS,
        heading: None,
        read: |context| {
            let mut users = context.local.tls.users_of_first_authority();
            if let Some(more @ 1..) = users.len().checked_sub(USERS_SHOWN) {
                users.splice(USERS_SHOWN.., [format!("{more} more")]);
            }
            (!users.is_empty()).then(|| NodeValue::Text(users.join(", ")))
        },
    },
    StatusField {
        name: ARCHIVE_FIELDS[0],
        heading: None,
        read: |context| Some(NodeValue::Number(context.archive.summary().bytes)),
    },
    StatusField {
        name: ARCHIVE_FIELDS[1],
        heading: None,
        read: |context| Some(NodeValue::Number(context.archive.summary().raw_bytes)),
    },
    StatusField {
        name: ARCHIVE_FIELDS[2],
        heading: None,
        read: |context| Some(NodeValue::Number(context.archive.summary().front.0)),
    },
    StatusField {
        name: ARCHIVE_FIELDS[3],
        heading: None,
        read: |context| Some(NodeValue::Number(context.archive.summary().step)),
    },
    StatusField {
        name: ARCHIVE_FIELDS[4],
        heading: None,
        read: |context| Some(NodeValue::Number(context.archive.summary().used_percent)),
    },
    StatusField {
        name: space::SIZE_BYTES,
        heading: None,
        read: |context| size_bytes(&context.local.config.data_dir).map(NodeValue::Number),
    },
    StatusField {
        name: space::OWED_BYTES,
        heading: None,
        read: |context| Some(NodeValue::Number(context.storage.space.balance()?.owed_bytes)),
    },
    StatusField {
        name: space::ROOM_BYTES,
        heading: None,
        read: |context| Some(NodeValue::Number(context.storage.space.balance()?.room_bytes)),
    },
    StatusField {
        name: space::QUOTA_BYTES,
        heading: None,
        read: |context| Some(NodeValue::Number(context.storage.space.balance()?.quota?.limit_bytes)),
    },
    StatusField {
        name: space::QUOTA_FREE_BYTES,
        heading: None,
        read: |context| Some(NodeValue::Number(context.storage.space.balance()?.quota?.free_bytes)),
    },
    StatusField {
        name: space::SPACE_PROBLEM,
        heading: None,
        read: |context| context.storage.space.problem().map(NodeValue::Text),
    },
    StatusField {
        name: space::RESTORE_EARLIEST_MS,
        heading: None,
        read: |context| context.archive.summary().restore_earliest_ms.map(NodeValue::Number),
    },
    StatusField {
        name: "compacting",
        heading: None,
        read: |context| Some(NodeValue::Flag(context.archive.summary().is_compacting)),
    },
    StatusField {
        name: ARCHIVE_MISSING_FILES,
        heading: None,
        read: |context| Some(NodeValue::Number(context.archive.summary().missing_files)),
    },
    StatusField {
        name: BUCKET_URL,
        heading: None,
        read: |context| Some(NodeValue::Text(context.local.config.bucket.as_ref()?.url())),
    },
    StatusField {
        name: BUCKET_NUMBERS[0],
        heading: None,
        read: |context| context.bucket.uploads.recovery_point_ms().map(NodeValue::Number),
    },
    StatusField {
        name: BUCKET_NUMBERS[1],
        heading: None,
        read: |context| context.bucket.uploads.earliest_ms().map(NodeValue::Number),
    },
    StatusField {
        name: BUCKET_NUMBERS[2],
        heading: None,
        read: |context| {
            // The upload summary may predate the last append. Report 0 waiting bytes only if that
            // append is uploaded, because clients poll until they see 0.
            let summary = context.bucket.uploads.summary()?;
            let commit = Index(context.log.view.borrow().commit_index);
            let is_current = context
                .bucket
                .uploads
                .extent()
                .is_some_and(|extent| extent.recovery_point_ms.is_some() && extent.uploaded >= commit);
            Some(NodeValue::Number(summary.waiting_bytes.max(u64::from(!is_current))))
        },
    },
    StatusField {
        name: BUCKET_NUMBERS[3],
        heading: None,
        read: |context| Some(NodeValue::Number(context.bucket.uploads.summary()?.lag_ms)),
    },
    StatusField {
        name: BUCKET_NUMBERS[4],
        heading: None,
        read: |context| Some(NodeValue::Number(context.local.config.bucket.as_ref()?.every.as_millis() as u64)),
    },
    StatusField {
        name: BUCKET_NUMBERS[5],
        heading: None,
        read: |context| Some(NodeValue::Number(context.bucket.uploads.summary()?.inherited_files)),
    },
    StatusField {
        name: BUCKET_UPLOADED,
        heading: None,
        read: |context| Some(NodeValue::Number(context.bucket.uploads.extent()?.uploaded.0)),
    },
    StatusField {
        name: BUCKET_LISTS[0],
        heading: None,
        read: |context| context.bucket.uploads.findings().map(NodeValue::Text),
    },
    StatusField {
        name: BUCKET_LISTS[1],
        heading: None,
        read: |context| context.bucket.uploads.failing_tasks().map(NodeValue::Text),
    },
    StatusField {
        name: BUCKET_PROBLEM,
        heading: None,
        read: |context| {
            if context.bucket.uploads.needs_bucket && context.archive.summary().missing_files > 0 {
                return Some(NodeValue::Text("it has archive files only in a bucket, but no [bucket]".to_owned()));
            }
            context.bucket.uploads.summary()?.problem.map(NodeValue::Text)
        },
    },
    StatusField {
        name: TRANSACTION_FIELDS[0],
        heading: None,
        read: |context| Some(NodeValue::Number(context.staged.open().count)),
    },
    StatusField {
        name: TRANSACTION_FIELDS[1],
        heading: None,
        read: |context| Some(NodeValue::Number(context.staged.open().oldest_ms)),
    },
    StatusField {
        name: TRANSACTION_FIELDS[2],
        heading: None,
        read: |context| Some(NodeValue::Number(context.staged.open().staged_bytes)),
    },
    StatusField {
        name: TRANSACTION_FIELDS[3],
        heading: None,
        read: |context| Some(NodeValue::Number(context.staged.open().held_offset?.0)),
    },
];

/// The settings by which a leader deletes records, or by which a node refuses what another accepts.
pub fn shared_settings(config: &NodeConfig) -> [(&'static str, String); 8] {
    let NodeConfig { retention, archive, limits, kafka, .. } = config;
    let settings = [
        ("retention.bytes", retention.bytes.map(|bytes| bytes.to_string())),
        ("retention.age", retention.age.map(|age| format!("{age:?}"))),
        ("archive.after", archive.after.map(|age| format!("{age:?}"))),
        ("bucket.keep", config.bucket.as_ref().map(|bucket| format!("{:?}", bucket.keep))),
        ("limits.max_record_bytes", Some(limits.max_record_bytes.to_string())),
        ("limits.direct_appends", Some(limits.direct_appends.to_string())),
        ("kafka.auto_create_topics", Some(kafka.rules.auto_create_topics.to_string())),
        ("kafka.partitions", Some(kafka.rules.partitions.to_string())),
    ];
    settings.map(|(key, value)| (key, value.unwrap_or_else(|| "none".to_owned())))
}

/// All status fields and metrics of this node by name.
pub(crate) fn values(context: &NodeContext) -> Response {
    let status = FIELDS.iter().filter_map(|field| Some((field.name.to_owned(), (field.read)(context)?)));
    let metrics = context.telemetry.metrics.read().into_iter().map(|stat| (stat.name.to_owned(), stat.value));
    Response::NodeValues(NodeValues {
        status: status.take(VALUES_MAX).collect(),
        metrics: metrics.take(VALUES_MAX).collect(),
    })
}
