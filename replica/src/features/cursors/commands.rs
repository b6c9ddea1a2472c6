//! Requests to move and delete [named cursors](super::table), which store the positions of
//! consumers in the log.

use std::collections::BTreeMap;

use graven_protocol::ErrorCode;

use super::table::{CURSORS_MAX, Cursors, MOVES_MAX, Move, encode_moves, encode_owners};
use crate::commands::queue::{Command, Draft, Leader, Queue, Waiting};
use crate::effect::{Answer, Rejection, RequestId};
use crate::features::names::check_name;
use crate::offsets::LogOffset;
use crate::shares::{Capacity, Submitter};

const CAPACITY: Capacity = Capacity { limit: CURSORS_MAX, of: "cursors of the log" };

/// Cursor changes that are not in the log yet.
#[derive(Debug, Default)]
pub struct CursorQueue {
    waiting: Waiting<(Submitter, Move)>,
}

impl Command for Move {
    type Queue = CursorQueue;

    fn enqueue(self, queue: &mut CursorQueue, request: RequestId, by: Submitter) -> Result<(), Rejection> {
        check_name(self.name())?;
        queue.waiting.push(request, (by, self), "cursors")
    }
}

impl Queue for CursorQueue {
    fn len(&self) -> usize {
        self.waiting.len()
    }

    fn drain(&mut self) -> Vec<RequestId> {
        self.waiting.drain()
    }

    fn draft(&mut self, leader: &mut Leader<'_>) -> Draft {
        self.next_entry(leader.tables.cursors.latest(), leader.ctx.log.last().next_offset)
    }
}

impl CursorQueue {
    /// Validates the queued cursor changes and builds a log entry from the valid ones. `latest` is
    /// the cursor table and `next_offset` the next record offset; both include uncommitted entries.
    fn next_entry(&mut self, latest: &Cursors, next_offset: LogOffset) -> Draft {
        let mut draft = Draft::default();
        let mut moves = Vec::new();
        let mut count = latest.len();
        let mut owners = Vec::new();
        // New offsets of the changed cursors; `None` for deleted ones.
        let mut touched: BTreeMap<String, Option<LogOffset>> = BTreeMap::new();

        while moves.len() < MOVES_MAX
            && let Some((request, (by, wanted))) = self.waiting.pop()
        {
            let before = touched.get(wanted.name()).copied().unwrap_or_else(|| latest.get(wanted.name()));
            let after = wanted.of(before);
            let answer = after.map_or(Answer::CursorDropped { offset: before }, |offset| Answer::CursorAt { offset });

            if wanted.offset().is_some_and(|offset| offset > next_offset) {
                draft.unlogged.push((request, Err(Rejection::Beyond { next_offset: next_offset.0 })));
            } else if after == before {
                draft.unlogged.push((request, Ok(answer)));
            } else if before.is_none() && count >= CURSORS_MAX {
                let message = format!(
                    "the limit of {CURSORS_MAX} cursors is reached; drop one that nobody needs: `graven cursor list`"
                );
                draft.unlogged.push((request, Err(Rejection::refused(ErrorCode::Conflict, message))));
            } else if before.is_none()
                && let own = latest.owned_by(by.owner) + owners.iter().filter(|owner| **owner == by.owner).count()
                && let Err(failure) = CAPACITY.admit(&by, count + 1, own + 1)
            {
                draft.unlogged.push((request, Err(failure.into())));
            } else {
                owners.push(if before.is_none() { by.owner } else { Default::default() });
                count = count + usize::from(after.is_some()) - usize::from(before.is_some());
                touched.insert(wanted.name().to_owned(), after);
                draft.replies.push((request, answer));
                moves.push(wanted);
            }
        }

        if !moves.is_empty() {
            encode_owners(&owners, draft.body.insert(encode_moves(&moves)));
        }
        draft
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::Fields;
    use crate::tables::table::Table as _;

    fn advance(name: &str, offset: u64) -> Move {
        Move::Advance(name.into(), LogOffset(offset))
    }

    fn gone(name: &str) -> Move {
        Move::Drop(name.into())
    }

    /// Builds the log entry for the cursor changes in `wanted`. The test's log ends at offset 100,
    /// and `existing` holds its current cursors.
    fn draft(existing: BTreeMap<String, u64>, wanted: impl IntoIterator<Item = Move>) -> Draft {
        let mut section = (existing.len() as u32).to_le_bytes().to_vec();
        for (name, offset) in existing {
            section.extend([&[name.len() as u8], &offset.to_le_bytes()[..], name.as_bytes()].concat());
        }
        let mut queue = CursorQueue::default();
        for (request, wanted) in (1..).zip(wanted) {
            wanted.enqueue(&mut queue, RequestId(request), "".into()).expect("a valid name");
        }
        queue.next_entry(&Cursors::decode(&mut Fields::new(&section)).expect("a valid section"), LogOffset(100))
    }

    #[test]
    fn moves_that_share_an_entry_are_judged_in_their_order() {
        let set = |name: &str, offset| Move::Set(name.into(), LogOffset(offset));
        let wanted =
            [advance("a", 9), advance("a", 12), advance("a", 11), gone("b"), gone("b"), set("a", 1), set("c", 101)];
        let draft = draft([("a".to_owned(), 10), ("b".to_owned(), 5)].into(), wanted);
        assert_eq!(draft.body, Some(encode_moves(&[advance("a", 12), gone("b"), set("a", 1)])));
        let at = |offset| Answer::CursorAt { offset: LogOffset(offset) };
        let dropped = Answer::CursorDropped { offset: Some(LogOffset(5)) };
        let waiting = [(RequestId(2), at(12)), (RequestId(4), dropped), (RequestId(6), at(1))];
        assert_eq!(draft.replies, waiting);
        let unlogged = [
            (RequestId(1), Ok(at(10))),
            (RequestId(3), Ok(at(12))),
            (RequestId(5), Ok(Answer::CursorDropped { offset: None })),
            (RequestId(7), Err(Rejection::Beyond { next_offset: 100 })),
        ];
        assert_eq!(draft.unlogged, unlogged);
    }

    #[test]
    fn there_are_only_so_many_and_a_drop_makes_room_in_the_same_entry() {
        let full = (0..CURSORS_MAX).map(|at| (format!("n{at}"), 1)).collect();
        let draft = draft(full, [advance("new", 1), gone("n0"), advance("new", 1), advance("newer", 1)]);
        assert_eq!(draft.body, Some(encode_moves(&[gone("n0"), advance("new", 1)])));
        let refused: Vec<_> = draft.unlogged.iter().map(|(request, answer)| (request.0, answer.is_err())).collect();
        assert_eq!(refused, [(1, true), (4, true)]);
    }
}
