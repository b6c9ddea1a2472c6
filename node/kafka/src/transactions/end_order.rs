//! Keeps a delayed `EndTxn` or `TxnOffsetCommit` from reaching its producer's next transaction
//! (KAFKA-17754).
//!
//! These requests identify only the producer, not the transaction. After a timeout, a client
//! retries on a new connection and continues, while the original request may still arrive. So a
//! request is accepted only on the connection that carried the producer's previous request, or on a
//! connection opened since. A new leader knows no previous requests, and accepts only the
//! connections of its own term.

use std::collections::HashMap;
use std::io;
use std::sync::{Mutex, MutexGuard};

use graven_net::lock::lock;
use graven_replica::features::staged::ProducerEpoch;

use crate::apis::Api;

/// Maximum number of producers' previous requests that are remembered. When the limit is exceeded,
/// all of them are forgotten, as after an election.
const PREVIOUS_MAX: usize = 65_536;

/// The point at which a connection was accepted, given as the Raft term and the connection's serial
/// number.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Accepted {
    /// The Raft term in which the connection was accepted; `None` if this node was not the leader
    /// then.
    term: Option<u64>,
    /// Serial number of the connection on this port, from 1.
    number: u64,
}

#[derive(Debug, Default)]
pub(crate) struct EndOrder(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Serial number of the most recently accepted connection.
    newest: u64,
    /// The value of `newest` when `previous` was last cleared. Requests on connections up to this
    /// serial number are refused, because their order can no longer be checked.
    forgotten: u64,
    /// The previous request of each producer, by producer and API key.
    previous: HashMap<(ProducerEpoch, i16), PreviousRequest>,
}

#[derive(Debug)]
struct PreviousRequest {
    /// Serial number of the connection that carried the request.
    connection: u64,
    /// Serial number of the newest connection when the request arrived.
    newest: u64,
}

impl EndOrder {
    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }

    /// Assigns the next serial number to a new connection. `term` is the current Raft term if this
    /// node is the leader, and `None` otherwise.
    pub(crate) fn accept(&self, term: Option<u64>) -> Accepted {
        let mut state = self.lock();
        state.newest += 1;
        Accepted { term, number: state.newest }
    }

    /// Checks the order of a request, and remembers it as the producer's latest. `term` is this
    /// leader's term. Fails if the request may have been delayed on an old connection, while the
    /// producer continued on a new one.
    ///
    /// # Errors
    /// The request may be outdated. Closing its connection makes a waiting client repeat it.
    pub(crate) fn admit(&self, on: Accepted, term: u64, api: Api, producer: ProducerEpoch) -> io::Result<()> {
        let mut state = self.lock();
        let key = (producer, api as i16);
        let is_in_order = match state.previous.get(&key) {
            Some(previous) => on.number == previous.connection || on.number > previous.newest,
            None => on.number > state.forgotten,
        };
        if on.term != Some(term) || !is_in_order {
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, "a later request may have replaced this one"));
        }

        if state.previous.len() >= PREVIOUS_MAX {
            state.previous = HashMap::new();
            state.forgotten = state.newest;
        }
        let newest = state.newest;
        state.previous.insert(key, PreviousRequest { connection: on.number, newest });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_needs_the_connection_of_the_previous_one_or_a_newer_one() {
        let order = EndOrder::default();
        let admits = |on, term, id| order.admit(on, term, Api::EndTxn, ProducerEpoch { id, epoch: 0 }).is_ok();
        let [as_follower, first, second] = [None, Some(2), Some(2)].map(|term| order.accept(term));
        assert_eq!([as_follower, first, first, second].map(|on| admits(on, 2, 7)), [false, true, true, false]);
        let third = order.accept(Some(2));
        assert_eq!([third, first, third].map(|on| admits(on, 2, 7)), [true, false, true]);
        assert!(admits(first, 2, 8), "another producer");
        assert!(!admits(third, 3, 7), "after an election");
        assert!((100..100 + PREVIOUS_MAX as u64).take_while(|id| admits(third, 2, *id)).count() < PREVIOUS_MAX);
        assert_eq!([first, order.accept(Some(2))].map(|on| admits(on, 2, 7)), [false, true], "7 is forgotten");
    }
}
