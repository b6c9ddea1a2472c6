//! Tasks, mutexes, the clock and text files, for this crate and those above it.

#[doc(hidden)]
pub mod lock;
#[doc(hidden)]
pub mod task;
#[doc(hidden)]
pub mod text_file;
#[doc(hidden)]
pub mod wall_clock;
