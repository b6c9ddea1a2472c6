//! Readers of a set of streams, which must get its records in the order of the log.

use std::sync::Arc;

use graven_frame::Frame;
use graven_replica::workers::archive::reader::RecordReadError;
use graven_replica::workers::streams::directory::Entries;
use graven_replica::workers::streams::set::{Joined, Misses, SetCursor};
use graven_replica::{LogOffset, StreamOffset};

use crate::check::{Checked, violated};
use crate::cluster::Cluster;
use crate::streams::NAMES;

impl Cluster {
    /// Reads on `node` from a position that follows from `random`: all streams as for a prefix, or
    /// one as a topic, which includes the records that a fork has inherited.
    pub(crate) fn read_set(&self, node: u64, random: u64) -> Checked {
        let Some(process) = self.node(node).process.as_ref().filter(|it| !it.replica.view().diverged) else {
            return Ok(());
        };
        let (view, topic) = (process.replica.view(), NAMES.get((random % 12) as usize));
        // Every fourth position may lie before the log's first offset.
        let lowest = if (random / 12).is_multiple_of(4) { 0 } else { view.first_offset };
        let from = lowest + random / 48 % (view.next_offset.saturating_sub(lowest) + 1);
        let names = NAMES.iter().filter(|name| topic.is_none_or(|topic| topic == *name));
        let rows = names.filter_map(|name| process.replica.streams().named(name)).filter(|it| !it.info.is_dropped);
        let members: Vec<Joined> = rows
            .map(|stream| {
                let min_offset =
                    stream.info.source.filter(|_| topic.is_none()).map_or(0, |source| source.next_offset());
                Joined {
                    stream: Arc::clone(stream),
                    min_offset: StreamOffset(min_offset),
                    misses: Misses::FromPosition,
                }
            })
            .collect();
        let mut cursor = SetCursor::new(LogOffset(from));
        let mut got = Vec::new();
        let mut told = Vec::new();
        let log_first = LogOffset(view.first_offset);
        let horizon = LogOffset(view.next_offset);
        cursor.update(members.clone(), horizon);
        while cursor.next_offset() < horizon {
            let frames = match cursor.read(&mut Entries::new(&process.records, log_first), horizon, 2048) {
                Ok(frames) => frames,
                Err(error) => return self.excuse(node, &error),
            };
            told.extend(std::iter::from_fn(|| cursor.take_loss()).map(|loss| loss.stream));
            got.extend(frames.iter().flat_map(Frame::records).flatten().map(|(at, record)| (at, record.payload())));
        }
        let mut wanted = Vec::new();
        for Joined { stream, min_offset, .. } in &members {
            let is_trimmed = |number: u64, at: u64| number < stream.first_offset().0 || at < view.first_offset;
            let mut has_lost = false;
            let records = (0..stream.info.next_offset).zip(self.checkers.streams.records(stream.info.id));
            for (number, (at, payload)) in records.filter(|(number, (at, _))| *number >= min_offset.0 && *at >= from) {
                has_lost |= is_trimmed(number, at);
                if self.checkers.streams.may_lack(stream.info.id, number) && got.iter().all(|(own, _)| *own != at) {
                    continue;
                }
                if !is_trimmed(number, at) {
                    wanted.push((at, payload.clone()));
                } else if !told.contains(&stream.info.name) {
                    let name = &stream.info.name;
                    return violated("P4", format!("a set from {from} on node {node} skips record {number} of {name}"));
                }
            }

            // The manual allows a needless report for forks and for compacted streams.
            let is_exact = stream.info.source.is_none() && !stream.may_have_gaps();
            if is_exact && !has_lost && told.contains(&stream.info.name) {
                let name = &stream.info.name;
                return violated("P4", format!("a set from {from} on node {node} reports a false loss in {name}"));
            }
        }
        wanted.sort();
        if got == wanted {
            return Ok(());
        }
        let offsets = |records: &[(u64, _)]| records.iter().map(|(at, _)| *at).collect::<Vec<_>>();
        violated(
            "P4",
            format!("a set from {from} on node {node} gives {:?}, not {:?}", offsets(&got), offsets(&wanted)),
        )
    }

    /// Accepts a failed read only on a node that is damaged, or may lack archive files.
    fn excuse(&self, node: u64, error: &RecordReadError) -> Checked {
        if self.damaged.as_ref().is_some_and(|it| it.is(node)) || self.may_lack_records(node, error) {
            return Ok(());
        }
        violated("P4", format!("node {node} cannot read a set of streams: {error:?}"))
    }
}
