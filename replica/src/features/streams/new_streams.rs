//! Undoes the creation of a stream whose first append was refused.
//!
//! The creation and the append are two entries, so a lock may end or a disk may fill between them.
//! The creator then asks for the undo. The leader drops the stream only if nobody else has opened,
//! changed or used it. Only the leader that has created the stream knows that.

use std::collections::BTreeMap;
use std::sync::Arc;

use graven_protocol::first_append::UndoCreation;

use super::commands::StreamQueue;
use crate::commands::queue::{Command, Draft, Waiting};
use crate::effect::{Answer, Rejection, RequestId};
use crate::features::list::Tables;
use crate::features::streams::schedule::has_waiting;
use crate::features::streams::table::Stream;
use crate::shares::Submitter;
use crate::space::Demand;

/// The number of creations that can be undone. An undo follows within two round trips.
const CREATED_MAX: usize = 512;

#[derive(Debug, Default)]
pub(crate) struct NewStreams {
    /// The streams that only their creators have opened, by id, as they were when created.
    created: BTreeMap<u64, Arc<Stream>>,
    pub(crate) undos: Waiting<UndoCreation>,
}

impl NewStreams {
    pub(crate) fn on_created(&mut self, stream: &Arc<Stream>) {
        self.created.insert(stream.info.id, Arc::clone(stream));
        if self.created.len() > CREATED_MAX {
            self.created.pop_first();
        }
    }

    /// Notes that a further caller has got the id of a stream, and relies on it.
    pub(crate) fn on_opened(&mut self, id: u64) {
        self.created.remove(&id);
    }

    /// Answers the waiting undos, and returns the ids of the streams that the entry must drop.
    pub(crate) fn draft(&mut self, tables: &Tables, draft: &mut Draft) -> Vec<u64> {
        let mut dropped = Vec::new();
        while let Some((request, UndoCreation { name, id })) = self.undos.pop() {
            if self.created.get(&id).is_some_and(|stream| stream.info.name == name && is_unused(tables, stream)) {
                self.created.remove(&id);
                dropped.push(id);
                draft.replies.push((request, Answer::StreamChanged));
            } else {
                draft.unlogged.push((request, Ok(Answer::StreamChanged)));
            }
        }
        dropped
    }
}

fn is_unused(tables: &Tables, created: &Arc<Stream>) -> bool {
    let id = created.info.id;
    tables.streams.latest(id) == Some(created)
        && created.partitions() == 1
        && !has_waiting(&tables.streams, id)
        && !tables.transactional_ids.latest().has_batches_for(id)
        && tables.stream_cursors.latest().of_stream(id, "").next().is_none()
}

impl Command for UndoCreation {
    type Queue = StreamQueue;

    fn demand(&self) -> Demand {
        Demand::Owed
    }

    fn frees_space(&self) -> bool {
        true
    }

    fn enqueue(self, queue: &mut StreamQueue, request: RequestId, _: Submitter) -> Result<(), Rejection> {
        queue.new_streams.undos.push(request, self, "streams")
    }
}
