//! Positions in a stream, as HTTP clients store them.
//!
//! A dropped stream's name can be used again, and its offsets then restart. So a position includes
//! the stream's id, and is refused for any other stream. A position without an id, which earlier
//! versions of graven returned, is valid in every stream.

use graven_net::server::{ErrorCode, Failure};
use graven_node::handle::{Admitted, NodeHandle};
use graven_protocol::streams::StreamInfo;
use hyper::StatusCode;
use hyper::header::HeaderValue;

use super::errors::HttpError;

/// The lowest feature level at which positions include the stream's id. Nodes with older software
/// refuse such a position, and a client may resume at any node.
const STREAM_POSITIONS_LEVEL: u32 = 9;

/// The offset of a reader's next record, and the stream that the offset belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Position {
    pub(crate) next: u64,
    /// The stream's id; 0 if the position names no stream.
    pub(crate) stream: u64,
}

impl Position {
    /// Creates the position to send to a client, for offset `next` in the stream with the id
    /// `stream`.
    pub(crate) fn new(node: &NodeHandle, stream: u64, next: u64) -> Position {
        let names_stream = node.members().borrow().feature_level >= STREAM_POSITIONS_LEVEL;
        Position { next, stream: if names_stream { stream } else { 0 } }
    }

    /// Formats an offset of the Durable Streams protocol, `OFFSET_STREAM`. Both parts are
    /// zero-padded, because clients compare offsets as text.
    pub(crate) fn offset_text(self) -> String {
        format!("{:016}_{:016}", self.next, self.stream)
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
        let (next, stream) = text.split_once('_')?;
        Some(Position { next: number(next)?, stream: number(stream)? })
    }

    /// Formats this position as a server-sent event without data, for `/v1/log`. The event id is
    /// the offset before `next`, or -1 if there is none. `@STREAM` is appended if the position has
    /// a stream id.
    pub(crate) fn event(self) -> String {
        let stream = if self.stream == 0 { String::new() } else { format!("@{}", self.stream) };
        format!("id: {}{stream}\n\n", i128::from(self.next) - 1)
    }

    /// Parses the id of a `/v1/log` event, and returns the position after that event.
    pub(crate) fn after_event(id: &str) -> Option<Position> {
        let (last, stream) = id.split_once('@').unwrap_or((id, "0"));
        let next = if last == "-1" { 0 } else { last.parse::<u64>().ok()?.checked_add(1)? };
        Some(Position { next, stream: stream.parse().ok()? })
    }

    /// Fails unless this position is valid in the stream `info`. A position from another stream is
    /// valid only within the records that both streams share through a fork.
    pub(crate) async fn check(self, by: &Admitted, info: &StreamInfo) -> Result<(), HttpError> {
        if self.stream == 0
            || self.stream == info.id
            || by.node.share_records([self.stream, info.id], self.next).await?
        {
            return Ok(());
        }
        let message = format!(
            "the position is of another stream than {:?}, such as a dropped one of that name; read from the beginning",
            info.name
        );
        Err(HttpError::from(Failure::refused(ErrorCode::NotFound, message)).status(StatusCode::GONE))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_survives_both_formats() {
        for (next, stream) in [(0, 0), (0, 7), (1, 0), (42, 3_770_000_000_000_001)] {
            let position = Position { next, stream };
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
        for wrong in ["x", "-2", "1@", "@1", &u64::MAX.to_string()] {
            assert_eq!(Position::after_event(wrong), None, "{wrong}");
        }
    }
}
