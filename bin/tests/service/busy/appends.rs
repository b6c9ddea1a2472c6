//! The acts that append. Each returns `None` at its first call that does not succeed.

use std::future::poll_fn;
use std::task::Poll;

use futures_util::future::{BoxFuture, join_all, ready};
use graven::{Ack, AppendOptions, Change, Consistency, ErrorCode, Failure, NamedStream, NewRecord, Transaction};
use rand::RngExt;

use super::caller::{Caller, Manner};
use super::ledger::{Place, RECORD};
use super::state::{ROOMS, Service};

type Append<'a> = BoxFuture<'a, Result<Ack, Failure>>;

const PLAIN: AppendOptions = AppendOptions { expect: None, fence: None };

pub(super) async fn to_log(service: &Service, caller: &mut Caller) -> Option<()> {
    caller.ok("append", append(service, None, PLAIN)).await.map(drop)
}

/// Appends records that are large enough to fill the windows of unread subscriptions.
pub(super) async fn to_room(service: &Service, caller: &mut Caller) -> Option<()> {
    let room = &service.rooms[caller.rng.random_range(0..ROOMS)];
    let payload = service.unique(RECORD);
    let padding = if caller.rng.random_ratio(1, 20) { 100_000 } else { 0 };
    let call = room.append([payload.clone() + &" ".repeat(padding)]);
    caller.ok("stream append", service.ledger.track(&payload, Some(room.name()), call)).await.map(drop)
}

/// Causes a refusal among the plain appends of other tasks.
pub(super) async fn to_closed_stream(service: &Service, caller: &mut Caller) -> Option<()> {
    let stream = service.client.stream("closed");
    caller.refused("closed append", ErrorCode::Closed, append(service, Some(&stream), PLAIN)).await.map(drop)
}

/// Several tasks race to use one new handle.
pub(super) async fn first_use(service: &Service, caller: &mut Caller) -> Option<()> {
    let stream = &service.client.stream(&service.unique("new"));
    let callers = [caller.fork(), caller.fork(), caller.fork()];
    let manner = caller.manner;
    join_all(callers.map(|mut caller| async move {
        caller.manner = manner;
        caller.ok("first append", append(service, Some(stream), PLAIN)).await
    }))
    .await;
    Some(())
}

pub(super) async fn conditional(service: &Service, caller: &mut Caller) -> Option<()> {
    let stream = service.client.stream(&service.unique("account"));
    for next in 1..=caller.rng.random_range(1..4) {
        caller.ok("conditional append", append(service, Some(&stream), at(next - 1))).await?;

        let outdated = append(service, Some(&stream), at(0));
        if let Some(failure) = caller.refused("outdated append", ErrorCode::Conflict, outdated).await {
            caller.check("outdated append", failure.number("next_offset") == Some(next), (next, failure));
        }
    }
    Some(())
}

/// Cancels an append that will be refused. The next append must not get that refusal.
pub(super) async fn cancelled_conflict(service: &Service, caller: &mut Caller) -> Option<()> {
    let stream = service.client.stream(&service.unique("account"));
    caller.ok("conditional append", append(service, Some(&stream), at(0))).await?;

    let outdated = poll_once(append(service, Some(&stream), at(0))).await;
    tokio::task::yield_now().await;
    drop(outdated);
    caller.ok("append after a cancelled one", append(service, Some(&stream), at(1))).await.map(drop)
}

pub(super) async fn conditional_to_log(service: &Service, caller: &mut Caller) -> Option<()> {
    let name = "conditional log append";
    let end = caller.ok("bounds", service.client.bounds(Consistency::Linearizable, None)).await?.next_offset;
    match caller.call(name, append(service, None, at(end))).await? {
        Err(failure) if failure.code == ErrorCode::Conflict => {
            caller.check(name, failure.number("next_offset") > Some(end), (end, failure));
        }
        answer => {
            let ack = caller.expect_success(name, Some(answer))?;
            caller.check(name, ack.first == end, (end, ack));
        }
    }
    Some(())
}

pub(super) async fn under_lock(service: &Service, caller: &mut Caller) -> Option<()> {
    let stream = service.client.stream("plain");
    let call = append(service, Some(&stream), AppendOptions::held(&service.held));
    caller.ok("append under a held lock", call).await.map(drop)
}

/// Conditional appends to one stream, each of which needs the one that was polled before it.
pub(super) async fn conditional_chain(service: &Service, caller: &mut Caller) -> Option<()> {
    let name = "chained conditional append";
    let stream = service.client.stream(&service.unique("chain"));
    caller.ok("conditional append", append(service, Some(&stream), at(0))).await?;

    let mut calls = Vec::new();
    for offset in 1..5 {
        calls.push(poll_once(append(service, Some(&stream), at(offset))).await);
    }

    let answer = caller.call(name, calls.pop()?).await;
    for earlier in calls {
        caller.ok(name, earlier).await?;
    }
    caller.expect_success(name, answer).map(drop)
}

/// Starts appends as `.buffered(n)` does, at times more than a window, and awaits the last first.
pub(super) async fn burst(service: &Service, caller: &mut Caller) -> Option<()> {
    let count = if caller.rng.random_ratio(1, 6) { 300 } else { 8 };
    let payloads: Vec<_> = (0..count).map(|_| service.unique(RECORD)).collect();
    let stream = caller.rng.random_bool(0.4).then(|| service.client.stream("plain"));
    // Only appends to the log promise an order.
    if stream.is_none() {
        service.ledger.expect_order(&payloads);
    }

    let mut calls = Vec::new();
    for payload in payloads {
        calls.push(poll_once(append_payload(service, stream.as_ref(), PLAIN, payload)).await);
    }
    calls.retain(|_| caller.rng.random_ratio(9, 10));

    while let Some(call) = calls.pop() {
        // After a failure, the ledger still needs the other answers.
        let answer = caller.call("append in a burst", call).await?;
        caller.expect_success("append in a burst", Some(answer));
        caller.manner = Manner::Patient;
    }
    Some(())
}

pub(super) async fn to_topic(service: &Service, caller: &mut Caller) -> Option<()> {
    let payload = service.unique(RECORD);
    let answer = caller.call("topic append", service.topic.append(NewRecord::new(&payload).key(&payload))).await?;
    let place = answer.clone().map(|acks| {
        let (partition, ack) = acks[0];
        let stream = if partition == 0 { "topic".to_owned() } else { format!("topic/{partition}") };
        Place { stream: Some(stream), offset: ack.first }
    });
    service.ledger.note(&payload, place);
    caller.expect_success("topic append", Some(answer)).map(drop)
}

pub(super) async fn appender(service: &Service, caller: &mut Caller) -> Option<()> {
    let appender = caller.ok("appender", service.client.stream("plain").appender()).await?;
    let payloads: Vec<_> = (0..4).map(|_| service.unique(RECORD)).collect();
    service.ledger.expect_order(&payloads);

    let mut sends = Vec::new();
    for payload in &payloads {
        let Some(sent) = caller.ok("send", appender.send([payload])).await else {
            service.ledger.note(payload, Err(Failure::refused(ErrorCode::Usage, "a cancelled or failed send")));
            return None;
        };
        sends.push((payload, sent));
    }
    for (payload, sent) in sends {
        caller.ok("sent", service.ledger.track(payload, Some("plain"), sent)).await?;
    }
    caller.ok("finish", appender.finish()).await.map(drop)
}

pub(super) async fn transaction(service: &Service, caller: &mut Caller) -> Option<()> {
    let key = service.unique("order");
    let create_key = async || {
        let payload = service.unique(RECORD);
        let transaction = Transaction::new().append("plain", [&payload]).change(Change::put(&key, "paid").at(0));
        let answer = service.client.transact(transaction).await.map_err(graven::RequestError::into_failure);
        let offset = answer.clone().map(|committed| committed.streams["plain"].first);
        service.ledger.note(&payload, offset.map(|offset| Place { stream: Some("plain".to_owned()), offset }));
        answer
    };

    let committed = caller.ok("transact", create_key()).await?;
    caller.refused("outdated transaction", ErrorCode::Conflict, create_key()).await;
    let revision = caller.ok("get", service.client.get(&key)).await?.map(|change| change.revision);
    caller.check("transact", revision == Some(committed.revision), (revision, committed));
    Some(())
}

pub(super) fn at(offset: u64) -> AppendOptions {
    AppendOptions { expect: Some(offset), fence: None }
}

/// An append of one new record, to a stream or the log, whose answer goes into the ledger.
pub(super) fn append<'a>(service: &'a Service, stream: Option<&'a NamedStream>, options: AppendOptions) -> Append<'a> {
    append_payload(service, stream, options, service.unique(RECORD))
}

fn append_payload<'a>(
    service: &'a Service,
    stream: Option<&'a NamedStream>,
    options: AppendOptions,
    payload: String,
) -> Append<'a> {
    let records = [payload.clone()];
    let call: BoxFuture<'_, _> = match stream {
        Some(stream) => Box::pin(stream.append_with(records, options)),
        None if options == PLAIN => Box::pin(service.client.append(records)),
        None => Box::pin(service.client.append_with(records, options)),
    };
    Box::pin(async move { service.ledger.track(&payload, stream.map(NamedStream::name), call).await })
}

async fn poll_once(mut call: Append<'_>) -> Append<'_> {
    match poll_fn(|context| Poll::Ready(call.as_mut().poll(context))).await {
        Poll::Ready(answer) => Box::pin(ready(answer)),
        Poll::Pending => call,
    }
}
