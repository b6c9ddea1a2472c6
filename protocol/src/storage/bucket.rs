//! Operations on the S3 bucket: its state, and the verification of its objects.

use serde::{Deserialize, Serialize};

use crate::access::Role;
use crate::operation::{Operation, Semantics};

/// Asks the leader to verify the bucket by reading every object that the cluster needs. `None`
/// starts a verification run, and the reply has the run's number. Repeat the request with that
/// number until the reply has a result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifyBucket(pub Option<u64>);

/// The result of a run of [`VerifyBucket`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketVerdict {
    /// Number of objects in the cluster's folder of the bucket.
    pub objects: u64,
    /// Total size of the objects in the cluster's folder of the bucket.
    pub bytes: u64,
    /// Number of needed objects that are missing or damaged.
    pub lost: u64,
    /// A sentence about each of the first few missing or damaged objects.
    pub losses: Vec<String>,
    /// The error that stopped the verification early. If it is set, the counts are all 0.
    pub failure: Option<String>,
}

impl Operation for VerifyBucket {
    const NAME: &'static str = "bucket.verify";
    const ROLE: Role = Role::Admin;
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = (u64, Option<BucketVerdict>);
}
