//! A journal in a real directory: append, sync, reopen, replay, and release old segments.
//!
//! `cargo run -p graven-wal --example journal`

use graven_wal::{Options, ReadError, Wal};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    // Small segments, so that a thousand entries fill several.
    let options = Options { segment_bytes: 64 << 10, ..Options::default() };

    let mut wal = Wal::open_or_create(&dir, options.clone())?;
    for number in 1..=1000 {
        wal.append_bytes(format!("order {number}").as_bytes())?;

        // A hundred entries share one sync. Acknowledge them only after it.
        if number % 100 == 0 {
            wal.sync()?;
        }
    }
    println!("{} entries are durable", wal.durable_index());
    wal.close()?;

    // After a crash, the same call also removes a half-written last entry.
    let mut wal = Wal::open_or_create(&dir, options)?;
    let reader = wal.reader();
    assert_eq!(reader.last_index(), 1000);
    for index in reader.first_index()..=reader.last_index() {
        assert_eq!(reader.bytes(index)?, format!("order {index}"));
    }
    println!("replayed them from {} mapped segments", reader.stats().segments);

    // Suppose that a snapshot now covers the entries before 900. Only whole segments are deleted.
    let first = wal.release_before(900)?;
    assert!(matches!(reader.bytes(1), Err(ReadError::Trimmed { .. })));
    assert_eq!(reader.bytes(900)?, "order 900");
    println!("released the entries before {first}");

    Ok(wal.close()?)
}
