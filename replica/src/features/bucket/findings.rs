//! Findings: each says that a needed object in the bucket is missing, damaged or unreadable.
//!
//! The leader does not rely on an object that has a finding. It replicates its findings, so that
//! they outlast elections and restarts, and so that every node can repair the objects. A finding is
//! removed when its object is read back intact, or when nothing needs the object any more.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::object_names::Name;

/// Maximum number of missing, damaged or unreadable bucket objects that the replicated state lists.
/// Further objects are added as earlier ones are repaired.
const FINDINGS_MAX: usize = 256;

/// What is wrong with an object in the bucket. The encoding of this type is part of the log format.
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

/// The missing, damaged or unreadable objects in one cluster's folder of the bucket.
///
/// The encoding of this type is part of the log format.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Findings {
    /// The id of the cluster whose folder in the bucket the `objects` belong to. A cluster restored
    /// from a backup inherits the list but ignores it, because it writes to another folder.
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

    /// Whether the bucket object `name` of `cluster` is listed as missing, damaged or unreadable.
    #[must_use]
    pub fn names(&self, cluster: u128, name: Name) -> bool {
        self.cluster == cluster && self.objects.contains_key(&name)
    }

    /// Each missing, damaged or unreadable bucket object, with its problem. Empty if the objects
    /// belong to a cluster other than `cluster`.
    pub(crate) fn of(&self, cluster: u128) -> impl Iterator<Item = (Name, Problem)> + '_ {
        self.objects.iter().filter(move |_| self.cluster == cluster).map(|(name, problem)| (*name, *problem))
    }

    /// Each object's key in the bucket, and its problem. For missing log objects whose names are
    /// unknown, the key is a pattern that ends with `*`.
    pub fn keys(&self) -> impl Iterator<Item = (String, Problem)> + '_ {
        self.objects.iter().map(|(name, problem)| (name.pattern(self.cluster), *problem))
    }
}
