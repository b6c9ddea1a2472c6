//! Stamps new streams with the time and the nonce of their creation.
//!
//! The time tells a stream's records from those of an earlier stream of its name, also after they
//! are gone. The nonce tells a client whose answer was lost whether the stream is its own.

use std::collections::HashMap;
use std::num::NonZeroU64;

use super::commands::StreamQueue;
use crate::commands::queue::{Command, Draft};
use crate::effect::{Rejection, RequestId};
use crate::features::streams::table::StreamCommand;
use crate::shares::Submitter;
use crate::space::Demand;

/// A command that creates a stream or a topic, and the nonce to store with it.
#[derive(Debug)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct WithNonce<C> {
    pub command: C,
    pub nonce: NonZeroU64,
}

impl<C: Command<Queue = StreamQueue>> Command for WithNonce<C> {
    type Queue = StreamQueue;

    fn demand(&self) -> Demand {
        self.command.demand()
    }

    fn enqueue(self, queue: &mut StreamQueue, request: RequestId, by: Submitter) -> Result<(), Rejection> {
        self.command.enqueue(queue, request, by)?;
        queue.nonces.0.insert(request, self.nonce);
        Ok(())
    }
}

/// The nonces of the requests that wait in the leader's queue.
#[derive(Debug, Default)]
pub(crate) struct Nonces(HashMap<RequestId, NonZeroU64>);

impl Nonces {
    /// Adds stamps to the commands of an entry. `creating` has the requests that create streams, in
    /// the order of their commands. Further partitions have commands, but no requests.
    pub(crate) fn stamp(&self, commands: Vec<StreamCommand>, creating: &[(RequestId, String)]) -> Vec<StreamCommand> {
        let mut creating = creating.iter().peekable();
        let mut stamped = Vec::with_capacity(commands.len() + 1);
        let mut has_stamp = false;

        for command in commands {
            if let StreamCommand::Create(new) = &command {
                let creator = creating.next_if(|(_, name)| *name == new.name);
                let nonce = creator.and_then(|(request, _)| self.0.get(request));
                if nonce.is_some() || !has_stamp {
                    stamped.push(StreamCommand::Stamp(nonce.map_or(0, |nonce| nonce.get())));
                    has_stamp = true;
                }
            }
            stamped.push(command);
        }
        stamped
    }

    pub(crate) fn forget_drafted(&mut self, draft: &Draft) {
        for request in draft.unlogged.iter().map(|(request, _)| request).chain(&draft.deferred) {
            self.0.remove(request);
        }
    }
}
