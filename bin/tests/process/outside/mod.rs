//! Clusters and ports with the certificates of an outside authority, which `openssl` plays.

mod company;
mod life_cycle;
mod ports;
mod refusals;
mod short_lives;
mod wrong_files;

use std::path::Path;

use graven_test_support::{isolated, skipped};
use rustix::process::Signal;

use self::company::Company;
use crate::bare_cluster::{Bare, works};
use crate::common::{Done, finish, free_base_port, graven, signal};

/// A cluster under an outside authority, with all its certificates.
struct Site {
    bare: Bare,
    company: Company,
    base_port: u16,
}

impl Site {
    /// Creates the files, and starts no node. `None` if the test is skipped.
    fn made(nodes: u16, settings: &[&str]) -> Option<Site> {
        let company = Company::new()?;
        let temp = tempfile::tempdir().expect("a directory");
        let dir = temp.path().join("cluster");
        let base_port = free_base_port(nodes);
        let mut init = graven();
        init.args(["init", "--json", "--dir", text(&dir), "--authority", text(&company.root())]);
        for node in 1..=nodes {
            init.args(["--node", &format!("n{node}=127.0.0.1:{}", base_port + 10 * (node - 1))]);
        }
        for setting in ["wal.segment_bytes=1M"].iter().chain(settings) {
            init.args(["--set", setting]);
        }

        company.certify_all(&finish(&mut init, b"").expect(0));
        Some(Site { bare: Bare::over(dir, nodes, temp), company, base_port })
    }

    /// The address of a node's port: 0 for peers, 1 for clients, 2 for HTTP, 3 for Kafka.
    fn address(&self, node: u16, port: u16) -> String {
        format!("127.0.0.1:{}", self.base_port + 10 * (node - 1) + port)
    }

    /// The cluster's id, in hexadecimal.
    fn cluster(&self) -> String {
        read(&self.bare.dir.join("ca/cluster-id")).trim().to_owned()
    }

    fn token(&self) -> String {
        self.bare.run(&["certs", "token", "app", "--role", "admin"], b"").expect(0).text().trim().to_owned()
    }
}

/// Makes a node look at its certificate files now.
fn reload(bare: &Bare, node: u16) {
    signal(bare.pid(node).expect("it runs"), Signal::HUP);
}

fn has(program: &str) -> bool {
    let is_installed = works("sh", &["-c", &format!("command -v {program}")]);
    if !is_installed {
        skipped(&format!("{program} is not installed"));
    }
    is_installed
}

fn curl(root: &Path, args: &[&str]) -> Done {
    finish(isolated("curl").args(["-sS", "--noproxy", "*", "--cacert", text(root)]).args(args), b"")
}

/// The arguments with which kcat logs in with `token`, and trusts only `root`.
fn kcat_login(address: &str, root: &Path, token: &str) -> Vec<String> {
    let trust = format!("ssl.ca.location={}", text(root));
    let password = format!("sasl.password={token}");
    let settings = ["security.protocol=SASL_SSL", "sasl.mechanism=PLAIN", "sasl.username=any", &trust, &password];
    ["-b", address]
        .into_iter()
        .chain(settings.into_iter().flat_map(|setting| ["-X", setting]))
        .map(str::to_owned)
        .collect()
}

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

fn read(file: &Path) -> String {
    std::fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()))
}

/// Replaces a file atomically.
fn write(file: &Path, contents: &str) {
    let fresh = file.with_extension("fresh");
    std::fs::write(&fresh, contents).and_then(|()| std::fs::rename(&fresh, file)).expect("written");
}
