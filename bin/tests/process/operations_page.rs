//! Runs the examples in docs/operate/operations.md for a single machine exactly as printed.

use std::path::Path;

use graven_test_support::isolated;
use tempfile::TempDir;

use crate::common::{Dev, Done, finish, wait_for};

const PAGE: &str = include_str!("../../../docs/operate/operations.md");
/// The last line of both examples. The node stays in the foreground, so the test runs this command
/// with [`Dev::start_node`].
const START: &str = "graven start --config graven-dev/n2/graven.toml";

fn example(has: &str) -> Vec<&'static str> {
    let blocks = PAGE.split("```sh\n").skip(1).filter_map(|rest| rest.split_once("```"));
    let found = blocks.map(|(block, _)| block.lines().collect::<Vec<_>>()).find(|lines| lines.contains(&has));
    found.unwrap_or_else(|| panic!("no example in docs/operate/operations.md has the line {has:?}"))
}

/// A directory in which `graven dev` runs, with `graven` on the path.
pub(crate) struct Terminal {
    pub(crate) dev: Dev,
    pub(crate) home: TempDir,
}

impl Terminal {
    pub(crate) fn open() -> Terminal {
        let (dev, home) = (Dev::start(3, &[]), tempfile::tempdir().expect("a temporary directory"));
        std::os::unix::fs::symlink(&dev.dir, home.path().join("graven-dev")).expect("a link");
        Terminal { dev, home }
    }

    pub(crate) fn types(&self, line: &str) -> Done {
        let binary = Path::new(env!("CARGO_BIN_EXE_graven")).parent().expect("a directory");
        let path = format!("{}:{}", binary.display(), std::env::var("PATH").unwrap_or_default());
        let mut shell = isolated("sh");
        for name in ["XDG_CONFIG_HOME", "HOME"] {
            shell.env_remove(name);
        }
        // `cargo add` may need the proxy to reach the registry.
        if let Some(proxy) = ["CARGO_HTTP_PROXY", "https_proxy", "HTTPS_PROXY"].into_iter().find_map(std::env::var_os) {
            shell.env("CARGO_HTTP_PROXY", proxy);
        }
        let done = finish(shell.args(["-c", line]).current_dir(self.home.path()).env("PATH", path), b"");
        if line.starts_with("kill ") {
            // A user types the next line a moment later.
            wait_for("n2 to be gone", || self.dev.node_pid("n2").is_none().then_some(()));
        }
        done
    }
}

#[test]
fn the_example_of_a_wiped_directory_does_what_the_page_says() {
    let terminal = Terminal::open();
    let lines = example("rm -r graven-dev/n2/data");
    let (last, before) = lines.split_last().expect("lines");
    assert_eq!(*last, START);
    before.iter().for_each(|line| drop(terminal.types(line).expect(0)));
    let refused = terminal.types(last).expect(2);
    for told in ["graven init --join n2=", "graven start --config ", "graven member replace n2 n2 "] {
        assert!(refused.stderr.lines().any(|line| line.trim_start().starts_with(told)), "{told}: {}", refused.stderr);
    }
}

#[cfg(feature = "all-tests")]
mod slow {
    use graven_test_support::skipped;

    use super::*;

    impl Terminal {
        fn n2(&self, key: &str) -> serde_json::Value {
            self.dev.status()["nodes"][1][key].clone()
        }

        fn next_offset_of_leader(&self) -> Option<u64> {
            let status = self.dev.status();
            let nodes = status["nodes"].as_array()?;
            nodes.iter().find(|node| node["name"] == status["leader"])?["next_offset"].as_u64()
        }
    }

    #[test]
    fn the_example_of_rot_does_what_the_page_says() {
        if !Path::new("/etc/services").exists() {
            skipped("this machine has no /etc/services, which the example appends");
            return;
        }
        let mut terminal = Terminal::open();
        let lines = example("graven wal verify graven-dev/n2/data");
        let [append, kill, rot, verify, START] = lines[..] else {
            panic!("other lines than this test knows: {lines:?}")
        };
        terminal.types(append).expect(0);
        // The leader has all acknowledged records, a follower may not.
        let next = wait_for("a leader", || terminal.next_offset_of_leader());
        wait_for("n2 to have it", || (terminal.n2("next_offset") == next).then_some(()));
        terminal.types(kill).expect(0);
        terminal.types(rot).expect(0);
        let found = terminal.types(verify).expect(6);
        assert!(found.text().contains("0000000000000001") || found.stderr.contains("0000000000000001"), "{found:?}");
        terminal.dev.start_node("n2");
        wait_for("n2 to be well", || {
            (terminal.n2("state") == "ok" && terminal.n2("next_offset") == next).then_some(())
        });
        let all = terminal.types("graven read --node n1").expect(0).stdout;
        assert!(terminal.types("graven read --node n2").expect(0).stdout == all, "byte for byte");
    }
}
