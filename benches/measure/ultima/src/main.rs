//! A process of ultima_cluster, for `run.py fastest`.
//!
//! - `ultima node HOME NUMBER BASE_PORT` runs node 0, 1 or 2. Loads reach it through shared memory.
//! - `ultima served HOME NUMBER BASE_PORT` runs a node for clients. Its links are encrypted, and
//!   its service detects repeated requests.
//! - `ultima client PORT` is a client of a gateway.
//! - `ultima key FILE` prints the public key of the private key in `FILE`.
//!
//! Each line of stdin gets one line of JSON in reply:
//!
//! - `leads`, and `datagram` for the largest datagram that the node has found;
//! - `gateway PORT` lets clients connect;
//! - `load IN_FLIGHT BYTES MILLISECONDS` returns the figures of a load.

mod load;
mod node;

use std::path::Path;
use std::time::Duration;

use uc_crypto::identity::Identity;
use uc_remote::{RemoteConfig, RemoteEngine};

use crate::load::Load;
use crate::node::{Member, Purpose};

const APPLICATION: &str = "benchmark";
/// Replaces the library's timeouts, which are too short for three nodes on two cores.
const PATIENCE: Duration = Duration::from_secs(60);
/// More than any load has in flight.
const IN_FLIGHT_MAX: u32 = 2048;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [role @ ("node" | "served"), home, number, base_port] => {
            let purpose = if role == "node" { Purpose::Embedded } else { Purpose::Served };
            run_member(Member::start(purpose, Path::new(home), number.parse()?, base_port.parse()?)?)
        }
        ["client", port] => run_client(port.parse()?),
        ["key", file] => {
            println!("{:?}", Identity::load(Path::new(file))?.public_bytes());
            Ok(())
        }
        _ => Err("usage: ultima node|served HOME NUMBER BASE_PORT, ultima client PORT, or ultima key FILE".into()),
    }
}

fn run_member(mut member: Member) -> Result<()> {
    answer_lines(|words| match *words {
        ["leads"] => Ok(member.node.can_serve().to_string()),
        ["datagram"] => Ok(member.node.datagram_mtu().to_string()),
        ["gateway", port] => member.open_gateway(port.parse()?).map(|()| true.to_string()),
        _ => Load::parse(words)?.run(&mut member.link),
    })
}

fn run_client(port: u16) -> Result<()> {
    let mut link = RemoteEngine::connect(RemoteConfig {
        app_id: APPLICATION.into(),
        members: vec![format!("127.0.0.1:{port}")],
        max_inflight: IN_FLIGHT_MAX,
        request_timeout: PATIENCE,
        connect_timeout: PATIENCE,
        dead_after: PATIENCE,
        ..RemoteConfig::default()
    })?;
    answer_lines(|words| Load::parse(words)?.run(&mut link))
}

fn answer_lines(mut answer: impl FnMut(&[&str]) -> Result<String>) -> Result<()> {
    for line in std::io::stdin().lines() {
        println!("{}", answer(&line?.split(' ').collect::<Vec<_>>())?);
    }
    Ok(())
}
