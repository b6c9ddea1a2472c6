//! `graven recover`: creates a new cluster from one node, when a majority of the voters is lost.
//! `--cold-copy` is for a different case, in which all nodes' directories were restored from older
//! copies. It marks one such node, so that the cluster does not reuse fencing tokens or revisions.

use std::path::PathBuf;

use clap::Args;
use graven_node::config::NodeConfig;
use graven_node::init::recover::{RecoverError, RecoveredCluster, Survivor};
use graven_node::init::survivor::Tokens;
use graven_node::init::survivor_archive::archive_lacks;
use graven_node::init::{InitError, cold_copy, recover};
use graven_wal::{OpenError, RealDisk, change_identity};
use serde_json::{Value, json};

use crate::Global;
use crate::context::{in_use, node_config, quoted};
use crate::error::{CliResult, ErrorCode, Failure};
use crate::nodes::init;
use crate::nodes::permissions::Denied;
use crate::out::{self, note};
use crate::security::certs::requests;

/// Continue from one surviving node when a majority is lost, or from cold copies
#[derive(Debug, Args)]
#[command(
    after_help = "Example: graven recover --config n1/graven.toml --accept-data-loss\n\nThat makes a new cluster from this node. Use it only when the disks of a majority of the voters are lost for good. The node must be stopped. Without --accept-data-loss the command changes nothing: it lists the steps and what may be lost (exit 2).\n\nAfter all nodes were put back to older copies or disk snapshots, run it with --cold-copy for each node before you start any."
)]
pub(crate) struct Recover {
    /// The surviving node's graven.toml
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Recover, and lose the acknowledged records that only the lost nodes had
    #[arg(long)]
    accept_data_loss: bool,
    /// Mark this node after all nodes were put back to older copies; the cluster is kept
    #[arg(long, conflicts_with = "accept_data_loss")]
    cold_copy: bool,
    /// Keep the access tokens, even those whose revocation was stored only on the lost nodes
    #[arg(long)]
    keep_tokens: bool,
    /// Trust this external CA's root, and write signing requests (.csr) instead of certificates
    #[arg(long, value_name = "ROOT.crt", conflicts_with = "cold_copy")]
    authority: Option<PathBuf>,
}

impl Recover {
    pub(crate) fn run(&self, global: &Global) -> CliResult {
        let config = node_config(&self.config)?;
        let tokens = if self.keep_tokens { Tokens::Keep } else { Tokens::Void };
        if self.cold_copy {
            return mark_cold_copy(&config, tokens, global);
        }

        let root = requests::load_root(self.authority.as_deref())?;
        let survivor = recover::survey(&config).map_err(|error| failure(&error, &config))?;
        let options = graven_wal::Options { segment_bytes: config.wal.segment_bytes, ..Default::default() };
        let lacks = (!survivor.interrupted).then(|| archive_lacks(&RealDisk::open(&config.data_dir), &options));
        let lacks = lacks.transpose().map_err(|error| failure(&error, &config))?.flatten();

        if !self.accept_data_loss {
            if !global.json {
                out::print(&plan(&survivor, lacks, &config, tokens, false))?;
            }
            let authority = self.authority.as_ref().map(|file| format!(" --authority {}", quoted(file)));
            let authority = authority.unwrap_or_default();
            let tokens = if self.keep_tokens { " --keep-tokens" } else { "" };
            let command =
                format!("graven recover --config {}{authority}{tokens} --accept-data-loss", quoted(&self.config));
            let message = if survivor.interrupted {
                format!("a recovery of this node was interrupted, and its log cannot be used; `{command}` completes it")
            } else {
                format!("nothing was changed; `{command}` carries out the listed steps")
            };
            return Err(Failure::usage(message).with("plan", plan_json(&survivor, lacks)));
        }

        let (made, voided) =
            recover::recover_under(&config, tokens, root.as_ref()).map_err(|error| failure(&error, &config))?;
        let mut requests = requests::beside(&[], Some(&made.client_file));
        if !requests.is_empty() {
            requests.insert(0, config.tls.certificate.with_extension("csr").display().to_string());
        }
        if global.json {
            let value = json!({
                "cluster_id": format!("{:032x}", made.cluster),
                "dir": made.dir.display().to_string(),
                "client": made.client_file.display().to_string(),
                "before": made.kept_files.display().to_string(),
                "membership_index": made.index,
                "plan": plan_json(&survivor, lacks),
                "voided_tokens": voided,
            });
            return out::print_json(&init::with_requests(value, requests));
        }

        if !survivor.interrupted {
            out::print(&plan(&survivor, lacks, &config, tokens, true))?;
        }
        super::restore::note_voided(&voided, global);
        requests::note_signing(&requests, global);
        self.next_steps(&made, global)
    }

    /// Prints what was created, and how to add nodes to the new cluster.
    fn next_steps(&self, made: &RecoveredCluster, global: &Global) -> CliResult {
        out::print(&format!(
            "made\n  cluster {:032x} with this node as its only member (entry {})\n  certificate authority and client files in {}\n  earlier certificates in {}\n",
            made.cluster,
            made.index,
            made.dir.display(),
            made.kept_files.display()
        ))?;
        let dir = quoted(&made.dir);
        let client = quoted(&made.client_file);
        note(global, "start it, then create and add two new nodes, each with:");
        out::print(&format!(
            "graven start --config {}\ngraven init --join NAME=HOST:PORT --dir {dir}\ngraven member add NAME --address HOST:PORT --client {client}\ngraven member promote NAME --client {client}\n",
            quoted(&self.config)
        ))?;
        note(
            global,
            "nodes and client files of the old cluster are refused; create new client files with `graven certs client --dir`",
        );
        Ok(())
    }
}

/// How to complete the recovery of this node, if one was interrupted.
pub(crate) fn interrupted_recovery(config: &NodeConfig) -> Option<String> {
    change_identity::pending(&RealDisk::open(&config.data_dir)).ok()??;
    let again = format!("graven recover --config {} --accept-data-loss", quoted(&config.file));
    Some(format!("run `{again}` again, with --keep-tokens and --authority if it had them"))
}

fn mark_cold_copy(config: &NodeConfig, tokens: Tokens, global: &Global) -> CliResult {
    let voided = cold_copy::mark(config, tokens).map_err(|error| {
        let mut failure = failure(&error, config);
        if let Failure::Error(error) = &mut failure
            && error.code == ErrorCode::Damaged
        {
            error.message = format!("{}; {}", error.message, cold_copy::OVER_NEWER_FILES);
        }
        failure
    })?;
    super::restore::note_voided(&voided, global);

    let name = &config.name;
    let text = format!("{name} is marked as a cold copy; mark the other nodes too, then start all of them");
    out::print_done(global, &json!({"name": name, "voided_tokens": voided}), text)
}

/// Describes the steps of a recovery, and what may be lost. `lacks` is the offset before which the
/// surviving node lacks archived records, from [`archive_lacks`].
fn plan(survivor: &Survivor, lacks: Option<u64>, config: &NodeConfig, tokens: Tokens, done: bool) -> String {
    if survivor.interrupted {
        return String::new();
    }

    let Survivor { identity, first_index, last_index, last_term, next_offset, known_commit, .. } = survivor;
    let mut text = format!(
        "survivor\n  node {} ({}) of cluster {:032x}\n  last entry: index {last_index}, term {last_term}; next offset {next_offset}\n",
        identity.node, config.name, identity.cluster
    );

    text.push_str(&format!(
        "keeps\n  entries {first_index}..{last_index}, every record below offset {next_offset} that was not trimmed\n"
    ));
    let behind = last_index - known_commit;
    if behind > 0 {
        text.push_str(&format!(
            "  entries up to {known_commit} are known to be committed; the {behind} after them will be committed too, acknowledged or not\n"
        ));
    }

    text.push_str("may lose\n");
    text.push_str("  acknowledged records that this node never received; their number cannot be known here\n");
    text.push_str(match tokens {
        Tokens::Keep => "  the revocation of an access token among them; all tokens are kept, so revoke those again\n",
        _ => {
            "  the revocation of an access token among them; so all tokens become void, unless you add --keep-tokens\n"
        }
    });
    if let Some(cut) = survivor.was_cut {
        text.push_str(&format!(
            "  entries after {last_index}, up to {} or more: this log had a damaged end, which was cut\n",
            cut.max(last_index + 1)
        ));
    }
    if let Some(offset) = lacks {
        text.push_str(&format!(
            "  archived records before offset {offset}: this node lacks some; prefer another survivor, copy missing `archive-*` files here from a backup first,\n  or give those records up afterwards with `graven trim --force --before {offset}`, which also deletes those that streams keep\n"
        ));
    }

    if !done {
        let data = quoted(&config.data_dir);
        text.push_str(&format!(
            "  so compare all surviving nodes first: run `graven wal inspect {data}` here, and likewise on the others;\n  recover only the node whose last entry has the highest term and, within that term, the highest index\n"
        ));
        text.push_str("does\n  create a new cluster id and, without --authority, a certificate authority: nodes, certificates and client files of the old cluster are refused\n  make this node the only member; sessions end (session_expired), and the outcome of unacknowledged appends stays unknown\n");
    }
    text
}

fn plan_json(survivor: &Survivor, lacks: Option<u64>) -> Value {
    if survivor.interrupted {
        return json!({"interrupted": true});
    }
    json!({
        "interrupted": false,
        "cluster_id": format!("{:032x}", survivor.identity.cluster),
        "node": survivor.identity.node,
        "first_index": survivor.first_index,
        "last_index": survivor.last_index,
        "last_term": survivor.last_term,
        "next_offset": survivor.next_offset,
        "known_commit_index": survivor.known_commit,
        "was_cut_below": survivor.was_cut,
        "archive_incomplete_before": lacks,
    })
}

fn failure(error: &RecoverError, config: &NodeConfig) -> Failure {
    let denied = match error {
        RecoverError::Files(InitError::Io { path, .. }) if !path.starts_with(&config.data_dir) => {
            Denied::of_file(path, error)
        }
        _ => Denied::of_data(&config.data_dir, error),
    };
    if let Some(denied) = denied {
        return denied.failure(error);
    }

    let dir = quoted(&config.data_dir);
    let damaged = || {
        let next = format!("nothing was changed; list the damage with `graven wal verify {dir}`");
        Failure::new(ErrorCode::Damaged, format!("{dir}: {error}; {next}"))
    };
    match error {
        RecoverError::Log(OpenError::Locked { pid }) => in_use(&config.data_dir, *pid, "stop that node first"),
        RecoverError::Log(
            OpenError::Damaged(_)
            | OpenError::MissingSegment { .. }
            | OpenError::WrongChain { .. }
            | OpenError::Mixed { .. }
            | OpenError::Journal { .. },
        )
        | RecoverError::Damaged(_) => damaged(),
        RecoverError::Restore(_) => Failure::new(ErrorCode::Damaged, format!("{dir}: {error}")),
        RecoverError::Log(OpenError::Io { cause, .. }) => Failure::internal(format!("{dir}: {error}: {cause}")),
        RecoverError::Checkpoint(_) | RecoverError::Append(_) | RecoverError::Members(_) => {
            Failure::internal(format!("{dir}: {error}; run the same command again when the disk works"))
        }
        RecoverError::Files(_) => {
            Failure::internal(format!("{error}; run the same command again when the cause is removed"))
        }
        _ => Failure::usage(format!("{dir}: {error}")),
    }
}
