//! Residents: subscribers, workers and lock holders that live until the end of a round.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use graven::{Client, Item, LockKind, Start, SubscribeOptions, Task, WorkOptions};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::TIMEOUT;
use super::caller::Caller;
use super::health::Clock;
use super::state::{ROOMS, Service};
use crate::findings::panic_on_purpose;

/// The payload that ends a room's readers.
const FAREWELL: &str = "farewell";
const RETRY: Duration = Duration::from_millis(500);

pub(super) struct Residents {
    readers: JoinSet<()>,
    others: JoinSet<()>,
}

impl Residents {
    pub(super) fn start(service: &Arc<Service>, rng: &mut StdRng) -> Residents {
        // Some rounds are small, so that the failures of a crowd cannot hide all others.
        let subscriptions = [40, 300, 400, 500][rng.random_range(0..4)];
        let idle_workers = [5, 80, 150][rng.random_range(0..3)];
        println!("{subscriptions} subscriptions and watches, {idle_workers} idle workers");

        let mut parent = Caller::new(service, rng.random());
        let mut readers = JoinSet::new();
        let mut others = JoinSet::new();
        for _ in 0..subscriptions / 4 {
            readers.spawn(follow_room(parent.fork()));
            readers.spawn(follow_room(parent.fork()));
            readers.spawn(follow_room(parent.fork()));
            others.spawn(never_read(parent.fork()));
        }
        for _ in 0..idle_workers {
            others.spawn(work(parent.fork(), "idle"));
        }
        for _ in 0..3 {
            others.spawn(work(parent.fork(), "jobs"));
            others.spawn(hold_short_lease(parent.fork()));
        }
        Residents { readers, others }
    }

    /// Checks that each reader reaches the end of its room, and that the round's lock is held.
    pub(super) async fn finish(mut self, service: &Service, auditor: &Client) {
        let farewells = service.rooms.iter().map(|room| async { auditor.stream(room.name()).append([FAREWELL]).await });
        try_join_all(farewells).await.expect("appended");
        tokio::select! {
            () = async { while self.readers.join_next().await.is_some() {} } => {}
            () = service.health.overdue(Clock::Calm) => {
                service.findings.add("readers do not catch up", self.readers.len());
            }
        }
        self.others.shutdown().await;

        let holders = auditor.locks(LockKind::Lock).await.expect("the holders");
        if !holders.iter().any(|holder| holder.fence == service.held.fence()) {
            service.findings.add("a held lock was lost", format!("{holders:?}"));
        }
    }
}

async fn follow_room(mut caller: Caller) {
    let room = caller.service.rooms[caller.rng.random_range(0..ROOMS)].clone();
    let mut next_offset = 0;
    loop {
        begin_attempt(&mut caller).await;
        let Some(mut items) = caller.ok("subscribe", room.subscribe(Start::Offset(next_offset))).await else {
            continue;
        };

        loop {
            let Some(item) = wait_or_cancel(&mut caller, items.next()).await else { continue };
            let records = match item {
                Some(Ok(Item::Records(records))) => records,
                Some(Ok(_)) => continue,
                Some(Err(error)) => break caller.check_failure("subscription", error.failure()),
                None => break caller.check("subscription", false, "an open stream has ended"),
            };

            caller.check("subscription", records.first() == next_offset, (next_offset, records.first()));
            next_offset = records.last() + 1;
            if records.iter().any(|record| record.payload == FAREWELL) {
                return;
            }
        }
    }
}

async fn never_read(mut caller: Caller) {
    let service = caller.service.clone();
    begin_attempt(&mut caller).await;
    if caller.rng.random_ratio(1, 5) {
        let _watch = caller.ok("watch", service.client.watch("watched", 0)).await;
        pending().await
    } else {
        let room = &service.rooms[caller.rng.random_range(0..ROOMS)];
        let mut options = SubscribeOptions::new(Start::Beginning);
        options.window_bytes = 1024;
        let _items = caller.ok("subscribe", room.subscribe_with(options)).await;
        pending().await
    }
}

async fn work(mut caller: Caller, queue: &str) {
    let stream = caller.service.client.stream(queue);
    let mut options = WorkOptions::default();
    options.attempts = 2;
    options.retry = Duration::from_millis(100);
    let mut work = loop {
        begin_attempt(&mut caller).await;
        if let Some(work) = caller.ok("work", stream.work_with("workers", &options)).await {
            break work;
        }
    };

    let mut deliveries = BTreeMap::new();
    loop {
        let Some(next) = wait_or_cancel(&mut caller, work.next()).await else { continue };
        match next {
            Some(Ok(task)) => {
                let count = deliveries.entry((task.offset, task.attempt)).or_default();
                *count += 1;
                let _ = tokio::spawn(process(caller.fork(), task, *count)).await;
            }
            Some(Err(error)) => {
                caller.check_failure("next task", error.failure());
                sleep(RETRY).await;
            }
            None => return caller.check("next task", false, "an open queue has ended"),
        }
    }
}

/// `deliveries` counts how often this worker has got the record with the same attempt number.
async fn process(mut caller: Caller, task: Task, deliveries: u32) {
    let is_poison = task.offset.is_multiple_of(3);
    if is_poison && deliveries < 5 {
        panic_on_purpose();
    } else if is_poison {
        caller.service.findings.add("a panic counts as no attempt", format!("offset {}", task.offset));
    }

    if caller.rng.random_ratio(1, 4) {
        caller.call("fail", task.fail("on purpose")).await;
    } else {
        caller.call("ack", task.ack()).await;
    }
}

/// Holds a lock whose session ends unless its renewals get through.
async fn hold_short_lease(mut caller: Caller) {
    let service = caller.service.clone();
    loop {
        begin_attempt(&mut caller).await;
        let Some(session) = caller.ok("session", service.client.session(TIMEOUT)).await else { continue };
        caller.clock = Clock::Calm;
        let Some(_held) = caller.ok("lock", session.lock(&service.unique("lease"))).await else { continue };

        while wait_or_cancel(&mut caller, session.lost()).await.is_none() {}
        if caller.is_calm() {
            service.findings.add("a held lock was lost", format!("session {} has expired", session.id()));
        }
    }
}

async fn begin_attempt(caller: &mut Caller) {
    sleep(RETRY.mul_f64(caller.rng.random())).await;
    caller.began = Instant::now();
}

/// Awaits a cancel-safe future for a random time. Afterwards only recent faults excuse a failure.
async fn wait_or_cancel<T>(caller: &mut Caller, future: impl Future<Output = T>) -> Option<T> {
    let patience = Duration::from_millis(1 << caller.rng.random_range(4..15));
    let output = timeout(patience, future).await.ok();
    caller.began += caller.began.elapsed().saturating_sub(3 * TIMEOUT);
    output
}
