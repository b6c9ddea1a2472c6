//! Named cursors: an acknowledged move is committed, only a set or a drop moves a cursor back, and
//! the cursors of every node match its log.

use std::collections::BTreeMap;

use graven_frame::{Frame, Kind};

use super::{Checked, violated};

/// Cursors by name.
pub type Table = BTreeMap<String, u64>;

/// The cursors according to the committed log.
#[derive(Debug, Default)]
pub struct Cursors {
    /// All cursors after each committed move, with the index of the move's entry. Each move has its
    /// own answer.
    history: Vec<(u64, Table)>,
}

/// Moves in an entry: kind (1 advance, 2 set, 3 drop), name, offset.
fn moves(body: &[u8]) -> Option<Vec<(u8, String, u64)>> {
    let count = u32::from_le_bytes(body.get(4..8)?.try_into().ok()?);
    let mut rest = body.get(8..)?;
    let mut found = Vec::new();
    for _ in 0..count {
        let (head, behind) = rest.split_at_checked(10)?;
        let (name, behind) = behind.split_at_checked(head[1].into())?;
        let offset = u64::from_le_bytes(head[2..].try_into().ok()?);
        found.push((head[0], String::from_utf8(name.to_vec()).ok()?, offset));
        rest = behind;
    }
    rest.is_empty().then_some(found)
}

impl Cursors {
    fn now(&self) -> Table {
        self.history.last().map(|(_, table)| table.clone()).unwrap_or_default()
    }

    /// The number of moves so far, noted when a request reaches its node. Pass it to
    /// [`Cursors::answered`] or [`Cursors::seen`].
    #[must_use]
    pub fn asked(&self) -> usize {
        self.history.len()
    }

    /// Applies the moves in `frame`, the next committed entry.
    ///
    /// # Errors
    /// A move goes past the end of the log, or the entry cannot be decoded.
    pub fn committed(&mut self, frame: &Frame) -> Checked {
        let (body, index) = (frame.body().concat(), frame.header().index);
        // Entries of this kind with another version number do not concern cursors.
        if frame.header().kind != Kind::Cursor || !body.starts_with(&1u32.to_le_bytes()) {
            return Ok(());
        }
        let Some(moves) = moves(&body) else {
            return violated("P2", format!("the entry at {index} about cursors cannot be read"));
        };
        let mut table = self.now();
        for (what, name, offset) in moves {
            if offset > frame.header().base_offset {
                return violated(
                    "P2",
                    format!("the entry at {index} moves {name} to {offset}, which is not in the log"),
                );
            }
            match what {
                1 => {
                    let at = table.entry(name).or_default();
                    *at = offset.max(*at);
                }
                2 => drop(table.insert(name, offset)),
                _ => drop(table.remove(&name)),
            }
            self.history.push((index, table.clone()));
        }
        Ok(())
    }

    /// Compares the cursors of `node`, whose readable index is `readable`, with the log.
    ///
    /// # Errors
    /// They differ.
    pub fn shows(&self, node: u64, readable: u64, table: &Table) -> Checked {
        let known = self.history.partition_point(|(at, _)| *at <= readable);
        let none = Table::new();
        let should = known.checked_sub(1).map_or(&none, |at| &self.history[at].1);
        if table == should {
            return Ok(());
        }
        violated("P2", format!("node {node} at entry {readable} has the cursors {table:?}, they are {should:?}"))
    }

    /// Whether the cursor was at `at` at any time since `asked`.
    fn stood(&self, asked: usize, name: &str, at: Option<u64>) -> bool {
        let before = asked == 0 && at.is_none();
        let since = &self.history[asked.saturating_sub(1)..];
        before || since.iter().any(|(_, table)| table.get(name).copied() == at)
    }

    /// Checks the answer to a move that reached its node at `asked`: the cursor is at `at`, or was
    /// dropped (`None`).
    ///
    /// # Errors
    /// No committed entry moved it there.
    pub fn answered(&self, asked: usize, name: &str, at: Option<u64>) -> Checked {
        match self.stood(asked, name, at) {
            true => Ok(()),
            false => violated("P1", format!("cursor {name} was acknowledged at {at:?}, but never committed there")),
        }
    }

    /// Checks a linearizable read that reached its node at `asked` and found the cursor at `at`.
    ///
    /// # Errors
    /// The cursor was not there since.
    pub fn seen(&self, asked: usize, name: &str, at: Option<u64>) -> Checked {
        match self.stood(asked, name, at) {
            true => Ok(()),
            false => violated("P8", format!("cursor {name} was read at {at:?}, but was not there during the call")),
        }
    }
}

#[cfg(test)]
mod tests {
    use graven_frame::{Body, Chain, HeaderSpec};

    use super::*;

    /// An entry at offset 100.
    fn entry(index: u64, moves: &[(u8, &str, u64)]) -> Frame {
        let mut body = [1u32.to_le_bytes(), (moves.len() as u32).to_le_bytes()].concat();
        for (what, name, offset) in moves {
            body.extend([*what, name.len() as u8]);
            body.extend(offset.to_le_bytes());
            body.extend(name.as_bytes());
        }
        let spec = HeaderSpec { kind: Kind::Cursor, term: 1, index, base_offset: 100, count: 0, timestamp_ms: 0 };
        let body = Body::from_chunks(vec![body.into()]);
        let crc = body.crc();
        Frame::seal(spec, Chain::START, body, crc)
    }

    fn table(cursors: &[(&str, u64)]) -> Table {
        cursors.iter().map(|(name, at)| ((*name).to_owned(), *at)).collect()
    }

    #[test]
    fn a_node_shows_the_cursors_of_its_own_place_in_the_log() {
        let mut cursors = Cursors::default();
        cursors.committed(&entry(4, &[(1, "a", 7), (1, "b", 9)])).expect("valid move");
        cursors.committed(&entry(6, &[(1, "a", 3), (2, "b", 2)])).expect("valid move");
        cursors.shows(1, 3, &table(&[])).expect("moves are not applied yet");
        cursors.shows(1, 5, &table(&[("a", 7), ("b", 9)])).expect("both moves are applied");
        cursors.shows(1, 6, &table(&[("a", 7), ("b", 2)])).expect("only a set moves back");
        for wrong in [table(&[("a", 3), ("b", 2)]), table(&[("a", 7)]), table(&[("a", 7), ("b", 9)])] {
            assert!(cursors.shows(1, 6, &wrong).is_err_and(|violation| violation.property == "P2"));
        }
        assert!(cursors.committed(&entry(7, &[(1, "a", 101)])).is_err());
    }

    #[test]
    fn what_was_acknowledged_and_seen_was_so_after_it_was_asked_for() {
        let mut cursors = Cursors::default();
        assert!(cursors.answered(0, "a", Some(7)).is_err_and(|violation| violation.property == "P1"));
        cursors.seen(0, "a", None).expect("no cursor yet");
        cursors.committed(&entry(4, &[(1, "a", 7)])).expect("valid move");
        cursors.committed(&entry(5, &[(1, "a", 9)])).expect("valid move");
        cursors.answered(0, "a", Some(7)).expect("value at the call");
        cursors.seen(1, "a", Some(7)).expect("value at the call");
        assert!(cursors.seen(2, "a", Some(7)).is_err_and(|violation| violation.property == "P8"));
        assert!(cursors.seen(2, "a", None).is_err());
        cursors.committed(&entry(6, &[(3, "a", 0), (1, "a", 1), (1, "a", 2)])).expect("valid move");
        cursors.answered(2, "a", None).expect("deleted during the call");
        cursors.answered(2, "a", Some(1)).expect("value during the call");
        cursors.shows(1, 6, &table(&[("a", 2)])).expect("last value of the entry");
    }
}
