//! Certificate signing requests (CSRs) for an external CA: the `--authority` option and the `.csr`
//! files.

use std::path::{Path, PathBuf};

use graven_net::tls::{self, Holder, Identity, NodeIdentity, OutsideRoot, Requested};
use graven_node::internals::replace_users_file;

use crate::Global;
use crate::error::{CliResult, Failure};
use crate::out::note;

/// Loads the external CA's root certificate from the file given with `--authority`.
pub(crate) fn load_root(file: Option<&Path>) -> CliResult<Option<OutsideRoot>> {
    file.map(OutsideRoot::load).transpose().map_err(|cause| Failure::usage(format!("--authority: {cause}")))
}

/// Writes a new private key and its certificate signing request next to the file `certificate`, and
/// returns the request's path. If a certificate already exists, its key stays in the key file,
/// after the new key.
pub(crate) fn write_request(holder: &Holder, certificate: &Path) -> CliResult<PathBuf> {
    let requested = holder.request().map_err(Failure::internal)?;
    save(&requested.keeping_key_of(certificate, &certificate.with_extension("key")), certificate)
}

/// Like [`write_request`], but for the key that is there already.
pub(crate) fn write_renewal(holder: &Holder, certificate: &Path) -> CliResult<PathBuf> {
    let requested = holder.request_renewal(certificate, &certificate.with_extension("key"));
    save(&requested.map_err(Failure::internal)?, certificate)
}

fn save(requested: &Requested, certificate: &Path) -> CliResult<PathBuf> {
    let key = certificate.with_extension("key");
    let request = certificate.with_extension("csr");
    for (path, pem, mode) in [(&key, &requested.key_pem, 0o600), (&request, &requested.request_pem, 0o644)] {
        replace_users_file(path, pem.as_bytes(), mode)
            .map_err(|error| Failure::internal(format!("cannot write {}: {error}", path.display())))?;
    }
    Ok(request)
}

/// Reads a node's identity from the certificate in its directory `home`, or else from the
/// certificate signing request there.
pub(crate) fn node_in(home: &Path) -> CliResult<NodeIdentity> {
    let certificate = home.join("node.crt");
    let reports = tls::check([&certificate]);
    let mut certified = reports.iter().flatten().filter_map(|report| report.identity.clone().ok());
    match (certified.next().or_else(|| tls::requested_identity(&home.join("node.csr"))), &reports) {
        (Some(Identity::Node(node)), _) => Ok(node),
        (_, Ok(_)) => Err(Failure::usage(format!("{} is not the certificate of a node", certificate.display()))),
        (_, Err(error)) => Err(Failure::usage(format!(
            "{error}; the node's id is read from its present certificate; copy it here from the node's host"
        ))),
    }
}

/// The paths of the existing `.csr` files next to the configuration files `nodes` and `client`.
pub(crate) fn beside(nodes: &[PathBuf], client: Option<&Path>) -> Vec<String> {
    let nodes = nodes.iter().map(|file| file.with_file_name("node.csr"));
    let requests = nodes.chain(client.map(|file| file.with_file_name("client.csr")));
    requests.filter(|request| request.exists()).map(|request| request.display().to_string()).collect()
}

/// Tells the user to have the CA sign the `.csr` files in `requests`, if there are any.
pub(crate) fn note_signing(requests: &[String], global: &Global) {
    if !requests.is_empty() {
        note(global, format_args!("first {}", signing(requests)));
    }
}

pub(crate) fn signing(requests: &[String]) -> String {
    format!(
        "have the authority sign {}, with the extensions that they ask for; save each certificate, followed by its \
         intermediates, beside its request as .crt",
        requests.join(", ")
    )
}
