//! Moves dead letters, the records that a work queue has given up on, to the stream
//! `STREAM/failed`.
//!
//! The leader appends the dead letters to that stream in the order of their serial numbers, and
//! then acknowledges the records in the work queue. It appends as an idempotent producer, with the
//! number of an append's last letter as the epoch and 0 as the sequence number. So the producer's
//! epoch tells which letters are stored, also after a crash. If another writer has fenced that
//! producer, the leader continues under another producer id.
//!
//! Each letter is stored exactly once, even if several tasks move a cursor's letters at a time:
//!
//! - A single letter is refused if the epoch has reached its number.
//! - A batch is refused unless the stream is as long as when the leader read the epoch.

use std::sync::{Arc, Weak};
use std::time::Duration;

use graven_frame::{GroupBuilder, GroupHeaderSpec, MAX_META_BYTES, MAX_RECORD_BYTES};
use graven_net::server::{Caller, ErrorCode, Failure};
use graven_net::task;
use graven_net::tls::Role;
use graven_protocol::group_header::Fence;
use graven_protocol::record_fields::{Headers, RecordFields};
use graven_protocol::stream_retention::{Keep, StreamRetention};
use graven_protocol::streams::{Producer, StreamHead};
use graven_protocol::work::{DEAD_LETTER_PRODUCER, WorkRecord, dead_letter_stream};
use graven_replica::features::streams::table::{NewStream, Stream, StreamCommand};
use graven_replica::features::work::queue::{Delivery, State, WorkQueue};
use graven_replica::features::work::table::{CursorChange, CursorKey};
use graven_replica::{Answer, Replica, StreamOffset};
use serde::Serialize;
use serde_json::{Value, json};

use super::reads::{Records, read};
use super::{TAKE_BYTES_MAX, change};
use crate::context::archive_state::ArchiveState;
use crate::context::{NodeContext, ReplicatedLog, Storage, WorkState};
use crate::render::{Form, JsonFields, JsonMeta};
use crate::requests::ask::{ask, inspect, inspect_linearizable, report};
use crate::service::access::rights::check_dead_letters;
use crate::service::append::embedded::send_here;
use crate::service::streams::feed::gone;

const PAUSE: Duration = Duration::from_millis(500);
/// Upper bound on the encoded size of a dead letter's [`StreamHead`], which contains two names.
const HEAD_BYTES_MAX: usize = 1 << 10;
/// Number of producer ids that the leader tries for a cursor's dead letters. It appends them as an
/// idempotent producer, and tries the next id if another writer has fenced the current one.
const PRODUCER_IDS: usize = 4;
/// Maximum size of a batch of dead letters. A larger letter is appended alone.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// A move ends after this many failed appends in a row. An append fails harmlessly if another task
/// has stored its letters first.
const FAILURES_MAX: usize = 3;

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
        let mover = Mover { log: &log, storage: &storage, work: &work, archive: &archive };
        let mut warning = String::new();
        for key in failing.unwrap_or_default() {
            if let Err(failure) = mover.move_letters(&key).await {
                warning = format!("cannot move the dead letters of the cursor {:?} yet: {failure}", key.1);
            }
        }
        if !warning.is_empty() && warning != last_warning {
            tracing::warn!("{warning}");
        }
        last_warning = warning;
    }
}

/// Moves one cursor's failed records to `STREAM/failed`.
pub(super) async fn move_all(context: &NodeContext, key: &CursorKey) -> Result<(), Failure> {
    let mover = Mover { log: &context.log, storage: &context.storage, work: &context.work, archive: &context.archive };
    mover.move_letters(key).await
}

/// The parts of the node that moving dead letters needs.
struct Mover<'a> {
    log: &'a ReplicatedLog,
    storage: &'a Storage,
    work: &'a WorkState,
    archive: &'a ArchiveState,
}

impl Mover<'_> {
    async fn move_letters(&self, key: &CursorKey) -> Result<(), Failure> {
        let Some((source, queue)) = inspect(self.log, source_and_queue(key)).await? else { return Ok(()) };
        let Some(newest) = failed_records(&queue).last().map(|failed| failed.number) else { return Ok(()) };

        let target = open_target(self.log, &source).await?;
        let mut stored = 0;
        let result = self.store_up_to(newest, key, target, &mut stored).await;
        if stored == 0 {
            return result;
        }

        // Even if one dead letter could not be stored, acknowledge the dead letters that were
        // stored before the failure.
        let node = Caller::new(self.log.local.config.name.as_str(), Role::Admin);
        change(self.log, &node, &source, &key.1, CursorChange::Moved(stored)).await?;
        result
    }

    /// Appends the cursor's dead letters to the stream `target`, at least up to the serial number
    /// `newest`. Keeps `stored` at the number of the last letter that is known to be stored.
    async fn store_up_to(&self, newest: u64, key: &CursorKey, target: u64, stored: &mut u64) -> Result<(), Failure> {
        let mut failures = 0;
        let mut may_batch = true;
        while *stored < newest {
            let progress = Progress::read(self.log, key, target).await?;
            let (producer, epoch) = progress.producer(&key.1)?;
            *stored = epoch.max(*stored);

            // A single letter gets past other writers of the stream, and needs no later record to
            // be readable.
            let count = if may_batch && failures == 0 { usize::MAX } else { 1 };
            let unstored = failed_records(&progress.queue).skip_while(|failed| failed.number <= *stored);
            let unstored = Vec::from_iter(unstored.take(count));
            if unstored.is_empty() {
                break;
            }

            match self.store(&progress, producer, &key.1, &unstored).await {
                Ok(last) => {
                    *stored = last;
                    failures = 0;
                }
                Err(failure) => {
                    let is_race = matches!(failure.code, ErrorCode::Conflict | ErrorCode::Fenced);
                    failures += 1;
                    may_batch &= is_race;
                    if failures == FAILURES_MAX || (unstored.len() == 1 && !is_race) {
                        return Err(failure);
                    }
                }
            }
        }
        Ok(())
    }

    /// Appends the dead letters for the start of `failed`, which must not be empty. Returns the
    /// serial number of the last one.
    async fn store(
        &self,
        Progress { source, target, .. }: &Progress,
        producer: String,
        cursor: &str,
        failed: &[FailedRecords<'_>],
    ) -> Result<u64, Failure> {
        check_dead_letters(self.log, self.storage, self.archive, source).await?;
        let letters = self.letters(source, cursor, failed).await?;
        let last = failed[letters.len() - 1].number;

        let producer = Some(Producer { id: producer, epoch: last, sequence: 0 });
        let mut meta = StreamHead { name: target.info.name.clone(), producer, ..StreamHead::default() }.encode();
        let mut group = GroupBuilder::new();
        for letter in &letters {
            meta.extend_from_slice(letter.meta.as_bytes());
            group.push(&meta, &letter.payload).map_err(|why| Failure::refused(ErrorCode::TooLarge, why.to_string()))?;
            meta.clear();
        }

        let spec = GroupHeaderSpec {
            fence: Fence::Stream(target.info.id).encode(),
            expected_offset: (letters.len() > 1).then_some(target.info.next_offset),
            ..GroupHeaderSpec::default()
        };
        send_here(self.log, group.finish(spec)).await.await?;
        Ok(last)
    }

    /// Builds the dead letters for the start of `failed`: the first, and as many as fit into a
    /// batch.
    async fn letters(
        &self,
        source: &Arc<Stream>,
        cursor: &str,
        failed: &[FailedRecords<'_>],
    ) -> Result<Vec<Letter>, Failure> {
        let mut letters = Vec::new();
        let mut bytes = 0;
        for run in failed.chunk_by(|one, next| one.offset < next.offset) {
            let wanted = run.iter().map(|failed| (failed.offset, 0)).collect();
            let room = BATCH_BYTES_MAX.saturating_sub(bytes);
            let Records { found, left, .. } =
                read(self.log, self.storage, self.work, Arc::clone(source), None, wanted, room).await?;

            let mut found = found.into_iter().peekable();
            for failed in run {
                let letter = letter(cursor, failed, found.next_if(|record| record.offset == failed.offset.0));
                bytes += letter.meta.len() + letter.payload.len();
                if left.first() == Some(&failed.offset) || (bytes > BATCH_BYTES_MAX && !letters.is_empty()) {
                    return Ok(letters);
                }
                letters.push(letter);
            }
        }
        Ok(letters)
    }
}

fn source_and_queue(key: &CursorKey) -> impl FnOnce(&Replica) -> Option<(Arc<Stream>, WorkQueue)> + use<> {
    let key = key.clone();
    move |replica| Some((Arc::clone(replica.streams().get(key.0)?), replica.stream_cursors().get(&key)?.clone()))
}

/// A work queue, its stream and the stream of its dead letters, all as of one log entry.
struct Progress {
    queue: WorkQueue,
    source: Arc<Stream>,
    target: Arc<Stream>,
}

impl Progress {
    /// Fails if `target` is another caller's ordinary stream. A dead letter there would give
    /// everybody who reaches the queue's stream access to the other records.
    async fn read(log: &ReplicatedLog, key: &CursorKey, target: u64) -> Result<Progress, Failure> {
        let find_queue = source_and_queue(key);
        let find = move |replica: &Replica| {
            let (source, queue) = find_queue(replica)?;
            Some(Progress { queue, source, target: Arc::clone(replica.streams().get(target)?) })
        };
        let progress = inspect_linearizable(log, find).await?.ok_or_else(gone)?;
        if progress.target.takes_dead_letters(&progress.source, &progress.queue) {
            return Ok(progress);
        }

        let name = &progress.target.info.name;
        let message = format!(
            "{name:?} is another caller's stream, and has no dead letters; copy its records to a stream with another \
             name, and run `graven stream drop {name}`"
        );
        Err(Failure::refused(ErrorCode::Conflict, message))
    }

    /// The producer id for the next letters of `cursor`, and the serial number of the last letter
    /// that is stored but not acknowledged in the queue. That number is 0 if there is none.
    fn producer(&self, cursor: &str) -> Result<(String, u64), Failure> {
        let oldest = failed_records(&self.queue).next().map_or(u64::MAX, |failed| failed.number);
        for spare in 0..PRODUCER_IDS {
            let suffix = if spare == 0 { String::new() } else { format!(" {spare}") };
            let id = format!("{DEAD_LETTER_PRODUCER}{cursor}{suffix}");
            let Some((epoch, _)) = self.target.producer(&id).filter(|(epoch, _)| *epoch >= oldest) else {
                return Ok((id, 0));
            };

            // An epoch that is no letter's number shows that another writer uses this producer id.
            if self.queue.unfinished.failed(epoch..=epoch).next().is_some() {
                return Ok((id, epoch));
            }
        }

        let name = &self.target.info.name;
        let message = format!("other writers of {name:?} use the producer ids that begin with \"cursor {cursor}\"");
        Err(Failure::refused(ErrorCode::Fenced, message))
    }
}

/// Consecutive failed records that become one dead letter.
struct FailedRecords<'a> {
    /// The dead letter's serial number.
    number: u64,
    offset: StreamOffset,
    records: u64,
    delivery: &'a Delivery,
}

/// The dead letters of `queue`, in the order of their serial numbers.
fn failed_records(queue: &WorkQueue) -> impl Iterator<Item = FailedRecords<'_>> {
    queue.unfinished.failed(0..=u64::MAX).filter_map(|(offset, delivery)| match delivery.state {
        State::Failed { number, records } => Some(FailedRecords { number, offset, records, delivery }),
        _ => None,
    })
}

struct Letter {
    meta: String,
    payload: Vec<u8>,
}

/// Builds the dead letter for the records `failed`. `record` is the first of them, unless it is
/// trimmed.
fn letter(cursor: &str, failed: &FailedRecords<'_>, record: Option<WorkRecord>) -> Letter {
    let &FailedRecords { offset, records, delivery, .. } = failed;
    let record = record.filter(|_| records == 1);

    let mut meta = json!({"offset": offset, "cursor": cursor, "attempts": delivery.failures, "error": delivery.error});
    match &record {
        Some(WorkRecord { timestamp, meta: own, .. }) => {
            meta["timestamp"] = json!(timestamp);
            meta["meta"] = json!(JsonMeta::of(own));
        }
        None => meta["trimmed"] = json!({"from": offset, "to": offset + records}),
    }

    let (own, payload) = record.map(|record| (record.meta, record.payload)).unwrap_or_default();
    let stored_room = (MAX_RECORD_BYTES - payload.len()).max(MAX_META_BYTES - HEAD_BYTES_MAX);
    // If a worker can take the payload, the copy of the metadata must not prevent that.
    let room = (TAKE_BYTES_MAX - HEAD_BYTES_MAX).checked_sub(payload.len()).unwrap_or(stored_room);
    Letter { meta: fitted(meta, &own, room, stored_room), payload }
}

/// Serialises a dead letter's metadata as JSON of at most `room` bytes, so that a worker can take
/// the letter. If that is impossible, the limit is `stored_room`, the most that the log accepts.
/// `own` is the metadata of the failed record.
///
/// The JSON normally contains the record's key and headers twice: encoded in `meta`, and as the
/// fields `key` and `headers`. To save space, `meta` is dropped first, because readers use the
/// fields. If the fields alone are too large, or the record has none, `meta` is kept instead.
fn fitted(mut letter: Value, own: &[u8], room: usize, stored_room: usize) -> String {
    let whole = with_fields(&letter, own, usize::MAX);
    if whole.len() <= room || own.is_empty() {
        return whole;
    }

    letter["meta"] = Value::Null;
    let mut cut = letter.clone();
    cut["cut"] = true.into();
    let with_only_fields = with_fields(&cut, own, stored_room);
    if with_only_fields.len() <= room && !RecordFields::of(own).is_empty() {
        return with_only_fields;
    }

    letter["meta"] = json!(Form::Compact.encode(own));
    let with_meta = with_fields(&letter, own, room);
    if with_meta.len() <= room { with_meta } else { with_only_fields }
}

/// Adds the failed record's key and headers to a dead letter's JSON. `own` is the failed record's
/// metadata. If the result exceeds `room` bytes, the headers and then the key are left out.
fn with_fields(letter: &Value, own: &[u8], room: usize) -> String {
    #[derive(Serialize)]
    struct Joined<'a> {
        #[serde(flatten)]
        letter: &'a Value,
        #[serde(flatten)]
        fields: JsonFields<'a>,
    }

    let mut fields = RecordFields::of(own);
    loop {
        let joined = Joined { letter, fields: JsonFields::new(&fields, Form::Compact) };
        let json = serde_json::to_string(&joined).unwrap_or_default();
        if json.len() <= room || (fields.key.is_none() && fields.headers.is_empty()) {
            return json;
        }

        if fields.headers.is_empty() {
            fields.key = None;
        }
        fields.headers = Headers::default();
    }
}

/// Creates the stream for the dead letters of `source`, unless that stream exists. Returns its id.
async fn open_target(log: &ReplicatedLog, source: &Stream) -> Result<u64, Failure> {
    let name = dead_letter_stream(&source.info.name);
    // A source stream with its own retention is exempt from the log's retention. Exempt its dead
    // letters too, by keeping them forever.
    let keep = if source.retention() == StreamRetention::default() { Keep::AsLog } else { Keep::Forever };
    let new = NewStream { name, retention: StreamRetention { keep, keep_bytes: None }, ..NewStream::default() };

    // Charge the new stream to the quota of the client that created `source`. Some quota must cover
    // it, because it remains after `source` is dropped.
    let by = source.creator();
    match ask(log, move |replica, now, request| replica.submit(now, request, by, StreamCommand::Create(new))).await? {
        Answer::StreamOpened { id, .. } => Ok(id),
        other => Err(Failure::unexpected(&other)),
    }
}

#[cfg(test)]
mod tests {
    use graven_protocol::record_fields::JsonBytes;
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    /// Generates up to `most` equal bytes: plain ASCII, ASCII that JSON escapes, or invalid UTF-8.
    fn random_bytes(rng: &mut StdRng, most: usize) -> Vec<u8> {
        vec![b"a\"\x01\xff"[rng.random_range(0..4)]; rng.random_range(0..=most)]
    }

    /// Generates record metadata of up to about `most` bytes: opaque, or a key with headers.
    fn random_meta(rng: &mut StdRng, most: usize) -> Vec<u8> {
        let first = random_bytes(rng, most);
        if rng.random_bool(0.25) {
            return first;
        }

        let mut left = most - first.len();
        let mut fields = RecordFields { key: Some(first.into()), ..RecordFields::default() };
        let longest = [1, most][rng.random_range(0..2)];
        while left > 4 {
            let value = random_bytes(rng, longest.min(left - 4));
            fields.headers.push(b"h", Some(&value));
            left -= value.len() + 4;
        }
        fields.encode(0)
    }

    #[test]
    fn a_letter_fits_into_a_take_and_has_the_metadata_or_all_of_its_fields() {
        // The default record limit and the size of a take, scaled down from KiB to bytes.
        let record_bytes = 1024;
        let room = TAKE_BYTES_MAX >> 10;

        for seed in 0..200 {
            let own = random_meta(&mut StdRng::seed_from_u64(seed), record_bytes);
            let whole = json!({"offset": 0, "cursor": "c", "attempts": 1, "meta": JsonMeta::of(&own)});
            let json = fitted(whole, &own, room, usize::MAX);
            assert!(json.len() <= room, "seed {seed}: {} bytes", json.len());

            let mut letter: Value = serde_json::from_str(&json).expect("JSON");
            let meta: Option<JsonBytes> = serde_json::from_value(letter["meta"].take()).expect("text or base64");
            if letter["cut"] == true {
                let fields = RecordFields::of(json.as_bytes());
                assert!(!fields.is_empty() && fields == RecordFields::of(&own), "seed {seed}: {json}");
            } else {
                assert_eq!(meta.map(|meta| meta.0).unwrap_or_default(), own, "seed {seed}");
            }
        }
    }

    #[test]
    fn a_letter_keeps_as_much_of_key_and_headers_as_fits() {
        let mut fields = RecordFields { key: Some(vec![b'k'; 1000].into()), is_null: true, ..RecordFields::default() };
        fields.headers.push(b"zeros", Some(&[0; 3000]));
        let base = json!({"offset": 0, "cursor": "c", "attempts": 1, "error": ""});
        let letter = |room| with_fields(&base, &fields.encode(0), room);
        let (whole, with_key, bare) = (letter(5200), letter(5000), letter(1000));
        assert_eq!(RecordFields::of(whole.as_bytes()), fields, "the zeros are in base64");
        let key_only = RecordFields { headers: Headers::default(), ..fields.clone() };
        assert_eq!(RecordFields::of(with_key.as_bytes()), key_only);
        assert_eq!(RecordFields::of(bare.as_bytes()), RecordFields { key: None, ..key_only });
    }
}
