//! Measures transactions beside plain appends, and `graven work` with `--to` or `--ordered` beside
//! the same run without it, in turns on three nodes of the `graven` on the PATH:
//!
//! ```sh
//! cargo run --release -p graven-benches --bin beside-plain
//! ```

use std::process::{Command, Stdio};
use std::time::Instant;

use graven::{Change, Client, NewRecord, StreamAttributes, Transaction};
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

    runtime.block_on(fill(&client, "in"))?;
    compare(&dev, "in --at-once 8 --batch 100", "--to out")?;
    succeed(dev.command().args(["stream", "create", "-q", "topic", "--partitions", "256"]))?;
    runtime.block_on(fill(&client, "topic"))?;
    compare(&dev, "--topic topic --at-once 32 --batch 50", "--ordered")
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

/// Fills a topic, and closes it so that its workers end.
async fn fill(client: &Client, name: &str) -> Result<()> {
    let topic = client.topic_writer(name);
    for first in (0..QUEUED).step_by(1000) {
        let records = (first..first + 1000).map(|number| NewRecord::new(RECORD).key(number.to_string()));
        topic.append(Vec::from_iter(records)).await?;
    }
    client.stream(name).close().await?;
    Ok(())
}

/// Prints the median rates of a worker without and with the arguments `extra`.
fn compare(dev: &Dev, arguments: &str, extra: &str) -> Result<()> {
    let mut rates = Vec::new();
    for round in 0..ROUNDS {
        let plain = work_rate(dev, &format!("{arguments} --cursor plain-{round}"))?;
        rates.push((plain, work_rate(dev, &format!("{arguments} --cursor extra-{round} {extra}"))?));
    }
    let (plain, with) = (median(rates.iter().map(|it| it.0)), median(rates.iter().map(|it| it.1)));
    println!("graven work {arguments}: {plain:.0} records/s, with {extra} {with:.0}");
    println!("ratio: {:.2}", median(rates.iter().map(|(plain, with)| with / plain)));
    Ok(())
}

/// Records per second of a worker with these arguments.
fn work_rate(dev: &Dev, arguments: &str) -> Result<f64> {
    let began = Instant::now();
    succeed(dev.command().args(["work", "-q"]).args(arguments.split(' ')).args(["--", "cat"]))?;
    Ok(QUEUED as f64 / began.elapsed().as_secs_f64())
}

fn succeed(command: &mut Command) -> Result<()> {
    let status = command.stdout(Stdio::null()).status()?;
    if status.success() { Ok(()) } else { Err(format!("{command:?} ended with {status}").into()) }
}
