//! Reports how full each replicated table is. All callers share these tables.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use graven_net::server::{Caller, Failure};
use graven_net::wall_clock::now_ms;
use graven_protocol::tables::{DescribeTables, TableUsage};

use crate::context::{NodeContext, ReplicatedLog};
use crate::handle::NodeHandle;
use crate::requests::ask::inspect;
use crate::requests::refused::Refused;
use crate::service::operations::execute::Execute;

impl Execute for DescribeTables {
    async fn execute(self, context: &Arc<NodeContext>, _: &Caller) -> Result<Vec<TableUsage>, Refused> {
        Ok(usage(&context.log).await?)
    }
}

impl NodeHandle {
    /// How full each shared table is, from this node's local state.
    pub fn table_usage(&self) -> BoxFuture<'_, Result<Vec<TableUsage>, Failure>> {
        Box::pin(usage(&self.context.log))
    }
}

async fn usage(log: &ReplicatedLog) -> Result<Vec<TableUsage>, Failure> {
    inspect(log, |replica| replica.table_usage(now_ms())).await
}
