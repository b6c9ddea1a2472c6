//! `graven append --at` and `--in`: schedules the batches of the input.
//!
//! Only one request is in flight, because concurrent transactions would keep neither the order of
//! the input nor a prefix of it. The batches that are waiting share that request, and so its sync.

use graven_net::client::{AppendError, Batch, Client, Due};
use graven_node::render::range::parse_due_time;
use graven_protocol::scheduled::Placement;
use serde_json::json;

use super::input::Queue;
use crate::Global;
use crate::context::Signals;
use crate::error::{CliResult, Failure, Outcome};
use crate::out::{Out, despite_closed};

pub(crate) fn parse_at(text: &str) -> Result<Due, String> {
    parse_due_time(text).map(Due::AtMs)
}

pub(crate) fn parse_in(text: &str) -> Result<Due, String> {
    graven_node::config::parse_duration(text).map(Due::from)
}

/// Where and when the records are appended.
pub(crate) struct Schedule {
    pub(crate) name: String,
    pub(crate) placement: Placement,
    pub(crate) due: Due,
    pub(crate) lock: Option<u64>,
}

impl Schedule {
    /// Schedules all records in `queue` for a later append, then prints and returns their count.
    /// After an error or a signal, the records scheduled so far are a prefix of the input.
    pub(crate) async fn run(
        &self,
        client: &Client,
        global: &Global,
        queue: &Queue,
        signals: &mut Signals,
    ) -> CliResult<u64> {
        let mut count = 0;
        let result = self.send(client, queue, signals, &mut count).await;
        queue.stop();

        let printed = result.and_then(|()| {
            let mut out = Out::stdout()?;
            let printed =
                if global.json { out.json(&json!({"scheduled": count})) } else { out.line(&count.to_string()) };
            // The records are stored even if printing their count fails, so the error must not
            // report them as refused.
            despite_closed(printed).map_err(|failure| failure.with_outcome(Outcome::Unknown))
        });
        printed.map(|()| count).map_err(|failure| {
            let mut failure = failure.with("scheduled", count);
            if let Failure::Error(error) = &mut failure {
                error.message = format!("{}; {count} records were scheduled before that", error.message);
            }
            failure
        })
    }

    async fn send(&self, client: &Client, queue: &Queue, signals: &mut Signals, count: &mut u64) -> CliResult {
        while let Some(batches) = signals.interrupt(queue.take_several()).await? {
            tokio::select! {
                scheduled = self.send_together(client, batches, count) => scheduled?,
                () = signals.recv() => return Err(Failure::interrupted().with_outcome(Outcome::Unknown)),
            }
        }
        Ok(())
    }

    /// Schedules `batches` in one request. If the cluster refuses that, schedules them singly, so
    /// that the batches before the faulty one are stored.
    async fn send_together(&self, client: &Client, batches: Vec<Batch>, count: &mut u64) -> CliResult {
        let schedule = |batch| client.schedule(&self.name, (self.placement, self.due), batch, self.lock);
        if batches.len() > 1 {
            match schedule(Batch::joined(&batches)).await.map_err(AppendError::into_failure) {
                Ok(scheduled) => {
                    *count += scheduled;
                    return Ok(());
                }
                Err(failure) if may_be_of_one_batch(&failure) => {}
                Err(failure) => return Err(failure.into()),
            }
        }

        for batch in batches {
            *count += schedule(batch).await?;
        }
        Ok(())
    }
}

fn may_be_of_one_batch(failure: &graven_protocol::Failure) -> bool {
    use graven_protocol::{ErrorCode, Outcome};
    failure.outcome == Outcome::Refused && !matches!(failure.code, ErrorCode::Unavailable | ErrorCode::Timeout)
}
