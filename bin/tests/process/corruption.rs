//! Disk corruption: flipped bits in any file of a stopped node, a diverged log, and an embedded
//! node.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use graven_test_support::is_long;

use crate::common::{self, Dev, run, wait_for};
use crate::repair::{
    append, checkpoints, cluster, data, entries, flip, follower, log, sealed, state, trimmed, verify_stopped,
};

/// Replaces an acknowledged entry by another one with valid checksums, as a faulty disk or a
/// restored copy may do. Selects the entry that `behind` entries with records follow, and appends
/// `more` entries that no other node has.
fn forge(dir: &Path, behind: usize, more: u64) -> u64 {
    use graven_frame::{Chain, Frame, GroupBuilder, GroupHeaderSpec, HeaderSpec, Kind};
    use graven_wal::{Disk as _, LogBase, Options, RealDisk, Wal};
    let options = || Options { segment_bytes: 64 << 10, ..Options::default() };
    let (wal, found) = Wal::open(RealDisk::open(dir), options()).expect("whole");
    let reader = wal.reader();
    let mut frames: Vec<Frame> = Vec::new();
    let (mut next, last) = (found.first_index, found.last_index);
    while next <= last {
        let some = reader.frames(next, last, 1 << 20).expect("readable");
        next += some.len() as u64;
        frames.extend(some);
    }
    let mut records = (0..frames.len()).rev().filter(|at| frames[*at].header().kind == Kind::Records);
    let at = records.nth(behind).expect("records");
    let header = *frames[at].header();
    let before = LogBase::after(frames[at - 1].header());
    let mut builder = GroupBuilder::new();
    (0..header.count).for_each(|_| builder.push(b"", b"a record that nobody appended").expect("small"));
    let group = builder.finish(GroupHeaderSpec::default());
    let spec = HeaderSpec {
        kind: Kind::Records,
        term: header.term,
        index: header.index,
        base_offset: header.base_offset,
        count: header.count,
        timestamp_ms: header.timestamp_ms,
    };
    let forged = Frame::seal(spec, before.chain, group.body().clone(), group.crc());
    assert_ne!((forged.header().chain, forged.header().chain), (header.chain, Chain::START));
    let after = frames.split_off(at + 1);
    frames[at] = forged;
    for frame in after {
        let (before, header) = (frames[frames.len() - 1].header().chain, *frame.header());
        let (kind, term, index, timestamp_ms) = (header.kind, header.term, header.index, header.timestamp_ms);
        let spec = HeaderSpec { kind, term, index, base_offset: header.base_offset, count: header.count, timestamp_ms };
        frames.push(Frame::seal(spec, before, frame.body().clone(), frame.body().crc()));
    }
    for _ in 0..more {
        let before = LogBase::after(frames[frames.len() - 1].header());
        let spec = HeaderSpec {
            kind: Kind::Noop,
            term: before.term,
            index: before.index + 1,
            base_offset: before.next_offset,
            count: 0,
            timestamp_ms: before.timestamp_ms,
        };
        frames.push(Frame::seal(spec, before.chain, graven_frame::Body::default(), 0));
    }
    wal.close().expect("no fault");
    let disk = RealDisk::open(dir);
    for name in disk.list().expect("a list") {
        if fs::metadata(dir.join(&name)).expect("there").is_file() {
            fs::remove_file(dir.join(&name)).expect("removed");
        }
    }
    Wal::create(disk.clone(), found.identity, options(), &frames[..1]).expect("made");
    let (mut wal, _) = Wal::open(disk, options()).expect("whole");
    wal.set_hard_state(found.hard_state).expect("room");
    wal.append(&frames[1..]).expect("room");
    wal.sync().expect("no fault");
    // The forged record is marked as committed, so that the node would serve it to readers.
    wal.note_commit(header.index);
    wal.close().expect("no fault");
    header.index
}

/// The logs differ at an entry with equal index and term. The node reports that, stops, and refuses
/// to start again.
#[test]
fn a_node_whose_log_differs_says_so_and_serves_nothing_more() {
    let (dev, mut all) = cluster(3);
    let node = follower(&dev);
    let others: Vec<String> = ["n1", "n2", "n3"].map(str::to_owned).into_iter().filter(|it| *it != node).collect();
    wait_for("the node to follow", || (dev.run(&["read", "--node", &node]).stdout == all).then_some(()));
    dev.kill(&node);
    let index = forge(&data(&dev, &node), 0, 0);
    let config = dev.config(&node);
    let start = || run(["start", "--config", config.to_str().expect("UTF-8"), "--json"]).expect(6);
    let message = start().error()["message"].as_str().expect("a sentence").to_owned();
    for word in ["differs", "entry", "graven member replace"] {
        assert!(message.contains(word), "{word}: {message}");
    }
    let said = start();
    assert_eq!(said.text(), "", "it never was ready again");
    let message = said.error()["message"].as_str().expect("a sentence").to_owned();
    assert!(message.contains("differs") && message.contains("diverged"), "entry {index}: {message}");
    let said = state(&dev, &node);
    assert_eq!(said["reachable"], false);
    assert!(said["trouble"].as_str().is_some_and(|why| why.contains("its log differs")), "{said}");
    let doctor = dev.run(&["doctor"]).expect(6).text();
    assert!(doctor.contains("diverged: it has stopped for good"), "{doctor}");
    all.extend(append(&dev, 100));
    for other in &others {
        wait_for("the others to go on", || (dev.run(&["read", "--node", other]).stdout == all).then_some(()));
    }
}

/// The diverged node is elected because its log is the longest. The others find the difference and
/// continue without it, and it stops.
#[test]
fn a_leader_whose_log_differs_is_left_by_the_others_and_stops() {
    let (mut dev, mut all) = cluster(3);
    // The log ends in a later term than the forged entry has, as after any unplanned election.
    let odd = follower(&dev);
    wait_for("the leadership to move", || (dev.run(&["transfer", &odd]).code() == 0).then_some(()));
    let others: Vec<String> = ["n1", "n2", "n3"].map(str::to_owned).into_iter().filter(|it| *it != odd).collect();
    for other in &others {
        wait_for("the others to follow", || (dev.run(&["read", "--node", other]).stdout == all).then_some(()));
    }
    // One follower's log is shorter: it has no entry where the other one finds the difference.
    dev.kill(&others[1]);
    all.extend(append(&dev, 99));
    wait_for("the other to follow", || (dev.run(&["read", "--node", &others[0]]).stdout == all).then_some(()));
    // Kills the leader last, so that no other node is elected meanwhile.
    [&others[0], &odd].into_iter().for_each(|node| dev.kill(node));
    forge(&data(&dev, &odd), 15, 1);
    let config = dev.config(&odd);
    let start = move || run(["start", "--config", config.to_str().expect("UTF-8"), "--json"]);
    let ends = std::thread::spawn(start.clone());
    // Of these two, only the diverged node can be elected. The other one cannot tell which log is
    // right, and serves nothing.
    dev.start_node(&others[0]);
    wait_for("the difference to be found", || log(&dev, &others[0]).contains("the log differs").then_some(()));
    let alone = state(&dev, &others[0]);
    assert_eq!(alone["state"], "damaged", "{alone}");
    assert_ne!(dev.run(&["read", "--node", &others[0], "--timeout", "2s"]).code(), 0);
    dev.start_node(&others[1]);

    let message = ends.join().expect("it ran").expect(6).error()["message"].as_str().expect("a sentence").to_owned();
    for word in ["differs", "a majority of the voters", "graven member replace"] {
        assert!(message.contains(word), "{word}: {message}");
    }
    all.extend(append(&dev, 100));
    for other in &others {
        wait_for("the others to go on", || (dev.run(&["read", "--node", other]).stdout == all).then_some(()));
        assert!(!data(&dev, other).join("diverged").exists(), "{other} is right");
    }
    start().expect(6);
}

/// A place for a flipped bit in a data directory: its kind, file and byte.
fn target(dir: &Path, kind: usize, random: &mut impl FnMut(u64) -> u64) -> Option<(&'static str, PathBuf, u64)> {
    let mut segments: Vec<(String, String)> = Vec::new();
    for (state, name, _) in entries(dir) {
        if segments.last().is_none_or(|last| last.1 != name) {
            segments.push((state, name));
        }
    }
    let path = |name: &str| dir.join(format!("{name}.seg"));
    let sealed: Vec<&String> = segments.iter().filter(|it| it.0 == "sealed").map(|it| &it.1).collect();
    // A node that stopped right after it had sealed a segment has no active one.
    let active =
        segments.iter().find(|it| it.0 == "active").map(|it| &it.1).or(sealed.last().copied()).map(|name| path(name));
    let one = sealed.get(random(sealed.len() as u64) as usize).map(|name| path(name))?;
    let len = |path: &Path| fs::metadata(path).map_or(0, |file| file.len());
    let all: Vec<PathBuf> = checkpoints(dir);
    Some(match kind % 11 {
        0 => ("the opening of a sealed segment", one, random(4096)),
        1 | 2 => ("the records of a sealed segment", one, 4096 + random(48 << 10)),
        3 => ("the end of a sealed segment", one.clone(), len(&one) - 1 - random(4096)),
        4 => ("the opening of the active segment", active?, random(4096)),
        5 => ("the records of the active segment", active?, 4096 + random(8192)),
        6 => {
            let checkpoint = all.get(random(all.len() as u64) as usize)?.clone();
            ("a checkpoint", checkpoint.clone(), random(len(&checkpoint)))
        }
        7 => ("the record of what was let go of", dir.join("released"), random(8192)),
        8 => {
            let snapshot = snapshots(dir).first()?.clone();
            ("a snapshot", snapshot.clone(), random(len(&snapshot)))
        }
        9 => ("the space for cut bytes", dir.join("cut"), random(len(&dir.join("cut")))),
        _ => ("the hint where the others are", dir.parent()?.join("peers.toml"), random(150)),
    })
}

/// The complete and undamaged snapshots of applications.
fn snapshots(dir: &Path) -> Vec<PathBuf> {
    let names = fs::read_dir(dir).expect("list").map(|entry| entry.expect("an entry").path());
    names.filter(|path| path.extension().is_none() && path.to_string_lossy().contains("/snapshot-")).collect()
}

/// Any bit of any file of a stopped node is flipped. Relevant damage is reported, and the node is
/// repaired if it needs that.
#[test]
fn a_flipped_bit_anywhere_in_a_stopped_node_costs_nothing() {
    let seed = common::seed();
    // One round for each kind of place.
    let rounds = if is_long() { 200 } else { 11 };
    let mut state_of = seed;
    let mut random = |limit: u64| {
        // SplitMix64, so that a seed gives the same sequence everywhere.
        state_of = state_of.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mixed = (state_of ^ (state_of >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        (mixed ^ (mixed >> 31)) % limit.max(1)
    };
    let (mut dev, all) = trimmed();
    // Three chunks, of which the last one is incomplete.
    let picture: Vec<u8> = (0..5 << 19).map(|_| random(256) as u8).collect();
    wait_for("the snapshot to be taken", || {
        (dev.run_with(&["snapshot", "put", "state", "--offset", "5000"], &picture).code() == 0).then_some(())
    });
    let node = follower(&dev);
    let dir = data(&dev, &node);
    wait_for("the snapshot to be everywhere", || (snapshots(&dir).len() == 1).then_some(()));
    let verify = || run(["wal", "verify", dir.to_str().expect("UTF-8")]);
    let mut named = 0;
    for round in 0..rounds {
        verify_stopped(&dev, &node);
        let Some((what, path, at)) = target(&dir, round, &mut random) else { panic!("round {round}: nothing to hit") };
        let bit = random(8);
        println!("round {round}: bit {bit} of byte {at} of {}: {what}", path.display());
        let whole = fs::read(&path).expect("readable");
        let mut bytes = whole.clone();
        let Some(byte) = bytes.get_mut(at as usize) else {
            dev.start_node(&node);
            continue;
        };
        *byte ^= 1 << bit;
        fs::write(&path, bytes).expect("written");
        let is_snapshot = what == "a snapshot";
        let done = verify();
        assert!([0, 6].contains(&done.code()), "round {round}: {}", done.stderr);
        assert!(done.code() == 6 || !is_snapshot, "round {round}: every byte of a snapshot counts");
        if done.code() == 6 {
            named += 1;
            let name = path.file_stem().expect("a name").to_string_lossy().into_owned();
            assert!(done.stderr.contains(&name), "round {round}: {name} is not named: {}", done.stderr);
        }
        dev.start_node(&node);
        let begun = Instant::now();
        loop {
            // Damage in a sealed segment is found only when all of it has been read.
            let said = log(&dev, &node);
            let seen = said.rsplit("log opened").next().unwrap_or_default().contains("verified all sealed segments");
            if said.contains("its log begins at entry") {
                // Segments end at different entries on each node, so the oldest one may contain
                // trimmed entries that no other node still has. A later trim deletes the segment.
                // This test restores the byte.
                println!("round {round}: no other node has these entries");
                dev.kill(&node);
                fs::write(&path, &whole).expect("written");
                dev.start_node(&node);
                continue;
            }
            let state = state(&dev, &node);
            let read = dev.run(&["read", "--node", &node]);
            assert!(all.starts_with(&read.stdout), "round {round}: a wrong byte was served");
            // A file that was fetched again from another node has identical bytes.
            let seen = seen && (!is_snapshot || fs::read(&path).is_ok_and(|bytes| bytes == whole));
            if seen && state["state"] == "ok" && read.code() == 0 && read.stdout == all {
                break;
            }
            assert!(begun.elapsed() < common::PATIENCE, "round {round}: {state}; {}; {said}", read.stderr);
            common::pause(begun);
        }
    }
    println!("{named} of {rounds} were damage");
    assert!(named >= rounds / 3, "{named} of {rounds}");
}

/// Several files record where a trimmed log begins. After each damage all of them are repaired.
#[test]
fn the_beginning_of_a_trimmed_log_outlasts_one_damage_after_the_other() {
    let (mut dev, all) = trimmed();
    let node = follower(&dev);
    let dir = data(&dev, &node);
    verify_stopped(&dev, &node);
    let released = dir.join("released");
    let first = sealed(&dir, 0).0;
    let base = checkpoints(&dir).into_iter().min().expect("a checkpoint");
    // The first copy of the record, the checkpoint that was made from its entry, the second copy,
    // and the header of the first segment.
    for (path, at) in [(&released, 40), (&base, 100), (&released, 4096 + 20), (&first, 1800)] {
        let mut bytes = fs::read(path).expect("readable");
        bytes[at] ^= 4;
        fs::write(path, bytes).expect("written");
        let name = path.file_stem().expect("a name").to_string_lossy().into_owned();
        let done = run(["wal", "verify", dir.to_str().expect("UTF-8")]).expect(6);
        assert!(done.stderr.contains(&name), "{name}: {}", done.stderr);
        dev.start_node(&node);
        wait_for("the node to be whole", || {
            let is_ok = state(&dev, &node)["state"] == "ok";
            (is_ok && dev.run(&["read", "--node", &node]).stdout == all).then_some(())
        });
        verify_stopped(&dev, &node);
    }
    dev.start_node(&node);
}

/// Damage that a running node could not repair is repaired at its next start. The node starts with
/// the damage while the others are down.
#[test]
fn what_could_not_be_mended_while_a_node_ran_is_mended_when_it_starts() {
    let (mut dev, all) = cluster(3);
    let node = follower(&dev);
    let dir = data(&dev, &node);
    wait_for("the node to follow", || (dev.run(&["read", "--node", &node]).stdout == all).then_some(()));
    verify_stopped(&dev, &node);
    let (path, entry) = sealed(&dir, 0);
    let asked = dir.join("mend-at-start");
    flip(&path, entry["at"].as_u64().expect("a place") + 200);
    fs::write(&asked, b"").expect("written");
    dev.start_node(&node);
    wait_for("the node to be whole", || {
        let is_ok = state(&dev, &node)["state"] == "ok";
        (is_ok && dev.run(&["read", "--node", &node]).stdout == all).then_some(())
    });
    assert!(log(&dev, &node).contains("reading the whole log") && !asked.exists());
    verify_stopped(&dev, &node);

    // The repair has written the segment anew, which may have moved its entries.
    let (path, entry) = sealed(&dir, 0);
    flip(&path, entry["at"].as_u64().expect("a place") + 200);
    fs::write(&asked, b"").expect("written");
    for other in ["n1", "n2", "n3"].into_iter().filter(|it| *it != node) {
        dev.kill(other);
    }
    dev.start_node(&node);
    wait_for("the node to start as it is", || {
        log(&dev, &node).contains("the node starts without a repair").then_some(())
    });
    wait_for("the node to answer", || (state(&dev, &node)["reachable"] == true).then_some(()));
    assert!(!asked.exists(), "asked for again when it is found again");
}

#[derive(Debug)]
struct Counting(u64);

struct Never;

impl graven::WriteSnapshot for Never {
    fn write(self, _: &mut dyn std::io::Write) -> std::io::Result<()> {
        Ok(())
    }
}

impl graven::StateMachine for Counting {
    type Response = u64;
    type Snapshot = Never;

    fn apply(&mut self, batch: &[graven::Record], out: &mut Vec<u64>) -> Result<(), graven::ApplyError> {
        for _ in batch {
            self.0 += 1;
            out.push(self.0);
        }
        Ok(())
    }

    fn snapshot(&mut self) -> Never {
        Never
    }

    fn restore(_: &mut dyn std::io::Read) -> std::io::Result<Counting> {
        Ok(Counting(0))
    }
}

/// An embedded node repairs its log before it starts, as the daemon does, even on a single-threaded
/// runtime.
#[test]
fn an_embedded_node_mends_its_log_before_it_starts() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let (dev, _) = cluster(3);
    let node = follower(&dev);
    dev.kill(&node);
    fs::remove_file(sealed(&data(&dev, &node), 1).0).expect("removed");
    let config = |dev: &Dev, node: &str| graven::config::NodeConfig::load(dev.config(node)).expect("made by init");
    runtime.block_on(async {
        let started = graven::Node::start(config(&dev, &node), Counting(0)).await.expect("it mends and starts");
        let all = async {
            while started.query(graven::Consistency::Local, |it| it.0).await.expect("it runs") < 3200 {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(common::PATIENCE, all).await.expect("every record");
        started.shutdown().await.expect("it runs");
    });
    run(["wal", "verify", data(&dev, &node).to_str().expect("UTF-8")]).expect(0);

    let (dev, _) = cluster(1);
    dev.kill("n1");
    fs::remove_file(sealed(&data(&dev, "n1"), 1).0).expect("removed");
    let refused = runtime.block_on(graven::Node::start(config(&dev, "n1"), Counting(0))).expect_err("it is alone");
    assert!(matches!(refused, graven::node::StartError::Unmendable { alone: true, .. }), "{refused}");
    assert!(refused.to_string().contains("nothing was deleted"), "{refused}");
}
