//! The audit log, and the cluster's current and past CA certificates.
//!
//! Commands are stored in `Cursor` entries. The body: version 7 (`u32`, little-endian), then one
//! [`AuditCommand`] in bincode's standard encoding. Checkpoint format: `snapshot/FORMAT.md`.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use graven_frame::{Frame, Kind};
use graven_protocol::audit::AuditEvent;
use graven_protocol::receipts::Chain;
use graven_protocol::wire;
use serde::{Deserialize, Serialize};

use crate::codec::TableError::{self, Invalid, Malformed};
use crate::codec::{Fields, Values};
use crate::tables::table::Table;
use crate::tables::tags;

/// The audit log keeps this many events.
pub const EVENTS_MAX: usize = 10_000;
/// Maximum number of CA certificates in the audit table. Adding one more evicts the oldest
/// certificate.
const AUTHORITIES_MAX: usize = 64;
/// Maximum encoded size of an audit event. It is enough for an event that contains the longest
/// stream name.
pub(crate) const EVENT_BYTES_MAX: usize = 900;
pub(crate) const AUTHORITY_BYTES_MAX: usize = 4096;
/// Maximum number of certificate chains in the audit table. Adding one more evicts the oldest.
const CHAINS_MAX: usize = 64;
/// Maximum encoded size of a certificate chain. It is enough for four intermediate certificates
/// with 4,096-bit RSA keys.
pub(crate) const CHAIN_BYTES_MAX: usize = 8192;
/// Upper bound on the audit table's size in a checkpoint, which stores each event together with its
/// log index.
pub(crate) const AUDIT_BYTES_MAX: usize =
    EVENTS_MAX * (EVENT_BYTES_MAX + 9) + AUTHORITIES_MAX * AUTHORITY_BYTES_MAX + CHAINS_MAX * CHAIN_BYTES_MAX + 16;
/// Memory limit for decoding the audit table. Bincode counts each integer at its size in memory,
/// which can exceed its encoded size.
const DECODED_BYTES_MAX: usize = 4 * AUDIT_BYTES_MAX;

/// A command that adds to the audit table; see [`Replica::submit`](crate::Replica::submit). Its
/// encoding is part of the log's on-disk format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuditCommand {
    /// Adds an audit event. The event's index is set to the index of the log entry that carries it.
    Event(AuditEvent),
    /// Adds the certificate of a certificate authority (CA), in DER encoding.
    Authority(Vec<u8>),
    /// Like `Event`, but if the audit table is full, the evicted event is the oldest one of the
    /// client that has the most events. The leader logs every `Event` in this form.
    FairEvent(AuditEvent),
    /// Adds a certificate chain that links this cluster to an external CA.
    Chain(Chain),
}

impl AuditCommand {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let command = wire::encode::<DECODED_BYTES_MAX>(self).expect("a request is smaller than the table");
        [&tags::AUDIT.to_le_bytes()[..], &command].concat()
    }
}

pub(crate) fn changes_audit(body: &[u8]) -> bool {
    body.starts_with(&tags::AUDIT.to_le_bytes())
}

/// The audit table: the most recent events, and the known CA certificates.
#[derive(Debug, Clone, Default)]
pub struct Audit {
    events: VecDeque<Arc<AuditEvent>>,
    /// Number of stored audit events for each client that caused any.
    counts: BTreeMap<String, usize>,
    authorities: VecDeque<Vec<u8>>,
    chains: VecDeque<Chain>,
}

impl Audit {
    /// The audit events whose log index is above `index`, oldest first.
    pub fn after(&self, index: u64) -> impl DoubleEndedIterator<Item = &AuditEvent> {
        self.events.range(self.events.partition_point(|event| event.index <= index)..).map(|event| &**event)
    }

    /// The certificates of the cluster's current and past certificate authorities, in DER encoding.
    pub fn authorities(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.authorities.iter()
    }

    /// The current and past certificate chains that link this cluster to an external CA.
    pub fn chains(&self) -> impl Iterator<Item = &Chain> {
        self.chains.iter()
    }

    /// Whether `command` is a duplicate of a command that the audit table already contains.
    pub(crate) fn has(&self, command: &AuditCommand) -> bool {
        match command {
            AuditCommand::Event(new) | AuditCommand::FairEvent(new) => self
                .after(0)
                .any(|event| event.time_ms == new.time_ms && *new == AuditEvent { index: new.index, ..event.clone() }),
            AuditCommand::Authority(der) => self.authorities.contains(der),
            AuditCommand::Chain(chain) => self.chains.contains(chain),
        }
    }

    fn push(&mut self, event: AuditEvent) {
        *self.counts.entry(event.by.clone()).or_default() += 1;
        self.events.push_back(Arc::new(event));
    }

    /// Finds the client with the most audit events, and returns the position of that client's
    /// oldest event.
    fn oldest_of_busiest(&self) -> usize {
        let busiest = self.counts.iter().max_by_key(|(_, count)| **count).map(|(by, _)| by);
        self.events.iter().position(|event| Some(&event.by) == busiest).unwrap_or(0)
    }

    fn forget(&mut self, at: usize) {
        let Some(event) = self.events.remove(at) else { return };
        match self.counts.get_mut(&event.by) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(self.counts.remove(&event.by)),
        }
    }
}

impl Table for Audit {
    type Command = AuditCommand;
    const KIND: Kind = Kind::COMMAND;
    const SECTION: Option<u32> = Some(10);

    fn concerns(frame: &Frame) -> bool {
        frame.header().kind == Kind::COMMAND && changes_audit(&frame.body().concat())
    }

    fn command(frame: &Frame) -> Option<AuditCommand> {
        let mut command = wire::decode::<DECODED_BYTES_MAX, _>(frame.body().concat().get(4..)?).ok()?;
        if let AuditCommand::Event(event) | AuditCommand::FairEvent(event) = &mut command {
            event.index = frame.header().index;
        }
        Some(command)
    }

    fn apply(&mut self, command: &AuditCommand) {
        match command {
            AuditCommand::Event(event) | AuditCommand::FairEvent(event) => self.push(event.clone()),
            AuditCommand::Authority(der) => self.authorities.push_back(der.clone()),
            AuditCommand::Chain(chain) => self.chains.push_back(chain.clone()),
        }
        while self.events.len() > EVENTS_MAX {
            self.forget(if matches!(command, AuditCommand::FairEvent(_)) { self.oldest_of_busiest() } else { 0 });
        }
        self.authorities.drain(..self.authorities.len().saturating_sub(AUTHORITIES_MAX));
        self.chains.drain(..self.chains.len().saturating_sub(CHAINS_MAX));
    }

    fn encode(&self) -> Option<Vec<u8>> {
        let events: Vec<&AuditEvent> = self.after(0).collect();
        if !self.chains.is_empty() {
            let all = (events, &self.authorities, &self.chains);
            return Some(wire::encode::<DECODED_BYTES_MAX>(&all).expect("the table is bounded"));
        }
        let is_used = !events.is_empty() || !self.authorities.is_empty();
        is_used.then(|| wire::encode::<DECODED_BYTES_MAX>(&(events, &self.authorities)).expect("the table is bounded"))
    }

    fn decode(from: &mut Fields<'_>) -> Result<Audit, TableError> {
        let Section { events, authorities, chains } =
            Values::decode(from.bytes(from.rest().len()).ok_or(Malformed)?, Section::read)?;
        let is_ordered = events.first().is_none_or(|first| first.index > 0)
            && events.is_sorted_by(|one, next| one.index < next.index);
        if !is_ordered {
            return Err(Invalid("the audit events are out of order"));
        }

        let mut audit = Audit { authorities, chains, ..Audit::default() };
        for event in events {
            audit.push(event);
        }
        Ok(audit)
    }
}

/// The table's section of a checkpoint.
struct Section {
    events: Vec<AuditEvent>,
    authorities: VecDeque<Vec<u8>>,
    chains: VecDeque<Chain>,
}

impl Section {
    fn read(values: &mut Values<'_, DECODED_BYTES_MAX>) -> Option<Section> {
        let events = values.required()?;
        let authorities = values.required()?;

        // An empty list of chains is never written.
        let omits_chains = values.is_at_end();
        let chains: VecDeque<_> = values.optional()?;
        (chains.is_empty() == omits_chains).then_some(Section { events, authorities, chains })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_caller_pushes_out_only_its_own_events() {
        let event = |index, by: &str| AuditEvent { index, by: by.to_owned(), ..AuditEvent::default() };
        let mut audit = Audit::default();
        audit.apply(&AuditCommand::FairEvent(event(1, "admin")));
        (2..=EVENTS_MAX as u64).for_each(|index| audit.apply(&AuditCommand::FairEvent(event(index, "app"))));
        let mut audit = Audit::decode(&mut Fields::new(&audit.encode().expect("not empty"))).expect("valid");
        audit.apply(&AuditCommand::FairEvent(event(20_000, "app")));
        audit.apply(&AuditCommand::FairEvent(event(20_001, "admin")));
        assert_eq!(Vec::from_iter(audit.after(0).take(2).map(|event| event.index)), [1, 4]);
    }

    #[test]
    fn the_newest_chains_survive_a_checkpoint_and_are_no_authorities() {
        let chain = |cluster| Chain { cluster, intermediates: vec![vec![1, 2]] };
        let mut audit = Audit::default();
        audit.apply(&AuditCommand::Authority(vec![9]));
        (0..=CHAINS_MAX as u128).for_each(|cluster| audit.apply(&AuditCommand::Chain(chain(cluster))));
        let audit = Audit::decode(&mut Fields::new(&audit.encode().expect("not empty"))).expect("valid");
        assert_eq!((audit.chains().count(), audit.chains().next()), (CHAINS_MAX, Some(&chain(1))));
        assert_eq!(Vec::from_iter(audit.authorities()), [&vec![9]]);
    }

    #[test]
    fn the_newest_events_survive_a_checkpoint_and_a_repetition_is_recognised() {
        let event = |index| AuditEvent { index, time_ms: 7 * index, what: "trim".to_owned(), ..AuditEvent::default() };
        let mut audit = Audit::default();
        (1..=EVENTS_MAX as u64 + 2).for_each(|index| audit.apply(&AuditCommand::Event(event(index))));
        let audit = Audit::decode(&mut Fields::new(&audit.encode().expect("not empty"))).expect("valid");
        assert_eq!(
            (audit.after(0).count(), audit.after(0).next(), audit.after(5).next()),
            (EVENTS_MAX, Some(&event(3)), Some(&event(6)))
        );
        assert!(audit.has(&AuditCommand::Event(AuditEvent { index: 0, ..event(9) })));
        assert!(!audit.has(&AuditCommand::Event(AuditEvent { by: "other".to_owned(), ..event(9) })));
    }
}
