//! The threads of the HTTP port and of the Kafka port.

use std::num::NonZero;

/// Processors that are left to the protocol thread and the log thread.
const SERIAL_THREADS: usize = 2;
/// More threads than this would only queue in front of the protocol thread.
const DEFAULT_THREADS_MAX: usize = 8;

/// The default of `limits.port_threads` on this machine.
pub(crate) fn default_threads() -> usize {
    threads_for(std::thread::available_parallelism().map_or(1, NonZero::get))
}

fn threads_for(processors: usize) -> usize {
    processors.saturating_sub(SERIAL_THREADS).clamp(1, DEFAULT_THREADS_MAX)
}
