//! The client against a mock of S3 and of the services that give out credentials.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::sync::mpsc::{Receiver, channel};

use graven_replica::archive::remote::{ObjectFault, Objects as _};
use tokio::sync::{Semaphore, watch};

use super::objects::ObjectReader;
use super::{Bucket, BucketError};
use crate::config::{BucketSection, CredentialSource};
use crate::disk_calls::with_permit;

const KEYS: &str =
    r#"{"AccessKeyId":"ROLE","SecretAccessKey":"s3cret","Token":"t0ken","Expiration":"2999-01-01T00:00:00Z"}"#;
const ASSUMED: &str = "<R><AssumeRoleWithWebIdentityResult><Credentials><AccessKeyId>ROLE</AccessKeyId>\
    <SecretAccessKey>s3cret</SecretAccessKey><SessionToken>t0ken</SessionToken>\
    <Expiration>2999-01-01T00:00:00Z</Expiration></Credentials></AssumeRoleWithWebIdentityResult></R>";

/// Serves all requests, and returns its URL and the head of each request.
fn mock() -> (String, Receiver<String>) {
    let (listener, (heads, seen)) = (TcpListener::bind("127.0.0.1:0").expect("a free port"), channel());
    let url = format!("http://{}", listener.local_addr().expect("bound"));
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
            let head = lines.collect::<Vec<_>>().join("\n");
            let (status, body) = match head.split(' ').nth(1).unwrap_or("") {
                "/b/echo" => (403, format!("<Error><Code>AccessDenied</Code>{head}</Error>")),
                "/b/lost" => (404, "<Error><Code>NoSuchKey</Code></Error>".to_owned()),
                "/b/no-bucket" => (404, "<Error><Code>NoSuchBucket</Code></Error>".to_owned()),
                "/invalid" => (200, r#""s3cret""#.to_owned()),
                "/container" | "/latest/meta-data/iam/security-credentials/role" => (200, KEYS.to_owned()),
                path if path.starts_with("/sts") => (200, ASSUMED.to_owned()),
                _ => (200, "role".to_owned()),
            };
            let _ = heads.send(head);
            let _ = write!(
                stream,
                "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
                body.len()
            );
        }
    });
    (url, seen)
}

/// A client whose environment names the mock as its metadata service, whatever the source.
fn client(url: &str, source: CredentialSource, env: &[(&str, &str)]) -> Bucket {
    let section = BucketSection::of_url("s3://b").expect("valid");
    let section = BucketSection { endpoint: Some(url.to_owned()), credentials: source, ..section };
    let env = [env, &[("AWS_EC2_METADATA_SERVICE_ENDPOINT", url)]].concat();
    Bucket::with_env(&section, &|name| env.iter().find(|it| it.0 == name).map(|it| it.1.to_owned())).expect("valid")
}

#[test]
fn credentials_come_only_from_the_configured_source_and_reach_no_message() {
    let ((url, seen), temp) = (mock(), tempfile::tempdir().expect("a directory"));
    let (token, file) = (temp.path().join("token"), temp.path().join("keys"));
    std::fs::write(&token, "web-t0ken").expect("written");
    let profiles = "[other]\naws_access_key_id=NO\n[default]\naws_access_key_id = FILE\naws_secret_access_key = s3cret";
    std::fs::write(&file, profiles).expect("written");
    let (token, sts, container) = (token.to_str().expect("UTF-8"), format!("{url}/sts"), format!("{url}/container"));
    let env = [
        ("AWS_ACCESS_KEY_ID", "ENV"),
        ("AWS_SECRET_ACCESS_KEY", "s3cret"),
        ("AWS_WEB_IDENTITY_TOKEN_FILE", token),
        ("AWS_ROLE_ARN", "arn"),
        ("AWS_ENDPOINT_URL_STS", &sts),
        ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", token),
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &container),
    ];
    for (source, first, key) in [
        (CredentialSource::Env, "GET /b/echo", "ENV"),
        (CredentialSource::File(file), "GET /b/echo", "FILE"),
        (CredentialSource::WebIdentity, "POST /sts", "ROLE"),
        (CredentialSource::Container, "GET /container", "ROLE"),
        (CredentialSource::Instance, "PUT /latest/api/token", "ROLE"),
    ] {
        let bucket = client(&url, source, &env);
        let refused = BucketError::Denied("cannot read s3://b/echo: 403 Forbidden: AccessDenied".to_owned());
        assert_eq!(bucket.wait(bucket.get("echo")), Err(refused));
        let heads: Vec<String> = seen.try_iter().collect();
        assert!(
            heads[0].starts_with(first) && heads[heads.len() - 1].contains(&format!("Credential={key}/")),
            "{heads:?}"
        );
    }
    let missing = CredentialSource::File(temp.path().join("missing"));
    for source in [CredentialSource::Env, missing, CredentialSource::WebIdentity, CredentialSource::Container] {
        let bucket = client(&url, source, &[]);
        assert!(matches!(bucket.wait(bucket.get("echo")), Err(BucketError::Denied(_))));
        assert_eq!(seen.try_iter().count(), 0, "an incomplete source falls back to no other one");
    }
    let invalid = format!("{url}/invalid");
    let bucket = client(&url, CredentialSource::Container, &[env[5], (env[6].0, &invalid)]);
    let said = bucket.wait(bucket.get("echo")).expect_err("no credentials").to_string();
    assert_eq!(said, "cannot read s3://b/echo: no credentials: the answer is invalid");
}

#[tokio::test]
async fn a_reader_returns_its_permit_and_tells_a_lost_object_from_a_lost_bucket() {
    let (url, _seen) = mock();
    let bucket = client(&url, CredentialSource::Env, &[("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b")]);
    let (objects, permits) =
        (ObjectReader::new(bucket, watch::channel(false).1), std::sync::Arc::new(Semaphore::new(1)));
    let mut answers = objects.hangs.subscribe();
    let first = objects.read("lost", 0..1, 1);
    answers.changed().await.expect("the reader exists");
    assert!(matches!(first, Err(ObjectFault::Pending | ObjectFault::Damaged(_))), "a port's thread only asks");
    let own = std::sync::Arc::clone(&permits);
    let read = move || (["lost", "no-bucket"].map(|key| objects.read(key, 0..1, 1)), own.available_permits());
    let found = with_permit(&permits, read).await.expect("runs");
    assert!(matches!(found, ([Err(ObjectFault::Damaged(_)), Err(ObjectFault::Unavailable(_))], 1)), "{found:?}");
}
