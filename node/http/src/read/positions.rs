//! Positions in a stream, as HTTP clients store them.
//!
//! A dropped stream's name can be used again, and its offsets then restart. So a position includes
//! the stream's id, and is refused for any other stream. A position without an id, which earlier
//! versions of graven returned, is valid in every stream.
//!
//! A restore may lose the end of the log, so offsets can be reused for other records. Each restore
//! therefore begins a new *history* of the log, and positions include the history's id. A position
//! from another history is refused if it lies beyond the restored records.

use graven_node::handle::{Admitted, IssuedPosition, NodeHandle};
use graven_protocol::levels::STREAM_POSITIONS_LEVEL;
use graven_protocol::streams::StreamInfo;
use graven_replica::StreamOffset;
use hyper::StatusCode;
use hyper::header::HeaderValue;

use crate::errors::HttpError;

/// The offset of a reader's next record, and the stream that the offset belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Position {
    pub(crate) next: u64,
    /// The stream's id; 0 if the position names no stream.
    pub(crate) stream: u64,
    /// The id of the log's history when the position was issued. Each restore begins a new history;
    /// the id is 0 if the log was never restored.
    history: u64,
}

impl Position {
    /// Creates the position to send to a client, for offset `next` in the stream with the id
    /// `stream`.
    pub(crate) fn new(node: &NodeHandle, stream: u64, next: u64) -> Position {
        let names_stream = node.members().borrow().feature_level >= STREAM_POSITIONS_LEVEL;
        if names_stream && stream != 0 {
            Position { next, stream, history: node.history() }
        } else {
            Position::bare(next)
        }
    }

    /// A position that consists of only the offset `next`, without the ids of a stream and of the
    /// log's history.
    pub(crate) fn bare(next: u64) -> Position {
        Position { next, stream: 0, history: 0 }
    }

    /// Formats an offset of the Durable Streams protocol, `OFFSET_STREAM[_HISTORY]`. All parts are
    /// zero-padded, because clients compare offsets as text.
    pub(crate) fn offset_text(self) -> String {
        match self.history {
            0 => format!("{:016}_{:016}", self.next, self.stream),
            history => format!("{:016}_{:016}_{history:016}", self.next, self.stream),
        }
    }

    /// [`Position::offset_text`] as the value of a header.
    pub(crate) fn header(self) -> HeaderValue {
        HeaderValue::try_from(self.offset_text()).unwrap_or_else(|_| HeaderValue::from_static(""))
    }

    /// Parses the format of [`Position::offset_text`].
    pub(crate) fn parse_offset(text: &str) -> Option<Position> {
        let number = |part: &str| {
            part.parse().ok().filter(|_| part.len() == 16 && part.bytes().all(|byte| byte.is_ascii_digit()))
        };
        let mut parts = text.splitn(3, '_').map(number);
        Some(Position { next: parts.next()??, stream: parts.next()??, history: parts.next().unwrap_or(Some(0))? })
    }

    /// Formats this position as a server-sent event without data, for `/v1/log`. The event id is
    /// the offset before `next`, or -1 if there is none. `@STREAM` and `@HISTORY` are appended if
    /// the position has them.
    pub(crate) fn event(self) -> String {
        let last = i128::from(self.next) - 1;
        match self {
            Position { stream: 0, .. } => format!("id: {last}\n\n"),
            Position { stream, history: 0, .. } => format!("id: {last}@{stream}\n\n"),
            Position { stream, history, .. } => format!("id: {last}@{stream}@{history}\n\n"),
        }
    }

    /// Parses the id of a `/v1/log` event, and returns the position after that event.
    pub(crate) fn after_event(id: &str) -> Option<Position> {
        let (last, rest) = id.split_once('@').unwrap_or((id, "0"));
        let (stream, history) = rest.split_once('@').unwrap_or((rest, "0"));
        let next = if last == "-1" { 0 } else { last.parse::<u64>().ok()?.checked_add(1)? };
        Some(Position { next, stream: stream.parse().ok()?, history: history.parse().ok()? })
    }

    /// Fails with 410 if this position is not valid in the stream `info`: it belongs to another
    /// stream, or to records that a restore has lost.
    pub(crate) async fn check(self, by: &Admitted, info: &StreamInfo) -> Result<(), HttpError> {
        let Position { next, stream, history } = self;
        if stream == 0 {
            return Ok(());
        }
        match by.foreign_position(info, IssuedPosition { next: StreamOffset(next), stream, history }).await? {
            Some(failure) => Err(HttpError::from(failure).status(StatusCode::GONE)),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_survives_both_formats() {
        for (next, stream, history) in [(0, 0, 0), (0, 7, 0), (1, 0, 0), (42, 3_770_000_000_000_001, 0), (1, 7, 9)] {
            let position = Position { next, stream, history };
            assert_eq!(Position::parse_offset(&position.offset_text()), Some(position));
            let event = position.event();
            let id = event.strip_prefix("id: ").and_then(|id| id.strip_suffix("\n\n")).expect("only an id");
            assert_eq!(Position::after_event(id), Some(position));
        }
    }

    #[test]
    fn other_formats_are_refused() {
        for wrong in ["", "42", "_", "42_0", "+000000000000042_0000000000000000", "000000000000004a_0000000000000000"] {
            assert_eq!(Position::parse_offset(wrong), None, "{wrong}");
        }
        for wrong in ["x", "-2", "1@", "1@2@", "1@2@3@4", "@1", &u64::MAX.to_string()] {
            assert_eq!(Position::after_event(wrong), None, "{wrong}");
        }
    }
}
