//! P4 for reads from a time: a trim stores the time of the last record that it has deleted.

use graven_replica::features::streams::table::Stream;

use super::super::{Checked, violated};
use super::Streams;

impl Streams {
    /// Checks the time of the last trimmed record of `stream` on a node at the entry `readable`.
    ///
    /// # Errors
    /// The node has lost the time, or no trimmed record is that late.
    pub fn trimmed_at(&self, node: u64, readable: u64, stream: &Stream) -> Checked {
        let id = stream.info.id;
        let Some(known) = self.streams.get(&id) else { return Ok(()) };
        let shown = stream.trimmed_ms();
        let last_ms =
            known.records.iter().take(stream.first_offset().0 as usize).next_back().map(|last| last.timestamp_ms);
        if shown == known.trimmed_ms(readable) && shown <= last_ms {
            return Ok(());
        }
        violated(
            "P4",
            format!(
                "node {node} at entry {readable} has stream {id} trimmed at {shown:?}; its last trimmed record is of {last_ms:?}"
            ),
        )
    }

    /// Checks the time that a search has found for a trim of `stream` up to the offset `before`.
    ///
    /// # Errors
    /// It is not the time of the last record that the stream has before that offset.
    pub fn found_trim_time(&self, stream: &Stream, log_first: u64, before: u64, found: Option<u64>) -> Checked {
        let id = stream.info.id;
        let records = self.streams.get(&id).map(|known| &known.records[..]).unwrap_or_default();
        let kept = (0..before).zip(records).skip(stream.first_offset().0 as usize);
        let kept = kept.filter(|(_, record)| record.offset >= log_first);

        let highest = kept.clone().map(|(_, record)| record.timestamp_ms).max();
        let lowest =
            kept.filter(|(offset, _)| !self.may_lack(id, *offset)).map(|(_, record)| record.timestamp_ms).max();
        if (lowest..=highest).contains(&found) {
            return Ok(());
        }
        violated("P4", format!("a trim of stream {id} before {before} finds the time {found:?}, not {highest:?}"))
    }
}
