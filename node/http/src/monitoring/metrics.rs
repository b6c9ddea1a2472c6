//! `/metrics`: the node's metrics in the text format of Prometheus.
//!
//! A request only reads counters that the threads keep anyway. Metrics that etcd also has are named
//! as in etcd, with the prefix `graven_`.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::future::BoxFuture;
use graven_net::server::Failure;
use graven_net::task;
use graven_net::tls::Dates;
use graven_node::handle::{NodeHandle, ProcessStatus, certificate_label, open_files, process_usage, shared_settings};
use graven_protocol::tables::TableUsage;
use graven_protocol::topic_info::{GroupInfo, TopicInfo};
use graven_protocol::work::CursorInfo;
use graven_protocol::{LatencyHistogram, NodeState, NodeValue, Stage, StorageHealth, bucket_of};
use graven_raft::Role;
use hyper::Response;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeGaugeValue, MetricEncoder, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::exemplar::Exemplar;
use prometheus_client::registry::Registry;

use crate::HttpPort;
use crate::body::{Body, full};
use crate::errors::HttpError;

pub(crate) async fn answer(port: &HttpPort) -> Result<Response<Body>, HttpError> {
    let node = port.node()?;
    let for_disk = node.clone();
    // Queries the disk space on another thread, with a timeout: metrics must still be served when
    // the disk hangs.
    let disk = task::spawn_blocking(move || for_disk.storage());
    let disk = tokio::time::timeout(DISK_TIMEOUT, disk).await.ok().and_then(Result::ok);

    // Only the leader reports cursors, groups and topics, so that the cluster exports only one time
    // series for each of them.
    let (cursors, groups, topics) = if node.view().borrow().role == Role::Leader {
        tokio::join!(in_time(node.lagging_cursors()), in_time(node.lagging_groups()), in_time(node.largest_topics()))
    } else {
        Default::default()
    };
    let (tables, shortfalls) = tokio::join!(in_time(node.table_usage()), in_time(node.shortfalls()));

    let mut of_node = Registry::with_prefix("graven");
    of_node.register_collector(Box::new(NodeMetrics {
        node: node.clone(),
        disk,
        followers: port.live.followers.count(),
        requests: port.requests.read(),
        cursors,
        groups,
        topics,
        tables,
        lost_snapshots: shortfalls.iter().filter(|shortfall| shortfall.is_lost).count() as u64,
    }));
    let mut of_process = Registry::with_prefix("process");
    of_process.register_collector(Box::new(ProcessMetrics { started: port.started }));

    let mut text = String::new();
    for registry in [&of_node, &of_process] {
        prometheus_text::encode(&mut text, registry).map_err(|_| HttpError::usage("the metrics cannot be encoded"))?;
    }
    let mut response = Response::new(full(text));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8"));
    Ok(response)
}

/// How long `/metrics` waits for the disk's free space before it leaves that metric out.
const DISK_TIMEOUT: Duration = Duration::from_millis(500);

/// Awaits a list of cursors, groups or topics, with a timeout. Returns no items on timeout, so that
/// the other metrics are still served.
async fn in_time<T>(list: BoxFuture<'_, Result<Vec<T>, Failure>>) -> Vec<T> {
    tokio::time::timeout(DISK_TIMEOUT, list).await.ok().and_then(Result::ok).unwrap_or_default()
}

struct NodeMetrics {
    node: NodeHandle,
    /// The disk's size and free space; `None` if the disk did not answer in time.
    disk: Option<StorageHealth>,
    followers: usize,
    requests: Vec<(&'static str, u64)>,
    cursors: Vec<CursorInfo>,
    groups: Vec<GroupInfo>,
    topics: Vec<TopicInfo>,
    tables: Vec<TableUsage>,
    lost_snapshots: u64,
}

impl fmt::Debug for NodeMetrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("NodeMetrics")
    }
}

impl Collector for NodeMetrics {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut out = Out(encoder);
        self.position(&mut out)?;
        self.host(&mut out)?;
        self.peers(&mut out)?;

        let cursors = &self.cursors;
        out.of_cursors("cursor_lag_records", "Records that the cursor has not acknowledged.", cursors, |cursor| {
            cursor.lag as f64
        })?;
        out.of_cursors("cursor_lag_seconds", "Age of the oldest of those records.", cursors, |cursor| {
            cursor.lag_ms as f64 / 1e3
        })?;
        out.of_cursors("cursor_still_seconds", "Time since the cursor last moved.", cursors, |cursor| {
            cursor.still_ms as f64 / 1e3
        })?;

        self.topics(&mut out)?;
        self.tables(&mut out)?;

        for stat in self.node.stats() {
            match stat.value {
                NodeValue::Number(number) => out.counter(stat.name, stat.help, number as f64)?,
                NodeValue::Durations(durations) => out.durations(stat.name, stat.help, &durations)?,
                // Skip text and flag values: only numbers and durations are exported as metrics.
                NodeValue::Text(_) | NodeValue::Flag(_) => {}
            }
        }

        out.gauge(
            "protocol_turn_seconds_max",
            "Processor time of the longest turn of the protocol thread in the last minute.",
            self.node.longest_turn().as_secs_f64(),
        )?;

        let commit = self.node.stages().of(Stage::Commit);
        out.durations(
            "commit_duration",
            "Time from the closing of an entry until it is durable on a majority, counted for each record.",
            &commit,
        )
    }
}

impl NodeMetrics {
    /// Writes the metrics for the software version, leadership and log positions.
    fn position(&self, out: &mut Out<'_>) -> fmt::Result {
        let view = *self.node.view().borrow();
        let has_leader = self.node.leader().borrow().leader.is_some();
        let files = self.node.files();

        out.labelled("build_info", "The version of the software.", &[("version", env!("CARGO_PKG_VERSION"), 1.0)])?;
        out.labelled("node_info", "The name of the node.", &[("node", &self.node.config().name, 1.0)])?;

        let settings = shared_settings(self.node.config());
        let settings = settings.map(|(key, value)| (vec![("setting", key.to_owned()), ("value", value)], 1.0));
        out.series("setting_info", "A setting that all members should share.", MetricType::Gauge, settings.into())?;

        out.gauge("server_has_leader", "Whether the node knows a leader.", u64::from(has_leader))?;
        out.gauge("server_is_leader", "Whether the node leads.", u64::from(view.role == Role::Leader))?;
        out.gauge("server_term", "The node's term.", view.term.0)?;
        out.counter(
            "server_proposals_committed_total",
            "Committed entries, as known to this node.",
            view.commit_index as f64,
        )?;
        out.counter(
            "server_proposals_applied_total",
            "Entries applied on this node: visible to readers or the state machine.",
            self.node.applied_index(&view) as f64,
        )?;
        let pending = view.last_index.saturating_sub(view.commit_index);
        out.gauge("server_proposals_pending", "Entries in the log that are not committed yet.", pending)?;

        out.gauge("log_first_offset", "The offset of the first record.", view.first_offset)?;
        out.gauge("log_next_offset", "The offset after the last committed record.", view.next_offset)?;
        out.gauge("log_segments", "Number of segments of the log.", files.segments)?;
        out.gauge("log_size_bytes", "Bytes in the segments of the log.", files.log_bytes)?;

        out.gauge("archive_size_bytes", "Bytes in the files of the archive.", files.archive.bytes)?;
        out.gauge("archive_raw_bytes", "Bytes of the archived records without compression.", files.archive.raw_bytes)?;
        out.gauge("archive_front_offset", "The offset before which the records are archived.", files.archive.front.0)?;
        out.gauge("archive_compacting", "Whether this node is compacting.", u64::from(files.archive.is_compacting))?;
        let missing = files.archive.missing_files;
        out.gauge("archive_missing_files", "Files of the archive that are missing or damaged here.", missing)?;

        if let Some(uploads) = self.node.uploads() {
            out.gauge("bucket_lag_seconds", "Age of the bucket's recovery point.", uploads.lag_ms as f64 / 1000.0)?;
            out.gauge("bucket_waiting_bytes", "Bytes that are not in the bucket yet.", uploads.waiting_bytes)?;
            out.gauge(
                "bucket_failing",
                "Whether uploads fail, or objects are lost.",
                u64::from(uploads.problem.is_some()),
            )?;
        }

        let open = self.node.open_transactions();
        out.gauge("open_transactions", "Kafka transactions that are not finished.", open.count)?;
        let oldest = open.oldest_ms as f64 / 1000.0;
        out.gauge("oldest_transaction_seconds", "Age of the oldest one, which keeps the log after it.", oldest)?;
        out.gauge("staged_bytes", "Bytes that open transactions have yet to copy to their topics.", open.staged_bytes)?;

        out.gauge("http_streams", "Callers that follow the log over HTTP.", self.followers as u64)?;
        out.counters("http_requests_total", "HTTP requests by status class.", "code", &self.requests)
    }

    /// Writes the size and the limit of each state table that all callers share.
    fn tables(&self, out: &mut Out<'_>) -> fmt::Result {
        let series = |value: fn(&TableUsage) -> u64| -> Vec<_> {
            self.tables.iter().map(|table| ("table", table.name.as_str(), value(table) as f64)).collect()
        };
        out.labelled("table_used", "Rows or bytes in a table that all callers share.", &series(|table| table.used))?;
        out.labelled("table_limit", "Rows or bytes that the table can hold.", &series(|table| table.limit))
    }

    /// Writes the metrics of each topic, over all its partitions, and of the consumer groups.
    fn topics(&self, out: &mut Out<'_>) -> fmt::Result {
        let mut of_topics = |name, help, kind, value: fn(&TopicInfo) -> u64| {
            let labelled = |topic: &TopicInfo| (vec![("topic", topic.first.name.clone())], value(topic) as f64);
            out.series(name, help, kind, self.topics.iter().map(labelled).collect())
        };
        of_topics("topic_partitions", "Partitions of the topic.", MetricType::Gauge, |topic| topic.partitions.into())?;
        of_topics("topic_appended_records", "Records appended to all partitions.", MetricType::Counter, |topic| {
            topic.appended
        })?;
        of_topics(
            "topic_kept_bytes",
            "Bytes that the partitions have not trimmed; an upper bound once the log is trimmed.",
            MetricType::Gauge,
            |topic| topic.kept_bytes,
        )?;

        let mut of_groups = |name, help, value: fn(&GroupInfo) -> f64| {
            let labelled =
                |group: &GroupInfo| (vec![("topic", group.topic.clone()), ("group", group.name.clone())], value(group));
            out.series(name, help, MetricType::Gauge, self.groups.iter().map(labelled).collect())
        };
        of_groups("group_members", "Kafka's members, or workers that hold records.", |group| group.members as f64)?;
        of_groups("group_lag_records", "Records of all partitions that are not acknowledged.", |group| {
            group.lag as f64
        })?;
        of_groups("group_lag_seconds", "Age of the oldest of those records.", |group| group.lag_ms as f64 / 1e3)?;
        of_groups("group_stalled_seconds", "Longest wait of records at a cursor that does not move.", |group| {
            group.stalled_ms as f64 / 1e3
        })
    }

    /// Writes the health metrics of the log, the disk and the certificate.
    fn host(&self, out: &mut Out<'_>) -> fmt::Result {
        let view = *self.node.view().borrow();
        let state = self.node.log_state();
        let is_damaged = view.diverged || state == NodeState::Damaged;
        out.gauge("log_damaged", "Whether the log is damaged.", u64::from(is_damaged))?;
        let is_recovering = view.recovering || state == NodeState::Recovering;
        out.gauge(
            "log_recovering",
            "Whether the log is being recovered. Until then the node does not vote.",
            u64::from(is_recovering),
        )?;

        out.gauge(
            "lost_snapshots",
            "Snapshots that no running member has, as known to the leader.",
            self.lost_snapshots,
        )?;
        if let Some(health) = self.node.check_machine() {
            out.gauge("machine_applies", "Whether the embedded machine applies the log.", u64::from(health.is_ok()))?;
        }
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
        out.gauge("clock_timestamp_seconds", "The node's clock, in seconds since 1970.", now)?;

        out.gauge("disk_full", "Whether the disk is too full for new records.", u64::from(view.disk_full))?;
        if let Some(balance) = self.node.balance() {
            out.gauge("disk_owed_bytes", "Free space that is set aside for accepted work.", balance.owed_bytes)?;
            out.gauge("disk_room_bytes", "Free space that is left for new records.", balance.room_bytes)?;
        }
        if let Some(stop) = self.node.retention_stop() {
            let labels = vec![("cause", stop.cause.word().to_owned()), ("name", stop.name.clone())];
            let help = "The stream or snapshot that keeps the log's retention from deleting overdue records.";
            out.series("retention_stopped", help, MetricType::Gauge, vec![(labels, 1.0)])?;
        }
        if let Some(disk) = &self.disk {
            out.gauge("disk_size_bytes", "Size of the file system of the log.", disk.total_bytes)?;
            out.gauge("disk_free_bytes", "Free space in the file system of the log.", disk.free_bytes)?;
            let is_volatile = disk.is_in_memory() || disk.lacks_flushes() || disk.sync == "none";
            out.gauge("disk_volatile", "Whether the log is in memory, or is not synced.", u64::from(is_volatile))?;
        }
        let stalled = self.node.stalled_ms() as f64 / 1e3;
        out.gauge("disk_stalled_seconds", "How long the oldest write has been waiting for the disk.", stalled)?;

        let ends = self.node.tls().current().not_after().0 as f64;
        out.gauge(
            "certificate_expiry_timestamp_seconds",
            "Expiry of the node's certificate, in seconds since 1970.",
            ends,
        )?;
        self.certificates(out)
    }

    /// Writes the dates of every certificate that the node presents or trusts.
    fn certificates(&self, out: &mut Out<'_>) -> fmt::Result {
        let all = self.node.tls().in_use();
        let labels: Vec<String> = all.iter().map(certificate_label).collect();
        let samples = |seconds: fn(Dates) -> i64| {
            let labelled = all.iter().zip(&labels);
            labelled.map(|(one, label)| ("certificate", &**label, seconds(one.dates) as f64)).collect::<Vec<_>>()
        };
        out.labelled(
            "chain_expiry_timestamp_seconds",
            "Expiry of each certificate that the node presents or trusts, in seconds since 1970.",
            &samples(|dates| dates.not_after.0),
        )?;
        let help = "Lifetime of each certificate that the node presents or trusts.";
        out.labelled("chain_lifetime_seconds", help, &samples(Dates::seconds))
    }

    /// Writes the metrics for peer connectivity and replication lag.
    fn peers(&self, out: &mut Out<'_>) -> fmt::Result {
        let seen = self.node.peers();
        let members = self.node.members().borrow().clone();
        let name = |id: u64| members.by_id(id).map_or("", |member| &member.name);
        let up: Vec<_> =
            seen.peers.iter().map(|peer| (PEER_LABEL, name(peer.id), f64::from(u8::from(peer.up)))).collect();
        out.labelled("network_peer_up", "Whether this node is connected to another node.", &up)?;

        let round_trips: Vec<_> =
            seen.peers.iter().filter_map(|peer| Some((PEER_LABEL, name(peer.id), peer.rtt_us? as f64 / 1e6))).collect();
        out.labelled("network_peer_round_trip_seconds", "Smoothed round trip to another node.", &round_trips)?;

        if let Some(stall) = &seen.commit_stall {
            let sample = |(name, cause): (&String, &&str)| {
                (vec![(PEER_LABEL, name.clone()), ("cause", (*cause).to_owned())], stall.waited.as_secs_f64())
            };
            let help = "Time for which the leader has committed nothing, for each voter that lacks the next entry.";
            out.series("commit_stalled_seconds", help, MetricType::Gauge, stall.causes.iter().map(sample).collect())?;
        }

        let lag: Vec<_> =
            seen.followers.iter().map(|(id, lag)| (PEER_LABEL, name(*id), lag.lag_entries as f64)).collect();
        out.labelled("follower_lag_entries", "Entries that a follower lacks, as known to the leader.", &lag)
    }
}

/// The name of the metric label that holds a peer's name. etcd uses the same label.
const PEER_LABEL: &str = "To";

#[derive(Debug)]
struct ProcessMetrics {
    started: SystemTime,
}

impl Collector for ProcessMetrics {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut out = Out(encoder);
        let (_, cpu_us) = process_usage();
        out.counter("cpu_seconds_total", "CPU time of the process.", cpu_us as f64 / 1e6)?;
        if let Some(bytes) = resident_bytes() {
            out.gauge("resident_memory_bytes", "Resident memory of the process.", bytes)?;
        }
        if let Some(files) = open_files(std::process::id()) {
            out.gauge("open_fds", "Open file descriptors of the process.", files.used)?;
            out.gauge("max_fds", "Limit of open file descriptors.", files.limit as f64)?;
        }
        let started = self.started.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
        out.gauge("start_time_seconds", "Start time of the process, in seconds since 1970.", started)
    }
}

fn resident_bytes() -> Option<u64> {
    ProcessStatus::read("self")?.bytes("VmRSS")
}

struct Out<'a>(DescriptorEncoder<'a>);

impl Out<'_> {
    /// Writes a counter. Strips `_total` from the name, because the encoder adds it.
    fn counter(&mut self, name: &str, help: &str, value: f64) -> fmt::Result {
        let name = name.strip_suffix("_total").unwrap_or(name);
        let mut metric = self.describe(name, help, MetricType::Counter)?;
        metric.encode_counter::<NoLabelSet, _, f64>(&value, None)
    }

    fn gauge(&mut self, name: &str, help: &str, value: impl EncodeGaugeValue) -> fmt::Result {
        self.describe(name, help, MetricType::Gauge)?.encode_gauge(&value)
    }

    /// Writes a counter with one sample for each (label value, count) pair in `values`.
    fn counters(&mut self, name: &str, help: &str, label: &str, values: &[(&str, u64)]) -> fmt::Result {
        let name = name.strip_suffix("_total").unwrap_or(name);
        let mut metric = self.describe(name, help, MetricType::Counter)?;
        for (label_value, value) in values {
            metric.encode_family(&[(label, *label_value)])?.encode_counter::<NoLabelSet, _, f64>(value, None)?;
        }
        Ok(())
    }

    /// Writes a gauge with one sample for each (label, label value, number) in `values`. Writes
    /// nothing if `values` is empty.
    fn labelled(&mut self, name: &str, help: &str, values: &[(&str, &str, f64)]) -> fmt::Result {
        if values.is_empty() {
            return Ok(());
        }
        let mut metric = self.describe(name, help, MetricType::Gauge)?;
        for (label, label_value, value) in values {
            metric.encode_family(&[(*label, *label_value)])?.encode_gauge(value)?;
        }
        Ok(())
    }

    fn of_cursors(
        &mut self,
        name: &str,
        help: &str,
        cursors: &[CursorInfo],
        value: fn(&CursorInfo) -> f64,
    ) -> fmt::Result {
        let labelled = |cursor: &CursorInfo| {
            (vec![("stream", cursor.stream.clone()), ("cursor", cursor.name.clone())], value(cursor))
        };
        self.series(name, help, MetricType::Gauge, cursors.iter().map(labelled).collect())
    }

    /// Writes a gauge or a counter with one sample for each set of labels; writes nothing if there
    /// are no samples.
    fn series(&mut self, name: &str, help: &str, kind: MetricType, samples: Vec<(Labels, f64)>) -> fmt::Result {
        if samples.is_empty() {
            return Ok(());
        }
        let mut metric = self.describe(name, help, kind)?;
        for (labels, value) in samples {
            let mut sample = metric.encode_family(&labels)?;
            match kind {
                MetricType::Counter => sample.encode_counter::<NoLabelSet, _, f64>(&value, None)?,
                _ => sample.encode_gauge(&value)?,
            }
        }
        Ok(())
    }

    fn durations(&mut self, name: &str, help: &str, durations: &LatencyHistogram) -> fmt::Result {
        let name = format!("{name}_seconds");
        let mut metric = self.describe(&name, help, MetricType::Histogram)?;
        let sum = durations.sum_us as f64 / 1e6;
        let buckets = buckets(durations);
        metric.encode_histogram(sum, durations.count(), &buckets, None::<&Exemplars>)
    }

    fn describe<'a>(
        &'a mut self,
        name: &'a str,
        help: &str,
        kind: MetricType,
    ) -> Result<MetricEncoder<'a>, fmt::Error> {
        self.0.encode_descriptor(name, help.trim_end_matches('.'), None, kind)
    }
}

type Labels = Vec<(&'static str, String)>;

type Exemplars = std::collections::HashMap<usize, Exemplar<NoLabelSet, f64>>;

/// Converts a latency histogram to coarser buckets for Prometheus. The bucket bounds are the powers
/// of two from 16 microseconds to 17 seconds. The conversion is exact, because no source bucket
/// spans such a bound.
fn buckets(durations: &LatencyHistogram) -> Vec<(f64, u64)> {
    let mut counts = durations.counts.iter().peekable();
    let bounds = (4..=24).map(|power| 1_u64 << power);
    let mut buckets: Vec<(f64, u64)> = Vec::new();
    for bound in bounds {
        let end = bucket_of(bound);
        let mut count = 0;
        while let Some((_, more)) = counts.next_if(|(bucket, _)| usize::from(*bucket) < end) {
            count += more;
        }
        buckets.push((bound as f64 / 1e6, count));
    }
    buckets
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_is_counted_in_the_bucket_that_it_fits() {
        let mut all = LatencyHistogram::default();
        for us in [0, 15, 16, 1_000, 1_023, 1_024, 5_000_000, 60_000_000] {
            all.add(&LatencyHistogram { sum_us: us, counts: vec![(bucket_of(us) as u16, 1)] });
        }
        let filled: Vec<_> = buckets(&all).into_iter().filter(|(_, count)| *count > 0).collect();
        assert_eq!(filled, [(0.000_016, 2), (0.000_032, 1), (0.001_024, 2), (0.002_048, 1), (8.388_608, 1)]);
        assert_eq!(all.count(), 8, "the longest duration is counted, but in no bucket");
    }
}
