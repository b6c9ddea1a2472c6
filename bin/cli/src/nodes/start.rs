//! `graven start`: runs one node in the foreground.

use std::fmt::Display;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use graven_node::config::{LogFormat, LogSection, NodeConfig};
use graven_node::init::cold_copy::{OVER_NEWER_FILES, UNFINISHED_COPY, mixed_copies_advice};
use graven_node::init::recover::newest_place;
use graven_node::start::daemon::{DaemonError, Options};
use graven_node::{Fatal, StartError};
use graven_replica::Alarm;
use graven_replica::disk::restore::RestoreError;
use graven_snapshot::RELEASED_FILE;
use graven_wal::OpenError;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::prelude::*;

use super::credentials;
use super::node_log::{self, NodeLog};
use super::permissions::Denied;
use crate::Global;
use crate::context::{in_use, node_config, quoted};
use crate::error::{CliResult, ErrorCode, Failure, line_of};
use crate::records::append::input::raise_open_files_limit;
use crate::recovery::recover::interrupted_recovery;

/// Run one node in the foreground
#[derive(Debug, Args)]
#[command(
    after_help = "Example: graven start --config cluster/n1/graven.toml\n\nPrints `ready` once the node has recovered and listens, and logs to stderr. At SIGTERM the node transfers its leadership, syncs and exits; a second signal ends it at once."
)]
pub(crate) struct Start {
    /// The node's graven.toml
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Shut down gracefully when stdin closes, so that `graven dev` leaves no nodes behind
    #[arg(long, hide = true)]
    exit_with_stdin: bool,
}

impl Start {
    /// Runs the node until it stops. A fatal error is printed through the log's writing thread, so
    /// that a full stderr pipe cannot block the exit.
    pub(crate) fn run(&self, global: &Global) -> CliResult<ExitCode> {
        // Huge pages would multiply an idle node's memory. Best effort, before any thread starts.
        #[cfg(target_os = "linux")]
        let _ = rustix::thread::disable_transparent_huge_pages(true);

        let log = NodeLog::start().map_err(|cause| Failure::internal(format!("cannot start a thread: {cause}")))?;
        let ended = self.run_node(global, &log);
        let last = match &ended {
            Err(Failure::Error(error)) => Some(line_of(error, global.json)),
            _ => None,
        };
        log.finish(last);
        Ok(ExitCode::from(ended.map_or_else(|failure| failure.status(), |()| 0)))
    }

    fn run_node(&self, global: &Global, log: &NodeLog) -> CliResult {
        let config = node_config(&self.config)?;
        write_log(&config.log, global, log)?;
        if let Some(warning) = crate::usage::version::SLOW_BUILD {
            tracing::warn!("{warning}");
        }

        // Checks for an interrupted `graven recover` before loading the certificates, because the
        // recovery may have replaced only some of the certificates.
        if let Some(remedy) = interrupted_recovery(&config) {
            let dir = config.data_dir.display();
            return Err(Failure::config(format!("{dir}: a recovery was interrupted; {remedy}")));
        }

        let replacement = Replacement::of(&config);
        // Each TCP connection needs a file descriptor, and the default limit is low.
        raise_open_files_limit();
        let mut options = Options::default();
        options.exit_with_stdin = self.exit_with_stdin;
        options.on_hangup = Some(node_log::reopen);
        options.lines_dropped = Some(node_log::dropped);
        let daemon = global.daemon.ok_or_else(|| Failure::internal("this program cannot run a node"))?;
        daemon(config.clone(), options).map_err(|error| failure(&error, &config, &replacement))
    }
}

fn failure(error: &DaemonError, config: &NodeConfig, replacement: &Replacement) -> Failure {
    if let Some(denied) = denial(error, config) {
        return denied.failure(error);
    }

    let data_dir = &config.data_dir;
    match error {
        DaemonError::Start(StartError::Log { source, .. }) => log_failure(source, config, replacement),
        DaemonError::Start(StartError::Tls(cause)) => match credentials::for_unusable(config, cause) {
            Some(remedy) => Failure::config(format!("{error}; {remedy}")),
            None => Failure::config(error),
        },
        DaemonError::Start(StartError::Bucket { .. }) => Failure::config(error),
        DaemonError::Start(StartError::WrongCertificate { file, reason }) => {
            Failure::config(format!("{}: {reason}; {}", file.display(), credentials::for_foreign(config)))
        }

        // A restart cannot fix outdated software or a copied data directory. These errors get exit
        // status 2, after which supervisors do not restart the node.
        DaemonError::Start(StartError::FeatureLevel { .. }) => Failure::config(error),
        DaemonError::Fatal(Fatal::FeatureLevel { .. } | Fatal::Disowned { .. }) => Failure::config(error),
        // A socket cannot be bound: the address is in use, or does not belong to this host. Both
        // causes may be temporary, so supervisors restart the node.
        DaemonError::Start(StartError::Peers(_) | StartError::Clients(_)) => {
            Failure::new(ErrorCode::Unavailable, error)
        }

        DaemonError::Start(StartError::Restore { source: RestoreError::Shortened { .. }, .. }) => {
            let repair = format!("graven wal repair {} --accept-data-loss", quoted(data_dir));
            let alone = format!("a node without peers accepts the loss with `{repair}`");
            replacement.of_damaged(format!("{error}; {UNFINISHED_COPY}; {OVER_NEWER_FILES}; {alone}"), WITH_LEADER)
        }
        DaemonError::Start(StartError::Restore { source: RestoreError::Contradicted { .. }, .. }) => {
            replacement.of_damaged(format!("{error}; {}", mixed_copies_advice()), WITH_LEADER)
        }
        DaemonError::Start(StartError::Read { .. } | StartError::Restore { .. }) => {
            replacement.of_damaged(format!("{error}; {UNFINISHED_COPY}; {FROM_BACKUP}"), WITH_LEADER)
        }
        DaemonError::Start(StartError::Unmendable { alone, .. }) if !data_dir.join(RELEASED_FILE).exists() => {
            let lost = format!("the file `{RELEASED_FILE}` is missing too, so trimmed segments count as lost");
            let what = format!("{error}; {lost}; {UNFINISHED_COPY}");
            if *alone {
                Failure::new(ErrorCode::Damaged, format!("{what}; {FROM_BACKUP}"))
            } else {
                replacement.of_damaged(what, "if you cannot put it back, ")
            }
        }
        DaemonError::Start(StartError::Unmendable { dir, alone: true, .. }) => {
            let dir = dir.display();
            let next = format!(
                "`graven wal repair {dir} --accept-data-loss` ends the log before the damage and keeps the rest in a separate directory"
            );
            Failure::new(
                ErrorCode::Damaged,
                format!("{error}; {UNFINISHED_COPY}; {OVER_NEWER_FILES}; otherwise {next}; {FIRST_SEGMENT}"),
            )
        }
        // The node's log differs from another node's. The node must stay down: after a restart it
        // would serve records that no other node has.
        DaemonError::Fatal(Fatal::Alarm(Alarm::Diverged { .. })) | DaemonError::Start(StartError::Diverged { .. }) => {
            replacement.of_damaged(error, "if this node's log is the wrong one, ")
        }
        DaemonError::Start(StartError::Unmendable { .. }) => {
            replacement.of_damaged(format!("{error}; {UNFINISHED_COPY}; {OVER_NEWER_FILES}"), WITH_LEADER)
        }
        DaemonError::Start(StartError::InDoubt { .. }) => replacement.of_damaged(error, WITH_LEADER),

        _ => Failure::internal(format!("{error} (data directory {})", data_dir.display())),
    }
}

/// The words that precede the advice to replace a damaged node.
const WITH_LEADER: &str = "if the other nodes have a leader, ";
const FROM_BACKUP: &str = "a node without peers needs its missing files back, or `graven restore`";
const FIRST_SEGMENT: &str = "no repair replaces the log's first segment: put it back, or use `graven restore`";

/// The denied call on one of the node's files that has caused `error`, if any.
fn denial(error: &DaemonError, config: &NodeConfig) -> Option<Denied> {
    match error {
        DaemonError::Start(StartError::Tls(cause)) => Denied::of_tls(cause),
        DaemonError::Start(cause @ (StartError::Log { .. } | StartError::Restore { .. })) => {
            Denied::of_data(&config.data_dir, cause)
        }
        DaemonError::Fatal(fatal) => Denied::of_data(&config.data_dir, fatal.disk_error()?),
        _ => None,
    }
}

/// The shell commands, shown in error messages, that replace this node by a new node when its data
/// directory is lost or damaged.
///
/// The commands can be pasted unchanged if the certificate authority is beside the node's
/// directory, where `graven init` and `graven dev` put it.
struct Replacement {
    commands: [String; 3],
    /// Whether the directory with the certificate authority was not found. The shell commands in
    /// `commands` then have the placeholder `DIR` instead of its path.
    needs_dir: bool,
    /// The required location of the new node's directory if this node runs as a systemd service;
    /// otherwise `None`. The directory must belong to the service's user.
    service_dir: Option<PathBuf>,
}

impl Replacement {
    fn of(config: &NodeConfig) -> Replacement {
        Replacement::on_host(config, Path::new("/run/systemd/system").is_dir())
    }

    fn on_host(config: &NodeConfig, has_systemd: bool) -> Replacement {
        // Find the directory that contains `ca/`. Normally it is the parent of the node's
        // directory. If `graven recover` has created a new CA, use that one: the original CA
        // belongs to the old cluster.
        let recovered = config.file.parent().and_then(newest_place);
        let beside = || config.file.parent().and_then(Path::parent).map(Path::to_owned);
        let cluster = recovered.or_else(beside).filter(|dir| dir.join("ca").is_dir());
        let cluster = cluster.as_deref();

        let name = &config.name;
        let address = &config.advertise.peer;
        let dir = cluster.map_or_else(|| "DIR".to_owned(), quoted);
        let client = match cluster.map(|dir| dir.join("client.toml")).filter(|file| file.is_file()) {
            Some(file) => format!(" --client {}", quoted(&file)),
            None => String::new(),
        };

        let file = cluster
            .map_or_else(|| format!("DIR/{name}/graven.toml"), |dir| quoted(&dir.join(name).join("graven.toml")));
        let is_of_service = has_systemd && config.file == Path::new(SERVICE_DIR).join(name).join("graven.toml");
        let start = if is_of_service {
            format!("systemctl restart graven@{name}")
        } else {
            format!("graven start --config {file}")
        };
        let service_dir = is_of_service.then(|| Path::new(SERVICE_DIR).join(name));

        let commands = [
            format!("graven init --join {name}={address} --dir {dir} --replace"),
            start,
            format!("graven member replace {name} {name} --address {address}{client}"),
        ];
        Replacement { commands, needs_dir: cluster.is_none(), service_dir }
    }

    /// The error for a data directory that is missing, empty or belongs to another node.
    fn of_missing(&self, what: String) -> Failure {
        let end = if what.ends_with('?') { "" } else { ";" };
        let next = self.next_step();
        let message =
            format!("{what}{end} only `graven init` makes a data directory, so if this node's is lost, {next}");
        Failure::config(message).with("commands", self.commands.to_vec())
    }

    /// The error for a damaged data directory, with the advice to replace the node. `condition` is
    /// either empty, or a clause that begins with "if" and is printed before the advice.
    fn of_damaged(&self, what: impl Display, condition: &str) -> Failure {
        let message = format!("{what}; {condition}{}", self.next_step());
        Failure::new(ErrorCode::Damaged, message).with("commands", self.commands.to_vec())
    }

    fn next_step(&self) -> String {
        let mut notes = Vec::new();
        if self.needs_dir {
            notes.push(
                "DIR is the directory that `graven init` made, with the certificate authority in DIR/ca".to_owned(),
            );
        }
        match &self.service_dir {
            Some(dir) => notes.push(format!(
                "before you start the new node, put its files in place of the old `data` and certificates in {0}, and run `chown -R graven: {0}`",
                quoted(dir)
            )),
            None if self.needs_dir => {
                notes.push("copy the new node's directory here before you start it".to_owned());
            }
            None => {}
        }

        let dir = if notes.is_empty() { String::new() } else { format!(" ({})", notes.join("; ")) };
        let lines: String = self.commands.iter().map(|line| format!("\n  {line}")).collect();
        format!("put a new node in its place with these commands, the second one on this host{dir}:{lines}")
    }
}

/// The directory in which the systemd unit `graven@NAME` expects the node's directory `NAME`.
const SERVICE_DIR: &str = "/var/lib/graven";

fn log_failure(error: &OpenError, config: &NodeConfig, replacement: &Replacement) -> Failure {
    let data_dir = &config.data_dir;
    let dir = data_dir.display();
    match error {
        OpenError::Missing => replacement.of_missing(format!("{dir} does not exist; is its disk mounted?")),
        OpenError::Empty => replacement.of_missing(format!("{dir} contains no log; is its disk mounted?")),
        OpenError::NotALog { .. } => replacement.of_missing(format!("{dir}: {error}")),
        // The cause may be a wrong certificate: an external CA also signs for other clusters, so
        // another cluster's certificate passes the earlier checks.
        OpenError::WrongCluster { .. } => {
            let first = "make sure that tls.certificate is for this cluster and node";
            let reissue = credentials::reissue(config);
            replacement.of_missing(format!("{dir}: {error}; {MIXED_UP}; {first}, and if not, {reissue}"))
        }
        OpenError::Locked { pid } => in_use(data_dir, *pid, "this node runs already"),
        OpenError::Config { .. }
        | OpenError::NewerVersion { .. }
        | OpenError::ChangingIdentity
        | OpenError::Journal { .. } => Failure::config(format!("{dir}: {error}")),
        OpenError::Damaged(damage) => {
            let what = format!("{dir}: the log is damaged: {damage}; nothing was changed");
            replacement.of_damaged(format!("{what}; list the damage with `graven wal verify {dir}`"), "")
        }
        OpenError::WrongChain { .. } | OpenError::MissingSegment { .. } => {
            replacement.of_damaged(format!("{dir}: {error}; list the damage with `graven wal verify {dir}`"), "")
        }
        OpenError::Mixed { .. } => {
            replacement.of_damaged(format!("{dir}: {error}; {}", mixed_copies_advice()), WITH_LEADER)
        }
        OpenError::Io { cause, .. } if cause.kind() == ErrorKind::ReadOnlyFilesystem => {
            Failure::internal(format!("{dir} is on a read-only file system: mount it for writing, or {SERVICE_WRITES}"))
        }
        _ => Failure::internal(match std::error::Error::source(error) {
            Some(cause) => format!("{dir}: {error}: {cause}"),
            None => format!("{dir}: {error}"),
        }),
    }
}

/// The remedy for a data directory with another node's files.
pub(crate) const MIXED_UP: &str = "if this directory was copied over another node's, copy the original again into an \
     empty directory; if the files of two nodes were mixed up, put them back, or move a single foreign \
     segment away so that the node fetches it";

const SERVICE_WRITES: &str = "for the service, which may write only in the node's directory and below /var/log, add the directory to \
     ReadWritePaths (`systemctl edit graven@NAME`)";

fn log_file_failure(file: &Path, cause: &std::io::Error) -> Failure {
    let advice = match cause.kind() {
        ErrorKind::NotFound => "make its directory".to_owned(),
        ErrorKind::PermissionDenied => {
            "name a file that the node's user may write; for the service, one in /var/log/graven".to_owned()
        }
        ErrorKind::ReadOnlyFilesystem => format!("name a file elsewhere, or {SERVICE_WRITES}"),
        _ => "name another file".to_owned(),
    };
    Failure::config(format!("log.file: cannot open {}: {cause}; {advice}", file.display()))
}

/// Installs the tracing subscriber and a panic hook, which both write to `log`.
fn write_log(section: &LogSection, global: &Global, log: &NodeLog) -> CliResult {
    if let Some(file) = &section.file {
        log.use_file(file).map_err(|cause| log_file_failure(file, &cause))?;
    }

    let level = if global.verbose {
        LevelFilter::DEBUG
    } else if global.quiet {
        LevelFilter::ERROR
    } else {
        section.level.parse().unwrap_or(LevelFilter::INFO)
    };
    let writer = log.clone();
    let builder = tracing_subscriber::fmt()
        .with_max_level(level)
        .with_ansi(false)
        .with_writer(move || writer.clone())
        .log_internal_errors(false);
    let filter = crate::context::without_s3_client(level);
    let _ = match section.format {
        LogFormat::Text => builder.finish().with(filter).try_init(),
        LogFormat::Json => builder.json().finish().with(filter).try_init(),
    };

    std::panic::set_hook(Box::new(|panic| {
        let thread = std::thread::current();
        let backtrace = std::backtrace::Backtrace::capture();
        tracing::error!(thread = thread.name(), "{panic}\n{backtrace}");
    }));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_of_the_service_is_replaced_by_another_one() {
        let text = "version = 1\nname = 'n2'\ndata_dir = 'data'\n\
            listen = { peer = '10.0.0.2:5470', client = '10.0.0.2:5471' }\n\
            tls = { ca = 'ca.crt', certificate = 'node.crt', key = 'node.key' }\n";
        let next_step = |file: &str, has_systemd| {
            let config = NodeConfig::parse(text, Path::new(file)).expect("a configuration");
            Replacement::on_host(&config, has_systemd).next_step()
        };
        let service = next_step("/var/lib/graven/n2/graven.toml", true);
        assert!(service.contains("\n  systemctl restart graven@n2\n"), "{service}");
        assert!(service.contains("`chown -R graven: /var/lib/graven/n2`"), "{service}");
        for by_hand in [next_step("/srv/n2/graven.toml", true), next_step("/var/lib/graven/n2/graven.toml", false)] {
            assert!(by_hand.contains("\n  graven start --config DIR/n2/graven.toml\n"), "{by_hand}");
        }
    }
}
