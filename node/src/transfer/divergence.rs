//! Handles a log that diverges from its leader's: compares it with the other members' logs, and
//! marks the data directory as unusable with a file named `diverged`.
//!
//! [`graven_replica::replicate::divergence`] decides what follows from the comparison. A node whose
//! log is wrong, or may be wrong, stops. The marker file then prevents a restart, because a
//! restarted node would serve wrong entries until it hears from a leader. Only an operator removes
//! the file.

use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use graven_frame::{Chain, Header};
use graven_net::bulk::{BulkClient, BulkError, FrameFilter, FrameRange, Refusal};
use graven_net::task;
use graven_raft::{Index, NodeId};
use graven_replica::replicate::divergence::EntryReply;
use graven_replica::{Alarm, Compare, Standing};
use graven_wal::{LogReader, ReadError};
use tokio::sync::{OnceCell, mpsc};
use tokio::task::JoinSet;
use tracing::{info, warn};

use super::fetch_entries::Fetcher;
use crate::addresses::peers_file;
use crate::addresses::peers_file::Peer;
use crate::context::{NodeContext, ReplicatedLog};
use crate::disk::calls::with_timeout;
use crate::requests::input::Input;

/// Timeout for writing the `diverged` marker file. The timeout is long enough for a busy disk, but
/// still lets the node exit and report the divergence if the disk hangs.
const MARK_TIMEOUT: Duration = Duration::from_secs(5);
const MARK: &str = "diverged";
/// Maximum number of bytes read from the `diverged` marker file; more than graven ever writes
/// there.
const MARK_BYTES_MAX: u64 = 4096;

/// Pause before this node's log is compared with its peers' logs again, after an inconclusive
/// comparison.
const ASK_EVERY: Duration = Duration::from_millis(250);
/// Timeout for comparing logs with one peer, so that an unreachable peer does not hold up the other
/// results. The caller adds thirty round-trip times, because a comparison fetches about twenty
/// entries one by one.
const ASK_MAX: Duration = Duration::from_secs(3);

/// Starts the task that compares logs.
pub(crate) fn start(context: &NodeContext, wanted: mpsc::Receiver<Compare>) {
    task::spawn(compare_all(Arc::clone(&context.log), context.storage.reader.clone(), wanted));
}

/// Compares this node's log with the other members' logs whenever the replica requests a
/// comparison. Runs until the node stops.
async fn compare_all(log: Arc<ReplicatedLog>, reader: LogReader, mut wanted: mpsc::Receiver<Compare>) {
    let fetcher = Fetcher::of(&log.local);
    while let Some(Compare { index, leader, again }) = wanted.recv().await {
        if again {
            tokio::time::sleep(ASK_EVERY).await;
        }

        let mut asked = JoinSet::new();
        let peers = peers_file::others(&log.members.borrow(), log.local.identity.node);
        for peer in peers.iter().filter(|peer| peer.id != leader.0) {
            let Some(leader) = peers.iter().find(|peer| peer.id == leader.0) else { break };
            let own = Log::Own(reader.clone());
            let node = NodeId(peer.id);
            let other = Log::other(&fetcher, peer.clone());
            let leader = Log::other(&fetcher, leader.clone());
            let answer = async move {
                let agrees = agrees(&own, &other, &leader, index).await?;
                Ok(agrees.map(|agrees| EntryReply { node, agrees }))
            };
            asked.spawn(tokio::time::timeout(ASK_MAX + 30 * log.peer_status.longest_round_trip(), answer));
        }

        let mut said = Vec::new();
        while let Some(answer) = asked.join_next().await {
            match answer {
                Ok(Ok(Ok(one))) => said.extend(one),
                Ok(Ok(Err::<_, BulkError>(cause))) => info!("cannot compare entry {index}: {cause}"),
                // Ignore this result: either the peer's answer came too late for this round of
                // comparisons, or the task panicked and the panic was printed.
                _ => {}
            }
        }

        if log.inputs.send(Input::Compared(said)).await.is_err() {
            return;
        }
    }
}

/// Asks a third node to arbitrate, when the logs `own` and `leader` differ at `index`. Returns
/// `Some(true)` if `peer`'s log supports `own`, `Some(false)` if it contradicts `own`, and `None`
/// if the peer's entries are inconclusive.
async fn agrees(own: &Log, peer: &Log, leader: &Log, index: Index) -> Result<Option<bool>, BulkError> {
    let (there, last) = match peer.at(index).await? {
        EntryLookup::Entry(entry) => (Some(entry), index),
        EntryLookup::EndsAt(last) => (None, last.min(index)),
        EntryLookup::Nothing => return Ok(None),
    };

    let Some(Common { index: at, mine, theirs }) = common(own, peer, last).await? else { return Ok(None) };
    if mine != theirs {
        return Ok(Some(false));
    }
    if at == index || matches!(leader.at(at).await?, EntryLookup::Entry(leaders) if leaders != mine) {
        return Ok(Some(true));
    }

    // This node, the peer and the leader agree up to `at`. That is before the disputed `index`, so
    // it does not show who is right. The peer still sides with the leader if it has the leader's
    // entry at `index`.
    let Some(theirs) = there else { return Ok(None) };
    Ok(matches!(leader.at(index).await?, EntryLookup::Entry(leaders) if leaders == theirs).then_some(false))
}

/// Finds the highest index up to `last` at which both logs have the same term. Returns that index
/// and each log's entry at that index. By Raft's log matching property the two entries must be
/// equal, so a difference proves that one log is corrupt.
///
/// Searches backwards in doubling steps, then bisects.
async fn common(own: &Log, peer: &Log, last: Index) -> Result<Option<Common>, BulkError> {
    let first = own.first();
    let mut found: Option<Common> = None;
    let mut above = last.next();
    let mut step = 1;
    loop {
        let at = match &found {
            Some(Common { index: low, .. }) => *low + (above - *low) / 2,
            None => Index(above.0.saturating_sub(step)).max(first),
        };
        if at >= above || found.as_ref().is_some_and(|found| found.index == at) {
            return Ok(found);
        }
        match (own.at(at).await?, peer.at(at).await?) {
            (EntryLookup::Entry(mine), EntryLookup::Entry(theirs)) if mine.term == theirs.term => {
                found = Some(Common { index: at, mine, theirs });
            }
            (EntryLookup::Nothing, _) | (_, EntryLookup::Nothing) => return Ok(found),
            _ => {
                above = at;
                step *= 2;
            }
        }
    }
}

/// An index at which this node's log and a peer's log have entries of the same term.
struct Common {
    index: Index,
    mine: Entry,
    theirs: Entry,
}

/// A log that takes part in a divergence check: this node's, or a peer's over the network.
enum Log {
    Own(LogReader),
    Other(Box<Remote>),
    /// A log for tests, whose first entry has index 1.
    #[cfg(test)]
    Given(Vec<Entry>),
}

/// Another node's log, read over the network. The connection is opened on first use.
struct Remote {
    fetcher: Fetcher,
    peer: Peer,
    client: OnceCell<BulkClient>,
}

enum EntryLookup {
    Entry(Entry),
    /// The log ends before the requested index. The value is the log's last index.
    EndsAt(Index),
    /// The requested entry was trimmed or cannot be read.
    Nothing,
}

/// A log entry's fingerprint. Its hash chain value covers all earlier entries, so equal
/// fingerprints mean equal logs up to that entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Entry {
    term: u64,
    chain: Chain,
}

impl From<&Header> for Entry {
    fn from(header: &Header) -> Entry {
        Entry { term: header.term, chain: header.chain }
    }
}

impl Log {
    fn other(fetcher: &Fetcher, peer: Peer) -> Log {
        Log::Other(Box::new(Remote { fetcher: fetcher.clone(), peer, client: OnceCell::new() }))
    }

    /// The lowest index at which this log can be compared. This is the index of the last trimmed
    /// entry, whose term and hash are retained, or 1 if nothing is trimmed.
    fn first(&self) -> Index {
        match self {
            Log::Own(reader) => Index(reader.base().index.max(1)),
            _ => Index(1),
        }
    }

    async fn at(&self, index: Index) -> Result<EntryLookup, BulkError> {
        match self {
            Log::Own(reader) => Ok(own_entry(reader, index).await),
            Log::Other(remote) => remote.at(index).await,
            #[cfg(test)]
            Log::Given(entries) => Ok(entries
                .get(index.0 as usize - 1)
                .map_or(EntryLookup::EndsAt(Index(entries.len() as u64)), |entry| EntryLookup::Entry(*entry))),
        }
    }
}

async fn own_entry(reader: &LogReader, index: Index) -> EntryLookup {
    let base = reader.base();
    if Index(base.index) == index {
        return EntryLookup::Entry(Entry { term: base.term, chain: base.chain });
    }
    let reader = reader.clone();
    // Runs on the blocking pool, because the entry may have to be read from disk.
    match task::spawn_blocking(move || reader.header(index.0)).await {
        Ok(Ok(header)) => EntryLookup::Entry(Entry::from(&header)),
        Ok(Err(ReadError::NotYet { last, .. })) => EntryLookup::EndsAt(Index(last)),
        _ => EntryLookup::Nothing,
    }
}

impl Remote {
    async fn at(&self, index: Index) -> Result<EntryLookup, BulkError> {
        let dial = || BulkClient::connect(self.fetcher.config_for(&self.peer), &self.fetcher.tls);
        let client = self.client.get_or_try_init(dial).await?;
        let mut frames =
            client.frames(FrameRange { first: index.0, last: index.0, only: FrameFilter::Compared }, 1).await?;
        match frames.next().await {
            Some(Ok(frame)) => Ok(EntryLookup::Entry(Entry::from(frame.header()))),
            Some(Err(BulkError::Refused { refusal: Refusal::NotYet { last }, .. })) => {
                Ok(EntryLookup::EndsAt(Index(last)))
            }
            Some(Err(cause)) => Err(cause),
            None => Ok(EntryLookup::Nothing),
        }
    }
}

/// The reason that a node sends to its peers when it stops because of a divergence.
pub(crate) fn stop_reason(alarm: &Alarm) -> Option<String> {
    let Alarm::Diverged { index, peer, standing } = alarm else { return None };
    let among = match standing {
        Standing::Odd => "and a majority has another entry there",
        Standing::Untold => "and the other nodes could not tell which is right",
    };
    Some(format!("its log differs from that of node {} at entry {index}, {among}", peer.0))
}

/// If `alarm` reports a diverged log, writes the `diverged` marker file, which prevents a restart.
/// Blocks for at most [`MARK_TIMEOUT`].
pub(crate) fn note(data_dir: &Path, alarm: &Alarm) {
    let Alarm::Diverged { .. } = alarm else { return };
    let dir = data_dir.to_owned();
    let words = alarm.to_string();
    let write = move || {
        let mut file = graven_wal::owner::open_or_create(
            &dir.join(MARK),
            std::fs::File::options().write(true).truncate(true).mode(0o644),
        )?;
        writeln!(file, "{words}")?;
        file.sync_all()?;
        std::fs::File::open(dir)?.sync_all()
    };

    let hangs = || Err(std::io::Error::other("its disk does not answer"));
    if let Err(cause) = with_timeout(MARK_TIMEOUT, write).unwrap_or_else(hangs) {
        warn!("cannot write {MARK} into {}: {cause}; do not start this node again", data_dir.display());
    }
}

/// The text of the `diverged` marker file, if an earlier run of this node wrote one.
pub(crate) fn read_marker(data_dir: &Path) -> Option<String> {
    use std::io::Read as _;
    let file = std::fs::File::open(data_dir.join(MARK)).ok()?;
    let mut text = String::new();
    // Read errors are ignored: the marker file prevents a start even if its text is damaged.
    let _ = file.take(MARK_BYTES_MAX).read_to_string(&mut text);
    Some(text.trim_end().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a log from a string with one letter per entry. The letter gives the term: `a` is 0,
    /// `b` is 1. An apostrophe after a letter gives that entry different content, so `b` and `b'`
    /// conflict.
    fn log(entries: &str) -> Log {
        let mut all: Vec<Entry> = Vec::new();
        for letter in entries.bytes() {
            let before = all.last().map_or(0, |before| before.chain.0);
            match all.last_mut().filter(|_| letter == b'\'') {
                Some(last) => last.chain.0 += 1,
                None => {
                    let term = u64::from(letter - b'a');
                    all.push(Entry { term, chain: Chain(before.wrapping_mul(31) + 2 * term) });
                }
            }
        }
        Log::Given(all)
    }

    #[tokio::test]
    async fn whose_log_another_node_has_is_told_also_when_it_is_shorter_or_has_what_was_never_committed() {
        for (own, leader, peer, index, expected) in [
            ("aab", "aab'", "aab", 3, Some(true)),
            ("aab", "aab'", "aab'", 3, Some(false)),
            ("aab", "aab'", "aab''", 3, Some(false)),
            // Cases in which the peer's log ends before the disputed index.
            ("aabb", "a'abb", "aab", 4, Some(true)),
            ("aabb", "a'abb", "a'a", 4, Some(false)),
            ("aabb", "aabb'", "aa", 4, None),
            // Cases in which the peer's last entries have different terms, which is possible for
            // uncommitted entries.
            ("aabbbbbb", "a'abbbbbb", "aaaa", 8, Some(true)),
            ("aabbbbbbbbbb", "a'abbbbbbbbbb", "aaaaaaaaaaaa", 12, Some(true)),
            ("aabb", "a'abb", "aabc", 4, Some(true)),
            ("aabb", "a'abb", "a'abc", 4, Some(false)),
            // Cases in which this node's entry at the disputed index has another term than the
            // leader's.
            ("aabb", "aabc", "aabc", 4, Some(false)),
            ("aabb", "aabc", "aabd", 4, None),
            // The peer's log has no entry in common with this node's log, so the comparison is
            // inconclusive.
            ("bb", "bb'", "cc", 2, None),
        ] {
            let found = agrees(&log(own), &log(peer), &log(leader), Index(index)).await.expect("nobody is asked");
            assert_eq!(found, expected, "{own}, the leader {leader}, another {peer}");
        }
    }

    #[test]
    fn only_a_divergence_leaves_the_word_and_it_stays() {
        let dir = tempfile::tempdir().expect("a directory");
        note(dir.path(), &Alarm::DiskStalled);
        note(dir.path(), &Alarm::Differs { index: 7, peer: NodeId(2) });
        assert_eq!(read_marker(dir.path()), None);
        note(dir.path(), &Alarm::Diverged { index: 7, peer: NodeId(2), standing: Standing::Odd });
        assert!(read_marker(dir.path()).is_some_and(|words| words.contains("entry 7")));
        std::fs::write(dir.path().join(MARK), [0xff, 0xfe]).expect("written");
        assert!(read_marker(dir.path()).is_some(), "damaged, it still holds");
    }
}
