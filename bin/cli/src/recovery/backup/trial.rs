//! The final step of `graven backup --verify`: starts a node from a copy of the backup.

use graven_net::client::{Client, Consistency};
use graven_node::backup::{Backup, Prefix};
use graven_node::init::restore::Restoration;
use graven_node::init::{NewCluster, NewNode, Setting};
use graven_node::internals::free_bytes;
use graven_replica::features::replay::ReplayedState;

use crate::context::Signals;
use crate::error::{CliResult, ErrorCode, Failure};
use crate::nodes::dev::{Cluster, Home, free_base_port};
use crate::out::{human_size, note};
use crate::recovery::restore;
use crate::scratch::Scratch;
use crate::{Global, context};

/// Restores a verified backup into a temporary directory, starts a node there, and checks its range
/// of offsets. Skips all this with a note if the disk has too little free space.
pub(crate) fn run(backup: &Backup, replayed: ReplayedState, global: &Global) -> CliResult {
    let parent = std::env::temp_dir();
    let needed = backup.manifest().bytes + ROOM_BYTES;
    if let Some(free) = free_bytes(&parent).filter(|free| *free < needed) {
        let dir = parent.display();
        let needed = human_size(needed);
        let free = human_size(free);
        note(
            global,
            format_args!("no node was started from it: {dir} has {free} free, {needed} are needed; see TMPDIR"),
        );
        return Ok(());
    }

    let scratch = Scratch::create(&parent)?;
    let base_port = free_base_port(1)?;
    let node = NewNode::at("n1", &format!("127.0.0.1:{base_port}")).map_err(Failure::internal)?;
    let settings = vec![Setting { key: "wal.segment_bytes".to_owned(), value: SEGMENT_BYTES.into() }];
    let cluster = NewCluster { dir: scratch.path.clone(), nodes: vec![node], settings };
    // Other users of this host can reach the node's ports, perhaps with a token that was revoked.
    let mut prefix = Prefix::whole(backup, replayed);
    prefix.state.void_tokens();
    Restoration::prepare(cluster)
        .and_then(|restoration| restoration.restore_prefix(backup, prefix, |_| {}))
        .map_err(restore::failure)?;

    let home = Home::of_one_node(&scratch.path, base_port)?;
    context::block_on(global, async {
        let mut signals = Signals::install()?;
        signals.interrupt(ask_node(home, backup, global)).await
    })
}

/// Disk space that a node needs in addition to its log entries, for preallocated segments and
/// reserves.
const ROOM_BYTES: u64 = 128 << 20;
const SEGMENT_BYTES: &str = "16M";

async fn ask_node(home: Home, backup: &Backup, global: &Global) -> CliResult {
    let ask = async |config, _: &mut Cluster| {
        let client = Client::connect(config).await?;
        Ok(client.bounds(Consistency::Linearizable, None).await?)
    };
    let found = Cluster::run(home, global, ask).await?;
    let manifest = backup.manifest();
    if (found.first_offset, found.next_offset) == (manifest.first_offset, manifest.next_offset) {
        return Ok(());
    }
    let message = format!(
        "a node that was started from the backup has the records {}..{}",
        found.first_offset, found.next_offset
    );
    Err(Failure::new(ErrorCode::Damaged, message))
}
