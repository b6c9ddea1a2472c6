//! Requests to add to the [audit log](super::table). Each request gets its own entry in the Raft
//! log, so that a log index identifies one audit event.

use graven_protocol::ErrorCode;

use super::table::{AUTHORITY_BYTES_MAX, AuditCommand, CHAIN_BYTES_MAX, EVENT_BYTES_MAX};
use crate::commands::queue::{Command, Draft, Leader, Queue, Waiting};
use crate::effect::{Answer, Rejection, RequestId};
use crate::shares::Submitter;

/// The leader's queue of audit commands that are not in the Raft log yet.
#[derive(Debug, Default)]
pub struct AuditQueue(Waiting<AuditCommand>);

impl Command for AuditCommand {
    type Queue = AuditQueue;

    fn enqueue(self, queue: &mut AuditQueue, request: RequestId, _: Submitter) -> Result<(), Rejection> {
        let limit = match self {
            AuditCommand::Event(_) | AuditCommand::FairEvent(_) => EVENT_BYTES_MAX,
            AuditCommand::Authority(_) => AUTHORITY_BYTES_MAX,
            AuditCommand::Chain(_) => CHAIN_BYTES_MAX,
        };
        if self.encode().len() > limit {
            return Err(Rejection::refused(
                ErrorCode::TooLarge,
                format!("the audit log takes at most {limit} bytes at once"),
            ));
        }
        queue.0.push(request, self, "audited things")
    }
}

impl Queue for AuditQueue {
    fn len(&self) -> usize {
        self.0.len()
    }

    fn drain(&mut self) -> Vec<RequestId> {
        self.0.drain()
    }

    fn draft(&mut self, leader: &mut Leader<'_>) -> Draft {
        let mut draft = Draft::default();
        while draft.body.is_none()
            && let Some((request, command)) = self.0.pop()
        {
            if leader.tables.audit.latest().has(&command) {
                draft.unlogged.push((request, Ok(Answer::of(()))));
            } else {
                let command = match command {
                    AuditCommand::Event(event) => AuditCommand::FairEvent(event),
                    command => command,
                };
                draft.body = Some(command.encode());
                draft.replies.push((request, Answer::of(())));
            }
        }
        draft
    }
}
