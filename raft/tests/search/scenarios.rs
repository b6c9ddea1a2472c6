//! The searches: where each begins, and its bounds for the default gate and for the long run.
//!
//! The bounds on appends and heartbeats count those of the script too.

use graven_raft::{Index, Role, Term};

use crate::bounds::{Bounds, Budget};
use crate::input::{Body, Input, Members};
use crate::node::Node;
use crate::script::Script;

pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    pub(crate) script: Script,
    pub(crate) small: Bounds,
    pub(crate) large: Bounds,
    /// A state that the search must reach, or its bounds miss the point of the scenario.
    pub(crate) goal: fn(&[&Node]) -> bool,
}

/// Any nodes of a new cluster stand for election, and one crashes. No leader's message arrives.
pub(crate) fn elections() -> Scenario {
    let small = Bounds {
        term: 2,
        timing_out: vec![1, 2, 3],
        budget: Budget { timeouts: 2, crashes: 1, ..Budget::default() },
        ..Bounds::default()
    };
    let large = Bounds { term: 3, budget: Budget { timeouts: 3, ..small.budget }, ..small.clone() };

    let goal = |nodes: &[&Node]| nodes.iter().filter(|node| node.is_leader()).count() == 2;
    Scenario { name: "elections", script: new_cluster(), small, large, goal }
}

/// A candidate times out again, while its votes are late and another node stands too.
pub(crate) fn late_votes() -> Scenario {
    let mut script = new_cluster();
    script.input(1, &Input::Timeout);
    script.ask(1, &[2]);
    script.in_flight.retain(|packet| packet.to.0 == 2);

    let small = Bounds {
        term: 3,
        timing_out: vec![1, 2, 3],
        budget: Budget { timeouts: 2, crashes: 1, ..Budget::default() },
        ..Bounds::default()
    };
    let large = Bounds { heartbeats: 1, budget: Budget { timeouts: 3, ..small.budget }, ..small.clone() };

    let goal = |nodes: &[&Node]| nodes[0].core.role() == Role::PreCandidate && nodes[0].core.term() == Term(2);
    Scenario { name: "late_votes", script, small, large, goal }
}

/// Two nodes of a new cluster compete, and replicate the first entries of their terms.
pub(crate) fn first_commits() -> Scenario {
    let small = Bounds {
        term: 2,
        appends: 1,
        timing_out: vec![1, 2],
        budget: Budget { timeouts: 2, ..Budget::default() },
        ..Bounds::default()
    };
    let large = Bounds {
        term: 3,
        appends: 2,
        timing_out: vec![1, 2, 3],
        budget: Budget { timeouts: 3, crashes: 1, proposals: 1, ..Budget::default() },
        ..Bounds::default()
    };

    let goal = |nodes: &[&Node]| nodes.iter().any(|node| node.committed().len() == 2);
    Scenario { name: "first_commits", script: new_cluster(), small, large, goal }
}

/// A leader replicates records, while any node crashes.
pub(crate) fn restarts() -> Scenario {
    let small = Bounds {
        term: 1,
        appends: 2,
        heartbeats: 2,
        budget: Budget { crashes: 1, proposals: 1, ..Budget::default() },
        ..Bounds::default()
    };
    let large = Bounds { appends: 3, budget: Budget { proposals: 2, ..small.budget }, ..small.clone() };

    let goal = |nodes: &[&Node]| nodes[1].committed().len() == 2 && nodes[2].committed().is_empty();
    Scenario { name: "restarts", script: led_by_node_1(3), small, large, goal }
}

/// Node 1 has an entry that the others lack, and its appends are late. Node 2 has been elected.
pub(crate) fn deposed_leader() -> Scenario {
    let small = Bounds {
        term: 2,
        appends: 3,
        budget: Budget { crashes: 1, proposals: 1, ..Budget::default() },
        ..Bounds::default()
    };
    let large =
        Bounds { term: 3, timing_out: vec![1, 3], budget: Budget { timeouts: 1, ..small.budget }, ..small.clone() };

    let goal = |nodes: &[&Node]| nodes[0].committed().len() == 3;
    Scenario { name: "deposed_leader", script: deposed_by_node_2(), small, large, goal }
}

/// As in [`deposed_leader`], but node 2 has deleted the entries that node 1 needs.
pub(crate) fn trimmed_log() -> Scenario {
    let mut script = deposed_by_node_2();
    script.replicate(2, &[3]);
    script.input(2, &Input::Trim);
    script.lose_messages();

    let small = Bounds {
        term: 2,
        appends: 2,
        heartbeats: 2,
        budget: Budget { crashes: 1, ..Budget::default() },
        ..Bounds::default()
    };
    let large = Bounds {
        term: 3,
        timing_out: vec![1, 3],
        budget: Budget { timeouts: 1, proposals: 1, ..small.budget },
        ..small.clone()
    };

    let goal = |nodes: &[&Node]| nodes[0].core.base().index == Index(2);
    Scenario { name: "trimmed_log", script, small, large, goal }
}

/// Raft paper, figure 8: nodes 1 and 3 have each led a term, and stored its first entry alone. Node
/// 1 leads again, and sends one entry in each append. Node 3 can still win the next term.
pub(crate) fn figure_8() -> Scenario {
    let mut script = Script::new(3, Members::of(&[1, 2, 3]), 1);
    for leader in [1, 3] {
        script.elect(leader, &[2]);
        script.input(leader, &Input::Crash);
        script.lose_messages();
    }
    script.elect(1, &[2, 3]);
    script.in_flight.retain(|packet| packet.to.0 == 2);

    let small = Bounds {
        term: 4,
        appends: 2,
        timing_out: vec![3],
        budget: Budget { timeouts: 1, ..Budget::default() },
        ..Bounds::default()
    };
    let large = Bounds { appends: 3, budget: Budget { crashes: 1, ..small.budget }, ..small.clone() };

    let goal = |nodes: &[&Node]| {
        let has_old_entry = |node: &Node| node.disk.log.first().is_some_and(|item| item.term == Term(1));
        has_old_entry(nodes[0]) && has_old_entry(nodes[1]) && nodes[2].is_leader()
    };
    Scenario { name: "figure_8", script, small, large, goal }
}

/// A leader transfers its leadership to any node.
pub(crate) fn transfers() -> Scenario {
    let small = Bounds {
        term: 2,
        appends: 1,
        timing_out: vec![1, 3],
        budget: Budget { timeouts: 1, transfers: 1, ..Budget::default() },
        ..Bounds::default()
    };
    let large =
        Bounds { term: 3, appends: 2, budget: Budget { crashes: 1, proposals: 1, ..small.budget }, ..small.clone() };

    let goal = |nodes: &[&Node]| nodes[1].core.is_established();
    Scenario { name: "transfers", script: led_by_node_1(3), small, large, goal }
}

/// A leader removes the other voters one by one, while one of them stands for election.
pub(crate) fn removals() -> Scenario {
    let small = Bounds {
        term: 2,
        appends: 2,
        timing_out: vec![3],
        memberships: vec![Members::of(&[1, 2]), Members::of(&[1])],
        budget: Budget { timeouts: 1, crashes: 1, proposals: 2, ..Budget::default() },
        ..Bounds::default()
    };
    let large = Bounds {
        term: 3,
        appends: 3,
        timing_out: vec![1, 2, 3],
        budget: Budget { timeouts: 2, ..small.budget },
        ..small.clone()
    };

    let goal = |nodes: &[&Node]| nodes[0].members() == Members::of(&[1]);
    Scenario { name: "removals", script: led_by_node_1(3), small, large, goal }
}

/// A leader replaces itself with node 4, through a joint membership.
pub(crate) fn replacement() -> Scenario {
    let mut script = led_by_node_1(4);
    script.input(1, &Input::Propose(Some(Members::joint(&[2, 3, 4], &[1, 2, 3]))));
    script.replicate(1, &[2, 4]);
    script.lose_messages();

    let small = Bounds {
        term: 2,
        appends: 3,
        memberships: vec![Members::of(&[2, 3, 4])],
        budget: Budget { proposals: 1, ..Budget::default() },
        ..Bounds::default()
    };
    let large =
        Bounds { timing_out: vec![2, 3], budget: Budget { timeouts: 1, crashes: 1, ..small.budget }, ..small.clone() };

    let goal = |nodes: &[&Node]| nodes[0].core.commit() == Index(3) && nodes[3].is_leader();
    Scenario { name: "replacement", script, small, large, goal }
}

/// Nodes 1 and 5 have stood for the same term. Node 5 has won, and removed nodes 2 and 4. The vote
/// of node 3 for node 1 is late, and those two are a majority of the remaining members.
pub(crate) fn checkpoints() -> Scenario {
    let mut script = Script::new(5, Members::of(&[1, 2, 3, 4, 5]), BATCH);
    script.input(1, &Input::Timeout);
    script.input(5, &Input::Timeout);
    script.ask(1, &[2, 3]);
    script.ask(5, &[2, 4]);
    script.deliver(1, 3);
    script.ask(5, &[2, 4]);
    script.replicate(5, &[2, 3, 4]);

    for voters in [&[1, 3, 4, 5][..], &[1, 3, 5]] {
        script.input(5, &Input::Propose(Some(Members::of(voters))));
        script.replicate(5, &[2, 3, 4]);
    }
    script.in_flight.retain(|packet| packet.from.0 == 3);

    let small = Bounds {
        term: 2,
        appends: 1,
        timing_out: vec![1],
        budget: Budget { timeouts: 1, installs: 1, ..Budget::default() },
        ..Bounds::default()
    };
    let large = Bounds {
        term: 3,
        appends: 2,
        timing_out: vec![1, 3],
        budget: Budget { timeouts: 2, crashes: 1, ..small.budget },
        ..small.clone()
    };

    let goal = |nodes: &[&Node]| nodes[0].core.base().index == Index(3) && nodes[0].is_leader();
    Scenario { name: "checkpoints", script, small, large, goal }
}

fn new_cluster() -> Script {
    Script::new(3, Members::of(&[1, 2, 3]), BATCH)
}

/// The voters 1 to 3 have committed the first entry of node 1. Further nodes are not members.
fn led_by_node_1(size: u64) -> Script {
    let mut script = Script::new(size, Members::of(&[1, 2, 3]), BATCH);
    script.elect(1, &[2]);
    script.replicate(1, &[2, 3]);
    script.lose_messages();
    script
}

/// Node 1 has stored a second entry, and node 2 has won the next term without it. The appends of
/// both are in flight.
fn deposed_by_node_2() -> Script {
    let mut script = led_by_node_1(3);
    script.input(1, &Input::Propose(None));
    script.sync(1);

    let late = std::mem::take(&mut script.in_flight);
    script.elect(2, &[3]);
    script.in_flight.retain(|packet| matches!(packet.body, Body::Append(..)));
    script.in_flight.extend(late);
    script
}

/// The most entries in an append.
const BATCH: u32 = 2;
