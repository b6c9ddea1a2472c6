//! Sends entries to followers, from memory or from the log's files.

use std::collections::HashMap;

use graven_frame::Frame;
use graven_raft::{AppendHead, Index, NodeId, Tick};

use crate::context::Context;
use crate::effect::{Effect, Load, Now};

#[derive(Debug, Clone, Copy)]
pub(crate) struct Append {
    pub(crate) to: NodeId,
    pub(crate) head: AppendHead,
    pub(crate) first: Index,
    pub(crate) last: Index,
    pub(crate) max_bytes: usize,
}

/// Append messages that cannot be sent until their log entries are read from disk, keyed by the id
/// of the disk read. There are at most a few such messages per follower.
#[derive(Debug, Default)]
pub(crate) struct EntrySender(HashMap<u64, Append>);

impl EntrySender {
    /// Sends an append message to a follower. If its log entries are not in memory, first asks for
    /// them to be read from disk.
    pub(crate) fn send(&mut self, ctx: &mut Context, now: Tick, append: Append) {
        if append.first > append.last {
            return send_frames(ctx, now, &append, Vec::new());
        }

        let frames = ctx.log.frames(append.first, append.last, append.max_bytes);
        if !frames.is_empty() {
            return send_frames(ctx, now, &append, frames);
        }

        let last = append.last.min(ctx.log.ring_first().previous());
        let load = Load { token: ctx.next_token(), first: append.first, last, max_bytes: append.max_bytes };
        self.0.insert(load.token, append);
        ctx.effects.push_back(Effect::Load(load));
    }

    /// Handles the result of an [`Effect::Load`]. `frames` is empty if the read failed.
    pub(crate) fn loaded(&mut self, ctx: &mut Context, now: Now, token: u64, frames: Vec<Frame>) {
        let Some(append) = self.0.remove(&token) else { return };
        if ctx.core.term() != append.head.term || !ctx.leads() {
            return;
        }
        if frames.is_empty() {
            ctx.core.unreachable(now.tick, append.to);
        } else {
            send_frames(ctx, now.tick, &append, frames);
        }
    }

    /// Handles a loss of leadership: drops the append messages that are waiting for a disk read.
    pub(crate) fn forget(&mut self) {
        self.0.clear();
    }

    pub(crate) fn loads(&self) -> usize {
        self.0.len()
    }
}

fn send_frames(ctx: &mut Context, now: Tick, append: &Append, frames: Vec<Frame>) {
    let last = frames.last().map_or(append.head.prev.index, |frame| Index(frame.header().index));
    let bytes = frames.iter().map(Frame::encoded_len).sum::<usize>() as u64;
    ctx.core.sent(now, append.to, append.head.request, last, bytes, append.head.epoch);
    ctx.effects.push_back(Effect::SendAppend { to: append.to, head: append.head, frames });
}
