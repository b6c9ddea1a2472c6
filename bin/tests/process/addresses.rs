//! Nodes that moved, hosts with IPv4, IPv6 or both, and certificates with a node's address.

use std::fs;
use std::path::Path;

use graven_test_support::{isolated, skipped};

use crate::bare_cluster::{Bare, works};
use crate::common::{Done, finish, run, wait_for};

/// Gives each node the ports of the next one, and updates the client file.
fn rotate(bare: &Bare, nodes: u16) {
    let at = |node: u16| bare.dir.join(format!("n{node}/graven.toml"));
    let ports = |node: u16| {
        let config: toml::Table = fs::read_to_string(at(node)).expect("a configuration").parse().expect("TOML");
        ["peer", "client", "http"].map(|port| config["listen"][port].as_str().expect("an address").to_owned())
    };
    let before: Vec<_> = (1..=nodes).map(ports).collect();
    let mut client = fs::read_to_string(bare.dir.join("client.toml")).expect("a client's file");
    for node in 1..=nodes {
        let (old, new) = (&before[usize::from(node) - 1], &before[usize::from(node % nodes)]);
        let mut text = fs::read_to_string(at(node)).expect("a configuration");
        for (old, new) in old.iter().zip(new) {
            text = text.replace(&format!("\"{old}\""), &format!("\"moved {new}\""));
        }
        fs::write(at(node), text.replace("\"moved ", "\"")).expect("written");
        client = client.replace(&format!("n{node} = \"{}\"", old[1]), &format!("n{node} = \"{}\"", new[1]));
    }
    fs::write(bare.dir.join("client.toml"), client).expect("written");
}

/// With two nodes, each finds itself at the other one's old address.
#[test]
fn nodes_that_took_over_each_others_addresses_find_each_other() {
    for nodes in [2, 3] {
        let mut bare = Bare::made(nodes, &[]);
        bare.start_all();
        bare.run(&["append"], b"kept\n").expect(0);
        (1..=nodes).for_each(|node| bare.kill(node));
        rotate(&bare, nodes);
        (1..=nodes).for_each(|node| bare.start(node, &[]));
        wait_for("a leader", || bare.leader());
        assert_eq!(bare.run(&["read", "--linearizable"], b"").expect(0).text(), "kept\n");
        wait_for("the log to have each node where it is", || {
            let members: serde_json::Value =
                serde_json::from_slice(&bare.run(&["member", "list", "--json"], b"").stdout).ok()?;
            let client = fs::read_to_string(bare.dir.join("client.toml")).expect("a client's file");
            let is_right = |member: &serde_json::Value| {
                client.contains(&format!("{} = {}", member["name"].as_str().unwrap_or_default(), member["address"]))
            };
            members["members"].as_array()?.iter().all(is_right).then_some(())
        });
    }
}

fn finding(done: &Done, code: &str) -> Option<String> {
    let value: serde_json::Value = serde_json::from_slice(&done.stdout).expect("JSON");
    let finding = value["findings"].as_array()?.iter().find(|finding| finding["code"] == code)?;
    Some(format!("{} {} {}", finding["level"].as_str()?, finding["node"].as_str()?, finding["what"].as_str()?))
}

#[test]
fn a_node_says_that_its_certificate_does_not_name_its_address_until_it_has_one_that_does() {
    let mut bare = Bare::made(1, &[]);
    for file in ["n1/graven.toml", "client.toml"] {
        let path = bare.dir.join(file);
        let text = fs::read_to_string(&path).expect("a file of the cluster");
        fs::write(path, text.replace("127.0.0.1:", "127.0.0.2:")).expect("written");
    }
    bare.start(1, &[]);
    wait_for("word of it in the log", || bare.words(1).contains("does not name 127.0.0.2").then_some(()));
    assert!(bare.run(&["status"], b"").text().contains("the certificate of n1 does not name 127.0.0.2"));
    let config = bare.dir.join("n1/graven.toml");
    let files = ["doctor", "--json", "--config", config.to_str().expect("UTF-8")];
    for found in [bare.run(&["doctor", "--json"], b""), run(files)] {
        let found = finding(&found, "certificate").expect("a finding");
        assert!(found.starts_with("warning n1 the certificate of n1 does not name 127.0.0.2"), "{found}");
    }
    // A key without its certificate, as between the copies of the two files.
    let (key, dir) = (bare.dir.join("n1/node.key"), bare.dir.to_str().expect("UTF-8").to_owned());
    let ours = fs::read(&key).expect("a key");
    fs::write(&key, fs::read(bare.dir.join("client.key")).expect("another key")).expect("written");
    let problem = |bare: &Bare| bare.says(1, "certificate_problem").as_str().map(str::to_owned);
    wait_for("word of files that are not in use", || problem(&bare)?.contains("is not the key of").then_some(()));
    let found = finding(&run(files), "certificate").expect("a finding");
    assert!(found.starts_with("error n1 ") && found.contains("is not the key of"), "{found}");
    fs::write(&key, ours).expect("written");
    run(["certs", "node", "n1", "--address", "127.0.0.2", "--dir", &dir]).expect(0);
    wait_for("the new certificate in use", || problem(&bare).is_none().then_some(()));
}

/// Exit status of the scripts without the permission to create a network.
const NO_NETWORK: i32 = 77;

/// Arguments: the program, an empty directory, and a command that runs the node.
///
/// The node's name resolves to an IPv4 address, at which its HTTP port and its TCP port for clients
/// must be reachable.
const BY_IPV4: &str = r#"
program=$1; cd "$2" && shift 2 && mount --make-rprivate / && echo 10.77.0.2 log-1 >hosts && mount --bind hosts /etc/hosts &&
ip link set lo up && ip addr add 10.77.0.2/32 dev lo && sysctl -qw net.ipv6.bindv6only=1 || exit 77
"$program" init -q --dir k --node n1=log-1:5470 --set wal.segment_bytes=64K >/dev/null || exit
"$@" "$program" start --config k/n1/graven.toml >ready 2>n1.log & node=$!
until [ -s ready ]; do kill -0 $node || { cat n1.log >&2; exit 1; }; sleep 0.1; done
curl -sS -m 60 --cacert k/ca.crt https://log-1:5472/livez && bash -c '</dev/tcp/10.77.0.2/5471' &&
"$@" "$program" append --timeout 60s --client k/client.toml </etc/hostname
status=$?
kill $node; wait
exit $status
"#;

/// Runs a program for which `socket(AF_INET6, ..)` fails with EAFNOSUPPORT, as on a host without
/// IPv6.
const WITHOUT_IPV6: &str = r"
import ctypes, os, platform, struct, sys
socket = {'x86_64': 41, 'aarch64': 198}[platform.machine()]
# load the number; not socket: allow; load the family; not AF_INET6: allow; fail; allow
rules = [(0x20, 0, 0, 0), (0x15, 0, 3, socket), (0x20, 0, 0, 16), (0x15, 0, 1, 10), (6, 0, 0, 0x50061), (6, 0, 0, 0x7fff0000)]
code = ctypes.create_string_buffer(b''.join(struct.pack('HBBI', *rule) for rule in rules))
libc, n = ctypes.CDLL(None), ctypes.c_long
if libc.prctl(38, n(1), n(0), n(0), n(0)) or libc.prctl(22, n(2), struct.pack('@HP', len(rules), ctypes.addressof(code))):
    sys.exit(77)
os.execvp(sys.argv[1], sys.argv[1:])
";

fn is_reached_by_ipv4(wrapper: &[&str]) {
    for program in ["unshare", "ip", "curl", "bash"].iter().chain(wrapper.first()) {
        if !works("sh", &["-c", &format!("command -v {program}")]) {
            return skipped(&format!("{program} is not installed"));
        }
    }
    let temp = tempfile::tempdir().expect("a directory");
    let mut command = isolated("unshare");
    command.args(["-n", "-m", "sh", "-c", BY_IPV4, "sh", env!("CARGO_BIN_EXE_graven")]);
    command.arg(Path::new(temp.path())).args(if wrapper.is_empty() { &["env"] } else { wrapper });
    let done = finish(&mut command, b"");
    if done.code() == NO_NETWORK || done.stderr.starts_with("unshare:") {
        return skipped("a network with addresses of its own is not allowed here");
    }
    assert_eq!(done.expect(0).text(), "ok\n0..0\n");
}

#[test]
fn a_node_with_a_host_name_is_reached_by_ipv4_where_sockets_of_ipv6_are_for_that_alone() {
    is_reached_by_ipv4(&[]);
}

#[test]
fn a_node_with_a_host_name_starts_on_a_host_without_ipv6() {
    is_reached_by_ipv4(&["python3", "-c", WITHOUT_IPV6]);
}
