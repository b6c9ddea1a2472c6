//! Child processes that behave the same however the tests were started: by `nohup`, in the
//! background of a script, as a service, or from a developer's shell.

use std::ffi::OsStr;
use std::process::{Command, Stdio};
use std::{env, fs};

use rustix::fs::Mode;
use rustix::process::{Signal, umask};

use super::watchdog::{DEADLINE_VARIABLE, watch};

/// Settings of the tests themselves, which children keep.
const KEPT: [&str; 3] = ["GRAVEN_LONG", "GRAVEN_NO_SKIP", DEADLINE_VARIABLE];
const REMOVED_PREFIXES: [&str; 4] = ["GRAVEN_", "WATCHDOG_", "LC_", "CLICOLOR"];
const REMOVED: [&str; 10] = [
    // Set by systemd.
    "NOTIFY_SOCKET",
    "JOURNAL_STREAM",
    // These change the language and layout of messages.
    "LANGUAGE",
    "COLUMNS",
    "NO_COLOR",
    // These change the behaviour of shells and tools.
    "BASH_ENV",
    "CDPATH",
    "POSIXLY_CORRECT",
    "SHELLOPTS",
    "TAR_OPTIONS",
];
/// Signals 1 to 31 in a mask. The C library reserves some higher ones, and may leave them ignored.
const STANDARD_SIGNALS: u64 = (1 << 31) - 1;

/// A replacement for [`Command::new`]. The child gets default signal dispositions, an empty signal
/// mask, the umask 022, no stdin, and no environment variable that would change a test's result.
/// Also starts the deadline of the test.
pub fn isolated(program: impl AsRef<OsStr>) -> Command {
    watch();
    umask(Mode::WGRP | Mode::WOTH);
    let program = program.as_ref();
    // A missing program is not wrapped, so that its `spawn` fails as usual.
    let mut command = if has_altered_signals() && is_installed(program) {
        // Resetting signals between `fork` and `exec` would need unsafe code.
        let mut wrapper = Command::new("/usr/bin/env");
        wrapper.arg("--default-signal").arg(program);
        wrapper
    } else {
        Command::new(program)
    };
    for (name, _) in env::vars_os() {
        if name.to_str().is_some_and(is_removed) {
            command.env_remove(name);
        }
    }
    command.env("LANG", "C.UTF-8").stdin(Stdio::null());
    command
}

/// Whether a child of this thread would inherit an ignored or blocked signal. Rust's runtime
/// ignores SIGPIPE, but resets it for children.
fn has_altered_signals() -> bool {
    let status = fs::read_to_string("/proc/thread-self/status").unwrap_or_default();
    let mask = |field: &str| {
        let digits = status.lines().find_map(|line| line.strip_prefix(field));
        digits.and_then(|digits| u64::from_str_radix(digits.trim(), 16).ok()).unwrap_or(0) & STANDARD_SIGNALS
    };
    let pipe = 1 << (Signal::PIPE.as_raw() - 1);
    mask("SigIgn:") & !pipe != 0 || mask("SigBlk:") != 0
}

fn is_installed(program: &OsStr) -> bool {
    // An absolute path replaces the directory that it is joined to.
    env::split_paths(&env::var_os("PATH").unwrap_or_default()).any(|dir| dir.join(program).is_file())
}

fn is_removed(name: &str) -> bool {
    let is_proxy = ["http_proxy", "https_proxy", "all_proxy"].iter().any(|proxy| name.eq_ignore_ascii_case(proxy));
    let has_prefix = REMOVED_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    (is_proxy || has_prefix || REMOVED.contains(&name)) && !KEPT.contains(&name)
}
