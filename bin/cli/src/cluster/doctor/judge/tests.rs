use std::collections::BTreeMap;

use graven_net::client::{ClusterStatus, MemberList, MemberRole, NodeHealth, NodeRole, NodeState, NodeStatus};
use graven_node::internals::RECENT_ELECTIONS;
use graven_protocol::space::SpaceUse;
use graven_protocol::stream_retention::LogFront;
use graven_protocol::{FollowerLag, MemberEntry, NodeValue, PeerHealth, SocketHealth};

use super::super::facts::{CertificateState, ClusterFacts, Damaged, FileFacts, LogCondition, NodeFacts, StartBlocker};
use super::*;
use crate::cluster::status::{CERTIFICATE_PROBLEM, UNREACHABLE_PEERS};

/// The fixed time of the tests: 2030-01-01.
const NOW_MS: u64 = 1_893_456_000_000;

fn place() -> StorageHealth {
    StorageHealth {
        filesystem: "ext4".into(),
        total_bytes: 100 << 30,
        free_bytes: 50 << 30,
        reserve_bytes: 128 << 20,
        sync: "fdatasync".into(),
        ..StorageHealth::default()
    }
}

fn status(id: u64) -> NodeStatus {
    NodeStatus {
        id: Some(id),
        reachable: true,
        role: if id == 1 { NodeRole::Leader } else { NodeRole::Follower },
        state: Some(NodeState::Ok),
        commit_index: Some(100),
        durable_index: Some(100),
        peer_address: Some(format!("h{id}:5470")),
        version: Some("0.1.0".into()),
        uptime_ms: Some(3_600_000),
        certificate_expires: Some("2031-01-01T00:00:00Z".into()),
        more: [(NodeStatus::MEMBER_ID.to_owned(), Some(NodeValue::Number(id)))].into(),
        ..NodeStatus::unreachable(format!("n{id}"), Some(format!("h{id}:5471")))
    }
}

fn node(id: u64) -> NodeFacts {
    let peer = |peer| PeerHealth { id: peer, up: true, feature_level: 1, rtt_us: Some(80) };
    let health = NodeHealth {
        clock_ms: NOW_MS + 5,
        feature_level: 1,
        feature_level_known: 1,
        uptime_ms: 3_600_000,
        elections: 1,
        written_bytes: 1 << 20,
        socket: SocketHealth { wanted: 4 << 20, receive: 4 << 20, send: 4 << 20 },
        syncs: SyncHealth { count: 500, p50_us: 300, p99_us: 2000, max_us: 9000 },
        peers: (1..=3).filter(|other| *other != id).map(peer).collect(),
        open_files: Some(Usage { used: 40, limit: 65_536 }),
        place: Some(place()),
        ..NodeHealth::default()
    };
    NodeFacts { health, asked_ms: NOW_MS, answered_ms: NOW_MS + 10 }
}

fn voter(id: u64) -> MemberEntry {
    let (name, incarnation) = (format!("n{id}"), "0".repeat(32));
    let (address, peer_address) = (format!("h{id}:5471"), format!("h{id}:5470"));
    MemberEntry { name, id, role: MemberRole::Voter, address, peer_address, incarnation }
}

/// A healthy cluster of three nodes.
fn well() -> ClusterFacts {
    let status = ClusterStatus {
        cluster_id: Some("c".repeat(32)),
        leader: Some("n1".into()),
        nodes: (1..=3).map(status).collect(),
    };
    let far = Some("2035-01-01T00:00:00Z".to_owned());
    ClusterFacts {
        earlier: status.clone(),
        status,
        nodes: (1..=3).map(|id| (format!("n{id}"), node(id))).collect::<BTreeMap<_, _>>(),
        members: Some(MemberList { members: (1..=3).map(voter).collect(), changing: false }),
        client: Credentials { certificate_expires: far.clone(), ca_expires: far, readable_keys: Vec::new() },
        front: None,
        paused: None,
        uncompacted: Default::default(),
        tables: Vec::new(),
        without_checkpoint: Vec::new(),
        shortfalls: Ok(Vec::new()),
        space: SpaceUse::default(),
        lacks_rights: false,
        cursors: Vec::new(),
        groups: None,
        refused: None,
        refusals: [].into(),
        busy: [].into(),
    }
}

fn found(change: impl FnOnce(&mut ClusterFacts)) -> Vec<Finding> {
    let mut cluster = well();
    change(&mut cluster);
    judge(&Facts { now_ms: NOW_MS, cluster: Some(cluster), files: None })
}

/// Asserts that there is exactly one finding, and returns its level, code and node.
#[track_caller]
fn one(findings: &[Finding]) -> (Level, &'static str, Option<&str>) {
    assert_eq!(findings.len(), 1, "{findings:#?}");
    assert!(!findings[0].what.is_empty() && !findings[0].advice.is_empty());
    (findings[0].level, findings[0].code, findings[0].node.as_deref())
}

#[track_caller]
fn health(change: impl FnOnce(&mut NodeHealth)) -> (Level, &'static str) {
    let findings = found(|cluster| change(&mut cluster.nodes.get_mut("n2").expect("there").health));
    let (level, code, node) = one(&findings);
    assert_eq!(node, Some("n2"));
    (level, code)
}

fn disk(change: impl FnOnce(&mut StorageHealth)) -> (Level, &'static str) {
    health(|health| change(health.place.as_mut().expect("there")))
}

#[test]
fn a_node_with_another_id_does_not_pass_for_the_member() {
    for (id, advice) in [(0, "stop it"), (7, "graven member replace n3 n3")] {
        let findings = found(|cluster| {
            cluster.status.nodes[2].id = Some(id);
            cluster.status.nodes[2].trouble = Some(format!("the node that answers has id {id}"));
            cluster.earlier.nodes[2].commit_index = Some(500);
        });
        assert_eq!(one(&findings), (Level::Error, "disowned", Some("n3")));
        assert!(findings[0].advice.contains(advice));
    }
}

#[test]
fn a_member_that_still_trusts_a_retired_authority_is_reported() {
    let trusting = |lists: [&str; 3]| {
        found(|cluster| {
            for (node, list) in cluster.status.nodes.iter_mut().zip(lists) {
                node.more.insert("trusted_authorities".into(), Some(NodeValue::Text(list.into())));
            }
        })
    };
    assert_eq!(trusting(["old new", "new old", "old new"]), []);
    assert_eq!(one(&trusting(["new", "new", "old new"])), (Level::Warning, "settings_differ", None));
}

#[test]
fn nothing_is_found_where_nothing_is_wrong() {
    assert_eq!(found(|_| ()), []);
    assert_eq!(exit_code(&[]), 0);
}

#[test]
fn leaders_and_nodes_that_are_missing_are_errors() {
    let findings = found(|cluster| cluster.status.leader = None);
    assert_eq!(one(&findings), (Level::Error, "no_leader", None));
    assert_eq!(exit_code(&findings), 3);
    let findings = found(|cluster| {
        cluster.status.nodes[1] = NodeStatus::unreachable("n2", Some("h2:5471".into()));
        cluster.nodes.remove("n2");
    });
    assert_eq!(one(&findings), (Level::Error, "unreachable", Some("n2")));
    assert!(findings[0].what.contains("h2:5471"));
    let findings = found(|cluster| {
        cluster.status.nodes[1] = NodeStatus::unreachable("n2", Some("h2:5471".into()));
        say(&mut cluster.status.nodes[0], "log_command", NodeValue::Text("journalctl -u graven@n1 -n 5".into()));
        cluster.nodes.remove("n2");
    });
    assert!(findings[0].advice.contains("`journalctl -u graven@n2 -n 5`"), "{}", findings[0].advice);
    let findings = found(|cluster| {
        cluster.status.nodes[1] = NodeStatus::unreachable("n2", Some("h2:5471".into()));
        cluster.status.nodes[1].trouble = Some("its log differs".into());
        cluster.nodes.remove("n2");
    });
    assert_eq!((one(&findings), exit_code(&findings)), ((Level::Error, "diverged", Some("n2")), 6));
}

fn say(node: &mut NodeStatus, field: &str, value: NodeValue) {
    node.more.insert(field.to_owned(), Some(value));
}

#[test]
fn a_node_that_was_removed_is_no_fault_of_the_cluster() {
    let removed = |reachable: bool| {
        found(|cluster| {
            cluster.members.as_mut().expect("there").members[1] = voter(4);
            let gone = &mut cluster.status.nodes[1];
            (gone.reachable, gone.durable_index, gone.version) = (reachable, Some(3), Some("0.0.9".into()));
            say(gone, NodeStatus::MEMBER, NodeValue::Flag(false));
            cluster.nodes.get_mut("n1").expect("there").health.peers[0].up = false;
        })
    };
    for reachable in [false, true] {
        let findings = removed(reachable);
        assert_eq!((one(&findings), exit_code(&findings)), ((Level::Note, "no_member", Some("n2")), 0));
    }
}

#[test]
fn slow_disks_are_named_as_the_cause_of_a_missing_leader() {
    let no_leader = |recent_ms: u64, stalled_ms: u64| {
        let findings = found(|cluster| {
            cluster.status.leader = None;
            cluster.status.nodes[0] = NodeStatus::unreachable("n1", Some("h1:5471".into()));
            cluster.nodes.remove("n1");
            say(&mut cluster.status.nodes[1], UNREACHABLE_PEERS, NodeValue::Text("n1 at h1:5470: no answer".into()));
            say(&mut cluster.status.nodes[1], "recent_write_us", NodeValue::Number(recent_ms * 1000));
            cluster.status.nodes[2].disk_stalled_ms = Some(stalled_ms);
        });
        findings.into_iter().find(|finding| finding.code == "no_leader").expect("there is no leader")
    };

    let slow = no_leader(800, 0);
    assert!(slow.what.contains("takes 800 ms on n2;") && slow.advice.contains("ten syncs"), "{slow:?}");
    let hung = no_leader(1, 9_000);
    assert!(hung.what.contains("takes 9000 ms on n3;") && hung.advice.contains("up to 2 s"), "{hung:?}");
    let fast = no_leader(1, 1);
    assert!(fast.advice.starts_with("read the logs"), "a dead node is no fault of the network: {fast:?}");
}

#[test]
fn a_cluster_that_does_not_form_says_why() {
    let texts =
        ["n2 at h2:5470: expired; issue another; n3 at h3: its host name does not resolve", "n1 at h1:1: no answer"];
    let apart = |cluster: &mut ClusterFacts| {
        cluster.status.leader = None;
        for (node, text) in cluster.status.nodes.iter_mut().zip(texts) {
            say(node, UNREACHABLE_PEERS, NodeValue::Text(text.to_owned()));
        }
    };
    let findings = found(apart);
    assert_eq!(one(&findings), (Level::Error, "no_leader", None));
    assert!(texts.iter().all(|text| findings[0].what.contains(text)), "{}", findings[0].what);
    assert!(findings[0].advice.contains("do not reach each other"), "{}", findings[0].advice);

    let one_down = found(|cluster| {
        apart(cluster);
        cluster.status.leader = Some("n1".into());
        cluster.status.nodes[1] = NodeStatus::unreachable("n2", Some("h2:5471".into()));
        cluster.nodes.remove("n2");
    });
    assert_eq!(one(&one_down), (Level::Error, "unreachable", Some("n2")));
    assert!(
        one_down[0].what.ends_with("n1 does not reach n2 at h2:5470: expired; issue another"),
        "{}",
        one_down[0].what
    );

    let nobody = found(|cluster| {
        cluster.status.leader = None;
        cluster.nodes.clear();
        for node in &mut cluster.status.nodes {
            *node = NodeStatus::unreachable(node.name.clone(), None);
            say(node, NodeStatus::UNREACHABLE_REASON, NodeValue::Text(format!("no host {}", node.name)));
        }
    });
    assert_eq!(nobody.len(), 4);
    assert!(nobody[0].advice.contains("client's file") && nobody[1].what == "no host n1", "{nobody:#?}");
}

#[test]
fn states_of_a_node_are_told_and_damage_decides_the_exit_status() {
    let state = |state| found(|cluster| cluster.status.nodes[1].state = Some(state));
    assert_eq!(one(&state(NodeState::Damaged)), (Level::Error, "damaged", Some("n2")));
    assert_eq!(one(&state(NodeState::Recovering)), (Level::Warning, "recovering", Some("n2")));
    assert_eq!(one(&state(NodeState::DiskFull)), (Level::Error, "disk_full", Some("n2")));
    assert_eq!(exit_code(&state(NodeState::Recovering)), 0, "a warning is no error");
    assert_eq!(exit_code(&state(NodeState::DiskFull)), 4);
    let both = found(|cluster| {
        cluster.status.leader = None;
        cluster.status.nodes[1].state = Some(NodeState::Damaged);
    });
    assert_eq!(exit_code(&both), 6);
    let findings = found(|cluster| cluster.status.nodes[2].trouble = Some("node 3 runs already".into()));
    assert_eq!((one(&findings), exit_code(&findings)), ((Level::Error, "disowned", Some("n3")), 5));
}

#[test]
fn lag_is_what_was_committed_before_and_is_still_missing() {
    let grown = |cluster: &mut ClusterFacts, durable| {
        cluster.status.nodes.iter_mut().for_each(|node| node.commit_index = Some(90_000));
        cluster.status.nodes[2].durable_index = Some(durable);
    };
    assert_eq!(found(|cluster| grown(cluster, 100)), [], "it has what was committed at the first look");
    let findings = found(|cluster| grown(cluster, 60));
    assert_eq!(one(&findings), (Level::Warning, "lag", Some("n3")));
    assert!(findings[0].what.contains("40 entries"));
}

#[test]
fn votes_that_are_too_few_or_of_no_use_are_told() {
    let voters = |count: u64| {
        found(|cluster| cluster.members.as_mut().expect("there").members = (1..=count).map(voter).collect())
    };
    assert_eq!(one(&voters(1)), (Level::Warning, "few_voters", None));
    assert_eq!(one(&voters(2)), (Level::Warning, "few_voters", None));
    assert_eq!(voters(3), []);
    assert_eq!(one(&voters(4)), (Level::Note, "even_voters", None));
    let changing = found(|cluster| cluster.members.as_mut().expect("there").changing = true);
    assert_eq!(one(&changing), (Level::Note, "changing", None));
}

#[test]
fn a_clock_is_judged_beyond_what_the_way_there_explains() {
    let clock = |by: i64, took: u64| {
        found(|cluster| {
            let node = cluster.nodes.get_mut("n2").expect("there");
            node.answered_ms = node.asked_ms + took;
            node.health.clock_ms = node.asked_ms.saturating_add_signed(by);
        })
    };
    assert_eq!(clock(400, 10), []);
    assert_eq!(one(&clock(700, 10)), (Level::Warning, "clock", Some("n2")));
    assert_eq!(one(&clock(-6000, 10)), (Level::Error, "clock", Some("n2")));
    assert_eq!(clock(1700, 2500), [], "the answer took two seconds and a half");
    let here = found(|cluster| cluster.nodes.values_mut().for_each(|node| node.health.clock_ms += 9000));
    assert_eq!(one(&here), (Level::Warning, "clock", None), "all nodes agree: it is this host's");
    assert!(here[0].what.contains("behind"), "{}", here[0].what);
}

#[test]
fn certificates_are_told_of_before_they_end() {
    let node = |ends: &str| found(|cluster| cluster.status.nodes[0].certificate_expires = Some(ends.into()));
    assert_eq!(node("2030-02-01T00:00:00Z"), []);
    assert_eq!(one(&node("2030-01-20T00:00:00Z")), (Level::Warning, "certificate", Some("n1")));
    let over = node("2029-12-31T00:00:00Z");
    assert_eq!((one(&over), exit_code(&over)), ((Level::Error, "certificate", Some("n1")), 5));
    let moved = found(|cluster| {
        let problem = NodeValue::Text("the certificate of n1 does not name h9".into());
        cluster.status.nodes[0].more.insert(CERTIFICATE_PROBLEM.into(), Some(problem));
    });
    assert_eq!((one(&moved), exit_code(&moved)), ((Level::Warning, "certificate", Some("n1")), 0));
    let client = found(|cluster| cluster.client.certificate_expires = Some("2030-01-02T00:00:00Z".into()));
    assert_eq!(one(&client), (Level::Warning, "certificate", None));
    let authority = found(|cluster| cluster.client.ca_expires = Some("2029-03-01T00:00:00Z".into()));
    assert_eq!((one(&authority), exit_code(&authority)), ((Level::Note, "certificate", None), 0), "it ends nothing");
    let one_node = found(|cluster| {
        cluster.status.nodes[1] = NodeStatus::unreachable("n2", Some("h2:5471".into()));
        cluster.nodes.remove("n2");
        cluster.refusals = [("n2".to_owned(), "certificate of node n2 expired".to_owned())].into();
    });
    assert_eq!((one(&one_node), exit_code(&one_node)), ((Level::Error, "certificate_refused", Some("n2")), 5));
    let refused = found(|cluster| cluster.refused = Some("it is of another cluster".into()));
    assert_eq!((one(&refused), exit_code(&refused)), ((Level::Error, "certificate_refused", None), 5));
}

#[test]
fn a_stalled_group_is_reported_once_for_all_its_partitions() {
    let cursor = graven_net::client::CursorInfo { still_ms: 600_000, lag_ms: 600_000, ..Default::default() };
    let stalled = |groups| {
        found(|cluster| {
            (cluster.cursors, cluster.groups) = (vec![cursor.clone(); 3], groups);
        })
    };
    let group = graven_protocol::topic_info::GroupInfo { stalled_ms: 600_000, uncommitted: 2, ..Default::default() };
    assert_eq!(one(&stalled(Some(vec![group]))), (Level::Warning, "cursor_stalled", None));
    assert_eq!(stalled(None).len(), 3, "without the groups, each cursor is reported");
}

#[test]
fn a_full_work_queue_is_reported_at_once() {
    let full = graven_net::client::CursorInfo { full: true, ..Default::default() };
    assert_eq!(one(&found(|cluster| cluster.cursors = vec![full])), (Level::Warning, "queue_full", None));
}

#[test]
fn disks_are_judged_by_kind_room_and_speed() {
    assert_eq!(disk(|place| place.filesystem = "tmpfs".into()), (Level::Error, "memory_disk"));
    assert_eq!(disk(|place| place.filesystem = "xfs without flushes".into()), (Level::Error, "no_sync"));
    assert_eq!(disk(|place| place.filesystem = "nfs4".into()), (Level::Warning, "network_disk"));
    assert_eq!(disk(|place| place.sync = "none".into()), (Level::Error, "no_sync"));
    assert_eq!(disk(|place| place.free_bytes = 100 << 20), (Level::Error, "disk_space"));
    assert_eq!(disk(|place| place.free_bytes = 4 << 30), (Level::Warning, "disk_space"));
    assert_eq!(disk(|place| place.quarantined = vec!["quarantine-1".into()]), (Level::Warning, "quarantine"));
    assert_eq!(disk(|place| (place.cut_files, place.cut_bytes) = (2, 4096)), (Level::Note, "cut_files"));
    assert_eq!(disk(|place| place.readable_keys = vec!["node.key".into()]), (Level::Warning, "readable_keys"));
    assert_eq!(health(|health| health.place = None), (Level::Warning, "disk_stalled"));
    assert_eq!(health(|health| health.syncs.p99_us = 80_000), (Level::Warning, "slow_sync"));
    // 50 GiB are free and 10 GiB were written in an hour, so the disk is full in five hours.
    assert_eq!(health(|health| health.written_bytes = 10 << 30), (Level::Warning, "disk_space"));
    let young = found(|cluster| {
        let health = &mut cluster.nodes.get_mut("n2").expect("there").health;
        (health.written_bytes, health.uptime_ms) = (10 << 30, 60_000);
    });
    assert_eq!(young, [], "a minute says little about a day");
}

#[test]
fn sockets_files_elections_and_peers_are_judged() {
    assert_eq!(health(|health| health.socket.receive = 212_992), (Level::Warning, "socket_buffers"));
    let small = found(|cluster| cluster.nodes.get_mut("n2").expect("there").health.socket.receive = 212_992);
    assert_eq!(
        small[0].advice, "sysctl -w net.core.rmem_max=4194304, then restart it",
        "the other limit may be higher"
    );
    let files = |used, limit| health(|health| health.open_files = Some(Usage { used, limit }));
    assert_eq!(files(40, 256), (Level::Warning, "open_files"));
    assert_eq!(files(60_000, 65_536), (Level::Warning, "open_files"));
    let elections =
        |count| found(|cluster| say(&mut cluster.status.nodes[1], RECENT_ELECTIONS, NodeValue::Number(count)));
    assert_eq!(one(&elections(5)), (Level::Warning, "elections", Some("n2")));
    assert_eq!(elections(1), []);
    assert_eq!(health(|health| health.peers[1].up = false), (Level::Warning, "peer_down"));
    let starting = found(|cluster| {
        cluster.nodes.get_mut("n2").expect("there").health.peers[1].up = false;
        cluster.status.nodes[2].uptime_ms = Some(1000);
    });
    assert_eq!(starting, [], "n3 has just started");
}

#[test]
fn an_archive_list_is_reported_from_three_quarters_on() {
    let filled = |percent: u64| {
        found(|cluster| {
            let fields = &mut cluster.status.nodes[1].more;
            for name in ["archive_bytes", "archive_raw_bytes", "archive_front", "archive_step"] {
                fields.insert(name.into(), Some(NodeValue::Number(1000)));
            }
            fields.insert("archive_list_percent".into(), Some(NodeValue::Number(percent)));
        })
    };

    assert_eq!(filled(74), []);
    assert_eq!(one(&filled(75)), (Level::Warning, "archive_list_full", None));
    assert!(filled(100)[0].what.contains("100 %"));
}

#[test]
fn topics_that_asked_for_compaction_before_it_existed_are_named() {
    let topics = |count: u64| found(|cluster| cluster.uncompacted = (count, vec!["users".into()]));

    assert_eq!(found(|cluster| cluster.uncompacted = (0, Vec::new())), []);
    assert_eq!(one(&topics(1)), (Level::Note, "not_compacted", None));
    assert!(topics(1)[0].what.ends_with("(1): users"));
    assert!(topics(9)[0].what.ends_with("(9): users, .."));
}

#[test]
fn the_oldest_record_is_not_blamed_for_a_log_of_live_records() {
    let live = |stream_bytes: u64| {
        let front = LogFront { stream: None, offset: 0, age_ms: 0, log_bytes: 800, stream_bytes };
        found(|cluster| cluster.front = Some(front))
    };

    assert_eq!(one(&live(700)), (Level::Note, "log_front", None));
    assert_eq!(live(701), []);
}

#[test]
fn versions_and_levels_that_differ_are_told() {
    let versions = found(|cluster| cluster.status.nodes[2].version = Some("0.2.0".into()));
    assert_eq!(one(&versions), (Level::Warning, "versions", None));
    assert!(versions[0].what.contains("0.2.0 on n3"));
    let levels = found(|cluster| {
        for name in ["n1", "n3"] {
            cluster.nodes.get_mut(name).expect("there").health.feature_level_known = 2;
        }
    });
    assert_eq!(one(&levels), (Level::Note, "feature_level", None));
    assert!(levels[0].what.contains("n2"));
    let waits = found(|cluster| {
        cluster.nodes.values_mut().for_each(|node| node.health.feature_level_known = 2);
    });
    assert_eq!(one(&waits), (Level::Note, "feature_level", None));
    assert!(waits[0].advice.contains("finish-upgrade"), "{}", waits[0].advice);
    let silent = found(|cluster| drop(cluster.nodes.remove("n2")));
    assert_eq!(one(&silent), (Level::Note, "no_health", Some("n2")));
}

fn files(log: LogCondition) -> Vec<Finding> {
    files_of(log, None)
}

fn files_of(log: LogCondition, barred: Option<StartBlocker>) -> Vec<Finding> {
    let far = Some("2035-01-01T00:00:00Z".to_owned());
    let files = FileFacts {
        name: "n2".into(),
        config: "n2/graven.toml".into(),
        data_dir: "n2/data".into(),
        place: place(),
        syncs: Some(SyncHealth { count: 16, p50_us: 200, p99_us: 900, max_us: 900 }),
        credentials: Credentials { certificate_expires: far.clone(), ca_expires: far, readable_keys: Vec::new() },
        certificate: CertificateState::Usable,
        log,
        barred,
        denied_to_owner: None,
        open_files: None,
    };
    judge(&Facts { now_ms: NOW_MS, cluster: None, files: Some(files) })
}

#[test]
fn logs_on_disk_are_judged_by_what_a_start_would_find() {
    assert_eq!(files(LogCondition::Running), []);
    let stopped = files(LogCondition::Whole { torn_bytes: 0 });
    assert_eq!((one(&stopped), exit_code(&stopped)), ((Level::Note, "not_running", Some("n2")), 0));
    assert_eq!(files(LogCondition::Whole { torn_bytes: 9 }).len(), 2);
    let damaged = files(LogCondition::Damaged(vec![Damaged {
        what: "segment 1 bytes 0..512".into(),
        next: "`graven start`".into(),
    }]));
    assert_eq!((one(&damaged), exit_code(&damaged)), ((Level::Error, "damaged", Some("n2")), 6));
    let whole = LogCondition::Whole { torn_bytes: 9 };
    for (barred, code) in
        [(StartBlocker::Diverged("at 7".into()), "diverged"), (StartBlocker::InDoubt("a vote".into()), "vote_in_doubt")]
    {
        let findings = files_of(whole.clone(), Some(barred));
        assert_eq!((one(&findings), exit_code(&findings)), ((Level::Error, code, Some("n2")), 6));
    }
    for (log, code) in [
        (LogCondition::NotOurs("empty".into()), "data_directory"),
        (LogCondition::Newer("version 7".into()), "newer_format"),
        (LogCondition::Unreadable("no permission".into()), "unreadable"),
    ] {
        let findings = files(log);
        assert_eq!((one(&findings), exit_code(&findings)), ((Level::Error, code, Some("n2")), 2));
    }
}

#[test]
fn findings_come_worst_first() {
    let findings = found(|cluster| {
        cluster.members.as_mut().expect("there").members.push(voter(4));
        cluster.status.nodes[2].state = Some(NodeState::Damaged);
        cluster.status.nodes[1].state = Some(NodeState::Recovering);
    });
    let levels: Vec<Level> = findings.iter().map(|finding| finding.level).collect();
    assert_eq!(levels, [Level::Error, Level::Warning, Level::Note]);
}

#[test]
fn a_follower_that_keeps_falling_behind_is_found_and_one_that_was_given_one_checkpoint_is_not() {
    let with = |checkpoints, growing_ms| {
        let behind = FollowerLag { lag_entries: 900, checkpoints, growing_ms };
        found(|cluster| cluster.status.nodes[1].behind = Some(behind))
    };
    assert_eq!(with(1, 9_000), []);
    assert_eq!(one(&with(2, 0)), (Level::Warning, "falling_behind", Some("n2")));
    assert_eq!(one(&with(0, 10_000)), (Level::Warning, "falling_behind", Some("n2")));
}
