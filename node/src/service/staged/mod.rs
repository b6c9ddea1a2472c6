//! Requests about Kafka's transactions; their rules are in [`graven_replica::features::staged`].
//!
//! Only the leader serves these requests. The Kafka port checks the caller's rights to topics and
//! groups.

pub(crate) mod copy;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::BoxFuture;
use graven_frame::Group;
use graven_net::server::{Ack, ErrorCode, Failure};
use graven_net::task;
use graven_net::tls::Role;
use graven_net::wall_clock::now_ms;
use graven_raft::Index;
use graven_replica::features::staged::table::{Listed, OpenTransactions};
use graven_replica::features::staged::{Action, Claim, STAGE_BYTES_MAX, StagedBatches};
use graven_replica::shares::Submitter;
use graven_replica::{Answer, Rejection, Replica, StreamOffset};
use tokio::sync::oneshot;
use tokio::task::unconstrained;
use tokio::time::{Instant, sleep};

use super::Admitted;
use super::access::rights::admit_records;
use super::storage::space::waives_share_for_batches;
use crate::handle::budget::BudgetCharge;
use crate::requests::append_unit::{AppendResults, Appending, UnitReply};
use crate::requests::ask::{ask, inspect, report};

use crate::handle::NodeHandle;
use crate::requests::input::{Input, ReplicaRequest};
use crate::requests::write_error::WriteError;

/// Interval at which a waiting request checks whether a transaction has ended.
const POLL_EVERY: Duration = Duration::from_millis(10);

/// A pending request to stage Kafka batches.
struct Staging {
    answer: oneshot::Receiver<Result<Answer, Rejection>>,
    /// The number of records in each batch.
    counts: Vec<u32>,
}

impl Admitted {
    fn claim(&self, id: &str) -> Result<Claim, Failure> {
        self.may_write()?;
        let is_restricted = self.caller.scope.is_some();
        let by = Submitter::new(self.caller.name.clone(), self.caller.role == Role::Admin && !is_restricted);
        Ok(Claim { id: id.to_owned(), by, is_restricted })
    }

    /// Submits a request about the transactional id `id`. The request is queued when the future is
    /// first polled, so the order of first polls decides the order of requests.
    pub fn change_transaction<'a>(&'a self, id: &'a str, action: Action) -> BoxFuture<'a, Result<Answer, WriteError>> {
        Box::pin(unconstrained(async move {
            let claim = self.claim(id)?;
            Ok(ask(&self.node.context.log, move |replica, now, request| replica.stage(now, request, claim, action))
                .await?)
        }))
    }

    /// Stages batches in the open transaction of the transactional id `id`. When this call returns,
    /// the batches are queued at the leader, so their order is fixed. `charge` is released when all
    /// batches are answered.
    #[allow(clippy::async_yields_async, reason = "the caller waits for the answers later")]
    pub fn start_staging<'a>(
        &'a self,
        id: &'a str,
        groups: Vec<Group>,
        charge: Option<BudgetCharge>,
    ) -> BoxFuture<'a, Appending> {
        Box::pin(async move {
            let (reply, appending) = UnitReply::new(groups.len(), charge);
            match self.queue_batches(id, groups).await {
                Ok(requests) => drop(task::spawn(async move { reply.send(results(requests).await) })),
                Err(failure) => reply.fail(&failure),
            }
            appending
        })
    }

    /// Queues the batches in as few replica requests as possible. Each request fits into one log
    /// entry.
    async fn queue_batches(&self, id: &str, mut groups: Vec<Group>) -> Result<Vec<Staging>, Failure> {
        let context = &self.node.context;
        let claim = self.claim(id)?;
        admit_records(context, &self.caller, waives_share_for_batches(context, &self.caller, &groups)).await?;

        let mut requests = Vec::new();
        while !groups.is_empty() {
            let count = fitting_count(&groups);
            let groups = Vec::from_iter(groups.drain(..count));
            let claim = claim.clone();
            let counts = groups.iter().map(|group| group.header().count).collect();
            let (request, answer) = ReplicaRequest::new(move |replica, now, request| {
                replica.stage(now, request, claim, Action::Stage(groups));
            });
            // If sending fails, the request is dropped, and its receiver reports the error.
            let _ = context.log.inputs.send(Input::Request(request)).await;
            requests.push(Staging { answer, counts });
        }
        Ok(requests)
    }

    /// Lists the transactional ids that the caller may use. The list is empty unless this node is
    /// the leader.
    pub fn transactional_ids(&self) -> BoxFuture<'_, Result<Vec<Listed>, Failure>> {
        let restricted = self.caller.scope.is_some().then(|| self.caller.name.clone());
        Box::pin(report(&self.node.context.log, move |tables| {
            if tables.leads() { tables.transactional_ids().list(restricted.as_deref(), now_ms()) } else { Vec::new() }
        }))
    }
}

/// How many batches from the start of `groups` fit into one log entry. The first batch always
/// counts, even if it is too large.
fn fitting_count(groups: &[Group]) -> usize {
    let mut bytes = 0;
    for (count, group) in groups.iter().enumerate() {
        bytes += group.body().len() + 8;
        if bytes > STAGE_BYTES_MAX {
            return count.max(1);
        }
    }
    groups.len()
}

/// The result of each batch of `requests`, in order.
async fn results(requests: Vec<Staging>) -> AppendResults {
    let mut results = Vec::new();
    for Staging { answer, counts } in requests {
        let stopping = |_| Failure::unknown(ErrorCode::Unavailable, "the node is stopping; ask another one");
        let staged = answer.await.map_err(stopping).map_err(WriteError::from);
        match staged.and_then(|answer| Ok(answer?.typed::<StagedBatches>()?)) {
            Ok(StagedBatches { offsets, timestamp_ms: timestamp }) => {
                let ack = |first, records| Ack { first, last: first + records - 1, records, term: 0, timestamp };
                results.extend(offsets.into_iter().zip(counts).map(|(first, count)| Ok(ack(first?.0, count.into()))));
            }
            Err(error) => results.extend(counts.iter().map(|_| Err(error.clone()))),
        }
    }
    results
}

impl NodeHandle {
    /// Kafka's unfinished transactions, as this node knew them at most a second ago.
    pub fn open_transactions(&self) -> OpenTransactions {
        self.context.staged.open()
    }

    /// Waits until `deadline` for the end of the transactions that currently have staged batches
    /// for `streams`; see
    /// [`awaited`](graven_replica::features::staged::table::TransactionalIds::awaited). Returns the
    /// end offset of each existing stream, or `None` for a stream in which such a transaction is
    /// still open.
    pub fn settled_ends(
        &self,
        streams: BTreeMap<u64, bool>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<BTreeMap<u64, Option<StreamOffset>>, Failure>> {
        Box::pin(async move {
            let mut awaited = None;
            loop {
                let streams = streams.clone();
                let before = awaited.take();
                let (left, ends) =
                    inspect(&self.context.log, move |replica| unsettled(replica, &streams, before)).await?;
                if left.is_empty() || Instant::now() >= deadline {
                    return Ok(ends);
                }
                awaited = Some(left);
                sleep(POLL_EVERY).await;
            }
        })
    }
}

/// Pairs of a stream id and the index of the entry that opened a transaction on it.
type Awaited = BTreeSet<(u64, Index)>;

/// Returns the open transactions on `streams`, and the end offset of each existing stream. The
/// offset is `None` for a stream with such a transaction.
///
/// `before` is the previous call's set of transactions. If it is given, all others are ignored.
fn unsettled(
    replica: &Replica,
    streams: &BTreeMap<u64, bool>,
    before: Option<Awaited>,
) -> (Awaited, BTreeMap<u64, Option<StreamOffset>>) {
    let mut left = replica.transactional_ids().awaited(streams);
    left.retain(|awaited| before.as_ref().is_none_or(|before| before.contains(awaited)));

    let end = |&id: &u64| {
        let is_settled = left.range((id, Index::ZERO)..=(id, Index::MAX)).next().is_none();
        Some((id, Some(replica.streams().get(id)?.next_offset()).filter(|_| is_settled)))
    };
    let ends = streams.keys().filter_map(end).collect();
    (left, ends)
}
