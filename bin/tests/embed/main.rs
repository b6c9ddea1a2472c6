//! A program that has only the feature `embed`. The gate's stage `features` runs these tests.

#![cfg(all(feature = "embed", not(feature = "node")))]

use std::io::{self, Write};

use graven::testing::Cluster;
use graven::{ApplyError, Record, StateMachine, WriteSnapshot};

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
    for (setting, name) in [
        ("listen.http=127.0.0.1:1", "listen.http"),
        ("listen.kafka=127.0.0.1:1", "listen.kafka"),
        ("bucket.url=s3://logs/test", "[bucket]"),
    ] {
        let error = Cluster::start_with(1, &[setting], |_| Stateless).await.expect_err("refused").to_string();
        assert!(error.contains(&format!("remove {name}, or")), "{error}");
    }
}
