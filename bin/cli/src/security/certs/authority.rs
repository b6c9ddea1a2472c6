//! `graven certs authority`: replaces the cluster's certificate authority (CA) while the cluster
//! keeps running.
//!
//! The stages and their files are in [`Replacement`]. Test handshakes show which CA each member
//! trusts and which certificate the member presents. These handshakes need the CA's key. The key of
//! an external CA (an "outside authority") is not available, so in that case the members' status
//! reports are read instead.

use std::collections::BTreeMap;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use clap::{ArgGroup, Args};
use futures_util::future::join_all;
use graven_net::client::{Client, ClientConfig, MemberEntry, NodeValue};
use graven_net::tls::{
    self, AUTHORITY_CERTIFICATE, AUTHORITY_KEY, Authority, CLUSTER_ID, Holder, Replacement, Role, Signer,
};
use graven_node::internals::{
    CERTIFICATE_AUTHORITY, OLD_AUTHORITY_CLIENTS, OLD_AUTHORITY_CONNECTIONS, TRUSTED_AUTHORITIES, replace_users_file,
};
use graven_wal::owner::Owner;
use serde_json::json;
use tokio::time::Instant;

use super::{Cluster, NAME_THE_DIR, addresses_of, client_toml, replace, requests, running};
use crate::cluster::status::text_of;
use crate::context::{self, quoted};
use crate::error::{CliResult, ErrorCode, Failure};
use crate::nodes::init;
use crate::{Global, out};

/// Nodes reload changed certificate files within this time.
const RELOAD_WAIT: Duration = Duration::from_secs(6);
/// Nodes notice within this time that a client has exited without closing its connection.
const DISCONNECT_WAIT: Duration = Duration::from_secs(10);
/// A marker file in the new CA's directory. It records that the certificate signing requests for
/// that CA have been written.
const REQUESTED: &str = "requested";
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const PROBE_PAUSE: Duration = Duration::from_millis(500);

/// Replace the certificate authority in three steps, while the cluster works
#[derive(Debug, Args)]
#[command(
    group = ArgGroup::new("step").args(["renew", "switch", "retire", "cancel"]).required(true),
    after_help = "Example: graven certs authority --renew --dir cluster\n\nEach step prints which files to copy where. Nodes and graven's own clients load them while they run; most HTTP and Kafka clients need a restart."
)]
pub(crate) struct Replace {
    /// Create a second authority and trust both; the first one keeps signing
    #[arg(long)]
    renew: bool,
    /// Sign with the second authority; exit 4 lists the members that do not trust it yet
    #[arg(long)]
    switch: bool,
    /// Stop trusting the first authority; exit 4 lists who still uses it
    #[arg(long)]
    retire: bool,
    /// Cancel the replacement, and go back to the first authority
    #[arg(long)]
    cancel: bool,
    /// Retire the first authority even if it is in use, locking out those who still use it
    #[arg(long, requires = "retire", conflicts_with_all = ["renew", "switch", "cancel"])]
    force: bool,
    /// With --renew: the second authority is an outside one with this root; writes requests (.csr)
    #[arg(long, value_name = "ROOT.crt", requires = "renew", conflicts_with_all = ["switch", "retire", "cancel"])]
    authority: Option<PathBuf>,
    /// The directory that `graven init` or `graven dev` made
    #[arg(long, value_name = "DIR", default_value = ".")]
    dir: PathBuf,
}

/// What a member is checked for: that it trusts a CA, or that it also has a certificate from that
/// CA.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Expected {
    Trusts,
    /// The member trusts the authority, and presents a certificate from it.
    Presents,
}

/// The names of the members that failed the [`Expected`] check, and of those that did not answer.
#[derive(Debug, Default)]
struct Probed {
    refused: Vec<String>,
    silent: Vec<String>,
}

impl Replace {
    pub(crate) fn run(&self, global: &Global) -> CliResult {
        if !self.ca().exists() {
            return Err(Failure::usage(format!(
                "there is no certificate authority in {}; {NAME_THE_DIR}",
                self.dir.display()
            )));
        }

        let conflict = |message: &str| Err(Failure::new(ErrorCode::Conflict, message));
        match Replacement::of(&self.ca()) {
            Replacement::Retired if self.retire => self.finish_retiring(global, &[], &[]),
            Replacement::Retired => conflict("--retire was interrupted; run it again"),
            Replacement::None | Replacement::Renewed if self.renew => self.renew(global),
            Replacement::None => conflict("there is no second authority; --renew creates one"),
            Replacement::Switched if self.renew => {
                conflict("the second authority signs already; --retire or --cancel comes first")
            }
            Replacement::Renewed if self.retire => conflict("the first authority still signs; --switch comes first"),
            _ if self.switch => context::block_on(global, self.switch(global)),
            _ if self.retire => context::block_on(global, self.retire(global)),
            _ => context::block_on(global, self.cancel(global)),
        }
    }

    fn ca(&self) -> PathBuf {
        self.dir.join("ca")
    }

    fn second(&self) -> PathBuf {
        self.ca().join(Replacement::DIR)
    }

    fn renew(&self, global: &Global) -> CliResult {
        let root = requests::load_root(self.authority.as_deref())?;
        let first = load(&self.ca())?;
        if root.as_ref().is_some_and(|root| first.is(root)) {
            return Err(Failure::usage("--authority names the cluster's present authority; name the new root"));
        }

        if !self.second().exists() {
            // It is enough that no node contradicts the directory.
            let _nodes = running::confirmed_nodes(&self.dir, &first, global)?;
            let staging = self.fresh_dir("second.new")?;
            first.successor(root.as_ref()).and_then(|second| second.save(&staging)).map_err(Failure::usage)?;
            if let Some(owner) = Owner::of(&self.ca()) {
                owner.give_tree(&staging);
            }
            written(
                &staging,
                sync(&staging).and_then(|()| fs::rename(&staging, self.second())).and_then(|()| sync(&self.ca())),
            )?;
        }

        let second = load(&self.second())?;
        if root.as_ref().is_some_and(|root| !second.is(root)) {
            return Err(Failure::new(ErrorCode::Conflict, "there is another second authority; --cancel comes first"));
        }
        let requests = if second.authority().is_none() { self.write_requests(global)? } else { Vec::new() };

        let ca = self.publish()?;
        let dir = quoted(&self.dir);
        let next = format!(
            "1. Copy {ca} over the ca.crt of every node and of every client, also those of HTTP and Kafka.\n\
             2. Restart the HTTP and Kafka clients: most read ca.crt only at their start.\n\
             3. graven certs authority --switch --dir {dir}\n"
        );
        report(
            global,
            init::with_requests(json!({"stage": "renewed"}), requests),
            "a second authority is trusted beside the first, which goes on signing",
            &next,
        )
    }

    /// Writes a certificate signing request for the admin and for each node in the cluster's
    /// directory, unless the requests for the new CA were already written. Returns their paths.
    fn write_requests(&self, global: &Global) -> CliResult<Vec<String>> {
        // A root whose life was only extended vouches for the present certificates.
        let mut certificates = self.certificates();
        certificates.retain(|file| !is_signed(file, &self.second()));

        // A repeated `--renew` must not generate new keys, because the external CA may already have
        // the signing requests for the existing keys.
        if !self.second().join(REQUESTED).exists() {
            for file in &certificates {
                requests::write_request(&self.holder_of(file, global)?, file)?;
            }
            self.mark(REQUESTED)?;
        }

        let requests = certificates.iter().map(|file| file.with_extension("csr")).filter(|request| request.exists());
        Ok(requests.map(|request| request.display().to_string()).collect())
    }

    /// Undoes [`Replace::write_requests`]. Other programs than graven use the first key in a file.
    fn withdraw_requests(&self, first: &Signer) -> CliResult {
        for file in self.certificates().iter().filter(|file| file.exists() && file.with_extension("csr").exists()) {
            let key = file.with_extension("key");
            let Some(in_use) = tls::key_in_use(file, &key) else { continue };
            written(&key, replace_users_file(&key, in_use.as_bytes(), 0o600))?;

            let request = requests::write_renewal(&Holder::of_certificate(file).map_err(Failure::usage)?, file)?;
            if first.authority().is_some() {
                written(&request, fs::remove_file(&request))?;
            }
        }
        Ok(())
    }

    /// The paths of the nodes' certificates in the cluster's directory, and then of the admin's.
    fn certificates(&self) -> Vec<PathBuf> {
        let homes = fs::read_dir(&self.dir).into_iter().flatten().flatten().map(|entry| entry.path());
        let mut files =
            Vec::from_iter(homes.filter(|home| home.join("graven.toml").exists()).map(|home| home.join("node.crt")));
        files.sort();
        files.extend(self.has_admin().then(|| self.dir.join("client.crt")));
        files
    }

    /// The holder of one of [`Replace::certificates`]. A node may have only a request so far.
    fn holder_of(&self, file: &Path, global: &Global) -> CliResult<Holder> {
        let present = Holder::of_certificate(file);
        if !file.ends_with("node.crt") {
            return present.map_err(Failure::usage);
        }

        let node = requests::node_in(&file.with_file_name(""))?;
        let hosts = addresses_of(&self.dir, &node.name, global);
        let holder = match present {
            Ok(holder) => holder.with_hosts(hosts),
            Err(_) => Holder::node(node.cluster, &node.name, node.node, hosts),
        };
        holder.map_err(Failure::usage)
    }

    async fn switch(&self, global: &Global) -> CliResult {
        let second = load(&self.second())?;
        if let Some(authority) = second.authority().filter(|_| self.has_lost_admin(global)) {
            return self.switch_after_loss(&second, authority, global).await;
        }

        let client = self.connect(global).await?;
        let members = client.members().await?.members;
        let probed = self.probe(&client, &members, &second, Expected::Trusts).await?;
        if !probed.refused.is_empty() {
            let names = probed.refused.join(", ");
            let ca = quoted(&self.dir.join(AUTHORITY_CERTIFICATE));
            let message =
                format!("these members do not trust the second authority yet: {names}; copy {ca} over their ca.crt");
            return Err(Failure::new(ErrorCode::Conflict, message).with("members", probed.refused));
        }
        for name in &probed.silent {
            out::note(global, format_args!("{name} does not answer; it needs the new ca.crt before it starts again"));
        }

        self.mark(Replacement::SWITCHED)?;
        self.reissue_own()?;
        let names = Vec::from_iter(members.into_iter().map(|member| member.name));
        self.report_switch(&second, &names, &probed.silent, global)
    }

    fn report_switch(&self, second: &Signer, members: &[String], silent: &[String], global: &Global) -> CliResult {
        let dir = quoted(&self.dir);
        let renew = |name: &String| match second.authority() {
            Some(_) => format!("   graven certs renew {name} --dir {dir}\n"),
            None => {
                let request = quoted(&self.dir.join(name).join("node.csr"));
                format!("   have {request} signed, and save the chain as node.crt beside it\n")
            }
        };
        let (option, own) = match second.authority() {
            Some(_) => ("", "This directory's own client.crt and client.key are renewed: replace any copies."),
            None => (" --request", "Have its request signed, and also this directory's client.csr."),
        };
        let next = format!(
            "1. Renew ONE node's certificate, and copy its node.key and node.crt to its host. `graven status --json` then\n   \
             shows clients that refuse it, under {OLD_AUTHORITY_CLIENTS}. Give those the new ca.crt and restart them.\n   \
             When no new ones appear, go on with the others.\n{}\
             2. For each client, run `graven certs renew NAME --dir {dir}{option}`, and copy its files to its host.\n   \
             {own}\n\
             3. graven certs authority --retire --dir {dir}\n",
            members.iter().map(renew).collect::<String>()
        );
        report(
            global,
            json!({"stage": "switched", "unreachable": silent}),
            "the second authority signs from now on",
            &next,
        )
    }

    async fn retire(&self, global: &Global) -> CliResult {
        let review = async {
            let client = self.connect(global).await?;
            let members = client.members().await?.members;
            let tokens = client.tokens().await?;
            let users = if self.force { Vec::new() } else { self.users_of_first(&client, &members).await? };
            Ok::<_, Failure>((members, tokens, users))
        };
        let (members, tokens, users) = match review.await {
            Err(_) if self.force => {
                out::note(global, "the cluster does not answer, so its members and tokens are not listed");
                Default::default()
            }
            review => review?,
        };

        if !users.is_empty() {
            let message = format!(
                "the first authority is in use: {}; give each node and client a new certificate, and each address the new \
                 ca.crt and a restart. A client stays listed for a day and an address for an hour: if all times are from before \
                 your changes, add --force",
                users.join("; ")
            );
            return Err(Failure::new(ErrorCode::Conflict, message).with("users", users));
        }

        self.mark(Replacement::RETIRED)?;
        let members: Vec<String> =
            members.iter().map(|member| format!("{} at {}", member.name, member.peer_address)).collect();
        let tokens: Vec<String> = tokens.iter().map(|token| format!("{} ({})", token.name, token.role)).collect();
        self.finish_retiring(global, &members, &tokens)
    }

    async fn users_of_first(&self, client: &Client, members: &[MemberEntry]) -> CliResult<Vec<String>> {
        let second = load(&self.second())?;
        let Probed { refused, silent, .. } = self.probe(client, members, &second, Expected::Presents).await?;
        let mut users: Vec<String> = refused.iter().map(|name| format!("node {name} (now)")).collect();
        users.extend(silent.iter().map(|name| format!("perhaps node {name}, which does not answer")));
        users.extend(clients_of_first(client).await);
        Ok(users)
    }

    /// Replaces the old CA's files with the new CA's. The old certificate is kept in `retired.crt`,
    /// to verify old receipts.
    fn finish_retiring(&self, global: &Global, members: &[String], tokens: &[String]) -> CliResult {
        let ca = self.ca();
        let second = self.second();
        let move_files = || -> io::Result<()> {
            let first = fs::read_to_string(ca.join(AUTHORITY_CERTIFICATE))?;
            let retired = ca.join("retired.crt");
            let earlier = if retired.exists() { fs::read_to_string(&retired)? } else { String::new() };
            if !earlier.contains(&first) && first != fs::read_to_string(second.join(AUTHORITY_CERTIFICATE))? {
                replace_users_file(&retired, (earlier + &first).as_bytes(), 0o644)?;
            }
            for file in [AUTHORITY_KEY, CLUSTER_ID, AUTHORITY_CERTIFICATE] {
                // The cluster's own CA has a key file, and an external CA has a file with the
                // cluster's id instead. Remove whichever file the new CA lacks.
                if second.join(file).exists() {
                    replace_users_file(&ca.join(file), &fs::read(second.join(file))?, 0o600)?;
                } else if ca.join(file).exists() {
                    fs::remove_file(ca.join(file))?;
                }
            }
            sync(&ca)
        };
        written(&ca, move_files())?;
        self.reissue_own()?;
        let published = self.publish()?;
        self.remove_second()?;

        let list = |items: &[String]| if items.is_empty() { "none".to_owned() } else { items.join(", ") };
        let next = format!(
            "1. Copy {published} over the ca.crt of every node and client. A node then closes all connections that rest on the first.\n   \
             HTTP and Kafka clients trust the first until their next restart.\n\
             2. Whoever had its key could add members and tokens, and these stay. Review them, and `graven audit`.\n   \
             members: {}\n   tokens: {}\n",
            list(members),
            list(tokens)
        );
        report(
            global,
            json!({"stage": "retired", "members": members, "tokens": tokens}),
            "the first authority is retired",
            &next,
        )
    }

    async fn cancel(&self, global: &Global) -> CliResult {
        let first = load(&self.ca())?;
        let switched = self.second().join(Replacement::SWITCHED);
        if switched.exists() {
            written(&switched, fs::remove_file(&switched).and_then(|()| sync(&self.second())))?;
            self.reissue_own()?;
        }

        // A node that already has a certificate from the new CA would become unreachable once that
        // CA is removed.
        let homes = fs::read_dir(&self.dir).into_iter().flatten().flatten().map(|entry| entry.path());
        let is_of_second = |home: &PathBuf| {
            let certificate = home.join("node.crt");
            is_signed(&certificate, &self.second()) && !is_signed(&certificate, &self.ca())
        };
        let mut nodes: Vec<String> = homes.filter(is_of_second).map(|home| quoted(&home)).collect();
        // Cancelling returns to the old CA, so the admin needs a certificate from the old CA. If
        // that CA is external, this command cannot issue one, and the user must renew the
        // certificate.
        let admin = self.dir.join("client.crt");
        if first.authority().is_none() && self.has_admin() && !is_signed(&admin, &self.ca()) {
            nodes.push(quoted(&admin));
        }
        if nodes.is_empty()
            && let Ok(Ok(client)) = tokio::time::timeout(PROBE_TIMEOUT, self.connect(global)).await
        {
            nodes = self.probe(&client, &client.members().await?.members, &first, Expected::Presents).await?.refused;
        }
        if !nodes.is_empty() {
            let next = format!(
                "1. Renew the certificates that the second one has signed, with `graven certs renew`.\n   \
                 nodes: {}\n2. graven certs authority --cancel --dir {}\n",
                nodes.join(", "),
                quoted(&self.dir)
            );
            return report(
                global,
                json!({"stage": "renewed", "nodes": nodes}),
                "the first authority signs again; the second is still trusted",
                &next,
            );
        }

        if self.second().join(REQUESTED).exists() {
            self.withdraw_requests(&first)?;
        }
        self.remove_second()?;
        let next = format!(
            "1. Copy {} over the ca.crt of every node and client. Clients with certificates of the second need new ones.\n",
            self.publish()?
        );
        report(global, json!({"stage": "cancelled"}), "only the first authority is left", &next)
    }

    /// Connects with `--client`, or else with the client file in the cluster's directory.
    async fn connect(&self, global: &Global) -> CliResult<Client> {
        let client = global.client.clone().or_else(|| Some(self.dir.join("client.toml")));
        context::connect(&Global { client, ..global.clone() }).await
    }

    /// Whether the directory was made again after its loss: neither the admin's files nor the key
    /// that could sign new ones exist.
    fn has_lost_admin(&self, global: &Global) -> bool {
        let files = [self.dir.join("client.toml"), self.ca().join(AUTHORITY_KEY)];
        !files.iter().chain(&global.client).any(|file| file.exists())
    }

    /// Switches in a directory that was made again, and creates the admin's files. That needs no
    /// member's consent: the first authority cannot sign anyway, and the nodes may be down until
    /// they get new certificates.
    async fn switch_after_loss(&self, second: &Signer, authority: &Authority, global: &Global) -> CliResult {
        let cluster = Cluster { dir: self.dir.clone(), request: false };
        let names = Vec::from_iter(cluster.nodes()?.into_iter().map(|config| config.name));
        let endpoints = cluster.endpoints()?;
        self.mark(Replacement::SWITCHED)?;

        let issued = authority.issue_client("admin", Role::Admin).map_err(Failure::usage)?;
        replace(&issued, &self.dir.join("client.crt"), &self.dir.join("client.key"))?;
        let file = self.dir.join("client.toml");
        written(&file, replace_users_file(&file, client_toml(&endpoints).as_bytes(), 0o644))?;

        let silent = self.await_new_admin(&names, global).await;
        for name in &silent {
            out::note(
                global,
                format_args!(
                    "{name} does not accept the new admin yet; it needs the new ca.crt, and a valid certificate"
                ),
            );
        }
        self.report_switch(second, &names, &silent, global)
    }

    /// Gives the nodes time to load the second authority. Returns those that still do not answer
    /// the admin.
    async fn await_new_admin(&self, names: &[String], global: &Global) -> Vec<String> {
        let own_file = Global { client: None, timeout: PROBE_TIMEOUT, ..global.clone() };
        let deadline = Instant::now() + RELOAD_WAIT;
        loop {
            let mut silent = names.to_vec();
            if let Ok(client) = self.connect(&own_file).await {
                let nodes = client.status().await.nodes;
                silent.retain(|name| !nodes.iter().any(|node| node.name == *name && node.reachable));
            }
            if silent.is_empty() || Instant::now() >= deadline {
                return silent;
            }
            tokio::time::sleep(PROBE_PAUSE).await;
        }
    }

    /// Finds the members that do not trust the CA `signer`, or, if `expected` requires it, do not
    /// present a certificate from that CA. Gives the members time to reload their certificate
    /// files.
    async fn probe(
        &self,
        client: &Client,
        members: &[MemberEntry],
        signer: &Signer,
        expected: Expected,
    ) -> CliResult<Probed> {
        match (signer.authority(), expected) {
            (None, _) => Ok(ask(client, members, &signer.fingerprint(), expected).await),
            (Some(own), Expected::Presents) => self.shake_hands(members, own, own.certificate_pem()).await,
            (Some(own), Expected::Trusts) => {
                let both = Signer::load(self.ca()).map_err(Failure::usage)?;
                self.shake_hands(members, own, both.trusted_pem()).await
            }
        }
    }

    /// Connects to each member with a client certificate issued by `signer`, trusting the
    /// authorities in `trusted`.
    async fn shake_hands(&self, members: &[MemberEntry], signer: &Authority, trusted: &str) -> CliResult<Probed> {
        let dir = self.fresh_dir("probe")?;
        let [ca, certificate, key] = [AUTHORITY_CERTIFICATE, "client.crt", "client.key"].map(|file| dir.join(file));
        signer
            .issue_client(tls::PROBE_CLIENT, Role::Read)
            .and_then(|issued| issued.save(&certificate, &key))
            .map_err(Failure::usage)?;
        written(&ca, fs::write(&ca, trusted))?;

        let deadline = Instant::now() + RELOAD_WAIT;
        let handshake = async |member: &MemberEntry| loop {
            let endpoints = BTreeMap::from([(member.name.clone(), member.address.clone())]);
            let mut config = ClientConfig::new(endpoints, ca.clone(), certificate.clone(), key.clone());
            config.timeout = PROBE_TIMEOUT;
            match Client::connect(config).await {
                Ok(client) => {
                    client.close().await;
                    return None;
                }
                Err(error) if error.code() == ErrorCode::Unauthenticated && Instant::now() < deadline => {
                    tokio::time::sleep(PROBE_PAUSE).await
                }
                Err(error) => return Some(error.code()),
            }
        };

        let mut probed = Probed::default();
        for (member, error) in members.iter().zip(join_all(members.iter().map(handshake)).await) {
            match error {
                None => {}
                Some(ErrorCode::Unauthenticated) => probed.refused.push(member.name.clone()),
                Some(_) => probed.silent.push(member.name.clone()),
            }
        }

        written(&dir, fs::remove_dir_all(&dir))?;
        Ok(probed)
    }

    /// Writes the certificates of all trusted CAs into the cluster directory's `ca.crt`. Returns
    /// that file's path, quoted for a shell.
    fn publish(&self) -> CliResult<String> {
        let file = self.dir.join(AUTHORITY_CERTIFICATE);
        let authority = Signer::load(self.ca()).map_err(Failure::usage)?;
        written(&file, replace_users_file(&file, authority.trusted_pem().as_bytes(), 0o644))?;
        Ok(quoted(&file))
    }

    /// Reissues the cluster directory's admin certificate from the CA that currently signs new
    /// certificates. Does nothing if that CA is external.
    fn reissue_own(&self) -> CliResult {
        let signer = Signer::load(self.ca()).map_err(Failure::usage)?;
        let Some(authority) = signer.authority().filter(|_| self.has_admin()) else { return Ok(()) };
        let issued = authority.issue_client("admin", Role::Admin).map_err(Failure::usage)?;
        replace(&issued, &self.dir.join("client.crt"), &self.dir.join("client.key"))
    }

    /// Whether the cluster directory's `client.crt` still has the name `admin` and the admin role.
    fn has_admin(&self) -> bool {
        let is_admin = |report: &tls::CertReport| report.name() == Some("admin") && report.role() == Some(Role::Admin);
        tls::check([self.dir.join("client.crt")]).is_ok_and(|reports| reports.iter().any(is_admin))
    }

    fn mark(&self, marker: &str) -> CliResult {
        let file = self.second().join(marker);
        written(&file, replace_users_file(&file, b"", 0o600))
    }

    /// Removes the new CA's directory atomically, so that a crash cannot leave it partly removed.
    fn remove_second(&self) -> CliResult {
        let doomed = self.fresh_dir("second.old")?;
        written(
            &doomed,
            fs::rename(self.second(), &doomed)
                .and_then(|()| sync(&self.ca()))
                .and_then(|()| fs::remove_dir_all(&doomed)),
        )
    }

    /// Creates an empty, private subdirectory in the CA's directory, replacing leftovers of an
    /// interrupted run.
    fn fresh_dir(&self, name: &str) -> CliResult<PathBuf> {
        let dir = self.ca().join(name);
        let _ = fs::remove_dir_all(&dir);
        written(&dir, fs::DirBuilder::new().mode(0o700).create(&dir)).map(|()| dir.clone())
    }
}

fn load(dir: &Path) -> CliResult<Signer> {
    Signer::load_one(dir).map_err(Failure::usage)
}

/// Checks in each member's status report that the member trusts the CA with this `fingerprint`, or
/// has a certificate from it, as `expected` says. Retries for `RELOAD_WAIT` while any member fails.
async fn ask(client: &Client, members: &[MemberEntry], fingerprint: &str, expected: Expected) -> Probed {
    let field = if expected == Expected::Trusts { TRUSTED_AUTHORITIES } else { CERTIFICATE_AUTHORITY };
    let deadline = Instant::now() + RELOAD_WAIT;
    loop {
        let is_last = Instant::now() >= deadline;
        let nodes = client.status().await.nodes;
        let mut probed = Probed::default();
        for member in members {
            match nodes.iter().find(|node| node.name == member.name && node.reachable) {
                Some(node) if text_of(node, field).is_some_and(|listed| listed.contains(fingerprint)) => {}
                Some(_) => probed.refused.push(member.name.clone()),
                None => probed.silent.push(member.name.clone()),
            }
        }
        if probed.refused.is_empty() || is_last {
            return probed;
        }
        tokio::time::sleep(PROBE_PAUSE).await;
    }
}

/// Lists each member's clients that depend on the old CA. Retries for `DISCONNECT_WAIT` while one
/// is connected, because it may be a command that has just exited.
async fn clients_of_first(client: &Client) -> Vec<String> {
    let deadline = Instant::now() + DISCONNECT_WAIT;
    loop {
        let mut users = Vec::new();
        let mut may_be_connected = false;
        for node in client.status().await.nodes {
            if let Some(Some(NodeValue::Text(clients))) = node.more.get(OLD_AUTHORITY_CLIENTS) {
                users.push(format!("at {}: {clients}", node.name));
                may_be_connected |= node.more.get(OLD_AUTHORITY_CONNECTIONS) != Some(&Some(NodeValue::Number(0)));
            }
        }

        if Instant::now() >= deadline || !may_be_connected {
            return users;
        }
        tokio::time::sleep(PROBE_PAUSE).await;
    }
}

/// Whether the authority in `dir` has signed the certificate in `file`.
fn is_signed(file: &Path, dir: &Path) -> bool {
    tls::check([file, &dir.join(AUTHORITY_CERTIFICATE)])
        .is_ok_and(|reports| reports.iter().all(|report| !matches!(report.chain, Some(Err(_)))))
}

fn sync(dir: &Path) -> io::Result<()> {
    fs::File::open(dir)?.sync_all()
}

fn written(path: &Path, result: io::Result<()>) -> CliResult {
    result.map_err(|cause| Failure::io(format_args!("write {}", path.display()), &cause))
}

fn report(global: &Global, mut value: serde_json::Value, done: &str, next: &str) -> CliResult {
    value["next"] = next.into();
    out::print_result(global, &value, || format!("{done}; next:\n{next}"))
}
