//! Access tokens of callers without a client certificate.
//!
//! The replicated state holds a digest of each token. Each node caches the digests for one second,
//! so a revocation takes effect everywhere within that time. The cache is refreshed by a
//! linearizable read that does not wait for this node's disk. An unknown token triggers an early
//! refresh, because the token may have just been created.
//!
//! A node without a leader may have missed a revocation. After [`LEADERLESS_MAX`] it refuses data
//! requests that use a token. Status and metrics stay available, because operators need them during
//! an outage.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::future::BoxFuture;
use graven_net::lock::lock;
use graven_net::server::{Caller, ErrorCode, Failure};
use graven_replica::Replica;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};

use crate::handle::NodeHandle;
use crate::requests::ask::{BEHIND_MAX, confirm_commits, inspect};

/// How long access tokens are cached; a revoked token may be accepted for this long.
const CACHE_LIFETIME: Duration = Duration::from_secs(1);
/// Minimum interval between refreshes of the token cache. Each unknown token triggers a refresh, so
/// this bounds the load that bad tokens can cause.
const REFRESH_PAUSE: Duration = Duration::from_millis(50);
/// How long a node without a leader still accepts tokens for data requests. Without a leader, the
/// node cannot learn of revoked tokens.
const LEADERLESS_MAX: Duration = Duration::from_secs(10);

/// The kind of resource that a caller requests. It decides how recently a leader must have
/// confirmed that the caller's token is valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resource {
    /// The caller requests access to the log, to streams, to keys or to locks.
    Data,
    /// Status and metrics.
    Status,
}

/// The SHA-256 of a token.
pub type Digest = [u8; 32];

/// A cache of the cluster's access tokens. The HTTP port and the Kafka port each have their own
/// cache.
#[derive(Debug, Default)]
pub struct TokenCache {
    cached: Mutex<CachedTokens>,
    /// This lock is held during a cache refresh, so that only one refresh runs at a time.
    refreshing: tokio::sync::Mutex<()>,
    /// Notified when a cache refresh finds that a token was revoked.
    removed: Notify,
}

#[derive(Debug, Clone, Default)]
struct CachedTokens {
    callers: Arc<HashMap<Digest, Caller>>,
    refreshed: Option<Instant>,
    /// When a leader last confirmed that the cached token digests are up to date.
    confirmed: Option<Instant>,
}

impl TokenCache {
    /// Authenticates a caller by its token.
    ///
    /// # Errors
    /// The token is unknown, or this node cannot tell whether it was revoked.
    pub async fn caller(&self, node: &NodeHandle, token: &Digest, resource: Resource) -> Result<Caller, Failure> {
        let mut cached = self.cached().clone();
        let is_fresh = cached.refreshed.is_some_and(|refreshed| refreshed.elapsed() < CACHE_LIFETIME);
        if !is_fresh || !cached.callers.contains_key(token) {
            cached = self.tokens_since(node, Instant::now()).await?;
        }

        if resource == Resource::Data && cached.confirmed.is_none_or(|at| at.elapsed() > LEADERLESS_MAX) {
            let message = "this node lags or is without a leader, and cannot tell whether the token was revoked; \
                ask another node";
            return Err(Failure::refused(ErrorCode::Unavailable, message));
        }
        let unknown = "the token is unknown or was revoked; `graven certs token` makes a new one";
        cached.callers.get(token).cloned().ok_or_else(|| Failure::refused(ErrorCode::Unauthenticated, unknown))
    }

    /// Resolves when the token is no longer accepted.
    pub async fn revoked(&self, node: &NodeHandle, token: &Digest) {
        let is_removed = async {
            loop {
                let removed = self.removed.notified();
                if !self.cached().callers.contains_key(token) {
                    return;
                }
                removed.await;
            }
        };
        let is_refused = async {
            while self.caller(node, token, Resource::Data).await.is_ok() {
                sleep(CACHE_LIFETIME).await;
            }
        };
        tokio::select! {
            () = is_removed => {}
            () = is_refused => {}
        }
    }

    fn cached(&self) -> MutexGuard<'_, CachedTokens> {
        lock(&self.cached)
    }

    /// Returns the cached tokens. First refreshes the cache if its last refresh was before the
    /// instant `wanted`.
    fn tokens_since<'a>(
        &'a self,
        node: &'a NodeHandle,
        wanted: Instant,
    ) -> BoxFuture<'a, Result<CachedTokens, Failure>> {
        Box::pin(async move {
            let _refreshing = self.refreshing.lock().await;
            let before = self.cached().clone();
            if let Some(refreshed) = before.refreshed {
                if refreshed >= wanted {
                    return Ok(before);
                }
                sleep_until(refreshed + REFRESH_PAUSE).await;
            }

            let began = Instant::now();
            let is_confirmed = confirm_commits(&node.context.log).await.is_ok();
            let all = |replica: &Replica| -> HashMap<Digest, Caller> {
                let tokens = replica.committed_tokens();
                tokens
                    .iter()
                    .map(|(name, token)| {
                        (token.digest, Caller { scope: token.scope.clone(), ..Caller::new(name, token.role) })
                    })
                    .collect()
            };
            let callers = Arc::new(inspect(&node.context.log, all).await?);

            // Only an election has a grace period. Beside a node that lags, revocations go on.
            let lags = began.elapsed() >= BEHIND_MAX && node.view().borrow().leader.is_some();
            let confirmed = if is_confirmed { Some(began) } else { before.confirmed.filter(|_| !lags) };
            let cached = CachedTokens { callers, refreshed: Some(Instant::now()), confirmed };
            *self.cached() = cached.clone();
            if before.callers.keys().any(|token| !cached.callers.contains_key(token)) {
                self.removed.notify_waiters();
            }
            Ok(cached)
        })
    }
}
