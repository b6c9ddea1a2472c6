//! `graven certs renew`: a new certificate with the content of the present one.

use std::path::PathBuf;

use graven_net::tls::{self, Holder, Identity};
use graven_node::init::node_validity;
use graven_node::internals::replace_users_file;

use super::{Cluster, NAME_THE_DIR, advertised_by, check_id, print_files, replace, running};
use crate::Global;
use crate::error::{CliResult, Failure};
use crate::nodes::init;
use crate::out::note;
use crate::security::certs::requests;

/// A certificate in the cluster's directory.
struct Present {
    file: PathBuf,
    identity: Identity,
}

pub(super) fn renew(cluster: &Cluster, name: &str, global: &Global) -> CliResult {
    let signer = cluster.signer()?;
    let authority = cluster.authority(&signer)?;
    let Present { file, identity } = find(cluster, name)?;
    if identity.cluster() != signer.cluster() {
        return Err(Failure::usage(format!("{} belongs to another cluster", file.display())));
    }

    // The file may have come from its holder, who could have written any role into it.
    if !tls::was_issued_by(&file, &running::all_authorities(&cluster.dir, &signer)) {
        let next = format!("make a new one with `graven certs {}`", identity.kind());
        return Err(Failure::usage(format!("no authority of this cluster has signed {}; {next}", file.display())));
    }
    let nodes = cluster.running_nodes(&signer, global)?;
    note(global, format_args!("renewing the certificate of {identity}"));

    let mut holder = Holder::of_certificate(&file).map_err(Failure::usage)?;
    let is_node = matches!(identity, Identity::Node(_));
    if let Identity::Node(node) = &identity {
        let status = nodes.into_iter().find(|node| node.name == name);
        check_id(&file, node.node, status.as_ref(), global)?;
        match status.as_ref().and_then(advertised_by) {
            Some(addresses) => holder = holder.with_hosts(addresses).map_err(Failure::usage)?,
            None => note(global, format_args!("{name} does not tell its addresses, so its hosts stay as they are")),
        }
    }

    let Some(authority) = authority else {
        return print_files("request", &requests::write_renewal(&holder, &file)?, None, global);
    };
    let validity = is_node.then(|| node_validity(&cluster.dir, name)).transpose().map_err(init::failure)?;
    replace(&authority.issue(&holder, validity).map_err(Failure::usage)?, &file, &file.with_extension("key"))?;

    // A client's directory may be from before the authority was changed.
    let trusted = file.with_file_name("ca.crt");
    if !is_node && std::fs::read_to_string(&trusted).is_ok_and(|pem| !tls::was_issued_by(&file, &pem)) {
        replace_users_file(&trusted, signer.trusted_pem().as_bytes(), 0o644)
            .map_err(|error| Failure::internal(format!("cannot write {}: {error}", trusted.display())))?;
        note(global, format_args!("{} now has the present authority; copy it too", trusted.display()));
    }
    print_files("certificate", &file, None, global)
}

/// The only certificate of a node or a client with this name.
fn find(cluster: &Cluster, name: &str) -> CliResult<Present> {
    tls::check_name(name).map_err(Failure::usage)?;

    let mut found = Vec::new();
    for place in [format!("{name}/node.crt"), format!("client-{name}/client.crt"), "client.crt".to_owned()] {
        let file = cluster.dir.join(place);
        let report = tls::check([&file]).ok().and_then(|reports| reports.into_iter().next());
        let identity = report.filter(|report| report.name() == Some(name)).and_then(|report| report.identity.ok());
        found.extend(identity.map(|identity| Present { file, identity }));
    }

    if let [one, other, ..] = &found[..] {
        let both = format!("both {} and {} are of {name}", one.file.display(), other.file.display());
        return Err(Failure::usage(format!(
            "{both}; move one away, or use `graven certs node` or `graven certs client`"
        )));
    }
    found.pop().ok_or_else(|| {
        let next = format!("copy it from its host to {name}/node.crt or client-{name}/client.crt there");
        Failure::usage(format!(
            "{} has no readable certificate of {name}; {next}, or {NAME_THE_DIR}",
            cluster.dir.display()
        ))
    })
}
