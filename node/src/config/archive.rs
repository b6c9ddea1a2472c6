//! The settings of automatic archiving.

use std::time::Duration;

use serde::Deserialize;

use super::{InvalidValue, Size, parse_duration, show_size};

/// The `[archive]` settings. They decide when the leader moves old, undeleted records from the log
/// into compressed files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct ArchiveSection {
    /// Records older than this age are archived. With `None`, records are archived only to reclaim
    /// the disk space of deleted records.
    pub after: Option<Duration>,
    /// While the unarchived part of the log is larger than this size, records are archived even if
    /// they are younger than `after`.
    pub log_bytes: u64,
    /// How many bytes of the newest archive files stay on the local disk after their upload to the
    /// bucket. With `None`, all files stay.
    pub local_bytes: Option<u64>,
    /// The lowest `max.compaction.lag.ms` that restricted callers may set.
    pub compaction_floor: Option<Duration>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct RawArchive {
    after: String,
    log_bytes: Size,
    local_bytes: Option<toml::Value>,
    compaction_floor: Option<String>,
}

impl Default for RawArchive {
    fn default() -> RawArchive {
        RawArchive { after: "2d".to_owned(), log_bytes: Size(16 << 30), local_bytes: None, compaction_floor: None }
    }
}

impl RawArchive {
    /// Validates the section.
    pub(super) fn checked(self, has_bucket: bool) -> Result<ArchiveSection, InvalidValue> {
        let RawArchive { after, log_bytes: Size(log_bytes), local_bytes, compaction_floor } = self;
        let is_valid = |age: &Duration| (1..=100 * 365 * 86_400).contains(&age.as_secs());
        let wrong =
            || InvalidValue::new("archive.after", format!("is {after:?}, it must be \"never\" or 1s to 36500d"));
        let age = (after != "never").then(|| parse_duration(&after).ok().filter(is_valid).ok_or_else(wrong));
        if log_bytes < 64 << 10 {
            return Err(InvalidValue::new(
                "archive.log_bytes",
                format!("is {}, it must be at least 64K", show_size(log_bytes)),
            ));
        }

        let local_bytes = match local_bytes.filter(|value| value.as_str() != Some("all")).map(Size::deserialize) {
            None => None,
            Some(Ok(Size(bytes))) if has_bucket => Some(bytes),
            Some(Ok(_)) => {
                return Err(InvalidValue::new("archive.local_bytes", "must be \"all\" without a [bucket]".to_owned()));
            }
            Some(Err(_)) => {
                return Err(InvalidValue::new(
                    "archive.local_bytes",
                    "must be \"all\" or a size such as \"50G\"".to_owned(),
                ));
            }
        };

        let parse_floor = |text: String| {
            parse_duration(&text).ok().filter(is_valid).ok_or_else(|| {
                InvalidValue::new("archive.compaction_floor", format!("is {text:?}, it must be 1s to 36500d"))
            })
        };
        let compaction_floor = compaction_floor.map(parse_floor).transpose()?;
        Ok(ArchiveSection { after: age.transpose()?, log_bytes, local_bytes, compaction_floor })
    }
}
