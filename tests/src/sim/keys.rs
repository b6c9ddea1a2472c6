//! Clients that change and read the same few keys. Some changes require a revision of the key.

use graven_replica::features::keys::commands::KeyRequest;
use graven_replica::features::keys::table::KeyChange;
use graven_replica::{Answer, Rejection, RequestId};

use crate::check::keys::Table;
use crate::check::{Checked, violated};
use crate::cluster::Cluster;
use crate::workload::Request;

/// Few, so that requests conflict.
const NAMES: [&str; 3] = ["a", "b", "c"];

impl Cluster {
    /// Changes or reads a key.
    pub(crate) fn change_some_key(&mut self, node: u64) {
        let key = (*self.rng.pick(&NAMES)).to_owned();
        if self.rng.chance(300) {
            return self.ask(node, Request::ReadKey { key, asked: 0 });
        }
        let node = if self.rng.chance(900) { self.leader().unwrap_or(node) } else { node };
        let known = self.replica(node).and_then(|replica| replica.keys().get(&key)).map_or(0, |found| found.revision);
        let expected = self.rng.chance(600).then_some(known);
        let value = self.rng.chance(800).then(|| self.rng.below(1 << 20).to_string().into());
        self.ask(
            node,
            Request::ChangeKey { wanted: KeyRequest { change: KeyChange::new(key, value), expected }, asked: 0 },
        );
    }

    pub(crate) fn on_change_key(&mut self, node: u64, request: u64, wanted: KeyRequest) -> Checked {
        let asked = self.checkers.keys.asked();
        self.requests[request as usize] = Request::ChangeKey { wanted: wanted.clone(), asked };
        self.input(node, |replica, now| replica.submit(now, RequestId(request), "", wanted))
    }

    pub(crate) fn on_read_key(&mut self, node: u64, request: u64, key: String) -> Checked {
        let asked = self.checkers.keys.asked();
        self.requests[request as usize] = Request::ReadKey { key, asked };
        self.input(node, |replica, now| replica.read_index(now, RequestId(request)))
    }

    pub(crate) fn key_changed(
        &mut self,
        KeyRequest { change: KeyChange { key, value, .. }, expected }: &KeyRequest,
        asked: usize,
        answer: Result<Answer, Rejection>,
    ) -> Checked {
        match answer {
            Ok(Answer::KeyChanged { revision: 0 }) if value.is_none() => self.checkers.keys.seen(asked, key, 0),
            Ok(Answer::KeyChanged { revision }) => {
                self.stats.keys += 1;
                self.checkers.keys.answered(key, value.as_deref(), *expected, revision)
            }
            Ok(other) => violated("answers", format!("the change of key {key} was answered with {other:?}")),
            Err(Rejection::KeyConflict { revision }) if Some(revision) == *expected => {
                violated("answers", format!("key {key} was refused for the revision {revision} that was expected"))
            }
            Err(Rejection::KeyConflict { revision }) => self.checkers.keys.seen(asked, key, revision),
            Err(_) => Ok(()),
        }
    }

    /// Checks a linearizable read: `node` must show every change that was acknowledged before the
    /// request.
    pub(crate) fn key_read(
        &mut self,
        node: u64,
        key: &str,
        asked: usize,
        answer: &Result<Answer, Rejection>,
    ) -> Checked {
        match (answer, self.replica(node)) {
            (Ok(Answer::ReadIndex { .. }), Some(replica)) => {
                let revision = replica.keys().get(key).map_or(0, |found| found.revision);
                self.checkers.keys.seen(asked, key, revision)
            }
            (Ok(other), _) => violated("answers", format!("a read was answered with {other:?}")),
            (Err(_), _) => Ok(()),
        }
    }

    /// Checks that the keys of `node` are those committed up to its readable index.
    pub(crate) fn check_keys(&mut self, node: u64) -> Checked {
        let Some(process) = self.node_mut(node).process.as_mut() else { return Ok(()) };
        let keys = process.replica.keys();
        if process.keys_seen == Some(keys.revision()) {
            return Ok(());
        }
        let shown = keys.list("", "").map(|(key, found)| (key.to_owned(), (found.revision, found.value.to_vec())));
        let (table, revision): (Table, u64) = (shown.collect(), keys.revision());
        process.keys_seen = Some(revision);
        let readable = process.replica.view().readable_index;
        self.checkers.keys.shows(node, readable, &table)
    }
}
