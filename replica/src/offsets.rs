//! The numbers that locate a record. Each has a type of its own, so that they cannot be mixed up.
//!
//! An entry is located by its [`Index`](graven_raft::Index). Files, messages and the released API
//! have all of these numbers as `u64`, and the code that reads or writes them converts.

use std::fmt;
use std::ops::{Add, AddAssign, Sub};

use serde::{Deserialize, Serialize};

/// The number of a record in the log, from 0. Records of streams have one too.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LogOffset(pub u64);

/// The number of a record in its own stream, from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct StreamOffset(pub u64);

/// A link to an append in the log: the [`LogOffset`] of its first record plus one, or 0 for none.
///
/// Positions are ordered as their offsets are, and [`LogPosition::NONE`] comes before all others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LogPosition(pub u64);

impl LogPosition {
    /// The null position, which refers to no append.
    pub const NONE: LogPosition = LogPosition(0);
    /// A position after every append.
    pub const MAX: LogPosition = LogPosition(u64::MAX);

    /// The position of the append that begins at `offset`; saturates at [`LogPosition::MAX`].
    #[must_use]
    pub const fn of(offset: LogOffset) -> LogPosition {
        LogPosition(offset.0.saturating_add(1))
    }

    /// The offset of the append's first record; `None` for [`LogPosition::NONE`].
    #[must_use]
    pub fn offset(self) -> Option<LogOffset> {
        self.0.checked_sub(1).map(LogOffset)
    }

    /// The offset of the append's first record; the start of the log for [`LogPosition::NONE`].
    #[must_use]
    pub const fn offset_or_zero(self) -> LogOffset {
        LogOffset(self.0.saturating_sub(1))
    }

    /// Whether this is the null position, `NONE`.
    #[must_use]
    pub const fn is_none(self) -> bool {
        self.0 == 0
    }

    /// Whether this position refers to an append, and so is not `NONE`.
    #[must_use]
    pub const fn is_some(self) -> bool {
        self.0 != 0
    }
}

impl fmt::Display for LogPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// An offset plus or minus a number of records is an offset, and the difference of two offsets is a
/// number of records.
macro_rules! offset_arithmetic {
    ($offset:ident) => {
        impl $offset {
            /// The offset of the first record.
            pub const ZERO: $offset = $offset(0);
            /// An offset after every record.
            pub const MAX: $offset = $offset(u64::MAX);

            /// The offset of the following record.
            #[must_use]
            pub const fn next(self) -> $offset {
                $offset(self.0 + 1)
            }

            /// Adds a number of records to this offset; saturates instead of overflowing.
            #[must_use]
            pub const fn saturating_add(self, records: u64) -> $offset {
                $offset(self.0.saturating_add(records))
            }

            /// Subtracts a number of records from this offset; saturates at zero.
            #[must_use]
            pub const fn saturating_sub(self, records: u64) -> $offset {
                $offset(self.0.saturating_sub(records))
            }

            /// Adds a number of records to this offset; `None` if that overflows.
            #[must_use]
            pub fn checked_add(self, records: u64) -> Option<$offset> {
                self.0.checked_add(records).map($offset)
            }

            /// Subtracts a number of records from this offset; `None` if the result is below zero.
            #[must_use]
            pub fn checked_sub(self, records: u64) -> Option<$offset> {
                self.0.checked_sub(records).map($offset)
            }

            /// The number of records from `earlier` to this offset; zero when `earlier` is later.
            #[must_use]
            pub const fn since(self, earlier: $offset) -> u64 {
                self.0.saturating_sub(earlier.0)
            }
        }

        impl Add<u64> for $offset {
            type Output = $offset;

            #[inline]
            fn add(self, records: u64) -> $offset {
                $offset(self.0 + records)
            }
        }

        impl AddAssign<u64> for $offset {
            #[inline]
            fn add_assign(&mut self, records: u64) {
                self.0 += records;
            }
        }

        impl Sub<u64> for $offset {
            type Output = $offset;

            #[inline]
            fn sub(self, records: u64) -> $offset {
                $offset(self.0 - records)
            }
        }

        impl Sub for $offset {
            type Output = u64;

            #[inline]
            fn sub(self, earlier: $offset) -> u64 {
                self.0 - earlier.0
            }
        }

        impl fmt::Display for $offset {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

offset_arithmetic!(LogOffset);
offset_arithmetic!(StreamOffset);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_record_has_a_position_that_is_not_none() {
        let first = LogPosition::of(LogOffset::ZERO);
        assert!(first.is_some() && LogPosition::NONE < first);
        assert_eq!(first.offset(), Some(LogOffset::ZERO));
        assert_eq!(LogPosition::NONE.offset(), None);
    }

    #[test]
    fn the_types_are_stored_as_their_numbers() {
        let layout = bincode::config::standard();
        let typed = bincode::serde::encode_to_vec((LogOffset(1), StreamOffset(2), LogPosition(3)), layout).unwrap();
        assert_eq!(typed, bincode::serde::encode_to_vec((1_u64, 2_u64, 3_u64), layout).unwrap());
    }
}
