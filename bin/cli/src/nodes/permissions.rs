//! Reports a call that the kernel has denied, with the command that mends the permissions.
//!
//! Only `EACCES` or `EPERM` from the failed call counts as a denial. The owners of files only
//! select the command.

use std::error::Error;
use std::fmt::Display;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use graven_net::tls::TlsError;
use graven_node::internals::denial_in;
use rustix::process::{getegid, geteuid};

use crate::context::quoted;
use crate::error::Failure;

/// A file or directory that the calling thread's user may not use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Denied {
    pub(crate) what: String,
    pub(crate) advice: String,
}

impl Denied {
    /// The denial behind `error`, which a call on `file` has returned; `None` for another cause.
    pub(crate) fn of_file(file: &Path, error: &(dyn Error + 'static)) -> Option<Denied> {
        denial_in(error)?;
        Some(Denied::describe(file, file.display()))
    }

    /// Like [`Denied::of_file`], for a call on the data directory `dir` or on a file in it.
    pub(crate) fn of_data(dir: &Path, error: &(dyn Error + 'static)) -> Option<Denied> {
        denial_in(error)?;
        Some(Denied::describe(dir, format_args!("{} or a file in it", dir.display())))
    }

    /// Like [`Denied::of_file`], for the certificate or key that `error` names.
    pub(crate) fn of_tls(error: &TlsError) -> Option<Denied> {
        let TlsError::Read { file, cause } = error else { return None };
        Denied::of_file(file, cause)
    }

    /// The error of a command that has failed with `cause`.
    pub(crate) fn failure(&self, cause: impl Display) -> Failure {
        Failure::config(format!("{}; {} (the error was: {cause})", self.what, self.advice))
    }

    fn describe(path: &Path, subject: impl Display) -> Denied {
        let uid = geteuid().as_raw();
        let gid = getegid().as_raw();

        // If `path` cannot be seen, this user may not enter a directory above it. That directory
        // may also hold the files of other programs.
        let visible = path.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
        let condition = if visible == path { "" } else { " and that directory is only for this node" };

        // `chown -R` does not follow a link.
        let linked = if visible.is_symlink() { fs::canonicalize(visible).ok() } else { None };
        let target = quoted(linked.as_deref().unwrap_or(visible));
        let command = if owns_all(uid, visible) {
            format!("`chmod -R u+rwX {target}`; if that does not help, check `lsattr` and the security policy")
        } else {
            format!("`chown -R {uid}:{gid} {target}` as root")
        };

        Denied {
            what: format!("permission denied: user {uid} may not use {subject}"),
            advice: format!("if {uid} is the node's user{condition}, run {command}"),
        }
    }
}

/// Whether `path`, and all entries if it is a directory, belong to the user `uid`.
fn owns_all(uid: u32, path: &Path) -> bool {
    let entries = fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut found = entries.chain([path.to_owned()]).filter_map(|path| fs::metadata(path).ok());
    found.all(|found| found.uid() == uid)
}
