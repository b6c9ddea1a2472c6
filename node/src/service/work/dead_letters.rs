//! Moves dead letters, the records that a work queue has given up on, to the stream
//! `STREAM/failed`.
//!
//! The leader appends each dead letter there, and then acknowledges it in the queue. It appends as
//! an idempotent producer, with the letter's serial number as the epoch. An append that is repeated
//! after a crash is therefore refused, and each dead letter is stored exactly once.

use std::sync::{Arc, Weak};
use std::time::Duration;

use graven_frame::{GroupBuilder, GroupHeaderSpec};
use graven_net::server::{Caller, ErrorCode, Failure};
use graven_net::tls::Role;
use graven_protocol::stream_retention::{Keep, StreamRetention};
use graven_protocol::streams::{Producer, STREAM_BIT, StreamHead};
use graven_protocol::work::WorkRecord;
use graven_replica::streams::table::{NewStream, Stream, StreamCommand};
use graven_replica::work::queue::{Delivery, State};
use graven_replica::work::table::{CursorChange, CursorKey};
use graven_replica::{Answer, Replica};
use serde_json::json;

use super::change;
use super::reads::read;
use crate::ask::{look, submit};
use crate::context::NodeContext;
use crate::render::JsonMeta;
use crate::service::forward;

const PAUSE: Duration = Duration::from_millis(500);
/// A failed record's metadata is copied into its dead letter only up to this size. The copy is
/// JSON, and must fit the limit on metadata even if every byte is escaped.
const META_BYTES_MAX: usize = 8 << 10;

/// Background task that moves failed records to `STREAM/failed` whenever this node is the leader.
/// Ends when the node shuts down.
pub(crate) async fn keep_moving(context: Weak<NodeContext>) {
    let mut last_warning = String::new();
    loop {
        tokio::time::sleep(PAUSE).await;
        let Some(context) = context.upgrade() else { return };
        context.work_positions.clear();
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

/// Moves one cursor's failed records to `STREAM/failed`. Returns the cursor's new offset, or `None`
/// if there was nothing to move.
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
        let record = read(context, (Arc::clone(&stream), None), vec![(offset, 0)], 0)
            .await?
            .found
            .pop()
            .filter(|_| records == 1);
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
    // A source stream with its own retention is exempt from the log's retention. Exempt its dead
    // letters too, by keeping them forever.
    let keep = if source.retention() == StreamRetention::default() { Keep::AsLog } else { Keep::Forever };
    let new =
        NewStream { name: name.clone(), retention: StreamRetention { keep, keep_bytes: None }, ..NewStream::default() };
    match submit(context, node, StreamCommand::Create(new)).await? {
        Answer::StreamOpened { id, .. } => Ok((id, name)),
        other => Err(Failure::unexpected(&other)),
    }
}

/// Appends a dead letter to the stream `id`. Succeeds without a duplicate if an earlier attempt
/// already stored it.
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
        // Both errors come from deduplication: an earlier attempt already stored this dead letter.
        Err(failure) if failure.code == ErrorCode::Fenced => Ok(()),
        Err(failure) if failure.code == ErrorCode::Conflict && failure.number("limit") == Some(0) => Ok(()),
        appended => appended.map(drop),
    }
}
