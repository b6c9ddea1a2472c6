#![doc = include_str!("../README.md")]
//!
//! # The driver's duties, in order
//!
//! 1. Recover the log, sync what is kept, and only then call [`Core::new`] with the recovered state
//!    ([`Restored`]) and a seed that is new in every process ([`Config::seed`]). Drain the outputs
//!    once: the first may be a [`Output::Commit`].
//! 2. Give one input at a time, each with the current time, and **drain [`Core::poll`] to `None`
//!    after each**, before the next. Call [`Core::tick`] by [`Core::next_deadline`], which changes
//!    with every input.
//! 3. Perform outputs in the order they come:
//!    - [`Output::Persist`]: write hard state, then entries, in one ordered queue; sync; then call
//!      [`Core::durable`] with the write's `term` and `last`: exactly one report for each write, in
//!      order. Several writes may be in flight. Their entries are those of the last input: the
//!      proposal, the [`Output::Noop`] or the [`Core::receive_append`].
//!    - [`Output::Truncated`] precedes the `Persist` that overwrites: drop the entries from there
//!      on from everything that mirrors the log's end, such as caches and session state.
//!    - [`Output::Send`] leaves at once. [`Output::SendAfterPersist`] leaves once every `Persist`
//!      before it is reported durable; after a failed write it never leaves. Messages may be lost,
//!      never altered.
//!    - [`Output::Append`]: attach frames from `first` up to `last`, at least one if there are any,
//!      otherwise within `max_bytes`; build the [`AppendHead`] from the output; hand it to the
//!      append stream; call [`Core::sent`] exactly once, at the latest when bytes that had to be
//!      read from disk have arrived. `sent` with `last = prev.index` reports that nothing was sent.
//!    - [`Output::Commit`]: apply, acknowledge, then call [`Core::applied`]. A node does not stand
//!      for election until it has applied everything that was known to be committed when it
//!      started.
//!    - [`Output::ReadReady`]: answer the read once `index` is applied. [`Output::ReadFailed`]:
//!      tell the caller to retry.
//!    - [`Output::SnapshotNeeded`]: offer the follower a checkpoint by [`Core::offer_install`], and
//!      repeat the offer until it is answered. [`Output::InstallOffered`], on the follower: fetch
//!      the checkpoint; call [`Core::abstain`] while the log is replaced; call [`Core::installed`]
//!      once it is durable, then [`Core::answer_install`].
//!    - [`Output::Alarm`]: see its variants. [`Alarm::Diverged`], [`Alarm::TwoLeaders`] and
//!      [`Alarm::DiskDead`] end the process.
//! 4. Before [`Core::receive_append`], verify the frames and `prev_chain` and list their entries.
//!    Keep the frames until the outputs are drained.
//! 5. Report append streams: [`Core::unreachable`] when one is lost, [`Core::reachable`] when one
//!    is established.
//! 6. Call [`Core::trimmed`] before deleting files of applied entries.
//! 7. Call [`Core::set_disk_full`] when the disk has no space for records, and when it has space
//!    again. While a write waits for space, call [`Core::write_waits_for_space`], so that the wait
//!    does not count as a stalled disk. Leave out of an append the first entry that does not fit,
//!    and all entries after it.
//! 8. Call [`Core::report_readers`] at least every half a second while a client waits for records
//!    at a follower.
//!
//! # Modules
//!
//! | module | contents |
//! |---|---|
//! | `core` | state, timers, rules of every role |
//! | `follower`, `candidate`, `leader` | one role each |
//! | `replicate`, `progress`, `catch_up` | log replication, progress of one follower, catch-up |
//! | `log`, `persist` | terms of the log's entries; writes in flight to the disk |
//! | `quorum`, `membership`, `change` | majorities; rules for the next membership; computing it |
//! | `read_index`, `transfer`, `free_space` | linearizable reads, leadership transfer, full disks |
//! | `wal` (feature `wal`) | conversions to and from the types of `graven-wal` |
//! | `invariants` | checks that tests and the simulator run after every step |

mod candidate;
mod catch_up;
mod change;
mod config;
mod core;
mod errors;
#[cfg(feature = "all-tests")]
mod fingerprint;
mod follower;
mod free_space;
#[doc(hidden)]
pub mod invariants;
mod leader;
mod log;
mod membership;
mod message;
mod output;
mod paths;
mod persist;
mod progress;
#[doc(hidden)]
pub mod quorum;
mod read_index;
mod replicate;
mod starvation;
mod transfer;
mod types;
#[cfg(feature = "wal")]
pub mod wal;

pub use change::{Change, ChangeError};
pub use config::{Config, ConfigError, Restored};
pub use core::Core;
pub use errors::{ProposeError, ReadError, TransferError};
pub use free_space::ClusterSpace;
pub use message::{AppendHead, ConflictHint, Message, Report};
pub use output::{Alarm, Output, Write};
pub use progress::{Follower, ProgressState};
pub use types::{Entry, EntryKind, EntryMeta, HardState, Index, LogId, Membership, NodeId, Role, Term, Tick};
