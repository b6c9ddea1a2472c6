//! `graven read`: prints records, and follows new ones.
//!
//! The command first finds the end of the committed records. Then one subscription delivers the
//! records, and decides whether the read is whole.

mod backlog;
mod cursor;
pub(crate) mod delivered;
mod printer;
mod reading;
mod source;
mod topic_cursors;

use std::time::Duration;

use clap::{Args, ValueEnum};
use graven_net::client::{Client, Start, SubscribeOptions};
use graven_net::task;
use graven_net::wall_clock::now_ms;
use graven_node::render::RecordId;
use graven_node::render::range::{From, Until, parse_from, parse_until};
use graven_node::render::sets::Selection;
use tokio::sync::oneshot;

use self::cursor::Committer;
use self::printer::Printer;
use self::reading::{Reading, wait};
use self::source::{Leader, Source};
use crate::Global;
use crate::context::{self, Signals};
use crate::error::{CliResult, ErrorCode, Failure};
use crate::out::{ClosedWatch, Out};
use crate::records::cursors::start_of;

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
    /// Read from this node only; without a leader, print the records that it has
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Fail if there is no leader, also with --node or --follow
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
    /// Report trimmed records and removed tombstones, and go on instead of failing
    #[arg(long)]
    skip_trimmed: bool,
    /// Fail for a removed tombstone also after a start at @TIME or -N, and with --skip-trimmed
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

    /// Whether the command reads a set of streams.
    fn is_set(&self) -> bool {
        (self.topic.is_some() && self.partition.is_none()) || self.prefix.is_some()
    }

    /// Whether the read ends with the records that exist when it begins.
    fn ends_at_present(&self) -> bool {
        self.until.map_or(!self.follow, |until| until == Until::End)
    }

    /// Whether the read may do without a leader when it looks for an end that it needs.
    fn leader_for_end(&self) -> Leader {
        let is_required = self.node.is_none() || self.linearizable || self.strict || self.cursor.is_some();
        if is_required { Leader::Required } else { Leader::Optional }
    }

    fn leader_for_start(&self) -> Leader {
        let needs_no_end = self.follow && !self.ends_at_present();
        if needs_no_end && !self.linearizable && !self.strict && self.cursor.is_none() {
            return Leader::Optional;
        }
        self.leader_for_end()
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
    let run = print_records(args, global, &mut printer, &mut committer, watch.as_ref());
    let result = tokio::select! {
        biased;
        result = run => result,
        _ = stopped => if args.follow { Ok(()) } else { Err(interrupted()) },
    };

    let result = match result {
        Err(Failure::StdoutClosed) => Ok(()),
        Err(failure) => printer.out.flush().and(Err(advise_skipping(failure, args))),
        Ok(()) => printer.finish(),
    };
    match committer {
        Some(committer) => result.and(committer.finish().await),
        None => result,
    }
}

/// Opens the read, and prints its records. Sets `committer` once the read has a cursor.
async fn print_records(
    args: &Read,
    global: &Global,
    printer: &mut Printer,
    committer: &mut Option<Committer>,
    watch: Option<&ClosedWatch>,
) -> CliResult {
    let client = context::connect(global).await?;
    if let Some(name) = &args.node {
        check_node(&client, name).await?;
    }

    let source = Source::find(&client, args, args.leader_for_start(), global).await?;
    let mut options = options_of(args, &source)?;
    let mut tail_end = None;
    // The node counts back from the end that it has then, which may be beyond the one found here.
    if let Start::Last(count) = options.start
        && args.ends_at_present()
        && args.cursor.is_none()
    {
        tail_end = options.until.take();
        printer.left = printer.left.min(count);
    }
    options.moving_end = source.has_streams() && !args.follow && args.until.is_none() && options.until.is_some();
    printer.end = options.until.filter(|_| !options.moving_end);

    let subscription = match &args.cursor {
        Some(name) => {
            let (subscription, cursor) = source.consumer().items(name, options).await?;
            *committer = Some(Committer::start(cursor, args.topic.as_deref().filter(|_| args.is_set()), printer));
            subscription
        }
        None => source.subscribe(options).await?,
    };
    printer.begin(subscription.from());
    source.note_counted_gaps(global).await;

    let reading = Reading {
        subscription,
        printer,
        watch,
        global,
        stop: None,
        tail_end,
        patience: (!args.follow).then_some(global.timeout),
        is_pinned: args.node.is_some(),
        has_warned_of_tombstones: false,
    };
    let printed = print_to_end(reading, &source);
    let Some(committer) = committer else { return printed.await };

    let delivered = async {
        printed.await?;
        wait(committer.drained(), None, watch).await
    };
    tokio::select! {
        delivered = delivered => delivered,
        failure = committer.failed() => Err(failure),
    }
}

async fn print_to_end(mut reading: Reading<'_>, source: &Source<'_>) -> CliResult {
    let Source { client, args, .. } = *source;
    let follows_until = args.until_time().filter(|_| args.follow);
    let is_time_up = tokio::select! {
        printed = reading.print() => printed.map(|()| false)?,
        () = passed(follows_until) => true,
    };

    // Records from before the `--until` time may still be in transit, so read up to the present
    // end.
    if is_time_up {
        reading.stop = Some(Source::find(client, args, args.leader_for_end(), reading.global).await?.offsets.end);
        reading.patience = Some(reading.global.timeout);
        reading.print().await?;
    }
    reading.printer.out.flush()?;

    if args.until.is_some() && !args.follow {
        source.warn_replaced_beyond(reading.printer.end.unwrap_or(u64::MAX).min(reading.printer.next)).await;
    }
    Ok(())
}

/// Converts `--from` and `--until` to offsets, given the existing offsets of `source`.
fn options_of(args: &Read, source: &Source<'_>) -> CliResult<SubscribeOptions> {
    let next = source.offsets.end;
    let start = match args.from {
        from if args.cursor.is_some() => start_of(from),
        From::End => Start::Offset(next),
        // Without a leader, the offset may only be beyond the end of a lagging node.
        From::Offset(offset) if offset > next && source.has_leader => {
            let message = format!(
                "offset {offset} is beyond the end of the log; the next record gets {next}, start there or below"
            );
            return Err(Failure::new(ErrorCode::OutOfRange, message).with("next_offset", next));
        }
        // A node needs a leader to count back.
        From::Last(count) if !source.has_leader && !args.is_set() => {
            Start::Offset(next.saturating_sub(count).max(source.offsets.start))
        }
        from => start_of(from),
    };

    let mut options = args.after.map_or_else(|| SubscribeOptions::new(start), SubscribeOptions::after);
    options.until = match args.until {
        Some(Until::Offset(until)) if args.follow => Some(until),
        Some(Until::Offset(until)) => Some(until.min(next)),
        Some(Until::End) => Some(next),
        Some(Until::Time(_)) | None if args.follow => None,
        Some(Until::Time(_)) | None => Some(next),
    };
    options.skip_trimmed = args.skip_trimmed;
    options.check_tombstones = args.strict;
    options.skip_gaps = true;

    options.node.clone_from(&source.node);
    // A read that waits for new records outlasts the outage, so it only begins at that node.
    if args.node.is_none() {
        options.unpin_once_open();
    }
    Ok(options)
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

/// Adds the advice to use `--skip-trimmed` to the error for a loss.
fn advise_skipping(mut failure: Failure, args: &Read) -> Failure {
    let Failure::Error(error) = &mut failure else { return failure };
    if error.code == ErrorCode::Trimmed {
        error.message += "; give --skip-trimmed to read the rest, unless the consumer builds a state: that needs a \
            newer snapshot";
    } else if error.details.contains_key("tombstones_end") && !args.strict {
        error.message += "; a consumer that keeps no keys can give --skip-trimmed";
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

/// Resolves at `time`, in Unix milliseconds. Never resolves for `None`.
async fn passed(time: Option<u64>) {
    match time {
        Some(time) => tokio::time::sleep(Duration::from_millis(time.saturating_sub(now_ms()))).await,
        None => std::future::pending().await,
    }
}
