//! The remedy for a node whose certificate is missing, unusable or another node's. `start` and
//! `doctor` both advise it.

use graven_net::tls::{self, Identity, TlsError};
use graven_node::certificate::advertised;
use graven_node::config::{NodeConfig, split_address};
use graven_wal::{RealDisk, inspect};

/// The remedy for TLS files that cannot be loaded. `None` if the error says enough.
pub(crate) fn for_unusable(config: &NodeConfig, error: &TlsError) -> Option<String> {
    match error {
        TlsError::Read { file, .. } if *file == config.tls.ca => Some(format!("copy DIR/ca.crt there; {DIR}")),
        TlsError::Read { file, .. } if [&config.tls.certificate, &config.tls.key].contains(&file) => {
            Some(reissue(config))
        }
        _ => None,
    }
}

/// The remedy for a certificate that is not of the configured node. The data directory tells
/// whether the certificate or the configuration is in the wrong place.
pub(crate) fn for_foreign(config: &NodeConfig) -> String {
    let reports = tls::check([&config.tls.certificate]).unwrap_or_default();
    let holder = reports.into_iter().find_map(|report| report.identity.ok());
    let data = inspect::identity(&RealDisk::open(&config.data_dir)).ok();

    match holder.zip(data) {
        Some((Identity::Node(node), data)) if (node.cluster, node.node) == (data.cluster, data.node) => {
            let name = node.name;
            let dir = config.data_dir.display();
            format!("{dir} is of {name} too, so start it with the graven.toml of {name}, on the host of {name}")
        }
        _ => reissue(config),
    }
}

/// How to give the node a new key and certificate.
pub(crate) fn reissue(config: &NodeConfig) -> String {
    let name = &config.name;
    let host = host_of(&config.advertise.client);
    let command = format!("graven certs node {name} --address {host} --dir DIR");
    let mut steps = format!("run `{command}`, and copy DIR/{name}/node.key and node.crt here");

    // Only a running node tells the administrator's commands all of its addresses.
    if advertised(config).any(|address| host_of(address) != host) {
        steps += &format!("; once the node runs, `graven certs renew {name} --dir DIR` adds its host for Kafka");
    }
    format!("{steps}; {DIR}")
}

fn host_of(address: &str) -> &str {
    split_address(address).map_or(address, |(host, _)| host)
}

const DIR: &str = "DIR is the directory that `graven init` made";
