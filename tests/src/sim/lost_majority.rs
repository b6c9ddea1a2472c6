//! New clusters that begin with the log of another one: `graven recover` and `graven restore`.
//!
//! Recover: a majority is lost permanently, and the survivor founds a new cluster, in spite of
//! repeated power failures. All its records must be in the new cluster, at the same offsets; nodes
//! are added; old sessions are void.
//!
//! Restore: the log of a running node and the snapshots that it names are copied, as by `graven
//! backup`, and a new cluster is created from both.

use std::collections::BTreeSet;

use graven::backup;
use graven::init::recover::RecoverError;
use graven::init::restored::{End, RestoredLog};
use graven::init::survivor::{SurvivorLog, new_identity};
use graven_frame::{Frame, Group, Kind};
use graven_replica::Rejection;
use graven_replica::features::replay::ReplayedState;
use graven_replica::membership::change::MemberChange;
use graven_replica::membership::{Member, MemberRole, Members};
use graven_snapshot::Checkpoint;
use graven_test_support::is_long;
use graven_wal::sim::SimDisk;
use graven_wal::{OpenError, Options, Wal, change_identity};

use crate::check::liveness::{self, Left};
use crate::check::{Checked, Violation};
use crate::client::Writer;
use crate::cluster::{Cluster, Event};
use crate::faults::newcomer;
use crate::node::Node;
use crate::profile::Profile;
use crate::rng::Rng;
use crate::trace::{Trace, TraceTo};

/// Profile of the new cluster: no faults, and only the tests change the members.
const AFTER: Profile = Profile { name: "after", member_us: 1, ..Profile::CALM };
/// Id of the cluster that recovery starts.
const CLUSTER: u128 = 8;
/// Number of events before the majority is lost.
const STEPS: u64 = 3_000;
/// Maximum number of attempts during which power fails; the next one succeeds.
const CRASHES: u64 = 4;

/// Contents of a log: the entry before its files, and the frames after it.
struct Held {
    base: u64,
    frames: Vec<Frame>,
}

fn violated(property: &'static str, detail: String) -> Violation {
    Violation { property, detail }
}

/// Reads the log on `disk`.
fn held(disk: &SimDisk, options: Options) -> Result<Held, Violation> {
    let fail = |error: String| violated("recovery", error);
    let (wal, found) = Wal::open(disk.clone(), options).map_err(|error| fail(error.to_string()))?;
    let reader = wal.reader();
    let read = |index| reader.frame(index).map_err(|error| fail(format!("entry {index}: {error}")));
    let frames = (found.first_index..=found.last_index).map(read).collect::<Result<Vec<_>, _>>()?;
    Ok(Held { base: found.base.index, frames })
}

fn alone(id: u64) -> Member {
    let new = newcomer(id);
    Member {
        id,
        name: new.name,
        peer_address: new.peer_address,
        client_address: new.client_address,
        incarnation: new.incarnation,
        role: MemberRole::Voter,
    }
}

/// Recovers the log on `disk`, with repeated power failures. Returns the disk.
fn recover(mut disk: SimDisk, node: u64, options: &Options, rng: &mut Rng) -> Result<SimDisk, Violation> {
    let fail = |error: String| violated("recovery", format!("node {node} is not recovered: {error}"));
    for attempt in 0..=CRASHES {
        if attempt < CRASHES {
            disk.power_off_after(rng.below(40));
        }
        let done = (|| {
            let wanted = match change_identity::pending(&disk)? {
                Some(change) => change.to,
                None => new_identity(&disk, options, CLUSTER)?,
            };
            let log = SurvivorLog::adopt(disk.clone(), options.clone(), wanted, |identity| alone(identity.node), 0)?;
            log.forget_lost_end()?;
            log.settle()
        })();
        match done {
            Ok(_) => {
                disk = disk.crash(rng.draw());
                let settled = change_identity::pending(&disk).map_err(|error| fail(error.to_string()))?;
                return settled
                    .map_or(Ok(disk), |_| Err(fail("it is done, and begins again after a crash".to_owned())));
            }
            // Power failed after the last change, so the log is already recovered.
            Err(RecoverError::Alone) if attempt > 0 => return Ok(disk.crash(rng.draw())),
            Err(error) if attempt == CRASHES => return Err(fail(error.to_string())),
            Err(_) => disk = disk.crash(rng.draw()),
        }
        // A partly recovered log must not open.
        let opened = Wal::open(disk.copy(), options.clone()).map(|(wal, found)| (wal.close(), found.identity.cluster));
        match (change_identity::pending(&disk), opened) {
            (Ok(Some(_)), Err(OpenError::ChangingIdentity)) | (Ok(None), Ok(_)) => {}
            (pending, opened) => {
                return Err(fail(format!("after a crash {pending:?} is pending, and it opens as {opened:?}")));
            }
        }
    }
    Err(fail("no attempt was left alone".to_owned()))
}

/// Whether a node of this name is a member in this role, and no change of voters is in progress.
fn has(cluster: &Cluster, name: &str, role: MemberRole) -> bool {
    let settled = cluster.members().filter(|members| !members.is_joint());
    settled.and_then(|members| members.by_name(name)).is_some_and(|member| member.role == role)
}

/// Repeats a membership request until the change is made.
fn ask(cluster: &mut Cluster, change: &MemberChange, name: &str, role: MemberRole) -> Checked {
    let began = cluster.now_us;
    while !has(cluster, name, role) {
        liveness::progress(cluster.now_us - began, &Left { changing: true, ..Left::default() })?;
        cluster.run_while(|cluster| cluster.leader().is_none())?;
        if let Some(leader) = cluster.leader() {
            cluster.ask_change(leader, change.clone());
        }
        let until = cluster.stats.steps + 400;
        cluster.run_while(|cluster| !has(cluster, name, role) && cluster.stats.steps < until)?;
    }
    Ok(())
}

/// Runs a cluster of three under `before`, loses two of its nodes, and runs the cluster that the
/// third one founds.
fn survive(seed: u64, before: Profile) -> Checked {
    let mut old = Cluster::new(seed, 3, before, Trace::new(TraceTo::Nothing));
    old.schedule_faults();
    while old.stats.steps < STEPS {
        old.step()?;
    }
    let survivor = old.rng.between(1, 4);
    old.stop(survivor, true);
    let mut rng = old.rng.fork();
    let mut node = old.nodes.remove(survivor as usize - 1);
    // A copy has none of the injected faults.
    node.disk = node.disk.copy();
    let options = node.options();
    let had = held(&node.disk, options.clone())?;
    if had.frames.is_empty() && had.base == 0 {
        return Ok(());
    }
    node.disk = recover(node.disk, survivor, &options, &mut rng)?;
    node.join_cluster(CLUSTER);
    let has_now = held(&node.disk, options)?;
    let same = had.frames.iter().zip(&has_now.frames).take_while(|(one, other)| one == other).count();
    // The entries that exclude the outage from idle time may be lost in a power failure.
    let added: Vec<_> = has_now.frames[same..].iter().map(|frame| frame.header().kind).collect();
    let is_founded = [Kind::Membership, Kind::Cursor, Kind::Cursor].starts_with(&added) && !added.is_empty();
    if has_now.base != had.base || same != had.frames.len() || !is_founded {
        let detail = format!("node {survivor} had {} entries and has {same} of them, then {added:?}", had.frames.len());
        return Err(violated("P1", detail));
    }
    let sessions: Vec<Group> = old.writers.iter().filter_map(Writer::unsettled).collect();
    let mut log = old.checkers_log()[..had.base as usize].to_vec();
    log.extend(has_now.frames);
    // The survivor deleted only records that committed entries allowed it to delete.
    let committed = old.checkers_log().iter().zip(&log).take_while(|(one, other)| one == other).count() as u64;
    let (base, commit) = (had.base, committed.max(had.base));
    let mut cluster = begin(seed, Beginning { nodes: vec![node], log: &log, base, commit, void: &sessions })?;
    for id in [4, 5] {
        let name = format!("n{id}");
        ask(&mut cluster, &MemberChange::Add(newcomer(id)), &name, MemberRole::Learner)?;
        ask(&mut cluster, &MemberChange::Promote { name: name.clone() }, &name, MemberRole::Voter)?;
    }
    cluster.stop(survivor, true);
    cluster.schedule(cluster.now_us + 500_000, Event::Start { node: survivor });
    end(cluster, &log)
}

/// The start of a new cluster.
struct Beginning<'a> {
    /// The nodes, all with the same log.
    nodes: Vec<Node>,
    /// The log, from entry 1 on.
    log: &'a [Frame],
    /// The entry before the files of the log.
    base: u64,
    commit: u64,
    /// Appends of old sessions, which must be refused.
    void: &'a [Group],
}

/// Creates the new cluster.
fn begin(seed: u64, beginning: Beginning<'_>) -> Result<Cluster, Violation> {
    let Beginning { nodes, log, base, commit, void } = beginning;
    let mut cluster = Cluster::new(seed, 3, AFTER, Trace::new(TraceTo::Nothing));
    let there: Vec<u64> = nodes.iter().map(|node| node.id).collect();
    cluster.retain_events(|event| !matches!(event, Event::Start { node } if *node <= 3 && !there.contains(node)));
    for id in 1..=cluster.nodes.len() as u64 {
        *cluster.node_mut(id) = Node::of_cluster(CLUSTER, id, seed ^ id, None);
    }
    for node in nodes {
        let id = node.id;
        *cluster.node_mut(id) = node;
        cluster.checkers.inherits(id, log, base, commit)?;
    }
    // If the old cluster had a machine, a majority of the new voters must run one.
    let machine_chance = if log.iter().any(crate::check::records_machine) { 1000 } else { 0 };
    cluster.nodes.iter_mut().for_each(|node| node.machine_chance = machine_chance);
    // Use the default windows: with one append at a time, a new node never catches up while writers
    // are active.
    cluster.nodes.iter_mut().for_each(|node| node.configure = Some(|_| {}));
    cluster.run_while(|cluster| cluster.checkers_log().len() <= log.len())?;
    for group in void {
        cluster.run_while(|cluster| cluster.leader().is_none())?;
        let Some(leader) = cluster.leader() else { continue };
        let asked = cluster.append_from_outside(leader, group.clone())?;
        cluster.run_while(|cluster| !cluster.answered.contains_key(&asked))?;
        let answer = cluster.answered.remove(&asked);
        if !matches!(answer, Some(Err(Rejection::SessionExpired))) {
            let detail = format!("an append of a session of the old cluster was answered with {answer:?}");
            return Err(violated("P7", detail));
        }
    }
    Ok(cluster)
}

/// Completes all requests in a new cluster. Its log must begin with `log`, and its nodes must have
/// the snapshots that it names.
fn end(mut cluster: Cluster, log: &[Frame]) -> Checked {
    cluster.finish_writers();
    cluster.run_until_done()?;
    let kept = cluster.checkers_log().iter().zip(log).take_while(|(one, other)| one == other).count();
    if kept != log.len() {
        let detail = format!("{} entries were to be kept, the new cluster has {kept} of them", log.len());
        return Err(violated("P1", detail));
    }
    let named = cluster.checkers.named_snapshots.ids();
    let members = cluster.members().cloned().unwrap_or_default();
    for node in cluster.nodes.iter().filter(|node| members.by_id(node.id).is_some()) {
        let held = node.process.as_ref().map(|process| process.replica.held());
        if held.is_some_and(|held| *held != named) || (held.is_some() && node.snapshots != named) {
            let detail = format!("node {} has the snapshots {held:x?}, the names stand for {named:x?}", node.id);
            return Err(violated("P2", detail));
        }
    }
    let voters = cluster.members().map(|members| members.membership().voters.len());
    assert_eq!(voters, Some(3), "all three nodes are voters");
    Ok(())
}

/// Copies the log of `node` while it runs. Returns the checkpoint that the copy begins with, and
/// its frames.
fn copy(cluster: &Cluster, node: u64) -> Result<(Option<Checkpoint>, Vec<Frame>), Violation> {
    let fail = |error: String| violated("backup", format!("node {node}: {error}"));
    let Some(process) = &cluster.node(node).process else { return Ok((None, Vec::new())) };
    let (view, base) = (process.replica.view(), process.reader.first_index() - 1);
    let (disk, last) = (&cluster.node(node).disk, view.readable_index);
    let found = match base {
        0 => None,
        base => {
            let found = backup::beginning(disk, base, view.first_offset, last);
            let found = found.map_err(|error| fail(error.to_string()))?;
            if found.is_none() {
                // The log is damaged: copy it from another node.
                return Ok((None, Vec::new()));
            }
            found
        }
    };
    let first = found.as_ref().map_or(0, |found| found.base.index) + 1;
    let read = |index| process.reader.frame(index).map_err(|error| fail(format!("entry {index}: {error}")));
    Ok((found, (first..=last).map(read).collect::<Result<_, _>>()?))
}

/// Selects a node that has all committed entries, so that it can be copied.
fn able(cluster: &mut Cluster) -> Option<u64> {
    let committed = cluster.checkers_log().len() as u64;
    let gives = |node: &&Node| node.process.as_ref().is_some_and(|it| it.replica.view().readable_index >= committed);
    let able: Vec<u64> = cluster.nodes.iter().filter(gives).map(|node| node.id).collect();
    if able.is_empty() { None } else { Some(*cluster.rng.pick(&able)) }
}

/// Fetches the snapshots that the copy names from the running cluster. If a snapshot was replaced
/// meanwhile, copies more of the log. Returns the fetched snapshots and the number of such
/// extensions; `None` if the log was trimmed meanwhile.
fn collect(
    old: &mut Cluster,
    replayed: &mut ReplayedState,
    frames: &mut Vec<Frame>,
) -> Result<Option<(BTreeSet<u64>, u64)>, Violation> {
    let fail = |error: String| violated("backup", error);
    let mut extended = 0;
    for _ in 0..ROUNDS {
        // Simulate the time that copying takes.
        let until = old.stats.steps + old.rng.below(300);
        while old.stats.steps < until {
            old.step()?;
        }
        let up = |id: &u64| old.nodes.iter().any(|node| node.process.is_some() && node.snapshots.contains(id));
        let wanted: BTreeSet<u64> = replayed.snapshots().into_iter().map(|(_, snapshot)| snapshot.id).collect();
        if wanted.iter().all(up) {
            return Ok(Some((wanted, extended)));
        }
        let Some(from) = able(old) else { continue };
        let Some(process) = &old.node(from).process else { continue };
        let (next, last) = (replayed.at().index + 1, process.replica.view().readable_index);
        if process.reader.first_index() > next {
            return Ok(None);
        }
        for index in next..=last {
            let frame = process.reader.frame(index).map_err(|error| fail(format!("entry {index}: {error}")))?;
            replayed.push(&frame).map_err(|error| fail(format!("entry {index}: {error}")))?;
            frames.push(frame);
        }
        extended += 1;
    }
    Err(fail(format!("after {ROUNDS} rounds there is no log whose snapshots can be had")))
}

/// Far more attempts than needed until a node with the snapshot is up again.
const ROUNDS: u64 = 200;

/// Result of a copy.
#[derive(Debug, Default)]
struct Made {
    clusters: u64,
    snapshots: u64,
    /// Number of times more of the log was copied because a snapshot was replaced.
    extended: u64,
}

/// Restores a cluster from a copy.
fn restore(seed: u64, before: Profile, made: &mut Made) -> Checked {
    let fail = |error: String| violated("restore", error);
    let mut old = Cluster::new(seed, 3, before, Trace::new(TraceTo::Nothing));
    old.schedule_faults();
    while old.stats.steps < STEPS {
        old.step()?;
    }
    let Some(from) = able(&mut old) else { return Ok(()) };
    let (checkpoint, mut frames) = copy(&old, from)?;
    if frames.is_empty() {
        return Ok(());
    }
    let mut replayed = ReplayedState::new(checkpoint.as_ref()).map_err(|error| fail(error.to_string()))?;
    for frame in &frames {
        replayed.push(frame).map_err(|error| fail(format!("entry {}: {error}", frame.header().index)))?;
    }
    let Some((held, extended)) = collect(&mut old, &mut replayed, &mut frames)? else { return Ok(()) };
    let ids = [4, 5, 6];
    let level = replayed.members().map_or(0, |members| members.feature_level);
    let members = Members { nodes: ids.map(alone).to_vec(), feature_level: level };
    let end_of_log = End::of(replayed, &held, &members, CLUSTER, 0).map_err(|error| fail(error.to_string()))?;
    let base = checkpoint.as_ref().map_or(0, |found| found.base.index);
    let found = checkpoint.map(|found| Checkpoint { cluster: CLUSTER, ..found });
    let mut nodes = Vec::new();
    for id in ids {
        let mut node = Node::of_cluster(CLUSTER, id, seed ^ id, None);
        let log = RestoredLog::open(&format!("n{id}"), node.disk.clone(), node.options());
        let whole = frames.iter().cloned().map(Ok);
        let filled = log.and_then(|log| log.fill(whole, found.as_ref(), &end_of_log, |_| {}));
        filled.map_err(|error| fail(error.to_string()))?;
        // All files are durable before the first node starts.
        node.disk = node.disk.crash(old.rng.draw());
        node.snapshots.clone_from(&held);
        nodes.push(node);
    }
    let mut log = old.checkers_log()[..base as usize].to_vec();
    log.extend(frames);
    if !old.checkers_log().starts_with(&log) {
        return Err(violated(
            "P1",
            format!("{} entries were copied, and they differ from the committed ones", log.len()),
        ));
    }
    log.extend(end_of_log.entries);
    let void: Vec<Group> = old.writers.iter().filter_map(Writer::unsettled).collect();
    let beginning = Beginning { nodes, log: &log, base, commit: log.len() as u64, void: &void };
    end(begin(seed, beginning)?, &log)?;
    made.clusters += 1;
    made.snapshots += held.len() as u64;
    made.extended += extended;
    Ok(())
}

#[test]
fn a_survivor_brings_everything_that_it_held_into_its_new_cluster() {
    let seeds = if is_long() { 2_000 } else { 60 };
    for seed in 0..seeds {
        for before in [Profile::CRASHES, Profile::TRIMS] {
            if let Err(violation) = survive(seed, before) {
                panic!("seed {seed}, {}: {violation:?}", before.name);
            }
        }
    }
}

#[test]
fn a_cluster_made_of_a_copy_has_every_record_at_its_offset_and_every_snapshot() {
    let seeds = if is_long() { 2_000 } else { 60 };
    let mut made = Made::default();
    for seed in 0..seeds {
        for before in [Profile::CRASHES, Profile::TRIMS, Profile::SNAPSHOTS] {
            if let Err(violation) = restore(seed, before, &mut made) {
                panic!("seed {seed}, {}: {violation:?}", before.name);
            }
        }
    }
    println!("of {}: {made:?}", 3 * seeds);
    assert!(made.clusters > 2 * seeds && made.snapshots > seeds / 2 && made.extended > 0, "of {}: {made:?}", 3 * seeds);
}
