//! A program that has only the feature `embed`. The gate's stage `features` runs these tests.

#![cfg(all(feature = "embed", not(feature = "node")))]

use std::io::{self, Write};

use graven::config::NodeConfig;
use graven::init::{NewCluster, NewNode, Setting};
use graven::{ApplyError, Node, Record, StateMachine, WriteSnapshot};

/// The manual's first program, with its test.
#[path = "../../examples/counter.rs"]
#[allow(dead_code, reason = "only the example has a use for `main`")]
mod counter;

#[derive(Debug)]
struct Stateless;

impl StateMachine for Stateless {
    type Response = ();
    type Snapshot = Stateless;

    fn apply(&mut self, batch: &[Record], out: &mut Vec<()>) -> Result<(), ApplyError> {
        out.resize(batch.len(), ());
        Ok(())
    }

    fn snapshot(&mut self) -> Stateless {
        Stateless
    }
}

impl WriteSnapshot for Stateless {
    fn write(self, _out: &mut dyn Write) -> io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn a_setting_of_a_missing_part_is_refused_by_name() {
    // The node is refused before it opens any port.
    let dir = tempfile::tempdir().expect("a directory");
    let nodes = vec![NewNode::parse("n1=127.0.0.1:5470").expect("good")];
    let settings =
        ["bucket.url=s3://logs/test", "wal.segment_bytes=1M"].map(|text| Setting::parse(text).expect("good"));
    let made = NewCluster { dir: dir.path().to_owned(), nodes, settings: settings.into() }.create().expect("made");

    let mut config = NodeConfig::load(&made.node_files[0]).expect("made by init");
    config.http.listen = Some(config.listen.peer);
    config.kafka.listen = Some(config.listen.peer);
    let error = Node::start(config, Stateless).await.expect_err("refused").to_string();
    assert!(error.contains("remove listen.http and listen.kafka and [bucket], or"), "{error}");
}
