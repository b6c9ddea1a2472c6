//! `graven snapshot`: application snapshots, stored beside the log.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::task::{Context, Poll};

use clap::{Args, Subcommand};
use graven_net::client::{Client, SnapshotEntry, SnapshotInfo, SnapshotReader, SnapshotState};
use graven_net::tls::UnixTime;
use graven_node::internals::UsersFile;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt, BufReader, ReadBuf};

use crate::Global;
use crate::context::{self, Signals};
use crate::error::{CliResult, ErrorCode, Failure, Outcome};
use crate::out::{self, Out, note, print_done};
use crate::progress::{BYTES, Progress};

/// Store, fetch and delete application snapshots, so that older records can be trimmed
#[derive(Debug, Args)]
pub(crate) struct Snapshot {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Store an application's state as of an offset
    #[command(
        after_help = "Example: graven snapshot put orders --offset 70000 orders.db\n\nReturns when a majority of the nodes has stored the snapshot. Records from that offset on cannot be trimmed until a newer snapshot is stored under the name, or the name is dropped."
    )]
    Put(Put),
    /// Write the newest snapshot with this name to stdout or to a file
    #[command(
        after_help = "Example: graven snapshot get orders --output orders.db\n\nContinue after the snapshot with `graven read --from OFFSET`. The offset is printed on stderr, and with --json and --output on stdout."
    )]
    Get {
        /// The name
        name: String,
        /// The file to write; it appears when it is complete. A new file is private
        #[arg(long, short, value_name = "FILE")]
        output: Option<PathBuf>,
    },
    /// List the snapshots and the nodes that have stored each
    List,
    /// Delete the snapshot with this name from all nodes
    #[command(after_help = "Example: graven snapshot drop orders\n\nThe name then no longer limits `graven trim`.")]
    Drop {
        /// The name
        name: String,
    },
}

#[derive(Debug, Args)]
struct Put {
    /// The application's name for its snapshots
    name: String,
    /// The state is the result of all records below this offset
    #[arg(long, value_name = "OFFSET")]
    offset: u64,
    /// The file with the state; stdin if omitted or `-`
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// Store the state even if it has no bytes
    #[arg(long)]
    allow_empty: bool,
}

impl Put {
    fn file(&self) -> Option<&Path> {
        self.file.as_deref().filter(|file| *file != Path::new("-"))
    }
}

/// Maximum number of attempts to upload a snapshot file. An upload fails if the leader is lost
/// meanwhile.
const PUT_TRIES: usize = 3;
const WRITE_BYTES: usize = 256 << 10;

impl Snapshot {
    pub(crate) fn run(&self, global: &Global) -> CliResult {
        match &self.action {
            Action::Put(args) => {
                // Checks the file before connecting, so that a mistyped file name is reported at
                // once.
                let size = args.file().map(regular_file_size).transpose()?.flatten();
                context::block_on(global, put(args, size, global))
            }
            Action::Get { name, output } => context::block_on(global, get(name, output.as_deref(), global)),
            Action::List => {
                let entries = context::with_client(global, async |client| Ok(client.snapshots().await?))?;
                list(&entries, global)
            }
            Action::Drop { name } => {
                context::with_client(global, async |client| Ok(client.drop_snapshot(name).await?))?;
                print_done(global, &json!({"name": name}), format_args!("the snapshot {name} is deleted"))
            }
        }
    }
}

/// The size of `file` if it is a regular file, which can be read again after a failed upload.
/// `None` for a pipe or a device.
fn regular_file_size(file: &Path) -> CliResult<Option<u64>> {
    let found = std::fs::metadata(file).map_err(|cause| unreadable(file, &cause))?;
    if found.is_dir() {
        return Err(Failure::usage(format!("{} is a directory; name a file", file.display())));
    }
    Ok(found.is_file().then_some(found.len()))
}

fn unreadable(file: &Path, cause: &io::Error) -> Failure {
    Failure::usage(format!("cannot read {}: {cause}; nothing was sent", file.display()))
}

async fn put(args: &Put, size: Option<u64>, global: &Global) -> CliResult {
    let mut signals = Signals::install()?;
    let client = signals.interrupt(context::connect(global)).await?;

    let mut tries = 0;
    let info = loop {
        tries += 1;
        let put = tokio::select! {
            put = put_once(&client, args, size, global) => put,
            () = signals.recv() => return Err(Failure::interrupted().with_outcome(Outcome::Unknown)),
        };
        match put {
            Ok(info) => break info,
            // Retry the upload only for a regular file, because a pipe cannot be read a second
            // time.
            Err(Failure::Error(error))
                if error.code == ErrorCode::Unavailable
                    && error.outcome == Outcome::Refused
                    && size.is_some()
                    && tries < PUT_TRIES =>
            {
                note(global, format_args!("{}; sending the file again", error.message));
            }
            Err(failure) => return Err(failure),
        }
    };

    let SnapshotInfo { name, offset, bytes, .. } = &info;
    let text = format!("stored {name}, {bytes} bytes: the state below offset {offset}").to_string();
    print_done(global, &to_json(&info), text)
}

async fn put_once(client: &Client, args: &Put, size: Option<u64>, global: &Global) -> CliResult<SnapshotInfo> {
    let path = args.file().unwrap_or(Path::new("stdin"));
    let input: Box<dyn AsyncRead + Send + Unpin> = match args.file() {
        Some(file) => Box::new(tokio::fs::File::open(file).await.map_err(|cause| unreadable(path, &cause))?),
        None => Box::new(tokio::io::stdin()),
    };

    // A program that fails before its first byte leaves an empty input, which must not replace the
    // last good state.
    let mut input = BufReader::new(input);
    if input.fill_buf().await.map_err(|cause| unreadable(path, &cause))?.is_empty() && !args.allow_empty {
        let next = "if the state really has no bytes, add --allow-empty";
        return Err(Failure::usage(format!("{} is empty, so nothing was stored; {next}", path.display())));
    }

    let body = Counted { inner: input, bar: Progress::new(global, size, BYTES) };
    Ok(client.put_snapshot_sized(&args.name, args.offset, size, body).await?)
}

async fn get(name: &str, output: Option<&Path>, global: &Global) -> CliResult {
    let mut signals = Signals::install()?;
    let client = signals.interrupt(context::connect(global)).await?;
    let open = async {
        // The list needs a leader. Without one, a node may send a snapshot that has been replaced.
        client.snapshots().await?;
        Ok(client.get_snapshot(name).await?)
    };
    let (info, reader) = signals.interrupt(open).await?;
    let mut body = Counted { inner: reader, bar: Progress::new(global, info.bytes, BYTES) };

    match output {
        None => {
            let mut out = Out::stdout()?;
            let copy = copy(&mut body, |bytes| {
                out.buffer().extend_from_slice(bytes);
                out.maybe_flush()
            });
            signals.interrupt(copy).await?;
            out.flush()?;
        }
        Some(path) => {
            let unwritable = |cause| Failure::usage(format!("cannot write {}: {cause}", path.display()));
            let mut file = UsersFile::create(path, 0o600).map_err(unwritable)?;

            let failed = |cause| Failure::io(format_args!("write {}", path.display()), &cause);
            signals.interrupt(copy(&mut body, |bytes| file.write_all(bytes).map_err(failed))).await?;
            file.publish().map_err(failed)?;
            if global.json {
                return out::print_json(&to_json(&info));
            }
        }
    }

    drop(body);
    let offset = info.offset;
    note(global, format_args!("the state below offset {offset}; continue with `graven read --from {offset}`"));
    Ok(())
}

async fn copy(body: &mut Counted<SnapshotReader>, mut write: impl FnMut(&[u8]) -> CliResult) -> CliResult {
    let mut bytes = vec![0; WRITE_BYTES];
    loop {
        match body.read(&mut bytes).await.map_err(read_failed)? {
            0 => return Ok(()),
            read => write(&bytes[..read])?,
        }
    }
}

/// Converts an error from reading a snapshot. Unwraps the cluster's own error if `cause` carries
/// one.
pub(crate) fn read_failed(cause: io::Error) -> Failure {
    let failure = cause.get_ref().and_then(|inner| inner.downcast_ref::<graven_protocol::Failure>()).cloned();
    failure.map_or_else(|| Failure::internal(format!("cannot read the snapshot: {cause}")), Failure::from)
}

fn to_json(info: &SnapshotInfo) -> Value {
    json!({
        "name": info.name,
        "id": format!("{:016x}", info.id),
        "offset": info.offset,
        "bytes": info.bytes,
        "digest": format!("{:016x}", info.digest),
        "timestamp": info.timestamp,
    })
}

fn list(entries: &[SnapshotEntry], global: &Global) -> CliResult {
    if entries.is_empty() && !global.json {
        note(global, "there are no snapshots; `graven snapshot put NAME --offset O FILE` stores one");
        return Ok(());
    }

    let to_json = |entry: &SnapshotEntry| {
        let mut value = to_json(&entry.info);
        value["state"] = json!(entry.state);
        value["held_by"] = json!(entry.held_by);
        value
    };
    out::print_result(global, &json!({"snapshots": entries.iter().map(to_json).collect::<Vec<_>>()}), || {
        let rows = entries.iter().map(|SnapshotEntry { info, state, held_by }| {
            let put = UnixTime(i64::try_from(info.timestamp / 1000).unwrap_or(0)).to_string();
            let state = if *state == SnapshotState::Committed { "committed" } else { "spreading" };
            let held_by = held_by.as_ref().map_or_else(|| "-".to_owned(), |nodes| nodes.join(" "));
            [info.name.clone(), info.offset.to_string(), info.bytes.to_string(), put, state.to_owned(), held_by]
        });
        out::table(&["NAME", "OFFSET", "BYTES", "PUT", "STATE", "HELD BY"], 6.., rows)
    })
}

/// A reader that updates a progress bar.
struct Counted<R> {
    inner: R,
    bar: Progress,
}

impl<R: AsyncRead + Unpin> AsyncRead for Counted<R> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let polled = Pin::new(&mut self.inner).poll_read(cx, buf);
        self.bar.add((buf.filled().len() - before) as u64);
        polled
    }
}
