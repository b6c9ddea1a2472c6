//! `graven transfer`: transfers leadership.

use clap::Args;
use serde_json::json;

use crate::error::CliResult;
use crate::{Global, context, out};

/// Transfer leadership to a node
#[derive(Debug, Args)]
#[command(
    after_help = "Example: graven transfer n2\n\nReturns when the node is the leader. A node that is behind or down: exit 4."
)]
pub(crate) struct Transfer {
    /// The node that becomes the leader
    #[arg(value_name = "NAME")]
    node: String,
}

impl Transfer {
    pub(crate) fn run(&self, global: &Global) -> CliResult {
        context::with_client(global, async |client| {
            client.transfer(&self.node).await?;
            out::print_done(global, &json!({"leader": self.node}), format_args!("{} is the leader", self.node))
        })
    }
}
