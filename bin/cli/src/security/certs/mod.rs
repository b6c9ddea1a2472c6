//! `graven certs`: creates certificates for nodes and clients. The certificate authority in
//! `DIR/ca` signs them, or the command writes signing requests for an external authority.

pub(crate) mod authority;
pub(crate) mod check;
mod renew;
pub(crate) mod requests;
pub(crate) mod running;

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use clap::{Args, Subcommand};
use graven_net::client::{Client, ClientConfig, NodeStatus};
use graven_net::text_file;
use graven_net::tls::{Authority, Holder, Issued, Leaves, Role, Scope, Signer, UnixTime};
use graven_node::certificate::advertised;
use graven_node::config::{NodeConfig, split_address};
use graven_node::init::{NewNode, node_validity};
use graven_node::internals::{ADVERTISED, replace_users_file};
use graven_protocol::access::MONITOR_ROLE;
use graven_wal::owner::{self, Owner};
use graven_wal::{RealDisk, inspect};
use serde_json::json;

use crate::client_file::endpoints_line;
use crate::cluster::status::text_of;
use crate::error::{CliResult, Failure, Outcome};
use crate::nodes::init;
use crate::{Global, context, out};

/// Create and check certificates
#[derive(Debug, Args)]
pub(crate) struct Certs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Create a new certificate for an existing node
    #[command(
        after_help = "Example: graven certs node n1 --address 10.0.0.1 --dir cluster\n\nCopy the new node.key and node.crt to the node's host, the key first. A running node loads them by itself."
    )]
    Node {
        /// The node
        name: String,
        /// Its address; the certificate holds the host only, so the port may be omitted
        #[arg(long, value_name = "HOST[:PORT]")]
        address: String,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Create a certificate and a client.toml for a client
    #[command(after_help = "Example: graven certs client loader --role append --dir cluster")]
    Client {
        /// The client
        name: String,
        /// Its permissions: monitor (no data), read, append (includes read) or admin (all)
        #[arg(long, value_name = "ROLE", value_parser = parse_role)]
        role: RoleOption,
        #[command(flatten)]
        restriction: Restriction,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Renew the certificate of a node or a client, with the same names, role and restrictions
    #[command(
        after_help = "Example: graven certs renew n1 --dir cluster\n\nA node's certificate also gets the hosts that the running node advertises. Copy the key and then the certificate to their host. With --request, the key stays the same."
    )]
    Renew {
        /// The node or the client; `admin` is the directory's own client
        name: String,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Create, list and revoke access tokens for HTTP and Kafka
    #[command(
        args_conflicts_with_subcommands = true,
        subcommand_negates_reqs = true,
        after_help = "Example: graven certs token ci --role append\n\nThe token is printed once: the cluster keeps only a digest. Callers send it as `Authorization: Bearer TOKEN`."
    )]
    Token {
        /// The new token's name
        #[arg(required = true)]
        name: Option<String>,
        /// Its permissions: monitor (no data), read, append (includes read) or admin (all)
        #[arg(long, required = true, value_name = "ROLE", value_parser = parse_role)]
        role: Option<RoleOption>,
        #[command(flatten)]
        restriction: Restriction,
        #[command(subcommand)]
        action: Option<TokenAction>,
    },
    Authority(authority::Replace),
    /// Show the holder, expiry and validity of certificates
    #[command(
        after_help = "Example: graven certs check cluster/ca.crt cluster/n1/node.crt\n\nA certificate is verified against the authorities among the files, with the intermediates that follow it in its file. Its key is the one named after it, or else NAME.key beside NAME.crt. One that cannot be used: exit 5."
    )]
    Check {
        /// PEM files
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
        /// The certificates are for http.certificate or kafka.certificate, so they need not
        /// identify a node or client
        #[arg(long)]
        port: bool,
    },
}

#[derive(Debug, Subcommand)]
enum TokenAction {
    /// List the tokens
    List,
    /// Revoke a token
    Revoke {
        /// The token's name
        name: String,
    },
}

/// The value of `--role`.
#[derive(Debug, Clone, Copy)]
enum RoleOption {
    Monitor,
    Plain(Role),
}

fn parse_role(text: &str) -> Result<RoleOption, String> {
    if text == MONITOR_ROLE {
        return Ok(RoleOption::Monitor);
    }
    let unknown = |_| format!("{text:?} is not a role; the roles are monitor, read, append and admin");
    text.parse().map(RoleOption::Plain).map_err(unknown)
}

/// The options that restrict a client to certain streams, keys, locks, elections and cursors.
#[derive(Debug, Args)]
struct Restriction {
    /// Allow only these streams, keys, locks and elections: a name, or a prefix that ends with /
    /// or *, such as 'shop.*'. May be repeated
    #[arg(long, value_name = "PREFIX")]
    only: Vec<String>,
    /// Like --only, but allow only reading. May be repeated
    #[arg(long, value_name = "PREFIX")]
    read: Vec<String>,
    /// Allow this cursor in the streams of --read; a final * stands for any rest. May be repeated
    #[arg(long, value_name = "NAME", requires = "read")]
    cursor: Vec<String>,
}

impl Restriction {
    /// The role and the scope that the credentials store.
    fn rights(&self, role: RoleOption) -> CliResult<(Role, Option<Scope>)> {
        let scope = Scope { only: self.only.clone(), read: self.read.clone(), cursors: self.cursor.clone() };
        match (role, scope == Scope::default()) {
            (RoleOption::Monitor, true) => Ok((Role::Read, Some(Scope::monitor()))),
            (RoleOption::Monitor, false) => Err(Failure::usage(
                "the role monitor reaches no streams, keys or locks; leave out --only, --read and --cursor, or use \
                 --role read",
            )),
            (RoleOption::Plain(role), true) => Ok((role, None)),
            (RoleOption::Plain(role), false) => {
                scope.check().map_err(Failure::usage)?;
                Ok((role, Some(scope)))
            }
        }
    }
}

/// The options that name the cluster's directory, and choose between a certificate and a signing
/// request.
#[derive(Debug, Args)]
struct Cluster {
    /// The directory that `graven init` or `graven dev` made
    #[arg(long, value_name = "DIR", default_value = ".")]
    dir: PathBuf,
    /// Write a key and a request (.csr) for an outside authority, instead of a certificate
    #[arg(long)]
    request: bool,
}

impl Certs {
    pub(crate) fn run(&self, global: &Global) -> CliResult {
        match &self.action {
            Action::Node { name, address, cluster } => cluster.issue_node(name, address, global),
            Action::Client { name, role, restriction, cluster } => {
                let (role, scope) = restriction.rights(*role)?;
                cluster.issue_client(name, role, scope, global)
            }
            Action::Renew { name, cluster } => renew::renew(cluster, name, global),
            Action::Authority(replace) => replace.run(global),
            Action::Check { files, port } => {
                check::check(files, if *port { Leaves::Ports } else { Leaves::Identities }, global)
            }
            Action::Token { action: Some(TokenAction::List), .. } => context::block_on(global, list_tokens(global)),
            Action::Token { action: Some(TokenAction::Revoke { name }), .. } => {
                context::block_on(global, revoke_token(name, global))
            }
            Action::Token { name, role, restriction, .. } => {
                // clap already requires the name and the role when there is no subcommand.
                let Some((name, role)) = name.as_ref().zip(*role) else {
                    return Err(Failure::usage("name the token and its role"));
                };
                let (role, scope) = restriction.rights(role)?;
                context::block_on(global, add_token(name, role, scope, global))
            }
        }
    }
}

impl Cluster {
    fn signer(&self) -> CliResult<Signer> {
        if !self.dir.join("ca").exists() {
            let dir = self.dir.display();
            return Err(Failure::usage(format!("there is no certificate authority in {dir}; {NAME_THE_DIR}")));
        }
        Signer::load(self.dir.join("ca")).map_err(Failure::usage)
    }

    /// The local CA that signs the new certificate. `None` with `--request`, which leaves the
    /// signing to an external CA.
    fn authority<'a>(&self, signer: &'a Signer) -> CliResult<Option<&'a Authority>> {
        match signer.authority() {
            _ if self.request => Ok(None),
            None => Err(Failure::usage("an outside authority signs this cluster's certificates; add --request")),
            own => Ok(own),
        }
    }

    /// The status of the cluster's nodes; empty if none answers. Fails if they show that the
    /// directory is outdated.
    fn running_nodes(&self, signer: &Signer, global: &Global) -> CliResult<Vec<NodeStatus>> {
        Ok(running::confirmed_nodes(&self.dir, signer, global)?.unwrap_or_default())
    }

    /// Loads `*/graven.toml` in the cluster's directory, sorted by node name.
    fn nodes(&self) -> CliResult<Vec<NodeConfig>> {
        let files =
            fs::read_dir(&self.dir).into_iter().flatten().flatten().map(|entry| entry.path().join("graven.toml"));
        let configs: Result<Vec<_>, _> = files.filter(|file| file.exists()).map(NodeConfig::load).collect();
        let mut configs = configs.map_err(Failure::config)?;
        configs.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(configs)
    }

    fn issue_node(&self, name: &str, address: &str, global: &Global) -> CliResult {
        let node = NewNode::at(name, &with_port(address)).map_err(Failure::usage)?;
        let signer = self.signer()?;
        let authority = self.authority(&signer)?;
        let home = self.dir.join(name);
        let certificate = home.join("node.crt");
        let key = home.join("node.key");
        if !home.is_dir() {
            return Err(self.unknown_node(name));
        }

        let status = self.running_nodes(&signer, global)?.into_iter().find(|node| node.name == name);
        let id = node_id(&home, name, &signer, status.as_ref(), global)?;

        // The given address replaces that for clients, so only a host of Kafka's own is added.
        let addresses =
            status.as_ref().and_then(advertised_by).unwrap_or_else(|| configured_addresses(&self.dir, name));
        let mut hosts = addresses.iter().filter_map(|address| Some(split_address(address).ok()?.0));
        let replaced = hosts.next();
        let hosts = [node.host.as_str()].into_iter().chain(hosts.filter(|host| Some(*host) != replaced));

        let holder = Holder::node(signer.cluster(), name, id, hosts).map_err(Failure::usage)?;
        let Some(authority) = authority else {
            return print_files("request", &requests::write_request(&holder, &certificate)?, None, global);
        };
        let validity = node_validity(&self.dir, name).map_err(init::failure)?;
        replace(&authority.issue(&holder, Some(validity)).map_err(Failure::usage)?, &certificate, &key)?;
        print_files("certificate", &certificate, None, global)
    }

    fn unknown_node(&self, name: &str) -> Failure {
        let nodes: Vec<_> = match self.nodes() {
            Ok(configs) => configs.into_iter().map(|config| config.name).collect(),
            Err(invalid) => return invalid,
        };
        let dir = self.dir.display();
        Failure::usage(match nodes.as_slice() {
            [] => format!("{dir} contains no node's directory; {NAME_THE_DIR}"),
            nodes => format!("no node in {dir} is called {name}; those there are {}", nodes.join(", ")),
        })
    }

    fn issue_client(&self, name: &str, role: Role, scope: Option<Scope>, global: &Global) -> CliResult {
        let signer = self.signer()?;
        let authority = self.authority(&signer)?;
        let holder = Holder::client(signer.cluster(), name, role, scope.as_ref()).map_err(Failure::usage)?;

        let is_running = !self.running_nodes(&signer, global)?.is_empty();
        let endpoints = match is_running.then(|| self.members(global)).flatten() {
            Some(endpoints) => endpoints,
            None => {
                let endpoints = self.endpoints()?;
                out::note(
                    global,
                    format_args!("the cluster does not answer, so the endpoints are from the files here"),
                );
                endpoints
            }
        };

        let home = self.dir.join(format!("client-{name}"));
        let shown = home.display();
        fs::DirBuilder::new().mode(0o700).create(&home).map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => Failure::usage(format!(
                "{shown} exists already; use the client.toml in it, renew it with `graven certs renew {name}`, or move it away"
            )),
            _ => Failure::usage(format!("cannot make {shown}: {error}")),
        })?;

        let [certificate, key, file] = ["client.crt", "client.key", "client.toml"].map(|name| home.join(name));
        let (kind, made) = match authority {
            Some(authority) => {
                let saved = authority.issue(&holder, None).and_then(|issued| issued.save(&certificate, &key));
                saved.map_err(Failure::usage)?;
                ("certificate", certificate)
            }
            None => ("request", requests::write_request(&holder, &certificate)?),
        };
        let text = client_toml(&endpoints);
        let written = owner::write(&home.join("ca.crt"), signer.trusted_pem().as_bytes())
            .and_then(|()| owner::write(&file, text.as_bytes()));
        written.map_err(|error| Failure::usage(format!("cannot write into {shown}: {error}")))?;
        if let Some(owner) = Owner::of(&self.dir) {
            owner.give_tree(&home);
        }
        print_files(kind, &made, Some(&file), global)
    }

    /// The `endpoints = ..` line for client.toml, listing the current members; `None` if the
    /// cluster does not answer quickly.
    fn members(&self, global: &Global) -> Option<String> {
        let members = ask(&self.dir, global, async |client| client.members().await.ok())?.members;
        Some(endpoints_line(members.into_iter().map(|member| (member.name, member.address)).collect()) + "\n")
    }

    /// The fallback `endpoints = ..` line, for when the cluster does not answer. The line is copied
    /// from the cluster's client.toml, or built from the nodes' configurations if that file is
    /// missing.
    fn endpoints(&self) -> CliResult<String> {
        let file = self.dir.join("client.toml");
        let failed = |why: &str| Failure::usage(format!("cannot read the endpoints from {}: {why}", file.display()));
        let endpoints = match fs::read(&file) {
            Ok(bytes) => {
                let parsed = text_file::decode(bytes).and_then(|text| text_file::parse_toml(&text));
                let mut table: toml::Table = parsed.map_err(|(line, why)| failed(&format!("line {line}: {why}")))?;
                table.remove("endpoints").ok_or_else(|| failed("there are none"))?
            }
            Err(error) => {
                let nodes = self.nodes()?.into_iter().map(|node| (node.name, node.advertise.client.into()));
                let nodes: toml::Table = nodes.collect();
                if error.kind() != io::ErrorKind::NotFound || nodes.is_empty() {
                    return Err(failed(&format!("{error}; {NAME_THE_DIR}")));
                }
                toml::Value::Table(nodes)
            }
        };
        Ok(format!("endpoints = {endpoints}\n"))
    }
}

/// The text of a client's file with this line of endpoints.
fn client_toml(endpoints: &str) -> String {
    format!("{endpoints}ca = \"ca.crt\"\ncertificate = \"client.crt\"\nkey = \"client.key\"\n")
}

/// Asks the cluster of the directory `dir`; `None` if it does not answer quickly.
fn ask<T>(dir: &Path, global: &Global, question: impl AsyncFnOnce(Client) -> Option<T>) -> Option<T> {
    let config = ClientConfig::load(dir.join("client.toml")).ok()?;
    let answer = async { question(Client::connect(config).await.ok()?).await };
    context::block_on_this_thread(global, async { Ok(tokio::time::timeout(ASK_TIMEOUT, answer).await.ok().flatten()) })
        .ok()?
}

/// What the cluster of the directory `dir` says about the node `name`.
fn status_of(dir: &Path, name: &str, global: &Global) -> Option<NodeStatus> {
    let nodes = ask(dir, global, async |client| Some(client.status().await.nodes))?;
    nodes.into_iter().find(|node| node.name == name)
}

/// The addresses that a running node advertises, first that for clients.
fn advertised_by(node: &NodeStatus) -> Option<Vec<String>> {
    Some(text_of(node, ADVERTISED)?.split(' ').map(str::to_owned).collect())
}

/// The addresses that the node `name` advertises; if it does not answer, those in the copy of its
/// graven.toml in `dir`.
pub(crate) fn addresses_of(dir: &Path, name: &str, global: &Global) -> Vec<String> {
    status_of(dir, name, global).as_ref().and_then(advertised_by).unwrap_or_else(|| configured_addresses(dir, name))
}

fn configured_addresses(dir: &Path, name: &str) -> Vec<String> {
    NodeConfig::load(dir.join(name).join("graven.toml")).iter().flat_map(advertised).cloned().collect()
}

/// The id for a new certificate of the node `name`, whose directory is `home`. Its present
/// certificate has it. If that is missing, another node's or of a replaced member, the cluster
/// knows it, or else the node's data.
fn node_id(home: &Path, name: &str, signer: &Signer, status: Option<&NodeStatus>, global: &Global) -> CliResult<u64> {
    let file = home.join("node.crt");
    let certified = requests::node_in(home).and_then(|node| {
        let is_own = node.cluster == signer.cluster() && node.name == name;
        let foreign = || Failure::usage(format!("{} belongs to another cluster or node", file.display()));
        is_own.then_some(node.node).ok_or_else(foreign)
    });
    let of_cluster = status.and_then(|node| node.id);
    let of_data = || {
        let config = NodeConfig::load(home.join("graven.toml")).ok().filter(|config| config.name == name)?;
        let identity = inspect::identity(&RealDisk::open(config.data_dir)).ok()?;
        (identity.cluster == signer.cluster()).then_some(identity.node)
    };

    match certified {
        Ok(id) if status.is_some_and(|node| !node.reachable) && of_cluster > Some(id) => Ok(of_cluster.unwrap_or(id)),
        Ok(id) => check_id(&file, id, status, global).map(|()| id),
        Err(failure) => of_cluster.or_else(of_data).ok_or(failure),
    }
}

/// Refuses to reissue the certificate `file`, which has the node id `id`, if the member of that
/// name has another id. A silent member with a lower id only causes a note, since it may be being
/// replaced.
fn check_id(file: &Path, id: u64, node: Option<&NodeStatus>, global: &Global) -> CliResult {
    let Some(NodeStatus { name, id: Some(actual), reachable, .. }) = node else { return Ok(()) };
    if *actual == id {
        return Ok(());
    }

    let problem = format!("{} is for id {id}, but {name} has id {actual}", file.display());
    let next = "copy node.crt from that node's host over it, and repeat this command";
    if *reachable || *actual > id {
        return Err(Failure::usage(format!("{problem}; {next}")));
    }
    out::note(global, format_args!("{problem}; unless you are replacing {name}, {next}"));
    Ok(())
}

/// Timeout of a question to the cluster. It allows for two connection attempts and a request, at a
/// round-trip time of 600 ms.
const ASK_TIMEOUT: Duration = Duration::from_secs(4);
pub(crate) const NAME_THE_DIR: &str = "name the directory that `graven init` or `graven dev` made with --dir";

/// Appends a dummy port to an address that has no port, so that it parses as `HOST:PORT`.
fn with_port(address: &str) -> String {
    let host = address.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(address);
    match host.parse::<std::net::Ipv6Addr>() {
        Ok(host) => format!("[{host}]:1"),
        Err(_) if address.contains(':') => address.to_owned(),
        Err(_) => format!("{address}:1"),
    }
}

/// Replaces a node's key and then its certificate, each by an atomic rename. A running node that
/// reloads between the two renames finds a mismatched pair, and keeps its old key and certificate.
pub(crate) fn replace(issued: &Issued, certificate: &Path, key: &Path) -> CliResult {
    let pair = [(key, &issued.key_pem, 0o600), (certificate, &issued.certificate_pem, 0o644)];
    for (path, pem, mode) in pair {
        replace_users_file(path, pem.as_bytes(), mode)
            .map_err(|error| Failure::internal(format!("cannot write {}: {error}", path.display())))?;
    }
    // Remove any old signing request (best effort), because its key has just been replaced.
    let _ = fs::remove_file(certificate.with_extension("csr"));
    Ok(())
}

/// Reports the file `made` and the key beside it. `kind` is `certificate` or `request`.
fn print_files(kind: &str, made: &Path, client: Option<&Path>, global: &Global) -> CliResult {
    let show = |path: &Path| path.display().to_string();
    let key = made.with_extension("key");
    let mut value = json!({kind: show(made), "key": show(&key)});
    if let Some(client) = client {
        value["client"] = show(client).into();
    }
    out::print_done(global, &value, format_args!("created {} and {}", made.display(), key.display()))?;
    if kind == "request" && !global.json {
        out::note(global, requests::signing(&[show(made)]));
    }
    match client.filter(|_| !global.json) {
        Some(client) => out::print(&format!("{}\n", client.display())),
        None => Ok(()),
    }
}

async fn add_token(name: &str, role: Role, scope: Option<Scope>, global: &Global) -> CliResult {
    let client = context::connect(global).await?;
    let role_name = role.name_with(scope.as_ref());
    let token = match scope {
        Some(scope) => client.add_restricted_token(name, role, scope).await?,
        None => client.add_token(name, role).await?,
    };

    let mut out = out::Out::stdout()?;
    let value = json!({"name": name, "role": role_name, "token": token});
    let printed = if global.json { out.json(&value) } else { out.line(&token) };
    printed.map_err(|_| {
        let next = format!("run `graven certs token revoke {name}`, and create it again");
        Failure::internal(format!("the token exists, but cannot be written to stdout; {next}"))
            .with_outcome(Outcome::Unknown)
    })
}

async fn revoke_token(name: &str, global: &Global) -> CliResult {
    context::connect(global).await?.revoke_token(name).await?;
    out::print_done(global, &json!({"revoked": name}), format_args!("revoked {name}"))
}

async fn list_tokens(global: &Global) -> CliResult {
    let client = context::connect(global).await?;
    let tokens = client.tokens().await?;
    let scopes = client.token_scopes().await?;

    let mut rows = Vec::new();
    let mut lines = String::new();
    for token in tokens {
        let created = UnixTime(i64::try_from(token.created_ms / 1000).unwrap_or(i64::MAX)).to_string();
        let scope = scopes.iter().find(|(name, _)| *name == token.name).map(|(_, scope)| scope);
        let role = token.role.name_with(scope);
        let mut row = json!({"name": token.name, "role": role, "created": created});
        lines += &format!("{} {role} {created}", token.name);
        if let Some(scope) = scope.filter(|scope| !scope.is_monitor()) {
            row["only"] = json!(scope.only);
            row["read"] = json!(scope.read);
            row["cursors"] = json!(scope.cursors);
            lines += &format!(" {scope}");
        }
        lines.push('\n');
        rows.push(row);
    }
    out::print_result(global, &json!({"tokens": rows}), || lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_may_be_left_out() {
        let host = |address: &str| NewNode::at("n1", &with_port(address)).map(|node| node.host).ok();
        for address in ["log-1", "log-1:5470"] {
            assert_eq!(host(address).as_deref(), Some("log-1"));
        }
        for address in ["fd00::7", "[fd00::7]", "[fd00::7]:5470"] {
            assert_eq!(host(address).as_deref(), Some("fd00::7"));
        }
        for wrong in ["", ":5470", "log-1:", "log 1", "log-1:x"] {
            assert_eq!(host(wrong), None, "{wrong}");
        }
    }
}
