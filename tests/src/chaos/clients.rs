//! Clients of a cluster under faults:
//!
//! - [`WRITERS`] writers append one by one, conditionally, in parallel and in bursts, and read the
//!   log's length with linearizable reads. They abandon some calls, and reconnect now and then.
//!   Their timeouts differ, so that calls end as acknowledged, refused and unknown. The client
//!   library repeats appends without an answer under their session.
//! - One more writer appends, between long pauses, more than a leader keeps in memory. A node that
//!   is away meanwhile catches up from the leader's files.
//! - A trimmer, if wanted, deletes old records. A node that is away meanwhile may need a
//!   checkpoint.
//! - [`FOLLOWERS`] subscriptions read all records from the beginning.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use graven::{
    AppendError, AppendOptions, Client, ClientConfig, Consistency, Detail, ErrorCode, Failure, Item, NodeRole, Start,
    SubscribeOptions, Subscription,
};
use tokio::task::JoinSet;

use super::history::Journal;
use super::nodes::{Nodes, name};
use super::payload::{FLOOD_PARTS, batch};
use super::storm::PROGRESS;
use crate::check::Violation;
use crate::check::linearizability::Read;
use crate::rng::Rng;

/// Number of clients that append and read.
pub const WRITERS: u32 = 16;
/// Number of clients that subscribe.
pub const FOLLOWERS: u32 = 4;
/// Timeouts of writers, by their number: the shortest ends during an election, the longest outlasts
/// most faults.
const PATIENCE_MS: [u64; 4] = [500, 1_500, 4_000, 10_000];
/// Longest pause between two calls of a writer. It keeps sixteen writers to some thousand calls a
/// second, so that the history of half an hour fits in memory.
const PAUSE_MS: u64 = 25;
const PARTS_MAX: u64 = 6;
/// Far fewer than a session may have in flight.
const BURST_MAX: u64 = 40;
/// Appends of one flood, of a MiB each: about twice what a leader keeps in memory for slow
/// followers.
const FLOOD: std::ops::Range<u64> = 5..13;
/// Pause between two floods, in milliseconds: short enough for a few floods in the shortest run.
const FLOOD_PAUSE_MS: std::ops::Range<u64> = 1_000..8_000;
/// Most floods of a run: with five nodes, they take some GiB on disk.
const FLOODS_MAX: u32 = 60;
const TRIM_PAUSE_MS: std::ops::Range<u64> = 1_500..6_000;
/// A trim leaves at most this many of the records that a follower has read. So it deletes some that
/// slow followers still need, and some in the newest segment.
const TRIM_LEAVES: u64 = 4_000;
/// Delay before a retry.
const AGAIN: Duration = Duration::from_millis(50);
/// Polling interval for the leader.
const WATCH: Duration = Duration::from_millis(50);
/// Maximum age of a node's report: a leader may be deposed after an election timeout or two.
const FRESH: Duration = Duration::from_millis(500);

/// Shared by all clients of a cluster.
#[derive(Debug, Clone)]
pub struct ClientContext {
    /// The configuration of clients.
    pub config: ClientConfig,
    /// Number of nodes.
    pub nodes: u64,
    /// The history of all calls.
    pub journal: Arc<Journal>,
    /// Whether a client trims the log.
    pub trims: bool,
}

impl ClientContext {
    /// Context for clients of `nodes`, with an empty history.
    ///
    /// # Errors
    /// The client configuration cannot be read.
    pub fn new(nodes: &Nodes, trims: bool) -> Result<ClientContext, String> {
        let mut config = ClientConfig::load(&nodes.client_file).map_err(|cause| cause.to_string())?;
        config.timeout = PROGRESS;
        Ok(ClientContext { config, nodes: nodes.count(), journal: Arc::default(), trims })
    }
}

/// Starts all writers and followers.
#[must_use]
pub fn start(context: &ClientContext, rng: &mut Rng) -> (JoinSet<()>, JoinSet<()>) {
    let (mut writers, mut followers) = (JoinSet::new(), JoinSet::new());
    for number in 0..WRITERS {
        writers.spawn(Writer { number, context: context.clone(), rng: rng.fork() }.run());
    }
    let trimmer = trim(context.clone(), rng.fork());
    if context.trims {
        writers.spawn(trimmer);
    }
    writers.spawn(Writer { number: WRITERS, context: context.clone(), rng: rng.fork() }.flood());
    for number in 0..FOLLOWERS {
        followers.spawn(Follower { number, context: context.clone(), rng: rng.fork(), next: 0 }.run());
    }
    (writers, followers)
}

struct Writer {
    number: u32,
    context: ClientContext,
    rng: Rng,
}

impl Writer {
    async fn run(mut self) {
        let patience = PATIENCE_MS[self.number as usize % PATIENCE_MS.len()];
        while !self.context.journal.is_closing() {
            let mut config = self.context.config.clone();
            config.timeout = Duration::from_millis(patience);
            let Ok(client) = Client::connect(config).await else {
                tokio::time::sleep(AGAIN).await;
                continue;
            };
            let calls = self.rng.between(20, 2_000);
            for _ in 0..calls {
                if self.context.journal.is_closing() {
                    break;
                }
                self.act(&client).await;
                tokio::time::sleep(Duration::from_millis(self.rng.below(PAUSE_MS))).await;
            }
            if self.rng.chance(500) {
                // The client is closed while the append may be in flight.
                self.abandon(&client).await;
            }
            client.close().await;
        }
    }

    async fn act(&mut self, client: &Client) {
        match self.rng.below(100) {
            0..50 => self.append(client, AppendOptions::default()).await,
            50..65 => self.append_on_condition(client).await,
            65..85 => drop(self.read(client).await),
            85..93 => self.burst(client).await,
            93..97 => self.several(client).await,
            _ => self.abandon(client).await,
        }
    }

    fn parts(&mut self) -> u32 {
        // Mostly one record, so that many appends share an entry.
        if self.rng.chance(600) { 1 } else { self.rng.between(1, PARTS_MAX + 1) as u32 }
    }

    async fn append(&mut self, client: &Client, options: AppendOptions) {
        let parts = self.parts();
        append(&self.context.journal, self.number, client, parts, options).await;
    }

    async fn append_on_condition(&mut self, client: &Client) {
        let Some(length) = self.read(client).await else { return };
        // Concurrent appends make many conditional appends fail. An offset far beyond the end
        // always fails.
        let expect = if self.rng.chance(200) { length + 1_000_000 } else { length };
        self.append(client, AppendOptions { expect: Some(expect), ..AppendOptions::default() }).await;
    }

    async fn read(&mut self, client: &Client) -> Option<u64> {
        let node = self.rng.chance(400).then(|| name(self.rng.between(1, self.context.nodes + 1)));
        let journal = &self.context.journal;
        let called = journal.now();
        let bounds = client.bounds(Consistency::Linearizable, node.as_deref()).await.ok()?;
        journal.read(Read { called, answered: journal.now(), length: bounds.next_offset });
        Some(bounds.next_offset)
    }

    /// Appends many MiB at once, between long pauses.
    async fn flood(mut self) {
        let Ok(client) = Client::lazy(self.context.config.clone()) else { return };
        for _ in 0..FLOODS_MAX {
            let end =
                Instant::now() + Duration::from_millis(self.rng.between(FLOOD_PAUSE_MS.start, FLOOD_PAUSE_MS.end));
            while Instant::now() < end {
                if self.context.journal.is_closing() {
                    return;
                }
                tokio::time::sleep(AGAIN).await;
            }
            let appends = self.rng.between(FLOOD.start, FLOOD.end);
            self.send(&client, (0..appends).map(|_| FLOOD_PARTS).collect()).await;
        }
    }

    /// Has many appends in flight under one session; their answers come in order.
    async fn burst(&mut self, client: &Client) {
        let appends = self.rng.between(2, BURST_MAX);
        let parts = (0..appends).map(|_| self.parts()).collect();
        self.send(client, parts).await;
    }

    /// Sends one append for each element of `appends`, which is its number of records.
    async fn send(&mut self, client: &Client, appends: Vec<u32>) {
        let Ok(appender) = client.appender().await else { return };
        let journal = self.context.journal.clone();
        let mut waiting = Vec::new();
        for parts in appends {
            let append = journal.call(self.number, parts, None);
            match appender.send(batch(append, parts)).await {
                Ok(sent) => waiting.push((append, sent)),
                Err(error) => {
                    // By the appender's contract, this append was not sent.
                    journal.answer(append, &Err(error));
                    journal.refuse(append);
                    break;
                }
            }
        }
        for (append, sent) in waiting {
            journal.answer(append, &sent.await);
        }
    }

    /// Makes several concurrent calls of one client.
    async fn several(&mut self, client: &Client) {
        let mut calls = JoinSet::new();
        for _ in 0..self.rng.between(2, 6) {
            let (journal, number, client, parts) =
                (self.context.journal.clone(), self.number, client.clone(), self.parts());
            calls.spawn(async move { append(&journal, number, &client, parts, AppendOptions::default()).await });
        }
        while calls.join_next().await.is_some() {}
    }

    /// Abandons an append, which may still be committed.
    async fn abandon(&mut self, client: &Client) {
        let (parts, journal) = (self.parts(), &self.context.journal);
        let append = journal.call(self.number, parts, None);
        let patience = Duration::from_micros(self.rng.below(6_000));
        match tokio::time::timeout(patience, client.append(batch(append, parts))).await {
            Ok(answer) => journal.answer(append, &answer),
            Err(_) => journal.give_up(append),
        }
    }
}

async fn append(journal: &Journal, number: u32, client: &Client, parts: u32, options: AppendOptions) {
    let append = journal.call(number, parts, options.expect);
    let answer = client.append_with(batch(append, parts), options).await;
    if let Err(error) = &answer
        && !is_honest(error)
    {
        let detail = format!("append {append} failed with {} ({:?}): {error}", error.code(), error.outcome());
        journal.violated(Violation { property: "answers", detail });
    }
    journal.answer(append, &answer);
}

/// Whether injected faults explain this error.
fn is_honest(error: &AppendError) -> bool {
    use ErrorCode::{Conflict, SessionExpired, Timeout, Unavailable};
    matches!(error.code(), Unavailable | Timeout | Conflict | SessionExpired)
}

/// Reads the log from its beginning through subscriptions. Every second follower asks one node
/// after the other, leader or not.
struct Follower {
    number: u32,
    context: ClientContext,
    rng: Rng,
    /// The next offset to read.
    next: u64,
}

impl Follower {
    async fn run(mut self) {
        let journal = self.context.journal.clone();
        // A follower ends at its first violation: later ones would have the same cause.
        if let Err(violation) = self.follow_all(&journal).await {
            journal.violated(violation);
        }
    }

    async fn follow_all(&mut self, journal: &Journal) -> Result<(), Violation> {
        let client = Client::lazy(self.context.config.clone()).map_err(|error| self.wrong(&error))?;
        while !self.is_done() {
            let mut options = SubscribeOptions::new(Start::Offset(self.next));
            if self.number % 2 == 1 {
                options.node = Some(name(self.rng.between(1, self.context.nodes + 1)));
            }
            // Small enough that the window is full now and then.
            options.window_bytes = 64 << 10;
            // Half of the followers get an error when the next record is trimmed, half skip to the
            // first record.
            options.skip_trimmed = self.number >= FOLLOWERS / 2;
            match client.subscribe_with(options).await {
                Ok(subscription) => self.follow(journal, subscription).await?,
                Err(error) if is_passing(error.code()) => tokio::time::sleep(AGAIN).await,
                Err(error) => self.failed(journal, error.failure())?,
            }
        }
        Ok(())
    }

    fn is_done(&self) -> bool {
        self.next >= self.context.journal.until.load(Ordering::Relaxed)
    }

    fn wrong(&self, what: &dyn std::fmt::Display) -> Violation {
        let detail = format!("follower {} at offset {}: {what}", self.number, self.next);
        Violation { property: "P4", detail }
    }

    /// Handles a failed subscription. If the next record was trimmed, continues at the first
    /// record.
    fn failed(&mut self, journal: &Journal, failure: &Failure) -> Result<(), Violation> {
        match failure.details.get("first_offset") {
            Some(Detail::Number(first)) if failure.code == ErrorCode::Trimmed && *first > self.next => {
                journal.begins(&format!("follower {}", self.number), *first)?;
                self.next = *first;
                Ok(())
            }
            _ => Err(self.wrong(&format!("the subscription failed: {failure}"))),
        }
    }

    /// Reads from one subscription until it ends, or for a random number of items.
    async fn follow(&mut self, journal: &Journal, mut subscription: Subscription) -> Result<(), Violation> {
        let who = format!("follower {}", self.number);
        let mut left = self.rng.between(50, 5_000);
        while left > 0 && !self.is_done() {
            // `next` is cancel safe: a timeout loses no item.
            let item = match tokio::time::timeout(Duration::from_millis(200), subscription.next()).await {
                Ok(Some(item)) => item,
                Ok(None) => return Ok(()),
                Err(_) => continue,
            };
            left -= 1;
            match item {
                Ok(Item::Records(records)) => {
                    take(journal, &who, &mut self.next, &records)?;
                    journal.subscription_records.fetch_add(records.len() as u64, Ordering::Relaxed);
                }
                Ok(Item::Progress { next_offset } | Item::CaughtUp { next_offset }) if next_offset == self.next => {}
                Ok(Item::Trimmed { from, to }) if from == self.next && to > from => {
                    journal.begins(&who, to)?;
                    self.next = to;
                }
                Ok(other) => return Err(self.wrong(&format!("it is given {other:?}"))),
                Err(error) if is_passing(error.code()) => return Ok(()),
                Err(error) => return self.failed(journal, error.failure()),
            }
            if self.rng.chance(5) {
                // Simulate a slow reader.
                tokio::time::sleep(Duration::from_millis(self.rng.below(200))).await;
            }
        }
        Ok(())
    }
}

/// Checks records that a reader received while it waited for offset `next`.
fn take(journal: &Journal, who: &str, next: &mut u64, records: &graven::Records) -> Result<(), Violation> {
    for record in records {
        if record.offset != *next {
            let detail = format!("{who} expects offset {next} and received {}", record.offset);
            return Err(Violation { property: "P4", detail });
        }
        journal.delivered(who, record.offset, &record.meta, &record.payload)?;
        *next += 1;
    }
    Ok(())
}

/// Periodically trims records that a follower has read.
async fn trim(context: ClientContext, mut rng: Rng) {
    let Ok(client) = Client::lazy(context.config.clone()) else { return };
    let journal = &context.journal;
    while !journal.is_closing() {
        tokio::time::sleep(Duration::from_millis(rng.between(TRIM_PAUSE_MS.start, TRIM_PAUSE_MS.end))).await;
        let before = journal.known().saturating_sub(rng.below(TRIM_LEAVES));
        if before == 0 || journal.is_closing() {
            continue;
        }
        journal.trim(before);
        match client.trim(before).await {
            Ok(first) => journal.trimmed(before, first).unwrap_or_else(|violation| journal.violated(violation)),
            Err(error) if is_passing(error.code()) => {}
            Err(error) => {
                let detail = format!("a trim before {before} failed although these records were read: {error}");
                journal.violated(Violation { property: "answers", detail });
            }
        }
    }
}

/// Whether a retry may succeed.
fn is_passing(code: ErrorCode) -> bool {
    matches!(code, ErrorCode::Unavailable | ErrorCode::Timeout)
}

/// Reads the log from one node, from `first` up to `until`, and compares it with the records that
/// other readers received.
///
/// # Errors
/// A record differs from the one that other readers received, or is not delivered.
pub async fn read_all(client: &Client, node: u64, first: u64, until: u64, journal: &Journal) -> Result<(), Violation> {
    let who = format!("the reader of node {node}");
    let fail = |detail| Violation { property: "P2", detail };
    let mut next = first;
    if next == until {
        return Ok(());
    }
    let mut options = SubscribeOptions::new(Start::Offset(first));
    (options.node, options.until) = (Some(name(node)), Some(until));
    let subscription = client.subscribe_with(options).await;
    let mut subscription = subscription.map_err(|error| fail(format!("{who}: {error}")))?;
    while let Some(item) = subscription.next().await {
        match item {
            Ok(Item::Records(records)) => take(journal, &who, &mut next, &records)?,
            Ok(Item::Trimmed { from, to }) => return Err(fail(format!("{who}: {from} to {to} are trimmed"))),
            Ok(_) => {}
            Err(error) => return Err(fail(format!("{who} at offset {next}: {error}"))),
        }
    }
    if next == until { Ok(()) } else { Err(fail(format!("{who} is given {first} to {next}, not to {until}"))) }
}

/// Tracks the leader by polling the nodes for their roles.
#[derive(Debug, Clone, Default)]
pub struct Watch(Arc<Mutex<BTreeMap<u64, Claim>>>);

/// The last report of a node about itself.
#[derive(Debug, Clone, Copy)]
struct Claim {
    term: Option<u64>,
    leads: bool,
    at: Instant,
}

impl Watch {
    /// The node that claims to lead in the highest term, according to recent reports.
    #[must_use]
    pub fn leader(&self) -> Option<u64> {
        let claims = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let fresh = claims.iter().filter(|(_, claim)| claim.leads && claim.at.elapsed() < FRESH);
        fresh.max_by_key(|(_, claim)| claim.term).map(|(node, _)| *node)
    }

    /// Polls every node for its role.
    pub async fn run(self, context: ClientContext) {
        let Ok(client) = Client::lazy(context.config.clone()) else { return };
        let mut asking = JoinSet::new();
        for node in 1..=context.nodes {
            let (client, claims) = (client.clone(), self.0.clone());
            asking.spawn(async move {
                loop {
                    if let Ok(Ok(report)) = tokio::time::timeout(FRESH, client.node_report(&name(node))).await {
                        let (term, leads) = (report.status.term, report.status.role == NodeRole::Leader);
                        let claim = Claim { term, leads, at: Instant::now() };
                        claims.lock().unwrap_or_else(PoisonError::into_inner).insert(node, claim);
                    }
                    tokio::time::sleep(WATCH).await;
                }
            });
        }
        while asking.join_next().await.is_some() {}
    }
}
