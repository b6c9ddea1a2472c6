//! A program with one consumer, which a supervisor starts again whenever it ends.
//!
//! Each *run* has a runtime and a client of its own, like a process. So a pause also stops the
//! renewals of its lock, and a kill stores no position and releases no lock.

use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use graven::{Client, ConsumeError, Consumer, Delivery, ErrorCode, Position, Transaction};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::runtime::Builder;
use tokio::time::{sleep, timeout};

use super::group::{Group, Mode};
use super::ledger::{Source, number_of};
use super::{Round, TIMEOUT};
use crate::findings::locked;

/// The time after which a call is cancelled, so that the instance notices a pause or a kill.
const CALL_MAX: Duration = Duration::from_millis(300);

pub(super) struct Instance<'a> {
    round: &'a Round,
    group: &'a Group,
    rng: StdRng,
    /// The start of the present run.
    began: Instant,
    saved: Option<Saved>,
    /// Set after the error `trimmed`. The instance then has `skip_trimmed` until it has caught up.
    accepts_losses: bool,
    /// Whether the present run is paused while the round holds instances back.
    can_be_held_back: bool,
}

/// The position of an instance without a cursor.
#[derive(Clone, Copy)]
struct Saved {
    position: Position,
    /// The start of the run that has saved it.
    run_began: Instant,
}

impl<'a> Instance<'a> {
    pub(super) fn new(round: &'a Round, group: &'a Group, seed: u64) -> Instance<'a> {
        let rng = StdRng::seed_from_u64(seed);
        Instance {
            round,
            group,
            rng,
            began: Instant::now(),
            saved: None,
            accepts_losses: false,
            can_be_held_back: false,
        }
    }

    pub(super) fn supervise(mut self) {
        while !self.round.is_over.load(Ordering::Relaxed) {
            self.began = Instant::now();
            self.can_be_held_back = match (self.group.mode, self.group.source) {
                (Mode::Steady, _) => true,
                // This cursor must move on, because it keeps the tombstones that it has not passed.
                (Mode::Cursor, Source::Table) => false,
                _ => self.rng.random(),
            };

            let is_accepting = self.accepts_losses;
            locked(&self.group.progress).accepting += usize::from(is_accepting);
            let result = self.run();
            if is_accepting {
                let mut progress = locked(&self.group.progress);
                progress.accepting -= 1;
                progress.accepted_until = Some(Instant::now());
            }

            // Copiers without a lock conflict at once. A longer pause saves handshakes.
            let is_defeated = result.as_ref().is_err_and(|error| error.code() == ErrorCode::Conflict);
            let pause_max_ms = if is_defeated && self.group.mode == Mode::Copier { 2500 } else { 400 };
            if let Err(error) = result {
                self.on_error(&error);
            }
            thread::sleep(Duration::from_millis(self.rng.random_range(20..pause_max_ms)));
        }
    }

    fn run(&mut self) -> Result<(), ConsumeError> {
        let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
        let client = runtime.block_on(async { Client::lazy(self.round.consumers_config.clone()) }).expect("a client");
        let Some(mut consumer) = runtime.block_on(self.start(&client))? else { return Ok(()) };
        let result = runtime.block_on(self.consume(&mut consumer));

        match self.rng.random_range(0..3) {
            // A kill: the consumer is dropped only after its tasks have ended.
            0 => drop(runtime),
            1 => runtime.block_on(async {
                drop(consumer);
                sleep(Duration::from_millis(50)).await;
            }),
            // The next run shows whether the position was stored wrongly.
            _ => drop(runtime.block_on(consumer.close())),
        }
        result
    }

    /// Starts the consumer. Returns `None` during an outage, which only the start does not outlast.
    async fn start(&mut self, client: &Client) -> Result<Option<Consumer>, ConsumeError> {
        let mut builder = self.group.builder(client, self.saved.map(|saved| saved.position));
        if self.accepts_losses {
            builder = builder.skip_trimmed();
        }

        let is_outage = |code| matches!(code, ErrorCode::Unavailable | ErrorCode::Timeout | ErrorCode::DiskFull);
        let consumer = match builder.await {
            Err(error) if is_outage(error.code()) => return Ok(None),
            started => started?,
        };
        if !self.group.mode.has_cursor() && self.saved.is_none() {
            self.group.on_fresh_start();
        }
        Ok(Some(consumer))
    }

    async fn consume(&mut self, consumer: &mut Consumer) -> Result<(), ConsumeError> {
        let is_steady = self.group.mode == Mode::Steady;
        let lifetime = Duration::from_millis(self.rng.random_range(500..12_000));
        let first_new = locked(&self.round.ledger).end();
        let mut last_offset = None;

        while !self.must_end(lifetime) {
            self.maybe_hold_back();
            let max = self.rng.random_range(1..40);
            let Ok(batch) = timeout(self.patience(), consumer.next_batch(max)).await else { continue };
            let batch = batch?;
            assert!(!batch.is_empty(), "{} has ended, although no stream is closed", self.group.name);

            for record in &batch {
                if last_offset.replace(record.offset) >= Some(record.offset) {
                    self.group.report("has gone back", record.offset);
                }
            }

            self.maybe_hold_back();
            if !is_steady && self.rng.random_ratio(1, 100) {
                thread::sleep(TIMEOUT.mul_f64(self.rng.random_range(0.2..2.5)));
            }
            let does_handler_fail = !is_steady && self.rng.random_ratio(1, 40);
            if does_handler_fail {
                break;
            }

            self.handle(consumer, &batch).await?;
            if self.accepts_losses && batch.iter().any(|record| number_of(record) >= Some(first_new)) {
                self.accepts_losses = false;
                break;
            }
        }
        Ok(())
    }

    async fn handle(&mut self, consumer: &mut Consumer, batch: &[Delivery]) -> Result<(), ConsumeError> {
        let numbers = batch.iter().filter_map(|record| number_of(record));
        if self.group.mode.is_copier() {
            let outputs = Vec::from_iter(numbers.map(|number| number.to_string()));
            let commit = consumer.commit_with(Transaction::new().append(&self.group.name, outputs));
            return timeout(self.patience(), commit).await.map_or(Ok(()), |committed| committed.map(drop));
        }

        for number in numbers {
            self.group.on_handled(number, &self.round.ledger);
        }
        if !self.group.mode.has_cursor() {
            self.saved = batch.last().map(|record| Saved { position: record.position(), run_began: self.began });
        } else if self.accepts_losses || self.rng.random_ratio(1, 20) {
            return timeout(self.patience(), consumer.commit()).await.unwrap_or(Ok(()));
        }
        Ok(())
    }

    /// Checks that the error has a cause, and recovers as the manual advises.
    fn on_error(&mut self, error: &ConsumeError) {
        locked(&self.group.progress).last_error = Some(error.clone());
        let mut ledger = locked(&self.round.ledger);
        ledger.on_error(error.code());

        let position_since = self.saved.map_or(self.began, |saved| saved.run_began);
        let has_cause = match error.code() {
            ErrorCode::Trimmed => !self.accepts_losses && ledger.has_losses(self.group.source),
            ErrorCode::NotFound => ledger.has_history_changed_since(self.began),
            // Copiers compete, and the last move of a run may overtake the start of the next one.
            ErrorCode::Conflict if self.group.mode.is_copier() || self.group.mode == Mode::Cursor => true,
            ErrorCode::Conflict => ledger.has_history_changed_since(position_since),
            _ => false,
        };
        if !has_cause {
            self.group.report(&format!("has failed with {:?} without a cause", error.code()), error);
        }

        self.accepts_losses = error.code() == ErrorCode::Trimmed;
        if error.code() == ErrorCode::Conflict {
            self.saved = None;
        }
    }

    fn must_end(&self, lifetime: Duration) -> bool {
        if self.round.is_over.load(Ordering::Relaxed) {
            true
        } else if self.group.mode == Mode::Steady {
            self.began < *locked(&self.round.restarted_at)
        } else {
            self.began.elapsed() >= lifetime
        }
    }

    /// Blocks the whole runtime for as long as the round holds instances back.
    fn maybe_hold_back(&self) {
        while self.can_be_held_back && self.round.holds_back.load(Ordering::Relaxed) {
            thread::sleep(Duration::from_millis(50));
        }
    }

    /// The time after which the next call is cancelled.
    fn patience(&mut self) -> Duration {
        if self.rng.random_ratio(1, 4) { Duration::from_millis(1) } else { CALL_MAX }
    }
}
