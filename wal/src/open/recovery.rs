//! The decisions of recovery, as two tables. The first table classifies each file position at which
//! a record may begin. The second table classifies each segment file.
//!
//! The functions are pure. [`crate::open::replay`] and [`crate::open`] read the files, fill in a
//! [`Observation`] or [`FoundSegment`], and act on the verdict.
//!
//! A record is *proven* if later data shows that it was synced: the sync position stored in a later
//! record, or the header block of the next segment. Proven bytes that fail a check are damage.
//! Unproven bytes may be a torn write, which this node never acknowledged.

/// What recovery finds at the position where the next record should begin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AtBoundary {
    /// Zeros, as in space that was never written.
    Nothing,
    /// A record, intact or not, that is left over from before the segment file was recycled.
    Stale,
    /// Bytes that are neither zeros nor a valid record, for example because a CRC is wrong.
    Broken,
    /// A record of this segment in a newer format.
    Newer,
    /// A valid record of this segment that is not a log entry: hard state, sync point, reset or
    /// footer.
    Control,
    /// A valid log entry of this segment.
    Frame,
}

/// How an entry found by recovery relates to the entries recovered before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Link {
    /// The entry directly follows the last recovered entry.
    Next,
    /// The entry follows a recovered entry that is not the last one. So it replaces the entries
    /// after that one, none of which is known to be committed.
    Earlier,
    /// The entry would overwrite an entry that is known to be committed.
    Settled,
    /// The entry's predecessor was in a deleted segment, so the link between them cannot be
    /// checked. This is valid only if a later reset record discards the entry.
    Unanchored,
    /// The scanned entry is not a valid successor of any entry recovered so far.
    None,
}

/// What the rest of a segment file holds, after a position without a valid record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AfterBoundary {
    /// Only zeros up to the end of the file.
    Nothing,
    /// Nonzero bytes, but no record.
    Bytes,
    /// Only records that are left over from before the segment file was recycled.
    Stale,
    /// Records of this segment follow, but no record shows that the preceding invalid bytes were
    /// ever synced.
    Unproven,
    /// A later record or segment shows that the invalid bytes had been synced.
    Proven,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Observation {
    pub(crate) here: AtBoundary,
    pub(crate) link: Link,
    pub(crate) after: AfterBoundary,
}

/// What recovery does at a position where a record should begin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Accept,
    /// Accept the entry, and discard earlier recovered entries with the same or a higher index.
    Supersede,
    /// The log ends cleanly here; only zeros follow.
    End,
    /// The log ends cleanly here; old records from an earlier use of the file follow.
    EndBeforeStale,
    /// The log ends here; a torn write follows and must be truncated.
    Torn,
    /// Synced bytes are damaged.
    Damaged,
    /// The bytes are intact, but they do not belong to this log.
    WrongChain,
    /// The record is in a format that this build cannot read.
    NewerVersion,
}

/// Decides what recovery does at a position where a record should begin. In the table, column
/// `here` classifies the bytes at that position. Column `link` says how an entry at that position
/// relates to the earlier entries. Column `after` classifies the bytes that follow an invalid
/// record.
///
/// | here | link | after | verdict |
/// |---|---|---|---|
/// | control | - | - | `Accept` |
/// | frame | next | - | `Accept` |
/// | frame | earlier | - | `Supersede` |
/// | frame | unanchored | - | `Supersede`; without a later reset the log is refused at the end |
/// | frame | settled or none | - | `WrongChain`: the bytes are intact, so this is no torn write |
/// | newer | - | - | `NewerVersion` |
/// | nothing | - | nothing | `End` |
/// | nothing | - | stale | `EndBeforeStale`: in a reused file every write ends with zeros |
/// | stale | - | nothing, bytes or stale | `EndBeforeStale` |
/// | nothing | - | bytes or unproven | `Torn`: the first sectors of a write are missing |
/// | stale | - | unproven | `Torn` |
/// | broken | - | nothing, bytes, stale or unproven | `Torn` |
/// | nothing, stale, broken | - | proven | `Damaged` |
pub(crate) fn verdict(found: Observation) -> Verdict {
    use AfterBoundary::{Bytes, Nothing, Proven, Unproven};
    match (found.here, found.link, found.after) {
        (AtBoundary::Control, _, _) | (AtBoundary::Frame, Link::Next, _) => Verdict::Accept,
        (AtBoundary::Frame, Link::Earlier | Link::Unanchored, _) => Verdict::Supersede,
        (AtBoundary::Frame, Link::Settled | Link::None, _) => Verdict::WrongChain,
        (AtBoundary::Newer, _, _) => Verdict::NewerVersion,
        (AtBoundary::Nothing | AtBoundary::Stale | AtBoundary::Broken, _, Proven) => Verdict::Damaged,
        (AtBoundary::Nothing, _, Nothing) => Verdict::End,
        (AtBoundary::Nothing, _, AfterBoundary::Stale)
        | (AtBoundary::Stale, _, Nothing | Bytes | AfterBoundary::Stale) => Verdict::EndBeforeStale,
        (AtBoundary::Nothing, _, Bytes | Unproven)
        | (AtBoundary::Stale, _, Unproven)
        | (AtBoundary::Broken, _, Nothing | Bytes | AfterBoundary::Stale | Unproven) => Verdict::Torn,
    }
}

/// Classification of the header block at the start of a segment file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OpeningState {
    /// The header block is all zeros, or the file is shorter than one block.
    Absent,
    /// The header block has a wrong magic number or CRC, or impossible values.
    Broken,
    /// The header block has a format version that this build cannot read.
    Newer,
    /// The header block is valid, but belongs to another cluster, node or data directory.
    Foreign,
    /// The header block is valid, but names another segment: the file was renamed or copied.
    Misplaced,
    /// The header block is valid, but names a trimmed segment: the file was kept for reuse.
    Recycled,
    /// The header block is valid, belongs to this log, and has the same segment id as the file's
    /// name.
    Ours,
}

/// Whether a segment file's id follows the previous file's id without a gap.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Position {
    /// The file is the first segment file, or the file with the previous id exists.
    InLine,
    /// The file with the previous id is missing.
    AfterGap,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FoundSegment {
    pub(crate) opening: OpeningState,
    pub(crate) position: Position,
    /// Whether a later segment has a valid header block. If so, this segment's header block was
    /// once valid too.
    pub(crate) begun_later: bool,
    pub(crate) records: RecordsIn,
}

/// Whether a file has records with its own segment id. Recovery searches for such records only if
/// the file has no valid header block for that id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecordsIn {
    None,
    /// The file has records, but all of them were written before the file's first sync. They may be
    /// a torn first write.
    Unproven,
    /// A record shows that the file was synced, including its header block. So the invalid header
    /// block is damage, not a torn write.
    Proven,
}

/// How recovery treats one segment file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SegmentVerdict {
    /// The segment is part of the log: replay its records.
    Use,
    /// The file is a preallocated spare without records.
    Prepared,
    /// The first write into the file was torn. Recovery saves and erases that write, and keeps the
    /// file as a spare.
    Unfinished,
    /// The header block had been synced, but is damaged now or names another segment.
    Damaged,
    /// The segment file before this one is missing.
    Missing,
    /// The file belongs to another cluster, node or data directory.
    Foreign,
    /// The file is in a format that this build cannot read.
    NewerVersion,
}

/// Decides how recovery treats a segment file. In the table, column `opening` is the state of the
/// file's header block. Column `position` says whether the previous file exists (in line) or not
/// (after a gap). Column `begun later` says whether a later segment is in use. Column `records`
/// says whether records were found despite an invalid header block, and whether they prove a sync.
///
/// | opening | position | begun later | records | verdict |
/// |---|---|---|---|---|
/// | newer | - | - | - | `NewerVersion` |
/// | foreign | - | - | - | `Foreign` |
/// | misplaced | - | - | - | `Damaged` |
/// | ours | after a gap | - | - | `Missing` |
/// | ours | in line | - | - | `Use` |
/// | absent, broken, recycled | after a gap | yes | - | `Missing` |
/// | absent, broken, recycled | after a gap | no | unproven, proven | `Missing` |
/// | absent, broken, recycled | in line | yes | - | `Damaged` |
/// | absent, broken, recycled | in line | no | proven | `Damaged` |
/// | absent, broken, recycled | in line | no | unproven | `Unfinished` (`open::check_successor`) |
/// | absent, broken, recycled | - | no | none | `Prepared` |
pub(crate) fn segment_verdict(found: FoundSegment) -> SegmentVerdict {
    match (found.opening, found.position, found.begun_later, found.records) {
        (OpeningState::Newer, _, _, _) => SegmentVerdict::NewerVersion,
        (OpeningState::Foreign, _, _, _) => SegmentVerdict::Foreign,
        (OpeningState::Misplaced, _, _, _) => SegmentVerdict::Damaged,
        (OpeningState::Ours, Position::AfterGap, _, _) => SegmentVerdict::Missing,
        (OpeningState::Ours, Position::InLine, _, _) => SegmentVerdict::Use,
        (OpeningState::Absent | OpeningState::Broken | OpeningState::Recycled, position, begun_later, records) => {
            match (position, begun_later, records) {
                (_, false, RecordsIn::None) => SegmentVerdict::Prepared,
                (Position::AfterGap, _, _) => SegmentVerdict::Missing,
                (Position::InLine, true, _) | (Position::InLine, false, RecordsIn::Proven) => SegmentVerdict::Damaged,
                (Position::InLine, false, RecordsIn::Unproven) => SegmentVerdict::Unfinished,
            }
        }
    }
}

impl SegmentVerdict {
    /// Whether the segment has, or had, entries of the log.
    pub(crate) fn is_begun(self) -> bool {
        !matches!(self, SegmentVerdict::Prepared | SegmentVerdict::Unfinished)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: [AtBoundary; 6] = [
        AtBoundary::Nothing,
        AtBoundary::Stale,
        AtBoundary::Broken,
        AtBoundary::Newer,
        AtBoundary::Control,
        AtBoundary::Frame,
    ];
    const LINKS: [Link; 5] = [Link::Next, Link::Earlier, Link::Settled, Link::Unanchored, Link::None];
    const AFTER: [AfterBoundary; 5] = [
        AfterBoundary::Nothing,
        AfterBoundary::Bytes,
        AfterBoundary::Stale,
        AfterBoundary::Unproven,
        AfterBoundary::Proven,
    ];

    /// For every input, recovery accepts only valid records, and never truncates valid or synced
    /// records.
    #[test]
    fn every_boundary_has_one_verdict() {
        for here in HERE {
            for link in LINKS {
                for after in AFTER {
                    let verdict = verdict(Observation { here, link, after });
                    let good = matches!(here, AtBoundary::Control | AtBoundary::Frame);
                    let goes_on = matches!(verdict, Verdict::Accept | Verdict::Supersede);
                    let cuts = matches!(verdict, Verdict::End | Verdict::EndBeforeStale | Verdict::Torn);
                    assert!(good || !goes_on, "{here:?} {link:?} {after:?}: only valid records are accepted");
                    assert!(!(cuts && after == AfterBoundary::Proven), "{here:?} {link:?}: proven bytes are never cut");
                    assert!(!(cuts && good), "{here:?} {link:?} {after:?}: valid records are never cut");
                    assert!(
                        link != Link::Settled || verdict != Verdict::Supersede,
                        "nothing settled is ever superseded"
                    );
                }
            }
        }
    }

    #[test]
    fn every_segment_has_one_verdict() {
        use OpeningState::{Absent, Broken, Foreign, Misplaced, Newer, Ours, Recycled};
        for opening in [Absent, Broken, Newer, Foreign, Misplaced, Recycled, Ours] {
            for position in [Position::InLine, Position::AfterGap] {
                let records = [RecordsIn::None, RecordsIn::Unproven, RecordsIn::Proven];
                for (begun_later, records) in records.iter().flat_map(|records| [(false, *records), (true, *records)]) {
                    let verdict = segment_verdict(FoundSegment { opening, position, begun_later, records });
                    assert!(
                        verdict != SegmentVerdict::Use || opening == Ours,
                        "{opening:?}: only our own segments are read"
                    );
                    assert!(
                        verdict != SegmentVerdict::Prepared || !(begun_later || records != RecordsIn::None),
                        "{opening:?}: nothing written is taken for prepared"
                    );
                    assert!(
                        verdict.is_begun() || !(begun_later || records == RecordsIn::Proven),
                        "{opening:?}: nothing that was durable is cut"
                    );
                    assert!(
                        verdict.is_begun() || opening != Ours,
                        "{opening:?}: a segment with its opening block is in use"
                    );
                }
            }
        }
    }
}
