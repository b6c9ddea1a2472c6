//! Plain data types of individual features, which appear in effects and rejections.

use crate::offsets::{LogOffset, StreamOffset};

/// Metadata of a snapshot of an application's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct SnapshotMeta {
    /// The snapshot's random id, which is never 0. The node that received the upload chooses the
    /// id, and the id is part of the snapshot's file name.
    pub id: u64,
    /// The snapshot contains the effects of all records before this offset.
    pub offset: u64,
    /// Size of the application's data in the snapshot.
    pub bytes: u64,
    /// Digest of the snapshot's file, by which a copy can be verified.
    pub digest: u128,
    /// When the snapshot was announced in the log, by the leader's clock, in milliseconds since the
    /// epoch.
    pub timestamp_ms: u64,
}

impl SnapshotMeta {
    /// The field `offset` as a `LogOffset`. The field itself is a `u64`, because this struct is
    /// part of the released API for backups.
    #[must_use]
    pub fn log_offset(&self) -> LogOffset {
        LogOffset(self.offset)
    }
}

/// Why the sequence numbers of a Kafka producer rule out its batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BatchRefusal {
    /// The producer has already started a later epoch.
    OldEpoch {
        /// The producer's current epoch.
        epoch: u64,
    },
    /// An earlier batch is missing.
    Gap {
        /// The sequence number that the producer must send next.
        expected: u32,
        /// The sequence number of the refused batch.
        sent: u32,
    },
    /// The batch is stored, but is no longer among the last five, whose offsets are known.
    Stored {
        /// The offset after the producer's last batch.
        end: StreamOffset,
    },
    /// The producer is unknown, and an earlier batch may be in flight.
    UnknownProducer {
        /// Whether any producer was evicted from the stream.
        has_evicted: bool,
    },
}

/// Why the state of a transactional id of Kafka's protocol rules out a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransactionRefusal {
    /// The producer's epoch is not the current one.
    Fenced,
    /// The transactional id is unknown, or is assigned to a different producer id.
    UnknownProducer,
    /// No transaction is open, or the request tries to commit an aborted transaction or to abort a
    /// committed transaction.
    WrongState,
    /// The transaction's records are being copied to their streams, or the transaction has changed
    /// during the request. A retry may succeed.
    Busy,
    /// The transactional id belongs to another client.
    Foreign,
    /// The members of the consumer group have changed since the request was checked.
    Rebalanced,
}

/// Why a stream rejects an append.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamRefusal {
    /// The stream was closed, and takes no more records.
    Closed,
    /// The producer has already started a later epoch.
    OldEpoch {
        /// The producer's current epoch.
        epoch: u64,
    },
    /// The producer's append is already in the stream.
    Repeated {
        /// The producer's last accepted sequence number in its current epoch.
        sequence: u64,
    },
    /// An earlier append of the producer is missing.
    Gap {
        /// The sequence number that the producer must send next.
        expected: u64,
    },
    /// A new epoch must start with sequence number 0.
    EpochBegins,
    /// The limit of producers per stream is reached.
    TooManyProducers,
    /// The append's ordering key is not greater than that of the previous append.
    Order,
}
