//! Extreme values for the numeric arguments and fields of the client's API. Any answer is right; a
//! panic, a hang, a dead node or a client that no longer works is not.

mod cases;

use std::error::Error;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures_util::future::{LocalBoxFuture, join_all};
use graven::{Client, ClientConfig, NamedStream};
use tokio::task::{LocalSet, spawn_local};
use tokio::time::timeout;

use crate::common::{Dev, SMALL_SEGMENTS, connect};
use crate::findings::Findings;

/// Narrower types saturate, so the list also has the neighbours of their maxima.
const NUMBERS: [u64; 9] =
    [0, 1, u32::MAX as u64 - 1, 1 << 32, u64::MAX / 1000, i64::MAX as u64, 1 << 63, u64::MAX - 1, u64::MAX];
/// Four times the client's default timeout.
const HANG: Duration = Duration::from_secs(40);

type Done = Result<(), Box<dyn Error>>;

struct Case {
    name: &'static str,
    run: fn(&Input) -> LocalBoxFuture<'_, Done>,
}

/// One extreme value, and the handles to try it on.
struct Input {
    number: u64,
    config: ClientConfig,
    client: Client,
    /// A stream with two records, which no other input uses.
    stream: NamedStream,
    /// A name that nothing has yet.
    name: String,
}

impl Input {
    fn narrow(&self) -> u32 {
        self.number.try_into().unwrap_or(u32::MAX)
    }

    fn size(&self) -> usize {
        self.number.try_into().unwrap_or(usize::MAX)
    }

    fn duration(&self) -> Duration {
        match self.number {
            1 => Duration::from_nanos(1),
            u64::MAX => Duration::MAX,
            seconds => Duration::from_secs(seconds),
        }
    }

    /// A number that is too large for a time gives the earliest time.
    fn time(&self) -> SystemTime {
        UNIX_EPOCH.checked_add(self.duration()).unwrap_or(UNIX_EPOCH - Duration::from_secs(i64::MAX as u64))
    }
}

#[tokio::test]
async fn no_number_causes_a_panic_or_a_hang() {
    let findings = Findings::with_panics();
    let mut dev = Dev::start(1, &[SMALL_SEGMENTS]);

    for (index, case) in cases::GROUPS.iter().copied().flatten().enumerate() {
        let tried = LocalSet::new().run_until(try_case(&dev, index, case, &findings)).await;
        if let Err(error) = tried {
            let victim = if dev.node_pid("n1").is_some() { "client" } else { "node" };
            findings.add(format!("dead {victim}: {}", case.name), error);
            dev = Dev::start(1, &[SMALL_SEGMENTS]);
        }
    }

    // The node must also be able to replay the values that it has stored.
    dev.kill("n1");
    dev.start_node("n1");
    if let Err(error) = connect(&dev.client).await.append(["alive"]).await {
        findings.add("dead node after a restart", error);
    }
    let log = std::fs::read_to_string(dev.dir.join("n1/graven.log")).unwrap();
    for line in log.lines().filter(|line| line.contains("panicked")) {
        findings.add("panic in the node", line);
    }

    let report = findings.report();
    assert!(report.is_empty(), "\n{report}");
}

/// Tries all numbers at once on a new client. Fails if an ordinary call does.
async fn try_case(dev: &Dev, index: usize, case: &'static Case, findings: &Findings) -> Done {
    let config = ClientConfig::load(&dev.client)?;
    let client = Client::connect(config.clone()).await?;

    let began = Instant::now();
    let tasks = NUMBERS.map(|number| {
        let stream = client.stream(&format!("stream-{index}-{number}"));
        let name = format!("name-{index}-{number}");
        let input = Input { number, config: config.clone(), client: client.clone(), stream, name };
        spawn_local(timeout(HANG, async move {
            input.stream.append(["first", "second"]).await?;
            (case.run)(&input).await
        }))
    });

    let mut accepted = 0;
    for (number, ending) in NUMBERS.into_iter().zip(join_all(tasks).await) {
        match ending {
            Ok(Ok(answer)) => accepted += usize::from(answer.is_ok()),
            Ok(Err(_)) => findings.add(format!("hang: {}", case.name), number),
            Err(panic) => findings.add(format!("panic: {}", case.name), format!("{number}: {panic}")),
        }
    }
    println!("{accepted} accepted in {:.1?}: {}", began.elapsed(), case.name);

    timeout(HANG, client.append(["alive"])).await??;
    timeout(HANG, client.streams(&format!("name-{index}-"))).await??;
    Ok(())
}
