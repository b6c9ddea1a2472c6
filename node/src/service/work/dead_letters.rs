//! Moves dead letters, the records that a work queue has given up on, to the stream
//! `STREAM/failed`.
//!
//! The leader appends each dead letter to that stream, and then acknowledges the record in the work
//! queue. The leader appends as an idempotent producer, with the letter's serial number as the
//! epoch and 0 as the sequence number. An append that is repeated after a crash has the same two
//! numbers, so it is refused as a duplicate. Each dead letter is thus stored exactly once. If
//! another writer has fenced that producer, the leader continues under another producer id.

use std::sync::{Arc, Weak};
use std::time::Duration;

use graven_frame::{GroupBuilder, GroupHeaderSpec, MAX_META_BYTES, MAX_RECORD_BYTES};
use graven_net::server::{Caller, ErrorCode, Failure};
use graven_net::task;
use graven_net::tls::Role;
use graven_protocol::group_header::Fence;
use graven_protocol::reason::Reason;
use graven_protocol::record_fields::{Headers, RecordFields};
use graven_protocol::stream_retention::{Keep, StreamRetention};
use graven_protocol::streams::{Producer, StreamHead};
use graven_protocol::work::{DEAD_LETTER_PRODUCER, WorkRecord, dead_letter_stream};
use graven_replica::features::streams::table::{NewStream, Stream, StreamCommand};
use graven_replica::features::work::queue::{Delivery, State};
use graven_replica::features::work::table::{CursorChange, CursorKey};
use graven_replica::{Answer, Replica, StreamOffset};
use serde::Serialize;
use serde_json::{Value, json};

use super::change;
use super::reads::read;
use crate::context::archive_state::ArchiveState;
use crate::context::{NodeContext, ReplicatedLog, Storage, WorkState};
use crate::render::{Form, JsonFields, JsonMeta};
use crate::requests::ask::{ask, inspect, inspect_linearizable, report};
use crate::requests::write_error::WriteError;
use crate::service::access::rights::check_dead_letters;
use crate::service::append::embedded::send_here;
use crate::service::streams::feed::gone;

const PAUSE: Duration = Duration::from_millis(500);
/// A failed record's metadata is copied into its dead letter only up to this size. The copy is
/// JSON, and must fit the limit on metadata even if every byte is escaped.
const META_BYTES_MAX: usize = 8 << 10;
/// Upper bound on the encoded size of a dead letter's [`StreamHead`], which contains two names.
const HEAD_BYTES_MAX: usize = 1 << 10;
/// Number of producer ids that the leader tries for a cursor's dead letters. It appends them as an
/// idempotent producer, and tries the next id if another writer has fenced the current one.
const PRODUCER_IDS: usize = 4;

/// Starts the task that moves dead letters.
pub(crate) fn start(context: &NodeContext) {
    task::spawn(keep_moving(
        Arc::downgrade(&context.log),
        Arc::downgrade(&context.storage),
        Arc::downgrade(&context.work),
        Arc::clone(&context.archive),
    ));
}

/// Background task that moves failed records to `STREAM/failed` whenever this node is the leader.
/// Ends when the node shuts down.
async fn keep_moving(
    log: Weak<ReplicatedLog>,
    storage: Weak<Storage>,
    work: Weak<WorkState>,
    archive: Arc<ArchiveState>,
) {
    let mut last_warning = String::new();
    loop {
        tokio::time::sleep(PAUSE).await;
        let Some(log) = log.upgrade() else { return };
        let Some(storage) = storage.upgrade() else { return };
        let Some(work) = work.upgrade() else { return };

        work.positions.clear();
        work.topic_waiters.remove_idle();
        if log.view.borrow().role != graven_raft::Role::Leader {
            continue;
        }

        let failing = report(&log, |tables| tables.stream_cursors().failing().cloned().collect::<Vec<_>>()).await;
        let mut warning = String::new();
        for key in failing.unwrap_or_default() {
            if let Err(failure) = move_letters(&log, &storage, &work, &archive, &key).await {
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
pub(super) async fn move_all(context: &NodeContext, key: &CursorKey) -> Result<Option<StreamOffset>, Failure> {
    move_letters(&context.log, &context.storage, &context.work, &context.archive, key).await
}

async fn move_letters(
    log: &ReplicatedLog,
    storage: &Storage,
    work: &WorkState,
    archive: &ArchiveState,
    key: &CursorKey,
) -> Result<Option<StreamOffset>, Failure> {
    let owned = key.clone();
    let find = move |replica: &Replica| {
        let dead = |(offset, delivery): (&StreamOffset, &Delivery)| match delivery.state {
            State::Failed { number, records } => {
                Some(FailedRecords { number, offset: *offset, records, delivery: delivery.clone() })
            }
            _ => None,
        };
        let letters: Vec<_> = replica.stream_cursors().get(&owned)?.unfinished.iter().filter_map(dead).collect();
        Some((Arc::clone(replica.streams().get(owned.0)?), letters))
    };
    let Some((stream, mut letters)) = inspect(log, find).await? else { return Ok(None) };
    letters.sort_unstable_by_key(|failed| failed.number);
    if letters.is_empty() {
        return Ok(None);
    }

    let node = Caller::new(log.local.config.name.as_str(), Role::Admin);
    let target = open_target(log, &stream).await?;
    check_target(log, &target, key).await?;
    let mut last = None;
    let mut stored = Ok(());
    for failed in letters {
        let store = async {
            check_dead_letters(log, storage, archive, &stream).await?;
            let letter = letter(log, storage, work, &stream, &key.1, &failed).await?;
            append_once(log, &target, key, failed.number, &letter).await
        };
        stored = store.await;
        if stored.is_err() {
            break;
        }
        last = Some(failed.number);
    }

    // Even if one dead letter could not be stored, acknowledge the dead letters that were stored
    // before the failure.
    let Some(last) = last else { return stored.map(|()| None) };
    let offset = change(log, &node, &stream, &key.1, CursorChange::Moved(last)).await?.offset;
    stored.map(|()| Some(offset))
}

/// Consecutive failed records that become one dead letter.
struct FailedRecords {
    /// The dead letter's serial number.
    number: u64,
    offset: StreamOffset,
    records: u64,
    delivery: Delivery,
}

struct Letter {
    meta: String,
    payload: Vec<u8>,
}

/// The stream that receives the dead letters.
struct Target {
    id: u64,
    name: String,
}

/// Builds the dead letter for the records `failed`.
async fn letter(
    log: &ReplicatedLog,
    storage: &Storage,
    work: &WorkState,
    stream: &Arc<Stream>,
    cursor: &str,
    failed: &FailedRecords,
) -> Result<Letter, Failure> {
    let &FailedRecords { offset, records, ref delivery, .. } = failed;
    let mut found = read(log, storage, work, Arc::clone(stream), None, vec![(offset, 0)], 0).await?.found;
    let record = found.pop().filter(|_| records == 1);

    let mut meta = json!({"offset": offset, "cursor": cursor, "attempts": delivery.failures, "error": delivery.error});
    match &record {
        Some(WorkRecord { timestamp, meta: own, .. }) => {
            meta["timestamp"] = json!(timestamp);
            meta["meta"] = json!(JsonMeta::of(own).filter(|_| own.len() <= META_BYTES_MAX));
        }
        None => meta["trimmed"] = json!({"from": offset, "to": offset + records}),
    }

    let (own, payload) = record.map(|record| (record.meta, record.payload)).unwrap_or_default();
    let large_room = MAX_RECORD_BYTES - payload.len();
    Ok(Letter { meta: with_fields(meta, &own, large_room.max(MAX_META_BYTES - HEAD_BYTES_MAX)), payload })
}

/// Adds the failed record's key and headers to a dead letter's JSON. `own` is the failed record's
/// metadata. If the result exceeds `room` bytes, the headers and then the key are left out, and the
/// JSON field `cut` is set.
fn with_fields(mut letter: Value, own: &[u8], room: usize) -> String {
    #[derive(Serialize)]
    struct Joined<'a> {
        #[serde(flatten)]
        letter: &'a Value,
        #[serde(flatten)]
        fields: JsonFields<'a>,
    }

    let mut fields = RecordFields::of(own);
    loop {
        let joined = Joined { letter: &letter, fields: JsonFields::new(&fields, Form::Compact) };
        let json = serde_json::to_string(&joined).unwrap_or_default();
        if json.len() <= room || (fields.key.is_none() && fields.headers.is_empty()) {
            return json;
        }

        if fields.headers.is_empty() {
            fields.key = None;
        }
        fields.headers = Headers::default();
        letter["cut"] = true.into();
    }
}

/// Creates the stream for the dead letters of `source`, unless that stream exists.
async fn open_target(log: &ReplicatedLog, source: &Stream) -> Result<Target, Failure> {
    let name = dead_letter_stream(&source.info.name);
    // A source stream with its own retention is exempt from the log's retention. Exempt its dead
    // letters too, by keeping them forever.
    let keep = if source.retention() == StreamRetention::default() { Keep::AsLog } else { Keep::Forever };
    let new =
        NewStream { name: name.clone(), retention: StreamRetention { keep, keep_bytes: None }, ..NewStream::default() };

    // Charge the new stream to the quota of the client that created `source`. Some quota must cover
    // it, because it remains after `source` is dropped.
    let by = source.creator();
    match ask(log, move |replica, now, request| replica.submit(now, request, by, StreamCommand::Create(new))).await? {
        Answer::StreamOpened { id, .. } => Ok(Target { id, name }),
        other => Err(Failure::unexpected(&other)),
    }
}

/// Fails if `target` is another caller's ordinary stream. A dead letter there would give everybody
/// who reaches the queue's stream access to the other records.
async fn check_target(log: &ReplicatedLog, target: &Target, key: &CursorKey) -> Result<(), Failure> {
    let id = target.id;
    let key = key.clone();
    let takes_letters = move |replica: &Replica| {
        let streams = replica.streams();
        Some(streams.get(id)?.takes_dead_letters(streams.get(key.0)?, replica.stream_cursors().get(&key)?))
    };
    let verdict = match inspect(log, takes_letters.clone()).await? {
        None => inspect_linearizable(log, takes_letters).await?,
        known => known,
    };
    if verdict.ok_or_else(gone)? {
        return Ok(());
    }

    let name = &target.name;
    let message = format!(
        "{name:?} is another caller's stream, and has no dead letters; copy its records to a stream with another \
         name, and run `graven stream drop {name}`"
    );
    Err(Failure::refused(ErrorCode::Conflict, message))
}

/// Appends `letter`, the dead letter with the serial number `number` from the cursor `key`.
/// Succeeds without a duplicate if an earlier attempt already stored it.
async fn append_once(
    log: &ReplicatedLog,
    target: &Target,
    key: &CursorKey,
    number: u64,
    letter: &Letter,
) -> Result<(), Failure> {
    let (_, cursor) = key;
    for spare in 0..PRODUCER_IDS {
        let id = if spare == 0 {
            format!("{DEAD_LETTER_PRODUCER}{cursor}")
        } else {
            format!("{DEAD_LETTER_PRODUCER}{cursor} {spare}")
        };
        let producer = Producer { id, epoch: number, sequence: 0 };
        let Err(error) = append(log, target, producer, letter).await else { return Ok(()) };
        let epoch = match error.reason {
            Reason::Fenced { current } => current,
            // This letter is already stored: no other letter uses this epoch, and the epoch's
            // append with sequence number 0 has succeeded.
            Reason::Duplicate { last_sequence: 0 } => return Ok(()),
            Reason::Duplicate { .. }
            | Reason::Gap { .. }
            | Reason::StoredBatch
            | Reason::TableFull
            | Reason::KeysFull
            | Reason::Closed
            | Reason::Other => return Err(error.failure),
        };

        // The producer was fenced by the higher `epoch`. Each letter uses its serial number as the
        // epoch, and letters are stored in order. So this letter is stored if `epoch` is a later
        // letter's number, or if a concurrent task has moved this letter. Otherwise another writer
        // uses this producer id.
        let key = key.clone();
        let is_stored = move |replica: &Replica| {
            let unfinished =
                || replica.stream_cursors().get(&key).into_iter().flat_map(|queue| queue.unfinished.values());
            let has = |wanted| {
                unfinished().any(|delivery| matches!(delivery.state, State::Failed { number, .. } if number == wanted))
            };
            epoch.is_some_and(has) || !has(number)
        };
        if inspect(log, is_stored).await? {
            return Ok(());
        }
    }

    let message =
        format!("other writers of {:?} use the producer ids that begin with \"cursor {cursor}\"", target.name);
    Err(Failure::refused(ErrorCode::Fenced, message))
}

async fn append(log: &ReplicatedLog, target: &Target, producer: Producer, letter: &Letter) -> Result<(), WriteError> {
    let head = StreamHead { name: target.name.clone(), producer: Some(producer), ..StreamHead::default() };
    let mut group = GroupBuilder::new();
    let pushed = group.push(&[&head.encode(), letter.meta.as_bytes()].concat(), &letter.payload);
    pushed.map_err(|cause| Failure::refused(ErrorCode::TooLarge, cause.to_string()))?;
    let group =
        group.finish(GroupHeaderSpec { fence: Fence::Stream(target.id).encode(), ..GroupHeaderSpec::default() });
    send_here(log, group).await.await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_letter_keeps_as_much_of_key_and_headers_as_fits() {
        let mut fields = RecordFields { key: Some(vec![b'k'; 1000].into()), is_null: true, ..RecordFields::default() };
        fields.headers.push(b"zeros", Some(&[0; 3000]));
        let base = json!({"offset": 0, "cursor": "c", "attempts": 1, "error": ""});
        let letter = |room| with_fields(base.clone(), &fields.encode(0), room);
        let (whole, with_key, bare) = (letter(5200), letter(5000), letter(1000));
        assert_eq!(RecordFields::of(whole.as_bytes()), fields, "the zeros are in base64");
        let key_only = RecordFields { headers: Headers::default(), ..fields.clone() };
        assert_eq!(RecordFields::of(with_key.as_bytes()), key_only);
        assert_eq!(RecordFields::of(bare.as_bytes()), RecordFields { key: None, ..key_only });
        assert_eq!([whole, with_key, bare].map(|json| json.contains("\"cut\":true")), [false, true, true]);
    }
}
