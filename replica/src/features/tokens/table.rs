//! Access tokens, which give roles to HTTP clients that have no TLS certificate.
//!
//! The log contains only a digest of each token. A name refers to one token; to replace a token
//! without interruption, first create a new token with another name.
//!
//! Tokens are stored in `Session` log entries, because older backup software can read that kind of
//! entry. (It holds the minimum fencing token too.) The body's fields, little-endian:
//!
//! - version (`u32`): always 2
//! - command (`u8`): 1 for add, 2 for revoke
//! - role (`u8`): 1 for read, 2 for append, 3 for admin
//! - length of the scope (`u16`)
//! - creation time in milliseconds since the epoch (`u64`)
//! - SHA-256 of the token (32 bytes)
//! - the scope, as in a certificate's URI
//! - the name
//!
//! In a revocation, the fields between command and name are zero. Checkpoint format:
//! `snapshot/FORMAT.md`.

use std::collections::BTreeMap;
use std::sync::Arc;

use graven_frame::{Frame, Kind};
use graven_protocol::access::{Role, Scope};

use crate::append::sessions::{SessionEntry, decode_session};
use crate::codec::Fields;
use crate::codec::TableError::{self, Invalid, Malformed};
use crate::features::names::is_name;
use crate::tables::table::Table;
use crate::tables::tags;

/// Maximum number of access tokens. It is limited because the list of all tokens must fit into one
/// message.
pub const TOKENS_MAX: usize = 512;

/// An access token as stored by the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Token {
    pub role: Role,
    /// The token's creation time in milliseconds since the epoch, according to the clock of the
    /// client that created the token.
    pub created_ms: u64,
    /// SHA-256 of the token's secret. The secret itself is never stored.
    pub digest: [u8; 32],
    /// The streams, keys and locks to which the token is restricted; `None` if the token gives
    /// access to all of them.
    pub scope: Option<Arc<Scope>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TokenCommand {
    Add(String, Token),
    Revoke(String),
    Nothing,
}

const ROLES: [Role; 3] = [Role::Read, Role::Append, Role::Admin];

fn encode_token(token: &Token, out: &mut Vec<u8>) {
    let role = ROLES.iter().position(|role| *role == token.role).unwrap_or_default() as u8 + 1;
    let scope = token.scope.as_deref().map(Scope::to_query).unwrap_or_default();
    out.push(role);
    out.extend((scope.len() as u16).to_le_bytes());
    out.extend(token.created_ms.to_le_bytes());
    out.extend(token.digest);
    out.extend(scope.as_bytes());
}

fn decode_token(from: &mut Fields<'_>) -> Option<Token> {
    let [role, len @ ..] = *from.bytes(3)?.first_chunk::<3>()?;
    let role = *ROLES.get(usize::from(role.checked_sub(1)?))?;
    let created_ms = from.u64()?;
    let digest = *from.bytes(32)?.first_chunk::<32>()?;
    let scope = match std::str::from_utf8(from.bytes(u16::from_le_bytes(len).into())?).ok()? {
        "" => None,
        query => Some(Arc::new(Scope::from_query(query)?)),
    };
    Some(Token { role, created_ms, digest, scope })
}

impl TokenCommand {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = tags::TOKENS.to_le_bytes().to_vec();
        match self {
            TokenCommand::Add(name, token) => {
                out.push(1);
                encode_token(token, &mut out);
                out.extend(name.as_bytes());
            }
            TokenCommand::Revoke(name) => {
                out.push(2);
                out.extend([0; 43]);
                out.extend(name.as_bytes());
            }
            TokenCommand::Nothing => {}
        }
        out
    }

    fn decode(body: &[u8]) -> Option<TokenCommand> {
        let mut from = Fields::new(body);
        let _version = from.u32()?;
        let [tag] = *from.bytes(1)?.first_chunk::<1>()?;
        let token = match tag {
            1 => Some(decode_token(&mut from)?),
            2 if from.bytes(43)?.iter().all(|byte| *byte == 0) => None,
            _ => return None,
        };
        let name = std::str::from_utf8(from.rest()).ok().filter(|name| is_name(name))?.to_owned();
        Some(token.map_or(TokenCommand::Revoke(name.clone()), |token| TokenCommand::Add(name, token)))
    }
}

/// The replicated table of access tokens, by name; at most [`TOKENS_MAX`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tokens(BTreeMap<String, Token>);

impl Tokens {
    /// The token with this name; `None` if there never was one, or it was revoked.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Token> {
        self.0.get(name)
    }

    /// All tokens, ordered by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Token)> {
        self.0.iter().map(|(name, token)| (name.as_str(), token))
    }

    pub(crate) fn is_full(&self) -> bool {
        self.0.len() >= TOKENS_MAX
    }
}

impl Table for Tokens {
    type Command = TokenCommand;
    const KIND: Kind = Kind::Session;
    const SECTION: Option<u32> = Some(4);

    fn command(frame: &Frame) -> Option<TokenCommand> {
        let body = frame.body().concat();
        match decode_session(&body).ok()? {
            SessionEntry::Tokens => TokenCommand::decode(&body),
            SessionEntry::Open(..) | SessionEntry::Fence(_) => Some(TokenCommand::Nothing),
        }
    }

    fn apply(&mut self, command: &TokenCommand) {
        match command {
            TokenCommand::Add(name, token) if !self.is_full() && !self.0.contains_key(name) => {
                self.0.insert(name.clone(), token.clone());
            }
            TokenCommand::Revoke(name) => drop(self.0.remove(name)),
            TokenCommand::Add(..) | TokenCommand::Nothing => {}
        }
    }

    fn encode(&self) -> Option<Vec<u8>> {
        if self.0.is_empty() {
            return None;
        }
        let mut out = (self.0.len() as u32).to_le_bytes().to_vec();
        for (name, token) in &self.0 {
            out.push(name.len() as u8);
            encode_token(token, &mut out);
            out.extend(name.as_bytes());
        }
        Some(out)
    }

    fn decode(from: &mut Fields<'_>) -> Result<Tokens, TableError> {
        let mut tokens = BTreeMap::new();
        let count = from.u32().ok_or(Malformed)? as usize;
        if !(1..=TOKENS_MAX).contains(&count) {
            return Err(Invalid("the number of tokens is out of range"));
        }

        for _ in 0..count {
            let len = from.bytes(1).ok_or(Malformed)?[0];
            let token = decode_token(from).ok_or(Malformed)?;
            let name = from.bytes(len.into()).ok_or(Malformed)?;
            let name = std::str::from_utf8(name).ok().filter(|name| is_name(name)).ok_or(Malformed)?.to_owned();
            if tokens.last_key_value().is_some_and(|(last, _)| *last >= name) {
                return Err(Invalid("the tokens are out of order"));
            }
            tokens.insert(name, token);
        }
        Ok(Tokens(tokens))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(role: Role, byte: u8) -> Token {
        Token { role, created_ms: 1_700_000_000_000, digest: [byte; 32], scope: None }
    }

    #[test]
    fn a_command_comes_back_from_its_bytes_and_from_no_others() {
        let commands = [
            TokenCommand::Add("ci".to_owned(), token(Role::Read, 7)),
            TokenCommand::Add("x".repeat(64), token(Role::Admin, 0)),
            TokenCommand::Revoke("ci".to_owned()),
        ];
        for command in commands {
            let bytes = command.encode();
            assert_eq!(TokenCommand::decode(&bytes), Some(command));
            for end in 0..=48 {
                assert_eq!(TokenCommand::decode(&bytes[..end]), None, "cut at {end}");
            }
            let mut wrong = bytes.clone();
            wrong[4] = 3;
            assert_eq!(TokenCommand::decode(&wrong), None);
        }
    }

    #[test]
    fn a_name_has_one_token_until_that_is_revoked() {
        let mut tokens = Tokens::default();
        let add = |byte| TokenCommand::Add("ci".to_owned(), token(Role::Append, byte));
        tokens.apply(&add(1));
        tokens.apply(&add(2));
        assert_eq!(tokens.get("ci"), Some(&token(Role::Append, 1)));
        let bytes = tokens.encode().expect("there is one");
        assert_eq!(Tokens::decode(&mut Fields::new(&bytes)), Ok(tokens.clone()));
        (0..bytes.len()).for_each(|end| assert_eq!(Tokens::decode(&mut Fields::new(&bytes[..end])), Err(Malformed)));
        tokens.apply(&TokenCommand::Revoke("ci".to_owned()));
        assert_eq!((tokens.get("ci"), tokens.encode()), (None, None));
        tokens.apply(&add(2));
        assert_eq!(tokens.get("ci"), Some(&token(Role::Append, 2)));
    }

    #[test]
    fn there_is_a_bound() {
        let mut tokens = Tokens::default();
        for at in 0..TOKENS_MAX + 5 {
            tokens.apply(&TokenCommand::Add(format!("t{at}"), token(Role::Read, 1)));
        }
        assert_eq!(tokens.iter().count(), TOKENS_MAX);
    }

    /// A node that takes a monitor's scope for an ordinary one must give it no data either.
    #[test]
    fn the_scope_of_a_monitor_is_valid_and_names_nothing_that_can_exist() {
        let scope = Scope::from_query(&Scope::monitor().to_query()).expect("valid");
        assert!(scope.is_monitor() && scope.only.is_empty() && scope.cursors.is_empty());

        let [name] = &scope.read[..] else { panic!("one name") };
        assert!(!name.ends_with(['/', '*']), "no prefix");
        assert!(!graven_protocol::streams::is_stream_name(name));
        assert!(!crate::features::keys::table::is_key(name) && !crate::features::locks::table::is_lock_name(name));
    }
}
