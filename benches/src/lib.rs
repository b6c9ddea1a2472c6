//! Micro-benchmarks of graven: `cargo bench -p graven-benches`. Where there is a hardware limit, it
//! is measured alongside.
//!
//! - `frame`: encoding, parsing and verifying frames. `wal`: the log. `snapshot`: snapshots of a
//!   state machine.
//! - `paths`: a step of the core, an append through the replica, a round trip between two nodes, a
//!   read.
//!
//! `cargo run --profile bench -p graven-benches --bin instructions` counts the instructions per
//! record on the hot paths, and compares them with `instructions.txt`.
//!
//! The programs `beside-nats`, `connecting` and `graven-readers` measure whole clusters.
//! `measure/run.py` measures the figures of `docs/evaluate/performance.md`.

mod cluster;
pub mod dev;
mod reading;

pub use cluster::{CoreLeader, Leader};
pub use reading::Reading;
