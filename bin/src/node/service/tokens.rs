//! `graven certs token`: access tokens for the HTTP port.

use graven_net::protocol::TokenInfo;
use graven_net::server::Response;

use super::ask::{ask, look_linearizable};
use super::errors::Refused;
use crate::node::context::NodeContext;
use crate::replica::tables::tokens::Token;
use crate::replica::{Answer, Replica};

/// Adds a token and waits for the commit; leader only.
pub(super) async fn add(context: &NodeContext, token: TokenInfo, digest: [u8; 32]) -> Result<Answer, Refused> {
    let TokenInfo { name, role, created_ms } = token;
    let token = Token { role, created_ms, digest };
    ask(context, move |replica, now, request| replica.add_token(now, request, name, token)).await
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
