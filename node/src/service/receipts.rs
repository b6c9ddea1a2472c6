//! Issues receipts from this node's log, and looks up the records that a receipt names.

use std::sync::Arc;

use data_encoding::HEXLOWER;
use graven_frame::Frame;
use graven_net::server::{Caller, ErrorCode, Failure};
use graven_net::tls::{Access, Credentials, Role, is_own_authority};
use graven_protocol::audit::Removed;
use graven_protocol::receipts::{
    Chain, Evidence, FindEvidence, Finding, IssueReceipt, ListChains, RECEIPT_RECORDS_MAX, Receipt, StoreAuthorities,
};
use graven_protocol::streams::StreamStart;
use graven_protocol::topics::split_partition;
use graven_raft::Index;
use graven_replica::features::audit::table::AuditCommand;
use graven_replica::features::streams::table::{DroppedRecords, Stream};
use graven_replica::workers::archive::reader::{RecordReadError, RecordReader};
use graven_replica::workers::streams::reader::StreamCursor;
use graven_replica::{LogOffset, LogPosition, Rejection, Replica};
use graven_wal::ReadError;

use super::access::reach::{Reach, check_stream};
use super::operations::execute::Execute;
use super::read::drop_filter::visible_offsets;
use super::streams::feed::unread;
use super::work::named;
use crate::context::{NodeContext, ReplicatedLog};
use crate::disk::calls::with_permit;
use crate::receipts::{LogCopy, Statement, appends};
use crate::requests::ask::{inspect, inspect_linearizable, read_index, submit};
use crate::requests::refused::Refused;

async fn check_rights(log: &ReplicatedLog, caller: &Caller, stream: Option<&str>) -> Result<(), Failure> {
    match stream {
        Some(name) => check_stream(log, caller, name, Access::Read).await,
        None => caller.check_unrestricted("read the whole log"),
    }
}

/// Reads and verifies the log entry `index`. If that entry is trimmed, reads the archived frame at
/// `log_offset` instead. Returns `None` if neither exists.
fn entry(reader: &RecordReader, index: Index, log_offset: LogOffset) -> Result<Option<Frame>, RecordReadError> {
    match reader.log().frame(index.0) {
        Err(ReadError::Trimmed { .. }) => reader.frame_at(log_offset),
        Err(cause) => Err(cause.into()),
        Ok(frame) => frame.verify(None).map(|()| Some(frame.clone())).map_err(|_| RecordReadError::Damaged { index }),
    }
}

/// Computes the contents of a receipt, the signed statement that an append is in the log. The
/// receipt covers `count` records starting at `offset`. If `stream` is set, `offset` is an offset
/// in that stream, and otherwise a log offset.
fn describe(
    reader: &RecordReader,
    dropped: &DroppedRecords,
    stream: Option<&Stream>,
    offset: u64,
    count: u64,
) -> Result<Option<Statement>, RecordReadError> {
    let near = match stream {
        None => Some(LogOffset(offset)),
        Some(stream) => {
            let (cursor, _) = StreamCursor::open(reader, stream, LogOffset::ZERO, StreamStart::Offset(offset))?;
            cursor.next_place().map(LogPosition::offset_or_zero)
        }
    };
    let Some(frame) = near.map(|offset| reader.frame_at(offset)).transpose()?.flatten() else { return Ok(None) };

    let in_stream = |stream: &Stream| {
        appends(&frame).find_map(|(first, group, of)| {
            let (_, head) = of.filter(|(id, _)| *id == stream.info.id)?;
            let skipped = offset.checked_sub(head.number)?;
            (skipped < group.header().count.into()).then_some(first + skipped)
        })
    };

    // The digest of a dropped record would reveal a payload that can be guessed.
    let visible = visible_offsets(&frame, dropped).unwrap_or_default();
    let is_visible = |first: &LogOffset| visible.iter().any(|run| run.start <= first.0 && first.0 + count <= run.end);
    Ok(stream
        .map_or(near, in_stream)
        .filter(is_visible)
        .and_then(|log_offset| Statement::of(&frame, log_offset, count)))
}

impl Execute for IssueReceipt {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<Receipt, Refused> {
        let IssueReceipt { stream, offset, count } = self;
        check_rights(&context.log, caller, stream.as_deref()).await?;
        if count > RECEIPT_RECORDS_MAX.into() {
            let message = format!("a receipt covers at most {RECEIPT_RECORDS_MAX} records");
            return Err(Failure::refused(ErrorCode::TooLarge, message).into());
        }

        let credentials = context.local.tls.current();
        store_authorities(&context.log, &credentials, caller).await?;
        let end = read_index(&context.log).await?;
        let stream =
            if let Some(name) = &stream { Some(named(&context.log, caller, name, Access::Read).await?) } else { None };
        if offset.saturating_add(count) > stream.as_ref().map_or(end.0, |stream| stream.info.next_offset) {
            return Err(Failure::refused(ErrorCode::OutOfRange, "the records are beyond the end").into());
        }

        let reader = context.storage.records.clone();
        let dropped = Arc::clone(&context.log.dropped.borrow());
        let read = move || describe(&reader, &dropped, stream.as_deref(), offset, count);
        let found = with_permit(&context.storage.disk_reads.old, read).await?;
        let gone =
            || Failure::refused(ErrorCode::Trimmed, "the records were trimmed or dropped, or are not of one append");
        let mut receipt = found.map_err(|error| unread(&context.storage, &error))?.ok_or_else(gone)?.receipt;

        let index = Index(receipt.index);
        let not_leader = Rejection::NotLeader { leader: None };
        receipt.synced = inspect(&context.log, move |replica| synced(replica, index)).await?.ok_or(not_leader)?;
        receipt.cluster_id = format!("{:032x}", context.local.identity.cluster);
        receipt.signer = context.local.config.name.clone();

        let signature = credentials.sign(receipt.signed_text().as_bytes());
        receipt.signature =
            HEXLOWER.encode(&signature.map_err(|cause| Failure::refused(ErrorCode::Config, cause.to_string()))?);
        receipt.certificate = HEXLOWER.encode(credentials.certificate());
        Ok(receipt)
    }
}

/// The names of the members that have synced log entry `index`, which must already be readable on
/// this node. `None` unless this node is the leader.
fn synced(replica: &Replica, index: Index) -> Option<Vec<String>> {
    let followers = replica.core().progress().filter(|follower| follower.matched >= index);
    let ids: Vec<u64> = followers.map(|follower| follower.node.0).chain([replica.id().0]).collect();
    let members = replica.members().filter(|_| replica.leads())?;
    Some(members.present().filter(|member| ids.contains(&member.id)).map(|member| member.name.clone()).collect())
}

/// Adds the certificate authorities that `credentials` trust, and this node's certificate chain, to
/// the replicated state. Skips those that are already stored.
async fn store_authorities(log: &ReplicatedLog, credentials: &Credentials, caller: &Caller) -> Result<(), Refused> {
    let mut authorities: Vec<Vec<u8>> = credentials.authorities().map(<[u8]>::to_vec).collect();
    let chain = chain_of(credentials);
    let missing = inspect(log, move |replica| {
        authorities.retain(|own| replica.audit().authorities().all(|known| known != own));
        let chain = chain.filter(|own| replica.audit().chains().all(|known| known != own));
        authorities.into_iter().map(AuditCommand::Authority).chain(chain.map(AuditCommand::Chain)).collect::<Vec<_>>()
    });
    for command in missing.await? {
        submit(log, caller, command).await?;
    }
    Ok(())
}

/// The node's certificate chain if an external authority issued its certificate; `None` if the
/// cluster's own authority did.
fn chain_of(credentials: &Credentials) -> Option<Chain> {
    let intermediates = credentials.intermediates().map(<[u8]>::to_vec).collect();
    let chain = Chain { cluster: credentials.identity().cluster(), intermediates };
    (!is_own_authority(credentials.authority())).then_some(chain)
}

impl Execute for StoreAuthorities {
    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<(), Refused> {
        store_authorities(&context.log, &context.local.tls.current(), caller).await
    }
}

impl Execute for ListChains {
    // Allow restricted callers, who need the certificates to verify receipts. There are no rights
    // to check, because certificates are public.
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, _: &Caller) -> Result<Vec<Chain>, Refused> {
        let own = chain_of(&context.local.tls.current());
        Ok(inspect(&context.log, move |replica| replica.audit().chains().cloned().chain(own).collect()).await?)
    }
}

impl Execute for FindEvidence {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<Evidence, Refused> {
        let FindEvidence(receipt) = self;
        check_rights(&context.log, caller, receipt.stream.as_deref()).await?;

        // Best effort: a node that cannot catch up answers from its local state.
        let _ = inspect_linearizable(&context.log, |_| ()).await;
        let name = receipt.stream.clone().unwrap_or_default();
        let state = move |replica: &Replica| {
            (replica.readable_mark(), replica.streams().named(&name).is_some_and(|stream| stream.may_have_gaps()))
        };
        let (last, may_have_gaps) = inspect(&context.log, state).await?;

        let reader = context.storage.records.clone();
        let index = Index(receipt.index);
        let count = receipt.records.len() as u64;
        let log_offset = LogOffset(receipt.log_offset);
        let read = move || -> Result<_, RecordReadError> {
            let frame = if !(Index(1)..=last.index).contains(&index) {
                None
            } else if may_have_gaps && log_offset < reader.front() {
                // Read only from the archive. A log segment that awaits deletion could confirm a
                // receipt for records that are no longer readable.
                reader.archived_frame_at(log_offset)?
            } else {
                entry(&reader, index, log_offset)?
            };
            Ok(frame.and_then(|frame| Statement::about(&frame, log_offset, count)))
        };
        let mut entry = with_permit(&context.storage.disk_reads.old, read)
            .await?
            .map_err(|error| unread(&context.storage, &error))?;
        if let Some(statement) = &mut entry {
            // Do not reveal anything about records that belong to a different stream than the
            // receipt names.
            statement.take_if(|statement| statement.receipt.stream != receipt.stream);
        }

        let own: Vec<Vec<u8>> = context.local.tls.current().authorities().map(<[u8]>::to_vec).collect();
        let is_admin = caller.role == Role::Admin && caller.scope.is_none();
        let reach = Reach::of(caller);
        let compare = move |replica: &Replica| {
            let streams = replica.streams();
            let audit = replica.audit();
            let first_offset = LogOffset(replica.view().first_offset);
            let last = (last.index, last.term, last.timestamp_ms);
            let archived = replica.archive().front();
            let copy = LogCopy { last, first_offset, archived, streams, audit };
            let mut finding = copy.compare(&receipt, entry.as_ref());
            // An event about another name is the drop of a topic, which need not be this stream's.
            if let Finding::Removed(event) = &mut finding
                && let Some(name) = receipt.stream.as_deref()
                && !reach.has_stream(streams, split_partition(name).0, Access::Read)
            {
                let is_own = |removed: Removed| removed.stream.is_none() || removed.covers(Some(name), receipt.offset);
                event.take_if(|event| !event.removed.is_some_and(is_own));
            }
            if !is_admin && let Finding::Removed(Some(event)) = &mut finding {
                event.fingerprint = None;
                event.address = None;
            }
            Evidence { finding, authorities: audit.authorities().cloned().chain(own).collect() }
        };
        Ok(inspect(&context.log, compare).await?)
    }
}
