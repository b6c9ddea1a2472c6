//! The bucket: its state, and the verification of its objects.

/// The lowest feature level at which the leader writes to a bucket.
pub const BUCKET_LEVEL: u32 = 12;
