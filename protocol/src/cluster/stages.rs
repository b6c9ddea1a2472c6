//! Latency histograms for the [`Stage`]s of an append.

use serde::{Deserialize, Serialize};

/// A stage in the processing of an append. Each stage's latency is measured in microseconds, with
/// one sample per record.
///
/// [`Queue`](Stage::Queue), [`Commit`](Stage::Commit) and [`Answer`](Stage::Answer) are
/// consecutive, and add up to the time that an append spends in the leader. The other stages are
/// parts of `Commit`. The followers' stages run concurrently with the leader's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Stage {
    /// Leader: time from receiving an append until the log entry that contains it is complete
    /// (sealed). The append waits for the Raft thread, then for the previous disk write. Sampled
    /// for every eighth append.
    Queue = 0,
    /// Leader: time from completing (sealing) a log entry until the Raft thread learns that the
    /// entry is durable on a majority.
    Commit = 1,
    /// Leader: time from the commit until the Raft thread has passed the acknowledgements to the
    /// thread that sends them to clients.
    Answer = 2,
    /// Leader: time from completing (sealing) a log entry until the log writer thread receives the
    /// entry. Meanwhile the Raft thread computes the entry's header, and may do other work.
    HandOver = 3,
    /// Any node: time that a log entry waits in the log writer thread before the write to disk
    /// starts.
    LogWait = 4,
    /// Any node: writing an entry to the log file, and syncing it.
    Log = 5,
    /// Any node: time from the end of an fsync until the Raft thread is told about it.
    Report = 6,
    /// Leader: time from completing (sealing) a log entry until a follower acknowledges the entry,
    /// one sample per follower. Includes the network round trip and the follower's disk write.
    Follower = 7,
}

impl Stage {
    /// All stages, in the order of their histograms in [`StageTimes`].
    pub const ALL: [Stage; 8] = [
        Stage::Queue,
        Stage::Commit,
        Stage::Answer,
        Stage::HandOver,
        Stage::LogWait,
        Stage::Log,
        Stage::Report,
        Stage::Follower,
    ];

    /// The stage's name in snake case, as printed in JSON and in tables.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Stage::Queue => "queue",
            Stage::Commit => "commit",
            Stage::Answer => "answer",
            Stage::HandOver => "hand_over",
            Stage::LogWait => "log_wait",
            Stage::Log => "log",
            Stage::Report => "report",
            Stage::Follower => "follower",
        }
    }
}

/// Latency histograms of one node since its start. For an interval, subtract two readings with
/// [`StageTimes::since`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct StageTimes {
    /// One histogram per stage, indexed by [`Stage`]. A node of another version may send fewer or
    /// more histograms.
    pub spreads: Vec<LatencyHistogram>,
}

impl StageTimes {
    /// The histogram of `stage`; empty if the node did not send it.
    #[must_use]
    pub fn of(&self, stage: Stage) -> LatencyHistogram {
        self.spreads.get(stage as usize).cloned().unwrap_or_default()
    }

    /// The latencies recorded since `earlier`, which must be a reading from the same process of the
    /// same node.
    #[must_use]
    pub fn since(&self, earlier: &StageTimes) -> StageTimes {
        let nothing = LatencyHistogram::default();
        let before = earlier.spreads.iter().chain(std::iter::repeat(&nothing));
        StageTimes { spreads: self.spreads.iter().zip(before).map(|(now, before)| now.since(before)).collect() }
    }
}

/// A histogram of latencies. Each bucket is at most 6 % as wide as the latencies that it counts.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LatencyHistogram {
    /// Sum of all latencies, in microseconds.
    pub sum_us: u64,
    /// Index and count of each non-empty bucket, in ascending order.
    pub counts: Vec<(u16, u64)>,
}

/// Number of buckets in a [`LatencyHistogram`]. The last one counts all latencies of 18 minutes or
/// more.
pub const BUCKETS: usize = 432;
/// Latencies below this limit get one histogram bucket per microsecond. Larger ones get 16 buckets
/// per power of two.
const EXACT_US: u64 = 32;

/// The index of the histogram bucket for `us` microseconds; always less than [`BUCKETS`].
#[must_use]
pub fn bucket_of(us: u64) -> usize {
    if us < EXACT_US {
        return us as usize;
    }
    let power = us.ilog2();
    let bucket = EXACT_US as usize + (power as usize - 5) * 16 + (us >> (power - 4) & 15) as usize;
    bucket.min(BUCKETS - 1)
}

/// The midpoint of a bucket, in microseconds.
fn middle_us(bucket: u16) -> u64 {
    let bucket = u64::from(bucket);
    if bucket < EXACT_US {
        return bucket;
    }
    // Capped so that the shift cannot overflow: a node of another version may send any bucket
    // index.
    let power = ((bucket - EXACT_US) / 16).min(50);
    let width = 2 << power;
    (16 + (bucket - EXACT_US) % 16) * width + width / 2
}

impl LatencyHistogram {
    /// Number of recorded latencies, over all buckets.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.counts.iter().map(|(_, count)| count).sum()
    }

    /// The mean in microseconds; 0 for an empty histogram.
    #[must_use]
    pub fn mean_us(&self) -> f64 {
        self.sum_us as f64 / self.count().max(1) as f64
    }

    /// The latency in microseconds at a quantile; 0 for an empty histogram. `part` is the quantile
    /// as a fraction, for example 0.99.
    #[must_use]
    pub fn quantile_us(&self, part: f64) -> u64 {
        let wanted = (self.count() as f64 * part).ceil().max(1.0) as u64;
        let mut passed = 0;
        for (bucket, count) in &self.counts {
            passed += count;
            if passed >= wanted {
                return middle_us(*bucket);
            }
        }
        0
    }

    /// Merges `other` into this histogram.
    pub fn add(&mut self, other: &LatencyHistogram) {
        self.sum_us += other.sum_us;
        for (bucket, count) in &other.counts {
            match self.counts.binary_search_by_key(bucket, |(bucket, _)| *bucket) {
                Ok(at) => self.counts[at].1 += count,
                Err(at) => self.counts.insert(at, (*bucket, *count)),
            }
        }
    }

    fn since(&self, earlier: &LatencyHistogram) -> LatencyHistogram {
        let before = |bucket: &u16| {
            let at = earlier.counts.binary_search_by_key(bucket, |(bucket, _)| *bucket);
            at.map_or(0, |at| earlier.counts[at].1)
        };
        let since = |(bucket, count): &(u16, u64)| (*bucket, count.saturating_sub(before(bucket)));
        LatencyHistogram {
            sum_us: self.sum_us.saturating_sub(earlier.sum_us),
            counts: self.counts.iter().map(since).filter(|(_, count)| *count > 0).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spread(durations: impl IntoIterator<Item = u64>) -> LatencyHistogram {
        let mut all = LatencyHistogram::default();
        for us in durations {
            all.add(&LatencyHistogram { sum_us: us, counts: vec![(bucket_of(us) as u16, 1)] });
        }
        all
    }

    #[test]
    fn a_bucket_is_accurate_to_a_thirtieth() {
        let mut last = 0;
        for us in (0..1 << 14).chain((14..30).flat_map(|power| [(1 << power) - 1, 1 << power, (1 << power) * 5 / 4])) {
            let bucket = bucket_of(us);
            assert!(bucket >= last, "{us} us: bucket {bucket} after {last}");
            last = bucket;
            let midpoint = middle_us(bucket as u16);
            assert!(midpoint.abs_diff(us) * 30 <= us, "{us} us are reported as {midpoint}");
        }
        assert_eq!((bucket_of((1 << 30) - 1), bucket_of(u64::MAX)), (BUCKETS - 1, BUCKETS - 1));
    }

    #[test]
    fn the_difference_of_two_readings_has_the_latencies_between_them() {
        let (before, between) = (spread([3, 70, 70, 900]), spread([3, 5, 70, 100_000]));
        let mut after = before.clone();
        after.add(&between);
        let (before, after) = (StageTimes { spreads: vec![before] }, StageTimes { spreads: vec![after] });
        assert_eq!(after.since(&before).of(Stage::Queue), between);
        assert_eq!(after.since(&before).of(Stage::Follower), LatencyHistogram::default());
    }

    #[test]
    fn quantiles_are_those_of_the_durations() {
        let all = spread(1..=1000);
        assert_eq!((all.count(), all.mean_us()), (1000, 500.5));
        assert!(all.quantile_us(0.5).abs_diff(500) <= 17, "{}", all.quantile_us(0.5));
        assert!(all.quantile_us(0.99).abs_diff(990) <= 33, "{}", all.quantile_us(0.99));
        assert_eq!(LatencyHistogram::default().quantile_us(0.5), 0);
    }
}
