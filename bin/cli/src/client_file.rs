//! Keeps the `endpoints` of a `client.toml` up to date with the cluster's membership.
//!
//! A command that changes the members calls [`follow_members`] afterwards. The rewrite is best
//! effort: if the file cannot be written, the user is told which line it should have.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;

use graven_net::client::MemberEntry;
use graven_net::text_file;
use graven_node::internals::replace_users_file;

use super::error::CliResult;
use super::out::note;
use super::{Global, context};

/// Addresses by node name.
type Endpoints = BTreeMap<String, String>;

/// Rewrites the client file that this command uses, after the members have changed from `before` to
/// `after`.
pub(crate) fn follow_members(before: &[MemberEntry], after: &[MemberEntry], global: &Global) -> CliResult {
    let file = context::client_file(global.client.as_deref())?;
    let in_file = context::client_config(global)?.endpoints;
    let endpoints = updated_endpoints(&in_file, before, after);
    if endpoints == in_file || endpoints.is_empty() {
        return Ok(());
    }

    let is_swap = has_swapped_addresses(&in_file, &endpoints);
    let line = endpoints_line(endpoints);
    if is_swap {
        // One member has taken another member's old address, which may be a mistake. Leave the file
        // unchanged: the leader corrects such a mistake in the membership, but nothing would
        // correct it in this file.
        note(global, format_args!("if the nodes have swapped addresses, {} should say {line}", file.display()));
        return Ok(());
    }

    match rewrite(&file, &line) {
        Ok(()) => note(global, format_args!("{} has the new endpoints", file.display())),
        Err(cause) => note(global, format_args!("cannot change {}: {cause}; it should say {line}", file.display())),
    }
    Ok(())
}

/// The client file's endpoints after the members have changed from `before` to `after`. A member
/// that has not moved keeps its address from the file, which may be a NAT address.
fn updated_endpoints(in_file: &Endpoints, before: &[MemberEntry], after: &[MemberEntry]) -> Endpoints {
    let mut endpoints = Endpoints::new();
    for member in after {
        let is_unchanged = before.iter().any(|old| old.name == member.name && old.address == member.address);
        let address = match in_file.get(&member.name) {
            Some(address) if is_unchanged => address,
            _ => &member.address,
        };
        endpoints.insert(member.name.clone(), address.clone());
    }
    endpoints
}

/// Whether a member has taken the old address of another node that is still a member.
fn has_swapped_addresses(old: &Endpoints, new: &Endpoints) -> bool {
    new.iter().any(|(name, address)| {
        old.iter().any(|(other, old_address)| other != name && old_address == address && new.contains_key(other))
    })
}

pub(crate) fn endpoints_line(endpoints: Endpoints) -> String {
    format!("endpoints = {}", toml::Value::from(endpoints))
}

/// Replaces the endpoints in `file` with `line`. The file's comments are preserved if the endpoints
/// were on one line.
fn rewrite(file: &Path, line: &str) -> io::Result<()> {
    let text = text_file::decode(fs::read(file)?).map_err(|(_, why)| io::Error::other(why))?;
    let mut wanted: toml::Table = text_file::parse_toml(&text).map_err(|(_, why)| io::Error::other(why))?;
    wanted.extend(line.parse::<toml::Table>().map_err(io::Error::other)?);

    // Try to replace only the `endpoints` line. If the edited text does not parse to the wanted
    // settings, generate the whole file anew.
    let replaced = |old: &str| format!("{}\n", if old.trim_start().starts_with("endpoints") { line } else { old });
    let edited: String = text.lines().map(replaced).collect();
    let is_correct = edited.parse::<toml::Table>().is_ok_and(|table| table == wanted);
    let text = if is_correct { edited } else { wanted.to_string() };
    replace_users_file(file, text.as_bytes(), 0o644)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

    use super::*;

    #[test]
    fn a_rewritten_file_keeps_its_mode() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("client.toml");

        // 0o666 shows that the mode is set explicitly: any usual umask would clear some of its
        // bits.
        for mode in [0o600, 0o666] {
            fs::write(&file, "endpoints = {}\n").expect("a file");
            fs::set_permissions(&file, fs::Permissions::from_mode(mode)).expect("a mode");
            rewrite(&file, r#"endpoints = { n1 = "127.0.0.1:1" }"#).expect("a rewrite");
            assert_eq!(fs::metadata(&file).expect("a file").mode() & 0o777, mode);
        }
    }
}
