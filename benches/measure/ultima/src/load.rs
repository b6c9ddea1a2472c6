//! One thread that keeps a number of requests in flight.

use std::time::{Duration, Instant};

use uc_client::{Outcome, PollHalf, SendHalf};
use uc_remote::{RemoteOutcome, RemotePollHalf, RemoteSendHalf};

use crate::Result;

pub struct Load {
    in_flight: usize,
    record: Vec<u8>,
    duration: Duration,
}

impl Load {
    pub fn parse(words: &[&str]) -> Result<Load> {
        let ["load", in_flight, bytes, milliseconds] = *words else {
            return Err(format!("there is no command {words:?}").into());
        };
        Ok(Load {
            in_flight: in_flight.parse()?,
            record: (0..=u8::MAX).cycle().take(bytes.parse()?).collect(),
            duration: Duration::from_millis(milliseconds.parse()?),
        })
    }

    /// Returns the figures as JSON. The rate leaves out the answers that come after the end.
    pub fn run(&self, link: &mut impl Link) -> Result<String> {
        let began = Instant::now();
        let elapsed_us = || began.elapsed().as_micros() as u64;
        let end_us = self.duration.as_micros() as u64;

        let mut latencies_us = Vec::with_capacity(1 << 22);
        let mut answers = Vec::new();
        let mut unanswered = 0;
        let mut in_time = 0;
        let mut now_us = 0;
        while now_us < end_us || unanswered > 0 {
            while now_us < end_us && unanswered < self.in_flight && link.try_send(now_us, &self.record)? {
                unanswered += 1;
            }

            link.poll(&mut answers);
            if answers.is_empty() {
                // Waiting on the ring instead would cost the service a system call for each answer.
                std::thread::yield_now();
            }

            now_us = elapsed_us();
            unanswered -= answers.len();
            if now_us <= end_us {
                in_time += answers.len();
            }
            for answer in answers.drain(..) {
                let sent_us = answer.ok_or("a request has failed")?;
                latencies_us.push(now_us - sent_us);
            }
        }

        let rate = in_time as f64 / self.duration.as_secs_f64();
        let records = latencies_us.len();
        let mut percentile = |percent: usize| *latencies_us.select_nth_unstable(records * percent / 100).1;
        let p50_us = percentile(50);
        let p99_us = percentile(99);
        Ok(format!(r#"{{"rate": {rate}, "records": {records}, "p50_us": {p50_us}, "p99_us": {p99_us}}}"#))
    }
}

/// A connection to the leader, through shared memory or TCP.
pub trait Link {
    /// Returns `false` if there is no room for the request.
    fn try_send(&self, tag: u64, record: &[u8]) -> Result<bool>;

    /// Adds the answers that have arrived: the tag of a success, or `None`.
    fn poll(&mut self, answers: &mut Vec<Option<u64>>);
}

impl Link for (SendHalf, PollHalf) {
    fn try_send(&self, tag: u64, record: &[u8]) -> Result<bool> {
        match self.0.try_submit(tag, record) {
            Ok(()) => Ok(true),
            Err(uc_client::SubmitError::Backpressure) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    fn poll(&mut self, answers: &mut Vec<Option<u64>>) {
        self.1.poll(|answer| {
            let is_success = matches!(answer.outcome, Outcome::Response(_));
            answers.push(is_success.then_some(answer.user_data));
        });
    }
}

impl Link for (RemoteSendHalf, RemotePollHalf) {
    fn try_send(&self, tag: u64, record: &[u8]) -> Result<bool> {
        match self.0.try_submit(tag, record) {
            Ok(()) => Ok(true),
            Err(uc_remote::SubmitError::Backpressure) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    fn poll(&mut self, answers: &mut Vec<Option<u64>>) {
        self.1.poll(|answer| {
            let is_success = matches!(answer.outcome, RemoteOutcome::Response { expired: false, .. });
            answers.push(is_success.then_some(answer.user_data));
        });
    }
}
