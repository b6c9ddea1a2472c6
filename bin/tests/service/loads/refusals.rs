//! Callers on one client whose malformed records are refused, beside one whose stream has none.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use graven::{Ack, AppendError, ErrorCode, Item, NamedStream, Outcome, Start, StreamAttributes, SubscribeOptions};
use rand::RngExt;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{Stage, TIMEOUT};

/// Callers that each wait for an answer before their next call. A tenth of their records are bad.
const CALLERS: usize = 64;
const CALLS: usize = 20;
/// The time within which all calls end. A burst may take longer than one call's timeout.
const OVERDUE: Duration = TIMEOUT.saturating_mul(6);

struct Answered {
    stream: String,
    record: String,
    answer: Result<Ack, AppendError>,
}

pub(super) async fn run(stage: &mut Stage) {
    let client = stage.connect(TIMEOUT).await;
    let orders = client.stream("orders");
    orders.append(["first"]).await.expect("appended");

    // The last size exceeds the number of streams that a client gives lanes of their own.
    let count = [1, 4, 16, 100][stage.rng.random_range(0..4)];
    let streams: Vec<_> = (0..count).map(|number| client.stream(&format!("events-{number}"))).collect();
    let json = StreamAttributes { content_type: "application/json".into(), ..StreamAttributes::default() };
    try_join_all(streams.iter().map(|stream| stream.create(json.clone()))).await.expect("created");

    let mut callers = JoinSet::new();
    for number in 0..stage.rng.random_range(600..900) {
        callers.spawn(append_each(vec![(streams[number % count].clone(), "{".to_owned())]));
    }
    for caller in 0..CALLERS {
        let appends = (0..CALLS).map(|call| {
            let stream = streams[stage.rng.random_range(0..count)].clone();
            let record = if stage.rng.random_ratio(1, 10) { "{".to_owned() } else { format!("[{caller},{call}]") };
            (stream, record)
        });
        callers.spawn(append_each(appends.collect()));
    }

    let began = Instant::now();
    let Ok(answers) = timeout(OVERDUE, stand_by(stage, &orders, callers)).await else {
        return stage.findings.add("calls beside refusals are overdue", format!("{count} streams"));
    };
    println!("{} calls to {count} streams: {:.1?}", answers.len(), began.elapsed());
    audit(stage, &streams, answers).await;
}

async fn append_each(appends: Vec<(NamedStream, String)>) -> Vec<Answered> {
    let mut answers = Vec::new();
    for (stream, record) in appends {
        let answer = stream.append([&record]).await;
        answers.push(Answered { stream: stream.name().to_owned(), record, answer });
    }
    answers
}

/// Appends valid records to `orders` until the `callers` have ended. Returns their answers.
async fn stand_by(stage: &Stage, orders: &NamedStream, mut callers: JoinSet<Vec<Answered>>) -> Vec<Answered> {
    let mut answers = Vec::new();
    let mut longest = Duration::ZERO;
    while !callers.is_empty() {
        let began = Instant::now();
        match timeout(TIMEOUT, orders.append(["valid"])).await {
            Ok(Ok(_)) => longest = longest.max(began.elapsed()),
            answer => stage.findings.add("refusals have held up another stream", format!("{answer:?}")),
        }

        while let Some(ended) = callers.try_join_next() {
            answers.extend(ended.expect("no panic"));
        }
    }
    println!("longest append to another stream: {longest:.1?}");
    answers
}

/// Checks that the streams hold exactly the valid records, each where it was acknowledged.
async fn audit(stage: &Stage, streams: &[NamedStream], answers: Vec<Answered>) {
    let mut stored = BTreeMap::new();
    for stream in streams {
        let mut options = SubscribeOptions::new(Start::Beginning);
        options.until = Some(stream.append(["null"]).await.expect("appended").first);
        let mut items = stream.subscribe_with(options).await.expect("a subscription");

        while let Some(item) = items.next().await {
            let Item::Records(records) = item.expect("an item") else { continue };
            for record in records.iter() {
                stored.insert((stream.name().to_owned(), record.offset), record.payload.to_vec());
            }
        }
    }

    for Answered { stream, record, answer } in answers {
        let is_right = match &answer {
            Ok(ack) => stored.remove(&(stream, ack.first)).is_some_and(|payload| payload == record.as_bytes()),
            Err(error) => record == "{" && (error.code(), error.outcome()) == (ErrorCode::Conflict, Outcome::Refused),
        };
        if !is_right {
            stage.findings.add("wrong answer beside refusals", format!("{record}: {answer:?}"));
        }
    }
    for place in stored.keys() {
        stage.findings.add("a record is stored without an acknowledgement", format!("{place:?}"));
    }
}
