//! Operations on access tokens that are restricted to some names.

use serde::{Deserialize, Serialize};

use super::TokenInfo;
use super::operation::{Operation, Semantics};
use crate::access::{Role, Scope};

/// [`Request::AddToken`](super::Request::AddToken) with a restriction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct AddRestrictedToken {
    pub token: TokenInfo,
    /// SHA-256 of the secret.
    pub digest: [u8; 32],
    pub scope: Scope,
}

impl Operation for AddRestrictedToken {
    const NAME: &'static str = "tokens.add";
    const ROLE: Role = Role::Admin;
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = ();
}

/// Lists the restrictions of all restricted tokens, by the token's name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenScopes;

impl Operation for TokenScopes {
    const NAME: &'static str = "tokens.scopes";
    const ROLE: Role = Role::Admin;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = Vec<(String, Scope)>;
}
