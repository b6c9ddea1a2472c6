//! `graven cursor`: the read positions of consumers.

mod advance;
pub(crate) mod topic;

use std::path::Path;

use clap::{Args, Subcommand};
use graven_net::client::{
    Client, Consistency, CursorInfo, Item, NamedStream, Start, StreamCursor, SubscribeOptions, Unfinished,
};
use graven_net::tls::UnixTime;
use graven_net::wall_clock::now_ms;
use graven_node::render::range::{From, parse_from};
use graven_protocol::topic_work::CountPartitions;
use serde_json::{Value, json};

use self::advance::Target;
use crate::context::quoted;
use crate::error::{CliResult, ErrorCode, Failure};
use crate::{Global, context, out};

/// Show and set cursors, the named read positions of consumers
#[derive(Debug, Args)]
#[command(
    after_help = "A cursor is a name with the offset of the next record that its consumer reads. Consumers advance it, with this command or through the client library; that never moves it back. A cursor does not keep records from being trimmed, unless its stream has `--keep until-read`.\n\nExample: graven read --cursor billing --stream orders --follow"
)]
pub(crate) struct Cursor {
    #[command(subcommand)]
    action: Action,
    /// The stream whose cursor is meant; without it, the whole log
    #[arg(long, value_name = "NAME", global = true)]
    stream: Option<String>,
    /// The topic whose cursor is meant, in all partitions
    #[arg(long, value_name = "NAME", global = true, conflicts_with = "stream")]
    topic: Option<String>,
    /// Only this partition of the topic
    #[arg(long, value_name = "N", global = true)]
    partition: Option<u32>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Action {
    /// List the cursors with their offsets
    List {
        /// List the cursors of the log and of all streams
        #[arg(long, conflicts_with_all = ["stream", "topic"])]
        all: bool,
    },
    /// Show the lag of a cursor, and the records that workers have not finished
    #[command(after_help = "Example: graven cursor info billing --stream orders")]
    Info {
        /// The cursor
        name: String,
    },
    /// Print the offset of a cursor
    #[command(
        after_help = "Examples:\n  graven cursor get billing\n  graven read --from $(graven cursor get billing --default start)\n\nAn unknown cursor: exit 4, unless there is a default."
    )]
    Get {
        /// The cursor
        name: String,
        /// What to print if the cursor does not exist: an offset, start or end, as
        /// `graven read --from` takes them
        #[arg(long, value_name = "WHERE", value_parser = parse_default)]
        default: Option<String>,
    },
    /// Move a cursor forward, to an offset or past a record
    #[command(
        after_help = "Examples:\n  graven cursor advance billing 1000000\n  graven cursor advance billing 49-1799416800000 --stream orders\n\nA cursor that is further already stays there, and its offset is reported. An id creates a missing cursor; an offset creates only a cursor of the whole log. An offset beyond the end, or the id of a record that a drop or a restore has lost: exit 4."
    )]
    Advance {
        /// The cursor
        name: String,
        /// The offset of the next record to read, or the id of the last one that was handled
        #[arg(value_name = "OFFSET|ID", value_parser = Target::parse)]
        target: Target,
    },
    /// Set a cursor to any offset, also backwards; creates the cursor if needed
    #[command(
        after_help = "Example: graven cursor set billing 1000000\n\nAn offset beyond the end of the log: exit 4. Without --stream or --topic, a new cursor whose name a stream's cursor has: exit 2."
    )]
    Set {
        /// The cursor
        name: String,
        /// The next record to read: start, end, OFFSET or @TIME. For a whole topic, OFFSET is one
        /// of the log
        #[arg(value_name = "OFFSET", value_parser = parse_position)]
        offset: From,
    },
    /// Move records of a work queue to STREAM/failed, even if a worker holds them
    #[command(after_help = "Example: graven cursor skip billing 17 --stream orders")]
    Skip {
        /// The cursor
        name: String,
        /// The records
        #[arg(required = true, value_name = "OFFSET")]
        offsets: Vec<u64>,
    },
    /// Redeliver a work queue's waiting records now, without their delay
    #[command(after_help = "Example: graven cursor retry billing --stream orders")]
    Retry {
        /// The cursor
        name: String,
        /// The records' offsets; if omitted, all records that wait for redelivery
        #[arg(value_name = "OFFSET")]
        offsets: Vec<u64>,
    },
    /// Delete a cursor
    #[command(after_help = "Example: graven cursor drop billing\n\nAn unknown cursor: exit 4.")]
    Drop {
        /// The cursor
        name: String,
    },
}

impl Cursor {
    pub(crate) fn run(&self, global: &Global) -> CliResult {
        // Check for conflicting options here, because clap cannot detect conflicts between options
        // before and after the subcommand.
        if self.topic.is_some() && (self.stream.is_some() || matches!(self.action, Action::List { all: true })) {
            return Err(Failure::usage("--topic cannot be used with --stream or --all"));
        }
        if self.topic.is_none() && self.partition.is_some() {
            return Err(Failure::usage("--partition needs --topic"));
        }

        context::with_client(global, async |client| {
            let stream = match (&self.topic, self.partition) {
                (Some(topic), None) => return topic::run(&client, topic, &self.action, global).await,
                (Some(topic), Some(partition)) => Some(client.partition(topic, partition)),
                (None, _) => self.stream.as_ref().map(|stream| client.stream(stream)),
            };
            let stream = stream.as_ref();

            let print_offset = |name: &str, offset| {
                out::print_done(global, &to_json(name, offset), format_args!("cursor {name} is at {offset}"))
            };
            let of_stream = |name: &str| {
                let missing = || Failure::usage("work queues belong to streams; name one with --stream or --topic");
                stream.map(|stream| stream.cursor(name)).ok_or_else(missing)
            };
            let any = |name: &str| match stream {
                Some(stream) => AnyCursor::Stream(stream.cursor(name)),
                None => AnyCursor::Log(client.clone(), client.cursor(name)),
            };

            match &self.action {
                Action::List { all } => list(&client, stream, *all, global).await,
                Action::Info { name } => {
                    let info = any(name).info().await?.ok_or_else(|| unknown(name))?;
                    if let Some(stream) = stream {
                        topic::note_gaps_in_lag(&client, stream.name(), info.lag, global).await;
                    }
                    out::print_result(global, &info, || describe(&info))
                }
                Action::Get { name, default } => match (any(name).get().await?, default) {
                    (Some(offset), _) => out::print_result(global, &to_json(name, offset), || format!("{offset}\n")),
                    (None, Some(default)) => {
                        let offset = default.parse::<u64>().map_or_else(|_| json!(default), Value::from);
                        out::print_result(global, &json!({"name": name, "offset": offset}), || format!("{default}\n"))
                    }
                    (None, None) => Err(unknown(name)),
                },
                Action::Advance { name, target } => match stream {
                    None => print_offset(name, advance::in_log(&client, name, *target).await?),
                    Some(stream) => print_offset(name, advance::in_stream(&client, stream, name, *target).await?),
                },
                Action::Set { name, offset } => match any(name) {
                    AnyCursor::Log(_, cursor) => {
                        if cursor.get().await?.is_none() {
                            check_no_stream_has(&client, name).await?;
                        }
                        print_offset(name, cursor.set(log_offset(&client, *offset).await?).await?)
                    }
                    AnyCursor::Stream(cursor) => print_offset(name, cursor.set(start_of(*offset)).await?),
                },
                Action::Skip { name, offsets } => print_offset(name, of_stream(name)?.skip(offsets).await?),
                Action::Retry { name, offsets } => print_offset(name, of_stream(name)?.retry(offsets).await?),
                Action::Drop { name } => {
                    let offset = match any(name) {
                        AnyCursor::Log(_, cursor) => cursor.remove().await?.ok_or_else(|| unknown(name))?,
                        AnyCursor::Stream(cursor) => cursor.remove().await?,
                    };
                    let done = format!("cursor {name} is deleted; it was at {offset}");
                    out::print_done(global, &to_json(name, offset), done)
                }
            }
        })
    }
}

/// A cursor of the whole log or of a stream.
#[derive(Debug, Clone)]
enum AnyCursor {
    Log(Client, graven_net::client::Cursor),
    Stream(StreamCursor),
}

impl AnyCursor {
    async fn get(&self) -> CliResult<Option<u64>> {
        Ok(match self {
            AnyCursor::Log(_, cursor) => cursor.get().await?,
            AnyCursor::Stream(cursor) => cursor.get().await?,
        })
    }

    async fn info(&self) -> CliResult<Option<CursorInfo>> {
        let (client, cursor) = match self {
            AnyCursor::Log(client, cursor) => (client, cursor),
            AnyCursor::Stream(cursor) => return Ok(cursor.info().await?),
        };

        let Some(offset) = cursor.get().await? else { return Ok(None) };
        let bounds = client.bounds(Consistency::Linearizable, None).await?;
        let lag = bounds.next_offset.saturating_sub(offset);
        let mut info = CursorInfo { name: cursor.name().to_owned(), offset, lag, ..CursorInfo::default() };

        let oldest = offset.max(bounds.first_offset);
        if oldest < bounds.next_offset {
            // The rest of the log may be a gap, or be trimmed meanwhile.
            let mut options = SubscribeOptions::new(Start::Offset(oldest));
            options.until = Some(bounds.next_offset);
            options.skip_trimmed = true;
            let mut records = client.subscribe_with(options).await?;
            while let Some(item) = records.next().await {
                if let Item::Records(records) = item? {
                    info.lag_ms = records.iter().next().map_or(0, |first| now_ms().saturating_sub(first.timestamp));
                    break;
                }
            }
        }
        Ok(Some(info))
    }
}

pub(crate) fn start_of(from: From) -> Start {
    match from {
        From::Start => Start::Beginning,
        From::End => Start::End,
        From::Offset(offset) => Start::Offset(offset),
        From::Last(count) => Start::Last(count),
        From::Time(ms) => Start::Time(ms),
    }
}

async fn log_offset(client: &Client, from: From) -> CliResult<u64> {
    match from {
        From::Offset(offset) => Ok(offset),
        // A subscription would take the end of a node that lags.
        From::End => Ok(client.bounds(Consistency::Linearizable, None).await?.next_offset),
        from => Ok(client.subscribe(start_of(from)).await?.from()),
    }
}

/// Refuses to create a cursor of the whole log if a stream has one of that name, which the user
/// has probably meant.
async fn check_no_stream_has(client: &Client, name: &str) -> CliResult {
    let cursors = client.stream_cursors(None).await?;
    let Some(CursorInfo { stream, .. }) = cursors.into_iter().find(|cursor| cursor.name == name) else { return Ok(()) };

    let option = if client.run(&CountPartitions(stream.clone())).await? > 1 { "--topic" } else { "--stream" };
    Err(Failure::usage(format!(
        "the whole log has no cursor named {name}, but {stream:?} has; add `{option} {}`, or first create the log's \
         cursor with `graven cursor advance {name} 0`",
        quoted(Path::new(&stream))
    )))
}

async fn list(client: &Client, stream: Option<&NamedStream>, all: bool, global: &Global) -> CliResult {
    let of_log = match stream {
        Some(_) => Vec::new(),
        None => match client.cursors().await {
            // A client that is restricted to some streams may not list the whole log's cursors.
            // With `--all`, show only the cursors of the streams that the client may access.
            Err(error) if all && error.code() == ErrorCode::Forbidden => Vec::new(),
            cursors => cursors?,
        },
    };
    let of_streams = match stream {
        Some(stream) => stream.cursors().await?,
        None if all => client.stream_cursors(None).await?,
        None => Vec::new(),
    };

    let values = of_log.iter().map(|(name, offset)| to_json(name, *offset));
    let values = values.chain(of_streams.iter().map(graven_node::render::json_listed_cursor));
    out::print_list(global, "cursors", values, || {
        let rows = of_log.iter().map(|(name, offset)| [out::column(name), offset.to_string()]);
        let log = out::table(&["name", "offset"], 2.., rows);
        match (all, stream) {
            (false, None) => log,
            _ if of_log.is_empty() => table(&of_streams),
            _ => format!("{log}\n{}", table(&of_streams)),
        }
    })
}

pub(crate) fn table(cursors: &[CursorInfo]) -> String {
    let row = |cursor: &CursorInfo| {
        let numbers = [cursor.offset, cursor.lag, cursor.lag_ms / 1000, cursor.workers, cursor.failed]
            .map(|number| number.to_string());
        [&[out::column(&cursor.name), out::column(&cursor.stream)][..], &numbers].concat()
    };
    out::table(&["cursor", "stream", "offset", "lag", "lag_seconds", "workers", "failed"], 2.., cursors.iter().map(row))
}

fn describe(info: &CursorInfo) -> String {
    let unfinished: Vec<_> = info.unfinished.iter().map(|record| (None, record)).collect();
    table(std::slice::from_ref(info)) + &describe_unfinished(&unfinished, info.full)
}

/// Describes a work queue's first unfinished records. For a topic, includes each record's
/// partition.
pub(crate) fn describe_unfinished(records: &[(Option<u32>, &Unfinished)], is_full: bool) -> String {
    const SHOWN: usize = 20;
    let time = |ms: u64| UnixTime(i64::try_from(ms / 1000).unwrap_or(i64::MAX)).to_string();
    let row = |(partition, record): &(Option<u32>, &Unfinished)| {
        let Unfinished { offset, state, attempt, holder, since, until, error } = record;
        let cells = [
            offset.to_string(),
            state.clone(),
            attempt.to_string(),
            out::column(holder),
            time(*since),
            time(*until),
            out::column(error),
        ];
        partition.iter().map(u32::to_string).chain(cells).collect::<Vec<_>>()
    };

    let mut text = String::new();
    if let Some((partition, _)) = records.first() {
        let headings = ["partition", "offset", "state", "attempt", "holder", "since", "until", "error"];
        let headings = &headings[usize::from(partition.is_none())..];
        text += &format!("\n{}", out::table(headings, 0..0, records.iter().take(SHOWN).map(row)));
    }
    if records.len() > SHOWN {
        text += &format!("and {} more; --json shows them\n", records.len() - SHOWN);
    }
    if is_full {
        text += "no new records are given out until some of these are finished\n";
    }
    text
}

/// Validates `--default`. Its value is printed for use in `graven read --from`, so it must have the
/// syntax of `--from`.
fn parse_default(text: &str) -> Result<String, String> {
    parse_from(text).map(|_| text.to_owned())
}

fn parse_position(text: &str) -> Result<From, String> {
    let wrong = || format!("{text:?} is not start, end, OFFSET or @TIME");
    parse_from(text).and_then(|from| if matches!(from, From::Last(_)) { Err(wrong()) } else { Ok(from) })
}

fn to_json(name: &str, offset: u64) -> Value {
    json!({"name": name, "offset": offset})
}

pub(crate) fn unknown(name: &str) -> Failure {
    Failure::new(
        ErrorCode::OutOfRange,
        format!("no cursor is named {name}; `graven cursor list --all` shows all cursors"),
    )
}
