//! Backups of clusters with state machines and trimmed logs: a restored cluster starts from the
//! state in the backup.

use graven::{Client, ClientConfig};
use graven_test_support::skipped;
use serde_json::Value;

use super::*;
use crate::backup::{resume_backup, stopped_backup};
use crate::bare_cluster::can_trace;
use crate::common::{Done, finish, graven, run};

fn json(done: Done) -> Value {
    serde_json::from_slice(&done.stdout).unwrap_or_else(|error| panic!("{error}: {done:?}"))
}

/// Restores a backup to a new cluster in `dir`.
pub(super) fn restore(backup: &Path, dir: &Path, nodes: u16) -> Done {
    let base = free_base_port(nodes);
    let mut command = graven();
    command.args(["--json", "restore"]).arg(backup).arg("--dir").arg(dir);
    command.args(["--set", "wal.segment_bytes=64K", "--set", "snapshot.bytes=64K"]);
    for node in 1..=nodes {
        command.arg("--node").arg(format!("n{node}=127.0.0.1:{}", base + 10 * (node - 1)));
    }
    finish(&mut command, b"")
}

fn newest_state(config: &Path) -> u64 {
    let states = states_in(config);
    let name = states.last().and_then(|path| path.file_name()?.to_str()).unwrap_or("state-0");
    u64::from_str_radix(name.trim_start_matches("state-").trim_end_matches(".damaged"), 16).expect("an offset")
}

/// The state of a node's machine after all committed records. The read is retried while a busy
/// machine elects a leader.
async fn settled(node: &Node<Ledger>) -> Ledger {
    let asking = async {
        loop {
            match node.query(Consistency::Linearizable, |ledger| *ledger).await {
                Ok(ledger) => return ledger,
                Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        }
    };
    tokio::time::timeout(PATIENCE, asking).await.expect("a leader confirms it")
}

async fn shut_down(nodes: Vec<Node<Ledger>>) {
    for node in nodes {
        node.shutdown().await.expect("it runs");
    }
}

/// Proposes until every node has deleted the first segment, so that the log alone is not
/// sufficient. Waiting is not enough: a node that lagged may have no checkpoint before the trim.
async fn until_the_beginning_is_gone(nodes: &[Node<Ledger>], files: &[PathBuf]) {
    let first = |file: &PathBuf| NodeConfig::load(file).expect("made by init").data_dir.join("0000000000000001.seg");
    let proposing = async {
        while files.iter().any(|file| first(file).exists()) {
            propose(nodes, 50).await;
        }
    };
    tokio::time::timeout(PATIENCE, proposing).await.expect("every node deletes its first segment");
}

#[test]
fn a_cluster_made_of_a_backup_goes_on_from_the_state_in_it_though_the_log_was_trimmed() {
    let dir = tempfile::tempdir().expect("a directory");
    let home = dir.path().join("home");
    let files = cluster(&home, 3);
    runtime().block_on(async {
        let nodes = start_all(&files).await;
        propose(&nodes, 4000).await;
        until_the_beginning_is_gone(&nodes, &files).await;
        let client = home.join("client.toml");
        let (before, told, backup) = if can_trace() {
            // The backup is stopped after the node has reported the end of the copy. States that
            // are saved later contain newer records.
            let (copying, backup) = stopped_backup(&client, dir.path());
            let end = settled(&nodes[0]).await.records;
            while files.iter().any(|file| newest_state(file) <= end) {
                propose(&nodes, 50).await;
            }
            let before = settled(&nodes[0]).await;
            resume_backup(&backup);
            let told = json(copying.join().expect("it ends").expect(0));
            assert!(told["state"]["offset"].as_u64() > Some(end), "{told}");
            (before, told, backup)
        } else {
            skipped("strace is missing or not allowed here: no state is saved while the log is copied");
            let (before, backup) = (settled(&nodes[0]).await, dir.path().join("backup"));
            let args = ["--json", "--client"].map(AsRef::as_ref);
            let told = json(run(args.into_iter().chain([client.as_os_str(), "backup".as_ref(), backup.as_os_str()])));
            (before, told, backup)
        };
        shut_down(nodes).await;
        assert!(told["first_index"].as_u64() > Some(1), "the log alone is not enough: {told}");
        assert_eq!(told["next_offset"].as_u64(), Some(before.records));

        // Includes a single node, to which no other node could send a snapshot.
        for count in [1, 3] {
            let made = dir.path().join(format!("made-{count}"));
            let made = json(restore(&backup, &made, count).expect(0));
            let files = made["nodes"].as_array().expect("nodes").iter();
            let files: Vec<PathBuf> = files.map(|file| file.as_str().expect("a path").into()).collect();
            let nodes = start_all(&files).await;
            for node in &nodes {
                let after = settled(node).await;
                assert_eq!((after.records, after.sum), (before.records, before.sum));
                assert!(after.applied_here < before.records / 2, "only the tail was applied: {after:?}");
            }
            propose(&nodes, 1000).await;
            assert!(settled(&nodes[0]).await.records >= before.records + 1000);
            shut_down(nodes).await;
        }
    });
}

#[test]
fn nothing_is_made_of_a_backup_whose_state_is_damaged() {
    let dir = tempfile::tempdir().expect("a directory");
    let home = dir.path().join("home");
    let files = cluster(&home, 1);
    let backup = dir.path().join("backup");
    let backup_text = backup.to_str().expect("UTF-8");
    let told = runtime().block_on(async {
        let nodes = start_all(&files).await;
        propose(&nodes, 1000).await;
        until("a state is saved", || !states_in(&files[0]).is_empty()).await;
        // The role read may read the log, but not copy the state.
        let reader = run(["certs", "client", "reader", "--role", "read", "--dir", home.to_str().expect("UTF-8")]);
        reader.expect(0);
        let client = |file: &str| ClientConfig::load(home.join(file)).expect("a client's file");
        let reader = Client::connect(client("client-reader/client.toml")).await.expect("connected");
        let refused = reader.own_state(None, 0).await.expect_err("it is for admins");
        assert_eq!(refused.code(), ErrorCode::Forbidden, "{refused}");
        let client = home.join("client.toml");
        let told = json(run(["--json", "--client", client.to_str().expect("UTF-8"), "backup", backup_text]).expect(0));
        shut_down(nodes).await;
        told
    });
    let name = told["state"]["file"].as_str().expect("a state");
    let path = backup.join(name);
    let whole = std::fs::read(&path).expect("a file");
    let mut bytes = whole.clone();
    bytes[3] ^= 1;
    let target = dir.path().join("target");
    for damaged in [&bytes[..], &whole[1..]] {
        std::fs::write(&path, damaged).expect("written");
        let error = restore(&backup, &target, 1).expect(6).error();
        let message = error["message"].as_str().expect("a sentence");
        assert!(message.contains(name) && !message.contains('\n'), "{message}");
        assert_eq!((error["code"].as_str(), error["details"]["file"].as_str()), (Some("damaged"), Some(name)));
        assert!(!target.exists(), "nothing is made of damage");
    }
    std::fs::write(&path, whole).expect("written");
    restore(&backup, &target, 1).expect(0);
}
