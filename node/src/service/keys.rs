//! Requests about the key-value table, from clients and the HTTP port.

use std::sync::Arc;

use bytes::Bytes;
use graven_net::server::{Caller, ErrorCode, Failure, KeyChange, KeyPage, KeyRange, KeyWrite};
use graven_net::tls::{Access, Scope};
use graven_protocol::keys::{ApplyChanges, Change};
use graven_replica::features::keys::commands::{KeyBatch, KeyRequest, conflict};
use graven_replica::features::keys::table;
use graven_replica::features::keys::table::KeyValue;
use graven_replica::{Answer, Rejection, Replica};
use tokio::time::Instant;

use super::access::rights::ranges;
use super::operations::execute::Execute;
use super::read::wait::{HEARTBEAT, Turns, Wait};
use crate::context::key_watches::{PAGE, PAGE_BYTES};
use crate::context::{NodeContext, ReplicatedLog};
use crate::requests::ask::{check_up_to_date, inspect, inspect_linearizable, submit};
use crate::requests::refused::Refused;

/// Changes a key and waits for the commit. Fails unless this node is the leader. Returns the
/// revision of the change.
pub(crate) async fn change(log: &ReplicatedLog, caller: &Caller, write: KeyWrite) -> Result<u64, Refused> {
    let KeyWrite { key, value, expected, lease } = write;
    check_key(caller, &key)?;
    let wanted = KeyRequest { change: table::KeyChange { lease, ..table::KeyChange::new(key, value) }, expected };
    revision(submit(log, caller, wanted).await?)
}

fn check_key(caller: &Caller, key: &str) -> Result<(), Failure> {
    caller.check_name("key", key, Access::Write)
}

impl Execute for ApplyChanges {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<u64, Refused> {
        self.0.iter().try_for_each(|change| check_key(caller, &change.key))?;
        let first = self.0.first().map(|change| change.key.clone()).unwrap_or_default();
        let request = |Change { key, value, expected, .. }| KeyRequest {
            change: table::KeyChange::new(key, value.map(Bytes::from)),
            expected,
        };
        match submit(&context.log, caller, KeyBatch(self.0.into_iter().map(request).collect())).await {
            // For a batch of one change, the replica's conflict error lacks the key's name, so it
            // is added here.
            Err(Refused::Rejected(Rejection::KeyConflict { revision })) => Err(conflict(&first, revision).into()),
            answered => revision(answered?),
        }
    }
}

fn revision(answer: Answer) -> Result<u64, Refused> {
    match answer {
        Answer::KeyChanged { revision } => Ok(revision),
        other => Err(Failure::unexpected(&other).into()),
    }
}

/// Returns one page of the keys or key changes in `range` that the caller may read.
pub(crate) async fn page(
    context: &NodeContext,
    turns: &Arc<Turns>,
    caller: &Caller,
    range: KeyRange,
) -> Result<KeyPage, Failure> {
    let scope = caller.scope.clone();
    match range {
        KeyRange::Key(key) => {
            // Clients request the empty key, which cannot exist, just to learn the current
            // revision.
            if !key.is_empty() {
                caller.check_name("key", &key, Access::Read)?;
            }
            let found = move |replica: &Replica| {
                let keys = replica.keys();
                KeyPage {
                    items: keys.get(&key).map(|found| item(&key, found)).into_iter().collect(),
                    revision: keys.revision(),
                    next: None,
                }
            };
            inspect_linearizable(&context.log, found).await
        }
        KeyRange::Prefix { prefix, after } => {
            inspect_linearizable(&context.log, move |replica| list(replica, scope.as_deref(), prefix, &after)).await
        }
        KeyRange::Changes { prefix, after } => {
            let mut page = changes(context, &Wait::of_client(&context.log, turns, false), prefix, after).await?;
            page.items.retain(|change| is_readable(scope.as_deref(), &change.key));
            Ok(page)
        }
        _ => Err(Failure::refused(ErrorCode::Usage, "this node does not know that range of keys")),
    }
}

fn is_readable(scope: Option<&Scope>, key: &str) -> bool {
    scope.is_none_or(|scope| scope.allows(key, Access::Read))
}

fn item(key: &str, found: &KeyValue) -> KeyChange {
    KeyChange { key: key.to_owned(), value: Some(found.value.clone()), revision: found.revision }
}

/// Moves items from `from` to `items` until the count or byte limit of a response is reached.
/// Returns whether `from` may have more items.
fn fill(items: &mut Vec<KeyChange>, mut from: impl Iterator<Item = KeyChange>) -> bool {
    let mut bytes = 0;
    while items.len() < PAGE && bytes < PAGE_BYTES {
        let Some(next) = from.next() else { return false };
        bytes += size(&next);
        items.push(next);
    }
    true
}

fn size(change: &KeyChange) -> usize {
    change.key.len() + change.value.as_ref().map_or(0, Bytes::len)
}

fn list(replica: &Replica, scope: Option<&Scope>, prefix: String, after: &str) -> KeyPage {
    let keys = replica.keys();
    let mut items = Vec::new();
    let found = ranges(scope, &prefix).into_iter().flat_map(|range| keys.list(range, after));
    let more = fill(&mut items, found.filter(|(key, _)| is_readable(scope, key)).map(|(key, found)| item(key, found)));
    let last = items.last().map(|last| last.key.clone()).filter(|_| more);
    let next = last.map(|after| KeyRange::Prefix { prefix, after });
    KeyPage { items, revision: keys.revision(), next }
}

/// Returns the changes under `prefix` after revision `after`, or an empty page as a heartbeat.
async fn changes(context: &NodeContext, wait: &Wait, prefix: String, after: u64) -> Result<KeyPage, Failure> {
    let (items, revision) = next_changes(context, wait, &prefix, after).await?;
    // A watch also ends on a node that lacks only keys, which the check for lag does not compare.
    wait.unless_lagging(check_up_to_date(&context.log)).await??;
    Ok(KeyPage { items, revision, next: Some(KeyRange::Changes { prefix, after: revision }) })
}

/// Waits for changes under `prefix`, at most until the next heartbeat. Also returns the revision up
/// to which they are complete.
async fn next_changes(
    context: &NodeContext,
    wait: &Wait,
    prefix: &str,
    after: u64,
) -> Result<(Vec<KeyChange>, u64), Failure> {
    let began = Instant::now();
    let _watching = context.keys.watchers.enter();
    let waiting = context.keys.watches.wait(prefix);

    if after < waiting.since {
        let (items, revision) = read_changes(context, prefix, after).await?;
        if !items.is_empty() || revision < waiting.since {
            return Ok((items, revision));
        }
    }

    let is_woken = wait.until(began + HEARTBEAT, waiting.ended()).await?.is_some();
    let after = after.max(waiting.unchanged_upto());
    // An empty page must not be read, because other watches would get it from the cache later.
    if !is_woken || context.keys.watches.revision() <= after {
        return Ok((Vec::new(), after));
    }
    if context.keys.watchers.count() > 1 {
        wait.turn(began).await;
    }
    read_changes(context, prefix, after).await
}

/// The changes under `prefix` in the page after revision `after`, and the end of that page.
async fn read_changes(context: &NodeContext, prefix: &str, after: u64) -> Result<(Vec<KeyChange>, u64), Failure> {
    let inspect =
        async { inspect(&context.log, move |replica| changes_after(replica, after)).await?.map_err(forgotten) };
    let page = context.keys.last_changes.get(after, HEARTBEAT, async { inspect.await.map(Arc::new) }).await?;
    Ok((page.items.iter().filter(|change| change.key.starts_with(prefix)).cloned().collect(), page.revision))
}

/// Fails if this node has already discarded some key changes made after revision `after`.
pub(crate) async fn check_remembered(log: &ReplicatedLog, after: u64) -> Result<(), Failure> {
    inspect(log, move |replica| replica.keys().changes(after).map(drop)).await?.map_err(forgotten)
}

fn forgotten(upto: u64) -> Failure {
    let message = format!("changes up to revision {upto} are no longer available; list the keys, and watch from there");
    Failure::refused(ErrorCode::Trimmed, message).with("revision", upto)
}

/// Returns the changes of all keys after revision `after`, as many as fit in a page. The page's
/// `revision` is the revision up to which the list of changes is complete.
fn changes_after(replica: &Replica, after: u64) -> Result<KeyPage, u64> {
    let keys = replica.keys();
    let mut items = Vec::new();
    let changes = keys.changes(after)?.map(|(revision, change)| KeyChange {
        key: change.key.clone(),
        value: change.value.clone(),
        revision: *revision,
    });
    let more = fill(&mut items, changes);
    let last = items.last().map_or(after, |last| last.revision);
    Ok(KeyPage { items, revision: if more { last } else { keys.revision().max(last) }, next: None })
}
