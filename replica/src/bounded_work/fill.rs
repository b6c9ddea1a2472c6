//! Fills the tables of a leader.

use bytes::Bytes;
use graven_frame::{Group, GroupBuilder, GroupHeaderSpec};
use graven_protocol::group_header::{Fence, KEY_BIT};
use graven_protocol::locks::{LockClaim, LockKind, LockName};
use graven_protocol::scheduled::{Due, Placement, SCHEDULED_MAX};
use graven_protocol::stream_retention::{Keep, StreamRetention};
use graven_protocol::streams::{StreamAttributes, StreamHead};
use graven_protocol::transactions::PackedRecords;
use graven_wal::sim::SimDisk;

use crate::append::idempotency_keys::KEYS_MAX;
use crate::append::sessions::{RESULTS_MAX, SHARED_SESSIONS_MAX};
use crate::features::archive::table::{
    ArchiveCommand, ArchiveFile, Change, FILES_MAX, FileClass, FileId, FileList, Packed,
};
use crate::features::groups::table::{Committed, GroupChange, GroupCommand};
use crate::features::keys::commands::KeyRequest;
use crate::features::keys::table::KeyChange;
use crate::features::locks::table::LockCommand;
use crate::features::scheduled::leader::Scheduling;
use crate::features::streams::schedule::hidden_name;
use crate::features::streams::table::{NewStream, STREAMS_MAX, StreamCommand};
use crate::features::transactions::{Step, Transaction};
use crate::features::work::table::{CursorChange, CursorCommand};
use crate::offsets::{LogOffset, StreamOffset};
use crate::shares::Submitter;
use crate::tables::table::Table;
use crate::testing::{START, TestNode};
use crate::{Answer, Command, Now, Replica, RequestId};

pub(super) const HOUR_MS: u64 = 3_600_000;
const CALLERS: u64 = 64;
const FOREVER: StreamRetention = StreamRetention { keep: Keep::Forever, keep_bytes: None };

/// The number of rows of each kind.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rows {
    /// The number of streams of each of three kinds: streams that expire, streams with unlimited
    /// retention (created by restricted clients), and internal streams that hold scheduled records.
    streams: u64,
    groups: u64,
    /// The number of cursors, which all belong to one stream.
    cursors: u64,
    leases: u64,
    locks: u64,
    keys: u64,
    idempotency_keys: u64,
    sessions: u64,
    /// The number of append results in each session.
    results: u64,
    /// The number of records that are scheduled for later delivery to each target stream.
    scheduled: u64,
    archive_files: u64,
    /// The number of keys that are changed at once. They are spread evenly over the key table.
    scattered_keys: u64,
}

impl Rows {
    /// Enough to fill each table to within a few percent of its limit.
    pub(super) const LIMITS: Rows = Rows {
        streams: STREAMS_MAX as u64 / 3,
        groups: 70_000,
        cursors: 135_000,
        leases: 65_000,
        locks: 40_000,
        keys: 460_000,
        idempotency_keys: KEYS_MAX as u64,
        sessions: SHARED_SESSIONS_MAX as u64,
        results: (RESULTS_MAX / SHARED_SESSIONS_MAX) as u64,
        scheduled: (SCHEDULED_MAX / (STREAMS_MAX / 3)) as u64,
        archive_files: 5 * FILES_MAX as u64 - 1,
        scattered_keys: 4096,
    };

    pub(super) fn each(rows: u64) -> Rows {
        Rows {
            streams: rows,
            groups: rows,
            cursors: rows,
            leases: rows,
            locks: rows,
            keys: rows,
            idempotency_keys: rows,
            sessions: rows,
            results: 1,
            scheduled: 1,
            archive_files: rows,
            scattered_keys: 8,
        }
    }
}

/// Starts a leader, and fills the tables whose rows can expire: streams, consumer groups, leases,
/// keys and idempotency keys.
pub(super) fn filled(disk: &SimDisk, rows: Rows) -> TestNode {
    let mut node = TestNode::start(disk, 1, START);

    let attributes = StreamAttributes { ttl_seconds: Some(7200), ..StreamAttributes::default() };
    let stream = |id| NewStream { name: format!("s{id}"), attributes: attributes.clone(), ..NewStream::default() };
    submit(&mut node, (1..=rows.streams).map(|id| StreamCommand::Create(stream(id))));

    submit(&mut node, (0..rows.leases).map(|_| LockCommand::Open { owner: String::new(), ttl_ms: HOUR_MS as u32 }));
    submit(&mut node, (0..rows.keys).map(|nth| put_under(nth + 1, nth % rows.leases + 1)));

    let commit = |nth| GroupChange::Commit(vec![(nth % rows.streams + 1, Committed::default())]);
    submit(&mut node, (0..rows.groups).map(|nth| GroupCommand::new(format!("g{nth}"), commit(nth))));

    request(&mut node, 1..=rows.idempotency_keys, |replica, _, id| {
        let spec = GroupHeaderSpec { session: Some(KEY_BIT | id), sequence: Some(1), ..GroupHeaderSpec::default() };
        // Spread the idempotency keys over several clients, because each client has a quota.
        replica.append_of(id % CALLERS, RequestId(1), group(b"", spec));
    });
    node
}

/// Fills the tables that `filled` leaves empty. Also adds a stream named `queue`, whose only record
/// has been read.
pub(super) fn add_other_tables(node: &mut TestNode, rows: Rows) {
    let claim = |lease| {
        let lock = LockName { kind: LockKind::Lock, name: format!("l{lease:05}") };
        LockCommand::Claim(LockClaim { lease, number: 1, lock, value: String::new() })
    };
    submit(node, (1..=rows.locks).map(claim));
    let cursor = |nth| CursorCommand::new(1, format!("c{nth}"), CursorChange::Create(StreamOffset::ZERO));
    submit(node, (0..rows.cursors).map(cursor));

    add_sessions(node, rows);
    add_kept_streams(node, rows);
    add_scheduled_records(node, rows);

    let files = (0..rows.archive_files).map(LogOffset).map(archive_file).collect();
    let list = FileList { serial: 1, front: rows.archive_files, files, ..FileList::default() };
    let set = Change::Command(ArchiveCommand::Set(list));
    node.replica.tables.archive.change(|archive| archive.apply(&set));

    for table in node.replica.table_usage(node.now.wall_ms).iter().filter(|table| table.used > 0) {
        println!("{}: {} of {}", table.name, table.used, table.limit);
    }
}

fn add_sessions(node: &mut TestNode, rows: Rows) {
    let opened = request(node, 0..rows.sessions, |replica, now, _| replica.open_tagged_session(now, RequestId(1), 1));
    for sequence in 1..=rows.results {
        request(node, &opened, |replica, _, answer| {
            let Answer::SessionOpened { session } = *answer else { panic!("{answer:?}") };
            let spec =
                GroupHeaderSpec { session: Some(session), sequence: Some(sequence), ..GroupHeaderSpec::default() };
            append(replica, b"", spec);
        });
    }
}

fn add_kept_streams(node: &mut TestNode, rows: Rows) {
    let name = |nth| if nth == 0 { "queue".to_owned() } else { format!("k{nth}") };
    request(node, 0..=rows.streams, |replica, now, nth| {
        let retention = if nth == 0 { StreamRetention { keep: Keep::UntilRead, ..FOREVER } } else { FOREVER };
        let new = NewStream { name: name(nth), retention, ..NewStream::default() };
        let by = Submitter::new(format!("caller{}", nth % CALLERS).into(), false);
        replica.submit(now, RequestId(1), by, StreamCommand::Create(new));
    });

    request(node, 0..=rows.streams, |replica, _, nth| {
        let id = replica.streams().named(&name(nth)).expect("created").info.id;
        let head = StreamHead { name: name(nth), ..StreamHead::default() }.encode();
        append(replica, &head, GroupHeaderSpec { fence: Fence::Stream(id).encode(), ..GroupHeaderSpec::default() });
    });

    let queue = node.replica.streams().named("queue").expect("created").info.id;
    submit(node, [CursorCommand::new(queue, "reader".to_owned(), CursorChange::Create(StreamOffset(1)))]);
}

fn add_scheduled_records(node: &mut TestNode, rows: Rows) {
    request(node, 1..=rows.streams, |replica, now, target| {
        let new = NewStream { name: hidden_name(target), retention: FOREVER, ..NewStream::default() };
        let queue = replica.proposals.commands.of::<StreamCommand>();
        queue.push(RequestId(1), "".into(), StreamCommand::Create(new)).expect("the queue is short");
        replica.flush(now);
    });

    let mut records = PackedRecords::default();
    for _ in 0..rows.scheduled {
        records.push(&[], b"x");
    }
    request(node, 1..=rows.streams, |replica, _, target| {
        let due = Due::InMs(100 * HOUR_MS);
        let step =
            Scheduling { target, placement: Placement::Stream, due, records: records.clone(), count: rows.scheduled };
        replica.transact(1, RequestId(1), "".into(), Transaction::new(vec![(1, Step::Schedule(step))], None));
    });
}

/// The metadata of a packed archive file that holds only the record at `offset`.
pub(super) fn archive_file(offset: LogOffset) -> ArchiveFile {
    let packed = Packed {
        lane: FileClass::Main,
        has_plain: true,
        raw_bytes: 1 << 20,
        index_bytes: 1024,
        root_bytes: 512,
        root_crc: 7,
        prefix: 0,
    };
    ArchiveFile {
        id: FileId { serial: 1, crc: offset.0 as u32 },
        first_offset: offset.0,
        next_offset: offset.next().0,
        last_ms: 1,
        bytes: 1 << 20,
        checksums: Vec::new(),
        packed: Some(packed),
    }
}

fn append(replica: &mut Replica, meta: &[u8], spec: GroupHeaderSpec) {
    replica.append(RequestId(1), group(meta, spec));
}

fn group(meta: &[u8], spec: GroupHeaderSpec) -> Group {
    let mut group = GroupBuilder::new();
    group.push(meta, b"x").expect("small");
    group.finish(spec)
}

/// Submits `commands`, and checks that all are accepted.
pub(super) fn submit(node: &mut TestNode, commands: impl IntoIterator<Item = impl Command>) {
    request(node, commands, |replica, now, command| replica.submit(now, RequestId(1), "", command));
}

/// Makes a request for each of `items`. Checks that all are accepted, and returns the answers.
fn request<T>(
    node: &mut TestNode,
    items: impl IntoIterator<Item = T>,
    mut make: impl FnMut(&mut Replica, Now, T),
) -> Vec<Answer> {
    node.answers.clear();
    for (nth, item) in items.into_iter().enumerate() {
        node.input(|replica, now| make(replica, now, item));
        if nth % 100 == 0 {
            node.input(Replica::flush);
            node.settle();
        }
    }
    node.input(Replica::flush);
    node.settle();
    if node.replica.waiting() != (0, 0) {
        // Let time pass, because the last appends are still waiting to be batched with others.
        node.pass(10);
    }

    assert_eq!(node.replica.waiting(), (0, 0));
    node.answers.drain(..).map(|answer| answer.expect("accepted")).collect()
}

/// Requests that put keys which are spread evenly over the whole key table.
pub(super) fn scattered_puts(rows: Rows) -> impl Iterator<Item = KeyRequest> {
    let indexes = (0..rows.scattered_keys).map(move |nth| nth * rows.keys / rows.scattered_keys);
    indexes.map(move |index| put_under(index + 1, index % rows.leases + 1))
}

/// A request that puts the key number `id` under the lease `id`.
///
/// Keys, like locks, thus sort in the order of their leases. That matters because tables are copied
/// on write, in chunks: ending consecutive leases copies equally many chunks in a small table and
/// in a large one.
pub(super) fn put(id: u64) -> KeyRequest {
    put_under(id, id)
}

fn put_under(id: u64, lease: u64) -> KeyRequest {
    let change =
        KeyChange { lease: Some(lease), ..KeyChange::new(format!("k{id:06}"), Some(Bytes::from_static(b"v"))) };
    KeyRequest { change, expected: None }
}
