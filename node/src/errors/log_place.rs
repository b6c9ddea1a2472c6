//! Builds the shell command that shows this node's diagnostic output on its host. Error messages
//! about a node that has exited suggest this command.

use std::fs::{self, File};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::config::NodeConfig;
use crate::render::quoted;

/// Environment variable with the file that receives the node's stderr. `graven dev` sets this
/// variable.
pub const STDERR_FILE: &str = "GRAVEN_STDERR_FILE";

/// A shell command that prints the last lines of this node's diagnostic output; `None` if the
/// output goes to a terminal or an unknown destination.
pub(crate) fn command(config: &NodeConfig) -> Option<String> {
    let tail = |file: &Path| format!("tail -n 5 {}", quoted(file));
    if let Some(file) = &config.log.file {
        return Some(tail(file));
    }
    if let Some(file) = std::env::var_os(STDERR_FILE) {
        return Some(tail(Path::new(&file)));
    }
    let journal = std::env::var("JOURNAL_STREAM").ok()?;
    let stderr = File::from(std::io::stderr().as_fd().try_clone_to_owned().ok()?).metadata().ok()?;
    // Checks that stderr really is the journal: a child process inherits `JOURNAL_STREAM` even if
    // its stderr goes elsewhere.
    if journal != format!("{}:{}", stderr.dev(), stderr.ino()) {
        return None;
    }
    of_unit(&fs::read_to_string("/proc/self/cgroup").ok()?)
}

/// The `journalctl` command for this process's systemd unit, given the contents of
/// `/proc/self/cgroup`. `None` if the process is not in a service.
fn of_unit(cgroups: &str) -> Option<String> {
    // The unit's path is in the `name=systemd` line under cgroup v1, and in the `0::` line under
    // v2. v1 is tried first, because a v1 host may also have a `0::` line without the unit.
    let of_systemd = cgroups.lines().find_map(|line| Some(line.split_once(":name=systemd:")?.1));
    let group = of_systemd.or_else(|| cgroups.lines().find_map(|line| line.strip_prefix("0::")));
    let (above, unit) = group?.rsplit_once('/')?;
    let user = if above.contains("/user@") { "--user " } else { "" };
    unit.ends_with(".service").then(|| format!("journalctl {user}-u {} -n 5", unit.trim_end_matches(".service")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_journal_is_that_of_the_unit() {
        let shown = |cgroups: &str| of_unit(cgroups).unwrap_or_default();
        let unit = "/system.slice/system-graven.slice/graven@n1.service";
        assert_eq!(shown(&format!("0::{unit}\n")), "journalctl -u graven@n1 -n 5");
        assert_eq!(shown(&format!("4:cpu:/\n1:name=systemd:{unit}\n0::{unit}\n")), "journalctl -u graven@n1 -n 5");
        let of_user = "0::/user.slice/user-1000.slice/user@1000.service/app.slice/log.service";
        assert_eq!(shown(of_user), "journalctl --user -u log -n 5");
        assert_eq!(shown("0::/user.slice/user-0.slice/session-4.scope\n"), "");
        assert_eq!(shown("0::/\n"), "");
    }
}
