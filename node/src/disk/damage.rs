//! Known damage in the log of a running node, and the queue by which readers report new damage to
//! the scrubber.

use graven_frame::Frame;
use graven_net::server::{DamagedRange, NodeState};
use graven_raft::Index;
use graven_wal::Damage;
use tokio::sync::mpsc;

/// Whether the node knows of damage in its log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LogHealth {
    pub(crate) state: NodeState,
    /// The first damaged range of log entries; `None` if no damage is known.
    pub(crate) range: Option<DamagedRange>,
}

impl LogHealth {
    pub(crate) fn whole() -> LogHealth {
        LogHealth { state: NodeState::Ok, range: None }
    }

    pub(crate) fn repairing(damage: &Damage) -> LogHealth {
        LogHealth { state: NodeState::Recovering, range: Some(range_of(damage)) }
    }
}

fn range_of(damage: &Damage) -> DamagedRange {
    DamagedRange {
        first: damage.first_index,
        last: Some(damage.last_index),
        segment: damage.segment.to_string(),
        from: damage.from,
        to: damage.to,
    }
}

/// Cuts `frames` off at the first frame that fails verification. Returns the intact frames, and the
/// log index of the damaged frame, if any.
pub(crate) fn intact(mut frames: Vec<Frame>) -> (Vec<Frame>, Option<Index>) {
    let Some(at) = frames.iter().position(|frame| frame.verify(None).is_err()) else { return (frames, None) };
    let index = Index(frames[at].header().index);
    frames.truncate(at);
    (frames, Some(index))
}

/// A channel on which readers report damaged log entries, by index. The receiver is the scrubber,
/// which repairs the entries.
#[derive(Debug, Clone)]
pub(crate) struct DamageReports(mpsc::Sender<Index>);

impl DamageReports {
    pub(crate) fn new() -> (DamageReports, mpsc::Receiver<Index>) {
        let (sender, receiver) = mpsc::channel(REPORTS_MAX);
        (DamageReports(sender), receiver)
    }

    /// Reports that log entry `index` cannot be read. If the queue is full, the report is
    /// discarded, and the scrubber finds the damage on its own.
    pub(crate) fn report(&self, index: Index) {
        let _ = self.0.try_send(index);
    }
}

/// Capacity of the queue of damage reports. Dropping reports is harmless, because a reader reports
/// the damage again at its next attempt.
const REPORTS_MAX: usize = 16;
