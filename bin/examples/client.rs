//! The client's program of `docs/use/library.md`.

use std::time::Duration;

use graven::{AppendOptions, Client, ClientConfig, ErrorCode, Item, Outcome, Start, SubscribeOptions};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::connect(ClientConfig::load("graven-dev/client.toml")?).await?;
    report(&client).await
}

pub(crate) async fn report(client: &Client) -> Result<(), Box<dyn std::error::Error>> {
    // One batch. Returns when it is committed and synced on a majority.
    let ack = client.append(["hello", "world"]).await?;
    println!("offsets {} to {}", ack.first, ack.last);

    // In order, and at full rate. `send` waits only for room, and returns a future of the answer.
    let appender = client.appender().await?;
    let first = appender.send(["record 0"]).await?;
    for number in 1..1000 {
        appender.send([format!("record {number}")]).await?;
    }
    println!("the first is stored at {}", first.await?.first);
    // Waits until all are stored, or returns the error that closed the appender.
    let last = appender.finish().await?.expect("1000 batches were sent");

    // Appends only if the next record of the log gets this offset.
    let options = AppendOptions { expect: Some(last.last + 1), ..AppendOptions::default() };
    match client.append_with(["the next one"], options).await {
        Ok(ack) => println!("stored at {}", ack.first),
        Err(error) if error.code() == ErrorCode::Conflict => println!("another client was faster: {error}"),
        Err(error) if error.outcome() == Outcome::Unknown => println!("look whether it is there: {error}"),
        Err(error) => return Err(error.into()),
    }

    // Appends only while the lock is held. The session renews itself until it is dropped.
    let session = client.session(Duration::from_secs(10)).await?;
    let held = session.lock("report").await?;
    let ack = client.append_with(["written by one host at a time"], AppendOptions::held(&held)).await?;
    held.release().await;

    // Reads from the cursor on, or from the beginning in the first run. Without `until` the
    // subscription waits for more records.
    let cursor = client.cursor("report");
    let mut options = SubscribeOptions::new(cursor.get().await?.map_or(Start::Beginning, Start::Offset));
    options.until = Some(ack.last + 1);
    let mut items = client.subscribe_with(options).await?;
    let mut bytes = 0;
    while let Some(item) = items.next().await {
        // A loss is an error, and the other items are heartbeats.
        if let Item::Records(batch) = item? {
            // A record has `offset`, `timestamp`, `meta` and `payload`.
            bytes += batch.iter().map(|record| record.payload.len()).sum::<usize>();
        }
    }

    // Advance after the work is done. If the program is killed first, it gets these records again.
    // A move waits for a commit, so do not make one for each batch.
    cursor.advance(ack.last + 1).await?;
    println!("{bytes} bytes in new records");
    Ok(())
}
