//! The decisions of recovery as two tables: one for each record boundary, one for each segment
//! file.
//!
//! The functions are pure. [`crate::replay`] and [`crate::open`] read the files, fill in a
//! [`Found`] or [`FoundSegment`], and act on the verdict.
//!
//! A record is *proven* if a later one shows that it was synced: by a watermark after it, or by the
//! opening block of the next segment. Proven bytes that fail a check are damage. Unproven ones may
//! be left from an unfinished write, which this node never acknowledged.

/// The bytes at the next record boundary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AtBoundary {
    /// Zeros.
    Nothing,
    /// A record from an earlier use of the file, intact or not.
    Stale,
    /// Bytes that fail a check.
    Broken,
    /// A record of this segment in a newer format.
    Newer,
    /// A valid control record of this segment: hard state, sync point, reset, footer.
    Control,
    /// A valid frame of this segment.
    Frame,
}

/// How a frame continues the entries before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Link {
    /// It continues the last entry.
    Next,
    /// It continues an earlier entry, and replaces only entries that are not known to be committed.
    Earlier,
    /// It would replace an entry known to be committed.
    Settled,
    /// It continues an entry before the first segment. The log may begin like that if a reset
    /// follows.
    Unanchored,
    /// It continues no entry of this log.
    None,
}

/// The bytes after the boundary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AfterBoundary {
    /// Zeros up to the end of the file.
    Nothing,
    /// Other bytes, but no record.
    Bytes,
    /// Only records from an earlier use of the file.
    Stale,
    /// Records of this segment, none of which proves that this position was synced.
    Unproven,
    /// Proof that this position was synced.
    Proven,
}

/// The input for the decision about one boundary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Found {
    pub(crate) here: AtBoundary,
    pub(crate) link: Link,
    pub(crate) after: AfterBoundary,
}

/// The decision about one boundary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Accept the record and continue after it.
    Accept,
    /// Accept the frame, and remove the entries from its index on.
    Supersede,
    /// The log ends here, in prepared space.
    End,
    /// The log ends here; stale records follow.
    EndBeforeStale,
    /// The log ends here; an unfinished write follows.
    Torn,
    /// Synced bytes are damaged.
    Damaged,
    /// The bytes are intact, but not of this log.
    WrongChain,
    /// A newer version wrote the record.
    NewerVersion,
}

/// The decision about one boundary. `link` matters for frames only, `after` only if there
/// is no valid record.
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
pub(crate) fn verdict(found: Found) -> Verdict {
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

/// The opening block of a segment file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OpeningIs {
    /// Zeros, or the file is too short for one.
    Absent,
    /// It fails a check.
    Broken,
    /// In a newer format.
    Newer,
    /// Valid, of another cluster, node or data directory.
    Foreign,
    /// Valid, of another segment: the file was renamed or copied.
    Misplaced,
    /// Valid, of a trimmed segment: the file was kept for reuse.
    Recycled,
    /// Valid and of this segment.
    Ours,
}

/// The position of a segment file among the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Position {
    /// It is the first one, or directly after the one before it.
    InLine,
    /// The file with the previous id is missing.
    AfterGap,
}

/// The input for the decision about one segment file, before its records are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FoundSegment {
    pub(crate) opening: OpeningIs,
    pub(crate) position: Position,
    /// A later segment has a valid opening block, so this one must have had one.
    pub(crate) begun_later: bool,
    pub(crate) records: RecordsIn,
}

/// Records of a segment in a file without the opening block of that segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecordsIn {
    None,
    /// Some, all written before the first sync of this segment, which would have made the opening
    /// block durable too. They may be left from an unfinished first write.
    Unproven,
    /// Some were written after a sync, so the opening block was durable.
    Proven,
}

/// The decision about one segment file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SegmentVerdict {
    /// Read its records.
    Use,
    /// It has no records: it is a prepared segment.
    Prepared,
    /// It has an unfinished first write. After that is saved and cut, it is a prepared segment.
    Unfinished,
    /// Its opening block was synced and is damaged.
    Damaged,
    /// The segment before it is missing.
    Missing,
    /// It belongs to another log.
    Foreign,
    /// A newer version wrote it.
    NewerVersion,
}

/// The decision about one segment file.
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
/// | absent, broken, recycled | in line | no | unproven | `Unfinished`, see `open::check_successor` |
/// | absent, broken, recycled | - | no | none | `Prepared` |
pub(crate) fn segment_verdict(found: FoundSegment) -> SegmentVerdict {
    match (found.opening, found.position, found.begun_later, found.records) {
        (OpeningIs::Newer, _, _, _) => SegmentVerdict::NewerVersion,
        (OpeningIs::Foreign, _, _, _) => SegmentVerdict::Foreign,
        (OpeningIs::Misplaced, _, _, _) => SegmentVerdict::Damaged,
        (OpeningIs::Ours, Position::AfterGap, _, _) => SegmentVerdict::Missing,
        (OpeningIs::Ours, Position::InLine, _, _) => SegmentVerdict::Use,
        (OpeningIs::Absent | OpeningIs::Broken | OpeningIs::Recycled, position, begun_later, records) => {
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

    /// Every combination has a verdict, and the verdicts keep the basic guarantees.
    #[test]
    fn every_boundary_has_one_verdict() {
        for here in HERE {
            for link in LINKS {
                for after in AFTER {
                    let verdict = verdict(Found { here, link, after });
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
        use OpeningIs::{Absent, Broken, Foreign, Misplaced, Newer, Ours, Recycled};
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
