//! Creates the directory of a new node for an existing cluster.
//!
//! The log of the new node is empty: the leader sends it all entries, including the membership.
//! Node ids are never reused, so a file in the certificate authority's directory records the
//! highest id. That file is written before the node's certificate: a crash in between skips an id,
//! but never assigns one twice.

use std::fs;
use std::path::{Path, PathBuf};

use graven_net::text_file;
use graven_net::tls::{self, CertReport, Signer};
use graven_wal::{Disk as _, Identity, RealDisk, owner};

use super::running_retention::RunningRetention;
use super::{
    InitError, NewNode, Setting, give_to_owner, is_free, move_into_place, remove, stage_node, sync_dir, sync_tree,
};
use crate::config::NodeConfig;
use crate::disk::dir_entries::{create_dirs, names_in};
use crate::disk::replace_file::replace_file;

/// The file in the certificate authority's directory that holds the highest node id assigned so
/// far, in decimal.
pub(super) const NEWEST_FILE: &str = "newest-node";
/// Ends the name of the directory that keeps the files of replaced nodes.
const REPLACED: &str = "replaced";
/// Sections of the configuration that are the same on all nodes.
#[doc(hidden)]
pub const SHARED_SECTIONS: [&str; 10] =
    ["raft", "wal", "limits", "retention", "archive", "snapshot", "log", "http", "kafka", "bucket"];

/// The input of `graven init --join`: a node to create for an existing cluster.
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct JoiningNode {
    /// The cluster directory that `graven init` or `graven dev` created. It contains the
    /// certificate authority.
    pub dir: PathBuf,
    pub node: NewNode,
    /// Explicit settings for the new node. They override the cluster-wide settings that are copied
    /// from an existing node in `dir`.
    pub settings: Vec<Setting>,
}

/// The id that a joining node was assigned, and the path of its `graven.toml`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct JoinFiles {
    pub id: u64,
    pub node_file: PathBuf,
}

/// What the running members have told about their cluster. It overrides the cluster's directory,
/// which may be an outdated copy.
#[doc(hidden)]
#[derive(Debug, Default)]
pub struct Confirmed {
    pub retention: RunningRetention,
    /// The highest id that any member has had; 0 if unknown.
    pub newest_id: u64,
}

impl JoiningNode {
    /// Creates the joining node's directory inside the cluster directory, named after the node.
    /// With an external certificate authority, the node gets the signing request `node.csr` in
    /// place of a certificate.
    ///
    /// # Errors
    /// [`InitError`]. Existing nodes' files are unchanged, but the node id allocated for this
    /// attempt may be used up.
    pub fn create(&self) -> Result<JoinFiles, InitError> {
        self.create_with(&Confirmed::default())
    }

    /// Like [`JoiningNode::create`], with what the running members have confirmed.
    #[doc(hidden)]
    pub fn create_with(&self, running: &Confirmed) -> Result<JoinFiles, InitError> {
        let home = self.home();
        if !is_free(&home).map_err(InitError::io("look at", &home))? {
            return Err(InitError::Exists { path: home });
        }
        let id = self.stage(running)?;
        self.put_in_place(id)
    }

    /// Like [`JoiningNode::create`], for a new node under the name of a member that has lost its
    /// data. If the cluster directory has that member's directory, it moves to the returned path.
    ///
    /// # Errors
    /// As [`JoiningNode::create`]; also if a node runs in that directory.
    pub fn create_in_place(&self) -> Result<(JoinFiles, Option<PathBuf>), InitError> {
        self.create_in_place_with(&Confirmed::default())
    }

    /// Like [`JoiningNode::create_in_place`], with what the running members have confirmed.
    #[doc(hidden)]
    pub fn create_in_place_with(&self, running: &Confirmed) -> Result<(JoinFiles, Option<PathBuf>), InitError> {
        let home = self.home();
        if is_free(&home).map_err(InitError::io("look at", &home))? {
            return Ok((self.create_with(running)?, None));
        }
        if !["graven.toml", "node.crt", "data", REPLACED].iter().any(|file| home.join(file).exists()) {
            return Err(InitError::Exists { path: home });
        }
        let data_dir = NodeConfig::load(home.join("graven.toml")).map_or(home.join("data"), |config| config.data_dir);
        if let Ok(Some(pid)) = RealDisk::open(data_dir).lock_holder("LOCK") {
            return Err(InitError::Request(format!("process {pid} runs a node in {}; stop it first", home.display())));
        }

        let id = self.stage(running)?;
        let aside = self.move_aside(id)?;
        Ok((self.put_in_place(id)?, Some(aside)))
    }

    /// Moves the files of the earlier node out of the way of node `id`, and returns their place.
    fn move_aside(&self, id: u64) -> Result<PathBuf, InitError> {
        let home = self.home();
        // One level down, where nothing takes it for the directory of a node.
        let replaced = home.with_extension(REPLACED);
        let aside = replaced.join(format!("by-{id}"));

        let made = if replaced.is_dir() { Ok(()) } else { owner::create_dir(&replaced) };
        match made.and_then(|()| fs::rename(&home, &aside)) {
            Ok(()) => sync_dir(&replaced).map(|()| aside),
            Err(error) if error.kind() == std::io::ErrorKind::ResourceBusy => {
                // Fails, as it should, if the directory has the files of an earlier replacement.
                let _ = fs::remove_dir(&replaced);
                self.move_aside_within(id)
            }
            Err(error) => Err(InitError::io("move aside", &home)(error)),
        }
    }

    /// Like [`JoiningNode::move_aside`] for a mount point, which cannot be renamed. The files stay
    /// on their file system.
    fn move_aside_within(&self, id: u64) -> Result<PathBuf, InitError> {
        let home = self.home();
        let replaced = home.join(REPLACED);
        let aside = replaced.join(format!("by-{id}"));
        create_dirs(&aside).map_err(InitError::io("make", &aside))?;
        sync_dir(&replaced)?;

        // `graven.toml` goes last, so that a run after an interruption still finds the settings.
        let mut names = names_in(&home).map_err(InitError::io("list", &home))?;
        names.sort_by_key(|name| name == "graven.toml");
        for name in names.iter().filter(|name| *name != REPLACED) {
            let path = home.join(name);
            fs::rename(&path, aside.join(name)).map_err(InitError::io("move aside", &path))?;
        }

        sync_dir(&aside)?;
        sync_dir(&home)?;
        Ok(aside)
    }

    fn home(&self) -> PathBuf {
        self.dir.join(&self.node.name)
    }

    fn staging(&self) -> PathBuf {
        self.dir.join(format!(".graven-join-{}", self.node.name))
    }

    /// Writes the node's files under a temporary name, and returns the node's id.
    fn stage(&self, running: &Confirmed) -> Result<u64, InitError> {
        Setting::check_zones(&self.settings, std::slice::from_ref(&self.node))?;
        let ca = self.dir.join("ca");
        if !ca.is_dir() {
            return Err(InitError::NoAuthority { dir: self.dir.clone() });
        }

        let signer = Signer::load(&ca)?;
        let mut settings = self.shared_settings()?;
        let id = self.take_id(&ca, running.newest_id)?;
        let staging = self.staging();
        remove(&staging, fs::remove_dir_all)?;

        let identity = Identity { cluster: signer.cluster(), node: id, incarnation: rand::random() };
        running.retention.apply(&mut settings);
        // A node that other hosts can reach needs TLS, even if the nodes on this machine run
        // without TLS.
        let is_for_plain = |setting: &Setting| ["http.plain", "limits.plain_owner_only"].contains(&&*setting.key);
        settings.retain(|setting| self.node.is_local() || !is_for_plain(setting));
        settings.extend(self.settings.iter().cloned());

        stage_node(&staging, &signer, &self.node, identity, &settings, &[])?;
        give_to_owner(&staging, &self.home());
        sync_tree(&staging)?;
        Ok(id)
    }

    fn put_in_place(&self, id: u64) -> Result<JoinFiles, InitError> {
        let home = self.home();
        move_into_place(&self.staging(), &home)?;
        sync_dir(&self.dir)?;
        Ok(JoinFiles { id, node_file: home.join("graven.toml") })
    }

    /// Allocates the next node id, and records it durably so that it is never reused.
    fn take_id(&self, ca: &Path, confirmed: u64) -> Result<u64, InitError> {
        let file = ca.join(NEWEST_FILE);
        let written = match fs::read_to_string(&file) {
            Ok(text) => text.trim_start_matches('\u{feff}').trim().parse::<u64>().map_err(|_| {
                InitError::Request(format!(
                    "{} does not hold a number; write the highest id of `graven member list` into it",
                    file.display()
                ))
            })?,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => 0,
            Err(error) => return Err(InitError::io("read", &file)(error)),
        };

        let id = written.max(self.highest_id()).max(confirmed) + 1;
        replace_file(&file, format!("{id}\n").as_bytes(), 0o644).map_err(InitError::io("write", &file))?;
        Ok(id)
    }

    /// The highest node id among the node certificates in the cluster's directory. Needed for
    /// clusters created by older versions, which have no [`NEWEST_FILE`].
    fn highest_id(&self) -> u64 {
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let reports = entries.filter_map(|entry| tls::check([&entry.path().join("node.crt")]).ok()).flatten();
        reports.filter_map(|report: CertReport| report.node()).max().unwrap_or(0)
    }

    /// The `graven.toml` in the cluster's directory from which the new node gets its settings: that
    /// of its own name, or else the first one.
    #[must_use]
    pub fn settings_file(&self) -> Option<PathBuf> {
        let names = names_in(&self.dir).unwrap_or_default();
        let dirs = names.iter().filter(|name| !name.starts_with('.')).map(|name| self.dir.join(name));
        let files = dirs.filter(|dir| dir.is_dir()).map(|dir| dir.join("graven.toml"));

        // A directory that this user may not enter comes last, because it need not be a node's.
        let possible = files.filter(|file| !matches!(file.try_exists(), Ok(false)));
        possible.min_by_key(|file| (!file.exists(), !file.starts_with(self.home()), file.clone()))
    }

    /// The cluster-wide settings in [`JoiningNode::settings_file`]. A node that replaces another
    /// one at its address also gets its zone, its sockets and its other addresses.
    fn shared_settings(&self) -> Result<Vec<Setting>, InitError> {
        let Some(file) = self.settings_file() else { return Ok(Vec::new()) };
        let unusable = |why: String| {
            let next = "the new node takes its settings from that file, so correct it or move it away";
            InitError::Request(format!("{why}; {next}"))
        };
        let config = NodeConfig::load(&file).map_err(|cause| unusable(cause.to_string()))?;
        let table = read_table(&file).map_err(|why| unusable(format!("{}: {why}", file.display())))?;
        let is_in_place = file.starts_with(self.home()) && config.advertise.peer == self.node.peer_address();

        let mut settings = Vec::new();
        for (name, value) in table {
            let is_of_host = ["zone", "listen", "advertise"].contains(&name.as_str());
            let is_kept = SHARED_SECTIONS.contains(&name.as_str()) || (is_of_host && is_in_place);
            match value {
                _ if !is_kept => {}
                toml::Value::Table(section) => settings
                    .extend(section.into_iter().map(|(key, value)| Setting { key: format!("{name}.{key}"), value })),
                value => settings.push(Setting { key: name, value }),
            }
        }
        Ok(settings)
    }
}

fn read_table(file: &Path) -> Result<toml::Table, String> {
    let bytes = text_file::read_config(file).map_err(|cause| cause.to_string())?;
    text_file::decode(bytes).and_then(|text| text_file::parse_toml(&text)).map_err(|(_, why)| why)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::init::NewCluster;

    #[test]
    fn a_joining_node_gets_the_next_id_and_the_settings_of_the_others() {
        let dir = tempfile::tempdir().expect("a directory");
        let settings = ["wal.segment_bytes=64K", "retention.bytes=\"1G\""];
        let settings = settings.map(|text| Setting::parse(text).expect("good")).to_vec();
        let node = |text: &str| NewNode::parse(text).expect("good");
        let nodes = vec![node("n1=127.0.0.1:7000"), node("n2=127.0.0.1:7010")];
        let cluster = NewCluster { dir: dir.path().to_owned(), nodes, settings };
        cluster.create().expect("made");
        let join = |text: &str| JoiningNode { dir: dir.path().to_owned(), node: node(text), settings: Vec::new() };
        let files = join("n3=127.0.0.1:7020").create().expect("made");
        assert_eq!(files.id, 3);
        let config = NodeConfig::load(&files.node_file).expect("valid");
        assert_eq!(config.wal.segment_bytes, 64 << 10);
        assert_eq!(config.retention.bytes, Some(1 << 30));
        assert!(matches!(join("n3=127.0.0.1:7030").create(), Err(InitError::Exists { .. })));
        // The id is not reused, even after its directory was removed.
        fs::remove_dir_all(dir.path().join("n3")).expect("removed");
        assert_eq!(join("n3=127.0.0.1:7020").create().expect("made").id, 4);
        fs::remove_file(dir.path().join("ca").join(NEWEST_FILE)).expect("removed");
        assert_eq!(join("n5=127.0.0.1:7040").create().expect("made").id, 5);
    }

    #[test]
    fn settings_that_cannot_be_used_are_named_and_no_node_is_made() {
        let dir = tempfile::tempdir().expect("a directory");
        let node = |text: &str| NewNode::parse(text).expect("good");
        let nodes = vec![node("n1=127.0.0.1:7000"), node("n2=127.0.0.1:7010")];
        let settings = vec![Setting::parse("wal.segment_bytes=64K").expect("good")];
        NewCluster { dir: dir.path().to_owned(), nodes, settings }.create().expect("made");
        let join = JoiningNode { dir: dir.path().to_owned(), node: node("n3=127.0.0.1:7020"), settings: Vec::new() };
        let file = dir.path().join("n1/graven.toml");
        let good = fs::read_to_string(&file).expect("a file");

        for broken in [format!("{good}[wal]\n"), format!("{good}[limit]\nconnections = 9\n"), String::new()] {
            fs::write(&file, broken).expect("written");
            let message = join.create().expect_err("refused").to_string();
            assert!(message.contains("n1/graven.toml"), "{message}");
        }

        fs::write(&file, format!("\u{feff}{good}")).expect("written");
        let files = join.create().expect("made");
        assert_eq!(files.id, 3, "a refusal uses up no id");
        assert_eq!(NodeConfig::load(&files.node_file).expect("valid").wal.segment_bytes, 64 << 10);
    }

    #[test]
    fn a_directory_without_an_authority_is_refused() {
        let dir = tempfile::tempdir().expect("a directory");
        let node = NewNode::parse("n4=127.0.0.1:7000").expect("good");
        let join = JoiningNode { dir: dir.path().to_owned(), node, settings: Vec::new() };
        assert!(matches!(join.create(), Err(InitError::NoAuthority { .. })));
        assert_eq!(fs::read_dir(dir.path()).expect("there").count(), 0);
    }
}
