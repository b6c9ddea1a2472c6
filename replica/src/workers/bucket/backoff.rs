//! Exponential backoff for each of several jobs, so that a failing job does not delay the others.

use std::collections::BTreeMap;

use super::uploader::Settings;

/// Upper limit of a job's first pause, which is otherwise an eighth of the upload interval.
const FIRST_PAUSE_MS_MAX: u64 = 1000;

/// The jobs that are waiting for another attempt.
#[derive(Debug)]
pub(super) struct JobPauses<J> {
    pauses: BTreeMap<J, Pause>,
}

#[derive(Debug)]
struct Pause {
    length_ms: u64,
    until_ms: u64,
}

impl<J> Default for JobPauses<J> {
    fn default() -> Self {
        JobPauses { pauses: BTreeMap::new() }
    }
}

impl<J: Ord> JobPauses<J> {
    /// The time from which `job` may be tried; 0 if it was never postponed.
    pub(super) fn due_ms(&self, job: &J) -> u64 {
        self.pauses.get(job).map_or(0, |pause| pause.until_ms)
    }

    /// Postpones `job` by twice its previous delay. The delay is capped at `max_ms`.
    pub(super) fn postpone(&mut self, job: J, now_ms: u64, settings: &Settings, max_ms: u64) {
        let first_ms = (settings.every_ms / 8).clamp(1, FIRST_PAUSE_MS_MAX);
        let length_ms = self.pauses.get(&job).map_or(first_ms, |pause| 2 * pause.length_ms).min(max_ms);
        self.pauses.insert(job, Pause { length_ms, until_ms: now_ms + length_ms });
    }

    pub(super) fn retain(&mut self, is_open: impl Fn(&J) -> bool) {
        self.pauses.retain(|job, _| is_open(job));
    }
}
