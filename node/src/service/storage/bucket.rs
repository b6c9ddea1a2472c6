//! Handles requests to verify the objects in the bucket.

use std::sync::Arc;
use std::time::Duration;

use graven_net::server::{Caller, ErrorCode, Failure};
use graven_protocol::bucket::{BucketVerdict, VerifyBucket};

use crate::context::NodeContext;
use crate::requests::refused::Refused;
use crate::service::operations::execute::Execute;

/// How long [`VerifyBucket`] waits for the result before it answers without one.
const REPORT_AFTER: Duration = Duration::from_millis(500);

impl Execute for VerifyBucket {
    async fn execute(self, context: &Arc<NodeContext>, _: &Caller) -> Result<(u64, Option<BucketVerdict>), Refused> {
        if context.local.config.bucket.is_none() || context.local.is_embedded {
            return Err(Failure::refused(ErrorCode::Usage, "this node has no [bucket] in its graven.toml").into());
        }

        let uploads = &context.bucket.uploads;
        let mut run = 0;
        // Start a new verification run unless the request has a run number that this node issued.
        // Any other number comes from an earlier leader.
        uploads.requested_run.send_modify(|wanted| {
            run = self.0.filter(|run| (1..=*wanted).contains(run)).unwrap_or(*wanted + 1);
            *wanted = run.max(*wanted);
        });

        let mut verdicts = uploads.verified.subscribe();
        let ended = async { verdicts.wait_for(|last| last.run >= run).await.ok().map(|last| last.verdict.clone()) };
        Ok((run, tokio::time::timeout(REPORT_AFTER, ended).await.ok().flatten()))
    }
}
