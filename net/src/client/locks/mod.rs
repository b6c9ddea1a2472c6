//! Locks and elections.

pub(crate) mod lease;

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_core::Stream;
use graven_protocol::group_header::Fence;
use graven_protocol::keys::KeyWrite;
use graven_protocol::locks::{LockClaim, LockHolder, LockKind, LockName};
use graven_protocol::{ErrorCode, Failure, Request, Response};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use self::lease::{Lease, LeaseJob, since_boot};
use super::calls::queue::Place;
use super::calls::{Budget, as_call};
use super::keys::If;
use super::{AppendOptions, Client, Inner, RequestError, unexpected};

/// A session, under which a client holds locks, leaderships and ephemeral keys. Clones share it.
///
/// The client renews the session in the background. The session ends with [`Session::end`], when
/// its last clone is dropped, or when the cluster was unreachable for the session's time to live.
/// Then [`Session::lost`] resolves, and other clients can get its locks.
#[derive(Debug, Clone)]
pub struct Session {
    handle: Arc<Handle>,
}

#[derive(Debug)]
struct Handle {
    lease: Arc<Lease>,
    inner: Arc<Inner>,
}

/// A held lock or leadership, released on drop.
#[derive(Debug)]
pub struct Held {
    session: Session,
    number: u64,
    fence: u64,
    is_released: bool,
}

/// The client that currently leads an election, as [`Client::observe`] reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Leader {
    /// The value that was passed to [`Session::campaign`].
    pub value: String,
    /// Fencing token: higher than that of every earlier leader.
    pub fence: u64,
}

impl Client {
    /// Opens a session, under which the client can hold locks. `ttl`, from 1 s to 1 hour, is how
    /// long the session survives without contact to the cluster. Needs the role append.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use graven_net::client::{AppendOptions, Client};
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let session = client.session(Duration::from_secs(10)).await?;
    /// let held = session.lock("backup").await?;
    /// client.append_with(["backup began"], AppendOptions::held(&held)).await?;
    /// held.release().await;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// `usage` for an invalid `ttl`; `conflict` when the cluster has the maximum number of
    /// sessions; `unavailable` or `timeout` when there is no leader; `forbidden`.
    pub async fn session(&self, ttl: Duration) -> Result<Session, RequestError> {
        let ttl_ms = u32::try_from(ttl.as_millis()).unwrap_or(u32::MAX);
        let mut sent = since_boot();
        let id = match self.inner.pool.ask_leader(&Request::OpenLease { ttl_ms }).await? {
            Response::LeaseOpened { lease } => lease,
            other => return Err(unexpected(&other).into()),
        };

        // The time to live counts from `sent`, and the request may have spent most of it in a
        // queue. A renewal never queues. If it fails, the session keeps the earlier deadline.
        let opened = since_boot();
        if opened - sent > ttl / 3 && matches!(self.renew_session(id).await, Ok(true)) {
            sent = opened;
        }

        let lease = Arc::new(Lease::new(id, ttl, sent));
        self.inner.leases.queue(LeaseJob::Keep(Arc::downgrade(&lease)));
        Ok(Session { handle: Arc::new(Handle { lease, inner: self.inner.clone() }) })
    }

    /// Renews the session `id` once, on behalf of another process with the same client name.
    /// Returns whether the session is still alive, in which case the call has restarted its time to
    /// live.
    ///
    /// # Errors
    /// `unavailable` or `timeout` when there is no leader: the session may have been renewed.
    /// `forbidden`.
    pub async fn renew_session(&self, id: u64) -> Result<bool, RequestError> {
        match self.inner.pool.ask_leader(&Request::RenewLeases { leases: vec![id] }).await? {
            Response::LeasesRenewed { ended } => Ok(!ended.contains(&id)),
            other => Err(unexpected(&other).into()),
        }
    }

    /// Ends the session with this id, which may belong to another process of the same client. The
    /// session's locks are released.
    ///
    /// # Errors
    /// `unavailable` or `timeout` when there is no leader: the session may have ended. `forbidden`.
    pub async fn end_session(&self, id: u64) -> Result<(), RequestError> {
        match self.inner.pool.ask_leader(&Request::EndLease { lease: id }).await? {
            Response::LeaseEnded => Ok(()),
            other => Err(unexpected(&other).into()),
        }
    }

    /// Watches an election. The first item is its current leader, or `None` if there is none. Each
    /// later item is a change of leader; rapid changes may be merged into one. Needs the role read.
    ///
    /// # Errors
    /// `unavailable` or `timeout` when the cluster has no leader; `usage` for an invalid name;
    /// `forbidden`.
    pub async fn observe(&self, election: &str) -> Result<Leaders, RequestError> {
        let lock = LockName { kind: LockKind::Election, name: election.to_owned() };
        let first = self.inner.holder(&lock, None).await?;
        let (changes, received) = mpsc::channel(1);
        let task = self.inner.pool.runtime.spawn(follow(self.inner.clone(), lock, first, changes)).abort_handle();
        Ok(Leaders { changes: received, task })
    }

    /// The holders of all locks, or the leaders of all elections, sorted by name. Needs the role
    /// read.
    ///
    /// # Errors
    /// `unavailable` or `timeout` when the cluster has no leader; `forbidden`.
    pub async fn locks(&self, kind: LockKind) -> Result<Vec<LockHolder>, RequestError> {
        let mut all = Vec::new();
        let mut after = String::new();
        loop {
            match self.inner.ask(None, &Request::Locks { kind, after }).await? {
                Response::Locks { holders, more } => {
                    all.extend(holders);
                    after = all.last().map(|last: &LockHolder| last.name.clone()).unwrap_or_default();
                    if !more {
                        return Ok(all);
                    }
                }
                other => return Err(unexpected(&other).into()),
            }
        }
    }

    /// Returns options that make an append fail unless the lock with the fencing token `fence` is
    /// held. Use this if another process, such as `graven lock`, holds the lock and has passed on
    /// the token. If this process holds the lock itself, use [`AppendOptions::held`].
    ///
    /// # Errors
    /// None. The cluster checks the lock with each append.
    pub async fn under_lock(&self, fence: u64) -> Result<AppendOptions, RequestError> {
        Ok(AppendOptions { expect: None, fence: Fence::Lock(fence).encode() })
    }
}

impl AppendOptions {
    /// Append only while this lock or leadership is held. Otherwise the append fails with `fenced`:
    /// the cluster decides, even if the client still believes that it holds the lock.
    #[must_use]
    pub fn held(held: &Held) -> AppendOptions {
        AppendOptions { expect: None, fence: Fence::Lock(held.fence).encode() }
    }
}

impl Session {
    /// The id that the cluster gave the session. The HTTP API and [`Client::renew_session`]
    /// identify a session by this id.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.handle.lease.id
    }

    /// Resolves when the session has ended, which releases its locks.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    pub async fn lost(&self) {
        self.handle.lease.ended().await;
    }

    /// When the session expires unless it is renewed, as time since boot (`CLOCK_BOOTTIME`); zero
    /// once the session has ended. Updated at each renewal.
    #[must_use]
    pub fn deadline(&self) -> watch::Receiver<Duration> {
        self.handle.lease.end()
    }

    /// Waits until the named lock is acquired. The cluster grants a lock in request order, even
    /// among calls in the same session.
    ///
    /// # Errors
    /// `session_expired` when the session ends meanwhile; `usage` for an invalid name; `conflict`
    /// when the cluster has the maximum number of locks; `forbidden`.
    ///
    /// # Cancel safety
    /// Dropping the future withdraws the claim, and releases the lock if it was already granted.
    pub async fn lock(&self, name: &str) -> Result<Held, RequestError> {
        self.lock_as(name, "").await
    }

    /// [`Session::lock`] with a value that [`Client::locks`] shows, for example the name of the
    /// process.
    ///
    /// # Errors
    /// As [`Session::lock`].
    ///
    /// # Cancel safety
    /// As [`Session::lock`].
    pub async fn lock_as(&self, name: &str, value: &str) -> Result<Held, RequestError> {
        self.claim(LockKind::Lock, name, value).await
    }

    /// Waits to become the leader of an election. Others then see `value` in [`Client::observe`].
    ///
    /// # Errors
    /// As [`Session::lock`]; `usage` also for an empty value and for one of more than 1,024 bytes.
    ///
    /// # Cancel safety
    /// As [`Session::lock`].
    pub async fn campaign(&self, election: &str, value: &str) -> Result<Held, RequestError> {
        self.claim(LockKind::Election, election, value).await
    }

    /// [`Client::put`] for an ephemeral key, which is deleted when the session ends.
    ///
    /// # Errors
    /// As [`Client::put`]; `session_expired`.
    pub async fn put(&self, key: &str, value: impl Into<bytes::Bytes>, condition: If) -> Result<u64, RequestError> {
        let write = KeyWrite {
            key: key.to_owned(),
            value: Some(value.into()),
            expected: condition.expected(),
            lease: Some(self.id()),
        };
        Ok(self.handle.inner.change_key(&write).await?)
    }

    /// Ends the session. Returns when the session's locks are released, which takes at most the
    /// session's time to live.
    ///
    /// # Cancel safety
    /// Once the future was polled, dropping it stops the waiting, not the end of the session.
    pub async fn end(self) {
        let (ended, wait) = oneshot::channel();
        self.handle.end(Some(ended));
        // Fails only if the runtime shuts down.
        let _ = wait.await;
    }

    async fn claim(&self, kind: LockKind, name: &str, value: &str) -> Result<Held, RequestError> {
        let session = self.clone();
        let lock = LockName { kind, name: name.to_owned() };
        let value = value.to_owned();
        let turn = self.handle.lease.claims.line_up(1);
        let claim = async move { session.claim_in_turn(turn.await, lock, value).await };
        Ok(self.handle.inner.pool.call(Box::pin(claim)).await?)
    }

    async fn claim_in_turn(&self, place: Place, lock: LockName, value: String) -> Result<Held, Failure> {
        let lease = &self.handle.lease;
        let number = lease.last_claim.fetch_add(1, Ordering::Relaxed) + 1;
        let claim = LockClaim { lease: lease.id, number, lock, value };

        // `held` is created before the lock is requested. If this future is cancelled, dropping
        // `held` withdraws the request.
        let mut held = Held { session: self.clone(), number, fence: 0, is_released: false };
        let request = Request::ClaimLock(claim);
        let mut fence = self.ask_claim(Budget::Short, &request).await?;
        drop(place);

        while fence.is_none() {
            fence = self.ask_claim(Budget::Waiting, &request).await?;
        }

        if !lease.is_live() {
            return Err(session_expired());
        }
        held.fence = fence.unwrap_or_default();
        Ok(held)
    }

    /// Sends a lock claim, with retries until it is answered or the session ends. Returns the
    /// fencing token if the lock is granted, and `None` if the claim is still queued.
    async fn ask_claim(&self, budget: Budget, request: &Request) -> Result<Option<u64>, Failure> {
        let answered = async {
            loop {
                // A claim waits for as long as its session lives, so each request has a full
                // timeout.
                let asked = self.handle.inner.pool.ask_leader_on(budget, request);
                match as_call(Instant::now(), asked).await {
                    Ok(Response::LockClaimed { fence }) => return Ok(fence),
                    Ok(other) => return Err(unexpected(&other)),
                    // Retrying is safe: nodes recognise a repeated claim by its sequence number.
                    Err(failure) if matches!(failure.code, ErrorCode::Unavailable | ErrorCode::Timeout) => {
                        tokio::time::sleep(PAUSE).await;
                    }
                    Err(failure) => return Err(failure),
                }
            }
        };

        tokio::select! {
            answer = answered => answer,
            () = self.lost() => Err(session_expired()),
        }
    }
}

impl Held {
    /// Fencing token: higher than that of every earlier holder of any lock. An external system that
    /// stores the token with each write can refuse writes from earlier holders.
    #[must_use]
    pub fn fence(&self) -> u64 {
        self.fence
    }

    /// The session that holds the lock. When the session is [lost](Session::lost), so is the lock.
    #[must_use]
    pub fn session(&self) -> &Session {
        &self.session
    }

    /// Releases the lock, or resigns as leader. Returns when the release is committed, or the
    /// session has ended.
    ///
    /// # Cancel safety
    /// Dropping the future stops the waiting, not the release.
    pub async fn release(mut self) {
        let Handle { lease, inner } = &*self.session.handle;
        let pool = inner.pool.clone();
        let lease = lease.clone();
        let number = self.number;
        self.is_released = true;
        // Fails only when the runtime shuts down.
        let _ = inner.pool.runtime.spawn(async move { lease::release(&pool, &lease, number).await }).await;
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        let Handle { lease, inner } = &*self.session.handle;
        if !self.is_released && lease.is_live() {
            inner.leases.queue(LeaseJob::Release(lease.clone(), self.number));
        }
    }
}

impl Handle {
    fn end(&self, ended: Option<oneshot::Sender<()>>) {
        let until = self.lease.close();
        if until > since_boot() {
            self.inner.leases.queue(LeaseJob::End(self.lease.clone(), until, ended));
        }
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.end(None);
    }
}

impl Inner {
    /// Asks who holds a lock. With `known`, this is a long poll: the node answers when the holder's
    /// fencing token differs from `known`, or after a few seconds.
    async fn holder(&self, lock: &LockName, known: Option<u64>) -> Result<Option<LockHolder>, Failure> {
        match self.ask(None, &Request::LockHolder { lock: lock.clone(), known }).await? {
            Response::LockHolder(holder) => Ok(holder),
            other => Err(unexpected(&other)),
        }
    }
}

async fn follow(
    inner: Arc<Inner>,
    lock: LockName,
    mut last: Option<LockHolder>,
    changes: mpsc::Sender<Option<Leader>>,
) {
    let fence = |holder: &Option<LockHolder>| holder.as_ref().map_or(0, |holder| holder.fence);
    let mut is_new = true;
    loop {
        if is_new {
            let leader = last.as_ref().map(|holder| Leader { value: holder.value.clone(), fence: holder.fence });
            if changes.send(leader).await.is_err() {
                return;
            }
        }

        let known = fence(&last);
        match inner.holder(&lock, Some(known)).await {
            // Ignores an answer whose lock holder has a lower fencing token than the holder seen
            // before. Such an answer comes from a lagging node.
            Ok(holder) => {
                is_new = fence(&holder) != known && (holder.is_none() || fence(&holder) > known);
                if is_new {
                    last = holder;
                }
            }
            Err(_) => {
                is_new = false;
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}

fn session_expired() -> Failure {
    Failure::refused(
        ErrorCode::SessionExpired,
        "the session is over, and holds nothing any more; begin another one, with a longer ttl if renewals are slow",
    )
}

const PAUSE: Duration = Duration::from_millis(50);

/// The successive leaders of an election, made by [`Client::observe`]. Read it with
/// [`Leaders::next`] or as a [`Stream`].
#[derive(Debug)]
pub struct Leaders {
    changes: mpsc::Receiver<Option<Leader>>,
    task: AbortHandle,
}

impl Leaders {
    /// Waits for the next change of leader. `Some(None)` means that the election has no leader now.
    /// `None` is an error, never a normal end: the client's runtime has ended.
    ///
    /// # Cancel safety
    /// Dropping the future loses nothing.
    pub async fn next(&mut self) -> Option<Option<Leader>> {
        self.changes.recv().await
    }
}

impl Stream for Leaders {
    type Item = Option<Leader>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.changes.poll_recv(cx)
    }
}

impl Drop for Leaders {
    fn drop(&mut self) {
        self.task.abort();
    }
}
