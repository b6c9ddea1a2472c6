//! Feature levels. A cluster uses a format or behaviour only once its level allows it.

/// The highest cluster feature level that this software supports.
pub const FEATURE_LEVEL: u32 = 16;

/// The lowest feature level of a peer or client that this software works with. A cluster whose
/// stored level is lower raises it at its first election.
pub const MIN_LEVEL: u32 = 15;

/// The lowest feature level at which a trim stores the time of the last record that it deletes, at
/// which checkpoints list the recently dropped streams, and at which the ids of a topic's events
/// name that topic. All three tell whether a reader has lost records.
pub const LOSSES_LEVEL: u32 = 16;

/// The levels below [`MIN_LEVEL`] that still decide what stored data means.
pub mod stored {
    /// A restore or recovery at this level or higher lifts the revisions of keys.
    pub const KEYS_LEVEL: u32 = 5;

    /// A restore or recovery at this level or higher ends all locks.
    pub const LOCKS_LEVEL: u32 = 6;

    /// A restore or recovery at this level or higher lifts the ids of streams.
    pub const STREAMS_LEVEL: u32 = 6;

    /// A log below this level has not recorded the outages that postpone the expiry of consumer
    /// groups, of workers' leases, and of records kept by `--keep-read`.
    pub const OUTAGE_LEVEL: u32 = 9;

    /// A restore or recovery at this level or higher gives the log a new history id, and allows a
    /// gap in the sequence numbers of Kafka's producers.
    pub const HISTORIES_LEVEL: u32 = 13;
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_manual_lists_every_level_above_the_lowest() {
        let page = include_str!("../../docs/operate/upgrade.md");
        for level in super::MIN_LEVEL + 1..=super::FEATURE_LEVEL {
            assert!(page.contains(&format!("\n| {level} | ")), "level {level} has no row");
        }
    }
}
