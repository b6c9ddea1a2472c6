//! The state that all tasks of the service share.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::try_join_all;
use graven::{Client, ClientConfig, Held, NamedStream, StreamAttributes, StreamRetention, TopicWriter};
use tokio::sync::Semaphore;
use tokio::time::sleep;

use super::TIMEOUT;
use super::caller::Manner;
use super::health::{Health, TICK};
use super::ledger::Ledger;
use crate::common::{PATIENCE, connect};
use crate::findings::{Findings, locked};

pub(super) const ROOMS: usize = 16;

pub(super) struct Service {
    pub(super) client: Client,
    pub(super) file: PathBuf,
    /// The streams that have subscribers.
    pub(super) rooms: Vec<NamedStream>,
    pub(super) topic: TopicWriter,
    /// A lock that is held for the whole round. Its session outlasts every fault.
    pub(super) held: Held,
    /// Locked by the holder of the cluster's lock `contended`.
    pub(super) critical_section: tokio::sync::Mutex<()>,
    /// Bounds the queue for that lock, so that a deadline applies to each claim.
    pub(super) contenders: Semaphore,
    /// One for each name of a snapshot. They also keep the downloads within a node's limit.
    pub(super) snapshot_slots: [tokio::sync::Mutex<()>; 4],
    /// The worst manner of this round's acts.
    pub(super) worst_manner: Manner,
    pub(super) health: Arc<Health>,
    pub(super) ledger: Ledger,
    pub(super) findings: Findings,
    pub(super) counts: Mutex<BTreeMap<&'static str, u64>>,
    pub(super) is_closing: AtomicBool,
    /// Each call that is being polled holds a clone.
    pub(super) open_calls: Mutex<Arc<()>>,
    next_id: AtomicU64,
}

impl Service {
    pub(super) async fn new(file: &Path, worst_manner: Manner, findings: Findings) -> Service {
        let rooms: Vec<_> = (0..ROOMS).map(|number| format!("room-{number}")).collect();
        create_streams(&connect(file).await, &rooms).await;

        let mut config = ClientConfig::load(file).expect("a client's file");
        config.timeout = TIMEOUT;
        let client = Client::lazy(config).expect("a client");
        let held = tokio::time::timeout(PATIENCE, hold_lock(&client)).await.expect("a lock");

        Service {
            file: file.to_owned(),
            rooms: rooms.iter().map(|name| client.stream(name)).collect(),
            topic: client.topic_writer("topic"),
            client,
            held,
            worst_manner,
            critical_section: Default::default(),
            contenders: Semaphore::new(4),
            snapshot_slots: Default::default(),
            health: Arc::new(Health::new()),
            ledger: Ledger::default(),
            findings,
            counts: Mutex::default(),
            is_closing: AtomicBool::new(false),
            open_calls: Mutex::default(),
            next_id: AtomicU64::new(0),
        }
    }

    /// A name or a payload that no other task uses.
    pub(super) fn unique(&self, prefix: &str) -> String {
        format!("{prefix}-{}", self.next_id.fetch_add(1, Ordering::Relaxed))
    }

    pub(super) fn count(&self, event: &'static str) {
        *locked(&self.counts).entry(event).or_default() += 1;
    }

    /// Waits until the calls that are being polled now have ended or are overdue.
    pub(super) async fn await_open_calls(&self) {
        let open = std::mem::take(&mut *locked(&self.open_calls));
        while Arc::strong_count(&open) > 1 {
            sleep(TICK).await;
        }
    }
}

async fn create_streams(admin: &Client, rooms: &[String]) {
    let names = rooms.iter().map(String::as_str).chain(["plain", "jobs", "idle", "closed"]);
    let creations = names.map(|name| async move { admin.stream(name).create(StreamAttributes::default()).await });
    try_join_all(creations).await.expect("created");

    let topic = admin.stream("topic");
    topic.create_partitioned(StreamAttributes::default(), StreamRetention::default(), 4).await.expect("created");
    admin.stream("closed").close().await.expect("closed");
    admin.stream("plain").append(["first"]).await.expect("appended");
}

async fn hold_lock(client: &Client) -> Held {
    loop {
        if let Ok(session) = client.session(Duration::from_secs(3600)).await {
            return session.lock("held").await.expect("a free lock");
        }
        sleep(TICK).await;
    }
}
