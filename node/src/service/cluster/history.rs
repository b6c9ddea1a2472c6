//! Tells a client when the log's current history began.

use std::sync::Arc;

use graven_net::server::Caller;
use graven_net::wall_clock::now_ms;
use graven_protocol::positions::HistoryAge;

use crate::context::NodeContext;
use crate::requests::ask::inspect_linearizable;
use crate::requests::refused::Refused;
use crate::service::operations::execute::Execute;

impl Execute for HistoryAge {
    // The answer reveals no name, so restricted callers may ask too.
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, _: &Caller) -> Result<Option<u64>, Refused> {
        let began_ms = inspect_linearizable(&context.log, |replica| replica.histories().current()).await?;
        Ok((began_ms > 0).then(|| now_ms().saturating_sub(began_ms)))
    }
}
