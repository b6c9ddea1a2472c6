//! The expected content of the directory, and the handles that the program holds.

use std::collections::{BTreeMap, BTreeSet};

use graven_snapshot::{Checkpoint, LogBase, RELEASED_FILE, body};
use graven_wal::{Disk, DiskFile, WriteMode};

use crate::reading::{KeptBytes, Reader};
use crate::values::{FOREIGN, Random, check_encodings};
use crate::writing::{Receiver, Snapshot, Transfer, Writer};

pub(crate) struct Model<D: Disk> {
    pub(crate) disk: D,
    pub(crate) random: Random,
    pub(crate) invalid_directories: Vec<&'static str>,

    pub(crate) checkpoints: BTreeMap<u64, Checkpoint>,
    pub(crate) staged: Option<Checkpoint>,
    pub(crate) released_index: u64,
    pub(crate) released_base: Option<LogBase>,
    pub(crate) snapshots: BTreeMap<String, Snapshot>,
    /// The inode of each file that is being written. The model draws its own inode numbers.
    pub(crate) unfinished: BTreeMap<String, u64>,
    pub(crate) transfers: BTreeMap<String, Transfer>,
    /// The bytes of foreign files, and of files that were set aside or moved.
    pub(crate) preserved: BTreeMap<String, Vec<u8>>,

    pub(crate) writers: Vec<Writer<D>>,
    pub(crate) receivers: Vec<Receiver<D>>,
    pub(crate) readers: Vec<Reader<D>>,
    pub(crate) kept: Vec<KeptBytes>,
}

impl<D: Disk> Model<D> {
    pub(crate) fn new(disk: D, seed: u64) -> Model<D> {
        for name in FOREIGN {
            let file = disk.create(name, WriteMode::Durable).unwrap();
            file.write_at(0, name.as_bytes()).unwrap();
        }
        disk.sync_dir().unwrap();

        Model {
            disk,
            random: Random(seed),
            invalid_directories: vec!["."],
            checkpoints: BTreeMap::new(),
            staged: None,
            released_index: 0,
            released_base: None,
            snapshots: BTreeMap::new(),
            unfinished: BTreeMap::new(),
            transfers: BTreeMap::new(),
            preserved: FOREIGN.map(|name| (name.into(), name.into())).into(),
            writers: Vec::new(),
            receivers: Vec::new(),
            readers: Vec::new(),
            kept: Vec::new(),
        }
    }

    pub(crate) fn run(&mut self, calls: usize) {
        for _ in 0..calls {
            match self.random.below(40) {
                0..3 => self.save_or_stage(),
                3 => self.settle(),
                4 => self.load(),
                5 => self.forget(),
                6 => self.set_checkpoint_aside(),
                7 => self.move_above(),
                8 => self.note_released(),
                9 => self.reserve_space(),
                10..14 => self.create_writer(),
                14..23 => self.use_writer(),
                23..25 => self.open_receiver(),
                25..30 => self.use_receiver(),
                30..32 => self.open_reader(),
                32..36 => self.use_reader(),
                36 => self.remove_snapshot(),
                37 => self.set_snapshot_aside(),
                38 => self.clean_up(),
                _ => check_encodings(&mut self.random),
            }
            self.check_names();
        }
        self.check_contents();
    }

    /// Continues on the disk that a power failure has left. Only unfinished files may be lost.
    pub(crate) fn restart_after_crash(&mut self, disk: D) {
        self.disk = disk;
        self.writers.clear();
        self.receivers.clear();
        self.unfinished.clear();
        self.transfers.clear();

        body::sweep(&self.disk, |_| false).unwrap();
        self.check_names();
        self.check_contents();
    }

    fn check_names(&self) {
        let mut expected: BTreeSet<String> = self.checkpoints.keys().copied().map(graven_snapshot::name_of).collect();
        expected.extend(self.staged.as_ref().map(|_| "checkpoint.install".to_owned()));
        expected.extend(self.snapshots.keys().cloned());
        expected.extend(self.unfinished.keys().cloned());
        expected.extend(self.transfers.keys().cloned());
        expected.extend(self.preserved.keys().filter(|name| !name.starts_with(MOVED)).cloned());

        let mut found = BTreeSet::from_iter(self.disk.list().unwrap());
        found.retain(|name| !name.starts_with(MOVED) && name != RELEASED_FILE && name != "checkpoint.reserve");
        assert_eq!(found, expected);
    }

    fn check_contents(&self) {
        assert!(graven_snapshot::stored(&self.disk).unwrap().iter().eq(self.checkpoints.keys()));
        for (index, checkpoint) in &self.checkpoints {
            assert!(graven_snapshot::load(&self.disk, *index).unwrap() == *checkpoint, "checkpoint {index}");
        }
        self.check_released();

        let stored = body::stored(&self.disk).unwrap();
        assert!(stored.iter().map(|stored| &stored.file).eq(self.snapshots.keys()));
        for (stored, snapshot) in stored.into_iter().zip(self.snapshots.values()) {
            assert_eq!(stored.info.unwrap(), snapshot.info);
            assert_eq!(body::verify(&self.disk, &stored.file).unwrap(), snapshot.info);
        }

        for (name, bytes) in &self.preserved {
            assert!(self.read_file(name).as_ref() == Some(bytes), "{name} was changed or removed");
        }
        assert!(self.kept.iter().all(|kept| kept.bytes == kept.copy), "bytes changed after they were returned");
    }

    pub(crate) fn read_file(&self, name: &str) -> Option<Vec<u8>> {
        let file = self.disk.open(name, None).ok()?;
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_exact_at(0, &mut bytes).unwrap();
        Some(bytes)
    }

    /// Notes a file that was set aside. Only the last of the allowed copies may be replaced.
    pub(crate) fn note_aside(&mut self, name: String, bytes: Vec<u8>) {
        let is_last = name.ends_with(&format!(".{}", body::ASIDE_MAX));
        assert!(is_last || !self.preserved.contains_key(&name), "{name} was replaced");
        self.preserved.insert(name, bytes);
    }
}

/// The subdirectory for `move_above`.
pub(crate) const MOVED: &str = "moved";
