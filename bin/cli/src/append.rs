//! `graven append`: appends lines of files or of stdin as records.
//!
//! A reading thread fills a [`Queue`] with batches of records, a task sends them, and [`Run`]
//! receives the acknowledgements in input order. However the command ends, the log contains a
//! prefix of the input, and the command reports which records were acknowledged.

use std::io::IsTerminal;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use graven_net::client::{Ack, AckStream, AppendError, AppendOptions, AppendSender, Client};
use graven_net::task;
use graven_net::task::JoinHandle;
use graven_node::handle::is_json_type;
use graven_protocol::audit::AUDIT_LEVEL;
use graven_protocol::receipts::{IssueReceipt, RECEIPT_RECORDS_MAX};
use serde::Serialize;
use serde_json::{Value, json};

use super::Global;
use super::context::{self, Signals};
use super::error::{CliResult, ErrorCode, Failure, Outcome};
use super::input::{self, Grouping, Queue, Split};
use super::out::{self, Out};
use super::progress::{BYTES, Progress};

/// Append records: the lines of files or of stdin
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  graven append /etc/services\n  tail -f app.log | graven append --acks")]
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
    /// Records in one atomic call [default: all that wait, up to 1M]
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
    /// Append to this stream, which is created if it does not exist; the offsets are its own
    #[arg(long, value_name = "NAME")]
    stream: Option<String>,
    /// Append only while the lock with this fence is held: $GRAVEN_FENCE under `graven lock`
    #[arg(long, value_name = "FENCE", value_parser = parse_fence)]
    lock: Option<u64>,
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
        // Opens all files before connecting, so that a mistyped file name fails before any record
        // is sent.
        let sources = input::open_all(&self.files)?;
        if (self.files.is_empty() || self.files == [PathBuf::from("-")]) && std::io::stdin().is_terminal() {
            out::note(global, "each line typed is a record; Ctrl-D ends");
        }
        context::block_on(global, self.append(global, sources))
    }

    async fn append(&self, global: &Global, sources: Vec<input::Source>) -> CliResult {
        let nothing = |failure: Failure| failure.with("acknowledged", Value::Null);
        let mut signals = Signals::install()?;
        let client = signals.interrupt(context::connect(global)).await.map_err(nothing)?;
        let limit = client.max_record_bytes();
        let cut = match (self.whole, self.chunk) {
            (true, _) => Split::Whole,
            (_, Some(size)) if size > limit => {
                let message = format!("--chunk {size} is more than max_record_bytes ({limit}); nothing was sent");
                return Err(nothing(Failure::new(ErrorCode::TooLarge, message).with("limit", limit)));
            }
            (_, Some(size)) => Split::Chunks(size),
            _ => Split::Lines,
        };
        if self.receipt {
            signals.interrupt(check_receipts(&client)).await.map_err(nothing)?;
        }
        let appender = async {
            Ok(match &self.stream {
                Some(name) => client.stream(name).appender().await?,
                None => client.appender().await?,
            })
        };
        let appender = signals.interrupt(appender).await.map_err(nothing)?;
        let takes_json = signals.interrupt(self.takes_json(&client)).await.map_err(nothing)?;
        let cut = if takes_json { cut.for_json() } else { cut };
        let (sender, acks) = appender.split();
        let under_lock = async {
            match self.lock {
                Some(fence) => Ok(client.under_lock(fence).await?),
                None => Ok(AppendOptions::default()),
            }
        };
        let options = signals.interrupt(under_lock).await.map_err(nothing)?;
        let size = sources.iter().map(|source| source.size).sum::<Option<u64>>();
        let queue = Queue::start(sources, cut, Grouping { records: self.batch, max_record_bytes: limit })?;
        let sending = task::spawn(send(Arc::clone(&queue), sender, AppendOptions { expect: self.expect, ..options }));
        let mut run = Run {
            out: Out::stdout()?,
            acknowledged: Acknowledged::default(),
            progress: Progress::new(global, size, BYTES),
            acks: self.acks,
            receipts: self.receipt.then(|| (client.clone(), self.stream.clone())),
            json: global.json,
        };
        let result = run.follow(acks, sending, &queue, &mut signals, global.timeout).await;
        let Run { mut out, acknowledged, progress, .. } = run;
        drop(progress);
        match result {
            // With --acks, each offset range was already printed when it was acknowledged.
            Ok(()) if self.acks || self.receipt => Ok(()),
            // The records are stored even if the summary cannot be printed, so such an error must
            // not report the append as refused.
            Ok(()) => acknowledged.print(&mut out, global.json).map_err(|failure| match failure {
                Failure::StdoutClosed => Failure::StdoutClosed,
                failure => acknowledged.add_to(failure.with_outcome(Outcome::Unknown)),
            }),
            Err(Failure::StdoutClosed) => Err(Failure::StdoutClosed),
            Err(failure) => Err(acknowledged.add_to(failure)),
        }
    }

    /// Whether the records go to a stream that takes only JSON values.
    async fn takes_json(&self, client: &Client) -> CliResult<bool> {
        let Some(name) = &self.stream else { return Ok(false) };
        Ok(client.stream(name).info().await?.is_some_and(|info| is_json_type(&info.attributes.content_type)))
    }
}

/// Fails if the cluster gives no receipts, before anything is appended.
async fn check_receipts(client: &Client) -> CliResult {
    if client.status().await.nodes.iter().any(|node| node.feature_level >= Some(AUDIT_LEVEL)) {
        return Ok(());
    }
    let message =
        format!("receipts need feature level {AUDIT_LEVEL}; upgrade all nodes, then `graven member finish-upgrade`");
    Err(Failure::new(ErrorCode::Unavailable, message))
}

async fn send(queue: Arc<Queue>, mut sender: AppendSender, mut options: AppendOptions) -> Result<(), Halted> {
    while let Some(batch) = queue.take().await.map_err(Halted::Input)? {
        let sent = sender.send_with(batch, options).await;
        options.expect = None;
        if let Err(error) = sent {
            queue.stop();
            return Err(Halted::Sending(error));
        }
    }
    Ok(())
}

enum Halted {
    Input(Failure),
    Sending(AppendError),
}

struct Run {
    out: Out,
    acknowledged: Acknowledged,
    progress: Progress,
    acks: bool,
    /// With `--receipt`: the client, and the stream if there is one.
    receipts: Option<(Client, Option<String>)>,
    json: bool,
}

impl Run {
    /// Receives acknowledgements until every sent batch has one. After a signal, waits at most
    /// `grace` for the outstanding ones.
    async fn follow(
        &mut self,
        mut acks: AckStream,
        sending: JoinHandle<Result<(), Halted>>,
        queue: &Queue,
        signals: &mut Signals,
        grace: Duration,
    ) -> CliResult {
        let mut stopping = false;
        let mut deadline = pin!(tokio::time::sleep(Duration::MAX));
        // With --acks, a closed stdout ends the command. Without --acks, the whole input is still
        // appended, and only the final summary is lost.
        let watch = if self.acks { self.out.watch() } else { None };
        loop {
            tokio::select! {
                biased;
                ack = acks.next() => match ack {
                    Some(Ok(ack)) => self.on_ack(&ack, queue).await?,
                    Some(Err(error)) => {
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
                () = out::closed(watch.as_ref()) => {
                    queue.stop();
                    return Err(Failure::StdoutClosed);
                }
                () = &mut deadline, if stopping => return Err(Failure::interrupted().with_outcome(Outcome::Unknown)),
            }
        }
        match sending.await {
            Ok(Ok(())) if stopping => Err(Failure::interrupted()),
            Ok(Ok(())) => Ok(()),
            Ok(Err(Halted::Input(failure))) => Err(failure),
            Ok(Err(Halted::Sending(error))) => Err(error.into()),
            Err(error) => Err(Failure::internal(format!("the sending task ended: {error}"))),
        }
    }

    async fn on_ack(&mut self, ack: &Ack, queue: &Queue) -> CliResult {
        self.acknowledged.add(ack);
        let records = self.acknowledged.records;
        self.progress.show(queue.bytes_read(), format_args!("{records} records acknowledged"));
        if let Some((client, stream)) = &self.receipts {
            // Later calls may be stored too, so a failure here must not say "refused".
            let unknown = |failure: Failure| failure.with_outcome(Outcome::Unknown);
            for first in (ack.first..=ack.last).step_by(RECEIPT_RECORDS_MAX as usize) {
                let count = (ack.last - first + 1).min(RECEIPT_RECORDS_MAX.into());
                let receipt = client.run(&IssueReceipt { stream: stream.clone(), offset: first, count }).await;
                self.out.json(&receipt.map_err(|error| unknown(error.into()))?).map_err(unknown)?;
            }
        }
        if !self.acks {
            return Ok(());
        }
        let mut call = Acknowledged::default();
        call.add(ack);
        call.print(&mut self.out, self.json)
    }
}

/// The offsets and number of acknowledged records, of one batch or of the whole input so far.
#[derive(Default, Serialize)]
struct Acknowledged {
    first: Option<u64>,
    last: Option<u64>,
    records: u64,
    term: Option<u64>,
}

impl Acknowledged {
    fn add(&mut self, ack: &Ack) {
        self.first.get_or_insert(ack.first);
        self.last = Some(ack.last);
        self.records += ack.records;
        self.term = Some(ack.term);
    }

    /// Prints the acknowledged offsets as `FIRST..LAST` or as JSON. The text form prints nothing if
    /// no record was acknowledged.
    fn print(&self, out: &mut Out, json: bool) -> CliResult {
        match (self.first, self.last) {
            _ if json => out.json(self),
            (Some(first), Some(last)) => out.line(&format!("{first}..{last}")),
            _ => Ok(()),
        }
    }

    /// Adds the acknowledged offsets to the error that ended the command, so that the user knows
    /// which records are stored.
    fn add_to(&self, failure: Failure) -> Failure {
        let (value, text) = match (self.first, self.last) {
            (Some(first), Some(last)) => (
                json!({"first": first, "last": last, "records": self.records}),
                format!("acknowledged before that: {first}..{last} ({} records)", self.records),
            ),
            _ => (Value::Null, "nothing was acknowledged".to_owned()),
        };
        let mut failure = failure.with("acknowledged", value);
        if let Failure::Error(error) = &mut failure {
            error.message = format!("{}; {text}", error.message);
        }
        failure
    }
}
