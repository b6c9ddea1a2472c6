//! `graven append`: appends lines of files or of stdin as records.
//!
//! A reading thread fills a [`Queue`] with batches of records, a task sends them, and [`Run`]
//! receives the acknowledgements in input order. No matter how the command ends, the log contains a
//! prefix of the input. For a topic, each partition contains a prefix of the records that were
//! routed to it. The command reports which records were acknowledged.

pub(crate) mod acknowledged;
pub(crate) mod input;
pub(crate) mod schedule;

use std::ffi::OsString;
use std::io::IsTerminal;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, ValueEnum};
use graven_net::client::{Ack, AppendError, AppendOptions, Appender, Client, Due, NamedStream, Sent, TopicWriter};
use graven_net::task;
use graven_net::task::JoinHandle;
use graven_node::handle::is_json_type;
use graven_node::render::input::{InputFormat, JsonPointer};
use graven_protocol::partitioner::FindPartitions;
use graven_protocol::receipts::{IssueReceipt, RECEIPT_RECORDS_MAX};
use graven_protocol::record_fields::{Headers, RecordFields};
use graven_protocol::scheduled::Placement;
use graven_protocol::streams::StreamAttributes;
use graven_protocol::topics::partition_name;
use serde_json::Value;
use tokio::sync::mpsc;

use self::acknowledged::{Acknowledged, Destination};
use self::input::{Grouping, Queue, Split};
use self::schedule::{Schedule, parse_at, parse_in};
use crate::Global;
use crate::context::{self, Signals};
use crate::error::{CliResult, ErrorCode, Failure, Outcome};
use crate::out::{self, Out};
use crate::progress::{BYTES, Progress};

/// Maximum number of calls whose answers the command has not read. Sending waits at this limit.
const UNREAD_ANSWERS_MAX: usize = 32 << 10;

/// Append records: the lines of files or of stdin
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  graven append /etc/services\n  tail -f app.log | graven append --acks\n  graven append --topic orders --key-from /customer orders.jsonl\n  echo remind | graven append --stream mail --in 10m"
)]
pub(crate) struct Append {
    /// The files to read; stdin if omitted or `-`
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Append each file as one record
    #[arg(long, conflicts_with = "chunk")]
    whole: bool,
    /// Append records of this size instead of lines
    #[arg(long, value_name = "BYTES", value_parser = parse_chunk)]
    chunk: Option<usize>,
    /// At most this many records in one atomic call; fewer if the input pauses or they exceed 4 MiB
    /// [default: all input read but not yet sent, up to 1 MiB]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    batch: Option<u32>,
    /// Print `FIRST..LAST` for each acknowledged call
    #[arg(long)]
    acks: bool,
    /// Print a signed receipt for each call, as a line of JSON; `graven verify` checks it
    #[arg(long, conflicts_with = "acks")]
    receipt: bool,
    /// Append only if the first record gets this offset
    #[arg(long, value_name = "OFFSET")]
    expect: Option<u64>,
    /// Append to this stream, created if needed; offsets count within the stream, not the log
    #[arg(long, value_name = "NAME")]
    stream: Option<String>,
    /// Append to this topic, each record to the partition of its key; atomic for each partition
    #[arg(long, value_name = "NAME", conflicts_with = "stream")]
    topic: Option<String>,
    /// Append to this partition of the topic, whatever the keys are
    #[arg(long, value_name = "N", requires = "topic", conflicts_with = "stream")]
    partition: Option<u32>,
    /// Give each record this key
    #[arg(long, allow_negative_numbers = true)]
    key: Option<OsString>,
    /// Take each record's key from its JSON, for example /customer/id
    #[arg(long, value_name = "POINTER", value_parser = JsonPointer::parse, conflicts_with_all = ["key", "chunk"])]
    key_from: Option<JsonPointer>,
    /// Give each record this header; may be repeated
    #[arg(long = "header", value_name = "NAME=VALUE")]
    headers: Vec<OsString>,
    /// raw (the input is the payloads) or json (lines as `graven read --format json` prints them)
    #[arg(long, value_enum, default_value = "raw", hide_possible_values = true)]
    format: Format,
    /// Append only while the lock with this fencing token is held ($GRAVEN_FENCE in `graven lock`)
    #[arg(long, value_name = "FENCE", value_parser = parse_fence)]
    lock: Option<u64>,
    /// Store the records now, and append them at this time, as in @2027-01-31T12:00:00Z
    #[arg(long, value_name = "@TIME", value_parser = parse_at, conflicts_with_all = ["acks", "receipt", "expect"])]
    at: Option<Due>,
    /// Store the records now, and append them after this time: 30s, 10m, 2d
    #[arg(long = "in", value_name = "TIME", value_parser = parse_in)]
    #[arg(conflicts_with_all = ["at", "acks", "receipt", "expect"])]
    delay: Option<Due>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Format {
    Raw,
    Json,
}

fn parse_fence(text: &str) -> Result<u64, String> {
    text.parse()
        .map_err(|_| "it is not the fence of a lock; `graven lock` sets $GRAVEN_FENCE for its command".to_owned())
}

fn parse_chunk(text: &str) -> Result<usize, String> {
    match graven_node::config::parse_size(text)? {
        0 => Err("a record has at least 1 byte".to_owned()),
        size => usize::try_from(size).map_err(|_| format!("{text} is more than this machine can address")),
    }
}

impl Append {
    pub(crate) fn run(&self, global: &Global) -> CliResult {
        let format = self.input_format()?;
        if self.destination() == Destination::Topic && (self.expect.is_some() || self.receipt) {
            return Err(Failure::usage("with --topic, --expect and --receipt need --partition"));
        }
        if self.at.or(self.delay).is_some() && self.schedule().is_none() {
            return Err(Failure::usage("--at and --in need --stream or --topic"));
        }

        // Opens all files before connecting, so that a mistyped file name fails before any record
        // is sent.
        let sources = input::open_all(&self.files)?;
        if (self.files.is_empty() || self.files == [PathBuf::from("-")]) && std::io::stdin().is_terminal() {
            out::note(global, "each line typed is a record; Ctrl-D ends");
        }
        context::block_on(global, self.append(global, sources, format))
    }

    async fn append(&self, global: &Global, sources: Vec<input::Source>, format: InputFormat) -> CliResult {
        let mut signals = Signals::install()?;
        let client = signals.interrupt(context::connect_for_appends(global)).await.map_err(nothing_acknowledged)?;
        match self.append_with(client.clone(), global, sources, format, signals).await {
            Err(failure) => Err(crate::cluster::space::name_hold(&client, failure).await),
            done => done,
        }
    }

    async fn append_with(
        &self,
        client: Client,
        global: &Global,
        sources: Vec<input::Source>,
        format: InputFormat,
        mut signals: Signals,
    ) -> CliResult {
        let max_record_bytes = client.max_record_bytes();
        let split = self.split(max_record_bytes).map_err(nothing_acknowledged)?;
        let grouping = Grouping { records: self.batch, max_record_bytes };

        let route = signals.interrupt(self.route(&client)).await.map_err(nothing_acknowledged)?;
        let takes_json = signals.interrupt(self.inspect(&client, global)).await.map_err(nothing_acknowledged)?;
        let split = if takes_json || !matches!(format, InputFormat::Raw(_)) { split.for_json() } else { split };

        if let Some(schedule) = self.schedule() {
            let queue = Queue::start(sources, split, format, grouping)?;
            let count = Box::pin(schedule.run(&client, global, &queue, &mut signals)).await?;
            return if count == 0 { signals.interrupt(self.create_empty(&client)).await } else { Ok(()) };
        }

        let appender = signals.interrupt(route.appender(&client)).await.map_err(nothing_acknowledged)?;
        let options = match self.lock {
            Some(fence) => client.under_lock(fence).await?,
            None => AppendOptions::default(),
        };

        let size = sources.iter().map(|source| source.size).sum::<Option<u64>>();
        let queue = Queue::start(sources, split, format, grouping)?;
        let (sent, answers) = mpsc::channel(UNREAD_ANSWERS_MAX);
        let sender = Sender { queue: Arc::clone(&queue), appender, sent };
        let sending = task::spawn(sender.run(AppendOptions { expect: self.expect, ..options }));

        let mut run = Run {
            out: Out::stdout()?,
            acknowledged: Acknowledged::new(self.destination()),
            destination: self.destination(),
            progress: Progress::new(global, size, BYTES),
            acks: self.acks,
            receipts: self.receipt.then(|| ReceiptSource { client: client.clone(), stream: self.only_stream() }),
            json: global.json,
            is_cut_off: false,
        };

        let mut result =
            run.follow(Answers { queued: answers, oldest: None }, sending, &queue, &mut signals, global.timeout).await;
        if result.is_ok() && run.acknowledged.records == 0 {
            result = signals.interrupt(self.create_empty(&client)).await;
        }
        let is_refused = matches!(&result, Err(Failure::Error(error)) if error.outcome == Outcome::Refused);
        if is_refused && run.acknowledged.records == 0 {
            route.undo_creation().await;
        }

        let Run { mut out, acknowledged, progress, .. } = run;
        drop(progress);

        match result {
            // With --acks, each offset range was already printed when it was acknowledged.
            Ok(()) if self.acks || self.receipt => Ok(()),
            // The records are stored even if the summary cannot be printed, so such an error must
            // not report the append as refused.
            Ok(()) => out::despite_closed(acknowledged.print(&mut out, global.json))
                .map_err(|failure| acknowledged.add_to(failure.with_outcome(Outcome::Unknown))),
            Err(failure) => Err(acknowledged.add_to(failure)),
        }
    }

    /// How to split the input into records of at most `limit` bytes.
    fn split(&self, limit: usize) -> CliResult<Split> {
        if self.whole {
            return Ok(Split::Whole);
        }
        match self.chunk {
            Some(size) if size > limit => {
                let message = format!("--chunk {size} is more than max_record_bytes ({limit}); nothing was sent");
                Err(Failure::new(ErrorCode::TooLarge, message).with("limit", limit))
            }
            Some(size) => Ok(Split::Chunks(size)),
            None => Ok(Split::Lines),
        }
    }

    /// Finds the destination. A missing stream or topic is created only with the first batch, so
    /// that a refused command creates nothing.
    async fn route(&self, client: &Client) -> CliResult<Route> {
        Ok(match (&self.stream, &self.topic, self.partition) {
            (Some(name), ..) | (_, Some(name), Some(0)) => Route::Stream(client.stream(name)),
            (_, Some(name), Some(number)) => Route::Stream(client.topic_writer(name).partition(number).await?),
            (_, Some(name), None) => Route::ByKey(client.topic_writer(name)),
            (None, None, _) => Route::Log,
        })
    }

    /// Creates the target stream or topic unless it exists. Called when the input had no records.
    async fn create_empty(&self, client: &Client) -> CliResult {
        if let Some(name) = self.stream.as_ref().or(self.topic.as_ref()) {
            client.stream(name).create(StreamAttributes::default()).await?;
        }
        Ok(())
    }

    /// Whether the target stream accepts only JSON records. Also tells the user if `--stream` names
    /// one partition of a topic.
    async fn inspect(&self, client: &Client, global: &Global) -> CliResult<bool> {
        let Some(name) = self.stream.as_ref().or(self.topic.as_ref()) else { return Ok(false) };
        let found = client.run(&FindPartitions { topic: name.clone(), skip: u32::MAX }).await;
        let found = found.map_err(|error| lookup_failure(error.into_failure(), name))?;

        let (content_type, count) = found.map(|found| (found.content_type, found.count)).unwrap_or_default();
        if count > 1 && self.stream.is_some() {
            let advice = "--stream appends only to partition 0, --topic to the partition of each key";
            out::note(global, format_args!("{name} has {count} partitions; {advice}"));
        }
        Ok(is_json_type(&content_type))
    }

    fn input_format(&self) -> CliResult<InputFormat> {
        let mut headers = Headers::default();
        for header in self.headers.iter().map(|header| header.as_bytes()) {
            let wrong = || Failure::usage(format!("--header {:?} is not NAME=VALUE", String::from_utf8_lossy(header)));
            let at = memchr::memchr(b'=', header).ok_or_else(wrong)?;
            headers.push(&header[..at], Some(&header[at + 1..]));
        }

        let key = self.key.as_ref().map(|key| key.as_bytes().to_vec().into());
        let has_others = key.is_some() || !headers.is_empty() || self.whole || self.chunk.is_some();
        match (self.format, &self.key_from) {
            (Format::Raw, None) => Ok(InputFormat::Raw(RecordFields { key, headers, is_null: false })),
            (Format::Raw, Some(pointer)) => Ok(InputFormat::KeyFrom(pointer.clone(), headers)),
            (Format::Json, None) if !has_others => Ok(InputFormat::Json),
            (Format::Json, _) => Err(Failure::usage(
                "with --format json each line is a record with its own key and headers; leave out --key, --key-from, \
                 --header, --whole and --chunk",
            )),
        }
    }

    fn destination(&self) -> Destination {
        match (&self.topic, self.partition) {
            (None, _) => Destination::LogOrStream,
            (Some(_), Some(_)) => Destination::Partition,
            (Some(_), None) => Destination::Topic,
        }
    }

    /// Where and when the records of `--at` or `--in` are to be appended. `None` without these
    /// options, or if the target is neither a stream nor a topic.
    fn schedule(&self) -> Option<Schedule> {
        let (name, placement) = match self.only_stream() {
            Some(stream) => (stream, Placement::Stream),
            None => (self.topic.clone()?, Placement::ByKey),
        };
        Some(Schedule { name, placement, due: self.at.or(self.delay)?, lock: self.lock })
    }

    /// The name of the target stream, if all records go to the same stream.
    fn only_stream(&self) -> Option<String> {
        self.stream.clone().or_else(|| Some(partition_name(self.topic.as_ref()?, self.partition?)))
    }
}

fn nothing_acknowledged(failure: Failure) -> Failure {
    failure.with("acknowledged", Value::Null)
}

/// The error for a failed lookup of the target `name`. The node refuses a lookup outside the
/// client's scope as a read, but the user has asked for an append.
fn lookup_failure(mut failure: graven_protocol::Failure, name: &str) -> Failure {
    if let Some(allowed) = failure.json_details().get("allowed").and_then(|allowed| allowed.as_str()) {
        failure.message = format!("this client may not append to {name:?}: it is restricted to {allowed}");
    }
    failure.into()
}

/// Where the records go.
enum Route {
    Log,
    /// All records go to one stream or partition.
    Stream(NamedStream),
    /// The records go to a topic, and each record's key selects the partition.
    ByKey(TopicWriter),
}

impl Route {
    async fn appender(&self, client: &Client) -> CliResult<Appender> {
        Ok(match self {
            Route::Log => client.appender().await?,
            Route::Stream(stream) => stream.lazy_appender().await?,
            Route::ByKey(topic) => topic.lazy_appender().await?,
        })
    }

    async fn undo_creation(self) {
        match self {
            Route::Log => {}
            Route::Stream(stream) => stream.undo_creation().await,
            Route::ByKey(topic) => topic.undo_creation().await,
        }
    }
}

/// The task that sends the queued batches.
struct Sender {
    queue: Arc<Queue>,
    appender: Appender,
    sent: mpsc::Sender<Sent>,
}

impl Sender {
    async fn run(self, mut options: AppendOptions) -> Result<(), Halted> {
        let mut calls = Vec::new();
        while let Some(batch) = self.queue.take().await.map_err(Halted::Input)? {
            let result = self.appender.send_divided(batch, options, |sent| calls.push(sent)).await;
            options.expect = None;
            for sent in calls.drain(..) {
                // The receiver is dropped only when the command ends.
                let _ = self.sent.send(sent).await;
            }

            if let Err(error) = result {
                self.queue.stop();
                return Err(Halted::Sending(error));
            }
        }
        Ok(())
    }
}

/// The answers to the calls of the [`Sender`], in their order.
struct Answers {
    queued: mpsc::Receiver<Sent>,
    oldest: Option<Sent>,
}

impl Answers {
    /// The next call's partition and answer; `None` after the last call. Cancel-safe.
    async fn next(&mut self) -> Option<(u32, Result<Ack, AppendError>)> {
        if self.oldest.is_none() {
            self.oldest = self.queued.recv().await;
        }
        let answer = self.oldest.as_mut()?.await;
        self.oldest.take().map(|sent| (sent.partition(), answer))
    }
}

enum Halted {
    Input(Failure),
    Sending(AppendError),
}

struct Run {
    out: Out,
    acknowledged: Acknowledged,
    destination: Destination,
    progress: Progress,
    acks: bool,
    /// Where to request a receipt for each acknowledged batch; `None` without `--receipt`.
    receipts: Option<ReceiptSource>,
    json: bool,
    /// Whether a closed stdout has ended the input early.
    is_cut_off: bool,
}

struct ReceiptSource {
    client: Client,
    /// The target stream; `None` for the log.
    stream: Option<String>,
}

impl Run {
    /// Receives acknowledgements until every sent batch is acknowledged. After a signal, waits at
    /// most `grace` for the outstanding acknowledgements.
    async fn follow(
        &mut self,
        mut answers: Answers,
        sending: JoinHandle<Result<(), Halted>>,
        queue: &Queue,
        signals: &mut Signals,
        grace: Duration,
    ) -> CliResult {
        let mut stopping = false;
        let mut deadline = pin!(tokio::time::sleep(Duration::MAX));
        // A command that prints only a summary appends all input, even if stdout is closed.
        let watch = if self.acks || self.receipts.is_some() { self.out.watch() } else { None };

        loop {
            tokio::select! {
                biased;
                answer = answers.next() => match answer {
                    Some((partition, Ok(ack))) => self.on_ack(partition, &ack, queue).await?,
                    Some((_, Err(error))) => {
                        queue.stop();
                        return Err(error.into());
                    }
                    None => break,
                },
                () = signals.recv() => {
                    if stopping {
                        return Err(Failure::interrupted().with_outcome(Outcome::Unknown));
                    }
                    // At the first signal, stops sending but waits for the outstanding
                    // acknowledgements.
                    stopping = true;
                    queue.stop();
                    deadline.set(tokio::time::sleep(grace));
                }
                () = out::closed(watch.as_ref()) => self.on_closed_output(queue),
                () = &mut deadline, if stopping => return Err(Failure::interrupted().with_outcome(Outcome::Unknown)),
            }
        }

        match sending.await {
            Ok(Ok(())) if stopping => Err(Failure::interrupted()),
            Ok(Ok(())) if self.is_cut_off => Err(Failure::cut_off("the rest of the input was not appended")),
            Ok(Ok(())) => Ok(()),
            Ok(Err(Halted::Input(failure))) => Err(failure),
            Ok(Err(Halted::Sending(error))) => Err(error.into()),
            Err(error) => Err(Failure::internal(format!("the sending task ended: {error}"))),
        }
    }

    async fn on_ack(&mut self, partition: u32, ack: &Ack, queue: &Queue) -> CliResult {
        self.acknowledged.add(partition, ack);
        let records = self.acknowledged.records;
        self.progress.show(queue.bytes_read(), format_args!("{records} records acknowledged"));

        match self.print_ack(partition, ack).await {
            Err(Failure::StdoutClosed) => {
                self.on_closed_output(queue);
                Ok(())
            }
            // *Refused* would say that no further records were stored, but later batches may have
            // been sent already.
            printed => printed.map_err(|failure| failure.with_outcome(Outcome::Unknown)),
        }
    }

    async fn print_ack(&mut self, partition: u32, ack: &Ack) -> CliResult {
        if let Some(ReceiptSource { client, stream }) = &self.receipts {
            for first in (ack.first..=ack.last).step_by(RECEIPT_RECORDS_MAX as usize) {
                let count = (ack.last - first + 1).min(RECEIPT_RECORDS_MAX.into());
                self.out.json(&client.run(&IssueReceipt { stream: stream.clone(), offset: first, count }).await?)?;
            }
        }

        if !self.acks {
            return Ok(());
        }
        let mut call = Acknowledged::new(self.destination);
        call.add(partition, ack);
        call.print(&mut self.out, self.json)
    }

    /// Stops reading an input that may be endless. The batches in flight are still awaited, so that
    /// the error tells exactly what is stored.
    fn on_closed_output(&mut self, queue: &Queue) {
        if !queue.has_ended() {
            self.is_cut_off = true;
            queue.stop();
        }
    }
}
