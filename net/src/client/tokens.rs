//! Access tokens for the HTTP port.

use data_encoding::HEXLOWER;
use graven_protocol::tokens::{AddRestrictedToken, TokenScopes};
use graven_protocol::{Request, Response, TokenInfo};

use super::{Client, RequestError, unexpected};
use crate::tls::{Role, Scope, token_digest};
use crate::wall_clock::now_ms;

impl Client {
    /// Creates an access token, with which programs without a certificate can use the HTTP port.
    /// The cluster stores only a digest, so the token cannot be retrieved later. Returns when the
    /// token is committed. Needs the role admin.
    ///
    /// # Errors
    /// `conflict` when the name is taken, or the maximum number of tokens is reached; `unavailable`
    /// or `timeout` when there is no leader; `forbidden`.
    pub async fn add_token(&self, name: &str, role: Role) -> Result<String, RequestError> {
        let (token, secret) = new_token(name, role);
        match self.inner.pool.ask_leader(&Request::AddToken(token, token_digest(&secret))).await? {
            Response::TokenChanged => Ok(secret),
            other => Err(unexpected(&other).into()),
        }
    }

    /// Creates an access token that may use only the streams, keys and locks that `scope` allows.
    /// Returns the token's secret.
    ///
    /// # Errors
    /// The errors of [`Client::add_token`]. Also `usage` if `scope` is invalid ([`Scope::check`]).
    pub async fn add_restricted_token(&self, name: &str, role: Role, scope: Scope) -> Result<String, RequestError> {
        let (token, secret) = new_token(name, role);
        self.run(&AddRestrictedToken { token, digest: token_digest(&secret), scope }).await?;
        Ok(secret)
    }

    /// The scope of each restricted access token, sorted by the token's name. Needs the role admin.
    ///
    /// # Errors
    /// As [`Client::tokens`].
    pub async fn token_scopes(&self) -> Result<Vec<(String, Scope)>, RequestError> {
        Ok(self.inner.run(&TokenScopes).await?)
    }

    /// Revokes an access token. Returns when the revocation is committed. Within another second,
    /// all nodes refuse the token. Needs the role admin.
    ///
    /// # Errors
    /// `usage` when there is no such token; `unavailable` or `timeout` when there is no leader;
    /// `forbidden`. With the outcome *unknown* the token may be revoked.
    pub async fn revoke_token(&self, name: &str) -> Result<(), RequestError> {
        match self.inner.pool.ask_leader_once(&Request::RevokeToken { name: name.to_owned() }).await? {
            Response::TokenChanged => Ok(()),
            other => Err(unexpected(&other).into()),
        }
    }

    /// All access tokens, sorted by name. Needs the role admin.
    ///
    /// # Errors
    /// `unavailable` or `timeout` when there is no leader; `forbidden`.
    pub async fn tokens(&self) -> Result<Vec<TokenInfo>, RequestError> {
        match self.inner.ask(None, &Request::Tokens).await? {
            Response::Tokens(tokens) => Ok(tokens),
            other => Err(unexpected(&other).into()),
        }
    }
}

/// A token with a new random secret.
fn new_token(name: &str, role: Role) -> (TokenInfo, String) {
    let secret = format!("graven_{}", HEXLOWER.encode(&rand::random::<[u8; 32]>()));
    let token = TokenInfo { name: name.to_owned(), role, created_ms: now_ms() };
    (token, secret)
}
