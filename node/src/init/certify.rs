//! Issues the certificates of nodes and clients. With an external certificate authority, writes
//! certificate signing requests instead.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use graven_net::tls::{self, Holder, Signer, Validity};

use super::{InitError, write_file};
use crate::disk::replace_file::replace_file;

/// The file in the certificate authority's directory that records when each node's newest
/// certificate expires, as lines `NAME UNIX_SECONDS`. It also covers nodes whose directories were
/// moved out of the cluster's directory.
const EXPIRIES_FILE: &str = "node-expiries";

/// Writes the key `STEM.key` and the certificate `STEM.crt` into `dir`. With an external
/// certificate authority, writes the signing request `STEM.csr` instead of the certificate.
pub(super) fn certify(
    dir: &Path,
    stem: &str,
    signer: &Signer,
    holder: &Holder,
    validity: Option<Validity>,
) -> Result<(), InitError> {
    let [key, certificate, request] = ["key", "crt", "csr"].map(|ending| dir.join(stem).with_extension(ending));
    if let Some(authority) = signer.authority() {
        return Ok(authority.issue(holder, validity)?.save(certificate, key)?);
    }

    let requested = holder.request()?;
    let write_key = || {
        let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&key)?;
        file.write_all(requested.key_pem.as_bytes())?;
        file.sync_all()
    };
    write_key().map_err(InitError::io("write", &key))?;
    write_file(&request, requested.request_pem.as_bytes())
}

/// Chooses and records the validity period of a new certificate for the node `name` of the cluster
/// in `dir`. The certificate expires at least a week before or after every other node's.
///
/// # Errors
/// The record in `dir/ca` cannot be written.
pub fn node_validity(dir: &Path, name: &str) -> Result<Validity, InitError> {
    let file = dir.join("ca").join(EXPIRIES_FILE);
    let recorded = fs::read_to_string(&file).unwrap_or_default();
    let lines = recorded.lines().filter_map(|line| line.split_once(' '));
    let mut expiries: BTreeMap<&str, u32> = lines.filter_map(|(node, at)| Some((node, at.parse().ok()?))).collect();
    let now = seconds_of(SystemTime::now());
    expiries.retain(|node, at| *node != name && *at > now);

    // Also read the expiry dates from the nodes' certificates, because earlier versions did not
    // write `EXPIRIES_FILE`.
    let homes = fs::read_dir(dir).into_iter().flatten().flatten();
    let reports = homes.filter_map(|home| tls::check([home.path().join("node.crt")]).ok()?.into_iter().next());
    let present = reports.filter(|report| report.name() != Some(name));
    let present = present.filter_map(|report| u32::try_from(report.not_after.0).ok());
    let others = present.chain(expiries.values().copied()).map(|at| UNIX_EPOCH + Duration::from_secs(at.into()));
    let validity = Validity::apart_from(&others.collect::<Vec<_>>());

    expiries.insert(name, seconds_of(validity.not_after));
    let text: String = expiries.iter().map(|(node, at)| format!("{node} {at}\n")).collect();
    replace_file(&file, text.as_bytes(), 0o644).map_err(InitError::io("write", &file))?;
    Ok(validity)
}

fn seconds_of(time: SystemTime) -> u32 {
    u32::try_from(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()).unwrap_or(u32::MAX)
}
