//! Record keys and headers: setting them on records to append, and reading them from received
//! records.

use std::borrow::Cow;

use bytes::Bytes;
use graven_protocol::record_fields::RecordFields;
use graven_protocol::streams::StreamHeadRef;

use super::Record;
use crate::wall_clock::now_ms;

/// A record to append, with a key or headers. Every method that accepts a plain payload also
/// accepts a `NewRecord`.
///
/// ```no_run
/// # use graven_net::client::{Client, NewRecord};
/// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
/// let order = NewRecord::new("two apples").key("alice").header("trace", "1");
/// client.stream("orders").append([order]).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct NewRecord {
    payload: Vec<u8>,
    fields: RecordFields<'static>,
}

impl NewRecord {
    /// A record with this payload, which is copied.
    pub fn new(payload: impl AsRef<[u8]>) -> NewRecord {
        NewRecord { payload: payload.as_ref().to_vec(), fields: RecordFields::default() }
    }

    /// A tombstone: a record whose value is null, as opposed to empty.
    pub fn null() -> NewRecord {
        NewRecord { payload: Vec::new(), fields: RecordFields { is_null: true, ..RecordFields::default() } }
    }

    /// Sets the key, which may be empty.
    pub fn key(mut self, key: impl AsRef<[u8]>) -> NewRecord {
        self.fields.key = Some(key.as_ref().to_vec().into());
        self
    }

    /// Adds a header. A name may occur several times.
    pub fn header(mut self, name: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> NewRecord {
        self.fields.headers.push(name.as_ref(), Some(value.as_ref()));
        self
    }

    /// Adds a header whose value is null.
    pub fn null_header(mut self, name: impl AsRef<[u8]>) -> NewRecord {
        self.fields.headers.push(name.as_ref(), None);
        self
    }
}

/// A record to append: any byte string, or a [`NewRecord`].
pub trait AsRecord {
    /// The record's metadata and its payload.
    fn as_record(&self) -> (Cow<'_, [u8]>, &[u8]);
}

impl<T: AsRef<[u8]>> AsRecord for T {
    #[inline]
    fn as_record(&self) -> (Cow<'_, [u8]>, &[u8]) {
        (Cow::Borrowed(&[]), self.as_ref())
    }
}

impl AsRecord for NewRecord {
    /// The time of this call becomes the record's producer timestamp, which Kafka consumers see.
    fn as_record(&self) -> (Cow<'_, [u8]>, &[u8]) {
        let meta = if self.fields.is_empty() { Vec::new() } else { self.fields.encode(now_ms() as i64) };
        (meta.into(), &self.payload)
    }
}

impl AsRecord for &NewRecord {
    fn as_record(&self) -> (Cow<'_, [u8]>, &[u8]) {
        NewRecord::as_record(self)
    }
}

/// A record that an application appends through a node that it embeds: owned bytes, or a
/// [`NewRecord`].
pub trait IntoRecord {
    /// The record's metadata and its payload.
    fn into_record(self) -> (Bytes, Bytes);
}

impl<T: Into<Bytes>> IntoRecord for T {
    fn into_record(self) -> (Bytes, Bytes) {
        (Bytes::new(), self.into())
    }
}

impl IntoRecord for NewRecord {
    fn into_record(self) -> (Bytes, Bytes) {
        (self.as_record().0.into_owned().into(), self.payload.into())
    }
}

impl Record {
    /// The record's key, which may be empty; `None` if it has none.
    #[must_use]
    pub fn key(&self) -> Option<Bytes> {
        self.fields().key.map(|key| key.into_owned().into())
    }

    /// The names and values of the record's headers, in their order. `None` is a null value.
    pub fn headers(&self) -> impl ExactSizeIterator<Item = (Bytes, Option<Bytes>)> + use<> {
        self.fields().headers.copied()
    }

    /// Whether the record is a tombstone: its value is null, as opposed to empty.
    #[must_use]
    pub fn is_null(&self) -> bool {
        self.fields().is_null
    }

    fn fields(&self) -> RecordFields<'_> {
        // Skip the stream header, if the metadata begins with one. The first record of an append to
        // a named stream has this header, and it is not stripped for embedded state machines.
        let head_bytes = StreamHeadRef::decode(&self.meta).map_or(0, |head| head.len);
        RecordFields::of(&self.meta[head_bytes..])
    }
}
