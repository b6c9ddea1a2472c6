//! The recent changes of all streams, for readers of topics and prefixes.
//!
//! Such a reader cannot subscribe to each stream, because matching streams can be created later.
//! The protocol thread lists the changes once, and each reader filters that list on the reader's
//! own thread. A change wakes only the readers of its topic and its prefixes, and the others skip
//! the list, so that an idle reader costs an append nothing.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};

use graven_net::lock::lock;
use graven_protocol::stream_sets::StreamSet;
use graven_protocol::topics::split_partition;
use graven_protocol::work::dead_letter_source;
use graven_replica::LogOffset;
use graven_replica::features::streams::derived::BaseName;
use graven_replica::features::streams::table::{Stream, Streams};
use tokio::sync::watch;

/// Maximum number of buffered stream changes. A reader that misses changes must list its streams
/// again.
const CHANGES_MAX: usize = 16_384;

/// A buffer of the stream changes that some reader may not have seen yet. The buffer is empty while
/// there is no reader.
#[derive(Debug, Default)]
pub(crate) struct StreamChanges(Mutex<Listed>);

#[derive(Debug, Default)]
struct Listed {
    changes: VecDeque<Change>,
    /// The serial number of the next change.
    next: u64,
    /// Every append before this offset is either in the list of changes, or older than all current
    /// readers.
    horizon: LogOffset,
    readers: Readers,
}

/// The readers of each topic and prefix. Stream changes are numbered serially. Each reader watches
/// a channel that holds the number after the last change within its topic or prefix.
#[derive(Debug, Default)]
struct Readers {
    topics: Watchers,
    /// The readers of prefixes, grouped by the prefix's length. Matching a stream name then takes
    /// one lookup for each length in use.
    prefixes: BTreeMap<usize, Watchers>,
}

type Watchers = HashMap<String, watch::Sender<u64>>;

impl Readers {
    fn is_empty(&self) -> bool {
        self.topics.is_empty() && self.prefixes.is_empty()
    }

    fn add(&mut self, set: &StreamSet) -> watch::Receiver<u64> {
        let (watchers, name) = self.watchers_of(set);
        watchers.entry(name.to_owned()).or_insert_with(|| watch::Sender::new(0)).subscribe()
    }

    /// Removes a reader of `set`, whose receiver was dropped.
    fn remove(&mut self, set: &StreamSet) {
        let (watchers, name) = self.watchers_of(set);
        if watchers.get(name).is_some_and(watch::Sender::is_closed) {
            watchers.remove(name);
        }
        self.prefixes.retain(|_, watchers| !watchers.is_empty());
    }

    fn watchers_of<'a>(&mut self, set: &'a StreamSet) -> (&mut Watchers, &'a str) {
        match set {
            StreamSet::Topic { name, .. } => (&mut self.topics, name),
            StreamSet::Prefix(prefix) => (self.prefixes.entry(prefix.len()).or_default(), prefix),
        }
    }

    /// Wakes the readers whose topic or prefix may include the stream `name`.
    fn wake(&self, name: &str, serial: u64) {
        let topics = [name, split_partition(name).0].into_iter().filter_map(|topic| self.topics.get(topic));
        let prefixes = self.prefixes.range(..=name.len()).filter_map(|(len, watchers)| watchers.get(name.get(..*len)?));
        for watcher in topics.chain(prefixes) {
            watcher.send_if_modified(|last| std::mem::replace(last, serial) != serial);
        }
    }

    fn wake_all(&self, serial: u64) {
        for watcher in self.prefixes.values().chain([&self.topics]).flat_map(HashMap::values) {
            watcher.send_replace(serial);
        }
    }
}

/// A stream that has changed.
#[derive(Debug, Clone)]
pub(crate) struct Change {
    pub(crate) id: u64,
    /// The stream's new state; `None` if the stream was dropped.
    pub(crate) state: Option<Arc<Stream>>,
    /// What the stream's name denotes. Looked up only while a prefix has readers.
    pub(crate) base: BaseName,
}

/// One reader's position in the [`StreamChanges`].
#[derive(Debug)]
pub(crate) struct ChangeReader {
    /// Changes are numbered serially; this is the number after the last one that concerns this
    /// reader. This field must be dropped before `registration`, which removes the channel only if
    /// no receiver is left.
    concerned: watch::Receiver<u64>,
    registration: Registration,
    /// The serial number of the next stream change that this reader will read; `None` before the
    /// first read.
    pub(crate) next: Option<u64>,
}

/// Removes a reader from the [`StreamChanges`] when it is dropped.
#[derive(Debug)]
struct Registration {
    all: Arc<StreamChanges>,
    set: StreamSet,
}

impl StreamChanges {
    fn lock(&self) -> MutexGuard<'_, Listed> {
        lock(&self.0)
    }

    /// Adds the `changed` streams to the list of changes. `None` means that any stream may have
    /// changed. The list is then emptied, so that readers notice a gap and list their streams
    /// again. `streams` reflects every append before the log offset `horizon`.
    pub(crate) fn publish(&self, changed: Option<&HashSet<u64>>, streams: &Streams, horizon: LogOffset) {
        let listed = &mut *self.lock();
        listed.horizon = horizon;
        if listed.readers.is_empty() {
            return;
        }

        let Some(changed) = changed.filter(|changed| changed.len() <= CHANGES_MAX) else {
            listed.changes.clear();
            listed.next += 1;
            listed.readers.wake_all(listed.next);
            return;
        };

        let surplus = (listed.changes.len() + changed.len()).saturating_sub(CHANGES_MAX);
        listed.changes.drain(..surplus);
        listed.next += changed.len() as u64;
        let has_prefixes = !listed.readers.prefixes.is_empty();
        listed.changes.extend(changed.iter().map(|&id| {
            let state = streams.get(id).filter(|stream| !stream.info.is_dropped).cloned();
            let name = state.as_ref().filter(|_| has_prefixes).map(|state| state.info.name.as_str());
            let derived = name.filter(|name| split_partition(name).1 > 0 || dead_letter_source(name).is_some());
            let base = derived.map(|name| streams.base_name(name));
            Change { id, state, base: base.unwrap_or(BaseName::Stream) }
        }));

        let mut has_drops = false;
        for change in listed.changes.range(listed.changes.len() - changed.len()..) {
            match &change.state {
                Some(state) => listed.readers.wake(&state.info.name, listed.next),
                None => has_drops = true,
            }
        }
        // Wake all readers after a drop: a dropped stream's name is unknown, so it cannot be
        // matched against topics and prefixes.
        if has_drops {
            listed.readers.wake_all(listed.next);
        }
    }

    pub(crate) fn reader(self: &Arc<StreamChanges>, set: &StreamSet) -> ChangeReader {
        let concerned = self.lock().readers.add(set);
        ChangeReader { concerned, registration: Registration { all: Arc::clone(self), set: set.clone() }, next: None }
    }
}

impl ChangeReader {
    /// Returns the log offset up to which stream changes are known, and the changes since the last
    /// call. The changes include every dropped stream. They also include each changed stream in
    /// this reader's topic or prefix whose name passes `is_wanted`. They are `None` at the first
    /// call, or if this reader has missed some.
    pub(crate) fn read(&mut self, is_wanted: impl Fn(&str) -> bool) -> (LogOffset, Option<Vec<Change>>) {
        let listed = self.registration.all.lock();
        let concerned = *self.concerned.borrow_and_update();
        let next = self.next.replace(listed.next);
        if next.is_some_and(|next| concerned <= next) {
            return (listed.horizon, Some(Vec::new()));
        }

        let unread = next.and_then(|next| usize::try_from(listed.next - next).ok());
        let first = unread.and_then(|unread| listed.changes.len().checked_sub(unread));
        let is_wanted = |change: &&Change| change.state.as_ref().is_none_or(|state| is_wanted(&state.info.name));
        (listed.horizon, first.map(|first| listed.changes.range(first..).filter(is_wanted).cloned().collect()))
    }

    /// Waits for a change that may concern this reader, and that it has not read. Cancel safe.
    pub(crate) async fn changed(&mut self) {
        // Cannot fail: the sender stays as long as it has a receiver.
        let _ = self.concerned.changed().await;
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut listed = self.all.lock();
        listed.readers.remove(&self.set);
        if listed.readers.is_empty() {
            listed.changes = VecDeque::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_gets_each_change_once_or_learns_that_it_has_missed_some() {
        let (all, streams) = (Arc::new(StreamChanges::default()), Streams::default());
        let mut reader = all.reader(&StreamSet::Prefix(String::new()));
        let mut read = || {
            let (horizon, changes) = reader.read(|_| true);
            (horizon.0, changes.map(|changes| changes.len()))
        };
        assert_eq!(read(), (0, None));
        all.publish(Some(&HashSet::from([1, 2])), &streams, LogOffset(7));
        assert_eq!([read(), read()], [(7, Some(2)), (7, Some(0))]);
        all.publish(None, &streams, LogOffset(8));
        assert_eq!(read(), (8, None));
        all.publish(Some(&(0..CHANGES_MAX as u64).collect()), &streams, LogOffset(9));
        all.publish(Some(&HashSet::from([1])), &streams, LogOffset(10));
        assert_eq!([read(), read()], [(10, None), (10, Some(0))]);
    }

    #[test]
    fn a_change_wakes_only_the_readers_of_its_topic_and_its_prefixes() {
        let topic = |name: &str| StreamSet::Topic { name: name.to_owned(), id: 1, offsets: Vec::new() };
        let prefix = |text: &str| StreamSet::Prefix(text.to_owned());
        let concerned = [topic("né"), topic("né/2"), prefix(""), prefix("né/"), prefix("né/2")];
        let idle = [topic("n"), topic("né/3"), prefix("no"), prefix("né/20")];
        let all = Arc::new(StreamChanges::default());
        let readers: Vec<_> = concerned.iter().chain(&idle).map(|set| all.reader(set)).collect();
        drop(all.reader(&concerned[0]));

        all.lock().readers.wake("né/2", 1);

        let woken: Vec<bool> = readers.iter().map(|reader| reader.concerned.has_changed().expect("open")).collect();
        assert_eq!(woken, [&[true; 5][..], &[false; 4]].concat());
        drop(readers);
        assert!(all.lock().readers.is_empty());
    }
}
