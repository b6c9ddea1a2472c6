//! Schedules benchmark operations at a constant rate.

use std::time::{Duration, Instant};

use crate::error::CliResult;

/// Invokes `call` at a constant rate of `rate` times per second, from `begin` until `end`. Blocks
/// the thread.
///
/// `call` receives a sequence number and the time from which to measure latency. That time is
/// normally the scheduled time, so a delay caused by an earlier call counts as latency. If this
/// thread overslept, the wake-up time is passed instead.
pub(super) fn pace(
    rate: u64,
    begin: Instant,
    end: Instant,
    mut call: impl FnMut(u64, Instant) -> CliResult,
) -> CliResult {
    let mut awake = begin;
    for number in 0_u64.. {
        let due = begin + Duration::from_secs_f64(number as f64 / rate as f64);
        if due >= end {
            break;
        }
        if let Some(early) = due.checked_duration_since(Instant::now()) {
            // Sleeps the thread: Tokio's timers have a resolution of a millisecond, which is too
            // coarse for high rates.
            std::thread::sleep(early);
            awake = Instant::now();
        }
        call(number, due.max(awake))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_calls_are_made_and_none_too_early() {
        let begin = Instant::now();
        let mut calls = Vec::new();
        let end = begin + Duration::from_millis(20);
        let paced = pace(1000, begin, end, |number, at| {
            assert!(at <= Instant::now() && at >= begin + Duration::from_millis(number));
            calls.push(number);
            Ok(())
        });
        paced.expect("no call failed");
        assert!(calls.into_iter().eq(0..20));
    }
}
