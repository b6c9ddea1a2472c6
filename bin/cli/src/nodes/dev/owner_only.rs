//! The setting that keeps the host's other users out of a development cluster.

use std::fs;

use graven_net::text_file;
use graven_node::init::Setting;
use graven_node::internals::replace_users_file;

use super::home::Home;
use crate::Global;
use crate::error::{CliResult, Failure};
use crate::out::{note, warn};

const SECTION: &str = "limits";
const KEY: &str = "plain_owner_only";

/// The setting for a new cluster. `None` on a system that cannot obey it.
pub(super) fn setting() -> Option<Setting> {
    cfg!(target_os = "linux").then(|| Setting { key: format!("{SECTION}.{KEY}"), value: true.into() })
}

/// Turns the setting on for each node that has `http.plain` and does not mention it.
pub(super) fn add_missing_setting(home: &Home, global: &Global) -> CliResult {
    if setting().is_none() {
        warn("on this system, every user can reach HTTP and Kafka ports that have http.plain");
        return Ok(());
    }

    for file in (0..home.record.nodes).map(|index| home.config_file(index)) {
        // The node itself reports a file that cannot be used.
        let Some(text) = fs::read_to_string(&file).ok().filter(|text| lacks_setting(text) == Some(true)) else {
            continue;
        };

        let shown = file.display();
        let edited = with_setting(&text);
        if lacks_setting(&edited) != Some(false) {
            return Err(Failure::config(format!(
                "{shown} lacks {SECTION}.{KEY}; set it to true, or false for all users"
            )));
        }
        replace_users_file(&file, edited.as_bytes(), 0o644)
            .map_err(|cause| Failure::io(format_args!("write {shown}"), &cause))?;
        note(global, format_args!("set {SECTION}.{KEY} in {shown}, so that other users are kept out"));
    }
    Ok(())
}

/// Whether a configuration has `http.plain` but not the setting. `None` if it is no TOML.
fn lacks_setting(text: &str) -> Option<bool> {
    let table: toml::Table = text_file::parse_toml(text).ok()?;
    let value = |section: &str, key: &str| table.get(section)?.get(key)?.as_bool();
    Some(value("http", "plain") == Some(true) && value(SECTION, KEY).is_none())
}

/// Adds the setting, and keeps the user's comments.
fn with_setting(text: &str) -> String {
    let heading = format!("[{SECTION}]");
    let setting = format!("{KEY} = true");

    let mut lines: Vec<&str> = text.lines().collect();
    match lines.iter().position(|line| line.trim_start().starts_with(&heading)) {
        Some(at) => lines.insert(at + 1, &setting),
        None => lines.extend(["", &heading, &setting]),
    }
    lines.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_setting_is_added_unless_the_user_has_decided() {
        let plain = "[http]\nplain = true\n";
        for text in [plain.to_owned(), format!("[limits] # mine\nconnections = 9\n{plain}")] {
            assert_eq!(lacks_setting(&text), Some(true), "{text}");
            assert_eq!(lacks_setting(&with_setting(&text)), Some(false), "{text}");
        }
        assert_eq!(lacks_setting(&format!("{plain}[limits]\nplain_owner_only = false")), Some(false));
    }
}
