//! Collects the final state of a run: read results and storage contents.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_core::model::ids::RegionId;
use atoll_core::model::records::RecordId;

use crate::evidence::FinalRegion;
use crate::monitors::{groups, local_replicas};
use crate::runner::run::{RESPONSE_TIMEOUT, call, check_converged, run_client_task, wait_until};
use crate::workload::{History, read_all, read_at_home, read_from_node};
use crate::world::{CallResult, Membership, World};

/// Collects every region's final state. Failure to inspect a region is a violation.
pub fn gather(world: &mut World, history: &History) -> BTreeMap<RegionId, FinalRegion> {
    let records: Vec<RecordId> = history.records().into_iter().collect();
    let delay: Duration = world.tick;
    let mut final_reads = Vec::new();
    // Reads are sequential, and each takes a few ticks.
    let count = u32::try_from(records.len()).unwrap_or(u32::MAX);
    let timeout = RESPONSE_TIMEOUT * 2 + delay * 8 * count;
    for region in world.regions() {
        let wanted = records.clone();
        let reads = run_client_task(world, timeout, move |gateway| {
            read_all(gateway, region, wanted, delay)
        });
        let reads = reads
            .unwrap_or_else(|| Err(format!("final reads in {region} timed out")))
            .unwrap_or_else(|detail| {
                trace_progress(world, region);
                world.recorder().report_violation("final_states", detail);
                BTreeMap::new()
            });
        check_home(world, region);
        check_removed(world, region);
        final_reads.push((region, reads));
    }
    // Values keep expiring, so inspect all disks at one instant between purges.
    wait_until(world, is_quiescent);
    let mut final_states = BTreeMap::new();
    for (region, reads) in final_reads {
        if let Some(found) = local_replicas::collect_region(world, region, reads) {
            final_states.insert(region, found);
        }
    }
    for region in world.regions() {
        groups::check_stored(world, region);
    }
    final_states
}

/// Returns whether the regions have converged, no partition is being written, and the replicas in
/// each region have truncated their logs equally.
fn is_quiescent(world: &World) -> bool {
    let mut first_indexes = BTreeMap::new();
    for (site, handles) in world.members_serving().unwrap_or_default() {
        for partition in handles.partitions.ids().filter(|id| handles.groups.holds(*id)) {
            let view = handles.partitions.view(partition);
            let first = first_indexes
                .entry((site.region, partition))
                .or_insert(view.first_index);
            if view.is_writing || *first != view.first_index {
                return false;
            }
        }
    }
    check_converged(world).is_ok()
}

/// Adds each node's Raft progress to the trace, for debugging.
fn trace_progress(world: &World, region: RegionId) {
    for site in world.sites_of(region) {
        let Some(handles) = world.handles(site) else {
            continue;
        };
        for partition in handles.partitions.ids() {
            let applied = handles.partitions.read(partition, |view| view.raft_applied);
            let view = handles.groups.view(partition);
            let membership = world.membership(site);
            world.recorder().event(format_args!(
                "{site} ({membership:?}) applied index {applied} in partition {partition}: {view:?}"
            ));
        }
    }
}

/// Checks that removed nodes reject even node-local reads.
fn check_removed(world: &mut World, region: RegionId) {
    let delay = world.tick;
    let mut removed = world.sites_of(region);
    removed.retain(|site| world.membership(*site) == Membership::Removed && world.is_serving(*site));
    for site in removed {
        let result = run_client_task(world, RESPONSE_TIMEOUT, move |gateway| async move {
            let request = read_from_node();
            gateway
                .call_one_of(&[site], request, delay, RESPONSE_TIMEOUT)
                .await
        });
        if matches!(&result, Some(CallResult::Responded(response)) if response.status().as_u16() == 503) {
            world.recorder().reached("removed node served no requests");
        } else {
            let detail = format!("{site} was removed from its region but did not return 503: {result:?}");
            world.recorder().report_violation("members", detail);
        }
    }
}

/// Checks that a strong read sent to `region` succeeds, wherever the home region is.
fn check_home(world: &mut World, region: RegionId) {
    let result = call(world, region, read_at_home());
    if !matches!(&result, CallResult::Responded(response) if matches!(response.status().as_u16(), 200 | 404))
    {
        trace_progress(world, region);
        let detail = format!("final strong read in {region} was not served by a home region: {result:?}");
        world.recorder().report_violation("homes", detail);
    }
}
