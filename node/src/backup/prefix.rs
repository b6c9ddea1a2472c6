//! Point-in-time restore: the part of a backup up to an offset or time.

use std::collections::BTreeSet;
use std::ops::Range;

use graven_frame::{Body, Chain, Frame, Group, GroupBuilder, GroupHeader, GroupHeaderSpec, HeaderSpec};
use graven_net::tls::UnixTime;
use graven_protocol::inventory::rebuilds_machine;
use graven_protocol::streams::StreamHead;
use graven_raft::Index;
use graven_replica::LogOffset;
use graven_replica::features::replay::{ReplayedState, Undone};
use graven_replica::features::streams::table::stream_of;
use graven_replica::workers::archive::reach::Reach;

use super::{Backup, BackupError, SnapshotFile};

/// Where a point-in-time restore stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Until {
    /// Stop before the record with this offset.
    Offset(u64),
    /// Stop before the first entry with a timestamp at or after this time, in milliseconds since
    /// 1970.
    Time(u64),
}

/// The part of a backup that a point-in-time restore keeps, and the state after replaying it.
#[derive(Debug)]
pub struct Prefix {
    /// The replicated state after the last log entry that is restored.
    #[doc(hidden)]
    pub state: ReplayedState,
    pub(crate) entries: Entries,
    /// Set if the backup lacks some records that were still readable at the restore point. The
    /// value is the offset of the first record that the backup has.
    #[doc(hidden)]
    pub lacks_before: Option<u64>,
}

#[derive(Debug)]
pub(crate) struct Entries {
    /// The index of the last entry that is restored in full.
    last: Index,
    /// If the restore point lies within a log entry, this is that entry, shortened to the records
    /// before the restore point.
    partial: Option<Frame>,
}

impl Prefix {
    /// Selects the whole backup for restoring. `state` is the result of [`Backup::verify`].
    #[must_use]
    pub fn whole(backup: &Backup, state: ReplayedState) -> Prefix {
        let last = Index(backup.manifest().last_index);
        Prefix { state, entries: Entries { last, partial: None }, lacks_before: None }
    }

    /// Selects the entries before `until` for restoring. The backup must have been verified.
    ///
    /// If `until` splits the records of one append call, the records before `until` are included.
    /// If `until` splits a transaction, the restored part ends before the transaction.
    ///
    /// # Errors
    /// [`BackupError::Until`]: the backup does not cover that time or offset. Also the errors of
    /// [`Backup::frames`].
    pub fn until(backup: &Backup, until: Until) -> Result<Prefix, BackupError> {
        let manifest = backup.manifest();
        let refused = |why: String| BackupError::Until { dir: backup.dir().to_owned(), why };
        match until {
            Until::Offset(offset) if offset > manifest.next_offset => {
                return Err(refused(format!("its next record would get offset {}", manifest.next_offset)));
            }
            Until::Time(time) if time > manifest.created_ms => {
                return Err(refused("it was made before that time".to_owned()));
            }
            _ => {}
        }

        let checkpoint = backup.checkpoint()?;
        let mut state = ReplayedState::new(checkpoint.as_ref()).map_err(source)?;
        let base = *state.at();
        let begins_later = match until {
            Until::Offset(offset) => offset < base.next_offset,
            Until::Time(time) => checkpoint.is_some() && time <= base.timestamp_ms,
        };
        if begins_later {
            check_archive(backup, Index(base.index))?;
            return Err(refused(format!("its log begins later, with offset {}", base.next_offset)));
        }

        let partial = replay_until(backup, until, &mut state)?;
        let last = Index(state.at().index);
        check_archive(backup, last)?;
        if let Some(frame) = &partial {
            state.push(frame).map_err(source)?;
        }

        if state.lacks_batches_up_to(base.index) {
            return Err(refused("a Kafka transaction from before its log was being committed just then".to_owned()));
        }
        if state.members().is_none() {
            return Err(refused("the cluster did not exist yet".to_owned()));
        }
        // Refuse a restore point before the embedded state machine's snapshot if the log is
        // trimmed. The state machine could neither use the snapshot nor replay from offset 0.
        if let Some(file) = manifest.state.as_ref().filter(|file| file.offset > state.at().next_offset)
            && !rebuilds_machine(None, state.first_offset().max(base.next_offset))
        {
            return Err(refused(format!("state machines can continue from offset {} on only", file.offset)));
        }

        let lacks_records = base.next_offset > state.first_offset() && manifest.archive.is_none();
        let lacks_before = lacks_records.then_some(base.next_offset);
        Ok(Prefix { state, entries: Entries { last, partial }, lacks_before })
    }

    /// The offsets of the records that will be readable after the restore.
    #[must_use]
    pub fn offsets(&self) -> Range<u64> {
        self.lacks_before.unwrap_or(self.state.first_offset())..self.state.at().next_offset
    }

    /// Copies later token revocations and the highest fencing token into the restored state, so
    /// that the restore does not give revoked access back. `whole` is the state at the end of the
    /// backup.
    ///
    /// Returns the irreversible changes made after the restore point: revoked tokens, a raised
    /// fencing token, trims and dropped streams.
    pub fn keep_prohibitions(&mut self, whole: &ReplayedState) -> Undone {
        self.state.keep_prohibitions(whole)
    }

    /// Names of the access tokens that are valid at the restore point and were not revoked later.
    #[must_use]
    pub fn tokens(&self, undone: &Undone) -> Vec<String> {
        self.state.tokens().into_iter().filter(|name| !undone.revoked.contains(name)).collect()
    }

    /// Names of the snapshots that existed at the restore point, but are not in the backup. They
    /// were replaced or deleted later, and a backup keeps only the snapshots of its final state.
    #[must_use]
    pub fn missing_snapshots(&self, backup: &Backup) -> Vec<String> {
        let held: BTreeSet<u64> = backup.manifest().snapshots.iter().map(SnapshotFile::id).collect();
        let named = self.state.snapshots().into_iter();
        named.filter(|(_, meta)| !held.contains(&meta.id)).map(|(name, _)| name).collect()
    }
}

impl Entries {
    /// The log entries to restore, in order, each verified before it is returned.
    pub(crate) fn frames<'a>(&self, backup: &'a Backup) -> impl Iterator<Item = Result<Frame, BackupError>> + use<'a> {
        let last = self.last;
        let is_whole = move |frame: &Result<Frame, BackupError>| {
            frame.as_ref().map_or(true, |frame| Index(frame.header().index) <= last)
        };
        backup.frames().take_while(is_whole).chain(self.partial.clone().map(Ok))
    }
}

/// Applies the whole entries before `until` to `state`. If `until` lies within an entry, returns
/// that entry, shortened to the records before `until`.
fn replay_until(backup: &Backup, until: Until, state: &mut ReplayedState) -> Result<Option<Frame>, BackupError> {
    for frame in backup.frames() {
        let frame = frame?;
        let header = frame.header();
        let kept = match until {
            Until::Time(time) if header.timestamp_ms >= time => 0,
            // A transaction is restored whole or not at all.
            Until::Offset(offset) if header.next_offset() > offset && header.has_commands() => 0,
            Until::Offset(offset) if header.next_offset() > offset => offset - header.base_offset,
            _ => {
                state.push(&frame).map_err(source)?;
                continue;
            }
        };
        return (kept > 0).then(|| first_records(&frame, kept, state.at().chain)).transpose();
    }
    Ok(None)
}

/// Checks that the restore can stop at entry `after`. Fails if the backup's archive depends on a
/// later entry. That is the case if the archive holds the later entry's records, or if the later
/// entry trimmed or dropped records that the archive may lack.
fn check_archive(backup: &Backup, after: Index) -> Result<(), BackupError> {
    let Some(list) = &backup.manifest().archive else { return Ok(()) };
    let as_of = list.as_of();

    let mut reach = Reach::new(list, LogOffset(backup.manifest().first_offset));
    let mut found = None;
    for frame in backup.frames().take_while(|_| after < as_of) {
        let frame = frame?;
        let is_needed = reach.needs(&frame);
        match Index(frame.header().index) {
            index if index > as_of => break,
            index if index > after && is_needed => found = Some(*frame.header()),
            _ => {}
        }
    }

    let Some(needed) = found else { return Ok(()) };
    let offset = needed.next_offset();
    let time = UnixTime((needed.timestamp_ms / 1000 + 1) as i64);
    let why = format!(
        "its log was archived after that; the earliest moment is offset {offset}, or @{time}; use an older backup"
    );
    Err(BackupError::Until { dir: backup.dir().to_owned(), why })
}

/// Returns a copy of the entry with only its first `count` records. `before` is the running hash of
/// the log up to the previous entry.
fn first_records(frame: &Frame, count: u64, before: Chain) -> Result<Frame, BackupError> {
    let mut left = count as usize;
    let mut chunks = Vec::new();
    for group in frame.groups() {
        let group = group.map_err(source)?;
        let body = match group.records().len() {
            _ if left == 0 => break,
            all if all <= left => group.body().clone(),
            _ => first_of_group(&group, left)?,
        };
        left = left.saturating_sub(group.records().len());
        chunks.extend(body.chunks().iter().cloned());
    }

    let body = Body::from_chunks(chunks);
    let header = frame.header();
    let spec = HeaderSpec {
        kind: header.kind,
        term: header.term,
        index: header.index,
        base_offset: header.base_offset,
        // The cast is safe: `count` is less than the entry's original record count, a `u32`.
        count: count as u32,
        timestamp_ms: header.timestamp_ms,
    };
    let crc = body.crc();
    Ok(Frame::seal(spec, before, body, crc))
}

/// Re-encodes an append call with only its first `count` records. If the call closed a stream, the
/// shortened call leaves the stream open, because the call's last record is cut off.
fn first_of_group(group: &Group, count: usize) -> Result<Body, BackupError> {
    let GroupHeader { session, sequence, expected_offset, fence, .. } = *group.header();
    let mut builder = GroupBuilder::new();
    for (number, record) in group.records().take(count).enumerate() {
        let mut meta = record.meta();
        if number == 0
            && stream_of(fence).is_some()
            && let Some((head, len)) = StreamHead::decode(&meta)
        {
            let mut open = StreamHead { closes: false, ..head }.encode();
            if let Some(highest_ms) = StreamHead::highest_timestamp(&meta) {
                StreamHead::set_highest_timestamp(&mut open, highest_ms);
            }
            if let Some(count) = StreamHead::previous_count(&meta) {
                StreamHead::set_previous_count(&mut open, count);
            }
            meta = [&open, &meta[len..]].concat().into();
        }
        builder.push(&meta, &record.payload()).map_err(source)?;
    }
    Ok(builder.finish(GroupHeaderSpec { session, sequence, expected_offset, fence }).body().clone())
}

fn source(cause: impl std::fmt::Display) -> BackupError {
    BackupError::Source(cause.to_string())
}

#[cfg(test)]
mod tests {
    use graven_protocol::streams::STREAM_BIT;

    use super::*;

    #[test]
    fn a_stream_that_was_closed_behind_the_end_is_open() {
        let head = StreamHead { name: "orders".to_owned(), closes: true, number: 7, ..StreamHead::default() };
        let mut builder = GroupBuilder::new();
        let mut meta = [head.encode(), b"own".to_vec()].concat();
        StreamHead::set_highest_timestamp(&mut meta, 77);
        builder.push(&meta, b"one").expect("small");
        builder.push(b"", b"two").expect("small");
        let group = builder.finish(GroupHeaderSpec { fence: Some(STREAM_BIT | 5), ..GroupHeaderSpec::default() });
        let first = Group::parse(first_of_group(&group, 1).expect("a group")).expect("a group");
        let records: Vec<_> = first.records().collect();
        let (open, len) = StreamHead::decode(&records[0].meta()).expect("a head");
        assert_eq!(
            (records.len(), &records[0].payload()[..], &records[0].meta()[len..]),
            (1, &b"one"[..], &b"own"[..])
        );
        assert_eq!(open, StreamHead { closes: false, ..head });
        assert_eq!(StreamHead::highest_timestamp(&records[0].meta()), Some(77));
        assert_eq!(first.header().fence, group.header().fence);
    }
}
