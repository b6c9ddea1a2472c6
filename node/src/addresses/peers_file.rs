//! `peers.toml` beside `graven.toml`: the last known addresses of the other nodes, for a node that
//! cannot read these addresses from its own log.
//!
//! The file is only a hint: certificates authenticate the peers, and the log's checksum chain
//! verifies the entries fetched from them. At worst, a missing or wrong file keeps a damaged node
//! from finding its peers.
//!
//! If all nodes move at once, the log has only their old addresses. An operator then writes the new
//! addresses into this file.

use std::path::{Path, PathBuf};

use graven_net::peer::{Roster, RosterEntry};
use graven_net::{task, text_file};
use graven_raft::NodeId;
use graven_replica::membership::{Member, Members};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tracing::warn;

use crate::config::NodeConfig;
use crate::context::NodeContext;
use crate::disk::replace_file::replace_file;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Peer {
    pub(crate) name: String,
    pub(crate) id: u64,
    /// Address on which the node listens for clients.
    pub(crate) address: String,
    /// Address on which the node listens for peers; empty if an earlier version of graven wrote
    /// `peers.toml`.
    #[serde(default)]
    pub(crate) peer_address: String,
}

/// Members that an operator has moved by editing `peers.toml`: at startup, their addresses in that
/// file differed from those in the log.
///
/// The file's addresses take precedence until a leader has written the new addresses into the log.
#[derive(Debug, Clone, Default)]
pub(crate) struct MovedPeers(Vec<MovedPeer>);

#[derive(Debug, Clone)]
struct MovedPeer {
    to: Peer,
    /// The member's address for peers, as the log had it at startup.
    old_peer_address: String,
    /// The member's address for clients, as the log had it at startup.
    old_client_address: String,
}

impl MovedPeers {
    /// Finds the members whose addresses in `peers.toml` (`file`) differ from those in the log.
    pub(crate) fn find(file: Vec<Peer>, members: &Members) -> MovedPeers {
        let moved = file.into_iter().filter_map(|mut peer| {
            let member = members.by_id(peer.id).filter(|member| member.name == peer.name)?;
            if peer.peer_address.is_empty() {
                peer.peer_address = infer_moved_address(&member.client_address, &peer.address, &member.peer_address)?;
            }
            let has_moved = member.peer_address != peer.peer_address || member.client_address != peer.address;
            has_moved.then(|| MovedPeer {
                to: peer,
                old_peer_address: member.peer_address.clone(),
                old_client_address: member.client_address.clone(),
            })
        });
        MovedPeers(moved.collect())
    }

    /// Returns the members, with their new addresses, whose address change in `peers.toml` is not
    /// yet in the cluster's membership.
    pub(crate) fn still_moved<'a>(&'a self, members: &'a Members) -> impl Iterator<Item = &'a Peer> {
        let is_old = |moved: &&MovedPeer| {
            let now = members.by_id(moved.to.id).map(|member| (&member.peer_address, &member.client_address));
            now == Some((&moved.old_peer_address, &moved.old_client_address))
        };
        self.0.iter().filter(is_old).map(|moved| &moved.to)
    }
}

/// A node has a peer address and a client address. Given that one of them moved from `from` to
/// `to`, this function guesses the new value of the `other` address. It assumes the same host and
/// an unchanged distance between the two port numbers.
pub(crate) fn infer_moved_address(from: &str, to: &str, other: &str) -> Option<String> {
    let port = |address: &str| address.rsplit_once(':')?.1.parse::<i32>().ok();
    let (host, _) = to.rsplit_once(':')?;
    let port = u16::try_from(port(to)? + port(other)? - port(from)?).ok()?;
    Some(format!("{host}:{port}"))
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct File {
    #[serde(default)]
    node: Vec<Peer>,
}

/// The cluster's current members, except node `id`.
pub(crate) fn others(members: &Members, id: u64) -> Vec<Peer> {
    let peer = |member: &Member| Peer {
        name: member.name.clone(),
        id: member.id,
        address: member.client_address.clone(),
        peer_address: member.peer_address.clone(),
    };
    members.present().filter(|member| member.id != id).map(peer).collect()
}

/// The current members except node `id`, with the leader first. Only the leader has a new file, and
/// asking another node first costs round trips, or a timeout if that node is down.
pub(crate) fn others_from_leader(members: &Members, id: u64, leader: Option<NodeId>) -> Vec<Peer> {
    let mut peers = others(members, id);
    peers.sort_by_key(|peer| Some(NodeId(peer.id)) != leader);
    peers
}

/// Converts the current members to the roster that the peer transport uses.
pub(crate) fn roster_of(members: &Members) -> Roster {
    let entry = |member: &Member| {
        let entry = RosterEntry {
            name: member.name.clone(),
            address: member.peer_address.clone(),
            incarnation: member.incarnation(),
        };
        (NodeId(member.id), entry)
    };
    Roster { members: members.present().map(entry).collect(), newest: NodeId(members.newest_id()) }
}

/// The nodes listed in `peers.toml`; none if the file is missing or invalid.
pub(crate) fn read(config: &NodeConfig) -> Vec<Peer> {
    let path = path(config);
    let text = match std::fs::read(&path) {
        Ok(bytes) if bytes.len() <= FILE_BYTES_MAX => text_file::decode(bytes),
        _ => return Vec::new(),
    };
    let file: File = text.and_then(|text| text_file::parse_toml(&text)).unwrap_or_else(|(line, why)| {
        warn!("ignoring {}: line {line}: {why}", path.display());
        File::default()
    });
    file.node.into_iter().take(PEERS_MAX).collect()
}

/// Starts the task that keeps `peers.toml` up to date.
pub(crate) fn start(context: &NodeContext, moved: MovedPeers) {
    task::spawn(keep(context.log.members.clone(), context.local.config.clone(), context.local.identity.node, moved));
}

/// Writes `peers.toml` now and after each membership change, until the node stops.
async fn keep(mut members: watch::Receiver<Members>, config: NodeConfig, id: u64, moved: MovedPeers) {
    loop {
        let peers = {
            let members = members.borrow_and_update();
            let mut peers = others(&members, id);
            for moved in moved.still_moved(&members) {
                if let Some(peer) = peers.iter_mut().find(|peer| peer.id == moved.id) {
                    peer.clone_from(moved);
                }
            }
            peers
        };

        let path = path(&config);
        // Write the file on the blocking thread pool, because the disk may hang.
        let written = task::spawn_blocking(move || write(&path, peers).map_err(|cause| (path, cause)));
        if let Ok(Err((path, cause))) = written.await {
            warn!("cannot write {}: {cause}; a node with a damaged log needs it to find the others", path.display());
        }

        if members.changed().await.is_err() {
            return;
        }
    }
}

fn write(path: &Path, peers: Vec<Peer>) -> std::io::Result<()> {
    let text = toml::to_string(&File { node: peers }).map_err(std::io::Error::other)?;
    let text = format!("{HEAD}{text}");
    if std::fs::read_to_string(path).is_ok_and(|there| there == text) {
        return Ok(());
    }

    replace_file(path, text.as_bytes(), 0o644)
}

fn path(config: &NodeConfig) -> PathBuf {
    config.file.with_file_name("peers.toml")
}

const HEAD: &str =
    "# Last known addresses of the other nodes, written by graven. If they have moved, put their new addresses here.\n";
/// Maximum number of nodes read from `peers.toml`. The limit is generous, because a cluster has at
/// most seven voters and a few learners.
const PEERS_MAX: usize = 64;
const FILE_BYTES_MAX: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_is_read_and_what_is_wrong_is_nothing() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("graven.toml");
        let text = "version = 1\nname = \"n1\"\ndata_dir = \"data\"\n[listen]\npeer = \"127.0.0.1:1\"\nclient = \"127.0.0.1:2\"\n[tls]\nca = \"a\"\ncertificate = \"b\"\nkey = \"c\"\n";
        let config = NodeConfig::parse(text, &file).expect("a configuration");
        assert_eq!(read(&config), []);
        let peers = vec![Peer {
            name: "n2".to_owned(),
            id: 2,
            address: "host:5471".to_owned(),
            peer_address: "host:5470".to_owned(),
        }];
        write(&path(&config), peers.clone()).expect("written");
        assert_eq!(read(&config), peers);
        write(&path(&config), Vec::new()).expect("written");
        assert_eq!(read(&config), []);
        std::fs::write(path(&config), "node = 7").expect("written");
        assert_eq!(read(&config), []);
    }

    #[test]
    fn an_edited_address_counts_until_the_log_has_another_one() {
        let member = |host: &str| Member {
            id: 2,
            name: "n2".to_owned(),
            peer_address: format!("{host}:5470"),
            client_address: format!("{host}:5471"),
            incarnation: [2; 16],
            role: graven_replica::membership::MemberRole::Voter,
        };
        let members = |host: &str| Members { nodes: vec![member(host)], ..Members::default() };
        // A `peers.toml` written by an earlier version has no `peer_address`.
        let edited = |host: &str| vec![Peer { peer_address: String::new(), ..peer(host) }];
        fn peer(host: &str) -> Peer {
            let (name, address, peer_address) = ("n2".to_owned(), format!("{host}:5471"), format!("{host}:5470"));
            Peer { name, id: 2, address, peer_address }
        }
        let none = MovedPeers::find(edited("old"), &members("old"));
        assert_eq!(none.still_moved(&members("old")).count(), 0);
        let moved = MovedPeers::find(edited("new"), &members("old"));
        assert_eq!(moved.still_moved(&members("old")).collect::<Vec<_>>(), [&peer("new")]);
        assert_eq!(moved.still_moved(&members("new")).count(), 0);
        assert_eq!(moved.still_moved(&members("other")).count(), 0, "a leader knows better");
    }
}
