//! `graven dev`: a cluster on this machine. Its nodes are `graven start` processes, as on real
//! hosts.

mod cluster;
mod home;
mod log;
mod owner_only;

use std::io::Write;
use std::path::PathBuf;

use clap::Args;
pub(crate) use cluster::Cluster;
use cluster::Event;
use graven_node::init::Setting;
pub(crate) use home::{Home, Request, free_base_port};
use serde_json::json;

use crate::Global;
use crate::context::{self, Signals, quoted};
use crate::error::CliResult;
use crate::out::{self, note};

/// Create and run a cluster on this machine, for development
#[derive(Debug, Args)]
#[command(
    after_help = "Example: graven dev --nodes 5 --set raft.election_ms=300\n\nNode K listens on 127.0.0.1: on UDP port base+10(K-1) for peers, on the next one for clients, on the two TCP ports after that for HTTP and Kafka. Its log is DIR/nK/graven.log. On Linux, HTTP and Kafka serve only you and root, unless you add --set limits.plain_owner_only=false.\n\nA second start in the same directory continues the cluster with its ports and data. Ctrl-C stops all nodes."
)]
pub(crate) struct Dev {
    /// The cluster's directory
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DIR)]
    dir: PathBuf,
    /// The number of nodes [default: 3]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=7))]
    nodes: Option<u16>,
    /// The first port [default: 5470]
    #[arg(long, value_name = "PORT")]
    base_port: Option<u16>,
    /// A setting for every node's graven.toml, for example wal.segment_bytes=16M
    #[arg(long = "set", value_name = "KEY=VALUE", value_parser = Setting::parse)]
    settings: Vec<Setting>,
    /// The zone of a node, for example n1=eu-1a
    #[arg(long = "zone", value_name = "NAME=ZONE", value_parser = Setting::parse_zone)]
    zones: Vec<Setting>,
}

/// The default of `--dir`. Client commands find a cluster here without `--client`.
const DEFAULT_DIR: &str = "./graven-dev";

impl Dev {
    pub(crate) fn run(&self, global: &Global) -> CliResult {
        out::note_slow_build(global);

        let Dev { dir, nodes, base_port, settings, zones } = self;
        let settings = settings.iter().chain(zones).cloned().collect();
        let request = Request { dir: dir.clone(), nodes: *nodes, base_port: *base_port, settings };
        context::block_on(global, dev(&request, global))
    }
}

async fn dev(request: &Request, global: &Global) -> CliResult {
    // Installs the signal handlers first, so that a signal during startup also stops the nodes that
    // already run.
    let mut signals = Signals::install()?;
    let home = Home::open(request)?;
    if home.restored {
        note(global, format_args!("created the missing client files again: {}", home.client_file().display()));
    }

    owner_only::add_missing_setting(&home, global)?;
    warn_of_other_cluster(&home);

    let mut cluster = Cluster::start(home).await?;
    let ended = tokio::select! {
        ended = serve(&mut cluster, global) => Some(ended),
        () = signals.recv() => None,
    };

    cluster.terminate();
    loop {
        tokio::select! {
            () = cluster.stopped() => break,
            () = signals.recv() => cluster.terminate_at_once(),
        }
    }

    // A signal is the normal way to end `graven dev`.
    ended.unwrap_or(Ok(()))
}

fn warn_of_other_cluster(home: &Home) {
    let Some(other) = std::env::var_os("GRAVEN_CLIENT").filter(|file| !file.is_empty()) else { return };
    if std::fs::canonicalize(&other).is_ok_and(|other| other != home.client_file()) {
        out::warn(format_args!("commands without --client reach the cluster of $GRAVEN_CLIENT, {}", other.display()));
    }
}

/// Waits until the cluster is ready, then reports each node that exits. Returns only on an error.
async fn serve(cluster: &mut Cluster, global: &Global) -> CliResult {
    cluster.wait_ready().await?;
    let leader = cluster.leader().await?;

    let client = cluster.home().client_file();
    let nodes = cluster.alive();
    let client = client.display();
    out::print_result(global, &json!({"nodes": nodes, "leader": leader, "client": client.to_string()}), || {
        format!("ready: {nodes} nodes, leader {leader}, client {client}\n")
    })?;
    if !global.quiet {
        let _ = std::io::stderr().write_all(first_commands(cluster.home()).as_bytes());
    }

    loop {
        if let (index, Event::Exited(status)) = cluster.event().await {
            let name = home::node_name(index);
            let config = cluster.home().config_file(index);
            let text = format!(
                "graven: {name} ended ({status}); start it again with\n  graven start --config {}\n",
                quoted(&config)
            );
            let _ = std::io::stderr().write_all(text.as_bytes());
        }
    }
}

/// The hints printed once the cluster is ready: commands to try in a second terminal, and the URL
/// of the first node's status page.
fn first_commands(home: &Home) -> String {
    // The second terminal's directory or `$GRAVEN_CLIENT` could lead to another cluster.
    let option = format!(" --client {}", quoted(&home.client_file()));
    let kafka = home.kafka_port(0).map(|port| format!("  kcat -b localhost:{port} -L\n")).unwrap_or_default();
    let page = home.http_port(0).map(|port| format!("  http://localhost:{port}/\n")).unwrap_or_default();
    format!(
        "  graven append{option} /etc/services\n  graven read{option} --from -3\n  graven status{option}\n{kafka}{page}"
    )
}
