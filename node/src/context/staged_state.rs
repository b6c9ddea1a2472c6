//! State shared between the node and the [copy task](crate::service::staged::copy). That task
//! copies the staged batches of committed Kafka transactions into their streams.

use std::sync::Mutex;

use graven_net::lock::lock;
use graven_replica::features::staged::table::OpenTransactions;
use tokio::sync::Notify;

#[derive(Debug, Default)]
pub(crate) struct StagedState {
    open: Mutex<OpenTransactions>,
    /// Wakes the background task that copies Kafka transactions into their streams, when a
    /// committed transaction has more parts to copy.
    pub(crate) decided: Notify,
}

impl StagedState {
    /// The unfinished Kafka transactions, as last published by the background task that copies
    /// transactions.
    pub(crate) fn open(&self) -> OpenTransactions {
        *lock(&self.open)
    }

    pub(crate) fn set_open(&self, open: OpenTransactions) {
        *lock(&self.open) = open;
    }
}
