//! Commands that write local files, among files of the user's and under any umask.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use graven_test_support::isolated;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use tempfile::{TempDir, tempdir};

use crate::common::{Dev, Done, finish, free_base_port, seeded};

/// Runs a shell script in `dir`, with the program under test as `graven`.
pub(crate) fn shell(dir: &Path, client: &Path, script: &str) -> Done {
    let script = format!("graven() {{ \"$0\" \"$@\"; }}\n{script}");
    let mut command = isolated("sh");
    command.args(["-c", &script, env!("CARGO_BIN_EXE_graven")]).current_dir(dir).env("GRAVEN_CLIENT", client);
    finish(&mut command, b"")
}

/// A command that writes into `a/place`.
struct Case {
    /// Creates the place, if the command needs one.
    setup: &'static str,
    command: &'static str,
    /// Names that the command might take for its own.
    similar: &'static [&'static str],
}

const INIT: &str = "graven init --dir a/place --node n1=127.0.0.1:1 --set wal.segment_bytes=64K";
/// Stops at its first line of output. `$PORT` is free.
const DEV: &str = r#"mkfifo out
    "$0" dev --dir a/place --nodes 1 --base-port $PORT --set wal.segment_bytes=64K >out &
    { read -r ready && kill $!; wait $!; } <out; status=$?; rm out; exit $status"#;

const CASES: [Case; 8] = [
    Case { setup: "", command: INIT, similar: &["ca.crt", "client.toml", "client.toml.new"] },
    Case { setup: "", command: DEV, similar: &["dev.json", "dev.lock", ".gitignore"] },
    Case { setup: "", command: "graven backup a/place", similar: &["checkpoint"] },
    Case {
        setup: "graven backup copy",
        command: "graven restore copy --dir a/place --node n1=127.0.0.1:1 --set wal.segment_bytes=64K",
        similar: &["client.key"],
    },
    Case {
        setup: "graven backup a/place",
        command: "graven backup --update a/place",
        similar: &["state-of-work.txt", "frames-1.png"],
    },
    Case {
        setup: INIT,
        command: "graven certs authority --renew --dir a/place --timeout 100ms",
        similar: &["ca.crt.new"],
    },
    Case { setup: "mkdir -m 755 a a/place", command: "graven man a/place", similar: &["graven-lock.1"] },
    Case {
        setup: "mkdir -m 755 a a/place",
        command: "graven snapshot get state --output a/place/state",
        similar: &["state.new"],
    },
];

/// A file of the user's, or a link to one.
#[derive(Debug)]
struct Planted {
    path: PathBuf,
    contents: &'static str,
    mode: u32,
}

impl Planted {
    fn new(path: PathBuf, random: &mut StdRng) -> Planted {
        let contents = if path.ends_with("dev.lock") || random.random() { "mine\n" } else { "" };
        let mode = *[0o600, 0o640, 0o644].choose(random).expect("a mode");
        if random.random_ratio(1, 4) {
            symlink(format!("../../linked-{}", random.random::<u64>()), &path).expect("a link");
        }
        fs::write(&path, contents).expect("written");
        fs::set_permissions(&path, Permissions::from_mode(mode)).expect("set");
        Planted { path, contents, mode }
    }

    fn is_intact(&self) -> bool {
        fs::read_to_string(&self.path).is_ok_and(|text| text == self.contents) && mode_of(&self.path) == self.mode
    }
}

fn mode_of(path: &Path) -> u32 {
    fs::metadata(path).expect("a file").mode() & 0o777
}

fn cluster_with_snapshot() -> Dev {
    let dev = Dev::start(1, &[]);
    dev.put_snapshot("state", "0", b"private");
    dev
}

/// Runs the command of `case` beside a user's file called `name`, or else in a new directory.
fn run_beside(dev: &Dev, case: &Case, name: Option<&str>, random: &mut StdRng) {
    let temp = tempdir().expect("a directory");
    let umask = if name.is_some() { ["0", "002", "077"].choose(random).expect("a mask") } else { "0" };
    let run = |script: &str| {
        let done = shell(temp.path(), &dev.client, &format!("umask {umask}; PORT={}\n{script}", free_base_port(1)));
        assert!(done.code() == 0 || (name.is_some() && done.code() == 2), "{script}: {done:?}");
    };
    run(case.setup);

    let mut planted = Vec::new();
    if let Some(name) = name {
        run("umask 022; mkdir -p a/place");
        let names = [name].into_iter().chain(random.random_bool(0.5).then_some("notes"));
        planted.extend(names.map(|name| Planted::new(temp.path().join("a/place").join(name), random)));
    }
    run(case.command);

    for file in planted {
        assert!(file.is_intact(), "{} has changed {file:?}", case.command);
    }
    let open = shell(temp.path(), &dev.client, r"find a ! -type l \( -perm -g+w -o -perm -o+w \)").expect(0).text();
    assert_eq!(open, "", "others may write to these after {}, with umask {umask}", case.command);
}

#[test]
fn no_command_changes_a_users_file_or_lets_others_write() {
    let mut random = seeded();
    let dev = cluster_with_snapshot();

    for case in &CASES {
        for name in case.similar.iter().copied().map(Some).chain([None]) {
            run_beside(&dev, case, name, &mut random);
        }
    }
}

#[test]
fn a_fetched_snapshot_is_private_unless_its_file_was_not() {
    let dev = cluster_with_snapshot();
    let temp = tempdir().expect("a directory");
    let script = "umask 022; touch own shared; chmod 600 own; chmod 664 shared; ln -s shared link
        for file in new own link; do graven snapshot get state --output $file || exit; done";

    shell(temp.path(), &dev.client, script).expect(0);

    for (name, mode) in [("new", 0o600), ("own", 0o600), ("shared", 0o664)] {
        let path = temp.path().join(name);
        assert_eq!((fs::read(&path).expect("a file"), mode_of(&path)), (b"private".to_vec(), mode), "{name}");
    }
}

fn run_dev(temp: &TempDir, script: &str) -> Done {
    shell(temp.path(), Path::new(""), &format!("PORT={}\n{script}\n{DEV}", free_base_port(1)))
}

#[test]
fn dev_takes_no_empty_file_for_proof_that_a_directory_is_its_own() {
    let temp = tempdir().expect("a directory");

    run_dev(&temp, "mkdir -p a/place/keys; touch a/place/dev.json").expect(2);

    assert_eq!(fs::read_dir(temp.path().join("a/place")).expect("a list").count(), 2);
}

#[test]
fn dev_repeats_an_interrupted_first_start_and_keeps_other_files() {
    let temp = tempdir().expect("a directory");
    let interrupted = r#"mkdir -p a/place/.graven-init/n1 a/place/ca; (cd a/place
        touch .graven-init/moving ca/ca.key notes
        echo '{"version":1,"nodes":1,"base_port":1,"complete":false}' >dev.json)"#;

    run_dev(&temp, interrupted).expect(0);

    assert!(temp.path().join("a/place/notes").exists());
}

#[test]
fn a_worker_of_a_benchmark_deletes_no_other_directory() {
    let temp = tempdir().expect("a directory");
    let script = "mkdir -p cluster/n1; graven bench floor-node --dir cluster --at 1 --call-bytes 1 --call-records 1";

    shell(temp.path(), Path::new(""), script).expect(2);

    assert!(temp.path().join("cluster/n1").exists());
}
