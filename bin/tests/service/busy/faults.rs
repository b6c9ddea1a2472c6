//! Failures of nodes, and pauses of the service's runtime.

use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use graven::If;
use rand::RngExt;
use rand::rngs::StdRng;
use rustix::process::Signal;
use tokio::runtime::Handle;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;

use super::caller::Caller;
use super::health::RECOVERY;
use super::state::Service;
use super::{NODES, acts, rush};
use crate::common::{Dev, signal};
use crate::findings::locked;

/// Longer than the client's timeout, and than QUIC's idle timeout.
const PAUSE: Duration = Duration::from_millis(6500);

#[derive(Debug, Clone, Copy)]
enum Fault {
    KillLeader,
    KillAny,
    FreezeLeader,
    Transfer,
    Outage,
}

const FAULTS: [Fault; 5] = [Fault::KillLeader, Fault::KillAny, Fault::FreezeLeader, Fault::Transfer, Fault::Outage];

/// Blocks all threads of the runtime. The cluster stays healthy, so later calls must succeed.
pub(super) async fn pause_runtime(service: &Arc<Service>, rng: &mut StdRng) {
    println!("fault: the runtime pauses");
    service.health.begin_fault();
    let end = Instant::now() + PAUSE;
    for _ in 0..Handle::current().metrics().num_workers() {
        tokio::spawn(async move { thread::sleep(end.saturating_duration_since(Instant::now())) });
    }
    thread::sleep(PAUSE);
    service.health.end_fault(Duration::ZERO);

    let put = service.client.put("awake", "yes", If::Any);
    Caller::new(service, rng.random()).ok("put after a pause", put).await;
}

pub(super) async fn fail_nodes(service: &Arc<Service>, dev: &Arc<Mutex<Dev>>, rng: &mut StdRng) {
    let fault = FAULTS[rng.random_range(0..FAULTS.len())];
    let duration = Duration::from_millis(rng.random_range(200..2500));
    let any = NODES[rng.random_range(0..NODES.len())];
    let leader = NODES.into_iter().find(|node| service.client.leader().as_deref() == Some(node)).unwrap_or(any);
    println!("fault: {fault:?}");

    rush(service, rng).await;
    service.health.begin_fault();
    match fault {
        Fault::KillLeader => kill_during(dev, &[leader], sleep(duration)).await,
        Fault::KillAny => kill_during(dev, &[any], sleep(duration)).await,
        Fault::Outage => kill_during(dev, &NODES, call_without_nodes(service, duration, rng)).await,
        Fault::FreezeLeader => {
            let pid = locked(dev).node_pid(leader).expect("the node runs");
            signal(pid, Signal::STOP);
            sleep(duration).await;
            signal(pid, Signal::CONT);
        }
        Fault::Transfer => {
            let successor = NODES.into_iter().find(|node| *node != leader).expect("a follower");
            Caller::new(service, rng.random()).call("transfer", service.client.transfer(successor)).await;
        }
    }
    service.health.end_fault(RECOVERY);
}

async fn kill_during(dev: &Arc<Mutex<Dev>>, nodes: &[&'static str], meanwhile: impl Future<Output = ()>) {
    for &node in nodes {
        let dev = dev.clone();
        spawn_blocking(move || locked(&dev).kill(node)).await.expect("killed");
    }
    meanwhile.await;
    for &node in nodes {
        let dev = dev.clone();
        spawn_blocking(move || locked(&dev).start_node(node)).await.expect("started");
    }
}

/// Makes so many calls of each kind that some are overdue if they time out one after the other.
async fn call_without_nodes(service: &Arc<Service>, delay: Duration, rng: &mut StdRng) {
    sleep(delay).await;
    let mut tasks = JoinSet::new();
    for act in acts::BOUNDED.repeat(8) {
        tasks.spawn(acts::play(act, Caller::new(service, rng.random())));
    }
    while tasks.join_next().await.is_some() {}
}
