//! Keeps the `endpoints` of a `client.toml` up to date with the cluster's membership.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::Path;

use graven_net::client::MemberEntry;
use graven_net::text_file;

use super::error::CliResult;
use super::out::note;
use super::{Global, context};

/// Rewrites the client file that this command uses, after the members have changed from `before` to
/// `after`. A member whose address has not changed keeps its address from the file, which may be a
/// NAT address.
pub(crate) fn follow_members(before: &[MemberEntry], after: &[MemberEntry], global: &Global) -> CliResult {
    let file = context::client_file(global.client.as_deref())?;
    let known = context::client_config(global)?.endpoints;
    let endpoint = |member: &MemberEntry| {
        let has_moved = !before.iter().any(|old| old.name == member.name && old.address == member.address);
        (member.name.clone(), known.get(&member.name).filter(|_| !has_moved).unwrap_or(&member.address).clone())
    };
    let endpoints: BTreeMap<String, String> = after.iter().map(endpoint).collect();

    // Detects two members that have swapped addresses. The client file is not rewritten in that
    // case: if the swap was a mistake, the leader corrects the membership, but nothing would
    // correct the file.
    let is_swap = endpoints.iter().any(|(name, address)| {
        known.iter().any(|(other, old)| other != name && old == address && endpoints.contains_key(other))
    });
    if endpoints != known && !endpoints.is_empty() {
        let line = endpoints_line(endpoints);
        if is_swap {
            note(global, format_args!("if the nodes have swapped addresses, {} should say {line}", file.display()));
            return Ok(());
        }
        match rewrite(&file, &line) {
            Ok(()) => note(global, format_args!("{} has the new endpoints", file.display())),
            Err(cause) => note(global, format_args!("cannot change {}: {cause}; it should say {line}", file.display())),
        }
    }
    Ok(())
}

pub(crate) fn endpoints_line(endpoints: BTreeMap<String, String>) -> String {
    format!("endpoints = {}", toml::Value::from(endpoints))
}

/// Replaces the endpoints in `file` with `line`. The file's comments are preserved if the endpoints
/// were on one line.
fn rewrite(file: &Path, line: &str) -> io::Result<()> {
    let text = text_file::decode(fs::read(file)?).map_err(|(_, why)| io::Error::other(why))?;
    let mut wanted: toml::Table = text.parse().map_err(io::Error::other)?;
    wanted.extend(line.parse::<toml::Table>().map_err(io::Error::other)?);

    let replaced = |old: &str| format!("{}\n", if old.trim_start().starts_with("endpoints") { line } else { old });
    let edited: String = text.lines().map(replaced).collect();
    let text =
        if edited.parse::<toml::Table>().is_ok_and(|table| table == wanted) { edited } else { wanted.to_string() };
    replace_file(file, text.as_bytes(), 0o644)
}

/// Replaces a file, or the target of a link, atomically and durably. Preserves the file's mode and,
/// if possible, its owner. A new file gets `mode`.
pub(crate) fn replace_file(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let path = fs::canonicalize(path)
        .or_else(|cause| if cause.kind() == ErrorKind::NotFound { Ok(path.to_owned()) } else { Err(cause) })?;
    let fresh = path.with_extension("new");
    let before = fs::metadata(&path).ok();
    let _ = fs::remove_file(&fresh);
    let mut file = fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(before.as_ref().map_or(mode, |metadata| metadata.mode()))
        .open(&fresh)?;
    if let Some(before) = before {
        let _ = fchown(&file, Some(before.uid()), Some(before.gid()));
    }

    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&fresh, &path)?;
    fs::File::open(path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new(".")))?.sync_all()
}
