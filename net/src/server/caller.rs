//! An authenticated client, and those permission checks that do not need the replicated state.

use std::sync::Arc;

use graven_frame::Group;
use graven_protocol::streams::{StreamHeadRef, is_of_stream};
use graven_protocol::{ErrorCode, Failure, SESSION_TAG_SHIFT};

use crate::tls::{Access, Role, Scope};

/// The client on whose behalf a request is executed.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Caller {
    /// The client's name, from its certificate or access token.
    pub name: Arc<str>,
    pub role: Role,
    /// The streams, keys and locks to which the client is restricted; `None` if the client is not
    /// restricted.
    pub scope: Option<Arc<Scope>>,
}

impl Caller {
    /// An unrestricted caller: only the role limits what the caller may do.
    pub fn new(name: impl Into<Arc<str>>, role: Role) -> Caller {
        Caller { name: name.into(), role, scope: None }
    }

    /// Checks that the caller has the role `needed`, or a higher one.
    ///
    /// # Errors
    /// `forbidden`, with both roles as details.
    pub fn check_role(&self, needed: Role) -> Result<(), Failure> {
        if self.role >= needed {
            return Ok(());
        }

        let name = &self.name;
        let role = self.role.name_with(self.scope.as_deref());
        let message = format!(
            "client {name} has the role {role}, this needs {needed}; use a certificate made by \
             `graven certs client NAME --role {needed}`, or a token with that role"
        );
        Err(Failure::refused(ErrorCode::Forbidden, message).with("role", role).with("needed", needed.as_str()))
    }

    /// Checks that the caller is not restricted to certain names. `what` is the action for the
    /// error message "client X may not `what`".
    ///
    /// # Errors
    /// `forbidden`, naming the allowed prefixes.
    pub fn check_unrestricted(&self, what: &str) -> Result<(), Failure> {
        self.check_scope(|_| false, || what.to_owned())
    }

    /// Like [`Caller::check_unrestricted`], but also allows a [monitor](Scope::monitor).
    ///
    /// # Errors
    /// `forbidden`, naming the allowed prefixes.
    pub fn check_monitoring(&self, what: &str) -> Result<(), Failure> {
        self.check_scope(Scope::is_monitor, || what.to_owned())
    }

    /// Checks that the caller has `access` to a key, lock or election. `kind` is the noun for the
    /// error message, such as "key".
    ///
    /// # Errors
    /// `forbidden`, naming the allowed prefixes.
    pub fn check_name(&self, kind: &str, name: &str, access: Access) -> Result<(), Failure> {
        self.check_scope(|scope| scope.allows(name, access), || format!("{} the {kind} {name:?}", verb(access)))
    }

    /// Checks that the caller's scope may give `access` to the stream `name`, judging by the name
    /// alone: see [`Scope::allows_stream`]. Does not check the caller's role.
    ///
    /// # Errors
    /// `forbidden`, naming the allowed prefixes.
    pub fn check_stream(&self, name: &str, access: Access) -> Result<(), Failure> {
        self.check_scope(|scope| scope.allows_stream(name, access), || format!("{} the stream {name:?}", verb(access)))
    }

    /// Checks that the caller is unrestricted, or that the predicate `allows` accepts the caller's
    /// scope. `what` returns the action for the error message "client X may not `what`".
    ///
    /// # Errors
    /// `forbidden`, naming the allowed prefixes.
    pub fn check_scope(
        &self,
        allows: impl FnOnce(&Scope) -> bool,
        what: impl FnOnce() -> String,
    ) -> Result<(), Failure> {
        let Some(scope) = self.scope.as_deref().filter(|scope| !allows(scope)) else { return Ok(()) };
        let message = format!("client {} may not {}: it is restricted to {scope}", self.name, what());
        Err(Failure::refused(ErrorCode::Forbidden, message).with("allowed", scope.to_string()))
    }

    /// A hash of the caller's name that fits into a session id; never 0. It marks the caller's
    /// sessions as its own, for access checks and for its quota of sessions.
    #[must_use]
    pub fn name_tag(&self) -> u32 {
        // The owner tag in a session id must leave the id's top bit clear, because that bit marks
        // an idempotency key.
        const TAGS: u32 = (1 << (63 - SESSION_TAG_SHIFT)) - 1;
        crc32fast::hash(self.name.as_bytes()) % TAGS + 1
    }

    /// Like [`Caller::check_stream`], for the stream of this batch of records. The name in the
    /// batch can be trusted, because the leader rejects a name that does not match its stream id.
    ///
    /// # Errors
    /// `forbidden`.
    pub fn check_append(&self, group: &Group) -> Result<(), Failure> {
        if self.scope.is_none() {
            return Ok(());
        }
        let meta = group.first_record().borrowed_meta();
        match StreamHeadRef::decode(&meta).filter(|_| group.header().fence.is_some_and(is_of_stream)) {
            Some(head) => self.check_stream(head.name, Access::Write),
            None => self.check_unrestricted("append to the log outside of a stream"),
        }
    }

    /// Checks that a restricted caller uses only append sessions that it opened itself. An append
    /// in another client's session would consume a sequence number, and the owner's next append
    /// would be dropped as a duplicate.
    ///
    /// # Errors
    /// `forbidden`.
    pub fn check_session(&self, session: u64) -> Result<(), Failure> {
        let is_own = |_: &Scope| session >> SESSION_TAG_SHIFT == u64::from(self.name_tag());
        self.check_scope(is_own, || "append in the session of another client".to_owned())
    }
}

fn verb(access: Access) -> &'static str {
    match access {
        Access::Read => "read",
        Access::Write => "change",
    }
}
