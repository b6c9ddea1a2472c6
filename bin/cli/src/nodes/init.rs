//! `graven init`: creates the files of a new cluster or node.

use std::path::{Path, PathBuf};

use clap::Args;
use graven_net::client::NodeStatus;
use graven_net::tls::{OutsideRoot, Signer};
use graven_node::init::join::{Confirmed, JoiningNode};
use graven_node::init::{Created, InitError, NewCluster, NewNode, Setting};
use graven_node::internals::{NEWEST_NODE_ID, SHARED_SETTINGS};
use serde_json::{Value, json};

use crate::Global;
use crate::cluster::status::{number_of, text_of};
use crate::context::quoted;
use crate::error::{CliResult, Failure};
use crate::out::{self, note};
use crate::security::certs::requests;
use crate::security::certs::running::confirmed_nodes;

/// Create the certificates, configurations and data directories of a new cluster
#[derive(Debug, Args)]
#[command(
    after_help = "Example:\n  graven init --dir cluster --node n1=10.0.0.1:5470 --node n2=10.0.0.2:5470 \\\n      --node n3=10.0.0.3:5470\n\nThen copy cluster/n1 to its host and run `graven start --config n1/graven.toml` there, and likewise for the other nodes. Never start a copy of a data directory in a second place.\n\nKeep cluster/ca: further certificates are made with its key."
)]
pub(crate) struct Init {
    #[command(flatten)]
    files: ClusterFiles,
    /// The node's address, if there is a single --node and it has no =HOST:PORT
    #[arg(long, value_name = "HOST:PORT")]
    address: Option<String>,
    /// Create the directory of one more node of the cluster in DIR, for `graven member add`
    #[arg(long, value_name = "NAME=HOST:PORT", conflicts_with_all = ["nodes", "address"])]
    join: Option<String>,
    /// With --join: the node gets the name of a member whose disk is lost; moves DIR/NAME aside
    #[arg(long, requires = "join", conflicts_with_all = ["nodes", "address"])]
    replace: bool,
}

/// The options of `init` and `restore` for the files of a cluster.
#[derive(Debug, Args)]
pub(crate) struct ClusterFiles {
    /// The directory of the cluster's files
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// A node and its address for peers; PORT+1 is for clients, PORT+2 for HTTP, PORT+3 for Kafka
    #[arg(long = "node", value_name = "NAME=HOST:PORT")]
    nodes: Vec<String>,
    /// A setting for every node's graven.toml, for example wal.segment_bytes=16M
    #[arg(long = "set", value_name = "KEY=VALUE", value_parser = Setting::parse)]
    settings: Vec<Setting>,
    /// The zone of a node, for example n1=eu-1a
    #[arg(long = "zone", value_name = "NAME=ZONE", value_parser = Setting::parse_zone)]
    zones: Vec<Setting>,
    /// Trust this root of an outside authority, and write requests (.csr) instead of certificates
    #[arg(long, value_name = "ROOT.crt")]
    authority: Option<PathBuf>,
}

impl Init {
    pub(crate) fn run(&self, global: &Global) -> CliResult {
        if let Some(node) = &self.join {
            return self.join(node, global);
        }
        let cluster = self.files.cluster(self.address.as_deref())?;
        let created = self.files.root()?.map_or_else(|| cluster.create(), |root| cluster.create_under(&root));
        let created = created.map_err(failure)?;
        if global.json {
            return out::print_json(&to_json(&created));
        }
        next_steps(global, &cluster, &created, format_args!("created cluster {:032x}", created.cluster))
    }

    fn join(&self, node: &str, global: &Global) -> CliResult {
        let node = NewNode::parse(node).map_err(|why| Failure::usage(format!("--join: {why}")))?;
        let name = node.name.clone();
        let address = node.peer_address();
        let is_local = node.is_local();
        if let (Some(root), Ok(signer)) = (self.files.root()?, Signer::load(self.files.dir.join("ca")))
            && !signer.is(&root)
        {
            return Err(Failure::usage("--authority is not the cluster's; omit it, or see `graven certs authority`"));
        }

        let joining = JoiningNode { dir: self.files.dir.clone(), node, settings: self.files.settings() };
        let source = joining.settings_file().map(|file| file.display().to_string());

        // A node's directory can also be made while the cluster is down or out of reach.
        let answers = match Signer::load(joining.dir.join("ca")) {
            Ok(signer) => confirmed_nodes(&joining.dir, &signer, global)?,
            Err(cause) => Err(Failure::config(cause)),
        };
        let (running, members) = confirmed_by(answers.as_deref().unwrap_or_default());
        let created = if self.replace {
            joining.create_in_place_with(&running)
        } else {
            joining.create_with(&running).map(|made| (made, None))
        };
        let (made, aside) = created.map_err(|error| match error {
            InitError::Exists { .. } if !self.replace => {
                Failure::usage(format!("{error}; if the member {name} has lost its disk, add --replace"))
            }
            error => failure(error),
        })?;
        let aside = aside.map(|dir| dir.display().to_string());

        if members.is_empty() {
            warn_of_unconfirmed(&made.node_file, answers.err());
        }

        let requests = requests::beside(std::slice::from_ref(&made.node_file), None);
        if global.json {
            let file = made.node_file.display().to_string();
            let value = json!({
                "id": made.id,
                "name": name,
                "node": file,
                "settings_from": source,
                "retention_from": members,
                "moved_aside": aside,
            });
            return out::print_json(&with_requests(value, requests));
        }

        let source = source.map_or("the defaults".to_owned(), |file| format!("from {file}"));
        note(global, format_args!("its settings are {source}; add what was changed on the hosts, such as [bucket]"));
        if !members.is_empty() {
            note(global, format_args!("apart from --set, its retention is that of the running {}", members.join(", ")));
        }
        if let Some(aside) = aside {
            note(global, format_args!("the earlier directory of {name} is now {aside}"));
        }
        requests::note_signing(&requests, global);
        let first = if is_local { "run it:" } else { COPY };
        note(global, format_args!("created node {name}, id {}; {first}", made.id));
        out::print(&format!("graven start --config {}\n", quoted(&made.node_file)))?;

        // Without `--client`, the printed commands could reach another cluster.
        let client =
            global.client.clone().or_else(|| Some(joining.dir.join("client.toml")).filter(|file| file.exists()));
        let client = client.map(|file| format!(" --client {}", quoted(&file))).unwrap_or_default();
        let options = format!("--address {address}{client}");
        if self.replace {
            note(global, format_args!("then run `graven member replace {name} {name} {options}`"));
        } else {
            note(global, format_args!("then add it to the cluster with `graven member add {name} {options}`"));
            note(global, format_args!("or let it succeed a member, with `graven member replace OLD {name} {options}`"));
        }
        note(global, if is_local { NO_COPY } else { ONE_PLACE });
        Ok(())
    }
}

/// What `nodes` tell about their cluster, and the names of those that have reported their settings.
fn confirmed_by(nodes: &[NodeStatus]) -> (Confirmed, Vec<String>) {
    let mut confirmed = Confirmed::default();
    let mut names = Vec::new();
    for node in nodes {
        if let Some(settings) = text_of(node, SHARED_SETTINGS) {
            confirmed.retention.add(settings);
            names.push(node.name.clone());
        }
        let ids = [number_of(node, NEWEST_NODE_ID), node.id].into_iter().flatten();
        confirmed.newest_id = ids.fold(confirmed.newest_id, u64::max);
    }
    (confirmed, names)
}

fn warn_of_unconfirmed(node_file: &Path, failure: Option<Failure>) {
    let cause = match failure {
        Some(Failure::Error(error)) => error.message,
        _ => "none reports its settings".to_owned(),
    };
    out::warn(format_args!(
        "no running member has confirmed the retention in {} ({cause}); compare it with a member's before you start \
         the node, because a leader deletes records on all nodes",
        node_file.display()
    ));
}

impl ClusterFiles {
    /// Builds the new cluster's description from the options. `address` is `--address`, which is
    /// valid only with a single `--node NAME`.
    pub(crate) fn cluster(&self, address: Option<&str>) -> CliResult<NewCluster> {
        let usage = |why: String| Failure::usage(format!("--node: {why}"));
        let nodes = match (address, self.nodes.as_slice()) {
            (_, []) => return Err(Failure::usage("no node given; name each with --node NAME=HOST:PORT")),
            (Some(address), [name]) if !name.contains('=') => vec![NewNode::at(name, address).map_err(usage)?],
            (Some(_), _) => {
                let message = "--address goes with one --node NAME; write several as --node NAME=HOST:PORT";
                return Err(Failure::usage(message));
            }
            (None, nodes) => nodes.iter().map(|text| NewNode::parse(text).map_err(usage)).collect::<CliResult<_>>()?,
        };
        Ok(NewCluster { dir: self.dir.clone(), nodes, settings: self.settings() })
    }

    /// Loads the root certificate of the external CA that `--authority` names, if any.
    pub(crate) fn root(&self) -> CliResult<Option<OutsideRoot>> {
        requests::load_root(self.authority.as_deref())
    }

    fn settings(&self) -> Vec<Setting> {
        self.settings.iter().chain(&self.zones).cloned().collect()
    }
}

pub(crate) fn to_json(created: &Created) -> Value {
    let value = json!({
        "cluster_id": format!("{:032x}", created.cluster),
        "client": created.client_file.display().to_string(),
        "nodes": created.node_files.iter().map(|file| file.display().to_string()).collect::<Vec<_>>(),
    });
    with_requests(value, requests_of(created))
}

fn requests_of(created: &Created) -> Vec<String> {
    requests::beside(&created.node_files, Some(&created.client_file))
}

/// Adds the paths of certificate signing requests, if any, to a command's JSON output as
/// `requests`.
pub(crate) fn with_requests(mut value: Value, requests: Vec<String>) -> Value {
    if !requests.is_empty() {
        value["requests"] = requests.into();
    }
    value
}

/// Prints how to start the nodes of a new cluster.
pub(crate) fn next_steps(
    global: &Global,
    cluster: &NewCluster,
    created: &Created,
    done: impl std::fmt::Display,
) -> CliResult {
    requests::note_signing(&requests_of(created), global);
    let is_local = cluster.nodes.iter().all(NewNode::is_local);
    note(global, format_args!("{done}; {}", if is_local { HERE } else { COPY }));
    let lines = created.node_files.iter().map(|file| format!("graven start --config {}\n", quoted(file)));
    out::print(&lines.collect::<String>())?;
    note(global, format_args!("then `graven status --client {}` shows them", quoted(&created.client_file)));
    note(global, if is_local { NO_COPY } else { ONE_PLACE });
    Ok(())
}

/// Like [`next_steps`], for nodes that an embedding program runs.
pub(crate) fn next_steps_of_machines(global: &Global, created: &Created, done: impl std::fmt::Display) -> CliResult {
    requests::note_signing(&requests_of(created), global);
    note(
        global,
        format_args!("{done}; start the embedding program, with an empty machine or store, on each of these:"),
    );
    let lines = created.node_files.iter().map(|file| format!("{}\n", quoted(file)));
    out::print(&lines.collect::<String>())?;
    note(global, NO_COPY);
    Ok(())
}

const COPY: &str = "copy each node's directory to its host and run there, with the path that it has there:";
const HERE: &str = "run each of these in a terminal or service of its own:";
const NO_COPY: &str = "never start a copy of a data directory: two nodes with one identity lose records";
const ONE_PLACE: &str =
    "never start a node's data in two places: once the directories are copied, remove the `data` directories here";

/// Converts an error of `graven init` to a command error: exit status 2 for a request that the user
/// can correct, 1 for a failed write.
pub(crate) fn failure(error: InitError) -> Failure {
    match &error {
        InitError::Io { cause, .. } if cause.kind() != std::io::ErrorKind::NotADirectory => Failure::internal(error),
        InitError::Data { .. } | InitError::Members(_) => Failure::internal(error),
        InitError::Setting(_) => Failure::config(error),
        _ => Failure::usage(error),
    }
}
