//! The tables thread: runs the work whose cost grows with the size of the tables, so that the
//! protocol thread keeps sending heartbeats. That work is the replica's
//! [jobs](graven_replica::background), and read-only scans of the tables, called reports.

use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::thread::JoinHandle;

use graven_replica::Now;
use graven_replica::background::Job;
use graven_replica::features::reports::view::TableView;
use tokio::sync::mpsc::Sender;

use super::Protocol;
use crate::errors::StartError;
use crate::requests::input::{Input, Report};
use crate::threads::spawn;

pub(super) enum Work {
    Job(Job),
    Report(Report, Box<TableView>),
}

/// Starts the tables thread. It ends when the returned queue is dropped.
pub(super) fn start(inputs: Sender<Input>) -> Result<(SyncSender<Work>, JoinHandle<()>), StartError> {
    let (queue, waiting) = sync_channel(WORK_MAX);
    Ok((queue, spawn("graven-tables", move || run(&waiting, &inputs))?))
}

fn run(waiting: &Receiver<Work>, inputs: &Sender<Input>) {
    for work in waiting {
        match work {
            Work::Report(report, view) => report(&view),
            // Sending fails only if the node is stopping.
            Work::Job(job) => drop(inputs.blocking_send(Input::JobDone(job.run()))),
        }
    }
}

impl Protocol {
    pub(super) fn start_report(&mut self, now: Now, report: Report) {
        let view = Box::new(self.replica.table_view());
        self.hand_over(now, Work::Report(report, view));
    }

    pub(super) fn start_jobs(&mut self, now: Now) {
        while let Some(job) = self.replica.poll_job() {
            self.hand_over(now, Work::Job(job));
        }
    }

    /// Queues `work` for the tables thread. If that queue is full or closed, runs `work` on this
    /// thread.
    fn hand_over(&mut self, now: Now, work: Work) {
        let Err(TrySendError::Full(work) | TrySendError::Disconnected(work)) = self.background.try_send(work) else {
            return;
        };
        match work {
            Work::Report(report, view) => report(&view),
            Work::Job(job) => self.replica.job_done(now, job.run()),
        }
    }
}

/// Capacity of the background thread's queue. At most, the queue holds two read-only scans of the
/// tables, one of each kind of `Job`, and a few extra jobs. The extra jobs free tables that were
/// replaced when the log was truncated.
const WORK_MAX: usize = 64;
