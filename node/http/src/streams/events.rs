//! `GET /v1/stream/NAME?live=sse`: the messages of a stream as server-sent events.
//!
//! The messages of a text stream are sent as text. An event must be valid UTF-8, but a message may
//! end in the middle of a character, or not be UTF-8 at all. Therefore:
//!
//! - a message that ends in mid-character is held back and sent with the following messages;
//! - invalid or permanently incomplete text is sent in base64, like binary streams. A response
//!   cannot change its encoding, so a plain text response ends before such a message. The client
//!   reconnects and gets base64.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use graven_net::server::{ErrorCode, Failure, FeedItem};
use graven_node::handle::{ClientFeed, StreamFeed};
use serde_json::json;
use tokio::time::Instant;

use super::reads::{Kind, Messages, Reader, next_cursor, trimmed};
use crate::body::{Body, BodyError, streamed};
use crate::events::{COMMENT, LiveEvents, error_comment};

/// An event stream is ended after this long and the client reconnects. The limit lets HTTP caches
/// share the responses between clients.
const DURATION_MAX: Duration = Duration::from_secs(60);
/// How often an idle event stream sends an SSE comment, so that proxies keep the connection open.
const KEEP_ALIVE: Duration = Duration::from_secs(15);
/// How long text that ends in the middle of a UTF-8 character is held back, waiting for the
/// remaining bytes.
pub(crate) const REST_WAIT: Duration = Duration::from_secs(2);
/// Maximum amount of text held back because it ends in the middle of a UTF-8 character. Bounds the
/// memory if a writer splits a character in every message.
pub(crate) const WAITING_BYTES_MAX: usize = 1 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Encoding {
    Plain,
    Base64,
}

/// State of a response that sends a stream's messages as server-sent events.
pub(crate) struct Events {
    reader: Reader,
    live: Arc<LiveEvents>,
    feed: ClientFeed,
    encoding: Encoding,
    /// Messages that were read but not sent yet.
    waiting: Messages,
    /// When the oldest message that is still unsent was read.
    since: Instant,
    /// The offset after the last message that was sent.
    next: u64,
    /// Whether the last message that was sent ends with a CR. An LF at the start of the next
    /// message then belongs to the same line break.
    after_cr: bool,
    cursor: Option<u64>,
    /// The stream position that the client was last told in an SSE `control` event.
    last_control: Option<Position>,
    until: Instant,
}

/// The reader's position in the stream, as sent in control events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Position {
    next: u64,
    is_at_end: bool,
    is_closed: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Text {
    Whole,
    /// Valid UTF-8, except that the last character is incomplete.
    Split,
    Invalid,
}

impl Text {
    fn of(bytes: &[u8]) -> Text {
        match std::str::from_utf8(bytes) {
            Ok(_) => Text::Whole,
            Err(error) if error.error_len().is_none() => Text::Split,
            Err(_) => Text::Invalid,
        }
    }
}

/// Whether `text` ends in the middle of a UTF-8 character.
pub(crate) fn is_split(text: &[u8]) -> bool {
    // A UTF-8 character has up to four bytes, so an incomplete character must begin in the last
    // three bytes.
    let start = text.len().saturating_sub(3);
    (start..text.len()).any(|at| Text::of(&text[at..]) == Text::Split && text[at] >= 0xc0)
}

impl Events {
    /// Starts following a stream at offset `next`. For a text stream, reads the first messages to
    /// choose between plain text and base64.
    ///
    /// # Errors
    /// The first messages cannot be read.
    pub(crate) async fn new(
        reader: Reader,
        live: &Arc<LiveEvents>,
        kind: Kind,
        feed: ClientFeed,
        next: u64,
        cursor: Option<u64>,
    ) -> Result<Events, Failure> {
        let mut events = Events {
            reader,
            live: Arc::clone(live),
            feed,
            encoding: if kind == Kind::Bytes { Encoding::Base64 } else { Encoding::Plain },
            waiting: Messages::new(kind, next),
            since: Instant::now(),
            next,
            after_cr: false,
            cursor,
            last_control: None,
            until: Instant::now() + DURATION_MAX,
        };
        if kind == Kind::Text {
            events.choose_encoding().await?;
        }
        Ok(events)
    }

    pub(crate) fn encoding(&self) -> Encoding {
        self.encoding
    }

    async fn choose_encoding(&mut self) -> Result<(), Failure> {
        while self.feed.stream().and_then(StreamFeed::end).is_some_and(|(end, _)| self.next < end.0) {
            match self.feed.next_piece(self.waiting.next).await {
                FeedItem::Frames(frames) => {
                    self.waiting.add(frames).map_err(|cause| Failure::refused(ErrorCode::Damaged, cause.0))?;
                }
                FeedItem::Trimmed { to, .. } => return Err(trimmed(to)),
                // The stream is closed, so the rest of a split UTF-8 character will never arrive.
                // Text events must be valid UTF-8, so use base64.
                FeedItem::End(failure) if failure.code == ErrorCode::Closed => self.encoding = Encoding::Base64,
                FeedItem::End(failure) => return Err(failure),
                FeedItem::Progress { .. } | FeedItem::CaughtUp { .. } | FeedItem::Done => {}
            }

            match Text::of(&self.waiting.bytes) {
                _ if self.encoding == Encoding::Base64 => break,
                Text::Whole if self.waiting.next > self.next => break,
                Text::Whole => {}
                Text::Split if !self.has_waited() => {}
                Text::Split | Text::Invalid => self.encoding = Encoding::Base64,
            }
        }
        Ok(())
    }

    /// Whether to stop holding back text that ends in the middle of a UTF-8 character, because the
    /// time or size limit is reached.
    fn has_waited(&self) -> bool {
        self.since.elapsed() >= REST_WAIT || self.waiting.bytes.len() > WAITING_BYTES_MAX
    }

    pub(crate) fn into_body(self) -> Body {
        let events = futures_util::stream::unfold(self, |mut events| async move {
            let event = events.next().await?;
            Some((event, events))
        });
        streamed(events)
    }

    /// Waits for the next server-sent events. `None` ends the response, and the client reconnects.
    async fn next(&mut self) -> Option<Result<Bytes, BodyError>> {
        let quiet_until = Instant::now() + KEEP_ALIVE;
        loop {
            let has_ended = self.last_control.is_some_and(|position| position.is_closed);
            if has_ended || self.live.is_stopped() || Instant::now() >= self.until {
                return None;
            }

            let mut out = Vec::new();
            if self.waiting.next > self.next {
                match Text::of(&self.waiting.bytes) {
                    _ if self.encoding == Encoding::Base64 || self.waiting.kind != Kind::Text => self.send(&mut out),
                    Text::Whole => self.send(&mut out),
                    Text::Split if !self.has_waited() => {}
                    Text::Split | Text::Invalid => return None,
                }
            }

            if out.is_empty() {
                let live = Arc::clone(&self.live);
                let item = tokio::select! {
                    item = self.feed.next_piece(self.waiting.next) => item,
                    () = live.stopped() => return None,
                };
                if let Err(failure) = self.reader.check_whole(&self.feed) {
                    return Some(Ok(self.fail(failure)));
                }
                match item {
                    FeedItem::Frames(frames) => {
                        if self.waiting.next == self.next {
                            self.since = Instant::now();
                        }
                        if let Err(cause) = self.waiting.add(frames) {
                            return Some(Err(cause));
                        }
                        continue;
                    }
                    FeedItem::Progress { .. } => {
                        if Instant::now() < quiet_until {
                            continue;
                        }
                        return Some(Ok(Bytes::from_static(COMMENT)));
                    }
                    // The stream was closed in the middle of a UTF-8 character. Ends this response;
                    // the client reconnects and gets the remaining bytes in base64.
                    FeedItem::End(failure) if failure.code == ErrorCode::Closed && self.waiting.next > self.next => {
                        return None;
                    }
                    FeedItem::CaughtUp { .. } => {}
                    FeedItem::End(failure) if failure.code == ErrorCode::Closed => {}
                    FeedItem::Trimmed { to, .. } => return Some(Ok(self.fail(trimmed(to)))),
                    FeedItem::Done | FeedItem::End(_) => return None,
                }
            }

            let (end, is_closed) = self.feed.stream()?.end()?;
            let is_at_end = self.next >= end.0;
            let position = Position { next: self.next, is_at_end, is_closed: is_closed && is_at_end };
            if out.is_empty() && (self.last_control == Some(position) || self.waiting.next > self.next) {
                continue;
            }

            self.last_control = Some(position);
            self.control_event(position, &mut out);
            return Some(Ok(out.into()));
        }
    }

    /// Ends the response with a comment that tells the error. A reconnection is then refused.
    fn fail(&mut self, failure: Failure) -> Bytes {
        self.until = Instant::now();
        error_comment(&failure.into()).into()
    }

    /// Appends the unsent messages to `out` as one server-sent event.
    fn send(&mut self, out: &mut Vec<u8>) {
        let Messages { kind, next, .. } = self.waiting;
        let messages = std::mem::replace(&mut self.waiting, Messages::new(kind, next)).finish();
        let text = match messages.strip_prefix(b"\n") {
            Some(rest) if self.after_cr && self.encoding == Encoding::Plain => rest,
            _ => &messages,
        };

        self.after_cr = messages.last() == Some(&b'\r');
        self.next = next;
        id_line(&self.reader.position(next).offset_text(), out);
        data_event(self.encoding, text, out);
    }

    fn control_event(&self, Position { next, is_at_end, is_closed }: Position, out: &mut Vec<u8>) {
        let offset = self.reader.position(next).offset_text();
        let mut control = json!({"streamNextOffset": offset});
        if is_closed {
            control["streamClosed"] = true.into();
        } else {
            control["streamCursor"] = next_cursor(self.cursor).to_string().into();
        }
        if is_at_end {
            control["upToDate"] = true.into();
        }

        id_line(&offset, out);
        out.extend(format!("event: control\ndata:{control}\n\n").into_bytes());
    }
}

/// Writes an event's `id:` line. The id is the next offset, so that a reconnecting `EventSource`
/// resumes there.
fn id_line(offset: &str, out: &mut Vec<u8>) {
    out.extend_from_slice(b"id: ");
    out.extend_from_slice(offset.as_bytes());
    out.push(b'\n');
}

/// Writes messages as an event. A newline in a message starts another `data:` line, so a message
/// cannot terminate the event.
fn data_event(encoding: Encoding, messages: &[u8], out: &mut Vec<u8>) {
    let text = match encoding {
        Encoding::Base64 => STANDARD.encode(messages).into(),
        Encoding::Plain => String::from_utf8_lossy(messages),
    };
    out.extend_from_slice(b"event: data\n");
    for line in text.replace("\r\n", "\n").split(['\n', '\r']) {
        // SSE clients strip one space after `data:`, so a line that starts with a space needs an
        // extra space.
        out.extend_from_slice(if line.starts_with(' ') { b"data: " } else { b"data:" });
        out.extend_from_slice(line.as_bytes());
        out.push(b'\n');
    }
    out.push(b'\n');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_message_terminates_its_event() {
        let mut out = Vec::new();
        data_event(Encoding::Plain, b"a\r\n\nevent: control\rdata:{}\n b", &mut out);
        assert_eq!(out, b"event: data\ndata:a\ndata:\ndata:event: control\ndata:data:{}\ndata:  b\n\n");
    }

    #[test]
    fn text_that_ends_within_a_character_is_detected() {
        let text = "aé€😀b";
        for end in 0..=text.len() {
            let part = &text.as_bytes()[..end];
            let expected = if text.is_char_boundary(end) { Text::Whole } else { Text::Split };
            assert_eq!((Text::of(part), is_split(part)), (expected, !text.is_char_boundary(end)), "{end} bytes");
        }
        for wrong in [&b"\xa9"[..], b"a\xffb", b"\xc3(", b"\xff"] {
            assert_eq!((Text::of(wrong), is_split(wrong)), (Text::Invalid, false), "{wrong:?}");
        }
    }
}
