//! Probes, metrics, and the cluster's status as JSON and as a page.

pub(crate) mod health;
pub(crate) mod metrics;
pub(crate) mod status;
