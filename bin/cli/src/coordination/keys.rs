//! `graven key`: a replicated key-value store.

use std::ffi::OsString;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Termination};
use std::time::Duration;

use clap::{Args, Subcommand};
use graven_net::client::{Client, If, KeyChange};
use graven_node::config::parse_ttl;
use graven_node::render::{CHANGES_BYTES_MAX, JsonKey, parse_changes};
use serde_json::json;

use crate::context::Signals;
use crate::coordination::locks;
use crate::error::{CliResult, ErrorCode, Failure};
use crate::{Global, context, guard, out};

/// Read, change and watch keys, for configuration and service discovery
#[derive(Debug, Args)]
#[command(
    after_help = "A key has a value and a revision: the number of the change that made it. All changes of all keys are counted together. A value has up to 1 MiB, all keys together 32 MiB.\n\nExample:\n  graven key put db/url postgres://db-1\n  graven key get db/url\n  graven key watch db/"
)]
pub(crate) struct Key {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Set the value of a key
    #[command(
        after_help = "Examples:\n  graven key put db/url postgres://db-2 --if 42\n  graven key put services/web/1 host-1:80 -- ./serve\n\nA key with another revision: exit 4. With a command, the key replaces one that was there, and is deleted when the command ends; the exit status is that of the command, as for `graven lock`."
    )]
    Put {
        /// The key
        key: String,
        /// The value; `-` reads it from stdin
        value: String,
        /// Only if the key has this revision; 0: only if there is no such key
        #[arg(long = "if", value_name = "REVISION")]
        revision: Option<u64>,
        /// With a command: how long the key stays when this host cannot reach the cluster any more
        #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_ttl, requires = "command")]
        ttl: Duration,
        /// Keep the key only while this command runs
        #[arg(last = true)]
        command: Vec<OsString>,
    },
    /// Change several keys at once: all of them or none
    #[command(
        after_help = "Each line is a JSON object: {\"key\":K,\"value\":V,\"if\":REVISION}. \"base64\" replaces \"value\" for bytes, \"value\":null deletes the key, and \"if\" is optional. Prints the revision of the last change.\n\nExample:\n  printf '%s\\n' '{\"key\":\"a\",\"value\":\"1\"}' '{\"key\":\"b\",\"value\":null,\"if\":17}' | graven key apply\n\nA key with another revision: exit 4."
    )]
    Apply {
        /// The file with the changes; `-` is stdin
        #[arg(default_value = "-")]
        file: PathBuf,
    },
    /// Print the value of a key
    #[command(
        after_help = "Examples:\n  graven key get db/url\n  graven key get --no-newline app/logo > logo.png\n\nAn unknown key: exit 4."
    )]
    Get {
        /// The key
        key: String,
        /// Print exactly the bytes of the value
        #[arg(long)]
        no_newline: bool,
    },
    /// Delete a key
    #[command(after_help = "Example: graven key delete db/url\n\nAn unknown key: exit 4.")]
    Delete {
        /// The key
        key: String,
        /// Only if the key has this revision
        #[arg(long = "if", value_name = "REVISION")]
        revision: Option<u64>,
    },
    /// List the keys with a prefix
    #[command(after_help = "Example: graven key list db/\n\nLong values are cut; --json has them whole.")]
    List {
        /// The prefix; without it all keys are listed
        #[arg(default_value = "")]
        prefix: String,
    },
    /// Print a line for each change of the keys with a prefix
    #[command(
        after_help = "Example: graven key watch db/\n\nEach line has the revision, `put` or `delete`, the key, and the value as a JSON string. Changes that the cluster no longer stores: exit 4, with the first revision from which to continue."
    )]
    Watch {
        /// The prefix; without it all keys are watched
        #[arg(default_value = "")]
        prefix: String,
        /// Begin after this revision, instead of now
        #[arg(long, value_name = "REVISION")]
        from: Option<u64>,
    },
}

impl Key {
    pub(crate) fn program(&self) -> &[OsString] {
        match &self.action {
            Action::Put { command, .. } => guard::without_escape(command),
            _ => &[],
        }
    }

    pub(crate) fn run(&self, global: &Global) -> CliResult<ExitCode> {
        let command = self.program();
        if let Action::Put { key, value, revision, ttl, .. } = &self.action
            && !command.is_empty()
        {
            guard::check_program(command)?;
            let value = value_of(value)?;
            return context::with_client(global, async |client| {
                let mut signals = Signals::install()?;
                let session = signals.interrupt(async { Ok(client.session(*ttl).await?) }).await?;
                let put = async { Ok(session.put(key, value, condition(*revision)).await?) };
                let ended = match signals.interrupt(put).await {
                    Ok(_) => guard::run(global, &session, *ttl, None, command, &mut signals).await,
                    Err(failure) => Err(failure),
                };
                locks::end(global, session, *ttl).await;
                ended
            });
        }
        self.run_action(global).map(Termination::report)
    }

    fn run_action(&self, global: &Global) -> CliResult {
        match &self.action {
            Action::Put { key, value, revision, .. } => {
                let value = value_of(value)?;
                context::with_client(global, async |client| {
                    let revision = client.put(key, value, condition(*revision)).await?;
                    let done = json!({"key": key, "revision": revision});
                    out::print_done(global, &done, format_args!("{key:?} is at revision {revision}"))
                })
            }
            Action::Apply { file } => {
                let changes = parse_changes(&read_changes(file, CHANGES_BYTES_MAX)?).map_err(Failure::usage)?;
                context::with_client(global, async |client| {
                    let revision = client.apply(changes).await?;
                    out::print_result(global, &json!({"revision": revision}), || format!("{revision}\n"))
                })
            }
            Action::Get { key, no_newline } => context::with_client(global, async |client| {
                let found = client.get(key).await?.ok_or_else(|| unknown(key))?;
                if global.json {
                    return out::print_json(&JsonKey::of(&found));
                }

                let mut out = out::Out::stdout()?;
                out.buffer().extend_from_slice(&found.value.unwrap_or_default());
                if !no_newline {
                    out.buffer().push(b'\n');
                }
                out.flush()
            }),
            Action::Delete { key, revision } => context::with_client(global, async |client| {
                let revision = client.delete(key, condition(*revision)).await?;
                if revision == 0 {
                    return Err(unknown(key));
                }
                let done = json!({"key": key, "revision": revision});
                out::print_done(global, &done, format_args!("{key:?} is deleted, at revision {revision}"))
            }),
            Action::List { prefix } => context::with_client(global, async |client| {
                let list = client.list(prefix).await?;
                let keys = out::JsonRows(list.keys.iter().map(JsonKey::of));
                out::print_result(global, &JsonList { keys, revision: list.revision }, || {
                    let rows = list
                        .keys
                        .iter()
                        .map(|key| [out::column(&key.key), key.revision.to_string(), beginning(value(key))]);
                    out::table(&["key", "revision", "value"], 1..2, rows)
                })
            }),
            Action::Watch { prefix, from } => {
                context::with_client(global, async |client| watch(&client, prefix, *from, global).await)
            }
        }
    }
}

#[derive(serde::Serialize)]
struct JsonList<Keys> {
    keys: Keys,
    revision: u64,
}

/// Prints each change of the keys with `prefix`, after the revision `from` or from now on.
async fn watch(client: &Client, prefix: &str, from: Option<u64>, global: &Global) -> CliResult {
    let from = match from {
        Some(revision) => revision,
        None => client.keys_revision().await?,
    };
    let mut out = out::Out::stdout()?;
    let gone = out.watch();
    let mut changes = client.watch(prefix, from).await?;

    loop {
        let change = tokio::select! {
            change = changes.next() => change,
            () = out::closed(gone.as_ref()) => return Err(Failure::StdoutClosed),
        };
        let Some(change) = change.transpose()? else { return Ok(()) };

        if global.json {
            out.json(&JsonKey::of(&change))?;
        } else {
            let KeyChange { key, revision, .. } = &change;
            let what = if change.value.is_some() { "put" } else { "delete" };
            out.line(format!("{revision} {what} {} {}", out::column(key), value(&change)).trim_end())?;
        }
    }
}

fn condition(revision: Option<u64>) -> If {
    revision.map_or(If::Any, If::Revision)
}

pub(crate) fn read_changes(file: &Path, limit: usize) -> CliResult<Vec<u8>> {
    let unreadable = |cause| Failure::usage(format!("cannot read {}: {cause}", file.display()));
    let input: Box<dyn std::io::Read> = if file == Path::new("-") {
        Box::new(std::io::stdin())
    } else {
        Box::new(std::fs::File::open(file).map_err(unreadable)?)
    };

    let mut lines = Vec::new();
    input.take(limit as u64 + 1).read_to_end(&mut lines).map_err(unreadable)?;
    if lines.len() > limit {
        let message = format!("the changes have more than {limit} bytes; apply fewer at once");
        return Err(Failure::new(ErrorCode::TooLarge, message));
    }
    Ok(lines)
}

/// The value that an argument stands for: the argument itself, or stdin for `-`.
fn value_of(argument: &str) -> CliResult<Vec<u8>> {
    if argument != "-" {
        return Ok(argument.into());
    }

    let mut value = Vec::new();
    let read = std::io::stdin().lock().take(VALUE_BYTES_READ).read_to_end(&mut value);
    read.map_err(|cause| Failure::new(ErrorCode::Usage, format!("the value cannot be read from stdin: {cause}")))?;
    Ok(value)
}

/// Maximum bytes read from stdin for a value. This is one byte more than the cluster allows, so
/// that an oversized value is refused rather than truncated.
const VALUE_BYTES_READ: u64 = (1 << 20) + 1;

/// Formats a value as a JSON string, so that it cannot contain a newline.
fn value(change: &KeyChange) -> String {
    let Some(value) = &change.value else { return String::new() };
    match std::str::from_utf8(value) {
        Ok(text) => serde_json::Value::from(text).to_string(),
        Err(_) => format!("{} bytes", value.len()),
    }
}

/// Truncates a long value for a table.
fn beginning(value: String) -> String {
    match value.char_indices().nth(TABLE_CHARS) {
        Some((at, _)) => format!("{}..", &value[..at]),
        None => value,
    }
}

const TABLE_CHARS: usize = 64;

fn unknown(key: &str) -> Failure {
    Failure::new(ErrorCode::OutOfRange, format!("there is no key {key:?}; `graven key list` shows all keys"))
}
