//! Per-client [quotas](crate::shares) for the table of idempotency keys.
//!
//! The leader counts the keys that it accepts. The counts are not replicated, so a new leader
//! starts every client at zero. That is harmless, because keys expire after five minutes.

use std::collections::{HashMap, VecDeque};

use super::idempotency_keys::{KEY_MS, KEYS_MAX};
use crate::effect::Rejection;
use crate::shares::Capacity;

const CAPACITY: Capacity = Capacity { limit: KEYS_MAX, of: "idempotency keys" };

/// The unexpired idempotency keys that this leader has accepted.
#[derive(Debug, Default)]
pub(crate) struct KeyShares {
    /// Timestamp and client of each idempotency key, oldest first; at most [`KEYS_MAX`].
    accepted: VecDeque<(u64, u64)>,
    by_client: HashMap<u64, usize>,
}

impl KeyShares {
    /// Checks that one more idempotency key is within the quota of `client`. `held` is the number
    /// of keys of all clients together.
    pub(crate) fn check(&mut self, client: u64, held: usize, now_ms: u64) -> Result<(), Rejection> {
        while self.accepted.front().is_some_and(|(at_ms, _)| at_ms + KEY_MS <= now_ms)
            && let Some((_, expired)) = self.accepted.pop_front()
        {
            let left = self.by_client.remove(&expired).unwrap_or(1) - 1;
            if left > 0 {
                self.by_client.insert(expired, left);
            }
        }

        let own = self.by_client.get(&client).copied().unwrap_or(0);
        if CAPACITY.allows(held + 1, own + 1) {
            Ok(())
        } else {
            Err(Rejection::KeyShareUsed { share: CAPACITY.share() as u64 })
        }
    }

    pub(crate) fn add(&mut self, client: u64, now_ms: u64) {
        self.accepted.push_back((now_ms, client));
        *self.by_client.entry(client).or_default() += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_quarter_of_the_keys_is_left_for_other_clients_until_keys_expire() {
        let (mut shares, scarce) = (KeyShares::default(), KEYS_MAX / 4 * 3);
        for held in 0..scarce {
            shares.check(1, held, 0).expect("the table has room");
            shares.add(1, 0);
        }
        assert!(shares.check(1, scarce, 0).is_err() && shares.check(2, scarce, 0).is_ok());
        assert!(shares.check(1, scarce, KEY_MS).is_ok());
    }
}
