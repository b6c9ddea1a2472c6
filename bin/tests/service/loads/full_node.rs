//! Subscriptions and watches at a node that has no room for them, until a predecessor is gone.

use std::time::{Duration, Instant};

use graven::{Client, If, Start};
use rand::RngExt;
use tokio::time::{sleep, timeout};

use super::{Stage, TIMEOUT};

pub(super) const SETTING: &str = "limits.connections=16";
/// A node admits two subscriptions for each connection, and gives one name three quarters.
const SUBSCRIPTIONS_MAX: usize = 24;

pub(super) async fn run(stage: &mut Stage) {
    let short = Duration::from_millis(stage.rng.random_range(2500..3500));
    let predecessor = stage.connect(TIMEOUT).await;
    let patient = stage.connect(6 * TIMEOUT).await;
    let hasty = Client::lazy(stage.config(short)).expect("a client");
    patient.put("setting", "1", If::Any).await.expect("stored");

    let mut subscriptions = Vec::new();
    for _ in 0..SUBSCRIPTIONS_MAX {
        subscriptions.push(predecessor.subscribe(Start::End).await.expect("within the limit"));
    }

    let give_up_and_make_room = async {
        let began = Instant::now();
        let wait = async |call| match timeout(short + TIMEOUT, subscribe_or_watch(&hasty, call)).await {
            Ok(Err(_)) if began.elapsed() >= short => {}
            answer => {
                let example = format!("{answer:?} after {:.1?} of {short:.1?}", began.elapsed());
                stage.findings.add(format!("{call:?} at a full node has not failed at its timeout"), example);
            }
        };
        tokio::join!(wait(Call::Subscribe), wait(Call::Watch));

        sleep(short / 10).await;
        drop((subscriptions, predecessor));
    };
    let outlast = async |call| {
        if let Err(error) = subscribe_or_watch(&patient, call).await {
            stage.findings.add(format!("{call:?} has given up before the node had room"), error);
        }
    };
    tokio::join!(give_up_and_make_room, outlast(Call::Subscribe), outlast(Call::Watch));
}

#[derive(Debug, Clone, Copy)]
enum Call {
    Subscribe,
    Watch,
}

async fn subscribe_or_watch(client: &Client, call: Call) -> Result<(), String> {
    match call {
        Call::Subscribe => client.subscribe(Start::End).await.map(drop).map_err(|error| error.to_string()),
        Call::Watch => {
            let mut watch = client.watch("setting", 0).await.map_err(|error| error.to_string())?;
            watch.next().await.ok_or("no change")?.map(drop).map_err(|error| error.to_string())
        }
    }
}
