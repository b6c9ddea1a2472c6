//! The program of `docs/use/consumers.md`. It trims the log.

use std::error::Error;
use std::time::{Duration, Instant};

use graven::{Client, ClientConfig, Item, Start, SubscribeOptions};
use tokio::io::AsyncReadExt;

const SNAPSHOT: &str = "total";
const RECORDS_PER_SNAPSHOT: u64 = 1000;
/// A move of the cursor waits for a commit. With one for each batch, a consumer falls behind.
const MOVE_EVERY: Duration = Duration::from_millis(250);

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

    let mut options = SubscribeOptions::new(Start::Offset(saved));
    // Dropped and compacted streams leave gaps in the log, which no snapshot replaces.
    options.skip_gaps = true;
    let mut items = client.subscribe_with(options).await?;
    let mut next = saved;
    let mut cursor_offset = saved;
    let mut moved = Instant::now();

    while let Some(item) = items.next().await {
        match item? {
            Item::Records(batch) => {
                total += batch.iter().map(|record| record.payload.len()).sum::<usize>();
                next = batch.last() + 1;
                println!("{total} bytes below offset {next}");
            }
            Item::Trimmed { to, .. } | Item::StreamTrimmed { to, .. } => {
                return Err(format!("the records below {to} are trimmed").into());
            }
            // A heartbeat comes every second, so the cursor also reaches the last batch.
            _ => {}
        }

        if next > cursor_offset && moved.elapsed() >= MOVE_EVERY {
            cursor_offset = client.cursor(instance).advance(next).await?;
            moved = Instant::now();
        }

        if next - saved >= RECORDS_PER_SNAPSHOT {
            if let Err(error) = client.put_snapshot(SNAPSHOT, next, total.to_string().as_bytes()).await {
                eprintln!("no snapshot this time: {error}");
            } else if let Err(error) = client.trim(saved).await {
                eprintln!("no trim this time: {error}");
            }
            saved = next;
        }
    }
    Ok(())
}
