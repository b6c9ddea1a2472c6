//! The cursor of `graven read --cursor`. It belongs to a manual consumer, which commits the records
//! that the program at the other end of stdout has received.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use graven_net::client::ItemCursor;
use graven_net::task::{self, JoinHandle};

use super::delivered::Delivered;
use super::printer::Printer;
use super::topic_cursors::TopicCursors;
use crate::error::{CliResult, Failure};

const COMMIT_EVERY: Duration = Duration::from_millis(250);
/// Before the command exits, it polls at this interval until the stdout pipe is empty.
const DRAIN_POLL: Duration = Duration::from_millis(5);

pub(super) struct Committer {
    cursor: ItemCursor,
    received: Received,
    /// Commits periodically, even while a write to stdout blocks.
    task: JoinHandle<()>,
}

/// The records that the reader of stdout has received.
#[derive(Clone)]
struct Received {
    delivered: Arc<Delivered>,
    /// Set in a read of a whole topic.
    topic: Option<Arc<TopicCursors>>,
}

impl Received {
    /// The offset after those records, by partition.
    fn offsets(&self) -> BTreeMap<u32, u64> {
        match &self.topic {
            Some(topic) => topic.consumed(),
            None => BTreeMap::from([(0, self.delivered.offset())]),
        }
    }
}

impl Committer {
    /// Moves `cursor` past what `printer` prints from now on. `topic` is set for a whole topic.
    pub(super) fn start(cursor: ItemCursor, topic: Option<&str>, printer: &mut Printer) -> Committer {
        let delivered = printer.out.track();
        let topic = topic.map(|topic| Arc::new(TopicCursors::new(topic, Arc::clone(&delivered))));
        printer.cursors.clone_from(&topic);
        printer.marks = Some(cursor.marks());

        let received = Received { delivered, topic };
        let measured = received.clone();
        let marks = cursor.marks();
        let task = task::spawn(async move {
            loop {
                tokio::time::sleep(COMMIT_EVERY).await;
                marks.commit(&measured.offsets());
            }
        });
        Committer { cursor, received, task }
    }

    /// Resolves when the cursor cannot be moved any more.
    pub(super) async fn failed(&self) -> Failure {
        self.cursor.failed().await.into()
    }

    /// Resolves when the reader of stdout has received all flushed records, or never will.
    pub(super) async fn drained(&self) {
        while !self.received.delivered.is_complete() {
            tokio::time::sleep(DRAIN_POLL).await;
        }
    }

    /// Commits a last time, and waits until the cursor has moved.
    pub(super) async fn finish(self) -> CliResult {
        self.task.abort();
        self.cursor.marks().commit(&self.received.offsets());
        Ok(self.cursor.close().await?)
    }
}
