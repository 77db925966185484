//! Computes the data that moves when a region gains or loses a node, with the production placement
//! functions. Each node contributes 100 TB of object data, represented by a sample of stripes.

use std::collections::{BTreeMap, BTreeSet};

use atoll_core::model::consensus::{
    Layout, MemberId, MembershipPlan, NodeRole, ReplicationFactor, SplitLevel,
};
use atoll_core::model::ids::{Incarnation, NodeId, PartitionCount, PartitionId};
use atoll_core::model::limits;
use atoll_core::model::objects::{
    Coding, PackId, Shard, ShardCandidate, ShardHealth, ShardId, Stripe, StripeLayout,
};

use crate::runner::params::{DEFAULT_REPLICAS, node_name};

const TERABYTES_PER_NODE: f64 = 100.0;
/// Enough stripes that each survivor receives about 20 rebuilt shards in a region of 100 nodes.
const STRIPES_PER_NODE: u64 = 200;
/// Smallest region that can rebuild the shards of a lost node without a replacement.
const REPAIR_NODES_MIN: u64 = 15;
/// Limit on the shards of the fullest node, and on the shards that a new node moves, relative to
/// the mean per node.
const SHARD_SKEW_MAX: f64 = 1.15;
/// Limit on the repair traffic of the busiest node relative to the mean. Includes sampling error.
const REPAIR_SKEW_MAX: f64 = 2.0;

/// Prints the tables for a region that grows to `nodes` nodes.
pub fn check(nodes: u64, partitions: PartitionCount) -> Result<(), String> {
    check_partitions(nodes, partitions)?;
    println!(
        "\n| Nodes | Scheme | Fullest node, TB | Moved for a new node, TB | Rebuilt after a loss, TB \
         | Most read from a node, TB | Most written to a node, TB |\n{}|",
        "|--:".repeat(7)
    );
    for size in super::sizes(nodes).filter(|size| *size >= REPAIR_NODES_MIN) {
        check_stripes(size)?;
    }
    println!();
    Ok(())
}

fn node(number: u64) -> NodeId {
    node_name("main", number).parse().expect("the name is valid")
}

/// Returns the replicas of all partitions in a region of `nodes` nodes.
fn replicas(nodes: u64, partitions: PartitionCount) -> BTreeSet<(NodeId, PartitionId)> {
    let layout = Layout::new(partitions, SplitLevel::for_nodes(nodes as usize));
    let factor = ReplicationFactor::for_region(None, nodes as usize).expect("the default is valid");
    let member = |number| MemberId {
        node: node(number),
        incarnation: Incarnation(1),
    };
    let members = (1..=nodes)
        .map(|number| (member(number), NodeRole::Active))
        .collect();
    let plan = MembershipPlan::new(layout, factor, members, &BTreeMap::new());
    let mut replicas = BTreeSet::new();
    for group in layout.groups() {
        for member in plan.replicas(group) {
            replicas.extend(group.partitions().map(|partition| (member.node, partition)));
        }
    }
    replicas
}

/// Adds one node at a time. No node may hold twice its share of the partitions.
fn check_partitions(nodes: u64, partitions: PartitionCount) -> Result<(), String> {
    println!(
        "| Nodes | Partitions per node, mean | Partitions per node, maximum | Copied for the last node \
         | Most copied to one node |\n{}|",
        "|--:".repeat(5)
    );
    let mut previous = replicas(1, partitions);
    for size in 2..=nodes {
        let current = replicas(size, partitions);
        let mean = current.len() as f64 / size as f64;
        let most = most_frequent(current.iter().map(|(node, _)| node));
        if most > 2.0 * mean {
            return Err(format!(
                "one of {size} nodes holds {most} partitions, but the mean is {mean:.1}"
            ));
        }
        if super::sizes(nodes).any(|measured| measured == size) {
            let copied = current.difference(&previous).count();
            let most_copied = most_frequent(current.difference(&previous).map(|(node, _)| node));
            println!("| {size} | {mean:.1} | {most} | {copied} | {most_copied} |");
        }
        previous = current;
    }
    Ok(())
}

fn stripe_layout(nodes: u64) -> StripeLayout {
    let candidate = |number| ShardCandidate {
        node: node(number),
        zone: None,
        capacity_bytes: 1 << 48,
        has_room: true,
    };
    StripeLayout {
        coding: Coding::Auto,
        factor: DEFAULT_REPLICAS,
        nodes: (1..=nodes).map(candidate).collect(),
    }
}

/// Checks that shards, their moves to a new node and their repair are spread evenly.
fn check_stripes(nodes: u64) -> Result<(), String> {
    let [shrunk, layout, grown] = [nodes - 1, nodes, nodes + 1].map(stripe_layout);
    let scheme = layout.scheme().ok_or("no scheme fits")?;
    let lost = node(nodes);
    let mut stored = Vec::new();
    let mut read = Vec::new();
    let mut written = Vec::new();
    let mut moved = 0;
    for pack in (0..nodes * STRIPES_PER_NODE).map(PackId) {
        let holders = layout.place(pack, scheme).ok_or("a stripe does not fit")?;
        let shards = (0..).zip(&holders).map(|(index, node)| Shard {
            id: ShardId {
                pack,
                index,
                revision: 1,
            },
            node: *node,
            checksum: 0,
        });
        let stripe = Stripe {
            scheme,
            shard_bytes: limits::SHARD_BYTES_MAX as u32,
            shards: shards.collect(),
        };
        let mut health = vec![ShardHealth::Healthy; holders.len()];
        moved += grown.plan(pack, &stripe, &health, true).len();
        if let Some(index) = holders.iter().position(|holder| *holder == lost) {
            health[index] = ShardHealth::Lost;
            let [(_, target)] = shrunk.plan(pack, &stripe, &health, false)[..] else {
                return Err("a repair does not rebuild exactly the lost shard".to_owned());
            };
            written.push(target);
            let survivors = holders.iter().copied().filter(|holder| *holder != lost);
            read.extend(survivors.take(scheme.data.into()));
        }
        stored.extend(holders);
    }
    let shard_terabytes = TERABYTES_PER_NODE / STRIPES_PER_NODE as f64 / f64::from(scheme.data);
    let cells = [
        most_frequent(&stored),
        moved as f64,
        written.len() as f64,
        most_frequent(&read),
        most_frequent(&written),
    ];
    let cells = cells.map(|shards| format!("{:.1}", shards * shard_terabytes));
    println!("| {nodes} | {scheme} | {} |", cells.join(" | "));
    let mean = |shards: &[NodeId]| shards.len() as f64 / nodes as f64;
    if most_frequent(&stored).max(moved as f64) > SHARD_SKEW_MAX * mean(&stored) {
        return Err(format!("{nodes} nodes store or move shards unevenly"));
    }
    for traffic in [read, written] {
        if most_frequent(&traffic) > REPAIR_SKEW_MAX * mean(&traffic) {
            return Err(format!("{nodes} nodes share the repair traffic unevenly"));
        }
    }
    Ok(())
}

/// Returns the number of occurrences of the most frequent node.
pub fn most_frequent<'a>(nodes: impl IntoIterator<Item = &'a NodeId>) -> f64 {
    let mut counts: BTreeMap<NodeId, u32> = BTreeMap::new();
    for node in nodes {
        *counts.entry(*node).or_default() += 1;
    }
    counts.into_values().max().unwrap_or(0).into()
}
