//! A simulated disk in memory, with power failures, errors, limited space and damage.
//!
//! Every file has a live image for reads and a durable image for crashes. A sync copies the sectors
//! written since the previous sync from the live image to the durable image. A crash keeps a random
//! subset of the unsynced sectors, and of the unsynced creations, renames and removals. All choices
//! come from seeds: the same calls give the same bytes.

mod image;

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use self::image::{BLOCK_BYTES, Image, copy_sector};
use crate::storage::disk::{DIRECT_BYTES, Disk, DiskFile, DiskMap, Lease, LockError, WriteMode};

/// Size of a sector, the unit that a disk writes atomically.
pub const SECTOR_BYTES: usize = 512;

/// A simulated directory. Clones refer to the same directory.
#[derive(Clone)]
pub struct SimDisk {
    state: Arc<Mutex<State>>,
}

/// A kind of disk call, for injecting a fault with [`SimDisk::fail_nth`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Op {
    /// A call of [`Disk::create`]; opening an existing file does not count.
    Create,
    /// A call of [`Disk::rename`]. If the call fails, the file keeps its old name.
    Rename,
    /// A call of [`Disk::remove`] for a file that exists.
    Remove,
    /// A call of [`Disk::sync_dir`] or [`Disk::sync_subdir`].
    SyncDir,
    /// A call of [`DiskFile::allocate`]. If the call fails, the file keeps its length.
    Allocate,
    /// A write call, vectored or not. If the call fails, a random prefix of the bytes is written.
    Write,
    /// A call of [`DiskFile::sync_data`]. If the call fails, later syncs skip the affected sectors.
    Sync,
    /// A positional read; access through a memory map does not count.
    Read,
}

/// The kind of error that an injected fault produces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// `EIO`. A failed write still writes a random prefix of its bytes. After a failed sync the
    /// unsynced bytes stay readable and later syncs succeed, but a crash loses those bytes.
    Io,
    /// `ENOSPC`. Failed writes and syncs leave the file in the same state as with [`Fault::Io`].
    Full,
    /// A write stops after some of its bytes (`WriteZero`); a read returns too few bytes without an
    /// error; any other call fails as with [`Fault::Io`].
    Short,
}

/// An unsynced change, which a crash may keep or lose.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Unsynced {
    /// The creation, renaming or removal of the file with this name.
    Name(String),
    /// A changed sector: the file's name, and the number of the sector.
    Sector(String, u64),
    /// An increase in the length of the file with this name.
    Length(String),
}

#[derive(Default)]
struct State {
    files: Vec<Image>,
    /// The directory as running code sees it, including unsynced changes. Maps each file name to
    /// the file's position in `files`.
    live: BTreeMap<String, usize>,
    durable: BTreeMap<String, usize>,
    /// File creations, renames and removals since the last sync of the directory.
    pending: Vec<NameChange>,
    missing: bool,
    locked: bool,
    random: u64,
    capacity: Option<u64>,
    faults: Vec<ScheduledFault>,
    /// Injected faults, each paired with the value of the counter `changes` at which it strikes.
    change_faults: Vec<(u64, Fault)>,
    calls: BTreeMap<Op, u64>,
    changes: u64,
    refusals: u64,
    power_off_after: Option<u64>,
    no_direct: bool,
    hides_capacity: bool,
    evicted: bool,
}

/// A fault that is injected into call number `call` of the kind `op`.
struct ScheduledFault {
    op: Op,
    call: u64,
    fault: Fault,
}

#[derive(Clone)]
enum NameChange {
    Create(String, usize),
    Rename(String, String),
    Remove(String),
}

impl SimDisk {
    /// Creates an empty directory. `seed` determines the disk's random numbers, including the
    /// number of bytes that a failed write leaves in the file.
    #[must_use]
    pub fn new(seed: u64) -> SimDisk {
        SimDisk::with(State { random: seed, ..State::default() })
    }

    /// Simulates a data directory that does not exist: listing or locking it fails with `NotFound`.
    #[must_use]
    pub fn missing() -> SimDisk {
        SimDisk::with(State { missing: true, ..State::default() })
    }

    fn with(state: State) -> SimDisk {
        SimDisk { state: Arc::new(Mutex::new(state)) }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a copy of the directory as a power failure would leave it: all synced changes, and a
    /// subset of the unsynced changes chosen by `seed`. Injected faults, the space limit and locks
    /// are not copied.
    #[must_use]
    pub fn crash(&self, seed: u64) -> SimDisk {
        let state = self.state();
        let mut random = seed;
        let mut names = state.durable.clone();
        for change in &state.pending {
            if next_random(&mut random).is_multiple_of(2) {
                continue;
            }
            change.apply(&mut names);
        }

        let mut after = State { random: next_random(&mut random), ..State::default() };
        for (name, file) in names {
            let image = state.files[file].after_crash(&mut random);
            after.live.insert(name.clone(), after.files.len());
            after.durable.insert(name, after.files.len());
            after.files.push(image);
        }
        SimDisk::with(after)
    }

    /// Injects a fault into the `nth` future call of kind `op`; 1 is the next such call.
    pub fn fail_nth(&self, op: Op, nth: u64, fault: Fault) {
        let mut state = self.state();
        let at = state.calls.get(&op).copied().unwrap_or(0) + nth;
        state.faults.push(ScheduledFault { op, call: at, fault });
    }

    /// The unsynced changes, which a crash could lose. [`SimDisk::crash_keeping`] identifies
    /// changes by their position in this list.
    #[must_use]
    pub fn unsynced(&self) -> Vec<Unsynced> {
        let state = self.state();
        let names = state.pending.iter().map(|change| match change {
            NameChange::Create(name, _) | NameChange::Rename(_, name) | NameChange::Remove(name) => {
                Unsynced::Name(name.clone())
            }
        });
        let mut found: Vec<_> = names.collect();
        for (file, name) in state.reachable() {
            let image = &state.files[file];
            found.extend(image.changed().map(|sector| Unsynced::Sector(name.clone(), sector)));
            if image.len > image.durable_len {
                found.push(Unsynced::Length(name));
            }
        }
        found
    }

    /// Like [`SimDisk::crash`], but the caller picks the surviving changes. The change at position
    /// `n` of [`SimDisk::unsynced`] survives if `keep(n)` is true. Injected faults and a scheduled
    /// power cut are not copied.
    #[must_use]
    pub fn crash_keeping(&self, mut keep: impl FnMut(usize) -> bool) -> SimDisk {
        let state = self.state();
        let mut names = state.durable.clone();
        let mut number = 0..;
        let mut kept = || number.next().is_some_and(&mut keep);
        for change in &state.pending {
            if kept() {
                change.apply(&mut names);
            }
        }

        let mut images = BTreeMap::new();
        for (file, _) in state.reachable() {
            let image = &state.files[file];
            let mut bytes = image.durable.clone();
            for sector in image.changed() {
                if kept() {
                    copy_sector(&image.live, &mut bytes, sector);
                }
            }
            let len = if image.len <= image.durable_len || kept() { image.len } else { image.durable_len };
            bytes.truncate(len as usize);
            images.insert(file, Image { refused: image.refused.clone(), ..Image::settled(bytes, len) });
        }

        let mut after = State { random: state.random, ..State::default() };
        for (name, file) in names {
            let Some(image) = images.get(&file) else { continue };
            after.live.insert(name.clone(), after.files.len());
            after.durable.insert(name, after.files.len());
            after.files.push(image.clone());
        }
        SimDisk::with(after)
    }

    /// Injects a fault into the `nth` future call that modifies the disk, whatever its kind; 1 is
    /// the next such call.
    pub fn fail_change(&self, nth: u64, fault: Fault) {
        let mut state = self.state();
        let at = state.changes + nth;
        state.change_faults.push((at, fault));
    }

    /// Schedules a power cut. The argument `changes` is the number of modifying calls that still
    /// succeed; all later modifying calls fail. The test can then continue with [`SimDisk::crash`].
    pub fn power_off_after(&self, changes: u64) {
        let mut state = self.state();
        state.power_off_after = Some(state.changes + changes);
    }

    /// Number of calls so far that modify the disk: every [`Op`] except reads.
    #[must_use]
    pub fn changes(&self) -> u64 {
        self.state().changes
    }

    /// Number of calls of the kind `op` so far. Used by the simulator.
    #[doc(hidden)]
    #[must_use]
    pub fn calls(&self, op: Op) -> u64 {
        self.state().calls.get(&op).copied().unwrap_or(0)
    }

    /// Number of calls so far that met an injected fault or a full disk. Used by the simulator.
    #[doc(hidden)]
    #[must_use]
    pub fn refusals(&self) -> u64 {
        self.state().refusals
    }

    /// Makes direct I/O fail, as on file systems without support for it.
    pub fn refuse_direct(&self) {
        self.state().no_direct = true;
    }

    /// Simulates an empty page cache: [`DiskMap::is_resident`] returns false from now on.
    pub fn evict(&self) {
        self.state().evicted = true;
    }

    /// Limits the total size of all files, to simulate a full disk; `None` removes the limit.
    pub fn full(&self, bytes: Option<u64>) {
        self.state().capacity = bytes;
    }

    /// Hides the space limit of [`SimDisk::full`] from [`Disk::free_bytes`], to simulate a quota.
    pub fn hide_capacity(&self) {
        self.state().hides_capacity = true;
    }

    /// Total length of all files: the amount that counts against the limit of [`SimDisk::full`].
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.state().used()
    }

    /// The current file names in sorted order, including names that are not durable yet.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        self.state().live.keys().cloned().collect()
    }

    /// A copy of a file's written bytes; the rest of the file is zero.
    #[must_use]
    pub fn bytes_of(&self, name: &str) -> Option<Vec<u8>> {
        let state = self.state();
        state.live.get(name).map(|file| state.files[*file].live.clone())
    }

    /// Simulates bit rot: applies `change` to the byte at `at`, durably.
    pub fn rot(&self, name: &str, at: u64, change: impl Fn(&mut u8)) {
        let mut state = self.state();
        let Some(file) = state.live.get(name).copied() else { return };

        let image = &mut state.files[file];
        let at = at as usize;
        for bytes in [&mut image.live, &mut image.durable] {
            if bytes.len() <= at {
                bytes.resize(at + 1, 0);
            }
            change(&mut bytes[at]);
        }
    }

    /// Changes the bytes and length of a file durably. Creates the file if it does not exist.
    pub fn edit(&self, name: &str, change: impl FnOnce(&mut Vec<u8>)) {
        let mut state = self.state();
        let file = match state.live.get(name).copied() {
            Some(file) => file,
            None => {
                let file = state.files.len();
                state.files.push(Image::default());
                state.live.insert(name.to_owned(), file);
                state.durable.insert(name.to_owned(), file);
                file
            }
        };
        let image = &mut state.files[file];
        let mut bytes = std::mem::take(&mut image.live);
        bytes.resize(image.len as usize, 0);
        change(&mut bytes);
        let len = bytes.len() as u64;
        *image = Image::settled(bytes, len);
    }

    /// Simulates a bad sector: reads of the 4 KiB block around byte `at` fail with `EIO` until the
    /// whole block is overwritten. Access through a memory map panics, in place of SIGBUS.
    pub fn refuse(&self, name: &str, at: u64) {
        let mut state = self.state();
        let Some(file) = state.live.get(name).copied() else { return };
        state.files[file].refused.insert(at / BLOCK_BYTES);
    }

    /// Simulates the loss of a file: removes it durably, bypassing injected faults.
    pub fn lose(&self, name: &str) {
        let mut state = self.state();
        state.live.remove(name);
        state.durable.remove(name);
        state.pending.retain(|change| !matches!(change, NameChange::Create(created, _) if created == name));
    }

    /// A copy of the directory as an orderly shutdown would leave it. Injected faults and locks are
    /// not copied.
    #[must_use]
    pub fn copy(&self) -> SimDisk {
        let state = self.state();
        let mut after = State { random: state.random, ..State::default() };
        for (name, file) in &state.live {
            let mut image = state.files[*file].clone();
            image.sync();
            after.live.insert(name.clone(), after.files.len());
            after.durable.insert(name.clone(), after.files.len());
            after.files.push(image);
        }
        SimDisk::with(after)
    }

    /// A copy of the directory as a killed process would leave it: unsynced changes are visible,
    /// and a crash can still lose them. Injected faults and locks are not copied. Used by tests.
    #[doc(hidden)]
    #[must_use]
    pub fn after_kill(&self) -> SimDisk {
        let state = self.state();
        SimDisk::with(State {
            files: state.files.clone(),
            live: state.live.clone(),
            durable: state.durable.clone(),
            pending: state.pending.clone(),
            random: state.random,
            ..State::default()
        })
    }
}

impl NameChange {
    fn apply(&self, names: &mut BTreeMap<String, usize>) {
        match self {
            NameChange::Create(name, file) => {
                names.insert(name.clone(), *file);
            }
            NameChange::Rename(from, to) => {
                if let Some(file) = names.remove(from) {
                    names.insert(to.clone(), file);
                }
            }
            NameChange::Remove(name) => {
                names.remove(name);
            }
        }
    }
}

impl State {
    /// The files that have a directory entry now, or may have one again after a crash.
    fn reachable(&self) -> BTreeMap<usize, String> {
        let created = self.pending.iter().filter_map(|change| match change {
            NameChange::Create(name, file) => Some((*file, name.clone())),
            _ => None,
        });
        let named = self.durable.iter().chain(&self.live).map(|(name, file)| (*file, name.clone()));
        created.chain(named).collect()
    }

    fn used(&self) -> u64 {
        self.live.values().map(|file| self.files[*file].len).sum()
    }

    /// Counts a disk call, and returns an error if a fault or a power cut is scheduled for that
    /// call.
    fn enter(&mut self, op: Op) -> Result<(), (Fault, io::Error)> {
        let call = self.calls.entry(op).or_default();
        *call += 1;
        let call = *call;

        if op != Op::Read {
            if self.power_off_after.is_some_and(|last| self.changes >= last) {
                return Err((Fault::Io, io::Error::other("the power is gone")));
            }
            self.changes += 1;
            let changes = self.changes;
            if let Some(at) = self.change_faults.iter().position(|(at, _)| *at == changes) {
                let (_, fault) = self.change_faults.swap_remove(at);
                self.refusals += 1;
                return Err((fault, fault.error()));
            }
        }

        match self.faults.iter().position(|scheduled| scheduled.op == op && scheduled.call == call) {
            Some(at) => {
                let fault = self.faults.swap_remove(at).fault;
                self.refusals += 1;
                Err((fault, fault.error()))
            }
            None => Ok(()),
        }
    }

    fn check(&mut self, op: Op) -> io::Result<()> {
        if self.missing {
            return Err(io::ErrorKind::NotFound.into());
        }
        self.enter(op).map_err(|(_, error)| error)
    }

    fn file(&self, name: &str) -> io::Result<usize> {
        self.live.get(name).copied().ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl Fault {
    fn error(self) -> io::Error {
        match self {
            Fault::Io => io::Error::other("simulated I/O error"),
            Fault::Full => io::ErrorKind::StorageFull.into(),
            Fault::Short => io::ErrorKind::WriteZero.into(),
        }
    }
}

/// The SplitMix64 random number generator. It is implemented here so that seeds give the same
/// results with every version of every dependency.
fn next_random(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9E37_79B9_7F4A_7C15);
    let mut mixed = *state;
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    mixed ^ (mixed >> 31)
}

impl std::fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let state = self.state();
        write!(f, "SimDisk({} files, {} changes)", state.live.len(), state.changes)
    }
}

/// A file opened on a [`SimDisk`]. The handle stays usable after the file is renamed or removed.
pub struct SimFile {
    disk: SimDisk,
    file: usize,
    mode: WriteMode,
}

/// The lock of a simulated directory; dropping it releases the lock.
pub struct SimLock {
    disk: SimDisk,
}

impl Drop for SimLock {
    fn drop(&mut self) {
        self.disk.state().locked = false;
    }
}

/// The arbitrary process id that a simulated directory reports as its lock holder.
const SIM_PID: u32 = 4711;

impl Disk for SimDisk {
    type File = SimFile;
    type Lock = SimLock;

    fn list(&self) -> io::Result<Vec<String>> {
        let state = self.state();
        if state.missing { Err(io::ErrorKind::NotFound.into()) } else { Ok(state.live.keys().cloned().collect()) }
    }

    fn create(&self, name: &str, mode: WriteMode) -> io::Result<SimFile> {
        let mut state = self.state();
        state.check(Op::Create)?;
        if state.live.contains_key(name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let file = state.files.len();
        state.files.push(Image::default());
        state.live.insert(name.to_owned(), file);
        state.pending.push(NameChange::Create(name.to_owned(), file));
        Ok(SimFile { disk: self.clone(), file, mode })
    }

    fn open(&self, name: &str, mode: Option<WriteMode>) -> io::Result<SimFile> {
        let state = self.state();
        if mode == Some(WriteMode::Direct) && state.no_direct {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let file = state.file(name)?;
        drop(state);
        Ok(SimFile { disk: self.clone(), file, mode: mode.unwrap_or_default() })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.state();
        state.check(Op::Rename)?;
        let file = state.file(from)?;
        state.live.remove(from);
        state.live.insert(to.to_owned(), file);
        state.pending.push(NameChange::Rename(from.to_owned(), to.to_owned()));
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut state = self.state();
        state.file(name)?;
        state.check(Op::Remove)?;
        state.live.remove(name);
        state.pending.push(NameChange::Remove(name.to_owned()));
        Ok(())
    }

    fn create_dir(&self, _name: &str) -> io::Result<()> {
        // The simulator treats `directory/file` as a plain file name, so there is nothing to
        // create.
        Ok(())
    }

    fn sync_subdir(&self, _name: &str) -> io::Result<()> {
        self.sync_dir()
    }

    fn sync_dir(&self) -> io::Result<()> {
        let mut state = self.state();
        match state.enter(Op::SyncDir) {
            Ok(()) => {
                state.durable = state.live.clone();
                state.pending.clear();
                Ok(())
            }
            Err((_, error)) => Err(error),
        }
    }

    fn lock(&self, _name: &str) -> Result<SimLock, LockError> {
        let mut state = self.state();
        if state.missing {
            return Err(io::Error::from(io::ErrorKind::NotFound).into());
        }
        if std::mem::replace(&mut state.locked, true) {
            return Err(LockError::Held { pid: SIM_PID });
        }
        Ok(SimLock { disk: self.clone() })
    }

    fn lock_holder(&self, _name: &str) -> io::Result<Option<u32>> {
        Ok(self.state().locked.then_some(SIM_PID))
    }

    fn is_unlinked(&self, name: &str, file: &SimFile) -> io::Result<bool> {
        Ok(self.state().live.get(name) != Some(&file.file))
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let state = self.state();
        Ok(state
            .capacity
            .filter(|_| !state.hides_capacity)
            .map_or(u64::MAX, |capacity| capacity.saturating_sub(state.used())))
    }

    fn random(&self) -> io::Result<u64> {
        Ok(next_random(&mut self.state().random))
    }
}

impl DiskFile for SimFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.disk.state().files[self.file].len)
    }

    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<usize> {
        let mut state = self.disk.state();
        let into = match state.enter(Op::Read) {
            Ok(()) => into,
            Err((Fault::Short, _)) => {
                let part_len = next_random(&mut state.random) % (into.len() as u64).max(1);
                &mut into[..part_len as usize]
            }
            Err((_, error)) => return Err(error),
        };
        let image = &state.files[self.file];
        image.check_readable(at, (at + into.len() as u64).min(image.len))?;
        Ok(image.read(at, into))
    }

    fn write_vectored_at(&self, at: u64, slices: &mut [IoSlice<'_>]) -> io::Result<()> {
        let unit = DIRECT_BYTES as usize;
        let aligned =
            |slice: &IoSlice<'_>| slice.len().is_multiple_of(unit) && (slice.as_ptr() as usize).is_multiple_of(unit);
        if self.mode == WriteMode::Direct && !(at.is_multiple_of(DIRECT_BYTES) && slices.iter().all(aligned)) {
            // Reject unaligned direct I/O with `EINVAL`, as Linux does.
            return Err(io::ErrorKind::InvalidInput.into());
        }

        let mut state = self.disk.state();
        let failed = state.enter(Op::Write).err();
        let total: u64 = slices.iter().map(|slice| slice.len() as u64).sum();
        let len = state.files[self.file].len;
        let used = state.used();
        let grows = (at + total).saturating_sub(len);
        if failed.is_none() && state.capacity.is_some_and(|capacity| grows > 0 && used + grows > capacity) {
            state.refusals += 1;
            return Err(io::ErrorKind::StorageFull.into());
        }
        state.files[self.file].rewrite(at, at + total)?;

        // A write with an injected fault still writes a random prefix of its bytes.
        let mut left = if failed.is_some() { next_random(&mut state.random) % (total + 1) } else { total };
        let mut next = at;
        for slice in slices.iter() {
            let part_len = left.min(slice.len() as u64) as usize;
            state.files[self.file].write(next, &slice[..part_len]);
            next += part_len as u64;
            left -= part_len as u64;
        }

        if let Some((_, error)) = failed {
            return Err(error);
        }
        if self.mode == WriteMode::Durable {
            state.files[self.file].sync();
        }
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.disk.state();
        let is_powered_off = state.power_off_after.is_some_and(|last| state.changes >= last);
        match state.enter(Op::Sync) {
            Ok(()) => {
                state.files[self.file].sync();
                Ok(())
            }
            Err((_, error)) => {
                if !is_powered_off {
                    // As on Linux, a failed sync marks the pages clean without writing them.
                    state.files[self.file].dirty.clear();
                }
                Err(error)
            }
        }
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        let mut state = self.disk.state();
        state.enter(Op::Allocate).map_err(|(_, error)| error)?;
        let grows = len.saturating_sub(state.files[self.file].len);
        if state.capacity.is_some_and(|capacity| grows > 0 && state.used() + grows > capacity) {
            state.refusals += 1;
            return Err(io::ErrorKind::StorageFull.into());
        }
        let image = &mut state.files[self.file];
        image.len = image.len.max(len);
        Ok(())
    }

    fn map(&self, _len: u64) -> io::Result<Arc<dyn DiskMap>> {
        Ok(Arc::new(SimMap { disk: self.disk.clone(), file: self.file, lease: Arc::new(()) }))
    }
}

/// A simulated memory map. Each read returns a copy of the file's bytes.
struct SimMap {
    disk: SimDisk,
    file: usize,
    lease: Arc<()>,
}

impl DiskMap for SimMap {
    fn slice(&self, from: u64, to: u64, written: u64) -> Bytes {
        let mut bytes = vec![0; (to - from) as usize];
        self.copy(from, &mut bytes, written);
        Bytes::from(bytes)
    }

    fn copy(&self, at: u64, into: &mut [u8], _written: u64) {
        assert!(self.load(at, at + into.len() as u64).is_ok(), "SIGBUS: the bytes at {at} were not loaded before");
        self.disk.state().files[self.file].read(at, into);
    }

    fn populate(&self, _from: u64, _to: u64) {}

    fn load(&self, from: u64, to: u64) -> io::Result<()> {
        self.disk.state().files[self.file].check_readable(from, to)
    }

    fn is_resident(&self, from: u64, to: u64) -> bool {
        !self.disk.state().evicted && self.load(from, to).is_ok()
    }

    fn lease(&self) -> Lease {
        let lease: Arc<dyn std::any::Any + Send + Sync> = Arc::clone(&self.lease) as _;
        Arc::downgrade(&lease)
    }

    fn is_unborrowed(&mut self) -> bool {
        // The simulated map gives readers copies instead of borrowed bytes, so reusing the file
        // cannot affect any reader.
        true
    }
}
