//! The emulator's program. This test also makes `cargo test` build it for `run.py`.

use std::process::{Command, Stdio};

use graven_test_support::skipped;

#[test]
fn the_emulator_leaves_a_namespace_with_a_default_route_alone() {
    let script = "ip link set lo up && ip route add default dev lo && echo routed && exec \"$0\"";
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--net", "sh", "-c", script, env!("CARGO_BIN_EXE_links")]).stdin(Stdio::null());

    let Some(output) = command.output().ok().filter(|output| output.stdout.starts_with(b"routed")) else {
        return skipped("no network namespace can be set up with unshare and ip");
    };
    assert!(!output.status.success());
    assert!(String::from_utf8_lossy(&output.stderr).contains("not the router of a test"), "{output:?}");
}
