//! Access control of the HTTP port: origins, tokens and client certificates.

use std::path::{Path, PathBuf};

use rustix::process::Signal;
use tempfile::TempDir;

use super::{Follower, Reply, curl, has_curl, wait_for_status};
use crate::common::{Dev, STEADY_LEADER, client_command, finish, free_base_port, run, signal, wait_for};

#[test]
fn a_page_of_another_site_can_neither_read_nor_write() {
    if !has_curl() {
        return;
    }
    let dev = Dev::start(1, &["http.origins=[\"https://app.example\"]"]);
    let (log, port) = (dev.url(1, "/v1/log"), dev.base_port + 2);
    for origin in ["https://evil.example", "null", "http://localhost:1", &format!("https://localhost:{port}")] {
        let header = format!("origin: {origin}");
        for path in ["/v1/log", "/livez", "/"] {
            assert_eq!(curl(&[&dev.url(1, path), "-H", &header]).expect(403).code(), "forbidden", "{origin}");
        }
        curl(&[&log, "-H", &header, "-d", "x"]).expect(403);
        let preflight = curl(&[&log, "-X", "OPTIONS", "-H", &header]).expect(204);
        assert!(!preflight.head.to_lowercase().contains("allow-origin"), "{}", preflight.head);
    }
    curl(&[&log, "-H", "host: evil.example", "-d", "x"]).expect(403);
    for origin in ["https://app.example".to_owned(), format!("http://localhost:{port}")] {
        curl(&[&log, "-H", &format!("origin: {origin}"), "-d", "x"]).expect(200);
    }
    let listed = curl(&[&log, "-X", "OPTIONS", "-H", "origin: https://app.example"]).expect(204);
    assert!(listed.head.contains("access-control-allow-origin: https://app.example"), "{}", listed.head);
    assert_eq!(curl(&[&log]).expect(200).body.lines().count(), 2);
}

/// Three nodes with TLS, as a cluster on several hosts has them.
pub(super) struct Secured {
    dev: Vec<std::process::Child>,
    dir: TempDir,
    pub(super) base_port: u16,
}

impl Secured {
    pub(super) fn start() -> Secured {
        let dir = tempfile::tempdir().expect("a directory");
        let base_port = free_base_port(3);
        let at = dir.path().join("cluster");
        let nodes: Vec<String> = (0..3).map(|nth| format!("n{}=127.0.0.1:{}", nth + 1, base_port + 10 * nth)).collect();
        let mut args = vec!["init".to_owned(), "--dir".to_owned(), at.display().to_string()];
        nodes.into_iter().for_each(|node| args.extend(["--node".to_owned(), node]));
        args.extend(["--set", STEADY_LEADER].map(str::to_owned));
        run(args).expect(0);
        let start = |nth: u16| {
            let config = at.join(format!("n{nth}/graven.toml"));
            let log = std::fs::File::create(at.join(format!("n{nth}/log"))).expect("a log");
            let mut command = crate::common::graven();
            command.arg("start").arg("--config").arg(config).stdout(std::process::Stdio::null()).stderr(log);
            command.spawn().expect("the node starts")
        };
        let secured = Secured { dev: (1..=3).map(start).collect(), dir, base_port };
        wait_for("a leader", || (secured.graven(&["status"]).code() == 0).then_some(()));
        secured
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join("cluster").join(name)
    }

    pub(super) fn graven(&self, args: &[&str]) -> crate::common::Done {
        self.graven_with(args, b"")
    }

    pub(super) fn graven_with(&self, args: &[&str], input: &[u8]) -> crate::common::Done {
        finish(&mut client_command(&self.path("client.toml"), args), input)
    }

    pub(super) fn curl(&self, node: u16, args: &[&str]) -> Reply {
        let url = format!("https://127.0.0.1:{}/v1/log", self.base_port + 10 * (node - 1) + 2);
        let ca = self.path("ca.crt").display().to_string();
        with_leader(&[&[&url, "--cacert", &ca], args].concat())
    }
}

/// Repeats a request while the node refuses it because it knows no leader.
fn with_leader(args: &[&str]) -> Reply {
    let is_leaderless = |reply: &Reply| reply.status == 503 && reply.body.contains("without a leader");
    wait_for("a node with a leader", || Some(curl(args)).filter(|reply| !is_leaderless(reply)))
}

impl Drop for Secured {
    fn drop(&mut self) {
        for child in &mut self.dev {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

#[test]
fn callers_between_hosts_need_a_token_or_a_certificate_and_their_role() {
    if !has_curl() {
        return;
    }
    let cluster = Secured::start();
    let refused = cluster.curl(1, &[]).expect(401);
    assert_eq!(refused.code(), "unauthenticated");
    assert!(refused.head.to_lowercase().contains("www-authenticate: bearer"), "{}", refused.head);
    let token = |name: &str, role: &str| {
        cluster.graven(&["certs", "token", name, "--role", role]).expect(0).text().trim().to_owned()
    };
    let (reader, writer) = (token("reader", "read"), token("writer", "append"));
    assert_eq!(
        cluster.graven(&["certs", "token", "writer", "--role", "read"]).code(),
        4,
        "a name can have only one token"
    );
    let bearer = |token: &str| format!("authorization: Bearer {token}");
    for node in 1..=3 {
        cluster.curl(node, &["-H", &bearer(&writer), "-d", "x"]).expect(200);
        cluster.curl(node, &["-H", &bearer(&reader)]).expect(200);
        assert_eq!(cluster.curl(node, &["-H", &bearer(&reader), "-d", "x"]).expect(403).code(), "forbidden");
        cluster.curl(node, &["-H", &bearer("graven_0"), "-d", "x"]).expect(401);
    }
    cluster.curl(1, &["-u", &format!("anybody:{reader}")]).expect(200);
    let listed = cluster.graven(&["certs", "token", "list"]).expect(0).text();
    assert!(
        listed.contains("reader read ") && listed.contains("writer append ") && !listed.contains(&writer),
        "{listed}"
    );
    let ca = cluster.path("ca.crt").display().to_string();
    let live = format!("https://127.0.0.1:{}/v1/log?live=sse", cluster.base_port + 2);
    let follower = Follower::start(&[&live, "--cacert", &ca, "-H", &bearer(&writer)]);
    assert!(follower.event().is_some());
    cluster.graven(&["certs", "token", "revoke", "writer"]).expect(0);
    while follower.event().is_some() {}
    for node in 1..=3 {
        wait_for_status_of(&cluster, node, 401, &["-H", &bearer(&writer), "-d", "x"]);
    }
    assert_eq!(cluster.graven(&["certs", "token", "revoke", "writer"]).code(), 2, "the token was revoked already");
    let [certificate, key] = ["client.crt", "client.key"].map(|name| cluster.path(name).display().to_string());
    let with_certificate = ["--cert", &certificate, "--key", &key, "-d", "x"];
    cluster.curl(2, &with_certificate).expect(200);
    assert!(!holds(&cluster.path(""), writer.as_bytes()), "the token itself is stored nowhere");
}

#[test]
fn a_session_is_for_the_caller_that_began_it() {
    if !has_curl() {
        return;
    }
    let cluster = Secured::start();
    let ca = cluster.path("ca.crt").display().to_string();
    let [owner, other] = ["owner", "other"].map(|name| {
        let token = cluster.graven(&["certs", "token", name, "--role", "append"]).expect(0).text();
        format!("authorization: Bearer {}", token.trim())
    });
    let call = |token: &str, method: &str, path: &str| {
        let url = format!("https://127.0.0.1:{}/v1/{path}", cluster.base_port + 2);
        with_leader(&["--cacert", &ca, "-H", token, "-X", method, &url])
    };
    let held = call(&owner, "POST", "locks/job").expect(200).json();
    let session = format!("sessions/{}", held["session"]);
    assert_eq!(call(&other, "DELETE", &session).expect(403).code(), "forbidden");
    assert_eq!(call(&other, "PUT", &session).expect(409).code(), "session_expired");
    assert_eq!(call(&other, "GET", "locks/job").expect(200).json()["holder"], "owner");
    call(&owner, "PUT", &session).expect(200);
    call(&owner, "DELETE", &session).expect(200);
    call(&other, "GET", "locks/job").expect(404);
}

#[test]
fn failed_handshakes_are_logged_and_a_new_authority_ends_open_connections() {
    if !has_curl() {
        return;
    }
    let cluster = Secured::start();
    let dir = cluster.path("").display().to_string();
    let certs = |args: &[&str]| run([&["certs"], args, &["--dir", &dir]].concat()).expect(0).text();
    let [ca, certificate, key] = ["ca.crt", "client.crt", "client.key"].map(|name| cluster.path(name));
    let reload = |node: usize| signal(cluster.dev[node].id().try_into().expect("a process id"), Signal::HUP);
    cluster.graven_with(&["append"], b"x\n").expect(0);
    let files = [&ca, &certificate, &key].map(|path| path.display().to_string());
    let credentials = ["--cacert", &files[0], "--cert", &files[1], "--key", &files[2]];
    let live = format!("https://127.0.0.1:{}/v1/log?live=sse", cluster.base_port + 2);
    let follower = Follower::start(&[&[&*live], &credentials[..]].concat());
    assert!(follower.event().is_some());

    for (port, protocol) in [(2, "HTTP"), (3, "Kafka")] {
        let url = format!("https://127.0.0.1:{}/", cluster.base_port + port);
        let line = format!("{protocol} client refused: the port needs TLS 1.3");
        wait_for(&line, || {
            curl(&[&url, "--cacert", &files[0], "--tls-max", "1.2"]).expect(0);
            std::fs::read_to_string(cluster.path("n1/log")).ok().filter(|log| log.contains(&line))
        });
    }

    assert!(certs(&["authority", "--renew"]).contains("Restart the HTTP and Kafka clients"));
    for node in 0..3 {
        std::fs::copy(&ca, cluster.path(&format!("n{}/ca.crt", node + 1))).expect("copied");
        reload(node);
    }
    certs(&["authority", "--switch"]);
    certs(&["node", "n1", "--address", "127.0.0.1"]);
    reload(0);
    while follower.event().is_some() {}
}

fn wait_for_status_of(cluster: &Secured, node: u16, status: u16, args: &[&str]) {
    wait_for(&format!("status {status} from node {node}"), || {
        (cluster.curl(node, args).status == status).then_some(())
    });
}

/// Whether any file below the directory contains the bytes.
fn holds(dir: &Path, bytes: &[u8]) -> bool {
    std::fs::read_dir(dir).expect("a readable directory").flatten().any(|entry| match entry.path() {
        path if path.is_dir() => holds(&path, bytes),
        path => std::fs::read(path).is_ok_and(|text| memchr::memmem::find(&text, bytes).is_some()),
    })
}

#[test]
fn a_port_without_credentials_is_for_this_machine_only() {
    let dir = tempfile::tempdir().expect("a directory");
    let at = dir.path().join("cluster").display().to_string();
    let args = ["init", "--dir", &at, "--node", "n1=10.0.0.1:5470", "--set", "http.plain=true"];
    let done = run(args).expect(2);
    assert!(done.stderr.contains("http.plain"), "{}", done.stderr);
    if has_curl() {
        let dev = Dev::start(1, &[]);
        wait_for_status(200, &[&dev.url(1, "/v1/log")]);
    }
}
