//! Kafka's transactions, as transfers in the [bank](super::bank). The bookings of a transfer are
//! appended once and in order, all or none, and only if its teller commits. Its offset moves with
//! the last one.

use std::collections::BTreeMap;

use graven_frame::Frame;

use super::bank::Booking;
use super::{Checked, violated};

/// The transactional ids, which also name the tellers' groups.
pub const TELLERS: [&str; 3] = ["teller-0", "teller-1", "teller-2"];
/// The numbers of these transfers lie above those of the bank's other ones.
const FIRST_TRANSFER: u64 = 1 << 32;

/// The transfers of the tellers, and what the committed log has of them.
#[derive(Debug, Default)]
pub struct Staged {
    transfers: BTreeMap<u64, Transfer>,
    /// For each teller, its complete transfers by the index of their last entry.
    complete: [BTreeMap<u64, u64>; TELLERS.len()],
}

#[derive(Debug)]
struct Transfer {
    teller: usize,
    bookings: Vec<Booking>,
    /// How many of the bookings are committed.
    landed: usize,
    /// False if the teller aborts, or has got a new epoch.
    may_land: bool,
}

impl Staged {
    /// The number of the next transfer.
    #[must_use]
    pub fn next_transfer(&self) -> u64 {
        FIRST_TRANSFER + self.transfers.len() as u64
    }

    /// Notes a new transfer, and whether its teller will ask to commit it.
    pub fn begin(&mut self, id: u64, teller: usize, bookings: Vec<Booking>, may_land: bool) {
        self.transfers.insert(id, Transfer { teller, bookings, landed: 0, may_land });
    }

    /// Checks `frame`, the next committed entry.
    ///
    /// # Errors
    /// It has a booking that is repeated, out of order, or of an aborted transfer.
    pub fn committed(&mut self, frame: &Frame) -> Checked {
        let index = frame.header().index;
        let records = frame.records().take_while(|_| !self.transfers.is_empty()).flatten();
        for booking in Vec::from_iter(records.filter_map(|(_, record)| Booking::decode(&record.payload()))) {
            let Some(transfer) = self.transfers.get_mut(&booking.transfer) else { continue };
            if !transfer.may_land {
                return violated("P10", format!("entry {index} has {booking:?}, which was aborted"));
            }
            if transfer.bookings.get(transfer.landed) != Some(&booking) {
                return violated("P7", format!("entry {index} has {booking:?} out of turn, in {transfer:?}"));
            }
            transfer.landed += 1;
            if transfer.landed == transfer.bookings.len() {
                self.complete[transfer.teller].insert(index, booking.transfer);
            }
        }
        Ok(())
    }

    /// Checks a transfer whose commit was acknowledged.
    ///
    /// # Errors
    /// Bookings are missing.
    pub fn acknowledged(&self, id: u64) -> Checked {
        match self.transfers.get(&id).filter(|it| it.landed < it.bookings.len()) {
            Some(transfer) => violated("P1", format!("the commit of {transfer:?} was acknowledged")),
            None => Ok(()),
        }
    }

    /// Notes that the teller of a transfer has got a new epoch.
    ///
    /// # Errors
    /// Only a part of the transfer is committed.
    pub fn ended(&mut self, id: u64) -> Checked {
        let Some(transfer) = self.transfers.get_mut(&id) else { return Ok(()) };
        transfer.may_land = false;
        let is_torn = (1..transfer.bookings.len()).contains(&transfer.landed);
        if is_torn { violated("bank", format!("{transfer:?} has ended incomplete")) } else { Ok(()) }
    }

    /// Checks the offset of a teller's group on `node`, whose readers see the entries up to
    /// `index`.
    ///
    /// # Errors
    /// It is not that of the teller's last complete transfer.
    pub fn shows(&self, node: u64, index: u64, teller: usize, offset: Option<u64>) -> Checked {
        let expected = self.complete[teller].range(..=index).next_back().map(|(_, id)| *id);
        if offset == expected {
            return Ok(());
        }
        violated("bank", format!("node {node} has the offset {offset:?} of teller {teller}, not {expected:?}"))
    }
}
