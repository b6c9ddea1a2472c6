//! `graven certs token`: access tokens for the HTTP port.

use graven_net::protocol::TokenInfo;
use graven_net::server::Response;

use super::ask::{ask, look_linearizable};
use super::errors::Refused;
use crate::node::context::NodeContext;
use crate::node::replica_requests::TokenChanged;
use crate::replica::Replica;
use crate::replica::tables::tokens::Token;

/// Adds a token and waits for the commit; leader only.
pub(super) async fn add(context: &NodeContext, token: TokenInfo, digest: [u8; 32]) -> Result<Response, Refused> {
    let TokenInfo { name, role, created_ms } = token;
    let token = Token { role, created_ms, digest };
    let TokenChanged {} =
        ask(context, move |replica, now, request| replica.add_token(now, request, name, token)).await?;
    Ok(Response::TokenChanged)
}

/// Revokes a token and waits for the commit; leader only.
pub(super) async fn revoke(context: &NodeContext, name: String) -> Result<Response, Refused> {
    let TokenChanged {} = ask(context, |replica, now, request| replica.revoke_token(now, request, name)).await?;
    Ok(Response::TokenChanged)
}

/// Lists all tokens without their digests.
pub(super) async fn list(context: &NodeContext) -> Result<Response, Refused> {
    let found = |replica: &Replica| -> Vec<TokenInfo> {
        let info = |(name, token): (&str, &Token)| TokenInfo {
            name: name.to_owned(),
            role: token.role,
            created_ms: token.created_ms,
        };
        replica.tokens().iter().map(info).collect()
    };
    Ok(Response::Tokens(look_linearizable(context, found).await?))
}
