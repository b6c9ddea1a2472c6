//! `graven read`: prints records, and follows new ones.
//!
//! The command first queries the bounds of the log: `end` is the end of the committed records at
//! that time. Then one subscription delivers the records. The output buffer is flushed before each
//! wait for more records.

mod backlog;
pub(crate) mod delivered;
mod printer;
mod source;
pub(crate) mod topic_cursors;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use futures_util::FutureExt;
use graven_net::client::{Client, CursorStore, Item, Start, SubscribeOptions, Subscription};
use graven_net::task;
use graven_net::task::JoinHandle;
use graven_net::wall_clock::now_ms;
use graven_node::render::RecordId;
use graven_node::render::range::{From, Until, parse_from, parse_until};
use graven_node::render::sets::Selection;
use graven_protocol::archive::{Compacted, DescribeCompacted};
use graven_protocol::topics::partition_name;
use tokio::sync::oneshot;

use self::delivered::{Delivered, keep_committed};
use self::printer::Printer;
use self::source::{Source, partition};
use self::topic_cursors::TopicCursors;
use crate::Global;
use crate::context::{self, Signals};
use crate::error::{CliResult, ErrorCode, Failure};
use crate::out::{self, ClosedWatch, Out, note, warn};
use crate::records::cursors::{AnyCursor, start_of};

/// Read records, and follow new ones
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Examples:\n  graven read --from -3\n  graven read --from @-1h --until @-5m\n  graven read --follow --from end --format json\n  graven read --topic orders --cursor report\n\nTIME is as in 2026-01-31T12:00:00Z (RFC 3339), or a time ago: -30s, -5m, -1h, -7d."
)]
pub(crate) struct Read {
    /// First record: start, end, OFFSET, -N (the last N) or @TIME
    #[arg(long, value_name = "WHERE", default_value = "start", allow_hyphen_values = true, value_parser = parse_from)]
    from: From,
    /// Start after the record with this id; exit 4 if another record has its offset. For a topic or
    /// a prefix, give LOG_OFFSET-TIMESTAMP
    #[arg(long, value_name = "ID", value_parser = RecordId::parse, conflicts_with_all = ["from", "cursor"])]
    after: Option<RecordId>,
    /// Start at this cursor, and move it past the records that the next program has received. A new
    /// cursor starts at --from
    #[arg(long, value_name = "NAME")]
    cursor: Option<String>,
    /// Stop before this OFFSET or @TIME, or at the end [default: end; with --follow never]
    #[arg(long, value_name = "WHERE", value_parser = parse_until)]
    until: Option<Until>,
    /// Stop after N records
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    /// Wait for new records
    #[arg(short, long)]
    follow: bool,
    /// Read from this node only
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Fail if there is no leader, instead of reading one node's possibly stale log
    #[arg(long)]
    linearizable: bool,
    /// Read this stream only, with its own offsets
    #[arg(long, value_name = "NAME")]
    stream: Option<String>,
    /// Read all partitions of this topic in log order; --from and --until take log offsets
    #[arg(long, value_name = "NAME", conflicts_with = "stream")]
    topic: Option<String>,
    /// Read only this partition of the topic, with its own offsets
    #[arg(long, value_name = "N", requires = "topic", conflicts_with_all = ["stream", "prefix"])]
    partition: Option<u32>,
    /// Read all streams with this prefix in log order; --from and --until take log offsets
    #[arg(long, value_name = "TEXT", conflicts_with_all = ["stream", "topic", "cursor"])]
    prefix: Option<String>,
    /// Skip records that were trimmed, instead of failing
    #[arg(long)]
    skip_trimmed: bool,
    /// Exit 4 instead of a note, if the read resumes before a tombstone that compaction has removed
    #[arg(long)]
    strict: bool,
    /// raw (a line per record), json (an object per line), hex, or none (only the number of
    /// records)
    #[arg(long, value_enum, hide_possible_values = true)]
    format: Option<Format>,
    /// Print nothing after each record
    #[arg(long)]
    no_newline: bool,
    /// Print NUL instead of a newline after each record
    #[arg(short = '0', conflicts_with = "no_newline")]
    nul: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Format {
    // No doc comments here: clap would put empty lines between all options of this command.
    Raw,
    Json,
    Hex,
    None,
}

impl Read {
    pub(crate) fn run(&self, global: &Global) -> CliResult {
        context::block_on(global, read(self, global))
    }

    fn selection(&self) -> Selection {
        match (&self.topic, self.partition, &self.prefix) {
            (_, Some(number), _) => Selection::Partition(number),
            (Some(topic), ..) => Selection::Topic(topic.clone()),
            (.., Some(_)) => Selection::Prefix,
            _ => Selection::Plain,
        }
    }

    /// Whether the command reads a set of streams. Call this method only after a topic's partition
    /// has been resolved to the name of its stream.
    fn is_set(&self) -> bool {
        self.topic.is_some() || self.prefix.is_some()
    }

    /// Whether the read ends with the records that exist when it begins.
    fn ends_at_present(&self) -> bool {
        self.until.map_or(!self.follow, |until| until == Until::End)
    }

    fn until_time(&self) -> Option<u64> {
        if let Some(Until::Time(time)) = self.until { Some(time) } else { None }
    }
}

async fn read(args: &Read, global: &Global) -> CliResult {
    let stopped = stop_by_signal(args.follow)?;
    let out = Out::stdout()?;
    let watch = out.watch();
    let mut printer = Printer::new(out, args, global)?;
    if printer.left == 0 {
        return printer.finish();
    }

    let mut committer = None;
    let run = async {
        let client = context::connect(global).await?;
        let mut args = args.clone();
        if let Some(id) = args.after {
            args.from = From::Offset(id.offset.saturating_add(1));
        }
        if let Some(number) = args.partition
            && let Some(topic) = args.topic.take()
        {
            args.stream = Some(partition(&client, &topic, number, global).await?);
        }

        let Some(name) = args.cursor.clone() else {
            return follow(&client, &args, global, &mut printer, watch.as_ref()).await;
        };
        let started = open_cursor(&client, &name, &mut args, &mut printer).await?;
        let Committer { task, delivered, .. } = committer.insert(started);
        let deliver = async {
            follow(&client, &args, global, &mut printer, watch.as_ref()).await?;
            printer.out.flush()?;
            while !delivered.is_complete() {
                wait(tokio::time::sleep(DRAIN_POLL), None, watch.as_ref()).await?;
            }
            Ok(())
        };
        tokio::select! {
            delivered = deliver => delivered,
            ended = Committer::ended(task) => ended,
        }
    };

    let result = tokio::select! {
        biased;
        result = run => result,
        _ = stopped => if args.follow { Ok(()) } else { Err(interrupted()) },
    };

    let result = match result {
        Err(Failure::StdoutClosed) => Ok(()),
        Err(failure) => printer.out.flush().and(Err(failure)),
        Ok(()) => printer.finish(),
    };
    match committer {
        Some(committer) => result.and(committer.finish().await),
        None => result,
    }
}

/// Creates the cursor `name` if needed, and makes the read begin at the cursor's position. Starts
/// the task that moves the cursor.
async fn open_cursor(client: &Client, name: &str, args: &mut Read, printer: &mut Printer) -> CliResult<Committer> {
    let is_named = args.stream.is_some() || args.topic.is_some();
    let stream = if is_named { Source::confirmed(client, args).await?.stream } else { None };
    let stream = stream.as_ref().map(|(stream, id)| (stream.name(), *id));

    if let Some(topic) = &args.topic {
        let (offsets, _) = client.topic_cursor(topic, name).create(start_of(args.from)).await?;
        let stored = (0..).zip(&offsets).filter_map(|(number, offset)| Some((number, (*offset)?))).collect();
        let store = CursorStore::new(client, name, stream, &stored);

        let delivered = printer.out.track(0);
        let start = offsets.into_iter().map(Option::unwrap_or_default).collect();
        let cursors = Arc::new(TopicCursors::new(topic, start, Arc::clone(&delivered)));
        args.from = From::Start;
        printer.cursors = Some(Arc::clone(&cursors));
        return Ok(Committer::start(store, move || cursors.consumed(), delivered));
    }

    let (offset, _) = AnyCursor::new(client, args.stream.as_deref(), name).create(args.from).await?;
    args.from = From::Offset(offset);
    let store = CursorStore::new(client, name, stream, &BTreeMap::from([(0, offset)]));

    let delivered = printer.out.track(offset);
    let tracked = Arc::clone(&delivered);
    Ok(Committer::start(store, move || BTreeMap::from([(0, tracked.offset())]), delivered))
}

/// Before `read --cursor` exits, it polls at this interval until the stdout pipe is empty.
const DRAIN_POLL: Duration = Duration::from_millis(5);

/// The task that moves the cursor of `read --cursor`. The task runs even while a write to stdout
/// blocks.
struct Committer {
    /// `None` once the task has ended and its result was taken.
    task: Option<JoinHandle<CliResult>>,
    delivered: Arc<Delivered>,
    end: oneshot::Sender<()>,
}

impl Committer {
    fn start(
        cursor: CursorStore,
        consumed: impl Fn() -> BTreeMap<u32, u64> + Send + 'static,
        delivered: Arc<Delivered>,
    ) -> Committer {
        let (end, ended) = oneshot::channel();
        Committer { task: Some(task::spawn(keep_committed(cursor, consumed, ended))), delivered, end }
    }

    async fn ended(task: &mut Option<JoinHandle<CliResult>>) -> CliResult {
        let Some(running) = task else { return Ok(()) };
        let result = running.await;
        *task = None;
        result.map_err(Failure::internal)?
    }

    /// Stops the task after one last update of the cursor.
    async fn finish(mut self) -> CliResult {
        drop(self.end);
        Committer::ended(&mut self.task).await
    }
}

fn interrupted() -> Failure {
    Failure::new(ErrorCode::Unavailable, "interrupted before the last record was printed")
}

/// Resolves at SIGINT or SIGTERM. With `--follow`, a signal is the normal way to end the command;
/// otherwise a signal is reported as an error.
fn stop_by_signal(follow: bool) -> CliResult<oneshot::Receiver<()>> {
    let mut signals = Signals::install()?;
    let (stop, stopped) = oneshot::channel();
    task::spawn(async move {
        signals.recv().await;
        let _ = stop.send(());
        // The main thread may be blocked in a write to a pipe that nobody reads. So force the exit
        // after a grace period.
        std::thread::spawn(move || {
            std::thread::sleep(LAST_WRITE);
            std::process::exit(if follow { 0 } else { i32::from(ErrorCode::Unavailable.exit_code()) });
        });
    });
    Ok(stopped)
}

/// How long output may still be written after SIGINT or SIGTERM, before the process is forced to
/// exit.
const LAST_WRITE: Duration = Duration::from_secs(1);

async fn follow(
    client: &Client,
    args: &Read,
    global: &Global,
    printer: &mut Printer,
    watch: Option<&ClosedWatch>,
) -> CliResult {
    if let Some(name) = &args.node {
        check_node(client, name).await?;
    }

    let source = Source::find(client, args, global).await?;
    if printer.selection == Selection::Plain {
        source.note_partitions(global).await;
    }
    if let Some(id) = args.after {
        source.check_id(id, global).await?;
    }

    let Some(plan) = plan(args, &source)? else {
        source.read_nothing(global).await;
        return Ok(());
    };
    let mut options = SubscribeOptions::new(plan.start);
    options.until = plan.until;
    options.skip_trimmed = args.skip_trimmed;
    // For a single stream, only the first gap in the offsets is reported: gaps come from
    // compaction, and there may be many gaps. The records before a future start are no gap.
    let may_start_later = args.follow && matches!(args.from, From::Time(_));
    printer.notes_gap = source.stream.is_some() && !args.is_set() && !may_start_later;
    options.skip_gaps = true;

    if let From::Last(count) = args.from
        && (source.has_leader || !source.knows_first)
    {
        options.start = Start::Last(count);
        // The node counts back from the end that it has then, which may be beyond `plan.until`.
        if args.ends_at_present() {
            printer.tail_end = options.until.take();
            printer.left = printer.left.min(count);
        }
    }

    let offsets = printer.cursors.as_ref().map(|cursors| cursors.offsets()).unwrap_or_default();
    options.check_tombstones = source.can_check_compaction();
    options.moving_end = options.check_tombstones && !args.follow && args.until.is_none() && options.until.is_some();
    let fixed_end = options.until.filter(|_| !options.moving_end);

    let mut subscription = source.subscribe(options, offsets.clone(), global).await.map_err(advise_skipping)?;
    printer.next = subscription.from();
    if let Some(tombstones_end) = subscription.tombstones_end() {
        check_compacted_start(args, printer.next, tombstones_end, global)?;
        if let Some(topic) = args.topic.as_ref().filter(|_| tombstones_end > 0) {
            check_compacted_cursors(client, args, topic, &offsets).await?;
        }
    }
    if let From::Time(_) = args.from {
        source.note_trimmed_before(printer.next, global).await;
    }

    if !args.follow {
        stream(&mut subscription, printer, fixed_end, Some(global.timeout), watch, global).await?;
        if args.until.is_some() && subscription.tombstones_end().is_some() {
            source.warn_replaced_beyond(fixed_end.unwrap_or(u64::MAX).min(printer.next)).await;
        }
        return Ok(());
    }

    let followed = stream(&mut subscription, printer, fixed_end, None, watch, global);
    tokio::select! {
        followed = followed => return followed,
        () = passed(args.until_time()) => {}
    }
    // The `--until` time has passed. Records from before that time may still be in transit, so keep
    // reading up to the current end of the log.
    let end = Source::find(client, args, global).await?.offsets.end;
    stream(&mut subscription, printer, Some(end), Some(global.timeout), watch, global).await
}

const UNLESS_STATE: &str = "unless the consumer builds a state: that needs a newer snapshot";

/// Adds the advice to use `--skip-trimmed` to a `Trimmed` error.
fn advise_skipping(mut failure: Failure) -> Failure {
    if let Failure::Error(error) = &mut failure
        && error.code == ErrorCode::Trimmed
    {
        error.message += &format!("; give --skip-trimmed to read the rest, {UNLESS_STATE}");
    }
    failure
}

/// Fails if the cluster has no node `name`.
async fn check_node(client: &Client, name: &str) -> CliResult {
    if !client.nodes().iter().any(|node| node == name) {
        // The requested node may have joined the cluster after the client file was written.
        // Querying the status makes the client learn all current members.
        let _ = client.status().await;
    }

    let known = client.nodes();
    if !known.iter().any(|node| node == name) {
        return Err(context::unknown_node(name, &known));
    }
    Ok(())
}

/// Warns if a read of compacted streams that starts at the offset `from` may miss deletions, or
/// fails with `--strict`. Compaction has removed tombstones before the offset `tombstones_end`.
fn check_compacted_start(args: &Read, from: u64, tombstones_end: u64, global: &Global) -> CliResult {
    if let From::Last(count @ 2..) = args.from
        && let Some(name) = &args.stream
    {
        note(
            global,
            format_args!("--from -{count} counts the gaps of the compacted stream {name:?} too; --topic does not"),
        );
    }

    if args.from == From::Start || from == 0 || from >= tombstones_end {
        return Ok(());
    }
    report_missed_tombstones(args, tombstones_end)
}

/// Like [`check_compacted_start`], for a read that begins at one offset in each partition.
async fn check_compacted_cursors(client: &Client, args: &Read, topic: &str, offsets: &[u64]) -> CliResult {
    for (number, &offset) in (0..).zip(offsets).filter(|(_, offset)| **offset > 0) {
        let question = DescribeCompacted::Stream(partition_name(topic, number));
        let Compacted { tombstones_end, .. } = client.run(&question).await?.unwrap_or_default();
        if offset < tombstones_end {
            return report_missed_tombstones(args, tombstones_end);
        }
    }
    Ok(())
}

fn report_missed_tombstones(args: &Read, tombstones_end: u64) -> CliResult {
    if args.strict {
        return Err(Compacted { end: 0, tombstones_end }.missed_tombstone().into());
    }
    warn(format_args!("tombstones before offset {tombstones_end} are compacted away, so deletions may be missing"));
    Ok(())
}

/// Resolves at `time`, in Unix milliseconds. Never resolves for `None`.
async fn passed(time: Option<u64>) {
    match time {
        Some(time) => tokio::time::sleep(Duration::from_millis(time.saturating_sub(now_ms()))).await,
        None => std::future::pending().await,
    }
}

/// Subscribes to the log, retrying `OutOfRange` for up to `patience`. The caller has checked the
/// start offset with the leader, so that error only means that the serving node lags.
pub(crate) async fn subscribe(
    client: &Client,
    options: SubscribeOptions,
    patience: Duration,
) -> CliResult<Subscription> {
    let deadline = Instant::now() + patience;
    loop {
        match client.subscribe_with(options.clone()).await {
            Ok(subscription) => return Ok(subscription),
            Err(error) if error.code() == ErrorCode::OutOfRange && Instant::now() < deadline => {
                tokio::time::sleep(LAG_RETRY_PAUSE).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Pause before retrying a subscription on a lagging follower: about one heartbeat interval.
const LAG_RETRY_PAUSE: Duration = Duration::from_millis(20);

#[derive(Debug, PartialEq, Eq)]
struct Plan {
    start: Start,
    until: Option<u64>,
}

/// Converts `--from` and `--until` to offsets, given the existing offsets of `source`. Returns
/// `None` if there is nothing to read. Whether the start offset was trimmed is left to the node to
/// check.
fn plan(args: &Read, source: &Source<'_>) -> CliResult<Option<Plan>> {
    let Range { start: first, end: next } = source.offsets;
    let offset = match args.from {
        From::Start => first,
        From::End => next,
        // Only the node can count back over other streams' records, or over gaps in the log.
        From::Last(1..) if args.is_set() || (args.stream.is_none() && source.has_leader) => first,
        From::Last(count) => next.saturating_sub(count).max(first),
        From::Offset(offset) if offset > next => {
            let message = format!(
                "offset {offset} is beyond the end of the log; the next record gets {next}, start there or below"
            );
            return Err(Failure::new(ErrorCode::OutOfRange, message).with("next_offset", next));
        }
        From::Offset(offset) => offset,
        From::Time(_) => first,
    };

    let until = match args.until {
        Some(Until::Offset(until)) if args.follow => Some(until),
        Some(Until::Offset(until)) => Some(until.min(next)),
        Some(Until::End) => Some(next),
        Some(Until::Time(_)) | None if args.follow => None,
        Some(Until::Time(_)) | None => Some(next),
    };
    if until.is_some_and(|until| until <= offset) {
        return Ok(None);
    }

    let start = match args.from {
        From::Time(time) => Start::Time(time),
        // Start at the beginning rather than at the first record's offset, because a trim may
        // remove that record before the subscription begins.
        From::Start => Start::Beginning,
        _ => Start::Offset(offset),
    };
    Ok(Some(Plan { start, until }))
}

/// Detects a read that keeps reconnecting without progress. The subscription's own timeout misses
/// one such case: a node that cannot reach its S3 bucket sends heartbeats before it fails, so the
/// subscription would retry forever.
#[derive(Default)]
struct Stall {
    /// The read position at the latest reconnect.
    offset: u64,
    /// The time of the first reconnect at `offset`.
    since: Option<Instant>,
}

impl Stall {
    /// Records a reconnect at the read position `next`. Fails if the position has not advanced for
    /// longer than `patience`; the error then includes the text `notice`.
    fn check(&mut self, next: u64, patience: Option<Duration>, notice: &str) -> CliResult {
        if self.offset != next {
            *self = Stall { offset: next, since: None };
        }

        let since = self.since.get_or_insert_with(Instant::now);
        if patience.is_some_and(|patience| since.elapsed() > patience) {
            return Err(Failure::new(ErrorCode::Unavailable, format!("the read makes no progress: {notice}")));
        }
        Ok(())
    }
}

/// Prints the subscription's records before the offset `until`.
///
/// # Cancel safety
/// The next call continues at the same record.
async fn stream(
    subscription: &mut Subscription,
    printer: &mut Printer,
    mut until: Option<u64>,
    patience: Option<Duration>,
    watch: Option<&ClosedWatch>,
    global: &Global,
) -> CliResult {
    let mut stall = Stall::default();
    let mut is_at_nodes_end = false;
    while printer.left > 0 && until.is_none_or(|until| printer.next < until) {
        let item = match subscription.next().now_or_never() {
            Some(item) => item,
            None => {
                printer.out.flush()?;
                let item = wait(subscription.next(), patience, watch).await?;
                for line in subscription.take_notices() {
                    if !matches!(item, None | Some(Ok(Item::Records(_)))) {
                        stall.check(printer.next, patience, &line)?;
                    }
                    report_notice(global, &line);
                }
                item
            }
        };

        match item {
            Some(Ok(Item::CaughtUp { .. })) => {
                until = until.or(printer.tail_end);
                is_at_nodes_end = true;
            }
            Some(Ok(Item::Progress { .. })) if is_at_nodes_end && printer.is_pinned => {
                stall.check(printer.next, patience, "its node lags behind the others; read without --node")?;
            }
            _ => is_at_nodes_end = false,
        }

        match item {
            None => {
                for line in subscription.take_notices() {
                    report_notice(global, &line);
                }
                return Ok(());
            }
            Some(Err(error)) => return Err(error.into()),
            Some(Ok(Item::Records(records))) => {
                printer.records(&records, until)?;
                // If `--count` or `--until` ended the output, some of these records may be
                // unprinted, so the read position does not move past them.
                printer.next = if printer.left > 0 { records.last() + 1 } else { records.first() };
            }
            // Ignore a trim that removed only records before the read position.
            Some(Ok(Item::Trimmed { to, .. })) if to <= printer.next => {}
            Some(Ok(Item::Trimmed { from, to })) => {
                printer.check_may_skip(from, to)?;
                printer.trimmed(from, until.map_or(to, |until| until.min(to)))?;
                printer.next = to;
            }
            Some(Ok(Item::StreamTrimmed { stream, to })) => printer.stream_trimmed(&stream, to)?,
            Some(Ok(Item::Progress { next_offset } | Item::CaughtUp { next_offset })) => {
                if printer.notes_gap && next_offset > printer.next {
                    printer.notes_gap = false;
                    note(global, "the stream is compacted, so its offsets have gaps");
                }
                // A cursor of the log also passes the gaps that streams have left.
                if subscription.stream_id().is_none() && next_offset > printer.next {
                    printer.out.reached(until.map_or(next_offset, |until| until.min(next_offset)));
                }
                // Never move the read position backwards: after a failover, the new node may report
                // a lower offset.
                printer.next = printer.next.max(next_offset);
            }
            Some(Ok(_)) => {}
        }
    }
    Ok(())
}

/// Prints a notice of the subscription. `--quiet` hides those of reconnections, but not the one of
/// a replay whose end no leader has confirmed.
fn report_notice(global: &Global, notice: &str) {
    if notice.ends_with("keys may be missing") { warn(notice) } else { note(global, notice) }
}

async fn wait<T>(
    next: impl Future<Output = T>,
    patience: Option<Duration>,
    watch: Option<&ClosedWatch>,
) -> CliResult<T> {
    let timed = async {
        match patience {
            Some(patience) => tokio::time::timeout(patience, next).await.map_err(|_| {
                let message =
                    format!("no record arrived for {patience:?}; is the node alive? raise --timeout to wait longer");
                Failure::new(ErrorCode::Timeout, message)
            }),
            None => Ok(next.await),
        }
    };
    tokio::select! {
        biased;
        item = timed => item,
        () = out::closed(watch) => Err(Failure::StdoutClosed),
    }
}
