//! The answers to all appends, and their comparison with the log.

use std::collections::BTreeMap;
use std::sync::Mutex;

use graven::{Ack, Client, Consistency, Failure, Item, Outcome, Start, SubscribeOptions};

use super::caller::Call;
use crate::findings::{Findings, locked};

/// The prefix of the payloads that are checked. Each such payload is appended by one call only.
pub(super) const RECORD: &str = "record";

#[derive(Default)]
pub(super) struct Ledger {
    answers: Mutex<BTreeMap<String, Result<Place, Failure>>>,
    /// Lists of payloads whose acknowledged members must be stored in the list's order.
    sequences: Mutex<Vec<Vec<String>>>,
    refused_keys: Mutex<Vec<String>>,
}

/// An offset in a stream, or in the log for a record without a stream.
#[derive(Debug, PartialEq)]
pub(super) struct Place {
    pub(super) stream: Option<String>,
    pub(super) offset: u64,
}

impl Ledger {
    /// Awaits an append of the one record `payload`, and notes its answer.
    pub(super) async fn track(
        &self,
        payload: &str,
        stream: Option<&str>,
        append: impl Call<Ack>,
    ) -> Result<Ack, Failure> {
        let answer = append.answer().await;
        self.note(payload, answer.clone().map(|ack| Place { stream: stream.map(str::to_owned), offset: ack.first }));
        answer
    }

    pub(super) fn note(&self, payload: &str, answer: Result<Place, Failure>) {
        locked(&self.answers).insert(payload.to_owned(), answer);
    }

    pub(super) fn note_failed_put(&self, key: &str, failure: &Failure) {
        if failure.outcome == Outcome::Refused {
            locked(&self.refused_keys).push(key.to_owned());
        }
    }

    pub(super) fn expect_order(&self, payloads: &[String]) {
        locked(&self.sequences).push(payloads.to_vec());
    }

    pub(super) async fn audit(&self, auditor: &Client, findings: &Findings) {
        let answers = std::mem::take(&mut *locked(&self.answers));
        let stored = read_log(auditor, findings).await;
        println!("{} appends were answered, {} stored", answers.len(), stored.len());
        if stored.is_empty() {
            findings.add("nothing was stored", "the round has checked no append");
        }

        for (payload, answer) in &answers {
            let found = stored.get(payload);
            match answer {
                Ok(place) if found != Some(place) => {
                    findings.add("not stored as acknowledged", format!("{payload}: {place:?}, but {found:?}"));
                }
                Err(failure) if failure.outcome == Outcome::Refused && found.is_some() => {
                    findings.add("refused, but stored", format!("{payload} at {found:?}: {failure}"));
                }
                _ => {}
            }
        }

        for change in auditor.list("").await.expect("the keys").keys {
            if locked(&self.refused_keys).contains(&change.key) {
                findings.add("refused, but stored", change.key);
            }
        }

        for sequence in locked(&self.sequences).iter() {
            let places: Vec<_> = sequence.iter().filter_map(|payload| answers.get(payload)?.as_ref().ok()).collect();
            if let Some(pair) = places.windows(2).find(|pair| pair[0].offset >= pair[1].offset) {
                findings.add("stored out of order", format!("{pair:?}"));
            }
        }
    }
}

async fn read_log(auditor: &Client, findings: &Findings) -> BTreeMap<String, Place> {
    let mut options = SubscribeOptions::new(Start::Beginning);
    options.until = Some(auditor.bounds(Consistency::Linearizable, None).await.expect("bounds").next_offset);
    let mut items = auditor.subscribe_with(options).await.expect("a subscription");

    let mut stored = BTreeMap::new();
    while let Some(item) = items.next().await {
        let Item::Records(records) = item.expect("an item") else { continue };
        let mut records = records.iter();
        while let Some(record) = records.next() {
            let payload = String::from_utf8_lossy(&record.payload).trim_end().to_owned();
            let stream = records.stream().map(str::to_owned);
            let offset = records.stream_offset().unwrap_or(record.offset);
            if !payload.starts_with(RECORD) {
                continue;
            }
            if let Some(earlier) = stored.insert(payload, Place { stream, offset }) {
                findings.add("stored twice", format!("{earlier:?} and offset {offset}"));
            }
        }
    }
    stored
}
