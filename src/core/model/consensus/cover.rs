//! Selects a small set of nodes that together hold all partitions of a multi-partition request.

use std::collections::BTreeMap;

use crate::model::ids::{NodeId, PartitionId};
use crate::model::partitions::PartitionSet;

/// Assigns each partition to one node using greedy set cover, which approximates the minimum number
/// of nodes. Ties are broken by node name, so every node makes the same choice. `holders` returns
/// the nodes that can serve a partition.
///
/// # Errors
/// Returns the partitions that no node can serve.
pub fn cover(
    partitions: PartitionSet,
    holders: impl Fn(PartitionId) -> Vec<NodeId>,
) -> Result<BTreeMap<NodeId, PartitionSet>, Box<PartitionSet>> {
    let mut by_node: BTreeMap<NodeId, PartitionSet> = BTreeMap::new();
    let mut missing = PartitionSet::default();
    for partition in partitions.iter() {
        let found = holders(partition);
        if found.is_empty() {
            missing.insert(partition);
        }
        for node in found {
            by_node.entry(node).or_default().insert(partition);
        }
    }
    if !missing.is_empty() {
        return Err(Box::new(missing));
    }
    let mut remaining = partitions;
    let mut assignments = BTreeMap::new();
    while !remaining.is_empty() {
        let mut best: Option<(NodeId, PartitionSet)> = None;
        for (node, held) in &by_node {
            let covered = held.intersection(&remaining);
            // `>`: the first node wins a tie.
            if best.is_none_or(|(_, best_covered)| covered.len() > best_covered.len()) {
                best = Some((*node, covered));
            }
        }
        let (node, covered) = best.expect("every remaining partition has a holder");
        remaining = remaining.difference(&covered);
        assignments.insert(node, covered);
    }
    Ok(assignments)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str) -> NodeId {
        name.parse().unwrap()
    }

    fn set(partitions: &[u16]) -> PartitionSet {
        partitions
            .iter()
            .map(|partition| PartitionId(*partition))
            .collect()
    }

    #[test]
    fn assigns_each_partition_once_using_few_nodes() {
        let holders = |partition: PartitionId| match partition.0 {
            0 => vec![node("a"), node("b")],
            1 => vec![node("b"), node("c")],
            2 => vec![node("c"), node("b")],
            _ => vec![node("c")],
        };
        let assignments = cover(set(&[0, 1, 2, 3]), holders).unwrap();
        assert_eq!(
            assignments,
            [(node("b"), set(&[0, 1, 2])), (node("c"), set(&[3]))].into()
        );
        assert_eq!(
            cover(set(&[0]), holders).unwrap(),
            [(node("a"), set(&[0]))].into()
        );
        assert!(cover(PartitionSet::default(), holders).unwrap().is_empty());
    }

    #[test]
    fn reports_partitions_without_holders() {
        let holders = |partition: PartitionId| match partition.0 {
            1 | 3 => Vec::new(),
            _ => vec![node("a")],
        };
        assert_eq!(cover(set(&[0, 1, 2, 3]), holders), Err(Box::new(set(&[1, 3]))));
    }
}
