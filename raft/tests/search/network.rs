//! The network, as the set of all messages that were sent.
//!
//! A delivery removes nothing. So each message can arrive at any later time, any number of times,
//! or never, and loss and duplication need no steps of their own.

use crate::transitions::InputId;

/// A bit set of the inputs that deliver the messages. Its last word is not zero.
#[derive(Clone, Default)]
pub(crate) struct Network {
    words: Vec<u64>,
}

impl Network {
    /// Adds a message, and returns whether it is new.
    pub(crate) fn insert(&mut self, delivery: InputId) -> bool {
        let at = delivery.0 as usize / 64;
        let bit = 1 << (delivery.0 % 64);
        if self.words.len() <= at {
            self.words.reserve_exact(at + 1 - self.words.len());
            self.words.resize(at + 1, 0);
        }

        let is_new = self.words[at] & bit == 0;
        self.words[at] |= bit;
        is_new
    }

    pub(crate) fn contains(&self, delivery: InputId) -> bool {
        self.words.get(delivery.0 as usize / 64).is_some_and(|word| word & (1 << (delivery.0 % 64)) != 0)
    }

    pub(crate) fn includes(&self, other: &Network) -> bool {
        self.words.len() >= other.words.len()
            && self.words.iter().zip(&other.words).all(|(ours, theirs)| theirs & !ours == 0)
    }

    pub(crate) fn deliveries(&self) -> Vec<InputId> {
        let mut deliveries = Vec::with_capacity(64);
        for (at, &word) in self.words.iter().enumerate() {
            let mut rest = word;
            while rest != 0 {
                deliveries.push(InputId(64 * at as u32 + rest.trailing_zeros()));
                rest &= rest - 1;
            }
        }
        deliveries
    }

    pub(crate) fn bytes(&self) -> usize {
        size_of_val(self.words.as_slice())
    }
}
