//! Tests that start the `graven` binary, one module per subject.

#[path = "../../../net/tests/common/attacker.rs"]
mod attacker;
#[path = "../common/mod.rs"]
mod common;

mod addresses;
mod archive;
mod audit;
mod authority;
mod backup;
mod bare;
mod bench;
mod beside;
mod cli;
mod cluster;
mod compaction;
mod cursor;
mod dev;
mod disk;
mod doctor;
mod file_systems;
mod full;
mod guard;
mod harness;
mod heal;
mod history;
mod hostile;
mod http;
mod identity;
mod kafka;
mod key;
mod lag;
mod library;
mod lock;
mod member;
mod names;
mod packages;
mod page;
mod readme;
mod recover;
mod restore;
mod retention;
mod rot;
mod snapshot;
mod stall;
mod start;
mod states;
mod stream;
mod stream_retention;
mod surroundings;
mod terminal;
mod threads;
mod trim;
mod upgrade;
mod wal;
mod work;
