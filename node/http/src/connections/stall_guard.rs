//! A write timeout for connections.
//!
//! Without this timeout, a peer that stops reading would hold its connection and the buffered data
//! for ever.
//!
//! Reads are limited too: see [`TURN_BYTES`].
//!
//! This module also makes truncation visible to HTTP/1.0 clients, such as nginx with its default
//! settings. In HTTP/1.0 a body without `Content-Length` ends with the connection, so a normal
//! close would make a truncated body look complete. While such a response is [`Unfinished`], the
//! connection is reset instead of closed.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep};

/// How long a write may be blocked because the HTTP client reads nothing.
const STALL_MAX: Duration = Duration::from_secs(30);

/// A connection yields to other tasks after reading this many bytes. HTTP/2 buffers what it reads,
/// so a new request must run and [reserve memory](crate::limits::unread_bodies) for its body before
/// more data arrives.
const TURN_BYTES: usize = 128 << 10;

/// A flag that is set while an HTTP/1.0 response without `Content-Length` is being sent. Closing
/// the connection normally at that time would make the truncated body look complete.
pub(crate) type Unfinished = Arc<AtomicBool>;

/// A socket whose close can be turned into a TCP reset.
pub(crate) trait Reset {
    /// If `is_reset` is true, closing the socket sends a TCP reset, so that the peer sees an error
    /// instead of a normal end. This also applies if the process is killed.
    fn reset_on_close(&self, is_reset: bool);
}

impl Reset for TcpStream {
    fn reset_on_close(&self, is_reset: bool) {
        // Fails only if the connection is gone.
        #[allow(deprecated, reason = "only a linger time above zero makes the close block")]
        let _ = self.set_linger(is_reset.then_some(Duration::ZERO));
    }
}

/// Wraps a socket so that writes fail if the peer reads nothing for too long.
#[derive(Debug)]
pub(crate) struct StallGuard<S: Reset> {
    stream: S,
    unfinished: Unfinished,
    /// The last value passed to [`Reset::reset_on_close`].
    is_reset: bool,
    limit: Duration,
    /// The bytes read since the connection last let other tasks run.
    turn_bytes: usize,
    /// The timeout of the write that is currently blocked, if any.
    stalled: Option<Pin<Box<Sleep>>>,
}

impl<S: Reset> StallGuard<S> {
    pub(crate) fn new(stream: S, unfinished: Unfinished) -> StallGuard<S> {
        StallGuard { stream, unfinished, is_reset: false, limit: STALL_MAX, turn_bytes: 0, stalled: None }
    }

    /// Makes closing the socket send a TCP reset if and only if the flag `unfinished` is set. This
    /// method is called before each write and before a shutdown.
    fn mark_unfinished(&mut self) {
        let is_unfinished = self.unfinished.load(Ordering::Acquire);
        if self.is_reset != is_unfinished {
            self.is_reset = is_unfinished;
            self.stream.reset_on_close(is_unfinished);
        }
    }

    /// Returns the result of a write, or an error if the write has been pending for too long.
    fn guard<T>(&mut self, cx: &mut Context<'_>, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if written.is_ready() {
            self.stalled = None;
            return written;
        }
        let timer = self.stalled.get_or_insert_with(|| Box::pin(sleep(self.limit)));
        ready!(timer.as_mut().poll(cx));
        // Leave the timer expired, so that the next blocked write also fails immediately.
        timer.as_mut().reset(Instant::now());
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the peer reads nothing")))
    }
}

impl<S: AsyncRead + Reset + Unpin> AsyncRead for StallGuard<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.turn_bytes >= TURN_BYTES {
            self.turn_bytes = 0;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }

        let before = into.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, into);
        self.turn_bytes = if read.is_ready() { self.turn_bytes + into.filled().len() - before } else { 0 };
        read
    }
}

impl<S: AsyncWrite + Reset + Unpin> AsyncWrite for StallGuard<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.mark_unfinished();
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.guard(cx, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.mark_unfinished();
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        self.guard(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.mark_unfinished();
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        self.guard(cx, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.mark_unfinished();
        let closed = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.guard(cx, closed)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    impl Reset for tokio::io::DuplexStream {
        fn reset_on_close(&self, _is_reset: bool) {}
    }

    #[tokio::test]
    async fn a_write_that_nobody_reads_fails_and_one_that_is_read_slowly_does_not() {
        let (ours, mut theirs) = duplex(10);
        let limit = Duration::from_secs(2);
        let mut ours = StallGuard::new(ours, Unfinished::default());
        ours.limit = limit;
        let slow_reader = tokio::spawn(async move {
            for _ in 0..10 {
                sleep(limit / 8).await;
                theirs.read_exact(&mut [0; 10]).await.expect("data arrives");
            }
            theirs
        });
        let began = Instant::now();
        ours.write_all(&[7; 110]).await.expect("a slow reader is no error");
        assert!(began.elapsed() > limit);
        let _open = slow_reader.await.expect("no panic");
        let cause = ours.write_all(&[7; 60]).await.expect_err("nobody reads");
        assert_eq!(cause.kind(), io::ErrorKind::TimedOut);
    }
}
