//! What `graven bench fsync` needs for its raw files: the log's flag for synchronous writes, and
//! writes through a shared memory map. The log itself does not write through a map.
//!
//! A store into an unallocated part of the file allocates a block, and on a full disk the store
//! raises SIGBUS, which ends the process. So the benchmark checks the free space first.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;

use memmap2::{MmapOptions, MmapRaw};

/// The flag of `open` that makes each write durable. On Linux, rustix's `OFlags::DSYNC` is
/// `O_SYNC`, which also syncs the file's times and so commits the file system's journal.
pub const O_DSYNC: i32 = libc::O_DSYNC;

/// A writable shared memory map of a file, used only by the fsync benchmark.
#[derive(Debug)]
pub struct MappedFile {
    map: MmapRaw,
}

impl MappedFile {
    /// Maps the first `len` bytes of a file that is open for reading and writing.
    ///
    /// # Errors
    /// `InvalidInput` if the file is shorter, or an error of the operating system.
    pub fn map(file: &File, len: u64) -> io::Result<MappedFile> {
        if file.metadata()?.len() < len {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "the file is shorter than its mapping would be"));
        }
        let len = usize::try_from(len).map_err(|_| io::Error::from(io::ErrorKind::OutOfMemory))?;
        Ok(MappedFile { map: MmapOptions::new().len(len).map_raw(file)? })
    }

    /// Copies `bytes` to `at`; durable after [`MappedFile::sync`].
    ///
    /// # Panics
    /// If the bytes do not fit into the mapping.
    pub fn store(&mut self, at: u64, bytes: &[u8]) {
        let fits = at.checked_add(bytes.len() as u64).is_some_and(|end| end <= self.map.len() as u64);
        assert!(fits, "store of {} bytes at {at} of {} mapped", bytes.len(), self.map.len());
        // SAFETY: the destination is inside the live mapping (asserted above), which `map_raw` made
        // writable. This type hands out no references into the mapping, so `bytes` cannot overlap
        // it. `&mut self` excludes concurrent stores.
        unsafe {
            std::ptr::copy_nonoverlapping(bytes.as_ptr(), self.map.as_mut_ptr().add(at as usize), bytes.len());
        }
    }

    /// Makes the bytes `at..at + len` durable (`msync` with `MS_SYNC`, on whole pages).
    ///
    /// # Errors
    /// An error of the operating system, also if the range is not inside the mapping.
    pub fn sync(&self, at: u64, len: usize) -> io::Result<()> {
        let at = usize::try_from(at).map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
        self.map.flush_range(at, len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    #[test]
    fn stores_reach_the_file() {
        let mut file = tempfile::tempfile().expect("temporary file");
        assert!(MappedFile::map(&file, 8192).is_err(), "longer than the file");
        file.set_len(8192).expect("free space");
        let mut mapped = MappedFile::map(&file, 8192).expect("mapped");
        mapped.store(5000, b"here");
        mapped.sync(5000, 4).expect("synced");
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).expect("readable");
        assert_eq!(&bytes[5000..5004], b"here");
    }

    #[test]
    #[should_panic(expected = "store of 2 bytes at 4095")]
    fn stores_outside_are_refused() {
        let file = tempfile::tempfile().expect("temporary file");
        file.set_len(4096).expect("free space");
        MappedFile::map(&file, 4096).expect("mapped").store(4095, b"xy");
    }
}
