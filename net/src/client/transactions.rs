//! Transactions, and the sessions that make their retries safe.
//!
//! A session has at most one transaction in flight, and a refused transaction does not consume its
//! sequence number. So a session is reused only if no delayed attempt can still arrive, because
//! such an attempt would take the next transaction's sequence number.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures_core::future::BoxFuture;
use graven_frame::GroupHeaderSpec;
use graven_protocol::keys::Change;
use graven_protocol::partitioner::{FindPartitions, partition_for_key};
use graven_protocol::record_fields::RecordFields;
use graven_protocol::scheduled::{Due, Placement};
use graven_protocol::topics::partition_name;
use graven_protocol::transactions::{Committed, Line, PackedRecords, Retry, Transact, TransactReply};
use graven_protocol::work::CursorName;
use graven_protocol::{ErrorCode, Failure, Outcome};
use tokio::time::{Instant, sleep};

use super::calls::{as_call, progress};
use super::session_pool::{IdleSession, Priority};
use super::{Batch, Client, Held, Inner, IntoBatch, RequestError};

/// Maximum number of transactions that a client has in flight, each in its own session. It is half
/// of a node's limit on concurrent requests per client.
pub(super) const TRANSACTIONS_MAX: usize = 32;
/// The pause before a transaction is repeated during an outage.
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// Appends, changes and conditions that [`Client::transact`] commits together. Conditions refer to
/// the state before the transaction. Each builder call adds a *line*; errors refer to lines by
/// number, from 1.
#[derive(Debug, Clone, Default)]
#[must_use]
pub struct Transaction {
    lines: Vec<(u32, Line)>,
    /// The entries of `lines` that append to a topic, by their numbers. Their records must still be
    /// divided among the topic's partitions.
    topic_lines: BTreeSet<u32>,
    /// The error caused by adding an invalid change or condition. It is returned when the caller
    /// tries to commit the transaction.
    invalid: Option<Failure>,
}

impl Transaction {
    /// An empty transaction. Add at least one change or condition before committing it.
    pub fn new() -> Transaction {
        Transaction::default()
    }

    /// Builds a transaction from changes and conditions, each with a line number for error
    /// messages. Public only for the `graven` command.
    #[doc(hidden)]
    pub fn of_lines(lines: Vec<(u32, Line)>) -> Transaction {
        Transaction { lines, ..Transaction::default() }
    }

    /// Appends records to a stream, which must exist. All records for one stream get consecutive
    /// offsets. A topic's name means only partition 0: see [`Transaction::append_topic`].
    pub fn append(self, stream: &str, records: impl IntoBatch) -> Transaction {
        self.append_batch(stream, records.into_batch())
    }

    /// Appends records to a topic, which must exist. Each record goes to the partition of its key,
    /// and the records without a key share a random partition.
    pub fn append_topic(mut self, topic: &str, records: impl IntoBatch) -> Transaction {
        self.topic_lines.insert(self.next_line());
        self.append(topic, records)
    }

    fn append_batch(mut self, stream: &str, batch: Batch) -> Transaction {
        let records = self.pack(batch);
        self.with(Line::Stream { name: stream.to_owned(), records, expected: None })
    }

    /// Schedules records for a stream, which must exist, as [`NamedStream::schedule`] does. A
    /// transaction may call this at most once.
    ///
    /// [`NamedStream::schedule`]: super::NamedStream::schedule
    pub fn schedule(self, stream: &str, due: impl Into<Due>, records: impl IntoBatch) -> Transaction {
        self.schedule_batch(stream, Placement::Stream, due.into(), records.into_batch())
    }

    /// Like [`Transaction::schedule`], but each record's key selects its partition of the topic at
    /// the due time. A transaction may call only one of the two methods.
    pub fn schedule_topic(self, topic: &str, due: impl Into<Due>, records: impl IntoBatch) -> Transaction {
        self.schedule_batch(topic, Placement::ByKey, due.into(), records.into_batch())
    }

    pub(super) fn schedule_batch(mut self, name: &str, placement: Placement, due: Due, batch: Batch) -> Transaction {
        let records = self.pack(batch);
        self.with(Line::Schedule { name: name.to_owned(), placement, due, records })
    }

    pub(super) fn under_lock(self, fence: Option<u64>) -> Transaction {
        match fence {
            Some(fence) => self.with(Line::Lock(fence)),
            None => self,
        }
    }

    /// Encodes the records of `batch` for the append or schedule that is being added to the
    /// transaction.
    fn pack(&mut self, batch: Batch) -> PackedRecords {
        match batch.check(usize::MAX) {
            Ok(mut batch) => return PackedRecords::of(&batch.seal(GroupHeaderSpec::default())),
            Err(failure) if failure.code == ErrorCode::TooLarge => {
                let line = self.next_line();
                self.invalid.get_or_insert(failure.at_line(line));
            }
            // The batch is empty.
            Err(_) => {}
        }
        PackedRecords::default()
    }

    /// Requires that the stream's next offset is `next_offset`.
    pub fn expect(self, stream: &str, next_offset: u64) -> Transaction {
        self.with(Line::Stream {
            name: stream.to_owned(),
            records: PackedRecords::default(),
            expected: Some(next_offset),
        })
    }

    /// Puts or deletes a key. Each key may appear at most once in a transaction.
    pub fn change(self, change: Change) -> Transaction {
        self.with(Line::Key(change))
    }

    /// Requires that `key` has this revision. A revision of 0 requires that the key does not exist.
    /// The transaction must not also change `key`.
    pub fn expect_key(self, key: &str, revision: u64) -> Transaction {
        self.with(Line::Revision { key: key.to_owned(), revision })
    }

    /// Advances a stream's cursor from `read.start` to `read.end`. The cursor must be at
    /// `read.start`; a missing cursor counts as being at 0.
    pub fn advance(self, stream: &str, cursor: &str, read: Range<u64>) -> Transaction {
        let cursor = CursorName { stream: stream.to_owned(), name: cursor.to_owned() };
        self.with(Line::Advance { cursor, offset: read.end, expected: Some(read.start) })
    }

    /// Requires that a lock is still held.
    pub fn held(self, held: &Held) -> Transaction {
        self.with(Line::Lock(held.fence()))
    }

    pub(super) fn has_same_lines(&self, other: &Transaction) -> bool {
        self.lines == other.lines && self.topic_lines == other.topic_lines && self.invalid == other.invalid
    }

    fn check(&self) -> Result<(), Failure> {
        match &self.invalid {
            Some(failure) => Err(failure.clone()),
            None if self.lines.is_empty() => Err(Failure::refused(ErrorCode::Usage, "the transaction has no lines")),
            None => Ok(()),
        }
    }

    pub(super) fn with(mut self, line: Line) -> Transaction {
        self.lines.push((self.next_line(), line));
        self
    }

    pub(super) fn next_line(&self) -> u32 {
        self.lines.last().map_or(1, |(number, _)| number.saturating_add(1))
    }
}

impl Client {
    /// Commits a transaction atomically and exactly once, also across leader changes, with a single
    /// sync. Needs the role append. Each change or condition also needs the same rights as the
    /// equivalent standalone request. A transaction has at most 2 MiB, and names at most 1,024
    /// streams, keys and cursors in total.
    ///
    /// ```no_run
    /// # use graven_net::client::{Change, Client, Transaction};
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let one_less = Change::put("stock/7", "41").at(12);
    /// let sale = Transaction::new().append("orders", ["paid"]).change(one_less);
    /// let revision = client.transact(sale).await?.revision;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// With the detail `line`: `conflict` for a condition that does not hold, `fenced` for a lock;
    /// `not_found`; `closed`; `usage`; `too_large`; `forbidden`. `unavailable` or `timeout` when
    /// there is no leader.
    ///
    /// # Cancel safety
    /// Dropping the future withdraws an unsent request. A sent one may still take effect.
    pub async fn transact(&self, transaction: Transaction) -> Result<Committed, RequestError> {
        Ok(self.inner.transact(transaction).await?)
    }
}

impl Inner {
    pub(super) fn transact(self: &Arc<Self>, transaction: Transaction) -> BoxFuture<'_, Result<Committed, Failure>> {
        Box::pin(async move {
            transaction.check()?;
            let Transaction { lines, topic_lines, .. } = transaction;

            let inner = self.clone();
            let turn = self.transactions.line_up(1);
            let commit = async move {
                let _place = turn.await;
                inner.commit(inner.place(lines, &topic_lines).await?).await
            };
            self.pool.call(Box::pin(commit)).await
        })
    }

    /// Sends a transaction in a borrowed session, and in another one if that had expired.
    async fn commit(self: &Arc<Self>, lines: Vec<(u32, Line)>) -> Result<Committed, Failure> {
        let mut request = Transact { retry: Retry::Never, lines };
        let give_up = Instant::now() + self.pool.timeout;
        loop {
            let session = self.appends.sessions.take(Priority::Last).await?;
            let mut abandoned = Abandoned { inner: self, session: Some(session) };
            let answer = self.transact_in(session, &mut request).await;
            abandoned.session = None;

            match answer {
                Err(Failure { code: ErrorCode::SessionExpired, outcome: Outcome::Refused, .. })
                    if Instant::now() < give_up =>
                {
                    self.appends.sessions.on_expiry();
                }
                answered => return answered,
            }
        }
    }

    /// Like [`Inner::transact`], but waits through an outage to learn the outcome. That stays
    /// unknown only if the session expires, or the client can no longer reach the cluster at all.
    /// After a refusal for an outage, the caller may send the transaction again.
    pub(super) async fn transact_until_settled(&self, transaction: Transaction) -> Result<Committed, Failure> {
        transaction.check()?;
        let attempt = async {
            let lines = self.place(transaction.lines, &transaction.topic_lines).await?;
            self.settle_in(self.appends.sessions.take(Priority::Last).await?, lines).await
        };

        match attempt.await {
            Err(Failure { code: ErrorCode::SessionExpired, outcome: Outcome::Refused, details, .. })
                if details.is_empty() =>
            {
                self.appends.sessions.on_expiry();
                Err(Failure::refused(ErrorCode::Unavailable, "the transaction's session has expired"))
            }
            settled => settled,
        }
    }

    /// Sends a transaction in `session`. After a lost answer, asks under the same sequence
    /// number until the transaction has either committed, or never can.
    async fn settle_in(&self, session: IdleSession, lines: Vec<(u32, Line)>) -> Result<Committed, Failure> {
        let mut request = Transact { retry: Retry::Never, lines };
        let mut failure = match self.transact_in(session, &mut request).await {
            Err(failure) if failure.outcome == Outcome::Unknown && failure.code != ErrorCode::SessionExpired => {
                Failure { code: ErrorCode::Unavailable, ..failure }
            }
            settled => return settled,
        };

        while self.pool.is_outage(&failure) {
            match self.cancel_in(session).await {
                Ok(Some(committed)) => return Ok(committed),
                Ok(None) => return Err(Failure::refused(ErrorCode::Unavailable, "the transaction has not arrived")),
                Err(next) => failure = next,
            }
            sleep(RETRY_AFTER).await;
        }
        Err(Failure { outcome: Outcome::Unknown, ..failure })
    }

    /// Splits each append to a topic into one append for each partition that gets records.
    /// `topic_lines` holds the line numbers of the appends to topics.
    async fn place(&self, lines: Vec<(u32, Line)>, topic_lines: &BTreeSet<u32>) -> Result<Vec<(u32, Line)>, Failure> {
        let mut counts = BTreeMap::new();
        let mut placed = Vec::with_capacity(lines.len());

        for (number, line) in lines {
            match line {
                Line::Stream { name, records, .. } if topic_lines.contains(&number) && records.len_bytes() > 0 => {
                    if !counts.contains_key(&name) {
                        // A missing topic is not an error here. The leader reports it later, and
                        // says which append of the transaction names that topic.
                        let found = self.run(&FindPartitions { topic: name.clone(), skip: u32::MAX }).await?;
                        counts.insert(name.clone(), found.map_or(1, |topic| topic.count));
                    }

                    for (partition, records) in by_partition(&records, counts[&name]) {
                        let name = partition_name(&name, partition);
                        placed.push((number, Line::Stream { name, records, expected: None }));
                    }
                }
                line => placed.push((number, line)),
            }
        }
        Ok(placed)
    }

    /// Sends a transaction with the session's next sequence number. The session is kept for reuse
    /// only if no delayed attempt of this transaction can still reach the leader.
    async fn transact_in(&self, session: IdleSession, request: &mut Transact) -> Result<Committed, Failure> {
        use ErrorCode::{SessionExpired, Timeout, Unavailable};

        request.retry = Retry::Session { session: session.id, sequence: session.next_sequence };
        let failure = match self.run(request).await {
            Ok(TransactReply::Committed(committed) | TransactReply::Repeated(committed)) => {
                self.appends.sessions.put(session.after_one_write(), progress());
                return Ok(committed);
            }
            Ok(other) => return Err(Failure::unexpected(&other)),
            Err(failure) => failure,
        };

        match (failure.outcome, failure.code) {
            (_, SessionExpired) | (Outcome::Unknown, Unavailable | Timeout) => Err(failure),
            (Outcome::Refused, _) => {
                self.appends.sessions.put(session, progress());
                Err(failure)
            }
            // A delayed earlier attempt may still commit.
            (Outcome::Unknown, _) => match self.cancel_in(session).await {
                Ok(Some(committed)) => Ok(committed),
                Ok(None) => Err(Failure { outcome: Outcome::Refused, ..failure }),
                Err(_) => Err(failure),
            },
        }
    }

    /// Settles the transaction that has the session's next sequence number, by sending an empty
    /// transaction with the same number. Returns the original's result if it has committed.
    /// Otherwise the number is now used, and the original can never commit.
    async fn cancel_in(&self, session: IdleSession) -> Result<Option<Committed>, Failure> {
        let retry = Retry::Session { session: session.id, sequence: session.next_sequence };
        let reply = self.run(&Transact { retry, lines: Vec::new() }).await?;
        self.appends.sessions.put(session.after_one_write(), progress());
        Ok(if let TransactReply::Repeated(committed) = reply { Some(committed) } else { None })
    }
}

/// Recovers the session of a transaction whose call is cancelled, because sessions are scarce.
struct Abandoned<'a> {
    inner: &'a Arc<Inner>,
    session: Option<IdleSession>,
}

impl Drop for Abandoned<'_> {
    fn drop(&mut self) {
        let Some(session) = self.session else { return };
        let inner = self.inner.clone();
        self.inner.pool.runtime.spawn(as_call(Instant::now(), async move { inner.cancel_in(session).await }));
    }
}

fn by_partition(records: &PackedRecords, count: u32) -> BTreeMap<u32, PackedRecords> {
    let keyless = rand::random::<u32>() % count;
    let mut parts = BTreeMap::<u32, PackedRecords>::new();
    for (meta, payload) in records.iter().flatten() {
        let partition = RecordFields::of(meta).key.map_or(keyless, |key| partition_for_key(&key, count));
        parts.entry(partition).or_default().push(meta, payload);
    }
    parts
}
