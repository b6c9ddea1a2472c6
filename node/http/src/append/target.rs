//! `POST /v1/log` with `stream` or `topic`: looks up the target partitions, and makes one atomic
//! append per partition. In a session, the appends to a topic are one transaction.

use std::sync::Arc;

use futures_util::TryFutureExt as _;
use futures_util::future::join_all;
use graven_frame::{Group, GroupHeaderSpec};
use graven_net::server::{Ack, Failure};
use graven_net::tls::Access;
use graven_node::handle::{Admitted, check_json, client_error, is_json_type};
use graven_protocol::first_append::{CreateForAppend, FirstAppend, Form, Identity};
use graven_protocol::group_header::Fence;
use graven_protocol::operation::check_fits;
use graven_protocol::partitioner::{FindPartitions, missing_partition};
use graven_protocol::reason::Numbering;
use graven_protocol::scheduled::Placement;
use graven_protocol::streams::StreamHead;
use graven_protocol::topics::{partition_name, split_partition};
use graven_protocol::transactions::{Line, PackedRecords, Transact};
use graven_replica::Rejection;
use graven_replica::append::idempotency_keys::KEY_BIT;
use hyper::Response;
use serde_json::{Value, json};

use super::schedule::Destination;
use super::sessions::Sequenced;
use super::{
    DividedRecords, LogAppend, append, check_group_size, check_receipt_size, digest, not_stored, offsets, pack, receipt,
};
use crate::body::{Body, json_response};
use crate::errors::HttpError;
use crate::request::query::Query;

/// Upper bound on the bytes that a transaction on one stream needs besides the records and the
/// stream's name. The bound includes a condition on a lock.
const TRANSACTION_FRAMING_BYTES: usize = 128;

/// The stream or topic of an append.
pub(crate) struct Target {
    name: String,
    kind: Kind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Stream,
    Partition(u32),
    Topic,
}

/// The streams among which a request's records are divided.
#[derive(Clone, Copy)]
struct Streams {
    /// Partition 0 of a topic, or the single stream of any other target.
    first: Partition,
    /// The number of a topic's partitions; 1 for any other target.
    count: u32,
    is_json: bool,
}

impl Streams {
    /// The stand-in for a target that does not exist. No stream has the id 0.
    const MISSING: Streams = Streams { first: Partition { number: 0, stream_id: 0 }, count: 1, is_json: false };
}

#[derive(Clone, Copy)]
struct Partition {
    number: u32,
    stream_id: u64,
}

/// The records of a request for one partition.
struct Part {
    partition: u32,
    group: Group,
}

impl Target {
    /// The name that the request gave as `stream`; `None` if it names a topic.
    pub(crate) fn stream_name(&self) -> Option<&str> {
        matches!(self.kind, Kind::Stream).then_some(&self.name)
    }

    /// Removes and parses the parameters `stream`, `topic` and `partition`. Returns `None` for a
    /// plain append to the log, which names no stream or topic.
    pub(crate) fn of(query: &mut Query) -> Result<Option<Target>, HttpError> {
        let number = |text: &str| text.parse().map_err(|_| format!("{text:?} is not the number of a partition"));
        let (name, kind) = match (query.take("stream"), query.take("topic"), query.parsed("partition", number)?) {
            (None, None, None) => return Ok(None),
            (Some(name), None, None) => (name, Kind::Stream),
            (None, Some(name), partition) => (name, partition.map_or(Kind::Topic, Kind::Partition)),
            _ => return Err(HttpError::usage("an append takes either `stream`, or `topic` and maybe `partition`")),
        };
        Ok(Some(Target { name, kind }))
    }

    /// Refuses the request before its body is read, if the caller lacks the rights or the
    /// preconditions are invalid.
    pub(crate) fn check(&self, by: &Admitted, request: &LogAppend) -> Result<(), HttpError> {
        by.caller.check_stream(&self.name, Access::Write)?;
        if request.when.is_some() && (request.expected_offset.is_some() || request.wants_receipt) {
            return Err(HttpError::usage("scheduled records have no offsets yet; leave out `expect` and `receipt`"));
        }
        if self.kind == Kind::Topic && (request.expected_offset.is_some() || request.wants_receipt) {
            return Err(HttpError::usage("with `topic`, `expect` and `receipt` need `partition`"));
        }
        // Refuse `lock=0`: the log encodes "no lock" as 0, so the leader would skip the check.
        if request.lock == Some(0) { Err(client_error(Rejection::LockLost).into()) } else { Ok(()) }
    }

    pub(crate) async fn append(&self, by: &Admitted, request: &Arc<LogAppend>) -> Result<Response<Body>, HttpError> {
        // Look the stream up in this node's possibly stale state first, to save a round trip. Skip
        // this shortcut for scheduled records: they name their stream instead of giving its id, so
        // the leader would not notice a stale id. Skip it with an idempotency key too: the leader
        // would repeat the answer that the key got in a dropped stream.
        if self.kind == Kind::Stream
            && request.idempotency_key.is_none()
            && request.when.is_none()
            && let Some(info) = by.cached_stream(&self.name).await?.filter(|info| !info.is_dropped)
        {
            let streams = Streams {
                first: Partition { number: 0, stream_id: info.id },
                count: 1,
                is_json: is_json_type(&info.attributes.content_type),
            };
            match self.append_to(by, streams, request).await {
                Err(error) if error.is_not_found() && error.is_refused() => {}
                // This node checks JSON itself, so the leader cannot notice an outdated stream.
                Err(error) if error.is_conflict() && error.is_refused() && streams.is_json => {
                    if self.find(by).await?.is_some_and(|current| current.first.stream_id == info.id) {
                        return Err(error);
                    }
                }
                answered => return answered,
            }
        }

        if let Some(streams) = self.find(by).await? {
            match self.append_as_before(by, streams, request).await {
                // The stream was dropped after the lookup, or its creation was undone.
                Err(error) if error.is_not_found() && error.is_refused() => {}
                answered => return answered,
            }
        }
        Box::pin(self.create_and_append(by, request)).await
    }

    async fn create_and_append(&self, by: &Admitted, request: &Arc<LogAppend>) -> Result<Response<Body>, HttpError> {
        let (id, is_new) = match self.create(by, request).await {
            // The leader creates no stream for a used sequence number. The request may still be a
            // retry whose stream was dropped since, and then gets its first answer.
            Err(refusal) if refusal.is_conflict() && request.sequenced.is_some() => {
                return match self.append_to(by, Streams::MISSING, request).await {
                    Err(error) if error.is_refused() && (error.is_conflict() || error.is_not_found()) => Err(refusal),
                    answered => answered,
                };
            }
            created => created?,
        };

        let appending = async {
            let streams = self.find(by).await?.ok_or_else(|| missing_partition(&self.name, 0, 0))?;
            self.append_as_before(by, streams, request).await
        };
        let answer = appending.await;
        if is_new && answer.as_ref().is_err_and(HttpError::is_refused) {
            by.undo_creation(&self.name, id).await;
        }
        answer
    }

    /// Appends to `streams`, or to the fewer partitions that an earlier attempt has used.
    async fn append_as_before(
        &self,
        by: &Admitted,
        streams: Streams,
        request: &Arc<LogAppend>,
    ) -> Result<Response<Body>, HttpError> {
        match self.append_to(by, streams, request).await {
            Err(error) if error.is_conflict() && streams.count > 1 => {
                let Some(count) = earlier_count(by, streams, request).await else { return Err(error) };
                self.append_to(by, Streams { count, ..streams }, request).await
            }
            answered => answered,
        }
    }

    /// Looks up the target with a linearizable read, so that newly added partitions are used
    /// immediately.
    async fn find(&self, by: &Admitted) -> Result<Option<Streams>, Failure> {
        let found = by.run(&FindPartitions { topic: self.name.clone(), skip: u32::MAX }).await?;
        let Some(found) = found else { return Ok(None) };
        let mut streams = Streams {
            first: Partition { number: 0, stream_id: found.id },
            count: if self.kind == Kind::Topic { found.count } else { 1 },
            is_json: is_json_type(&found.content_type),
        };

        if let Kind::Partition(number @ 1..) = self.kind {
            if number >= found.count {
                return Err(missing_partition(&self.name, number, found.count as usize));
            }
            streams.first = self.partitions(by, found.id, vec![number]).await?[0];
        }
        Ok(Some(streams))
    }

    /// Looks up the partitions `numbers` of the topic, which was found with the id `topic_id`.
    async fn partitions(&self, by: &Admitted, topic_id: u64, numbers: Vec<u32>) -> Result<Vec<Partition>, Failure> {
        let wanted = numbers.len();
        let mut found = by.cached_partitions(&self.name, numbers, Access::Read).await?;
        found.retain(|(_, partition)| partition.topic.info.id == topic_id);
        if found.len() < wanted {
            return Err(missing_partition(&self.name, 0, 0));
        }
        Ok(found.iter().map(|(number, found)| Partition { number: *number, stream_id: found.stream.info.id }).collect())
    }

    /// Creates the target stream, without further partitions. Creates nothing if the append in
    /// `request` would be refused. Returns the stream's id, and whether it is new.
    async fn create(&self, by: &Admitted, request: &Arc<LogAppend>) -> Result<(u64, bool), HttpError> {
        if let Kind::Partition(number @ 1..) = self.kind {
            return Err(missing_partition(&self.name, number, 0).into());
        }

        let CreateForAppend { stream, append } =
            CreateForAppend::new(&self.name, self.first_append(by, request).await?);
        by.create_stream(stream, Some(append)).await.map_err(not_stored)
    }

    /// Describes the first append to a new stream, so that the leader can check the append before
    /// it creates the stream. Fails if this node would refuse the records.
    async fn first_append(&self, by: &Admitted, request: &Arc<LogAppend>) -> Result<FirstAppend, HttpError> {
        let group = self.parts(by, Streams::MISSING, request).await?.remove(0).group;
        let bytes = group.header().len;

        let identity = match request.sequenced {
            Some(Sequenced { session, sequence }) => Identity::Session { session, sequence },
            None if request.idempotency_key.is_some() => Identity::NewKey,
            None => Identity::Unchecked,
        };
        let form = match &request.when {
            Some(when) => Form::Scheduled { due: when.due, count: group.header().count },
            None if request.sequenced.is_some() && self.kind == Kind::Topic => Form::Transaction,
            None => Form::Append,
        };
        if form != Form::Append {
            let packed = by.node.compute(bytes as usize, move || PackedRecords::of(&group).len_bytes()).await?;
            check_fits(packed + TRANSACTION_FRAMING_BYTES)?;
        }

        Ok(FirstAppend { bytes, expected_offset: request.expected_offset, lock: request.lock, identity, form })
    }

    async fn append_to(
        &self,
        by: &Admitted,
        streams: Streams,
        request: &Arc<LogAppend>,
    ) -> Result<Response<Body>, HttpError> {
        if let Some(when) = &request.when {
            let Partition { number, stream_id } = streams.first;
            let placement = if self.kind == Kind::Topic { Placement::ByKey } else { Placement::Stream };
            let destination = Destination { name: partition_name(&self.name, number), stream_id, placement };
            return Box::pin(when.schedule(by, destination, request, streams.is_json)).await;
        }
        if let Some(sequenced) = request.sequenced.filter(|_| self.kind == Kind::Topic) {
            return Box::pin(self.append_atomically(by, streams, request, sequenced)).await;
        }

        let mut parts = self.parts(by, streams, request).await?;
        if streams.is_json {
            let check = move || parts.iter().try_for_each(|part| check_json(&part.group)).map(|()| parts);
            parts = by.node.compute(request.body.len(), check).await??;
        }

        let stored = self.append_parts(by, request, &parts).await?;
        match &stored[..] {
            [(partition, ack)] if request.wants_receipt => {
                receipt(by, Some(&partition_name(&self.name, *partition)), ack).await
            }
            [(_, ack)] if self.kind == Kind::Stream => Ok(offsets(ack)),
            _ => {
                let ranges = stored.iter().map(|(partition, ack)| json_range(*partition, ack.first, ack.last));
                Ok(json_response(&topic_answer(ranges.collect())))
            }
        }
    }

    /// Appends the request's records, with one append for each partition in `parts`. Returns the
    /// acknowledgement of each partition.
    async fn append_parts(
        &self,
        by: &Admitted,
        request: &LogAppend,
        parts: &[Part],
    ) -> Result<Vec<(u32, Ack)>, HttpError> {
        // With an idempotency key, send the first partition's records before the others. If the key
        // was used for a different request, that first append fails before any records are stored.
        let (first, others) = parts.split_at(usize::from(request.idempotency_key.is_some()));
        let mut stored = Vec::new();
        for parts in [first, others] {
            let results =
                join_all(parts.iter().map(|part| append(by, &part.group, Numbering::None).map_err(not_stored))).await;
            let mut errors = Vec::new();
            for (part, result) in parts.iter().zip(results) {
                match result {
                    Ok(ack) => stored.push((part.partition, ack)),
                    Err(error) => errors.push(error),
                }
            }

            let is_refused = stored.is_empty() && errors.iter().all(HttpError::is_refused);
            match errors.into_iter().next() {
                Some(error) if self.kind == Kind::Topic && request.idempotency_key.is_some() && error.is_conflict() => {
                    return Err(error.after("if the topic has grown since an earlier attempt, that one may be stored"));
                }
                Some(error) if is_refused || self.kind != Kind::Topic => return Err(error),
                Some(error) => return Err(error.after(&describe(&stored))),
                None => {}
            }
        }
        Ok(stored)
    }

    /// Appends to all partitions as one transaction in one log entry. The transaction uses a single
    /// sequence number of the append session.
    async fn append_atomically(
        &self,
        by: &Admitted,
        streams: Streams,
        request: &Arc<LogAppend>,
        sequenced: Sequenced,
    ) -> Result<Response<Body>, HttpError> {
        let count = streams.count;
        // Derive the partition for records without a key from the session and sequence number, so
        // that a retry reports the same partition.
        let keyless = digest(&[&sequenced.session.to_le_bytes(), &sequenced.sequence.to_le_bytes()]) as u32 % count;
        let divided = request.records(by, streams.is_json, count, keyless).await?;

        let DividedRecords { builders, placements } = divided;
        let pack_all =
            move || Vec::from_iter(builders.into_iter().map(|(number, mut builder)| (number, pack(&mut builder))));

        let mut lines = Vec::from_iter(request.lock.map(Line::Lock));
        for (partition, records) in by.node.compute(request.body.len(), pack_all).await? {
            lines.push(Line::Stream { name: partition_name(&self.name, partition), records, expected: None });
        }
        let transaction = Transact { retry: sequenced.retry(), lines: (1..).zip(lines).collect() };
        let committed = by.transact(transaction).await.map_err(|error| error.failure.without_line())?;
        if committed.repeated {
            return Ok(json_response(&json!({"repeated": true})));
        }

        let number = |name: &str| if name == self.name { 0 } else { split_partition(name).1 };
        let mut stored = Vec::from_iter(committed.streams);
        stored.sort_by_key(|(name, _)| number(name));
        let ranges = stored.iter().map(|(name, range)| json_range(number(name), range.first, range.last));
        let mut answer = topic_answer(ranges.collect());
        answer["partition_count"] = count.into();
        let respond = move || {
            answer["placements"] = placements.into();
            json_response(&answer)
        };
        let response = by.node.compute(request.body.len(), respond).await;
        response.map_err(|failure| HttpError::from(failure).after("the records are stored"))
    }

    /// Divides the request's records among `streams`. Returns at least one part.
    async fn parts(&self, by: &Admitted, streams: Streams, request: &Arc<LogAppend>) -> Result<Vec<Part>, HttpError> {
        let Streams { first, count, is_json } = streams;
        let spec = request.spec(by, Some(first.stream_id));
        // A retry must choose the same partition for the records without a key.
        let keyless = spec.session.map_or_else(|| by.node.uptime().subsec_micros(), |session| session as u32);
        let builders = request.records(by, is_json, count, keyless % count).await?.builders;
        let partitions = match count {
            1 => vec![first],
            _ => self.partitions(by, first.stream_id, builders.keys().copied().collect()).await?,
        };

        let mut parts = Vec::new();
        for (Partition { number: partition, stream_id }, mut builder) in
            partitions.into_iter().zip(builders.into_values())
        {
            let spec = if self.kind == Kind::Topic { spec_of_part(spec, parts.len(), count) } else { spec };
            let name = partition_name(&self.name, partition);
            let lock = request.lock.unwrap_or_default();
            let group = builder.finish(spec);
            let mut meta = StreamHead { name, lock, ..StreamHead::default() }.encode();
            meta.extend(group.records().next().map(|first| first.meta()).unwrap_or_default());
            let group = group.with_first_meta(&meta, Fence::Stream(stream_id).encode());

            check_group_size(group.body().len())?;
            if request.wants_receipt {
                check_receipt_size(&group)?;
            }
            parts.push(Part { partition, group });
        }
        Ok(parts)
    }
}

/// The number of partitions that an earlier attempt of `request` has used, if the topic has grown
/// since. The retry must divide its records in the same way.
async fn earlier_count(by: &Admitted, streams: Streams, request: &Arc<LogAppend>) -> Option<u32> {
    let spec = request.spec(by, Some(streams.first.stream_id));
    let key = spec_of_part(spec, 0, 1).session?;
    let stored = by.keyed_digest(key).await.ok()??;
    (1..streams.count).find(|count| spec_of_part(spec, 0, *count).sequence == Some(stored))
}

/// Derives the idempotency key for one part of an append that is split across a topic's partitions.
/// The key depends on the part's `position` among the parts, not on its partition. So a retry has
/// the same keys even if partitions were added meanwhile. The leader refuses a known key with
/// different content, so no record is stored twice. See [`earlier_count`].
fn spec_of_part(spec: GroupHeaderSpec, position: usize, partitions: u32) -> GroupHeaderSpec {
    let session = spec.session.map(|key| digest(&[&key.to_le_bytes(), &(position as u64).to_le_bytes()]) | KEY_BIT);
    let sequence = spec.sequence.map(|records| digest(&[&records.to_le_bytes(), &partitions.to_le_bytes()]).max(1));
    GroupHeaderSpec { session, sequence, ..spec }
}

fn describe(stored: &[(u32, Ack)]) -> String {
    let range = |(partition, ack): &(u32, Ack)| format!("partition {partition}: {}..{}", ack.first, ack.last);
    let ranges: Vec<_> = stored.iter().map(range).collect();
    if ranges.is_empty() {
        "nothing was acknowledged".to_owned()
    } else {
        format!("acknowledged: {}", ranges.join(", "))
    }
}

/// The response to an append to a topic, with the records' offsets in each partition. If only one
/// partition received records, that partition's fields are repeated at the top level of the JSON.
fn topic_answer(ranges: Vec<Value>) -> Value {
    let mut answer = if let [only] = &ranges[..] { only.clone() } else { json!({}) };
    answer["partitions"] = ranges.into();
    answer
}

fn json_range(partition: u32, first: u64, last: u64) -> Value {
    json!({"partition": partition, "first": first, "last": last})
}
