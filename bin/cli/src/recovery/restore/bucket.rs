//! The part of `graven restore` that reads a bucket.

use std::path::Path;
use std::time::Duration;

use graven_net::tls::UnixTime;
use graven_node::bucket::restore::{Downloads, FetchError, Fetched, History, Source};
use graven_node::bucket::{Bucket, ENDPOINT_VARIABLES, REGION_VARIABLES};
use graven_node::config::{BucketSection, CredentialSource};
use graven_node::init::{NewCluster, Setting};
use graven_replica::features::replay::Undone;

use super::Restore;
use crate::error::{CliResult, ErrorCode, Failure};
use crate::progress::Progress;
use crate::recovery::backup;
use crate::{Global, out};

/// Without `--timeout`, a restore that is under way waits this long for the bucket to come back.
const OUTAGE_MAX: Duration = Duration::from_secs(90);

/// The bucket to restore from.
pub(super) struct BucketSource {
    section: BucketSection,
    history: History,
    /// Whether `archive.local_bytes` is set for the restored cluster's nodes.
    has_limit: bool,
    /// Whether the restored cluster's nodes read their bucket credentials from the environment.
    uses_env: bool,
    /// Whether the restored cluster is configured with a different bucket but no endpoint, and so
    /// inherits the source bucket's endpoint.
    inherits_endpoint: bool,
}

impl BucketSource {
    /// Describes the source bucket at `url`. Its endpoint and region come from the environment, or
    /// else from the settings of the new `cluster`. Configures `cluster` to use the same bucket,
    /// unless its settings name another bucket.
    pub(super) fn new(url: &str, cluster: &mut NewCluster) -> CliResult<BucketSource> {
        let mut section = BucketSection::of_url(url).map_err(|why| Failure::usage(format!("the bucket {why}")))?;
        let env = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        let setting_of =
            |key: &str| cluster.settings.iter().rfind(|setting| setting.key == key)?.value.as_str().map(str::to_owned);

        // An empty endpoint stands for AWS.
        let new_endpoint = setting_of("bucket.endpoint");
        section.endpoint =
            ENDPOINT_VARIABLES.into_iter().find_map(env).or(new_endpoint.clone().filter(|url| !url.is_empty()));
        section.region = REGION_VARIABLES.into_iter().find_map(env).or_else(|| setting_of("bucket.region"));
        if let Some(source) = setting_of("bucket.credentials").filter(|_| env("AWS_ACCESS_KEY_ID").is_none()) {
            let source = CredentialSource::parse(&source, Path::new("."));
            section.credentials = source.map_err(|why| Failure::usage(format!("bucket.credentials {why}")))?;
        }

        let has_limit = cluster.settings.iter().any(|setting| setting.key == "archive.local_bytes");
        let uses_env = setting_of("bucket.credentials").is_none_or(|source| source == "env");
        let is_same = setting_of("bucket.url").is_none_or(|other| other.trim_end_matches('/') == section.url());
        let endpoint = section.endpoint.as_deref().unwrap_or("").trim_end_matches('/');
        let is_in_place = is_same && new_endpoint.as_ref().is_none_or(|other| other.trim_end_matches('/') == endpoint);
        let inherits_endpoint = !is_same && new_endpoint.is_none();

        let own =
            [("url", Some(section.url())), ("endpoint", section.endpoint.clone()), ("region", section.region.clone())];
        let own = own
            .into_iter()
            .filter_map(|(key, value)| Some(Setting { key: format!("bucket.{key}"), value: value?.into() }));
        let unset: Vec<Setting> = own.filter(|setting| setting_of(&setting.key).is_none()).collect();
        cluster.settings.extend(unset);
        cluster.settings.retain(|setting| setting.key != "bucket.endpoint" || new_endpoint.as_deref() != Some(""));

        let history = if is_in_place { History::InPlace } else { History::Fetched };
        Ok(BucketSource { section, history, has_limit, uses_env, inherits_endpoint })
    }

    /// Downloads the backup from the bucket into `dir`.
    ///
    /// With `--until`, or if parts of the backup are lost, the restored state can be older than the
    /// newest state in the bucket. Revoked access tokens and a raised fencing token are then copied
    /// from the newest state. `Undone` lists the permanent changes made after the restored state.
    pub(super) fn fetch(&self, dir: &Path, restore: &Restore, global: &Global) -> CliResult<(Fetched, Undone)> {
        let Restore { cluster, until, allow_loss, .. } = *restore;
        let bucket = Bucket::open(&self.section).map_err(Failure::usage)?;
        let bar = Progress::new(global, 0, "{bytes} {msg} {elapsed}");
        let progress = |bytes| bar.show(bytes, "fetched");
        let outage_max = if global.has_timeout { global.timeout } else { OUTAGE_MAX };
        let mut downloads =
            Downloads::new(bucket.clone(), dir, global.timeout, &progress).with_retry_timeout(outage_max);
        downloads.gives_up_refused = allow_loss;

        let fetch = async {
            let source = Source::open(downloads, cluster, self.history).await?;
            let mut fetched = source.fetch(until).await?;
            let mut undone = Undone::default();
            if until.is_some() || !fetched.losses.is_empty() {
                let (newest, loss) = source.newest_state().await?;
                if let Some(loss) = loss {
                    let effect = "tokens that were revoked after it, and a fence that was raised, are not known";
                    out::note(global, format_args!("{loss}, so {effect}"));
                }
                if newest.at().index >= fetched.prefix.state.at().index {
                    undone = fetched.prefix.keep_prohibitions(&newest);
                }
            }
            Ok((fetched, undone))
        };
        bucket.wait(Box::pin(fetch)).map_err(|error| match error {
            FetchError::Request(why) => Failure::usage(why),
            FetchError::Backup(error) => backup::failure(error),
            FetchError::Bucket(cause) if !cause.is_loss() => Failure::new(ErrorCode::Unavailable, cause.to_string()),
            error => Failure::new(ErrorCode::Damaged, error.to_string()),
        })
    }

    /// Tells the user the time of the last restored entry, which snapshots are missing, and what
    /// the new nodes need in order to use their bucket.
    pub(super) fn note_fetched(&self, Fetched { backup, prefix, .. }: &Fetched, global: &Global) {
        let time = |ms: u64| UnixTime((ms / 1000) as i64);
        out::note(
            global,
            format_args!("the last entry that is restored is from {}", time(prefix.state.at().timestamp_ms)),
        );

        let missing = prefix.missing_snapshots(backup);
        for (name, meta) in prefix.state.snapshots().iter().filter(|(name, _)| missing.contains(name)) {
            let next = format!("`--until @{}` restores the state before it", time(meta.timestamp_ms));
            out::note(global, format_args!("the snapshot {name} is not in the bucket; {next}"));
        }

        let bytes = backup.manifest().archive.as_ref().map_or(0, |list| list.bytes());
        if bytes > 0 && self.history == History::InPlace && !self.has_limit {
            let size = out::human_size(bytes);
            let next = "if that is too much for its disk, set archive.local_bytes";
            out::note(global, format_args!("each node will fetch {size} of archive files from the bucket; {next}"));
        }
        if let Some(endpoint) = self.section.endpoint.as_ref().filter(|_| self.inherits_endpoint) {
            let next = "for AWS, remove it from their graven.toml, or restore with `--set bucket.endpoint=`";
            out::note(global, format_args!("the nodes look for their new bucket at the endpoint {endpoint}; {next}"));
        }
        if matches!(&self.section.credentials, CredentialSource::File(path) if path.is_relative()) {
            out::note(global, "each node looks for the file of bucket.credentials beside its own graven.toml");
        }
        if self.uses_env {
            out::note(global, "the nodes need AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or bucket.credentials");
        }
    }
}

pub(super) fn parse_cluster(text: &str) -> Result<u128, String> {
    u128::from_str_radix(text, 16).map_err(|_| "a cluster's id has 32 hexadecimal digits".to_owned())
}
