//! `POST /v1/log` with `stream` or `topic`: looks up the target partitions, and makes one atomic
//! append per partition. In a session, the appends to a topic are one transaction.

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
use super::{LogAppend, append, check_group_size, check_receipt_size, digest, not_stored, offsets, receipt};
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
struct Streams {
    /// All partitions of a topic, or the single stream of any other target.
    partitions: Vec<Partition>,
    is_json: bool,
}

impl Streams {
    /// The stand-in for a target that does not exist. No stream has the id 0.
    fn missing() -> Streams {
        Streams { partitions: vec![Partition { number: 0, stream_id: 0 }], is_json: false }
    }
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
    pub(crate) fn check(&self, by: &Admitted, request: &LogAppend<'_>) -> Result<(), HttpError> {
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

    pub(crate) async fn append(
        &self,
        by: &Admitted,
        request: &LogAppend<'_>,
        body: &[u8],
    ) -> Result<Response<Body>, HttpError> {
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
                partitions: vec![Partition { number: 0, stream_id: info.id }],
                is_json: is_json_type(&info.attributes.content_type),
            };
            match self.append_to(by, &streams, request, body).await {
                Err(error) if error.is_not_found() && error.is_refused() => {}
                // This node checks JSON itself, so the leader cannot notice an outdated stream.
                Err(error) if error.is_conflict() && error.is_refused() && streams.is_json => {
                    if self.find(by).await?.is_some_and(|current| current.partitions[0].stream_id == info.id) {
                        return Err(error);
                    }
                }
                answered => return answered,
            }
        }

        if let Some(streams) = self.find(by).await? {
            match self.append_as_before(by, streams, request, body).await {
                // The stream was dropped after the lookup, or its creation was undone.
                Err(error) if error.is_not_found() && error.is_refused() => {}
                answered => return answered,
            }
        }
        Box::pin(self.create_and_append(by, request, body)).await
    }

    async fn create_and_append(
        &self,
        by: &Admitted,
        request: &LogAppend<'_>,
        body: &[u8],
    ) -> Result<Response<Body>, HttpError> {
        let (id, is_new) = match self.create(by, request, body).await {
            // The leader creates no stream for a used sequence number. The request may still be a
            // retry whose stream was dropped since, and then gets its first answer.
            Err(refusal) if refusal.is_conflict() && request.sequenced.is_some() => {
                return match self.append_to(by, &Streams::missing(), request, body).await {
                    Err(error) if error.is_refused() && (error.is_conflict() || error.is_not_found()) => Err(refusal),
                    answered => answered,
                };
            }
            created => created?,
        };

        let appending = async {
            let streams = self.find(by).await?.ok_or_else(|| missing_partition(&self.name, 0, 0))?;
            self.append_as_before(by, streams, request, body).await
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
        mut streams: Streams,
        request: &LogAppend<'_>,
        body: &[u8],
    ) -> Result<Response<Body>, HttpError> {
        match self.append_to(by, &streams, request, body).await {
            Err(error) if error.is_conflict() && streams.partitions.len() > 1 => {
                let Some(count) = earlier_count(by, &streams, request, body).await else { return Err(error) };
                streams.partitions.truncate(count as usize);
                self.append_to(by, &streams, request, body).await
            }
            answered => answered,
        }
    }

    /// Looks up the target's streams with a linearizable read, so that newly added partitions are
    /// used immediately.
    async fn find(&self, by: &Admitted) -> Result<Option<Streams>, Failure> {
        let Some(found) = by.run(&FindPartitions { topic: self.name.clone(), skip: 0 }).await? else { return Ok(None) };
        let partitions = match self.kind {
            Kind::Stream => vec![Partition { number: 0, stream_id: found.id }],
            Kind::Partition(number) => {
                let missing = || missing_partition(&self.name, number, found.ids.len());
                vec![Partition { number, stream_id: *found.ids.get(number as usize).ok_or_else(missing)? }]
            }
            Kind::Topic => (0..).zip(found.ids).map(|(number, stream_id)| Partition { number, stream_id }).collect(),
        };
        Ok(Some(Streams { partitions, is_json: is_json_type(&found.content_type) }))
    }

    /// Creates the target stream, without further partitions. Creates nothing if the append in
    /// `request` would be refused. Returns the stream's id, and whether it is new.
    async fn create(&self, by: &Admitted, request: &LogAppend<'_>, body: &[u8]) -> Result<(u64, bool), HttpError> {
        if let Kind::Partition(number @ 1..) = self.kind {
            return Err(missing_partition(&self.name, number, 0).into());
        }

        let CreateForAppend { stream, append } =
            CreateForAppend::new(&self.name, self.first_append(by, request, body)?);
        by.create_stream(stream, Some(append)).await.map_err(not_stored)
    }

    /// Describes the first append to a new stream, so that the leader can check the append before
    /// it creates the stream. Fails if this node would refuse the records.
    fn first_append(&self, by: &Admitted, request: &LogAppend<'_>, body: &[u8]) -> Result<FirstAppend, HttpError> {
        let group = self.parts(by, &Streams::missing(), request, body)?.remove(0).group;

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
            check_fits(PackedRecords::of(&group).len_bytes() + TRANSACTION_FRAMING_BYTES)?;
        }

        let bytes = group.header().len;
        Ok(FirstAppend { bytes, expected_offset: request.expected_offset, lock: request.lock, identity, form })
    }

    async fn append_to(
        &self,
        by: &Admitted,
        streams: &Streams,
        request: &LogAppend<'_>,
        body: &[u8],
    ) -> Result<Response<Body>, HttpError> {
        if let Some(when) = &request.when {
            let Partition { number, stream_id } = streams.partitions[0];
            let placement = if self.kind == Kind::Topic { Placement::ByKey } else { Placement::Stream };
            let destination = Destination { name: partition_name(&self.name, number), stream_id, placement };
            return Box::pin(when.schedule(by, destination, request, body, streams.is_json)).await;
        }
        if let Some(sequenced) = request.sequenced.filter(|_| self.kind == Kind::Topic) {
            return Box::pin(self.append_atomically(by, streams, request, sequenced, body)).await;
        }

        let parts = self.parts(by, streams, request, body)?;
        if streams.is_json {
            parts.iter().try_for_each(|part| check_json(&part.group))?;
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
        request: &LogAppend<'_>,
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
        streams: &Streams,
        request: &LogAppend<'_>,
        sequenced: Sequenced,
        body: &[u8],
    ) -> Result<Response<Body>, HttpError> {
        let count = streams.partitions.len() as u32;
        // Derive the partition for records without a key from the session and sequence number, so
        // that a retry reports the same partition.
        let keyless = digest(&[&sequenced.session.to_le_bytes(), &sequenced.sequence.to_le_bytes()]) as u32 % count;
        let divided = request.records(body, streams.is_json, count, keyless)?;

        let mut lines = Vec::from_iter(request.lock.map(Line::Lock));
        for (partition, mut builder) in (0..).zip(divided.builders).filter(|(_, builder)| builder.count() > 0) {
            let records = PackedRecords::of(&builder.finish(GroupHeaderSpec::default()));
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
        answer["placements"] = divided.placements.into();
        Ok(json_response(&answer))
    }

    /// Divides the request's records among `streams`. Returns at least one part.
    fn parts(
        &self,
        by: &Admitted,
        streams: &Streams,
        request: &LogAppend<'_>,
        body: &[u8],
    ) -> Result<Vec<Part>, HttpError> {
        let count = streams.partitions.len() as u32;
        let spec = request.spec(by, Some(streams.partitions[0].stream_id), body);
        // A retry must choose the same partition for the records without a key.
        let keyless = spec.session.map_or_else(|| by.node.uptime().subsec_micros(), |session| session as u32);
        let builders = request.records(body, streams.is_json, count, keyless % count)?.builders;

        let mut parts = Vec::new();
        for (&Partition { number: partition, stream_id }, mut builder) in streams.partitions.iter().zip(builders) {
            if builder.count() == 0 {
                continue;
            }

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
async fn earlier_count(by: &Admitted, streams: &Streams, request: &LogAppend<'_>, body: &[u8]) -> Option<u32> {
    let spec = request.spec(by, Some(streams.partitions[0].stream_id), body);
    let key = spec_of_part(spec, 0, 1).session?;
    let stored = by.keyed_digest(key).await.ok()??;
    (1..streams.partitions.len() as u32).find(|count| spec_of_part(spec, 0, *count).sequence == Some(stored))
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
