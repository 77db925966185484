//! Golden and property tests for placement: replica count, zone spread, balance and movement.

use proptest::prelude::*;

use super::*;
use crate::model::ids::PartitionCount;

type Placement = BTreeMap<GroupId, Vec<NodeId>>;

fn node(name: &str, zone: Option<&str>) -> ReplicaAssignmentNode {
    ReplicaAssignmentNode {
        id: name.parse().unwrap(),
        zone: zone.map(|zone| zone.parse().unwrap()),
    }
}

/// Returns nodes without a zone, numbered from 1.
fn numbered(prefix: &str, count: usize) -> Vec<ReplicaAssignmentNode> {
    (1..=count)
        .map(|number| node(&format!("{prefix}-{number}"), None))
        .collect()
}

/// Places 64 partitions at the split level for `nodes`.
fn placed(replicas: i64, nodes: &[ReplicaAssignmentNode]) -> Placement {
    let layout = Layout::new(
        PartitionCount::new(64).unwrap(),
        SplitLevel::for_nodes(nodes.len()),
    );
    place(
        layout,
        ReplicationFactor::for_region(Some(replicas), 9).unwrap(),
        nodes,
    )
}

/// Returns the largest difference between two nodes in the number of data groups that list the node
/// at `positions`.
fn imbalance(placement: &Placement, nodes: &[ReplicaAssignmentNode], positions: Range<usize>) -> usize {
    let selected = placement
        .values()
        .skip(1)
        .flat_map(move |order| &order[positions.clone()]);
    let loads = nodes
        .iter()
        .map(|node| selected.clone().filter(|id| **id == node.id).count());
    loads.clone().max().unwrap() - loads.min().unwrap()
}

/// Generates nodes with arbitrary names and optional zones, and a valid replication factor.
fn regions() -> impl Strategy<Value = (Vec<ReplicaAssignmentNode>, i64)> {
    let zone = prop_oneof![Just(None), "[a-d]".prop_map(Some)];
    let nodes = prop::collection::btree_map("[a-z0-9]{1,6}", zone, 1..12);
    (nodes, prop::sample::select(vec![1_i64, 3, 5])).prop_map(|(nodes, replicas)| {
        let nodes: Vec<ReplicaAssignmentNode> = nodes
            .iter()
            .map(|(name, zone)| node(name, zone.as_deref()))
            .collect();
        let odd = nodes.len() - (nodes.len() + 1) % 2;
        (nodes, replicas.min(i64::try_from(odd).unwrap()))
    })
}

/// Counts the nodes of `selected` in each zone. Ignores nodes without a zone.
fn by_zone(nodes: &[ReplicaAssignmentNode], selected: &[NodeId]) -> BTreeMap<Zone, usize> {
    let mut counts: BTreeMap<Zone, usize> = BTreeMap::new();
    for node in nodes {
        if let Some(zone) = node.zone {
            *counts.entry(zone).or_default() += usize::from(selected.contains(&node.id));
        }
    }
    counts
}

#[test]
fn placement_matches_golden_values() {
    let text = |nodes: &[ReplicaAssignmentNode]| -> Vec<String> {
        let names = |order: &Vec<NodeId>| order.iter().map(NodeId::as_str).collect::<Vec<_>>().join(" ");
        placed(3, nodes).values().take(8).map(names).collect()
    };
    assert_eq!(text(&numbered("n", 10)), GOLDEN);
    let zoned = [
        ("n-1", "a"),
        ("n-2", "a"),
        ("n-3", "b"),
        ("n-4", "b"),
        ("n-5", "c"),
    ];
    assert_eq!(
        text(&zoned.map(|(name, zone)| node(name, Some(zone)))),
        GOLDEN_ZONED
    );
}

const GOLDEN: [&str; 8] = [
    "n-1 n-5 n-10",
    "n-1 n-4 n-6",
    "n-1 n-10 n-4",
    "n-4 n-5 n-1",
    "n-2 n-4 n-9",
    "n-9 n-8 n-4",
    "n-4 n-2 n-9",
    "n-10 n-3 n-9",
];
const GOLDEN_ZONED: [&str; 8] = [
    "n-1 n-5 n-4",
    "n-1 n-4 n-5",
    "n-4 n-2 n-5",
    "n-3 n-2 n-5",
    "n-3 n-5 n-1",
    "n-5 n-3 n-2",
    "n-5 n-1 n-3",
    "n-2 n-5 n-4",
];

#[test]
fn replicas_and_leaders_are_balanced() {
    for (run, count) in (0..10).flat_map(|run| (1..=30).map(move |count| (run, count))) {
        let nodes = numbered(&format!("r{run}"), count);
        for replicas in [1, 3, 5] {
            let placement = placed(replicas, &nodes);
            let all = 0..count.min(usize::try_from(replicas).unwrap());
            assert!(imbalance(&placement, &nodes, all) <= 1, "{placement:?}");
            assert!(imbalance(&placement, &nodes, 0..1) <= 1, "{placement:?}");
        }
    }
}

#[test]
fn every_position_is_a_permutation_with_one_group_per_node() {
    for (run, count) in (0..50).flat_map(|run| [3, 9, 27].map(|count| (run, count))) {
        let mut nodes = numbered(&format!("r{run}"), count);
        for zone_count in [1, 3, 4, count] {
            for (index, node) in nodes.iter_mut().enumerate() {
                node.zone = Some(format!("z{}", index % zone_count).parse().unwrap());
            }
            let placement = placed(3, &nodes);
            for position in 0..3 {
                assert_eq!(
                    imbalance(&placement, &nodes, position..position + 1),
                    0,
                    "{placement:?}"
                );
            }
        }
    }
}

/// Limits are percentages of the new node's fair share. The fourth and tenth nodes cause a split.
#[test]
fn adding_node_copies_few_replicas() {
    const RUNS: usize = 40;
    for (count, percent_max) in [(3, 105), (4, 115), (6, 145), (8, 210), (9, 270), (18, 365)] {
        let mut copied = 0;
        for run in 0..RUNS {
            let nodes = numbered(&format!("r{run}"), count + 1);
            let before = placed(3, &nodes[..count]);
            for (group, order) in placed(3, &nodes).iter().skip(1) {
                let (_, old) = before
                    .iter()
                    .find(|(parent, _)| parent.contains(group.first))
                    .unwrap();
                copied += group.partition_count() * order.iter().filter(|id| !old.contains(id)).count();
            }
        }
        let percent = copied * 100 * (count + 1) / (RUNS * 63 * 3);
        assert!(percent <= percent_max, "{count} nodes: {percent}%");
    }
}

proptest! {
    #[test]
    fn distinct_replica_count_equals_factor((nodes, replicas) in regions()) {
        let placement = placed(replicas, &nodes);
        for order in placement.values() {
            let set: BTreeSet<NodeId> = order.iter().copied().collect();
            prop_assert_eq!(set.len(), order.len());
            prop_assert_eq!(set.len(), usize::try_from(replicas).unwrap());
            prop_assert!(set.iter().all(|id| nodes.iter().any(|node| node.id == *id)));
        }
    }

    #[test]
    fn replicas_are_balanced_across_zones((nodes, replicas) in regions()) {
        let placement = placed(replicas, &nodes);
        let all: Vec<NodeId> = nodes.iter().map(|node| node.id).collect();
        let sizes = by_zone(&nodes, &all);
        for order in placement.values() {
            let counts = by_zone(&nodes, order);
            let most = counts.values().copied().max().unwrap_or(0);
            for (zone, count) in &counts {
                prop_assert!(*count + 1 >= most || *count == sizes[zone], "{counts:?} of {sizes:?}");
            }
            // A node without a zone counts as its own zone, so it is skipped only if no zone has
            // more than one replica.
            let apart = |node: &&ReplicaAssignmentNode| node.zone.is_none();
            let left_out = nodes.iter().filter(apart).any(|node| !order.contains(&node.id));
            prop_assert!(!left_out || most <= 1);
        }
    }

    #[test]
    fn nodes_of_one_zone_are_balanced((nodes, replicas) in regions()) {
        let placement = placed(replicas, &nodes);
        for node in &nodes {
            let zone: Vec<_> = nodes.iter().copied().filter(|other| other.zone == node.zone).collect();
            prop_assert!(imbalance(&placement, &zone, 0..usize::try_from(replicas).unwrap()) <= 1);
        }
    }

    #[test]
    fn placement_is_independent_of_node_order((nodes, replicas) in regions()) {
        let mut reversed = nodes.clone();
        reversed.reverse();
        prop_assert_eq!(placed(replicas, &nodes), placed(replicas, &reversed));
    }
}
