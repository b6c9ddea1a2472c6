//! Membership changes under load.

use serde_json::Value;

use crate::common::{Dev, STEADY_LEADER, free_base_port, run, wait_for};

/// Creates and starts a node that is not a member yet. Returns its address.
pub(crate) fn new_node(dev: &mut Dev, name: &str) -> String {
    let address = format!("127.0.0.1:{}", free_base_port(1));
    let join = format!("{name}={address}");
    run(["init", "--join", &join, "--dir", dev.dir.to_str().expect("UTF-8")]).expect(0);
    dev.start_node(name);
    address
}

#[test]
fn a_new_node_gets_the_shared_settings() {
    let home = tempfile::tempdir().expect("a directory");
    let dir = home.path().join("cluster");
    let init = ["init", "--dir", dir.to_str().expect("UTF-8")];
    let n1 = format!("n1=127.0.0.1:{}", free_base_port(1));
    let first = ["--node", &n1, "--set", "bucket.url=s3://backups/log", "--set", "kafka.partitions=7"];
    run(init.iter().chain(&first).chain(&["--set", crate::common::SMALL_SEGMENTS])).expect(0);
    run(init.iter().chain(&["--join", "n2=127.0.0.1:6480", "--timeout", "100ms"])).expect(0);

    let config = std::fs::read_to_string(dir.join("n2/graven.toml")).expect("written");
    assert!(config.contains("s3://backups/log") && config.contains("partitions = 7"), "{config}");
}

/// Name and role of each member, and whether a change is in progress.
fn members(dev: &Dev) -> (Vec<(String, String)>, bool) {
    let list: Value = serde_json::from_slice(&dev.run(&["member", "list", "--json"]).expect(0).stdout).expect("JSON");
    let text = |value: &Value| value.as_str().expect("a string").to_owned();
    let entries = list["members"].as_array().expect("members").iter();
    let members = entries.map(|member| (text(&member["name"]), text(&member["role"]))).collect();
    (members, list["changing"].as_bool().expect("a boolean"))
}

pub(crate) fn voters(dev: &Dev) -> Vec<String> {
    let (members, changing) = members(dev);
    assert!(!changing, "a change that was answered is over: {members:?}");
    members.into_iter().filter(|(_, role)| role == "voter").map(|(name, _)| name).collect()
}

#[test]
fn what_would_lose_the_quorum_is_refused() {
    let dev = Dev::start(3, &[]);
    dev.run_with(&["append"], b"0\n").expect(0);
    let leader = dev.leader();
    let mut others = ["n1", "n2", "n3"].into_iter().filter(|name| *name != leader);
    let (dead, alive) = (others.next().expect("a follower"), others.next().expect("a follower"));
    dev.kill(dead);
    let refused = wait_for("the leader to miss it", || {
        let done = dev.run(&["member", "remove", alive, "--json"]);
        (done.code() != 0).then_some(done)
    })
    .expect(4);
    assert_eq!(refused.error()["code"], "conflict");
    assert!(refused.stderr.contains("only 1 of the 2 voters"), "{}", refused.stderr);
    assert_eq!(voters(&dev), ["n1", "n2", "n3"]);
    dev.run(&["member", "remove", dead]).expect(0);
    // Two members are left, both alive, so removing one is accepted.
    dev.run(&["member", "remove", alive]).expect(0);
    let last = dev.run(&["member", "remove", &leader]).expect(4);
    assert!(last.stderr.contains("only voter"), "{}", last.stderr);
    dev.run_with(&["append"], b"1\n").expect(0);
}

#[test]
fn a_new_voter_has_the_snapshots_however_long_their_transfer_takes() {
    let mut dev = Dev::start(1, &["snapshot.transfer_rate=1M", STEADY_LEADER]);
    dev.put_snapshot("orders", "0", &vec![7; 8 << 20]);
    let n2 = new_node(&mut dev, "n2");

    dev.run(&["member", "replace", "n1", "n2", "--address", &n2, "--timeout", "4s"]).expect(0);
    dev.kill("n1");
    assert_eq!(dev.run(&["snapshot", "get", "orders"]).expect(0).stdout.len(), 8 << 20);
}

#[test]
fn a_node_whose_directory_is_deleted_ends() {
    let mut dev = Dev::start(1, &[]);
    let address = new_node(&mut dev, "n2");
    dev.run(&["member", "add", "n2", "--address", &address]).expect(0);

    // A rename takes the whole directory away at once, whatever the node writes meanwhile.
    std::fs::rename(dev.dir.join("n2/data"), dev.dir.join("n2/gone")).expect("moved");
    wait_for("the node to end", || dev.node_pid("n2").is_none().then_some(()));
}

#[test]
fn a_wrong_address_of_a_needed_voter_costs_no_majority_and_can_be_corrected() {
    let dev = Dev::start(3, &["raft.election_ms=1000"]);
    dev.run(&["transfer", "n1"]).expect(0);
    dev.kill("n3");

    let nowhere = format!("127.0.0.1:{}", free_base_port(1));
    dev.run(&["member", "update", "n2", "--address", &nowhere]).expect(0);
    dev.run_with(&["append"], b"0\n").expect(0);
    dev.run(&["member", "update", "n2", "--address", &format!("127.0.0.1:{}", dev.base_port + 10)]).expect(0);
}

#[cfg(feature = "all-tests")]
mod slow {
    use std::path::PathBuf;

    use super::*;
    use crate::load::{Load, is_whole};

    /// Gives a stopped node new ports, as after a move to another host.
    fn move_node(dev: &Dev, name: &str, from: u16) -> u16 {
        let to = free_base_port(1);
        let file = dev.config(name);
        let text = std::fs::read_to_string(&file).expect("a configuration");
        let moved = [0, 1].iter().fold(text.clone(), |text, port| {
            text.replace(&format!(":{}\"", from + port), &format!(":{}\"", to + port))
        });
        assert_ne!(moved, text);
        std::fs::write(file, moved).expect("written");
        to
    }

    /// The file of a complete named snapshot on this node.
    fn snapshot_file(dev: &Dev, node: &str) -> Option<PathBuf> {
        let mut files = std::fs::read_dir(dev.dir.join(node).join("data")).expect("listed").flatten();
        let file = files.find(|file| graven_snapshot::body::id_of(&file.file_name().to_string_lossy()).is_some())?;
        Some(file.path())
    }

    #[test]
    fn all_nodes_are_replaced_under_load_and_no_append_fails() {
        let mut dev = Dev::start(3, &[]);
        let load = Load::start(&dev);
        let n4 = new_node(&mut dev, "n4");
        dev.run(&["member", "add", "n4", "--address", &n4]).expect(0);
        assert_eq!(members(&dev).0.last(), Some(&("n4".to_owned(), "learner".to_owned())));
        // A repeated command, as after a lost answer, succeeds without a change.
        dev.run(&["member", "add", "n4", "--address", &n4]).expect(0);
        dev.run(&["member", "promote", "n4"]).expect(0);
        assert_eq!(voters(&dev), ["n1", "n2", "n3", "n4"]);
        let leader = dev.leader();
        dev.run(&["member", "remove", &leader]).expect(0);
        let mut left: Vec<_> =
            ["n1", "n2", "n3", "n4"].map(str::to_owned).into_iter().filter(|name| *name != leader).collect();
        assert_eq!(voters(&dev), left);
        for new in ["n5", "n6"] {
            // Replaces a follower first, then the leader.
            let leader = dev.leader();
            let is_wanted =
                |name: &&String| (new == "n6") == (**name == leader) && ["n1", "n2", "n3"].contains(&name.as_str());
            let old =
                left.iter().find(is_wanted).or_else(|| left.iter().find(|name| *name != "n4")).expect("one").clone();
            let address = new_node(&mut dev, new);
            let replace = ["member", "replace", &old, new, "--address", &address];
            dev.run(&replace).expect(0);
            dev.run(&replace).expect(0);
            left.retain(|name| *name != old);
            left.push(new.to_owned());
            assert_eq!(voters(&dev), left);
        }
        let file: toml::Table = std::fs::read_to_string(&dev.client).expect("a client's file").parse().expect("TOML");
        assert_eq!(Vec::from_iter(file["endpoints"].as_table().expect("a table").keys().cloned()), left);
        let lines = load.end();
        for node in ["n4", "n5", "n6"] {
            is_whole(&dev, node, lines);
        }
    }

    #[test]
    fn a_node_that_was_away_while_all_others_were_replaced_comes_back() {
        let mut dev = Dev::start(3, &[]);
        dev.run_with(&["append"], b"0\n1\n2\n").expect(0);
        dev.kill("n3");
        for (old, new) in [("n1", "n4"), ("n2", "n5")] {
            let address = new_node(&mut dev, new);
            dev.run(&["member", "replace", old, new, "--address", &address]).expect(0);
        }
        dev.kill("n1");
        dev.kill("n2");
        dev.run_with(&["append"], b"3\n").expect(0);
        // The node knows n1, n2 and itself. The leader was added later.
        dev.start_node("n3");
        is_whole(&dev, "n3", 4);
        // Its vote counts: without one of the other two, it is needed.
        let leader = dev.leader();
        dev.kill(&leader);
        dev.run_with(&["append"], b"4\n").expect(0);
        is_whole(&dev, "n3", 5);
    }

    #[test]
    fn members_are_asked_for_by_name_and_by_who_may() {
        let mut dev = Dev::start(3, &[]);
        let unknown = dev.run(&["member", "remove", "n9"]).expect(2);
        assert!(unknown.stderr.contains("n1, n2, n3"), "{}", unknown.stderr);
        dev.run(&["member", "promote", "n9"]).expect(2);
        dev.run(&["member", "replace", "n9", "n8", "--address", "127.0.0.1:9"]).expect(2);
        dev.run(&["member", "add", "n4", "--address", "nowhere"]).expect(2);
        // No node listens at this address.
        let address = format!("127.0.0.1:{}", free_base_port(1));
        let silent = dev.run(&["member", "add", "n4", "--address", &address, "--timeout", "1s"]).expect(3);
        assert!(silent.stderr.contains("graven init --join n4="), "{}", silent.stderr);
        // A stopped learner never catches up.
        let address = new_node(&mut dev, "n4");
        dev.run(&["member", "add", "n4", "--address", &address]).expect(0);
        dev.kill("n4");
        dev.run_with(&["append"], b"0\n").expect(0);
        let behind = dev.run(&["member", "promote", "n4", "--timeout", "1s", "--json"]).expect(4).error();
        assert!(behind["message"].as_str().expect("a sentence").contains("n4"), "{behind}");
        dev.run(&["member", "remove", "n4"]).expect(0);
        // A node of another cluster is refused because of its certificate.
        let other = Dev::start(1, &[]);
        let foreign = format!("127.0.0.1:{}", other.base_port);
        dev.run(&["member", "add", "n1", "--address", &foreign]).expect(5);
        // The role append may not change members.
        let dir = dev.dir.to_str().expect("UTF-8");
        run(["certs", "client", "loader", "--role", "append", "--dir", dir]).expect(0);
        let loader = dev.dir.join("client-loader/client.toml");
        let loader = loader.to_str().expect("UTF-8");
        run(["member", "list", "--client", loader]).expect(0);
        run(["member", "remove", "n1", "--client", loader]).expect(5);
        assert_eq!(voters(&dev), ["n1", "n2", "n3"]);
    }

    #[test]
    fn a_command_that_would_change_other_members_than_it_says_is_refused() {
        let mut dev = Dev::start(3, &[]);
        let at = |node: u16| format!("127.0.0.1:{}", dev.base_port + 10 * (node - 1));
        let (n1, n2, n3) = (at(1), at(2), at(3));
        let n4 = new_node(&mut dev, "n4");
        let replace =
            |old: &str, new: &str, address: &str| dev.run(&["member", "replace", old, new, "--address", address]);
        let itself = replace("n3", "n3", &n3).expect(2);
        assert!(itself.stderr.contains("graven member update n3"), "{}", itself.stderr);
        // A node that votes already, the old and the new node swapped, and a member at another
        // address.
        for (old, new, address) in [("n1", "n2", &n2), ("n4", "n1", &n4), ("n1", "n2", &n4)] {
            replace(old, new, address).expect(4);
            assert_eq!(voters(&dev), ["n1", "n2", "n3"], "{old} by {new} at {address}");
        }
        let added = dev.run(&["member", "add", "n1", "--address", &n1, "--json"]).expect(0);
        assert_eq!(serde_json::from_slice::<Value>(&added.stdout).expect("JSON")["role"], "voter");
        // A learner has no vote, so it cannot be replaced.
        dev.run(&["member", "add", "n4", "--address", &n4]).expect(0);
        replace("n4", "n5", "127.0.0.1:9").expect(4);
        replace("n4", "n1", &n1).expect(4);
        assert_eq!(voters(&dev), ["n1", "n2", "n3"]);

        // The removal of another member leaves a gap in the ids.
        dev.run(&["member", "remove", "n3"]).expect(0);
        let learner = replace("n4", "n4", &n4).expect(2);
        assert!(learner.stderr.contains("graven member promote n4"), "{}", learner.stderr);
        assert_eq!(voters(&dev), ["n1", "n2"]);
    }

    #[test]
    fn a_replacement_under_the_same_name_resumes_with_the_promotion() {
        let mut dev = Dev::start(3, &["raft.election_ms=1000"]);
        dev.kill("n3");
        dev.run(&["member", "remove", "n3"]).expect(0);
        wait_for("the audit event", || dev.run(&["audit"]).text().contains("remove n3").then_some(()));
        std::fs::remove_dir_all(dev.dir.join("n3")).expect("removed");
        let address = new_node(&mut dev, "n3");
        dev.run(&["member", "add", "n3", "--address", &address]).expect(0);

        dev.run(&["member", "replace", "n3", "n3"]).expect(0);

        assert_eq!(voters(&dev), ["n1", "n2", "n3"]);
    }

    #[test]
    fn a_member_that_moved_takes_part_again() {
        let mut dev = Dev::start(3, &[]);
        dev.run_with(&["append"], b"0\n").expect(0);
        let update = |dev: &Dev, port: u16| {
            let address = format!("127.0.0.1:{port}");
            let done = dev.run(&["member", "update", "n3", "--address", &address, "--json"]).expect(0);
            let clients = format!("127.0.0.1:{}", port + 1);
            let expected = serde_json::json!({"name": "n3", "peer_address": address, "address": clients});
            assert_eq!(serde_json::from_slice::<Value>(&done.stdout).expect("JSON"), expected);
        };
        // The address is updated while the node is down, and when it has already moved.
        dev.kill("n3");
        let port = move_node(&dev, "n3", dev.base_port + 20);
        update(&dev, port);
        dev.start_node("n3");
        dev.run_with(&["append"], b"1\n").expect(0);
        is_whole(&dev, "n3", 2);
        dev.kill("n3");
        let port = move_node(&dev, "n3", port);
        dev.start_node("n3");
        update(&dev, port);
        wait_for("the status of the node that moved", || {
            let status = dev.status();
            let node = status["nodes"].as_array()?.iter().find(|node| node["name"] == "n3")?;
            (node["reachable"] == true && node["address"] == format!("127.0.0.1:{}", port + 1)).then_some(())
        });
        // Its vote is needed.
        let leader = dev.leader();
        dev.kill(if leader == "n3" { "n1" } else { &leader });
        dev.run_with(&["append"], b"2\n").expect(0);
        is_whole(&dev, "n3", 3);
        dev.run(&["member", "update", "n9", "--address", "127.0.0.1:9"]).expect(2);
        // The node moves to the address of n2, which gets that of n3 in the log. Both nodes are
        // still found, and the log is corrected.
        let taken = format!("127.0.0.1:{}", dev.base_port + 10);
        let list = |dev: &Dev| dev.run(&["member", "list"]).text();
        let before = list(&dev);
        assert!(before.contains(&taken), "{before}");
        dev.run(&["member", "update", "n3", "--address", &taken]).expect(0);
        wait_for("the log to have the right addresses", || (list(&dev) == before).then_some(()));
    }

    #[test]
    fn a_learner_with_the_last_copy_of_a_snapshot_is_removed_once_a_voter_has_it() {
        let mut dev = Dev::start(1, &["snapshot.transfer_rate=1M", "raft.election_ms=2000"]);
        dev.put_snapshot("orders", "0", &vec![7; 6 << 20]);
        let n2 = new_node(&mut dev, "n2");
        dev.run(&["member", "add", "n2", "--address", &n2]).expect(0);
        let file = snapshot_file(&dev, "n1").expect("stored");
        wait_for("the learner's copy", || snapshot_file(&dev, "n2"));

        std::fs::remove_file(&file).expect("removed");
        wait_for("the fetch to begin", || (file.with_extension("part").exists() || file.exists()).then_some(()));
        dev.run(&["member", "remove", "n2", "--timeout", "60s"]).expect(0);

        assert!(file.exists());
    }

    #[test]
    fn a_snapshot_that_nobody_has_is_named_and_passed_over_only_on_request() {
        let mut dev = Dev::start(1, &[]);
        dev.put_snapshot("orders", "0", b"state");
        dev.stop();
        let data = dev.dir.join("n1/data");
        let verify = || run(["wal", "verify", data.to_str().expect("UTF-8")]);
        wait_for("the lock to be free", || (verify().code() == 0).then_some(()));
        std::fs::remove_file(snapshot_file(&dev, "n1").expect("stored")).expect("removed");
        assert!(verify().expect(6).stderr.contains("of the snapshot orders is missing"));
        dev.resume(&[]).expect("starts");

        let found = dev.run(&["doctor"]).expect(6).text();
        assert!(found.contains("no_copy: no running member has the snapshot orders"), "{found}");
        let n2 = new_node(&mut dev, "n2");
        dev.run(&["member", "add", "n2", "--address", &n2]).expect(0);
        wait_for("the refusal to name the snapshot", || {
            let refused = dev.run(&["member", "promote", "n2", "--timeout", "3s"]).expect(4);
            refused.stderr.contains("no running member has the snapshot orders").then_some(())
        });

        dev.run(&["member", "promote", "n2", "--allow-loss"]).expect(0);
        assert_eq!(voters(&dev), ["n1", "n2"]);
    }
}
