//! Checks the leases, split levels and placement of each region's Raft groups (decision 0063).

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use atoll_cluster::EngineState;
use atoll_cluster::state::GroupTable;
use atoll_core::model::consensus::{GroupId, Layout, MembershipPlan, REGION_GROUP, RaftNodeId, SplitLevel};
use atoll_core::model::ids::RegionId;
use atoll_runtime::env::store::Family;

use crate::monitors::members::members_seen_by;
use crate::world::World;
use crate::world::raft_state::group_of_key;
use crate::world::site::Site;

/// Region size at which each node must lead one data group and hold equally many.
pub const BALANCED_NODES: u64 = 9;

/// Records the partitions that a node leads, and checks that a deposed leader holds no lease.
pub fn sample_leaders(world: &World, site: Site, handles: &EngineState) {
    let recorder = world.recorder();
    for (partition, term) in handles.groups.led() {
        let has_lease = || world.enter(site, || handles.groups.leads_by_lease(partition)) == Some(true);
        match recorder.record_leader(site, partition, term) {
            Ordering::Less if has_lease() => {
                let detail = format!(
                    "{site} holds the lease of partition {partition} in term {}, although a later \
                     leader has accepted writes",
                    term.0
                );
                recorder.report_violation("leases", detail);
            }
            Ordering::Greater
                if !REGION_GROUP.contains(partition) && levels(world, site.region).len() > 1 =>
            {
                recorder.reached("leader elected during a split");
            }
            _ => {}
        }
    }
}

/// Returns the stored split levels of the members that have joined the region group.
pub fn levels(world: &World, region: RegionId) -> BTreeSet<SplitLevel> {
    let members = world.members_of(region).into_iter();
    let joined = members.filter(|site| world.applied(*site, REGION_GROUP.first).is_some());
    joined.map(|site| world.layout(site).level()).collect()
}

/// Checks that each region's members run the same groups, that there are enough groups for the
/// members, and that every group has its planned voters. The error describes the first problem.
pub fn check_settled(world: &World) -> Result<(), String> {
    for (site, handles) in world.members_serving()? {
        if handles.groups.is_single_node() {
            continue;
        }
        let plan = plan_of(world, site).ok_or_else(|| format!("{site} has not joined its region"))?;
        let layout = plan.layout();
        let nodes = plan.members().len();
        let needed = Layout::new(layout.partitions(), SplitLevel::for_nodes(nodes)).level();
        let running = handles.groups.layout().level();
        let stored = levels(world, site.region);
        if running < needed || stored != BTreeSet::from([running]) {
            return Err(format!(
                "{site} runs at {running:?} among {nodes} members, which have stored {stored:?}"
            ));
        }
        for group in layout.groups() {
            let planned: BTreeSet<_> = plan.order(group).iter().copied().map(RaftNodeId::from).collect();
            let mut applied = group
                .partitions()
                .filter_map(|partition| world.applied(site, partition));
            if let Some(found) = applied.find(|found| found.members.voters != std::slice::from_ref(&planned))
            {
                let voters = found.members.voters;
                return Err(format!(
                    "on {site}, group {group} has voters {voters:?}, expected {planned:?}"
                ));
            }
        }
        if nodes as u64 == BALANCED_NODES {
            check_balanced(site, &handles.groups, plan.order(REGION_GROUP).len())?;
        }
    }
    Ok(())
}

/// Computes the placement from a node's configuration and stored state.
fn plan_of(world: &World, site: Site) -> Option<MembershipPlan> {
    let factor = world
        .configuration(site)?
        .region(&site.region)
        .ok()?
        .replication_factor();
    let members = members_seen_by(world, site)?;
    Some(MembershipPlan::new(
        world.layout(site),
        factor,
        members,
        &BTreeMap::new(),
    ))
}

/// Checks a node's share of a region that has as many data groups as nodes.
fn check_balanced(site: Site, table: &GroupTable, replicas: usize) -> Result<(), String> {
    let groups = table.layout().groups().filter(|group| *group != REGION_GROUP);
    let led = groups.clone().filter(|group| table.leads(group.first)).count();
    let held = groups.filter(|group| table.holds(group.first)).count();
    if (led, held) == (1, replicas) {
        Ok(())
    } else {
        Err(format!(
            "{site} leads {led} data groups and holds {held}, expected 1 and {replicas}"
        ))
    }
}

/// Checks each member's final checkpoints, and that no key of a split group remains.
pub fn check_stored(world: &World, region: RegionId) {
    for site in world.members_of(region) {
        let disk = &world.machine(site).disk;
        let layout = world.layout(site);
        layout
            .groups()
            .for_each(|group| disk.audit().check_checkpoint(group));
        let keys = disk.all(Family::Raft);
        let stored: BTreeSet<GroupId> = keys.iter().filter_map(|(key, _)| group_of_key(key)).collect();
        for group in stored {
            // Only parents are reported. The children of an abandoned split remain until the next.
            if layout.children(group).count() > 1 {
                let detail = format!("{site} still has keys of group {group}, which it has split");
                world.recorder().report_violation("splits", detail);
            } else if group.partition_count() > 1 {
                world.recorder().reached("group of several partitions");
            }
        }
    }
}
