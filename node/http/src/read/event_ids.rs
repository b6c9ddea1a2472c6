//! The ids of the server-sent events of `/v1/log`.
//!
//! A record's event has the record's offset as its id. The event without data that follows has all
//! that the node needs to check a reconnection, because a browser sends nothing else:
//!
//! `OFFSET@STREAM[@HISTORY[@TOMBSTONES[@FROM@DIGEST]]]`
//!
//! `STREAM` is the id of the stream or topic, and 0 in the log or a prefix. The parts after
//! `HISTORY` are the [`Baseline`].

use super::positions::Position;

/// The id of an event, as the position after that event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EventId {
    /// The id of an event with data. It has only the offset of the next record.
    Bare(u64),
    /// The id of an event without data.
    Full(Position, Baseline),
}

/// The removals that lie ahead of a reader, but happened before its read began, and so are no loss.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Baseline {
    /// The version of the removed tombstones; 0 if none lies ahead.
    pub(super) tombstones_version: u64,
    pub(super) trims: Option<TrimsDigest>,
}

/// Identifies the trims of a topic's or a prefix's streams after the log offset `from`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TrimsDigest {
    pub(super) from: u64,
    pub(super) digest: u64,
}

impl EventId {
    pub(super) fn parse(id: &str) -> Option<EventId> {
        let mut parts = id.split('@');
        let last = parts.next()?;
        let next = if last == "-1" { 0 } else { last.parse::<u64>().ok()?.checked_add(1)? };

        let numbers: Vec<u64> = parts.map(|part| part.parse().ok()).collect::<Option<_>>()?;
        let (stream, history, tombstones_version, trims) = match numbers[..] {
            [] => return Some(EventId::Bare(next)),
            [stream] => (stream, 0, 0, None),
            [stream, history] => (stream, history, 0, None),
            [stream, history, version] => (stream, history, version, None),
            [stream, history, version, from, digest] => (stream, history, version, Some(TrimsDigest { from, digest })),
            _ => return None,
        };
        Some(EventId::Full(Position { next, stream, history }, Baseline { tombstones_version, trims }))
    }

    pub(super) fn next(self) -> u64 {
        match self {
            EventId::Bare(next) | EventId::Full(Position { next, .. }, _) => next,
        }
    }
}

impl std::fmt::Display for EventId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", i128::from(self.next()) - 1)?;
        let EventId::Full(Position { stream, history, .. }, baseline) = *self else { return Ok(()) };

        match baseline {
            Baseline { tombstones_version: 0, trims: None } if history == 0 => write!(f, "@{stream}"),
            Baseline { tombstones_version: 0, trims: None } => write!(f, "@{stream}@{history}"),
            Baseline { tombstones_version, trims: None } => write!(f, "@{stream}@{history}@{tombstones_version}"),
            Baseline { tombstones_version, trims: Some(TrimsDigest { from, digest }) } => {
                write!(f, "@{stream}@{history}@{tombstones_version}@{from}@{digest}")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_written_as_it_was_read() {
        for text in ["-1", "7", "-1@0", "7@3770000000000001", "7@0@9", "7@3@0@5", "7@0@0@0@2@18446744073709551615"] {
            assert_eq!(EventId::parse(text).map(|id| id.to_string()).as_deref(), Some(text));
        }
    }

    #[test]
    fn other_formats_are_refused() {
        for wrong in ["x", "-2", "1@", "1@2@", "1@2@3@4@5", "@1", &u64::MAX.to_string()] {
            assert_eq!(EventId::parse(wrong), None, "{wrong}");
        }
    }
}
