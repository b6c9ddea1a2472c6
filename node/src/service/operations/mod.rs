//! The registry of [operations](graven_protocol::operation).
//!
//! A feature implements [`Execute`] for each of its operations in its own file, and adds a line to
//! [`OPERATIONS`].

pub(crate) mod execute;

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use graven_net::server::{Caller, Failure, Role};
use graven_protocol::partitioner::FindPartitions;
use graven_protocol::{
    archive, audit, keys, operation, receipts, scheduled, stream_retention, tokens, topic_info, topic_work, topics,
    transactions, work, zones,
};

use self::execute::{Change, Execute};
use super::access::audit::audited;
use super::large_work::compute;
use crate::context::NodeContext;
use crate::requests::refused::Refused;

/// The handler of each client operation, keyed by the operation's name in the wire protocol.
static OPERATIONS: &[Entry] = &[
    entry::<FindPartitions>(),
    entry::<archive::ArchiveNow>(),
    entry::<archive::ArchiveRange>(),
    entry::<archive::CreateCompacted>(),
    entry::<archive::DescribeCompacted>(),
    entry::<archive::DescribeLocalCompacted>(),
    entry::<archive::DescribeTombstones>(),
    entry::<archive::IsCompacted>(),
    entry::<archive::ListUncompacted>().for_monitors(),
    entry::<archive::SetCompacted>(),
    entry::<audit::ReadAudit>(),
    entry::<audit::RecordEvent>(),
    entry::<graven_protocol::bucket::VerifyBucket>(),
    entry::<graven_protocol::first_append::CreateForAppend>(),
    entry::<graven_protocol::first_append::UndoCreation>(),
    entry::<graven_protocol::inventory::CanBeginBackup>(),
    entry::<graven_protocol::inventory::ChangeAllowingLoss>(),
    entry::<graven_protocol::inventory::ForgetMachine>(),
    entry::<graven_protocol::inventory::ListShortfalls>().for_monitors(),
    entry::<topics::ChangeTopic>(),
    entry::<topics::CreateOnce>(),
    entry::<topics::CreateTopic>(),
    entry::<keys::ApplyChanges>(),
    entry::<graven_protocol::positions::CheckPosition>(),
    entry::<graven_protocol::positions::HistoryAge>(),
    entry::<graven_protocol::positions::DescribeSource>(),
    entry::<receipts::FindEvidence>(),
    entry::<receipts::IssueReceipt>(),
    entry::<receipts::ListChains>(),
    entry::<receipts::StoreAuthorities>(),
    entry::<scheduled::DescribeScheduled>(),
    entry::<graven_protocol::space::DescribeSpace>().for_monitors(),
    entry::<stream_retention::CreateStream>(),
    entry::<stream_retention::DescribeFront>().for_monitors(),
    entry::<stream_retention::DescribeLocalStream>(),
    entry::<stream_retention::DescribePause>().for_monitors(),
    entry::<stream_retention::DescribeStream>(),
    entry::<stream_retention::ForceTrim>(),
    entry::<stream_retention::SetStream>(),
    entry::<stream_retention::TrimStream>(),
    entry::<graven_protocol::tables::DescribeTables>().for_monitors(),
    entry::<tokens::AddRestrictedToken>(),
    entry::<tokens::TokenScopes>(),
    entry::<topic_work::CountPartitions>(),
    entry::<topic_work::CreateTopicCursor>(),
    entry::<topic_work::DescribeTopicCursor>(),
    entry::<topic_work::ListTopicCursors>(),
    entry::<topic_work::ManageTopicCursor>(),
    entry::<topic_work::TakeFromTopic>(),
    entry::<topic_work::TakeOrdered>(),
    entry::<topic_info::DescribeGroups>(),
    entry::<topic_info::DescribePartitions>(),
    entry::<topic_info::ListTopics>(),
    entry::<transactions::Transact>(),
    entry::<work::DescribeCursors>(),
    entry::<work::FinishWork>(),
    entry::<work::ManageCursor>(),
    entry::<work::MostLagging>(),
    entry::<work::MoveCursor>(),
    entry::<work::MoveCursorOf>(),
    entry::<work::TakeWork>(),
    entry::<zones::AssignZone>(),
];

struct Entry {
    name: &'static str,
    role: Role,
    checks_scope: bool,
    is_for_monitors: bool,
    prepare: Prepare,
}

impl Entry {
    /// Opens an operation that reports the cluster's health to the role `monitor`.
    const fn for_monitors(self) -> Entry {
        Entry { is_for_monitors: true, ..self }
    }
}

type Prepare = fn(Arc<NodeContext>, Caller, &[u8]) -> Result<Prepared, Failure>;

/// A decoded operation.
struct Prepared {
    change: Option<Change>,
    /// Executes the operation, and yields its encoded reply.
    work: BoxFuture<'static, Result<Bytes, Refused>>,
}

/// Builds the registry entry for the operation `O`. This generic function is compiled once per
/// operation, so keep shared code out of it.
const fn entry<O: Execute>() -> Entry {
    Entry {
        name: O::NAME,
        role: O::ROLE,
        checks_scope: O::CHECKS_SCOPE,
        is_for_monitors: false,
        prepare: |context, caller, body| {
            let request = operation::decode::<O>(body)?;
            let change = request.change();
            let work = async move { Ok(operation::encode_reply::<O>(&request.execute(&context, &caller).await?)?) };
            Ok(Prepared { change, work: Box::pin(work) })
        },
    }
}

/// Executes the operation in `envelope` on this node, if the caller's role and scope allow it.
/// Returns the encoded reply.
pub(super) async fn dispatch(context: &Arc<NodeContext>, caller: &Caller, envelope: &Bytes) -> Result<Bytes, Refused> {
    let (name, body) = operation::open(envelope).ok_or_else(Failure::unknown_request)?;
    let entry = OPERATIONS.iter().find(|entry| entry.name == name).ok_or_else(Failure::unknown_request)?;
    caller.check_role(entry.role)?;
    if entry.is_for_monitors {
        caller.check_monitoring(&format!("run the operation {name}"))?;
    } else if !entry.checks_scope {
        caller.check_unrestricted(&format!("run the operation {name}"))?;
    }

    let body = envelope.slice_ref(body);
    let for_work = Arc::clone(context);
    let by = caller.clone();
    let Prepared { change, work } =
        compute(context, body.len(), move || (entry.prepare)(for_work, by, &body)).await??;
    match change {
        Some(change) => audited(context, caller, change, work).await,
        None => work.await,
    }
}
