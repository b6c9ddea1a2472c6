//! `graven stream`: named parts of the log. Their records are appended and read with `--stream`.

pub(crate) mod topic_info;

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Args, Subcommand};
use graven_net::client::{
    Client, CursorInfo, Keep, RequestError, StreamAttributes, StreamChanges, StreamDetails, StreamRetention,
};
use graven_node::config::parse_duration;
use graven_node::render::range::parse_time;
use graven_node::render::topics::JsonWhole;
use graven_node::render::{JsonRetention, JsonStream, KeepBytes, exact_age, parse_keep, parse_keep_bytes};
use graven_protocol::archive::{IsCompacted, SetCompacted};
use graven_protocol::stream_retention::CreateStream;
use graven_protocol::topics::{CreateOnce, CreateTopic, PARTITIONS_MAX, split_partition};
use serde::Serialize;
use serde_json::json;

use self::topic_info::{TopicDetails, print_topics, topics};
use crate::error::{CliResult, ErrorCode, Failure};
use crate::{Global, context, out};

/// List, create, change and drop streams: parts of the log with offsets of their own
#[derive(Debug, Args)]
#[command(
    after_help = "An application that appends with `--stream NAME` and reads with `--stream NAME` sees no record of another one. A reader of the whole log sees the records of all streams, in one order.\n\nExample:\n  graven append --stream orders FILE\n  graven read --stream orders --follow"
)]
pub(crate) struct Stream {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List the streams with a prefix
    List {
        /// The prefix; without it all streams are listed
        #[arg(default_value = "")]
        prefix: String,
        /// Show each topic as one row, with the sums of its partitions
        #[arg(long)]
        topics: bool,
    },
    /// Create a stream with a type, retention or time to live; a first append also creates a stream
    #[command(
        after_help = "Example: graven stream create chat/42 --type text/plain --keep 7d\n\nIf it exists: exit 4. If an answer is lost, a new stream with the same settings counts as created."
    )]
    Create {
        /// The stream's name; slashes separate its parts
        name: String,
        /// The media type of its records, for readers over HTTP
        #[arg(long = "type", value_name = "TYPE", default_value = "")]
        content_type: String,
        /// Drop the stream after it has been unused for this long
        #[arg(long, value_name = "TIME", value_parser = parse_ttl, conflicts_with = "expires")]
        ttl: Option<u32>,
        /// Drop the stream at this time, as in 2027-01-31T12:00:00Z
        #[arg(long, value_name = "TIME", value_parser = parse_time)]
        expires: Option<u64>,
        /// Also create NAME/1 to NAME/N-1, which Kafka's clients see as partitions of one topic
        #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=PARTITIONS_MAX.into()))]
        partitions: u32,
        /// Remove old records whose keys have later ones; makes `--keep forever` the default
        #[arg(long)]
        compact: bool,
        #[command(flatten)]
        retention: Retention,
    },
    /// Change the retention, compaction, time to live or partitions of a stream
    #[command(
        group = clap::ArgGroup::new("change").args(["keep", "keep_read", "keep_bytes", "ttl", "compact", "no_compact", "partitions"]).multiple(true).required(true),
        after_help = "Example: graven stream set clicks --keep 1d --keep-bytes 10G\n\nRecords beyond the new limits are deleted within seconds."
    )]
    Set {
        /// The name
        name: String,
        #[command(flatten)]
        retention: Retention,
        /// Drop the stream after it has been unused for this long, or `never`; replaces --expires
        #[arg(long, value_name = "TIME", value_parser = |text: &str| (text != "never").then(|| parse_ttl(text)).transpose().map(Ttl))]
        ttl: Option<Ttl>,
        /// Remove old records whose keys have later ones; needs --keep while the stream follows the
        /// log's retention
        #[arg(long)]
        compact: bool,
        /// Turn compaction off
        #[arg(long, conflicts_with = "compact")]
        no_compact: bool,
        /// Add partitions until the topic has N; most keys then go to other partitions
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=PARTITIONS_MAX.into()))]
        partitions: Option<u32>,
    },
    /// Delete the oldest records of a stream, on all nodes
    #[command(after_help = "Example: graven stream trim clicks --before 5000\n\nAn offset beyond the end: exit 4.")]
    Trim {
        /// The stream, or with --partition the topic
        name: String,
        /// The partition to trim; a topic of several partitions needs it
        #[arg(long, value_name = "N")]
        partition: Option<u32>,
        /// The stream's new first offset
        #[arg(long, value_name = "OFFSET")]
        before: u64,
    },
    /// Show a stream, with the partitions and the groups of its topic
    Info {
        /// The name
        name: String,
    },
    /// Close a stream: it accepts no more records, and its readers stop at its end
    Close {
        /// The name
        name: String,
    },
    /// Drop a stream with its records, partitions and cursors; the name can be used anew
    Drop {
        /// The name
        name: String,
    },
}

#[derive(Debug, Args)]
struct Retention {
    /// How long to keep records: a duration, `forever`, `until-read` (by all cursors), or `log` (as
    /// long as the log)
    #[arg(long, value_name = "AGE", value_parser = parse_keep)]
    keep: Option<Keep>,
    /// Keep the newest records up to this size, or `all`
    #[arg(long, value_name = "SIZE", value_parser = parse_keep_bytes)]
    keep_bytes: Option<KeepBytes>,
    /// Keep records for this time after all cursors have passed them; implies `--keep until-read`
    #[arg(long, value_name = "AGE", value_parser = parse_duration)]
    keep_read: Option<Duration>,
}

impl Retention {
    fn keep(&self) -> CliResult<Option<Keep>> {
        match (self.keep, self.keep_read) {
            (keep, None) => Ok(keep),
            (None | Some(Keep::UntilRead), Some(Duration::ZERO)) => Ok(Some(Keep::UntilRead)),
            (None | Some(Keep::UntilRead), Some(age)) => Ok(Some(Keep::AfterRead(age))),
            (Some(_), Some(_)) => Err(Failure::usage("--keep-read goes only with --keep until-read")),
        }
    }
}

/// Parses a stream's time to live: how long the stream may stay unused before it is dropped.
/// Returns seconds.
fn parse_ttl(text: &str) -> Result<u32, String> {
    let seconds = parse_duration(text)?.as_secs();
    u32::try_from(seconds).ok().filter(|seconds| *seconds > 0).ok_or_else(|| format!("{text} is not from 1s to 49710d"))
}

/// A time to live in seconds; `None` for `never`.
#[derive(Debug, Clone, Copy)]
struct Ttl(Option<u32>);

#[derive(Serialize)]
struct JsonDetails<'a> {
    #[serde(flatten)]
    stream: JsonStream<'a>,
    first_offset: u64,
    #[serde(flatten)]
    retention: JsonRetention,
    compact: bool,
    cursors: &'a [CursorInfo],
    /// The partitions and consumer groups of the stream's topic.
    #[serde(flatten)]
    topic: JsonWhole<'a>,
}

impl JsonDetails<'_> {
    fn of<'a>(details: &'a StreamDetails, cursors: &'a [CursorInfo], topic: &'a TopicDetails) -> JsonDetails<'a> {
        JsonDetails {
            stream: JsonStream::of(&details.info),
            first_offset: details.first_offset,
            retention: JsonRetention::of(details.retention),
            compact: false,
            cursors,
            topic: topic.json(),
        }
    }

    fn table(&self) -> String {
        let JsonRetention { keep, keep_read_ms, keep_bytes, .. } = &self.retention;
        let size = keep_bytes.map_or_else(|| "all".to_owned(), out::human_size);
        let keep = keep_read_ms.map_or_else(|| keep.clone(), |ms| format!("until-read + {}", exact_age(ms)));
        let keep = if self.compact { keep + ", compacted" } else { keep };
        let row = [&row(&self.stream)[..], &[self.first_offset.to_string(), keep, size]].concat();
        let mut text = out::table(&[&HEADINGS[..], &["first_offset", "keep", "keep_bytes"]].concat(), 1..3, [row]);

        if !self.cursors.is_empty() {
            text += &format!("\n{}", crate::records::cursors::table(self.cursors));
        }
        text
    }
}

const HEADINGS: [&str; 5] = ["name", "next_offset", "bytes", "closed", "expires"];

fn row(stream: &JsonStream<'_>) -> [String; 5] {
    let unused = stream.ttl.map(|ttl| format!("{:?} after its last use", Duration::from_secs(ttl.into())));
    let expires = stream.expires.clone().or(unused).unwrap_or_else(|| "never".to_owned());
    let closed = if stream.closed { "yes" } else { "no" };
    [out::column(stream.name), stream.next_offset.to_string(), stream.bytes.to_string(), closed.to_owned(), expires]
}

impl Stream {
    pub(crate) fn run(&self, global: &Global) -> CliResult {
        context::with_client(global, async |client| self.action.run(&client, global).await)
    }
}

impl Action {
    async fn run(&self, client: &Client, global: &Global) -> CliResult {
        match self {
            Action::List { prefix, topics: true } => print_topics(client, prefix, global).await,
            Action::List { prefix, topics: false } => print_streams(client, prefix, global).await,
            Action::Create { name, content_type, ttl, expires, partitions, compact, retention } => {
                let attributes =
                    StreamAttributes { content_type: content_type.clone(), ttl_seconds: *ttl, expires_ms: *expires };
                let usual = if *compact { Keep::Forever } else { Keep::AsLog };
                let keep = retention.keep()?.unwrap_or(usual);
                let keep_bytes = retention.keep_bytes.and_then(|KeepBytes(bytes)| bytes);
                let retention = StreamRetention { keep, keep_bytes };

                let stream = CreateStream { name: name.clone(), attributes, is_closed: false, source: None, retention };
                let topic = CreateTopic { stream, partitions: *partitions, settings: BTreeMap::new() };
                create(client, topic, *compact).await?;
                out::print_done(global, &json!({"name": name}), format_args!("{name:?} is created"))
            }
            Action::Set { name, retention, ttl, compact, no_compact, partitions } => {
                let keep_bytes = retention.keep_bytes.map(|KeepBytes(bytes)| bytes);
                let ttl_seconds = ttl.map(|Ttl(seconds)| seconds);
                let changes = StreamChanges { keep: retention.keep()?, keep_bytes, ttl_seconds };
                if *compact && changes.keep.is_none() {
                    check_own_retention(client, name, keep_bytes).await?;
                }

                if let Some(partitions) = partitions {
                    client.stream(name).set_partitions(*partitions).await?;
                }
                if *compact || *no_compact {
                    client.run(&SetCompacted { name: name.clone(), is_on: *compact }).await?;
                }
                if changes != StreamChanges::default() {
                    client.stream(name).set(changes).await?;
                }
                out::print_done(global, &json!({"name": name}), format_args!("{name:?} is changed"))
            }
            Action::Trim { name, partition, before } => {
                let stream = partition.map_or_else(|| client.stream(name), |number| client.partition(name, number));
                let first = stream.trim(*before).await.map_err(|error| trim_failure(error, name))?;

                let name = stream.name();
                let done = format!("the first offset of {name:?} is {first}");
                out::print_done(global, &json!({"name": name, "first_offset": first}), done)
            }
            Action::Info { name } => {
                let details = client.stream(name).details().await?.ok_or_else(|| unknown(name))?;
                let cursors = client.partition(name, 0).cursors().await?;
                let topic = TopicDetails::of(client, name).await?;
                let compact = client.run(&IsCompacted(name.clone())).await?.unwrap_or(false);
                if compact && !global.json {
                    out::note(
                        global,
                        "`records` is a difference of offsets, and includes those that compaction has removed",
                    );
                }

                let details = JsonDetails { compact, ..JsonDetails::of(&details, &cursors, &topic) };
                out::print_result(global, &details, || details.table() + &topic.tables())
            }
            Action::Close { name } => {
                client.stream(name).close().await?;
                out::print_done(global, &json!({"name": name, "closed": true}), format_args!("{name:?} is closed"))
            }
            Action::Drop { name } => {
                client.stream(name).remove().await?;
                out::print_done(global, &json!({"name": name, "dropped": true}), format_args!("{name:?} is dropped"))
            }
        }
    }
}

/// Rewords the refusal of a topic's name, because `graven stream trim` has no `--topic`.
fn trim_failure(error: RequestError, name: &str) -> Failure {
    let Some(partitions) = error.failure().number("partitions") else { return error.into() };
    let message =
        format!("{name:?} is a topic of {partitions} partitions, each with its own offsets; name one with --partition");
    Failure::usage(message).with("partitions", partitions)
}

/// Refuses to compact a stream that follows the log's retention, or would once its size limit is
/// changed to `new_keep_bytes`.
async fn check_own_retention(client: &Client, name: &str, new_keep_bytes: Option<Option<u64>>) -> CliResult {
    let details = match client.stream(name).details().await {
        // The change is forbidden too, and its error names the right that the user needs.
        Err(error) if error.code() == ErrorCode::Forbidden => return Ok(()),
        found => found?.ok_or_else(|| unknown(name))?,
    };

    let StreamRetention { keep, keep_bytes } = details.retention;
    if keep == Keep::AsLog && (keep_bytes.is_none() || new_keep_bytes == Some(None)) {
        let message = format!(
            "{name:?} follows the log's retention, which would delete the latest values of its keys too; add \
             `--keep forever` to keep them, or `--keep log` to accept that"
        );
        return Err(Failure::new(ErrorCode::Conflict, message));
    }
    Ok(())
}

/// Creates a stream or topic, and fails if it exists.
async fn create(client: &Client, topic: CreateTopic, is_compacted: bool) -> CliResult {
    let exists = Failure::new(ErrorCode::Conflict, format!("there is a stream {:?} already", topic.stream.name));
    let is_own = client.run(&CreateOnce { topic, is_compacted, nonce: rand::random() }).await?;
    if is_own { Ok(()) } else { Err(exists) }
}

/// The JSON form of one stream in the output of `graven stream list`.
#[derive(Serialize)]
struct JsonListed<'a> {
    #[serde(flatten)]
    stream: JsonStream<'a>,
    #[serde(flatten)]
    place: Option<Place<'a>>,
}

/// A stream's topic and partition number, if the topic has several partitions.
#[derive(Serialize)]
struct Place<'a> {
    topic: &'a str,
    partition: u32,
    partitions: u32,
}

async fn print_streams(client: &Client, prefix: &str, global: &Global) -> CliResult {
    let streams = client.streams(prefix).await?;
    let has_numbers = streams.iter().any(|stream| split_partition(&stream.name).1 > 0);
    let topics = if has_numbers { topics(client, prefix).await? } else { Vec::new() };

    let place = |name: &str| {
        let count = |name: &str| {
            let at = topics.binary_search_by(|topic| topic.first.name.as_str().cmp(name)).ok()?;
            Some((topics[at].first.name.as_str(), topics[at].partitions))
        };
        let (topic, partition) = if count(name).is_some() { (name, 0) } else { split_partition(name) };
        let (topic, partitions) = count(topic).filter(|(_, partitions)| *partitions > 1)?;
        Some(Place { topic, partition, partitions })
    };

    let listed: Vec<_> =
        streams.iter().map(|info| JsonListed { stream: JsonStream::of(info), place: place(&info.name) }).collect();
    out::print_list(global, "streams", listed.iter().map(|entry| json!(entry)), || {
        if listed.iter().all(|entry| entry.place.is_none()) {
            return out::table(&HEADINGS, 1..3, listed.iter().map(|entry| row(&entry.stream)));
        }
        let row = |JsonListed { stream, place }: &JsonListed<'_>| {
            let place = place
                .as_ref()
                .map_or_else(|| "-".to_owned(), |place| format!("{} of {}", place.partition, place.partitions));
            [&row(stream)[..], &[place]].concat()
        };
        out::table(&[&HEADINGS[..], &["partition"]].concat(), 1..3, listed.iter().map(row))
    })
}

pub(crate) fn unknown(name: &str) -> Failure {
    Failure::new(ErrorCode::NotFound, format!("there is no stream {name:?}; `graven stream list` shows all"))
}
