//! The records of one append call.

use std::fmt;

use graven_frame::{Group, GroupBuilder, GroupHeaderSpec, MAX_GROUP_BYTES, RecordError};
use graven_protocol::record_meta::limited_bytes;
use graven_protocol::{ErrorCode, Failure};

use crate::client::{AsRecord, NewRecord};

/// Records to append atomically, with consecutive offsets. Each record is encoded when it is added.
#[derive(Clone, Default)]
pub struct Batch {
    builder: GroupBuilder,
    /// The size of the largest record, as `max_record_bytes` counts it.
    largest: usize,
    /// Index and error of the first record that did not fit. Collecting records into a batch cannot
    /// fail, so the error is reported later, when the batch is appended. Boxed, because each call
    /// moves its batch several times.
    overflow: Option<Box<(u32, RecordError)>>,
}

impl Batch {
    /// An empty batch. It needs at least one record before it can be appended.
    #[must_use]
    pub fn new() -> Batch {
        Batch::default()
    }

    /// Whether the batch can grow by this many bytes. An append to a named stream needs that room
    /// for the stream header.
    pub(crate) fn has_room(&self, bytes: usize) -> bool {
        self.len_bytes() + bytes <= MAX_GROUP_BYTES
    }

    /// Adds a copy of a record: a payload, which may be empty, or a [`NewRecord`].
    ///
    /// # Errors
    /// The record is too large, or the batch is full. The batch is unchanged.
    pub fn push(&mut self, record: impl AsRecord) -> Result<(), RecordError> {
        let (meta, payload) = record.as_record();
        self.push_with_meta(meta, payload)
    }

    /// Adds a record with the metadata `meta`, for example metadata copied from a record that was
    /// read. Metadata above 64 KiB counts towards the record's size limit.
    ///
    /// # Errors
    /// As [`Batch::push`].
    pub fn push_with_meta(&mut self, meta: impl AsRef<[u8]>, payload: impl AsRef<[u8]>) -> Result<(), RecordError> {
        let meta = meta.as_ref();
        let payload = payload.as_ref();
        self.builder.push(meta, payload)?;
        self.largest = self.largest.max(limited_bytes(meta.len(), payload.len()));
        Ok(())
    }

    /// The number of records, which is also the number of offsets that the append takes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.builder.count() as usize
    }

    /// Whether the batch has no record. Appending an empty batch fails with `usage`.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.builder.count() == 0
    }

    /// Size of the encoded batch, including headers.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        self.builder.len_bytes()
    }

    /// One batch with the records of `batches`, none of which may have overflowed. Public only for
    /// the `graven` command.
    #[doc(hidden)]
    #[must_use]
    pub fn joined(batches: &[Batch]) -> Batch {
        let mut joined = Batch::new();
        joined.copy_from(batches.iter().flat_map(Batch::records));
        joined
    }

    /// Fails if the batch is empty, has overflowed, or has a record larger than `max_record_bytes`.
    pub(crate) fn check(self, max_record_bytes: usize) -> Result<Batch, Failure> {
        if let Some((position, cause)) = self.overflow.as_deref().copied() {
            return Err(Failure::refused(ErrorCode::TooLarge, format!("record {position} of the batch: {cause}"))
                .with("position", u64::from(position)));
        }
        if self.is_empty() {
            return Err(Failure::refused(ErrorCode::Usage, "a batch needs at least one record"));
        }

        if self.largest > max_record_bytes {
            let sizes = self.records().map(|(meta, payload)| limited_bytes(meta.len(), payload.len()));
            let (position, size) = sizes.enumerate().find(|(_, size)| *size > max_record_bytes).unwrap_or_default();
            let message = format!(
                "record {position} of the batch has {size} bytes, the limit is {max_record_bytes} (max_record_bytes)"
            );
            return Err(Failure::refused(ErrorCode::TooLarge, message)
                .with("position", position as u64)
                .with("size", size as u64)
                .with("limit", max_record_bytes as u64));
        }
        Ok(self)
    }

    pub(crate) fn seal(&mut self, spec: GroupHeaderSpec) -> Group {
        self.builder.finish(spec)
    }

    /// The metadata and the payload of each record.
    pub(crate) fn records(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.builder.records()
    }

    pub(crate) fn copy_from<'a>(&mut self, records: impl Iterator<Item = (&'a [u8], &'a [u8])>) {
        for (meta, payload) in records {
            self.push_deferring_error(meta, payload);
        }
    }

    fn of_slice<T: AsRecord>(records: &[T]) -> Batch {
        let mut batch = Batch::new();
        for (meta, payload) in records.iter().map(T::as_record) {
            batch.push_deferring_error(meta, payload);
        }
        batch
    }

    /// Adds a record. If the record does not fit, the error is saved and reported when the batch is
    /// appended.
    pub(crate) fn push_deferring_error(&mut self, meta: impl AsRef<[u8]>, payload: impl AsRef<[u8]>) {
        if self.overflow.is_none()
            && let Err(cause) = self.push_with_meta(meta, payload)
        {
            self.overflow = Some(Box::new((self.builder.count(), cause)));
        }
    }
}

impl fmt::Debug for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Batch({} records, {} bytes)", self.len(), self.len_bytes())
    }
}

/// Conversion into a [`Batch`], from a collection of byte strings or of [`NewRecord`]s. The
/// conversion never fails: a record that is too large is reported by the append.
pub trait IntoBatch {
    /// Makes a batch with these records, in order.
    fn into_batch(self) -> Batch;
}

impl IntoBatch for Batch {
    fn into_batch(self) -> Batch {
        self
    }
}

impl IntoBatch for NewRecord {
    fn into_batch(self) -> Batch {
        Batch::of_slice(&[self])
    }
}

impl<T: AsRecord> IntoBatch for &[T] {
    fn into_batch(self) -> Batch {
        Batch::of_slice(self)
    }
}

impl<T: AsRecord> IntoBatch for &Vec<T> {
    fn into_batch(self) -> Batch {
        Batch::of_slice(&self[..])
    }
}

impl<T: AsRecord> IntoBatch for Vec<T> {
    fn into_batch(self) -> Batch {
        Batch::of_slice(&self[..])
    }
}

impl<T: AsRecord, const N: usize> IntoBatch for [T; N] {
    fn into_batch(self) -> Batch {
        Batch::of_slice(&self[..])
    }
}

impl<T: AsRecord, const N: usize> IntoBatch for &[T; N] {
    fn into_batch(self) -> Batch {
        Batch::of_slice(&self[..])
    }
}

impl<T: AsRecord> FromIterator<T> for Batch {
    fn from_iter<I: IntoIterator<Item = T>>(records: I) -> Batch {
        let mut batch = Batch::new();
        for record in records {
            let (meta, payload) = record.as_record();
            batch.push_deferring_error(meta, payload);
        }
        batch
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_returns_its_records() {
        let mut batch = Batch::new();
        batch.push_with_meta("m", "one").unwrap();
        batch.push("").unwrap();
        assert_eq!(Vec::from_iter(batch.records()), [(&b"m"[..], &b"one"[..]), (b"", b"")]);
    }

    #[test]
    fn oversize_record_is_named_by_its_position() {
        let failure = ["ab", "abcd"].into_batch().check(3).unwrap_err();
        assert_eq!(
            (failure.code, failure.number("position"), failure.number("size")),
            (ErrorCode::TooLarge, Some(1), Some(4))
        );
        assert_eq!(Batch::new().check(3).unwrap_err().code, ErrorCode::Usage);
    }
}
