//! Reports settings and authorities on which the members disagree.

use std::collections::{BTreeMap, BTreeSet};

use graven_net::client::NodeStatus;
use graven_node::internals::{SHARED_SETTINGS, TRUSTED_AUTHORITIES};

use super::{Findings, Level};
use crate::cluster::status::text_of;

pub(super) fn judge(members: &[NodeStatus], found: &mut Findings) {
    // The members' names, by setting and value.
    let mut settings: BTreeMap<&str, BTreeMap<&str, Vec<&str>>> = BTreeMap::new();
    for member in members {
        let pairs = text_of(member, SHARED_SETTINGS).unwrap_or_default().split(' ');
        for (key, value) in pairs.filter_map(|pair| pair.split_once('=')) {
            settings.entry(key).or_default().entry(value).or_default().push(&member.name);
        }
    }

    for (key, values) in settings.iter().filter(|(_, values)| values.len() > 1) {
        let each = Vec::from_iter(values.iter().map(|(value, names)| format!("{value} on {}", names.join(" and "))));
        let what = format!("{key} differs between the members: {}", each.join(", "));
        let advice = "give it one value in each graven.toml, and restart the changed nodes one by one";
        found.add(Level::Warning, "settings_differ", None, what, advice);
    }
}

pub(super) fn judge_authorities(members: &[NodeStatus], found: &mut Findings) {
    // The members' names, by the fingerprints that they trust.
    let mut groups: BTreeMap<BTreeSet<&str>, Vec<&str>> = BTreeMap::new();
    for member in members {
        if let Some(trusted) = text_of(member, TRUSTED_AUTHORITIES) {
            groups.entry(trusted.split(' ').collect()).or_default().push(&member.name);
        }
    }

    if groups.len() > 1 {
        let each = groups.iter().map(|(trusted, names)| format!("{} on {}", trusted.len(), names.join(" and ")));
        let what = format!("the members trust different authorities: {}", Vec::from_iter(each).join(", "));
        let advice = "copy the present ca.crt to each node's directory; it is loaded without a restart";
        found.add(Level::Warning, "settings_differ", None, what, advice);
    }
}
