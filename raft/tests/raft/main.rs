//! Tests of the protocol through the public API: one file per subject, and seeded random runs.
//! `raft/tests/README.md` lists which test proves which claim of the Raft paper and thesis.

#[cfg(test)]
mod catch_up;
#[cfg(test)]
mod durability;
#[cfg(test)]
mod election;
#[cfg(test)]
mod figures;
#[cfg(test)]
mod free_space;
#[cfg(test)]
mod harness;
#[cfg(test)]
mod joint;
#[cfg(test)]
mod membership;
#[cfg(test)]
mod paper;
#[cfg(test)]
mod random;
#[cfg(test)]
mod read_index;
#[cfg(test)]
mod repair;
#[cfg(test)]
mod replication;
#[cfg(test)]
mod restart;
#[cfg(test)]
mod slow_disks;
#[cfg(test)]
mod snapshot;
#[cfg(test)]
mod transfer;
#[cfg(test)]
mod waits;
