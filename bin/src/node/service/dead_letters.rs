//! Moves the records that a work queue has given up to the stream `STREAM/failed`.
//!
//! The leader appends each dead letter, and then acknowledges it in the queue. It appends as a
//! producer whose epoch is the letter's number. A leader that repeats the append after a crash is
//! therefore refused, and each dead letter is stored exactly once.

use std::sync::{Arc, Weak};
use std::time::Duration;

use graven_frame::{GroupBuilder, GroupHeaderSpec};
use graven_net::protocol::stream_retention::{Keep, StreamRetention};
use graven_net::protocol::streams::{Producer, STREAM_BIT, StreamHead};
use graven_net::protocol::work::WorkRecord;
use graven_net::server::{Caller, ErrorCode, Failure};
use graven_net::tls::Role;
use serde_json::json;

use super::ask::{look, submit};
use super::forward;
use super::work::{change, read};
use crate::node::context::NodeContext;
use crate::render::JsonMeta;
use crate::replica::tables::stream_cursors::{CursorChange, CursorKey};
use crate::replica::tables::streams::{NewStream, Stream, StreamCommand};
use crate::replica::tables::work_queue::{Delivery, State};
use crate::replica::{Answer, Replica};

const PAUSE: Duration = Duration::from_millis(500);
/// Metadata beyond this size is left out, so that a dead letter's own metadata stays within the
/// limit even if every byte is escaped.
const META_BYTES_MAX: usize = 8 << 10;

/// Moves dead letters while this node leads, until it stops.
pub(crate) async fn keep_moving(context: Weak<NodeContext>) {
    let mut last_warning = String::new();
    loop {
        tokio::time::sleep(PAUSE).await;
        let Some(context) = context.upgrade() else { return };
        if context.view.borrow().role != graven_raft::Role::Leader {
            continue;
        }
        let failing = look(&context, |replica| replica.stream_cursors().failing().cloned().collect::<Vec<_>>()).await;
        let mut warning = String::new();
        for key in failing.unwrap_or_default() {
            if let Err(failure) = move_all(&context, &key).await {
                warning = format!("cannot move the dead letters of the cursor {:?} yet: {failure}", key.1);
            }
        }
        if !warning.is_empty() && warning != last_warning {
            tracing::warn!("{warning}");
        }
        last_warning = warning;
    }
}

/// Moves the dead letters of one cursor. Returns the cursor's offset, if there were any.
pub(super) async fn move_all(context: &NodeContext, key: &CursorKey) -> Result<Option<u64>, Failure> {
    let owned = key.clone();
    let find = move |replica: &Replica| {
        let dead = |(offset, it): (&u64, &Delivery)| match it.state {
            State::Failed { number, records } => Some((number, *offset, records, it.clone())),
            _ => None,
        };
        let letters: Vec<_> = replica.stream_cursors().get(&owned)?.unfinished.iter().filter_map(dead).collect();
        Some((Arc::clone(replica.streams().get(owned.0)?), letters))
    };
    let Some((stream, mut letters)) = look(context, find).await? else { return Ok(None) };
    letters.sort_unstable_by_key(|(number, ..)| *number);
    let Some(last) = letters.last().map(|(number, ..)| *number) else { return Ok(None) };
    let node = Caller::new(context.config.name.as_str(), Role::Admin);
    let target = open_target(context, &node, &stream).await?;
    for (number, offset, records, delivery) in letters {
        let record =
            read(context, Arc::clone(&stream), vec![(offset, 0)], 0).await?.found.pop().filter(|_| records == 1);
        let mut meta =
            json!({"offset": offset, "cursor": key.1, "attempts": delivery.failures, "error": delivery.error});
        match &record {
            Some(WorkRecord { timestamp, meta: own, .. }) => {
                meta["timestamp"] = json!(timestamp);
                meta["meta"] = json!(JsonMeta::of(own).filter(|_| own.len() <= META_BYTES_MAX));
            }
            None => meta["trimmed"] = json!({"from": offset, "to": offset + records}),
        }
        let producer = Producer { id: format!("cursor {}", key.1), epoch: number, sequence: 0 };
        let payload = record.map(|record| record.payload).unwrap_or_default();
        append(context, &node, &target, producer, (meta.to_string().as_bytes(), &payload)).await?;
    }
    Ok(Some(change(context, &node, (&stream, &key.1), CursorChange::Moved(last)).await?.offset))
}

/// Creates the stream for the dead letters of `source`, unless it exists. Returns its id and name.
async fn open_target(context: &NodeContext, node: &Caller, source: &Stream) -> Result<(u64, String), Failure> {
    let name = format!("{}/failed", source.info.name);
    // What the log's retention spares in the source, it must spare here too.
    let keep = if source.retention() == StreamRetention::default() { Keep::AsLog } else { Keep::Forever };
    let new =
        NewStream { name: name.clone(), retention: StreamRetention { keep, keep_bytes: None }, ..NewStream::default() };
    match submit(context, node, StreamCommand::Create(new)).await? {
        Answer::StreamOpened { id, .. } => Ok((id, name)),
        other => Err(Failure::unexpected(&other)),
    }
}

/// Appends a dead letter, unless it or a later one of the same cursor is stored already.
async fn append(
    context: &NodeContext,
    node: &Caller,
    (id, name): &(u64, String),
    producer: Producer,
    (meta, payload): (&[u8], &[u8]),
) -> Result<(), Failure> {
    let head = StreamHead { name: name.clone(), producer: Some(producer), ..StreamHead::default() };
    let mut group = GroupBuilder::new();
    let pushed = group.push(&[&head.encode(), meta].concat(), payload);
    pushed.map_err(|cause| Failure::refused(ErrorCode::TooLarge, cause.to_string()))?;
    let group = group.finish(GroupHeaderSpec { fence: Some(id | STREAM_BIT), ..GroupHeaderSpec::default() });
    match context.forwarded_clients.append(node, &group).await.map_err(forward::failure) {
        // The producer has a later epoch, or has used the sequence number 0 of this one.
        Err(failure) if failure.code == ErrorCode::Fenced => Ok(()),
        Err(failure) if failure.code == ErrorCode::Conflict && failure.number("limit") == Some(0) => Ok(()),
        appended => appended.map(drop),
    }
}
