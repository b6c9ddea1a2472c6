//! `graven certs token`: access tokens for the HTTP port.

use std::sync::Arc;

use graven_net::server::{Caller, ErrorCode, Failure, Response};
use graven_net::tls::Scope;
use graven_protocol::TokenInfo;
use graven_protocol::tokens::{AddRestrictedToken, TokenScopes};
use graven_replica::features::tokens::table::Token;
use graven_replica::{Answer, Replica};

use super::audit::token_added;
use crate::context::{NodeContext, ReplicatedLog};
use crate::requests::ask::{ask, inspect_linearizable};
use crate::requests::refused::Refused;
use crate::service::operations::execute::{Change, Execute};

/// Adds an access token and waits for the commit. Fails unless this node is the leader.
pub(crate) async fn add(
    log: &ReplicatedLog,
    token: TokenInfo,
    digest: [u8; 32],
    scope: Option<Scope>,
) -> Result<Answer, Refused> {
    let TokenInfo { name, role, created_ms } = token;
    let token = Token { role, created_ms, digest, scope: scope.map(Arc::new) };
    ask(log, move |replica, now, request| replica.add_token(now, request, name, token)).await
}

/// Lists all access tokens, leaving out the hashes of their secrets.
pub(crate) async fn list(log: &ReplicatedLog) -> Result<Response, Refused> {
    let found = |replica: &Replica| -> Vec<TokenInfo> {
        let info = |(name, token): (&str, &Token)| TokenInfo {
            name: name.to_owned(),
            role: token.role,
            created_ms: token.created_ms,
        };
        replica.tokens().iter().map(info).collect()
    };
    Ok(Response::Tokens(inspect_linearizable(log, found).await?))
}

impl Execute for AddRestrictedToken {
    fn change(&self) -> Option<Change> {
        Some(token_added(&self.token, Some(&self.scope)))
    }

    async fn execute(self, context: &Arc<NodeContext>, _: &Caller) -> Result<(), Refused> {
        self.scope.check().map_err(|why| Failure::refused(ErrorCode::Usage, why))?;
        add(&context.log, self.token, self.digest, Some(self.scope)).await.map(drop)
    }
}

impl Execute for TokenScopes {
    async fn execute(self, context: &Arc<NodeContext>, _: &Caller) -> Result<Vec<(String, Scope)>, Refused> {
        let scope = |(name, token): (&str, &Token)| Some((name.to_owned(), Scope::clone(token.scope.as_ref()?)));
        Ok(inspect_linearizable(&context.log, move |replica| replica.tokens().iter().filter_map(scope).collect())
            .await?)
    }
}
