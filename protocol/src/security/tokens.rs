//! Operations on access tokens that are restricted to certain streams, keys and locks.

use serde::{Deserialize, Serialize};

use crate::TokenInfo;
use crate::access::{Role, Scope};
use crate::operation::{Operation, Semantics};

/// [`Request::AddToken`](crate::Request::AddToken) for a token that is restricted to certain
/// streams, keys and locks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct AddRestrictedToken {
    pub token: TokenInfo,
    /// SHA-256 of the access token's secret.
    pub digest: [u8; 32],
    pub scope: Scope,
}

impl Operation for AddRestrictedToken {
    const NAME: &'static str = "tokens.add";
    const ROLE: Role = Role::Admin;
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = ();
}

/// Lists the name and the scope of each restricted access token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenScopes;

impl Operation for TokenScopes {
    const NAME: &'static str = "tokens.scopes";
    const ROLE: Role = Role::Admin;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = Vec<(String, Scope)>;
}
