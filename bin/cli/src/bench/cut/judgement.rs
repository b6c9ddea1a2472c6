//! The result of a power cut, from the witnessed lines and what the disk has kept.
//!
//! | demanded items | control page | result |
//! |---|---|---|
//! | none | - | `inconclusive` |
//! | one is not intact | - | `lost` |
//! | all intact | below the last line | `held` |
//! | all intact | current, or unreadable | `inconclusive` |

use std::collections::BTreeSet;
use std::process::ExitCode;

use serde_json::{Value, json};

use super::KEPT_ITEMS;
use super::lines::{Ack, Header, Witnessed};
use super::write::SyncSetting;

/// What the disk has kept of a run.
pub(super) struct Remains {
    /// The numbers of the items that are in the log, with the right contents.
    pub(super) intact: BTreeSet<u64>,
    /// The item number in the control page, if the page can be read.
    pub(super) control: Option<u64>,
}

#[derive(Debug)]
pub(super) struct Judgement {
    finding: Finding,
    acknowledged: u64,
    /// The number of acknowledged items that the log must still have.
    demanded: u64,
    lost: u64,
    /// The time from the oldest lost item to the last acknowledged one.
    lost_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Finding {
    Held,
    Lost,
    /// The log is missing, or has no intact item.
    LostEverything,
    SoftCut,
    NoControl,
    NoItems,
    /// The lines end so early that the log has released all the items that they name.
    LinesTooOld,
}

impl Judgement {
    pub(super) fn of(witnessed: &Witnessed, remains: &Remains) -> Judgement {
        let acknowledged = witnessed.acknowledged;
        let Some(last) = witnessed.recent.back() else {
            return Judgement { finding: Finding::NoItems, acknowledged, demanded: 0, lost: 0, lost_ms: 0 };
        };

        // The writer may have got further than its lines, and released older items accordingly.
        let end = remains.intact.last().map_or(last.item, |log_end| last.item.max(*log_end));
        let demanded = Vec::from_iter(witnessed.recent.iter().filter(|ack| end - ack.item < KEPT_ITEMS));
        let lost: Vec<&Ack> = demanded.iter().copied().filter(|ack| !remains.intact.contains(&ack.item)).collect();

        let finding = match remains.control {
            _ if demanded.is_empty() => Finding::LinesTooOld,
            _ if remains.intact.is_empty() => Finding::LostEverything,
            _ if !lost.is_empty() => Finding::Lost,
            Some(control) if control < last.item => Finding::Held,
            Some(_) => Finding::SoftCut,
            None => Finding::NoControl,
        };
        let lost_ms = lost.first().map_or(0, |oldest| last.ms.saturating_sub(oldest.ms));
        Judgement { finding, acknowledged, demanded: demanded.len() as u64, lost: lost.len() as u64, lost_ms }
    }

    pub(super) fn is_loss(&self) -> bool {
        self.lost > 0
    }

    pub(super) fn exit_code(&self) -> ExitCode {
        ExitCode::from(self.name_and_status().1)
    }

    fn name_and_status(&self) -> (&'static str, u8) {
        match self.finding {
            Finding::Held => ("held", 0),
            Finding::Lost | Finding::LostEverything => ("lost", 6),
            Finding::SoftCut | Finding::NoControl | Finding::NoItems | Finding::LinesTooOld => ("inconclusive", 4),
        }
    }

    /// The result for `--json`. Its fields are documented, so scripts may rely on them.
    pub(super) fn json(&self) -> Value {
        json!({
            "result": self.name_and_status().0,
            "acknowledged": self.acknowledged,
            "lost": self.lost,
            "lost_ms": self.lost_ms,
        })
    }

    pub(super) fn text(&self, header: &Header) -> String {
        format!("{}: {}\n{}\n", self.name_and_status().0, self.observation(), self.advice(header))
    }

    fn observation(&self) -> String {
        let Judgement { acknowledged, demanded, lost, lost_ms, .. } = self;
        let intact = format!("the last {demanded} of {acknowledged} acknowledged items are intact");
        match self.finding {
            Finding::Held => format!("{intact}, and unsynced data was lost."),
            Finding::Lost => format!(
                "{lost} of the last {demanded} acknowledged items are missing or damaged, from the last {lost_ms} ms."
            ),
            Finding::LostEverything => {
                format!("the log is missing or has no intact item, although {acknowledged} were acknowledged.")
            }
            Finding::SoftCut => format!("{intact}, but so is unsynced data."),
            Finding::NoControl => format!("{intact}, but the page of unsynced data cannot be read."),
            Finding::NoItems => "the lines acknowledge no item.".to_owned(),
            Finding::LinesTooOld => "the lines end long before the log, which no longer keeps their items.".to_owned(),
        }
    }

    fn advice(&self, header: &Header) -> String {
        let advice = match self.finding {
            _ if self.is_loss() && header.sync == SyncSetting::None => {
                "This run had --sync none, so the loss says nothing about the disk."
            }
            Finding::Lost => "This disk loses synced data: do not run a node on it as it is.",
            Finding::LostEverything => {
                "Check that this is the tested disk, and that nobody has removed or verified the run. If so, it \
                 loses synced data: do not run a node on it as it is."
            }
            Finding::Held => {
                "One cut proves little, so repeat it. A reset, or the kill of a virtual machine, does not test the \
                 caches of the drive and the host."
            }
            Finding::SoftCut => "This cut shows nothing. Repeat the test, and cut the power while `write` runs.",
            Finding::NoControl | Finding::NoItems => {
                "Repeat the test, and let `write` run for some seconds before the cut."
            }
            Finding::LinesTooOld => "Repeat the test, and keep all lines until the cut.",
        };

        if self.finding == Finding::Lost {
            format!("{advice} The files stay in {}.", header.path)
        } else {
            advice.to_owned()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;

    use super::super::lines::{RunId, VERSION};
    use super::*;

    /// Judges the lines of the items up to `last_line`, one for each millisecond.
    fn judge(last_line: u64, intact: &[RangeInclusive<u64>], control: Option<u64>) -> Judgement {
        let run = RunId(1);
        let [host, path, mount_point] = Default::default();
        let sync = SyncSetting::Fdatasync;
        let header =
            Header { version: VERSION, run, host, path, mount_point, file_system_id: None, sync, hazard: None };
        let recent = (last_line.saturating_sub(KEPT_ITEMS) + 1..=last_line).map(|item| Ack { run, item, ms: item });

        let witnessed = Witnessed { header, acknowledged: last_line, recent: recent.collect(), foreign_lines: 0 };
        Judgement::of(&witnessed, &Remains { intact: intact.iter().cloned().flatten().collect(), control })
    }

    #[test]
    fn a_log_that_keeps_only_its_last_items_is_not_accused_however_many_lines_are_missing() {
        let end = 3 * KEPT_ITEMS;
        let kept = [end - KEPT_ITEMS + 1..=end];

        for missed_lines in [0, 1, KEPT_ITEMS - 1] {
            let judgement = judge(end - missed_lines, &kept, Some(0));
            assert_eq!((judgement.finding, judgement.demanded), (Finding::Held, KEPT_ITEMS - missed_lines));
        }
        assert_eq!(judge(end - KEPT_ITEMS, &kept, Some(0)).finding, Finding::LinesTooOld);
        assert_eq!(judge(0, &kept, Some(0)).finding, Finding::NoItems);
    }

    #[test]
    fn a_hole_and_a_short_log_are_losses() {
        let judgement = judge(100, &[1..=59, 70..=95], Some(100));
        assert_eq!(judgement.json(), json!({"result": "lost", "acknowledged": 100, "lost": 15, "lost_ms": 40}));

        let oldest_kept_is_missing = judge(KEPT_ITEMS + 10, &[12..=KEPT_ITEMS + 10], Some(0));
        assert_eq!(oldest_kept_is_missing.lost, 1);
        assert_eq!(judge(100, &[], None).lost, 100);
    }

    #[test]
    fn an_intact_log_has_held_only_if_the_control_page_lags() {
        for (control, finding) in [(Some(99), Finding::Held), (Some(100), Finding::SoftCut), (None, Finding::NoControl)]
        {
            assert_eq!(judge(100, &[1..=102], control).finding, finding);
        }
    }
}
