//! Many clients under one name, each with more calls at once than its share of the name's sessions.

use std::collections::BTreeSet;

use futures_util::future::try_join_all;
use graven::{AppendOptions, Client, Failure, StreamAttributes, Transaction};
use rand::RngExt;
use tokio::task::JoinSet;

use super::{Stage, TIMEOUT};

const STREAMS: usize = 64;

#[derive(Debug, Clone, Copy)]
enum Write {
    Conditional(AppendOptions),
    Transaction,
    Plain,
}

pub(super) async fn run(stage: &mut Stage) {
    let admin = stage.connect(6 * TIMEOUT).await;
    let session = admin.session(60 * TIMEOUT).await.expect("a session");
    let held = session.lock("writers").await.expect("a free lock");
    let streams: Vec<_> = (0..STREAMS).map(|number| admin.stream(&name(number))).collect();
    try_join_all(streams.iter().map(|stream| stream.create(StreamAttributes::default()))).await.expect("created");

    let mut fleet = Vec::new();
    for _ in 0..stage.rng.random_range(44..56) {
        fleet.push(stage.connect(TIMEOUT).await);
    }

    let others = [Write::Transaction, Write::Plain];
    let mut calls = JoinSet::new();
    for client in &fleet {
        for number in 0..STREAMS {
            calls.spawn(write(client.clone(), number, Write::Conditional(AppendOptions::held(&held))));
            if stage.rng.random_ratio(1, 4) {
                calls.spawn(write(client.clone(), number, others[stage.rng.random_range(0..others.len())]));
            }
        }
    }

    let mut places = BTreeSet::new();
    for answer in calls.join_all().await {
        match answer {
            Ok(place) if places.insert(place) => {}
            Ok(place) => stage.findings.add("two calls of a fleet have the same offset", format!("{place:?}")),
            Err(failure) => stage.findings.add("a call of a fleet has failed", failure),
        }
    }
}

/// Appends one record. Returns the number of its stream, and its offset.
async fn write(client: Client, number: usize, kind: Write) -> Result<(usize, u64), Failure> {
    let name = name(number);
    let options = match kind {
        Write::Conditional(options) => options,
        Write::Plain => AppendOptions::default(),
        Write::Transaction => {
            let committed = client.transact(Transaction::new().append(&name, ["event"])).await;
            return Ok((number, committed.map_err(|error| error.into_failure())?.streams[&name].first));
        }
    };

    let ack = client.stream(&name).append_with(["event"], options).await.map_err(|error| error.into_failure())?;
    Ok((number, ack.first))
}

fn name(number: usize) -> String {
    format!("account-{number}")
}
