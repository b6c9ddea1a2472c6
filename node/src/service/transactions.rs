//! Handles clients' transactions: checks rights and limits, and turns names and records into the
//! steps that [`graven_replica::features::transactions`] validates.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use graven_frame::{Frame, GroupBuilder, GroupHeaderSpec};
use graven_net::server::{Caller, ErrorCode, Failure};
use graven_net::task;
use graven_net::tls::{Access, Role};
use graven_protocol::group_header::Fence;
use graven_protocol::positions::CheckPosition;
use graven_protocol::record_meta::limited_bytes;
use graven_protocol::streams::{StreamHead, is_stream_name};
use graven_protocol::topics::{PARTITIONS_MAX, split_partition};
use graven_protocol::transactions::{
    Appended, Committed, Line, PackedRecords, Retry, TRANSACTION_NAMES_MAX, Transact, TransactReply,
};
use graven_protocol::work::dropped_during_read;
use graven_raft::Index;
use graven_replica::append::idempotency_keys::KEY_BIT;
use graven_replica::features::keys::commands::KeyRequest;
use graven_replica::features::keys::table::KeyChange;
use graven_replica::features::scheduled::leader::{CreateHidden, Scheduling};
use graven_replica::features::streams::survey::survey;
use graven_replica::features::transactions::entry::{Attempt, repeated_effects};
use graven_replica::features::transactions::{Effects, Step, Transacted, Transaction};
use graven_replica::{Rejection, StreamOffset};
use ring::digest::{SHA256, digest};

use super::access::reach::{Reach, check_target};
use super::access::rights::admit_records;
use super::large_work::{INLINE_BYTES, Pace, compute};
use super::operations::execute::Execute;
use super::storage::space::waives_share_for_steps;
use super::streams::types::{fits_json_stream, is_json_type};
use super::work;
use crate::context::NodeContext;
use crate::context::known_streams::KnownStream;
use crate::disk::calls::{ended, with_permit};
use crate::requests::ask::{ask, submitter};
use crate::requests::refused::Refused;

type Lines = Arc<[(u32, Line)]>;

/// A line causes about as much work as this many bytes of small records.
const LINE_BYTES: usize = 16;

/// How stream names are resolved to ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Lookup {
    Cached,
    Fresh,
}

impl Execute for Transact {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<TransactReply, Refused> {
        let bytes = work_bytes(&self.lines);
        let by = caller.clone();
        let lines =
            compute(context, bytes, move || check_lines(&by, &self.lines).map(|()| Lines::from(self.lines))).await??;
        let attempt = attempt_of(caller, self.retry)?;

        let mut lookup = Lookup::Cached;
        let mut has_created = false;
        let transacted = loop {
            let steps = match steps(context, caller, &lines, lookup).await {
                Ok(steps) => steps,
                Err(failure) if matches!(failure.code, ErrorCode::Unavailable) => return Err(failure.into()),
                Err(_) if lookup == Lookup::Cached => {
                    lookup = Lookup::Fresh;
                    continue;
                }
                // Pass the failure to the leader as a `Refuse` step instead of failing here. An
                // earlier attempt of this transaction may have committed, so the leader must check
                // for a duplicate first.
                Err(failure) => vec![(0, Step::Refuse(failure))],
            };

            let lines = Arc::clone(&lines);
            let transaction =
                compute(context, bytes, move || Transaction::new(steps, attempt).made_from(&lines)).await?;
            match submit(context, caller, transaction).await {
                Err(Refused::Rejected(Rejection::Line(_, cause)))
                    if *cause == Rejection::StreamGone && lookup == Lookup::Cached =>
                {
                    lookup = Lookup::Fresh;
                }
                // Report the expired session as refused. Only the client knows whether an earlier
                // attempt of this transaction may have committed.
                Err(Refused::Rejected(Rejection::SessionExpired)) => {
                    return Err(Failure::refused(ErrorCode::SessionExpired, "the session has expired").into());
                }
                Err(Refused::Rejected(rejection)) if !has_created => {
                    let create = CreateHidden::asked_by(&rejection).ok_or(Refused::Rejected(rejection))?;
                    has_created = true;
                    // If the target stream was dropped meanwhile, the transaction's next attempt
                    // reports the error.
                    match crate::requests::ask::submit(&context.log, caller, create).await {
                        Ok(_) | Err(Refused::Rejected(Rejection::StreamGone)) => {}
                        Err(refused) => return Err(refused),
                    }
                }
                answered => break answered?,
            }
        };

        // Each line has allocations of its own, so freeing many takes milliseconds too.
        if bytes > INLINE_BYTES {
            task::spawn_blocking(move || drop(lines));
        }

        Ok(match transacted {
            Transacted::Committed(effects) => TransactReply::Committed(committed(Some(effects))),
            Transacted::Repeated(index) => {
                TransactReply::Repeated(committed(read_earlier_effects(context, index, attempt).await?))
            }
            Transacted::Cancelled => TransactReply::Cancelled,
        })
    }
}

/// The size of `lines`, as a measure of the work on them.
pub(super) fn work_bytes(lines: &[(u32, Line)]) -> usize {
    let bytes = |(_, line): &(u32, Line)| match line {
        Line::Stream { records, .. } | Line::Schedule { records, .. } => LINE_BYTES + records.len_bytes(),
        Line::Ack { offsets, .. } => LINE_BYTES + offsets.len(),
        Line::Key(change) => LINE_BYTES + change.value.as_ref().map_or(0, Vec::len),
        _ => LINE_BYTES,
    };
    lines.iter().map(bytes).sum()
}

/// Checks the caller's rights for each operation (`Line`) of a transaction, as far as its names
/// tell. Also checks that the transaction does not name too many streams, keys and cursors.
fn check_lines(caller: &Caller, lines: &[(u32, Line)]) -> Result<(), Failure> {
    let mut names = HashSet::new();
    let mut in_partitions = HashSet::new();
    let mut has_read = false;
    for (number, line) in lines {
        let (name, allowed) = match line {
            Line::Stream { name, records, .. } => {
                let access = if records.len_bytes() > 0 { Access::Write } else { Access::Read };
                ((Some(name), None), caller.check_stream(name, access))
            }
            Line::Schedule { name, .. } => ((Some(name), None), caller.check_stream(name, Access::Write)),
            Line::Key(change) => ((None, Some(&change.key)), caller.check_name("key", &change.key, Access::Write)),
            Line::Revision { key, .. } => ((None, Some(key)), caller.check_name("key", key, Access::Read)),
            Line::Advance { cursor, .. } | Line::Ack { cursor, .. } => {
                ((Some(&cursor.stream), Some(&cursor.name)), work::check_cursor(caller, cursor))
            }
            Line::Read { .. } if has_read => {
                return Err(Failure::refused(ErrorCode::Usage, "a transaction has one read at most").at_line(*number));
            }
            Line::Read { name, .. } => {
                has_read = true;
                caller.check_stream(name, Access::Read).map_err(|failure| failure.at_line(*number))?;
                continue;
            }
            Line::Lock(_) => continue,
        };
        allowed.map_err(|failure| failure.at_line(*number))?;

        // A topic's cursor may move in all partitions, and still leave room for the outputs.
        let is_in_partition = matches!(name, (Some(stream), Some(_)) if split_partition(stream).1 > 0);
        if is_in_partition && (in_partitions.len() < PARTITIONS_MAX as usize || in_partitions.contains(&name)) {
            in_partitions.insert(name);
        } else {
            names.insert(name);
        }
        if names.len() > TRANSACTION_NAMES_MAX {
            let message = format!("a transaction names at most {TRANSACTION_NAMES_MAX} streams, keys and cursors");
            let failure = Failure::refused(ErrorCode::TooLarge, message).with("limit", TRANSACTION_NAMES_MAX as u64);
            return Err(failure.at_line(*number));
        }
    }
    Ok(())
}

fn attempt_of(caller: &Caller, retry: Retry) -> Result<Option<Attempt>, Failure> {
    match retry {
        Retry::Never => Ok(None),
        Retry::Session { session, .. } if session & KEY_BIT != 0 => {
            Err(Failure::refused(ErrorCode::Usage, "no session has this id"))
        }
        Retry::Session { session, sequence } => {
            caller.check_session(session).map(|()| Some(Attempt { session, sequence }))
        }
        // Hash the idempotency key here, together with the caller's name, so that no caller can
        // forge another caller's key. The prefix `transact` keeps these hashes distinct from those
        // of plain appends.
        Retry::Key { key, digest: sequence } => {
            let name = caller.name.as_bytes();
            let hash = digest(&SHA256, &[b"transact", &name.len().to_le_bytes()[..], name, &key].concat());
            let session = hash.as_ref().first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes)) | KEY_BIT;
            Ok(Some(Attempt { session, sequence }))
        }
    }
}

/// Builds the steps of a transaction. First looks up its streams, validates its records, and checks
/// that the caller may add them.
async fn steps(
    context: &Arc<NodeContext>,
    caller: &Caller,
    lines: &Lines,
    lookup: Lookup,
) -> Result<Vec<(u32, Step)>, Failure> {
    // Check the `Read` line first, so that a restore is reported instead of the errors it causes.
    if let Some((number, Line::Read { name, id, last })) =
        lines.iter().find(|(_, line)| matches!(line, Line::Read { .. }))
    {
        check_read(context, caller, name, *id, last.as_deref(), lookup)
            .await
            .map_err(|failure| failure.at_line(*number))?;
    }

    let reach = Reach::of(caller);
    let mut streams = HashMap::new();
    let mut writable = HashSet::new();
    let mut bytes = 0;
    let mut pace = Pace::new(INLINE_BYTES);
    for (number, line) in lines.iter() {
        pace.add(LINE_BYTES);
        pace.maybe_yield().await;

        let (name, access) = match line {
            Line::Stream { name, records, .. } | Line::Schedule { name, records, .. } => {
                bytes += records.len_bytes();
                (name, if records.len_bytes() > 0 { Access::Write } else { Access::Read })
            }
            Line::Advance { cursor, .. } | Line::Ack { cursor, .. } => {
                (&cursor.stream, reach.access_for_cursor(&cursor.name))
            }
            Line::Key(_) | Line::Revision { .. } | Line::Lock(_) | Line::Read { .. } => continue,
        };

        let at_line = |failure: Failure| failure.at_line(*number);
        let is_new = !streams.contains_key(name);
        if is_new {
            streams.insert(name.clone(), find(context, caller, name, lookup).await.map_err(at_line)?);
        }
        if caller.scope.is_some() {
            let is_first_write = access == Access::Write && writable.insert(name);
            if is_new || is_first_write {
                check_target(context, caller, streams[name].id, name, access).await.map_err(at_line)?;
            }
        }
    }

    let max_record_bytes = context.local.config.limits.max_record_bytes;
    let is_admin = caller.role == Role::Admin;
    let builder = StepBuilder { streams, max_record_bytes, is_admin };
    let lines = Arc::clone(lines);
    let steps = compute(context, work_bytes(&lines), move || builder.build(&lines)).await??;

    if bytes > 0 {
        admit_records(context, caller, waives_share_for_steps(context, caller, &steps)).await?;
    }
    Ok(steps)
}

/// Checks a [`Line::Read`]. The leader checks again that the stream `id` exists.
async fn check_read(
    context: &Arc<NodeContext>,
    caller: &Caller,
    name: &str,
    id: u64,
    last: Option<&CheckPosition>,
    lookup: Lookup,
) -> Result<(), Failure> {
    if find(context, caller, name, lookup).await?.id != id {
        return Err(dropped_during_read(name));
    }

    let Some(last) = last else { return Ok(()) };
    match last.clone().execute(context, caller).await.map_err(Failure::from) {
        // The reader has the record already, so a damaged copy at the leader must not stop it.
        Err(failure) if failure.code == ErrorCode::Damaged => Ok(()),
        checked => checked,
    }
}

async fn find(context: &NodeContext, caller: &Caller, name: &str, lookup: Lookup) -> Result<KnownStream, Failure> {
    if let Some(known) = context.streams.known.get(name).filter(|_| lookup == Lookup::Cached) {
        return Ok(known);
    }
    let stream = work::named(&context.log, caller, name, Access::Read).await?;
    let known = KnownStream { id: stream.info.id, holds_json: is_json_type(&stream.info.attributes.content_type) };
    context.streams.known.insert(name, known);
    Ok(known)
}

struct StepBuilder {
    /// All streams that the transaction's lines refer to, by name.
    streams: HashMap<String, KnownStream>,
    max_record_bytes: usize,
    is_admin: bool,
}

impl StepBuilder {
    /// Converts the client's operations (`lines`) into the steps that the replica executes. Each
    /// operation becomes at most one step. Then follows one append step for each stream that
    /// receives records.
    fn build(&self, lines: &[(u32, Line)]) -> Result<Vec<(u32, Step)>, Failure> {
        let mut steps = Vec::new();
        let mut appends = BTreeMap::new();
        for (number, line) in lines {
            if let Line::Stream { name, records, expected } = line
                && records.len_bytes() > 0
            {
                let (_, group) = appends.entry(name).or_insert_with(|| (*number, GroupBuilder::new()));
                let is_first = group.count() == 0;
                self.push(group, name, records).map_err(|failure| failure.at_line(*number))?;
                if !is_first && expected.is_none() {
                    continue;
                }
            }
            steps.push((*number, self.step(line).map_err(|failure| failure.at_line(*number))?));
        }

        let mut appends = Vec::from_iter(appends);
        appends.sort_by_key(|(_, (number, _))| *number);
        for (name, (number, mut group)) in appends {
            let fence = Fence::Stream(self.streams[name].id).encode();
            let group = group.finish(GroupHeaderSpec { fence, ..GroupHeaderSpec::default() });
            survey(&group);
            steps.push((number, Step::Append(group)));
        }
        Ok(steps)
    }

    /// Converts one operation of the client's transaction into the step that the replica executes.
    /// Records that the operation appends go into a separate step.
    fn step(&self, line: &Line) -> Result<Step, Failure> {
        Ok(match line {
            Line::Stream { name, expected, .. } => {
                Step::Stream { id: self.streams[name].id, next_offset: expected.map(StreamOffset) }
            }
            Line::Key(change) => Step::Key(KeyRequest {
                change: KeyChange::new(change.key.clone(), change.value.as_deref().map(Bytes::copy_from_slice)),
                expected: change.expected,
            }),
            Line::Revision { key, revision } => Step::Revision { key: key.clone(), revision: *revision },
            Line::Advance { cursor, offset, expected } => Step::Advance {
                cursor: (self.streams[&cursor.stream].id, cursor.name.clone()),
                offset: StreamOffset(*offset),
                expected: expected.map(StreamOffset),
                // Only an admin's unconditional cursor move may discard unfinished work. The same
                // rule applies outside a transaction.
                by_admin: self.is_admin && expected.is_none(),
            },
            Line::Ack { cursor, hold, offsets } => {
                let cursor = (self.streams[&cursor.stream].id, cursor.name.clone());
                Step::Ack { cursor, hold: *hold, offsets: offsets.iter().copied().map(StreamOffset).collect() }
            }
            Line::Lock(fence) => Step::Lock(*fence),
            Line::Read { id, .. } => Step::Stream { id: *id, next_offset: None },
            Line::Schedule { name, placement, due, records } => {
                // Validate the scheduled records now by building their append, so that the append
                // cannot fail when the records are due.
                let mut group = GroupBuilder::new();
                self.push(&mut group, name, records)?;
                if group.count() == 0 {
                    return Err(Failure::refused(ErrorCode::Usage, "there is no record to schedule"));
                }

                Step::Schedule(Scheduling {
                    target: self.streams[name].id,
                    placement: *placement,
                    due: *due,
                    records: records.clone(),
                    count: group.count().into(),
                })
            }
        })
    }

    /// Validates `records`, and adds them to `group`, which is the append for the stream `name`.
    fn push(&self, group: &mut GroupBuilder, name: &str, records: &PackedRecords) -> Result<(), Failure> {
        let limit = self.max_record_bytes;
        let holds_json = self.streams[name].holds_json;
        for record in records.iter() {
            let (meta, payload) = record.ok_or_else(|| Failure::refused(ErrorCode::Usage, "a record is malformed"))?;
            let size = limited_bytes(meta.len(), payload.len());
            if size > limit {
                let message = format!("a record has {size} bytes, the limit is {limit} (max_record_bytes)");
                return Err(Failure::refused(ErrorCode::TooLarge, message).with("limit", limit as u64));
            }
            if holds_json && !fits_json_stream(meta, payload) {
                let message = format!("a record is not one JSON value, and {name:?} is of type application/json");
                return Err(Failure::refused(ErrorCode::Conflict, message));
            }

            let pushed = if group.count() == 0 {
                let head = StreamHead { name: name.to_owned(), ..StreamHead::default() }.encode();
                group.push(&[&head, meta].concat(), payload)
            } else {
                group.push(meta, payload)
            };
            pushed.map_err(|cause| Failure::refused(ErrorCode::TooLarge, cause.to_string()))?;
        }
        Ok(())
    }
}

/// Queues a transaction for the replica, and waits for the answer. The transaction counts against
/// the node's memory budget for appends.
async fn submit(context: &Arc<NodeContext>, caller: &Caller, transaction: Transaction) -> Result<Transacted, Refused> {
    let client = context.clients.limits.number(caller);
    let by = submitter(caller);
    let charge = context.clients.charge(transaction.len_bytes()).await;

    let context = Arc::clone(context);
    // Wait in a separate task, so that the memory stays reserved if the request is cancelled.
    let answered = task::spawn(async move {
        let _charge = charge;
        ask(&context.log, move |replica, _, request| replica.transact(client, request, by, transaction)).await
    });
    let stopped = |cause| Failure::unknown(ErrorCode::Unavailable, ended(cause).message);
    Ok(answered.await.map_err(stopped)??.typed()?)
}

/// Reads the effects of a transaction's earlier attempt from the log entry `index`; `None` if that
/// entry is trimmed or unreadable.
async fn read_earlier_effects(
    context: &NodeContext,
    index: Index,
    attempt: Option<Attempt>,
) -> Result<Option<Effects>, Failure> {
    let Some(attempt) = attempt else { return Ok(None) };
    let Some(frame) = read_entry(context, index).await else { return Ok(None) };
    repeated_effects(&frame, attempt).map(Some)
}

/// The log entry `index`; `None` if it is trimmed or unreadable.
async fn read_entry(context: &NodeContext, index: Index) -> Option<Frame> {
    let first_offset =
        context.log.view.clone().wait_for(|view| view.readable_index >= index.0).await.ok()?.first_offset;
    let reader = context.storage.reader.clone();
    let read = move || {
        let frame = reader.frame(index.0).ok().filter(|frame| frame.header().base_offset >= first_offset)?;
        frame.verify(None).is_ok().then_some(frame)
    };
    with_permit(&context.storage.disk_reads.recent, read).await.ok()?
}

fn committed(effects: Option<Effects>) -> Committed {
    let mut committed = Committed::default();
    committed.repeated = effects.is_none();

    let Effects { mut appended, revision } = effects.unwrap_or_default();
    // Omit scheduled records from the result. They are stored in a hidden stream, and have no
    // offsets in their target stream yet.
    appended.retain(|(name, _)| is_stream_name(name));
    let offsets = |(name, range): (String, std::ops::Range<StreamOffset>)| {
        (name, Appended { first: range.start.0, last: range.end.0 - 1 })
    };
    committed.streams = appended.into_iter().map(offsets).collect();
    committed.revision = revision;
    committed
}
