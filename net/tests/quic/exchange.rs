//! Checkpoints between nodes that serve no clients.

use graven_net::bulk::{BATCH_BYTES, BulkError, CheckpointExchange, Refusal};
use graven_raft::NodeId;
use tokio::time::timeout;

use crate::common::{House, PATIENCE, bytes, cluster, roster};

#[tokio::test]
async fn only_members_fetch_the_newest_checkpoint_within_their_limit() {
    let house = House::new();
    let nodes = cluster(&house, 2).await;
    let any_port = "127.0.0.1:0".parse().unwrap();
    let sender = CheckpointExchange::start(any_port, &nodes[0].plane).await.unwrap();
    let receiver = CheckpointExchange::start(any_port, &nodes[1].plane).await.unwrap();

    let address = sender.local_address().to_string();
    let fetch = async |node, max_bytes| {
        let answer = async {
            loop {
                match receiver.fetch(NodeId(node), &address, max_bytes).await {
                    // A dial can time out on a busy machine.
                    Err(BulkError::Unreachable { .. }) => tokio::task::yield_now().await,
                    answer => return answer,
                }
            }
        };
        timeout(PATIENCE, answer).await.unwrap()
    };
    assert!(matches!(fetch(1, usize::MAX).await, Err(BulkError::Refused { refusal: Refusal::NoCheckpoint, .. })));

    let newest = bytes(1, 2 * BATCH_BYTES + 1);
    sender.publish("older");
    sender.publish(newest.clone());
    assert!(fetch(1, newest.len()).await.unwrap() == newest);
    assert!(matches!(fetch(1, newest.len() - 1).await, Err(BulkError::Malformed { .. })));
    assert!(matches!(fetch(9, usize::MAX).await, Err(BulkError::Unwelcome { .. })));

    nodes[0].plane.set_roster(roster([]));
    assert!(matches!(fetch(1, usize::MAX).await, Err(BulkError::Unwelcome { .. })));
    sender.close().await;
}
