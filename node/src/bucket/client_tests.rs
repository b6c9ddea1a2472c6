//! The client against a mock of S3 and of the services that give out credentials.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use graven_replica::workers::archive::remote::{ObjectFault, Objects as _};
use graven_replica::workers::bucket::store::Store;
use tokio::sync::{Semaphore, watch};

use super::objects::ObjectReader;
use super::restore::Downloads;
use super::{Bucket, BucketError};
use crate::config::{BucketSection, CredentialSource};
use crate::disk::calls::with_permit;

const KEYS: &str =
    r#"{"AccessKeyId":"ROLE","SecretAccessKey":"s3cret","Token":"t0ken","Expiration":"2999-01-01T00:00:00Z"}"#;
const ASSUMED: &str = "<R><AssumeRoleWithWebIdentityResult><Credentials><AccessKeyId>ROLE</AccessKeyId>\
    <SecretAccessKey>s3cret</SecretAccessKey><SessionToken>t0ken</SessionToken>\
    <Expiration>2999-01-01T00:00:00Z</Expiration></Credentials></AssumeRoleWithWebIdentityResult></R>";
const WRONG_REGION: &str = "<Code>AuthorizationHeaderMalformed</Code><Message>KEY must sign for garage</Message>";
const TRUNCATED: &str = "<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>";
const FIXED_KEYS: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", "KEY"), ("AWS_SECRET_ACCESS_KEY", "s3cret")];

/// Starts a mock of S3 and of the credential services. Returns the mock's URL, and a channel that
/// receives the head (request line and headers) of each request.
fn mock() -> (String, Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let (heads, seen) = channel();
    let url = format!("http://{}", listener.local_addr().expect("bound"));
    std::thread::spawn(move || {
        let mut paths = Vec::new();
        let mut stalled = Vec::new();
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
            let head = lines.collect::<Vec<_>>().join("\n");
            let path = head.split(' ').nth(1).unwrap_or("").to_owned();
            let repeats = paths.iter().filter(|earlier| **earlier == path).count();
            paths.push(path.clone());

            let (status, body) = match path.as_str() {
                "/b/stalls" if repeats == 0 => {
                    stalled.push(stream);
                    continue;
                }
                "/b/trickles" if repeats == 0 => {
                    let _ = write!(stream, "HTTP/1.1 200 X\r\netag: 1\r\ncontent-length: 4\r\n\r\nr");
                    stalled.push(stream);
                    continue;
                }
                "/silent" if repeats > 0 => {
                    stalled.push(stream);
                    continue;
                }
                "/silent" => (200, KEYS.replace("2999", "2001")),
                "/newline" => (200, KEYS.replace("t0ken", "t0ken\\n")),
                "/b/busy" if repeats < 6 => (503, "<Error><Code>SlowDown</Code></Error>".to_owned()),
                "/b/locked" if !head.contains("x-amz-checksum-") => (400, "<Code>InvalidRequest</Code>".to_owned()),
                "/b/copy" if !head.contains("content-length: 0") => (411, String::new()),
                "/b/region" => (400, WRONG_REGION.to_owned()),
                "/expiring" if repeats == 0 => (200, KEYS.replace("2999", "2001")),
                "/expiring" => (403, String::new()),
                path if path.contains("list-type=2") => (200, TRUNCATED.to_owned()),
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
                "HTTP/1.1 {status} X\r\nconnection: close\r\netag: 1\r\ncontent-length: {}\r\n\r\n{body}",
                body.len()
            );
        }
    });
    (url, seen)
}

/// Creates a client of the mock at `url`. The EC2 metadata endpoint always points to the mock too,
/// whichever credential source is configured.
fn client(url: &str, source: CredentialSource, env: &[(&str, &str)]) -> Bucket {
    let section = BucketSection::of_url("s3://b").expect("valid");
    let section = BucketSection { endpoint: Some(url.to_owned()), credentials: source, ..section };
    let env = [env, &[("AWS_EC2_METADATA_SERVICE_ENDPOINT", url)]].concat();
    Bucket::with_env(&section, &|name| env.iter().find(|(key, _)| *key == name).map(|&(_, value)| value.to_owned()))
        .expect("valid")
}

#[test]
fn credentials_come_only_from_the_configured_source_and_reach_no_message() {
    let (url, seen) = mock();
    let temp = tempfile::tempdir().expect("a directory");
    let token = temp.path().join("token");
    let file = temp.path().join("keys");
    std::fs::write(&token, "web-t0ken").expect("written");
    let profiles = "[other]\naws_access_key_id=NO\n[default]\naws_access_key_id = FILE\naws_secret_access_key = s3cret";
    std::fs::write(&file, profiles).expect("written");

    let token = token.to_str().expect("UTF-8");
    let sts = format!("{url}/sts");
    let container = format!("{url}/container");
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
    let objects = ObjectReader::new(bucket, watch::channel(false).1);
    let permits = std::sync::Arc::new(Semaphore::new(1));
    let mut answers = objects.hangs.subscribe();
    let first = objects.read("lost", 0..1, 1);
    answers.changed().await.expect("the reader exists");
    assert!(matches!(first, Err(ObjectFault::Pending | ObjectFault::Damaged(_))), "a port's thread only asks");
    let own = std::sync::Arc::clone(&permits);
    let read = move || (["lost", "no-bucket"].map(|key| objects.read(key, 0..1, 1)), own.available_permits());
    let found = with_permit(&permits, read).await.expect("runs");
    assert!(matches!(found, ([Err(ObjectFault::Damaged(_)), Err(ObjectFault::Unavailable(_))], 1)), "{found:?}");
}

#[test]
fn requests_meet_the_rules_of_other_servers_and_errors_name_the_cause() {
    let (url, _seen) = mock();
    let bucket = client(&url, CredentialSource::Env, &FIXED_KEYS);
    assert_eq!(bucket.wait(bucket.put("locked", bytes::Bytes::new())), Ok(()));
    assert_eq!(bucket.wait(bucket.copy("locked", "copy")), Ok(()));
    assert_eq!(bucket.wait(bucket.get("stalls")), Ok("role".into()));

    let said = bucket.wait(bucket.get("region")).expect_err("refused").to_string();
    assert!(said.contains("(*** must sign for garage); check bucket.region"), "{said}");
    let said = bucket.wait(bucket.list("", None)).expect_err("only a part").to_string();
    assert!(said.contains("the listing is truncated"), "{said}");
}

#[test]
fn a_failed_refresh_keeps_the_last_credentials() {
    let (url, seen) = mock();
    let token = tempfile::NamedTempFile::new().expect("a file");
    let env = [
        ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", token.path().to_str().expect("UTF-8")),
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &format!("{url}/expiring")),
    ];
    let bucket = client(&url, CredentialSource::Container, &env);

    for _ in 0..2 {
        assert_eq!(bucket.wait(bucket.get("object")), Ok("role".into()));
    }
    let mut heads = std::iter::from_fn(|| seen.recv_timeout(Duration::from_secs(60)).ok());
    assert!(heads.by_ref().filter(|head| head.starts_with("GET /expiring")).nth(1).is_some());
}

#[test]
fn a_restore_waits_out_an_outage_but_not_a_refusal() {
    let (url, _seen) = mock();
    let bucket = client(&url, CredentialSource::Env, &FIXED_KEYS);
    let temp = tempfile::tempdir().expect("a directory");
    let downloads = Downloads::new(bucket.clone(), temp.path(), Duration::MAX, &|_| {});

    assert_eq!(bucket.wait(Store::get(&downloads, "busy".to_owned())), Ok("role".into()));
    assert!(bucket.wait(Store::get(&downloads, "echo".to_owned())).is_err());
}

#[test]
fn a_read_whose_body_stalls_is_repeated() {
    let (url, _seen) = mock();
    let bucket = client(&url, CredentialSource::Env, &FIXED_KEYS);
    assert_eq!(bucket.wait(bucket.get("trickles")), Ok("role".into()));
}

/// Creates a client that gets container credentials from `path` on the mock. Also returns the
/// client's authorization token file, which contains `token`.
fn container_client(url: &str, path: &str, token: &str) -> (Bucket, tempfile::NamedTempFile) {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, token).expect("written");
    let env = [
        ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", file.path().to_str().expect("UTF-8")),
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &format!("{url}{path}")),
    ];
    (client(url, CredentialSource::Container, &env), file)
}

#[test]
fn a_silent_credential_service_stalls_no_request() {
    let (url, _seen) = mock();
    let (bucket, _token) = container_client(&url, "/silent", "t0ken");

    // A request that waited for the refresh would take 15 s.
    for _ in 0..3 {
        let read = bucket.wait(async { tokio::time::timeout(Duration::from_secs(10), bucket.get("object")).await });
        assert_eq!(read, Ok(Ok("role".into())));
    }
}

#[test]
fn a_token_file_may_end_in_a_newline() {
    let (url, seen) = mock();
    let (bucket, _token) = container_client(&url, "/container", "pod-t0ken\n");
    assert_eq!(bucket.wait(bucket.get("object")), Ok("role".into()));
    assert!(seen.recv().expect("a request").lines().any(|line| line == "authorization: pod-t0ken"));
}

#[test]
fn credentials_that_fit_into_no_header_are_an_error_and_are_not_asked_for_at_once_again() {
    let (url, seen) = mock();
    for (path, token) in [("/container", "two\nlines"), ("/newline", "t0ken")] {
        let (bucket, _token) = container_client(&url, path, token);
        for _ in 0..20 {
            let said = bucket.wait(bucket.get("object")).expect_err("no credentials").to_string();
            assert!(said.contains("no credentials") && said.contains("an invalid character"), "{said}");
        }
    }
    assert!(seen.try_iter().count() < 10);
}
