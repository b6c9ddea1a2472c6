//! The simulator of graven: whole clusters of the real replica and the real log on simulated
//! network, clock and disk.
//!
//! A run depends on its seed alone, byte for byte. Faults are injected for some thousand events;
//! then all faults end and all requests must complete. All checkers of [`check`] run after every
//! event.

#![doc = include_str!("../README.md")]

#[cfg(feature = "node")]
pub mod chaos;
pub mod lab;
pub mod parallel;
pub mod rng;
mod sim;
pub mod transcript;

pub use self::sim::*;
