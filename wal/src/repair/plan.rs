//! Plans which segments to replace, and with which content.
//!
//! A segment is replaced if it is damaged. An intact segment may have to be replaced too, because
//! its header block names the last entry of the previous segment. If a later leader overwrote that
//! entry and no node has it any more, the header block would not match the repaired segment.
//!
//! Neighbouring segments that depend on each other form a group, which is replaced from the last
//! segment to the first. If power fails halfway, the earlier segments are still damaged. So the
//! next repair finds the same entries missing.

use crate::error::SegmentId;
use crate::format::Opening;
use crate::repair::sequence::{Gap, Piece, Sequence};
use crate::repair::survey::{Broken, Part, Run, Segment};
use crate::repair::{After, Hole, LEAST_FRAME_RECORD, Place};
use crate::salvage::higher;
use crate::types::{HardState, LogBase};

#[derive(Debug)]
pub(crate) struct Target {
    pub(crate) id: u64,
    /// False if the segment's file is missing, so that there is nothing to quarantine.
    pub(crate) file_exists: bool,
    pub(crate) opening: Option<Opening>,
    pub(crate) salt: Option<u64>,
    pub(crate) capacity: u64,
    pub(crate) closed: bool,
    pub(crate) items: Vec<Item>,
    pub(crate) at_start: RaftState,
    pub(crate) at_end: RaftState,
}

/// The hard state (term and vote) and the known commit index at one position of the log.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RaftState {
    pub(crate) hard_state: HardState,
    pub(crate) known_commit: u64,
}

#[derive(Debug, Clone)]
pub(crate) enum Item {
    Reset(LogBase),
    Run(Run),
    Gap(GapRef),
}

/// A range of missing entries to fetch from another node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GapRef {
    /// The range's position in [`Plan::gaps`].
    pub(crate) number: usize,
    /// The id of the last segment into which the fetched entries of this range may be written.
    pub(crate) last_segment: u64,
}

#[derive(Debug)]
pub(crate) struct Group {
    /// The log entry just before the first of the segments that are replaced together (`targets`).
    pub(crate) start: LogBase,
    /// The entry just before the first entry of the whole log; stored in the new footers.
    pub(crate) log_base: LogBase,
    pub(crate) targets: Vec<Target>,
}

impl Group {
    pub(crate) fn holds(&self, segment: u64) -> bool {
        self.targets.iter().any(|target| target.id == segment)
    }

    /// The gaps (ranges of missing entries) that begin in this group's segments, as positions in
    /// `Plan::gaps`.
    pub(crate) fn gaps(&self) -> impl Iterator<Item = usize> + '_ {
        let items = self.targets.iter().flat_map(|target| &target.items);
        items.filter_map(|item| if let Item::Gap(gap) = item { Some(gap.number) } else { None })
    }
}

pub(crate) struct Plan {
    pub(crate) groups: Vec<Group>,
    pub(crate) gaps: Vec<Gap>,
}

/// Decides which segments to replace, and with which content. `start` is the entry just before
/// `segments[0]`. A missing file is recreated with the size `segment_bytes`.
pub(crate) fn plan(sequence: &Sequence, segments: &[Segment], start: LogBase, segment_bytes: u64) -> Plan {
    let gaps: Vec<Gap> = sequence
        .pieces
        .iter()
        .filter_map(|piece| match piece {
            Piece::Gap(gap) => Some(gap.clone()),
            Piece::Run(_) => None,
        })
        .collect();
    let mut plan = Plan { groups: Vec::new(), gaps };

    let mut known = RaftState::default();
    // The entry that will precede the current segment after the repair; `None` if that entry has
    // yet to be fetched.
    let mut tail = Some(start);
    let mut group: Option<Group> = None;
    for (at, segment) in segments.iter().enumerate() {
        let before = segment.opening.map_or(known, |opening| RaftState {
            hard_state: higher(known.hard_state, opening.hard_state),
            known_commit: opening.known_commit.max(known.known_commit),
        });
        known = at_end(segment, before, segments.get(at + 1));

        let spanned =
            plan.gaps.iter().any(|gap| spans(gap).is_some_and(|(from, to)| from < segment.id && segment.id <= to));
        let fits = segment.opening.is_some_and(|opening| Some(opening.base) == tail);
        let damaged = !segment.file_exists
            || segment.parts.iter().any(|(part, _)| matches!(part, Part::Hidden(_) | Part::Spare(_)));
        let continues = group.is_some() && (spanned || !fits);
        if !continues {
            plan.groups.extend(group.take());
        }
        if fits && !damaged && !spanned {
            tail = segment.footer.as_ref().map(|footer| footer.tail);
            continue;
        }

        let items = items_of(sequence, segment.id);
        let starts = tail;
        tail = match items.last() {
            Some(Item::Run(run)) => Some(run.tail),
            Some(Item::Reset(base)) => Some(*base),
            Some(Item::Gap(gap)) => match plan.gaps[gap.number].after {
                Some(After::Base(base)) => Some(base),
                _ => None,
            },
            None => tail,
        };

        let target = Target {
            id: segment.id,
            file_exists: segment.file_exists,
            opening: segment.opening,
            salt: segment.salt,
            capacity: segment.opening.map_or(segment.len.max(segment_bytes), |opening| opening.capacity),
            // If the original segment was sealed, seal its replacement too. The next file may hold
            // a torn first write, which recovery accepts only after a sealed segment.
            closed: segment.closed || segment.footer.is_some(),
            items,
            at_start: RaftState {
                hard_state: before.hard_state,
                known_commit: segment.opening.map_or(before.known_commit, |opening| opening.known_commit),
            },
            at_end: known,
        };
        let log_base = sequence.base;
        group
            .get_or_insert_with(|| Group { start: starts.unwrap_or(start), log_base, targets: Vec::new() })
            .targets
            .push(target);
    }

    plan.groups.extend(group);
    plan
}

/// The hard state and known commit index at the end of a segment.
fn at_end(segment: &Segment, before: RaftState, next: Option<&Segment>) -> RaftState {
    let RaftState { mut hard_state, mut known_commit } = before;
    for (part, known) in &segment.parts {
        known_commit = known_commit.max(*known);
        if let Part::HardState(found) | Part::Sealed(_, found) = part {
            hard_state = higher(hard_state, *found);
        }
    }
    if let Some(opening) = next.and_then(|next| next.opening) {
        hard_state = higher(hard_state, opening.hard_state);
    }
    RaftState { hard_state, known_commit }
}

/// The ids of the first and the last segment that may have held this range of missing entries.
fn spans(gap: &Gap) -> Option<(u64, u64)> {
    Some((gap.places.first()?.segment, gap.places.last()?.segment))
}

fn items_of(sequence: &Sequence, segment: u64) -> Vec<Item> {
    let mut items = Vec::new();
    if sequence.reset_in == Some(segment) {
        items.push(Item::Reset(sequence.base));
    }

    let mut number = 0;
    for piece in &sequence.pieces {
        match piece {
            Piece::Run(run) if run.segment == segment => items.push(Item::Run(run.clone())),
            Piece::Run(_) => {}
            Piece::Gap(gap) => {
                if let Some((from, to)) = spans(gap)
                    && from == segment
                {
                    items.push(Item::Gap(GapRef { number, last_segment: to }));
                }
                number += 1;
            }
        }
    }
    items
}

/// Lists the damaged ranges in file order. Each range that lost entries is paired with its position
/// in `plan.gaps`.
pub(crate) fn holes(plan: &Plan, spare: &[Broken]) -> Vec<(Hole, Option<usize>)> {
    let place = |broken: &Broken| Place { segment: SegmentId(broken.segment), from: broken.from, to: broken.to };
    let mut holes: Vec<(Hole, Option<usize>)> = Vec::new();
    for (number, gap) in plan.gaps.iter().enumerate() {
        // Report the first damaged range that is large enough to have held an entry.
        let main = gap.places.iter().find(|broken| broken.room >= LEAST_FRAME_RECORD).or(gap.places.first());
        let Some(main) = main else { continue };
        let hole = Hole {
            segment: SegmentId(main.segment),
            from: main.from,
            to: main.to,
            places: gap.places.iter().map(place).collect(),
            first: gap.first,
            last: gap.last,
            before: gap.before,
            after: gap.after,
            what: main.what,
        };
        holes.push((hole, Some(number)));
    }

    let mut seen: Vec<Broken> = Vec::new();
    for broken in spare.iter().filter(|broken| plan.groups.iter().any(|group| group.holds(broken.segment))) {
        if seen.contains(broken) {
            continue;
        }
        seen.push(*broken);
        holes.push((hole_without_loss(place(broken), broken.what), None));
    }

    holes.sort_by_key(|(hole, _)| (hole.segment, hole.from));
    holes
}

/// Builds the report for a damaged range that lost no entries.
pub(crate) fn hole_without_loss(place: Place, what: &'static str) -> Hole {
    let Place { segment, from, to } = place;

    Hole {
        segment,
        from,
        to,
        places: vec![place],
        first: 1,
        last: Some(0),
        before: LogBase::default(),
        after: None,
        what,
    }
}

/// Determines the entry just before the first segment, normally from that segment's header block.
/// If the block is lost, uses the start of the log as recorded in the footers, picking the value
/// that best fits the surviving entries. As a last resort, assumes that the log starts at entry 1.
pub(crate) fn find_start(segments: &[Segment]) -> LogBase {
    let Some(first) = segments.first() else { return LogBase::default() };
    if let Some(opening) = &first.opening {
        return opening.base;
    }

    let head = first.runs().next().map(|run| run.head);
    let mut named: Vec<LogBase> =
        segments.iter().filter_map(|segment| segment.footer.as_ref()).map(|footer| footer.base).collect();
    named.push(LogBase::default());
    if let Some(base) = head.and_then(|head| named.iter().find(|base| crate::writer::log::follows(base, &head).is_ok()))
    {
        return *base;
    }

    let below = head.map_or(u64::MAX, |head| head.index);
    let next =
        segments.iter().skip(1).find_map(|segment| segment.opening).map_or(u64::MAX, |opening| opening.base.index);
    let below = below.min(next.saturating_add(1));
    named.into_iter().filter(|base| base.index < below).max_by_key(|base| base.index).unwrap_or_default()
}
