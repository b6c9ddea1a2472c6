//! The program of `docs/use/consumers.md` that resumes at a snapshot. It may trim the log.

use std::error::Error;
use std::time::Duration;

use graven::{Client, ClientConfig, Start};
use tokio::io::AsyncReadExt;

const SNAPSHOT: &str = "total";
const RECORDS_PER_SNAPSHOT: u64 = 1000;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let instance = std::env::args().nth(1).ok_or("name this instance")?;
    consume(&ClientConfig::load("graven-dev/client.toml")?, &instance).await;
    Ok(())
}

pub(crate) async fn consume(config: &ClientConfig, instance: &str) {
    while let Err(error) = follow(config, instance).await {
        eprintln!("{error}; starting again from the snapshot");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

async fn follow(config: &ClientConfig, instance: &str) -> Result<(), Box<dyn Error>> {
    let client = Client::connect(config.clone()).await?;
    let (snapshot, mut body) = client.get_snapshot(SNAPSHOT).await?;
    let mut text = String::new();
    body.read_to_string(&mut text).await?;
    let mut total: usize = text.trim().parse()?;
    let mut saved = snapshot.offset;

    // No `.cursor(..)`: the state fits the snapshot's offset, and a cursor may be further on.
    let mut records = client.consumer().start(Start::Offset(saved)).await?;
    loop {
        let batch = records.next_batch(100_000).await?;
        let Some(last) = batch.last() else { return Ok(()) };
        let next = last.offset + 1;
        total += batch.iter().map(|record| record.payload.len()).sum::<usize>();
        println!("{total} bytes below offset {next}");

        // This waits for a commit. The records that arrive meanwhile form the next batch.
        client.cursor(instance).advance(next).await?;

        if next - saved >= RECORDS_PER_SNAPSHOT {
            if let Err(error) = client.put_snapshot(SNAPSHOT, next, total.to_string().as_bytes()).await {
                eprintln!("no snapshot this time: {error}");
            } else if let Err(error) = client.trim(saved).await {
                eprintln!("no trim this time: {error}");
            }
            saved = next;
        }
    }
}
