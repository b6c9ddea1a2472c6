//! A service on three embedded nodes: accounts, which remote clients use by the name in their
//! certificate.
//!
//! ```sh
//! # In one terminal, the service:
//! cargo run --release --example accounts
//! # In another one:
//! graven certs client alice --dir accounts-demo --role append
//! cargo run --release --example accounts -- accounts-demo/client-alice/client.toml deposit 5
//! cargo run --release --example accounts -- accounts-demo/client-alice/client.toml balance
//! ```

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::Path;

use graven::config::NodeConfig;
use graven::init::{NewCluster, NewNode};
use graven::node::{ApplyError, Call, Node, StateMachine, WriteSnapshot};
use graven::{Client, ClientConfig, Consistency, ErrorCode, Failure, Record};

const DIR: &str = "accounts-demo";

/// The balance of each client. A record contains a client's name and a deposit.
#[derive(Clone, Default)]
struct Accounts(BTreeMap<String, u64>);

impl WriteSnapshot for Accounts {
    fn write(self, out: &mut dyn Write) -> std::io::Result<()> {
        self.0.iter().try_for_each(|(name, balance)| writeln!(out, "{balance} {name}"))
    }
}

impl StateMachine for Accounts {
    type Response = u64;
    type Snapshot = Accounts;

    fn apply(&mut self, batch: &[Record], out: &mut Vec<u64>) -> Result<(), ApplyError> {
        for record in batch {
            // Clients with the role append may append any bytes. All nodes ignore a record that is
            // no deposit.
            let text = std::str::from_utf8(&record.payload).unwrap_or_default();
            let payment = text.split_once(' ').and_then(|(amount, name)| Some((amount.parse::<u64>().ok()?, name)));
            out.push(payment.map_or(0, |(amount, name)| {
                let balance = self.0.entry(name.to_owned()).or_default();
                *balance = balance.saturating_add(amount);
                *balance
            }));
        }
        Ok(())
    }

    fn snapshot(&mut self) -> Accounts {
        self.clone()
    }

    fn restore(reader: &mut dyn Read) -> std::io::Result<Accounts> {
        let mut accounts = Accounts::default();
        for line in BufReader::new(reader).lines() {
            let line = line?;
            let (balance, name) = line.split_once(' ').ok_or(std::io::ErrorKind::InvalidData)?;
            let balance = balance.parse().map_err(|_| std::io::ErrorKind::InvalidData)?;
            accounts.0.insert(name.to_owned(), balance);
        }
        Ok(accounts)
    }
}

/// Answers a client's call on the leader. The account is that of the name in the client's
/// certificate, so nobody can use another one.
async fn answer(node: Node<Accounts>, call: Call) -> Result<bytes::Bytes, Failure> {
    let request = String::from_utf8_lossy(&call.request).into_owned();
    let balance = match request.split_once(' ') {
        Some(("deposit", amount)) => {
            let amount: u64 = amount.parse().map_err(|_| wrong(&request))?;
            node.propose(format!("{amount} {}", call.caller))?.await?
        }
        None if request == "balance" => {
            let name = call.caller.clone();
            node.query(Consistency::Linearizable, move |accounts| accounts.0.get(&name).copied().unwrap_or(0)).await?
        }
        _ => return Err(wrong(&request)),
    };
    Ok(format!("{} has {balance}", call.caller).into())
}

fn wrong(request: &str) -> Failure {
    Failure::refused(ErrorCode::Usage, format!("{request:?} is neither `balance` nor `deposit AMOUNT`"))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if let [file, request @ ..] = &args[..] {
        let client = Client::connect(ClientConfig::load(file)?).await?;
        let answer = client.call(request.join(" ")).await?;
        println!("{}", String::from_utf8_lossy(&answer));
        return Ok(());
    }
    if !Path::new(DIR).exists() {
        let nodes = (1..=3).map(|n| NewNode::parse(&format!("n{n}=127.0.0.1:{}", 5560 + 10 * n)));
        let nodes = nodes.collect::<Result<_, _>>()?;
        NewCluster { dir: DIR.into(), nodes, settings: Vec::new() }.create()?;
    }
    let mut nodes = Vec::new();
    for n in 1..=3 {
        let config = NodeConfig::load(format!("{DIR}/n{n}/graven.toml"))?;
        let node = Node::start(config, Accounts::default()).await?;
        node.on_call(answer);
        nodes.push(node);
    }
    println!(
        "ready: clients use {DIR}/client.toml, or one made by `graven certs client NAME --dir {DIR} --role append`"
    );
    tokio::signal::ctrl_c().await?;
    for node in nodes {
        node.shutdown().await?;
    }
    Ok(())
}
