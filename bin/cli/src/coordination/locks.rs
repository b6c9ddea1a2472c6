//! `graven lock` and `graven elect`: run a user's command on only one host at a time.

use std::ffi::OsString;
use std::io::IsTerminal as _;
use std::process::{ExitCode, Termination};
use std::time::Duration;

use clap::Args;
use graven_net::client::{Client, LockHolder, LockKind, Session};
use graven_net::tls::UnixTime;
use graven_node::config::{parse_duration, parse_ttl};
use graven_node::render::JsonLock;
use rustix::system::uname;
use serde_json::json;
use tokio::time::Instant;

use crate::context::{self, Signals};
use crate::error::{CliResult, ErrorCode, Failure};
use crate::{Global, guard, out};

/// Run a command while holding a lock, or list the locks
#[derive(Debug, Args)]
#[command(
    override_usage = "graven lock [OPTIONS] <NAME> -- <COMMAND>...\n       graven lock list",
    after_help = "Example: graven lock backup -- ./backup.sh\n\nThe command runs when the lock is free, and has the number of this hold as $GRAVEN_FENCE: `graven append --lock $GRAVEN_FENCE` stores nothing once the lock is lost. The exit status is that of the command. If the lock is lost, the command and all processes of its group are ended before that, and the exit status is 3. What the command leaves running in its group when it ends is ended too."
)]
pub(crate) struct Lock {
    /// The name of the lock
    name: String,
    #[command(flatten)]
    options: HoldOptions,
}

/// Run a command as an election's leader, watch who leads, or list all elections
#[derive(Debug, Args)]
#[command(
    override_usage = "graven elect [OPTIONS] <NAME> <VALUE> -- <COMMAND>...\n       graven elect <NAME> --observe\n       graven elect list",
    after_help = "Examples:\n  graven elect scheduler host-1 -- ./serve\n  graven elect scheduler --observe\n\n--observe prints the value of the present leader, and a line for each change; an empty line when there is none. The command runs as with `graven lock`."
)]
pub(crate) struct Elect {
    /// The name of the election
    name: String,
    /// The value that observers see while this process is the leader
    value: Option<String>,
    /// Print a line for each leader
    #[arg(long, conflicts_with_all = ["value", "command"])]
    observe: bool,
    #[command(flatten)]
    options: HoldOptions,
}

#[derive(Debug, Args)]
struct HoldOptions {
    /// How long the lock stays taken when this host cannot reach the cluster any more
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_ttl)]
    ttl: Duration,
    /// Give up if the lock is not free within this time [default: never]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    wait: Option<Duration>,
    /// The command
    #[arg(trailing_var_arg = true)]
    command: Vec<OsString>,
}

impl Lock {
    pub(crate) fn program(&self) -> &[OsString] {
        guard::without_escape(&self.options.command)
    }

    pub(crate) fn run(&self, global: &Global) -> CliResult<ExitCode> {
        if self.name == "list" && self.options.command.is_empty() {
            return list(global, LockKind::Lock).map(Termination::report);
        }
        // Stores HOST:PID with the lock, so that operators can see which process holds it.
        let process = format!("{}:{}", uname().nodename().to_string_lossy(), std::process::id());
        self.options.run(global, LockKind::Lock, &self.name, &process)
    }
}

impl Elect {
    pub(crate) fn program(&self) -> &[OsString] {
        guard::without_escape(&self.options.command)
    }

    pub(crate) fn run(&self, global: &Global) -> CliResult<ExitCode> {
        if self.observe {
            return context::with_client(global, async |client| observe(global, &client, &self.name).await)
                .map(Termination::report);
        }
        match &self.value {
            None if self.name == "list" && self.options.command.is_empty() => {
                list(global, LockKind::Election).map(Termination::report)
            }
            None => Err(Failure::usage("a value for others to see is missing: graven elect NAME VALUE -- COMMAND")),
            // In `graven elect NAME -- COMMAND`, clap takes the command for the value.
            Some(_) if self.options.command.is_empty() => {
                Err(Failure::usage("the value or the command is missing: graven elect NAME VALUE -- COMMAND"))
            }
            Some(value) => self.options.run(global, LockKind::Election, &self.name, value),
        }
    }
}

impl HoldOptions {
    fn run(&self, global: &Global, kind: LockKind, name: &str, value: &str) -> CliResult<ExitCode> {
        let command = guard::without_escape(&self.command);
        if command.is_empty() {
            return Err(Failure::usage("the name or the command is missing: graven lock NAME -- COMMAND"));
        }
        guard::check_program(command)?;

        context::with_client(global, async |client| {
            let mut signals = Signals::install()?;
            let begun = Instant::now();
            let until = self.wait.map(|wait| begun + wait.max(SESSION_WAIT_MIN));
            let begin =
                async { Ok(within(until, client.session(self.ttl)).await.ok_or_else(|| self.late(name, ""))??) };
            let session = signals.interrupt(begin).await?;

            let held = signals.interrupt(self.hold(&client, &session, kind, name, value, begun)).await;
            let ended = match held {
                Ok(held) => guard::run(global, &session, self.ttl, Some(held.fence()), command, &mut signals).await,
                Err(failure) => Err(failure),
            };
            end(global, session, self.ttl).await;
            ended
        })
    }

    async fn hold(
        &self,
        client: &Client,
        session: &Session,
        kind: LockKind,
        name: &str,
        value: &str,
        begun: Instant,
    ) -> CliResult<graven_net::client::Held> {
        // Acquiring a free lock takes about as long as opening the session did. The deadline allows
        // for that even if `--wait` is shorter, so that a free lock is always acquired.
        let request_time = begun.elapsed().min(SESSION_WAIT_MIN);
        let until = self.wait.map(|wait| (begun + wait).max(Instant::now() + CLAIM_WAIT_MIN + 2 * request_time));

        let mut held = std::pin::pin!(async {
            match kind {
                LockKind::Lock => session.lock_as(name, value).await,
                LockKind::Election => session.campaign(name, value).await,
            }
        });
        if let Some(held) = within(until, &mut held).await {
            return Ok(held?);
        }

        let holders = tokio::select! {
            biased;
            held = held => return Ok(held?),
            holders = tokio::time::timeout(HOLDER_TIMEOUT + 2 * request_time, client.locks(kind)) => holders,
        };
        let holder = holders.ok().and_then(Result::ok).into_iter().flatten().find(|holder| holder.name == name);
        let held_by = holder.map(|holder| format!("; {} holds it ({})", holder.owner, holder.value));
        Err(self.late(name, &held_by.unwrap_or_default()))
    }

    fn late(&self, name: &str, by: &str) -> Failure {
        let wait = self.wait.unwrap_or_default();
        Failure::new(ErrorCode::Timeout, format!("{name:?} was not free within {wait:?}{by}"))
    }
}

/// Awaits the future `work`; `None` if the deadline `until` passes first.
async fn within<T>(until: Option<Instant>, work: impl Future<Output = T>) -> Option<T> {
    match until {
        Some(until) => tokio::time::timeout_at(until, work).await.ok(),
        None => Some(work.await),
    }
}

/// Minimum timeout for opening a session, even if `--wait` is shorter. Enough to dial the leader
/// and commit one entry at a round-trip time of 600 ms.
const SESSION_WAIT_MIN: Duration = Duration::from_secs(4);
/// Minimum timeout for acquiring a lock, even if `--wait` is shorter. Enough for a slow fsync.
const CLAIM_WAIT_MIN: Duration = Duration::from_millis(100);
/// Timeout for looking up who holds a lock. The answer only improves an error message.
const HOLDER_TIMEOUT: Duration = Duration::from_secs(1);

/// Ends the session after the user's command has exited, so that the next lock holder need not wait
/// for the session to expire.
pub(crate) async fn end(global: &Global, session: Session, ttl: Duration) {
    let is_live = !session.deadline().borrow().is_zero();
    if tokio::time::timeout(END_MAX, session.end()).await.is_err() && is_live {
        out::note(global, format_args!("the cluster did not confirm the end of the session; it ends within {ttl:?}"));
    }
}

/// Maximum wait for a confirmation that the session has ended.
const END_MAX: Duration = Duration::from_secs(3);

fn list(global: &Global, kind: LockKind) -> CliResult {
    let holders = context::with_client(global, async |client| Ok(client.locks(kind).await?))?;
    let (all, value) = match kind {
        LockKind::Lock => ("locks", "process"),
        LockKind::Election => ("elections", "value"),
    };
    out::print_list(global, all, holders.iter().map(|holder| json!(JsonLock::of(holder))), || {
        let row = |holder: &LockHolder| {
            let since = UnixTime(i64::try_from(holder.since_ms / 1000).unwrap_or(0)).to_string();
            let numbers = [holder.fence.to_string(), since, holder.waiting.to_string()];
            let texts = [&holder.name, &holder.owner, &holder.value].map(|text| out::column(text));
            texts.into_iter().chain(numbers).collect::<Vec<_>>()
        };
        out::table(&["name", "holder", value, "fence", "since", "waiting"], 6.., holders.iter().map(row))
    })
}

async fn observe(global: &Global, client: &Client, election: &str) -> CliResult {
    let mut signals = Signals::install()?;
    let mut out = out::Out::stdout()?;
    let is_terminal = std::io::stdout().is_terminal();
    let gone = out.watch();
    let mut leaders = tokio::select! {
        leaders = client.observe(election) => leaders?,
        () = signals.recv() => return Ok(()),
    };

    loop {
        let leader = tokio::select! {
            leader = leaders.next() => leader,
            () = signals.recv() => return Ok(()),
            () = out::closed(gone.as_ref()) => return Err(Failure::StdoutClosed),
        };
        let Some(leader) = leader else { return Ok(()) };
        let (value, fence) = leader.map(|leader| (leader.value, leader.fence)).unzip();
        if global.json {
            out.json(&json!({"value": value, "fence": fence}))?;
        } else {
            // Replace newlines in the value: each leader is printed as one line, so a newline would
            // look like the start of another leader's line.
            let value = value.unwrap_or_default().replace(['\n', '\r'], " ");
            let value = if is_terminal { out::printable(&value) } else { value.as_str().into() };
            out.buffer().extend_from_slice(value.as_bytes());
            out.line("")?;
        }
    }
}
