//! The address and credential of a request's sender, for the audit log.
//!
//! The origin is stored in a task-local variable, not in [`Caller`](super::Caller). Programs that
//! embed a node construct and destructure `Caller`, so a new field would break them.

use std::net::{IpAddr, SocketAddr};

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

tokio::task_local! {
    static ORIGIN: Option<Origin>;
}

/// The network address and the credential of a request's sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Origin {
    pub credential: Credential,
    pub address: (IpAddr, u16),
}

/// How a caller has authenticated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Credential {
    /// Unauthenticated, on a port without TLS.
    None,
    /// A client certificate, identified by its SHA-256.
    Certificate([u8; 32]),
    /// An access token, identified by its SHA-256.
    Token([u8; 32]),
}

impl Origin {
    /// The origin of a caller that connected from `address` with this credential.
    #[must_use]
    pub fn new(credential: Credential, address: SocketAddr) -> Origin {
        Origin { credential, address: (address.ip().to_canonical(), address.port()) }
    }

    /// The origin of a caller at `address`. `certificate` is the caller's certificate in DER, if it
    /// presented one.
    #[must_use]
    pub fn of_certificate(certificate: Option<&[u8]>, address: SocketAddr) -> Origin {
        let fingerprint = certificate.and_then(|der| digest(&SHA256, der).as_ref().try_into().ok());
        Origin::new(fingerprint.map_or(Credential::None, Credential::Certificate), address)
    }

    /// Runs `request` with `origin` as its task-local origin. If `origin` is set, it is sent with
    /// every request that the future forwards to the leader.
    pub fn scope<F: Future>(origin: Option<Origin>, request: F) -> impl Future<Output = F::Output> {
        ORIGIN.scope(origin, request)
    }

    /// The origin of the request that the current task serves.
    #[must_use]
    pub fn current() -> Option<Origin> {
        ORIGIN.try_with(|origin| *origin).ok().flatten()
    }
}
