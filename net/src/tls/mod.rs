//! TLS identities: the cluster's authority, the certificates that it signs, and their verification.
//!
//! Every connection uses mutually authenticated TLS 1.3, under the cluster's own authority or an
//! outside one. An outside authority signs for others too, so a signature alone gives no rights.
//! Addresses are not trusted. The certificate names the other side ([`Identity`]), and
//! [`Verified::of`] reads it once the handshake has verified the signature. When a message claims a
//! sender, the claim is compared with the certificate.
//!
//! - [`Authority`] creates a cluster's authority and issues certificates (`graven init`, `graven
//!   certs`).
//! - [`Signer`] is that authority or an outside one, for which a [`Holder`] makes requests.
//! - [`TlsIdentity`] is the certificate of a node or client, loaded from files and replaced at run
//!   time.
//! - [`check`] reports on certificate files (`graven certs check`).
//!
//! Session resumption is disabled: a resumed session skips the verification of the client's
//! certificate, so that a revoked certificate would continue to work.

mod alert;
mod authority;
mod chain;
mod check;
mod credentials;
mod format;
mod holder;
mod identity;
mod key;
mod lifetime;
#[cfg(feature = "peer")]
mod port;
mod presented;
mod reload;
mod signature;
mod signer;
mod time;
mod token;
#[cfg(feature = "peer")]
mod trust;
mod verifier;

pub(crate) use alert::Alert;
pub use authority::{AUTHORITY_CERTIFICATE, AUTHORITY_KEY, Authority, AuthorityError, Issued, Replacement, Validity};
pub use chain::{fingerprint, is_own_authority};
pub use check::{CertReport, CheckError, Inspected, Leaves, check, inspect, was_issued_by};
pub use credentials::{
    Credentials, Reload, TlsError, TlsFiles, TlsIdentity, Verified, agreed_alpn, hide_keys, looks_like_key,
};
pub use graven_protocol::access::{Access, IdentityError, Role, SCOPE_QUERY_BYTES_MAX, Scope};
pub use holder::{Holder, Requested, requested_identity};
pub use identity::{ClientIdentity, Identity, NodeIdentity, check_name, server_name};
pub use key::{check_key, is_key_file, key_in_use};
pub use lifetime::{Dates, Drain};
pub(crate) use lifetime::{next_renewal, retirement};
#[cfg(feature = "peer")]
pub use port::{InUse, Port, PortFiles, PortTls, Purpose};
#[doc(hidden)]
pub use presented::PresentedChain;
pub use signature::{SignatureError, authorities_in, check_authority, check_chain, check_signature};
pub use signer::{CLUSTER_ID, OutsideRoot, Signer};
pub use time::UnixTime;
pub use token::token_digest;
#[cfg(feature = "peer")]
#[doc(hidden)]
pub use trust::PROBE_CLIENT;
#[cfg(feature = "peer")]
pub use trust::{Lapse, Trusted, lapsed};
#[doc(hidden)]
pub use verifier::names_another_cluster;
pub(crate) use verifier::sentence;

/// The protocol name (ALPN) of the QUIC connections that carry Raft traffic between nodes.
pub const ALPN_PEER: &[u8] = b"graven-peer/1";
/// The protocol name (ALPN) between clients and nodes.
pub const ALPN_CLIENT: &[u8] = graven_protocol::ALPN;
/// The protocol name (ALPN) between clients and nodes over TCP.
pub const ALPN_TCP: &[u8] = b"graven-tcp/1";
/// The protocol name (ALPN) with which a node fetches log entries and checkpoints from another
/// node's port for clients.
pub const ALPN_BULK: &[u8] = b"graven-bulk/1";
