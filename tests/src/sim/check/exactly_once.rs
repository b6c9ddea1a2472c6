//! P7 and P10: the appends of a session are committed at most once and in order, all answers to one
//! append name the same offsets, and a refused append is never committed. Appends with an
//! idempotency key are committed at most once too, in any order.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use graven_frame::{Frame, GroupHeader, Kind};
use graven_replica::append::idempotency_keys::{KEY_MS, has_key};

use super::linearizability::History;
use super::{Checked, violated};

/// Offsets and outcomes of appends.
#[derive(Debug, Default)]
pub struct ExactlyOnce {
    /// First offset by session and sequence number.
    landed: BTreeMap<(u64, u64), u64>,
    /// The idempotency keys of retries that came after the key's expiry, by first offset.
    late_retries: BTreeMap<u64, u64>,
    last_sequence: BTreeMap<u64, u64>,
    refused: BTreeSet<(u64, u64)>,
    /// Timestamp of the last append with each idempotency key.
    keys: BTreeMap<u64, u64>,
    /// The highest sequence number that was acknowledged, by session.
    acknowledged: BTreeMap<u64, u64>,
}

impl ExactlyOnce {
    /// Checks the appends in `frame`, the next committed entry, and adds their offsets to
    /// `history`.
    ///
    /// # Errors
    /// An append was committed before, is out of order, or was refused.
    pub fn committed(&mut self, frame: &Frame, history: &mut History) -> Checked {
        if frame.header().kind != Kind::Records {
            return Ok(());
        }
        let mut first = frame.header().base_offset;
        for group in frame.groups() {
            let Ok(group) = group else {
                return violated("P7", format!("entry {} does not decode: {group:?}", frame.header().index));
            };
            let header = group.header();
            if let (Some(session), Some(sequence)) = (header.session, header.sequence) {
                if has_key(header) {
                    self.landed_by_key(header, first, frame.header().timestamp_ms)?;
                    if let Entry::Vacant(vacant) = self.landed.entry((session, sequence)) {
                        vacant.insert(first);
                        history.append_landed((session, sequence), first);
                    } else {
                        // A retry after its key has expired is a new append.
                        self.late_retries.insert(first, session);
                        history.append_called((u64::MAX, first), 0, header.count.into());
                        history.append_landed((u64::MAX, first), first);
                    }
                    first += u64::from(header.count);
                    continue;
                }
                let last = self.last_sequence.entry(session).or_insert(0);
                if sequence != *last + 1 {
                    return violated(
                        "P7",
                        format!("session {session}: append {sequence} is committed at offset {first}, after {last}"),
                    );
                }
                if self.refused.contains(&(session, sequence)) {
                    return violated(
                        "P10",
                        format!("session {session}: append {sequence} was refused, but is committed at offset {first}"),
                    );
                }
                *last = sequence;
                self.landed.insert((session, sequence), first);
                history.append_landed((session, sequence), first);
            } else if frame.header().has_commands() {
                // The bank checks transactions. Here they only take their place in the history.
                history.append_called((u64::MAX, first), 0, header.count.into());
                history.append_landed((u64::MAX, first), first);
            }
            first += u64::from(header.count);
        }
        Ok(())
    }

    /// Checks an append with an idempotency key, in an entry with the timestamp `now_ms`.
    fn landed_by_key(&mut self, header: &GroupHeader, first: u64, now_ms: u64) -> Checked {
        let Some(key) = header.session else { return Ok(()) };
        // Log time may pass as fast as the clocks of a majority.
        if let Some(before) = self.keys.insert(key, now_ms).filter(|before| now_ms < before.saturating_add(KEY_MS)) {
            let since = now_ms.saturating_sub(before);
            return violated("P7", format!("key {key:x}: committed again at offset {first}, after {since} ms"));
        }
        match header.sequence.is_some_and(|sequence| self.refused.contains(&(key, sequence))) {
            true => violated("P10", format!("key {key:x}: refused, but committed at offset {first}")),
            false => Ok(()),
        }
    }

    /// Checks the acknowledgement of the append with this header at offset `first`.
    ///
    /// # Errors
    /// The append is at another offset, or not committed.
    pub fn acknowledged(&mut self, header: &GroupHeader, first: u64) -> Checked {
        let (Some(session), Some(sequence)) = (header.session, header.sequence) else { return Ok(()) };
        let landed = self.landed.get(&(session, sequence));
        if landed != Some(&first) && self.late_retries.get(&first) != Some(&session) {
            return violated(
                "P7",
                format!(
                    "session {session}: append {sequence} acknowledged at offset {first}, but committed at {landed:?}"
                ),
            );
        }
        let highest = self.acknowledged.entry(session).or_insert(0);
        *highest = sequence.max(*highest);
        Ok(())
    }

    /// The highest sequence number of `session` that was acknowledged.
    #[must_use]
    pub fn last_acknowledged(&self, session: u64) -> u64 {
        self.acknowledged.get(&session).copied().unwrap_or(0)
    }

    /// Notes that the append with this header was refused.
    ///
    /// # Errors
    /// It is committed.
    pub fn refused(&mut self, header: &GroupHeader) -> Checked {
        let (Some(session), Some(sequence)) = (header.session, header.sequence) else { return Ok(()) };
        self.refused.insert((session, sequence));
        match self.landed.get(&(session, sequence)) {
            None => Ok(()),
            Some(first) => violated(
                "P10",
                format!("session {session}: append {sequence} is refused, but committed at offset {first}"),
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use graven_replica::append::idempotency_keys::KEY_BIT;

    use super::super::testing::{frame, group};
    use super::*;

    #[test]
    fn an_append_that_lands_twice_or_too_early_is_seen() {
        let mut once = ExactlyOnce::default();
        once.committed(&frame(None, 1, &[group(9, 1, &["a"])]), &mut History::default()).expect("first append");
        once.committed(&frame(None, 1, &[group(9, 1, &["a"])]), &mut History::default()).expect_err("duplicate");
        once.committed(&frame(None, 1, &[group(9, 3, &["c"])]), &mut History::default()).expect_err("gap");
        once.committed(&frame(None, 1, &[group(9, 2, &["b"])]), &mut History::default()).expect("second append");
    }

    #[test]
    fn a_key_that_lands_twice_is_seen() {
        let mut once = ExactlyOnce::default();
        for key in [7, 5] {
            let append = group(KEY_BIT | key, 1, &["a"]);
            once.committed(&frame(None, 1, &[append]), &mut History::default()).expect("keys have no order");
        }
        let again = group(KEY_BIT | 7, 1, &["a"]);
        once.committed(&frame(None, 1, &[again]), &mut History::default()).expect_err("duplicate");
    }

    #[test]
    fn an_answer_with_other_offsets_is_seen() {
        let mut once = ExactlyOnce::default();
        once.committed(&frame(None, 1, &[group(9, 1, &["a"])]), &mut History::default()).expect("first append");
        once.acknowledged(group(9, 1, &["a"]).header(), 0).expect("correct offset");
        once.acknowledged(group(9, 1, &["a"]).header(), 1).expect_err("wrong offset");
        once.acknowledged(group(9, 2, &["b"]).header(), 1).expect_err("not committed");
    }

    #[test]
    fn a_refused_append_that_lands_is_seen() {
        let mut once = ExactlyOnce::default();
        once.refused(group(9, 1, &["a"]).header()).expect("not committed");
        once.committed(&frame(None, 1, &[group(9, 1, &["a"])]), &mut History::default())
            .expect_err("committed despite the refusal");
        let mut once = ExactlyOnce::default();
        once.committed(&frame(None, 1, &[group(9, 1, &["a"])]), &mut History::default()).expect("first commit");
        once.refused(group(9, 1, &["a"]).header()).expect_err("refused after the commit");
    }
}
