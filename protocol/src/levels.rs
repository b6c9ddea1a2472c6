//! The feature levels: for each change of a format or of a behaviour, the lowest level of a cluster
//! that may use it.
//!
//! The constants stand in the order of the table in `docs/operate/upgrade.md`. Each group begins
//! with the words that the table has for it, and a test compares the two.

/// The highest cluster feature level that this software supports.
pub const FEATURE_LEVEL: u32 = 14;

// Table: cursors of the log
/// The lowest feature level at which the log may contain named snapshots and cursors.
pub const NAMES_LEVEL: u32 = 2;
/// The lowest feature level at which every node can decode a follower's status report.
pub const REPORTS_LEVEL: u32 = 2;

// Table: shorter checkpoints
/// The lowest feature level at which all members can read checkpoints with delta-encoded sessions.
pub const DELTAS_LEVEL: u32 = 3;

// Not in the table.
/// The lowest feature level at which a leader reports which nodes store each snapshot.
pub const HOLDERS_LEVEL: u32 = 3;

// Table: `graven fence set`
/// The lowest feature level at which a client may explicitly set the minimum fencing token for
/// appends.
pub const FENCE_LEVEL: u32 = 4;

// Table: tokens
/// The lowest feature level at which all nodes support access tokens.
pub const TOKENS_LEVEL: u32 = 5;

// Table: idempotency keys
/// The lowest feature level at which all nodes support idempotency keys.
pub const IDEMPOTENCY_KEYS_LEVEL: u32 = 5;

// Table: appends over HTTP through followers
/// The lowest cluster feature level at which every node accepts appends forwarded by another node.
pub const FORWARD_LEVEL: u32 = 5;

// Table: keys
/// The lowest cluster feature level at which nodes serve the key-value store.
pub const KEYS_LEVEL: u32 = 5;

// Table: locks and elections
/// The lowest feature level at which nodes support locks.
pub const LOCKS_LEVEL: u32 = 6;

// Table: streams
/// The lowest feature level at which nodes support streams.
pub const STREAMS_LEVEL: u32 = 6;

// Table: calls of embedded programs
/// The lowest cluster feature level at which clients can call the application that embeds the
/// nodes.
pub const CALLS_LEVEL: u32 = 6;

// Table: retention and cursors of streams
/// The lowest feature level at which a stream can have its own retention and first offset.
pub const STREAM_RETENTION_LEVEL: u32 = 7;

// Table: work queues
/// The lowest feature level at which streams have cursors.
pub const WORK_LEVEL: u32 = 7;

// Table: restricted callers
/// The lowest feature level at which all nodes enforce scopes, which restrict an access token or a
/// session to certain streams, keys and locks.
pub const SCOPES_LEVEL: u32 = 7;

// Table: shares
/// The lowest cluster feature level at which table rows store their owner, for per-client quotas.
pub const SHARES_LEVEL: u32 = 7;

// Table: outages do not count for `--ttl`
/// The lowest feature level at which all nodes understand the log entries that postpone the expiry
/// of streams and idempotency keys by the length of an outage.
pub const IDLE_TIME_LEVEL: u32 = 7;

// Not in the table.
/// The lowest feature level at which nodes accept operations.
pub const OPERATIONS_LEVEL: u32 = 7;

// Table: Kafka clients
/// The lowest feature level at which a cluster has topics, Kafka's producers and consumer groups.
pub const KAFKA_LEVEL: u32 = 8;

// Table: audit log, receipts
/// The lowest feature level at which a cluster has an audit log and issues signed receipts for
/// appends.
pub const AUDIT_LEVEL: u32 = 8;

// Table: an uncompressed archive
/// The lowest feature level at which the log may be archived.
pub const ARCHIVE_LEVEL: u32 = 8;

// Table: reading topics and prefixes
/// The lowest feature level at which a node serves subscriptions to sets of streams.
pub const STREAM_SETS_LEVEL: u32 = 9;

// Table: headers above 64 KiB
/// The lowest feature level at which a record's metadata may exceed
/// [`MAX_META_BYTES`](graven_frame::MAX_META_BYTES).
pub const LARGE_META_LEVEL: u32 = 9;

// Table: prefixes with `*`
/// The lowest feature level at which all nodes can decode an access token's scope that ends with
/// the wildcard `*`.
pub const WILDCARDS_LEVEL: u32 = 9;

// Table: HTTP offsets that name their stream
/// The lowest feature level at which positions include the stream's id. Nodes with older software
/// refuse such a position, and a client may resume at any node.
pub const STREAM_POSITIONS_LEVEL: u32 = 9;

// Table: one Kafka group name for several callers
/// The lowest feature level at which several teams can have members under the same group name.
pub const TEAMS_LEVEL: u32 = 9;

// Table: removal of lost archive files
/// The lowest feature level at which the archive table records which files contain only stream
/// records.
pub const STREAM_FILES_LEVEL: u32 = 9;

// Table: a separate last attempt in queues
/// The lowest feature level at which all nodes understand the changes of cursors that isolate a
/// failing record, claim a cursor for a group, and end the leases of workers.
pub const ISOLATION_LEVEL: u32 = 9;

// Table: outages do not count for Kafka groups
/// The lowest feature level at which all nodes understand the log entries that postpone the expiry
/// of consumer groups, replays and workers' leases by the length of an outage.
pub const OUTAGE_LEVEL: u32 = 9;

// Not in the table.
/// The lowest feature level at which all nodes understand audit events that count against their
/// caller's share of the audit log.
pub const FAIR_EVENTS_LEVEL: u32 = 9;
/// The lowest feature level at which an append to a stream stores the stream's highest timestamp;
/// see [`StreamHead::highest_timestamp`](crate::streams::StreamHead::highest_timestamp).
pub const RECORD_TIME_LEVEL: u32 = 9;

// Table: transactions
/// The lowest feature level at which all nodes can read the log entries of transactions, which have
/// a command section.
pub const TRANSACTIONS_LEVEL: u32 = 10;

// Table: ordered queues
/// The lowest feature level at which queues can be [ordered](crate::topic_work::TakeOrdered).
pub const ORDERED_LEVEL: u32 = 10;

// Table: scheduled records
/// The lowest feature level at which a cluster has scheduled records.
pub const SCHEDULED_LEVEL: u32 = 10;

// Table: the compressed archive
/// The lowest feature level at which the archive's files are compressed, live records are archived
/// regularly, and streams are compacted.
pub const PACKED_LEVEL: u32 = 11;

// Table: uploads to a bucket
/// The lowest feature level at which the leader writes to a bucket.
pub const BUCKET_LEVEL: u32 = 12;

// Table: refusing appends before disks are full
/// The lowest feature level at which followers report their free space, and at which the leader
/// refuses new data before a disk is full.
pub const SPACE_LEVEL: u32 = 13;

// Table: replays that notice compaction
/// The lowest feature level at which streams record how far they are compacted.
pub const COMPACTED_LEVEL: u32 = 13;

// Table: findings that outlast elections
/// The lowest feature level at which findings about the bucket's objects are replicated.
pub const FINDINGS_LEVEL: u32 = 13;

// Table: append sessions over HTTP
/// The lowest feature level at which the session table has shares by caller, and at which HTTP
/// offers append sessions.
pub const SHARED_SESSIONS_LEVEL: u32 = 13;

// Table: offsets of Durable Streams that detect a restore
/// The lowest feature level at which a restore or a recovery begins a history.
pub const HISTORIES_LEVEL: u32 = 13;

// Not in the table.
/// The lowest feature level at which a producer may skip the batches that a restore has lost.
pub const RESTORED_PRODUCERS_LEVEL: u32 = 13;
/// The lowest feature level at which a commit beyond a stream's end does not move the cursor.
pub const STALE_COMMITS_LEVEL: u32 = 13;

// Table: outside authorities
/// The lowest feature level at which all nodes accept an outside authority, and store
/// [`Chain`](crate::receipts::Chain)s.
pub const OUTSIDE_AUTHORITY_LEVEL: u32 = 14;

// Table: session ids that are not reused
/// The lowest feature level at which session ids are random.
pub const RANDOM_IDS_LEVEL: u32 = 14;

// Table: watches of keys that resume
/// The lowest feature level at which checkpoints contain the recent changes of keys.
pub const KEY_HISTORY_LEVEL: u32 = 14;

// Table: no stream created by a refused append
/// The lowest feature level at which every leader knows
/// [`CreateForAppend`](crate::first_append::CreateForAppend).
pub const FIRST_APPEND_LEVEL: u32 = 14;

// Table: readers of topics that resume
/// The lowest feature level at which a stream knows where in the log its trimmed records ended; see
/// [`StreamHead::previous_count`](crate::streams::StreamHead::previous_count).
pub const TRIMMED_END_LEVEL: u32 = 14;

// Table: machines with their own store
/// The lowest feature level at which an embedded machine's own store replaces its periodic
/// snapshots. An older node could not ask for a snapshot.
pub const STORES_LEVEL: u32 = 14;

// Table: elections without a pause
/// The lowest feature level at which all nodes understand outages in parts.
pub const OUTAGE_PARTS_LEVEL: u32 = 14;

// Table: the end of uploads of snapshots
/// The lowest feature level at which the upload of a named snapshot can be withdrawn.
pub const WITHDRAWAL_LEVEL: u32 = 14;

// Not in the table.
/// The lowest feature level at which a group without members keeps its last generation.
pub const LAST_GENERATION_LEVEL: u32 = 14;

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// A group of constants in this file.
    struct Group<'a> {
        /// The table's words for the group; `None` if the table has none.
        words: Option<&'a str>,
        levels: Vec<u32>,
    }

    fn groups() -> Vec<Group<'static>> {
        let mut groups = Vec::new();
        for line in include_str!("levels.rs").lines() {
            if line.starts_with("// ") {
                groups.push(Group { words: line.strip_prefix("// Table: "), levels: Vec::new() });
            } else if line.starts_with("pub const ")
                && let Some(group) = groups.last_mut()
            {
                let (_, level) = line.trim_end_matches(';').split_once(" = ").expect("a constant");
                group.levels.push(level.parse().expect("a number"));
            }
        }
        groups
    }

    /// What each level adds according to the manual, without the targets of links.
    fn table() -> BTreeMap<u32, String> {
        let page = include_str!("../../docs/operate/upgrade.md");
        let rows = page.lines().skip_while(|line| *line != "| level | release | adds |").skip(2);

        let mut table = BTreeMap::new();
        for row in rows.take_while(|line| line.starts_with('|')) {
            let cells: Vec<&str> = row.split('|').map(str::trim).collect();
            table.insert(cells[1].parse().expect("a level"), without_links(cells[3]));
        }
        table
    }

    fn without_links(mut markdown: &str) -> String {
        let mut text = String::new();
        while let Some((before, link)) = markdown.split_once("](") {
            text.push_str(before);
            markdown = link.split_once(')').expect("a whole link").1;
        }
        (text + markdown).replace('[', "")
    }

    #[test]
    fn the_levels_stand_in_the_order_of_the_manual() {
        let table = table();
        assert_eq!(Vec::from_iter(table.keys().copied()), Vec::from_iter(2..=FEATURE_LEVEL));

        let mut level = 1;
        let mut rest_of_row = "";
        for Group { words, levels } in groups() {
            if levels[0] != level {
                level += 1;
                rest_of_row = &table[&level];
            }
            assert!(levels.iter().all(|found| *found == level), "{words:?} has {levels:?}, and {level} is next");

            if let Some(words) = words {
                let found = rest_of_row.split_once(words);
                rest_of_row = found.unwrap_or_else(|| panic!("level {level}: no {words:?} in {rest_of_row:?}")).1;
            }
        }
        assert_eq!(level, FEATURE_LEVEL);
    }
}
