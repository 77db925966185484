//! Parameters of the scenarios for Raft groups and their membership.

use std::time::Duration;

use atoll_core::model::limits;

use crate::runner::campaign::fault_params;
use crate::runner::params::{Churn, ChurnKind, DEFAULT_REPLICAS, Faults, RunParams};

/// Returns a fixed three-node run with the production Raft log retention.
pub(super) fn with_default_raft_retention(seed: u64) -> RunParams {
    RunParams {
        raft_entries_retained: limits::RAFT_ENTRIES_RETAINED,
        ..with_fixed_membership(seed)
    }
}

/// Returns a run with three nodes per region and no membership changes.
pub(super) fn with_fixed_membership(seed: u64) -> RunParams {
    RunParams {
        churn: None,
        ..with_three_replicas(seed)
    }
}

/// Returns a run with three nodes per region and three replicas per partition. Network partitions
/// that halve a region are disabled, because the regression seeds predate that fault.
pub(super) fn with_three_replicas(seed: u64) -> RunParams {
    let mut params = RunParams {
        replicas: DEFAULT_REPLICAS,
        ..RunParams::draw_with_nodes(seed, 3)
    };
    params.faults.split = 0;
    params
}

/// Returns a three-node run in which membership changes wipe a node's disk and readmit the node.
pub(super) fn with_wiped_disks(seed: u64) -> RunParams {
    let mut params = fault_params(seed, 3);
    if let Some(churn) = &mut params.churn {
        churn.only = Some(ChurnKind::WipeDisk);
    }
    params
}

/// Returns a run with frequent membership changes in a region whose only Raft group has one voter.
pub(super) fn with_one_replica() -> RunParams {
    let mut params = RunParams {
        regions: 1,
        replicas: 1,
        partitions: 1,
        churn: Some(Churn {
            rate: 20,
            growing_regions: 0,
            grows_to: None,
            only: None,
        }),
        duration: Duration::from_secs(25),
        ..RunParams::draw_with_nodes(13, 3)
    };
    params.workload.clients = 2;
    params
}

/// Returns a run without random faults in which all peers of an isolated node are replaced.
pub(super) fn abandonment(kind: ChurnKind, replicas: usize) -> RunParams {
    let mut params = RunParams {
        replicas,
        faults: Faults::default(),
        duration: Duration::from_secs(30),
        ..with_one_replica()
    };
    if let Some(churn) = &mut params.churn {
        churn.only = Some(kind);
    }
    params.workload.think_time = Duration::from_millis(500);
    params
}

/// Returns a three-node run with disks so slow that most crashes interrupt a write.
pub(super) fn with_torn_writes() -> RunParams {
    let mut params = RunParams {
        regions: 1,
        partitions: 2,
        faults: Faults {
            crash: 8,
            ..Faults::default()
        },
        duration: Duration::from_secs(60),
        ..with_fixed_membership(13)
    };
    params.disk.sync = Duration::from_millis(100);
    params.workload.clients = 6;
    params.workload.think_time = Duration::from_millis(50);
    params
}
