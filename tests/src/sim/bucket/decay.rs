//! The last phase of a run with a bucket: stored objects rot, vanish or are refused, and nobody
//! puts them back.
//!
//! It comes last, because a bucket that loses the only copy of a record breaks promises that the
//! other phases check.

use graven_replica::features::bucket::findings::Problem;
use graven_replica::features::bucket::object_names::Name;
use graven_replica::workers::archive::file::is_intact;
use graven_replica::workers::bucket::listing::Listing;
use graven_replica::workers::bucket::store::Store as _;

use super::{SimBucket, at_once};
use crate::check::{Checked, violated};
use crate::cluster::Cluster;

/// How long the cluster may take to mend or report all bad objects: many periods of the scrub.
const MEND_US: u64 = 30_000_000;
const CHECK_EVERY_US: u64 = 200_000;

impl Cluster {
    /// Spoils a few objects, and perhaps restarts the leader. Every listed file of which a member
    /// has a copy must be mended, and a leader that reports nothing must keep its promise.
    pub(crate) fn live_with_bad_objects(&mut self) -> Checked {
        let Some(bucket) = self.bucket.as_ref().map(SimBucket::without_faults) else { return Ok(()) };
        let cluster = self.node(1).cluster;
        let names = Vec::from_iter(at_once(Listing::read(&bucket, cluster)).unwrap_or_default().0.into_keys());
        let files = self.listed_files();

        let mut mendable = Vec::new();
        for choices in [&files, &names, &names].into_iter().filter(|choices| !choices.is_empty()) {
            let name = *self.rng.pick(choices);
            let problem = *self.rng.pick(&[Problem::Missing, Problem::Damaged, Problem::Refused]);
            self.trace.line(self.now_us, format_args!("the bucket's {name:?} is now {problem:?}"));
            bucket.spoil(name.key(cluster), problem);
            mendable.extend(self.has_copy(name).then_some(name));
        }

        let pause_us = self.rng.below(2 * CHECK_EVERY_US);
        self.run_for(pause_us)?;
        if let Some(leader) = self.leader()
            && self.rng.chance(500)
        {
            self.crash(leader, false);
        }

        self.await_true_report(&bucket, &mendable)
    }

    /// Runs until the objects in `mendable` are intact, and the leader's report is true.
    pub(super) fn await_true_report(&mut self, bucket: &SimBucket, mendable: &[Name]) -> Checked {
        let began = self.now_us;
        while let Err(why) = self.judge_bucket(bucket, mendable) {
            if self.now_us > began + MEND_US {
                return violated("P15", why);
            }
            self.run_for(CHECK_EVERY_US)?;
        }
        Ok(())
    }

    /// The uploaded files of the leader's list.
    fn listed_files(&self) -> Vec<Name> {
        let Some(replica) = self.leader().and_then(|leader| self.replica(leader)) else { return Vec::new() };
        let list = replica.archive();
        list.files.iter().filter(|file| list.home_of(file).is_some()).map(|file| Name::Archive(file.id)).collect()
    }

    fn has_copy(&self, name: Name) -> bool {
        let Name::Archive(id) = name else { return false };
        self.members().is_some_and(|members| members.present().any(|member| is_intact(&self.node(member.id).disk, id)))
    }

    fn judge_bucket(&self, bucket: &SimBucket, mendable: &[Name]) -> Result<(), String> {
        let cluster = self.node(1).cluster;
        let leader = self.leader().and_then(|leader| self.node(leader).process.as_ref()).ok_or("no node leads")?;
        let progress = leader.bucket.keeper.progress(leader.replica.view().term.0);
        let uploaded = progress.uploaded.ok_or("the leader has not listed the bucket")?;
        let findings = leader.replica.repair_task().findings();

        for name in self.listed_files() {
            let is_sound = at_once(bucket.get(name.key(cluster))).is_ok_and(|bytes| name.matches(&bytes));
            if !is_sound && mendable.contains(&name) {
                return Err(format!("{name:?} is not mended, although a member had a copy"));
            }
            if is_sound == findings.names(cluster, name) {
                return Err(format!("{name:?} is sound: {is_sound}, but the findings are {findings:?}"));
            }
        }

        let is_quiet = findings.is_empty() && progress.recovery_point_ms.is_some();
        let listing = at_once(Listing::read(bucket, cluster)).unwrap_or_default();
        let mut early = listing.bases().into_iter().rev().filter(|base| Some(base.timestamp_ms) < progress.earliest_ms);
        let is_whole =
            |base| at_once(self.restore((bucket, &listing), base, uploaded.0)).is_ok_and(|end| end >= uploaded.0);
        if is_quiet && !early.any(is_whole) {
            return Err(format!("nothing is reported, but no base restores all of {progress:?}"));
        }
        Ok(())
    }
}
