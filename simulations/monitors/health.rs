//! Monitors region health during a run.

use std::time::Duration;

use atoll_core::model::health::RegionState;
use atoll_core::model::time::Tick;
use atoll_runtime::env::Clock as _;

use crate::evidence::HealthHistory;
use crate::world::World;

/// Describes the first serving node that is not healthy, if any. Called once the cluster has
/// converged and is idle.
pub fn first_unhealthy(world: &World) -> Option<String> {
    let members = world.members_serving().unwrap_or_default();
    members.iter().find_map(|(site, handles)| {
        // Outside the node's runtime, the uptime of a worker would be measured in real time.
        let report = world.enter(*site, || handles.health_checker.check())?;
        let state = report.state.name();
        let reasons = report.reasons;
        (report.state != RegionState::Healthy)
            .then(|| format!("{site} is still {state} long after all faults were healed: {reasons:?}"))
    })
}

/// Records new health transitions.
pub fn record_transitions(world: &World) {
    let recorder = world.recorder();
    for site in world.sites() {
        let (Some(handles), Some(boot_id)) = (world.handles(site), world.boot_id(site)) else {
            continue;
        };
        let seen = recorder.changes_seen(boot_id);
        // Fast path: no new transitions.
        if handles.health.changes() == seen as u64 {
            continue;
        }
        let transitions = handles.health.transitions();
        for transition in transitions.iter().skip(seen) {
            let from = transition.from.name();
            let to = transition.to.name();
            let reasons = &transition.reasons;
            recorder.event(format_args!("{site} changed from {from} to {to}: {reasons:?}"));
            recorder.reached(match transition.to {
                RegionState::Healthy => "region healthy again",
                RegionState::Degraded => "region degraded",
                RegionState::Unhealthy => "region unhealthy",
                RegionState::Recovering => "region recovering",
            });
        }
        recorder.record_health(HealthHistory {
            region: site.region,
            boot_id,
            duration: Duration::from_millis(handles.clock.tick().millis_since(Tick::default())),
            stabilization_ms: handles.health.stabilization_ms(),
            transitions,
        });
    }
}
