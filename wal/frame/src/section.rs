//! The command section: the last part of a transaction's log entry, after its records. It holds the
//! transaction's commands, which change replicated tables such as keys or cursors.
//!
//! A frame with [`FEATURE_COMMANDS`] ends with this section. The section consists of the bytes
//! `GRVT`, the commands, each prefixed with its length (`u32`), and the length of the whole section
//! (`u32`). A transaction without records has the kind [`Kind::COMMAND`], and `GRVT` distinguishes
//! such a transaction from an entry with a single command.

use bytes::Bytes;

use crate::body::Place;
use crate::header::read_u32;
use crate::{Body, FEATURE_COMMANDS, Frame, FrameError, Header, Kind, combine_crc};

const MAGIC: &[u8; 4] = b"GRVT";
const LEN_BYTES: usize = 4;

/// Encodes a command section. Each command is the body of an entry of kind [`Kind::COMMAND`].
#[must_use]
pub fn encode_commands(commands: &[Vec<u8>]) -> Bytes {
    let len = MAGIC.len() + commands.iter().map(|command| LEN_BYTES + command.len()).sum::<usize>() + LEN_BYTES;
    let mut out = Vec::with_capacity(len);
    out.extend(MAGIC);
    for command in commands {
        out.extend((command.len() as u32).to_le_bytes());
        out.extend(command);
    }
    out.extend((len as u32).to_le_bytes());
    out.into()
}

impl Header {
    /// Whether the entry is a transaction, and so ends with a command section.
    #[inline]
    #[must_use]
    pub fn has_commands(&self) -> bool {
        self.required_features & FEATURE_COMMANDS != 0
    }
}

impl Frame {
    /// The length of the body without its command section.
    #[inline]
    #[must_use]
    pub fn groups_len(&self) -> usize {
        if self.header().has_commands() { self.section_at() } else { self.body().len() }
    }

    #[cold]
    fn section_at(&self) -> usize {
        let end = self.body().len();
        let len = self.body().read(&mut Place::default(), end.saturating_sub(LEN_BYTES));
        end.saturating_sub(len.map_or(0, u32::from_le_bytes) as usize)
    }

    /// The bytes of the command section; empty if there is none.
    #[must_use]
    pub fn section(&self) -> Body {
        self.body().share(self.groups_len()..self.body().len())
    }

    /// Returns each command in the entry's command section as a separate entry of kind
    /// [`Kind::COMMAND`], with this entry's index, term and timestamp. The result is empty if the
    /// entry has no command section.
    ///
    /// # Errors
    /// The section is malformed.
    pub fn commands(&self) -> Result<Vec<Frame>, FrameError> {
        let entry = self.header();
        if !entry.has_commands() {
            return Ok(Vec::new());
        }

        let malformed = FrameError::Malformed { what: "command section", at: self.groups_len() };
        let section = self.section().concat();
        let is_placed = entry.kind == Kind::Records || entry.kind == Kind::COMMAND && self.groups_len() == 0;
        let end = section.len().checked_sub(LEN_BYTES).filter(|end| *end >= MAGIC.len()).ok_or(malformed)?;
        if !is_placed || !section.starts_with(MAGIC) || read_u32(&section, end) as usize != section.len() {
            return Err(malformed);
        }

        let mut commands = Vec::new();
        let mut at = MAGIC.len();
        while at < end {
            let start = at + LEN_BYTES;
            let len = read_u32(&section, at);
            at = start.checked_add(len as usize).filter(|next| *next <= end).ok_or(malformed)?;
            let body = Body::from(section.slice(start..at));
            let header = Header {
                kind: Kind::COMMAND,
                required_features: 0,
                body_len: len,
                count: 0,
                base_offset: entry.next_offset(),
                body_crc: body.crc(),
                ..*entry
            };
            commands.push(Frame::with_header(header, body));
        }
        Ok(commands)
    }

    /// A copy of this entry without its command section, for readers that need only the records.
    /// The copy keeps the original's running hash. If the original body is damaged, the copy fails
    /// its CRC too.
    #[must_use]
    pub fn without_commands(&self) -> Frame {
        let entry = self.header();
        let section = self.section();
        let groups = self.body().share(0..self.groups_len());
        let crc = groups.crc();
        let damage = combine_crc(crc, section.crc(), section.len()) ^ entry.body_crc;
        let header = Header {
            required_features: entry.required_features & !FEATURE_COMMANDS,
            body_len: groups.len() as u32,
            body_crc: crc ^ damage,
            ..*entry
        };
        Frame::with_header(header, groups)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Chain, GroupBuilder, GroupHeaderSpec, HeaderSpec};

    fn entry(section: &[u8]) -> Frame {
        let mut builder = GroupBuilder::new();
        builder.push(b"", b"paid").expect("small");
        let group = builder.finish(GroupHeaderSpec::default()).body().concat();
        let body = Body::from_chunks(vec![group, Bytes::copy_from_slice(section)]);
        let spec = HeaderSpec { kind: Kind::Records, term: 1, index: 2, base_offset: 7, count: 1, timestamp_ms: 3 };
        Frame::seal_requiring(FEATURE_COMMANDS, spec, Chain::START, body.clone(), body.crc())
    }

    #[test]
    fn readers_of_records_see_no_commands() {
        let frame = entry(&encode_commands(&[b"one".to_vec(), Vec::new()]));
        let bodies: Vec<Bytes> = frame.commands().expect("whole").iter().map(|it| it.body().concat()).collect();
        assert_eq!(bodies, [&b"one"[..], b""]);
        let stripped = frame.without_commands();
        assert_eq!(stripped.header().required_features, 0);
        for frame in [frame, stripped] {
            frame.verify(None).and_then(|()| frame.check_groups()).expect("intact");
            assert_eq!((frame.groups().count(), frame.group_starts().count()), (1, 1));
            assert_eq!(Vec::from_iter(frame.records().map(|it| it.map(|(offset, _)| offset))), [Ok(7)]);
        }
    }

    #[test]
    fn damage_survives_stripping_and_wrong_lengths_are_refused() {
        let section = encode_commands(&[b"one".to_vec()]);
        let frame = entry(&section);
        for at in 0..frame.body().len() {
            let mut body = frame.body().concat().to_vec();
            body[at] ^= 0x41;
            let damaged = Frame::with_header(*frame.header(), Bytes::from(body).into());
            assert!(damaged.without_commands().verify(None).is_err(), "byte {at}");
        }
        for at in (0..8).chain(section.len() - LEN_BYTES..section.len()) {
            let mut section = section.to_vec();
            section[at] ^= 0x41;
            assert!(entry(&section).check_groups().is_err(), "byte {at}");
        }
    }
}
