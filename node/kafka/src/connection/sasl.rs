//! Authentication: a client certificate, or SASL/PLAIN with an access token as the password. If a
//! client presents both, the token takes precedence.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use graven_net::server::{Caller, Credential, ErrorCode, Origin};
use graven_net::tls::{Identity, Role, Trusted, Verified, lapsed, token_digest};
use graven_node::handle::{BudgetCharge, Digest, Resource};

use super::session::KafkaPort;
use crate::apis::{self, Api, Request};
use crate::errors::{Code, Error};

/// The name of every caller on a port without TLS.
const PLAIN_CALLER: &str = "local";
const MECHANISM: &str = "PLAIN";

/// A write that is pending for this long counts as a pause of the disk. It is well below the second
/// within which a revocation must hold.
const PAUSE_MS: u64 = 500;

/// The authentication state of one connection.
#[derive(Debug)]
pub(crate) struct Login<'a> {
    port: &'a KafkaPort,
    certificate: Option<Trusted>,
    caller: Option<Caller>,
    token: Option<Digest>,
    stage: Stage,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    New,
    /// After `SaslHandshake` version 1: a `SaslAuthenticate` request follows.
    AwaitsRequest,
    /// After `SaslHandshake` version 0: the credentials follow without a request header.
    AwaitsBytes,
    Done,
}

/// The response to one request of the SASL login exchange.
#[derive(Debug)]
pub(crate) struct Step {
    pub(crate) response: Vec<u8>,
    /// Whether SASL has ended, with or without success.
    pub(crate) is_last: bool,
}

impl Login<'_> {
    pub(crate) fn new(port: &KafkaPort, certificate: Option<(Verified, Trusted)>) -> Login<'_> {
        let (verified, certificate) = certificate.unzip();
        let caller = match &verified {
            _ if port.node.config().http.plain => Some(Caller::new(PLAIN_CALLER, Role::Admin)),
            Some(Verified { identity: Identity::Client(client), scope, .. }) => {
                Some(Caller { scope: scope.clone().map(Arc::new), ..Caller::new(client.name.as_str(), client.role) })
            }
            _ => None,
        };
        Login { port, certificate, caller, token: None, stage: Stage::New }
    }

    pub(crate) fn is_known(&self) -> bool {
        self.caller.is_some()
    }

    pub(crate) fn may_begin_sasl(&self) -> bool {
        self.stage == Stage::New
    }

    pub(crate) fn caller(&self) -> io::Result<Caller> {
        self.caller.clone().ok_or_else(|| io::Error::other("the client has neither a certificate nor a valid token"))
    }

    /// Counts the connection against its caller's limit on connections.
    pub(crate) fn count(&self) -> io::Result<BudgetCharge> {
        let counted = self.port.connections.try_one(&self.caller()?.name);
        counted.ok_or_else(too_many_connections)
    }

    /// Answers a request that is part of the SASL login; `None` if `frame` is any other request.
    pub(crate) async fn answer(&mut self, frame: &[u8]) -> io::Result<Option<Step>> {
        if self.stage == Stage::AwaitsBytes {
            self.authenticate(frame).await?.map_err(|error| io::Error::other(error.message))?;
            return Ok(Some(Step { response: vec![0; 4], is_last: true }));
        }

        let Request { api, mut from, mut to, .. } = Request::parse(frame).map_err(|_| apis::unsupported(frame))?;
        match api {
            Api::Versions => apis::versions(&mut to),
            Api::SaslHandshake => {
                let chosen = if from.string()? == MECHANISM { Ok(()) } else { Err(Code::UnsupportedSaslMechanism) };
                self.caller = None;
                self.stage = match (chosen, from.version) {
                    (Err(_), _) => Stage::Done,
                    (Ok(()), 0) => Stage::AwaitsBytes,
                    (Ok(()), _) => Stage::AwaitsRequest,
                };
                to.code(&chosen).values([MECHANISM], |to, name| to.string(name));
            }
            Api::SaslAuthenticate => {
                let result = match self.stage {
                    Stage::AwaitsRequest => self.authenticate(from.bytes()?).await?,
                    _ => Err(Code::IllegalSaslState.because("SaslHandshake comes first")),
                };
                self.stage = Stage::Done;
                // A session lifetime of 0 tells the client that it never has to re-authenticate.
                to.error(&result).bytes(&[]).since(1, |to| to.i64(0));
            }
            _ => return Ok(None),
        }
        Ok(Some(Step { response: to.finish(), is_last: self.stage == Stage::Done }))
    }

    /// Checks the credentials of RFC 4616: an identity, a user name and a password, separated by
    /// NUL. The outer error means that this node cannot verify the credentials now. That case is
    /// not reported as an authentication failure, because clients do not retry after such a
    /// failure.
    async fn authenticate(&mut self, credentials: &[u8]) -> io::Result<Result<(), Error>> {
        self.stage = Stage::Done;
        if self.port.node.config().http.plain {
            self.caller = Some(Caller::new(PLAIN_CALLER, Role::Admin));
            return Ok(Ok(()));
        }

        let password = credentials.splitn(3, |byte| *byte == 0).nth(2).unwrap_or_default();
        // A password that was read from a file ends with a newline. No token has white space.
        let token = token_digest(String::from_utf8_lossy(password).trim());
        match self.port.tokens.caller(&self.port.node, &token, Resource::Data).await {
            Ok(caller) => {
                self.caller = Some(caller);
                self.token = Some(token);
            }
            Err(failure) if failure.code == ErrorCode::Unavailable || self.port.brokers.is_unfit() => {
                return Err(io::Error::new(io::ErrorKind::ResourceBusy, failure.message));
            }
            Err(failure) => return Ok(Err(Code::SaslAuthenticationFailed.because(failure.message))),
        }
        Ok(Ok(()))
    }

    /// Resolves when the token is revoked, or the certificate is no longer valid.
    pub(crate) async fn ended(&self) {
        match &self.token {
            Some(token) => self.port.tokens.revoked(&self.port.node, token).await,
            None => _ = lapsed(self.certificate.as_ref()).await,
        }
    }

    /// Checks the token again if this node's disk pauses. The node may then have missed a
    /// revocation, which [`Login::ended`] would find out only seconds later.
    pub(crate) async fn check_during_pause(&self) -> io::Result<()> {
        let Some(token) = self.token.filter(|_| self.port.node.stalled_ms() >= PAUSE_MS) else { return Ok(()) };
        let caller = Box::pin(self.port.tokens.caller(&self.port.node, &token, Resource::Data)).await;
        caller.map(drop).map_err(|failure| io::Error::other(failure.message))
    }

    pub(crate) fn origin(&self, address: SocketAddr) -> Origin {
        match self.token {
            Some(token) => Origin::new(Credential::Token(token), address),
            None => Origin::of_certificate(self.certificate.as_ref().map(Trusted::certificate), address),
        }
    }
}

pub(crate) fn too_many_connections() -> io::Error {
    io::Error::new(io::ErrorKind::QuotaExceeded, "the limit of connections is reached (limits.connections)")
}
