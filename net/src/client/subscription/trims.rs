//! Decides which of the trims that a node reports are losses of the reader.
//!
//! A read from the beginning or of the last records asks for what remains, so nothing is lost until
//! it has its first record or has caught up.
//!
//! One stream of a set may be trimmed far beyond the first records of the others. The read resumes
//! by a log offset, and the node then cannot tell such an earlier trim from a new one. So the
//! client has them reported before its first record, and ignores the same reports later.

use std::collections::HashMap;
use std::ops::Range;

use graven_protocol::feed::Start;
use graven_protocol::{Detail, ErrorCode, Failure};

use super::source::Source;
use crate::client::{Item, SubscribeOptions};

#[derive(Debug)]
pub(super) struct Trims {
    accepts_loss: bool,
    /// Whether the read's start still means "the first remaining record from there on".
    is_floating: bool,
    starts_at_time: bool,
    /// The id and the first offset of each stream of a set that was trimmed before the read began.
    earlier: HashMap<String, (Option<u64>, u64)>,
}

impl Trims {
    pub(super) fn new(source: &Source, options: &SubscribeOptions) -> Trims {
        let is_relative = matches!(options.start, Start::Beginning | Start::Time(_) | Start::Last(_));
        Trims {
            accepts_loss: options.skip_trimmed,
            is_floating: is_relative && source.partition_offsets().is_empty(),
            starts_at_time: matches!(options.start, Start::Time(_)),
            earlier: HashMap::new(),
        }
    }

    /// Whether the read has neither received a record nor caught up.
    pub(super) fn is_floating(&self) -> bool {
        self.is_floating
    }

    pub(super) fn on_records(&mut self) {
        self.is_floating = false;
    }

    pub(super) fn on_caught_up(&mut self) {
        self.on_records();
        // The position is now beyond all earlier trims.
        self.earlier = HashMap::new();
    }

    /// The item for a trim of the offsets `missed` of the log or of the subscribed stream.
    pub(super) fn of_range(&self, missed: Range<u64>) -> Result<Item, Failure> {
        if self.accepts_loss || (self.is_floating && !self.starts_at_time) {
            return Ok(Item::Trimmed { from: missed.start, to: missed.end });
        }
        Err(trimmed(format!("the offsets {} to {} were trimmed", missed.start, missed.end - 1), missed.end))
    }

    /// The item for a trim of one stream of a set; `None` if it is no loss.
    pub(super) fn of_member(&mut self, stream: String, id: Option<u64>, to: u64) -> Result<Option<Item>, Failure> {
        if self.is_floating {
            self.earlier.insert(stream, (id, to));
            return Ok(None);
        }
        // A later stream of the same name may lose its records up to the same offset.
        if let Some(&(earlier_id, earlier_to)) = self.earlier.get(&stream)
            && earlier_to == to
            && earlier_id.zip(id).is_none_or(|(earlier_id, id)| earlier_id == id)
        {
            return Ok(None);
        }

        if self.accepts_loss {
            return Ok(Some(Item::StreamTrimmed { stream, to }));
        }
        let failure = trimmed(format!("records of {stream:?} before its offset {to} were trimmed or dropped"), to);
        Err(failure.with("stream", stream.as_str()))
    }
}

/// The item that reports the loss for which a node has refused a start.
pub(super) fn item_of(refusal: &Failure) -> Item {
    let to = refusal.number("first_offset").unwrap_or_default();
    match refusal.details.get("stream") {
        Some(Detail::Text(stream)) => Item::StreamTrimmed { stream: stream.clone(), to },
        _ => Item::Trimmed { from: 0, to },
    }
}

fn trimmed(what: String, first_offset: u64) -> Failure {
    Failure::refused(ErrorCode::Trimmed, format!("{what} before they were read")).with("first_offset", first_offset)
}
