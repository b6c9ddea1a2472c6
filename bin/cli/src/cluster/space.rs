//! `graven space`: shows each node's disk space, and the holds: whatever keeps old data on the
//! disk.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use graven_net::client::{Client, NodeStatus};
use graven_net::tls::UnixTime;
use graven_protocol::NodeValue;
use graven_protocol::space::{
    DescribeSpace, Hold, OWED_BYTES, QUOTA_BYTES, QUOTA_FREE_BYTES, RESTORE_EARLIEST_MS, ROOM_BYTES, SIZE_BYTES,
    SPACE_PROBLEM,
};
use serde::Serialize;
use serde_json::json;

use crate::context::quoted;
use crate::error::{CliResult, ErrorCode, Failure};
use crate::out::human_size;
use crate::{Global, context, out};

/// Show what takes the disk space, and what would free it
#[derive(Debug, Args)]
#[command(
    after_help = "Example: graven space\n\n`owed` is free space that a node sets aside for work that it has accepted, and `room` is what is left for new records. The holds are sampled from the leader's disk, are summed up by topic, and may overlap."
)]
pub(crate) struct Space {}

impl Space {
    pub(crate) fn run(&self, global: &Global) -> CliResult {
        context::with_client(global, async |client| {
            let holds = client.run(&DescribeSpace).await?.holds;
            let nodes = Vec::from_iter(client.status().await.nodes.iter().map(NodeSpace::of));
            let advice = holds.first().and_then(|hold| advice(hold, global)).unwrap_or_default();
            out::print_result(global, &json!({"nodes": nodes, "holds": holds}), || tables(&nodes, &holds) + &advice)
        })
    }
}

/// A node's disk space. The sizes are unknown if the node does not answer.
#[derive(Debug, Serialize)]
pub(crate) struct NodeSpace {
    name: String,
    size_bytes: Option<u64>,
    free_bytes: Option<u64>,
    pub(crate) owed_bytes: Option<u64>,
    pub(crate) room_bytes: Option<u64>,
    /// A disk limit that the file system does not report, such as a quota. `size_bytes` and
    /// `free_bytes` take this limit into account.
    pub(crate) quota_bytes: Option<u64>,
}

impl NodeSpace {
    pub(crate) fn of(node: &NodeStatus) -> NodeSpace {
        let quota_bytes = number(node, QUOTA_BYTES);
        let size_bytes = quota_bytes.or(number(node, SIZE_BYTES));
        let free_bytes = number(node, QUOTA_FREE_BYTES).into_iter().chain(node.disk_free_bytes).min();
        let room_bytes = number(node, ROOM_BYTES).min(free_bytes);

        // The reserved space is the free space minus the room for new data. Part of it is saved up
        // for the next segment file. That part grows with each byte written to the current segment.
        let set_aside = free_bytes.zip(room_bytes).map(|(free, room)| free - room);
        let owed_bytes = match room_bytes {
            Some(0) => number(node, OWED_BYTES).max(set_aside),
            Some(CAPPED_ROOM_BYTES..) => number(node, OWED_BYTES),
            _ => set_aside,
        };
        NodeSpace { name: node.name.clone(), size_bytes, free_bytes, owed_bytes, room_bytes, quota_bytes }
    }
}

fn tables(nodes: &[NodeSpace], holds: &[Hold]) -> String {
    let size = |bytes: Option<u64>| bytes.map_or_else(|| "-".to_owned(), human_size);
    let node_row = |node: &NodeSpace| {
        [node.name.clone(), size(node.size_bytes), size(node.free_bytes), size(node.owed_bytes), size(node.room_bytes)]
    };
    let hold_row = |hold: &Hold| [hold.kind.clone(), hold.name.clone(), human_size(hold.bytes), hold.remedy.clone()];

    let nodes = out::table(&["node", "size", "free", "owed", "room"], 1.., nodes.iter().map(node_row));
    let holds = out::table(&["hold", "name", "size", "remedy"], 2..3, holds.iter().map(hold_row));
    format!("{nodes}\n{holds}")
}

/// The least harmful command in the remedy of `hold` that needs only the hold's name, ready to be
/// pasted. Nodes leave names out of remedies, because restricted callers see those too.
fn advice(hold: &Hold, global: &Global) -> Option<String> {
    let (cursor, name) = match hold.kind.as_str() {
        "cursor" => hold.name.split_once(" of ")?,
        // A group's name may contain blanks, unlike that of a Kafka topic.
        "group" => hold.name.rsplit_once(" of ")?,
        // This hold is named after the source of the forks, which must stay.
        "forks" => return None,
        _ => ("", hold.name.as_str()),
    };
    // Such a name would be taken for an option, or act on the terminal.
    if [cursor, name].iter().any(|word| word.starts_with('-') || word.contains(char::is_control)) {
        return None;
    }
    let cursor = quoted(Path::new(cursor));
    let name = quoted(Path::new(name));

    let commands = [
        ("archive now", String::new(), "to free its dead bytes"),
        ("bucket status", String::new(), "to see the uploads"),
        ("cursor set", format!(" {cursor} end --topic {name}"), "to skip its unread records, which DELETES them"),
        ("cursor drop", format!(" {cursor} --topic {name}"), "to drop its offsets, which DELETES its unread records"),
        ("snapshot drop", format!(" {name}"), "to DELETE the snapshot"),
        ("stream drop", format!(" {name}"), "to DELETE the whole stream, if nobody needs it"),
    ];
    let (command, arguments, purpose) = commands.iter().find(|(command, ..)| hold.remedy.contains(command))?;
    let client = global.client.as_ref().map(|file| format!(" --client {}", quoted(file))).unwrap_or_default();
    Some(format!("\nfor the first hold, {purpose}:\n  graven {command}{arguments}{client}\n"))
}

/// Formats the largest hold (something that keeps old data on the disk) for use inside a sentence:
/// its kind, name, size and remedy.
pub(crate) fn describe(hold: &Hold) -> String {
    format!("the largest hold ({} {:?}, {}): {}", hold.kind, hold.name, human_size(hold.bytes), hold.remedy)
}

/// Extends a `DiskFull` error with the name of the largest hold, which is what keeps the most old
/// data on the disk. Does nothing if the client may not list the holds.
pub(crate) async fn name_hold(client: &Client, failure: Failure) -> Failure {
    let Failure::Error(mut error) = failure else { return failure };
    if error.code == ErrorCode::DiskFull
        && error.is_of_request
        && let Ok(Ok(space)) = tokio::time::timeout(NAME_TIMEOUT, client.run(&DescribeSpace)).await
        && let Some(hold) = space.holds.first()
    {
        error.message = format!("{}; the largest hold is {} {:?}", error.message, hold.kind, hold.name);
    }
    Failure::Error(error)
}

/// The disk space problem that makes the leader `node` refuse new records, if any.
pub(crate) fn problem(node: &NodeStatus) -> Option<String> {
    if let Some(NodeValue::Text(text)) = node.more.get(SPACE_PROBLEM)? { Some(text.clone()) } else { None }
}

/// The line of `graven status` that gives the earliest time to which a new backup could be
/// restored. Archiving moves that time forward; `None` while nothing is archived.
pub(crate) fn describe_reach(leader: &NodeStatus) -> Option<String> {
    let earliest = UnixTime(number(leader, RESTORE_EARLIEST_MS)?.div_ceil(1000).cast_signed());
    Some(format!("restore --until reaches back to {earliest} in a new backup"))
}

fn number(node: &NodeStatus, field: &str) -> Option<u64> {
    if let Some(NodeValue::Number(number)) = node.more.get(field)? { Some(*number) } else { None }
}

/// A node counts at most twice this much space, so a larger room says nothing about the reserved
/// part. File systems without a limit report 8 EiB.
const CAPPED_ROOM_BYTES: u64 = 1 << 57;
const NAME_TIMEOUT: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_space_that_a_node_does_not_count_is_not_owed() {
        let mut node = NodeStatus::unreachable("n1".to_owned(), None);
        node.disk_free_bytes = Some(1 << 63);
        node.more.insert(ROOM_BYTES.to_owned(), Some(NodeValue::Number((1 << 58) - 1000)));
        node.more.insert(OWED_BYTES.to_owned(), Some(NodeValue::Number(1000)));
        assert_eq!(NodeSpace::of(&node).owed_bytes, Some(1000));
    }
}
