//! Which streams a restricted caller reaches. Every way in asks [`Reach`].
//!
//! A scope reaches the names that it covers, the partitions that those topics have, and the streams
//! of their dead letters. [`Caller::check_stream`] sees only the name, so it can refuse a request
//! early, but cannot allow one.

use std::sync::Arc;

use graven_frame::Group;
use graven_net::server::{Caller, ErrorCode, Failure};
use graven_net::tls::{Access, Scope};
use graven_protocol::streams::StreamHeadRef;
use graven_protocol::topics::{PARTITIONS_MAX, partition_name, split_partition};
use graven_protocol::work::{dead_letter_source, dead_letter_stream};
use graven_replica::Replica;
use graven_replica::features::reports::view::TableView;
use graven_replica::features::streams::derived::BaseName;
use graven_replica::features::streams::table::{Stream, Streams, stream_of};

use super::rights::ranges;
use crate::context::{NodeContext, ReplicatedLog};
use crate::requests::ask::{inspect, inspect_linearizable, report_linearizable, submitter};
use crate::service::streams::feed::gone;

/// A caller's rights to streams and their cursors. The default reaches everything.
#[derive(Debug, Clone, Default)]
pub(crate) struct Reach {
    restricted: Option<Caller>,
}

impl Reach {
    pub(crate) fn of(caller: &Caller) -> Reach {
        Reach { restricted: caller.scope.is_some().then(|| caller.clone()) }
    }

    pub(crate) fn scope(&self) -> Option<&Scope> {
        self.restricted.as_ref()?.scope.as_deref()
    }

    /// Whether the caller has `access` to the stream `name`, which need not exist.
    pub(crate) fn has_stream(&self, streams: &Streams, name: &str, access: Access) -> bool {
        self.scope().is_none_or(|scope| scope.allows(name, access))
            || self.has_found(name, streams.named(name).map(Arc::as_ref), streams.base_name(name), access)
    }

    /// Like [`Reach::has_stream`], given what the table has under `name` and under its base name.
    pub(crate) fn has_found(&self, name: &str, stream: Option<&Stream>, base: BaseName, access: Access) -> bool {
        let Some((caller, scope)) = self.restricted.as_ref().zip(self.scope()) else { return true };
        let covers = |name: &str| scope.allows(name, access);
        let covers_topic = |name: &str| covers(split_partition(name).0);
        if covers(name) {
            return true;
        }
        let Some(source) = dead_letter_source(name) else { return base == BaseName::Partition && covers_topic(name) };

        let is_own = |letters: &Stream| letters.is_owned_by(&submitter(caller));
        if covers(source) || (base == BaseName::Partition && covers_topic(source)) {
            stream.is_none_or(|letters| letters.is_for_dead_letters() || is_own(letters))
        } else {
            // The dead letters of a dropped topic count against its creator, who must be able to
            // drop them.
            base == BaseName::Unused && covers_topic(source) && stream.is_some_and(is_own)
        }
    }

    /// Whether the caller may use a cursor. Write access to a stream covers all its cursors. Read
    /// access covers only the cursors that the scope names.
    pub(crate) fn has_cursor(&self, streams: &Streams, stream: &str, cursor: &str) -> bool {
        self.has_stream(streams, stream, self.access_for_cursor(cursor))
    }

    /// The access to a stream that the use of its cursor needs.
    pub(crate) fn access_for_cursor(&self, cursor: &str) -> Access {
        self.scope().map_or(Access::Write, |scope| scope.access_for_cursor(cursor))
    }

    /// The streams that the caller has `access` to, and whose names start with `prefix` and sort
    /// after `after`, in order of name.
    pub(crate) fn list<'a>(
        &'a self,
        streams: &'a Streams,
        access: Access,
        prefix: &'a str,
        after: &'a str,
    ) -> impl Iterator<Item = &'a Arc<Stream>> {
        let found = ranges(self.scope(), prefix).into_iter().flat_map(move |range| streams.list(range, after));
        found.filter(move |stream| self.has_stream(streams, &stream.info.name, access))
    }

    /// Looks up the stream `name`, if the caller has `access` to it. Also finds a dropped stream
    /// that still has forks.
    pub(crate) fn find(&self, streams: &Streams, name: &str, access: Access) -> Result<Option<Arc<Stream>>, Failure> {
        if let Some(caller) = self.restricted.as_ref().filter(|_| !self.has_stream(streams, name, access)) {
            caller.check_stream(name, access)?;
            return Err(not_derived(caller, name));
        }
        Ok(streams.named(name).cloned())
    }
}

/// The refusal of a name that only looks like a partition or a stream of dead letters.
fn not_derived(caller: &Caller, name: &str) -> Failure {
    let scope = caller.scope.as_deref().map(Scope::to_string).unwrap_or_default();
    let message = format!(
        "client {} may not use the stream {name:?}: it is restricted to {scope}, and none of those streams has that \
         partition or those dead letters; use credentials with --only {name}",
        caller.name
    );
    Failure::refused(ErrorCode::Forbidden, message).with("allowed", scope)
}

/// Runs `check` on this node's streams. A refusal is confirmed with a linearizable read, because
/// the topic may have grown a moment ago.
async fn decide<T: Send + 'static>(
    log: &ReplicatedLog,
    check: impl Fn(&Streams) -> Result<T, Failure> + Clone + Send + 'static,
) -> Result<T, Failure> {
    let check = move |replica: &Replica| check(replica.streams());
    match inspect(log, check.clone()).await? {
        Ok(allowed) => Ok(allowed),
        Err(_) => inspect_linearizable(log, check).await?,
    }
}

/// Like [`Reach::find`], in this node's state, which may be outdated.
pub(crate) async fn find_stream(
    log: &ReplicatedLog,
    caller: &Caller,
    name: &str,
    access: Access,
) -> Result<Option<Arc<Stream>>, Failure> {
    caller.check_stream(name, access)?;
    let reach = Reach::of(caller);
    let name = name.to_owned();
    decide(log, move |streams| reach.find(streams, &name, access)).await
}

/// Checks the caller's access to the stream `name`, which need not exist.
pub(crate) async fn check_stream(
    log: &ReplicatedLog,
    caller: &Caller,
    name: &str,
    access: Access,
) -> Result<(), Failure> {
    if covers(caller, name, access) { Ok(()) } else { find_stream(log, caller, name, access).await.map(drop) }
}

fn covers(caller: &Caller, name: &str, access: Access) -> bool {
    caller.scope.as_ref().is_none_or(|scope| scope.allows(name, access))
}

/// Checks the caller's access to the stream with this id. Fails for an unknown id too, because that
/// id may be assigned to another caller's stream next.
pub(crate) async fn check_stream_id(
    log: &ReplicatedLog,
    caller: &Caller,
    id: u64,
    access: Access,
) -> Result<(), Failure> {
    if caller.scope.is_none() {
        return Ok(());
    }

    let reach = Reach::of(caller);
    let caller = caller.clone();
    let check = move |streams: &Streams| {
        let name = &streams.get(id).ok_or_else(gone)?.info.name;
        // Put only the stream's id in the error message, so that the stream's name is not revealed.
        caller.check_scope(|_| reach.has_stream(streams, name, access), || format!("use stream {id} in this way"))
    };
    decide(log, check).await
}

/// Checks the caller's access to the stream of an append. The leader rejects an append whose name
/// does not match its stream id.
pub(crate) async fn check_append(context: &NodeContext, caller: &Caller, group: &Group) -> Result<(), Failure> {
    let Some(id) = stream_of(group.header().fence).filter(|_| caller.scope.is_some()) else { return Ok(()) };
    let meta = group.first_record().borrowed_meta();
    let Some(head) = StreamHeadRef::decode(&meta) else { return caller.check_append(group) };
    check_target(context, caller, id, head.name, Access::Write).await
}

/// Checks the caller's access to the stream `name` for a write that names it by `id`. A dropped
/// stream passes, because the leader refuses that write unless it is the retry of a stored one.
pub(crate) async fn check_target(
    context: &NodeContext,
    caller: &Caller,
    id: u64,
    name: &str,
    access: Access,
) -> Result<(), Failure> {
    if covers(caller, name, access) {
        return Ok(());
    }
    caller.check_stream(name, access)?;
    if context.streams.known.is_partition(id) {
        return Ok(());
    }

    let reach = Reach::of(caller);
    let name = name.to_owned();
    let check = move |streams: &Streams| {
        if id <= streams.committed_last_id() && streams.get(id).is_none_or(|stream| stream.info.is_dropped) {
            return Ok(false);
        }
        reach.find(streams, &name, access)?.filter(|stream| stream.info.id == id).ok_or_else(gone)?;
        Ok(streams.is_partition(&name))
    };
    if decide(&context.log, check).await? {
        context.streams.known.insert_partition(id);
    }
    Ok(())
}

/// Checks the caller's right to give `topic` this many partitions. The scope must cover the topic's
/// own name: a right to `T` reaches `T/failed`, but not `T/failed/1`.
pub(crate) async fn check_growth(
    log: &ReplicatedLog,
    caller: &Caller,
    topic: &str,
    partitions: u32,
) -> Result<(), Failure> {
    if partitions <= 1 || caller.scope.is_none() {
        return Ok(());
    }
    caller.check_scope(|scope| scope.allows(topic, Access::Write), || format!("add partitions to {topic:?}"))?;

    // A new partition would bring the dead letters of an earlier stream of its name into reach.
    let reach = Reach::of(caller);
    let topic = topic.to_owned();
    let find_foreign = move |tables: &TableView| {
        let streams = tables.streams();
        let names = (1..partitions.min(PARTITIONS_MAX)).map(|number| partition_name(&topic, number));
        names.filter(|name| streams.named(name).is_none()).map(|name| dead_letter_stream(&name)).find(|letters| {
            streams.named(letters).is_some_and(|stream| stream.info.next_offset > 0 && stream.is_for_dead_letters())
                && !reach.has_stream(streams, letters, Access::Write)
        })
    };
    let Some(letters) = report_linearizable(log, find_foreign).await? else { return Ok(()) };
    let message = format!(
        "{letters:?} has the dead letters of another caller's earlier stream, so client {} may not add that \
         partition; an admin can add it, or run `graven stream drop {letters}`",
        caller.name
    );
    Err(Failure::refused(ErrorCode::Conflict, message))
}
