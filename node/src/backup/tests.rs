use std::fs;
use std::path::Path;

use graven_frame::{Body, Chain, Frame, GroupBuilder, GroupHeaderSpec, HeaderSpec, Kind};
use graven_replica::features::replay::ReplayedState;
use graven_replica::features::snapshots::table::SnapshotMeta;
use graven_replica::membership::{Member, MemberRole, Members};

use super::*;

const CLUSTER: u128 = 0xfeed_0000_0000_0000_0000_0000_0000_0001;

fn members() -> Members {
    let member = Member {
        id: 1,
        name: "n1".to_owned(),
        peer_address: "127.0.0.1:1".to_owned(),
        client_address: "127.0.0.1:2".to_owned(),
        incarnation: [7; 16],
        role: MemberRole::Voter,
    };
    Members { nodes: vec![member], feature_level: 2 }
}

fn seal(before: Option<&Frame>, kind: Kind, count: u32, body: Body) -> Frame {
    let (index, offset, chain) = before.map_or((1, 0, Chain::START), |before| {
        let header = before.header();
        (header.index + 1, header.next_offset(), header.chain)
    });
    let spec = HeaderSpec { kind, term: 3, index, base_offset: offset, count, timestamp_ms: 1000 + index };
    let crc = body.crc();
    Frame::seal(spec, chain, body, crc)
}

/// A membership entry, then entries with one record each.
fn log(entries: usize) -> Vec<Frame> {
    let body = Body::from_chunks(vec![members().encode().expect("small").into()]);
    let mut frames = vec![seal(None, Kind::Membership, 0, body)];
    for number in 1..entries {
        let mut builder = GroupBuilder::new();
        builder.push(b"", format!("record {number}").as_bytes()).expect("small");
        let group = builder.finish(GroupHeaderSpec::default());
        let frame = seal(frames.last(), Kind::Records, group.header().count, group.body().clone());
        frames.push(frame);
    }
    frames
}

/// Dummy data for the snapshot `id`, different for each id.
fn state(id: u64) -> Vec<u8> {
    format!("the state that is called {id}").into_bytes()
}

/// Appends a log entry with a command for the snapshot `name`. `what` selects the command: 1
/// announces an upload, 2 commits it, 3 deletes the snapshot.
fn push_snapshot_command(frames: &mut Vec<Frame>, what: u32, name: &str, id: u64, offset: u64) {
    let (bytes, digest) = match what {
        1 => (state(id).len() as u64, xxhash_rust::xxh3::xxh3_64(&state(id))),
        _ => (0, 0),
    };
    let mut body = [1u32.to_le_bytes(), what.to_le_bytes()].concat();
    [id, offset, bytes, digest, 0].iter().for_each(|number| body.extend(number.to_le_bytes()));
    body.extend(name.as_bytes());
    frames.push(seal(frames.last(), Kind::Snapshot, 0, Body::from_chunks(vec![body.into()])));
}

/// Writes the file of a snapshot in small pieces.
fn body(writer: &Writer, name: &str, meta: &SnapshotMeta, bytes: &[u8]) -> BodyFile {
    let mut body = BodyFile::create(writer.dir(), name, meta).expect("a free name");
    bytes.chunks(3).for_each(|piece| body.write(piece).expect("room"));
    body
}

fn keep_wanted(writer: &mut Writer) {
    for (name, meta) in writer.wanted().expect("readable") {
        writer.keep(body(writer, &name, &meta, &state(meta.id))).expect("whole");
    }
}

fn write(dir: &Path, checkpoint: &[u8], frames: &[Frame], file_bytes: u64) -> Manifest {
    let mut writer = Writer::create(dir, CLUSTER, checkpoint, file_bytes).expect("empty");
    frames.iter().for_each(|frame| writer.push(frame).expect("room"));
    keep_wanted(&mut writer);
    let last = frames.last().expect("entries").header();
    writer.finish(last.index, 0, last.next_offset()).expect("whole")
}

fn checkpoint_before(frames: &[Frame], index: u64) -> Vec<u8> {
    let mut replayed = ReplayedState::new(None).expect("nothing");
    frames.iter().filter(|frame| frame.header().index < index).for_each(|frame| replayed.push(frame).expect("follows"));
    replayed.checkpoint(CLUSTER).expect("members").encode()
}

#[test]
fn what_is_written_is_read_back() {
    let home = tempfile::tempdir().expect("a directory");
    let frames = log(40);
    for (name, from, file_bytes) in [("a", 1, FILE_BYTES), ("b", 1, 1000), ("c", 11, 1000), ("d", 2, 1)] {
        let dir = home.path().join(name);
        let checkpoint = if from > 1 { checkpoint_before(&frames, from) } else { Vec::new() };
        let wanted = &frames[from as usize - 1..];
        let manifest = write(&dir, &checkpoint, wanted, file_bytes);
        let backup = Backup::open(&dir).expect("a backup");
        assert_eq!(backup.manifest(), &manifest);
        let read: Vec<Frame> = backup.frames().collect::<Result<_, _>>().expect("whole");
        assert_eq!(read, wanted);
        let replayed = backup.verify(|_| ()).expect("whole");
        assert_eq!((replayed.at().index, replayed.members()), (40, Some(&members())));
        assert_eq!(backup.checkpoint().expect("whole").map_or(Vec::new(), |found| found.encode()), checkpoint);
        let many = manifest.frames.len();
        assert!(if file_bytes == FILE_BYTES { many == 1 } else { many > 3 }, "{many} files");
    }
}

#[test]
fn a_file_of_another_backup_of_the_same_log_is_found() {
    let home = tempfile::tempdir().expect("a directory");
    let (a, b, mut frames) = (home.path().join("a"), home.path().join("b"), log(8));
    write(&a, &[], &frames, 600);
    let last = frames.len() - 1;
    frames[last] = seal(Some(&frames[last - 1]), Kind::Noop, 0, Body::default());
    write(&b, &[], &frames, 600);
    let name = Backup::open(&a).expect("a backup").manifest().frames.last().expect("a file").name.clone();
    fs::copy(b.join(&name), a.join(&name)).expect("copied");
    let found = Backup::open(&a).expect("its manifest is whole").verify(|_| ());
    assert!(matches!(found, Err(BackupError::Damaged { damage, .. }) if damage.file == name));
}

#[test]
fn what_is_given_up_leaves_nothing_and_what_was_killed_is_told_apart() {
    let home = tempfile::tempdir().expect("a directory");
    let (dir, frames) = (home.path().join("deep/er"), log(6));
    let mut writer = Writer::create(&dir, CLUSTER, &[], 100).expect("made");
    writer.push(&frames[0]).expect("room");
    writer.push(&frames[1]).expect("room");
    assert!(matches!(Backup::open(&dir), Err(BackupError::Unfinished { .. })));
    assert!(matches!(writer.push(&frames[3]), Err(BackupError::Source(_))), "entry 3 is missing");
    drop(writer);
    assert!(!dir.exists());
    assert!(matches!(Backup::open(&dir), Err(BackupError::Missing { .. })));

    // A failed backup does not remove a directory that existed before the backup. A directory that
    // is not empty is refused and left unchanged.
    fs::create_dir(&dir).expect("made");
    let mut writer = Writer::create(&dir, CLUSTER, &[], 100).expect("empty");
    writer.push(&frames[0]).expect("room");
    assert!(matches!(writer.finish(2, 0, 0), Err(BackupError::Source(_))), "it said that there are two");
    assert_eq!(fs::read_dir(&dir).expect("there").count(), 0);
    fs::write(dir.join("mine"), b"x").expect("written");
    assert!(matches!(Writer::create(&dir, CLUSTER, &[], 100), Err(BackupError::NotEmpty { .. })));
    assert!(matches!(Backup::open(&dir), Err(BackupError::Missing { .. })));
}

#[test]
fn a_newer_manifest_is_refused_by_name() {
    let home = tempfile::tempdir().expect("a directory");
    let dir = home.path().join("a");
    let mut manifest = write(&dir, &[], &log(3), FILE_BYTES);
    manifest.version = 99;
    fs::write(dir.join(MANIFEST), manifest.encode().expect("text")).expect("written");
    assert!(matches!(Backup::open(&dir), Err(BackupError::Newer { version: 99, .. })));
    // A manifest with a valid digest but inconsistent values counts as damaged.
    manifest.version = 2;
    manifest.next_offset += 1;
    fs::write(dir.join(MANIFEST), manifest.encode().expect("text")).expect("written");
    let found = Backup::open(&dir).expect("it makes sense").verify(|_| ());
    assert!(matches!(found, Err(BackupError::Damaged { damage, .. }) if damage.file == MANIFEST));
    manifest.frames[0].first_index = 2;
    fs::write(dir.join(MANIFEST), manifest.encode().expect("text")).expect("written");
    assert!(matches!(Backup::open(&dir), Err(BackupError::Damaged { .. })));
}

#[test]
fn the_snapshots_that_the_last_entry_leaves_are_in_it_and_no_others() {
    let home = tempfile::tempdir().expect("a directory");
    let (dir, mut frames) = (home.path().join("a"), log(8));
    for (name, id, offset) in [("a", 1, 2), ("b", 2, 3), ("c", 3, 4)] {
        push_snapshot_command(&mut frames, 1, name, id, offset);
        push_snapshot_command(&mut frames, 2, name, id, 0);
    }
    let mut writer = Writer::create(&dir, CLUSTER, &[], FILE_BYTES).expect("empty");
    frames.iter().for_each(|frame| writer.push(frame).expect("room"));
    let wanted = writer.wanted().expect("readable");
    assert_eq!(
        wanted.iter().map(|(name, it)| (name.as_str(), it.id)).collect::<Vec<_>>(),
        [("a", 1), ("b", 2), ("c", 3)]
    );
    keep_wanted(&mut writer);

    // More entries: snapshot `a` is replaced, `b` is deleted, and a new upload for `c` is announced
    // but not committed.
    let before = frames.len();
    push_snapshot_command(&mut frames, 1, "a", 4, 5);
    push_snapshot_command(&mut frames, 2, "a", 4, 0);
    push_snapshot_command(&mut frames, 3, "b", 0, 0);
    push_snapshot_command(&mut frames, 1, "c", 5, 6);
    frames[before..].iter().for_each(|frame| writer.push(frame).expect("room"));
    let (name, meta) = writer.wanted().expect("readable").pop().expect("one");
    assert_eq!((name.as_str(), meta.id, writer.wanted().expect("readable").len()), ("a", 4, 1));
    // No file is left behind after wrong bytes, truncated bytes or an aborted transfer.
    for wrong in [&b"another state"[..], &state(4)[1..], b""] {
        let other = body(&writer, &name, &meta, wrong);
        assert!(matches!(writer.keep(other), Err(BackupError::Source(_))));
    }
    drop(body(&writer, &name, &meta, &state(4)));
    keep_wanted(&mut writer);
    let last = frames.last().expect("entries").header();
    let manifest = writer.finish(last.index, 0, last.next_offset()).expect("whole");
    let has: Vec<_> = manifest.snapshots.iter().map(|it| (it.snapshot.as_str(), it.id(), it.offset)).collect();
    assert_eq!(has, [("a", 4, 5), ("c", 3, 4)]);
    assert_eq!(fs::read_dir(&dir).expect("there").count(), 4, "a manifest, a file of frames, and two snapshots");
    let backup = Backup::open(&dir).expect("a backup");
    backup.verify(|_| ()).expect("whole");
    let mut read = Vec::new();
    let digest = backup.body(&manifest.snapshots[0], |piece| {
        read.extend_from_slice(piece);
        Ok::<_, BackupError>(())
    });
    assert_eq!((read, digest.expect("whole")), (state(4), meta.digest as u64));

    // A backup that lacks a snapshot cannot be finished.
    let mut writer = Writer::create(&home.path().join("b"), CLUSTER, &[], FILE_BYTES).expect("empty");
    frames.iter().for_each(|frame| writer.push(frame).expect("room"));
    assert!(matches!(writer.finish(last.index, 0, last.next_offset()), Err(BackupError::Source(_))));
    assert!(!home.path().join("b").exists());
}

/// Writes a dummy snapshot of the embedded state machine at `offset`, ready for `Writer::keep`.
fn machines_state(writer: &Writer, offset: u64) -> BodyFile {
    let bytes = state(offset);
    let digest = u128::from(xxhash_rust::xxh3::xxh3_64(&bytes));
    let meta = SnapshotMeta { id: 77, offset, bytes: bytes.len() as u64, digest, timestamp_ms: 0 };
    body(writer, "", &meta, &bytes)
}

#[test]
fn a_state_of_embedded_machines_is_in_it_when_they_find_their_next_record_behind_it() {
    let home = tempfile::tempdir().expect("a directory");
    let (dir, frames) = (home.path().join("a"), log(40));
    let checkpoint = checkpoint_before(&frames, 11);
    let offset = |index: usize| frames[index - 1].header().base_offset;
    let finish = |writer: Writer| writer.finish(40, 0, frames[39].header().next_offset());
    let mut writer = Writer::create(&dir, CLUSTER, &checkpoint, FILE_BYTES).expect("empty");
    assert_eq!(writer.begins_at(), offset(11));
    frames[10..20].iter().for_each(|frame| writer.push(frame).expect("room"));
    writer.keep(machines_state(&writer, offset(30))).expect("whole");
    assert!(!writer.reaches_state(), "its next record is not here yet");
    frames[20..].iter().for_each(|frame| writer.push(frame).expect("room"));
    assert!(writer.reaches_state());
    let mut manifest = finish(writer).expect("whole");
    let found = manifest.state.clone().expect("a state");
    assert_eq!((found.offset, found.name.as_str()), (offset(30), format!("state-{:016x}", offset(30)).as_str()));
    let backup = Backup::open(&dir).expect("a backup");
    assert_eq!(backup.manifest(), &manifest);
    backup.verify(|_| ()).expect("whole");

    let path = dir.join(&found.name);
    let whole = fs::read(&path).expect("a file");
    assert_eq!(whole, state(offset(30)));
    for at in 0..whole.len() {
        let mut bytes = whole.clone();
        bytes[at] ^= 1;
        for bytes in [&bytes[..], &whole[..at]] {
            fs::write(&path, bytes).expect("written");
            let found = backup.verify(|_| ()).expect_err("it is damaged");
            assert!(matches!(&found, BackupError::Damaged { damage, .. } if path.ends_with(&damage.file)), "{found}");
        }
    }
    fs::write(&path, &whole).expect("written");

    // A state machine snapshot is refused if its offset is outside the backup's records.
    for wrong in [offset(10), frames[39].header().next_offset() + 1] {
        let state = SnapshotFile { name: format!("state-{wrong:016x}"), offset: wrong, ..found.clone() };
        let manifest = Manifest { state: Some(state), ..manifest.clone() };
        fs::write(dir.join(MANIFEST), manifest.encode().expect("text")).expect("written");
        let found = Backup::open(&dir).expect("it makes sense").verify(|_| ());
        assert!(matches!(found, Err(BackupError::Damaged { damage, .. }) if damage.file == MANIFEST));
        let mut writer = Writer::create(&home.path().join("b"), CLUSTER, &checkpoint, FILE_BYTES).expect("empty");
        frames[10..].iter().for_each(|frame| writer.push(frame).expect("room"));
        writer.keep(machines_state(&writer, wrong)).expect("whole");
        assert!(matches!(finish(writer), Err(BackupError::Source(_))));
    }

    // A manifest of format version 2 is valid only without a state machine snapshot.
    manifest.version = 2;
    fs::write(dir.join(MANIFEST), manifest.encode().expect("text")).expect("written");
    assert!(matches!(Backup::open(&dir), Err(BackupError::Damaged { .. })));
    manifest.state = None;
    fs::write(dir.join(MANIFEST), manifest.encode().expect("text")).expect("written");
    Backup::open(&dir).expect("a backup").verify(|_| ()).expect("whole");
}

#[test]
fn a_backup_of_version_1_is_read_and_says_which_snapshots_it_left_out() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/backup/golden-v1");
    let backup = Backup::open(&dir).expect("readable for ever");
    let replayed = backup.verify(|_| ()).expect("whole");
    assert_eq!(
        (backup.manifest().skipped_snapshots.as_slice(), backup.manifest().records()),
        (&["orders".to_owned()][..], 3)
    );
    assert_eq!((replayed.names(), backup.manifest().snapshots.len()), (vec!["orders".to_owned()], 0));
    let held = std::collections::BTreeSet::new();
    assert_eq!(replayed.words_to_hold(&held).len(), 1, "the new cluster has no such name");
}

/// Checks that the checked-in backup `golden-v<version>` is readable, and that the writer
/// reproduces it byte for byte.
fn golden(version: u32) {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("src/backup/golden-v{version}"));
    let mut frames = log(5);
    // Append a trim entry that discards record 0.
    let trim = [1_u64.to_le_bytes(), 1_u64.to_le_bytes()].concat();
    frames.push(seal(frames.last(), Kind::Trim, 0, Body::from_chunks(vec![trim.into()])));
    push_snapshot_command(&mut frames, 1, "orders", 7, 2);
    push_snapshot_command(&mut frames, 2, "orders", 7, 0);
    let home = tempfile::tempdir().expect("a directory");
    let dir = home.path().join("again");
    // A backup copies its checkpoint unchanged, whatever the version of its state.
    let checkpoint = fs::read(golden.join("checkpoint")).expect("a checkpoint");
    let mut writer = Writer::create(&dir, CLUSTER, &checkpoint, 400).expect("empty");
    frames[2..].iter().for_each(|frame| writer.push(frame).expect("room"));
    keep_wanted(&mut writer);
    if version >= 3 {
        writer.keep(machines_state(&writer, 3)).expect("whole");
    }
    let last = frames.last().expect("entries").header();
    let mut manifest = writer.finish(last.index, 1, last.next_offset()).expect("whole");

    let backup = Backup::open(&golden).expect("readable for ever");
    backup.verify(|_| ()).expect("whole");
    let read: Vec<Frame> = backup.frames().collect::<Result<_, _>>().expect("whole");
    assert_eq!(read, frames[2..]);
    // The creation time and the software version differ in every backup.
    (manifest.version, manifest.created_ms) = (version, backup.manifest().created_ms);
    manifest.software.clone_from(&backup.manifest().software);
    assert_eq!(backup.manifest(), &manifest);
    fs::write(dir.join(MANIFEST), manifest.encode().expect("text")).expect("written");
    let files = |dir: &Path| -> std::collections::BTreeMap<_, _> {
        let entries = fs::read_dir(dir).expect("there").map(|entry| entry.expect("an entry"));
        entries.map(|entry| (entry.file_name(), fs::read(entry.path()).expect("a file"))).collect()
    };
    assert_eq!(files(&dir), files(&golden));
}

#[test]
fn a_backup_of_version_2_is_read_and_written_as_it_was() {
    golden(2);
}

#[test]
fn a_backup_of_version_3_is_read_and_written_as_it_was() {
    golden(3);
}

/// Programs use these fields as `u64`.
#[test]
fn the_archive_in_a_manifest_has_plain_numbers() {
    let text = "
        serial = 1
        front = 90
        as_of = 7

        [[files]]
        id = { serial = 1, crc = 2 }
        first_offset = 10
        next_offset = 80
        last_ms = 1000
        bytes = 100
        checksums = [3]
    ";
    let list: graven_replica::features::archive::table::FileList = toml::from_str(text).expect("a list of files");

    let numbers: [u64; 4] = [list.front, list.as_of, list.files[0].first_offset, list.files[0].next_offset];
    assert_eq!(numbers, [90, 7, 10, 80]);
}

#[cfg(feature = "all-tests")]
mod slow {
    use super::*;

    #[test]
    fn every_changed_bit_and_every_cut_is_found_and_its_file_is_named() {
        let home = tempfile::tempdir().expect("a directory");
        let (dir, mut frames) = (home.path().join("a"), log(8));
        push_snapshot_command(&mut frames, 1, "orders", 7, 2);
        push_snapshot_command(&mut frames, 2, "orders", 7, 0);
        write(&dir, &checkpoint_before(&frames, 3), &frames[2..], 400);
        let names: Vec<String> = fs::read_dir(&dir)
            .expect("there")
            .map(|it| it.expect("an entry").file_name().into_string().expect("UTF-8"))
            .collect();
        assert!(names.len() >= 4, "{names:?}");
        let damage = || Backup::open(&dir).and_then(|backup| backup.verify(|_| ())).map(drop);
        for name in names {
            let path = dir.join(&name);
            let whole = fs::read(&path).expect("a file");
            let expect = |bytes: &[u8], at: u64| {
                fs::write(&path, bytes).expect("written");
                match damage() {
                    Err(BackupError::Damaged { damage, .. }) => {
                        assert_eq!(damage.file, name);
                        assert!(name == MANIFEST || (damage.from <= at && at < damage.to), "{damage} at {at}");
                    }
                    other => panic!("{name}, byte {at}: {other:?}"),
                }
            };
            for at in 0..whole.len() {
                let mut bytes = whole.clone();
                bytes[at] ^= 1 << (at % 8);
                expect(&bytes, at as u64);
                expect(&whole[..at], at as u64);
            }
            expect(&[&whole[..], b"x"].concat(), whole.len() as u64);
            fs::remove_file(&path).expect("removed");
            match damage() {
                Err(BackupError::Damaged { damage, .. }) => assert_eq!((damage.file, damage.from), (name.clone(), 0)),
                Err(BackupError::Unfinished { .. }) => assert_eq!(name, MANIFEST),
                other => panic!("{other:?}"),
            }
            fs::write(&path, &whole).expect("written");
            damage().expect("whole again");
        }
    }
}
