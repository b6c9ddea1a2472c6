//! The calls of an embedded node that work on any node, and the daemon inside a program.

use futures_util::future::join_all;
use graven::init::join::JoiningNode;
use graven::node::{NodeError, Server};
use graven::testing::Cluster;
use graven::{MemberChange, MemberRole, Outcome, Start};

use super::*;

async fn three(settings: &[&str]) -> Cluster<Ledger> {
    Cluster::start_with(3, settings, |_| Ledger::default()).await.expect("starts")
}

/// The response of a ledger is the number of its records, so the responses to all records together
/// must be 1, 2, 3 and so on.
#[test]
fn submitted_records_are_applied_once_and_get_their_own_responses_through_killed_leaders() {
    runtime().block_on(async {
        let cluster = three(&[]).await;
        let mut responses = Vec::new();
        for _ in 0..4 {
            let leader = cluster.leader().await.expect("a leader");
            let mut followers = cluster.nodes();
            followers.retain(|node| node.name() != leader.name());

            let caller = async |number: usize| {
                let mut own = Vec::new();
                for call in 0..30 {
                    let payload = format!("{number} {call}");
                    own.push((followers[number % 2].submit(payload.clone()).await.expect("applied"), payload));
                }
                own
            };
            let kill = async {
                let goal = responses.len() as u64 + 200;
                leader.applied().wait_for(|applied| *applied > goal).await.expect("it runs");
                cluster.kill(leader.name()).await.expect("a member");
            };
            let (answered, ()) = tokio::join!(join_all((0..40).map(caller)), kill);

            responses.extend(answered.concat());
            assert_eq!(leader.submit("late").await, Err(NodeError::Stopped));
            cluster.restart(leader.name(), Ledger::default()).await.expect("starts");
        }

        responses.sort();
        assert_eq!(responses, logged(&cluster.nodes()[0]).await);
    });
}

#[test]
fn a_submit_without_a_majority_gives_up() {
    runtime().block_on(async {
        let cluster = three(&[]).await;
        let nodes = cluster.nodes();
        assert_eq!(nodes[0].submit("first").await, Ok(1));
        for node in &nodes[1..] {
            cluster.kill(node.name()).await.expect("a member");
        }

        let result = tokio::time::timeout(PATIENCE, nodes[0].submit("second")).await.expect("an answer in time");
        let Err(NodeError::Failed(failure)) = result else { panic!("{result:?}") };
        assert!(matches!(failure.code, ErrorCode::Timeout | ErrorCode::Unavailable), "{failure:?}");
    });
}

/// All records, each with the response that it must have had.
async fn logged(node: &Node<Ledger>) -> Vec<(u64, String)> {
    let end = ledger(node).await.records;
    let mut stream = node.subscribe(Start::Beginning).await.expect("nothing is trimmed");
    let mut records = Vec::new();
    while (records.len() as u64) < end {
        if let Some(Ok(graven::Item::Records(batch))) = stream.next().await {
            let text = |record: &Record| String::from_utf8_lossy(&record.payload).into_owned();
            records.extend(batch.iter().map(|record| (record.offset + 1, text(&record))));
        }
    }
    records
}

#[test]
fn a_batch_is_atomic_and_a_barrier_waits_for_it_on_every_node() {
    runtime().block_on(async {
        let cluster = three(&[]).await;
        let nodes = cluster.nodes();
        let batches = join_all(nodes.iter().map(|node| node.submit_batch(["a", "b", "c"]))).await;
        let mut batches = Vec::from_iter(batches.into_iter().map(|batch| batch.expect("applied")));
        batches.sort();
        assert_eq!(batches, [[1, 2, 3], [4, 5, 6], [7, 8, 9]]);

        let too_large = nodes[0].submit_batch([vec![0], vec![0; 2 << 20]]).await;
        assert_eq!(too_large, Err(NodeError::RecordTooLarge { size: 2 << 20, limit: 1 << 20 }));
        assert_eq!(nodes[0].submit_batch([""; 0]).await, Ok(Vec::new()));
        for node in &nodes {
            assert_eq!((node.barrier().await, *node.applied().borrow()), (Ok(9), 9));
        }
    });
}

#[test]
fn records_that_wait_for_a_slow_machine_are_bounded_in_bytes() {
    runtime().block_on(async {
        let cluster = Cluster::start_with(1, &["limits.queue_bytes=1M"], |_| Ledger::default()).await.expect("starts");
        let node = cluster.leader().await.expect("a leader");

        let (release, released) = std::sync::mpsc::channel::<()>();
        let (blocks, is_blocked) = tokio::sync::oneshot::channel();
        let slow_query = node.query(Consistency::Local, move |_| (blocks.send(()), released.recv()));
        let proposing = async {
            is_blocked.await.expect("the query runs");
            let proposals = Vec::from_iter(std::iter::from_fn(|| node.propose(vec![0; 100_000]).ok()).take(100));
            assert_eq!(node.submit(vec![0; 100_000]).await, Err(NodeError::Busy));
            drop(release);
            proposals
        };
        let (_, proposals) = tokio::join!(slow_query, proposing);

        assert_eq!(join_all(proposals).await, Vec::from_iter((1..=10).map(Ok)));
        assert_eq!(node.submit(vec![0; 100_000]).await, Ok(11));
    });
}

#[test]
fn a_snapshot_on_request_trims_all_but_the_tail() {
    runtime().block_on(async {
        let cluster = three(&["wal.segment_bytes=64K", "snapshot.keep_bytes=200K"]).await;
        let nodes = cluster.nodes();
        for _ in 0..100 {
            nodes[0].submit(vec![0; 10_000]).await.expect("applied");
        }
        for node in &nodes {
            assert_eq!(ledger(node).await.records, 100);
            assert_eq!(node.snapshot().await, Ok(100));
            assert_eq!(states_in(&cluster.dir().join(node.name()).join("graven.toml")).len(), 1);
        }

        until("the log is trimmed", || nodes[0].status().first_offset > 0).await;
        let tail = 100 - nodes[0].status().first_offset;
        assert!((20..30).contains(&tail), "{tail} records of 10 kB");
    });
}

#[test]
fn without_direct_appends_only_the_program_writes() {
    runtime().block_on(async {
        let cluster = three(&["limits.direct_appends=false"]).await;
        for node in cluster.nodes() {
            node.on_call(|node, call| async move { Ok(node.submit(call.request).await?.to_string().into()) });
            node.submit("own").await.expect("applied");
        }

        let remote = connect(&cluster.dir().join("client.toml")).await;
        for client in [&remote, &cluster.nodes()[0].admin().await.expect("connects")] {
            let refused = client.append(["direct"]).await.expect_err("forbidden");
            assert_eq!((refused.code(), refused.outcome()), (ErrorCode::Forbidden, Outcome::Refused), "{refused}");
        }
        assert_eq!(remote.call("called").await.expect("answered"), "4");
    });
}

#[test]
fn an_admin_needs_no_client_file_and_has_rights_only_on_a_member() {
    runtime().block_on(async {
        let cluster = three(&[]).await;
        let node = NewNode::parse(&format!("n4=127.0.0.1:{}", free_base_port(1))).expect("good");
        let joining = JoiningNode { dir: cluster.dir().to_owned(), node, settings: Vec::new() };
        let n4 = start(&joining.create().expect("made").node_file).await;
        std::fs::remove_file(cluster.dir().join("client.toml")).expect("made by init");

        let nodes = cluster.nodes();
        let admin = nodes[0].admin().await.expect("connects");
        eventually(async || admin.transfer("n2").await).await;
        for node in &nodes {
            assert_eq!(eventually(async || admin.node_report(node.name()).await).await.status.name, node.name());
        }

        admin.change_members(&MemberChange::Add(n4.as_member())).await.expect("added");
        let replace = MemberChange::Replace { old: "n1".to_owned(), new: "n4".to_owned() };
        let on_n3 = nodes[2].admin().await.expect("connects");
        eventually(async || on_n3.change_members(&replace).await).await;
        assert_eq!(n4.submit("x").await, Ok(1));

        let remove = MemberChange::Remove { name: "n3".to_owned() };
        admin.change_members(&remove).await.expect_err("n1 is no member");
        let members = n4.admin().await.expect("connects").members().await.expect("listed").members;
        let voters = members.iter().filter(|member| member.role == MemberRole::Voter).map(|member| &member.name);
        assert_eq!(Vec::from_iter(voters), ["n2", "n3", "n4"]);
    });
}

/// Repeats a request that a busy or lagging node may refuse.
pub(super) async fn eventually<T, E: std::fmt::Debug>(request: impl AsyncFn() -> Result<T, E>) -> T {
    let deadline = std::time::Instant::now() + PATIENCE;
    loop {
        match request().await {
            Ok(answer) => return answer,
            Err(error) => assert!(std::time::Instant::now() < deadline, "{error:?}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[test]
fn a_server_has_streams_and_starts_again_in_the_same_process() {
    let dir = tempfile::tempdir().expect("a directory");
    let files = cluster(dir.path(), 1);
    runtime().block_on(async {
        for offset in 0..2 {
            let config = NodeConfig::load(&files[0]).expect("made by init");
            let server = Server::start(config.clone()).await.expect("starts");
            assert!(!config.pid_file().exists());

            let client = connect(&dir.path().join("client.toml")).await;
            assert_eq!(client.stream("orders").append(["x"]).await.expect("stored").first, offset);
            server.shutdown().await.expect("it runs");
        }
    });
}

#[test]
fn a_new_cluster_of_three_takes_little_disk() {
    runtime().block_on(async {
        let cluster = three(&[]).await;
        for node in cluster.nodes() {
            node.submit("x").await.expect("applied");
        }

        let bytes: u64 = cluster.nodes().iter().map(|node| data_bytes(cluster.dir(), node.name())).sum();
        assert!(bytes <= 64_000_000, "{bytes} bytes");
    });
}

/// The size of the files in the data directory of the node `name`, of the cluster in `dir`.
fn data_bytes(dir: &Path, name: &str) -> u64 {
    let entries = std::fs::read_dir(dir.join(name).join("data")).expect("a directory");
    entries.filter_map(|entry| entry.ok()?.metadata().ok()).map(|file| file.len()).sum()
}
