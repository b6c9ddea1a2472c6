//! What `graven append` reports: the offsets of the acknowledged records.

use std::collections::BTreeMap;

use graven_net::client::Ack;
use serde::Serialize;
use serde_json::{Value, json};

use crate::error::{CliResult, Failure};
use crate::out::Out;

/// The acknowledged records of one batch, or of the whole input so far.
pub(crate) struct Acknowledged {
    destination: Destination,
    /// The acknowledged offsets by partition. The log and a plain stream count as partition 0.
    ranges: BTreeMap<u32, Range>,
    pub(crate) records: u64,
    term: Option<u64>,
}

/// Where `graven append` sends the records. Decides the format of the printed offsets.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Destination {
    LogOrStream,
    Partition,
    Topic,
}

#[derive(Clone, Copy, Serialize)]
struct Range {
    partition: u32,
    first: u64,
    last: u64,
    records: u64,
}

#[derive(Serialize)]
struct Report<'a> {
    first: Option<u64>,
    last: Option<u64>,
    records: u64,
    term: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    partition: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    partitions: Option<Vec<&'a Range>>,
}

impl Acknowledged {
    pub(crate) fn new(destination: Destination) -> Acknowledged {
        Acknowledged { destination, ranges: BTreeMap::new(), records: 0, term: None }
    }

    pub(crate) fn add(&mut self, partition: u32, ack: &Ack) {
        let range = self.ranges.entry(partition).or_insert(Range { partition, first: ack.first, last: 0, records: 0 });
        range.last = ack.last;
        range.records += ack.records;
        self.records += ack.records;
        self.term = Some(ack.term);
    }

    /// Prints the acknowledged offsets as `FIRST..LAST`, or as JSON. For a topic, the text form has
    /// one line per partition. The text form prints nothing if no record was acknowledged.
    pub(crate) fn print(&self, out: &mut Out, json: bool) -> CliResult {
        if json { out.json(&self.report()) } else { self.lines().try_for_each(|line| out.line(&line)) }
    }

    /// Adds the acknowledged offsets to the error that ended the command, so that the user knows
    /// which records are stored.
    pub(crate) fn add_to(&self, failure: Failure) -> Failure {
        let (value, text) = if self.ranges.is_empty() {
            (Value::Null, "nothing was acknowledged".to_owned())
        } else {
            let mut value = json!(self.report());
            if let Some(fields) = value.as_object_mut() {
                fields.remove("term");
            }
            let ranges = self.lines().collect::<Vec<_>>().join(", ");
            (value, format!("acknowledged before that: {ranges} ({})", crate::out::records(self.records)))
        };

        let mut failure = failure.with("acknowledged", value);
        if let Failure::Error(error) = &mut failure {
            error.message = format!("{}; {text}", error.message);
        }
        failure
    }

    fn lines(&self) -> impl Iterator<Item = String> {
        self.ranges.values().map(|Range { partition, first, last, .. }| match self.destination {
            Destination::Topic => format!("partition {partition}: {first}..{last}"),
            Destination::LogOrStream | Destination::Partition => format!("{first}..{last}"),
        })
    }

    fn report(&self) -> Report<'_> {
        let only = self.ranges.values().next().filter(|_| self.ranges.len() == 1);
        let is_topic = self.destination != Destination::LogOrStream;
        Report {
            first: only.map(|range| range.first),
            last: only.map(|range| range.last),
            records: self.records,
            term: self.term,
            partition: only.map(|range| range.partition).filter(|_| is_topic),
            partitions: is_topic.then(|| self.ranges.values().collect()),
        }
    }
}
