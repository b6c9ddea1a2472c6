//! Subscriptions on a lagging node.

use graven_test_support::{isolated, skipped};

use crate::bare_cluster::works;
use crate::common::finish;

/// Runs in its own network and mount namespaces, so that nothing outside is affected. The first
/// argument is the program. The second one names the nodes from which n3 is cut off. Prints the
/// records that a follower of n3 then receives.
const SCRIPT: &str = r#"
ip link set lo up && nft add table inet cut || exit 77
graven=$1 cut=$2; cd "$3" || exit 1
"$graven" init -q --dir k --node n1=127.0.0.1:5470 --node n2=127.0.0.2:5470 --node n3=127.0.0.3:5470 >init.log || exit 1
for n in 1 2 3; do "$graven" start --config k/n$n/graven.toml >n$n.log 2>&1 & pids="$pids $!"; done
trap 'kill -9 $pids 2>kill.log; wait' EXIT
export GRAVEN_CLIENT=$PWD/k/client.toml
append() { echo "$1" | "$graven" append --timeout 60s >append.log; }
until_got() { for _ in $(seq 600); do grep -q "$1" got && return; sleep 0.1; done; echo "no $1: $(cat said)" >&2; exit 1; }
append first || exit 1
# Cut off from a leader that stays one.
for _ in $(seq 100); do "$graven" transfer -q n1 2>transfer.log; "$graven" status | grep -q 'leader n1' && break; sleep 0.2; done
sed 's/^endpoints.*/endpoints = { n3 = "127.0.0.3:5471" }/' k/client.toml >k/at-n3.toml
"$graven" read --follow --client k/at-n3.toml >got 2>said & pids="$pids $!"
until_got first
nft add chain inet cut all '{ type filter hook input priority 0; }'
for other in $cut; do
    nft add rule inet cut all ip saddr 127.0.0.$other ip daddr 127.0.0.3 udp sport 5470 drop
    nft add rule inet cut all ip saddr 127.0.0.$other ip daddr 127.0.0.3 udp dport 5470 drop
    nft add rule inet cut all ip saddr 127.0.0.3 ip daddr 127.0.0.$other udp dport 5470 drop
done
append second || exit 1
until_got second
append third || exit 1
until_got third
cat got
"#;

fn follow_when_cut_off_from(others: &str) {
    let temp = tempfile::tempdir().expect("a directory");
    let mut command = isolated("unshare");
    command.args(["-n", "-m", "sh", "-c", SCRIPT, "sh", env!("CARGO_BIN_EXE_graven"), others]).arg(temp.path());
    if !works("unshare", &["--version"]) {
        return skipped("unshare is not installed");
    }
    let done = finish(&mut command, b"");
    if done.code() == 77 || done.stderr.starts_with("unshare:") {
        return skipped("a network of its own is not allowed here, or `ip` or `nft` is not installed");
    }
    assert_eq!(done.expect(0).text(), "first\nsecond\nthird\n");
}

#[test]
fn a_follower_leaves_a_node_that_does_not_reach_the_leader() {
    follow_when_cut_off_from("1");
}

#[test]
fn a_follower_leaves_a_node_that_reaches_no_other_one() {
    follow_when_cut_off_from("1 2");
}
