//! The scrubber of a running node, after `node/src/threads/scrub.rs` of the daemon. It reads the
//! sealed segments in steps and repairs damaged ones with frames of other nodes. During a repair
//! the node accepts entries but does not vote. Readers report damage too.
//!
//! It shares the rule for voting, [`Abstention`], with the daemon. It differs in two ways: its
//! times are shorter, and a node restarts if a segment can be repaired only while the log is
//! closed.

use std::collections::BTreeMap;
use std::time::Duration;

use graven_raft::Tick;
use graven_replica::disk::abstention::{Abstention, Unrepaired};
use graven_wal::repair::{self, RepairError, RepairStep, SegmentRepair};
use graven_wal::sim::SimDisk;
use graven_wal::{ScrubError, ScrubPosition, SegmentId};

use crate::check::Checked;
use crate::cluster::{Cluster, Event};

const STEP_BYTES: u64 = 8 << 10;
/// Delay before a failed repair is retried.
const AGAIN_US: u64 = 20_000;
/// How long damage keeps a node from voting: long enough to reach other nodes.
const ABSTAIN_MAX: Duration = Duration::from_secs(3);
/// Time without a successful repair after which the node is restarted.
const RESTART_US: u64 = 400_000;

/// State of the scrubber of one process.
#[derive(Default)]
pub(crate) struct Scrub {
    position: ScrubPosition,
    /// Start of the current pass.
    began_us: u64,
    /// Start of the last pass that found no damage.
    clean_from_us: Option<u64>,
    /// Whether the current pass has found no damage so far.
    clean: bool,
    broken: BTreeMap<SegmentId, Broken>,
    mender: Option<(SegmentId, SegmentRepair<SimDisk>)>,
    abstention: Abstention,
}

#[derive(Clone, Copy)]
struct Broken {
    state: Unrepaired,
    again_us: u64,
}

impl Scrub {
    /// Whether a pass that began after `since_us` found no damage.
    pub(crate) fn is_clean_since(&self, since_us: u64) -> bool {
        self.broken.is_empty() && self.clean_from_us.is_some_and(|from| from > since_us)
    }

    /// Notes that `segment` is damaged.
    pub(crate) fn found(&mut self, segment: SegmentId, now_us: u64) {
        self.clean = false;
        let state = Unrepaired { since: Tick(now_us), is_hopeless: false };
        self.broken.entry(segment).or_insert(Broken { state, again_us: now_us });
    }
}

impl Cluster {
    /// Handles damage that a reader found in entry `index` of `node`.
    pub(crate) fn suspect(&mut self, node: u64, index: u64) {
        let now_us = self.now_us;
        if let Some(process) = &mut self.node_mut(node).process
            && let Some(segment) = process.reader.segment_of(index)
        {
            process.scrub.found(segment, now_us);
        }
    }

    /// Runs one step of the scrubber.
    pub(crate) fn on_scrub(&mut self, node: u64, life: u64) -> Checked {
        let now_us = self.now_us;
        let hangs_until = self.node(node).hangs_until;
        if now_us < hangs_until {
            self.schedule(hangs_until, Event::Scrub { node, life });
            return Ok(());
        }
        let Some(process) = self.node_mut(node).alive(life) else { return Ok(()) };
        let mending = process.scrub.mender.take();
        let doomed = process.doomed.filter(|_| mending.is_some());
        if let Some(power) = doomed {
            self.crash(node, power);
            return Ok(());
        }
        let due = process.scrub.broken.iter().rfind(|(_, broken)| broken.again_us <= now_us).map(|(id, _)| *id);
        let done = match (mending, due) {
            (Some((segment, mender)), _) => self.go_on_mending(node, segment, mender),
            (None, Some(segment)) => match process.wal.repair_segment(segment) {
                Ok(mender) => {
                    process.scrub.mender = Some((segment, mender));
                    Ok(())
                }
                Err(error) => Err((segment, error)),
            },
            (None, None) => {
                self.scrub_step(node);
                Ok(())
            }
        };
        if let Err((segment, error)) = done {
            self.on_unmended(node, segment, &error);
        }
        let busy = self.node_mut(node).alive(life).is_some_and(|process| process.scrub.mender.is_some());
        let (low, high) = if busy { (100, 2_000) } else { (500, 4_000) };
        self.after(low, high, Event::Scrub { node, life });
        self.tell_damage(node, life)
    }

    fn scrub_step(&mut self, node: u64) {
        if self.is_scrub_paused {
            return;
        }
        let now_us = self.now_us;
        let Some(process) = &mut self.node_mut(node).process else { return };
        let scrub = &mut process.scrub;
        match process.reader.scrub(scrub.position, STEP_BYTES) {
            Ok(step) => {
                scrub.position = step.next.unwrap_or_default();
                if step.next.is_none() {
                    if scrub.clean {
                        scrub.clean_from_us = Some(scrub.began_us);
                    }
                    (scrub.clean, scrub.began_us) = (true, now_us);
                }
            }
            Err(ScrubError::Damaged { damage, skip }) => {
                scrub.position = skip;
                scrub.found(damage.segment, now_us);
                self.stats.scrubbed += 1;
                self.trace.line(now_us, format_args!("n{node} finds while it runs: {damage}"));
            }
            // The log thread handles disk errors.
            Err(_) => scrub.clean = false,
        }
    }

    fn go_on_mending(
        &mut self,
        node: u64,
        segment: SegmentId,
        mut mender: SegmentRepair<SimDisk>,
    ) -> Result<(), (SegmentId, RepairError)> {
        let now_us = self.now_us;
        let at = |error| (segment, error);
        match mender.step().map_err(at)? {
            RepairStep::More => {}
            RepairStep::Wants { first, last } => {
                let (mut moved, mut answered) = (false, 0);
                for peer in self.peers_of(node) {
                    let Some(frames) = self.give_frames(peer, node, (first, last)) else { continue };
                    answered += 1;
                    match mender.fill(&frames) {
                        Ok(filled) if filled.done || filled.next > first => moved = true,
                        Ok(_) => continue,
                        Err(error @ RepairError::Refused { .. }) => {
                            self.trace.line(now_us, format_args!("n{peer}: {error}"));
                            continue;
                        }
                        Err(error) => return Err(at(error)),
                    }
                    break;
                }
                if !moved {
                    self.trace.line(now_us, format_args!("n{node} gets nothing of {first}..={last}"));
                    let hopeless = answered == self.nodes.len() - 1;
                    self.put_off(node, segment, hopeless);
                    return Ok(());
                }
            }
            RepairStep::Ready => {
                let Some(process) = &mut self.node_mut(node).process else { return Ok(()) };
                match process.wal.finish_segment_repair(mender) {
                    Ok(_) => {}
                    Err(RepairError::Io { .. }) => {
                        // The replacement of the file may be durable or not, and the log is closed.
                        let power = self.rng.chance(500);
                        self.crash(node, power);
                        return Ok(());
                    }
                    Err(error) => return Err(at(error)),
                }
                process.scrub.broken.remove(&segment);
                self.stats.scrub_mended += 1;
                self.trace.line(now_us, format_args!("n{node} mended segment {segment} while it ran"));
                return Ok(());
            }
        }
        if let Some(process) = &mut self.node_mut(node).process {
            process.scrub.mender = Some((segment, mender));
        }
        Ok(())
    }

    /// Handles a failed repair.
    fn on_unmended(&mut self, node: u64, segment: SegmentId, error: &RepairError) {
        self.trace.line(self.now_us, format_args!("n{node} does not mend segment {segment}: {error}"));
        match error {
            RepairError::Whole { .. } | RepairError::Gone { .. } => {
                if let Some(process) = &mut self.node_mut(node).process {
                    process.scrub.broken.remove(&segment);
                }
            }
            _ => self.put_off(node, segment, false),
        }
    }

    /// Postpones the repair of a segment. After some time the node is restarted: it may then delete
    /// entries that the others have deleted.
    fn put_off(&mut self, node: u64, segment: SegmentId, hopeless: bool) {
        let now_us = self.now_us;
        let Some(process) = &mut self.node_mut(node).process else { return };
        let Some(broken) = process.scrub.broken.get_mut(&segment) else { return };
        broken.again_us = now_us + AGAIN_US;
        broken.state.is_hopeless = hopeless;
        if Tick(now_us) >= broken.state.since.after(RESTART_US) {
            let asked = repair::request_at_start(process.wal.disk());
            self.crash(node, asked.is_err());
        }
    }

    /// Tells the replica whether damage keeps it from voting.
    fn tell_damage(&mut self, node: u64, life: u64) -> Checked {
        let now_us = self.now_us;
        let Some(process) = self.node_mut(node).alive(life) else { return Ok(()) };
        let segments = process.scrub.broken.values().map(|broken| broken.state);
        let Some(abstains) = process.scrub.abstention.update(Tick(now_us), ABSTAIN_MAX, segments) else {
            return Ok(());
        };
        self.input_of(node, life, |replica, now| replica.note_damage(now, abstains))
    }
}
