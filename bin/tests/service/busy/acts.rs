//! Acts: short tasks, like the request handlers of a service. Each returns `None` at its first call
//! that does not succeed.

use std::time::Duration;

use futures_util::future::BoxFuture;
use graven::{ErrorCode, Failure, If, Item, Start, SubscribeOptions};
use rand::RngExt;
use tokio::io::AsyncReadExt;
use tokio::time::sleep;

use super::appends;
use super::caller::{Caller, Manner, infallible};
use super::health::Clock;
use super::state::Service;

pub(super) type Act = for<'a> fn(&'a Service, &'a mut Caller) -> BoxFuture<'a, Option<()>>;

macro_rules! acts {
    ($($act:path),* $(,)?) => { &[$(|service, caller| Box::pin($act(service, caller))),*] };
}

/// The acts that end with one timeout when there is no leader.
pub(super) const BOUNDED: &[Act] = acts![
    appends::to_log,
    appends::to_room,
    appends::to_closed_stream,
    appends::to_topic,
    appends::first_use,
    appends::conditional,
    appends::cancelled_conflict,
    appends::conditional_to_log,
    appends::under_lock,
    appends::appender,
    appends::transaction,
    keys,
    cursors,
    job,
    session,
];
const OTHERS: &[Act] = acts![watch, read, contended_lock, lock_in_vain, snapshot, extreme];
/// The acts that leave some futures unpolled while they await another.
const BUFFERED: &[Act] = acts![appends::burst, appends::conditional_chain];

/// Plays a random act in a random manner.
pub(super) async fn any(mut caller: Caller) {
    let worst_manner = caller.service.worst_manner;
    let mut acts = [BOUNDED, OTHERS].concat();
    if worst_manner == Manner::Careless {
        acts.extend(BUFFERED);
    }

    let act = acts[caller.rng.random_range(0..acts.len())];
    caller.manner = if caller.rng.random() { Manner::Hasty } else { worst_manner };
    play(act, caller).await;
}

pub(super) async fn play(act: Act, mut caller: Caller) {
    let service = caller.service.clone();
    let is_complete = act(&service, &mut caller).await.is_some();
    service.count(if is_complete { "complete acts" } else { "incomplete acts" });
}

async fn keys(service: &Service, caller: &mut Caller) -> Option<()> {
    let client = &service.client;
    let key = service.unique("key") + "/";
    let revision = match caller.call("put", client.put(&key, key.clone(), If::Revision(0))).await? {
        Ok(revision) => revision,
        Err(failure) => {
            service.ledger.note_failed_put(&key, &failure);
            return caller.expect_success("put", Some(Err(failure)));
        }
    };

    let failure = caller.refused("outdated put", ErrorCode::Conflict, client.put(&key, "", If::Revision(0))).await?;
    caller.check("outdated put", failure.number("revision") == Some(revision), failure);

    let found = caller.ok("list", client.list(&key)).await?.keys;
    caller.check("list", found.len() == 1 && found[0].value == Some(key.clone().into()), found);
    caller.ok("delete", client.delete(&key, If::Revision(revision))).await.map(drop)
}

async fn watch(service: &Service, caller: &mut Caller) -> Option<()> {
    let key = service.unique("watched") + "/";
    let before = caller.ok("keys_revision", service.client.keys_revision()).await?;
    let mut watch = caller.ok("watch", service.client.watch(&key, before)).await?;
    let revision = caller.ok("put", service.client.put(&key, "value", If::Any)).await?;

    caller.clock = Clock::Calm;
    let change = match caller.call("next change", async { watch.next().await.transpose() }).await? {
        // A restarted node may lack the history of keys.
        Err(failure) if failure.code == ErrorCode::Trimmed && !caller.is_calm() => return None,
        answer => caller.expect_success("next change", Some(answer))?,
    };
    caller.check("next change", change.as_ref().is_some_and(|change| change.revision == revision), change);
    Some(())
}

async fn cursors(service: &Service, caller: &mut Caller) -> Option<()> {
    let stream = service.client.stream("plain");
    let offset = caller.ok("stream append", stream.append(["seen"])).await?.first;
    let name = format!("reader-{}", caller.rng.random_range(0..8));

    let cursor = stream.cursor(&name);
    caller.ok("advance", cursor.advance(offset)).await?;
    let found = caller.ok("cursor", cursor.get()).await?;
    caller.check("cursor", found >= Some(offset), (offset, found));

    let moved = caller.ok("advance in the log", service.client.cursor(&name).advance(offset)).await?;
    caller.check("advance in the log", moved >= offset, (offset, moved));
    caller.ok("topic cursor", service.client.topic_cursor("topic", name).create(Start::Beginning)).await.map(drop)
}

async fn read(service: &Service, caller: &mut Caller) -> Option<()> {
    let payload = service.unique("read");
    let offset = caller.ok("append", service.client.append([&payload])).await?.first;
    let mut options = SubscribeOptions::new(Start::Offset(offset));
    options.until = Some(offset + 1);
    let mut items = caller.ok("subscribe", service.client.subscribe_with(options)).await?;

    caller.clock = Clock::Calm;
    let mut found = Vec::new();
    while let Some(item) = caller.ok("next item", async { items.next().await.transpose() }).await? {
        if let Item::Records(records) = item {
            found.extend(records.iter().map(|record| record.payload));
        }
    }
    caller.check("next item", found == [payload], found);
    Some(())
}

async fn job(service: &Service, caller: &mut Caller) -> Option<()> {
    let jobs = service.client.stream("jobs");
    if caller.rng.random() {
        caller.ok("stream append", jobs.append(["job"])).await.map(drop)
    } else {
        caller.ok("schedule", jobs.schedule(Duration::from_millis(100), ["job"])).await.map(drop)
    }
}

async fn session(service: &Service, caller: &mut Caller) -> Option<()> {
    let name = service.unique("election");
    let session = caller.ok("session", service.client.session(Duration::from_secs(30))).await?;
    caller.ok("ephemeral put", session.put(&name, "alive", If::Any)).await?;

    caller.clock = Clock::Calm;
    let held = caller.ok("campaign", session.campaign(&name, "me")).await?;
    let mut leaders = caller.ok("observe", service.client.observe(&name)).await?;
    let fence = caller.ok("next leader", infallible(leaders.next())).await?.flatten().map(|leader| leader.fence);
    caller.check("next leader", fence == Some(held.fence()) || !caller.is_calm(), fence);
    caller.ok("end of a session", infallible(session.end())).await
}

async fn contended_lock(service: &Service, caller: &mut Caller) -> Option<()> {
    let _place = service.contenders.try_acquire().ok()?;
    // A claim that is no longer polled would rightly get the lock and keep it.
    caller.manner = Manner::Hasty;
    caller.clock = Clock::Calm;
    let held = caller.ok("lock", service.held.session().lock("contended")).await?;

    let section = service.critical_section.try_lock();
    caller.check("lock", section.is_ok(), "two holders at once");
    sleep(Duration::from_millis(5)).await;
    drop(section);
    caller.ok("release", infallible(held.release())).await
}

/// Claims the lock that the same session holds for the whole round, and gives up.
async fn lock_in_vain(service: &Service, caller: &mut Caller) -> Option<()> {
    let patience = Duration::from_millis(caller.rng.random_range(0..500));
    let claim = async { tokio::time::timeout(patience, service.held.session().lock("held")).await.ok().transpose() };
    let granted = caller.ok("claim of a held lock", claim).await?;
    caller.check("claim of a held lock", granted.is_none(), "granted");
    Some(())
}

async fn snapshot(service: &Service, caller: &mut Caller) -> Option<()> {
    let slot = caller.rng.random_range(0..service.snapshot_slots.len());
    let _slot = service.snapshot_slots[slot].try_lock().ok()?;
    let name = format!("state-{slot}");
    let body = service.unique("state").repeat(1000).into_bytes();
    let offset = caller.ok("append", service.client.append(["applied"])).await?.first;

    // Transfers have longer timeouts of their own.
    caller.clock = Clock::Calm;
    match caller.call("put_snapshot", service.client.put_snapshot(&name, offset, &body[..])).await? {
        // A cancelled upload of this name may still be running.
        Err(failure) if failure.code == ErrorCode::Conflict => return None,
        answer => caller.expect_success("put_snapshot", Some(answer))?,
    };

    let (info, mut reader) = caller.ok("get_snapshot", service.client.get_snapshot(&name)).await?;
    let mut found = Vec::new();
    let download = async {
        reader
            .read_to_end(&mut found)
            .await
            .map_err(|error| Failure::refused(ErrorCode::Unavailable, error.to_string()))
    };
    caller.ok("download", download).await?;
    caller.check("download", found == body, (offset, info));
    Some(())
}

/// Passes an extreme argument. Any answer is right, as long as no other call suffers.
async fn extreme(service: &Service, caller: &mut Caller) -> Option<()> {
    let client = &service.client;
    let stream = client.stream("plain");
    let number = u64::MAX - caller.rng.random_range(0..3);
    let options = appends::at(number);

    match caller.rng.random_range(0..7) {
        0 => drop(caller.call("extreme log append", appends::append(service, None, options)).await?),
        1 => drop(caller.call("extreme append", appends::append(service, Some(&stream), options)).await?),
        2 => drop(caller.call("extreme session", client.session(Duration::MAX)).await?),
        3 => drop(caller.call("extreme start", stream.subscribe(Start::Offset(number))).await?),
        4 => drop(caller.call("extreme advance", stream.cursor("far").advance(number)).await?),
        5 => drop(caller.call("extreme delay", stream.schedule(Duration::MAX, ["never"])).await?),
        _ => drop(caller.call("extreme size", stream.append([vec![0; client.max_record_bytes() + 1]])).await?),
    }
    Some(())
}
