//! The steps of a [transaction](crate::features::transactions) that change cursors.
//!
//! Outside a transaction, a cursor request succeeds without effect if the cursor has already moved
//! on, so that retries are safe. In a transaction, such a request fails instead; otherwise a late
//! worker's output would be stored twice.

use graven_protocol::work::{Report, TAKE_MAX};
use graven_protocol::{ErrorCode, Failure};

use super::commands::{Trial, missing};
use super::queue::State;
use super::table::{CursorChange, CursorCommand};
use crate::commands::queue::Leader;
use crate::effect::Rejection;
use crate::features::names::{CursorKey, check_name};
use crate::offsets::StreamOffset;
use crate::shares::Submitter;

/// The cursor changes of one transaction. A transaction may change each cursor at most once.
pub(crate) struct CursorSteps<'a> {
    trial: Trial<'a>,
}

impl<'a> CursorSteps<'a> {
    pub(crate) fn new(leader: &Leader<'a>) -> CursorSteps<'a> {
        CursorSteps { trial: Trial::new(leader) }
    }

    /// Moves a cursor forward to `offset`. Fails if the cursor is already past `offset`, or is not
    /// at `expected`.
    pub(crate) fn advance(
        &mut self,
        by: &Submitter,
        key: CursorKey,
        expected: Option<StreamOffset>,
        offset: StreamOffset,
        by_admin: bool,
    ) -> Result<(), Rejection> {
        let found = self.trial.row(&key).map(|row| row.offset());
        let change = CursorChange::Advance { offset, expected: None, by_admin };
        let mut command = CursorCommand { key, change, owner: by.owner };
        self.trial.admit(by, &mut command)?;

        let name = &command.key.1;
        let at = found.unwrap_or(StreamOffset::ZERO);
        let message = match expected {
            Some(StreamOffset(1..)) if found.is_none() => return Err(missing(name)),
            Some(expected) if expected != at => format!("the cursor {name:?} is at offset {at}, not at {expected}"),
            _ if offset < at => format!("the cursor {name:?} is at offset {at}, and cannot move back to {offset}"),
            _ => return self.trial.run(command).map(drop),
        };
        let failure = Failure::refused(ErrorCode::Conflict, format!("{message}; nothing was changed"));
        Err(failure.with("offset", at.0).with("next_offset", at.0).into())
    }

    /// Acknowledges records. Fails if any of the records is already finished, belongs to another
    /// lease, or is out of order.
    pub(crate) fn ack(
        &mut self,
        by: &Submitter,
        key: CursorKey,
        hold: u64,
        offsets: Vec<StreamOffset>,
    ) -> Result<(), Rejection> {
        let is_held = |offset: &StreamOffset| {
            let Some(delivery) = self.trial.row(&key).and_then(|row| row.unfinished.get(offset)) else { return false };
            delivery.hold == hold && matches!(delivery.state, State::Held | State::Waiting)
        };
        let lost: Vec<u64> = offsets.iter().filter(|offset| !is_held(offset)).map(|offset| offset.0).collect();
        let limit = self.trial.row(&key).map_or(StreamOffset::MAX, |row| row.ack_limit(&offsets));
        let early: Vec<u64> = offsets.iter().filter(|offset| **offset > limit).map(|offset| offset.0).collect();

        let change = CursorChange::Report { hold, offsets, report: Report::Ack };
        let mut command = CursorCommand { key, change, owner: by.owner };
        self.trial.admit(by, &mut command)?;
        self.trial.run(command)?;

        let (why, offsets) = if !lost.is_empty() {
            ("the records are acknowledged already, or no longer under this hold", lost)
        } else if !early.is_empty() {
            ("the queue is ordered, and an earlier record is unfinished", early)
        } else {
            return Ok(());
        };
        Err(Failure::refused(ErrorCode::Conflict, format!("{why}; nothing was changed")).with_offsets(&offsets).into())
    }

    /// The command for the transaction's entry; `None` if no cursor changes.
    pub(crate) fn into_command(self) -> Option<Vec<u8>> {
        self.trial.into_draft(Vec::new()).body
    }
}

/// Validates an acknowledgement, as far as that is possible without the cursor table.
pub(crate) fn validate_ack(cursor: &str, offsets: &[StreamOffset]) -> Result<(), Rejection> {
    if !(1..=TAKE_MAX).contains(&offsets.len()) {
        return Err(Rejection::refused(ErrorCode::Usage, format!("an acknowledgement has 1 to {TAKE_MAX} offsets")));
    }
    check_name(cursor)
}
