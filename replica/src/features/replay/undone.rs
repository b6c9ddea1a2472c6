//! Security-relevant changes that a restore to an earlier state would undo.

use super::ReplayedState;
use crate::append::sessions::encode_fence;
use crate::features::tokens::table::TokenCommand;

/// The changes that restoring the log to an earlier state would undo, although they were meant to
/// be permanent: revoked access tokens, a raised fencing token, trims and dropped streams.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Undone {
    pub revoked: Vec<String>,
    /// The new minimum fencing token for appends, if it was raised after the restore point.
    pub fence: Option<u64>,
    /// The log's new first offset, if records were trimmed after the restore point.
    pub trimmed: Option<u64>,
    pub dropped: Vec<String>,
}

impl ReplayedState {
    /// Keeps a restore to this state from undoing security restrictions. `later` is a later state
    /// of the same log. Access tokens that are revoked there stay revoked, and fenced-off writers
    /// stay blocked. The log entries that enforce this are stored in
    /// [`ReplayedState::prohibitions`].
    ///
    /// Returns all irreversible changes between the two states. Trims and dropped streams are only
    /// reported; the restore still undoes them.
    pub fn keep_prohibitions(&mut self, later: &ReplayedState) -> Undone {
        let valid = later.tables.tokens.visible();
        let tokens = self.tables.tokens.visible().iter();
        let revoked = tokens.filter(|(name, token)| valid.get(name) != Some(token));
        let revoked: Vec<String> = revoked.map(|(name, _)| name.to_owned()).collect();
        let fence = Some(later.sessions.fence()).filter(|fence| *fence > self.sessions.fence());

        self.prohibitions = revoked.iter().map(|name| TokenCommand::Revoke(name.clone()).encode()).collect();
        self.prohibitions.extend(fence.map(encode_fence));

        let streams = self.tables.streams.list("", "");
        let is_there = |id| later.tables.streams.get(id).is_some_and(|stream| !stream.info.is_dropped);
        let dropped = streams.filter(|stream| !is_there(stream.info.id));
        Undone {
            revoked,
            fence,
            trimmed: Some(later.first_offset()).filter(|first| *first > self.first_offset()),
            dropped: dropped.map(|stream| stream.info.name.clone()).collect(),
        }
    }

    /// Adds the revocation of every access token to [`ReplayedState::prohibitions`].
    pub fn void_tokens(&mut self) {
        for revocation in self.tokens().into_iter().map(|name| TokenCommand::Revoke(name).encode()) {
            if !self.prohibitions.contains(&revocation) {
                self.prohibitions.push(revocation);
            }
        }
    }

    /// Bodies of the `Session` log entries to write after a restore. They revoke access tokens and
    /// raise the minimum fencing token again. The list is empty until
    /// [`ReplayedState::keep_prohibitions`] is called.
    #[must_use]
    pub fn prohibitions(&self) -> &[Vec<u8>] {
        &self.prohibitions
    }

    /// Names of the access tokens that exist in this state, even if a later state revokes them.
    #[must_use]
    pub fn tokens(&self) -> Vec<String> {
        self.tables.tokens.visible().iter().map(|(name, _)| name.to_owned()).collect()
    }
}
