//! Assigns the replicas and the preferred leader of each Raft group. Every node computes the same
//! result from the layout, the node names, their zones and the replication factor. The algorithm
//! must never change, and golden tests pin it.
//!
//! Placement starts with zone-aware rendezvous hashing (Thaler and Ravishankar 1998): first the
//! highest-weight node of each zone, then the second of each zone, until there are enough. A
//! group's replica counts per zone therefore differ by at most one, provided that the zones have
//! enough nodes.
//!
//! A region has too few groups for hashing alone to be even, so replicas then move along augmenting
//! paths (Harvey et al. 2003, "Semi-matchings for bipartite graphs and load balancing") until the
//! counts per node differ by at most one, or the zones allow no further move. Each position in the
//! leader preference order is balanced in the same way. The region group is not counted, because
//! every node holds it.
//!
//! Balance takes priority over minimal movement. Adding or removing a node can also move replicas
//! between other nodes, including several replicas of one group.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::model::consensus::factor::ReplicationFactor;
use crate::model::consensus::layout::{GroupId, Layout, SplitLevel};
use crate::model::ids::{NodeId, Zone};

/// BLAKE3 domain separation context for placement weights.
const CONTEXT: &str = "atoll 2026 replica placement v2";

/// Ratio of a parent group's hash to its child's hash in the child's weight. A higher ratio keeps
/// more replicas in place during a split, but leaves more imbalance to correct.
const PARENT_WEIGHT: i64 = 4;

/// A node as input to placement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReplicaAssignmentNode {
    /// Node name, unique within the region.
    pub(crate) id: NodeId,
    /// The node's failure domain. A node without a zone is treated as a separate zone.
    pub(crate) zone: Option<Zone>,
}

type Inputs = (Layout, ReplicationFactor, Vec<ReplicaAssignmentNode>);
type Assignment = BTreeMap<GroupId, Vec<NodeId>>;

/// Number of cached assignments. Covers the views of nodes that lag behind a batch of joins.
const RECENT_MAX: usize = 64;

thread_local! {
    /// The latest assignments in a simulation, whose nodes share a thread and would each repeat
    /// the same computation.
    static RECENT: RefCell<Vec<(Inputs, Assignment)>> = const { RefCell::new(Vec::new()) };
}

/// Returns the nodes that hold each group, in leader preference order. If there are fewer nodes
/// than `factor`, every node holds every group.
#[must_use]
pub(crate) fn place(
    layout: Layout,
    factor: ReplicationFactor,
    nodes: &[ReplicaAssignmentNode],
) -> Assignment {
    if !cfg!(feature = "simulation") {
        return compute(layout, factor, nodes);
    }
    RECENT.with_borrow_mut(|recent| {
        let inputs = (layout, factor, nodes.to_vec());
        if let Some((_, assignment)) = recent.iter().find(|(known, _)| *known == inputs) {
            return assignment.clone();
        }
        let assignment = compute(layout, factor, nodes);
        recent.insert(0, (inputs, assignment.clone()));
        recent.truncate(RECENT_MAX);
        assignment
    })
}

fn compute(layout: Layout, factor: ReplicationFactor, nodes: &[ReplicaAssignmentNode]) -> Assignment {
    let count = factor.get().min(nodes.len());
    let mut nodes = nodes.to_vec();
    nodes.sort_by_key(|node| node.id);
    let mut rankings = rank(layout, &nodes);
    // The first ranking belongs to the region group.
    balance(&mut rankings[1..], &(0..count), nodes.len());
    for ranking in &mut rankings {
        ranking.truncate(count);
        ranking.sort_by_key(|candidate| Reverse(candidate.weight));
    }
    for position in 0..count {
        balance(&mut rankings[1..], &(position..position + 1), nodes.len());
    }
    let names = |ranking: &Ranking| ranking.iter().map(|candidate| nodes[candidate.node].id).collect();
    layout.groups().zip(rankings.iter().map(names)).collect()
}

/// A node that could hold a particular group.
#[derive(Clone, Copy)]
struct Candidate {
    /// Index into the sorted nodes.
    node: usize,
    /// Index of the first node in the same zone.
    zone: usize,
    weight: i64,
}

/// The candidates for one group, starting with the selected replicas.
type Ranking = Vec<Candidate>;

/// Ranks the nodes for each group by zone-aware rendezvous hashing.
fn rank(layout: Layout, nodes: &[ReplicaAssignmentNode]) -> Vec<Ranking> {
    let mut first_in_zone = BTreeMap::new();
    let candidate = |(index, node): (usize, &ReplicaAssignmentNode)| Candidate {
        node: index,
        zone: node
            .zone
            .map_or(index, |zone| *first_in_zone.entry(zone).or_insert(index)),
        weight: 0,
    };
    let candidates: Ranking = nodes.iter().enumerate().map(candidate).collect();
    let mut hashes = BTreeMap::new();
    let rank_group = |group: GroupId| {
        let mut ranking = candidates.clone();
        // Weights are not inherited from level 0, where every node normally holds every group.
        for level in layout.level().0.min(1)..=layout.level().0 {
            let ancestor = Layout::new(layout.partitions(), SplitLevel(level)).group_of(group.first);
            let hashes = hashes
                .entry(ancestor)
                .or_insert_with(|| hash_nodes(ancestor, nodes));
            for candidate in &mut ranking {
                candidate.weight = candidate.weight * PARENT_WEIGHT + i64::from(hashes[candidate.node]);
            }
        }
        ranking.sort_by_key(|candidate| Reverse(candidate.weight));
        let mut zone_sizes = vec![0; nodes.len()];
        let mut rank_in_zone = vec![0; nodes.len()];
        for candidate in &ranking {
            rank_in_zone[candidate.node] = zone_sizes[candidate.zone];
            zone_sizes[candidate.zone] += 1;
        }
        ranking.sort_by_key(|candidate| rank_in_zone[candidate.node]);
        ranking
    };
    layout.groups().map(rank_group).collect()
}

/// Returns the rendezvous hash of each node for `group`.
fn hash_nodes(group: GroupId, nodes: &[ReplicaAssignmentNode]) -> Vec<u32> {
    let id = [group.first.0.to_le_bytes(), group.last.0.to_le_bytes()];
    let key = blake3::derive_key(CONTEXT, id.as_flattened());
    let hash = |node: &ReplicaAssignmentNode| {
        let hash = blake3::keyed_hash(&key, node.id.as_str().as_bytes());
        u32::from_le_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes"))
    };
    nodes.iter().map(hash).collect()
}

/// The last step of an augmenting path: an exchange of two positions in one group's ranking.
#[derive(Clone, Copy)]
struct Swap {
    group: usize,
    selected: usize,
    replacement: usize,
    /// Total weight lost along the path.
    cost: i64,
}

/// Evens out how often each node appears at `positions`, by swapping in later candidates.
fn balance(rankings: &mut [Ranking], positions: &Range<usize>, node_count: usize) {
    let mut loads = vec![0; node_count];
    for candidate in rankings.iter().flat_map(|ranking| &ranking[positions.clone()]) {
        loads[candidate.node] += 1;
    }
    let mut unsettled: BTreeSet<usize> = (0..node_count).collect();
    while let Some(&source) = unsettled.iter().max_by_key(|node| loads[**node]) {
        let (paths, target) = find_path(rankings, positions, &loads, source);
        let Some(mut node) = target else {
            // No path leads out of the visited nodes, so their loads are final.
            unsettled.retain(|node| *node != source && paths[*node].is_none());
            continue;
        };
        loads[source] -= 1;
        loads[node] += 1;
        while let Some(swap) = paths[node] {
            node = rankings[swap.group][swap.selected].node;
            rankings[swap.group].swap(swap.selected, swap.replacement);
        }
    }
}

/// Searches breadth-first for a path from `source` to a node whose load is lower by at least two.
/// Returns the swap that reaches each visited node, and the end of the cheapest shortest path.
///
/// Each swap preserves the group's spread across zones. Two swaps that conflict within a group
/// imply a shorter path, so the swaps of a shortest path can be applied together.
fn find_path(
    rankings: &[Ranking],
    positions: &Range<usize>,
    loads: &[usize],
    source: usize,
) -> (Vec<Option<Swap>>, Option<usize>) {
    let mut paths: Vec<Option<Swap>> = vec![None; loads.len()];
    // Path costs of the nodes that were visited in earlier rounds.
    let mut costs = vec![None; loads.len()];
    costs[source] = Some(0);
    loop {
        for (group, ranking) in rankings.iter().enumerate() {
            let in_zone = |zone| {
                ranking[positions.clone()]
                    .iter()
                    .filter(|other| other.zone == zone)
                    .count()
            };
            for selected in positions.clone() {
                let old = ranking[selected];
                let Some(cost) = costs[old.node] else { continue };
                for (replacement, new) in ranking.iter().enumerate().skip(positions.end) {
                    let cost = cost + old.weight - new.weight;
                    if costs[new.node].is_none()
                        && paths[new.node].is_none_or(|best| cost < best.cost)
                        && (new.zone == old.zone || in_zone(new.zone) < in_zone(old.zone))
                    {
                        paths[new.node] = Some(Swap {
                            group,
                            selected,
                            replacement,
                            cost,
                        });
                    }
                }
            }
        }
        let unvisited = (0..loads.len()).filter(|node| costs[*node].is_none());
        let reached: Vec<_> = unvisited
            .filter_map(|node| Some((paths[node]?.cost, node)))
            .collect();
        let target = reached
            .iter()
            .filter(|(_, node)| loads[*node] + 2 <= loads[source])
            .min();
        if target.is_some() || reached.is_empty() {
            return (paths, target.map(|(_, node)| *node));
        }
        for (cost, node) in reached {
            costs[node] = Some(cost);
        }
    }
}

#[cfg(test)]
#[path = "replica_assignment_test.rs"]
mod tests;
