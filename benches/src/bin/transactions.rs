//! Measures transactions beside appends, and `graven work` with and without `--to`, in turns on
//! three nodes of the `graven` on the PATH:
//!
//! ```sh
//! cargo run --release -p graven-benches --bin transactions
//! ```

use std::process::Stdio;
use std::time::Instant;

use graven::{Change, Client, StreamAttributes, Transaction};
use graven_benches::dev::{Dev, Result, median};

const RECORD: [u8; 255] = [b'x'; 255];
const CALLS: usize = 3000;
const QUEUED: usize = 100_000;
const ROUNDS: usize = 5;

fn main() -> Result<()> {
    let dev = Dev::start("n1")?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let client = runtime.block_on(Client::connect(dev.config()?))?;
    let (append_us, transaction_us) = runtime.block_on(latencies_us(&client))?;
    println!("p50 of one caller: an append {append_us:.0} us, two streams and a key {transaction_us:.0} us");
    println!("ratio: {:.2}", transaction_us / append_us);

    runtime.block_on(fill(&client))?;
    let mut rates = Vec::new();
    for round in 0..ROUNDS {
        let plain = work_rate(&dev, &["--cursor", &format!("plain-{round}")])?;
        rates.push((plain, work_rate(&dev, &["--cursor", &format!("to-{round}"), "--to", "out"])?));
    }
    let (plain, stored) = (median(rates.iter().map(|it| it.0)), median(rates.iter().map(|it| it.1)));
    println!("graven work: {plain:.0} records/s, with --to {stored:.0}");
    println!("ratio: {:.2}", median(rates.iter().map(|(plain, stored)| stored / plain)));
    Ok(())
}

/// The median latencies of an append and of a transaction.
async fn latencies_us(client: &Client) -> Result<(f64, f64)> {
    let orders = client.stream("orders");
    orders.create(StreamAttributes::default()).await?;
    client.stream("mail").create(StreamAttributes::default()).await?;
    let (mut appends, mut transactions) = (Vec::new(), Vec::new());
    for _ in 0..CALLS {
        let began = Instant::now();
        orders.append([RECORD]).await?;
        appends.push(began.elapsed().as_secs_f64() * 1e6);

        let sale = Transaction::new().append("orders", [RECORD]).append("mail", [RECORD]);
        let began = Instant::now();
        client.transact(sale.change(Change::put("stock/7", "41"))).await?;
        transactions.push(began.elapsed().as_secs_f64() * 1e6);
    }
    Ok((median(appends.into_iter()), median(transactions.into_iter())))
}

/// Fills the stream `in`, and closes it so that its workers end.
async fn fill(client: &Client) -> Result<()> {
    let stream = client.stream("in");
    stream.create(StreamAttributes::default()).await?;
    for _ in 0..QUEUED / 1000 {
        stream.append(vec![RECORD; 1000]).await?;
    }
    stream.close().await?;
    Ok(())
}

/// Records per second of a worker with these options.
fn work_rate(dev: &Dev, options: &[&str]) -> Result<f64> {
    let mut command = dev.command();
    command.args(["work", "-q", "in", "--at-once", "8", "--batch", "100"]).args(options).args(["--", "cat"]);
    let began = Instant::now();
    let status = command.stdout(Stdio::null()).status()?;
    if !status.success() {
        return Err(format!("graven work ended with {status}").into());
    }
    Ok(QUEUED as f64 / began.elapsed().as_secs_f64())
}
