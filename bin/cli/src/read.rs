//! `graven read`: prints records, and follows new ones.
//!
//! The command first queries the bounds of the log: `end` is the leader's commit at that time. Then
//! one subscription delivers the records. The output buffer is flushed before each wait for more.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use futures_util::FutureExt;
use graven_net::client::{Client, Consistency, Item, NamedStream, Records, Start, SubscribeOptions, Subscription};
use graven_net::task;
use graven_net::task::JoinHandle;
use graven_node::range::{From, Until, now_ms, parse_from, parse_until};
use graven_node::render;
use graven_node::render::RecordId;
use graven_protocol::stream_retention::DescribeLocalStream;
use tokio::sync::oneshot;

use super::Global;
use super::context::{self, Signals};
use super::delivered::{Delivered, ReadCursor, keep_committed};
use super::error::{CliResult, ErrorCode, Failure};
use super::out::{self, ClosedWatch, Out, note};
use crate::cursors::AnyCursor;

/// Read records, and follow new ones
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Examples:\n  graven read --from -3\n  graven read --from @-1h --until @-5m\n  graven read --follow --from end --format json\n\nTIME is as in 2026-01-31T12:00:00Z (RFC 3339), or a time ago: -30s, -5m, -1h, -7d."
)]
pub(crate) struct Read {
    /// First record: start, end, OFFSET, -N (the last N) or @TIME
    #[arg(long, value_name = "WHERE", default_value = "start", allow_hyphen_values = true, value_parser = parse_from)]
    from: From,
    /// Start behind the record with this id; exit 4 if another record has its offset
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
    /// Fail if there is no leader, instead of reading what a node knows
    #[arg(long)]
    linearizable: bool,
    /// Read this stream only, with its own offsets
    #[arg(long, value_name = "NAME")]
    stream: Option<String>,
    /// Skip records that were trimmed, instead of failing
    #[arg(long)]
    skip_trimmed: bool,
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

    fn until_time(&self) -> Option<u64> {
        if let Some(Until::Time(time)) = self.until { Some(time) } else { None }
    }
}

async fn read(args: &Read, global: &Global) -> CliResult {
    let stopped = stop_by_signal(args.follow)?;
    let out = Out::stdout()?;
    let watch = out.watch();
    let format = args.format.unwrap_or(if global.json { Format::Json } else { Format::Raw });
    let ending = match format {
        _ if args.no_newline => None,
        _ if args.nul => Some(0),
        _ => Some(b'\n'),
    };
    let left = args.count.unwrap_or(u64::MAX);
    let until_time = args.until_time().unwrap_or(u64::MAX);
    let mut printer =
        Printer { out, format, ending, json: global.json, printed: 0, left, next: 0, from_time: 0, until_time };
    if left == 0 {
        return printer.finish();
    }
    let mut committer = None;
    let run = async {
        let (client, mut args) = (context::connect(global).await?, args.clone());
        if let Some(id) = args.after {
            args.from = From::Offset(id.offset.saturating_add(1));
        }
        let Some(name) = args.cursor.clone() else {
            return follow(&client, &args, global, &mut printer, watch.as_ref()).await;
        };
        let stream = if args.stream.is_some() { Source::confirmed(&client, &args).await?.stream } else { None };
        let cursor = ReadCursor { cursor: AnyCursor::new(&client, args.stream.as_deref(), &name), stream };
        let (offset, _) = cursor.cursor.create(args.from).await?;
        args.from = From::Offset(offset);
        let Committer { task, delivered, .. } =
            committer.insert(Committer::start(cursor, offset, printer.out.track(offset)));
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

/// Before `read --cursor` exits, it polls at this interval until the stdout pipe is empty.
const DRAIN_POLL: Duration = Duration::from_millis(5);

/// The task that moves the cursor of `read --cursor`. It runs even while a write to stdout blocks.
struct Committer {
    /// `None` once the task has ended and its result was taken.
    task: Option<JoinHandle<CliResult>>,
    delivered: Arc<Delivered>,
    end: oneshot::Sender<()>,
}

impl Committer {
    fn start(cursor: ReadCursor, offset: u64, delivered: Arc<Delivered>) -> Committer {
        let (end, ended) = oneshot::channel();
        Committer {
            task: Some(task::spawn(keep_committed(cursor, offset, Arc::clone(&delivered), ended))),
            delivered,
            end,
        }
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

/// Resolves at SIGINT or SIGTERM. With `--follow` that is the normal end of the command, otherwise
/// an error.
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
        if !client.nodes().contains(name) {
            // The node may have joined after the client file was written. The status names all
            // members.
            let _ = client.status().await;
        }
        let known = client.nodes();
        if !known.contains(name) {
            return Err(context::unknown_node(name, &known));
        }
    }
    let source = Source::find(client, args, global).await?;
    if let Some(id) = args.after {
        source.check_id(id, global).await?;
    }
    let Some(plan) = plan(args, source.offsets.clone())? else { return Ok(()) };
    if let Some(trimmed) = plan.trimmed {
        printer.trimmed(trimmed.start, trimmed.end, global)?;
    }
    if let From::Time(time) = args.from {
        printer.from_time = time;
    }
    let mut options = SubscribeOptions::new(plan.start);
    options.until = plan.until;
    options.skip_trimmed = args.skip_trimmed;
    options.skip_gaps = args.from == From::Start;
    if let (From::Last(count), false) = (args.from, source.knows_first) {
        options.start = Start::Last(count);
    }
    let mut subscription = source.subscribe(options, global).await?;
    printer.next = subscription.from();
    if !args.follow {
        return stream(&mut subscription, printer, plan.until, Some(global.timeout), watch, global).await;
    }
    let followed = stream(&mut subscription, printer, plan.until, None, watch, global);
    tokio::select! {
        followed = followed => return followed,
        () = passed(args.until_time()) => {}
    }
    // The `--until` time has passed. Records from before it may still be on their way, so read on
    // to the current end of the log.
    let end = Source::find(client, args, global).await?.offsets.end;
    stream(&mut subscription, printer, Some(end), Some(global.timeout), watch, global).await
}

/// Resolves when the clock passes `time`. Never resolves for `None`.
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
                tokio::time::sleep(BEHIND_FOR).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Pause before retrying a subscription on a lagging follower: about one heartbeat interval.
const BEHIND_FOR: Duration = Duration::from_millis(20);

/// The log or stream to read, as it was when the command began.
struct Source<'a> {
    client: &'a Client,
    /// The stream and its id; `None` for the whole log.
    stream: Option<(NamedStream, u64)>,
    offsets: Range<u64>,
    /// Whether `offsets` excludes the trimmed records.
    knows_first: bool,
    /// The only node to read from: because of `--node`, or because there is no leader.
    node: Option<String>,
}

impl<'a> Source<'a> {
    async fn find(client: &'a Client, args: &Read, global: &Global) -> CliResult<Source<'a>> {
        let confirmed = Source::confirmed(client, args);
        if args.linearizable {
            return confirmed.await;
        }
        match tokio::time::timeout(LEADER_PATIENCE.min(global.timeout), confirmed).await {
            Ok(Err(Failure::Error(error))) if matches!(error.code, ErrorCode::Unavailable | ErrorCode::Timeout) => {}
            Ok(found) => return found,
            Err(_) => {}
        }
        let bounds = client.bounds(Consistency::Local, args.node.as_deref()).await?;
        let (node, mut offsets, mut stream) = (bounds.node, bounds.first_offset..bounds.next_offset, None);
        if let Some(name) = &args.stream {
            let unknown =
                |why: &str| Failure::new(ErrorCode::Unavailable, format!("no leader answers, and {node} {why}"));
            let details = match client.run_at(&node, &DescribeLocalStream(name.clone())).await {
                Err(error) if error.code() == ErrorCode::Usage => {
                    return Err(unknown("is of a version that needs one to find a stream"));
                }
                found => found?.ok_or_else(|| unknown(&format!("knows no stream {name:?}")))?,
            };
            offsets = details.first_offset..details.info.next_offset;
            stream = Some((client.stream(name), details.info.id));
        }
        note(
            global,
            format_args!("no leader answers; reading the records that {node} knows to be committed, there may be more"),
        );
        // Read from this same node: without a leader, the others may never learn that its records
        // are committed.
        Ok(Source { client, stream, offsets, knows_first: true, node: Some(node) })
    }

    /// Looks up the offsets linearizably, which needs a leader.
    async fn confirmed(client: &'a Client, args: &Read) -> CliResult<Source<'a>> {
        let node = args.node.clone();
        let Some(name) = &args.stream else {
            let bounds = client.bounds(Consistency::Linearizable, node.as_deref()).await?;
            let offsets = bounds.first_offset..bounds.next_offset;
            return Ok(Source { client, stream: None, offsets, knows_first: true, node });
        };
        let stream = client.stream(name);
        let info = stream.info().await?.ok_or_else(|| crate::streams::unknown(name))?;
        Ok(Source { client, stream: Some((stream, info.id)), offsets: 0..info.next_offset, knows_first: false, node })
    }

    async fn subscribe(&self, mut options: SubscribeOptions, global: &Global) -> CliResult<Subscription> {
        options.node.clone_from(&self.node);
        let Some((stream, id)) = &self.stream else { return subscribe(self.client, options, global.timeout).await };
        options.stream_id = Some(*id);
        Ok(stream.subscribe_with(options).await?)
    }

    /// Checks that no other record has the offset of `id`. The record may be trimmed, which is no
    /// loss for a reader that has it already.
    async fn check_id(&self, id: RecordId, global: &Global) -> CliResult {
        if id.offset >= self.offsets.end {
            return Ok(id.check(None)?);
        }
        let mut options = SubscribeOptions::new(Start::Offset(id.offset));
        (options.until, options.skip_trimmed) = (Some(id.offset + 1), true);
        let mut subscription = self.subscribe(options, global).await?;
        loop {
            match wait(subscription.next(), Some(global.timeout), None).await?.transpose()? {
                Some(Item::Records(records)) => return Ok(id.check(records.iter().next().map(|it| it.timestamp))?),
                Some(Item::Trimmed { .. }) => return Ok(()),
                Some(_) => {}
                None => return Ok(id.check(None)?),
            }
        }
    }
}

/// How long to wait for a leader before reading one node's local records instead. An election takes
/// under a second, so after this long a majority is probably down.
const LEADER_PATIENCE: Duration = Duration::from_secs(3);

#[derive(Debug, PartialEq, Eq)]
struct Plan {
    start: Start,
    until: Option<u64>,
    /// The part of the requested range that was trimmed (`--skip-trimmed`).
    trimmed: Option<Range<u64>>,
}

/// Resolves `--from` and `--until` against `known`, the offsets that exist. Returns `None` if there
/// is nothing to read.
fn plan(args: &Read, known: Range<u64>) -> CliResult<Option<Plan>> {
    let Range { start: first, end: next } = known;
    let offset = match args.from {
        From::Start => first,
        From::End => next,
        From::Last(count) => next.saturating_sub(count).max(first),
        From::Offset(offset) if offset > next => {
            let message = format!(
                "offset {offset} is beyond the end of the log; the next record gets {next}, start there or below"
            );
            return Err(Failure::new(ErrorCode::OutOfRange, message).with("next_offset", next));
        }
        From::Offset(offset) if offset < first && !args.skip_trimmed => {
            let message =
                format!("offset {offset} was trimmed, the first record is {first}; start there or give --skip-trimmed");
            return Err(Failure::new(ErrorCode::Trimmed, message).with("first_offset", first));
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
    let begin = offset.max(first);
    let trimmed = (offset < begin).then(|| offset..until.map_or(begin, |until| until.min(begin)));
    let start = match args.from {
        From::Time(time) => Start::Time(time),
        // Not a fixed offset, because a trim may remove that record before the subscription begins.
        From::Start => Start::Beginning,
        _ => Start::Offset(begin),
    };
    Ok(Some(Plan { start, until, trimmed }))
}

/// Prints records up to `until`.
///
/// # Cancel safety
/// The next call continues at the same record.
async fn stream(
    subscription: &mut Subscription,
    printer: &mut Printer,
    until: Option<u64>,
    patience: Option<Duration>,
    watch: Option<&ClosedWatch>,
    global: &Global,
) -> CliResult {
    while printer.left > 0 && until.is_none_or(|until| printer.next < until) {
        let item = match subscription.next().now_or_never() {
            Some(item) => item,
            None => {
                printer.out.flush()?;
                let item = wait(subscription.next(), patience, watch).await?;
                subscription.take_notices().iter().for_each(|line| note(global, line));
                item
            }
        };
        match item {
            None => return Ok(()),
            Some(Err(error)) => return Err(error.into()),
            Some(Ok(Item::Records(records))) => {
                printer.records(&records, until)?;
                printer.next = records.last() + 1;
            }
            // Ignore a trim that removed only records before the read position.
            Some(Ok(Item::Trimmed { to, .. })) if to <= printer.next => {}
            Some(Ok(Item::Trimmed { from, to })) => {
                printer.trimmed(from, to, global)?;
                printer.next = to;
            }
            Some(Ok(Item::Progress { next_offset } | Item::CaughtUp { next_offset })) => {
                // Never move back: after a failover, the new node may report a lower offset.
                printer.next = printer.next.max(next_offset);
            }
            Some(Ok(_)) => {}
        }
    }
    Ok(())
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

struct Printer {
    out: Out,
    format: Format,
    ending: Option<u8>,
    json: bool,
    printed: u64,
    left: u64,
    /// The offset after the last received record.
    next: u64,
    /// Skips records until the first one with at least this timestamp.
    from_time: u64,
    /// Ends the output at the first record with at least this timestamp.
    until_time: u64,
}

impl Printer {
    fn records(&mut self, records: &Records, until: Option<u64>) -> CliResult {
        let until = until.unwrap_or(u64::MAX);
        let mut records = records.iter();
        while let Some(record) = records.next() {
            if record.offset >= until || self.left == 0 {
                break;
            }
            if record.timestamp < self.from_time {
                continue;
            }
            if record.timestamp >= self.until_time {
                self.left = 0;
                break;
            }
            self.from_time = 0;
            self.left -= 1;
            self.printed += 1;
            let buffer = self.out.buffer();
            match self.format {
                Format::None => {}
                Format::Raw => buffer.extend_from_slice(&record.payload),
                Format::Hex => render::hex(buffer, &record.payload),
                Format::Json => {
                    let place = (record.offset, record.timestamp, records.stream());
                    render::json_record(buffer, place, &record.meta, &record.payload)
                }
            }
            if matches!(self.format, Format::Raw | Format::Hex) {
                self.out.buffer().extend(self.ending);
            }
            self.out.reached(record.offset + 1);
            self.out.maybe_flush()?;
        }
        Ok(())
    }

    fn trimmed(&mut self, from: u64, to: u64, global: &Global) -> CliResult {
        self.out.reached(to);
        if self.format == Format::Json {
            let line = serde_json::json!({"trimmed": {"from": from, "to": to}});
            self.out.line(&line.to_string())
        } else {
            note(global, format_args!("records {from} to {} were trimmed; continuing at {to}", to.saturating_sub(1)));
            Ok(())
        }
    }

    fn finish(&mut self) -> CliResult {
        if self.format == Format::None {
            let count = self.printed;
            let line = if self.json { serde_json::json!({"records": count}).to_string() } else { count.to_string() };
            return self.out.line(&line);
        }
        self.out.flush()
    }
}
