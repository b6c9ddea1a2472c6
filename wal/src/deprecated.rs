//! Old names of public items, for programs that were written against them.
#![allow(deprecated, reason = "old names refer to each other")]

use crate::error::{OpenError, SegmentId};
use crate::repair::{LogRepair, ReadableEntries, RepairError, SegmentRepair};
use crate::salvage::{Consent, SalvagePlan, salvage};
use crate::space::free_space::FreeSpace;
use crate::storage::disk::Disk;
use crate::writer::log::Wal;

/// The old name of [`FreeSpace`].
#[deprecated(note = "renamed to `FreeSpace`")]
pub type Room = FreeSpace;

impl FreeSpace {
    /// The old name of [`FreeSpace::unlimited`].
    #[must_use]
    #[deprecated(note = "renamed to `unlimited`")]
    pub fn plenty() -> FreeSpace {
        FreeSpace::unlimited()
    }

    /// The old name of [`FreeSpace::record_bytes`].
    #[must_use]
    #[deprecated(note = "renamed to `record_bytes`")]
    pub fn bytes_of(frame_len: usize) -> u64 {
        FreeSpace::record_bytes(frame_len)
    }

    /// The old name of [`FreeSpace::reserve`].
    #[deprecated(note = "renamed to `reserve`")]
    pub fn takes(&mut self, frame_len: usize) -> bool {
        self.reserve(frame_len)
    }
}

impl<D: Disk> Wal<D> {
    /// The old name of [`Wal::free_space`].
    #[must_use]
    #[deprecated(note = "renamed to `free_space`")]
    pub fn room(&self) -> FreeSpace {
        self.free_space()
    }

    /// The old name of [`Wal::repair_segment`].
    ///
    /// # Errors
    /// As [`Wal::repair_segment`].
    #[deprecated(note = "renamed to `repair_segment`")]
    pub fn mend_sealed(&mut self, segment: SegmentId) -> Result<SegmentRepair<D>, RepairError> {
        self.repair_segment(segment)
    }

    /// The old name of [`Wal::finish_segment_repair`].
    ///
    /// # Errors
    /// As [`Wal::finish_segment_repair`].
    #[deprecated(note = "renamed to `finish_segment_repair`")]
    pub fn finish_sealed(&mut self, repair: SegmentRepair<D>) -> Result<String, RepairError> {
        self.finish_segment_repair(repair)
    }
}

impl<D: Disk> LogRepair<D> {
    /// The old name of [`LogRepair::readable_entries`].
    #[must_use]
    #[deprecated(note = "renamed to `readable_entries`")]
    pub fn sound_frames(&self) -> ReadableEntries<D> {
        self.readable_entries()
    }
}

/// The old name of [`SalvagePlan`].
#[deprecated(note = "renamed to `salvage::SalvagePlan`")]
pub type RepairPlan = SalvagePlan;

/// The old name of [`salvage()`].
///
/// # Errors
/// As [`salvage()`].
#[deprecated(note = "renamed to `salvage::salvage`")]
pub fn repair<D: Disk>(disk: &D, consent: Consent) -> Result<SalvagePlan, OpenError> {
    salvage(disk, consent)
}

/// The old name of [`crate::repair`].
#[deprecated(note = "renamed to `repair`")]
pub mod mend {
    use std::io;

    use crate::error::OpenError;
    use crate::storage::disk::Disk;
    use crate::types::LogBase;

    pub use crate::repair::{
        After, BATCH_BYTES, EntryUnavailable as NotGiven, Filled, Hole, LogRepair as Mender, MOST_MEMBERSHIPS, Marker,
        MarkerError, Place, ReadableEntries as SoundFrames, RepairError as MendError, RepairStep as SealedStep,
        Repaired as Mended, SegmentRepair as SealedMender, Wanted,
    };

    /// The old name of [`crate::repair::find_holes`].
    ///
    /// # Errors
    /// As [`crate::repair::find_holes`].
    pub fn holes_of<D: Disk>(disk: &D, origin: Option<LogBase>) -> Result<Vec<Hole>, OpenError> {
        crate::repair::find_holes(disk, origin)
    }

    /// The old name of [`crate::repair::request_at_start`].
    ///
    /// # Errors
    /// As [`crate::repair::request_at_start`].
    pub fn ask_at_start<D: Disk>(disk: &D) -> io::Result<()> {
        crate::repair::request_at_start(disk)
    }

    /// The old name of [`crate::repair::is_requested`].
    #[must_use]
    pub fn is_asked<D: Disk>(disk: &D) -> bool {
        crate::repair::is_requested(disk)
    }

    /// The old name of [`crate::repair::withdraw_request`].
    ///
    /// # Errors
    /// As [`crate::repair::withdraw_request`].
    pub fn unask<D: Disk>(disk: &D) -> io::Result<()> {
        crate::repair::withdraw_request(disk)
    }
}

/// The old name of [`crate::change_identity`].
#[deprecated(note = "renamed to `change_identity`")]
pub mod adopt {
    use crate::error::OpenError;
    use crate::storage::disk::Disk;
    use crate::types::{Identity, Options, Recovered};
    use crate::writer::log::Wal;

    pub use crate::change_identity::{IdentityChange, pending};

    /// The old name of [`crate::change_identity::change_identity`].
    ///
    /// # Errors
    /// As [`crate::change_identity::change_identity`].
    pub fn adopt<D: Disk>(disk: D, options: Options, to: Identity) -> Result<(Wal<D>, Recovered), OpenError> {
        crate::change_identity::change_identity(disk, options, to)
    }

    /// The old name of [`crate::change_identity::finish`].
    ///
    /// # Errors
    /// As [`crate::change_identity::finish`].
    pub fn settle<D: Disk>(wal: &mut Wal<D>) -> Result<(), OpenError> {
        crate::change_identity::finish(wal)
    }
}
