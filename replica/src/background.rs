//! Work that grows with the tables, and therefore runs on another thread than the replica.
//!
//! The replica sends the heartbeats, so the time that it spends on one input must not depend on the
//! size of a table. It clones the tables, which is cheap, and hands the clone to a [`Job`]:
//!
//! - encoding a checkpoint;
//! - decoding a checkpoint that was fetched from the leader;
//! - searching the streams whose retention is due;
//! - freeing tables that a truncation or an install has replaced.
//!
//! A host that calls [`Replica::use_background`] runs the jobs. Without that call, the replica runs
//! each job itself before it returns.

use std::collections::VecDeque;
use std::fmt;

use crate::disk::checkpoint::Encoded;
use crate::effect::{Answer, Now, RequestId};
use crate::replica::Replica;
use crate::replicate::install_checkpoint::Decoded;

/// A computation that needs no access to the replica, and does no I/O.
pub struct Job(Box<dyn FnOnce() -> Outcome + Send>);

impl Job {
    /// Runs the job. Pass the result to [`Replica::job_done`].
    #[must_use]
    pub fn run(self) -> Done {
        Done(Box::new((self.0)()))
    }
}

impl fmt::Debug for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Job")
    }
}

/// A closure that finishes building a value from a shared copy of the tables. The work is done on
/// the thread that calls the closure, instead of the replica's thread.
pub type Deferred<T> = Box<dyn FnOnce() -> T + Send>;

/// The result of a [`Job`].
#[derive(Debug)]
pub struct Done(Box<Outcome>);

#[derive(Debug)]
pub(crate) enum Outcome {
    Freed,
    Encoded(Encoded),
    Decoded(Decoded),
    Answer(RequestId, Answer),
}

/// The queue of background jobs that have not started yet.
#[derive(Debug, Default)]
pub(crate) struct Background {
    jobs: VecDeque<Job>,
    is_hosted: bool,
}

impl Background {
    pub(crate) fn push(&mut self, job: impl FnOnce() -> Outcome + Send + 'static) {
        self.jobs.push_back(Job(Box::new(job)));
    }

    /// Drops `garbage` in a job. Freeing a full table takes as long as encoding it.
    pub(crate) fn free(&mut self, garbage: impl Send + 'static) {
        self.push(move || {
            drop(garbage);
            Outcome::Freed
        });
    }
}

impl Replica {
    /// Stops the replica from running its background jobs itself. After this call, the caller must
    /// take each job with [`Replica::poll_job`] and run it.
    pub fn use_background(&mut self) {
        self.ctx.background.is_hosted = true;
    }

    /// The next job to run. Jobs may end in any order.
    #[must_use]
    pub fn poll_job(&mut self) -> Option<Job> {
        self.ctx.background.jobs.pop_front()
    }

    /// Handles the result of a job.
    pub fn job_done(&mut self, now: Now, done: Done) {
        self.on_outcome(now, *done.0);
        self.settle(now);
    }

    /// Runs the queued jobs on this thread, unless the host runs them in the background.
    pub(crate) fn maybe_run_jobs(&mut self, now: Now) {
        while !self.ctx.background.is_hosted
            && let Some(job) = self.poll_job()
        {
            self.on_outcome(now, *job.run().0);
        }
    }

    fn on_outcome(&mut self, now: Now, outcome: Outcome) {
        match outcome {
            Outcome::Freed => {}
            Outcome::Encoded(encoded) if self.installs.is_installing() => {
                self.checkpoints.discard(&mut self.ctx, encoded);
            }
            Outcome::Encoded(encoded) => self.checkpoints.on_encoded(&mut self.ctx, encoded),
            Outcome::Decoded(decoded) => self.installs.on_decoded(&mut self.ctx, now, decoded),
            Outcome::Answer(request, answer) => self.ctx.answer(request, Ok(answer)),
        }
    }
}
