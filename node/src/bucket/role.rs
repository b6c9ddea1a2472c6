//! The temporary credentials of an IAM role, which a credential service issues.
//!
//! Every S3 request triggers a *refresh*: a call to the credential provider, which answers from its
//! cache until the credentials are about to expire. Refreshes run in a separate task, one at a
//! time. If earlier credentials exist, a request waits only briefly for the refresh. So an
//! unresponsive service stalls no request while those credentials are valid.

use std::sync::Arc;
use std::time::Duration;

use graven_net::backoff::Backoff;
use graven_net::task;
use object_store::CredentialProvider;
use object_store::aws::{AwsCredential, AwsCredentialProvider};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use super::credentials::{Unusable, fit_into_headers};
use super::failure::{Cause, explained};

/// `object_store` refreshes credentials this long before they expire.
const REFRESH_LEAD: Duration = Duration::from_secs(300);
/// Timeout for a refresh of the credentials, which may take three HTTP requests.
const REFRESH_MAX: Duration = Duration::from_secs(30);
/// How long an S3 request waits for a refresh if the current credentials are known to be valid.
const VALID_WAIT: Duration = Duration::from_millis(250);
/// How long an S3 request waits for a refresh if the current credentials may have expired. Only
/// requests trigger a refresh, so credentials can expire during an idle period.
const STALE_REFRESH_WAIT: Duration = Duration::from_secs(3);
/// The pause after a failed refresh doubles within these bounds.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct Role {
    source: AwsCredentialProvider,
    state: watch::Sender<State>,
}

#[derive(Debug, Default)]
struct State {
    last: Option<LastKeys>,
    /// When the running refresh began.
    refreshing_since: Option<Instant>,
    /// The error and the backoff state, if the last refresh has failed.
    failing: Option<Failing>,
}

#[derive(Debug)]
struct LastKeys {
    keys: Arc<AwsCredential>,
    /// When the credential provider last returned these keys.
    confirmed: Instant,
}

#[derive(Debug)]
struct Failing {
    why: Unusable,
    since: Instant,
    backoff: Backoff,
    retry_at: Instant,
}

impl Role {
    pub(super) fn new(source: AwsCredentialProvider) -> Role {
        Role { source, state: watch::Sender::default() }
    }

    fn maybe_refresh(&self) {
        if !self.state.send_if_modified(State::maybe_begin_refresh) {
            return;
        }

        let source = Arc::clone(&self.source);
        let state = self.state.clone();
        task::spawn(async move {
            let result = refresh(source).await;
            state.send_modify(|state| state.end_refresh(result));
        });
    }
}

#[async_trait::async_trait]
impl CredentialProvider for Role {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        self.maybe_refresh();

        let mut state = self.state.subscribe();
        let (awaited, deadline) = {
            let state = state.borrow();
            (state.refreshing_since, state.wait_until())
        };
        if let Some(deadline) = deadline {
            // After the deadline, the last credentials are used.
            let _late = timeout_at(deadline, state.wait_for(|state| state.refreshing_since != awaited)).await.is_err();
        }
        Ok(self.state.borrow().keys()?)
    }
}

async fn refresh(source: AwsCredentialProvider) -> Result<Arc<AwsCredential>, Unusable> {
    // Use a separate task to contain a panic: `object_store` panics if a credential service returns
    // a value that is not valid in an HTTP header.
    let asked = task::spawn(async move { timeout(REFRESH_MAX, explained(source.get_credential())).await });
    match asked.await {
        Ok(Ok(Ok(keys))) if fit_into_headers(&keys) => Ok(keys),
        Ok(Ok(Ok(_))) | Err(_) => Err(Unusable("the answer has an invalid character".to_owned())),
        // The request failed before it was sent. The settings were already validated, so the only
        // possible cause is an unreadable web identity token file.
        Ok(Ok(Err(Cause::NotSent))) => Err(Unusable("the token file cannot be read".to_owned())),
        Ok(Ok(Err(cause))) => Err(Unusable(cause.to_string())),
        Ok(Err(_)) => Err(silence()),
    }
}

fn silence() -> Unusable {
    Unusable(format!("their service gives no answer within {} s", REFRESH_MAX.as_secs()))
}

impl State {
    /// Returns whether the caller must start a refresh.
    fn maybe_begin_refresh(&mut self) -> bool {
        let now = Instant::now();
        let is_due =
            self.refreshing_since.is_none() && self.failing.as_ref().is_none_or(|failing| failing.retry_at <= now);
        if is_due {
            self.refreshing_since = Some(now);
        }
        is_due
    }

    fn end_refresh(&mut self, result: Result<Arc<AwsCredential>, Unusable>) {
        let now = Instant::now();
        self.refreshing_since = None;
        let before = self.failing.take();

        match result {
            Ok(keys) => self.last = Some(LastKeys { keys, confirmed: now }),
            Err(why) => {
                let mut backoff = before.as_ref().map_or(Backoff::new(PAUSE_MIN, PAUSE_MAX), |before| before.backoff);
                let retry_at = now + backoff.next_pause();
                let since = before.map_or(now, |before| before.since);
                self.failing = Some(Failing { why, since, backoff, retry_at });
            }
        }
    }

    /// Until when a request waits for the running refresh; `None` if it does not wait.
    fn wait_until(&self) -> Option<Instant> {
        let began = self.refreshing_since?;
        let wait = match self.usable() {
            None => REFRESH_MAX,
            Some(last) if began < last.confirmed + REFRESH_LEAD || self.failing.is_some() => VALID_WAIT,
            Some(_) => STALE_REFRESH_WAIT,
        };
        Some(began + wait)
    }

    /// The last credentials, unless refreshes have failed for so long that they must have expired.
    fn usable(&self) -> Option<&LastKeys> {
        self.last
            .as_ref()
            .filter(|_| self.failing.as_ref().is_none_or(|failing| failing.since.elapsed() < REFRESH_LEAD))
    }

    fn keys(&self) -> Result<Arc<AwsCredential>, Unusable> {
        let why = || self.failing.as_ref().map_or_else(silence, |failing| failing.why.clone());
        self.usable().map(|last| Arc::clone(&last.keys)).ok_or_else(why)
    }
}
