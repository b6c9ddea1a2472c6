//! Nodes with host names, on a network where each name has addresses of one family only.

use graven_test_support::{isolated, skipped};

use crate::bare_cluster::works;
use crate::common::finish;

/// Exit status of the script without the permission to create a network.
const NO_NETWORK: i32 = 77;

/// Arguments: the program, an empty directory.
const SCRIPT: &str = r#"
cd "$2" && mount --make-rprivate / && printf 'fd00:77::1 log-1\n10.77.0.2 log-2\n' >hosts && mount --bind hosts /etc/hosts &&
ip link set lo up && ip -6 addr add fd00:77::1/128 dev lo nodad && ip addr add 10.77.0.2/32 dev lo || exit 77
"$1" init -q --dir k --node n1=log-1:5470 --node n2=log-2:5480 --set wal.segment_bytes=64K >/dev/null || exit
for node in n1 n2; do
    "$1" start --config k/$node/graven.toml >/dev/null 2>$node.log & nodes="$nodes $!"
done
echo hello | "$1" append --timeout 60s --client k/client.toml
status=$?
kill $nodes; wait
[ $status = 0 ] || cat n1.log n2.log >&2
exit $status
"#;

#[test]
fn nodes_with_names_of_ipv6_and_of_ipv4_make_one_cluster() {
    let temp = tempfile::tempdir().expect("a directory");
    let mut command = isolated("unshare");
    command.args(["-n", "-m", "sh", "-c", SCRIPT, "sh", env!("CARGO_BIN_EXE_graven")]).arg(temp.path());
    if !works("unshare", &["--version"]) {
        return skipped("unshare is not installed");
    }
    let done = finish(&mut command, b"");
    if done.code() == NO_NETWORK || done.stderr.starts_with("unshare:") {
        return skipped("a network with addresses of its own is not allowed here, or `ip` is not installed");
    }
    // The append needs both nodes, because a majority of two is two.
    assert_eq!(done.expect(0).text(), "0..0\n");
}
