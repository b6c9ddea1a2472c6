//! A fair queue that serves clients in turns of about equal size (deficit round robin, Shreedhar
//! and Varghese 1995, 3).
//!
//! Without turns, a client with ten thousand queued appends would delay the next append of every
//! other client. When a second client arrives, the first client is still charged for the last item
//! that it sent alone. So an occasional append is served before the next append of a greedy client.
//! Each client's items stay in order, as its sessions require.

use std::collections::{BTreeMap, VecDeque};

/// Bytes that a client may send in one round-robin turn. Small appends of many clients can thus
/// share a log entry, while one large append costs its client many turns.
const TURN: i64 = 16 << 10;
/// Bytes charged for each item on top of its size, for the work of queueing, validating and
/// answering it. Otherwise empty appends would be free.
const OVERHEAD_BYTES: i64 = 512;

/// A queue that serves clients round-robin, about the same number of bytes each, and keeps each
/// client's items in order.
#[derive(Debug)]
pub(crate) struct FairQueue<T> {
    flows: BTreeMap<u64, Flow<T>>,
    /// Clients with queued items; the first one is served next.
    order: VecDeque<u64>,
    len: usize,
    bytes: usize,
}

/// One client's queued items.
#[derive(Debug)]
struct Flow<T> {
    /// Each item with its size in bytes.
    queue: VecDeque<(T, usize)>,
    /// Bytes that the client may still send in its round-robin turn; negative if it sent more.
    credit: i64,
}

/// Describes the item that is served next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ahead {
    pub(crate) client: u64,
    pub(crate) bytes: usize,
}

impl<T> Default for FairQueue<T> {
    fn default() -> FairQueue<T> {
        FairQueue { flows: BTreeMap::new(), order: VecDeque::new(), len: 0, bytes: 0 }
    }
}

impl<T> FairQueue<T> {
    pub(crate) fn push(&mut self, client: u64, item: T, bytes: usize) {
        let flow = self.flows.entry(client).or_insert_with(|| {
            self.order.push_back(client);
            Flow { queue: VecDeque::new(), credit: TURN }
        });
        flow.queue.push_back((item, bytes));

        self.len += 1;
        self.bytes += bytes;
        self.refill_credit();
    }

    pub(crate) fn front(&self) -> Option<&T> {
        let flow = self.flows.get(self.order.front()?)?;
        flow.queue.front().map(|(item, _)| item)
    }

    pub(crate) fn ahead(&self) -> Option<Ahead> {
        let client = *self.order.front()?;
        let flow = self.flows.get(&client)?;
        let (_, bytes) = flow.queue.front()?;
        Some(Ahead { client, bytes: *bytes })
    }

    pub(crate) fn pop(&mut self) -> Option<T> {
        let client = *self.order.front()?;
        let flow = self.flows.get_mut(&client)?;
        let (item, bytes) = flow.queue.pop_front()?;
        self.len -= 1;
        self.bytes -= bytes;

        if flow.credit <= 0 {
            // This client has used up its byte quota, but no other client is waiting, so reset the
            // quota. Otherwise it would build up a debt while alone, and would have to wait for
            // many turns once another client arrives.
            flow.credit = TURN;
        }
        flow.credit -= i64::try_from(bytes).unwrap_or(i64::MAX / 2) + OVERHEAD_BYTES;

        if flow.queue.is_empty() {
            // The client has nothing queued, so drop its state, even if it has overdrawn its byte
            // quota. That is fair: its next item starts at the back of the round-robin order.
            self.flows.remove(&client);
            self.order.pop_front();
        } else if flow.credit <= 0 {
            self.order.rotate_left(1);
        }

        self.refill_credit();
        Some(item)
    }

    /// Gives each client in rotation the byte quota of one turn, until the client at the front of
    /// the queue has a positive quota. For a client that overdrew its quota by 16 MiB, this takes a
    /// thousand cheap iterations.
    fn refill_credit(&mut self) {
        while self.order.len() > 1
            && let Some(flow) = self.order.front().and_then(|client| self.flows.get_mut(client))
            && flow.credit <= 0
        {
            flow.credit += TURN;
            if flow.credit <= 0 {
                self.order.rotate_left(1);
            }
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Removes all items, grouped by client.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = T> + use<T> {
        let flows = std::mem::take(&mut self.flows);
        self.order.clear();
        self.len = 0;
        self.bytes = 0;
        flows.into_values().flat_map(|flow| flow.queue).map(|(item, _)| item)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_append_does_not_wait_behind_ten_thousand_of_somebody_else() {
        let mut queue = FairQueue::default();
        (0..10_000).for_each(|number| queue.push(1, (1, number), 0));
        queue.push(2, (2, 0), 0);
        let before = std::iter::from_fn(|| queue.pop()).position(|(client, _)| client == 2);
        assert!(before.is_some_and(|before| before <= (TURN / OVERHEAD_BYTES) as usize), "{before:?} came before");
    }

    #[test]
    fn each_clients_own_order_is_kept_and_nothing_is_lost() {
        let mut queue = FairQueue::default();
        for number in 0..300 {
            queue.push(number % 3, number, (number * 7919 % 40_000) as usize);
        }
        assert_eq!(queue.len(), 300);
        let mut last = [None; 3];
        let mut count = 0;
        while let Some(number) = queue.pop() {
            let before = last[(number % 3) as usize].replace(number);
            assert!(before.is_none_or(|before| before < number));
            count += 1;
        }
        assert_eq!((count, queue.len(), queue.front()), (300, 0, None));
    }

    #[test]
    fn large_and_small_clients_get_the_same_bytes() {
        let mut queue = FairQueue::default();
        (0..20).for_each(|_| queue.push(1, 1, 1 << 20));
        (0..4000).for_each(|_| queue.push(2, 2, 4096));
        let (mut large, mut small) = (0_i64, 0_i64);
        while queue.order.len() > 1 {
            match queue.pop() {
                Some(1) => large += (1 << 20) + OVERHEAD_BYTES,
                _ => small += 4096 + OVERHEAD_BYTES,
            }
        }
        assert!((large - small).abs() <= 2 << 20, "{large} and {small} bytes");
    }

    #[test]
    fn who_comes_while_a_greedy_client_is_alone_goes_before_its_next_append() {
        let mut queue = FairQueue::default();
        (0..10).for_each(|_| queue.push(1, "greedy", 512 << 10));
        for _ in 0..3 {
            assert_eq!(queue.pop(), Some("greedy"));
            queue.push(2, "now and then", 200);
            assert_eq!(queue.front(), Some(&"now and then"));
            assert_eq!(queue.pop(), Some("now and then"));
        }
        // Client 1 is charged only for its last append, not for everything that it sent while it
        // was the only client.
        (0..200).for_each(|_| queue.push(2, "as greedy", 16 << 10));
        let before = std::iter::from_fn(|| queue.pop()).position(|who| who == "greedy");
        assert!(before.is_some_and(|before| (25..=40).contains(&before)), "{before:?} went before it");
    }

    #[test]
    fn a_client_alone_goes_on_whatever_it_took() {
        let mut queue = FairQueue::default();
        (0..5).for_each(|number| queue.push(9, number, 16 << 20));
        assert_eq!(std::iter::from_fn(|| queue.pop()).collect::<Vec<_>>(), [0, 1, 2, 3, 4]);
        queue.push(9, 7, 1);
        assert_eq!(queue.drain().collect::<Vec<_>>(), [7]);
        assert_eq!((queue.len(), queue.front()), (0, None));
    }
}
