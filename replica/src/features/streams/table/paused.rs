//! The expiry of streams during the pause after a restore.

use super::{ENDED_AT_ONCE, Streams};
use crate::features::retention::pause::{Pause, Rule};

impl Streams {
    /// Like [`Streams::ended`], but without the streams whose expiry is suspended. Takes time
    /// linear in the number of those.
    pub(crate) fn ended_despite(&self, pause: &Pause, now_ms: u64) -> Vec<u64> {
        let ended = self.summary.ending.iter().take_while(|(end, _)| *end <= now_ms).map(|(_, id)| *id);
        ended.filter(|id| !pause.suspends(*id, Rule::Expiry)).take(ENDED_AT_ONCE).collect()
    }

    /// The earliest expiry time of any stream that is later than `after_ms`.
    pub(crate) fn next_end_after(&self, after_ms: u64) -> Option<u64> {
        self.summary.ending.range_from(&(after_ms.saturating_add(1), 0)).next().map(|(end, _)| *end)
    }
}
