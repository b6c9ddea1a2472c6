//! The frames of a client's TCP connection, which carries its append stream, a few short requests
//! and the node's leader announcements (`PROTOCOL.md`, "Clients: over TCP").
//!
//! Frames have no flow control of their own, so unread appends hold up everything after them.
//! Requests that must not wait, and transfers that may be read slowly, therefore use QUIC.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::Mutex;

use crate::framing::append_io::{StreamReader, TcpWriter};
use crate::framing::error::ExchangeError;
use crate::wire;

/// What a frame contains. A reply has the kind and the id of its request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The next bytes of the append stream with this id. A new id replaces the previous stream.
    Appends = 1,
    /// The end of the append stream with this id.
    EndOfAppends = 2,
    Request = 3,
    Operation = 4,
    /// A leader announcement.
    Leader = 5,
    /// A heartbeat, without content.
    Alive = 6,
}

impl Kind {
    fn from_u8(number: u8) -> Option<Kind> {
        let all = [Kind::Appends, Kind::EndOfAppends, Kind::Request, Kind::Operation, Kind::Leader, Kind::Alive];
        all.into_iter().find(|kind| *kind as u8 == number)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Frame {
    pub(crate) kind: Kind,
    pub(crate) id: u32,
    pub(crate) body: Bytes,
}

/// The receiving half of a connection.
#[derive(Debug)]
pub(crate) struct FrameReader<R> {
    reader: R,
    /// Maximum size of a frame's body. It does not apply to frames of appends, because those are
    /// passed on piece by piece instead of being buffered.
    max_body_bytes: usize,
    unread: Bytes,
    /// The bytes received so far of an incomplete frame header or body.
    partial: Vec<u8>,
    /// The frame whose body is being read.
    current: Option<Head>,
}

#[derive(Debug, Clone, Copy)]
struct Head {
    kind: Kind,
    id: u32,
    /// Length of the part of the frame's body that the reader has not returned yet.
    len: usize,
}

impl<R: StreamReader> FrameReader<R> {
    pub(crate) fn new(reader: R, max_body_bytes: usize) -> FrameReader<R> {
        FrameReader { reader, max_body_bytes, unread: Bytes::new(), partial: Vec::new(), current: None }
    }

    /// Reads the next frame; `None` when the connection has ended. A frame of appends is returned
    /// in the pieces in which it arrives, none of them empty.
    ///
    /// # Errors
    /// A frame is of an unknown kind, or too long.
    ///
    /// # Cancel safety
    /// Dropping the future loses no bytes.
    pub(crate) async fn next(&mut self) -> Result<Option<Frame>, ExchangeError> {
        loop {
            if let Some(frame) = self.decode()? {
                return Ok(Some(frame));
            }
            if self.reader.read(std::slice::from_mut(&mut self.unread)).await == 0 {
                return Ok(None);
            }
        }
    }

    /// Decodes the next frame from `unread`. If it returns `None`, it has consumed all of `unread`.
    fn decode(&mut self) -> Result<Option<Frame>, ExchangeError> {
        while self.current.is_none() {
            let Some(bytes) = self.take(HEAD_BYTES) else { return Ok(None) };
            let head = self.check(bytes)?;
            self.current = Some(head).filter(|head| head.kind != Kind::Appends || head.len > 0);
        }
        let Some(Head { kind, id, len }) = self.current else { return Ok(None) };

        let wanted = if kind == Kind::Appends { len.min(self.unread.len()).max(1) } else { len };
        let Some(body) = self.take(wanted) else { return Ok(None) };
        self.current = (wanted < len).then(|| Head { kind, id, len: len - wanted });
        Ok(Some(Frame { kind, id, body }))
    }

    fn check(&self, mut head: Bytes) -> Result<Head, ExchangeError> {
        let number = head.get_u8();
        let kind = Kind::from_u8(number).ok_or(ExchangeError::UnknownFrame { number })?;
        let id = head.get_u32_le();
        let len = head.get_u32_le() as usize;

        if kind != Kind::Appends && len > self.max_body_bytes {
            return Err(ExchangeError::FrameTooLarge { len, limit: self.max_body_bytes });
        }
        Ok(Head { kind, id, len })
    }

    /// Takes the next `len` bytes. If fewer have arrived, saves them in `partial` for the next
    /// call, and returns `None`.
    fn take(&mut self, len: usize) -> Option<Bytes> {
        if self.partial.is_empty() && self.unread.len() >= len {
            return Some(self.unread.split_to(len));
        }

        let more = self.unread.len().min(len - self.partial.len());
        self.partial.extend_from_slice(&self.unread.split_to(more));
        (self.partial.len() == len).then(|| std::mem::take(&mut self.partial).into())
    }
}

/// The sending half of a connection, which several tasks share.
#[derive(Debug)]
pub(crate) struct FrameWriter {
    /// The socket's write half and its unsent bytes; `None` once the connection is closed.
    outgoing: Mutex<Option<Outgoing>>,
    has_sent: AtomicBool,
}

#[derive(Debug)]
struct Outgoing {
    writer: TcpWriter,
    /// The bytes of the current frame that are not written yet. Never holds more than one frame.
    unsent: VecDeque<Bytes>,
}

impl FrameWriter {
    pub(crate) fn new(writer: TcpWriter) -> FrameWriter {
        let outgoing = Outgoing { writer, unsent: VecDeque::new() };
        FrameWriter { outgoing: Mutex::new(Some(outgoing)), has_sent: AtomicBool::new(false) }
    }

    /// Sends one frame whose body consists of `chunks`. Returns `false` if the connection is lost.
    ///
    /// # Cancel safety
    /// If the future is dropped in the middle of the frame, the next call first sends the rest.
    pub(crate) async fn send(&self, kind: Kind, id: u32, chunks: &[Bytes]) -> bool {
        let mut outgoing = self.outgoing.lock().await;
        let Some(outgoing) = outgoing.as_mut() else { return false };
        if !outgoing.write_unsent().await {
            return false;
        }

        self.has_sent.store(true, Ordering::Relaxed);
        encode(kind, id, chunks, &mut outgoing.unsent);
        outgoing.write_unsent().await && outgoing.writer.0.flush().await.is_ok()
    }

    /// Whether a frame was sent since the last call.
    #[cfg(feature = "peer")]
    pub(crate) fn take_has_sent(&self) -> bool {
        self.has_sent.swap(false, Ordering::Relaxed)
    }

    /// Closes the connection by sending TLS's `close_notify`. Gives up after [`CLOSE_TIMEOUT`].
    pub(crate) async fn close(&self) {
        let close = async {
            let outgoing = self.outgoing.lock().await.take();
            if let Some(mut outgoing) = outgoing {
                let _ = outgoing.writer.0.shutdown().await;
            }
        };
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, close).await;
    }
}

impl Outgoing {
    async fn write_unsent(&mut self) -> bool {
        while let Some(chunk) = self.unsent.front_mut() {
            if chunk.is_empty() {
                self.unsent.pop_front();
            } else if !matches!(self.writer.0.write_buf(chunk).await, Ok(1..)) {
                return false;
            }
        }
        true
    }
}

/// Encodes a frame into `out`. A small first chunk is copied into the buffer of the frame's header,
/// because each element of `out` costs a system call.
fn encode(kind: Kind, id: u32, chunks: &[Bytes], out: &mut VecDeque<Bytes>) {
    let len: usize = chunks.iter().map(Bytes::len).sum();
    let (copied, shared) = match chunks {
        [first, rest @ ..] if first.len() <= COPY_BYTES_MAX => (&first[..], rest),
        _ => (&[][..], chunks),
    };

    let mut head = BytesMut::with_capacity(HEAD_BYTES + copied.len());
    head.put_u8(kind as u8);
    head.put_u32_le(id);
    // The cast is lossless: the largest frames are appends of about 17 MiB.
    head.put_u32_le(len as u32);
    head.put_slice(copied);

    out.push_back(head.freeze());
    out.extend(shared.iter().cloned());
}

/// Reads the hello or its reply, which precede the frames: a u32 length and bincode.
///
/// # Errors
/// The connection has ended, or the message is longer than `LIMIT` or does not decode.
pub(crate) async fn read_greeting<const LIMIT: usize, T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
) -> Result<T, ExchangeError> {
    let len = stream.read_u32_le().await? as usize;
    if len > LIMIT {
        return Err(ExchangeError::HelloTooLarge { len, limit: LIMIT });
    }

    let mut bytes = vec![0; len];
    stream.read_exact(&mut bytes).await?;
    Ok(wire::decode::<LIMIT, T>(&bytes)?)
}

/// A stream reader that returns the given chunks one by one, for tests and fuzzing.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) struct Pieces(pub(crate) VecDeque<Bytes>);

#[cfg(any(test, feature = "fuzzing"))]
impl StreamReader for Pieces {
    async fn read(&mut self, parts: &mut [Bytes]) -> usize {
        let Some(piece) = self.0.pop_front() else { return 0 };
        parts[0] = piece;
        1
    }
}

/// The bytes that a node sends as soon as it has queued a client's handshake. They let the client
/// distinguish a busy node from a firewall or another program that accepts connections and stays
/// silent. They are the TLS record `change_cipher_spec`, which has no meaning in TLS 1.3
/// (RFC 8446, 5).
pub(crate) const HANDSHAKE_QUEUED: [u8; 6] = [20, 3, 3, 0, 1, 1];
/// Maximum number of unanswered requests and operations on a connection.
pub(crate) const REQUESTS_MAX: usize = 64;
/// Size of a frame's header: the kind (u8), the id (u32) and the body's length (u32).
const HEAD_BYTES: usize = 9;
/// Copying this many bytes costs less than a system call.
const COPY_BYTES_MAX: usize = 16 << 10;
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads all frames of `bytes`, which arrive `piece_bytes` at a time. Joins pieces of appends.
    async fn read_all(bytes: &[u8], piece_bytes: usize) -> Result<Vec<Frame>, ExchangeError> {
        let pieces = Pieces(bytes.chunks(piece_bytes).map(Bytes::copy_from_slice).collect());
        let mut reader = FrameReader::new(pieces, 8);
        let mut frames: Vec<Frame> = Vec::new();
        while let Some(frame) = reader.next().await? {
            match frames.last_mut() {
                Some(last) if (last.kind, frame.kind, last.id) == (Kind::Appends, Kind::Appends, frame.id) => {
                    last.body = [&last.body[..], &frame.body[..]].concat().into();
                }
                _ => frames.push(frame),
            }
        }
        Ok(frames)
    }

    fn encoded(frames: &[Frame]) -> Vec<u8> {
        let mut out = VecDeque::new();
        for frame in frames {
            encode(frame.kind, frame.id, std::slice::from_ref(&frame.body), &mut out);
        }
        Vec::from(out).concat()
    }

    fn frame(kind: Kind, id: u32, body: &'static [u8]) -> Frame {
        Frame { kind, id, body: Bytes::from_static(body) }
    }

    #[tokio::test]
    async fn frames_arrive_whatever_the_size_of_the_pieces() {
        let frames = [
            frame(Kind::Appends, 1, b"longer than the limit of other frames"),
            frame(Kind::EndOfAppends, 1, b""),
            frame(Kind::Request, 2, b"12345678"),
            frame(Kind::Operation, u32::MAX, b"1"),
            frame(Kind::Leader, 0, b"view"),
            frame(Kind::Alive, 0, b""),
        ];
        let bytes = [encoded(&[frame(Kind::Appends, 7, b"")]), encoded(&frames)].concat();
        for piece_bytes in 1..=bytes.len() {
            assert_eq!(read_all(&bytes, piece_bytes).await.unwrap(), frames, "pieces of {piece_bytes}");
        }
    }

    #[test]
    fn the_layout_is_that_of_the_protocol() {
        let kinds = [Kind::Appends, Kind::EndOfAppends, Kind::Request, Kind::Operation, Kind::Leader, Kind::Alive];
        for (number, kind) in (1..).zip(kinds) {
            assert_eq!(encoded(&[frame(kind, 0x0102, b"x")]), [number, 2, 1, 0, 0, 1, 0, 0, 0, b'x']);
        }
    }

    #[tokio::test]
    async fn unknown_and_long_frames_are_refused_by_their_head() {
        let unknown = read_all(&[7, 0, 0, 0, 0, 0, 0, 0, 0], 4).await.unwrap_err();
        assert_eq!(unknown.to_string(), "a frame of the unknown kind 7");
        let long = read_all(&[3, 0, 0, 0, 0, 9, 0, 0, 0], 4).await.unwrap_err();
        assert_eq!(long.to_string(), "a frame has 9 bytes, the limit is 8");
    }
}
