//! Injects panics into supervised activities, and checks that the activities recover and do not
//! crash for any other reason.

use atoll_cluster::EngineState;
use atoll_runtime::env::store::{Family, Store as _};
use atoll_runtime::supervision::{
    ActivityState, ActivityStatus, FAILING_THRESHOLD, INJECTED_PANIC, Registry,
};

use crate::rng::Rng;
use crate::world::World;
use crate::world::site::Site;

/// Path prefixes of the activities that restart after storage failures.
const RESTARTED_BY_STORAGE: [&str; 2] = ["partitions/partition/", "raft/group/"];
/// Parts of the errors that injected disk faults cause. No other error may stop an engine from starting.
const DISK_FAULTS: [&str; 3] = ["disk full", "its outcome is unknown", "must be reopened"];

/// Makes a random activity panic, if the node is serving.
///
/// Activities stay below [`FAILING_THRESHOLD`], so that no checker has to tolerate a long backoff
/// or a failing activity.
pub fn inject_panic(world: &World, site: Site, rng: &Rng) {
    let Some(handles) = world.handles(site) else {
        return;
    };
    let mut candidates = statuses(world, site, &handles, Registry::snapshot);
    candidates.retain(|activity| {
        !matches!(activity.state, ActivityState::Finished | ActivityState::Failed)
            && activity.consecutive_failures + 1 < FAILING_THRESHOLD
    });
    if candidates.is_empty() {
        return;
    }
    let ActivityStatus { path, name, .. } = rng.pick(&candidates);
    let recorder = world.recorder();
    recorder.event(format_args!("injecting a panic into {path} on {site}"));
    recorder.reached("panic in a supervised activity");
    match name.as_str() {
        "raft/group" => recorder.reached("panic in a Raft group"),
        "raft/split" => recorder.reached("panic in the split worker"),
        "replication/shipper" => recorder.reached("panic in a shipper"),
        _ => {}
    }
    handles.workers.inject_panic(path);
}

/// Reports crashes that were not injected, and critical activities whose runs keep failing.
pub fn check_failures(world: &World) {
    let recorder = world.recorder();
    for site in world.sites() {
        let Some(handles) = world.handles(site) else {
            continue;
        };
        // Activities cannot work on a node whose rows are unreadable.
        if world
            .machine(site)
            .disk
            .contents()
            .get(Family::Rows, b"")
            .is_err()
        {
            continue;
        }
        for (path, error) in handles.workers.uninjected_crashes() {
            // The panic hook still reports panics in the exempt activities.
            let is_start_on_faulty_disk =
                path.starts_with("placements/engine/") && DISK_FAULTS.iter().any(|text| error.contains(text));
            if !is_start_on_faulty_disk && !RESTARTED_BY_STORAGE.iter().any(|prefix| path.starts_with(prefix))
            {
                recorder.report_violation("actors", format!("{path} on {site} crashed: {error}"));
            }
        }
        let failing = statuses(world, site, &handles, Registry::failing);
        for activity in failing.into_iter().filter(|activity| activity.critical) {
            let path = activity.path;
            let error = activity.last_error.map(|error| error.message);
            recorder.report_violation("actors", format!("{path} on {site} keeps failing: {error:?}"));
        }
    }
}

/// Checks that no activity on a member node is still waiting to restart after an injected panic.
pub fn check_restarted(world: &World) -> Result<(), String> {
    for (site, handles) in world.members_serving()? {
        for activity in statuses(world, site, &handles, Registry::snapshot) {
            let path = activity.path;
            let error = activity.last_error;
            if activity.state == ActivityState::Restarting
                && error.is_some_and(|error| error.message.contains(INJECTED_PANIC))
            {
                return Err(format!("{path} on {site} has not restarted after a panic"));
            }
        }
    }
    Ok(())
}

/// Reads a node's registry in the node's runtime, so that uptimes are measured in simulated time.
fn statuses(
    world: &World,
    site: Site,
    handles: &EngineState,
    select: fn(&Registry) -> Vec<ActivityStatus>,
) -> Vec<ActivityStatus> {
    world.enter(site, || select(&handles.workers)).unwrap_or_default()
}
