//! A busy service on one client, driven by a seed.
//!
//! Each round has a new cluster, runtime and client. Short tasks ([`acts`]) arrive at random,
//! beside long-lived ones ([`residents`]). A [`caller`] mistreats some of their futures, and checks
//! deadlines and errors. Calm phases alternate with [`faults`]. Then the [`ledger`] is compared
//! with the log, and the runtime ends while the client is in use ([`ending`]).
//!
//! A seed repeats the tasks, their choices and the faults, but not the timing.

mod acts;
mod appends;
mod caller;
mod ending;
mod faults;
mod health;
mod ledger;
mod residents;
mod state;

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::runtime::Builder;
use tokio::time::sleep;

use self::caller::{Caller, Manner};
use self::health::{TICK, Witness};
use self::residents::Residents;
use self::state::Service;
use crate::common::{Dev, SMALL_SEGMENTS, connect, seed};
use crate::findings::{Findings, locked, thread_name};
use crate::service_seconds;

/// The timeout of the service's client.
const TIMEOUT: Duration = Duration::from_secs(4);
const NODES: [&str; 3] = ["n1", "n2", "n3"];
/// The number of acts that start at once, at the beginning of a phase.
const RUSH: usize = 120;

/// The size of a round.
#[derive(Clone, Copy)]
struct Pace {
    node_faults: usize,
    phase: Duration,
    max_gap_ms: u64,
}

const QUICK: Pace = Pace { node_faults: 1, phase: Duration::from_millis(1200), max_gap_ms: 40 };
const SLOW: Pace = Pace { node_faults: 4, phase: Duration::from_secs(20), max_gap_ms: 400 };

#[test]
fn calls_on_one_client_are_independent() {
    let seconds = service_seconds();
    let pace = if seconds == 0 { QUICK } else { SLOW };
    let findings = Findings::with_panics();
    let began = Instant::now();

    let mut seed = seed();
    loop {
        // The watchdog's deadline is per thread, so each round gets a new one.
        let shared = findings.clone();
        let round = thread::Builder::new().name(thread_name()).spawn(move || round(seed, pace, shared));
        let has_finished = round.unwrap().join().is_ok();

        let report = findings.report();
        assert!(has_finished && report.is_empty(), "GRAVEN_SEED={seed} GRAVEN_SERVICE_SECONDS={seconds}\n{report}");
        if began.elapsed().as_secs() >= seconds {
            return;
        }
        seed = seed.wrapping_add(1);
    }
}

fn round(seed: u64, pace: Pace, findings: Findings) {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut builder = if rng.random() { Builder::new_current_thread() } else { Builder::new_multi_thread() };
    let runtime = builder.worker_threads(2).thread_name(thread_name()).enable_all().build().expect("a runtime");

    // In some rounds every future is polled, so that a deadlock cannot hide all other findings.
    let manner = if rng.random_ratio(1, 4) { Manner::Hasty } else { Manner::Careless };
    println!("round {seed}: {manner:?}, {:?}", runtime.handle().runtime_flavor());

    let dev = Dev::start(3, &[SMALL_SEGMENTS]);
    let service = Arc::new(runtime.block_on(Service::new(&dev.client, manner, findings)));
    let dev = Arc::new(Mutex::new(dev));
    let _witness = Witness::start(service.health.clone(), service.file.clone());
    runtime.spawn(service.health.clone().keep_time());

    runtime.block_on(play(&service, &dev, pace, &mut rng));
    ending::end_runtime(runtime, &service, &mut rng);

    for node in NODES {
        if locked(&dev).node_pid(node).is_none() {
            service.findings.add("a node has died", node);
        }
    }
    println!("{:?}", locked(&service.counts));
}

async fn play(service: &Arc<Service>, dev: &Arc<Mutex<Dev>>, pace: Pace, rng: &mut StdRng) {
    // In a crowd, most calls are cancelled before they are sent. Other rounds begin with a rush on
    // a client that has not appended yet.
    if service.worst_manner == Manner::Hasty {
        appends::cancelled_conflict(service, &mut Caller::new(service, 0)).await;
    }

    let arrivals = tokio::spawn(arrive(Caller::new(service, rng.random()), pace));
    phase(service, pace, rng).await;
    let residents = Residents::start(service, rng);
    phase(service, pace, rng).await;

    for _ in 0..pace.node_faults {
        // A fault would excuse the failure of every call that is still open.
        service.await_open_calls().await;
        if rng.random() {
            faults::pause_runtime(service, rng).await;
            phase(service, pace, rng).await;
            service.await_open_calls().await;
        }
        faults::fail_nodes(service, dev, rng).await;
        phase(service, pace, rng).await;
    }

    arrivals.abort();
    service.is_closing.store(true, Ordering::Relaxed);
    service.await_open_calls().await;

    let auditor = connect(&service.file).await;
    residents.finish(service, &auditor).await;
    service.ledger.audit(&auditor, &service.findings).await;
}

async fn arrive(mut caller: Caller, pace: Pace) {
    loop {
        tokio::spawn(acts::any(caller.fork()));
        sleep(Duration::from_millis(caller.rng.random_range(0..pace.max_gap_ms))).await;
    }
}

async fn phase(service: &Arc<Service>, pace: Pace, rng: &mut StdRng) {
    rush(service, rng).await;
    sleep(pace.phase).await;
}

async fn rush(service: &Arc<Service>, rng: &mut StdRng) {
    for _ in 0..RUSH {
        tokio::spawn(acts::any(Caller::new(service, rng.random())));
    }
    sleep(TICK).await;
}
