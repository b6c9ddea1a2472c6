//! Positions in a stream or in the log, as HTTP clients store them.
//!
//! A dropped stream's name can be used again, and its offsets then restart. So a position includes
//! the stream's id, and is refused for any other stream. A position without an id, which earlier
//! versions of graven returned, is valid in every stream.
//!
//! A restore may lose the end of the log, so offsets can be reused for other records. Each restore
//! therefore begins a new *history* of the log, and positions include the history's id. A position
//! from another history is refused if it lies beyond the restored records.

use graven_net::server::{ErrorCode, Failure, Start, SubscribeRequest};
use graven_node::handle::{Admitted, IssuedPosition, NodeHandle, ReadPosition};
use graven_protocol::levels::LOSSES_LEVEL;
use graven_protocol::positions::ReadSource;
use graven_protocol::stream_sets::StreamSet;
use graven_protocol::streams::{StreamInfo, StreamStart};
use graven_replica::StreamOffset;
use hyper::StatusCode;
use hyper::header::HeaderValue;

use crate::errors::HttpError;

/// The offset of a reader's next record, and the stream that the offset belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Position {
    pub(crate) next: u64,
    /// The id of the stream or topic; 0 if the position names none.
    pub(crate) stream: u64,
    /// The id of the log's history when the position was issued. Each restore begins a new history;
    /// the id is 0 if the log was never restored.
    pub(crate) history: u64,
}

impl Position {
    /// Creates the position to send to a client, for offset `next` in the stream with the id
    /// `stream`.
    pub(crate) fn new(node: &NodeHandle, stream: u64, next: u64) -> Position {
        Position { next, stream, history: node.history() }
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

    /// Fails with 410 if this position is not valid in the stream `info`: it belongs to another
    /// stream, or to records that a restore has lost.
    pub(crate) async fn check(self, by: &Admitted, info: &StreamInfo) -> Result<(), HttpError> {
        let Position { next, stream, history } = self;
        if stream == 0 {
            return Ok(());
        }
        match by.foreign_position(info, IssuedPosition { next: StreamOffset(next), stream, history }).await? {
            Some(_) if stream == info.id => Err(HttpError::from(lost_by_restore()).status(StatusCode::GONE)),
            Some(failure) => Err(HttpError::from(failure).status(StatusCode::GONE)),
            None => Ok(()),
        }
    }

    /// Fails if this log offset is not valid in `source`, which is the log, a topic or a prefix.
    pub(crate) async fn check_in_log(self, by: &Admitted, source: &ReadSource) -> Result<(), HttpError> {
        self.check_history(by, source).await?;
        match source {
            ReadSource::Set(StreamSet::Topic { name, id, .. }) if ![0, *id].contains(&self.stream) => {
                let message = format!("the position is of a dropped topic named {name:?}; read from the beginning");
                Err(HttpError::from(Failure::refused(ErrorCode::NotFound, message)).status(StatusCode::GONE))
            }
            _ => Ok(()),
        }
    }

    /// Fails if a restore has lost the record before this log offset.
    async fn check_history(self, by: &Admitted, source: &ReadSource) -> Result<(), Failure> {
        if self.history == by.node.history() {
            return Ok(());
        }

        let restored = StreamStart::Time(by.node.shared_before_ms(self.history).await?);
        let request = SubscribeRequest { start: Start::Beginning, until: None, skip_trimmed: true, resume: false };
        let shared_end = by.read(source, ReadPosition::At(restored), &request).await?.from;
        if self.next <= shared_end { Ok(()) } else { Err(lost_by_restore()) }
    }
}

/// The id by which the positions of a live read name `source`; 0 if they name none.
pub(crate) async fn id_in_positions(node: &NodeHandle, source: &ReadSource) -> Result<u64, Failure> {
    Ok(match source {
        ReadSource::Stream(id) => *id,
        // Below this level, the reader may reconnect to a node that refuses the id of a topic.
        ReadSource::Set(StreamSet::Topic { id, .. }) if node.feature_level().await? >= LOSSES_LEVEL => *id,
        ReadSource::Log | ReadSource::Set(_) => 0,
    })
}

/// The error for a reader whose last record is not in the log's present history.
pub(crate) fn lost_by_restore() -> Failure {
    let message = "the cluster was restored, and lacks the record before this position; read from the beginning";
    Failure::refused(ErrorCode::Conflict, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_survives_its_text() {
        for (next, stream, history) in [(0, 0, 0), (0, 7, 0), (1, 0, 0), (42, 3_770_000_000_000_001, 0), (1, 7, 9)] {
            let position = Position { next, stream, history };
            assert_eq!(Position::parse_offset(&position.offset_text()), Some(position));
        }
    }

    #[test]
    fn other_formats_are_refused() {
        for wrong in ["", "42", "_", "42_0", "+000000000000042_0000000000000000", "000000000000004a_0000000000000000"] {
            assert_eq!(Position::parse_offset(wrong), None, "{wrong}");
        }
    }
}
