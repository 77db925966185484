//! Golden and property tests for placement: replica count, zone spread, minimal movement and load
//! balance.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

fn partitions(count: u32) -> PartitionCount {
    PartitionCount::new(count).unwrap()
}

fn factor(given: i64, nodes: usize) -> ReplicationFactor {
    ReplicationFactor::for_region(Some(given), nodes).unwrap()
}

fn node(name: &str, zone: Option<&str>) -> PlacementNode {
    PlacementNode {
        id: name.parse().unwrap(),
        zone: zone.map(|zone| zone.parse().unwrap()),
    }
}

/// Returns nodes without a zone, numbered from 1.
fn numbered(prefix: &str, count: usize) -> Vec<PlacementNode> {
    (1..=count)
        .map(|number| node(&format!("{prefix}-{number}"), None))
        .collect()
}

fn place(count: u32, replicas: i64, nodes: &[PlacementNode]) -> Placement {
    Placement::new(partitions(count), factor(replicas, nodes.len()), nodes)
}

fn set(placement: &Placement, partition: PartitionId) -> BTreeSet<NodeId> {
    placement.replicas(partition).iter().copied().collect()
}

/// Returns, for each node, its number of replicas and of preferred leaderships.
fn loads(count: u32, placement: &Placement, nodes: &[PlacementNode]) -> Vec<(usize, usize)> {
    let ids: Vec<PartitionId> = partitions(count).ids().collect();
    let node_load = |node: &PlacementNode| {
        let held = |id: &&PartitionId| placement.replicas(**id).contains(&node.id);
        let led = |id: &&PartitionId| placement.replicas(**id)[0] == node.id;
        (ids.iter().filter(held).count(), ids.iter().filter(led).count())
    };
    nodes.iter().map(node_load).collect()
}

/// Generates nodes with arbitrary names and optional zones, and a valid replication factor.
fn regions() -> impl Strategy<Value = (Vec<PlacementNode>, i64)> {
    let zone = prop_oneof![Just(None), "[a-d]".prop_map(Some)];
    let nodes = prop::collection::btree_map("[a-z0-9]{1,6}", zone, 1..12);
    (nodes, prop::sample::select(vec![1_i64, 3, 5])).prop_map(|(nodes, replicas)| {
        let nodes: Vec<PlacementNode> = nodes
            .iter()
            .map(|(name, zone)| node(name, zone.as_deref()))
            .collect();
        let odd = nodes.len() - (nodes.len() + 1) % 2;
        (nodes, replicas.min(i64::try_from(odd).unwrap()))
    })
}

/// Counts the nodes of `selected` in each zone. Ignores nodes without a zone.
fn by_zone(nodes: &[PlacementNode], selected: &BTreeSet<NodeId>) -> BTreeMap<Zone, usize> {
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
    let text = |nodes: &[PlacementNode]| -> Vec<String> {
        let placement = place(8, 3, nodes);
        let names = |id| {
            let nodes: Vec<&str> = placement.replicas(id).iter().map(NodeId::as_str).collect();
            nodes.join(" ")
        };
        partitions(8).ids().map(names).collect()
    };
    assert_eq!(text(&numbered("n", 5)), GOLDEN);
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
    "n-5 n-4 n-2",
    "n-5 n-3 n-4",
    "n-3 n-4 n-1",
    "n-3 n-2 n-1",
    "n-4 n-5 n-3",
    "n-4 n-5 n-2",
    "n-1 n-4 n-5",
    "n-4 n-3 n-5",
];
const GOLDEN_ZONED: [&str; 8] = [
    "n-5 n-4 n-2",
    "n-5 n-3 n-1",
    "n-3 n-1 n-5",
    "n-3 n-2 n-5",
    "n-2 n-5 n-3",
    "n-4 n-5 n-2",
    "n-4 n-1 n-5",
    "n-2 n-4 n-5",
];

#[test]
fn single_node_holds_all_partitions() {
    let nodes = numbered("n", 1);
    assert_eq!(loads(64, &place(64, 1, &nodes), &nodes), [(64, 64)]);
}

#[test]
fn three_nodes_lead_evenly() {
    for run in 0..50 {
        let nodes = numbered(&format!("r{run}"), 3);
        let loads = loads(64, &place(64, 3, &nodes), &nodes);
        assert!(loads.iter().all(|(held, _)| *held == 64));
        // 1.2 times the mean of 21.3.
        assert!(loads.iter().all(|(_, led)| *led <= 25), "{loads:?}");
    }
}

/// Limits are percentages of the mean. Replicas are as balanced as a random assignment, while
/// leaderships are capped as long as another replica has capacity.
#[test]
fn loads_are_even() {
    for (count, nodes_count, held_max, led_max) in [
        (64, 3, 100, 120),
        (64, 5, 140, 130),
        (64, 9, 160, 140),
        (1024, 3, 100, 111),
        (1024, 5, 110, 111),
        (1024, 9, 115, 112),
        (1024, 32, 140, 120),
    ] {
        for run in 0..20 {
            let nodes = numbered(&format!("r{run}"), nodes_count);
            let placement = place(count, 3, &nodes);
            for (held, led) in loads(count, &placement, &nodes) {
                let share = usize::try_from(count).unwrap();
                assert!(
                    held * nodes_count * 100 <= share * 3 * held_max,
                    "{count} {nodes_count} {held}"
                );
                assert!(
                    led * nodes_count * 100 <= share * led_max,
                    "{count} {nodes_count} {led}"
                );
            }
        }
    }
}

#[test]
fn failover_spreads_leadership_over_remaining_nodes() {
    let nodes = numbered("n", 3);
    let placement = place(64, 3, &nodes);
    let mut next = BTreeMap::new();
    for id in partitions(64).ids() {
        if let [first, second, _] = placement.replicas(id) {
            *next.entry((*first, *second)).or_insert(0) += 1;
        }
    }
    assert!(
        next.len() == 6 && next.values().all(|count| *count >= 5),
        "{next:?}"
    );
}

/// Adding a node can move leadership between existing nodes. With 64 partitions on 3 to 9 nodes,
/// this affects at most one partition in 20.
#[test]
fn adding_node_rarely_moves_other_leaders() {
    let (mut changed, mut all) = (0, 0);
    for (run, count) in (0..40).flat_map(|run| [3, 5, 9].map(|count| (run, count))) {
        let nodes = numbered(&format!("r{run}"), count + 1);
        let (before, after) = (place(64, 3, &nodes[..count]), place(64, 3, &nodes));
        for id in partitions(64).ids() {
            let (old, new) = (before.replicas(id)[0], after.replicas(id)[0]);
            changed += usize::from(old != new && new != nodes[count].id);
            all += 1;
        }
    }
    assert!(changed * 20 <= all, "{changed} of {all}");
}

/// About `factor / nodes` of the partitions gain a replica on the new node.
#[test]
fn a_new_node_takes_its_share() {
    for count in [3, 5, 9] {
        let nodes = numbered("n", count + 1);
        let (before, after) = (place(1024, 3, &nodes[..count]), place(1024, 3, &nodes));
        let moved = partitions(1024)
            .ids()
            .filter(|id| set(&before, *id) != set(&after, *id))
            .count();
        let share = 1024 * 3 / (count + 1);
        assert!(
            (share * 9 / 10..=share * 11 / 10).contains(&moved),
            "{count}: {moved} of {share}"
        );
    }
}

proptest! {
    #[test]
    fn distinct_replica_count_equals_factor((nodes, replicas) in regions()) {
        let placement = place(16, replicas, &nodes);
        for id in partitions(16).ids() {
            let set = set(&placement, id);
            prop_assert_eq!(set.len(), placement.replicas(id).len());
            prop_assert_eq!(set.len(), usize::try_from(replicas).unwrap());
            prop_assert!(set.iter().all(|id| nodes.iter().any(|node| node.id == *id)));
        }
    }

    #[test]
    fn replicas_are_balanced_across_zones((nodes, replicas) in regions()) {
        let placement = place(16, replicas, &nodes);
        let all: BTreeSet<NodeId> = nodes.iter().map(|node| node.id).collect();
        let sizes = by_zone(&nodes, &all);
        for id in partitions(16).ids() {
            let counts = by_zone(&nodes, &set(&placement, id));
            let most = counts.values().copied().max().unwrap_or(0);
            for (zone, count) in &counts {
                prop_assert!(*count + 1 >= most || *count == sizes[zone], "{counts:?} of {sizes:?}");
            }
            // A node without a zone counts as its own zone, so it is skipped only if no zone has
            // more than one replica.
            let apart = |node: &&PlacementNode| node.zone.is_none();
            let left_out = nodes.iter().filter(apart).any(|node| !placement.replicas(id).contains(&node.id));
            prop_assert!(!left_out || most <= 1);
        }
    }

    #[test]
    fn replicas_move_only_to_added_node((nodes, replicas) in regions(), out in any::<prop::sample::Index>()) {
        let new = nodes[out.index(nodes.len())];
        let others: Vec<PlacementNode> = nodes.iter().copied().filter(|node| *node != new).collect();
        prop_assume!(others.len() >= usize::try_from(replicas).unwrap());
        let (before, after) = (place(16, replicas, &others), place(16, replicas, &nodes));
        for id in partitions(16).ids() {
            let (before, after) = (set(&before, id), set(&after, id));
            let gained: Vec<NodeId> = after.difference(&before).copied().collect();
            prop_assert!(gained.is_empty() || gained == [new.id], "{before:?} {after:?}");
        }
    }

    #[test]
    fn placement_is_independent_of_node_order((nodes, replicas) in regions()) {
        let mut reversed = nodes.clone();
        reversed.reverse();
        prop_assert_eq!(place(16, replicas, &nodes), place(16, replicas, &reversed));
    }
}
