//! P4: a subscriber receives every record once and in order, whichever nodes it reads from.

use graven_frame::Frame;

use super::records::Records;
use super::{Checked, violated};

/// The next offset of each subscriber.
#[derive(Debug)]
pub struct Subscriptions {
    next: Vec<u64>,
    /// Number of delivered records.
    pub checked: u64,
}

impl Subscriptions {
    /// A checker for `readers` subscribers, which begin at offset 0.
    #[must_use]
    pub fn new(readers: usize) -> Subscriptions {
        Subscriptions { next: vec![0; readers], checked: 0 }
    }

    /// The next offset of `reader`.
    #[must_use]
    pub fn next(&self, reader: usize) -> u64 {
        self.next[reader]
    }

    /// Checks a frame that `reader` received. Like a client, a reader drops the records that it
    /// already has; a frame may begin with such records.
    ///
    /// # Errors
    /// A record is missing, or differs from the committed one.
    pub fn delivered(&mut self, reader: usize, frame: &Frame, records: &Records) -> Checked {
        let next = self.next[reader];
        let (base, end) = (frame.header().base_offset, frame.next_offset());
        if base > next || end <= next {
            return violated("P4", format!("reader {reader} waits for offset {next}, but gets {base} to {end}"));
        }
        for record in frame.records() {
            let Ok((offset, record)) = record else {
                return violated("P4", format!("reader {reader} gets an invalid frame: {record:?}"));
            };
            records.holds_in(frame, offset, &record.meta(), &record.payload())?;
        }
        self.checked += end - next;
        self.next[reader] = end;
        Ok(())
    }

    /// Checks a message to `reader`: the records in `gap` were trimmed. The log began at `first`.
    /// The reader continues after the gap.
    ///
    /// # Errors
    /// The records were not trimmed, or the gap does not begin at the reader's next offset.
    pub fn trimmed(&mut self, reader: usize, gap: (u64, u64), first: u64) -> Checked {
        let (next, (from, to)) = (self.next[reader], gap);
        if from != next || to <= from || to > first {
            let told = format!("gets the notice that {from} to {to} were trimmed, but the log begins at {first}");
            return violated("P4", format!("reader {reader} waits for offset {next}, {told}"));
        }
        self.next[reader] = to;
        Ok(())
    }

    /// Checks a message to `reader`: it has all records before `told`. `next_offset` is the
    /// readable end of the sending node.
    ///
    /// # Errors
    /// The reader lacks some.
    pub fn caught_up(&self, reader: usize, told: u64, next_offset: u64) -> Checked {
        if told != self.next[reader] || told != next_offset {
            let next = self.next[reader];
            return violated(
                "P4",
                format!(
                    "reader {reader} waits for {next} and gets {told}, but the node's next offset is {next_offset}"
                ),
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{frame, group};
    use super::*;

    #[test]
    fn skipped_doubled_and_altered_records_are_seen() {
        let first = frame(None, 1, &[group(0, 0, &["a", "b"])]);
        let second = frame(Some(&first), 1, &[group(0, 0, &["c"])]);
        let altered = frame(None, 1, &[group(0, 0, &["a", "x"])]);
        let mut records = Records::default();
        records.committed(&first);
        records.committed(&second);
        let mut feeds = Subscriptions::new(1);
        feeds.delivered(0, &second, &records).expect_err("skips a record");
        feeds.delivered(0, &altered, &records).expect_err("altered bytes");
        feeds.delivered(0, &first, &records).expect("first record");
        feeds.delivered(0, &first, &records).expect_err("duplicate");
        feeds.caught_up(0, 2, 3).expect_err("one more record exists");
        feeds.trimmed(0, (2, 3), 2).expect_err("not trimmed");
        feeds.trimmed(0, (1, 3), 3).expect_err("gap does not begin at the next offset");
        feeds.delivered(0, &second, &records).expect("second record");
        feeds.caught_up(0, 3, 3).expect("complete");
        assert_eq!(feeds.checked, 3);
    }
}
