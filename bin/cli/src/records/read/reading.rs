//! Prints the items of the subscription of `graven read`, and flushes before each wait for more.

use std::time::{Duration, Instant};

use futures_util::FutureExt;
use graven_net::client::{Item, Subscription};

use super::printer::Printer;
use crate::Global;
use crate::error::{CliResult, ErrorCode, Failure};
use crate::out::{self, ClosedWatch, note, warn};

pub(super) struct Reading<'a> {
    pub(super) subscription: Subscription,
    pub(super) printer: &'a mut Printer,
    pub(super) watch: Option<&'a ClosedWatch>,
    pub(super) global: &'a Global,
    /// The offset before which the output ends, even if the subscription goes on.
    pub(super) stop: Option<u64>,
    /// In a read of the last records: their end when the command began. It becomes `stop` once the
    /// read has caught up.
    pub(super) tail_end: Option<u64>,
    /// How long the read may make no progress; `None` if it waits for new records.
    pub(super) patience: Option<Duration>,
    /// Whether the read cannot leave its node.
    pub(super) is_pinned: bool,
    pub(super) has_warned_of_tombstones: bool,
}

impl Reading<'_> {
    /// Prints records up to the end of the read.
    ///
    /// # Cancel safety
    /// The next call continues at the same record.
    pub(super) async fn print(&mut self) -> CliResult {
        let mut at_nodes_end_since = None;
        while self.printer.left > 0 && self.stop.is_none_or(|stop| self.printer.next < stop) {
            let Some(item) = self.next_item().await? else { break };

            match item {
                Item::CaughtUp { .. } => {
                    self.stop = self.stop.or(self.tail_end);
                    at_nodes_end_since = Some(Instant::now());
                }
                Item::Progress { .. } => self.check_lag(at_nodes_end_since)?,
                _ => at_nodes_end_since = None,
            }
            self.printer.item(item, self.stop, self.global)?;
        }
        self.report_events();
        Ok(())
    }

    async fn next_item(&mut self) -> CliResult<Option<Item>> {
        if let Some(item) = self.subscription.next().now_or_never() {
            return Ok(item.transpose()?);
        }

        self.printer.out.flush()?;
        self.report_events();
        let item = wait(self.subscription.next(), self.patience, self.watch).await?;
        self.report_events();
        Ok(item.transpose()?)
    }

    fn report_events(&mut self) {
        for notice in self.subscription.take_notices() {
            note(self.global, notice);
        }

        if let Some(end) = self.subscription.missed_tombstones_end().filter(|_| !self.has_warned_of_tombstones) {
            self.has_warned_of_tombstones = true;
            warn(format_args!("tombstones before offset {end} are compacted away, so deletions may be missing"));
        }
    }

    /// Fails if the read has waited too long at the end of a node that it cannot leave.
    fn check_lag(&self, at_nodes_end_since: Option<Instant>) -> CliResult {
        match at_nodes_end_since.zip(self.patience) {
            Some((since, patience)) if self.is_pinned && since.elapsed() > patience => {
                let message = "the read makes no progress: its node lags behind the others; read without --node";
                Err(Failure::new(ErrorCode::Unavailable, message))
            }
            _ => Ok(()),
        }
    }
}

/// Awaits `next`, unless `patience` runs out or the reader of stdout goes away first.
pub(super) async fn wait<T>(
    next: impl Future<Output = T>,
    patience: Option<Duration>,
    watch: Option<&ClosedWatch>,
) -> CliResult<T> {
    let timed = async {
        match patience {
            Some(patience) => tokio::time::timeout(patience, next).await.map_err(|_| {
                let message =
                    format!("no record arrived for {patience:?}; is the node alive? raise --timeout to wait longer");
                Failure::new(ErrorCode::Timeout, message)
            }),
            None => Ok(next.await),
        }
    };
    tokio::select! {
        biased;
        item = timed => item,
        () = out::closed(watch) => Err(Failure::StdoutClosed),
    }
}
