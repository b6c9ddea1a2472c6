//! An S3 server on loopback with one empty bucket. `.ci/run` installs MinIO. If `GRAVEN_SEAWEEDFS`
//! names the program `weed`, that server runs instead.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;

use graven_node::bucket::Bucket;
use graven_node::config::{BucketSection, CredentialSource};
use graven_test_support::{isolated, skipped};
use tempfile::TempDir;

use crate::common::{finish, free_base_port, wait_for};
use crate::http::has_curl;

pub(crate) const URL: &str = "s3://graven/test";
pub(crate) const KEY: &str = "graven-test-key";
pub(crate) const SECRET: &str = "graven-test-secret";

pub(crate) struct Minio {
    pub(crate) endpoint: String,
    child: Child,
    /// The words in the server's log that prove that the port is this server's.
    greeting: String,
    temp: TempDir,
}

/// `GRAVEN_MINIO`, or else the program that `.ci/run` has installed.
fn program() -> Option<PathBuf> {
    let var = |name| std::env::var_os(name).map(PathBuf::from);
    let cache = var("XDG_CACHE_HOME").or_else(|| Some(var("HOME")?.join(".cache")));
    var("GRAVEN_MINIO").or_else(|| Some(cache?.join("graven/minio/bin/minio"))).filter(|path| path.exists())
}

fn minio_command(program: &Path, home: &Path, port: u16) -> Command {
    let mut command = Command::new(program);
    // The server must not look for updates, report to its maker, or open a console port.
    command.env_clear().envs(["MINIO_UPDATE", "MINIO_CALLHOME_ENABLE", "MINIO_BROWSER"].map(|name| (name, "off")));
    command.env("MINIO_ROOT_USER", KEY).env("MINIO_ROOT_PASSWORD", SECRET);
    command.args(["server", "--address", &format!("127.0.0.1:{port}")]).arg(home.join("data"));
    command
}

/// The server takes eight ports, of which S3 has the first.
fn seaweedfs_command(program: &Path, home: &Path, first_port: u16) -> Command {
    let mut command = Command::new(program);
    command.env_clear().env("AWS_ACCESS_KEY_ID", KEY).env("AWS_SECRET_ACCESS_KEY", SECRET);
    command.arg("-logdir").arg(home).args(["server", "-s3", "-dir"]).arg(home);
    command.args(["-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false", "-s3.port.iceberg=0"]);
    command.args(["-master.volumeSizeLimitMB=64", "-volume.max=32"]);

    for (service, port) in ["s3", "master", "volume", "filer"].into_iter().zip((first_port..).step_by(2)) {
        command.arg(format!("-{service}.port={port}")).arg(format!("-{service}.port.grpc={}", port + 1));
    }
    for service in ["s3", "filer"] {
        command.arg(format!("-{service}.localSocket")).arg(home.join(format!("{service}.sock")));
    }
    command
}

impl Minio {
    /// Starts a server. Without the program, says that the test is skipped.
    pub(crate) fn start() -> Option<Minio> {
        let seaweedfs = std::env::var_os("GRAVEN_SEAWEEDFS").map(PathBuf::from);
        let Some(program) = seaweedfs.clone().or_else(program).filter(|_| has_curl()) else {
            skipped("MinIO or curl is not installed; see tests/README.md");
            return None;
        };

        Some(wait_for("an S3 server on a free port", || {
            let temp = tempfile::tempdir().expect("a temporary directory");
            let port = free_base_port(1);
            let endpoint = format!("http://127.0.0.1:{port}");
            let (mut command, greeting) = if seaweedfs.is_some() {
                (seaweedfs_command(&program, temp.path(), port), format!("at http port {port}"))
            } else {
                (minio_command(&program, temp.path(), port), format!("API: {endpoint}"))
            };

            let log = File::create(temp.path().join("log")).expect("a log");
            command.env("HOME", temp.path()).stdin(Stdio::null());
            let child = command.stdout(log.try_clone().expect("a log")).stderr(log).spawn().expect("starts");
            let mut minio = Minio { endpoint, child, greeting, temp };
            minio.set_secret(SECRET);
            let has_started = wait_for("the server to start", || minio.try_create_bucket());
            if has_started && seaweedfs.is_some() {
                minio.await_volumes();
            }
            has_started.then_some(minio)
        }))
    }

    /// Waits until SeaweedFS can store data. It accepts buckets and tiny objects some seconds
    /// before it has volumes, which a copy needs.
    fn await_volumes(&self) {
        let bucket = self.bucket();
        bucket.wait(bucket.put("probe", b"probe"[..].into())).expect("written");
        wait_for("a copy", || bucket.wait(bucket.copy("probe", "probe-copy")).ok());

        for name in ["probe", "probe-copy"] {
            bucket.wait(bucket.delete(name)).expect("deleted");
        }
    }

    /// `Some(false)` if the server has ended, and `None` if it is not ready.
    fn try_create_bucket(&mut self) -> Option<bool> {
        if self.child.try_wait().expect("a child").is_some() {
            return Some(false);
        }
        fs::read_to_string(self.temp.path().join("log")).ok()?.find(&self.greeting)?;
        let mut curl = isolated("curl");
        curl.args(["-sf", "--noproxy", "*", "-X", "PUT", "--aws-sigv4", "aws:amz:us-east-1:s3"]);
        curl.args(["-u", &format!("{KEY}:{SECRET}"), "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]);
        (finish(curl.arg(format!("{}/graven", self.endpoint)), b"").code() == 0).then_some(true)
    }

    /// Changes the secret with which nodes sign. The server refuses all but [`SECRET`].
    pub(crate) fn set_secret(&self, secret: &str) {
        let new = self.temp.path().join("credentials.new");
        fs::write(&new, format!("AWS_ACCESS_KEY_ID={KEY}\nAWS_SECRET_ACCESS_KEY={secret}\n")).expect("written");
        fs::rename(new, self.credentials()).expect("renamed");
    }

    /// Starts a proxy for requests without a body, and returns its URL. The server refuses the
    /// requests whose path contains `part`, because the proxy removes their signature.
    pub(crate) fn endpoint_that_refuses(&self, part: &'static str) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("bound"));
        let server = self.endpoint.replace("http://", "");

        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let server = TcpStream::connect(&server).expect("the server runs");
                thread::spawn(move || forward_unsigned(client, server, part));
            }
        });
        url
    }

    /// The server's process id, for signals.
    pub(crate) fn process_id(&self) -> i32 {
        self.child.id().cast_signed()
    }

    fn credentials(&self) -> PathBuf {
        self.temp.path().join("credentials")
    }

    /// The arguments of `--set` for a cluster that uses the bucket, followed by `more`.
    pub(crate) fn settings(&self, more: &[&str]) -> Vec<String> {
        let (endpoint, file) = (&self.endpoint, self.credentials());
        let own = [format!("url={URL}"), format!("endpoint={endpoint}"), format!("credentials={}", file.display())];
        own.iter().map(|it| format!("bucket.{it}")).chain(more.iter().map(|it| (*it).to_owned())).collect()
    }

    /// The environment of `graven restore`.
    pub(crate) fn env(&self) -> [(&str, &str); 3] {
        [("AWS_ACCESS_KEY_ID", KEY), ("AWS_SECRET_ACCESS_KEY", SECRET), ("AWS_ENDPOINT_URL", &self.endpoint)]
    }

    /// A client for [`URL`], which signs like the nodes.
    pub(crate) fn bucket(&self) -> Bucket {
        let mut section = BucketSection::of_url(URL).expect("valid");
        (section.endpoint, section.region) = (Some(self.endpoint.clone()), Some("us-east-1".to_owned()));
        section.credentials = CredentialSource::File(self.credentials());
        Bucket::open(&section).expect("valid")
    }
}

impl Drop for Minio {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn forward_unsigned(client: TcpStream, mut server: TcpStream, part: &str) -> io::Result<()> {
    let mut answers = server.try_clone()?;
    let mut caller = client.try_clone()?;
    thread::spawn(move || {
        io::copy(&mut answers, &mut caller)?;
        caller.shutdown(Shutdown::Both)
    });

    let mut is_refused = false;
    for line in BufReader::new(client).lines() {
        let line = line?;
        if line.ends_with("HTTP/1.1") {
            is_refused = line.split('?').next().is_some_and(|path| path.contains(part));
        }
        if !(is_refused && line.to_lowercase().starts_with("authorization:")) {
            write!(server, "{line}\r\n")?;
        }
    }
    server.shutdown(Shutdown::Both)
}
