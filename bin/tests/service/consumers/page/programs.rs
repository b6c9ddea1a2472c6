//! The programs of docs/use/consumers.md.

use std::error::Error;
use std::fs;
use std::io::{ErrorKind, Write};
use std::path::Path;
use std::time::Duration;

use graven::{Client, Position, Transaction};

pub(super) async fn print_orders(client: &Client, out: &mut impl Write) -> Result<(), Box<dyn Error>> {
    let mut orders = client.stream("orders").consumer().cursor("printer").await?;
    while let Some(record) = orders.next().await? {
        out.write_all(&record.payload)?;
    }
    Ok(())
}

pub(super) async fn count_bytes(client: &Client, file: &Path) -> Result<usize, Box<dyn Error>> {
    let mut builder = client.stream("orders").consumer();
    let mut total = 0;
    match fs::read(file) {
        Ok(saved) => {
            let (bytes, position): (usize, Position) = serde_json::from_slice(&saved)?;
            total = bytes;
            builder = builder.after(position);
        }
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(error.into()),
    }

    let mut orders = builder.await?;
    loop {
        let batch = orders.next_batch(1000).await?;
        let Some(last) = batch.last() else { return Ok(total) };
        total += batch.iter().map(|record| record.payload.len()).sum::<usize>();

        // The rename replaces the state and its position together.
        let mut next = fs::File::create(file.with_extension("new"))?;
        next.write_all(&serde_json::to_vec(&(total, last.position()))?)?;
        next.sync_all()?;
        fs::rename(file.with_extension("new"), file)?;
    }
}

pub(super) async fn write_invoices(client: &Client) -> Result<(), Box<dyn Error>> {
    let builder = client.stream("orders").consumer().cursor("billing").manual();
    let mut orders = builder.exclusive("billing", Duration::from_secs(10)).await?;
    loop {
        let batch = orders.next_batch(100).await?;
        if batch.is_empty() {
            return Ok(orders.close().await?);
        }

        let invoices: Vec<_> = batch.iter().map(|order| format!("invoice {}", order.offset)).collect();
        orders.commit_with(Transaction::new().append("invoices", invoices)).await?;
    }
}
