//! Compares a [receipt](graven_protocol::receipts) with a copy of the log: a node's or a
//! backup's.

use data_encoding::HEXLOWER;
use graven_frame::{Frame, Group};
use graven_protocol::receipts::{Finding, Receipt};
use graven_protocol::streams::StreamHead;
use graven_protocol::topics::split_partition;
use graven_raft::Index;
use graven_replica::features::audit::table::Audit;
use graven_replica::features::streams::table::{Streams, stream_of};
use graven_replica::workers::archive::file::FEATURE_COMPACTED;
use graven_replica::{LogOffset, StreamOffset};
use ring::digest::{SHA256, digest};

/// The committed part of a node's or a backup's log, against which a receipt is checked.
pub struct LogCopy<'a> {
    /// Index, term and timestamp of the last entry.
    pub last: (Index, u64, u64),
    pub first_offset: LogOffset,
    /// The offset up to which the log is archived. Below this offset, the log lacks the records
    /// that streams have trimmed or compacted.
    pub archived: LogOffset,
    pub streams: &'a Streams,
    pub audit: &'a Audit,
}

/// The contents of a receipt for some records of one append, as computed from the log entry that
/// holds the records.
#[derive(Debug)]
pub struct Statement {
    /// The receipt, with its cluster and node fields left empty.
    pub(crate) receipt: Receipt,
    stream_id: Option<u64>,
}

/// Iterates over the appends in a log entry. Each item has the log offset of the append's first
/// record, the append itself, and, for an append to a stream, the stream's id and header.
pub(crate) fn appends(frame: &Frame) -> impl Iterator<Item = (LogOffset, Group, Option<(u64, StreamHead)>)> {
    frame.groups().map_while(Result::ok).scan(LogOffset(frame.header().base_offset), |next, group| {
        let first = std::mem::replace(next, *next + u64::from(group.header().count));
        let head = group.records().next().and_then(|record| StreamHead::decode(&record.meta())).map(|(head, _)| head);
        let stream = stream_of(group.header().fence).zip(head);
        Some((first, group, stream))
    })
}

impl Statement {
    /// Computes the receipt contents for `count` records starting at `log_offset`. Returns `None`
    /// unless a single append in `frame` contains all these records.
    pub fn of(frame: &Frame, log_offset: LogOffset, count: u64) -> Option<Statement> {
        let end = log_offset.checked_add(count).filter(|_| count > 0)?;
        let (first, group, stream) = appends(frame)
            .find(|(first, group, _)| *first <= log_offset && end <= *first + u64::from(group.header().count))?;

        let header = frame.header();
        let skipped = log_offset - first;
        let records = group.records().skip(skipped as usize).take(count as usize);
        let receipt = Receipt {
            stream: stream.as_ref().map(|(_, head)| head.name.clone()),
            offset: stream.as_ref().map_or(log_offset.0, |(_, head)| head.number + skipped),
            log_offset: log_offset.0,
            index: header.index,
            term: header.term,
            time: header.timestamp_ms,
            chain: format!("{:016x}", header.chain.0),
            records: records.map(|record| HEXLOWER.encode(digest(&SHA256, &record.payload()).as_ref())).collect(),
            ..Receipt::default()
        };
        Some(Statement { receipt, stream_id: stream.map(|(id, _)| id) })
    }

    /// Computes what a receipt for `count` records at `log_offset` should say, from the log entry
    /// `frame`; see [`LogCopy::compare`]. Returns `None` if compaction may have removed some of
    /// these records. Returns `Some(None)` if the entry is complete but has no such append.
    pub fn about(frame: &Frame, log_offset: LogOffset, count: u64) -> Option<Option<Statement>> {
        let is_partial = frame.header().optional_features & FEATURE_COMPACTED > 0;
        Some(Statement::of(frame, log_offset, count)).filter(|statement| statement.is_some() || !is_partial)
    }

    /// Names the first field in which the receipt `claimed` differs from the values computed from
    /// the log. `None` if they agree.
    fn difference(&self, claimed: &Receipt) -> Option<&'static str> {
        let found = &self.receipt;
        if (&found.records, &found.stream, found.offset) != (&claimed.records, &claimed.stream, claimed.offset) {
            Some("has other records")
        } else if (found.term, found.time) != (claimed.term, claimed.time) {
            Some("was written at another time")
        } else {
            (found.chain != claimed.chain).then_some("has these records, but the log up to it differs")
        }
    }
}

impl LogCopy<'_> {
    /// Checks a receipt, a signed statement that an append is in the log, against this log copy.
    ///
    /// `entry` is what the receipt should say, according to the log entry at the receipt's index.
    /// It is `None` if this copy lacks that entry, and `Some(None)` if the entry has no such
    /// append.
    pub fn compare(&self, receipt: &Receipt, entry: Option<&Option<Statement>>) -> Finding {
        let index = Index(receipt.index);
        let (last_index, last_term, last_ms) = self.last;
        if last_index < index {
            // Terms and timestamps never decrease along a log.
            if last_term > receipt.term || last_ms > receipt.time {
                return Finding::Contradicted(format!("its log went on without entry {index}"));
            }
            return Finding::EndsBefore(last_index.0);
        }

        let log_offset = LogOffset(receipt.log_offset);
        let is_trimmed = log_offset < self.first_offset;
        let found = match entry {
            Some(Some(found)) => found,
            None if is_trimmed || (receipt.stream.is_some() && log_offset < self.archived) => {
                return self.removed(receipt);
            }
            _ => return Finding::Contradicted(format!("its entry {index} does not have such records")),
        };
        if let Some(difference) = found.difference(receipt) {
            return Finding::Contradicted(format!("its entry {index} {difference}"));
        }

        let is_kept = |id| {
            self.streams
                .get(id)
                .is_some_and(|stream| !stream.info.is_dropped && stream.first_offset() <= StreamOffset(receipt.offset))
        };
        if is_trimmed || !found.stream_id.is_none_or(is_kept) { self.removed(receipt) } else { Finding::Confirmed }
    }

    fn removed(&self, receipt: &Receipt) -> Finding {
        let stream = receipt.stream.as_deref();
        let find = |stream| {
            self.audit.after(receipt.index).find(move |event| {
                event.removed.is_some_and(|removed| {
                    removed.covers(None, receipt.log_offset) || removed.covers(stream, receipt.offset)
                })
            })
        };

        // The audit event of a dropped topic names only the topic's partition 0.
        let topic = stream.map(|name| split_partition(name).0);
        let event = find(stream).or_else(|| find(topic).filter(|event| event.what == "drop"));
        Finding::Removed(event.cloned())
    }
}
