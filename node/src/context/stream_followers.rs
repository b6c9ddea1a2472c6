//! Per-stream notifications: a write to a stream wakes only the readers waiting on that stream.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard};

use graven_net::lock::lock;
use graven_replica::features::streams::table::Stream;
use tokio::sync::watch;

/// A stream's state as visible to readers of this node; `None` if the stream is gone.
pub(crate) type Seen = Option<Arc<Stream>>;

/// One watch channel for each stream that has waiting readers, by stream id.
#[derive(Debug, Default)]
pub(crate) struct StreamFollowers(Mutex<HashMap<u64, Followed>>);

#[derive(Debug)]
struct Followed {
    stream: watch::Sender<Seen>,
    followers: usize,
}

/// A subscription to the state of one stream, ended on drop.
#[derive(Debug)]
pub struct Following {
    pub(crate) id: u64,
    /// The stream's current state.
    pub stream: watch::Receiver<Seen>,
    all: Arc<StreamFollowers>,
}

impl StreamFollowers {
    fn lock(&self) -> MutexGuard<'_, HashMap<u64, Followed>> {
        lock(&self.0)
    }

    /// Subscribes to the state of stream `id`, which is currently `seen`. Must run on the protocol
    /// thread, so that the stream cannot change between reading `seen` and subscribing.
    pub(crate) fn follow(self: &Arc<StreamFollowers>, id: u64, seen: Seen) -> Following {
        let mut all = self.lock();
        let followed = all.entry(id).or_insert_with(|| Followed { stream: watch::Sender::new(None), followers: 0 });
        followed.followers += 1;
        // The other readers are not woken: if `seen` is new, `publish` is about to wake them.
        followed.stream.send_if_modified(|stream| {
            *stream = seen;
            false
        });
        Following { id, stream: followed.stream.subscribe(), all: Arc::clone(self) }
    }

    /// Sends the new state of each `changed` stream to that stream's subscribers. If `changed` is
    /// `None`, all subscribers are notified.
    pub(crate) fn publish(&self, changed: Option<HashSet<u64>>, see: impl Fn(u64) -> Seen) {
        if changed.as_ref().is_some_and(HashSet::is_empty) {
            return;
        }

        let all = self.lock();
        match changed {
            // Iterate over the smaller of the two sets.
            Some(changed) if changed.len() < all.len() => {
                for id in changed {
                    if let Some(followed) = all.get(&id) {
                        followed.stream.send_replace(see(id));
                    }
                }
            }
            changed => {
                for (id, followed) in all.iter() {
                    if changed.as_ref().is_none_or(|changed| changed.contains(id)) {
                        followed.stream.send_replace(see(*id));
                    }
                }
            }
        }
    }
}

impl Drop for Following {
    fn drop(&mut self) {
        let mut all = self.all.lock();
        let Some(followed) = all.get_mut(&self.id) else { return };
        followed.followers -= 1;
        if followed.followers == 0 {
            all.remove(&self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_those_who_follow_a_changed_stream_are_woken_and_nobody_is_kept() {
        let all = Arc::new(StreamFollowers::default());
        let (mut one, mut two) = (all.follow(1, None), all.follow(2, None));
        let also_one = all.follow(1, None);
        assert!(!one.stream.has_changed().expect("there is a sender"), "a new reader wakes nobody");
        all.publish(Some(HashSet::from([1, 7])), |_| None);
        let changed = |following: &Following| following.stream.has_changed().expect("there is a sender");
        assert!(changed(&one) && !changed(&two));
        one.stream.mark_unchanged();
        all.publish(None, |_| None);
        assert!(changed(&one) && changed(&two));
        two.stream.mark_unchanged();
        drop((one, two));
        assert_eq!(all.lock().len(), 1);
        drop(also_one);
        assert!(all.lock().is_empty());
    }
}
