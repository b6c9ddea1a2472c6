//! One direction of a link: a drop-tail queue, a wire, and random faults.

use std::time::{Duration, Instant};

use rand::RngExt;
use rand::rngs::StdRng;

#[derive(Debug, Clone, Default)]
pub(crate) struct Link {
    round_trip: Duration,
    megabits: Option<f64>,
    loss_percent: f64,
    reorder_percent: f64,
    /// Larger packets are dropped without an ICMP message.
    mtu: Option<usize>,
    /// When the last queued packet has left the queue.
    busy_until: Option<Instant>,
}

impl Link {
    pub(crate) fn parse<'a>(properties: impl Iterator<Item = &'a str>) -> Result<Link, String> {
        let mut link = Link::default();

        for property in properties {
            let invalid = || format!("has the invalid property {property}");
            let (name, value) = property.split_once('=').ok_or_else(invalid)?;
            let value: f64 = value.parse().ok().filter(|value| (0.0..1e6).contains(value)).ok_or_else(invalid)?;

            match name {
                "round_trip_ms" => link.round_trip = Duration::from_secs_f64(value / 1e3),
                "megabits" if value >= 0.001 => link.megabits = Some(value),
                "loss_percent" if value <= 100.0 => link.loss_percent = value,
                "reorder_percent" if value <= 100.0 => link.reorder_percent = value,
                "mtu" => link.mtu = Some(value as usize),
                _ => return Err(invalid()),
            }
        }
        Ok(link)
    }

    /// The arrival time of a packet of `bytes` that is sent `now`; `None` if it is lost.
    pub(crate) fn send(&mut self, now: Instant, bytes: usize, rng: &mut StdRng) -> Option<Instant> {
        let begins = self.busy_until.map_or(now, |busy_until| busy_until.max(now));
        let is_queue_full = begins - now > self.round_trip.max(QUEUE_MIN);
        if is_queue_full || self.mtu.is_some_and(|mtu| bytes > mtu) || rng.random_bool(self.loss_percent / 100.0) {
            return None;
        }

        let seconds = self.megabits.map_or(0.0, |megabits| 8.0 * bytes as f64 / (megabits * 1e6));
        let sent = *self.busy_until.insert(begins + Duration::from_secs_f64(seconds));

        let detour = if rng.random_bool(self.reorder_percent / 100.0) { REORDERED_BY } else { Duration::ZERO };
        Some(sent + self.round_trip / 2 + detour)
    }
}

/// A queue holds the packets of one round trip, and at least of this time.
const QUEUE_MIN: Duration = Duration::from_millis(20);
const REORDERED_BY: Duration = Duration::from_millis(2);

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    /// The travel times in milliseconds of those of 1,000 simultaneous packets that arrive.
    fn burst(properties: &str) -> Vec<u128> {
        let mut link = Link::parse(properties.split(' ')).expect("valid");
        let mut rng = StdRng::seed_from_u64(1);
        let now = Instant::now();
        (0..1000).filter_map(|_| link.send(now, 1000, &mut rng)).map(|arrival| (arrival - now).as_millis()).collect()
    }

    #[test]
    fn a_link_paces_packets_and_drops_those_beyond_its_queue() {
        assert_eq!(burst("round_trip_ms=80 megabits=8"), Vec::from_iter(41..=121));
    }

    #[test]
    fn a_link_loses_and_reorders_its_share_of_the_packets() {
        assert!((850..950).contains(&burst("loss_percent=10").len()));
        assert!((50..150).contains(&burst("reorder_percent=10").iter().filter(|ms| **ms == 2).count()));
        assert!(burst("mtu=999").is_empty());
    }
}
