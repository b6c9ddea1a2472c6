//! The node's own certificate: reloads changed files while the node runs, and checks the
//! certificate in use.
//!
//! graven's nodes and clients verify a node's name, never its address. HTTP clients verify the
//! address, so after a move a node needs a new certificate only for HTTP clients.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use graven_net::task;
use graven_net::tls::{Reload, TlsIdentity, UnixTime};
use tracing::{info, warn};

use crate::config::{NodeConfig, split_address};
use crate::context::{LocalNode, NodeContext};

/// One sentence about a problem with the node's certificate; `None` if there is no problem.
///
/// Expiry is not reported here: the node's status has a field for it.
pub fn problem(config: &NodeConfig, tls: &TlsIdentity) -> Option<String> {
    let name = &config.name;
    if let Some(cause) = tls.reload_error() {
        return Some(format!("the certificate files of {name} are not in use: {cause}"));
    }
    if config.http.listen.is_none() || config.http.plain {
        return None;
    }

    let (host, _) = split_address(&config.advertise.client).ok()?;
    let host = host.trim_end_matches('.');
    if tls.current().names_host(host) {
        return None;
    }
    Some(format!(
        "the certificate of {name} does not name {host}, so HTTP clients reject the node; create one that does with \
        `graven certs node {name} --address {host} --dir DIR`"
    ))
}

/// Whether a TLS handshake has failed because the client refused this node's certificate. OpenSSL
/// sends the TLS alert unencrypted, so the refusal may also appear as a TLS record that cannot be
/// decrypted.
pub fn is_refusal(cause: &std::io::Error) -> bool {
    let cause = cause.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(cause, Some(rustls::Error::AlertReceived(_) | rustls::Error::DecryptError))
}

/// Starts the task that reloads the certificate, if the node is embedded. The daemon reloads
/// certificates itself, also on SIGHUP.
pub(crate) fn maybe_start(context: &NodeContext) {
    if context.local.is_embedded {
        task::spawn(keep_current(Arc::downgrade(&context.local)));
    }
}

/// Checks the certificate every [`RELOAD_EVERY`], until the node stops.
async fn keep_current(local: Weak<LocalNode>) {
    let mut check = CertificateCheck::default();
    while let Some(local) = local.upgrade() {
        check.run(&local.config, &local.tls).await;
        drop(local);
        tokio::time::sleep(RELOAD_EVERY).await;
    }
}

#[derive(Debug, Default)]
pub struct CertificateCheck {
    warned: Option<Instant>,
}

impl CertificateCheck {
    /// Reloads the certificate and key if their files have changed. If the new files are invalid,
    /// the old certificate stays in use. Warns once a day if the certificate expires soon or does
    /// not name this host.
    pub async fn run(&mut self, config: &NodeConfig, tls: &TlsIdentity) {
        // Runs on the blocking pool: the certificate files may be on a hung disk, which must not
        // stall the signals and timers of this thread.
        let shared = tls.clone();
        match task::spawn_blocking(move || shared.reload_if_changed()).await {
            Ok(Ok(Reload::Replaced)) => {
                self.warned = None;
                info!("new certificate in use");
            }
            Ok(Err(cause)) => {
                self.warned = Some(Instant::now());
                warn!("cannot use the new certificate, the old one stays in use: {cause}");
            }
            // A join error needs no handling: either the task panicked and the panic was printed,
            // or the node is stopping.
            Ok(Ok(_)) | Err(_) => {}
        }

        if self.warned.is_some_and(|at| at.elapsed() < WARN_EVERY) {
            return;
        }

        let expires = tls.current().not_after();
        if expires.0 - UnixTime::now().0 < EXPIRY_WARNING_SECONDS {
            self.warned = Some(Instant::now());
            warn!("this node's certificate expires on {expires}; create a new one with `graven certs node`");
        }
        if let Some(expires) = tls.current().authority_not_after()
            && expires.0 - UnixTime::now().0 < EXPIRY_WARNING_SECONDS
        {
            self.warned = Some(Instant::now());
            warn!(
                "the authority's certificate expires on {expires}, after which HTTP and Kafka clients may refuse this \
                 node; replace it with `graven certs authority --renew`"
            );
        }

        if let Some(problem) = problem(config, tls) {
            self.warned = Some(Instant::now());
            warn!("{problem}");
        }
    }
}

pub const RELOAD_EVERY: Duration = Duration::from_secs(5);
const WARN_EVERY: Duration = Duration::from_secs(24 * 3600);
const EXPIRY_WARNING_SECONDS: i64 = 30 * 24 * 3600;
