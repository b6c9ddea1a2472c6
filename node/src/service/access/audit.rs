//! Writes the audit log: who made the changes that cannot be undone.
//!
//! An event is committed after its change, and before the caller gets the answer. While the event
//! cannot be committed, for example on a full disk, the node keeps trying in the background. So an
//! event is missing only if its node dies between the change and the event;
//! `replica/src/operator_log.rs` logs the change itself on every node.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use data_encoding::HEXLOWER;
use futures_util::future::BoxFuture;
use graven_net::server::{Caller, Credential, ErrorCode, Failure, MemberChange, Origin, Request, operation_at};
use graven_net::task;
use graven_net::tls::{Credentials, Role, Scope};
use graven_net::wall_clock::now_ms;
use graven_protocol::TokenInfo;
use graven_protocol::audit::{AuditEvent, ReadAudit, RecordEvent, Removed};
use graven_protocol::operation::seal;
use graven_protocol::stream_retention::{Keep, StreamChanges};
use graven_replica::features::audit::table::AuditCommand;
use graven_replica::{LogOffset, Replica, StreamOffset};
use ring::digest::{SHA256, digest};
use tokio::sync::watch;
use tracing::{info, warn};

use crate::context::pending_events::{PendingEvent, PendingEvents};
use crate::context::{NodeContext, ReplicatedLog};
use crate::requests::ask::{inspect, inspect_linearizable, submit};
use crate::requests::refused::Refused;
use crate::service::leader::{Leader, RetryPolicy, at_leader};
use crate::service::operations::execute::{Change, Execute, Target};

/// The caller name under which nodes record their own audit events. No certificate or token can
/// have this name.
const NODE: &str = "(node)";
/// The caller name in audit events for changes made by automatic retention.
const AUTOMATIC: &str = "automatic";
const TARGET_BYTES_MAX: usize = 600;
const PAGE_EVENTS: usize = 1000;
/// How long the response to a change waits for the change's audit event to commit.
const ANSWER_WAIT: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const RETRIES: u32 = 3600;
const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 3_600_000;

/// The audit log's description of a request; `None` for requests that are reversible or routine.
pub(crate) fn change_of(request: &Request) -> Option<Change> {
    let other = |text: String| Target::Other(text);
    Some(match request {
        Request::Trim { before } => Change::new("trim", Target::Log(LogOffset(*before))),
        Request::DropStream { id } => {
            Change::new("drop", Target::Stream { id: *id, before: Some(StreamOffset::MAX), suffix: String::new() })
        }
        Request::DropSnapshot { name } => Change::new("drop", other(format!("snapshot {name}"))),
        Request::DropCursor { name } => Change::new("drop", other(format!("cursor {name}"))),
        Request::AddToken(token, _) => token_added(token, None),
        Request::RevokeToken { name } => Change::new("revoke", other(format!("token {name}"))),
        Request::SetFence { fence } => Change::new("fence", other(format!("fence {fence}"))),
        Request::MoveMember { name, peer_address, .. } => {
            Change::new("members", other(format!("move {name} to {peer_address}")))
        }
        Request::ChangeMembers(change) => Change::new("members", other(describe_members(change))),
        _ => return None,
    })
}

pub(crate) fn token_added(TokenInfo { name, role, .. }: &TokenInfo, scope: Option<&Scope>) -> Change {
    let role = role.describe_with(scope);
    Change::new("token", Target::Other(format!("token {name} with the role {role}")))
}

pub(crate) fn describe_members(change: &MemberChange) -> String {
    match change {
        MemberChange::Add(new) | MemberChange::AddInPlace { new, .. } => {
            format!("add {} at {}", new.name, new.peer_address)
        }
        MemberChange::Promote { name } => format!("promote {name}"),
        MemberChange::Remove { name } => format!("remove {name}"),
        MemberChange::Replace { old, new } => format!("replace {old} by {new}"),
        MemberChange::Move { name, peer_address, .. } => format!("move {name} to {peer_address}"),
        other => format!("{other:?}"),
    }
}

/// Describes a stream's new retention in the syntax of `graven stream set`.
pub(crate) fn describe_retention(&StreamChanges { keep, keep_bytes, ttl_seconds }: &StreamChanges) -> String {
    let keep = keep.map(|keep| match keep {
        Keep::For(age) => format!(" --keep {age:?}"),
        Keep::AfterRead(age) => format!(" --keep-read {age:?}"),
        Keep::UntilRead => " --keep until-read".to_owned(),
        Keep::AsLog => " --keep log".to_owned(),
        _ => " --keep forever".to_owned(),
    });
    let bytes =
        keep_bytes.map(|bytes| bytes.map_or(" --keep-bytes all".to_owned(), |bytes| format!(" --keep-bytes {bytes}")));
    let ttl = ttl_seconds.map(|ttl| ttl.map_or(" --ttl never".to_owned(), |seconds| format!(" --ttl {seconds}s")));
    [keep, bytes, ttl].into_iter().flatten().collect()
}

/// Runs `work`, and adds `change` to the audit log unless `work` certainly had no effect.
pub(crate) async fn audited<T: Send + 'static>(
    context: &Arc<NodeContext>,
    caller: &Caller,
    change: Change,
    work: BoxFuture<'static, Result<T, Refused>>,
) -> Result<T, Refused> {
    if is_repeated_trim(context, &change.target).await? {
        return work.await;
    }

    let pending = admit(&context.pending_events, caller, &change)?;
    let mut event = event_of(&context.log, &caller.name, change).await?;
    let context = Arc::clone(context);

    // Run in a separate task, so that a caller cannot avoid the audit event by disconnecting.
    let task = task::spawn(async move {
        // A leader that has removed itself from the cluster cannot reach the next leader, so it
        // records the audit event before the removal.
        let is_own_removal = event.what == "members" && removes(&event.target, &context.local.config.name);
        if is_own_removal && context.log.view.borrow().role == graven_raft::Role::Leader {
            let asked = AuditEvent { target: format!("{} (requested)", event.target), ..event.clone() };
            if !is_just_recorded(&context.log, &asked).await {
                let _ = record(&context.log, &asked).await;
            }
            return work.await;
        }

        let result = work.await;
        match &result {
            Ok(_) => {}
            Err(refused) if refused.may_have_happened() => event.target += " (outcome unknown)",
            Err(_) => return result,
        }

        info!("{:?} asked for: {}, {}", event.by, event.what, event.target.escape_debug());
        let Some(pending) = pending else {
            warn!("the audit log lacks this event, because too many wait: {event:?}");
            return result;
        };
        let recording = task::spawn(keep_recording(Arc::downgrade(&context.log), event, pending));
        if result.is_ok() && !context.log.view.borrow().disk_full {
            let _ = tokio::time::timeout(ANSWER_WAIT, recording).await;
        }
        result
    });
    task.await.map_err(|_| Failure::unknown(ErrorCode::Unavailable, "the node is stopping"))?
}

/// Whether the audit log has an identical request from the same caller within the last minute. The
/// command that replaces a member repeats its request several times a second, until the new node
/// has caught up.
async fn is_just_recorded(log: &ReplicatedLog, asked: &AuditEvent) -> bool {
    let asked = asked.clone();
    let has_same = move |replica: &Replica| {
        let since = asked.time_ms.saturating_sub(MINUTE_MS);
        let mut recent = replica.audit().after(0).rev().take_while(|event| event.time_ms > since);
        recent.any(|event| event.target == asked.target && event.fingerprint == asked.fingerprint)
    };
    inspect(log, has_same).await.unwrap_or(false)
}

/// Whether `target` is a repeated stream trim: the trim has no effect, and the audit event of the
/// original trim is already recorded or may be pending. Applications often repeat a trim after each
/// batch.
async fn is_repeated_trim(context: &NodeContext, target: &Target) -> Result<bool, Failure> {
    let Target::Stream { id, before: Some(before), .. } = *target else { return Ok(false) };
    let may_be_pending = !context.pending_events.is_empty();
    let is_repeated = move |replica: &Replica| {
        replica.streams().get(id).filter(|stream| before <= stream.first_offset()).is_some_and(|stream| {
            let removed = Some(Removed::new(Some(&stream.info.name), before.0));
            may_be_pending || replica.audit().after(0).rev().any(|event| event.removed == removed)
        })
    };
    inspect(&context.log, is_repeated).await
}

/// Reserves a slot in which the audit event of `change` waits to be written. If no slot is free,
/// the change is refused.
///
/// The exception is an admin's change that frees disk space: it proceeds without an audit event,
/// and the result is `None`. Otherwise a full disk could keep the waiting events from being
/// written, and nobody could free space for them.
fn admit(events: &PendingEvents, caller: &Caller, change: &Change) -> Result<Option<PendingEvent>, Failure> {
    let is_admin = caller.role == Role::Admin && caller.scope.is_none();
    let pending = if is_admin { events.add_of_admin(&caller.name) } else { events.add(&caller.name) };
    let is_remedy = is_admin && matches!(change.what, "trim" | "drop" | "retention");
    if pending.is_none() && !is_remedy {
        let message = format!("too many changes by {} wait for the audit log; try again in a moment", caller.name);
        return Err(Failure::refused(ErrorCode::Unavailable, message));
    }
    Ok(pending)
}

fn removes(target: &str, member: &str) -> bool {
    let mut words = target.split(' ');
    matches!(words.next(), Some("remove" | "replace")) && words.next() == Some(member)
}

async fn event_of(log: &ReplicatedLog, by: &str, Change { what, target }: Change) -> Result<AuditEvent, Failure> {
    let (mut target, removed) = match target {
        Target::Log(before) => (format!("log before {before}"), Some(Removed::new(None, before.0))),
        Target::Other(text) => (text, None),
        Target::Stream { id, before, suffix } => {
            let name =
                inspect(log, move |replica| replica.streams().get(id).map(|stream| stream.info.name.clone())).await?;
            let name = name.unwrap_or_else(|| id.to_string());
            (format!("stream {name}{suffix}"), before.map(|before| Removed::new(Some(&name), before.0)))
        }
    };
    target.truncate((0..=TARGET_BYTES_MAX).rfind(|at| target.is_char_boundary(*at)).unwrap_or(0));

    let origin = Origin::current();
    let (credential, fingerprint) = match origin.map(|origin| origin.credential) {
        Some(Credential::Certificate(digest)) => ("certificate", Some(HEXLOWER.encode(&digest))),
        Some(Credential::Token(digest)) => ("token", Some(HEXLOWER.encode(&digest))),
        _ => ("none", None),
    };
    let address = origin.map(|origin| SocketAddr::from(origin.address).to_string());

    Ok(AuditEvent {
        time_ms: now_ms(),
        index: 0,
        what: what.to_owned(),
        target,
        by: by.to_owned(),
        credential: credential.to_owned(),
        fingerprint,
        address,
        removed,
    })
}

async fn keep_recording(log: Weak<ReplicatedLog>, event: AuditEvent, _pending: PendingEvent) {
    for _ in 0..RETRIES {
        let Some(log) = log.upgrade() else { return };
        if record(&log, &event).await.is_ok() {
            return;
        }
        drop(log);
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    warn!("the audit log lacks this event: {event:?}");
}

async fn record(log: &ReplicatedLog, event: &AuditEvent) -> Result<(), Failure> {
    let caller = &Caller::new(NODE, Role::Admin);
    let envelope = &seal(&RecordEvent(event.clone()))?;
    let attempt = |leader| async move {
        match leader {
            Leader::Here => Ok(submit(log, caller, AuditCommand::Event(event.clone())).await.map(drop)?),
            Leader::There(streams, leader) => {
                Ok(operation_at(streams, leader, caller, envelope.clone()).await.map(drop)?)
            }
        }
    };
    Ok(at_leader(log, RetryPolicy::Never, attempt).await?)
}

/// Adds an audit event for the trims made by retention, at most once an hour. `seen` is the log's
/// first offset at the last event. Returns `false` if an event is needed but had to be postponed.
pub(crate) async fn record_retention(
    log: &ReplicatedLog,
    pending_events: &PendingEvents,
    seen: LogOffset,
    has_trimmed_streams: bool,
) -> bool {
    let first = LogOffset(log.view.borrow().first_offset);
    let hour_ago = now_ms().saturating_sub(HOUR_MS);
    if first <= seen && !has_trimmed_streams {
        return true;
    }
    // Wait until the pending audit events are committed. One of them may show that the trim was
    // made by a caller instead of by retention.
    if !pending_events.is_empty() {
        return false;
    }

    let known = move |replica: &Replica| {
        let events = || replica.audit().after(0).rev();
        let is_known = first <= seen
            || events().any(|event| event.removed.is_some_and(|removed| removed.covers(None, first.0 - 1)));
        let mut last_hour = events().take_while(|event| event.time_ms > hour_ago);
        (is_known, last_hour.any(|event| event.by == AUTOMATIC && event.credential == "none"))
    };
    let Ok((is_known, has_recent_event)) = inspect(log, known).await else { return false };
    if is_known && !has_trimmed_streams {
        return true;
    }
    if has_recent_event {
        return false;
    }

    let target = if is_known { Target::Other("streams, by their retention".to_owned()) } else { Target::Log(first) };
    let Ok(event) = event_of(log, AUTOMATIC, Change::new("trim", target)).await else { return false };
    record(log, &event).await.is_ok()
}

/// Starts the task that records changes of the certificate authorities.
pub(crate) fn start(context: &NodeContext) {
    task::spawn(record_authorities(Arc::downgrade(&context.log), context.local.tls.watch()));
}

/// Adds an audit event for each change of the certificate authorities that this node trusts, until
/// the node stops. The change comes from a file, so the audit event names no caller.
async fn record_authorities(weak_log: Weak<ReplicatedLog>, mut credentials: watch::Receiver<Arc<Credentials>>) {
    let fingerprints = |credentials: &Credentials| {
        credentials
            .authorities()
            .map(|der| HEXLOWER.encode(&digest(&SHA256, der).as_ref()[..8]))
            .collect::<Vec<_>>()
            .join(" and ")
    };

    let mut known = fingerprints(&credentials.borrow_and_update());
    while credentials.changed().await.is_ok() {
        let trusted = fingerprints(&credentials.borrow_and_update());
        if trusted == known {
            continue;
        }

        let Some(log) = weak_log.upgrade() else { return };
        let target = Target::Other(format!("{} trusts {trusted} instead of {known}", log.local.config.name));
        let Ok(event) = event_of(&log, NODE, Change::new("authority", target)).await else { return };
        drop(log);
        known = trusted;

        for _ in 0..RETRIES {
            let Some(log) = weak_log.upgrade() else { return };
            if record(&log, &event).await.is_ok() {
                break;
            }
            drop(log);
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

impl Execute for RecordEvent {
    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<(), Refused> {
        if &*caller.name != NODE {
            return Err(Failure::refused(ErrorCode::Forbidden, "only nodes write the audit log").into());
        }
        submit(&context.log, caller, AuditCommand::Event(self.0)).await.map(drop)
    }
}

impl Execute for ReadAudit {
    async fn execute(self, context: &Arc<NodeContext>, _: &Caller) -> Result<Vec<AuditEvent>, Refused> {
        Ok(inspect_linearizable(&context.log, move |replica| {
            replica.audit().after(self.0).take(PAGE_EVENTS).cloned().collect()
        })
        .await?)
    }
}
