//! Whether appends can be routed by the visible streams, while later entries wait for the disk.

use super::{Stream, Streams};

impl Streams {
    /// Whether readers still see a stream `name` that a later entry drops. The drop may have been
    /// acknowledged, so a write must catch up before it resolves the name.
    #[must_use]
    pub fn has_pending_drop(&self, name: &str) -> bool {
        self.named(name).is_some_and(|visible| !visible.info.is_dropped && self.is_gone(visible.info.id))
    }

    /// Whether the stream `id` is dropped or unknown, as of the end of the log.
    pub(crate) fn is_gone(&self, id: u64) -> bool {
        self.latest(id).is_none_or(|stream| stream.info.is_dropped)
    }

    /// Whether readers see the topic `name`, and no later entry drops, grows or reconfigures it.
    #[must_use]
    pub fn is_routing_settled(&self, name: &str) -> bool {
        self.named(name).zip(self.latest_named(name)).is_some_and(|(visible, latest)| routes_alike(visible, latest))
    }

    /// Whether no entry that readers cannot see yet creates, drops, grows or reconfigures a topic.
    #[must_use]
    pub fn is_all_routing_settled(&self) -> bool {
        self.pending.iter().all(|change| match (self.visible.by_id.get(&change.id), &change.row) {
            (Some(visible), Some(row)) => routes_alike(visible, row),
            _ => false,
        })
    }
}

fn routes_alike(before: &Stream, after: &Stream) -> bool {
    before.info.id == after.info.id
        && before.info.is_dropped == after.info.is_dropped
        && before.partitions() == after.partitions()
        && before.settings() == after.settings()
}
