//! Whether the embedded state machine applies the log, for `/readyz`, `status` and `doctor`.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use graven_net::lock::lock;

/// A machine counts as stuck if its thread makes no progress for this long. An idle thread notes
/// progress once a second.
const STUCK_AFTER: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct MachineHealth {
    /// What the machine's thread has last noted; `None` on a node without a machine.
    activity: Mutex<Option<Activity>>,
    /// Why the last snapshot could not be written.
    snapshot_error: Mutex<Option<String>>,
}

#[derive(Debug)]
pub(crate) enum Activity {
    /// The thread was between two calls of the program's code at this time.
    Applying(Instant),
    /// The machine has no usable state yet. The text says what it does or waits for.
    Restoring(String),
    Failed(String),
}

pub(crate) struct MachineProblem {
    /// `restoring`, `stuck`, `failed` or `unsaved`.
    pub(crate) state: &'static str,
    pub(crate) cause: String,
}

impl MachineHealth {
    pub(crate) fn note(&self, activity: Activity) {
        *lock(&self.activity) = Some(activity);
    }

    pub(crate) fn note_progress(&self) {
        self.note(Activity::Applying(Instant::now()));
    }

    /// Records why the last snapshot was not written; `None` if it was.
    pub(crate) fn note_snapshot(&self, problem: Option<String>) {
        *lock(&self.snapshot_error) = problem;
    }

    /// Like [`MachineHealth::problem`], but includes a problem that leaves the machine working.
    pub(crate) fn finding(&self) -> Option<MachineProblem> {
        self.problem().or_else(|| {
            let cause = format!("the state machine cannot write a snapshot: {}", lock(&self.snapshot_error).as_ref()?);
            Some(MachineProblem { state: "unsaved", cause })
        })
    }

    /// Why the machine does not apply the log.
    pub(crate) fn problem(&self) -> Option<MachineProblem> {
        let (state, cause) = match lock(&self.activity).as_ref()? {
            Activity::Applying(at) if at.elapsed() < STUCK_AFTER => return None,
            Activity::Applying(at) => {
                ("stuck", format!("has not returned from a call for {} s", at.elapsed().as_secs()))
            }
            Activity::Restoring(step) => ("restoring", step.clone()),
            Activity::Failed(cause) => ("failed", format!("failed: {cause}")),
        };
        Some(MachineProblem { state, cause: format!("the state machine {cause}") })
    }
}
