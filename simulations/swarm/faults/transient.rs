//! Faults that destroy no durable data. [`crate::faults::chaos`] injects and reverts them.

use crate::swarm::Definition;

/// Power losses and graceful restarts.
pub const CRASHES: Definition = Definition {
    percent: 40,
    params: |plan, params| {
        let rng = plan.rng("crash rates");
        params.faults.crash = rng.between(1, 3);
        params.faults.restart = rng.sometimes(50, 2);
    },
    ..Definition::DEFAULT
};

/// Suspended processes.
pub const FREEZES: Definition = Definition {
    params: |_, params| params.faults.freeze = 1,
    ..Definition::DEFAULT
};

/// Network partitions, in one or both directions, and connection resets.
pub const PARTITIONS: Definition = Definition {
    percent: 35,
    fits: |shape| shape.regions * shape.nodes > 1,
    params: |plan, params| {
        let rng = plan.rng("partition rates");
        params.faults.cut = rng.between(1, 2);
        params.faults.one_way_cut = rng.sometimes(40, 2);
        params.faults.reset = rng.sometimes(40, 4);
        if plan.shape.nodes > 1 {
            params.faults.split = rng.sometimes(30, 2);
        }
    },
    ..Definition::DEFAULT
};

/// Congested and paused links.
pub const SLOW_LINKS: Definition = Definition {
    fits: |shape| shape.regions * shape.nodes > 1,
    params: |plan, params| {
        let rng = plan.rng("slow link rates");
        params.faults.slow = rng.between(1, 2);
        params.faults.pause = rng.sometimes(50, 2);
    },
    ..Definition::DEFAULT
};

/// Failed writes, stalls and briefly full disks.
pub const DISK_ERRORS: Definition = Definition {
    percent: 20,
    params: |plan, params| {
        let rng = plan.rng("disk error rates");
        params.faults.failed_write = rng.between(1, 3);
        params.faults.stall = rng.sometimes(50, 3);
        params.faults.disk_full = rng.sometimes(40, 1);
    },
    ..Definition::DEFAULT
};

/// Panics in supervised activities.
pub const PANICS: Definition = Definition {
    params: |plan, params| params.faults.activity_panic = plan.rng("panic rate").between(5, 20),
    ..Definition::DEFAULT
};
