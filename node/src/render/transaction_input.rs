//! A parsed transaction, and the placement of its records in the partitions of topics.

use std::collections::BTreeMap;

use graven_net::wall_clock::now_ms;
use graven_protocol::partitioner::partition_for_key;
use graven_protocol::record_fields::RecordFields;
use graven_protocol::scheduled::Placement;
use graven_protocol::topics::partition_name;
use graven_protocol::transactions::{Line, TRANSACTION_NAMES_MAX};
use graven_protocol::{ErrorCode, Failure};

/// The lines of a transaction, each with at most one record.
#[derive(Debug)]
pub struct TransactionInput(pub(super) Vec<InputLine>);

#[derive(Debug)]
pub(super) struct InputLine {
    pub(super) number: u32,
    pub(super) line: Line,
    /// How the line's record is assigned to a partition: `ByKey` if the line has the field `topic`.
    pub(super) placement: Placement,
}

/// A transaction that is ready to be committed.
#[derive(Debug, Default)]
pub struct PlacedTransaction {
    pub lines: Vec<(u32, Line)>,
    /// A warning that a record with a key goes to partition 0, because the transaction's input
    /// names a topic as if it were a plain stream.
    pub warning: Option<String>,
}

impl TransactionInput {
    /// The streams and topics for which [`TransactionInput::place`] must know the number of
    /// partitions. For a name with `Placement::Stream`, a stale number is fine. It only decides
    /// whether to warn that a record with a key goes to partition 0.
    ///
    /// # Errors
    /// `too_large`, if there are more names than a transaction may have.
    pub fn names(&self) -> Result<BTreeMap<String, Placement>, Failure> {
        let mut names = BTreeMap::new();
        for input in &self.0 {
            let (Line::Stream { name, .. } | Line::Schedule { name, .. }) = &input.line else { continue };
            if input.placement == Placement::ByKey {
                names.insert(name.clone(), Placement::ByKey);
            } else if key_of(&input.line).is_some() {
                names.entry(name.clone()).or_insert(Placement::Stream);
            }

            if names.len() > TRANSACTION_NAMES_MAX {
                let message = format!("a transaction names at most {TRANSACTION_NAMES_MAX} streams and topics");
                let failure =
                    Failure::refused(ErrorCode::TooLarge, message).with("limit", TRANSACTION_NAMES_MAX as u64);
                return Err(failure.at_line(input.number));
            }
        }
        Ok(names)
    }

    /// Chooses each record's partition, and merges the input lines that schedule records into one.
    ///
    /// A stream or topic that is missing from `partitions` keeps its name. The leader then reports
    /// the unknown name, unless the transaction is a retry of a committed one.
    #[must_use]
    pub fn place(self, partitions: &BTreeMap<String, u32>) -> PlacedTransaction {
        let keyless = now_ms() as u32;
        let mut placed = PlacedTransaction::default();
        let mut first_schedule: Option<usize> = None;

        for InputLine { number, mut line, placement } in self.0 {
            let key = key_of(&line);
            // A scheduled record gets its partition when it is due.
            let is_scheduled = matches!(line, Line::Schedule { .. });
            if let Line::Stream { name, .. } | Line::Schedule { name, .. } = &mut line
                && let Some(&count @ 2..) = partitions.get(name)
            {
                if placement == Placement::Stream && key.is_some() {
                    placed.warning = Some(only_partition_zero(name, count));
                } else if placement == Placement::ByKey && !is_scheduled {
                    *name = partition_name(name, key.map_or(keyless % count, |key| partition_for_key(&key, count)));
                }
            }

            if let Some(at) = first_schedule
                && maybe_join(&mut placed.lines[at].1, &line)
            {
                continue;
            }
            if is_scheduled {
                first_schedule.get_or_insert(placed.lines.len());
            }
            placed.lines.push((number, line));
        }
        placed
    }
}

/// The warning for a request that addresses a topic with `count` partitions as a plain stream. The
/// text contains only ASCII.
#[must_use]
pub fn only_partition_zero(name: &str, count: u32) -> String {
    format!("the stream \"{}\" is only partition 0 of {count}; name it as a topic to use all", name.escape_default())
}

fn key_of(line: &Line) -> Option<Vec<u8>> {
    let (Line::Stream { records, .. } | Line::Schedule { records, .. }) = line else { return None };
    let (meta, _) = records.iter().next()??;
    RecordFields::of(meta).key.map(Into::into)
}

/// Adds the records of `next` to `first`, if both lines schedule records for the same target and
/// time. Returns whether it did.
fn maybe_join(first: &mut Line, next: &Line) -> bool {
    let Line::Schedule { name, placement, due, records } = first else { return false };
    let Line::Schedule { name: next_name, placement: next_placement, due: next_due, records: more } = next else {
        return false;
    };
    if name != next_name || placement != next_placement || due != next_due {
        return false;
    }

    for (meta, payload) in more.iter().flatten() {
        records.push(meta, payload);
    }
    true
}
