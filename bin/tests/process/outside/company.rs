//! A company's certificate authority: a root, and two intermediates below each other.

use std::ops::Range;
use std::path::{Path, PathBuf};

use graven_net::tls::UnixTime;
use graven_test_support::isolated;
use tempfile::TempDir;

use super::{has, read, text, write};
use crate::common::{Done, finish};

/// Validity, in seconds from now.
pub(super) const CURRENT: Range<i64> = -60..86_400;
pub(super) const EXPIRED: Range<i64> = -7200..-3600;
pub(super) const P256: &str = "-algorithm EC -pkeyopt ec_paramgen_curve:P-256";
pub(super) const RSA: &str = "-algorithm RSA -pkeyopt rsa_keygen_bits:2048";
pub(super) const AUTHORITY: &str = "basicConstraints=critical,CA:TRUE\nkeyUsage=critical,keyCertSign";
/// The intermediate that signs for nodes and clients, and the one above it.
pub(super) const ISSUING: &str = "issuing";
pub(super) const POLICY: &str = "policy";

const CONFIGURATION: &str = "[ca]
default_ca = company
[company]
database = index
serial = serial
new_certs_dir = .
rand_serial = yes
unique_subject = no
default_md = sha256
copy_extensions = copy
policy = any
[any]
commonName = supplied
";

/// Certificates and keys are files in a directory, by name. As `openssl ca` writes them, the
/// certificates have text before their PEM sections. All companies use the same names.
pub(super) struct Company {
    dir: TempDir,
}

impl Company {
    /// `None` if the test is skipped.
    pub(super) fn new() -> Option<Company> {
        if !has("openssl") || !has("curl") {
            return None;
        }
        let company = Company { dir: tempfile::tempdir().expect("a directory") };
        write(&company.path("ca.cnf"), CONFIGURATION);
        write(&company.path("index"), "");
        company.openssl(&format!("genpkey {P256} -out root.key"));
        company.openssl("req -x509 -new -key root.key -subj /CN=root -days 10 -out root.crt");
        company.issue(POLICY, "root", RSA, AUTHORITY, CURRENT);
        company.issue(ISSUING, POLICY, P256, AUTHORITY, CURRENT);
        Some(company)
    }

    pub(super) fn path(&self, file: &str) -> PathBuf {
        self.dir.path().join(file)
    }

    pub(super) fn root(&self) -> PathBuf {
        self.path("root.crt")
    }

    /// Runs `openssl` in the company's directory, and returns its output.
    pub(super) fn openssl(&self, words: &str) -> String {
        finish(isolated("openssl").args(words.split(' ')).current_dir(self.dir.path()), b"").expect(0).text()
    }

    /// Makes the key and the certificate called `name`. `key` has the options of `genpkey`.
    pub(super) fn issue(&self, name: &str, issuer: &str, key: &str, extensions: &str, life: Range<i64>) {
        self.openssl(&format!("genpkey {key} -out {name}.key"));
        self.openssl(&format!("req -new -key {name}.key -subj /CN={name} -out {name}.csr"));
        self.reissue(name, name, issuer, extensions, life);
    }

    /// Makes the certificate called `name` for the subject and key of the one called `like`.
    pub(super) fn reissue(&self, name: &str, like: &str, issuer: &str, extensions: &str, life: Range<i64>) {
        write(&self.path("extensions"), extensions);
        let certificate = self.sign(&format!("-in {like}.csr -extfile extensions"), issuer, life);
        write(&self.path(&format!("{name}.crt")), &certificate);
    }

    fn sign(&self, request: &str, issuer: &str, life: Range<i64>) -> String {
        let date = |seconds| UnixTime(UnixTime::now().0 + seconds).to_string().replace(['-', 'T', ':'], "");
        let dates = format!("-startdate {} -enddate {}", date(life.start), date(life.end));
        self.openssl(&format!("ca -batch -config ca.cnf -cert {issuer}.crt -keyfile {issuer}.key {dates} {request}"))
    }

    /// The certificates with these names, one after the other.
    pub(super) fn chain(&self, names: &[&str]) -> String {
        names.iter().map(|name| read(&self.path(&format!("{name}.crt")))).collect()
    }

    pub(super) fn key(&self, name: &str) -> String {
        read(&self.path(&format!("{name}.key")))
    }

    /// Signs one of graven's requests, and writes the chain beside it.
    pub(super) fn certify(&self, request: &Path, life: Range<i64>) {
        let certificate = self.sign(&format!("-in {}", text(request)), ISSUING, life);
        write(&request.with_extension("crt"), &(certificate + &self.chain(&[ISSUING, POLICY])));
    }

    /// Signs the requests that a command with `--json` has listed.
    pub(super) fn certify_all(&self, done: &Done) {
        let output: serde_json::Value = serde_json::from_slice(&done.stdout).expect("JSON");
        for request in output["requests"].as_array().unwrap_or_else(|| panic!("no requests in {output}")) {
            self.certify(Path::new(request.as_str().expect("a path")), CURRENT);
        }
    }
}

/// The extensions of a certificate with these alternative names and extended key usages.
pub(super) fn extensions(names: &str, usages: &str) -> String {
    let usages = if usages.is_empty() { String::new() } else { format!("extendedKeyUsage={usages}\n") };
    format!("subjectAltName={names}\nkeyUsage=digitalSignature\n{usages}")
}

/// The alternative names of the node `n{node}`.
pub(super) fn node_names(cluster: &str, node: u16) -> String {
    format!("URI:graven://{cluster}/node/{node}/n{node},DNS:n{node}.node.graven.internal,IP:127.0.0.1")
}
