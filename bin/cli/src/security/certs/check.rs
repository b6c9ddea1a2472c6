//! `graven certs check`: reports whether a node or a client could use the given certificate and key
//! files.

use std::fs::File;
use std::path::{Path, PathBuf};

use graven_net::tls::{self, Inspected, Leaves, UnixTime};
use serde_json::{Value, json};

use crate::error::{CliResult, ErrorCode, Failure};
use crate::{Global, out};

pub(crate) fn check(files: &[PathBuf], leaves: Leaves, global: &Global) -> CliResult {
    let now = UnixTime::now();
    let certificates: Vec<&PathBuf> = files.iter().filter(|file| !tls::is_key_file(file)).collect();
    if certificates.is_empty() {
        return Err(Failure::usage("the files hold only private keys; name each key after its certificate"));
    }
    let found = tls::inspect(certificates, leaves).map_err(Failure::usage)?;

    let mut flaws = Vec::new();
    for (at, inspected) in found.iter().enumerate() {
        let file = &inspected.report.file;
        let is_first = at == 0 || found[at - 1].report.file != *file;
        // If a CA certificate precedes the leaf certificate in its file, skip the key check. The
        // key would not match, but the real fault is the order of the certificates.
        let is_misordered = inspected.is_authority() && has_holder(file, &found);
        let keys = if is_first && !is_misordered { keys_of(file, files, &found) } else { Vec::new() };
        let key_flaw = || keys.iter().find_map(|key| tls::check_key(file, key).err()).map(|cause| cause.to_string());
        let flaw = inspected.flaw(now).or_else(key_flaw);

        let ok = if inspected.report.chain.is_some() { "ok, vouched for" } else { "ok" };
        let verdict = flaw.as_deref().unwrap_or(ok);
        out::print_result(global, &to_json(inspected, flaw.is_none(), verdict), || to_text(inspected, verdict))?;
        flaws.extend(flaw.map(|why| (file, why)));
    }

    let Some((file, why)) = flaws.first() else { return Ok(()) };
    let message = format!("{} cannot be used: {why}; see `graven certs --help`", file.display());
    Err(Failure::new(ErrorCode::Unauthenticated, message).with("unusable", flaws.len()))
}

/// The key files to compare with the certificate in `file`.
///
/// A key among `files` belongs to the nearest leaf certificate before it, or to the first leaf
/// certificate if none precedes it. If no key was given for `NAME.crt`, the `NAME.key` beside it is
/// used, provided that this user may read it. The contents of that file are not checked here.
fn keys_of(file: &Path, files: &[PathBuf], found: &[Inspected]) -> Vec<PathBuf> {
    let mut owner = files.iter().find(|file| has_holder(file, found)).or(found.last().map(|last| &last.report.file));
    let mut keys = Vec::new();
    for given in files {
        if has_holder(given, found) {
            owner = Some(given);
        } else if owner.is_some_and(|owner| owner == file) && tls::is_key_file(given) {
            keys.push(given.clone());
        }
    }

    let beside = file.with_extension("key");
    if keys.is_empty()
        && has_holder(file, found)
        && file.extension() == Some("crt".as_ref())
        && File::open(&beside).is_ok()
    {
        keys.push(beside);
    }
    keys
}

/// Whether `file` contains a leaf certificate, that is, one that is not a CA certificate.
fn has_holder(file: &Path, found: &[Inspected]) -> bool {
    found.iter().any(|one| one.report.file == file && !one.is_authority())
}

fn to_text(Inspected { report, subject, kind, scope, .. }: &Inspected, verdict: &str) -> String {
    let holder = report.identity.as_ref().map_or_else(|_| format!("{kind} {subject:?}"), ToString::to_string);
    let restriction = scope.as_ref().map(|scope| format!(", restricted to {scope}")).unwrap_or_default();
    format!("{}: {holder}{restriction}, until {}: {verdict}\n", report.file.display(), report.not_after)
}

fn to_json(Inspected { report, subject, kind, scope, .. }: &Inspected, is_usable: bool, verdict: &str) -> Value {
    json!({
        "file": report.file.display().to_string(),
        "kind": kind,
        "subject": subject,
        "cluster_id": report.cluster().map(|cluster| format!("{cluster:032x}")),
        "name": report.name(),
        "id": report.node(),
        "role": report.role().map(|role| role.name_with(scope.as_ref())),
        "not_before": report.not_before.to_string(),
        "not_after": report.not_after.to_string(),
        "expired": report.expired,
        "usable": is_usable,
        "verdict": verdict,
    })
}
