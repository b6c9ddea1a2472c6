//! `graven trim`: deletes old records.

use clap::Args;
use serde_json::json;

use crate::error::CliResult;
use crate::{Global, context, out};

/// Delete all records before an offset
#[derive(Debug, Args)]
#[command(
    after_help = "Example: graven trim --before 1000000\n\nThe log then begins at exactly this offset, on all nodes at once. A log that begins later stays as it is. The disk space is freed soon after, by whole segments. Deleted records cannot be restored.\n\nExit 4, and nothing is deleted: if a stream keeps some of the records by its own retention (--keep, --keep-bytes), unless --force is given; and for an offset above that of the lowest named snapshot (see `graven snapshot list`)."
)]
pub(crate) struct Trim {
    /// The first offset to keep, at most the offset of the next record
    #[arg(long, value_name = "OFFSET")]
    before: u64,
    /// Also delete the records that streams keep by their own retention
    #[arg(long)]
    force: bool,
}

impl Trim {
    pub(crate) fn run(&self, global: &Global) -> CliResult {
        context::with_client(global, async |client| {
            let first =
                if self.force { client.trim_forced(self.before).await? } else { client.trim(self.before).await? };
            out::print_done(global, &json!({"first_offset": first}), format_args!("the log begins at offset {first}"))
        })
    }
}
