//! Tracks which certificate authority each open connection depends on.
//!
//! A handshake verifies a certificate once. But the connection must also end later when the
//! certificate expires, or when its authority is removed from the `ca` file. During a CA rotation,
//! operators also need to know who still uses the old authority.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use tokio::sync::watch;

use super::chain::{self, Chain};
use super::credentials::anchor_of;
use super::{Credentials, Identity, TlsIdentity, UnixTime};
use crate::limits::rate_limit::LogLimiter;
use crate::lock::lock;

/// The client name under which `graven certs authority` tries handshakes. It discards that
/// certificate at once, so it never depends on an old CA.
pub const PROBE_CLIENT: &str = "certs-authority";

/// Maximum number of clients, and of addresses, for which a node tracks the CA that they use.
const USERS_MAX: usize = 4096;
/// How long a node remembers which CA a disconnected client used. A day, so that nightly jobs are
/// included.
const USE_SECONDS: i64 = 86_400;
/// How long a node remembers that a caller at some address refused the node's certificate.
const REFUSAL_SECONDS: i64 = 3600;

/// The verified certificate of an open connection.
pub struct Trusted {
    tls: TlsIdentity,
    changes: watch::Receiver<Arc<Credentials>>,
    chain: Vec<CertificateDer<'static>>,
    not_after: UnixTime,
    /// The fingerprint of the authority that vouched for the chain when the connection began.
    authority: Option<String>,
    /// The client that presented the certificate; `None` for a node and for a probe.
    client: Option<ClientKey>,
}

/// Why a connection's certificate is no longer accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lapse {
    /// The certificate expired at this time.
    Expired(UnixTime),
    /// The certificate's authority was removed from the `ca` file.
    Distrusted,
}

/// The clients and addresses that have connected recently.
#[derive(Debug, Default)]
pub(super) struct Users {
    clients: BTreeMap<ClientKey, Usage>,
    /// For each IP address, the last time at which a caller from that address refused this node's
    /// certificate.
    refusals: BTreeMap<IpAddr, UnixTime>,
    /// Rate limit for log lines about failed handshakes.
    lines: LogLimiter,
}

/// A client on one host, and the fingerprint of the CA that vouches for its certificate.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ClientKey {
    name: String,
    host: IpAddr,
    authority: Option<String>,
}

#[derive(Debug)]
struct Usage {
    connections: usize,
    last_used: UnixTime,
    /// The other CAs that the client had used before it used this one. If it goes back to one of
    /// them, several programs share its name and its address.
    used_after: BTreeSet<Option<String>>,
}

impl Usage {
    /// Whether a connection under `newer` shows that the client has left this entry's CA.
    fn is_replaced_by(&self, newer: &ClientKey) -> bool {
        self.connections == 0 && !self.used_after.contains(&newer.authority)
    }
}

impl Users {
    fn on_connect(&mut self, key: ClientKey) {
        let now = UnixTime::now();
        let earlier = Vec::from_iter(self.under_other_authorities(&key).map(|(other, _)| other.authority.clone()));
        let unused = self.under_other_authorities(&key).filter(|(_, usage)| usage.is_replaced_by(&key));
        let outdated: Vec<_> = unused.map(|(key, _)| key.clone()).collect();
        for key in &outdated {
            self.clients.remove(key);
        }
        if self.clients.len() >= USERS_MAX {
            self.clients.retain(|_, usage| usage.connections > 0);
        }

        let usage =
            self.clients.entry(key).or_insert(Usage { connections: 0, last_used: now, used_after: BTreeSet::new() });
        usage.used_after.extend(earlier);
        usage.connections += 1;
        usage.last_used = now;
    }

    fn on_disconnect(&mut self, key: &ClientKey) {
        let Some(usage) = self.clients.get_mut(key) else { return };
        usage.connections -= 1;
        usage.last_used = UnixTime::now();

        // A client that has switched to another CA is no longer listed under its previous CA.
        let usage = &self.clients[key];
        if self.under_other_authorities(key).any(|(newer, other)| other.connections > 0 && usage.is_replaced_by(newer))
        {
            self.clients.remove(key);
        }
    }

    /// The entries of the same client on the same host, for other CAs.
    fn under_other_authorities(&self, key: &ClientKey) -> impl Iterator<Item = (&ClientKey, &Usage)> {
        let entries = self.clients.range(ClientKey { authority: None, ..key.clone() }..);
        entries
            .take_while(move |(other, _)| other.name == key.name && other.host == key.host)
            .filter(move |(other, _)| *other != key)
    }
}

impl TlsIdentity {
    /// Starts tracking the certificate that the other side of a connection has presented, so that
    /// the connection can be closed once the certificate is no longer valid.
    #[must_use]
    pub fn trust(&self, leaf: CertificateDer<'static>) -> Trusted {
        self.trust_chain(&[leaf])
    }

    /// Like [`TlsIdentity::trust`], for a certificate with the intermediates that came with it.
    #[must_use]
    pub fn trust_chain(&self, chain: &[CertificateDer<'static>]) -> Trusted {
        self.trust_from(Ipv4Addr::UNSPECIFIED.into(), chain)
    }

    /// Like [`TlsIdentity::trust_chain`]. `host` tells clients of one name apart.
    #[must_use]
    pub fn trust_from(&self, host: IpAddr, chain: &[CertificateDer<'static>]) -> Trusted {
        // The CA file may have been reloaded since the handshake, so the authority is looked up
        // again, after subscribing to later changes.
        let changes = self.watch();
        let not_after = self.current().not_after_of(chain);
        let authority = self.current().authority_of(chain, not_after);

        let client = match chain.first().map(Identity::of_certificate) {
            Some(Ok(Identity::Client(client))) if client.name != PROBE_CLIENT => {
                Some(ClientKey { name: client.name, host: host.to_canonical(), authority: authority.clone() })
            }
            _ => None,
        };
        if let Some(key) = &client {
            lock(self.users()).on_connect(key.clone());
        }
        Trusted { tls: self.clone(), changes, chain: chain.to_vec(), not_after, authority, client }
    }

    /// [`TlsIdentity::trust`] for a QUIC connection; `None` if the other side presented no
    /// certificate.
    pub(crate) fn trust_peer(&self, connection: &quinn::Connection) -> Option<Trusted> {
        let chain = connection.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
        Some(self.trust_from(connection.remote_address().ip(), &chain))
    }

    /// Records that a caller at `address` aborted a handshake. This matters only during a CA
    /// rotation, once this node's certificate is from the new CA: the caller is then assumed to
    /// trust only the old CA.
    pub fn note_refusal(&self, address: IpAddr) {
        let current = self.current();
        if current.first_of_two().is_some_and(|first| first != current.authority()) {
            let refusals = &mut lock(self.users()).refusals;
            let now = UnixTime::now();
            if refusals.len() >= USERS_MAX {
                refusals.pop_first();
            }
            refusals.insert(address.to_canonical(), now);
        }
    }

    /// Logs why a caller's TLS handshake failed on the port for `protocol`. A connection that was
    /// merely closed, as by a health check, is not logged.
    pub fn log_failed_handshake(&self, protocol: &str, address: SocketAddr, cause: &std::io::Error) {
        let why = match cause.get_ref().and_then(|cause| cause.downcast_ref()) {
            None => return,
            Some(error @ rustls::Error::PeerIncompatible(_)) => format!("the port needs TLS 1.3 ({error})"),
            Some(rustls::Error::InvalidMessage(_)) => "it does not speak TLS".to_owned(),
            Some(rustls::Error::AlertReceived(_) | rustls::Error::DecryptError) => {
                "it broke off the handshake; does it have the current ca.crt, and the node's host name?".to_owned()
            }
            Some(error) => super::verifier::reason(error),
        };

        let Some(suppressed) = lock(self.users()).lines.allow() else { return };
        let more = if suppressed > 0 { format!(" ({suppressed} more lines were suppressed)") } else { String::new() };
        tracing::info!(%address, "{protocol} client refused: {why}{more}");
    }

    /// Resolves when the local TLS certificate is replaced by one from a different certificate
    /// authority (CA).
    ///
    /// The HTTP and Kafka servers then close their connections. Clients with an outdated `ca.crt`
    /// fail to reconnect, and so are noticed while the CA rotation can still be cancelled.
    pub fn authority_changed(&self) -> impl Future<Output = ()> + use<> {
        let mut changes = self.watch();
        let authority = changes.borrow().authority().to_vec();
        async move {
            if changes.wait_for(|now| now.authority() != authority).await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Counts the open connections of clients with a certificate of the old CA; `None` outside of a
    /// CA rotation.
    #[must_use]
    pub fn connections_of_first_authority(&self) -> Option<usize> {
        let first = self.current().first_of_two().map(chain::fingerprint)?;
        let users = lock(self.users());
        let clients = users.clients.iter().filter(|(key, _)| key.authority.as_ref() == Some(&first));
        Some(clients.map(|(_, usage)| usage.connections).sum())
    }

    /// Describes each client that still depends on the old CA during a CA rotation.
    #[must_use]
    pub fn users_of_first_authority(&self) -> Vec<String> {
        let current = self.current();
        let now = UnixTime::now();
        let Some(first) = current.first_of_two().map(chain::fingerprint) else { return Vec::new() };

        let Users { clients, refusals, .. } = &*lock(self.users());
        let clients =
            clients.iter().filter(|(key, _)| key.authority.as_ref() == Some(&first)).filter_map(|(key, usage)| {
                if usage.connections > 0 {
                    return Some(format!("{} (connected) from {}", key.name, key.host));
                }
                let is_recent = now.0 - usage.last_used.0 < USE_SECONDS;
                is_recent.then(|| format!("{} (last at {}) from {}", key.name, usage.last_used, key.host))
            });
        let refusals = refusals.iter().filter(|(_, last)| now.0 - last.0 < REFUSAL_SECONDS);
        clients.chain(refusals.map(|(at, last)| format!("{at} (refused this node's certificate at {last})"))).collect()
    }
}

impl Credentials {
    /// The old authority during a CA rotation; `None` if only one authority is trusted.
    fn first_of_two(&self) -> Option<&[u8]> {
        self.authorities().next().filter(|_| self.authorities.len() > 1)
    }

    /// Finds the trusted authority that vouches for the chain `links`, and returns its fingerprint.
    /// A handshake must already have verified the chain.
    fn authority_of(&self, links: &Chain, not_after: UnixTime) -> Option<String> {
        // An authority that graven has created has a unique name, so comparing the issuer's name is
        // enough. This saves verifying the signature again.
        let is_own_issuer = |authority: &CertificateDer<'_>| {
            matches!(links, [leaf] if chain::names_issuer(leaf, authority)) && chain::is_own_authority(authority)
        };
        let anchor = self.authorities.iter().position(is_own_issuer);
        let anchor = anchor.or_else(|| anchor_of(links, &self.authorities, not_after.min(UnixTime::now())))?;
        Some(chain::fingerprint(&self.authorities[anchor]))
    }
}

impl Trusted {
    /// The last second in which the certificate is accepted.
    #[must_use]
    pub fn not_after(&self) -> UnixTime {
        self.not_after
    }

    /// The certificate in DER.
    #[must_use]
    pub fn certificate(&self) -> &[u8] {
        self.chain.first().map_or(&[], |leaf| leaf)
    }

    /// Resolves when the certificate or an intermediate expires, or its authority is no longer
    /// trusted. The connection must then be closed.
    pub async fn lapsed(&self) -> Lapse {
        let not_after = self.not_after;
        let mut changes = self.changes.clone();
        let distrusted = async {
            let mut is_trusted = self.authority.is_some();
            while is_trusted && changes.changed().await.is_ok() {
                // Verify the chain again only if its authority is missing from the reloaded `ca`
                // file. After a routine renewal, the authority is still there.
                let current = self.tls.current();
                is_trusted = current.authorities().any(|der| Some(chain::fingerprint(der)) == self.authority)
                    || chain::verify(&self.chain, &current.authorities, not_after.min(UnixTime::now())).is_ok();
            }
        };
        tokio::select! {
            biased;
            () = not_after.passed() => Lapse::Expired(not_after),
            () = distrusted => Lapse::Distrusted,
        }
    }
}

/// Like [`Trusted::lapsed`], but never resolves if `trusted` is `None`.
pub async fn lapsed(trusted: Option<&Trusted>) -> Lapse {
    match trusted {
        Some(trusted) => trusted.lapsed().await,
        None => std::future::pending().await,
    }
}

impl fmt::Debug for Trusted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trusted").field("client", &self.client).finish_non_exhaustive()
    }
}

impl Drop for Trusted {
    fn drop(&mut self) {
        let Some(key) = &self.client else { return };
        lock(self.tls.users()).on_disconnect(key);
    }
}

/// Formats the rest of a sentence that begins with "the certificate".
impl fmt::Display for Lapse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Lapse::Expired(at) => write!(f, "expired at {at}"),
            Lapse::Distrusted => f.write_str("is from an authority that is no longer trusted"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the old CA is listed after one short connection for each host and CA.
    fn lists_old(connections: &[(u8, &str)]) -> bool {
        let mut users = Users::default();
        for &(host, authority) in connections {
            let key = ClientKey {
                name: "job".to_owned(),
                host: [10, 0, 0, host].into(),
                authority: Some(authority.to_owned()),
            };
            users.on_connect(key.clone());
            users.on_disconnect(&key);
        }
        users.clients.keys().any(|key| key.authority.as_deref() == Some("old"))
    }

    #[test]
    fn a_client_is_listed_until_it_has_left_the_old_authority_everywhere() {
        assert!(!lists_old(&[(1, "old"), (1, "new")]));
        assert!(lists_old(&[(1, "old"), (2, "new")]));
        assert!(lists_old(&[(1, "new"), (1, "old"), (1, "new")]), "two programs behind one address");
    }
}
