//! `graven fence`: manages the fencing token, which makes the cluster reject appends from older
//! writers.

use clap::{Args, Subcommand};
use serde_json::json;

use crate::error::CliResult;
use crate::{Global, context, out};

/// Show and set the fence, which keeps older writers from appending
#[derive(Debug, Args)]
#[command(
    after_help = "Writers that use the client library append with a fence, a number that increases with each new writer. An append with a lower fence than the highest one so far is refused.\n\nExample: graven fence get"
)]
pub(crate) struct Fence {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Print the highest fence so far, 0 if there is none
    Get,
    /// Set the fence to any value, even a lower one; 0 allows every append
    #[command(
        after_help = "Example: graven fence set 7\n\nFor a fence that was set too high by mistake. A writer that was kept out may append again: stop it first. Needs the role admin."
    )]
    Set {
        /// The lowest fence that appends may carry from then on
        fence: u64,
    },
}

impl Fence {
    pub(crate) fn run(&self, global: &Global) -> CliResult {
        context::with_client(global, async |client| match &self.action {
            Action::Get => {
                let fence = client.fence().await?.unwrap_or(0);
                out::print_result(global, &json!({"fence": fence}), || format!("{fence}\n"))
            }
            Action::Set { fence } => {
                client.set_fence(*fence).await?;
                out::print_done(global, &json!({"fence": fence}), format_args!("the fence is {fence}"))
            }
        })
    }
}
