//! `graven work`: runs a command for each record of a work queue.

mod given_up;
mod original;
mod output;
mod shared_stdout;

use std::cell::Cell;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use clap::{ArgGroup, Args, ValueEnum};
use futures_util::FutureExt as _;
use futures_util::future::{join, join_all, try_join, try_join_all};
use graven_net::backoff::Backoff;
use graven_net::client::{
    Client, NamedStream, RequestError, StreamCursor, Task, Work as Worker, WorkOptions, WorkRecord,
};
use graven_net::task;
use graven_net::wall_clock::now_ms;
use graven_node::config::parse_duration;
use graven_node::render;
use graven_node::render::range::{From, parse_from};
use graven_protocol::topics::partition_name;
use graven_protocol::work::dead_letter_stream;
use rustix::process::Pid;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, ChildStderr, Command};
use tokio::sync::watch;

use self::given_up::{GivenUp, await_moves, check_none_too_large};
use self::original::Original;
use self::output::{NotStored, Output};
use self::shared_stdout::SharedStdout;
use crate::context::{self, Signals};
use crate::error::{CliResult, ErrorCode, Failure};
use crate::guard::{GuardedCommands, end_groups};
use crate::out::{note, warn};
use crate::records::cursors::start_of;
use crate::{Global, guard};

/// Maximum size of `GRAVEN_KEY`. Linux refuses an environment variable larger than 128 KiB.
const KEY_BYTES_MAX: usize = 64 << 10;

/// Run a command for each record of a stream or topic; several workers can share the records
#[derive(Debug, Args)]
#[command(
    group = ArgGroup::new("source").args(["stream", "topic"]).required(true),
    group = ArgGroup::new("output").args(["to", "to_topic"]),
    after_help = "COMMAND gets its records on stdin, and GRAVEN_STREAM, GRAVEN_OFFSET, GRAVEN_ID, GRAVEN_KEY and GRAVEN_ATTEMPT of the first; with --topic also GRAVEN_TOPIC and GRAVEN_PARTITION. Exit 0 acknowledges them. Exit 75 returns them without counting an attempt, and makes this process pause. Anything else is a failure: they are given out again later, and in the end moved to STREAM/failed. A record may be handled more than once; with --to, its output is stored exactly once.\n\nExample: graven work orders --cursor billing -- ./bill"
)]
pub(crate) struct Work {
    /// The stream; a topic of several partitions needs --topic
    #[arg(conflicts_with = "partition")]
    stream: Option<String>,
    /// Work on all partitions of this topic, also on those that are added later
    #[arg(long, value_name = "NAME")]
    topic: Option<String>,
    /// Work only on this partition of the topic
    #[arg(long, value_name = "N", requires = "topic")]
    partition: Option<u32>,
    /// The cursor that serves as the queue; all workers with this cursor share the records
    #[arg(long, value_name = "NAME")]
    cursor: String,
    /// Within a partition, give out a record only when all earlier ones are finished. The first
    /// worker decides this for the cursor
    #[arg(long)]
    ordered: bool,
    /// Append each line of the command's stdout to this stream, atomically with acknowledging the
    /// input
    #[arg(long, value_name = "STREAM")]
    to: Option<String>,
    /// Like --to, for all partitions of a topic: each record goes to the partition of its key
    #[arg(long, value_name = "NAME")]
    to_topic: Option<String>,
    /// The format of the command's stdout: raw, or json with keys, headers and tombstones, as for
    /// `append`
    #[arg(long, value_name = "FORMAT", value_enum, requires = "output", hide_possible_values = true)]
    to_format: Option<Format>,
    /// Where a new cursor starts: start, end, OFFSET, -N (the last N) or @TIME. For a whole topic,
    /// OFFSET is a log offset
    #[arg(long, value_name = "WHERE", default_value = "start", allow_hyphen_values = true, value_parser = parse_from)]
    from: From,
    /// Run up to N commands at the same time
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=256))]
    at_once: u32,
    /// Give each command up to N records
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    batch: u32,
    /// raw (a line per record) or json (an object per line)
    #[arg(long, value_enum, default_value = "raw", hide_possible_values = true)]
    format: Format,
    /// End each record with NUL instead of a newline, also in the output for --to
    #[arg(short = '0')]
    nul: bool,
    /// How long the records stay reserved if this process dies
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = parse_duration)]
    lease: Duration,
    /// Stop a command that runs longer than this, and count that as a failure
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = parse_duration)]
    limit: Duration,
    /// Move a record to STREAM/failed after N failures
    #[arg(long, value_name = "N", default_value_t = 12, value_parser = clap::value_parser!(u32).range(1..))]
    attempts: u32,
    /// The delay after the first failure; it doubles each time, up to an hour
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = parse_duration)]
    retry: Duration,
    /// Retry this cursor's records in STREAM/failed, one at a time, then exit; exit 4 if one fails
    #[arg(long, conflicts_with_all = ["from", "at_once", "batch", "attempts", "retry", "ordered"])]
    failed: bool,
    /// The command and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Format {
    Raw,
    Json,
}

/// `EX_TEMPFAIL` of sysexits.h. A command that exits with this status returns its records to the
/// work queue without using up a delivery attempt.
const TEMPORARY_FAILURE: i32 = 75;
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const SIGNAL_DELAY: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Time between SIGTERM and SIGKILL for a command that runs longer than `--limit`.
const GRACE: Duration = Duration::from_secs(5);
/// Minimum interval between two notes that tell the user that a topic's work queue is full.
const FULL_NOTE_EVERY: Duration = Duration::from_secs(60);
/// How often a worker checks whether a stream's work queue is full.
const FULL_CHECK_EVERY: Duration = Duration::from_secs(10);
/// How long a worker that was told to stop may look for new dead letters.
const LAST_CHECK: Duration = Duration::from_secs(1);

/// State shared by all workers of this process. Each worker runs one user command at a time.
struct Shared<'a> {
    global: &'a Global,
    /// True once this process should exit, which it does as soon as its running commands have
    /// finished.
    stop: watch::Sender<bool>,
    guard: GuardedCommands,
    stdout: SharedStdout,
    /// When the user was last told that the topic's work queue is full.
    noted_full: Cell<Option<Instant>>,
}

/// How a command has ended.
enum End {
    /// The command succeeded. Holds its output for `--to`.
    Succeeded(Vec<u8>),
    Exited(ExitStatus),
    /// The command's output cannot be stored. Holds the reason.
    Unusable(String),
    /// The command ran longer than `--limit`.
    Late,
    /// The lease on the command's records was lost.
    Lost,
}

enum Outcome {
    Done,
    /// The command's output was appended, and its input records were acknowledged in the same
    /// transaction.
    Stored,
    /// The command succeeded, but appending its output failed or has an unknown outcome.
    NotStored(RequestError),
    Failed(String),
    /// The command exited with [`TEMPORARY_FAILURE`]; its records go back to the work queue.
    Postponed,
    /// A signal or a closed stdout stopped the command or this process. Does not count as a failed
    /// attempt.
    Interrupted,
    /// The command was killed because the lease on its records could not be extended.
    Lost,
}

impl Work {
    pub(crate) fn run(&self, global: &Global) -> CliResult {
        guard::check_program(self.program())?;
        context::with_client(global, async |client| {
            let mut signals = Signals::install()?;
            let stop = watch::Sender::new(false);
            let guard = GuardedCommands::start(self.lease)?;
            let shared = Shared { global, stop, guard, stdout: SharedStdout::of(self), noted_full: Cell::new(None) };
            let stop = &shared.stop;

            let run = async {
                // Refuses a missing partition or a topic's name before `--to` creates anything.
                if self.whole_topic().is_none() {
                    self.source(&client).cursor(&self.cursor).get().await?;
                }
                if !self.failed {
                    client.check_work_queue(&self.stream_of(self.partition.unwrap_or(0))).await?;
                }
                if let Some(out) = Output::of(self) {
                    out.prepare(&client, global).boxed_local().await?;
                }

                if self.failed {
                    self.redrive(&client, &shared).boxed_local().await
                } else {
                    self.serve(&client, &shared).boxed_local().await
                }
            };

            let stopping = async {
                tokio::select! {
                    () = signals.recv() => {}
                    () = shared.stdout.abandoned() => {}
                }
                stop.send_replace(true);
                std::future::pending().await
            };
            tokio::select! {
                result = run => shared.stdout.result().and(result),
                never = stopping => never,
                never = shared.guard.send_heartbeats(global) => never,
            }
        })
    }

    pub(crate) fn program(&self) -> &[OsString] {
        guard::without_escape(&self.command)
    }

    /// The topic's name, if all of its partitions are processed; `None` for a single stream or
    /// partition.
    fn whole_topic(&self) -> Option<&str> {
        self.topic.as_deref().filter(|_| self.partition.is_none())
    }

    /// The name of the stream that stores a topic's partition. Without `--topic`, there is only
    /// partition 0.
    fn stream_of(&self, partition: u32) -> String {
        partition_name(self.topic.as_ref().or(self.stream.as_ref()).map_or("", String::as_str), partition)
    }

    /// The stream or the one partition that is processed, unless that is a whole topic.
    fn source(&self, client: &Client) -> NamedStream {
        match (&self.topic, self.partition) {
            (Some(topic), Some(partition)) => client.partition(topic, partition),
            _ => client.stream(&self.stream_of(0)),
        }
    }

    /// Formats a record's offset, and for a topic its partition, for messages to the user.
    fn label(&self, partition: u32, offset: u64) -> String {
        if self.topic.is_some() { format!("{offset} of partition {partition}") } else { offset.to_string() }
    }

    /// Runs the workers, and warns of the records that the queue gives up on by itself.
    async fn serve(&self, client: &Client, shared: &Shared<'_>) -> CliResult {
        let mut given_up = GivenUp::new(self, client);
        let result = tokio::select! {
            result = self.run_workers(client, shared).boxed_local() => result,
            never = given_up.watch().boxed_local() => never,
        };

        let last_check = given_up.check().boxed_local();
        if result.is_err() || *shared.stop.borrow() {
            // Best effort, because an outage must not delay the exit.
            let _ = tokio::time::timeout(LAST_CHECK, last_check).await;
        } else if last_check.await.is_err() {
            warn("cannot check whether the queue has given up on records; see `graven cursor info`");
        }
        result
    }

    /// Creates the cursor if needed, and runs `--at-once` workers until they end.
    async fn run_workers(&self, client: &Client, shared: &Shared<'_>) -> CliResult {
        let Shared { global, stop, .. } = shared;
        let options = self.options();
        // If one worker fails, tell the others to stop once their current command has finished.
        let work =
            async |worker| self.work(worker, shared).await.inspect_err(|_| stop.send_modify(|stop| *stop = true));

        if let Some(topic) = self.whole_topic() {
            let cursor = client.topic_cursor(topic, &self.cursor);
            let (_, is_new) = cursor.create(start_of(self.from)).await?;
            if is_new {
                note(global, format_args!("created the cursor {} in all partitions", self.cursor));
            }
            let workers = try_join_all((0..self.at_once).map(|_| cursor.work_with(&options))).await?;
            return join_all(workers.into_iter().map(work)).await.into_iter().collect();
        }

        let stream = self.source(client);
        if let (offset, true) = stream.cursor(&self.cursor).create(start_of(self.from)).await? {
            note(global, format_args!("created the cursor {} at offset {offset}", self.cursor));
        }
        let workers = try_join_all((0..self.at_once).map(|_| stream.work_with(&self.cursor, &options))).await?;
        tokio::select! {
            results = join_all(workers.into_iter().map(work)) => results.into_iter().collect(),
            never = report_full(stream.cursor(&self.cursor), global) => never,
        }
    }

    fn describe_failure(&self, partition: u32, task: &Task) -> String {
        let record = self.label(partition, task.offset);
        let attempt = task.attempt;
        match task.records().len() {
            1 if attempt >= self.attempts => {
                format!(
                    "record {record} failed for good and moves to {}",
                    dead_letter_stream(&self.stream_of(partition))
                )
            }
            1 => format!("record {record} failed in attempt {attempt}"),
            count => format!("a batch of {count} records from offset {record} failed, and they will come singly"),
        }
    }

    fn options(&self) -> WorkOptions {
        let mut options = WorkOptions::default();
        options.batch = self.batch;
        options.lease = self.lease;
        options.attempts = self.attempts;
        options.retry = self.retry;
        options.start = start_of(self.from);
        options.ordered = self.ordered;
        options.name = format!("{}:{}", rustix::system::uname().nodename().to_string_lossy(), std::process::id());
        options
    }

    /// Takes records from the work queue and runs the command on them, until `stop` is set or the
    /// stream is closed and drained.
    async fn work(&self, mut worker: Worker, shared: &Shared<'_>) -> CliResult {
        let Shared { global, stop, .. } = shared;
        let mut backoff = Backoff::new(FIRST_PAUSE, PAUSE_MAX);
        while !*stop.borrow() {
            // Do not cancel this request on a signal: records that the request had already leased
            // would be blocked until the lease expires.
            let task = match worker.take(true).await {
                Ok((Some(task), _)) => task,
                Ok((None, true)) => break,
                Ok((None, false)) => {
                    if worker.is_topic_full() && shared.noted_full.get().is_none_or(|at| at.elapsed() > FULL_NOTE_EVERY)
                    {
                        shared.noted_full.set(Some(Instant::now()));
                        note(global, "the queue is full: too many records are unfinished; see `graven cursor info`");
                    }
                    continue;
                }
                // Retrying is useless if the cursor was set up with a different `--ordered`
                // setting, or the stream has become a topic.
                Err(error)
                    if ["ordered", "partitions"].iter().any(|key| error.failure().details.contains_key(*key)) =>
                {
                    return Err(error.into());
                }
                Err(error) => {
                    tolerate_transient(error, global)?;
                    sleep(FIRST_PAUSE, stop).await;
                    continue;
                }
            };

            let partition = self.partition.unwrap_or(task.partition());
            let outcome = if *stop.borrow() {
                Ok(Outcome::Interrupted)
            } else {
                self.execute(partition, task.records(), &task, shared).await
            };
            let reported = match &outcome {
                Ok(Outcome::Done | Outcome::Stored) => task.ack().await,
                Ok(Outcome::NotStored(error)) => task.release(Duration::ZERO).await.or(Ok(())).and(Err(error.clone())),
                Ok(Outcome::Failed(error)) => {
                    note(global, format_args!("{}: {error}", self.describe_failure(partition, &task)));
                    task.fail(error).await
                }
                Ok(Outcome::Lost) => {
                    let record = self.label(partition, task.offset);
                    note(
                        global,
                        format_args!(
                            "ended the command for record {record}: its lease is lost; if that repeats, raise --lease"
                        ),
                    );
                    task.release(Duration::ZERO).await.or(Ok(()))
                }
                Ok(Outcome::Postponed | Outcome::Interrupted) | Err(_) => task.release(Duration::ZERO).await,
            };
            reported.or_else(|error| tolerate_transient(error, global))?;

            match outcome? {
                Outcome::Postponed => {
                    let pause = backoff.peek();
                    note(global, format_args!("the command reports a temporary failure; pausing for {pause:?}"));
                }
                // Pause before the next record: with a full disk or an exhausted quota, the next
                // command's output would be refused too.
                Outcome::NotStored(error) if !error.failure().details.contains_key("offsets") => {}
                _ => {
                    backoff.reset();
                    continue;
                }
            }
            sleep(backoff.next_pause(), stop).await;
        }
        Ok(())
    }

    /// Implements `--failed`: runs the command again on the records that this work queue moved to
    /// `STREAM/failed`. Progress is stored on that stream, in a cursor with the name from
    /// `--cursor`.
    async fn redrive(&self, client: &Client, shared: &Shared<'_>) -> CliResult {
        let only = self.partition.unwrap_or(0);
        let partitions = match self.whole_topic() {
            Some(topic) => {
                client.topic_cursor(topic, &self.cursor).info().await?.map(|info| 0..info.partitions.len() as u32)
            }
            None => self.source(client).cursor(&self.cursor).get().await?.map(|_| only..only + 1),
        };

        let mut count = 0;
        let mut kept = Vec::new();
        let mut held = Ok(());
        for partition in partitions.ok_or_else(|| crate::records::cursors::unknown(&self.cursor))? {
            let letters = client.stream(&dead_letter_stream(&self.stream_of(partition)));
            if *shared.stop.borrow() || letters.info().await?.is_none() {
                continue;
            }
            let failed = self.redrive_partition(client, partition, &letters, shared).await?;
            if failed == 0 {
                held = held.and(self.check_none_left(client, &letters, shared.global).await);
            } else {
                count += failed;
                kept.push(letters.name().to_owned());
            }
        }

        if count == 0 {
            return held;
        }
        let message = format!("{count} of the records are still not handled, and stay in {}", kept.join(", "));
        Err(Failure::new(ErrorCode::Conflict, message).with("failed", count))
    }

    /// Runs the command again on one partition's dead letters (the records in `STREAM/failed`).
    /// Returns the number of records that stay there.
    async fn redrive_partition(
        &self,
        client: &Client,
        partition: u32,
        letters: &NamedStream,
        shared: &Shared<'_>,
    ) -> CliResult<usize> {
        let Shared { global, stop, .. } = shared;
        let mut options = self.options();
        options.attempts = u32::MAX;
        options.retry = Duration::ZERO;
        let mut worker = letters.work_with(&self.cursor, &options).await?;
        let source = match &self.topic {
            Some(topic) => client.partition(topic, partition),
            None => self.source(client),
        };

        // Keep the lease on records that fail again, so that this run does not receive them twice.
        let mut failed = Vec::new();
        while !*stop.borrow()
            && let (Some(task), _) = worker.take(false).await?
        {
            let Some(mut original) = Original::of(&task, &self.cursor) else {
                task.ack().await?;
                continue;
            };
            // Raw input needs only the payload and the key, and the dead letter has both.
            if self.format == Format::Json && !original.complete(&source).await? {
                warn(format_args!(
                    "record {} is deleted, and its dead letter lacks its metadata; handle it without --format json",
                    self.label(partition, original.record.offset)
                ));
                failed.push(task);
                continue;
            }

            let record = original.record;
            match self.execute(partition, std::slice::from_ref(&record), &task, shared).await? {
                Outcome::Done | Outcome::Stored => task.ack().await?,
                Outcome::NotStored(error) => {
                    join_all(failed.into_iter().chain([task]).map(|task| task.release(Duration::ZERO))).await;
                    return Err(error.into());
                }
                Outcome::Interrupted => failed.push(task),
                _ => {
                    note(global, format_args!("record {} failed again", self.label(partition, record.offset)));
                    failed.push(task);
                }
            }
        }

        let count = failed.len();
        for task in failed {
            task.release(Duration::ZERO).await.or_else(|error| tolerate_transient(error, global))?;
        }
        Ok(count)
    }

    /// Fails if records in `STREAM/failed` remain unprocessed because they are too large, or
    /// because another `graven work --failed` has leased them.
    async fn check_none_left(&self, client: &Client, letters: &NamedStream, global: &Global) -> CliResult {
        await_moves(letters, &self.cursor, global.timeout).await?;
        check_none_too_large(client, letters, &self.cursor).await?;

        let unfinished = letters.cursor(&self.cursor).info().await?.map(|info| info.unfinished).unwrap_or_default();
        let Some(last) = unfinished.iter().max_by_key(|letter| letter.until) else { return Ok(()) };
        let count = unfinished.len();
        let seconds = last.until.saturating_sub(now_ms()).div_ceil(1000);
        let message = format!(
            "{count} of the records in {} are not handled, because another run has taken them ({}); if that was \
             killed, run this again in {seconds} s",
            letters.name(),
            last.holder
        );
        Err(Failure::new(ErrorCode::Conflict, message).with("held", count))
    }

    fn input(&self, partition: u32, records: &[WorkRecord]) -> Vec<u8> {
        let mut input = Vec::new();
        for WorkRecord { offset, timestamp, meta, payload, .. } in records {
            if self.format == Format::Json {
                render::json_record(&mut input, (*offset, *timestamp, None), meta, payload);
                if self.topic.is_some() {
                    render::topic_work::add_partition(&mut input, partition);
                }
            } else {
                input.extend_from_slice(payload);
                input.push(self.terminator());
            }
        }
        input
    }

    fn terminator(&self) -> u8 {
        if self.nul { 0 } else { b'\n' }
    }

    /// With `--to`, appends the output of a successful command to that stream.
    async fn store(&self, task: &Task, output: &[u8]) -> Outcome {
        let Some(out) = Output::of(self) else { return Outcome::Done };
        match out.store(task, output).await {
            Ok(()) => Outcome::Stored,
            Err(NotStored::Invalid(why)) => Outcome::Failed(why),
            Err(NotStored::Other(error)) => Outcome::NotStored(error),
        }
    }

    /// Builds the user's command, with the environment variables that describe its first record.
    fn command_for(&self, partition: u32, first: &WorkRecord) -> Command {
        let mut command = Command::new(&self.program()[0]);
        command.args(&self.program()[1..]).stdin(Stdio::piped()).stderr(Stdio::piped());
        if Output::of(self).is_some() {
            command.stdout(Stdio::piped());
        }

        command.env("GRAVEN_STREAM", self.stream_of(partition)).env("GRAVEN_OFFSET", first.offset.to_string());
        command.env("GRAVEN_ID", first.id()).env("GRAVEN_ATTEMPT", first.attempt.to_string());
        if let Some(topic) = &self.topic {
            command.env("GRAVEN_TOPIC", topic).env("GRAVEN_PARTITION", partition.to_string());
        }

        // Omits a key that is too long or contains a NUL byte: in an environment variable it would
        // keep the command from starting.
        match first.key().filter(|key| key.len() <= KEY_BYTES_MAX && !key.contains(&0)) {
            Some(key) => command.env("GRAVEN_KEY", OsStr::from_bytes(&key)),
            None => command.env_remove("GRAVEN_KEY"),
        };
        command
    }

    /// Runs the command with `records`, which must not be empty, on stdin. Kills the command if the
    /// lease of `task` is lost.
    async fn execute(
        &self,
        partition: u32,
        records: &[WorkRecord],
        task: &Task,
        shared: &Shared<'_>,
    ) -> CliResult<Outcome> {
        let Shared { stop, guard, stdout, .. } = shared;
        if stdout.is_abandoned() {
            stop.send_replace(true);
            return Ok(Outcome::Interrupted);
        }

        let input = self.input(partition, records);
        let mut command = self.command_for(partition, &records[0]);

        // Start the command in its own process group. It can then be killed together with its
        // children, and Ctrl-C in the terminal does not reach it.
        let cannot = |cause| Failure::usage(format!("cannot run {}: {cause}", self.program()[0].display()));
        let mut child = command.process_group(0).spawn().map_err(cannot)?;
        let group = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
        let group = group.ok_or_else(|| Failure::internal("a new process has no id"))?;
        guard.add(group);

        // Write stdin from a separate task and ignore errors, because the command may never read
        // it.
        let feeder = child.stdin.take().map(|mut stdin| task::spawn(async move { stdin.write_all(&input).await }));
        let (last_line, seen) = watch::channel(Vec::new());
        let copier = child.stderr.take().map(|stderr| task::spawn(copy_stderr(stderr, last_line)));

        let end = self.supervise(&mut child, group, task).await;
        guard.remove(group);
        if let Some(feeder) = feeder {
            feeder.abort();
        }

        let status = match end {
            End::Late => return Ok(Outcome::Failed(format!("the command ran longer than {:?}", self.limit))),
            End::Lost => return Ok(Outcome::Lost),
            End::Unusable(why) => return Ok(Outcome::Failed(why)),
            End::Succeeded(output) => return Ok(self.store(task, &output).await),
            End::Exited(_) if stdout.is_closed() => {
                stop.send_replace(true);
                return Ok(Outcome::Interrupted);
            }
            End::Exited(status) => status,
        };

        if let Some(copier) = copier {
            // Wait only briefly for the rest of stderr: a child of the command may keep the stderr
            // pipe open.
            let _ = tokio::time::timeout(FIRST_PAUSE, copier).await;
        }
        if status.signal().is_some() {
            // Wait briefly in case this process is about to be signalled too: a service manager
            // signals all processes of a service, and may signal the command first.
            sleep(SIGNAL_DELAY, stop).await;
        }
        Ok(failure_of(status, String::from_utf8_lossy(&seen.borrow()).trim(), *stop.borrow()))
    }

    /// Waits for the command to exit and, if the command succeeds, for the end of its output. Kills
    /// the process group `group` if the command exceeds `--limit`, if its output is too large, or
    /// if the lease is lost.
    async fn supervise(&self, child: &mut Child, group: Pid, task: &Task) -> End {
        let output = output::read(child.stdout.take()).map(|read| read.map_err(End::Unusable));
        let exit = async {
            let Ok(status) = child.wait().await else { return std::future::pending().await };
            if status.success() { Ok(()) } else { Err(End::Exited(status)) }
        };
        let end = tokio::select! {
            biased;
            ended = try_join(output, exit) => ended.map_or_else(|end| end, |(output, ())| End::Succeeded(output)),
            () = task.lost() => End::Lost,
            () = tokio::time::sleep(self.limit) => End::Late,
        };

        let is_ended = match end {
            // Wait for the whole process group, not only for the command, because the command's
            // children may outlive it.
            End::Late => tokio::select! {
                _ = join(end_groups([group], GRACE), child.wait()) => true,
                () = task.lost() => false,
            },
            End::Lost | End::Unusable(_) => false,
            End::Succeeded(_) | End::Exited(_) => true,
        };
        if !is_ended {
            end_groups([group], Duration::ZERO).await;
            let _ = child.wait().await;
        }
        end
    }
}

/// Prints a note whenever the work queue becomes full, because workers cannot tell a full queue
/// from an empty queue. Never returns.
async fn report_full(cursor: StreamCursor, global: &Global) -> CliResult {
    let mut was_full = false;
    loop {
        if let Ok(Some(info)) = cursor.info().await {
            if info.full && !was_full {
                let count = info.unfinished.len();
                note(
                    global,
                    format_args!("the queue is full: {count} records are unfinished; see `graven cursor info`"),
                );
            }
            was_full = info.full;
        }
        tokio::time::sleep(FULL_CHECK_EVERY).await;
    }
}

fn failure_of(status: ExitStatus, last_line: &str, is_stopping: bool) -> Outcome {
    match (status.code(), status.signal()) {
        (Some(TEMPORARY_FAILURE), _) => Outcome::Postponed,
        (_, Some(_)) if is_stopping => Outcome::Interrupted,
        _ if last_line.is_empty() => Outcome::Failed(status.to_string()),
        _ => Outcome::Failed(last_line.to_owned()),
    }
}

/// Copies the command's stderr to this process's stderr. Publishes the start of the last non-empty
/// line in `last_line`, for use as the error message.
async fn copy_stderr(mut from: ChildStderr, last_line: watch::Sender<Vec<u8>>) {
    const KEPT_BYTES: usize = 256;
    let mut buffer = [0; 4096];
    let mut is_line_start = true;
    while let Ok(len @ 1..) = from.read(&mut buffer).await {
        let _ = tokio::io::stderr().write_all(&buffer[..len]).await;
        last_line.send_modify(|line| {
            for &byte in &buffer[..len] {
                if byte == b'\n' {
                    is_line_start = true;
                    continue;
                }
                if is_line_start {
                    line.clear();
                    is_line_start = false;
                }
                if line.len() < KEPT_BYTES {
                    line.push(byte);
                }
            }
        });
    }
}

/// Prints a transient error and returns `Ok`, so that the worker continues. Returns any other
/// error.
fn tolerate_transient(error: RequestError, global: &Global) -> CliResult {
    use ErrorCode::{Conflict, Damaged, DiskFull, SessionExpired, Timeout, Unavailable};
    if !matches!(error.code(), Unavailable | Timeout | DiskFull | Conflict | Damaged | SessionExpired) {
        return Err(error.into());
    }
    note(global, error);
    Ok(())
}

async fn sleep(time: Duration, stop: &watch::Sender<bool>) {
    let _ = tokio::time::timeout(time, stop.subscribe().wait_for(|stop| *stop)).await;
}
