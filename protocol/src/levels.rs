//! The feature levels: for each change of a format or of a behaviour, the lowest level of a cluster
//! that may use it.
//!
//! The constants stand in the order of the table in `docs/operate/upgrade.md`.

/// The highest cluster feature level that this software supports.
pub const FEATURE_LEVEL: u32 = 16;

/// The lowest feature level of a peer or client that this software works with. A cluster whose
/// stored level is lower raises it at its first election.
pub const MIN_LEVEL: u32 = 15;

/// The lowest feature level at which the log may contain named snapshots and cursors.
pub const NAMES_LEVEL: u32 = 2;
/// The lowest feature level at which every node can decode a follower's status report.
pub const REPORTS_LEVEL: u32 = 2;

/// The lowest feature level at which all members can read checkpoints with delta-encoded sessions.
pub const DELTAS_LEVEL: u32 = 3;

/// The lowest feature level at which a leader reports which nodes store each snapshot.
pub const HOLDERS_LEVEL: u32 = 3;

/// The lowest feature level at which a client may explicitly set the minimum fencing token for
/// appends.
pub const FENCE_LEVEL: u32 = 4;

/// The lowest feature level at which all nodes support access tokens.
pub const TOKENS_LEVEL: u32 = 5;

/// The lowest feature level at which all nodes support idempotency keys.
pub const IDEMPOTENCY_KEYS_LEVEL: u32 = 5;

/// The lowest cluster feature level at which every node accepts appends forwarded by another node.
pub const FORWARD_LEVEL: u32 = 5;

/// The lowest cluster feature level at which nodes serve the key-value store.
pub const KEYS_LEVEL: u32 = 5;

/// The lowest feature level at which nodes support locks.
pub const LOCKS_LEVEL: u32 = 6;

/// The lowest feature level at which nodes support streams.
pub const STREAMS_LEVEL: u32 = 6;

/// The lowest feature level at which clients can send requests (calls) to an application that runs
/// the nodes inside its own processes.
pub const CALLS_LEVEL: u32 = 6;

/// The lowest feature level at which a stream can have its own retention and first offset.
pub const STREAM_RETENTION_LEVEL: u32 = 7;

/// The lowest feature level at which streams have cursors, the stored read positions on which work
/// queues are built.
pub const WORK_LEVEL: u32 = 7;

/// The lowest feature level at which all nodes enforce scopes, which restrict an access token or a
/// session to certain streams, keys and locks.
pub const SCOPES_LEVEL: u32 = 7;

/// The lowest cluster feature level at which table rows store their owner, for per-client quotas.
pub const SHARES_LEVEL: u32 = 7;

/// The lowest feature level at which all nodes understand the log entries that postpone the expiry
/// of streams and idempotency keys by the length of an outage.
pub const IDLE_TIME_LEVEL: u32 = 7;

/// The lowest feature level at which nodes accept requests of the generic type `Operation`.
pub const OPERATIONS_LEVEL: u32 = 7;

/// The lowest feature level at which a cluster has topics, Kafka's producers and consumer groups.
pub const KAFKA_LEVEL: u32 = 8;

/// The lowest feature level at which a cluster has an audit log and issues signed receipts for
/// appends.
pub const AUDIT_LEVEL: u32 = 8;

/// The lowest feature level at which the log may be archived.
pub const ARCHIVE_LEVEL: u32 = 8;

/// The lowest feature level at which a node serves subscriptions to sets of streams.
pub const STREAM_SETS_LEVEL: u32 = 9;

/// The lowest feature level at which a record's metadata may exceed
/// [`MAX_META_BYTES`](graven_frame::MAX_META_BYTES).
pub const LARGE_META_LEVEL: u32 = 9;

/// The lowest feature level at which all nodes can decode an access token's scope that ends with
/// the wildcard `*`.
pub const WILDCARDS_LEVEL: u32 = 9;

/// The lowest feature level at which the read positions given to HTTP clients include the stream's
/// id. Every node must understand such a position first, because a client may resume at any node.
pub const STREAM_POSITIONS_LEVEL: u32 = 9;

/// The lowest feature level at which several teams can use the same Kafka consumer group name. Each
/// client with a restricted scope is a team, and all other clients form one team.
pub const TEAMS_LEVEL: u32 = 9;

/// The lowest feature level at which the archive table records which files contain only stream
/// records. The stream table shows whether such a file is still needed, so an unneeded one can be
/// removed from the archive even if it is lost or unreadable.
pub const STREAM_FILES_LEVEL: u32 = 9;

/// The lowest feature level at which all nodes understand three commands of work queues. One gives
/// a failing record its last attempt in isolation. One takes a cursor over from a consumer group.
/// One ends the leases of workers.
pub const ISOLATION_LEVEL: u32 = 9;

/// The lowest feature level at which the time of an outage does not count towards the expiry of
/// consumer groups, of workers' leases, or of records kept by `--keep-read`. All nodes then
/// understand the log entries that postpone these expiries.
pub const OUTAGE_LEVEL: u32 = 9;

/// The lowest feature level at which the audit log has a quota for each client. It needs a kind of
/// audit event that older nodes do not understand.
pub const FAIR_EVENTS_LEVEL: u32 = 9;
/// The lowest feature level at which an append to a stream stores the stream's highest timestamp;
/// see [`StreamHead::highest_timestamp`](crate::streams::StreamHead::highest_timestamp).
pub const RECORD_TIME_LEVEL: u32 = 9;

/// The lowest feature level at which all nodes can read the log entries of transactions. Such an
/// entry has a section with commands.
pub const TRANSACTIONS_LEVEL: u32 = 10;

/// The lowest feature level at which queues can be [ordered](crate::topic_work::TakeOrdered).
pub const ORDERED_LEVEL: u32 = 10;

/// The lowest feature level at which a cluster has scheduled records.
pub const SCHEDULED_LEVEL: u32 = 10;

/// The lowest feature level at which the archive's files are compressed, live records are archived
/// regularly, and streams are compacted.
pub const PACKED_LEVEL: u32 = 11;

/// The lowest feature level at which the leader writes to a bucket.
pub const BUCKET_LEVEL: u32 = 12;

/// The lowest feature level at which followers report their free space, and at which the leader
/// refuses new data before a disk is full.
pub const SPACE_LEVEL: u32 = 13;

/// The lowest feature level at which streams record how far they are compacted. A reader of a whole
/// compacted stream can then detect that compaction has overtaken it.
pub const COMPACTED_LEVEL: u32 = 13;

/// The lowest feature level at which the leader replicates its findings: the list of objects in the
/// bucket that are missing, damaged or refused.
pub const FINDINGS_LEVEL: u32 = 13;

/// The lowest feature level at which each client has a quota of append sessions, and at which the
/// HTTP API offers append sessions.
pub const SHARED_SESSIONS_LEVEL: u32 = 13;

/// The lowest feature level at which each restore or recovery gives the log a new history id. The
/// id lets a node recognise read positions from before the restore, whose offsets may have been
/// reused.
pub const HISTORIES_LEVEL: u32 = 13;

/// The lowest feature level at which a Kafka producer's sequence numbers may have a gap after a
/// restore. The producer cannot resend acknowledged batches that the restore has lost.
pub const RESTORED_PRODUCERS_LEVEL: u32 = 13;
/// The lowest feature level at which a consumer group's cursor does not move when the group commits
/// an offset beyond the stream's end. Below this level, the cursor moves to the end.
pub const STALE_COMMITS_LEVEL: u32 = 13;

/// The lowest feature level at which all nodes accept an external certificate authority, and store
/// its certificate [`Chain`](crate::receipts::Chain)s.
pub const OUTSIDE_AUTHORITY_LEVEL: u32 = 14;

/// The lowest feature level at which session ids are random.
pub const RANDOM_IDS_LEVEL: u32 = 14;

/// The lowest feature level at which checkpoints contain the recent changes of keys.
pub const KEY_HISTORY_LEVEL: u32 = 14;

/// The lowest feature level at which a stream is created for its first append only if that append
/// passes the leader's checks. Clients request this with
/// [`CreateForAppend`](crate::first_append::CreateForAppend).
pub const FIRST_APPEND_LEVEL: u32 = 14;

/// The lowest feature level at which each stream records the log offset at which its trimmed
/// records ended; see [`StreamHead::previous_count`](crate::streams::StreamHead::previous_count). A
/// reader of a topic can then resume right after a trimmed append.
pub const TRIMMED_END_LEVEL: u32 = 14;

/// The lowest feature level at which an embedded state machine with its own durable store takes no
/// periodic snapshots. It writes a snapshot only when another node requests one. Older nodes cannot
/// send that request, so they depend on the periodic snapshots.
pub const STORES_LEVEL: u32 = 14;

/// The lowest feature level at which the leader may split its work after an outage over several log
/// entries. Outages do not count towards expiry, so each entry postpones the expiry of some of the
/// streams, consumer groups and workers' leases.
pub const OUTAGE_PARTS_LEVEL: u32 = 14;

/// The lowest feature level at which the unfinished upload of a named snapshot can be withdrawn,
/// for example because the leader that received it is gone.
pub const WITHDRAWAL_LEVEL: u32 = 14;

/// The lowest feature level at which a Kafka consumer group keeps its generation number after its
/// last member has left.
pub const LAST_GENERATION_LEVEL: u32 = 14;

/// The lowest feature level at which the log and its checkpoints record that the cluster has an
/// embedded state machine.
pub const MACHINE_LEVEL: u32 = 15;

/// The lowest feature level at which a new stream stores when, and by which request, it was
/// created.
pub const STAMP_LEVEL: u32 = 15;

/// The lowest feature level at which a trim stores the time of the last record that it deletes, and
/// at which checkpoints list the recently dropped streams. Both tell whether a reader has lost
/// records.
pub const LOSSES_LEVEL: u32 = 16;

#[cfg(test)]
mod tests {
    #[test]
    fn the_manual_lists_every_level() {
        let page = include_str!("../../docs/operate/upgrade.md");
        for level in 2..=super::FEATURE_LEVEL {
            assert!(page.contains(&format!("\n| {level} | ")), "level {level} has no row");
        }
    }
}
