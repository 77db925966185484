//! The evidence about one partition or chunk.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::health::Subject;
use crate::model::ids::NodeId;

/// Nodes that have each confirmed one replica, shard or vote.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holders {
    pub nodes: Vec<NodeId>,
    /// Number of entries that must remain.
    pub needed: usize,
}

impl Holders {
    /// Describes full replicas, any one of which suffices.
    #[must_use]
    pub fn replicas(nodes: Vec<NodeId>) -> Self {
        Self { nodes, needed: 1 }
    }

    /// Returns how many nodes can fail in addition to `gone`, or `None` if too few remain.
    pub(super) fn spare(&self, gone: &BTreeSet<NodeId>) -> Option<usize> {
        let mut pieces = BTreeMap::<NodeId, usize>::new();
        for node in self.nodes.iter().filter(|node| !gone.contains(node)) {
            *pieces.entry(*node).or_default() += 1;
        }
        let surplus = pieces.values().sum::<usize>().checked_sub(self.needed)?;
        // After an adoption, one node can have several shards of a stripe.
        surplus.checked_div(*pieces.values().max()?)
    }
}

/// The evidence about copies other than those on the region's responding nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Elsewhere {
    /// A node that may have a copy was not queried, or did not respond.
    Unknown,
    /// All nodes of all regions have responded, and none has another copy.
    Nowhere,
    OtherRegion,
    ColdStore,
}

/// The confirmed copies of one partition or chunk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Redundancy {
    pub subject: Subject,
    /// The forms in which the region stores the data, each of which suffices to read it.
    pub forms: Vec<Holders>,
    /// The up-to-date voters of a partition.
    pub quorum: Option<Holders>,
    pub elsewhere: Elsewhere,
    /// Number of failures that the data survives when it is complete.
    pub target: usize,
    /// Whether the region is adding or moving copies, and needs no intervention to finish.
    pub is_rebuilding: bool,
}

impl Redundancy {
    /// Returns the number of further nodes that can be lost, or `None` if the region's nodes cannot
    /// supply the data.
    #[must_use]
    pub fn tolerance(&self) -> Option<usize> {
        self.tolerance_without(&BTreeSet::new())
    }

    pub(super) fn tolerance_without(&self, gone: &BTreeSet<NodeId>) -> Option<usize> {
        self.forms.iter().filter_map(|form| form.spare(gone)).max()
    }

    /// Returns whether copies are missing.
    #[must_use]
    pub fn is_degraded(&self) -> bool {
        self.elsewhere != Elsewhere::ColdStore && self.tolerance() < Some(self.target)
    }

    /// Returns whether all copies exist and are in their final place.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        !self.is_degraded() && !self.is_rebuilding
    }

    /// Returns whether no known copy can supply the data.
    #[must_use]
    pub fn is_unreadable(&self) -> bool {
        self.tolerance().is_none() && matches!(self.elsewhere, Elsewhere::Unknown | Elsewhere::Nowhere)
    }

    pub(super) fn is_on_any(&self, nodes: &BTreeSet<NodeId>) -> bool {
        let mut holders = self.forms.iter().flat_map(|form| &form.nodes);
        holders.any(|node| nodes.contains(node))
    }
}

/// Formats a number of partitions or chunks.
pub(super) fn quantity(subject: Subject, count: u64) -> String {
    let unit = match subject {
        Subject::Rows => "partition",
        Subject::Shards => "erasure-coded chunk",
        Subject::Cold => "cold chunk",
        // A packed chunk whose catalog rows are lost is indistinguishable from a replicated chunk.
        _ => "chunk",
    };
    let suffix = if count == 1 { "" } else { "s" };
    format!("{count} {unit}{suffix}")
}
