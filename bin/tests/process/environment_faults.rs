//! A node continues when its environment fails: the reader of its log, the network to its clients,
//! its clock, its address.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Stdio};
use std::time::{Duration, SystemTime};

use graven_net::tls::{Authority, Validity};
use rustix::process::Signal;

use crate::bare_cluster::Bare;
use crate::common::{PATIENCE, graven, run, signal, wait_for, wait_for_exit};

fn edit(bare: &Bare, file: &str, from: &str, to: &str) {
    let path = bare.dir.join(file);
    let text = fs::read_to_string(&path).expect("a file of the cluster");
    assert!(text.contains(from), "{file}: {text}");
    fs::write(path, text.replace(from, to)).expect("written");
}

fn terminate(child: &Child) {
    signal(i32::try_from(child.id()).expect("a process id"), Signal::TERM);
}

/// Starts n1 with this stderr, and waits until it is ready.
fn start(bare: &Bare, stderr: Stdio) -> Child {
    let mut node = graven();
    node.arg("start").arg("--config").arg(bare.dir.join("n1/graven.toml")).stdout(Stdio::piped()).stderr(stderr);
    let mut node = node.spawn().expect("starts");
    let mut line = String::new();
    BufReader::new(node.stdout.take().expect("piped")).read_line(&mut line).expect("stdout is read");
    assert_eq!(line, "ready\n");
    node
}

/// The process that collects the log hangs. Its pipe is full, and a write to it blocks for ever.
#[test]
fn a_log_that_nothing_reads_holds_up_neither_clients_nor_signals() {
    let bare = Bare::made(1, &["log.level=debug"]);
    let (collector, mut stderr) = std::io::pipe().expect("a pipe");
    let room = rustix::pipe::fcntl_getpipe_size(&stderr).expect("its size");
    stderr.write_all(&vec![b'.'; room]).expect("an empty pipe has room");
    let mut node = start(&bare, stderr.into());
    bare.run(&["append"], b"one\n").expect(0);
    terminate(&node);
    assert!(wait_for_exit(&mut node, PATIENCE).success());
    drop(collector);
}

/// A firewall accepts the leader's peers, and blocks its clients.
#[test]
fn a_leader_that_clients_cannot_reach_is_used_through_its_followers() {
    let mut bare = Bare::made(3, &[]);
    let config = fs::read_to_string(bare.dir.join("n1/graven.toml")).expect("a configuration");
    let listen = config.lines().find(|line| line.starts_with("client = ")).expect("an address");
    let port: u16 = listen.trim_end_matches('"').rsplit_once(':').expect("a port").1.parse().expect("a number");
    // Changes the listen address, and keeps the advertised one at which clients look for the node.
    let moved = config.replacen(&port.to_string(), &(port + 4).to_string(), 1);
    fs::write(bare.dir.join("n1/graven.toml"), moved).expect("written");
    for node in 1..=3 {
        bare.start(node, &[]);
    }
    wait_for("the leadership to move", || (bare.run(&["transfer", "n1"], b"").code() == 0).then_some(()));
    bare.run(&["append"], b"one\ntwo\n").expect(0);
    bare.run(&["cursor", "set", "reader", "1"], b"").expect(0);
    assert_eq!(bare.run(&["read", "--linearizable"], b"").expect(0).text(), "one\ntwo\n");
    // On a busy machine another election may follow at once.
    wait_for("the other leader", || {
        (bare.run(&["transfer", "n2"], b"").code() == 0 && bare.leader() == Some(2)).then_some(())
    });
}

#[test]
fn nodes_that_moved_find_each_other_and_the_log_learns_where_they_are() {
    let mut bare = Bare::made(3, &[]);
    bare.start_all();
    bare.run(&["append"], b"kept\n").expect(0);
    let restart = |bare: &mut Bare, nodes: &[u16], edit: &dyn Fn(&Bare)| {
        nodes.iter().for_each(|node| bare.kill(*node));
        edit(bare);
        nodes.iter().for_each(|node| bare.start(*node, &[]));
    };
    // All nodes move at once, so none finds another one at the address in its log.
    restart(&mut bare, &[1, 2, 3], &|bare| {
        edit(bare, "client.toml", "127.0.0.1:", "127.0.0.2:");
        for node in ["n1", "n2", "n3"] {
            edit(bare, &format!("{node}/graven.toml"), "127.0.0.1:", "127.0.0.2:");
            edit(bare, &format!("{node}/peers.toml"), "127.0.0.1:", "127.0.0.2:");
        }
    });
    assert_eq!(bare.run(&["read", "--linearizable"], b"").expect(0).text(), "kept\n");
    let members = |bare: &Bare| bare.run(&["member", "list"], b"").text();
    let know = |bare: &Bare, old: &str, new: &str| {
        wait_for("the new addresses in the log", || {
            let members = members(bare);
            (!members.contains(old) && members.contains(new)).then_some(())
        });
    };
    know(&bare, "127.0.0.1:", "127.0.0.2:");
    // A single moved node informs the others of its address.
    restart(&mut bare, &[3], &|bare| edit(bare, "n3/graven.toml", "127.0.0.2:", "127.0.0.3:"));
    know(&bare, "127.0.0.1:", "127.0.0.3:");
}

/// Gives n1 a certificate that becomes valid after this many seconds.
fn certify_later(bare: &Bare, seconds: u64) {
    let not_before = SystemTime::now() + Duration::from_secs(seconds);
    let validity = Validity { not_before, not_after: not_before + Duration::from_secs(86_400) };
    let authority = Authority::load(bare.dir.join("ca")).expect("the authority").with_validity(validity);
    let issued = authority.issue_node("n1", 1, ["127.0.0.1"]).expect("a certificate");
    for file in ["n1/node.crt", "n1/node.key"] {
        fs::remove_file(bare.dir.join(file)).expect("removed");
    }
    issued.save(bare.dir.join("n1/node.crt"), bare.dir.join("n1/node.key")).expect("saved");
}

/// A host without a battery-backed clock boots with a time in the past, until it reaches a time
/// server.
#[test]
fn a_node_whose_clock_is_behind_starts_when_that_has_passed() {
    let mut bare = Bare::made(1, &[]);
    certify_later(&bare, 3);
    bare.start(1, &[]);
    assert!(bare.words(1).contains("is valid from"), "{}", bare.words(1));
    bare.run(&["append"], b"one\n").expect(0);
}

#[test]
fn a_node_that_waits_to_start_hears_signals() {
    let bare = Bare::made(1, &[]);
    certify_later(&bare, 1_000_000);
    let mut node = graven();
    node.arg("start").arg("--config").arg(bare.dir.join("n1/graven.toml")).stderr(Stdio::piped());
    let mut node = node.spawn().expect("starts");
    let mut line = String::new();
    let mut stderr = BufReader::new(node.stderr.take().expect("piped"));
    stderr.read_line(&mut line).expect("stderr is read");
    assert!(line.contains("is valid from"), "{line}");
    terminate(&node);
    assert!(wait_for_exit(&mut node, PATIENCE).success());
}

#[test]
fn a_log_file_is_opened_again_at_sighup() {
    let mut bare = Bare::made(1, &["log.file=node.log"]);
    bare.start(1, &[]);
    let (log, moved) = (bare.path(1, "node.log"), bare.path(1, "node.log.1"));
    wait_for("the log", || fs::read_to_string(&log).ok().filter(|text| text.contains("ready in")));
    fs::rename(&log, &moved).expect("moved");
    signal(bare.pid(1).expect("it runs"), Signal::HUP);
    wait_for("a new log", || fs::read_to_string(&log).ok().filter(|text| text.contains("SIGHUP")));
    bare.run(&["append"], b"one\n").expect(0);
    assert_eq!(bare.words(1), "", "nothing goes to stderr");
}

/// The configuration may be in a read-only directory, or root's pid file may be left there.
#[test]
fn a_node_runs_without_its_pid_file() {
    let bare = Bare::made(1, &[]);
    fs::create_dir(bare.dir.join("n1/graven.pid")).expect("made");
    let mut node = start(&bare, Stdio::null());
    bare.run(&["append"], b"one\n").expect(0);
    terminate(&node);
    assert!(wait_for_exit(&mut node, PATIENCE).success());
}

#[test]
fn a_node_says_which_peers_it_does_not_reach() {
    let mut bare = Bare::made(3, &[]);
    bare.start(1, &[]);
    wait_for("word of both peers", || {
        let words = bare.words(1);
        ["n2", "n3"].iter().all(|peer| words.contains(&format!("{peer} cannot be reached"))).then_some(())
    });
    let said = bare.says(1, "unreachable_peers");
    assert!(said.as_str().is_some_and(|peers| peers.contains("n2 at 127.0.0.1:")), "{said}");
}

/// Errors quote the argument that they are about.
#[test]
fn a_private_key_on_the_command_line_is_not_repeated() {
    let key = format!("MIGHAgEAMBMGByqGSM49{}", "Ab3+/".repeat(20));
    let setting = format!("tls.key={key}");
    let refused = run(["init", "--dir", "nowhere", "--node", "n1=127.0.0.1:5470", "--set", &setting]).expect(2);
    assert!(refused.stderr.contains("(a private key)") && !refused.stderr.contains("MIGH"), "{}", refused.stderr);
}

/// The records are stored. A script that mistook the error for a refusal would append them twice.
#[test]
fn an_append_whose_offsets_cannot_be_printed_is_not_called_refused() {
    let mut bare = Bare::made(1, &[]);
    bare.start(1, &[]);
    let full = fs::File::options().write(true).open("/dev/full").expect("a full device");
    let mut append = bare.command(&["append", "--json"]);
    let mut append = append.stdin(Stdio::piped()).stdout(full).stderr(Stdio::piped()).spawn().expect("starts");
    append.stdin.take().expect("piped").write_all(b"one\n").expect("read");
    let output = append.wait_with_output().expect("ends");
    let error: serde_json::Value = serde_json::from_slice(&output.stderr).expect("an error as JSON");
    assert_eq!(
        (&error["error"]["outcome"], &error["error"]["details"]["acknowledged"]["records"]),
        (&"unknown".into(), &1.into())
    );
}
