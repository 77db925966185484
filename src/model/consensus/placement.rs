//! Assigns the replicas and the preferred leader of each partition. Every node computes the same
//! result from the node names, their zones and the replication factor. The algorithm must never
//! change, and golden tests pin it.
//!
//! **Replicas** are chosen by zone-aware rendezvous hashing (highest random weight, Thaler and
//! Ravishankar 1998): first the highest-weight node of each zone, then the second of each zone,
//! until there are enough. Replica counts per zone therefore differ by at most one, provided that
//! the zones have enough nodes.
//!
//! Data movement is minimal. When a node is added, a partition either keeps its replicas or moves
//! one to the new node. Moving a replica requires copying it, so this takes priority over balance,
//! which matches that of random assignment. With 64 partitions, a node holds up to 1.3 times its
//! fair share among 5 nodes and 1.6 times among 9. With 1024 partitions, the figures are 1.15 among
//! 9 nodes and 1.4 among 32.
//!
//! **Leaders** move without copying data, so they are balanced explicitly. The highest-weight
//! replica leads unless it already leads its share (rendezvous hashing with bounded loads, after
//! Mirrokni, Thorup and Zadimoghaddam 2018). As a result, adding or removing a node can change the
//! preferred leader of partitions whose replicas do not move.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::model::consensus::factor::ReplicationFactor;
use crate::model::ids::{NodeId, PartitionCount, PartitionId, Zone};

/// BLAKE3 domain separation context for placement weights.
const CONTEXT: &str = "atoll 2026 replica placement v1";

/// Maximum number of partitions that a node leads, as a percentage of the mean. A tighter bound
/// causes more leader changes when a node joins or leaves.
const LEADERS_PERCENT_MAX: usize = 110;

/// A node as input to placement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlacementNode {
    /// Node name, unique within the region.
    pub id: NodeId,
    /// The node's failure domain. A node without a zone is treated as a separate zone.
    pub zone: Option<Zone>,
}

/// The replicas of every partition of a region.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Placement {
    replicas: Vec<Vec<NodeId>>,
}

impl Placement {
    /// Places the partitions on `nodes`.
    ///
    /// # Panics
    /// Panics if node names are not unique or there are fewer nodes than `factor`. Configuration
    /// validation rules out both.
    #[must_use]
    pub fn new(partitions: PartitionCount, factor: ReplicationFactor, nodes: &[PlacementNode]) -> Self {
        assert!(
            nodes.len() >= factor.get(),
            "the replication factor was validated against the node count"
        );
        let mut leaders: BTreeMap<NodeId, usize> = nodes.iter().map(|node| (node.id, 0)).collect();
        assert!(leaders.len() == nodes.len(), "node names are unique");
        let leaders_max = leaders_max(usize::from(partitions.get()), nodes.len());
        let place = |partition| {
            let mut replicas = choose_replicas(partition, factor.get(), nodes);
            choose_leader(&mut replicas, &mut leaders, leaders_max);
            replicas
        };
        Self {
            replicas: partitions.ids().map(place).collect(),
        }
    }

    /// Returns the nodes that hold a partition, in leader preference order. The first available
    /// node should lead.
    ///
    /// # Panics
    /// Panics if the partition does not exist.
    #[must_use]
    pub fn replicas(&self, partition: PartitionId) -> &[NodeId] {
        &self.replicas[usize::from(partition.0)]
    }
}

/// Selects `count` nodes: the highest-weight node of each zone, then the second of each zone, and
/// so on. The result is sorted by descending weight.
fn choose_replicas(partition: PartitionId, count: usize, nodes: &[PlacementNode]) -> Vec<NodeId> {
    let mut ranked = nodes.to_vec();
    ranked.sort_by_cached_key(|node| (Reverse(weight(partition, node.id)), node.id));
    let mut zone_counts: BTreeMap<Zone, usize> = BTreeMap::new();
    let mut candidates: Vec<(usize, usize)> = Vec::with_capacity(ranked.len());
    for (index, node) in ranked.iter().enumerate() {
        let rank = node.zone.map_or(0, |zone| {
            let rank = zone_counts.entry(zone).or_default();
            *rank += 1;
            *rank - 1
        });
        candidates.push((rank, index));
    }
    candidates.sort_unstable();
    candidates.truncate(count);
    candidates.sort_unstable_by_key(|(_, index)| *index);
    candidates.iter().map(|(_, index)| ranked[*index].id).collect()
}

/// Selects the preferred leader and moves it to the front of `replicas`.
fn choose_leader(replicas: &mut [NodeId], leaders: &mut BTreeMap<NodeId, usize>, leaders_max: usize) {
    // `<`: the node is about to lead one more partition. If every replica is at its limit, which
    // small zones can cause, pick the least loaded one and break ties by weight.
    let leader = replicas
        .iter()
        .position(|node| leaders[node] < leaders_max)
        .or_else(|| (0..replicas.len()).min_by_key(|index| leaders[&replicas[*index]]))
        .expect("a partition has at least one replica");
    replicas[..=leader].rotate_right(1);
    *leaders.entry(replicas[0]).or_default() += 1;
}

/// Returns the maximum number of partitions that a node leads: [`LEADERS_PERCENT_MAX`] of the mean,
/// rounded up.
fn leaders_max(partitions: usize, nodes: usize) -> usize {
    (partitions * LEADERS_PERCENT_MAX).div_ceil(nodes * 100)
}

/// Returns the rendezvous hash weight of a node for a partition.
fn weight(partition: PartitionId, node: NodeId) -> u64 {
    let mut hasher = blake3::Hasher::new_derive_key(CONTEXT);
    hasher.update(&partition.0.to_le_bytes());
    hasher.update(node.as_str().as_bytes());
    let mut first = [0; 8];
    hasher.finalize_xof().fill(&mut first);
    u64::from_le_bytes(first)
}

#[cfg(test)]
#[path = "placement_test.rs"]
mod tests;
