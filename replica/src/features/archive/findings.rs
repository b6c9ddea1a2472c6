//! Findings: each says that a needed object in the bucket is missing, damaged or unreadable.
//!
//! The leader does not rely on an object that has a finding. It replicates its findings, so that
//! they outlast elections and restarts, and so that every node can repair the objects. A finding is
//! removed when its object is read back intact, or when nothing needs the object any more.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::object_names::Name;

/// Maximum number of replicated findings. Further findings are replicated as earlier ones are
/// repaired.
const FINDINGS_MAX: usize = 256;

/// What is wrong with an object. Part of the log format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Problem {
    /// The bucket has no such object.
    Missing,
    /// The object's content is not the content that its name identifies.
    Damaged,
    /// Reads of the object fail, while the bucket answers other requests.
    Refused,
}

impl Problem {
    /// The word for this problem in the status.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Problem::Missing => "missing",
            Problem::Damaged => "damaged",
            Problem::Refused => "refused",
        }
    }
}

/// The missing, damaged or unreadable objects in one cluster's folder of the bucket. Part of the
/// log format.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Findings {
    /// The id of the cluster that owns the folder. A cluster restored from a backup inherits these
    /// findings, but has another folder, to which they do not apply.
    cluster: u128,
    objects: BTreeMap<Name, Problem>,
}

impl Findings {
    pub(crate) fn new(cluster: u128, objects: impl IntoIterator<Item = (Name, Problem)>) -> Findings {
        let objects: BTreeMap<Name, Problem> = objects.into_iter().take(FINDINGS_MAX).collect();
        if objects.is_empty() { Findings::default() } else { Findings { cluster, objects } }
    }

    /// Whether there are no findings.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.objects.is_empty()
    }

    /// Whether there is a finding about the object `name` in the folder of `cluster`.
    #[must_use]
    pub fn names(&self, cluster: u128, name: Name) -> bool {
        self.cluster == cluster && self.objects.contains_key(&name)
    }

    /// The findings, if they are about the folder of `cluster`.
    pub(crate) fn of(&self, cluster: u128) -> impl Iterator<Item = (Name, Problem)> + '_ {
        self.objects.iter().filter(move |_| self.cluster == cluster).map(|(name, problem)| (*name, *problem))
    }

    /// Each object's key in the bucket, and its problem. For missing log objects whose names are
    /// unknown, the key is a pattern that ends with `*`.
    pub fn keys(&self) -> impl Iterator<Item = (String, Problem)> + '_ {
        self.objects.iter().map(|(name, problem)| (name.pattern(self.cluster), *problem))
    }
}
