//! The Raft labs of MIT 6.5840 (once 6.824), 3A to 3D, each under its own name, with the labs'
//! limits or tighter ones. Only `counts` allows for graven's more frequent heartbeats.
//!
//! See [`graven_tests::lab`] for the meaning of the labs' terms here.

use std::cell::RefCell;
use std::rc::Rc;

use graven_replica::{Answer, Rejection};
use graven_tests::check::{Checked, Violation};
use graven_tests::lab::task::{Agreement, Client, Seen, Task};
use graven_tests::lab::{ELECTION_US, Lab, MS, Pace, Setting, run};

/// Number of seeds for tests of a few simulated seconds.
const SHORT: u64 = 20;
/// Number of seeds for tests of nearly a simulated minute.
const LONG: u64 = 4;

fn reliable(servers: u64, seeds: u64) -> Setting {
    Setting { servers, reliable: true, pace: Pace::Default, states: 0, seeds }
}

fn unreliable(servers: u64, seeds: u64) -> Setting {
    Setting { reliable: false, ..reliable(servers, seeds) }
}

fn wrong(property: &'static str, detail: String) -> Checked {
    Err(Violation { property, detail })
}

/// Sends a new command to `server`, which must accept it. Returns the command.
fn started(lab: &mut Lab, server: u64) -> Result<bytes::Bytes, Violation> {
    let command = lab.command();
    match lab.start(server, &command)? {
        Some(_) => Ok(command),
        None => Err(Violation { property: "start", detail: format!("leader {server} does not take a command") }),
    }
}

/// 3A, initial election: there is a leader and one term, and both stay without failures.
#[test]
fn initial_election() {
    run("initial_election", reliable(3, SHORT), |lab| {
        let leader = lab.check_one_leader()?;
        lab.sleep(50 * MS)?;
        let term = lab.check_terms()?;
        lab.sleep(2 * ELECTION_US)?;
        // The lab only warns when the term has changed.
        Lab::check_equal("stable term", lab.check_terms()?, term)?;
        Lab::check_equal("stable leader", lab.check_one_leader()?, leader)
    });
}

/// 3A, election after network failure: a new leader after the old one is cut off, none without a
/// quorum, one again with a quorum. A returning server does not disturb the leader.
#[test]
fn re_election() {
    run("re_election", reliable(3, SHORT), |lab| {
        let first = lab.check_one_leader()?;
        lab.disconnect(first);
        lab.check_one_leader()?;
        lab.connect(first);
        let second = lab.check_one_leader()?;
        lab.disconnect(second);
        lab.disconnect(lab.after(second, 1));
        lab.sleep(2 * ELECTION_US)?;
        lab.check_no_leader()?;
        // Stricter than the lab: a leader that is cut off must notice that it has no quorum.
        if lab.leads(second) {
            return wrong("no leader", format!("server {second} leads without a quorum"));
        }
        lab.connect(lab.after(second, 1));
        let third = lab.check_one_leader()?;
        lab.connect(second);
        Lab::check_equal("undisturbed leader", lab.check_one_leader()?, third)
    });
}

/// 3A, multiple elections: any three of seven may be disconnected.
#[test]
fn many_elections() {
    run("many_elections", reliable(7, SHORT), |lab| {
        lab.check_one_leader()?;
        for _ in 1..10 {
            let gone = [lab.any(), lab.any(), lab.any()];
            gone.iter().for_each(|server| lab.disconnect(*server));
            lab.check_one_leader()?;
            gone.iter().for_each(|server| lab.connect(*server));
        }
        lab.check_one_leader().map(|_| ())
    });
}

/// 3B, basic agreement: commands take the offsets 0, 1, 2, and none is applied before it was sent.
#[test]
fn basic_agree() {
    run("basic_agree", reliable(3, SHORT), |lab| {
        for offset in 0..3 {
            lab.check_no_agreement(offset)?;
            Lab::check_equal("offset", lab.agree(3, false)?, offset)?;
        }
        Ok(())
    });
}

/// 3B, RPC byte count: each command is sent to each peer once.
#[test]
fn rpc_bytes() {
    run("rpc_bytes", reliable(3, SHORT), |lab| {
        lab.agree(3, false)?;
        let (before, mut given) = (lab.traffic().total_bytes(), 0);
        for offset in 1..=10 {
            let command = lab.long_command(5_000);
            given += command.len() as u64;
            Lab::check_equal("offset", lab.one(&command, 3, false)?, offset)?;
        }
        // The lab allows one copy per server and 50,000 bytes. The leader sends none to itself, and
        // other messages are small.
        let (sent, allowed) = (lab.traffic().total_bytes() - before, 2 * given + 25_000);
        if sent > allowed {
            return wrong("RPC bytes", format!("{sent} sent, {allowed} allowed"));
        }
        Ok(())
    });
}

/// 3B, progressive failure of followers: agreement with one of the two followers, none without
/// both.
#[test]
fn follower_failure() {
    run("follower_failure", reliable(3, SHORT), |lab| {
        lab.agree(3, false)?;
        let leader = lab.check_one_leader()?;
        lab.disconnect(lab.after(leader, 1));
        lab.agree(2, false)?;
        lab.sleep(ELECTION_US)?;
        lab.agree(2, false)?;
        let leader = lab.check_one_leader()?;
        lab.disconnect(lab.after(leader, 1));
        lab.disconnect(lab.after(leader, 2));
        let command = started(lab, leader)?;
        lab.sleep(50 * MS)?;
        Lab::check_equal("offset in the leader's log", lab.written(leader, &command), Some(3))?;
        lab.sleep(2 * ELECTION_US)?;
        lab.check_no_agreement(3)
    });
}

/// 3B, failure of leaders: another server takes over after the first failure; after the second
/// there is no leader.
#[test]
fn leader_failure() {
    run("leader_failure", reliable(3, SHORT), |lab| {
        lab.agree(3, false)?;
        let first = lab.check_one_leader()?;
        lab.disconnect(first);
        lab.agree(2, false)?;
        lab.sleep(ELECTION_US)?;
        lab.agree(2, false)?;
        let second = lab.check_one_leader()?;
        lab.disconnect(second);
        for server in 1..=3 {
            let command = lab.command();
            lab.start(server, &command)?;
        }
        lab.sleep(2 * ELECTION_US)?;
        lab.check_no_agreement(3)
    });
}

/// 3B, agreement after follower reconnects.
#[test]
fn fail_agree() {
    run("fail_agree", reliable(3, SHORT), |lab| {
        lab.agree(3, false)?;
        let leader = lab.check_one_leader()?;
        lab.disconnect(lab.after(leader, 1));
        lab.agree(2, false)?;
        lab.agree(2, false)?;
        lab.sleep(ELECTION_US)?;
        lab.agree(2, false)?;
        lab.agree(2, false)?;
        lab.connect(lab.after(leader, 1));
        lab.agree(3, true)?;
        lab.sleep(ELECTION_US)?;
        lab.agree(3, true)?;
        // No command was sent twice, because a returning follower does not depose the leader.
        Lab::check_equal("next offset", lab.agree(3, true)?, 7)
    });
}

/// 3B, no agreement if too many followers disconnect. The pending command may be lost or stay, and
/// others keep their offsets.
#[test]
fn fail_no_agree() {
    run("fail_no_agree", reliable(5, SHORT), |lab| {
        lab.agree(5, false)?;
        let leader = lab.check_one_leader()?;
        let gone = [1, 2, 3].map(|steps| lab.after(leader, steps));
        gone.iter().for_each(|server| lab.disconnect(*server));
        let command = started(lab, leader)?;
        lab.sleep(50 * MS)?;
        Lab::check_equal("offset in the leader's log", lab.written(leader, &command), Some(1))?;
        lab.sleep(2 * ELECTION_US)?;
        lab.check_no_agreement(1)?;
        gone.iter().for_each(|server| lab.connect(*server));
        let leader = lab.check_one_leader()?;
        let command = started(lab, leader)?;
        lab.sleep(50 * MS)?;
        let offset = lab.written(leader, &command);
        if !matches!(offset, Some(1 | 2)) {
            return wrong("offset", format!("the command after the repair is at offset {offset:?}"));
        }
        lab.agree(5, true).map(|_| ())
    });
}

/// 3B, concurrent Start()s: concurrent commands are all applied, each once.
#[test]
fn concurrent_starts() {
    run("concurrent_starts", reliable(3, SHORT), |lab| {
        let leader = lab.check_one_leader()?;
        let mut commands = Vec::new();
        for _ in 0..6 {
            commands.push(started(lab, leader)?);
        }
        let term = lab.view(leader).map(|view| view.term.0);
        let mut applied = Vec::new();
        for offset in 0..6 {
            match lab.wait(offset, 3, term)? {
                Some(command) => applied.push(command),
                // Without failures the first attempt must succeed; the lab would retry.
                None => return wrong("stable term", format!("a server moved past term {term:?}")),
            }
        }
        Lab::check_equal("commands in the order they were given", applied, commands)
    });
}

/// 3B, rejoin of partitioned leader: commands that it accepted alone are replaced, and it leads or
/// follows again.
#[test]
fn rejoin() {
    run("rejoin", reliable(3, SHORT), |lab| {
        lab.agree(3, true)?;
        let first = lab.check_one_leader()?;
        lab.disconnect(first);
        let alone = [started(lab, first)?, started(lab, first)?, started(lab, first)?];
        lab.agree(2, true)?;
        let second = lab.check_one_leader()?;
        lab.disconnect(second);
        lab.connect(first);
        lab.agree(2, true)?;
        lab.connect(second);
        let offset = lab.agree(3, true)?;
        for command in &alone {
            if lab.find(command)?.is_some() {
                return wrong("rejoin", format!("{command:?} of the leader without a quorum was applied"));
            }
        }
        Lab::check_equal("records but for those that were taken alone", offset, 3)
    });
}

/// 3B, leader backs up quickly over incorrect follower logs: two tails of fifty wrong entries are
/// replaced in time.
#[test]
fn backup() {
    run("backup", reliable(5, 2 * LONG), |lab| {
        lab.agree(5, true)?;
        let first = lab.check_one_leader()?;
        let [one, two, three, four] = [1, 2, 3, 4].map(|steps| lab.after(first, steps));
        [two, three, four].iter().for_each(|server| lab.disconnect(*server));
        for _ in 0..50 {
            started(lab, first)?;
        }
        lab.sleep(ELECTION_US / 2)?;
        [first, one].iter().for_each(|server| lab.disconnect(*server));
        [two, three, four].iter().for_each(|server| lab.connect(*server));
        for _ in 0..50 {
            lab.agree(3, true)?;
        }
        let second = lab.check_one_leader()?;
        let other = if second == two { lab.after(second, 1) } else { two };
        lab.disconnect(other);
        for _ in 0..50 {
            started(lab, second)?;
        }
        lab.sleep(ELECTION_US / 2)?;
        (1..=5).for_each(|server| lab.disconnect(server));
        [first, one, other].iter().for_each(|server| lab.connect(*server));
        let began = lab.now_us();
        lab.agree(3, true)?;
        let repaired = lab.now_us() - began;
        for _ in 1..50 {
            lab.agree(3, true)?;
        }
        (1..=5).for_each(|server| lab.connect(server));
        lab.agree(5, true)?;
        // The lab has only its limit of two minutes. An election and some round trips take less
        // than two seconds.
        if repaired > 3_000 * MS {
            return wrong("backup", format!("the wrong tails were replaced after {} ms", repaired / MS));
        }
        Ok(())
    });
}

/// 3B, RPC counts aren't too high: for an election, for ten commands, and for an idle second.
#[test]
fn counts() {
    run("counts", reliable(3, SHORT), |lab| {
        let within = |what: &'static str, sent: u64, least: u64, most: u64| {
            if (least..=most).contains(&sent) {
                return Ok(());
            }
            wrong(what, format!("{sent} requests, {least} to {most} were to be"))
        };
        let leader = lab.check_one_leader()?;
        let elected = lab.traffic().total_requests();
        // The lab's limit of 30 assumes half as many heartbeats: ten fewer during this wait.
        within("requests of the first election", elected, 1, 30 + 10)?;
        let term = lab.check_terms()?;
        let mut commands = Vec::new();
        for _ in 0..12 {
            commands.push(started(lab, leader)?);
        }
        for (offset, command) in commands.iter().enumerate() {
            let applied = lab.wait(offset as u64, 3, Some(term))?;
            Lab::check_equal("command", applied.as_ref(), Some(command))?;
        }
        let agreed = lab.traffic().total_requests();
        within("requests for ten commands", agreed - elected, 1, (10 + 1 + 3) * 3)?;
        lab.sleep(ELECTION_US)?;
        let idle = lab.traffic().total_requests() - agreed;
        within("requests in an idle second", idle, 1, 3 * 20)?;
        Lab::check_equal("stable term", lab.check_terms()?, term)
    });
}

/// 3C, basic persistence: restarts of all servers, of the leader, and of a follower that misses a
/// command; no committed command is lost.
#[test]
fn persist_1() {
    run("persist_1", reliable(3, SHORT), |lab| {
        let first = lab.command();
        lab.one(&first, 3, true)?;
        (1..=3).for_each(|server| lab.shut_down(server));
        for server in 1..=3 {
            lab.restart(server)?;
        }
        lab.agree(3, true)?;
        let leader = lab.check_one_leader()?;
        lab.shut_down(leader);
        lab.restart(leader)?;
        lab.agree(3, true)?;
        let leader = lab.check_one_leader()?;
        lab.shut_down(leader);
        let fourth = lab.agree(2, true)?;
        lab.restart(leader)?;
        lab.wait(fourth, 3, None)?;
        let third = lab.check_one_leader()?;
        let third = lab.after(third, 1);
        lab.shut_down(third);
        lab.agree(2, true)?;
        lab.restart(third)?;
        lab.agree(3, true)?;
        Lab::check_equal("first command", lab.committed_at(0)?, (3, Some(first)))
    });
}

/// 3C, more persistence: two of five fall behind, the others crash, and the two form a quorum with
/// a more up-to-date server.
#[test]
fn persist_2() {
    run("persist_2", reliable(5, 2 * LONG), |lab| {
        for _ in 0..5 {
            lab.agree(5, true)?;
            let leader = lab.check_one_leader()?;
            let [one, two, three, four] = [1, 2, 3, 4].map(|steps| lab.after(leader, steps));
            [one, two].iter().for_each(|server| lab.shut_down(*server));
            lab.agree(3, true)?;
            [leader, three, four].iter().for_each(|server| lab.shut_down(*server));
            lab.restart(one)?;
            lab.restart(two)?;
            lab.sleep(ELECTION_US)?;
            lab.restart(three)?;
            lab.agree(3, true)?;
            lab.restart(four)?;
            lab.restart(leader)?;
        }
        lab.agree(5, true).map(|_| ())
    });
}

/// 3C, partitioned leader and one follower crash, leader restarts: the next command is applied
/// together with the server that missed the first one.
#[test]
fn persist_3() {
    run("persist_3", reliable(3, SHORT), |lab| {
        lab.agree(3, true)?;
        let leader = lab.check_one_leader()?;
        let [one, two] = [1, 2].map(|steps| lab.after(leader, steps));
        lab.disconnect(two);
        let second = lab.command();
        let offset = lab.one(&second, 2, true)?;
        [leader, one].iter().for_each(|server| lab.shut_down(*server));
        lab.connect(two);
        lab.restart(leader)?;
        lab.agree(2, true)?;
        lab.restart(one)?;
        lab.agree(3, true)?;
        Lab::check_equal("second command", lab.committed_at(offset)?, (3, Some(second)))
    });
}

/// The pause between two steps of the figure-8 tests: mostly shorter than an agreement takes,
/// sometimes up to half a second.
fn figure_8_pause(lab: &mut Lab) -> u64 {
    match lab.rng().chance(100) {
        true => lab.rng().below(ELECTION_US / 2 / MS) * MS,
        false => lab.rng().below(13) * MS,
    }
}

/// 3C, figure 8: leaders crash soon after they accepted a command, mostly before it is committed.
#[test]
fn figure_8() {
    let setting = Setting { pace: Pace::TinyWindows, ..reliable(5, 2 * LONG) };
    run("figure_8", setting, |lab| {
        lab.agree(1, true)?;
        for _ in 0..1_000 {
            let mut leader = None;
            for server in 1..=5 {
                let command = lab.command();
                if lab.start(server, &command)?.is_some() {
                    leader = Some(server);
                }
            }
            let pause = figure_8_pause(lab);
            lab.sleep(pause)?;
            if let Some(leader) = leader {
                lab.shut_down(leader);
            }
            let up = (1..=5).filter(|server| lab.is_up(*server)).count();
            let server = lab.any();
            if up < 3 && !lab.is_up(server) {
                lab.restart(server)?;
            }
        }
        for server in 1..=5 {
            if !lab.is_up(server) {
                lab.restart(server)?;
            }
        }
        lab.agree(5, true).map(|_| ())
    });
}

/// 3C, unreliable agreement: five clients at a time, a tenth of the requests and of the replies
/// lost.
#[test]
fn unreliable_agree() {
    run("unreliable_agree", unreliable(5, LONG), |lab| {
        for _ in 1..50 {
            for _ in 0..4 {
                let command = lab.command();
                let agreement = Agreement::new(lab, command, 1, true);
                lab.spawn(Task::Agreement(agreement));
            }
            lab.agree(1, true)?;
        }
        lab.traffic().set_reliable(true);
        lab.join()?;
        let offset = lab.agree(5, true)?;
        if offset < 245 {
            return wrong("agreement", format!("245 commands are committed, but the next one is at offset {offset}"));
        }
        Ok(())
    });
}

/// 3C, figure 8 (unreliable): leaders are cut off during agreements, on a network that loses
/// messages, and later delays replies by up to two seconds. The last command must still be applied
/// within ten seconds, with the timeouts of the labs. With the default timeouts half of the seeds
/// take 5 s, and one in ten more than 12 s.
#[test]
fn figure_8_unreliable() {
    let setting = Setting { pace: Pace::OfTheLabs, ..unreliable(5, LONG) };
    run("figure_8_unreliable", setting, |lab| {
        lab.agree(1, true)?;
        for step in 0..1_000 {
            if step == 200 {
                lab.traffic().set_long_reordering(true);
            }
            let mut leader = None;
            for server in 1..=5 {
                let command = lab.command();
                if lab.start(server, &command)?.is_some() && lab.is_live(server) {
                    leader = Some(server);
                }
            }
            let pause = figure_8_pause(lab);
            lab.sleep(pause)?;
            if let Some(leader) = leader
                && lab.rng().chance(ELECTION_US / MS / 2)
            {
                lab.disconnect(leader);
            }
            let connected = (1..=5).filter(|server| lab.is_live(*server)).count();
            let server = lab.any();
            if connected < 3 && !lab.is_live(server) {
                lab.connect(server);
            }
        }
        (1..=5).for_each(|server| lab.connect(server));
        lab.agree(5, true).map(|_| ())
    });
}

/// Three clients send commands to any server that accepts them, while servers are cut off, crash
/// and restart. Commands that a client saw applied must stay; the checkers cover acknowledged ones.
fn churn(lab: &mut Lab) -> Checked {
    let seen = Rc::new(RefCell::new(Seen::default()));
    for number in 0..3 {
        let client = Client::new(lab, number, Rc::clone(&seen));
        lab.spawn(Task::Client(client));
    }
    for _ in 0..20 {
        if lab.rng().chance(200) {
            let server = lab.any();
            lab.disconnect(server);
        }
        if lab.rng().chance(500) {
            let server = lab.any();
            if !lab.is_up(server) {
                lab.restart(server)?;
            }
            lab.connect(server);
        }
        if lab.rng().chance(200) {
            let server = lab.any();
            lab.shut_down(server);
        }
        lab.sleep(ELECTION_US * 7 / 10)?;
    }
    lab.sleep(ELECTION_US)?;
    lab.traffic().set_reliable(true);
    for server in 1..=5 {
        if !lab.is_up(server) {
            lab.restart(server)?;
        }
        lab.connect(server);
    }
    seen.borrow_mut().stop = true;
    lab.join()?;
    lab.sleep(ELECTION_US)?;
    let last = lab.agree(5, true)?;
    for offset in 0..=last {
        lab.wait(offset, 5, None)?;
    }
    let seen = std::mem::take(&mut seen.borrow_mut().applied);
    if seen.is_empty() {
        return wrong("churn", "no client saw a command applied".into());
    }
    for command in &seen {
        match lab.find(command)? {
            Some((offset, 5)) if offset <= last => {}
            found => return wrong("churn", format!("{command:?}, which a client saw applied, is at {found:?}")),
        }
    }
    Ok(())
}

/// 3C, churn.
#[test]
fn reliable_churn() {
    run("reliable_churn", Setting { pace: Pace::TinyWindows, ..reliable(5, LONG) }, churn);
}

/// 3C, unreliable churn.
#[test]
fn unreliable_churn() {
    run("unreliable_churn", unreliable(5, LONG), churn);
}

/// Test of the harness: a command sent to a leader is answered, and a server that does not lead
/// accepts none.
#[test]
fn commands_are_answered_by_leaders_only() {
    run("commands_are_answered_by_leaders_only", reliable(3, SHORT), |lab| {
        let leader = lab.check_one_leader()?;
        let command = lab.command();
        Lab::check_equal("taken by a follower", lab.start(lab.after(leader, 1), &command)?, None)?;
        let Some(taken) = lab.start(leader, &command)? else {
            return wrong("start", "the leader does not take it".into());
        };
        lab.sleep(20 * MS)?;
        if !matches!(lab.answer(taken), Some(Ok(Answer::Appended(placed))) if placed.first == 0) {
            return wrong("answer", format!("{:?}", lab.answer(taken)));
        }
        lab.disconnect(leader);
        let Some(taken) = lab.start(leader, &command)? else {
            return wrong("start", "it does not know yet that it has no quorum".into());
        };
        lab.sleep(ELECTION_US)?;
        match lab.answer(taken) {
            Some(Err(Rejection::LostLeadership { .. })) => Ok(()),
            other => wrong("answer", format!("{other:?}")),
        }
    });
}
