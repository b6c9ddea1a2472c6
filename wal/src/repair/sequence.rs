//! Reconstructs the sequence of entries of a damaged log, with gaps where entries are missing.
//!
//! The segments are read in order. A position in the log is *confirmed* by an entry whose chain
//! hash continues from its predecessor, or by a segment header or footer that names the last entry.
//! Damage between two confirmed positions may leave a gap. The intact data after the gap identifies
//! the last missing entry. Entries fetched for the gap must form a hash chain that ends in that
//! entry.
//!
//! The damaged bytes may have held entries that overwrote earlier ones. So if the log continues in
//! another term after the damage, all entries after the known commit index count as missing. If the
//! log continues in the same term, the entries before the damage stay valid, because a leader never
//! replaces its own entries (Raft paper 5.3, Log Matching).

use crate::error::{OpenError, SegmentId};
use crate::open::replay::Unanchored;
use crate::repair::After;
use crate::repair::survey::{Broken, Part, Run, Segment};
use crate::types::{HardState, LogBase};
use crate::writer::log::follows;

/// The reconstructed content of a damaged log: runs of intact entries and ranges of missing entries
/// (gaps), in log order.
pub(crate) struct Sequence {
    /// The entry just before the log's first entry.
    pub(crate) base: LogBase,
    pub(crate) pieces: Vec<Piece>,
    /// Id of the segment with the last reset record, which discarded all earlier entries.
    pub(crate) reset_in: Option<u64>,
    /// Damaged byte ranges that destroyed no log entries, so nothing has to be fetched for them.
    pub(crate) spare: Vec<Broken>,
    pub(crate) known_commit: u64,
    pub(crate) hard_state: HardState,
    /// Damaged ranges that may have held a hard state newer than all readable hard states.
    pub(crate) hidden: Vec<Broken>,
    /// Entries above this log index are in doubt: the damaged bytes may have held entries that
    /// overwrote them. `Some` only from the moment damage is found until later intact data shows
    /// which entries were lost.
    uncertain_above: Option<u64>,
    /// The damaged ranges that the scan has passed, and that may or may not have destroyed log
    /// entries.
    passed: Vec<Broken>,
    any_damage: bool,
    unanchored: Option<Unanchored>,
}

#[derive(Debug, Clone)]
pub(crate) enum Piece {
    Run(Run),
    Gap(Gap),
}

#[derive(Debug, Clone)]
pub(crate) struct Gap {
    pub(crate) before: LogBase,
    pub(crate) first: u64,
    /// Index of the last missing entry; `None` if the missing range is at the end of the log.
    pub(crate) last: Option<u64>,
    pub(crate) after: Option<After>,
    pub(crate) places: Vec<Broken>,
    /// The missing entries above this index were certainly in the damaged bytes. Those up to this
    /// index may still be readable, but may be outdated: the damaged bytes may have held newer
    /// entries with the same indexes. So they are fetched again too.
    pub(crate) only_above: u64,
}

impl Piece {
    pub(crate) fn first(&self) -> u64 {
        match self {
            Piece::Run(run) => run.head.index,
            Piece::Gap(gap) => gap.first,
        }
    }

    /// The last log entry of this range of intact or missing entries. For missing entries, the last
    /// entry is known only if a segment header or footer names it.
    pub(crate) fn tail(&self) -> Option<LogBase> {
        match self {
            Piece::Run(run) => Some(run.tail),
            Piece::Gap(gap) => match gap.after {
                Some(After::Base(base)) => Some(base),
                _ => None,
            },
        }
    }
}

/// Callback that rereads the entry with the given index from a run of intact entries. Returns the
/// entry and the file position after its record.
pub(crate) type ReadAgain<'a> = dyn Fn(&Run, u64) -> Result<(LogBase, u64), OpenError> + 'a;

impl Sequence {
    pub(crate) fn new(base: LogBase) -> Sequence {
        Sequence {
            base,
            pieces: Vec::new(),
            reset_in: None,
            spare: Vec::new(),
            known_commit: 0,
            hard_state: HardState::default(),
            hidden: Vec::new(),
            uncertain_above: None,
            passed: Vec::new(),
            any_damage: false,
            unanchored: None,
        }
    }

    /// Adds the intact and damaged parts of the next segment. `first` is true for the log's first
    /// segment.
    ///
    /// # Errors
    /// [`OpenError::WrongChain`] if the data is intact but from different logs; disk errors.
    pub(crate) fn segment(
        &mut self,
        segment: &Segment,
        first: bool,
        read_again: &ReadAgain<'_>,
    ) -> Result<(), OpenError> {
        let id = segment.id;
        if let Some(opening) = &segment.opening {
            if !first {
                self.anchor(opening.base, id, read_again)?;
            }
            self.known_commit = self.known_commit.max(opening.known_commit);
            self.add_hard_state(opening.hard_state);
        } else if first {
            // The first segment's header block is lost, and with it the only copy of the log's
            // initial hard state. Record that a hard state may be lost.

            self.hidden.push(Broken {
                segment: id,
                from: 0,
                to: 0,
                room: super::NO_LAST,
                frames_only: false,
                what: "the first opening",
            });
        }

        for (part, commit) in &segment.parts {
            match part {
                Part::Hidden(broken) => {
                    self.any_damage = true;
                    self.known_commit = self.known_commit.max(*commit);
                    let certain = self.known_commit.max(self.base.index);
                    self.uncertain_above = Some(self.uncertain_above.map_or(certain, |before| before.min(certain)));
                    self.passed.push(*broken);
                    if !broken.frames_only {
                        self.hidden.push(*broken);
                    }
                }
                // The first segment's header is lost, so the log's starting point is only a guess.
                // Treat the damage as unresolved until an intact entry confirms the guess.
                Part::Spare(broken) if first && segment.opening.is_none() && broken.from == 0 => {
                    self.any_damage = true;
                    self.uncertain_above = Some(self.base.index);
                    self.passed.push(*broken);
                }
                Part::Spare(broken) => {
                    self.any_damage = true;
                    self.spare.push(*broken);
                }
                Part::Run(run) => self.run(run, read_again)?,
                Part::HardState(hard_state) => self.add_hard_state(*hard_state),
                Part::Sealed(tail, hard_state) => {
                    self.anchor(*tail, id, read_again)?;
                    self.add_hard_state(*hard_state);
                }
                Part::Reset(base) => self.reset(*base, id),
            }
            self.known_commit = self.known_commit.max(*commit);
        }
        Ok(())
    }

    /// Completes the sequence of entries after the last segment was added. If no intact data
    /// follows the last damage, that damage becomes a range of missing entries of unknown length.
    ///
    /// # Errors
    /// As [`Sequence::segment`].
    pub(crate) fn close(&mut self) -> Result<(), OpenError> {
        if let Some(entry) = self.unanchored {
            return Err(entry.error());
        }
        if self.uncertain_above.take().is_none() {
            return Ok(());
        }

        let places = std::mem::take(&mut self.passed);
        let Some(before) = self.tail() else { return Ok(()) };
        if places.iter().all(|place| place.room < super::LEAST_FRAME_RECORD) && self.known_commit <= before.index {
            self.spare.extend(places);
            return Ok(());
        }

        let gap = Gap { before, first: before.index + 1, last: None, after: None, places, only_above: before.index };
        self.pieces.push(Piece::Gap(gap));
        Ok(())
    }

    /// Discards everything after the range of missing entries that starts at index `from`, so that
    /// this range becomes the damaged end of the log. Returns `false`, changing nothing, if no such
    /// range exists or entry `from` is committed.
    ///
    /// # Errors
    /// As [`Sequence::segment`].
    pub(crate) fn end_before(&mut self, from: u64, read_again: &ReadAgain<'_>) -> Result<bool, OpenError> {
        let gap = self.pieces.iter().find_map(|piece| match piece {
            Piece::Gap(gap) if gap.first == from => Some(gap.clone()),
            _ => None,
        });
        let Some(gap) = gap.filter(|_| from > self.known_commit) else { return Ok(false) };
        self.cut(from, read_again)?;
        // The call above dropped `gap`, and listed its damaged byte ranges in `spare` as harmless.
        // Remove them from that list, because `gap` becomes the damaged end of the log.
        self.spare.retain(|broken| !gap.places.contains(broken));
        self.pieces.push(Piece::Gap(Gap { last: None, after: None, ..gap }));
        Ok(true)
    }

    /// The last log entry reconstructed so far; `None` if the log currently ends in a range of
    /// missing entries whose last entry is unknown.
    pub(crate) fn tail(&self) -> Option<LogBase> {
        self.pieces.last().map_or(Some(self.base), Piece::tail)
    }

    /// Records an intact hard state (term and vote). The new hard state supersedes all earlier hard
    /// states, so a hard state lost in earlier damage no longer matters.
    fn add_hard_state(&mut self, hard_state: HardState) {
        self.hard_state = crate::salvage::higher(self.hard_state, hard_state);
        self.hidden.clear();
    }

    fn reset(&mut self, base: LogBase, segment: u64) {
        for piece in std::mem::take(&mut self.pieces) {
            self.drop_piece(piece);
        }
        self.confirm();
        self.base = base;
        self.reset_in = Some(segment);
        self.unanchored = None;
    }

    fn drop_piece(&mut self, piece: Piece) {
        if let Piece::Gap(gap) = piece {
            // These missing entries are no longer needed, but their byte ranges must still be
            // reported as damaged.
            self.spare.extend(gap.places);
        }
    }

    /// Marks the damage seen since the last intact data as harmless: the data after the damage has
    /// shown that no needed entry was lost.
    fn confirm(&mut self) {
        self.uncertain_above = None;
        let passed = std::mem::take(&mut self.passed);
        self.spare.extend(passed);
    }

    fn run(&mut self, run: &Run, read_again: &ReadAgain<'_>) -> Result<(), OpenError> {
        let head = &run.head;
        let wrong = || OpenError::WrongChain { segment: SegmentId(run.segment), at: run.from, index: head.index };
        if head.index <= self.base.index {
            if self.reset_in.is_none() {
                // These entries start before the log's first index. That is valid only if a later
                // reset record discards them.
                self.unanchored = Some(Unanchored { segment: run.segment, at: run.from, index: head.index });
                return Ok(());
            }
            return Err(wrong());
        }
        if self.unanchored.is_some() {
            return Ok(());
        }

        match self.known(head.index - 1, read_again)? {
            Known::Entry(before) if follows(&before, head).is_ok() => {
                self.cut(head.index, read_again)?;
                self.confirm();
            }
            Known::InGap if self.uncertain_above.is_none() => {
                self.cut(head.index, read_again)?;
                if let Some(Piece::Gap(gap)) = self.pieces.last_mut() {
                    gap.last = Some(head.index - 1);
                    gap.after = Some(After::Entry(*head));
                }
            }
            _ if self.uncertain_above.is_none() => return Err(wrong()),
            _ => self.open_gap(head.index - 1, head.term, After::Entry(*head), read_again, &wrong)?,
        }
        self.pieces.push(Piece::Run(run.clone()));
        Ok(())
    }

    /// Handles a segment header or footer, which states that the log ended with the entry `base`
    /// when the header or footer was written.
    fn anchor(&mut self, base: LogBase, segment: u64, read_again: &ReadAgain<'_>) -> Result<(), OpenError> {
        let wrong = || OpenError::WrongChain { segment: SegmentId(segment), at: 0, index: base.index };
        if self.unanchored.is_some() {
            return Ok(());
        }
        if self.tail() == Some(base) {
            self.confirm();
            return Ok(());
        }

        if base.index >= self.base.index
            && self.any_damage
            && let Known::Entry(entry) = self.known(base.index, read_again)?
            && entry == base
        {
            self.cut(base.index + 1, read_again)?;
            self.confirm();
            return Ok(());
        }

        if self.uncertain_above.is_none() {
            return Err(wrong());
        }
        self.open_gap(base.index, base.term, After::Base(base), read_again, &wrong)
    }

    /// Adds a range of missing entries that ends at index `last`. `term` is the Raft term of the
    /// intact data after the damage.
    fn open_gap(
        &mut self,
        last: u64,
        term: u64,
        after: After,
        read_again: &ReadAgain<'_>,
        wrong: &dyn Fn() -> OpenError,
    ) -> Result<(), OpenError> {
        let certain = self.uncertain_above.unwrap_or(self.base.index).max(self.base.index);
        let only_above = self.last_known_index();
        self.cut(last + 1, read_again)?;
        let lower_bound = match self.tail() {
            Some(tail) if tail.term == term && tail.index < last => tail.index,
            _ => certain,
        };
        if lower_bound >= last || last <= self.base.index {
            return Err(wrong());
        }
        self.cut(lower_bound + 1, read_again)?;

        let mut places = Vec::new();
        let mut above = only_above;
        // Merge the new gap with the gaps directly before it. Stop at a gap whose last entry is
        // known from a segment header or footer.
        while let Some(Piece::Gap(gap)) = self.pieces.last() {
            if matches!(gap.after, Some(After::Base(_))) {
                break;
            }
            places.splice(0..0, gap.places.iter().copied());
            above = above.max(gap.only_above);
            self.pieces.pop();
        }
        places.append(&mut self.passed);

        let before = self.tail().ok_or_else(wrong)?;
        self.uncertain_above = None;
        let gap =
            Gap { before, first: before.index + 1, last: Some(last), after: Some(after), places, only_above: above };
        self.pieces.push(Piece::Gap(gap));
        Ok(())
    }

    fn last_known_index(&self) -> u64 {
        match self.pieces.last() {
            Some(Piece::Run(run)) => run.tail.index,
            Some(Piece::Gap(gap)) => gap.last.unwrap_or(gap.before.index),
            None => self.base.index,
        }
    }

    fn known(&self, index: u64, read_again: &ReadAgain<'_>) -> Result<Known, OpenError> {
        if index == self.base.index {
            return Ok(Known::Entry(self.base));
        }
        let after = self.pieces.partition_point(|piece| piece.first() <= index);
        let Some(piece) = after.checked_sub(1).map(|at| &self.pieces[at]) else { return Ok(Known::Nothing) };
        match (piece, piece.tail()) {
            (_, Some(tail)) if tail.index == index => Ok(Known::Entry(tail)),
            (Piece::Run(run), Some(tail)) if index < tail.index => {
                read_again(run, index).map(|(base, _)| Known::Entry(base))
            }
            (Piece::Gap(gap), _) if gap.last.is_none_or(|last| index <= last) => Ok(Known::InGap),
            _ => Ok(Known::Nothing),
        }
    }

    /// Removes all entries with an index of at least `from`.
    fn cut(&mut self, from: u64, read_again: &ReadAgain<'_>) -> Result<(), OpenError> {
        while self.pieces.last().is_some_and(|piece| piece.first() >= from) {
            if let Some(piece) = self.pieces.pop() {
                self.drop_piece(piece);
            }
        }

        match self.pieces.last_mut() {
            Some(Piece::Run(run)) if run.tail.index >= from => (run.tail, run.to) = read_again(run, from - 1)?,
            Some(Piece::Gap(gap)) if gap.last.is_none_or(|last| last >= from) => {
                gap.last = Some(from - 1);
                gap.after = None;
            }
            // The entry after this gap was just removed, so it cannot be used to verify the gap's
            // last entry.
            Some(Piece::Gap(gap)) if matches!(gap.after, Some(After::Entry(_))) => gap.after = None,
            _ => {}
        }
        Ok(())
    }
}

enum Known {
    Entry(LogBase),
    InGap,
    Nothing,
}

/// Checks that `before`, the last entry fetched for a missing range, matches `after`, the intact
/// data that follows the range.
pub(crate) fn leads_to(after: &After, before: &LogBase) -> Result<(), &'static str> {
    match after {
        After::Base(base) if base == before => Ok(()),
        After::Base(_) => Err("it is not the entry that the next segment continues"),
        After::Entry(head) => follows(before, head).map_err(|_| "the next entry does not continue it"),
    }
}
