//! Bounds on memory, file descriptors, rates and retries.

#[doc(hidden)]
pub mod backoff;
#[doc(hidden)]
pub mod byte_budget;
#[cfg(feature = "peer")]
pub(crate) mod fair_schedule;
#[cfg(feature = "peer")]
#[doc(hidden)]
pub mod open_files;
#[cfg(feature = "peer")]
pub(crate) mod rate_limit;
