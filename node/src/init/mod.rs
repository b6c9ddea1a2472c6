//! Creates the files of a new cluster: the certificate authority, and a certificate, configuration
//! and data directory for each node.
//!
//! All files are created in the staging directory `DIR/.graven-init`, and moved into `DIR` when all
//! are complete, `client.toml` last. If a run is interrupted before the first move, the next run
//! starts over. If it is interrupted during the moves, the next run is refused, because the moved
//! files may already be in use.

mod certify;
pub mod cold_copy;
pub mod join;
pub mod recover;
pub mod restore;
pub mod restored;
pub(crate) mod running_retention;
pub mod survivor;
pub mod survivor_archive;

use std::fs;
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use graven_frame::{Body, Frame, HeaderSpec, Kind};
pub use graven_net::tls::OutsideRoot;
use graven_net::tls::{Authority, AuthorityError, Holder, Role, Signer};
use graven_net::wall_clock::now_ms;
use graven_protocol::zones::check_zone;
use graven_replica::membership::{Member, MemberRole, Members, MembersError, NEWEST_LEVEL};
use graven_wal::owner::{self, Owner};
use graven_wal::{CreateError, Identity, LogBase, Options, RealDisk, Wal};

use self::certify::certify;
#[doc(hidden)]
pub use self::certify::node_validity;
use crate::certificate::advertised;
use crate::config::{ConfigError, NodeConfig, check_name, split_address};
use crate::disk::dir_entries::{create_dirs, names_in};

/// The name and address of a node to create, as given on the command line.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct NewNode {
    pub name: String,
    /// Host name or address at which other hosts reach the node.
    pub host: String,
    /// The port for traffic between nodes. Clients use `port + 1`, HTTP `port + 2` and Kafka
    /// `port + 3`.
    pub port: u16,
}

impl NewNode {
    /// Parses `NAME=HOST:PORT`.
    ///
    /// # Errors
    /// A message for the user that says what is invalid.
    pub fn parse(text: &str) -> Result<NewNode, String> {
        let (name, address) = text.split_once('=').ok_or_else(|| format!("{text:?} is not NAME=HOST:PORT"))?;
        NewNode::at(name, address)
    }

    /// Validates a node's name and its `HOST:PORT` address.
    ///
    /// # Errors
    /// A message for the user that says what is invalid.
    pub fn at(name: &str, address: &str) -> Result<NewNode, String> {
        check_name(name).map_err(|why| format!("the name {why}"))?;
        let (host, port) = split_address(address).map_err(|why| format!("the address {why}"))?;
        if port == 0 || port > u16::MAX - 2 {
            return Err(format!("port {port} cannot be used: PORT is for peers, PORT+1 for clients, PORT+2 for HTTP"));
        }
        check_host(host).map_err(|why| format!("{host} is not the address of a node: {why}"))?;
        Ok(NewNode { name: name.to_owned(), host: host.to_owned(), port })
    }

    /// The `HOST:PORT` at which other nodes connect to this one. An IPv6 host is in brackets.
    #[must_use]
    pub fn peer_address(&self) -> String {
        join(&self.host, self.port)
    }

    /// The `HOST:PORT` at which clients connect: one port above the peer address.
    #[must_use]
    pub fn client_address(&self) -> String {
        join(&self.host, self.port + 1)
    }

    /// Whether the node's host is `localhost` or a loopback address, which other machines cannot
    /// reach.
    #[must_use]
    pub fn is_local(&self) -> bool {
        self.loopback().is_some()
    }

    fn loopback(&self) -> Option<IpAddr> {
        if self.host.eq_ignore_ascii_case("localhost") {
            return Some(Ipv4Addr::LOCALHOST.into());
        }
        self.host.parse().ok().map(|ip: IpAddr| ip.to_canonical()).filter(IpAddr::is_loopback)
    }

    /// The address to bind for `port`. A node on a loopback address binds only that address; any
    /// other node binds the wildcard address. A host name gets the IPv6 wildcard, which also
    /// accepts IPv4, because the name may resolve to either.
    fn listen(&self, port: u16) -> String {
        let all = match self.host.parse() {
            Ok(IpAddr::V4(_)) => Ipv4Addr::UNSPECIFIED.into(),
            _ => Ipv6Addr::UNSPECIFIED.into(),
        };
        SocketAddr::new(self.loopback().unwrap_or(all), port).to_string()
    }

    /// Whether two nodes would bind the same port on the same host. Each node uses three
    /// consecutive ports; host names are not resolved.
    fn overlaps(&self, other: &NewNode) -> bool {
        let is_same_host = match (self.loopback(), other.loopback()) {
            (None, None) => self.host.eq_ignore_ascii_case(&other.host),
            (ours, theirs) => ours == theirs,
        };
        is_same_host && self.port.abs_diff(other.port) < 3
    }
}

/// Refuses an address at which other hosts cannot reach a node.
fn check_host(host: &str) -> Result<(), &'static str> {
    match host.parse().map(|ip: IpAddr| ip.to_canonical()) {
        Ok(ip) if ip.is_unspecified() => Err("it means all addresses of a host; give one at which the others reach it"),
        Ok(ip) if ip.is_multicast() => Err("it is a multicast address"),
        Ok(IpAddr::V4(ip)) if ip.is_broadcast() => Err("it is the broadcast address"),
        Ok(IpAddr::V4(ip)) if ip.octets()[0] == 0 => Err("no host has an address that begins with 0"),
        Ok(IpAddr::V6(ip)) if ip.is_unicast_link_local() => {
            Err("a link-local address is reached through a named interface only; give another one of the host")
        }
        Ok(_) => Ok(()),
        Err(_) => check_host_name(host.strip_suffix('.').unwrap_or(host)),
    }
}

fn check_host_name(name: &str) -> Result<(), &'static str> {
    if name.split('.').any(|label| label.is_empty() || label.len() > 63) {
        return Err("a host name has 1 to 63 characters between its dots");
    }
    // Resolvers parse a name with a numeric last label as an IPv4 address, often not the intended
    // one.
    match name.rsplit('.').next() {
        Some(last) if last.bytes().all(|b| b.is_ascii_digit()) => Err("an IPv4 address has four numbers from 0 to 255"),
        _ => Ok(()),
    }
}

fn join(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// The input of `graven init`: the directory, nodes and settings of the cluster to create.
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct NewCluster {
    pub dir: PathBuf,
    /// The nodes to create. They get their ids in this order, from 1.
    pub nodes: Vec<NewNode>,
    pub settings: Vec<Setting>,
}

/// A setting for the configuration of every new node.
#[derive(Debug, Clone, PartialEq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Setting {
    /// The setting's name as `section.key`, for example `raft.election_ms`.
    pub key: String,
    pub value: toml::Value,
}

impl Setting {
    /// Parses `KEY=VALUE`. A value that is not valid TOML is a string.
    ///
    /// # Errors
    /// A message for the user that says what is invalid.
    pub fn parse(text: &str) -> Result<Setting, String> {
        let (key, value) = text.split_once('=').ok_or_else(|| format!("{text:?} is not KEY=VALUE"))?;
        let key = key.trim();
        let (section, name) = key.split_once('.').unwrap_or(("", key));
        let plain = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_');
        if !plain(section) || !plain(name) {
            return Err(format!("{key:?} is not a setting; write it as SECTION.KEY, for example raft.election_ms"));
        }
        if ["listen", "advertise", "tls"].contains(&section) {
            return Err(format!("{key} differs from node to node, so it cannot be set for all"));
        }

        let plain_text = toml::Value::String(value.to_owned());
        let parsed = toml::from_str::<toml::Table>(&format!("value = {value}")).ok();
        let value = parsed.filter(|table| table.len() == 1).and_then(|mut table| table.remove("value"));
        let value = value.unwrap_or(plain_text);
        Ok(Setting { key: key.to_owned(), value })
    }

    /// Parses `NAME=ZONE` into a setting that applies only to the node `NAME`.
    ///
    /// # Errors
    /// A message for the user that says what is invalid.
    pub fn parse_zone(text: &str) -> Result<Setting, String> {
        let (name, zone) = text.split_once('=').ok_or_else(|| format!("{text:?} is not NAME=ZONE"))?;
        check_zone(zone).map_err(|why| format!("the zone {why}"))?;
        Ok(Setting { key: format!("{ZONE_OF}{name}"), value: zone.into() })
    }

    /// The key under which this setting goes into the configuration file of `node`. Returns `None`
    /// if the setting does not apply to `node`, because it sets another node's zone.
    #[must_use]
    pub fn key_for(&self, node: &str) -> Option<&str> {
        match self.key.strip_prefix(ZONE_OF) {
            Some(name) => (name == node).then_some("zone"),
            None => Some(&self.key),
        }
    }

    /// Checks that each zone in `settings` is for one of `nodes`, and that no node has two.
    ///
    /// # Errors
    /// [`InitError::Request`].
    pub fn check_zones(settings: &[Setting], nodes: &[NewNode]) -> Result<(), InitError> {
        for setting in settings {
            let Some(name) = setting.key.strip_prefix(ZONE_OF) else { continue };

            if !nodes.iter().any(|node| node.name == name) {
                return Err(InitError::Request(format!("a zone is given for {name:?}, which is not one of the nodes")));
            }
            if settings.iter().any(|other| other.key == setting.key && other.value != setting.value) {
                return Err(InitError::Request(format!("two zones are given for {name}; a node has one")));
            }
        }
        Ok(())
    }
}

/// Key prefix of a [`Setting`] that holds one node's zone. The node's name follows the prefix.
const ZONE_OF: &str = "zone of ";

/// The id of a newly created cluster, and the paths of its configuration files.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Created {
    pub cluster: u128,
    /// The path of `client.toml`, the connection settings for an administrator. The admin
    /// certificate is in the same directory.
    pub client_file: PathBuf,
    /// The path of each node's `graven.toml`, in the order of [`NewCluster::nodes`].
    pub node_files: Vec<PathBuf>,
}

/// Why no cluster was created. No existing file was changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages and the names of the fields say it")]
pub enum InitError {
    /// The requested nodes or settings are not valid for a cluster.
    #[error("{0}")]
    Request(String),
    #[error("{} exists already; take another directory, or move it away if it is not needed", path.display())]
    Exists { path: PathBuf },
    #[error("cannot {what} {}: {cause}", path.display())]
    Io {
        what: &'static str,
        path: PathBuf,
        #[source]
        cause: io::Error,
    },
    /// An earlier `graven init` was interrupted while it moved files out of its staging directory.
    #[error("an earlier init of {} was interrupted half-way; remove that directory and run it again", dir.display())]
    Interrupted { dir: PathBuf },
    #[error("a setting cannot be used: {0}")]
    Setting(#[source] ConfigError),
    #[error("{} contains no certificate authority: name the directory that `graven init` or `graven dev` made, with its ca", dir.display())]
    NoAuthority { dir: PathBuf },
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    #[error(transparent)]
    Members(#[from] MembersError),
    #[error("cannot make the data directory of {name}: {}", with_source(.cause))]
    Data {
        name: String,
        #[source]
        cause: CreateError,
    },
}

/// The message of `error`, followed by that of the operating system.
fn with_source(error: &CreateError) -> String {
    match error {
        CreateError::Io { cause, .. } => format!("{error}: {cause}"),
        _ => error.to_string(),
    }
}

impl InitError {
    fn io(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> InitError {
        move |cause| InitError::Io { what, path: path.to_owned(), cause }
    }
}

/// Maximum number of nodes in a new cluster. More voters would only make appends slower.
pub const MAX_NODES: usize = 7;
/// The subdirectory in which a new cluster's files are created before they are moved into the
/// cluster's directory.
const STAGING: &str = ".graven-init";
/// A marker file that is created in the staging directory just before the first file is moved out.
const MOVING: &str = "moving";
/// The clients' configuration file. It is moved into place last, so its presence shows that the
/// cluster's files are complete.
const CLIENT_FILE: &str = "client.toml";

impl NewCluster {
    /// Creates the certificate authority, the client configuration, and a directory for each node.
    ///
    /// # Errors
    /// [`InitError`]; no existing file was changed.
    pub fn create(&self) -> Result<Created, InitError> {
        self.create_with(|staging, cluster| self.stage(staging, &Signer::create(cluster, None)?))
    }

    /// Like [`NewCluster::create`], but for a cluster with an external certificate authority. In
    /// place of each `node.crt` and of `client.crt`, it writes a certificate signing request:
    /// `node.csr` and `client.csr`.
    ///
    /// # Errors
    /// As [`NewCluster::create`].
    pub fn create_under(&self, root: &OutsideRoot) -> Result<Created, InitError> {
        self.create_with(|staging, cluster| self.stage(staging, &Signer::create(cluster, Some(root))?))
    }

    /// Removes the files that an interrupted [`NewCluster::create`] has moved into place, and no
    /// others. The caller must know that no node has used them.
    ///
    /// # Errors
    /// [`InitError::Io`].
    #[doc(hidden)]
    pub fn discard_interrupted(&self) -> Result<(), InitError> {
        let staging = self.dir.join(STAGING);
        if !staging.join(MOVING).exists() {
            return Ok(());
        }

        for name in self.entries().iter().filter(|name| !staging.join(name).exists()) {
            let path = self.dir.join(name);
            remove(&path, if path.is_dir() { fs::remove_dir_all } else { fs::remove_file })?;
        }
        remove(&staging, fs::remove_dir_all)
    }

    /// Creates a cluster with a new random id. `stage` writes its files into the staging directory,
    /// and this function then moves the files into the cluster's directory.
    fn create_with<E: From<InitError>>(&self, stage: impl FnOnce(&Path, u128) -> Result<(), E>) -> Result<Created, E> {
        self.check()?;
        create_dirs(&self.dir).map_err(InitError::io("make", &self.dir))?;
        let staging = self.staging()?;
        let cluster = rand::random::<u128>();
        if let Err(error) = stage(&staging, cluster) {
            // The logs of the first nodes may have filled the disk. Best effort: the next run
            // removes what is left.
            let _ = fs::remove_dir_all(&staging);
            return Err(error);
        }
        Ok(self.put_in_place(&staging, cluster)?)
    }

    /// Durably moves the new cluster's files from the staging directory into the cluster's
    /// directory.
    fn put_in_place(&self, staging: &Path, cluster: u128) -> Result<Created, InitError> {
        // Changes the owner of the nodes' directories only. The authority's key keeps its owner.
        for node in &self.nodes {
            give_to_owner(&staging.join(&node.name), &self.dir.join(&node.name));
        }
        sync_tree(staging)?;

        // Mark the point of no return. After a crash before this marker file exists, the next run
        // starts over. After a later crash, the next run is refused, because moved files may be in
        // use.
        write_file(&staging.join(MOVING), b"")?;
        sync_dir(staging)?;

        // Skip missing files: the admin has either a certificate or a signing request, never both.
        for name in self.entries().into_iter().filter(|name| staging.join(name).exists()) {
            move_into_place(&staging.join(&name), &self.dir.join(&name))?;
        }
        sync_dir(&self.dir)?;

        fs::remove_dir_all(staging).map_err(InitError::io("remove", staging))?;
        sync_dir(&self.dir)?;
        Ok(Created {
            cluster,
            client_file: self.dir.join(CLIENT_FILE),
            node_files: self.nodes.iter().map(|node| self.dir.join(&node.name).join("graven.toml")).collect(),
        })
    }

    /// The names of the files and subdirectories of a new cluster, in the order in which they are
    /// moved out of the staging directory.
    fn entries(&self) -> Vec<String> {
        let fixed = ["ca", "ca.crt", "client.crt", "client.csr", "client.key"].map(str::to_owned);
        let nodes = self.nodes.iter().map(|node| node.name.clone());
        fixed.into_iter().chain(nodes).chain([CLIENT_FILE.to_owned()]).collect()
    }

    fn check(&self) -> Result<(), InitError> {
        let fail = |why: String| Err(InitError::Request(why));
        if self.nodes.is_empty() || self.nodes.len() > MAX_NODES {
            return fail(format!("a cluster has 1 to {MAX_NODES} nodes, {} were given", self.nodes.len()));
        }

        for (at, node) in self.nodes.iter().enumerate() {
            let others = &self.nodes[..at];
            if others.iter().any(|other| other.name.eq_ignore_ascii_case(&node.name)) {
                return fail(format!("two nodes are called {}; each needs its own name", node.name));
            }
            if others.iter().any(|other| other.overlaps(node)) {
                return fail(format!("{} overlaps with another node; each needs three ports", node.peer_address()));
            }
        }
        Setting::check_zones(&self.settings, &self.nodes)?;

        for name in self.entries() {
            let path = self.dir.join(name);
            if !is_free(&path).map_err(InitError::io("look at", &path))? {
                return Err(if self.dir.join(STAGING).join(MOVING).exists() {
                    InitError::Interrupted { dir: self.dir.clone() }
                } else {
                    InitError::Exists { path }
                });
            }
        }
        Ok(())
    }

    /// Creates an empty staging directory, replacing any staging directory from an earlier run.
    /// Fails if an interrupted run had begun to move files out of staging.
    fn staging(&self) -> Result<PathBuf, InitError> {
        let staging = self.dir.join(STAGING);
        if staging.join(MOVING).exists() {
            return Err(InitError::Interrupted { dir: self.dir.clone() });
        }
        remove(&staging, fs::remove_dir_all)?;
        make_dir(&staging, 0o700)?;
        Ok(staging)
    }

    fn stage(&self, staging: &Path, signer: &Signer) -> Result<(), InitError> {
        let members = self.members(1, NEWEST_LEVEL);
        // The first log entry has the same bytes in every node's log.
        let first = next_entry(&LogBase::default(), 1, Kind::Membership, members.encode()?, now_ms());
        self.stage_nodes(staging, signer, &members, &[first])
    }

    /// Creates the certificate authority, the client files, and each node's directory. Each node's
    /// log starts with the entries `first`.
    fn stage_nodes(
        &self,
        staging: &Path,
        signer: &Signer,
        members: &Members,
        first: &[Frame],
    ) -> Result<(), InitError> {
        let cluster = signer.cluster();
        make_dir(&staging.join("ca"), 0o700)?;
        signer.save(staging.join("ca"))?;
        write_client_files(staging, signer, &self.nodes)?;

        write_file(&staging.join("ca").join(join::NEWEST_FILE), members.newest_id().to_string().as_bytes())?;
        for (node, member) in self.nodes.iter().zip(&members.nodes) {
            let identity = Identity { cluster, node: member.id, incarnation: member.incarnation() };
            let dir = staging.join(&node.name);
            stage_node(&dir, signer, node, identity, &self.settings, first)?;
        }
        Ok(())
    }

    /// The membership with all nodes as voters. Their ids begin at `first_id`.
    fn members(&self, first_id: u64, feature_level: u32) -> Members {
        let nodes = self.nodes.iter().zip(first_id..).map(|(node, id)| Member {
            id,
            name: node.name.clone(),
            peer_address: node.peer_address(),
            client_address: node.client_address(),
            incarnation: rand::random(),
            role: MemberRole::Voter,
        });
        // No need to negotiate the feature level: all nodes are new and run this version of the
        // software.
        Members { nodes: nodes.collect(), feature_level }
    }
}

/// Creates the directory of a node: certificates, configuration, and a log that starts with the
/// entries `first`.
fn stage_node(
    dir: &Path,
    signer: &Signer,
    node: &NewNode,
    identity: Identity,
    settings: &[Setting],
    first: &[Frame],
) -> Result<(), InitError> {
    make_dir(dir, 0o700)?;
    let text = node.toml(settings);
    let config = NodeConfig::parse(&text, &dir.join("graven.toml")).map_err(InitError::Setting)?;
    write_file(&dir.join("graven.toml"), text.as_bytes())?;
    write_node_certificates(dir, signer, &config, identity.node)?;

    make_dir(&config.data_dir, 0o700)?;
    let options = Options { segment_bytes: config.wal.segment_bytes, ..Options::default() };
    Wal::create(RealDisk::open(&config.data_dir), identity, options, first)
        .map_err(|cause| InitError::Data { name: node.name.clone(), cause })
}

/// Writes the CA certificate, a key, and a certificate or a signing request into a node's directory
/// `dir`. The parent of `dir` must be the cluster's directory.
fn write_node_certificates(dir: &Path, signer: &Signer, config: &NodeConfig, id: u64) -> Result<(), InitError> {
    write_file(&dir.join("ca.crt"), signer.trusted_pem().as_bytes())?;
    let holder = Holder::node(signer.cluster(), &config.name, id, advertised(config))?;
    let cluster_dir = dir.parent().filter(|_| signer.authority().is_some());
    let validity = cluster_dir.map(|cluster_dir| node_validity(cluster_dir, &config.name)).transpose()?;
    certify(dir, "node", signer, &holder, validity)
}

/// Writes an administrator's files: `client.toml`, the CA certificate, a key, and a certificate or
/// a signing request.
fn write_client_files(dir: &Path, signer: &Signer, nodes: &[NewNode]) -> Result<(), InitError> {
    write_file(&dir.join("ca.crt"), signer.trusted_pem().as_bytes())?;
    certify(dir, "client", signer, &Holder::client(signer.cluster(), "admin", Role::Admin, None)?, None)?;
    write_file(&dir.join(CLIENT_FILE), client_toml(nodes).as_bytes())
}

impl NewNode {
    /// The settings that every node needs: its name, addresses and paths.
    fn own_settings(&self) -> Vec<Setting> {
        let own = [
            ("version", toml::Value::Integer(1)),
            ("name", self.name.as_str().into()),
            ("data_dir", "data".into()),
            ("listen.peer", self.listen(self.port).into()),
            ("listen.client", self.listen(self.port + 1).into()),
            #[cfg(feature = "ports")]
            ("listen.http", self.listen(self.port + 2).into()),
            ("advertise.peer", self.peer_address().into()),
            ("advertise.client", self.client_address().into()),
            ("tls.ca", "ca.crt".into()),
            ("tls.certificate", "node.crt".into()),
            ("tls.key", "node.key".into()),
        ];
        // The Kafka port may have the same number as the next node's peer port. They do not
        // collide, because Kafka uses TCP and peers use UDP.
        let kafka = self.port.checked_add(3).map(|port| ("listen.kafka", self.listen(port).into()));
        let kafka = kafka.filter(|_| cfg!(feature = "ports"));

        own.into_iter().chain(kafka).map(|(key, value)| Setting { key: key.to_owned(), value }).collect()
    }

    /// The contents of the node's `graven.toml`.
    fn toml(&self, settings: &[Setting]) -> String {
        let own = self.own_settings();
        let mut sections: Vec<(&str, Vec<(&str, &toml::Value)>)> = Vec::new();
        for setting in own.iter().chain(settings) {
            let Some(key) = setting.key_for(&self.name) else { continue };
            let (section, key) = key.split_once('.').unwrap_or(("", key));
            let at = sections.iter().position(|(name, _)| *name == section).unwrap_or(sections.len());
            if at == sections.len() {
                sections.push((section, Vec::new()));
            }

            let (_, entries) = &mut sections[at];
            entries.retain(|(name, _)| *name != key);
            entries.push((key, &setting.value));
        }

        let mut out = format!("# Node {} of a graven cluster. Relative paths are relative to this file.\n", self.name);
        for (name, entries) in sections {
            if !name.is_empty() {
                out.push_str(&format!("\n[{name}]\n"));
            }
            for (key, value) in entries {
                out.push_str(&format!("{key} = {value}\n"));
            }
        }
        out
    }
}

/// The contents of `client.toml`: the nodes' client addresses and the relative paths of the
/// certificates.
fn client_toml(nodes: &[NewNode]) -> String {
    let endpoints = nodes.iter().map(|node| format!("{} = \"{}\"", node.name, node.client_address()));
    format!(
        "# Where graven's clients find this cluster; the certificate beside it is an admin's.\nendpoints = {{ {} }}\nca = \"ca.crt\"\ncertificate = \"client.crt\"\nkey = \"client.key\"\n",
        endpoints.collect::<Vec<_>>().join(", ")
    )
}

/// Recreates `client.toml` and the client's certificates in a cluster's directory, if any are
/// missing. Returns whether it created a file.
///
/// # Errors
/// A certificate is missing and the certificate authority in `DIR/ca` cannot be loaded, or the
/// directory cannot be written.
pub fn restore_client_files(dir: &Path, nodes: &[NewNode]) -> Result<bool, InitError> {
    let [authority, certificate, key, file] =
        ["ca.crt", "client.crt", "client.key", CLIENT_FILE].map(|name| dir.join(name));
    if [&authority, &certificate, &key, &file].iter().all(|path| path.exists()) {
        return Ok(false);
    }

    if !authority.exists() {
        write_file(&authority, Authority::load(dir.join("ca"))?.certificate_pem().as_bytes())?;
    }
    if !certificate.exists() || !key.exists() {
        // A certificate without its key is useless, and so is a key without its certificate.
        remove(&certificate, fs::remove_file)?;
        remove(&key, fs::remove_file)?;
        Authority::load(dir.join("ca"))?.issue_client("admin", Role::Admin)?.save(&certificate, &key)?;
    }
    if !file.exists() {
        write_file(&file, client_toml(nodes).as_bytes())?;
    }
    Ok(true)
}

/// Builds the control entry that follows the log entry `before`. The new entry's timestamp is
/// `now_ms`, but never earlier than the timestamp of `before`.
fn next_entry(before: &LogBase, term: u64, kind: Kind, body: Vec<u8>, now_ms: u64) -> Frame {
    let body = Body::from_chunks(vec![body.into()]);
    let crc = body.crc();
    let spec = HeaderSpec {
        kind,
        term,
        index: before.index + 1,
        base_offset: before.next_offset,
        count: 0,
        timestamp_ms: now_ms.max(before.timestamp_ms),
    };
    Frame::seal(spec, before.chain, body, crc)
}

/// Whether the path does not exist or is an empty directory.
fn is_free(path: &Path) -> io::Result<bool> {
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(error) => Err(error),
        Ok(meta) if meta.is_dir() => Ok(names_in(path)?.is_empty()),
        Ok(_) => Ok(false),
    }
}

/// Writes a new file, readable by all users, and syncs it.
fn write_file(path: &Path, bytes: &[u8]) -> Result<(), InitError> {
    let write = || -> io::Result<()> {
        let mut file = owner::create_new(path, fs::OpenOptions::new().write(true).mode(0o644))?;
        file.write_all(bytes)?;
        file.sync_all()
    };
    write().map_err(InitError::io("write", path))
}

/// Removes a file or directory if it exists, by calling the function `how`.
fn remove<'a>(path: &'a Path, how: fn(&'a Path) -> io::Result<()>) -> Result<(), InitError> {
    match how(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(InitError::io("remove", path)(error)),
        _ => Ok(()),
    }
}

/// Gives the files that root has made in `staged` to the owner of their `place`. If that does not
/// exist yet, they go to the owner of the directory above it.
fn give_to_owner(staged: &Path, place: &Path) {
    if let Some(owner) = place.ancestors().find(|dir| dir.exists()).and_then(Owner::of) {
        owner.give_tree(staged);
    }
}

/// Moves `from` to `to`, which must be missing or an empty directory.
fn move_into_place(from: &Path, to: &Path) -> Result<(), InitError> {
    // A directory that is a mount point, or has lost+found, cannot be replaced.
    if to.is_dir() && fs::remove_dir(to).is_err() {
        copy_into(from, to).map_err(InitError::io("copy the new files into", to))?;
        return remove(from, fs::remove_dir_all);
    }
    fs::rename(from, to).map_err(InitError::io("move into place", to))
}

/// Durably copies the content of `from` into `to`, and overwrites nothing. `graven.toml` comes
/// last, so that no node starts from a partial copy.
fn copy_into(from: &Path, to: &Path) -> io::Result<()> {
    fs::set_permissions(to, fs::metadata(from)?.permissions())?;
    let mut names = names_in(from)?;
    names.sort_by_key(|name| name == "graven.toml");

    for name in names {
        let source = from.join(&name);
        let copy = to.join(&name);
        if source.is_dir() {
            owner::create_dir(&copy)?;
            copy_into(&source, &copy)?;
        } else {
            let file = owner::create_new(&copy, fs::File::options().write(true).mode(0o600))?;
            fs::copy(&source, &copy)?;
            file.sync_all()?;
        }
        fs::File::open(to)?.sync_all()?;
    }
    Ok(())
}

fn make_dir(path: &Path, mode: u32) -> Result<(), InitError> {
    fs::DirBuilder::new().mode(mode).create(path).map_err(InitError::io("make", path))
}

fn sync_dir(path: &Path) -> Result<(), InitError> {
    fs::File::open(path).and_then(|dir| dir.sync_all()).map_err(InitError::io("sync", path))
}

/// Syncs a directory and its subdirectories. The files in them were synced when they were written.
fn sync_tree(staging: &Path) -> Result<(), InitError> {
    for entry in fs::read_dir(staging).map_err(InitError::io("list", staging))? {
        let path = entry.map_err(InitError::io("list", staging))?.path();
        if path.is_dir() {
            sync_dir(&path)?;
        }
    }
    sync_dir(staging)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_toml_or_plain_strings() {
        let value = |text: &str| Setting::parse(text).expect("good").value;
        assert_eq!(value("raft.election_ms=300"), toml::Value::Integer(300));
        assert_eq!(value("wal.segment_bytes=64K"), toml::Value::String("64K".to_owned()));
        assert_eq!(value("wal.sync=\"dsync\""), toml::Value::String("dsync".to_owned()));
        assert_eq!(value("log.level=a=b"), toml::Value::String("a=b".to_owned()));
        for wrong in ["raft.election_ms", "=3", "election_ms=3", "tls.ca=x", "a.b.c=1", "raft.=1"] {
            assert!(Setting::parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn loopback_hosts_are_listened_on_alone() {
        let listen = |address: &str| NewNode::at("n1", address).expect("good").listen(7000);
        assert_eq!(listen("127.0.0.1:5470"), "127.0.0.1:7000");
        assert_eq!(listen("localhost:5470"), "127.0.0.1:7000");
        assert_eq!(listen("[::1]:5470"), "[::1]:7000");
        assert_eq!(listen("10.0.0.7:5470"), "0.0.0.0:7000");
        assert_eq!(listen("[fd00::7]:5470"), "[::]:7000");
        assert_eq!(listen("log-1.example:5470"), "[::]:7000");
        assert_eq!(listen("Localhost:5470"), "127.0.0.1:7000");
        assert_eq!(listen("[::ffff:127.0.0.1]:5470"), "127.0.0.1:7000");
    }

    #[test]
    fn hosts_that_no_node_can_have_are_refused() {
        for host in ["0.0.0.0", "[::]", "[::ffff:0.0.0.0]", "0.0.0.7", "255.255.255.255", "224.0.0.1", "239.1.2.3"] {
            assert!(NewNode::at("n1", &format!("{host}:5470")).is_err(), "{host}");
        }
        for host in ["[ff02::1]", "[fe80::1]", "10.0.0.256", "10.0.0", "0", "a..b", ".", &"x".repeat(64)] {
            assert!(NewNode::at("n1", &format!("{host}:5470")).is_err(), "{host}");
        }
        for host in ["10.0.0.255", "169.254.1.1", "log-1", "log-1.example.", "7.example", "log_1", "[fd00::7]"] {
            assert!(NewNode::at("n1", &format!("{host}:5470")).is_ok(), "{host}");
        }
    }

    #[test]
    fn nodes_of_one_host_need_ports_of_their_own() {
        let overlap = |a: &str, b: &str| {
            let node = |address| NewNode::at("n1", address).expect("good");
            node(a).overlaps(&node(b))
        };
        assert!(overlap("log-1:5470", "LOG-1:5472") && overlap("localhost:5470", "127.0.0.1:5470"));
        assert!(!overlap("log-1:5470", "log-1:5473") && !overlap("log-1:5470", "log-2:5470"));
        assert!(!overlap("127.0.0.1:5470", "127.0.0.2:5470") && !overlap("127.0.0.1:5470", "log-1:5470"));
    }

    #[test]
    fn node_specifications_are_checked() {
        let node = NewNode::parse("n1=host:5470").expect("good");
        assert_eq!((node.peer_address().as_str(), node.client_address().as_str()), ("host:5470", "host:5471"));
        for wrong in ["n1", "n1=host", "=host:1", "n 1=host:1", "ca=host:1", "n1=host:0", "n1=host:65535"] {
            assert!(NewNode::parse(wrong).is_err(), "{wrong}");
        }
    }
}
