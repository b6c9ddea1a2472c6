//! Tests of nodes and clients over real connections on loopback, with one module for each subject.

#![allow(clippy::unwrap_used, reason = "a test whose scene cannot be set has failed")]

#[cfg(feature = "peer")]
#[allow(dead_code, reason = "tests that start processes use the rest")]
#[path = "../common/attacker.rs"]
mod attacker;
#[cfg(feature = "peer")]
#[path = "../common/mod.rs"]
mod common;
#[cfg(feature = "peer")]
#[path = "../fake/mod.rs"]
mod fake;

#[cfg(feature = "peer")]
mod backup;
#[cfg(feature = "peer")]
mod bulk;
#[cfg(feature = "peer")]
mod client;
#[cfg(feature = "peer")]
mod datagrams;
#[cfg(all(feature = "peer", feature = "all-tests"))]
mod dialling;
#[cfg(feature = "peer")]
mod duplicate_processes;
#[cfg(feature = "peer")]
mod exchange;
#[cfg(feature = "fuzzing")]
mod hostile;
#[cfg(feature = "fuzzing")]
mod hostile_peer;
#[cfg(feature = "peer")]
mod levels;
#[cfg(feature = "peer")]
mod local;
#[cfg(feature = "peer")]
mod long_path;
#[cfg(feature = "peer")]
mod lower_term;
#[cfg(feature = "peer")]
mod over_tcp;
#[cfg(feature = "peer")]
mod peer;
#[cfg(feature = "peer")]
mod snapshots;
#[cfg(feature = "peer")]
mod tcp_port;
mod tls;
#[cfg(feature = "peer")]
mod watch;
