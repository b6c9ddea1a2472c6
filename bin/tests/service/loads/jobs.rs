//! Short jobs one after another. Each makes a client, takes a lock, and drops both without waiting.

use std::error::Error;
use std::pin::pin;
use std::time::Duration;

use futures_util::poll;
use graven::{Client, StreamAttributes};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{sleep, timeout};

use super::footprint::Footprint;
use super::{Stage, TIMEOUT};

/// No session expires during the test.
const TTL: Duration = Duration::from_secs(3600);
/// The allocator keeps some freed memory.
const NOTHING: Footprint = Footprint { memory_mib: 32, tasks: 0, descriptors: 0 };

pub(super) async fn run(stage: &mut Stage) {
    let before = Footprint::now();
    let json = StreamAttributes { content_type: "application/json".into(), ..StreamAttributes::default() };
    stage.connect(TIMEOUT).await.stream("audit").create(json).await.expect("created");

    let jobs = stage.rng.random_range(8..20);
    let mut appended = 0;

    for number in 0..jobs {
        let client = stage.connect(TIMEOUT).await;
        match timeout(2 * TIMEOUT, job(client, &mut stage.rng)).await {
            Ok(Ok(records)) => appended += records,
            Ok(Err(error)) => return stage.findings.add("a job has failed", error),
            Err(_) => return stage.findings.add("a lock has outlived its client", format!("job {number} waits")),
        }
    }

    if let Err(growth) = before.await_growth(NOTHING, 2 * TIMEOUT).await {
        stage.findings.add("dropped clients have left something", format!("{jobs} jobs: {growth:?}"));
    }

    let auditor = stage.connect(TIMEOUT).await;
    let stored = auditor.stream("audit").append(["0"]).await.expect("appended").first;
    if stored != appended {
        stage.findings.add("appends that were sent are missing", format!("{stored} of {appended} are stored"));
    }
}

/// Returns the number of records that the job has appended, with or without waiting.
async fn job(client: Client, rng: &mut StdRng) -> Result<u64, Box<dyn Error>> {
    let session = client.session(TTL).await?;
    let held = session.lock("report").await?;

    let audit = client.stream("audit");
    if rng.random() {
        audit.append(["{"]).await.err().ok_or("a malformed record was stored")?;
    }
    audit.append(["1"]).await?;
    let unawaited = rng.random_range(0..5);
    for _ in 0..unawaited {
        let _ = poll!(pin!(audit.append(["2"])));
        if rng.random() {
            sleep(Duration::from_millis(rng.random_range(0..5))).await;
        }
    }

    if rng.random_ratio(1, 3) {
        held.release().await;
    }
    Ok(1 + unawaited)
}
