//! The cluster's key-value store, for example for configuration and service discovery.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_core::Stream;
use futures_core::future::BoxFuture;
pub use graven_protocol::keys::Change;
use graven_protocol::keys::{ApplyChanges, KeyChange, KeyRange, KeyReply, KeyRequest, KeyWrite, VALUE_BYTES_MAX};
use graven_protocol::operation::Semantics;
use graven_protocol::{ErrorCode, Failure, Outcome, StreamKind};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::timeout;

use super::calls::Budget;
use super::calls::runtime::vanished;
use super::connection::link::{Link, TransportChoice};
use super::connection::pool::ConnectionPool;
use super::connection::seats::Seat;
use super::requests::attempts::{Attempts, Reply, Target};
use super::resume::{Open, Resume, lost};
use super::subscription::reader::SILENCE_TIMEOUT;
use super::{Client, Inner, RequestError};
use crate::framing::error::ExchangeError;
use crate::framing::replies::{Received, read_reply};
use crate::task;

/// The condition under which a put or a delete is applied, for compare-and-swap.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum If {
    /// No condition: the change is applied whether or not the key exists.
    Any,
    /// Only if the key has this revision. 0 means: only if the key does not exist.
    Revision(u64),
}

impl If {
    pub(super) fn expected(self) -> Option<u64> {
        match self {
            If::Any => None,
            If::Revision(revision) => Some(revision),
        }
    }
}

/// The keys with a prefix, as returned by [`Client::list`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct KeyList {
    /// The keys with their values and revisions, sorted by key.
    pub keys: Vec<KeyChange>,
    /// The list reflects every change up to this revision. Pass the revision to [`Client::watch`]
    /// to get the later changes.
    pub revision: u64,
}

impl Client {
    /// Sets the value of a key. Returns the revision of the change once it is committed and fsynced
    /// on a majority. Needs the role append.
    ///
    /// A key has 1 to 512 bytes without control characters, and a value up to 1 MiB. The whole
    /// store holds at most 32 MiB.
    ///
    /// ```no_run
    /// # use graven_net::client::{Client, If};
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let revision = client.put("db/url", "postgres://db-1", If::Any).await?;
    /// client.put("db/url", "postgres://db-2", If::Revision(revision)).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// `conflict` when the key has another revision, with the detail `revision`, or when the store
    /// is full; `usage` for an invalid key; `too_large`; `unavailable` or `timeout` when there is
    /// no leader; `forbidden`. With the outcome *unknown* the change may have been made. It is not
    /// retried, because that could overwrite another client's later change.
    ///
    /// # Cancel safety
    /// Dropping the future withdraws an unsent request. A sent one may still take effect.
    pub async fn put(&self, key: &str, value: impl Into<Bytes>, condition: If) -> Result<u64, RequestError> {
        let write =
            KeyWrite { key: key.to_owned(), value: Some(value.into()), expected: condition.expected(), lease: None };
        Ok(self.inner.change_key(&write).await?)
    }

    /// Deletes a key. Returns the revision of the change once it is committed; 0 if the key did not
    /// exist. Needs the role append.
    ///
    /// # Errors
    /// As [`Client::put`].
    ///
    /// # Cancel safety
    /// Dropping the future withdraws an unsent request. A sent one may still take effect.
    pub async fn delete(&self, key: &str, condition: If) -> Result<u64, RequestError> {
        let write = KeyWrite { key: key.to_owned(), value: None, expected: condition.expected(), lease: None };
        Ok(self.inner.change_key(&write).await?)
    }

    /// Makes several changes atomically: all of them or none. Each change gets its own revision, in
    /// order. Returns the last revision once it is committed; 0 if no key changed. Needs the role
    /// append.
    ///
    /// ```no_run
    /// # use graven_net::client::{Change, Client};
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.apply([Change::put("a", "1"), Change::delete("b").at(17)]).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Client::put`]; a `conflict` also has the detail `key`. `usage` if there is no change,
    /// more than 1,024, or two of the same key; `too_large` beyond 2 MiB in all.
    ///
    /// # Cancel safety
    /// Dropping the future withdraws an unsent request. A sent one may still take effect.
    pub async fn apply(&self, changes: impl IntoIterator<Item = Change>) -> Result<u64, RequestError> {
        self.run(&ApplyChanges(changes.into_iter().collect())).await
    }

    /// A key's value and revision; `None` if the key does not exist. Linearizable: includes every
    /// change acknowledged before the call. Needs the role read.
    ///
    /// # Errors
    /// `unavailable` or `timeout` when there is no leader; `forbidden`.
    pub async fn get(&self, key: &str) -> Result<Option<KeyChange>, RequestError> {
        Ok(self.inner.read_keys(KeyRange::Key(key.to_owned())).await?.keys.pop())
    }

    /// All keys with a prefix, sorted by name; all keys for an empty prefix. Needs the role read.
    ///
    /// A long list is not a point-in-time view: a value may be newer than [`KeyList::revision`].
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn list(&self, prefix: &str) -> Result<KeyList, RequestError> {
        let range = KeyRange::Prefix { prefix: prefix.to_owned(), after: String::new() };
        Ok(self.inner.read_keys(range).await?)
    }

    /// The revision of the last change of any key. Linearizable. Needs the role read.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn keys_revision(&self) -> Result<u64, RequestError> {
        // Reads the empty key, which never exists. The answer therefore contains only the store's
        // current revision.
        Ok(self.inner.read_keys(KeyRange::Key(String::new())).await?.revision)
    }

    /// Watches keys with a prefix: returns all changes after `revision`, in order and without gaps,
    /// until the watch is dropped. The watch continues at another node if its node fails. Needs the
    /// role read.
    ///
    /// ```no_run
    /// # use graven_net::client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let services = client.list("services/").await?;
    /// let mut changes = client.watch("services/", services.revision).await?;
    /// while let Some(change) = changes.next().await {
    ///     let change = change?;
    ///     println!("{} is {:?}", change.key, change.value);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// `forbidden`. This call and [`KeyWatch::next`] return `unavailable` when no node with a
    /// leader is reached within the timeout, and `conflict` for a revision that the cluster does
    /// not have. [`KeyWatch::next`] returns `trimmed` when the nodes no longer have the changes
    /// after `revision`, as after a restore. Its detail `revision` is the oldest revision that can
    /// be watched. After `conflict` or `trimmed`, list the keys again, and watch from the list's
    /// revision.
    pub async fn watch(&self, prefix: &str, revision: u64) -> Result<KeyWatch, RequestError> {
        let mut position = Position { prefix: prefix.to_owned(), after: revision };
        let inner = self.inner.clone();
        let open = async move {
            let mut resume = Resume::new(&inner.pool, "its keys", None);
            let stream = resume.connect(&mut position).await?;

            let (changes, received) = mpsc::channel(CHANGES);
            let task = task::spawn(position.run(inner.clone(), resume, stream, changes)).abort_handle();
            Ok(KeyWatch { changes: received, has_failed: false, task, _inner: inner })
        };
        Ok(self.inner.pool.call(Box::pin(open)).await?)
    }
}

impl Inner {
    /// Sends a put or a delete to the leader. Retries only if the previous attempt certainly had no
    /// effect.
    pub(super) fn change_key<'a>(&'a self, write: &'a KeyWrite) -> BoxFuture<'a, Result<u64, Failure>> {
        Box::pin(async move {
            let value = write.value.clone().unwrap_or_default();
            if value.len() > VALUE_BYTES_MAX {
                let message = format!("the value has {} bytes, the limit is {VALUE_BYTES_MAX}", value.len());
                return Err(Failure::refused(ErrorCode::TooLarge, message));
            }

            let head = write.request().encode().map_err(|cause| Failure::refused(ErrorCode::Usage, cause))?;
            let leader = Target::Leader(TransportChoice::Quic);
            let attempts = Attempts::new(&self.pool, leader, Budget::Short, Semantics::AtMostOnce);
            attempts.request(move |link| Box::pin(change(link, head.clone(), value.clone()))).await
        })
    }

    /// Reads one key or a list of keys from any node, with retries at other nodes until the
    /// timeout.
    fn read_keys(&self, mut range: KeyRange) -> BoxFuture<'_, Result<KeyList, Failure>> {
        let pool = self.pool.clone();
        let send = async move {
            let mut resume = Resume::new(&pool, "its keys", None);
            resume.deadline = Some(pool.deadline());
            resume.connect(&mut range).await
        };
        self.pool.request(Budget::Short, Box::pin(send))
    }
}

/// A key or a list is read whole in one attempt, and starts over at the next node.
impl Open for KeyRange {
    type Stream = KeyList;

    fn open<'a>(&'a mut self, pool: &'a ConnectionPool, link: Arc<Link>) -> BoxFuture<'a, Result<KeyList, Failure>> {
        Box::pin(async move { read_all(pool, &link, self.clone()).await })
    }
}

/// Writes an encoded key request and its value, and finishes the stream.
async fn write_request(mut stream: quinn::SendStream, head: &[u8], value: &Bytes) -> Result<(), ExchangeError> {
    let mut chunks = [Bytes::copy_from_slice(head), value.clone()];
    stream.write_all_chunks(&mut chunks).await?;
    Ok(stream.finish()?)
}

async fn change(link: Arc<Link>, head: Vec<u8>, value: Bytes) -> Result<Reply<u64>, ExchangeError> {
    let (send, mut recv) = match link.open(StreamKind::Keys).await {
        Ok(stream) => stream,
        Err(cause) => return Ok(Reply::not_sent(&link, &cause)),
    };
    write_request(send, &head, &value).await?;

    match read_reply(&mut recv).await? {
        Received::Other(KeyReply::Changed { revision }) => Ok(Reply::Done(revision)),
        Received::Other(KeyReply::NotLeader(view)) => Ok(Reply::NotLeader(view)),
        Received::Other(KeyReply::Failed(failure)) => Ok(Reply::Failed(failure)),
        other => Err(ExchangeError::UnexpectedAnswer(Box::new(other))),
    }
}

async fn begin_read(link: &Link, range: KeyRange) -> Result<quinn::RecvStream, Failure> {
    let head = KeyRequest::Read(range).encode().map_err(|cause| Failure::refused(ErrorCode::Usage, cause))?;

    let sent = async {
        let (send, recv) = link.open(StreamKind::Keys).await?;
        write_request(send, &head, &Bytes::new()).await?;
        Ok::<_, ExchangeError>(recv)
    };
    sent.await.map_err(|cause| lost(link.lost(&cause)))
}

async fn read_all(pool: &ConnectionPool, link: &Link, range: KeyRange) -> Result<KeyList, Failure> {
    let mut recv = begin_read(link, range).await?;
    let mut keys = Vec::new();
    let mut first_revision = None;
    loop {
        match next_reply(pool, link, &mut recv).await? {
            Received::Item(change) => keys.push(change),
            Received::Other(KeyReply::UpTo { revision, more }) => {
                // Keeps the first page's revision, because later pages are at least that new. A
                // watch from this revision may repeat changes that later pages already show, but
                // misses no change.
                let revision = *first_revision.get_or_insert(revision);
                if !more {
                    return Ok(KeyList { keys, revision });
                }
            }
            Received::Other(other) => return Err(lost(format!("unexpected {other:?} in a list of keys"))),
        }
    }
}

/// Reads the node's next reply. Returns an error for a [`KeyReply::Failed`], for a lost stream, and
/// if the node stays silent.
async fn next_reply(pool: &ConnectionPool, link: &Link, recv: &mut quinn::RecvStream) -> Result<Received, Failure> {
    let reply = async { pool.unless_node_is_stale(link, None, read_reply(recv)).await? };
    match timeout(SILENCE_TIMEOUT, reply).await {
        Ok(Ok(Received::Other(KeyReply::Failed(failure)))) => Err(failure),
        Ok(Ok(received)) => Ok(received),
        Ok(Err(cause)) => Err(lost(link.lost(&cause))),
        Err(_) => Err(lost(link.lost(format!("silent for {} s", SILENCE_TIMEOUT.as_secs())))),
    }
}

/// The changes of watched keys, made by [`Client::watch`]. Read it with [`KeyWatch::next`] or as a
/// [`Stream`]. It ends after an error.
#[derive(Debug)]
pub struct KeyWatch {
    changes: mpsc::Receiver<Result<KeyChange, RequestError>>,
    has_failed: bool,
    task: AbortHandle,
    /// Keeps the client's connections open.
    _inner: Arc<Inner>,
}

impl KeyWatch {
    /// Waits for the next change, in revision order; `None` after an error has ended the watch.
    ///
    /// # Cancel safety
    /// Dropping the future loses nothing.
    pub async fn next(&mut self) -> Option<Result<KeyChange, RequestError>> {
        std::future::poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }
}

impl Stream for KeyWatch {
    type Item = Result<KeyChange, RequestError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_failed {
            return Poll::Ready(None);
        }
        let change = ready!(self.changes.poll_recv(cx)).unwrap_or_else(|| Err(vanished(Outcome::Refused).into()));
        self.has_failed = change.is_err();
        Poll::Ready(Some(change))
    }
}

impl Drop for KeyWatch {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The state that a key watch needs to resume at another node: the watched prefix, and the last
/// revision seen.
struct Position {
    prefix: String,
    after: u64,
}

/// The stream of a key watch, and the connection that carries the stream.
struct WatchStream {
    seat: Seat,
    recv: quinn::RecvStream,
}

impl Open for Position {
    type Stream = WatchStream;

    fn open<'a>(
        &'a mut self,
        pool: &'a ConnectionPool,
        link: Arc<Link>,
    ) -> BoxFuture<'a, Result<WatchStream, Failure>> {
        Box::pin(async move {
            let seat = pool.seat(&link, Budget::Waiting).await?;
            self.check(pool, &seat.link).await?;

            let range = KeyRange::Changes { prefix: self.prefix.clone(), after: self.after };
            let recv = begin_read(&seat.link, range).await?;
            Ok(WatchStream { seat, recv })
        })
    }
}

impl Position {
    /// Refuses a revision that the cluster has not reached. A node would wait for that revision,
    /// and so skip the changes up to it.
    async fn check(&self, pool: &ConnectionPool, link: &Link) -> Result<(), Failure> {
        let newest = read_all(pool, link, KeyRange::Key(String::new())).await?.revision;
        if self.after <= newest {
            return Ok(());
        }

        let message = format!(
            "revision {} is not in this cluster's history, which ends at revision {newest}; list the keys, and watch \
             from there",
            self.after
        );
        Err(Failure::refused(ErrorCode::Conflict, message).with("revision", newest))
    }

    async fn run(mut self, inner: Arc<Inner>, mut resume: Resume, mut stream: WatchStream, changes: Changes) {
        while let Some(failure) = self.forward(&inner.pool, &mut resume, stream, &changes).await {
            let resumed = async {
                resume.on_failure(failure).await?;
                resume.connect(&mut self).await
            };
            match resumed.await {
                Ok(resumed) => stream = resumed,
                Err(failure) => return drop(changes.send(Err(failure.into())).await),
            }
        }
    }

    /// Passes the changes of `stream` to the user. Returns the stream's failure; `None` if the
    /// watch was dropped.
    async fn forward(
        &mut self,
        pool: &ConnectionPool,
        resume: &mut Resume,
        mut stream: WatchStream,
        changes: &Changes,
    ) -> Option<Failure> {
        loop {
            match next_reply(pool, &stream.seat.link, &mut stream.recv).await {
                Ok(Received::Item(change)) => {
                    self.after = change.revision;
                    changes.send(Ok(change)).await.ok()?;
                }
                Ok(Received::Other(KeyReply::UpTo { revision, .. })) => self.after = self.after.max(revision),
                Ok(Received::Other(other)) => return Some(lost(format!("unexpected {other:?} in a watch"))),
                Err(failure) => return Some(failure),
            }
            resume.on_progress();
        }
    }
}

type Changes = mpsc::Sender<Result<KeyChange, RequestError>>;

/// Maximum number of changes that a watch buffers until the user reads them.
const CHANGES: usize = 16;
