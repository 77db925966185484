//! Selects a small set of nodes that together hold all partitions of a multi-partition request.

use std::collections::BTreeMap;

use crate::model::ids::{NodeId, PartitionId};
use crate::model::partition_set::PartitionSet;

/// Assigns each partition to one node using greedy set cover, which approximates the minimum number
/// of nodes. Ties are broken by node name, so every node makes the same choice. `holders` returns
/// the nodes that can serve a partition.
///
/// # Errors
/// Returns the partitions that no node can serve.
pub fn cover(
    wanted: PartitionSet,
    holders: impl Fn(PartitionId) -> Vec<NodeId>,
) -> Result<BTreeMap<NodeId, PartitionSet>, Box<PartitionSet>> {
    let mut by_node: BTreeMap<NodeId, PartitionSet> = BTreeMap::new();
    let mut missing = PartitionSet::default();
    for partition in wanted.iter() {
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
    let (mut left, mut asked) = (wanted, BTreeMap::new());
    while !left.is_empty() {
        let mut best: Option<(NodeId, PartitionSet)> = None;
        for (node, held) in &by_node {
            let more = held.and(&left);
            // `>`: the first node wins a tie.
            if best.is_none_or(|(_, most)| more.len() > most.len()) {
                best = Some((*node, more));
            }
        }
        let (node, more) = best.expect("every remaining partition has a holder");
        left = left.without(&more);
        asked.insert(node, more);
    }
    Ok(asked)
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
    fn few_nodes_are_asked_and_each_partition_once() {
        let holders = |partition: PartitionId| match partition.0 {
            0 => vec![node("a"), node("b")],
            1 => vec![node("b"), node("c")],
            2 => vec![node("c"), node("b")],
            _ => vec![node("c")],
        };
        let asked = cover(set(&[0, 1, 2, 3]), holders).unwrap();
        assert_eq!(
            asked,
            [(node("b"), set(&[0, 1, 2])), (node("c"), set(&[3]))].into()
        );
        assert_eq!(
            cover(set(&[0]), holders).unwrap(),
            [(node("a"), set(&[0]))].into()
        );
        assert!(cover(PartitionSet::default(), holders).unwrap().is_empty());
    }

    #[test]
    fn what_nobody_holds_is_named() {
        let holders = |partition: PartitionId| match partition.0 {
            1 | 3 => Vec::new(),
            _ => vec![node("a")],
        };
        assert_eq!(cover(set(&[0, 1, 2, 3]), holders), Err(Box::new(set(&[1, 3]))));
    }
}
