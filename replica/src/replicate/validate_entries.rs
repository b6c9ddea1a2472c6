//! Validation of the log entries received from a leader, before the Raft core processes them.

use graven_frame::Frame;
use graven_raft::{AppendHead, Entry, Index};

use crate::entry::entry_of;
use crate::log_view::{LogView, Mark};

pub(crate) enum BadEntries {
    Diverged(Index),
    Malformed(&'static str),
}

/// Checks that frames are contiguous and match this node's log; returns their entries.
pub(crate) fn check_append(log: &LogView, head: &AppendHead, frames: &[Frame]) -> Result<Vec<Entry>, BadEntries> {
    let mut entries = Vec::with_capacity(frames.len());
    let mut before = log.mark(head.prev.index).filter(|mark| mark.term == head.prev.term.0);
    if before.is_some_and(|mark| head.prev_chain != 0 && mark.chain.0 != head.prev_chain) {
        return Err(BadEntries::Diverged(head.prev.index));
    }

    let mut index = head.prev.index;
    for frame in frames {
        let header = frame.header();
        if Index(header.index).since(index) != 1 || header.term > head.term.0 {
            return Err(BadEntries::Malformed("indexes or terms are out of order"));
        }
        index = index.next();

        if let Some(before) = &before {
            let follows =
                header.chain_after(before.chain) == header.chain && header.base_offset == before.next_offset.0;
            if !follows && before.index == head.prev.index {
                return Err(BadEntries::Diverged(before.index));
            }
            if !follows {
                return Err(BadEntries::Malformed("frames are not contiguous"));
            }
        }

        let mark = Mark::of(frame);
        // `chain` is a running hash of the whole log. By Raft's Log Matching property, entries with
        // the same index and term must have the same hash.
        if let Some(mine) = log.mark(index).filter(|mine| mine.term == mark.term)
            && mine.chain != mark.chain
        {
            return Err(BadEntries::Diverged(index));
        }

        before = Some(mark);
        entries.push(entry_of(frame).map_err(|_| BadEntries::Malformed("an entry's body cannot be decoded"))?);
    }
    Ok(entries)
}
