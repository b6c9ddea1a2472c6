//! Tests that start the `graven` binary, one module per subject.
//!
//! The first group of modules covers the main job, and is fast enough without optimisation. The
//! others need the feature `all-tests`, and `.ci/run` runs them with the profile `gate`.

#[cfg(feature = "all-tests")]
#[path = "../../../net/tests/common/attacker.rs"]
mod attacker;
#[cfg_attr(not(feature = "all-tests"), allow(dead_code, reason = "the slow tests use the rest of this fixture"))]
#[path = "../common/mod.rs"]
mod common;

mod bench_fsync;
mod cluster;
mod dev;
mod http_port;
mod kafka;
mod leftovers;
mod library;
mod member;
mod only_named;
mod operations_page;
mod readme;
mod snapshot;
mod states;
mod users_files;

#[cfg(feature = "all-tests")]
mod addresses;
#[cfg(feature = "all-tests")]
mod archive;
#[cfg(feature = "all-tests")]
mod audit;
#[cfg(feature = "all-tests")]
mod authority;
#[cfg(feature = "all-tests")]
mod backup;
#[cfg(feature = "all-tests")]
mod bare_cluster;
#[cfg(feature = "all-tests")]
mod bench;
#[cfg(feature = "all-tests")]
mod bench_cut;
#[cfg(feature = "all-tests")]
mod bench_volumes;
#[cfg(feature = "all-tests")]
mod bucket;
#[cfg(feature = "all-tests")]
mod cli;
#[cfg(feature = "all-tests")]
mod compaction;
#[cfg(feature = "all-tests")]
mod consumers_page;
#[cfg(feature = "all-tests")]
mod corruption;
#[cfg(all(feature = "all-tests", target_os = "linux"))]
mod costs;
#[cfg(feature = "all-tests")]
mod cursor;
#[cfg(feature = "all-tests")]
mod disk;
#[cfg(feature = "all-tests")]
mod doctor;
#[cfg(feature = "all-tests")]
mod environment_faults;
#[cfg(feature = "all-tests")]
mod file_systems;
#[cfg(feature = "all-tests")]
mod full;
#[cfg(feature = "all-tests")]
mod guard;
#[cfg(feature = "all-tests")]
mod harness;
#[cfg(feature = "all-tests")]
mod history;
#[cfg(feature = "all-tests")]
mod hostile;
#[cfg(feature = "all-tests")]
mod http;
#[cfg(feature = "all-tests")]
mod identity;
#[cfg(feature = "all-tests")]
mod interrupts;
#[cfg(feature = "all-tests")]
mod join_retention;
#[cfg(feature = "all-tests")]
mod key;
#[cfg(feature = "all-tests")]
mod lag;
#[cfg(feature = "all-tests")]
mod levels;
#[cfg(feature = "all-tests")]
mod load;
#[cfg(feature = "all-tests")]
mod local_bytes;
#[cfg(feature = "all-tests")]
mod lock;
#[cfg(feature = "all-tests")]
mod losses;
#[cfg(feature = "all-tests")]
mod minio;
#[cfg(feature = "all-tests")]
mod names;
#[cfg(all(feature = "all-tests", target_os = "linux"))]
mod open_flags;
#[cfg(feature = "all-tests")]
mod other_users;
#[cfg(feature = "all-tests")]
mod outside;
#[cfg(feature = "all-tests")]
mod overtaken;
#[cfg(feature = "all-tests")]
mod packages;
#[cfg(feature = "all-tests")]
mod raw_client;
#[cfg(feature = "all-tests")]
mod recover;
#[cfg(feature = "all-tests")]
mod repair;
#[cfg(feature = "all-tests")]
mod restore;
#[cfg(feature = "all-tests")]
mod retention;
#[cfg(feature = "all-tests")]
mod space;
#[cfg(feature = "all-tests")]
mod stall;
#[cfg(feature = "all-tests")]
mod start;
#[cfg(feature = "all-tests")]
mod stream;
#[cfg(feature = "all-tests")]
mod stream_retention;
#[cfg(feature = "all-tests")]
mod terminal;
#[cfg(feature = "all-tests")]
mod threads;
#[cfg(feature = "all-tests")]
mod trim;
#[cfg(feature = "all-tests")]
mod upgrade;
#[cfg(feature = "all-tests")]
mod wal;
#[cfg(feature = "all-tests")]
mod wide_topic;
#[cfg(feature = "all-tests")]
mod work;
#[cfg(feature = "all-tests")]
mod zones;
