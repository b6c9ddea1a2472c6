//! The rules for a *touch*, the command that records a read as use of a stream with a time to live.
//!
//! Each touch is a log entry, so a stream gets at most one for each tenth of its time to live.

use std::sync::Arc;

use graven_protocol::topics::split_partition;

use super::table::{Stream, Streams};

/// A stream gets at most this many touches during its time to live.
const TOUCHES_MAX: u64 = 10;

impl Stream {
    /// The earliest time at which the leader logs a touch of this stream.
    #[must_use]
    pub fn next_touch_ms(&self) -> u64 {
        let ttl_ms = u64::from(self.info.attributes.ttl_seconds.unwrap_or(0)) * 1000;
        self.info.used_ms.saturating_add(ttl_ms / TOUCHES_MAX)
    }
}

impl Streams {
    /// The committed stream whose time to live a use of the stream `id` restarts: that stream
    /// itself, or partition 0 of its topic. `None` if there is no time to live.
    #[must_use]
    pub fn ttl_holder(&self, id: u64) -> Option<&Arc<Stream>> {
        self.next_end()?;

        let stream = self.get(id)?;
        let topic = match split_partition(&stream.info.name) {
            (name, number @ 1..) => self.named(name).filter(|topic| self.partition(topic, number).is_some()),
            _ => None,
        };
        Some(topic.unwrap_or(stream))
            .filter(|holder| holder.info.attributes.ttl_seconds.is_some() && !holder.info.is_dropped)
    }
}
