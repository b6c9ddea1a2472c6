//! The settings of the bucket.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;

use super::{InvalidValue, parse_duration};

/// The `[bucket]` settings: which S3 bucket stores the archive and a continuous backup. These
/// settings contain no secrets.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BucketSection {
    /// The name of the bucket.
    pub name: String,
    /// The common start of all keys, without a slash at either end. May be empty.
    pub prefix: String,
    /// With `None`, the region is `AWS_REGION`, `AWS_DEFAULT_REGION`, or else `us-east-1`.
    pub region: Option<String>,
    /// The URL of a server other than AWS. With `None`, the environment may name one.
    pub endpoint: Option<String>,
    /// Where the credentials come from. No other source is tried.
    pub credentials: CredentialSource,
    /// The interval of uploads of the log.
    pub every: Duration,
    /// How far back a restore can go.
    pub keep: Duration,
    /// The time that the leader takes to read and verify all objects that the cluster needs from
    /// the bucket.
    pub scrub: Duration,
}

/// The values of `bucket.credentials`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum CredentialSource {
    /// `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY` and `AWS_SESSION_TOKEN`.
    Env,
    /// A file that sets the same three variables as `Env`. It is read again for each request.
    File(PathBuf),
    /// A role that is assumed with the token in `AWS_WEB_IDENTITY_TOKEN_FILE`.
    WebIdentity,
    /// The role of an ECS task, or EKS Pod Identity.
    Container,
    /// The role of an EC2 instance.
    Instance,
}

impl CredentialSource {
    /// Parses `bucket.credentials`. A relative path of a file is resolved against `dir`.
    ///
    /// # Errors
    /// What is invalid, worded to follow the setting's name. The message omits `text`, which may be
    /// a secret.
    pub fn parse(text: &str, dir: &Path) -> Result<CredentialSource, String> {
        Ok(match text {
            "env" => CredentialSource::Env,
            "web-identity" => CredentialSource::WebIdentity,
            "container" => CredentialSource::Container,
            "instance" => CredentialSource::Instance,
            _ if ["/", "./", "../"].iter().any(|start| text.starts_with(start)) => {
                CredentialSource::File(dir.join(text))
            }
            _ => {
                let why = "must be \"env\", \"web-identity\", \"container\", \"instance\", or the path of a file \
                    that begins with / or ./";
                return Err(why.to_owned());
            }
        })
    }
}

impl BucketSection {
    /// The default settings for `url`, such as `s3://logs/prod`.
    ///
    /// # Errors
    /// What is invalid, worded to follow the setting's name. The message omits `url`, which may
    /// contain a secret.
    pub fn of_url(url: &str) -> Result<BucketSection, String> {
        let is_plain = |part: &str| {
            !matches!(part, "" | "." | "..")
                && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.=".contains(&byte))
        };
        let path = url.strip_prefix("s3://").map(|path| path.trim_end_matches('/'));
        let Some(path) = path.filter(|path| path.len() <= 512 && path.split('/').all(is_plain)) else {
            return Err("must be s3://BUCKET or s3://BUCKET/PREFIX, with only letters, digits and -_.=/".to_owned());
        };

        let (name, prefix) = path.split_once('/').unwrap_or((path, ""));
        Ok(BucketSection {
            name: name.to_owned(),
            prefix: prefix.to_owned(),
            region: None,
            endpoint: None,
            credentials: CredentialSource::Env,
            every: Duration::from_secs(10),
            keep: Duration::from_secs(7 * 86_400),
            scrub: Duration::from_secs(7 * 86_400),
        })
    }

    /// Validates the URL of a server.
    ///
    /// # Errors
    /// What is invalid, worded to follow the setting's name. The message omits `url`, which may
    /// contain a secret.
    pub fn check_endpoint(url: &str) -> Result<(), String> {
        let rest = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://"));
        let is_plain = rest
            .is_some_and(|rest| rest.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:/[]".contains(&byte)));
        #[cfg(feature = "s3")]
        let is_plain = is_plain && url::Url::parse(url).is_ok() && url.parse::<hyper::Uri>().is_ok();
        if is_plain {
            return Ok(());
        }
        Err("must be https://HOST[:PORT] or http://HOST[:PORT], without a user or password".to_owned())
    }

    /// The bucket and the prefix as a URL.
    #[must_use]
    pub fn url(&self) -> String {
        format!("s3://{}/{}", self.name, self.prefix).trim_end_matches('/').to_owned()
    }
}

/// Whether `region` is a valid region name, which can appear in a host name and in the signature of
/// an S3 request.
pub(crate) fn is_region(region: &str) -> bool {
    (1..=63).contains(&region.len()) && region.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawBucket {
    url: String,
    region: Option<String>,
    endpoint: Option<String>,
    credentials: Option<String>,
    every: Option<String>,
    keep: Option<String>,
    scrub: Option<String>,
}

impl RawBucket {
    /// Validates the section.
    pub(super) fn checked(self, dir: &Path) -> Result<BucketSection, InvalidValue> {
        let defaults = BucketSection::of_url(&self.url).map_err(|why| InvalidValue::new("bucket.url", why))?;
        if let Some(endpoint) = &self.endpoint {
            BucketSection::check_endpoint(endpoint).map_err(|why| InvalidValue::new("bucket.endpoint", why))?;
        }
        if !self.region.as_deref().is_none_or(is_region) {
            return Err(InvalidValue::new("bucket.region", "must be a name such as \"eu-west-1\"".to_owned()));
        }

        let credentials = CredentialSource::parse(self.credentials.as_deref().unwrap_or("env"), dir);
        let duration = |key, text: Option<String>, default, longest: &str| {
            let Some(text) = text else { return Ok(default) };
            let allowed = Duration::from_secs(1)..=parse_duration(longest).unwrap_or_default();
            let valid = parse_duration(&text).ok().filter(|duration| allowed.contains(duration));
            valid.ok_or_else(|| InvalidValue::new(key, format!("is {text:?}, it must be 1s to {longest}")))
        };
        Ok(BucketSection {
            region: self.region,
            endpoint: self.endpoint,
            credentials: credentials.map_err(|why| InvalidValue::new("bucket.credentials", why))?,
            every: duration("bucket.every", self.every, defaults.every, "1h")?,
            keep: duration("bucket.keep", self.keep, defaults.keep, "36500d")?,
            scrub: duration("bucket.scrub", self.scrub, defaults.scrub, "36500d")?,
            ..defaults
        })
    }
}
