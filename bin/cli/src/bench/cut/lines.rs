//! The lines that `write` prints and `verify` reads: a header, and then one line for each synced
//! item. Each is a JSON object, so that a part of a line never passes for a whole one.

use std::collections::VecDeque;
use std::fmt;
use std::io::BufRead;

use graven_net::text_file::json_line;
use serde::{Deserialize, Serialize};

use super::KEPT_ITEMS;
use super::saved_text::SavedText;
use super::write::SyncSetting;
use crate::error::{CliResult, Failure};

/// The version of the lines and of the items' contents.
pub(super) const VERSION: u32 = 1;

/// The first line of a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Header {
    #[serde(rename = "graven_cut")]
    pub(super) version: u32,
    pub(super) run: RunId,
    pub(super) host: String,
    pub(super) path: String,
    pub(super) mount_point: String,
    pub(super) file_system_id: Option<u64>,
    pub(super) sync: SyncSetting,
    /// Why the kernel has shown that syncs are not durable. A restart can change that setting.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) hazard: Option<String>,
}

/// The line of a synced item.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ack {
    pub(super) run: RunId,
    /// The item's number, which is also its index in the log.
    pub(super) item: u64,
    /// The time from the beginning of the run to the end of the item's sync.
    pub(super) ms: u64,
}

/// The random number that names a run, and is the seed of its items.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub(super) struct RunId(pub(super) u64);

/// The lines of one run that have reached the witness.
#[derive(Debug)]
pub(super) struct Witnessed {
    pub(super) header: Header,
    /// The number of lines of items.
    pub(super) acknowledged: u64,
    /// The last [`KEPT_ITEMS`] of those lines, ascending.
    pub(super) recent: VecDeque<Ack>,
    /// The number of lines that `write` has not printed, such as messages of ssh.
    pub(super) foreign_lines: u64,
}

impl Witnessed {
    /// Reads lines to the end of `input`. Ignores a last line without its newline.
    pub(super) fn read(input: impl BufRead) -> CliResult<Witnessed> {
        let mut input = SavedText::open(input)?;
        let mut header = None;
        let mut recent: VecDeque<Ack> = VecDeque::new();
        let mut acknowledged = 0;
        let mut foreign_lines = 0;

        for number in 1_u64.. {
            let Some(line) = input.next_line()? else { break };
            let Some(line) = json_line(&line) else { continue };
            let refusal = |what: &str| {
                Failure::usage(format!(
                    "line {number} of stdin {what}; pass the unchanged output of one `bench cut write`"
                ))
            };

            if let Ok(ack) = serde_json::from_slice::<Ack>(line) {
                let Some(Header { run, .. }) = header else { return Err(refusal("precedes the run's first line")) };
                if ack.run != run {
                    return Err(refusal("belongs to another run than the first line"));
                }
                if recent.back().is_some_and(|last| ack.item <= last.item) {
                    return Err(refusal("is repeated or out of order"));
                }

                if recent.len() as u64 == KEPT_ITEMS {
                    recent.pop_front();
                }
                recent.push_back(ack);
                acknowledged += 1;
            } else if let Ok(first) = serde_json::from_slice::<Header>(line) {
                if header.replace(first).is_some() {
                    return Err(refusal("begins a second run"));
                }
            } else {
                foreign_lines += 1;
            }
        }

        let Some(header) = header else {
            return Err(Failure::usage(
                "stdin has no complete line of `graven bench cut write`; pass the lines that it has printed",
            ));
        };
        if header.version != VERSION {
            return Err(Failure::usage("the lines are from another version of graven; verify them with that version"));
        }
        Ok(Witnessed { header, acknowledged, recent, foreign_lines })
    }
}

impl fmt::Display for RunId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl From<RunId> for String {
    fn from(run: RunId) -> String {
        run.to_string()
    }
}

impl TryFrom<String> for RunId {
    type Error = std::num::ParseIntError;

    fn try_from(text: String) -> Result<RunId, Self::Error> {
        u64::from_str_radix(&text, 16).map(RunId)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINES: &str = r#"{"graven_cut":1,"run":"00000000000000ab","host":"h","path":"/d/graven-cut","mount_point":"/d","sync":"dsync"}
{"run":"00000000000000ab","item":9,"ms":4}
{"run":"00000000000000ab","item":10,"ms":5}
"#;

    #[test]
    fn a_line_that_is_cut_off_at_any_byte_does_not_count() {
        for length in 0..=LINES.len() {
            let kept = &LINES[..length];
            let acknowledged = Witnessed::read(kept.as_bytes()).ok().map(|witnessed| witnessed.acknowledged);
            assert_eq!(acknowledged, (kept.matches('\n').count() as u64).checked_sub(1), "{kept}");
        }
    }

    #[test]
    fn messages_and_line_ends_of_ssh_are_passed_over() {
        let text = format!("Welcome\n{LINES}{{\"run\":\"00000000000000ab\",\"item\":1Connection closed\n");
        let witnessed = Witnessed::read(text.replace('\n', "\r\n").as_bytes()).expect("one run");
        assert_eq!((witnessed.acknowledged, witnessed.foreign_lines), (2, 2));
    }

    #[test]
    fn lines_are_read_as_editors_and_shells_save_them() {
        let with_blank_lines = LINES.replace("/d", "/d\u{10a}").replace('\n', "\r\n\r\n");
        for text in [format!("\u{feff}{with_blank_lines}"), format!("\r\n{with_blank_lines}"), with_blank_lines] {
            let utf16 = |order: fn(u16) -> [u8; 2]| Vec::from_iter(text.encode_utf16().flat_map(order));
            let cut_off = [utf16(u16::to_le_bytes), vec![b'{']].concat();

            for saved in [text.clone().into_bytes(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes), cut_off] {
                let witnessed = Witnessed::read(saved.as_slice()).expect("one run");
                assert_eq!((witnessed.acknowledged, witnessed.foreign_lines), (2, 0));
                assert_eq!(witnessed.header.mount_point, "/d\u{10a}");
            }
        }
    }

    #[test]
    fn lines_that_are_not_those_of_one_run_are_refused() {
        let (header, acks) = LINES.split_once('\n').expect("several lines");
        for (text, cause) in [
            (acks.to_owned(), "line 1 of stdin precedes"),
            (LINES.repeat(2), "line 4 of stdin begins a second run"),
            (format!("{LINES}{acks}"), "line 4 of stdin is repeated"),
            (format!("{header}\n{}", acks.replace("ab", "cd")), "line 2 of stdin belongs to another run"),
            (LINES.replace("cut\":1", "cut\":2"), "another version"),
            ("x".repeat(100_000), "over 64 KiB"),
            ("x\0".repeat(100_000), "over 64 KiB"),
            (LINES.replace('\n', "\r"), "CR alone"),
            (String::from_iter(LINES.chars().map(|ascii| format!("{ascii}\0\0\0"))), "UTF-32"),
        ] {
            let Err(Failure::Error(error)) = Witnessed::read(text.as_bytes()) else { panic!("accepted: {text}") };
            assert!(error.code.exit_code() == 2 && error.message.contains(cause), "{error:?}");
        }
    }
}
