//! Loads that meet a limit of the nodes or of the client, driven by a seed.
//!
//! A round runs each load once, in a random order and with random sizes, against a node of its own.
//! The loads check three rules:
//!
//! - A valid call on a healthy cluster succeeds, whatever the other calls of its name do.
//! - No call gives up before its timeout.
//! - Memory, tasks and descriptors grow only with the calls that are still running.
//!
//! Memory and descriptors belong to the whole process, so each round runs in a child process.

mod crowd;
mod fleet;
mod footprint;
mod full_node;
mod jobs;
mod outage;
mod refusals;

use std::env;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use graven::{Client, ClientConfig};
use graven_test_support::isolated;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tokio::runtime::Builder;
use tokio::task::spawn_blocking;

use crate::common::{Dev, SCRIPT_PATIENCE, SMALL_SEGMENTS, finish_within, seed};
use crate::findings::{Findings, locked, thread_name};
use crate::service_seconds;

/// The default timeout of a client.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Set in the child process that runs a round.
const IS_ROUND: &str = "GRAVEN_SERVICE_ROUND";

#[derive(Debug, Clone, Copy)]
enum Load {
    Crowd,
    Fleet,
    Jobs,
    Refusals,
    FullNode,
    Outage,
}

/// What a load runs with.
struct Stage {
    dev: Arc<Mutex<Dev>>,
    rng: StdRng,
    findings: Findings,
}

#[test]
fn a_client_serves_loads_at_the_limits() {
    if env::var_os(IS_ROUND).is_some() {
        return round(seed());
    }

    let began = Instant::now();
    let mut seed = seed();
    loop {
        // The watchdog's deadline is per thread, so each round gets a new one.
        let test = thread_name();
        let round = std::thread::spawn(move || {
            let mut child = isolated(env::current_exe().expect("this program"));
            child.args(["--exact", &test, "--nocapture"]).env(IS_ROUND, "1").env("GRAVEN_SEED", seed.to_string());
            finish_within(&mut child, b"", SCRIPT_PATIENCE)
        });
        let report = round.join().expect("the round ends").expect(0).text();
        assert!(report.contains("1 passed"), "{report}");
        print!("{report}");

        if began.elapsed().as_secs() >= service_seconds() {
            return;
        }
        seed = seed.wrapping_add(1);
    }
}

fn round(seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let findings = Findings::with_panics();
    let mut loads = [Load::Crowd, Load::Fleet, Load::Jobs, Load::Refusals, Load::FullNode, Load::Outage];
    loads.shuffle(&mut rng);

    for load in loads {
        let settings = if matches!(load, Load::FullNode) { vec![full_node::SETTING] } else { Vec::new() };
        let dev = Dev::start(1, &[&settings[..], &[SMALL_SEGMENTS]].concat());
        let mut stage = Stage {
            dev: Arc::new(Mutex::new(dev)),
            rng: StdRng::seed_from_u64(rng.random()),
            findings: findings.clone(),
        };

        let mut builder = if rng.random() { Builder::new_current_thread() } else { Builder::new_multi_thread() };
        let runtime = builder.worker_threads(2).thread_name(thread_name()).enable_all().build().expect("a runtime");
        let began = Instant::now();
        runtime.block_on(async {
            match load {
                Load::Crowd => crowd::run(&mut stage).await,
                Load::Fleet => fleet::run(&mut stage).await,
                Load::Jobs => jobs::run(&mut stage).await,
                Load::Refusals => refusals::run(&mut stage).await,
                Load::FullNode => full_node::run(&mut stage).await,
                Load::Outage => outage::run(&mut stage).await,
            }
        });
        println!("{load:?} on {:?}: {:.1?}", runtime.handle().runtime_flavor(), began.elapsed());
    }

    let report = findings.report();
    assert!(report.is_empty(), "GRAVEN_SEED={seed}\n{report}");
}

impl Stage {
    fn config(&self, timeout: Duration) -> ClientConfig {
        let mut config = ClientConfig::load(&locked(&self.dev).client).expect("a client's file");
        config.timeout = timeout;
        config
    }

    /// A new client. All clients have the same name.
    async fn connect(&self, timeout: Duration) -> Client {
        Client::connect(self.config(timeout)).await.expect("connected")
    }

    async fn with_cluster(&self, change: impl FnOnce(&mut Dev) + Send + 'static) {
        let dev = self.dev.clone();
        spawn_blocking(move || change(&mut locked(&dev))).await.expect("changed");
    }
}
