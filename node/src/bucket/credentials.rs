//! The sources of the S3 client's credentials.
//!
//! If it is given no credentials, `object_store` falls back to the EC2 instance metadata service.
//! To prevent that, [`configure`] always sets a complete source, or a provider that fails.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use graven_net::{task, text_file};
use object_store::CredentialProvider;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key, AwsCredential};

use super::http::{Connector, within};
use super::role::Role;
use crate::config::{BucketSection, CredentialSource};

/// The longest wait for a file with credentials.
const READ_MAX: Duration = Duration::from_secs(5);

/// Looks up a variable of the environment.
pub(super) type Env<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Why the configured source has no credentials. The message contains no secret.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0}")]
pub(super) struct Unusable(pub(super) String);

impl From<Unusable> for object_store::Error {
    fn from(why: Unusable) -> object_store::Error {
        object_store::Error::Generic { store: "S3", source: Box::new(why) }
    }
}

/// Makes `builder` take its credentials from `source` only.
pub(super) fn configure(
    builder: AmazonS3Builder,
    source: &CredentialSource,
    env: Env<'_>,
) -> object_store::Result<AmazonS3Builder> {
    let settings = match source {
        CredentialSource::Env => return Ok(builder.with_credentials(Arc::new(Keys::Fixed(keys_in(env).map(Arc::new))))),
        CredentialSource::File(path) => return Ok(builder.with_credentials(Arc::new(Keys::File(path.clone())))),
        CredentialSource::WebIdentity => web_identity(env),
        CredentialSource::Container => container(env),
        CredentialSource::Instance => instance(env),
    };
    let settings = match settings {
        Ok(settings) => settings,
        Err(why) => return Ok(builder.with_credentials(Arc::new(Keys::Fixed(Err(why))))),
    };

    let role = Role::new(Arc::clone(settings.into_iter().fold(builder.clone(), apply).build()?.credentials()));
    Ok(builder.with_credentials(Arc::new(role)))
}

fn apply(builder: AmazonS3Builder, (key, value): (Key, String)) -> AmazonS3Builder {
    match key {
        // `object_store` copies the token file verbatim into a header, and panics if the file ends
        // in a newline. So give `object_store` an empty file, and let the connector set the header.
        Key::ContainerAuthorizationTokenFile => {
            builder.with_config(key, "/dev/null").with_http_connector(Connector::with_token_file(value.into()))
        }
        _ => builder.with_config(key, value),
    }
}

/// Reads a file with credentials, without blocking the requests that are under way.
pub(super) async fn read_secret(file: &Path) -> io::Result<String> {
    let file = file.to_owned();
    let read = task::spawn_blocking(move || text_file::read_config(&file));
    let bytes = within(READ_MAX, read).await?.map_err(io::Error::other)??;
    text_file::decode(bytes).map_err(|(_, why)| io::Error::other(why))
}

/// Whether the parts of `keys` that go into headers are valid there.
pub(super) fn fit_into_headers(keys: &AwsCredential) -> bool {
    keys.token.iter().chain([&keys.key_id]).all(|value| value.bytes().all(|byte| byte.is_ascii_graphic()))
}

type Settings = Result<Vec<(Key, String)>, Unusable>;

fn web_identity(env: Env<'_>) -> Settings {
    let mut settings = vec![
        (Key::WebIdentityTokenFile, required(env, "AWS_WEB_IDENTITY_TOKEN_FILE")?),
        (Key::RoleArn, required(env, "AWS_ROLE_ARN")?),
        (Key::RoleSessionName, env("AWS_ROLE_SESSION_NAME").unwrap_or_else(|| "graven".to_owned())),
    ];
    if let Some(url) = url_in(env, "AWS_ENDPOINT_URL_STS")? {
        // Require HTTPS except on loopback, because the STS request contains the identity token.
        let is_loopback = url::Url::parse(&url).is_ok_and(|url| url.host_str() == Some("127.0.0.1"));
        if !url.starts_with("https://") && !is_loopback {
            return Err(Unusable("AWS_ENDPOINT_URL_STS must begin with https://".to_owned()));
        }
        settings.push((Key::StsEndpoint, url));
    }
    Ok(settings)
}

fn container(env: Env<'_>) -> Settings {
    if let Some(url) = url_in(env, "AWS_CONTAINER_CREDENTIALS_FULL_URI")? {
        let token = required(env, "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE")?;
        return Ok(vec![(Key::ContainerCredentialsFullUri, url), (Key::ContainerAuthorizationTokenFile, token)]);
    }
    let path = env("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI").filter(|path| path.starts_with('/'));
    let unset = "neither AWS_CONTAINER_CREDENTIALS_FULL_URI nor AWS_CONTAINER_CREDENTIALS_RELATIVE_URI is set";
    Ok(vec![(Key::ContainerCredentialsRelativeUri, path.ok_or_else(|| Unusable(unset.to_owned()))?)])
}

fn instance(env: Env<'_>) -> Settings {
    if env("AWS_EC2_METADATA_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
        return Err(Unusable("AWS_EC2_METADATA_DISABLED is set".to_owned()));
    }
    let url = url_in(env, "AWS_EC2_METADATA_SERVICE_ENDPOINT")?;
    Ok(Vec::from_iter(url.map(|url| (Key::MetadataEndpoint, url.trim_end_matches('/').to_owned()))))
}

fn required(env: Env<'_>, name: &str) -> Result<String, Unusable> {
    env(name).ok_or_else(|| Unusable(format!("{name} is not set")))
}

fn url_in(env: Env<'_>, name: &str) -> Result<Option<String>, Unusable> {
    let url = env(name);
    url.as_deref().map_or(Ok(()), BucketSection::check_endpoint).map_err(|why| Unusable(format!("{name} {why}")))?;
    Ok(url)
}

fn keys_in(env: Env<'_>) -> Result<AwsCredential, Unusable> {
    let trimmed = |value: String| value.trim().to_owned();
    let keys = AwsCredential {
        key_id: trimmed(required(env, "AWS_ACCESS_KEY_ID")?),
        secret_key: trimmed(required(env, "AWS_SECRET_ACCESS_KEY")?),
        token: env("AWS_SESSION_TOKEN").map(trimmed),
    };
    if !fit_into_headers(&keys) {
        return Err(Unusable("AWS_ACCESS_KEY_ID or AWS_SESSION_TOKEN has an invalid character".to_owned()));
    }
    Ok(keys)
}

/// Looks up the setting `name` in a file of `NAME=VALUE` lines. If the file has profiles, only
/// `[default]` is read.
fn setting_in(text: &str, name: &str) -> Option<String> {
    let mut is_default = true;
    for line in text.lines().map(str::trim) {
        if line.starts_with('[') {
            is_default = line == "[default]";
        } else if let Some((key, value)) = line.trim_start_matches("export ").split_once('=')
            && is_default
            && key.trim().eq_ignore_ascii_case(name)
        {
            return Some(value.trim().trim_matches(['"', '\'']).to_owned()).filter(|value| !value.is_empty());
        }
    }
    None
}

enum Keys {
    Fixed(Result<Arc<AwsCredential>, Unusable>),
    File(PathBuf),
}

impl std::fmt::Debug for Keys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Keys")
    }
}

#[async_trait::async_trait]
impl CredentialProvider for Keys {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let keys = match self {
            Keys::Fixed(keys) => keys.clone(),
            // Errors omit the file's path, because a secret that was put into the setting by
            // mistake may look like a path.
            Keys::File(path) => (read_secret(path).await.map_err(|cause| Unusable(cause.to_string())))
                .and_then(|text| keys_in(&|name| setting_in(&text, name)).map(Arc::new))
                .map_err(|why| Unusable(format!("the file of bucket.credentials: {why}"))),
        };
        Ok(keys?)
    }
}
