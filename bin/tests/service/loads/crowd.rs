//! Many callers on one client, so that it gathers their appends.
//!
//! The callers append batches of different sizes to the log and to two streams. Some batches are
//! malformed, some calls are cancelled, and the node may be killed meanwhile.

use std::collections::BTreeMap;
use std::time::Duration;

use graven::{
    Ack, AppendError, Client, ErrorCode, Item, NamedStream, Outcome, Start, StreamAttributes, SubscribeOptions,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{Stage, TIMEOUT};

const CALLS: usize = 4;
const MALFORMED: &str = "{";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Target {
    Log,
    /// A stream of JSON that gets only valid records.
    Clean,
    /// A stream of JSON that gets a few malformed records too.
    Mixed,
}

const TARGETS: [Target; 3] = [Target::Log, Target::Clean, Target::Mixed];

#[derive(Clone)]
struct Targets {
    client: Client,
    clean: NamedStream,
    mixed: NamedStream,
}

struct Call {
    target: Target,
    records: Vec<String>,
    /// `None` if the call was cancelled.
    answer: Option<Result<Ack, AppendError>>,
}

/// The offsets of each payload, by its target.
type Stored = BTreeMap<(Target, String), Vec<u64>>;

pub(super) async fn run(stage: &mut Stage) {
    let client = stage.connect(6 * TIMEOUT).await;
    let targets = Targets { clean: client.stream("clean"), mixed: client.stream("mixed"), client };
    let json = StreamAttributes { content_type: "application/json".into(), ..StreamAttributes::default() };
    targets.clean.create(json.clone()).await.expect("created");
    targets.mixed.create(json).await.expect("created");

    let mut callers = JoinSet::new();
    for target in TARGETS {
        for caller in 0..stage.rng.random_range(500..900) {
            let rng = StdRng::seed_from_u64(stage.rng.random());
            callers.spawn(targets.clone().call_repeatedly(target, caller, rng));
        }
    }

    let mut calls = callers.join_next().await.expect("a caller").expect("no panic");
    if stage.rng.random() {
        stage.with_cluster(|dev| dev.kill("n1")).await;
        stage.with_cluster(|dev| dev.start_node("n1")).await;
    }
    calls.extend(callers.join_all().await.into_iter().flatten());

    let stored = targets.read_all().await;
    for call in calls.iter().filter(|call| !call.agrees_with(&stored)) {
        let offsets = call.offsets_in(&stored);
        let details = format!("{:?} to {:?}: {:?}, stored at {offsets:?}", call.records, call.target, call.answer);
        stage.findings.add("wrong answer in a crowd", details);
    }
}

impl Targets {
    fn stream(&self, target: Target) -> Option<&NamedStream> {
        match target {
            Target::Log => None,
            Target::Clean => Some(&self.clean),
            Target::Mixed => Some(&self.mixed),
        }
    }

    async fn append(&self, target: Target, records: &[String]) -> Result<Ack, AppendError> {
        match self.stream(target) {
            Some(stream) => stream.append(records).await,
            None => self.client.append(records).await,
        }
    }

    async fn call_repeatedly(self, target: Target, caller: usize, mut rng: StdRng) -> Vec<Call> {
        let mut calls = Vec::new();
        for number in 0..CALLS {
            let record = |position| format!("\"{target:?} {caller} {number} {position}\"");
            let mut records: Vec<_> = (0..rng.random_range(1..4)).map(record).collect();
            if target == Target::Mixed && rng.random_ratio(1, 200) {
                records.push(MALFORMED.to_owned());
            }

            let is_impatient = rng.random_ratio(1, 20);
            let patience = if is_impatient { Duration::from_millis(rng.random_range(0..5)) } else { Duration::MAX };
            let answer = timeout(patience, self.append(target, &records)).await.ok();
            calls.push(Call { target, records, answer });
        }
        calls
    }

    async fn read_all(&self) -> Stored {
        let mut stored = Stored::new();
        for target in TARGETS {
            let mut options = SubscribeOptions::new(Start::Beginning);
            options.until = Some(self.append(target, &["null".to_owned()]).await.expect("appended").first);
            let mut items = match self.stream(target) {
                Some(stream) => stream.subscribe_with(options).await.expect("a subscription"),
                None => self.client.subscribe_with(options).await.expect("a subscription"),
            };

            while let Some(item) = items.next().await {
                let Item::Records(records) = item.expect("an item") else { continue };
                for record in records.iter() {
                    let payload = String::from_utf8_lossy(&record.payload).into_owned();
                    stored.entry((target, payload)).or_default().push(record.offset);
                }
            }
        }
        stored
    }
}

impl Call {
    fn offsets_in(&self, stored: &Stored) -> Vec<u64> {
        let offsets_of = |record: &String| stored.get(&(self.target, record.clone()));
        self.records.iter().filter_map(offsets_of).flatten().copied().collect()
    }

    /// Whether the records are stored once, whole, and where the answer says.
    fn agrees_with(&self, stored: &Stored) -> bool {
        let offsets = self.offsets_in(stored);
        let count = self.records.len() as u64;
        let is_valid = self.records.iter().all(|record| record != MALFORMED);
        let begin_at = |first: u64| is_valid && offsets.iter().copied().eq(first..first + count);

        match &self.answer {
            Some(Ok(ack)) => begin_at(ack.first) && ack.records == count && ack.last == ack.first + count - 1,
            Some(Err(error)) => {
                let is_refusal = (error.code(), error.outcome()) == (ErrorCode::Conflict, Outcome::Refused);
                !is_valid && is_refusal && offsets.is_empty()
            }
            None => offsets.first().is_none_or(|first| begin_at(*first)),
        }
    }
}
