//! Streams a state into a snapshot file, verifies the file, loads it, and detects damage in it.
//!
//! `cargo run -p graven-snapshot --example save_state`

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};

use graven_snapshot::RealDisk;
use graven_snapshot::body::{BodyReader, BodyWriter, Header, Name, Options, verify};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let disk = RealDisk::open(dir.path());
    let balances: BTreeMap<String, u64> = (0..1000).map(|number| (format!("account-{number}"), number * 7)).collect();

    // `id` names the file, and `offset` is the first record that the state does not include.
    let header = Header { cluster: 1, id: 1, name: Name::new("balances")?, offset: 5000, timestamp_ms: 0 };
    let file = header.file_name();
    let mut writer = BodyWriter::create(&disk, header, Options::default())?;
    for (account, balance) in &balances {
        writeln!(writer, "{account} {balance}")?;
    }
    // The file gets its name only here, after a sync.
    writer.finish()?;

    let info = verify(&disk, &file)?;
    println!("{file} is intact: {} bytes, replay resumes at offset {}", info.bytes, info.header.offset);

    let mut loaded = BTreeMap::new();
    for line in BufReader::new(BodyReader::open(&disk, &file)?).lines() {
        let line = line?;
        let (account, balance) = line.split_once(' ').ok_or("a line has no balance")?;
        loaded.insert(account.to_owned(), balance.parse()?);
    }
    assert_eq!(loaded, balances);
    println!("loaded {} accounts", loaded.len());

    let path = dir.path().join(&file);
    let mut bytes = std::fs::read(&path)?;
    bytes[10_000] ^= 1;
    std::fs::write(&path, bytes)?;
    let error = verify(&disk, &file).expect_err("a flipped bit is detected");
    println!("after one flipped bit: {error}");

    Ok(())
}
