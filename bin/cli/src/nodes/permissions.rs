//! Finds the files of a node that its user may not use, and the command that mends that.
//!
//! A denied permission can surface as nearly any failure of a start, also as damage. So the files
//! are checked after a failure, instead of judging by the error.

use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use graven_node::config::NodeConfig;
use rustix::fs::Access;
use rustix::io::Errno;
use rustix::process::{getegid, geteuid};

use crate::context::quoted;
use crate::error::Failure;

/// The user whose permissions are checked.
#[derive(Debug, Clone, Copy)]
pub(crate) enum User {
    ThisProcess,
    /// Another user, who is assumed to be in this group only.
    Other {
        uid: u32,
        gid: u32,
    },
}

/// A file or directory that a user may not use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Denied {
    pub(crate) what: String,
    pub(crate) advice: String,
}

impl User {
    /// The node's user as its files show it, if this process is root and that user is not.
    pub(crate) fn owner_for_root(config: &NodeConfig) -> Option<User> {
        let places = [Some(config.data_dir.as_path()), config.file.parent()];
        let mut found = places.into_iter().flatten().filter_map(|dir| fs::metadata(dir).ok());
        let owned = found.find(|found| found.uid() != 0).filter(|_| geteuid().is_root())?;
        Some(User::Other { uid: owned.uid(), gid: owned.gid() })
    }

    /// Checks the files that a node needs in order to start.
    pub(crate) fn check_node(self, config: &NodeConfig) -> Option<Denied> {
        let tls = &config.tls;
        let files = [&config.file, &tls.ca, &tls.certificate, &tls.key];
        files.into_iter().find_map(|file| self.check_file(file)).or_else(|| self.check_data(&config.data_dir))
    }

    /// Checks that a file may be read.
    pub(crate) fn check_file(self, file: &Path) -> Option<Denied> {
        let blocked = self.blocked(file, Access::READ_OK)?;
        self.describe(&blocked, (blocked == file).then_some(file))
    }

    /// Checks that a data directory and its files may be read and written.
    pub(crate) fn check_data(self, dir: &Path) -> Option<Denied> {
        self.check_directory(dir, Access::READ_OK | Access::WRITE_OK)
    }

    /// Checks that a data directory and its files may be read.
    pub(crate) fn check_readable(self, dir: &Path) -> Option<Denied> {
        self.check_directory(dir, Access::READ_OK)
    }

    fn check_directory(self, dir: &Path, access: Access) -> Option<Denied> {
        let blocked = self.blocked(dir, access | Access::EXEC_OK).or_else(|| {
            let entries = fs::read_dir(dir).ok()?.flatten().map(|entry| entry.path());
            entries.filter(|path| path.is_file() && self.is_denied(path, access)).min()
        })?;
        self.describe(&blocked, blocked.starts_with(dir).then_some(dir))
    }

    /// `path` if access to it is denied, or else the directory above it that may not be entered.
    fn blocked(self, path: &Path, access: Access) -> Option<PathBuf> {
        let visible = path.ancestors().find(|path| path.exists())?;
        self.is_denied(path, access).then(|| visible.to_owned())
    }

    fn is_denied(self, path: &Path, access: Access) -> bool {
        match self {
            User::ThisProcess => rustix::fs::access(path, access) == Err(Errno::ACCESS),
            User::Other { uid, gid } => fs::metadata(path).is_ok_and(|found| !permits(&found, uid, gid, access)),
        }
    }

    /// `own` is the node's file or directory that contains `blocked`. It is `None` if `blocked` is
    /// further up, where it may hold the files of other programs too.
    fn describe(self, blocked: &Path, own: Option<&Path>) -> Option<Denied> {
        let (uid, gid) = match self {
            User::ThisProcess => (geteuid().as_raw(), getegid().as_raw()),
            User::Other { uid, gid } => (uid, gid),
        };
        let owner = fs::metadata(blocked).ok()?.uid();
        let what = format!("permission denied: user {uid} may not use {}, of user {owner}", blocked.display());

        // `chown -R` does not follow a link.
        let target = own.unwrap_or(blocked);
        let target = if target.is_symlink() { fs::canonicalize(target).ok()? } else { target.to_owned() };
        let command = if owner == uid {
            format!("`chmod -R u+rwX {}`", quoted(&target))
        } else {
            format!("`chown -R {uid}:{gid} {}` as root", quoted(&target))
        };

        let condition = if own.is_some() { "" } else { " and that directory is only for this node" };
        Some(Denied { what, advice: format!("if {uid} is the node's user{condition}, run {command}") })
    }
}

fn permits(found: &Metadata, uid: u32, gid: u32, access: Access) -> bool {
    let shift = if found.uid() == uid {
        6
    } else if found.gid() == gid {
        3
    } else {
        0
    };
    let wanted = [(Access::READ_OK, 4), (Access::WRITE_OK, 2), (Access::EXEC_OK, 1)];
    wanted.into_iter().all(|(kind, bit)| !access.contains(kind) || (found.mode() >> shift) & bit != 0)
}

impl Denied {
    /// The error of a command that has failed with `cause`.
    pub(crate) fn failure(&self, cause: impl std::fmt::Display) -> Failure {
        Failure::config(format!("{}; {} (the error was: {cause})", self.what, self.advice))
    }
}
