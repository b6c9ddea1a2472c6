//! Calls for checkpoints, their reserve file and the file `released`.

use graven_snapshot::{self as snapshot, Checkpoint, STATE_BYTES_MAX, name_of};
use graven_wal::Disk;

use crate::model::{MOVED, Model};

impl<D: Disk> Model<D> {
    pub(crate) fn save_or_stage(&mut self) {
        let mut checkpoint = self.random.checkpoint();
        if self.random.one_in(8) {
            checkpoint.state = vec![0; STATE_BYTES_MAX + 1];
            assert!(!snapshot::save(&self.disk, &checkpoint).unwrap_err().is_full());
            assert!(!snapshot::stage(&self.disk, &checkpoint).unwrap_err().is_full());
        } else if self.random.one_in(3) {
            snapshot::stage(&self.disk, &checkpoint).unwrap();
            self.staged = Some(checkpoint);
        } else {
            snapshot::save(&self.disk, &checkpoint).unwrap();
            self.checkpoints.insert(checkpoint.base.index, checkpoint);
        }
    }

    pub(crate) fn settle(&mut self) {
        let index = self.random.number();
        let installed = self.staged.take().filter(|staged| staged.base.index == index);
        assert_eq!(snapshot::is_staged(&self.disk, index).unwrap(), installed.is_some());

        snapshot::settle(&self.disk, index).unwrap();
        if let Some(checkpoint) = installed {
            self.checkpoints.insert(index, checkpoint);
        }
    }

    pub(crate) fn load(&mut self) {
        let index = self.random.number();
        let expected = self.checkpoints.get(&index);
        assert!(snapshot::load(&self.disk, index).ok().as_ref() == expected);
        assert!(self.read_file(&name_of(index)) == expected.map(Checkpoint::encode));
        assert_eq!(snapshot::read_base(&self.disk, index).ok(), expected.map(|checkpoint| checkpoint.base));
    }

    pub(crate) fn forget(&mut self) {
        let index = self.random.number();
        let max_count = self.random.number() as usize;
        let older = self.checkpoints.range(..index).count();
        assert_eq!(snapshot::forget(&self.disk, index, max_count).unwrap(), older > max_count);

        for _ in 0..older.min(max_count) {
            self.checkpoints.pop_first();
        }
    }

    pub(crate) fn set_checkpoint_aside(&mut self) {
        let index = self.random.number();
        let result = snapshot::set_aside(&self.disk, index);
        match self.checkpoints.remove(&index) {
            Some(checkpoint) => self.note_aside(result.unwrap(), checkpoint.encode()),
            None => assert!(result.is_err()),
        }
    }

    pub(crate) fn move_above(&mut self) {
        let last = self.random.number();
        if self.random.one_in(4) {
            let into = self.random.pick(&self.invalid_directories);
            assert!(snapshot::move_above(&self.disk, last, into).is_err(), "{into:?} is no subdirectory");
            return;
        }

        let above = match last.checked_add(1) {
            Some(first) => self.checkpoints.split_off(&first),
            None => [].into(),
        };
        assert_eq!(snapshot::move_above(&self.disk, last, MOVED).unwrap(), above.len());

        for (index, checkpoint) in above {
            let name = format!("{MOVED}/{}", name_of(index));
            let copies = self.preserved.keys().filter(|other| other.starts_with(&name)).count();
            let name = if copies == 0 { name } else { format!("{name}.{}", copies + 1) };
            self.preserved.insert(name, checkpoint.encode());
        }
    }

    pub(crate) fn note_released(&mut self) {
        let base = self.random.base();
        // No entry has term 0, so such a base counts as unknown.
        let mut known = Some(base).filter(|base| base.term > 0);

        if self.random.one_in(4) {
            snapshot::renew_released(&self.disk, &base).unwrap();
            if base.index > 0 && base.index == self.released_index {
                self.released_base = self.released_base.or(known);
            }
        } else if self.random.one_in(4) {
            let result = snapshot::note_released(&self.disk, base.index ^ 1, Some(base));
            assert!(result.is_err(), "the base of another entry was accepted");
        } else {
            let given = self.random.pick(&[None, Some(base)]);
            snapshot::note_released(&self.disk, base.index, given).unwrap();

            known = given.and(known);
            if base.index > self.released_index {
                self.released_index = base.index;
                self.released_base = known;
            } else if base.index == self.released_index {
                self.released_base = known.or(self.released_base);
            }
        }
        self.check_released();
    }

    pub(crate) fn check_released(&self) {
        let found = snapshot::released(&self.disk).unwrap();
        assert_eq!(found.damaged, 0);
        assert_eq!(found.index, self.released_index);
        assert_eq!(found.base, self.released_base);
    }

    pub(crate) fn reserve_space(&mut self) {
        snapshot::reserve(&self.disk).unwrap();
        self.check_released();

        snapshot::keep_spare(&self.disk).unwrap();
        let spare = self.read_file("checkpoint.reserve").unwrap_or_default();
        assert_eq!(snapshot::spare_bytes(&self.disk), spare.len() as u64);
    }
}
