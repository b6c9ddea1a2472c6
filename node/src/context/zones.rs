//! This node's zone, and what its peers have reported about theirs.
//!
//! The zone comes from `graven.toml`. Without that setting it comes from the file `zone` in the
//! data directory, which `graven member add --zone` writes.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Mutex, MutexGuard};
use std::{fs, io};

use graven_net::lock::lock;
use graven_protocol::zones::check_zone;
use graven_raft::NodeId;
use graven_replica::Placement;
use tracing::warn;

use crate::config::NodeConfig;
use crate::disk::replace_file::replace_file;

#[derive(Debug)]
pub(crate) struct Zones {
    own: Mutex<Option<String>>,
    /// Held while the file `zone` is written. It is separate from the lock of `own`, so that
    /// readers do not wait for the disk.
    writing: Mutex<()>,
    peers: Mutex<BTreeMap<NodeId, Placement>>,
}

impl Zones {
    pub(crate) fn load(config: &NodeConfig) -> Zones {
        let own = config.zone.clone().or_else(|| read_assigned(&config.data_dir));
        Zones { own: Mutex::new(own), writing: Mutex::default(), peers: Mutex::default() }
    }

    pub(crate) fn own(&self) -> Option<String> {
        lock(&self.own).clone()
    }

    /// The last reported zones by node id, also of peers that are down.
    pub(crate) fn peers(&self) -> MutexGuard<'_, BTreeMap<NodeId, Placement>> {
        lock(&self.peers)
    }

    /// Stores this node's zone durably. Blocks on the disk.
    pub(crate) fn assign(&self, data_dir: &Path, zone: String) -> io::Result<()> {
        let _writing = lock(&self.writing);
        replace_file(&data_dir.join(FILE), format!("{zone}\n").as_bytes(), 0o644)?;

        *lock(&self.own) = Some(zone);
        Ok(())
    }
}

fn read_assigned(data_dir: &Path) -> Option<String> {
    let path = data_dir.join(FILE);
    let zone = match fs::read_to_string(&path) {
        Ok(text) => check_zone(text.trim()).map(|()| text.trim().to_owned()),
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => return None,
        Err(cause) => Err(format!("cannot be read: {cause}")),
    };

    zone.inspect_err(|why| warn!("{} {why}; set `zone` in graven.toml", path.display())).ok()
}

const FILE: &str = "zone";
