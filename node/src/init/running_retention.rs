//! The retention of a cluster's running members, which a new node takes over.
//!
//! A leader deletes records on all nodes by its own settings. The administrator's copy of those
//! settings may be outdated, so a new node gets the limits that the members report.

use std::collections::BTreeMap;

use super::Setting;
use crate::config::show_size;

const BYTES: &str = "retention.bytes";
const AGE: &str = "retention.age";
const ARCHIVE_AFTER: &str = "archive.after";
const BUCKET_KEEP: &str = "bucket.keep";

/// For each setting by which a leader deletes data, the most generous value of any running member.
#[derive(Debug, Default)]
pub struct RunningRetention {
    limits: BTreeMap<&'static str, Limit>,
}

/// A greater limit keeps more.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Limit {
    Bytes(u64),
    Millis(u64),
    Unlimited,
}

impl RunningRetention {
    /// Adds the status field `shared_settings` of one member.
    pub fn add(&mut self, shared_settings: &str) {
        let reported = BTreeMap::from_iter(shared_settings.split(' ').filter_map(|pair| pair.split_once('=')));
        for key in [BYTES, AGE, ARCHIVE_AFTER, BUCKET_KEEP] {
            let Some(limit) = reported.get(key).and_then(|value| Limit::parse(value)) else { continue };
            let has_no_bucket = key == BUCKET_KEEP && limit == Limit::Unlimited;
            if !has_no_bucket {
                self.limits.entry(key).and_modify(|known| *known = limit.max(*known)).or_insert(limit);
            }
        }
    }

    /// The settings in which `self` would keep less than `other`.
    pub fn shorter_than(&self, other: &RunningRetention) -> Vec<&'static str> {
        let is_shorter = |key| other.limits.get(key).is_some_and(|limit| self.limits[key] < *limit);
        self.limits.keys().copied().filter(|key| is_shorter(*key)).collect()
    }

    /// Replaces the limits in `settings`, which were copied from a file.
    pub(super) fn apply(&self, settings: &mut Vec<Setting>) {
        for (&key, &limit) in &self.limits {
            if key == BUCKET_KEEP && !settings.iter().any(|setting| setting.key == "bucket.url") {
                continue;
            }

            settings.retain(|setting| setting.key != key);
            let value = match limit {
                Limit::Bytes(bytes) => show_size(bytes),
                Limit::Millis(millis) => show_millis(millis),
                Limit::Unlimited if key == ARCHIVE_AFTER => "never".to_owned(),
                Limit::Unlimited => continue,
            };
            settings.push(Setting { key: key.to_owned(), value: value.into() });
        }

        // A share is valid only together with an age.
        if self.limits.get(AGE) == Some(&Limit::Unlimited) {
            settings.retain(|setting| setting.key != "retention.share");
        }
    }
}

impl Limit {
    /// Parses a reported value: `none`, `1048576` or `1.5s`.
    fn parse(text: &str) -> Option<Limit> {
        if text == "none" {
            return Some(Limit::Unlimited);
        }

        match text.strip_suffix('s') {
            Some(seconds) => Some(Limit::Millis((seconds.parse::<f64>().ok()? * 1000.0).round() as u64)),
            None => text.parse().ok().map(Limit::Bytes),
        }
    }
}

/// Formats a duration with the largest unit that needs no fraction.
fn show_millis(millis: u64) -> String {
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1000, "s")];
    let (unit_ms, unit) = units.into_iter().find(|(unit_ms, _)| millis.is_multiple_of(*unit_ms)).unwrap_or((1, "ms"));
    format!("{}{unit}", millis / unit_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_with_a_bucket_gets_the_longest_time_that_any_bucket_keeps() {
        let mut running = RunningRetention::default();
        for member in ["bucket.keep=3600s", "bucket.keep=2592000s", "bucket.keep=none"] {
            running.add(member);
        }

        let mut settings = Vec::new();
        running.apply(&mut settings);
        assert!(settings.is_empty());

        settings.extend(["bucket.keep=1d", "bucket.url=s3://logs"].map(|text| Setting::parse(text).expect("good")));
        running.apply(&mut settings);
        let values = Vec::from_iter(settings.iter().filter_map(|setting| setting.value.as_str()));
        assert_eq!(values, ["s3://logs", "30d"]);
    }
}
