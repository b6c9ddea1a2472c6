//! `graven bench quic`: measures QUIC between two processes on this machine, with graven's sockets,
//! certificates and settings. The results are an upper bound on the network performance of a
//! cluster.

use std::ffi::OsString;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use graven_net::peer::WINDOW_BYTES;
use graven_net::raw::{Lane, RawConnection, RawListener, RawSettings};
use graven_net::tls::TlsIdentity;
use graven_net::transport::{MTU_MAX, Mtu};
use serde_json::{Value, json};

use super::latencies::Latencies;
use super::number;
use super::worker::{NAME, Worker, create_identity, load_identity, stdin_closed};
use crate::context::Signals;
use crate::error::{CliResult, Failure};
use crate::out::human_size;
use crate::scratch::Scratch;
use crate::{Global, context, out};

/// Measure QUIC between two processes, with graven's settings
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Example: graven bench quic --mtu 1452,6500 --window 256K,1M\n\nThe first line of the defaults has the settings for nodes on one machine with large socket buffers, the second one those for different machines. Each round measures all settings in turn. Rates are over all rounds, and times are medians."
)]
pub(super) struct Quic {
    /// Largest datagrams to try, in bytes of UDP payload
    #[arg(long, value_name = "B", value_delimiter = ',', default_value = "65000,6500,1452", value_parser = clap::value_parser!(u16).range(1200..=i64::from(MTU_MAX)))]
    mtu: Vec<u16>,
    /// Flow control windows to try
    #[arg(long, value_name = "SIZE", value_delimiter = ',', default_value = "1M,256K,4M", value_parser = parse_window)]
    window: Vec<u64>,
    /// Bytes to send in each direction and round
    #[arg(long, value_name = "SIZE", default_value = "256M", value_parser = graven_node::config::parse_size)]
    bytes: u64,
    /// Seconds of round trips in each round
    #[arg(long, value_name = "T", default_value_t = 1.0, value_parser = super::parse_seconds)]
    seconds: f64,
    /// Rounds
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
}

/// Worker process of `graven bench quic`
#[derive(Debug, Clone, Args)]
#[command(hide = true)]
pub(super) struct QuicListener {
    #[arg(long)]
    dir: PathBuf,
    #[arg(long)]
    mtu: u16,
    #[arg(long)]
    window: u64,
}

fn parse_window(text: &str) -> Result<u64, String> {
    let bytes = graven_node::config::parse_size(text)?;
    if (64 << 10..=64 << 20).contains(&bytes) { Ok(bytes) } else { Err("a window is 64K to 64M".to_owned()) }
}

/// Message size for measuring round trips: the size of a Raft message without entries.
const ECHO_BYTES: usize = 64;
/// Bytes sent in each direction before measuring, so that the datagram size and the congestion
/// window can settle.
const WARM_UP_BYTES: u64 = 32 << 20;
const HEAD: [&str; 6] = ["DATAGRAMS", "WINDOW", "64 B THERE AND BACK", "P99", "SENT", "RECEIVED"];

#[derive(Debug, Clone, Copy)]
struct Figures {
    p50_us: f64,
    p99_us: f64,
    sending: Duration,
    receiving: Duration,
    datagram_bytes: u16,
}

impl Quic {
    pub(super) fn run(&self, global: &Global) -> CliResult {
        context::block_on_load(global, 1, async {
            let mut signals = Signals::install_with_hangup()?;
            let scratch = Scratch::create(&std::env::temp_dir())?;
            let measured = signals.interrupt(self.measure(&scratch.path)).await?;
            let rows: Vec<Value> = measured.iter().map(|rounds| to_json(rounds, self.bytes)).collect();
            let figures =
                json!({ "echo_bytes": ECHO_BYTES, "bytes": self.bytes, "rounds": self.rounds, "settings": rows });
            out::print_result(global, &figures, || out::table(&HEAD, .., rows.iter().map(cells)))
        })
    }

    /// Measures every combination of datagram size and flow-control window that [`settings`] lists,
    /// once per round.
    async fn measure(&self, dir: &Path) -> CliResult<Vec<Rounds>> {
        let tls = create_identity(dir)?;
        let mut all: Vec<Rounds> =
            settings(self).into_iter().map(|(mtu, window)| Rounds { mtu, window, rounds: Vec::new() }).collect();
        let count = all.len();
        for round in 0..self.rounds as usize {
            // Each round begins with another setting.
            for turn in 0..count {
                let Rounds { mtu, window, rounds } = &mut all[(round + turn) % count];
                rounds.push(self.one_round(dir, &tls, *mtu, *window).await?);
            }
        }
        Ok(all)
    }

    async fn one_round(&self, dir: &Path, tls: &TlsIdentity, mtu: u16, window: u64) -> CliResult<Figures> {
        let options = ["--mtu", &mtu.to_string(), "--window", &window.to_string(), "--dir"].map(OsString::from);
        let listener = Worker::start("quic-listener", options.into_iter().chain([dir.into()])).await?;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, listener.port));
        let connection = RawConnection::dial(address, NAME, raw_settings(mtu, window), tls).await;
        let connection = connection.map_err(Failure::internal)?;

        connection.send(WARM_UP_BYTES).await.map_err(Failure::internal)?;
        connection.receive(WARM_UP_BYTES).await.map_err(Failure::internal)?;

        let mut trips = Latencies::new()?;
        let end = Instant::now() + Duration::from_secs_f64(self.seconds);
        connection.echo(ECHO_BYTES, end, |took| trips.record(took)).await.map_err(Failure::internal)?;

        let sending = connection.send(self.bytes).await.map_err(Failure::internal)?;
        let receiving = connection.receive(self.bytes).await.map_err(Failure::internal)?;
        let datagram_bytes = connection.datagram_bytes();
        connection.close();
        listener.end().await;

        let at = |quantile| trips.histogram().value_at_quantile(quantile) as f64 / 1000.0;
        Ok(Figures { p50_us: at(0.5), p99_us: at(0.99), sending, receiving, datagram_bytes })
    }
}

impl QuicListener {
    /// Serves one connection at a time until the benchmark ends.
    pub(super) fn run(&self, global: &Global) -> CliResult {
        context::block_on_load(global, 1, async {
            let tls = load_identity(&self.dir)?;
            let listener = RawListener::bind(raw_settings(self.mtu, self.window), &tls).map_err(Failure::internal)?;
            out::print(&format!("{}\n", listener.address().map_err(Failure::internal)?.port()))?;
            let serving = async {
                loop {
                    listener.serve_one().await;
                }
            };
            tokio::select! {
                () = stdin_closed() => Ok(()),
                () = serving => Ok(()),
            }
        })
    }
}

fn raw_settings(mtu: u16, window_bytes: u64) -> RawSettings {
    RawSettings { lane: Lane::Peer, mtu: Mtu::AtMost(mtu), window_bytes }
}

/// The pairs of datagram size and flow-control window to measure: each `--mtu` with the first
/// `--window`, then each other `--window` with the first `--mtu`.
fn settings(bench: &Quic) -> Vec<(u16, u64)> {
    let window = bench.window.first().copied().unwrap_or(WINDOW_BYTES);
    let mtu = bench.mtu.first().copied().unwrap_or(MTU_MAX);
    let mtus = bench.mtu.iter().map(|mtu| (*mtu, window));
    mtus.chain(bench.window.iter().skip(1).map(|window| (mtu, *window))).collect()
}

/// A pair of datagram size and flow-control window, with its results from each round.
struct Rounds {
    mtu: u16,
    window: u64,
    rounds: Vec<Figures>,
}

fn to_json(Rounds { mtu, window, rounds }: &Rounds, bytes_per_round: u64) -> Value {
    let of = |get: fn(&Figures) -> f64| (super::median(rounds.iter().map(get).collect()) * 10.0).round() / 10.0;
    let mb_per_second = |time: fn(&Figures) -> Duration| {
        let megabytes = bytes_per_round as f64 * rounds.len() as f64 / 1e6;
        (megabytes / rounds.iter().map(time).sum::<Duration>().as_secs_f64() * 10.0).round() / 10.0
    };
    json!({
        "mtu": mtu,
        "datagram_bytes": rounds.last().map(|round| round.datagram_bytes),
        "window_bytes": window,
        "p50_us": of(|round| round.p50_us),
        "p99_us": of(|round| round.p99_us),
        "send_mb_per_second": mb_per_second(|round| round.sending),
        "receive_mb_per_second": mb_per_second(|round| round.receiving),
    })
}

fn cells(row: &Value) -> [String; 6] {
    let rate = |pointer: &str| format!("{:.0} MB/s", number(row, pointer));
    [
        row["datagram_bytes"].to_string(),
        human_size(row["window_bytes"].as_u64().unwrap_or_default()),
        format!("{} us", row["p50_us"]),
        format!("{} us", row["p99_us"]),
        rate("/send_mb_per_second"),
        rate("/receive_mb_per_second"),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_option_is_varied_with_the_first_of_the_other() {
        let bench = Quic { mtu: vec![6500, 1452], window: vec![1, 2, 3], bytes: 1, seconds: 1.0, rounds: 1 };
        assert_eq!(settings(&bench), [(6500, 1), (1452, 1), (6500, 2), (6500, 3)]);
    }
}
