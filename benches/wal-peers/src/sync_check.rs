//! A check that appends wait for a sync.
//!
//! This program defines `fsync` and `fdatasync` itself, so every library's calls pass through here.
//! The check does not know which file was synced.

use std::sync::atomic::{AtomicU64, Ordering};

use libc::{c_int, c_long};

use crate::Result;

/// Number of syncs that have started. A sync's ticket is the value before its start.
static STARTED: AtomicU64 = AtomicU64::new(0);
/// One more than the highest ticket of a successful sync.
static SUCCEEDED: AtomicU64 = AtomicU64::new(0);

/// A position in the sequence of this process's syncs.
pub struct SyncMark {
    next_ticket: u64,
}

impl SyncMark {
    pub fn now() -> SyncMark {
        SyncMark { next_ticket: STARTED.load(Ordering::SeqCst) }
    }

    pub fn syncs_since(&self) -> u64 {
        STARTED.load(Ordering::SeqCst) - self.next_ticket
    }

    /// Fails unless a sync that started after the mark has succeeded.
    pub fn ensure_synced(&self) -> Result<()> {
        if SUCCEEDED.load(Ordering::SeqCst) <= self.next_ticket {
            return Err("an append was acknowledged before any sync could cover it".into());
        }
        Ok(())
    }
}

#[unsafe(no_mangle)]
extern "C" fn fsync(descriptor: c_int) -> c_int {
    // SAFETY: the system call has no pointer argument, and rejects an invalid descriptor.
    counted(|| unsafe { libc::syscall(libc::SYS_fsync, descriptor) })
}

#[unsafe(no_mangle)]
extern "C" fn fdatasync(descriptor: c_int) -> c_int {
    // SAFETY: as in `fsync`.
    counted(|| unsafe { libc::syscall(libc::SYS_fdatasync, descriptor) })
}

fn counted(sync: impl FnOnce() -> c_long) -> c_int {
    let ticket = STARTED.fetch_add(1, Ordering::SeqCst);
    if sync() != 0 {
        return -1;
    }

    SUCCEEDED.fetch_max(ticket + 1, Ordering::SeqCst);
    0
}
