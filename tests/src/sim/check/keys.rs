//! Keys with values: an acknowledged change is committed under its revision and found the key in
//! the expected state, and the keys of every node match its log.

use std::collections::BTreeMap;

use graven_frame::{Frame, Kind};

use super::{Checked, violated};

/// Revision and value of each key.
pub type Table = BTreeMap<String, (u64, Vec<u8>)>;

/// The keys according to the committed log.
#[derive(Debug, Default)]
pub struct Keys {
    changes: Vec<Change>,
}

#[derive(Debug)]
struct Change {
    /// Index of the entry with the change.
    index: u64,
    revision: u64,
    key: String,
    /// The key's revision before the change; 0 if the key did not exist.
    before: u64,
    /// All keys after the change.
    table: Table,
}

/// Changes in an entry: key, and value if it has one.
fn changes(body: &[u8]) -> Option<Vec<(String, Option<Vec<u8>>)>> {
    let count = u32::from_le_bytes(body.get(4..8)?.try_into().ok()?);
    let mut rest = body.get(8..)?;
    let mut found = Vec::new();
    for _ in 0..count {
        let (head, behind) = rest.split_first_chunk::<7>()?;
        let [what, a, b, c, d, e, f] = *head;
        let (key, behind) = behind.split_at_checked(u16::from_le_bytes([a, b]).into())?;
        let (value, behind) = behind.split_at_checked(u32::from_le_bytes([c, d, e, f]) as usize)?;
        found.push((String::from_utf8(key.to_vec()).ok()?, (what == 1).then(|| value.to_vec())));
        rest = behind;
    }
    rest.is_empty().then_some(found)
}

impl Keys {
    /// The number of changes so far, noted when a request reaches its node. Pass it to
    /// [`Keys::seen`].
    #[must_use]
    pub fn asked(&self) -> usize {
        self.changes.len()
    }

    /// Applies the changes in `frame`, the next committed entry.
    ///
    /// # Errors
    /// The entry cannot be decoded.
    pub fn committed(&mut self, frame: &Frame) -> Checked {
        let (body, index) = (frame.body().concat(), frame.header().index);
        if frame.header().kind != Kind::Cursor || !body.starts_with(&2u32.to_le_bytes()) {
            return Ok(());
        }
        let Some(changes) = changes(&body) else {
            return violated("P2", format!("the entry at {index} about keys cannot be read"));
        };
        for (key, value) in changes {
            let (revision, mut table) = match self.changes.last() {
                Some(last) => (last.revision + 1, last.table.clone()),
                None => (1, Table::new()),
            };
            let before = match value {
                Some(value) => table.insert(key.clone(), (revision, value)),
                None => table.remove(&key),
            };
            let before = before.map_or(0, |(revision, _)| revision);
            self.changes.push(Change { index, revision, key, before, table });
        }
        Ok(())
    }

    /// Compares the keys of `node`, whose readable index is `readable`, with the log.
    ///
    /// # Errors
    /// They differ.
    pub fn shows(&self, node: u64, readable: u64, table: &Table) -> Checked {
        let known = self.changes.partition_point(|change| change.index <= readable);
        let none = Table::new();
        let should = known.checked_sub(1).map_or(&none, |at| &self.changes[at].table);
        if table == should {
            return Ok(());
        }
        violated("P2", format!("node {node} at entry {readable} has the keys {table:?}, they are {should:?}"))
    }

    /// Checks an acknowledged change of `key` to `value`, with the new `revision`. `expected` is
    /// the revision that the change required.
    ///
    /// # Errors
    /// The committed change of this revision is another one, or the key had another revision before
    /// it.
    pub fn answered(&self, key: &str, value: Option<&[u8]>, expected: Option<u64>, revision: u64) -> Checked {
        let found = usize::try_from(revision).ok().and_then(|at| self.changes.get(at.checked_sub(1)?));
        let Some(change) = found.filter(|change| change.key == key) else {
            return violated(
                "P1",
                format!("key {key} was acknowledged at revision {revision}, but {found:?} is committed"),
            );
        };
        if change.table.get(key).map(|(_, value)| &value[..]) != value {
            return violated(
                "P1",
                format!("key {key} at revision {revision}: the committed value is not the acknowledged one"),
            );
        }
        if expected.is_some_and(|expected| expected != change.before) {
            let before = change.before;
            return violated(
                "keys",
                format!("key {key} had revision {before}, but a change that expects {expected:?} succeeded"),
            );
        }
        Ok(())
    }

    /// Checks a read that reached its node at `asked` and found the key with this revision; 0 if
    /// there was none.
    ///
    /// # Errors
    /// The key did not have this revision since.
    pub fn seen(&self, asked: usize, key: &str, revision: u64) -> Checked {
        let since = &self.changes[asked.saturating_sub(1)..];
        let had = |change: &Change| change.table.get(key).map_or(0, |(revision, _)| *revision) == revision;
        if asked == 0 && revision == 0 || since.iter().any(had) {
            return Ok(());
        }
        violated("P8", format!("key {key} was read at revision {revision}, but did not have it during the call"))
    }
}

#[cfg(test)]
mod tests {
    use graven_frame::{Body, Chain, HeaderSpec};

    use super::*;

    fn entry(index: u64, changes: &[(&str, Option<&str>)]) -> Frame {
        let mut body = [2u32.to_le_bytes(), (changes.len() as u32).to_le_bytes()].concat();
        for (key, value) in changes {
            body.push(if value.is_some() { 1 } else { 2 });
            body.extend((key.len() as u16).to_le_bytes());
            body.extend((value.unwrap_or_default().len() as u32).to_le_bytes());
            body.extend(key.as_bytes());
            body.extend(value.unwrap_or_default().as_bytes());
        }
        let spec = HeaderSpec { kind: Kind::Cursor, term: 1, index, base_offset: 0, count: 0, timestamp_ms: 0 };
        let body = Body::from_chunks(vec![body.into()]);
        let crc = body.crc();
        Frame::seal(spec, Chain::START, body, crc)
    }

    #[test]
    fn what_is_acknowledged_shown_and_seen_must_be_committed() {
        let mut keys = Keys::default();
        keys.seen(0, "a", 0).expect("no key yet");
        keys.committed(&entry(4, &[("a", Some("1")), ("b", Some("2"))])).expect("valid change");
        keys.committed(&entry(6, &[("a", None)])).expect("valid change");
        let table = |keys: &[(&str, u64, &str)]| -> Table {
            keys.iter().map(|(key, at, value)| ((*key).to_owned(), (*at, value.as_bytes().to_vec()))).collect()
        };
        keys.shows(1, 3, &table(&[])).expect("changes are not applied yet");
        keys.shows(1, 5, &table(&[("a", 1, "1"), ("b", 2, "2")])).expect("both changes are applied");
        keys.shows(1, 6, &table(&[("b", 2, "2")])).expect("key is deleted");
        assert!(keys.shows(1, 6, &table(&[("b", 1, "2")])).is_err());

        keys.answered("b", Some(b"2"), Some(0), 2).expect("value before the call");
        keys.answered("a", None, Some(1), 3).expect("value before the call");
        for (key, value, expected, revision, wrong) in [
            ("a", Some(&b"1"[..]), None, 2, "P1"),
            ("a", Some(b"3"), None, 1, "P1"),
            ("a", None, None, 4, "P1"),
            ("a", None, Some(0), 3, "keys"),
        ] {
            let violation = keys.answered(key, value, expected, revision).expect_err("wrong answer");
            assert_eq!(violation.property, wrong, "{violation:?}");
        }

        keys.seen(2, "a", 1).expect("value at the call");
        keys.seen(2, "a", 0).expect("value after the call");
        assert!(keys.seen(3, "a", 1).is_err_and(|violation| violation.property == "P8"));
    }
}
