//! Decides when the archive thread surveys the log, that is, scans it for something to archive.

use std::time::{Duration, Instant};

/// The pause after a survey of the log that finds nothing to archive, as a multiple of that
/// survey's duration.
const SURVEY_REST: u32 = 50;
/// Maximum pause between two surveys of the log. Without it, one stall of the disk or the host
/// would suspend archiving for [`SURVEY_REST`] times as long.
const SURVEY_REST_MAX: Duration = Duration::from_secs(30);
/// The pause after a scan of the log, as a multiple of the scan's duration, while a node is running
/// out of disk space or after archiving has failed. It is much smaller than [`SURVEY_REST`],
/// because appends may be refused until archiving frees space.
const URGENT_REST: u32 = 3;
/// Upper limit for the pause between two scans of the log while archiving is urgent. The pause is
/// `URGENT_REST` times the last scan's duration, and a stalled disk or host can make that very
/// long.
const URGENT_REST_MAX: Duration = Duration::from_secs(5);

/// How long to wait before the next background scan of the log, if the last one took `duration`.
pub(super) fn rest_after(duration: Duration) -> Duration {
    (duration * SURVEY_REST).min(SURVEY_REST_MAX)
}

/// The result of one scan of the log for something to archive.
#[derive(Debug, Clone, Copy)]
pub(super) struct Survey {
    pub(super) began: Instant,
    pub(super) ended: Instant,
    /// Whether the archive changed, or the archiver has more work to do.
    pub(super) is_busy: bool,
    /// Whether a node is running out of disk space.
    pub(super) has_disk_pressure: bool,
    pub(super) has_failed: bool,
}

/// Decides when to scan the log for something to archive. Only the previous scan affects the time.
#[derive(Debug)]
pub(super) struct SurveySchedule {
    next: Instant,
    has_disk_pressure: bool,
}

impl SurveySchedule {
    pub(super) fn new(now: Instant) -> SurveySchedule {
        SurveySchedule { next: now, has_disk_pressure: false }
    }

    /// Whether the last survey found that a node is running out of disk space.
    pub(super) fn has_disk_pressure(&self) -> bool {
        self.has_disk_pressure
    }

    /// Whether a survey should run now. If the node refuses appends (`is_refusing`), a survey is
    /// due at once, unless the last survey already found that disk space is running out.
    pub(super) fn is_due(&self, now: Instant, is_refusing: bool) -> bool {
        now >= self.next || (is_refusing && !self.has_disk_pressure)
    }

    pub(super) fn record(&mut self, survey: Survey) {
        let duration = survey.ended - survey.began;
        let rest = if survey.is_busy {
            Duration::ZERO
        } else if survey.has_disk_pressure || survey.has_failed {
            (duration * URGENT_REST).min(URGENT_REST_MAX)
        } else {
            rest_after(duration)
        };

        self.next = survey.ended + rest;
        self.has_disk_pressure = survey.has_disk_pressure;
    }

    pub(super) fn end_rest(&mut self, now: Instant) {
        self.next = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `Survey` values with every combination of flags, and with several durations.
    fn all_surveys(began: Instant) -> impl Iterator<Item = Survey> {
        [1, 1_000, 60_000].into_iter().flat_map(move |ms| {
            (0..8).map(move |flags| Survey {
                began,
                ended: began + Duration::from_millis(ms),
                is_busy: flags & 1 != 0,
                has_disk_pressure: flags & 2 != 0,
                has_failed: flags & 4 != 0,
            })
        })
    }

    #[test]
    fn refused_appends_get_a_survey_soon_after_any_earlier_surveys() {
        for first in all_surveys(Instant::now()) {
            for second in all_surveys(first.ended) {
                let mut schedule = SurveySchedule::new(first.began);
                schedule.record(first);
                schedule.record(second);
                assert!(schedule.is_due(second.ended + URGENT_REST_MAX, true), "{first:?}, then {second:?}");
            }
        }
    }

    #[test]
    fn a_survey_that_has_stalled_does_not_suspend_archiving() {
        for survey in all_surveys(Instant::now()) {
            let mut schedule = SurveySchedule::new(survey.began);
            schedule.record(survey);
            assert!(schedule.is_due(survey.ended + SURVEY_REST_MAX, false), "{survey:?}");
        }
    }

    #[test]
    fn only_a_survey_that_finds_no_work_is_followed_by_a_rest() {
        for survey in all_surveys(Instant::now()) {
            let mut schedule = SurveySchedule::new(survey.began);
            schedule.record(survey);
            assert_eq!(schedule.is_due(survey.ended, false), survey.is_busy, "{survey:?}");
        }
    }
}
