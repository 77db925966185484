//! The `--splits` campaign: a three-node region grows under load, and a fault interrupts the split
//! of its Raft groups or a snapshot of several partitions (decision 0063).
//!
//! Seeds cycle through [`CASES`]. The first cycle has no other faults, so each of its runs must
//! reach its case regardless of timing. Later cycles add random faults and a second region.

pub mod faults;

use std::time::Duration;

use atoll_storage::FailedWrite::{Landed, Lost};

use self::faults::AimedFault;
use self::faults::AimedFault::{LeaderAhead, LeaderBehind, Offline};
use self::faults::LeaderFault::{BlockIncoming, Crash, Isolate, Stall};
use crate::campaigns::rollback::Rollback;
use crate::monitors::groups::BALANCED_NODES;
use crate::rng::Rng;
use crate::runner::params::{Churn, Faults, RunParams};
use crate::workload::Workload;
use crate::world::traps::Effect::{CrashAfter, CrashBefore, DiskFull, Fail};
use crate::world::traps::WritePoint::{Install, LastInstall, SplitCleanup, SplitCommit, SplitCopy};
use crate::world::traps::{Effect, Trap, WritePoint};

/// The subject of one run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Case {
    Fault(AimedFault),
    /// One node's disk is restored to its state before the split.
    Rollback,
    /// The region grows to nine nodes.
    NineNodes,
}

impl Case {
    /// Returns the case that injects a disk fault at `point`.
    pub const fn at(point: WritePoint, effect: Effect) -> Self {
        Self::Fault(AimedFault::Disk(Trap(point, effect)))
    }

    /// Returns the run of this case in the given cycle, counted from zero.
    pub fn params(self, cycle: u64) -> RunParams {
        let index = CASES
            .iter()
            .position(|case| *case == self)
            .expect("the case is listed");
        params(cycle * CYCLE + index as u64 + 1)
    }
}

/// The cases in seed order, starting at seed 1. `scripts/test` runs the first two.
const CASES: [Case; 24] = [
    Case::at(SplitCommit, CrashBefore),
    Case::Fault(LeaderBehind(Crash)),
    Case::at(SplitCleanup, CrashBefore),
    Case::at(SplitCopy, CrashBefore),
    Case::at(SplitCopy, CrashAfter),
    Case::at(SplitCommit, CrashAfter),
    Case::at(SplitCleanup, Fail(Landed)),
    Case::at(SplitCopy, Fail(Lost)),
    Case::at(SplitCopy, Fail(Landed)),
    Case::at(SplitCommit, Fail(Lost)),
    Case::at(SplitCommit, Fail(Landed)),
    Case::at(SplitCopy, DiskFull),
    Case::Fault(LeaderBehind(BlockIncoming)),
    Case::Fault(LeaderBehind(Isolate)),
    Case::Fault(LeaderBehind(Stall)),
    Case::Fault(LeaderAhead(Crash)),
    Case::Fault(LeaderAhead(Isolate)),
    Case::Fault(Offline),
    Case::at(Install, CrashBefore),
    Case::at(Install, CrashAfter),
    Case::at(LastInstall, CrashAfter),
    Case::at(Install, Fail(Lost)),
    Case::Rollback,
    Case::NineNodes,
];

/// Number of consecutive seeds that cover every case.
pub const CYCLE: u64 = CASES.len() as u64;

/// Situations that a campaign of three cycles must reach.
pub const REQUIRED: [&str; 14] = [
    "split committed",
    "crash before the commit point of a split",
    "crash after the commit point of a split",
    "failed write during a split",
    "disk full during a split",
    "leader crashed during a split",
    "leader partitioned during a split",
    "leader stalled during a split",
    "leader elected during a split",
    "node offline throughout a split",
    "rollback to before a split",
    "crash during a multi-partition snapshot",
    "disk error during a multi-partition snapshot",
    "region grew to nine nodes",
];

/// Log retention per partition with which an outage of a few seconds requires a snapshot.
const SHORT_LOG_ENTRIES: u64 = 1;

/// Returns the run for a seed.
pub fn params(seed: u64) -> RunParams {
    let rng = Rng::new(seed, "group splits");
    let drawn = RunParams::draw_with_nodes(seed, 3);
    let mut params = RunParams {
        is_split_campaign: true,
        regions: rng.between(1, 2),
        partitions: *rng.pick(&[8, 16]),
        churn: Some(Churn::growth(4)),
        duration: Duration::from_secs(25),
        // Keep entries in flight in every group.
        workload: Workload {
            clients: 8,
            keys: 20,
            think_time: Duration::from_millis(80),
            registers: drawn.workload.total(),
            ..drawn.workload
        },
        ..drawn
    };
    if seed <= CYCLE {
        params.regions = 1;
        params.loss_permille = 0;
        params.workload.handovers = 0;
        params.faults = Faults::default();
        params.duration = Duration::from_secs(15);
    } else if rng.percent(50) {
        // Heavy faults often postpone the split until the cluster has been healed.
        params.faults = Faults::default();
    }
    match CASES[usize::try_from(seed.saturating_sub(1) % CYCLE).unwrap_or_default()] {
        Case::Fault(fault) => {
            aim(&mut params, fault);
            if fault.is_snapshot() {
                // With 16 partitions, most groups still have several after a split.
                params.partitions = 16;
                params.churn = params.churn.filter(|_| seed > CYCLE);
            }
        }
        Case::Rollback => {
            params.rollback = Some(Rollback::ACROSS_SPLIT);
            params.faults = Faults::default();
            params.workload.home_writes = false;
        }
        Case::NineNodes => {
            params.churn = Some(Churn::growth(BALANCED_NODES));
            params.partitions = 16;
            params.duration = Duration::from_secs(40);
        }
    }
    params.with_activity_panics()
}

/// Adds an aimed fault to about half of the three-node runs of the general fault campaign.
pub fn with_aimed_fault(mut params: RunParams) -> RunParams {
    let rng = Rng::new(params.seed, "aimed fault");
    if params.nodes == 3
        && params.partitions >= 8
        && params.faults.any_enabled()
        && rng.percent(75)
        && let Case::Fault(fault) = *rng.pick(&CASES)
    {
        aim(&mut params, fault);
    }
    params
}

fn aim(params: &mut RunParams, fault: AimedFault) {
    params.faults.aimed = Some(fault);
    if fault.is_snapshot() {
        params.raft_entries_retained = SHORT_LOG_ENTRIES;
    }
}
