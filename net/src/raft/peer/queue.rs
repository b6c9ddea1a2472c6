//! Bounded queues of messages to one peer. Adding a message never waits.
//!
//! A queue accepts nothing while its connection is down, because the messages would be stale after
//! a reconnect. The Raft driver is told of the loss, and then sends the current state.

use std::collections::VecDeque;
use std::sync::Mutex;

use bytes::{Bytes, BytesMut};
use graven_frame::Frame;
use graven_raft::NodeId;
use tokio::sync::Notify;

use super::events::SendError;
use crate::framing::chunk_writer::ChunkBuffer;
use crate::lock::lock;

/// Encoded control messages. All queued ones are sent in one write.
#[derive(Default)]
pub(super) struct ControlQueue {
    state: Mutex<Control>,
    more: Notify,
}

#[derive(Default)]
struct Control {
    up: bool,
    bytes: BytesMut,
    messages: u64,
}

impl ControlQueue {
    pub(super) fn push(&self, to: NodeId, message: &[u8]) -> Result<(), SendError> {
        let mut state = lock(&self.state);
        if !state.up {
            return Err(SendError::Disconnected { node: to });
        }
        if state.bytes.len() + message.len() > CONTROL_QUEUE_BYTES {
            return Err(SendError::Full { node: to, queued: state.bytes.len() });
        }

        let len = u32::try_from(message.len()).unwrap_or(u32::MAX); // At most 64 KiB.
        state.bytes.extend_from_slice(&len.to_le_bytes());
        state.bytes.extend_from_slice(message);
        state.messages += 1;
        drop(state);
        self.more.notify_one();
        Ok(())
    }

    /// Empties the queue. Afterwards it accepts messages only if `up` is true.
    pub(super) fn set_up(&self, up: bool) {
        *lock(&self.state) = Control { up, ..Control::default() };
    }

    /// Waits for at least one message, then takes all that are queued. Returns their bytes and
    /// their number.
    pub(super) async fn next(&self) -> (Bytes, u64) {
        loop {
            {
                let mut state = lock(&self.state);
                if !state.bytes.is_empty() {
                    return (state.bytes.split().freeze(), std::mem::take(&mut state.messages));
                }
            }
            self.more.notified().await;
        }
    }
}

#[derive(Default)]
pub(super) struct AppendQueue {
    state: Mutex<Appends>,
    more: Notify,
}

#[derive(Default)]
struct Appends {
    up: bool,
    waiting: VecDeque<Append>,
    /// Bytes of queued Raft appends that quinn has not accepted yet, including the appends that are
    /// being written.
    bytes: usize,
    /// Incremented whenever the queue is cleared. When the writing task sees a new value, it knows
    /// that the appends it took from the queue earlier are obsolete.
    generation: u64,
}

pub(super) struct Append {
    pub(super) head: Bytes,
    pub(super) frames: Vec<Frame>,
    pub(super) bytes: usize,
}

impl Append {
    pub(super) fn write_to(&self, buffer: &mut ChunkBuffer) {
        buffer.push(&self.head);
        for frame in &self.frames {
            buffer.push(frame.head());
            frame.body().chunks().iter().for_each(|chunk| buffer.push(chunk));
        }
    }
}

/// What the task that writes Raft appends to a peer must do next.
pub(super) enum Next {
    /// Write these appends, then call [`AppendQueue::written`].
    Write { appends: Vec<Append>, generation: u64 },
    /// The queue was cleared: reset the QUIC stream to discard the appends in flight, and open a
    /// new one.
    Reset { generation: u64 },
}

impl AppendQueue {
    pub(super) fn push(&self, to: NodeId, limit: usize, append: Append) -> Result<(), SendError> {
        let mut state = lock(&self.state);
        if !state.up {
            return Err(SendError::Disconnected { node: to });
        }
        // The queue accepts an append of any size as long as the queue is below its limit. Raft's
        // flow control likewise exceeds its limit by one append, and Raft would treat a refused
        // append as a lost connection.
        if state.bytes >= limit || state.waiting.len() >= APPEND_QUEUE_MESSAGES {
            return Err(SendError::Full { node: to, queued: state.bytes });
        }

        state.bytes += append.bytes;
        state.waiting.push_back(append);
        drop(state);
        self.more.notify_one();
        Ok(())
    }

    pub(super) fn set_up(&self, up: bool) {
        let mut state = lock(&self.state);
        let generation = state.generation + 1;
        *state = Appends { up, generation, ..Appends::default() };
    }

    pub(super) fn generation(&self) -> u64 {
        lock(&self.state).generation
    }

    pub(super) fn reset(&self) {
        let mut state = lock(&self.state);
        state.waiting.clear();
        state.bytes = 0;
        state.generation += 1;
        drop(state);
        self.more.notify_one();
    }

    pub(super) fn queued_bytes(&self) -> usize {
        lock(&self.state).bytes
    }

    /// Waits for appends to write. Returns [`Next::Reset`] instead if the queue has been cleared
    /// since the writer read `generation`.
    pub(super) async fn next(&self, generation: u64) -> Next {
        loop {
            if let Some(next) = self.try_next(generation) {
                return next;
            }
            self.more.notified().await;
        }
    }

    fn try_next(&self, generation: u64) -> Option<Next> {
        let mut state = lock(&self.state);
        if state.generation != generation {
            return Some(Next::Reset { generation: state.generation });
        }

        let mut appends = Vec::new();
        let mut bytes = 0;
        while let Some(next) = state.waiting.front() {
            if !appends.is_empty() && bytes + next.bytes > WRITE_TOGETHER_BYTES {
                break;
            }
            bytes += next.bytes;
            appends.extend(state.waiting.pop_front());
        }
        (!appends.is_empty()).then_some(Next::Write { appends, generation })
    }

    /// Waits until the queue is cleared, and so its generation differs from `generation`. Appends
    /// taken from the queue before then are obsolete.
    pub(super) async fn outdated(&self, generation: u64) {
        while self.generation() == generation {
            self.more.notified().await;
        }
    }

    /// Frees `bytes` of queue space, after quinn has accepted that many bytes. Does nothing if the
    /// queue was cleared in the meantime, that is, if `generation` is outdated.
    pub(super) fn written(&self, generation: u64, bytes: usize) {
        let mut state = lock(&self.state);
        if state.generation == generation {
            state.bytes = state.bytes.saturating_sub(bytes);
        }
    }
}

/// Capacity of the queue of control messages for one peer: a few thousand replies and heartbeats.
/// The queue fills up only if the peer has not read for seconds.
const CONTROL_QUEUE_BYTES: usize = 256 << 10;
/// Maximum number of queued appends. This bounds the per-append overhead, which the queue's limit
/// in bytes does not count.
const APPEND_QUEUE_MESSAGES: usize = 1024;
/// Small Raft appends are combined into one write of up to this many bytes.
const WRITE_TOGETHER_BYTES: usize = 256 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn append_of_any_size_is_queued_below_the_limit() {
        let queue = AppendQueue::default();
        queue.set_up(true);
        let push = |bytes| queue.push(NodeId(2), 1500, Append { head: Bytes::new(), frames: Vec::new(), bytes });
        // The second append exceeds the limit of 1500 bytes, but must be accepted. Raft, too, sends
        // one more append of any size while it is below its limit.
        push(1000).unwrap();
        push(1000).unwrap();
        assert!(matches!(push(1), Err(SendError::Full { queued: 2000, .. })));
        queue.written(queue.generation(), 1000);
        push(4000).unwrap();
    }
}
