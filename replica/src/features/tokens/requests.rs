//! Requests to add and to revoke access tokens.

use graven_frame::Kind;
use graven_protocol::ErrorCode;

use super::table::{TOKENS_MAX, Token, TokenCommand, Tokens};
use crate::context::ControlEntry;
use crate::effect::{Answer, Now, Rejection, RequestId};
use crate::features::names::is_name;
use crate::replica::Replica;
use crate::tables::table::Table;

impl Replica {
    /// The access tokens as of the last committed entry, even if this node has not synced it yet.
    #[must_use]
    pub fn committed_tokens(&self) -> Tokens {
        let mut tokens = self.tables.tokens.visible().clone();
        for command in self.tables.tokens.pending_up_to(self.ctx.committed) {
            tokens.apply(command);
        }
        tokens
    }

    /// Requests to add an access token. The request is answered when the change is committed.
    pub fn add_token(&mut self, now: Now, request: RequestId, name: String, token: Token) {
        let tokens = self.tables.tokens.latest();
        let rejection = match tokens.get(&name) {
            // The same token exists already, so this is a retry of a request whose answer was lost.
            Some(found) if *found == token && self.ctx.leads() => {
                self.ctx.defer_answer(now, request, Ok(Answer::TokenChanged));
                return self.settle(now);
            }
            Some(_) => Some(
                "a token of that name exists; revoke it first, or choose another name: `graven certs token list`"
                    .to_owned(),
            ),
            None if !is_name(&name) => {
                Some("a token's name has 1 to 64 letters, digits, dots, dashes and underscores".to_owned())
            }
            None => {
                tokens.is_full().then(|| format!("there may be {TOKENS_MAX} tokens; revoke those that nobody needs"))
            }
        };

        let rejection = rejection.map(|message| Rejection::refused(ErrorCode::Conflict, message));
        self.change_tokens(now, request, rejection, &TokenCommand::Add(name, token));
    }

    /// Requests to revoke an access token. The request is answered when the revocation is
    /// committed.
    pub fn revoke_token(&mut self, now: Now, request: RequestId, name: String) {
        let unknown = || Rejection::refused(ErrorCode::Usage, "no token has that name; see `graven certs token list`");
        let rejection = self.tables.tokens.latest().get(&name).is_none().then(unknown);
        self.change_tokens(now, request, rejection, &TokenCommand::Revoke(name));
    }

    fn change_tokens(&mut self, now: Now, request: RequestId, rejection: Option<Rejection>, command: &TokenCommand) {
        // Allow revoking an access token on a full disk, because a leaked token may have been used
        // to fill the disk. The reserved disk space is enough to revoke all tokens.
        let is_revocation = matches!(command, TokenCommand::Revoke(_));
        let refusal = self.ctx.refusal().filter(|why| *why != Rejection::DiskFull || !is_revocation);
        if let Some(refusal) = refusal {
            self.ctx.answer(request, Err(refusal));
        } else if let Some(rejection) = rejection {
            self.ctx.defer_answer(now, request, Err(rejection));
        } else {
            self.propose_for(now, request, ControlEntry::new(Kind::Session, command.encode()), Answer::TokenChanged);
        }
        self.settle(now);
    }
}
