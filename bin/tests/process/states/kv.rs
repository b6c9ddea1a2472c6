//! The example `kv`. With `GRAVEN_LONG=1`, a member joins with a state of 2 GB, which needs about
//! 15 GB in the temporary directory. Use `--release` for that: the tests do not optimise the store.

use std::time::Instant;

use graven::MemberChange;
use graven::init::join::JoiningNode;
use graven::testing::Cluster;
use graven_test_support::is_long;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use self::store::Store;
use super::calls::eventually;
use super::*;

#[path = "../../../examples/kv/service.rs"]
mod service;
#[path = "../../../examples/kv/store.rs"]
mod store;

const VALUE_BYTES: u64 = 4000;
const BATCH_KEYS: u64 = 100;

fn value_of(key: u64) -> String {
    format!("{key:010}").repeat(VALUE_BYTES as usize / 10)
}

#[test]
fn the_service_closes_its_store_when_it_stops() {
    let dir = tempfile::tempdir().expect("a directory");
    let config = NodeConfig::load(&cluster(dir.path(), 1)[0]).expect("made by init");
    let file = config.data_dir.join("kv.redb");
    let address = ("127.0.0.1", config.listen.peer.port() + 3);

    let mut open_connection = None;
    let put = async {
        let stream = open_connection.insert(tokio::net::TcpStream::connect(address).await.expect("connects"));
        stream.write_all(b"put colour red\nput colour blue\n").await.expect("sent");
        let mut answers = [0; 10];
        stream.read_exact(&mut answers).await.expect("answered");
        assert_eq!(&answers, b"ok 1\nok 2\n");
    };
    let runtime = runtime();
    runtime.block_on(service::run(config, put)).expect("it stops cleanly");

    let store = Store::open(&file).expect("the file is not locked");
    assert_eq!(store.reader().get("colour").expect("readable"), Some((2, "blue".to_owned())));
}

#[test]
fn the_store_needs_no_walk_through_its_file_after_a_crash() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut store = Store::open(&dir.path().join("store")).expect("created");
    let record = |offset| Record { offset, timestamp: 0, meta: Default::default(), payload: "key value".into() };
    store.apply(&[record(0)], &mut Vec::new()).expect("applied");
    store.sync(b"mark").expect("synced");
    store.apply(&[record(1)], &mut Vec::new()).expect("applied");

    // A copy of the open file is what a killed process leaves.
    let crashed = dir.path().join("crashed");
    std::fs::copy(dir.path().join("store"), &crashed).expect("copied");
    redb::Builder::new().set_repair_callback(|repair| repair.abort()).open(&crashed).expect("no repair is needed");
}

#[test]
fn a_new_member_joins_with_a_large_state_while_puts_go_on() {
    let keys = if is_long() { 2_000_000_000 } else { 4_000_000 } / VALUE_BYTES;
    let settings: &[&str] = if is_long() { &["wal.segment_bytes=64M"] } else { &copies::SETTINGS };
    let stores = tempfile::tempdir().expect("a directory");
    let open = |name: &str| Store::open(&stores.path().join(name)).expect("created");

    runtime().block_on(async {
        let cluster = Cluster::start_with(1, settings, open).await.expect("starts");
        let n1 = &cluster.nodes()[0];
        for first in (0..keys).step_by(BATCH_KEYS as usize) {
            let batch = (first..first + BATCH_KEYS).map(|key| format!("{key:010} {}", value_of(key)));
            n1.submit_batch(batch).await.expect("applied");
        }
        let first_segment = cluster.dir().join("n1/data/0000000000000001.seg");
        until("the log is trimmed", || !first_segment.exists() && n1.status().first_offset > keys / 2).await;

        let node = NewNode::parse(&format!("n2=127.0.0.1:{}", free_base_port(1))).expect("good");
        let files = JoiningNode { dir: cluster.dir().to_owned(), node, settings: Vec::new() }.create().expect("made");
        let store = open("n2");
        let reader = store.reader();
        let n2 = Node::start(NodeConfig::load(files.node_file).expect("made"), store).await.expect("starts");

        let began = Instant::now();
        let admin = n1.admin().await.expect("connects");
        admin.change_members(&MemberChange::Add(n2.as_member())).await.expect("added");
        let mut puts = 0;
        while *n2.applied().borrow() <= keys {
            assert!(began.elapsed() < PATIENCE * if is_long() { 10 } else { 1 }, "the state does not arrive");
            puts = n1.submit("busy yes").await.expect("applied");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        eventually(async || admin.change_members(&MemberChange::Promote { name: "n2".to_owned() }).await).await;
        println!("joined with {} bytes in {:.1?}, beside {puts} puts", keys * VALUE_BYTES, began.elapsed());

        assert_eq!(n2.submit("busy no").await, Ok(puts + 1));
        for key in 0..keys {
            assert_eq!(reader.get(&format!("{key:010}")).expect("readable"), Some((1, value_of(key))));
        }
        n2.shutdown().await.expect("it runs");
    });
}
