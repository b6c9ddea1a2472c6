//! Trims the log past records that were lost in a restore or a disaster recovery.

use crate::context::{Context, ControlEntry};
use crate::features::list::Tables;
use crate::offsets::LogOffset;
use crate::tables::tags;
use crate::trims::losses::LogTrim;

impl Tables {
    /// Builds an entry that trims the log up to offset `log_begins`, if the records before that
    /// offset are missing although they were never trimmed or archived. This happens after a
    /// point-in-time restore or a disaster recovery. Returns `None` if archive files exist: the
    /// trim would delete them, so the operator must decide.
    pub(crate) fn trim_of_lost(&self, ctx: &Context, log_begins: LogOffset) -> Option<ControlEntry> {
        let list = self.archive.latest().list();
        let is_lost = self.trims.latest().first_offset.max(list.front()) < log_begins && list.files.is_empty();
        (is_lost && ctx.not_serving().is_none() && ctx.knows_its_term())
            .then(|| LogTrim::from(log_begins).entry(tags::TRIM, ctx))
    }
}
