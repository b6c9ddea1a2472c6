//! Lists the *holds*: the reasons why data stays on this node's disk, each with a remedy.
//!
//! Sizes are estimated from the tables and the checkpoints, without reading the log. The size of a
//! range of the log is accurate to about a segment.

use std::cmp::Reverse;

use graven_protocol::space::Hold;

use super::account::unsigned;
use crate::disk::found::Kept;
use crate::replica::Replica;
use crate::scheduled::target_of;
use crate::snapshots::files::needed_by_snapshot;
use crate::streams::table::Stream;
use crate::streams::usage::kept_for_forks;

impl Replica {
    /// The largest holds, largest first. Takes time in proportion to the number of streams.
    #[must_use]
    pub fn holds(&self) -> Vec<Hold> {
        let mut holds = self.holds_of_the_log();
        holds.extend(self.holds_of_records());
        holds.push(hold("checkpoints", "keys, streams and cursors", self.checkpoints.bytes_on_disk(), CHECKPOINTS));
        holds.push(hold("readers", "deleted segments", self.ctx.space.disk.unlinked, READERS));

        holds.retain(|hold| hold.bytes > 0);
        holds.sort_by_key(|hold| Reverse(hold.bytes));
        holds.truncate(HOLDS_MAX);
        holds
    }

    /// The holds that keep everything after some point of the log, whether it is live or not.
    fn holds_of_the_log(&self) -> Vec<Hold> {
        let mut holds = Vec::new();

        let ids = self.transactional_ids();
        if let Some((id, _)) = ids.holder()
            && let Some(index) = ids.first_needed()
        {
            holds.push(hold("transaction", id, self.log_after(|kept| kept.index < index), TRANSACTION));
        }

        let oldest = needed_by_snapshot(&self.tables);
        for (name, named) in self.names().iter() {
            let files: u64 = [named.current, named.offered].iter().flatten().map(|snapshot| snapshot.bytes).sum();
            let log = oldest.as_ref().filter(|(oldest, _)| oldest == name).map_or(0, |(_, from)| self.data_from(*from));
            holds.push(hold("snapshot", name, files + log, SNAPSHOT));
        }

        if let Some(uploads) = self.checkpoints.hold {
            let is_late = self.checkpoints.kept.iter().any(|kept| kept.index > uploads.after);
            let log = if is_late { self.log_after(|kept| kept.index <= uploads.after) } else { 0 };
            let files = self.archive().files.iter().filter(|file| self.archive().home_of(file).is_none());
            holds.push(hold("bucket", "not uploaded yet", log + files.map(|file| file.bytes).sum::<u64>(), BUCKET));
        }

        for (node, index) in self.pins.iter() {
            let Some(member) = self.members().and_then(|members| members.by_id(node.0)) else { continue };
            holds.push(hold("follower", &member.name, self.log_after(|kept| kept.index <= index), FOLLOWER));
        }
        holds
    }

    /// The largest streams, and the rest of the log and the archive.
    fn holds_of_records(&self) -> Vec<Hold> {
        let log_first = self.tables.trims.visible().first_offset;
        let existing = self.streams().all().filter(|stream| !stream.info.is_dropped);
        let own = existing.map(|stream| KeptRecords { stream, bytes: stream.kept_bytes(), is_for_forks: false });
        let inherited =
            kept_for_forks(self.streams()).map(|(stream, bytes)| KeptRecords { stream, bytes, is_for_forks: true });
        let mut streams = Vec::from_iter(own.chain(inherited).map(|records| records.after_log_trim(log_first)));

        let in_streams: u64 = streams.iter().map(|records| records.bytes).sum();
        if streams.len() > HOLDS_MAX {
            streams.select_nth_unstable_by_key(HOLDS_MAX, |records| Reverse(records.bytes));
            streams.truncate(HOLDS_MAX);
        }

        // Assume that all records are compressed and moved to the bucket alike.
        let log = unsigned(self.ctx.space.disk.log);
        let unarchived = self.log_after(|kept| kept.next_offset <= self.archive().front);
        let raw = (unarchived + self.archive().raw_bytes()).max(in_streams).max(1);
        let on_disk = |bytes: u64| {
            let stored = u128::from(bytes) * u128::from(log + self.ctx.space.archive_bytes) / u128::from(raw);
            (stored as u64).min(bytes)
        };

        let mut holds = Vec::from_iter(streams.iter().map(|records| self.hold_of(records, on_disk(records.bytes))));
        let remedy = if self.ctx.config.state_machine { STATE_MACHINE } else { LOG };
        holds.push(hold("log", "records outside of streams, and dead bytes", on_disk(raw - in_streams), remedy));
        holds
    }

    fn hold_of(&self, records: &KeptRecords<'_>, bytes: u64) -> Hold {
        let stream = records.stream;
        let name = &stream.info.name;
        let slowest = self.stream_cursors().of_stream(stream.info.id, "").min_by_key(|(_, cursor)| cursor.offset());

        if let Some(target) = target_of(name).and_then(|id| self.streams().get(id)) {
            hold("scheduled", &target.info.name, bytes, SCHEDULED)
        } else if records.is_for_forks {
            hold("forks", &format!("forks of {name}"), bytes, FORKS)
        } else if let Some((cursor, _)) = slowest.filter(|_| stream.is_kept_until_read()) {
            hold("cursor", &format!("{cursor} of {name}"), bytes, CURSOR)
        } else if stream.is_kept_until_read() {
            hold("stream", name, bytes, UNREAD)
        } else if stream.is_compacted() {
            hold("stream", name, bytes, COMPACTED)
        } else {
            hold("stream", name, bytes, STREAM)
        }
    }

    /// The size of the log after the last checkpoint for which `is_before` returns true.
    fn log_after(&self, is_before: impl Fn(&Kept) -> bool) -> u64 {
        let kept = &self.checkpoints.kept;
        let log = unsigned(self.ctx.space.disk.log);
        let later = kept.iter().filter(|kept| !is_before(kept)).count();
        if later == kept.len() {
            return log;
        }

        let newest = self.checkpoints.grown.min(log);
        newest + (log - newest) / kept.len() as u64 * later as u64
    }

    /// The size of the log and the archive from `offset` on.
    fn data_from(&self, offset: u64) -> u64 {
        let files = self.archive().files.iter().filter(|file| file.next_offset > offset);
        let archived = files.map(|file| file.bytes).sum::<u64>().min(self.ctx.space.archive_bytes);
        archived + self.log_after(|kept| kept.next_offset <= offset)
    }
}

/// The records of one stream that either the stream itself or only its forks keep on the disk.
struct KeptRecords<'a> {
    stream: &'a Stream,
    /// The size of the records before compression.
    bytes: u64,
    /// Whether the stream has trimmed or dropped them, so that only its forks return them.
    is_for_forks: bool,
}

impl KeptRecords<'_> {
    /// Leaves out the records before the log offset `log_first`. A trim of the log does not update
    /// a stream's size, so assume that its records are spread evenly.
    fn after_log_trim(mut self, log_first: u64) -> Self {
        let begins = self.stream.mark().place.saturating_sub(1);
        if begins < log_first {
            let left = self.stream.newest().saturating_sub(log_first);
            let all = self.stream.newest().saturating_sub(begins).max(1);
            self.bytes = (u128::from(self.bytes) * u128::from(left) / u128::from(all)) as u64;
        }
        self
    }
}

fn hold(kind: &str, name: &str, bytes: u64, remedy: &str) -> Hold {
    Hold { kind: kind.to_owned(), name: name.to_owned(), bytes, remedy: remedy.to_owned() }
}

const HOLDS_MAX: usize = 20;

const BUCKET: &str = "wait for the uploads, or mend what `graven bucket status` reports";
const CHECKPOINTS: &str = "`graven archive now` frees all but the newest; deleting unused keys shrinks that one";
const COMPACTED: &str =
    "`graven archive now` compacts it, except for min.compaction.lag.ms; else enlarge the disks, or write tombstones";
const CURSOR: &str = "let its consumer catch up; if nobody needs the records, `graven cursor set` skips them";
const FOLLOWER: &str = "wait until the node has caught up";
const FORKS: &str = "enlarge the disks, or delete the forks of this stream with `graven stream drop`";
const LOG: &str = "`graven archive now` frees the dead bytes; else enlarge the disks, or delete old records with \
    [retention] or `graven trim`";
const READERS: &str = "wait: readers that have stalled are disconnected within a minute";
const SCHEDULED: &str = "wait until the records are due, or enlarge the disks; `graven stream drop` deletes them";
const SNAPSHOT: &str = "store a newer snapshot under its name, or delete it with `graven snapshot drop`";
const STATE_MACHINE: &str = "let the program take snapshots more often, or enlarge the disks";
const STREAM: &str =
    "enlarge the disks, or delete old records with `graven stream set`, `stream trim` or `stream drop`";
const TRANSACTION: &str = "let its Kafka producer commit or abort, or wait for its timeout";
const UNREAD: &str = "start a consumer with a cursor, or delete old records with `graven stream trim`";
