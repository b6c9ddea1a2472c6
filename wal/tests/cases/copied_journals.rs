//! Journals that the real `cp`, `tar` and `rsync` have copied: sparsely, by reflink, and over older
//! and newer directories. A journal must open with all its items, or after the salvage that its
//! error advises. `GRAVEN_SEED` runs a single seed.

use std::collections::VecDeque;
use std::fs;
use std::path::{Path, PathBuf};

use graven_test_support::{is_long, isolated};
use graven_wal::salvage::{Consent, salvage};
use graven_wal::{Journal, JournalError, Options, RealDisk};

use crate::common::{Random, dir_on_disk};

/// Each command copies the directory `$1` into `$2`, and deletes nothing there. An ordinary machine
/// may lack `rsync`.
const COPIERS: [&str; 6] = [
    r#"cp -a --reflink=auto "$1/." "$2""#,
    r#"cp -a --reflink=never --sparse=always "$1/." "$2""#,
    r#"tar -C "$1" -cSf - . | tar -C "$2" -xpf -"#,
    r#"tar -C "$1" -cf - . | tar -C "$2" -xpf -"#,
    r#"rsync -a --checksum "$1/" "$2""#,
    r#"rsync -aS --ignore-times "$1/" "$2""#,
];
const COPIERS_WITHOUT_RSYNC: usize = 4;
const FOREIGN_FILES: [&str; 4] = ["NOTE", ".0000000000000002.seg.Xy12Ab", "0000000000000001.seg.bak", "journal~"];

#[test]
fn a_copied_journal_keeps_its_items() {
    for seed in seeds(10) {
        let dir = dir_on_disk();
        Trial::new(dir.path(), seed, &COPIERS[..COPIERS_WITHOUT_RSYNC]).copy_at_random();
    }
}

fn seeds(count: u64) -> Vec<u64> {
    match std::env::var("GRAVEN_SEED") {
        Ok(seed) => vec![seed.parse().expect("GRAVEN_SEED is a number")],
        Err(_) => (0..if is_long() { 10 * count } else { count }).collect(),
    }
}

/// The items that a journal must have.
#[derive(Clone, Default)]
struct Model {
    first: u64,
    items: VecDeque<Vec<u8>>,
}

struct Trial {
    dir: PathBuf,
    other_dir: PathBuf,
    random: Random,
    copiers: &'static [&'static str],
    model: Model,
}

impl Trial {
    fn new(parent: &Path, seed: u64, copiers: &'static [&'static str]) -> Trial {
        println!("GRAVEN_SEED={seed}");
        let dir = parent.join("journal");
        let other_dir = parent.join("other");
        Trial { dir, other_dir, random: Random(seed), copiers, model: Model::default() }
    }

    fn copy_at_random(&mut self) {
        self.write_and_trim();
        for _ in 0..3 {
            let name = self.pick(&FOREIGN_FILES);
            let foreign = self.dir.join(name);
            fs::write(&foreign, "not the journal's").expect("written");
            self.copy(&self.dir.clone(), &self.other_dir.clone());

            match self.random.below(3) {
                0 => self.switch_to_copy(),
                1 => self.copy_over_older(),
                _ => self.copy_over_newer(),
            }
            self.write_and_trim();
            assert!(foreign.exists());
        }
    }

    fn switch_to_copy(&self) {
        fs::remove_dir_all(&self.dir).expect("removed");
        fs::rename(&self.other_dir, &self.dir).expect("renamed");
    }

    fn copy_over_older(&mut self) {
        println!("  over an older directory");
        self.write_and_trim();
        self.copy(&self.dir.clone(), &self.other_dir.clone());
        self.switch_to_copy();
    }

    fn copy_over_newer(&mut self) {
        println!("  over a newer directory");
        let copied = self.model.clone();
        self.write_and_trim();
        self.copy(&self.other_dir.clone(), &self.dir.clone());
        fs::remove_dir_all(&self.other_dir).expect("removed");
        self.model = copied;
    }

    fn copy(&mut self, source: &Path, target: &Path) {
        let copier = self.pick(self.copiers);
        println!("  {copier}");
        fs::create_dir_all(target).expect("created");
        let status = isolated("sh").args(["-ec", copier, "sh"]).args([source, target]).status();
        assert!(status.expect("a shell").success());
    }

    /// Opens the journal with any size of segments, and compares it with the model.
    fn open(&mut self) -> Journal {
        let options = Options { segment_bytes: self.pick(&[16 << 10, 16 << 10, 64 << 10]), ..Options::default() };
        let journal = match Journal::open(&self.dir, options.clone()) {
            Err(error @ JournalError::Damaged { .. }) => {
                println!("  {error}");
                salvage(&RealDisk::open(&self.dir), Consent::AcceptDataLoss).expect("the advice works");
                Journal::open(&self.dir, options)
            }
            opened => opened,
        };

        let journal = journal.expect("opens");
        self.check(&journal);
        journal
    }

    fn check(&self, journal: &Journal) {
        let Model { first, items } = &self.model;
        assert_eq!(journal.range(), *first..first + items.len() as u64);
        for (number, item) in (*first..).zip(items) {
            assert!(journal.get(number).expect("readable") == item, "item {number} differs");
        }
    }

    fn write_and_trim(&mut self) {
        let journal = self.open();
        for _ in 0..self.pick(&[1, 4, 12, 40]) {
            self.append(&journal).expect("appends");
        }

        let count = self.random.below(self.model.items.len() as u64 + 1);
        self.trim(&journal, count);
        journal.close().expect("closes");
    }

    fn append(&mut self, journal: &Journal) -> Result<(), JournalError> {
        // A sparse copy turns an item of zeros into a hole.
        let byte = self.pick(&[0, 1, 1]) * self.random.below(256) as u8;
        let item = vec![byte; self.pick(&[100, 3000, 9000])];
        journal.append(&item)?;
        self.model.items.push_back(item);
        Ok(())
    }

    fn trim(&mut self, journal: &Journal, count: u64) {
        self.model.first += count;
        self.model.items.drain(..count as usize);
        journal.trim_before(self.model.first).expect("trims");
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.random.below(choices.len() as u64) as usize]
    }
}

/// The tests that need root, for a file system that they can fill.
#[cfg(feature = "all-tests")]
mod on_small_disk {
    use std::fs::{self, File};
    use std::io::Write;
    use std::path::{Path, PathBuf};

    use graven_test_support::{isolated, skipped};
    use graven_wal::JournalError;

    use super::{COPIERS, Trial, seeds};
    use crate::common::dir_on_disk;

    /// Names the mount point, in the process that has mounted it.
    const MOUNT_POINT: &str = "SMALL_DISK";
    /// The exit status of the script below on a machine that lacks something.
    const CANNOT_MOUNT: i32 = 77;

    /// Runs the calling test again, in mount namespaces with a small ext4 and a small XFS. Returns
    /// the mount point in those runs.
    fn small_disk() -> Option<PathBuf> {
        if let Some(dir) = std::env::var_os(MOUNT_POINT) {
            return Some(dir.into());
        }

        for mkfs in ["truncate -s 16M image && mkfs.ext4 -q -b 4096 -m 0", "truncate -s 300M image && mkfs.xfs -q"] {
            let dir = dir_on_disk();
            let mount = format!("command -v rsync && mkdir disk && {mkfs} image && mount -o loop image disk");
            let script = format!(
                r#"unshare -m true || exit {CANNOT_MOUNT}
                exec unshare -m sh -c '{mount} || exit {CANNOT_MOUNT}; exec "$@"' sh "$@""#
            );

            let mut command = isolated("sh");
            command.args(["-c", &script, "sh"]).arg(std::env::current_exe().expect("the test's program"));
            command.args(["--exact", std::thread::current().name().expect("the test's name")]);
            command.current_dir(&dir).env(MOUNT_POINT, dir.path().join("disk"));
            command.envs(std::env::var("GRAVEN_SEED").map(|seed| ("GRAVEN_SEED", seed)));

            let output = command.output().expect("a shell");
            if output.status.code() == Some(CANNOT_MOUNT) {
                skipped("needs root, loop devices, rsync, mkfs.ext4 and mkfs.xfs");
                break;
            }
            let said = String::from_utf8_lossy(&output.stdout);
            assert!(output.status.success() && said.contains(" 1 passed"), "{mkfs}: {said}");
        }
        None
    }

    /// Takes all free space of `disk`, and returns the file that has it.
    fn fill(disk: &Path) -> PathBuf {
        let path = disk.join("ballast");
        let mut ballast = File::options().create(true).append(true).open(&path).expect("created");
        for step in [16 << 20, 1 << 20, 4096, 4096] {
            let len = || ballast.metadata().expect("exists").len();
            while rustix::fs::fallocate(&ballast, rustix::fs::FallocateFlags::empty(), len(), step).is_ok() {}
            // A sync returns the space that the file system has reserved for pending writes.
            rustix::fs::syncfs(&ballast).expect("synced");
        }
        while ballast.write_all(&[1; 4096]).is_ok() {}
        path
    }

    /// Removes `ballast`. XFS frees a deleted file only in the background, but a truncated one at
    /// once.
    fn free(ballast: &Path) {
        File::create(ballast).and_then(|_| fs::remove_file(ballast)).expect("removed");
    }

    #[test]
    fn a_copied_journal_can_be_trimmed_on_a_full_disk() {
        let Some(disk) = small_disk() else { return };
        for seed in seeds(3) {
            let dir = tempfile::tempdir_in(&disk).expect("a directory");
            let mut trial = Trial::new(dir.path(), seed, &COPIERS);
            trial.copy_at_random();
            // This copy stays, so that a reflink still shares its blocks.
            trial.copy(&trial.dir.clone(), &trial.other_dir.clone());
            std::mem::swap(&mut trial.dir, &mut trial.other_dir);
            let journal = trial.open();
            assert_eq!(journal.unallocated_bytes(), 0);

            let ballast = fill(&disk);
            let refusal = std::iter::repeat_with(|| trial.append(&journal)).find_map(Result::err);

            assert!(matches!(refusal, Some(JournalError::DiskFull { .. })), "{refusal:?}");
            trial.check(&journal);
            trial.trim(&journal, trial.model.items.len() as u64);
            free(&ballast);
            trial.append(&journal).expect("appends");
            journal.close().expect("closes");
            trial.open();
        }
    }

    #[test]
    fn a_sparse_copy_on_a_full_disk_reports_the_space_that_it_lacks() {
        let Some(disk) = small_disk() else { return };
        let mut trial = Trial::new(&disk, 0, &COPIERS[1..2]);
        trial.write_and_trim();
        trial.copy(&trial.dir.clone(), &trial.other_dir.clone());
        std::mem::swap(&mut trial.dir, &mut trial.other_dir);

        let ballast = fill(&disk);
        let file = File::options().write(true).open(&ballast).expect("opens");
        file.metadata().and_then(|found| file.set_len(found.len() - (768 << 10))).expect("shortened");

        assert!(trial.open().unallocated_bytes() >= 1 << 20);
        free(&ballast);
        assert_eq!(trial.open().unallocated_bytes(), 0);
    }
}
