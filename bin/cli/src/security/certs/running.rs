//! What the running nodes say, for commands that work with the administrator's directory.
//!
//! That directory may be an outdated copy. Certificates of a retired authority would lock a node
//! out, and that authority's `ca.crt` would lock out all others.

use std::path::{Path, PathBuf};
use std::time::Duration;

use graven_net::client::{Client, ClientConfig, NodeStatus};
use graven_net::tls::{PresentedChain, Signer};
use graven_node::internals::{TRUSTED_AUTHORITIES, with_timeout};

use crate::cluster::status::text_of;
use crate::error::{CliResult, Failure};
use crate::{Global, context, out};

/// How long a command waits for a connection to a node: two attempts on a path with a round trip of
/// 600 ms.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long it waits for the certificates of nodes to which it cannot connect.
const CHAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The status of the nodes of the cluster in `dir`, or the reason why none has answered.
///
/// # Errors
/// The nodes show that the authority in `dir` is outdated.
pub(crate) fn confirmed_nodes(dir: &Path, signer: &Signer, global: &Global) -> CliResult<CliResult<Vec<NodeStatus>>> {
    let mut answers = Err(Failure::config(format!("{} is missing", dir.join("client.toml").display())));
    let mut verdict = None;
    for config in client_files(dir, global).iter().filter_map(|file| ClientConfig::load(file).ok()) {
        answers = context::block_on(global, ask(config.clone(), signer, global));
        verdict = match &answers {
            Ok(nodes) => is_trusted(signer, nodes),
            Err(_) => verdict.or_else(|| knows_their_authority(dir, signer, &config)),
        };
        if answers.is_ok() {
            break;
        }
    }

    let dir = dir.display();
    let outdated = format!("{dir} is outdated: the running nodes have another authority");
    match verdict {
        Some(true) => {}
        Some(false) if signer.authority().is_some() => {
            let next = "use the directory in which the authority was replaced, or see \"Lost administrator's \
                        directory\" in docs/install/certificates.md";
            return Err(Failure::usage(format!("{outdated}; {next}")));
        }
        // Other tools may manage the root of an outside authority on the hosts.
        Some(false) => out::warn(format_args!("{outdated}; copy no ca.crt from there")),
        None => {
            let next = "if the cluster runs, make sure that this is its present directory, and not one from before a \
                        `recover` or `restore`";
            out::note(global, format_args!("no running node has confirmed the authority in {dir}; {next}"));
        }
    }
    Ok(answers)
}

/// The files to connect with: that of `--client`, and the directory's own.
fn client_files(dir: &Path, global: &Global) -> Vec<PathBuf> {
    let files = global.client.iter().cloned().chain([dir.join("client.toml")]);
    let mut files = Vec::from_iter(files.filter(|file| file.exists()));
    files.dedup_by_key(|file| file.canonicalize().ok());
    files
}

async fn ask(mut config: ClientConfig, signer: &Signer, global: &Global) -> CliResult<Vec<NodeStatus>> {
    config.timeout = global.timeout.min(CONNECT_TIMEOUT);
    let status = Client::connect_over_quic(config).await?.status().await;
    if status.cluster_id.is_some_and(|id| id != format!("{:032x}", signer.cluster())) {
        return Err(Failure::config("the client's file leads to another cluster"));
    }
    Ok(status.nodes)
}

/// Whether any node trusts `signer`; `None` if none reports whom it trusts.
fn is_trusted(signer: &Signer, nodes: &[NodeStatus]) -> Option<bool> {
    let fingerprint = signer.fingerprint();
    nodes.iter().filter_map(|node| Some(text_of(node, TRUSTED_AUTHORITIES)?.contains(&fingerprint))).max()
}

/// Whether a present or retired authority in `dir` has signed the certificate of any node; `None`
/// if no node of this cluster presents one.
fn knows_their_authority(dir: &Path, signer: &Signer, config: &ClientConfig) -> Option<bool> {
    let fetch = |(name, address): (&String, &String)| {
        let name = name.clone();
        let address = address.clone();
        move || with_timeout(CHAIN_TIMEOUT, move || PresentedChain::fetch(&name, &address, CHAIN_TIMEOUT))?.ok()
    };
    let chains: Vec<PresentedChain> = std::thread::scope(|scope| {
        let fetches = Vec::from_iter(config.endpoints.iter().map(|endpoint| scope.spawn(fetch(endpoint))));
        fetches.into_iter().filter_map(|fetch| fetch.join().ok()?).collect()
    });

    let known = all_authorities(dir, signer);
    let of_cluster = chains.iter().filter(|chain| chain.cluster() == Some(signer.cluster()));
    of_cluster.map(|chain| chain.was_issued_by(&known)).max()
}

/// The certificates of the present and the retired authorities in `dir`.
pub(super) fn all_authorities(dir: &Path, signer: &Signer) -> String {
    let retired = std::fs::read_to_string(dir.join("ca/retired.crt")).unwrap_or_default();
    format!("{}\n{retired}", signer.trusted_pem())
}
