//! The trims that precede a subscription to a set of streams.
//!
//! One stream of a set may be trimmed far beyond the first records of the others. A subscription
//! from the beginning has not missed those records. But it resumes by a log offset, and the node
//! then cannot tell them from records that were trimmed meanwhile. So the client has them reported
//! before its first record, and ignores the same reports later.

use std::collections::HashMap;

use graven_protocol::feed::Start;
use graven_protocol::stream_sets::StreamSet;

use crate::client::{Item, SubscribeOptions};

#[derive(Debug)]
pub(crate) struct EarlierTrims {
    /// Whether the node is still reporting them.
    pub(crate) is_collecting: bool,
    /// The first offset of each such stream.
    firsts: HashMap<String, u64>,
}

impl EarlierTrims {
    pub(crate) fn new(options: &SubscribeOptions) -> EarlierTrims {
        // A start at offsets asks for certain records, so any trim of them is a loss.
        let is_collecting = match &options.set {
            Some(StreamSet::Topic { offsets, .. }) if !offsets.is_empty() => false,
            Some(_) => matches!(options.start, Start::Beginning | Start::Time(_) | Start::Last(_)),
            None => false,
        };
        EarlierTrims { is_collecting, firsts: HashMap::new() }
    }

    /// Takes in the next item, and returns whether it only reports an earlier trim.
    pub(crate) fn absorbs(&mut self, item: &Item) -> bool {
        match item {
            Item::StreamTrimmed { stream, to } => {
                if self.is_collecting {
                    self.firsts.insert(stream.clone(), *to);
                }
                return self.firsts.get(stream) == Some(to);
            }
            Item::Records(_) => self.is_collecting = false,
            // The position is now beyond all earlier trims.
            Item::CaughtUp { .. } => *self = EarlierTrims { is_collecting: false, firsts: HashMap::new() },
            _ => {}
        }
        false
    }
}
