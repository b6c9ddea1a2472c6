//! Finds the files that root's `doctor` can use, but the node's own user cannot.
//!
//! A thread takes that user's ids and groups, and asks the kernel. So access control lists and
//! closed directories above the files count too. Only Linux lets a single thread change its user.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;

use graven_node::certificate;
use graven_node::config::NodeConfig;
use graven_node::internals::ProcessStatus;
use graven_replica::features::archive::table::FileId;
use graven_snapshot::{RELEASED_FILE, body};
use rustix::fs::{Access, Gid, Uid};
use rustix::process::geteuid;
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

use crate::nodes::permissions::Denied;

/// The first file that the kernel denies to the owner of the node's directory. `None` also if this
/// process is not root, or the owner is. `pid` is the node's process, if it runs.
pub(super) fn denied_to_owner(config: &NodeConfig, pid: Option<u32>) -> Option<Denied> {
    let owner = Owner::of(config, pid)?;
    let check = || {
        owner.assume().ok()?;
        check_files(config)
    };
    std::thread::scope(|scope| std::thread::Builder::new().spawn_scoped(scope, check).ok()?.join().ok()?)
}

/// The node's user.
struct Owner {
    uid: u32,
    gid: u32,
    groups: Vec<u32>,
}

impl Owner {
    fn of(config: &NodeConfig, pid: Option<u32>) -> Option<Owner> {
        if !geteuid().is_root() {
            return None;
        }
        let places = [Some(config.data_dir.as_path()), config.file.parent()];
        let mut found = places.into_iter().flatten().filter_map(|dir| fs::metadata(dir).ok());
        let dir = found.find(|found| found.uid() != 0)?;

        // A service manager may add groups that the user database does not list.
        let running = pid.and_then(Owner::of_process).filter(|user| user.uid == dir.uid());
        let stopped = || Owner { uid: dir.uid(), gid: dir.gid(), groups: Vec::new() };
        Some(running.or_else(|| Owner::in_database(dir.uid())).unwrap_or_else(stopped))
    }

    fn of_process(pid: u32) -> Option<Owner> {
        let status = ProcessStatus::read(pid)?;
        let field = |name| status.field(name).map(numbers);
        Some(Owner { uid: *field("Uid")?.first()?, gid: *field("Gid")?.first()?, groups: field("Groups")? })
    }

    /// Asks `id`, which also knows users from a directory service. It prints the primary group
    /// first, and nothing for an unknown user.
    fn in_database(uid: u32) -> Option<Owner> {
        let output = Command::new("id").args(["-G", &uid.to_string()]).output().ok()?;
        let groups = numbers(&String::from_utf8_lossy(&output.stdout));
        Some(Owner { uid, gid: *groups.first()?, groups })
    }

    /// Makes the calling thread this user, for the rest of its life.
    fn assume(&self) -> io::Result<()> {
        let uid = Uid::from_raw(self.uid);
        let gid = Gid::from_raw(self.gid);
        let groups: Vec<Gid> = self.groups.iter().copied().map(Gid::from_raw).collect();

        set_thread_groups(&groups)?;
        set_thread_res_gid(gid, gid, gid)?;
        Ok(set_thread_res_uid(uid, uid, uid)?)
    }
}

fn numbers(text: &str) -> Vec<u32> {
    text.split_whitespace().filter_map(|word| word.parse().ok()).collect()
}

fn check_files(config: &NodeConfig) -> Option<Denied> {
    let of_config = || Denied::of_file(&config.file, &fs::File::open(&config.file).err()?);
    let of_tls = || Denied::of_tls(&certificate::load(config).err()?);
    of_config().or_else(of_tls).or_else(|| check_data(&config.data_dir))
}

fn check_data(dir: &Path) -> Option<Denied> {
    let check = |path: &Path, access| Denied::of_data(dir, &io::Error::from(rustix::fs::access(path, access).err()?));

    check(dir, Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK).or_else(|| {
        let mut entries = fs::read_dir(dir).ok()?.flatten();
        entries.find_map(|entry| check(&entry.path(), needed_access(entry.file_name().to_str()?)?))
    })
}

/// The access that a node needs to a file in its data directory; `None` if the file is not one
/// that it must open.
fn needed_access(name: &str) -> Option<Access> {
    let is_number = |text: &str| u64::from_str_radix(text, 16).is_ok();
    let is_segment = name.strip_suffix(".seg").is_some_and(|id| id.len() == 16 && is_number(id));
    let is_immutable = name.strip_prefix("checkpoint-").is_some_and(is_number)
        || body::id_of(name).is_some()
        || FileId::of_name(name).or(FileId::of_index_name(name)).is_some();

    if is_segment || ["LOCK", "cut", RELEASED_FILE].contains(&name) {
        Some(Access::READ_OK | Access::WRITE_OK)
    } else if is_immutable || ["recovering", "cold-copy"].contains(&name) {
        Some(Access::READ_OK)
    } else {
        None
    }
}
