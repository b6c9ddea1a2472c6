//! Checks the calls of the key-value service for linearizability.
//!
//! Every answer has the key's version, which counts its writes. So each key is a log whose length
//! is its version, and the [checker of logs](crate::check::linearizability) decides.

use std::collections::{BTreeMap, BTreeSet};

use crate::check::linearizability::{History, Read};
use crate::check::{Checked, violated};

/// One request. No two puts have the same value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Call {
    pub(super) key: u64,
    pub(super) called: u64,
    pub(super) answered: u64,
    pub(super) result: CallResult,
}

/// What a request is known to have done. Refused requests and unanswered gets are left out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CallResult {
    Put { value: u64, version: u64 },
    UnknownPut { value: u64 },
    Get { value: u64, version: u64 },
}

impl Call {
    /// What remains of this call if the power was cut at `time`.
    pub(super) fn cut_at(self, time: u64) -> Option<Call> {
        match self.result {
            _ if self.answered < time => Some(self),
            CallResult::Put { value, .. } | CallResult::UnknownPut { value } => {
                Some(Call { result: CallResult::UnknownPut { value }, ..self })
            }
            CallResult::Get { .. } => None,
        }
    }
}

pub(super) fn check(calls: &[Call]) -> Checked {
    let keys: BTreeSet<u64> = calls.iter().map(|call| call.key).collect();
    keys.into_iter().try_for_each(|key| check_key(key, calls.iter().filter(|call| call.key == key)))
}

fn check_key<'a>(key: u64, calls: impl Iterator<Item = &'a Call>) -> Checked {
    let mut history = History::default();
    let mut seen = BTreeSet::new();
    let mut unplaced = BTreeMap::new();
    for &Call { called, answered, result, .. } in calls {
        if let CallResult::Put { value, .. } | CallResult::UnknownPut { value } = result {
            history.append_called((value, 0), called, 1);
            unplaced.insert(value, called);
        }
        match result {
            CallResult::Put { value, version } => {
                history.append_answered((value, 0), answered);
                seen.insert((version, value));
            }
            CallResult::Get { value, version } => {
                history.read(Read { called, answered, length: version });
                seen.extend((version > 0).then_some((version, value)));
            }
            CallResult::UnknownPut { .. } => {}
        }
    }

    for &(version, value) in &seen {
        if unplaced.remove(&value).is_none() {
            return violated("P8", format!("key {key} has the value {value} twice, or although no put wrote it"));
        }
        history.append_landed((value, 0), version - 1);
    }

    // Versions that nobody saw are due to puts without an answer. The earliest ones fit best.
    let mut unanswered = Vec::from_iter(unplaced);
    unanswered.sort_by_key(|(_, called)| *called);
    let versions: BTreeSet<u64> = seen.iter().map(|(version, _)| *version).collect();
    let unseen = (1..versions.last().copied().unwrap_or(0)).filter(|version| !versions.contains(version));
    for (version, (value, _)) in unseen.zip(unanswered) {
        history.append_landed((value, 0), version - 1);
    }
    history.check()
}

#[cfg(test)]
mod tests {
    use super::CallResult::{Get, Put, UnknownPut};
    use super::*;

    /// Whether calls of one key, one after the other, pass the check.
    fn passes(results: &[CallResult]) -> bool {
        let call = |(time, result): (u64, &CallResult)| Call { key: 0, called: time, answered: time, result: *result };
        check(&Vec::from_iter((0..).zip(results).map(call))).is_ok()
    }

    #[test]
    fn stale_reads_and_lost_or_repeated_puts_are_found() {
        let first = Put { value: 7, version: 1 };
        assert!(passes(&[first, UnknownPut { value: 8 }, Put { value: 9, version: 3 }, Get { value: 9, version: 3 }]));
        assert!(passes(&[first, UnknownPut { value: 8 }, Get { value: 7, version: 1 }, Get { value: 8, version: 2 }]));

        assert!(!passes(&[first, Get { value: 0, version: 0 }]), "stale");
        assert!(!passes(&[first, Put { value: 8, version: 1 }]), "lost");
        assert!(!passes(&[first, Get { value: 7, version: 2 }]), "repeated");
        assert!(!passes(&[first, Put { value: 8, version: 3 }]), "repeated, and overwritten");
        assert!(!passes(&[first, Get { value: 5, version: 2 }]), "refused, but stored");
    }
}
