//! A journal with eight writers and a follower, which is then trimmed and opened again.
//!
//! `cargo run -p graven-wal --example journal`

use std::thread;
use std::time::Duration;

use graven_wal::{Journal, JournalError, Options};

const WRITERS: u64 = 8;
const ORDERS_EACH: u64 = 125;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    // Small segments, so that a thousand items fill several.
    let options = Options { segment_bytes: 32 << 10, ..Options::default() };
    let journal = Journal::open(&dir, options.clone())?;

    let mut writers = Vec::new();
    for writer in 0..WRITERS {
        let journal = journal.clone();
        writers.push(thread::spawn(move || write_orders(&journal, writer)));
    }

    let mut next = 0;
    while next < WRITERS * ORDERS_EACH && journal.wait_for(next, Duration::from_secs(60))? {
        for item in journal.iter(next) {
            let (number, order) = item?;
            assert!(order.starts_with(b"order"));
            next = number + 1;
        }
    }
    for writer in writers {
        writer.join().expect("a writer panicked")?;
    }
    println!("followed {next} items, which took {} syncs", journal.stats().syncs);

    // Suppose that a snapshot now covers the items before 900. Record it first, and then trim.
    journal.set_metadata("snapshot-900")?;
    journal.trim_before(900)?;
    journal.close()?;

    // After a crash, the same call also removes a half-written last batch.
    let journal = Journal::open(&dir, options)?;
    assert_eq!(journal.range(), 900..1000);
    println!("a restart loads {:?} and replays {:?}", journal.metadata(), journal.range());
    Ok(journal.close()?)
}

fn write_orders(journal: &Journal, writer: u64) -> Result<(), JournalError> {
    for order in 0..ORDERS_EACH {
        journal.append(format!("order {order} of writer {writer}"))?;
    }
    Ok(())
}
