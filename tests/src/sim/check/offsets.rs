//! P3: offsets are dense. Every entry begins at the end of the previous one, and its groups contain
//! as many records as its header says.

use graven_frame::{Frame, Kind};

use super::{Checked, violated};

/// The end of the committed log.
#[derive(Debug, Default)]
pub struct Offsets {
    next: u64,
}

impl Offsets {
    /// Checks the offsets of `frame`, the next committed entry.
    ///
    /// # Errors
    /// There is a gap before it, or the number of its records is wrong.
    pub fn committed(&mut self, frame: &Frame) -> Checked {
        let (header, next) = (frame.header(), self.next);
        let (index, base) = (header.index, header.base_offset);
        if base != next {
            return violated("P3", format!("entry {index} begins at offset {base}, not {next}"));
        }
        let mut end = base;
        if header.kind == Kind::Records {
            for record in frame.records() {
                match record {
                    Ok((offset, _)) if offset == end => end += 1,
                    other => return violated("P3", format!("entry {index} at offset {end}: {other:?}")),
                }
            }
        } else if header.count != 0 {
            return violated("P3", format!("control entry {index} has records"));
        }
        if end != frame.next_offset() {
            return violated("P3", format!("entry {index} ends at offset {end}, not {}", frame.next_offset()));
        }
        self.next = end;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{frame, group};
    use super::*;

    #[test]
    fn holes_in_the_offsets_are_seen() {
        let first = frame(None, 1, &[group(0, 0, &["a", "b"])]);
        let second = frame(Some(&first), 1, &[group(0, 0, &["c"])]);
        let mut offsets = Offsets::default();
        offsets.committed(&second).expect_err("begins at 2");
        offsets.committed(&first).expect("begins at 0");
        offsets.committed(&first).expect_err("begins at 0 again");
        offsets.committed(&second).expect("begins at 2");
    }
}
