//! Data that a node reports by name: fields of its status, and metrics.
//!
//! The binary encoding of a report cannot gain a field. New data is therefore sent in lists of
//! names and values. A client ignores names that it does not know, and treats the value of a
//! missing name as unknown.

use serde::{Deserialize, Serialize, Serializer};

use crate::LatencyHistogram;

/// The answer to [`Request::NodeValues`](crate::Request::NodeValues).
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeValues {
    /// Additional named fields of [`NodeStatus`](crate::NodeStatus). A field whose value the node
    /// does not know is omitted.
    pub status: Vec<(String, NodeValue)>,
    /// The node's metrics by name, counted since its start.
    pub metrics: Vec<(String, NodeValue)>,
}

/// Maximum length of each list in [`NodeValues`]. Full lists of numbers take at most a quarter of
/// the message size limit, which leaves room for values that are histograms.
pub const VALUES_MAX: usize = 256;

/// The value of a metric or of a status field. No variant can be added, because released clients
/// could not decode it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum NodeValue {
    /// A number. Its unit is part of the name under which it is reported.
    Number(u64),
    Text(String),
    Flag(bool),
    Durations(LatencyHistogram),
}

impl NodeValue {
    /// Serializes the value as plain JSON: a number, a string, a boolean or an object.
    pub(crate) fn serialize_plain<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self {
            NodeValue::Number(number) => number.serialize(to),
            NodeValue::Text(text) => text.serialize(to),
            NodeValue::Flag(flag) => flag.serialize(to),
            NodeValue::Durations(spread) => spread.serialize(to),
        }
    }
}
