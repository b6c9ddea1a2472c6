//! Clusters of mixed versions: the feature level, and directories of a newer format.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use graven::config::NodeConfig;
use graven::init::{NewCluster, NewNode, Setting};
use graven::node::StartError;
use graven::{ApplyError, Client, ErrorCode, Node, Record, StateMachine, WriteSnapshot};
use graven_net::tls::{Authority, Role};
use graven_protocol::FEATURE_LEVEL;

use crate::backup::restored;
use crate::bare_cluster::Bare;
use crate::common::{Dev, PATIENCE, client_command, connect, finish, free_base_port, run, wait_for};

/// A state machine that ignores all records.
#[derive(Debug)]
struct Nothing;

impl WriteSnapshot for Nothing {
    fn write(self, _out: &mut dyn io::Write) -> io::Result<()> {
        Ok(())
    }
}

impl StateMachine for Nothing {
    type Response = ();
    type Snapshot = Nothing;

    fn apply(&mut self, batch: &[Record], out: &mut Vec<()>) -> Result<(), ApplyError> {
        out.extend(batch.iter().map(|_| ()));
        Ok(())
    }

    fn snapshot(&mut self) -> Nothing {
        Nothing
    }

    fn restore(_reader: &mut dyn io::Read) -> io::Result<Nothing> {
        Ok(Nothing)
    }
}

/// The level of new clusters, and the next one.
const NOW: u32 = FEATURE_LEVEL;
const NEXT: u32 = NOW + 1;

/// Starts a node that supports this level. As the leader, it waits for `wait` before it raises the
/// level by itself.
async fn start(file: &Path, feature_level: u32, wait: Duration) -> Result<Node<Nothing>, StartError> {
    let mut config = NodeConfig::load(file).expect("made by init");
    (config.feature_level, config.feature_level_wait) = (feature_level, wait);
    Node::start(config, Nothing).await
}

/// Creates three nodes. Returns their configurations and the client file.
fn cluster(dir: &Path) -> (Vec<PathBuf>, PathBuf) {
    let base = free_base_port(3);
    let node = |number: u16| NewNode::parse(&format!("n{number}=127.0.0.1:{}", base + number * 10 - 10)).expect("good");
    let settings = vec![Setting::parse("wal.segment_bytes=1M").expect("good")];
    let new = NewCluster { dir: dir.to_owned(), nodes: (1..=3).map(node).collect(), settings };
    let made = new.create().expect("made");
    (made.node_files, made.client_file)
}

/// The level in force according to each node.
async fn levels(client: &Client) -> Vec<Option<u32>> {
    client.status().await.nodes.iter().map(|node| node.feature_level).collect()
}

async fn wait_for_level(client: &Client, level: u32) {
    let reached = async {
        while levels(client).await != [Some(level); 3] {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(PATIENCE, reached).await.expect("the level is in force everywhere");
}

/// Waits until `node` knows that the other nodes support these levels.
async fn wait_for_known(client: &Client, node: &str, mut wanted: [u32; 2]) {
    wanted.sort_unstable();
    let told = async {
        loop {
            let health = client.node_health(node).await.expect("answers");
            let mut known: Vec<u32> = health.peers.iter().map(|peer| peer.feature_level).collect();
            known.sort_unstable();
            // A link has the level after its first lane, the replica only when the link is up.
            if known == wanted && health.peers.iter().all(|peer| peer.up) {
                break;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(PATIENCE, told).await.expect("the node knows what both others announced");
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime")
}

#[test]
fn the_level_is_that_of_the_oldest_member_and_software_that_is_older_still_is_refused() {
    let dir = tempfile::tempdir().expect("a directory");
    let (files, client_file) = cluster(dir.path());
    let at_once = Duration::ZERO;
    runtime().block_on(async {
        let first = start(&files[0], NEXT, at_once).await.expect("starts");
        let second = start(&files[1], NEXT, at_once).await.expect("starts");
        let older = start(&files[2], NOW, at_once).await.expect("starts");
        let client = connect(&client_file).await;
        // The leader has heard from all three nodes, and one does not support the next level.
        client.append(["one"]).await.expect("appended");
        wait_for_level(&client, NOW).await;
        wait_for_known(&client, "n1", [NOW, NEXT]).await;
        client.append(["two"]).await.expect("appended");
        assert_eq!(levels(&client).await, [Some(NOW); 3], "the oldest member keeps the level down");

        // The last node is upgraded. The level then rises by itself, and does not fall while
        // members are away.
        older.shutdown().await.expect("it runs");
        let newer = start(&files[2], NEXT + 1, at_once).await.expect("starts");
        wait_for_level(&client, NEXT).await;
        client.append(["three"]).await.expect("appended");
        newer.shutdown().await.expect("it runs");
        match start(&files[2], NOW, at_once).await {
            Err(error @ StartError::FeatureLevel { in_force: NEXT, known: NOW }) => {
                assert!(error.to_string().contains("start a newer graven"), "{error}");
            }
            other => panic!("software that does not know the level is refused: {other:?}"),
        }
        let again = start(&files[2], NEXT, at_once).await.expect("starts");
        wait_for_level(&client, NEXT).await;
        for node in [again, second, first] {
            node.shutdown().await.expect("it runs");
        }
    });
}

#[test]
fn an_upgrade_can_be_taken_back_until_it_is_finished() {
    let dir = tempfile::tempdir().expect("a directory");
    let (files, client_file) = cluster(dir.path());
    let hour = Duration::from_secs(3600);
    runtime().block_on(async {
        let mut nodes = Vec::new();
        for file in &files {
            nodes.push(start(file, NEXT, hour).await.expect("starts"));
        }
        let client = connect(&client_file).await;
        wait_for_known(&client, "n1", [NEXT; 2]).await;
        client.append(["one"]).await.expect("appended");
        assert_eq!(levels(&client).await, [Some(NOW); 3], "all know the next level, and the hour is not over");

        // One node returns to the older version, and prevents the end of the upgrade.
        nodes.pop().expect("three run").shutdown().await.expect("it runs");
        nodes.push(start(&files[2], NOW, hour).await.expect("going back is possible"));
        for may_lead in ["n1", "n2"] {
            wait_for_known(&client, may_lead, [NOW, NEXT]).await;
        }
        let refused = client.finish_upgrade().await.expect_err("n3 does not know the next level");
        assert_eq!(refused.code(), ErrorCode::Conflict, "{refused}");

        nodes.pop().expect("three run").shutdown().await.expect("it runs");
        nodes.push(start(&files[2], NEXT, hour).await.expect("starts"));
        wait_for("the leader to hear of the upgrade", || {
            let done = finish(&mut client_command(&client_file, &["member", "finish-upgrade", "--json"]), b"");
            (done.code() == 0).then(|| assert_eq!(done.text(), format!("{{\"feature_level\":{NEXT}}}\n")))
        });
        wait_for_level(&client, NEXT).await;
        assert_eq!(client.finish_upgrade().await.expect("it is finished"), NEXT);
        for node in nodes {
            node.shutdown().await.expect("it runs");
        }
    });
}

/// Changes the version in a segment's header, with a valid checksum.
fn set_version(segment: &Path, version: u32) {
    let mut bytes = std::fs::read(segment).expect("a segment");
    bytes[8..12].copy_from_slice(&version.to_le_bytes());
    let crc = crc32(&bytes[..4092]);
    bytes[4092..4096].copy_from_slice(&crc.to_le_bytes());
    std::fs::write(segment, bytes).expect("written");
}

/// CRC-32 as in FORMAT.md, bit by bit.
fn crc32(bytes: &[u8]) -> u32 {
    !bytes.iter().fold(u32::MAX, |crc, byte| {
        (0..8).fold(crc ^ u32::from(*byte), |crc, _| (crc >> 1) ^ (0xedb8_8320 & (crc & 1).wrapping_neg()))
    })
}

#[test]
fn a_directory_of_a_newer_format_is_refused_with_both_versions_and_left_alone() {
    let dev = Dev::start(1, &[]);
    dev.run_with(&["append"], b"record\n").expect(0);
    dev.kill("n1");
    let segment = dev.dir.join("n1/data/0000000000000001.seg");
    set_version(&segment, 7);
    let before = std::fs::read(&segment).expect("a segment");
    let config = dev.config("n1");
    let config = config.to_str().expect("UTF-8");
    let refused = run(["start", "--config", config]).expect(2);
    assert!(refused.stderr.contains("format version 7") && refused.stderr.contains("reads is 1"), "{}", refused.stderr);
    let data = dev.dir.join("n1/data");
    let verified = run(["wal", "verify", data.to_str().expect("UTF-8")]);
    assert!(verified.code() == 2 && verified.stderr.contains("format version 7"), "{verified:?}");
    assert!(std::fs::read(&segment).expect("a segment") == before, "not a byte was changed");
    set_version(&segment, 1);
    let mut dev = dev;
    dev.start_node("n1");
    assert_eq!(dev.run(&["read"]).expect(0).stdout, b"record\n");
}

/// The cluster id of the node in `testdata/node-v1`.
const OLD_CLUSTER: u128 = 0xa7c5_80e9_a468_1dc6_9fab_23e0_d23c_70a7;

/// A copy of the node in `testdata/node-v1`, with free ports and its own keys.
fn old_node() -> Bare {
    let old = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/node-v1");
    let temp = tempfile::tempdir().expect("a temporary directory");
    let (dir, node) = (temp.path().join("cluster"), temp.path().join("cluster/n1"));
    std::fs::create_dir_all(node.join("data")).expect("made");
    for file in std::fs::read_dir(old.join("data")).expect("the old data") {
        let file = file.expect("an entry");
        std::fs::copy(file.path(), node.join("data").join(file.file_name())).expect("copied");
    }
    std::fs::copy(old.join("peers.toml"), node.join("peers.toml")).expect("copied");
    let port = free_base_port(1);
    let config = std::fs::read_to_string(old.join("graven.toml")).expect("the old configuration");
    let config = config.replace("PEERS", &port.to_string()).replace("CLIENTS", &(port + 1).to_string());
    std::fs::write(node.join("graven.toml"), config).expect("written");

    let authority = Authority::create(OLD_CLUSTER).expect("an authority");
    let issued = authority.issue_node("n1", 1, ["127.0.0.1"]).expect("a certificate");
    issued.save(node.join("node.crt"), node.join("node.key")).expect("saved");
    let issued = authority.issue_client("admin", Role::Admin).expect("a certificate");
    issued.save(dir.join("client.crt"), dir.join("client.key")).expect("saved");
    for place in [&dir, &node] {
        std::fs::write(place.join("ca.crt"), authority.certificate_pem()).expect("written");
    }
    let endpoint = format!("endpoints = {{ n1 = \"127.0.0.1:{}\" }}\n", port + 1);
    let rest = "ca = \"ca.crt\"\ncertificate = \"client.crt\"\nkey = \"client.key\"\n";
    std::fs::write(dir.join("client.toml"), endpoint + rest).expect("written");
    Bare::over(dir, 1, temp)
}

#[test]
fn a_data_directory_of_version_1_is_started_with_every_record() {
    let mut bare = old_node();
    bare.start(1, &[]);
    let mut records: Vec<u8> = (40..50).flat_map(|number| format!("record {number}\n").into_bytes()).collect();
    records.extend_from_slice(format!("large {}\na last one\n\nand one more\n", "s".repeat(60_000)).as_bytes());
    assert!(bare.run(&["read"], b"").expect(0).stdout == records, "a record differs");
    assert_eq!(bare.run(&["cursor", "get", "billing"], b"").expect(0).stdout, b"43\n");
    assert_eq!(bare.run(&["snapshot", "get", "orders"], b"").expect(0).stdout, b"all orders below offset 40");
    assert!(bare.run(&["read", "--from", "39"], b"").expect(4).stderr.contains("40"), "it was trimmed");
    assert_eq!(bare.run(&["append"], b"after\n").expect(0).stdout, b"54..54\n");
    let damage = std::fs::read_dir(bare.dir.join("n1/data")).expect("there").filter(|entry| {
        let name = entry.as_ref().expect("an entry").file_name().into_string().expect("UTF-8");
        name.contains("quarantine") || name.contains("damaged")
    });
    assert_eq!(damage.count(), 0, "nothing of it was taken for damage");
}

#[test]
fn backups_of_every_version_become_clusters_with_every_record() {
    for (version, records) in
        [("golden-v1", "record 1\nrecord 2\nrecord 3\n"), ("golden-v2", "record 2\nrecord 3\nrecord 4\n")]
    {
        let backup = Path::new(env!("CARGO_MANIFEST_DIR")).join("../node/src/backup").join(version);
        let (bare, _) = restored(&backup, 1);
        assert_eq!(bare.run(&["read"], b"").expect(0).text(), records, "{version}");
    }
}

/// `golden-v5` is the backup of a cluster at feature level 11, with a packed file in each lane.
#[test]
fn a_backup_with_compacted_records_becomes_a_cluster_with_their_last_values() {
    let (bare, _) = restored(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../node/src/backup/golden-v5"), 1);
    // The records are old enough for the node to compact them at any moment.
    let users = wait_for("a read", || Some(bare.run(&["read", "--stream", "users"], b"")).filter(|it| it.code() == 0));
    let values = users.text().replace("\n\n", "\n");
    assert_eq!(values.trim_start_matches("Oslo\n"), "Paris\nRiga\n");

    for (command, expected) in [
        ("read --count 1", "plain"),
        ("read --stream orders", "a\nb"),
        ("archive now --quiet", ""),
        ("read --stream users", "Paris\nRiga"),
    ] {
        // The backup's tombstone, an empty line, is older than a day, so any pass may remove it.
        let found = bare.run(&command.split(' ').collect::<Vec<_>>(), b"").expect(0).text();
        assert_eq!(found.replace("\n\n", "\n").trim_end(), expected, "{command}");
    }
}

/// `golden-v4` is the backup of a cluster at feature level 8, whose live records are all archived.
/// Its files are read, converted, and read again.
#[test]
fn a_backup_with_an_archive_becomes_a_cluster_with_its_streams() {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("../node/src/backup/golden-v4");
    let verified = graven::backup::Backup::open(&golden).and_then(|backup| backup.verify(|_| ())).expect("whole");
    assert!(verified.stream_infos().any(|info| info.name == "orders" && info.next_offset == 5));

    let (bare, _) = restored(&golden, 1);
    let reads = [
        ("read --count 1", "plain"),
        ("read --stream orders", "b\nc\nd\nf"),
        ("read --stream fork", "b\nc\nd\ne"),
        ("read --stream topic/1", "v"),
        ("cursor get billing --stream orders", "2"),
        ("key get colour", "blue"),
    ];
    for (command, expected) in reads.into_iter().chain([("archive now --quiet", "")]).chain(reads) {
        let found = bare.run(&command.split(' ').collect::<Vec<_>>(), b"").expect(0).text();
        assert_eq!(found.trim_end(), expected, "{command}");
    }
}
