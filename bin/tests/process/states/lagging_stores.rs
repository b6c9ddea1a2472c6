//! Correct stores whose `applied` lags: they commit in batches, or store no offset for a record
//! that they ignore.

use std::sync::{Arc, Mutex};

use graven::testing::Cluster;
use rand::RngExt;

use super::copies::SETTINGS;
use super::*;
use crate::common::seeded;

#[derive(Debug, Clone, Default)]
struct Rows {
    valid_records: u64,
    applied: u64,
    mark: Vec<u8>,
}

/// Counts the records that begin with 1, and ignores the others.
#[derive(Debug, Clone)]
struct Store {
    committed: Arc<Mutex<Rows>>,
    pending: Rows,
    commit_every: u64,
}

impl Store {
    fn committed(&self) -> Rows {
        self.committed.lock().expect("no panic").clone()
    }

    fn commit(&self) {
        self.committed.lock().expect("no panic").clone_from(&self.pending);
    }
}

impl WriteSnapshot for Store {
    fn write(self, _: &mut dyn Write) -> io::Result<()> {
        Err(io::Error::other("the only node's store needs no snapshot"))
    }
}

impl StateMachine for Store {
    type Response = u64;
    type Snapshot = Store;

    fn apply(&mut self, batch: &[Record], out: &mut Vec<u64>) -> Result<(), ApplyError> {
        for record in batch {
            if record.payload[0] == 1 {
                self.pending.valid_records += 1;
                self.pending.applied = record.offset + 1;
            }
            if record.offset % self.commit_every == 0 {
                self.commit();
            }
            out.push(self.pending.valid_records);
        }
        Ok(())
    }

    fn applied(&self) -> Option<u64> {
        Some(self.committed().applied)
    }

    fn sync(&mut self, mark: &[u8]) -> Result<(), ApplyError> {
        self.pending.mark = mark.to_vec();
        self.commit();
        Ok(())
    }

    fn synced(&self) -> Option<Vec<u8>> {
        Some(self.committed().mark)
    }

    fn snapshot(&mut self) -> Store {
        self.clone()
    }
}

#[test]
fn a_store_that_lags_runs_and_restarts_with_each_record_counted_once() {
    let mut random = seeded();
    runtime().block_on(async {
        let store =
            Store { committed: Arc::default(), pending: Rows::default(), commit_every: random.random_range(1..5) };
        let cluster = Cluster::start_with(1, &SETTINGS, |_| store.clone()).await.expect("starts");
        let mut node = cluster.nodes().remove(0);
        let mut valid_records = 0;

        // A round without a valid record is longer than the tail that the log keeps.
        for valid_share in [0.5, 0.0, 0.8, 0.2, 1.0] {
            for _ in 0..16 {
                let kinds = Vec::from_iter((0..random.random_range(1..5)).map(|_| random.random_bool(valid_share)));
                valid_records += kinds.iter().map(|is_valid| u64::from(*is_valid)).sum::<u64>();

                let batch = kinds.iter().map(|is_valid| vec![u8::from(*is_valid); 15_000]);
                assert_eq!(node.submit_batch(batch).await.expect("applied").last(), Some(&valid_records));
                if random.random() {
                    node.snapshot().await.expect("synced");
                }
            }

            cluster.stop("n1").await.expect("a node");
            node = cluster.restart("n1", Store { pending: store.committed(), ..store.clone() }).await.expect("starts");
        }
    });
}
