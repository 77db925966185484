//! Runs with a hub topology (decision 0083). The first regions are the hubs, and the network
//! connects only neighbors. The usual workload and checkers apply.

pub mod traffic;

use std::time::Duration;

use atoll_core::model::causality::VersionVector;
use atoll_core::model::ids::PartitionId;

use crate::evidence::Moment;
use crate::runner::params::{Faults, RunParams};
use crate::world::World;

pub const FAILED_OVER: &str = "spokes failed over to their fallback hubs";

/// Time from the start of the workload until the hub crashes.
const CRASH_AFTER: Duration = Duration::from_secs(3);
/// Time in which the other regions must have recovered. Shorter than the idle timeout of the
/// simulated connections.
const FAILOVER_MAX: Duration = Duration::from_secs(6);

pub fn region_name(index: u64) -> String {
    format!("r{index:02}")
}

/// Returns the `hubs` option of a region. Each spoke has a preferred hub and a fallback.
pub fn option(hubs: u64, index: u64) -> String {
    if hubs == 0 || index < hubs {
        return String::new();
    }
    format!(
        "hubs = {:?}\n",
        [index, index + 1].map(|hub| region_name(hub % hubs))
    )
}

/// Returns a run whose only fault is the crash of the first hub.
pub fn failure_params(seed: u64, regions: u64) -> RunParams {
    let mut params = RunParams {
        regions,
        hubs: 3,
        partitions: 2,
        delay_ms: (10, 40),
        loss_permille: 0,
        faults: Faults::default(),
        uploaders: 1,
        duration: Duration::from_secs(11),
        ..RunParams::draw(seed)
    };
    let workload = &mut params.workload;
    workload.clients = 12;
    workload.think_time = Duration::from_millis(200);
    workload.registers = 4;
    workload.counters = 2;
    workload.strong = 1;
    workload.tokens = true;
    workload.roaming_percent = 50;
    workload.majority_percent = 20;
    workload.home_crash_percent = 0;
    params
}

/// Returns a run with random faults in hubs, spokes and links.
pub fn fault_params(regions: u64, nodes: u64) -> RunParams {
    let mut params = RunParams {
        hubs: regions / 2,
        nodes,
        faults: Faults {
            crash: 1,
            restart: 1,
            cut: 1,
            one_way_cut: 1,
            reset: 1,
            pause: 1,
            disk_full: 1,
            activity_panic: 4,
            ..Faults::default()
        },
        duration: Duration::from_secs(20),
        ..failure_params(1, regions)
    };
    params.workload.is_single_node = nodes == 1;
    params
}

/// Crashes the first hub in a run without other faults, and checks that the other regions recover
/// while that hub is down.
pub enum HubOutage {
    CrashAt(Moment),
    /// The deadline, and the changes that the other regions had when the hub crashed.
    CheckAt(Moment, Vec<(PartitionId, VersionVector)>),
    Done,
}

impl HubOutage {
    pub fn new(params: &RunParams, world: &World) -> Self {
        if params.hubs > 0 && !params.faults.any_enabled() {
            Self::CrashAt(world.now() + CRASH_AFTER)
        } else {
            Self::Done
        }
    }

    pub fn act(&mut self, world: &mut World) {
        match self {
            Self::CrashAt(at) if *at <= world.now() => {
                let sites = world.sites();
                world.crash(sites[0], 0);
                let survivors = sites.iter().filter_map(|site| world.handles(*site));
                let changes = survivors.flat_map(|handles| handles.partitions.vectors());
                *self = Self::CheckAt(world.now() + FAILOVER_MAX, changes.collect());
            }
            Self::CheckAt(at, changes) if *at <= world.now() => {
                match check_failover(world, changes) {
                    Ok(()) => world.recorder().reached(FAILED_OVER),
                    Err(detail) => world.recorder().report_violation("hubs", detail),
                }
                *self = Self::Done;
            }
            _ => {}
        }
    }
}

/// Checks that every survivor has received the acknowledgment of `changes` from all others.
fn check_failover(world: &World, changes: &[(PartitionId, VersionVector)]) -> Result<(), String> {
    let sites = world.sites();
    for site in &sites[1..] {
        let handles = world.handles(*site).ok_or(format!("{site} is not serving"))?;
        for peer in handles
            .peers
            .iter()
            .filter(|peer| peer.region() != sites[0].region)
        {
            if !changes
                .iter()
                .all(|(id, vector)| peer.watermark(*id).covers_all(vector))
            {
                let peer = peer.region();
                return Err(format!(
                    "{peer} has not acknowledged the changes from before the hub's crash to {site}"
                ));
            }
        }
    }
    Ok(())
}
