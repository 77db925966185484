//! Named scenarios that run on every build: cases that generated runs cannot cover, and regression
//! seeds.
//!
//! A seed only yields the same parameters while `params.rs` draws values in the same order, so
//! scenarios set the relevant parameters explicitly where possible.

use std::path::Path;
use std::time::{Duration, Instant};

use atoll_core::model::mutation::Mutation;
use atoll_storage::FailedWrite;

use crate::campaigns::splits::Case;
use crate::campaigns::splits::faults::AimedFault::{LeaderAhead, LeaderBehind, Offline};
use crate::campaigns::splits::faults::LeaderFault::{Crash, Isolate};
use crate::campaigns::{hubs, locks, packs, tickets};
use crate::runner::campaign::{fault_params, on_all_cores, replay_seed, run_and_trace_failure, show_failure};
use crate::runner::corpus;
use crate::runner::node_changes::{
    self, with_default_raft_retention, with_fixed_membership, with_three_replicas, with_wiped_disks,
};
use crate::runner::params::{ChurnKind, DEFAULT_REPLICAS, Faults, Isolation, RunParams};
use crate::swarm::{Feature, Plan, mutations};
use crate::workload::Workload;
use crate::world::traps::Effect::{CrashAfter, CrashBefore, DiskFull, Fail};
use crate::world::traps::WritePoint::{Install, SplitCommit, SplitCopy};

/// A named run.
struct Scenario {
    name: &'static str,
    /// The behavior or regression that the scenario covers.
    description: &'static str,
    params: fn() -> RunParams,
    /// Situations that the run must reach for the result to be meaningful.
    must_reach: &'static [&'static str],
}

const SCENARIOS: [Scenario; 55] = [
    Scenario {
        name: "day-long-partition",
        description: "a region is partitioned for 24 hours under load: queues and memory stay bounded, \
             then all regions converge",
        params: day_long_partition,
        must_reach: &["link cut off by its scenario"],
    },
    Scenario {
        name: "token-behind-read",
        description: "seed 229: a read returns an entry that is not in the partition table yet, and the \
             session token must cover it",
        params: || RunParams::draw(229),
        must_reach: &["commit of several changes"],
    },
    Scenario {
        name: "home-after-failed-write",
        description: "seed 12: a handover is persisted by a write that was reported as failed, and the \
             region must detect it",
        params: || RunParams::draw(12),
        must_reach: &["home handed over"],
    },
    Scenario {
        name: "gap-after-failed-write",
        description: "seed 155: missing changes are persisted by a write that was reported as failed, and \
             the region becomes healthy again",
        params: || RunParams::draw(155),
        must_reach: &["write of unknown outcome was made"],
    },
    Scenario {
        name: "unproductive-fetches",
        description: "seed 10109: fetches triggered by heartbeats return nothing, and must not starve held commits",
        params: || RunParams::draw(10109),
        must_reach: &["partition restarted"],
    },
    Scenario {
        name: "failed-handover",
        description: "seed 150, three nodes: a leadership transfer fails after the leader released its \
             leases, and the leader reacquires them",
        params: || with_default_raft_retention(150),
        must_reach: &["partition leader elected"],
    },
    Scenario {
        name: "leader-behind-followers",
        description: "seed 71, three nodes: the leader cannot persist changes that are visible on \
             followers, so reads on the leader wait",
        params: || with_default_raft_retention(71),
        must_reach: &["write of unknown outcome was lost"],
    },
    Scenario {
        name: "leader-disk-full",
        description: "seed 206, three nodes: changes that other regions have but the leader has not \
             applied yet are not lost",
        params: || with_default_raft_retention(206),
        must_reach: &["disk full"],
    },
    Scenario {
        name: "late-snapshot",
        description: "seed 79, three nodes: a snapshot is discarded because log entries have already \
             advanced past it",
        params: || with_fixed_membership(79),
        must_reach: &["chunk of a snapshot stored"],
    },
    Scenario {
        name: "newly-added-node",
        description: "seed 28, three nodes: a new node is queried for the region's membership before it \
             has received it",
        params: || with_three_replicas(28),
        must_reach: &["region grew from one node to three"],
    },
    Scenario {
        name: "last-node-in-region",
        description: "seed 25, three nodes: the last remaining node becomes leader and announces this to \
             other regions",
        params: || with_three_replicas(25),
        must_reach: &["region shrunk to one node"],
    },
    Scenario {
        name: "removed-while-offline",
        description: "seed 29, three nodes: a node that was removed while offline has no record of the \
             current members",
        params: || with_three_replicas(29),
        must_reach: &["removed node served no requests"],
    },
    Scenario {
        name: "removal-with-one-replica",
        description: "nodes leave a region with one replica per partition, and detect their removal",
        // The seed must leave a removed node running until the end.
        params: || RunParams {
            seed: 15,
            ..node_changes::with_one_replica()
        },
        must_reach: &["removed node served no requests"],
    },
    Scenario {
        name: "abandoned-follower",
        description: "with one replica per partition, all nodes that a removed node can query leave too",
        params: || node_changes::abandonment(ChurnKind::AbandonFollower, 1),
        must_reach: &["removed node has no member to query"],
    },
    Scenario {
        name: "abandoned-leader",
        description: "an isolated leader detects its removal although no voter is left to depose it",
        params: || node_changes::abandonment(ChurnKind::AbandonLeader, DEFAULT_REPLICAS),
        must_reach: &[
            "all peers of a removed node replaced",
            "removed node served no requests",
        ],
    },
    Scenario {
        name: "torn-writes-three-nodes",
        description: "Raft members restart with a torn write-ahead log, and no acknowledged write is lost",
        params: node_changes::with_torn_writes,
        must_reach: &["Raft member restarted after a torn write"],
    },
    Scenario {
        name: "unapplied-home-setting",
        description: "seed 277, three nodes: all nodes lose power before applying the setting that routes \
             writes to the home region",
        params: || fault_params(277, 3),
        must_reach: &["partition leader elected"],
    },
    Scenario {
        name: "write-from-earlier-incarnation",
        description: "seed 6667: a global_quorum write is retried after a crash, before the new \
             incarnation has written anything",
        params: || fault_params(6667, 1),
        must_reach: &[],
    },
    Scenario {
        name: "deposed-leader-continues",
        description: "seed 2248, three nodes: a leader is deposed while sending entries to a follower \
             whose vote it later needs",
        params: || fault_params(2248, 3),
        must_reach: &["partition leader elected"],
    },
    Scenario {
        name: "returning-replica",
        description: "seed 4149, three nodes: a node regains a replica that it had dropped, and receives \
             reads during log replay",
        params: || fault_params(4149, 3),
        must_reach: &["replica dropped"],
    },
    Scenario {
        name: "undelivered-higher-vote",
        description: "seed 988, three nodes: after a node is removed, the lease depends on a follower \
             that was a candidate in a later term",
        params: || fault_params(988, 3),
        must_reach: &["node removed"],
    },
    Scenario {
        name: "leader-with-stale-membership",
        description: "seed 610, three nodes: a former leader cannot reach any known member, and a new \
             node needs its vote",
        params: || with_wiped_disks(610),
        must_reach: &["wiped node readmitted"],
    },
    Scenario {
        name: "premature-home-transfer",
        description: "seed 4564, three nodes: a request to move the home region again reaches a node with \
             no replica of the lagging partition",
        params: || fault_params(4564, 3),
        must_reach: &["home handed over"],
    },
    Scenario {
        name: "closed-timestamp-after-full-disk",
        description: "seed 1566, three nodes: a full disk prevents the leader from applying a committed \
             entry, then space is freed",
        params: || fault_params(1566, 3),
        must_reach: &["region unhealthy"],
    },
    Scenario {
        name: "follower-loses-entries",
        description: "seed 139, three nodes: a restarted follower requests the commit index",
        params: || with_three_replicas(139),
        must_reach: &["partition leader elected"],
    },
    Scenario {
        name: "snapshot-over-a-diverged-replica",
        description: "rollback seed 20: an intact node has the only copy of a write, and the new leader sends it a snapshot",
        params: || crate::campaigns::rollback::params(20),
        must_reach: &["chunk of a snapshot stored", "replica dropped"],
    },
    Scenario {
        name: "outage-beyond-retention",
        description: "a region is partitioned until the logs fill up: the logs stay bounded, writes \
             continue, and a resync recovers the truncated changes",
        params: || outage_beyond_retention(2),
        must_reach: &["peer needs a resync", "rows of another region joined"],
    },
    Scenario {
        name: "outage-beyond-retention-three-nodes",
        description: "a three-node region is partitioned until the logs fill up: resynced rows are \
             replicated through the Raft logs",
        params: three_node_outage_beyond_retention,
        must_reach: &["peer needs a resync", "rows of another region joined"],
    },
    Scenario {
        name: "stray-rows",
        description: "nodes restart with stray rows, which are removed whether or not the digest includes them",
        params: || with_stray_rows(3),
        must_reach: &["stray row", "stray row removed", "removal of a stray row lost"],
    },
    Scenario {
        name: "stray-rows-in-one-region",
        description: "nodes restart with stray rows in a single-region cluster: the three nodes repair each other",
        params: || single_region_with_stray_rows(3),
        must_reach: &["stray row", "stray row removed", "removal of a stray row lost"],
    },
    Scenario {
        name: "crash-before-split-commit",
        description: "nodes lose power after copying their groups, and repeat the split",
        params: || Case::at(SplitCommit, CrashBefore).params(0),
        must_reach: &["crash before the commit point of a split", "split committed"],
    },
    Scenario {
        name: "crash-after-split-commit",
        description: "nodes lose power after committing a split, and restart with the child groups",
        params: || Case::at(SplitCommit, CrashAfter).params(0),
        must_reach: &["crash after the commit point of a split"],
    },
    Scenario {
        name: "split-commit-reported-as-failed",
        description: "a split is committed by a write that was reported as failed",
        params: || Case::at(SplitCommit, Fail(FailedWrite::Landed)).params(0),
        must_reach: &["failed write during a split"],
    },
    Scenario {
        name: "disk-full-during-split",
        description: "disks fill up during a split, which completes by using the disk reserve",
        params: || Case::at(SplitCopy, DiskFull).params(0),
        must_reach: &["disk full during a split", "split committed"],
    },
    Scenario {
        name: "leader-crash-during-split",
        description: "a leader crashes before it splits, and the child groups elect new leaders",
        params: || Case::Fault(LeaderBehind(Crash)).params(0),
        must_reach: &["leader crashed during a split", "leader elected during a split"],
    },
    Scenario {
        name: "leader-partitioned-during-split",
        description: "a leader splits, and is partitioned while a follower has not split yet",
        params: || Case::Fault(LeaderAhead(Isolate)).params(0),
        must_reach: &["leader partitioned during a split"],
    },
    Scenario {
        name: "offline-during-split",
        description: "a node misses a split, and catches up when it returns",
        params: || Case::Fault(Offline).params(0),
        must_reach: &["node offline throughout a split"],
    },
    Scenario {
        name: "rollback-across-split",
        description: "a disk is restored to its state before a split, and no write is lost",
        params: || Case::Rollback.params(0),
        must_reach: &["rollback to before a split"],
    },
    Scenario {
        name: "crash-during-group-snapshot",
        description: "a node loses power between two partitions of a group's snapshot",
        params: || Case::at(Install, CrashAfter).params(0),
        must_reach: &["crash during a multi-partition snapshot"],
    },
    Scenario {
        name: "retries-across-home-moves",
        description: "the home region moves between the attempts of strong writes, which apply once",
        params: retries_across_home_moves,
        must_reach: &["home handed over", "retry returned the outcome of another region"],
    },
    Scenario {
        name: "secondary-takeover",
        description: "a secondary changes its primary, takes over and hands back: retries apply once",
        params: || crate::campaigns::secondaries::params(1, 1),
        must_reach: &crate::campaigns::secondaries::REQUIRED,
    },
    Scenario {
        name: "secondary-takeover-three-nodes",
        description: "a three-node secondary loses its only primary: retries on any node apply once",
        params: || crate::campaigns::secondaries::params(2, 3),
        must_reach: &crate::campaigns::secondaries::REQUIRED,
    },
    Scenario {
        name: "secondary-takeover-with-crashes",
        description: "nodes crash around a takeover, and pinned idempotency keys survive",
        params: || crate::campaigns::secondaries::params(3, 1),
        must_reach: &crate::campaigns::secondaries::REQUIRED,
    },
    Scenario {
        name: "hub-failure",
        description: "twelve regions replicate through three hubs, and one hub crashes under load",
        params: || hubs::failure_params(1, 12),
        must_reach: &[hubs::FAILED_OVER],
    },
    Scenario {
        name: "hubs-with-faults",
        description: "hubs, spokes and their links fail at random",
        params: || hubs::fault_params(6, 1),
        must_reach: &["link cut in both directions"],
    },
    Scenario {
        name: "hubs-with-faults-three-nodes",
        description: "three-node hubs and spokes change leaders while commits are relayed",
        params: || hubs::fault_params(4, 3),
        must_reach: &["partition leader elected"],
    },
    Scenario {
        name: "object-lock",
        description: "locked versions survive deletes, partitions, forced takeovers and a wrong clock",
        params: || locks::params(1),
        must_reach: &locks::REQUIRED,
    },
    Scenario {
        name: "erasure-coding",
        description: "objects survive crashes and lost shards while they are encoded and tiered",
        params: || packs::params(1),
        must_reach: &[packs::ENCODED, packs::ARCHIVED, packs::DELETED],
    },
    Scenario {
        name: "nodes-replaced-in-turn",
        description: "each node is wiped as soon as the safety check allows it, and no object is lost",
        params: || corpus::params(1, 3, Mutation::SettleBeforeRebuild),
        must_reach: &["working node replaced"],
    },
    Scenario {
        name: "pack-catalog-rolled-back",
        description: "two of three data directories are restored, and the newer stripes are adopted",
        params: || corpus::params(1, 3, Mutation::SweepUnknownShards),
        must_reach: &["majority restored from snapshots"],
    },
    Scenario {
        name: "ticket-sale",
        description: "three regions sell exactly 1,000 tickets through partitions and crashes",
        params: || tickets::params(1),
        must_reach: &[tickets::SOLD_OUT],
    },
    Scenario {
        name: "ticket-sale-with-rollback",
        description: "a rollback loses sales, and the region's rights stay frozen until they are reclaimed",
        params: || tickets::params(4),
        must_reach: &[tickets::SOLD_OUT, tickets::RECLAIMED],
    },
    Scenario {
        name: "ticket-sale-during-a-resync",
        description: "ticket seed 20: a restored region needs rights while it joins the rows that reveal the rollback",
        params: || tickets::params(20),
        must_reach: &[
            tickets::SOLD_OUT,
            tickets::RECLAIMED,
            "rows of another region joined",
        ],
    },
    Scenario {
        name: "completion-repeated-after-a-new-part",
        description: "swarm seed 120: a part is replaced while the home region completes its upload",
        params: || {
            use Feature::{Crashes, EvictRegions, Multipart, Partitions, Placements, Upgrade};
            let features = [Crashes, EvictRegions, Multipart, Partitions, Placements, Upgrade];
            Plan::draw(120, &mutations::only(3, 1, &features)).params()
        },
        must_reach: &["completion repeated"],
    },
    Scenario {
        name: "three-to-nine-nodes",
        description: "a region grows to nine nodes under load, and replicas and leaders spread evenly",
        params: || Case::NineNodes.params(0),
        must_reach: &["split committed", "region grew to nine nodes"],
    },
];

const HOUR: Duration = Duration::from_secs(3600);

/// Returns parameters with a long tick, so that a simulated day takes seconds.
fn long_params(seed: u64, think_time: Duration) -> RunParams {
    RunParams {
        tick: Duration::from_millis(250),
        heartbeat_ms: 5000,
        regions: 3,
        partitions: 4,
        lanes: 2,
        batch_changes: 100,
        batch_delay_ms: 10,
        delay_ms: (250, 300),
        jitter_ms: 20,
        loss_permille: 0,
        duplicate_permille: 0,
        clock_error_ms: 10,
        drift_ppm: 0, // A day of uncorrected drift would exceed the skew limit.
        faults: Faults::default(),
        workload: Workload {
            clients: 6,
            keys: 20,
            think_time,
            registers: 3,
            conditions: 1,
            counters: 2,
            sets: 2,
            maps: 2,
            siblings: 1,
            strong: 1,
            is_single_node: true,
            equal_values: true,
            batches: 1,
            keyed_percent: 20,
            conditional_percent: 20,
            reads_percent: 20,
            deletes_percent: 10,
            roaming_percent: 10,
            ..Workload::default()
        },
        settle_time: Duration::from_secs(600),
        ..RunParams::draw(seed)
    }
}

/// Returns parameters with frequent handovers, and with clients that often disconnect and retry.
fn retries_across_home_moves() -> RunParams {
    let mut params = RunParams::draw(0);
    params.regions = 3;
    params.delay_ms = (20, 30);
    params.loss_permille = 0;
    params.faults = Faults::default();
    params.workload.clients = 8;
    params.workload.think_time = Duration::from_millis(50);
    params.workload.strong = 20;
    params.workload.handovers = 100;
    params.workload.home_crash_percent = 0;
    params.workload.keyed_percent = 100;
    params.workload.disconnect_percent = 30;
    params
}

fn day_long_partition() -> RunParams {
    RunParams {
        isolation: Some(Isolation {
            region: 1,
            from: Duration::from_secs(60),
            until: 24 * HOUR + Duration::from_secs(60),
        }),
        duration: 24 * HOUR + Duration::from_secs(120),
        ..long_params(1, Duration::from_secs(60))
    }
}

pub fn outage_beyond_retention(seed: u64) -> RunParams {
    let mut params = RunParams {
        isolation: Some(Isolation {
            region: 1,
            from: Duration::from_secs(10),
            until: HOUR,
        }),
        duration: HOUR,
        settle_time: Duration::from_secs(60),
        ..long_params(seed, Duration::from_secs(8))
    };
    params.workload.value_bytes = 100_000;
    params.workload.registers = 30;
    params
}

/// Uses larger values to fill the logs in under a minute. Simulating nine nodes for an hour would
/// be too slow for every build.
fn three_node_outage_beyond_retention() -> RunParams {
    let mut params = RunParams {
        nodes: 3,
        partitions: 8,
        tick: Duration::from_millis(50),
        heartbeat_ms: 200,
        raft_entries_retained: 8,
        isolation: Some(Isolation {
            region: 1,
            from: Duration::from_secs(5),
            until: Duration::from_secs(60),
        }),
        duration: Duration::from_secs(60),
        ..outage_beyond_retention(2)
    };
    params.workload.value_bytes = 900_000;
    params.workload.think_time = Duration::from_millis(400);
    params
}

/// Returns a run that injects stray rows. Clients write continuously, so the regions rarely have
/// equal version vectors.
pub fn with_stray_rows(seed: u64) -> RunParams {
    let mut params = RunParams {
        regions: 3,
        partitions: 4,
        scrub_interval: Duration::from_secs(4),
        faults: Faults {
            crash: 4,
            stray_row_percent: 60,
            ..Faults::default()
        },
        duration: Duration::from_secs(25),
        ..RunParams::draw(seed)
    };
    params.workload.keys = 20;
    params
}

fn single_region_with_stray_rows(seed: u64) -> RunParams {
    let mut params = RunParams {
        regions: 1,
        nodes: 3,
        ..with_stray_rows(seed)
    };
    params.workload.is_single_node = false;
    params
}

/// Runs all scenarios and returns `true` if they all pass.
pub fn run_all() -> bool {
    let run = |scenario: &Scenario| run_scenario(scenario, &(scenario.params)());
    on_all_cores(SCENARIOS.iter(), run) == SCENARIOS.len()
}

/// Runs the scenario `name` and returns `true` if it passes. `seed` replaces the scenario's seed,
/// which changes the random events but not the parameters.
pub fn run_one(name: &str, seed: Option<u64>, logs: Option<tracing::Level>, trace: Option<&Path>) -> bool {
    let Some(scenario) = SCENARIOS.iter().find(|scenario| scenario.name == name) else {
        eprintln!("unknown scenario; run `simulate --scenarios` to list the names");
        return false;
    };
    let mut params = (scenario.params)();
    params.seed = seed.unwrap_or(params.seed);
    if logs.is_some() || trace.is_some() {
        replay_seed(&params, None, logs, trace)
    } else {
        run_scenario(scenario, &params)
    }
}

fn run_scenario(scenario: &Scenario, params: &RunParams) -> bool {
    let started = Instant::now();
    let report = run_and_trace_failure(params);
    show_failure(&report);
    let mut problems: Vec<String> = report.violations.iter().map(ToString::to_string).collect();
    for situation in scenario.must_reach {
        if report.situations.get(situation).is_none_or(|count| *count == 0) {
            problems.push(format!("never reached: {situation}"));
        }
    }
    let outcome = if problems.is_empty() { "ok" } else { "FAILED" };
    let name = scenario.name;
    let description = scenario.description;
    let seconds = started.elapsed().as_secs_f64();
    println!("{outcome:<6} {name}: {description} ({seconds:.1} s)");
    for problem in &problems {
        println!("       {problem}");
    }
    problems.is_empty()
}
