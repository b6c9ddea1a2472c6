//! `graven restore`: creates a new cluster from a backup.

mod bucket;
mod losses;

use std::path::PathBuf;

use clap::Args;
use graven_net::tls::UnixTime;
use graven_net::wall_clock::now_ms;
use graven_node::backup::{Backup, Prefix, Until};
use graven_node::bucket::restore::Loss;
use graven_node::init::NewCluster;
use graven_node::init::join::SHARED_SECTIONS;
use graven_node::init::restore::{Restoration, RestoreError};
use graven_node::render::range::parse_time;
use graven_replica::features::replay::Undone;
use graven_replica::features::retention::pause::PAUSE_MS;
use serde_json::json;

use super::backup;
use crate::error::{CliResult, ErrorCode, Failure};
use crate::nodes::init;
use crate::nodes::init::ClusterFiles;
use crate::progress::{BYTES, Progress};
use crate::{Global, out};

/// Create a new cluster from a backup
#[derive(Debug, Args)]
#[command(
    after_help = "Example:\n  graven restore /backup/2026-11-25 --dir cluster --node n1=10.0.0.1:5470 \\\n      --node n2=10.0.0.2:5470 --node n3=10.0.0.3:5470\n\nWith `--until @2026-11-25T09:41:00Z` the new cluster has only what was there before that minute.\n\nCreates what `graven init` creates, with all records at their offsets and with their timestamps, and with the cursors. The new cluster has its own id: clients need new certificates, and sessions of the old cluster have expired. Every byte of a backup directory is checked first. Of a bucket's archive files, only the indexes are fetched and checked, unless `--set bucket.url=..` names another place.\n\nA bucket is read with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL, or else as `--set bucket.credentials=..` says. The new cluster uses it too. Failed requests are repeated for --timeout, by default for 90 seconds once the cluster's folder is listed, and the same command continues an interrupted restore."
)]
pub(crate) struct Restore {
    /// The backup's directory, or s3://BUCKET/PREFIX
    #[arg(value_name = "BACKUP")]
    backup: PathBuf,
    /// Restore only what was there before this OFFSET or @TIME
    #[arg(long, value_name = "WHERE", allow_hyphen_values = true, value_parser = parse_until)]
    until: Option<Until>,
    /// The cluster to restore, if the bucket has several
    #[arg(long, value_name = "ID", value_parser = bucket::parse_cluster)]
    cluster: Option<u128>,
    /// Restore what a damaged bucket still has, and list the missing streams and offsets
    #[arg(long)]
    allow_loss: bool,
    /// Keep the access tokens, also those that were revoked after the backup was made
    #[arg(long)]
    keep_tokens: bool,
    #[command(flatten)]
    files: ClusterFiles,
}

/// The part of a backup to restore.
struct RestorePoint {
    prefix: Prefix,
    /// Changes that the old cluster made after the restore point, and that were meant to be
    /// permanent: token revocations, a raised fencing token, trims and dropped streams.
    undone: Undone,
}

impl Restore {
    pub(crate) fn run(&self, global: &Global) -> CliResult {
        let mut cluster = self.files.cluster(None)?;
        let url = self.backup.to_str().filter(|name| name.contains("://"));
        let source = url.map(|url| bucket::BucketSource::new(url, &mut cluster)).transpose()?;
        if source.is_none() && self.cluster.is_some() {
            return Err(Failure::usage("--cluster goes with s3://BUCKET/PREFIX; a directory has only one cluster"));
        }
        if source.is_none() && self.allow_loss {
            return Err(Failure::usage("--allow-loss goes with s3://BUCKET/PREFIX"));
        }

        // Checks node names and the target directory first, because verifying the backup may read
        // gigabytes.
        let mut restoration = Restoration::prepare(cluster.clone()).map_err(failure)?;
        if let Some(root) = self.files.root()? {
            restoration = restoration.under(root);
        }
        if let Some(source) = source {
            return self.restore_bucket(&source, &restoration, &cluster, global);
        }

        let (backup, replayed) = backup::verified(&self.backup, global)?;
        backup::note_missing_state(&backup, &replayed, global)?;
        let point = match self.until {
            None => RestorePoint { prefix: Prefix::whole(&backup, replayed), undone: Undone::default() },
            Some(until) => {
                let mut prefix = Prefix::until(&backup, until).map_err(backup::failure)?;
                let undone = prefix.keep_prohibitions(&replayed);
                RestorePoint { prefix, undone }
            }
        };
        self.create(&restoration, &cluster, &backup, point, &[], global)
    }

    fn restore_bucket(
        &self,
        source: &bucket::BucketSource,
        restoration: &Restoration,
        cluster: &NewCluster,
        global: &Global,
    ) -> CliResult {
        let dir = restoration.fetch_dir();
        let done = source.fetch(&dir, self, global).and_then(|(fetched, undone)| {
            if !fetched.losses.is_empty() && !self.allow_loss {
                return Err(losses::refusal(&fetched.losses));
            }
            source.note_fetched(&fetched, global);
            let point = RestorePoint { prefix: fetched.prefix, undone };
            self.create(restoration, cluster, &fetched.backup, point, &fetched.losses, global)
        });

        let is_fault_of_bucket = |code| matches!(code, ErrorCode::Unavailable | ErrorCode::Damaged);
        if matches!(&done, Err(Failure::Error(error)) if is_fault_of_bucket(error.code)) && dir.exists() {
            out::note(global, format_args!("{} keeps the fetched objects for the next attempt", dir.display()));
        } else {
            // Best effort: the directory holds only downloaded copies of the bucket's objects.
            let _ = std::fs::remove_dir_all(&dir);
        }
        done.inspect_err(|_| restoration.clean())
    }

    fn create(
        &self,
        restoration: &Restoration,
        cluster: &NewCluster,
        backup: &Backup,
        point: RestorePoint,
        losses: &[Loss],
        global: &Global,
    ) -> CliResult {
        let RestorePoint { mut prefix, undone } = point;
        let manifest = backup.manifest();
        let mut tokens = prefix.tokens(&undone);
        let mut voided = Vec::new();
        if !self.keep_tokens {
            prefix.state.void_tokens();
            voided = std::mem::take(&mut tokens);
        }

        let offsets = prefix.offsets();
        let missing = prefix.missing_snapshots(backup);
        if let Some(offset) = prefix.lacks_before {
            let lacks = format!("records before offset {offset} existed then, but were deleted before this backup");
            out::note(global, format_args!("{lacks}; the log and the streams are restored without them"));
        }
        if let Some(Until::Offset(offset)) = self.until
            && offsets.end < offset
        {
            let end = offsets.end;
            out::note(
                global,
                format_args!("offset {offset} is inside a transaction; the log ends before it, at {end}"),
            );
        }

        let paused_until = UnixTime(i64::try_from(now_ms().saturating_add(PAUSE_MS) / 1000).unwrap_or(i64::MAX));
        let has_machine = prefix.state.has_machine() || manifest.state.is_some();
        let has_consumers = prefix.state.has_consumer_groups();
        let bar = Progress::new(global, manifest.bytes * cluster.nodes.len() as u64, BYTES);
        let created = restoration.restore_prefix(backup, prefix, |bytes| bar.show(bytes, "written")).map_err(failure);
        drop(bar);
        let created = created?;

        if global.json {
            let mut value = init::to_json(&created);
            value["backup"] = backup::to_json(&self.backup, manifest);
            value["first_offset"] = json!(offsets.start);
            value["next_offset"] = json!(offsets.end);
            value["missing_snapshots"] = json!(missing);
            value["revoked_tokens"] = json!(undone.revoked);
            value["tokens"] = json!(tokens);
            value["voided_tokens"] = json!(voided);
            value["trimmed_later"] = json!(undone.trimmed);
            value["dropped_later"] = json!(undone.dropped);
            value["default_settings"] = json!(default_sections(cluster));
            value["deletions_paused_until"] = json!(paused_until.to_string());
            value["losses"] = losses::to_json(losses);
            return out::print_json(&value);
        }

        let done = format!(
            "created cluster {:032x} with {}; the next record gets offset {}",
            created.cluster,
            out::records(offsets.end - offsets.start),
            offsets.end
        );
        if has_machine {
            init::next_steps_of_machines(global, &created, done)?;
        } else {
            init::next_steps(global, cluster, &created, done)?;
        }
        let sections = default_sections(cluster).join("], [");
        if !sections.is_empty() {
            let next = "copy what the old nodes had into each graven.toml before you start them, also `zone`";
            out::note(global, format_args!("a backup has no settings, so [{sections}] have their defaults; {next}"));
        }
        // Without `--client`, the printed commands could reach the old cluster.
        let client = format!("--client {}", crate::context::quoted(&created.client_file));
        if !has_machine {
            let next = format!("`graven doctor {client}` names what will go then");
            out::note(
                global,
                format_args!(
                    "nothing is deleted by age or expiry for a day, until {paused_until}, unless space runs short; {next}"
                ),
            );
        }
        losses::print(losses, global)?;
        if has_consumers {
            let next = "restart Kafka consumers that assign partitions themselves, or they may skip records";
            out::note(global, format_args!("the members of consumer groups join again by themselves; {next}"));
        }
        backup::note_skipped(&missing, global);
        note_undone(&undone, offsets.start, &client, global);
        note_voided(&voided, global);
        if !tokens.is_empty() {
            let made = UnixTime(i64::try_from(manifest.created_ms / 1000).unwrap_or(i64::MAX));
            let next = format!("revoke each that was revoked since with `graven certs token revoke NAME {client}`");
            out::note(
                global,
                format_args!("these access tokens were valid at {made} and are again: {}; {next}", tokens.join(", ")),
            );
        }
        Ok(())
    }
}

/// The sections of graven.toml for which the new cluster was given no setting.
fn default_sections(cluster: &NewCluster) -> Vec<&'static str> {
    let is_given = |section| cluster.settings.iter().any(|setting| setting.key.split('.').next() == Some(section));
    SHARED_SECTIONS.into_iter().filter(|section| !is_given(*section)).collect()
}

pub(crate) fn note_voided(tokens: &[String], global: &Global) {
    if !tokens.is_empty() {
        let why = "because this copy cannot know which were revoked later; make new ones with `graven certs token`";
        out::note(global, format_args!("these access tokens are void: {}, {why}", tokens.join(", ")));
    }
}

/// Tells the user what became of changes made after the `--until` point. Token revocations and a
/// raised fencing token stay in force. Trimmed records and dropped streams are restored.
fn note_undone(undone: &Undone, first: u64, client: &str, global: &Global) {
    let Undone { revoked, fence, trimmed, dropped } = undone;
    if !revoked.is_empty() {
        let names = revoked.join(", ");
        out::note(global, format_args!("these access tokens were revoked later and stay revoked: {names}"));
    }
    if let Some(fence) = fence {
        out::note(global, format_args!("the fence stays at {fence}, to which it was raised later"));
    }
    if let Some(trimmed) = trimmed.filter(|trimmed| *trimmed > first) {
        let next = format!(
            "`graven trim --before {trimmed} {client}` repeats it, with --force if it took records that streams keep"
        );
        out::note(
            global,
            format_args!("records {first} to {} were trimmed later, and that trim is undone; {next}", trimmed - 1),
        );
    }
    if !dropped.is_empty() {
        let names: Vec<String> = dropped.iter().map(|name| out::column(name)).collect();
        let next = format!("`graven stream drop NAME {client}` drops them again");
        out::note(global, format_args!("these streams were dropped later and are back: {}; {next}", names.join(", ")));
    }
}

/// Parses an offset, or a time with or without the `@`.
fn parse_until(text: &str) -> Result<Until, String> {
    match text.parse() {
        Ok(offset) => Ok(Until::Offset(offset)),
        Err(_) => parse_time(text.strip_prefix('@').unwrap_or(text)).map(Until::Time),
    }
}

pub(crate) fn failure(error: RestoreError) -> Failure {
    if error.is_full() {
        let next = "nothing was created; choose a directory with more space";
        return Failure::new(ErrorCode::DiskFull, format!("the disk has no space for the new cluster; {next}"));
    }
    match error {
        RestoreError::Files(error) => init::failure(error),
        RestoreError::Backup(error) => backup::failure(error),
        RestoreError::FeatureLevel { .. } | RestoreError::NoMembers => Failure::usage(error),
        error => Failure::internal(error),
    }
}
