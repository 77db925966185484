//! Mutation corpus: enables each known bug and reports how many seeds it takes to detect and which
//! checkers detect it.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use atoll_core::model::mutation::Mutation;
use strum::IntoEnumIterator as _;

use crate::campaigns::rollback::Rollback;
use crate::campaigns::splits::Case;
use crate::campaigns::splits::faults::{AimedFault, LeaderFault};
use crate::campaigns::{departures, locks, lost_quorum, packs, regions, tickets, upgrades};
use crate::runner::campaign::{Campaign, on_all_cores, run_and_trace_failure, show_failure};
use crate::runner::params::{Churn, ChurnKind, DEFAULT_REPLICAS, Faults, Isolation, RunParams};
use crate::runner::run::run;
use crate::runner::scenarios::{outage_beyond_retention, with_stray_rows};
use crate::swarm::{Plan, mutations};
use crate::workload::Workload;
use crate::world::disk::DiskSpeed;
use crate::world::recorder::Events;
use crate::world::traps::{Effect, WritePoint};

/// Seed budget per mutation. A bug that needs more could be missed by a typical campaign of 1,000
/// seeds.
const SEEDS_MAX: u64 = 400;

/// Looks up a mutation by name.
pub fn mutation_by_name(name: &str) -> Option<Mutation> {
    Mutation::iter().find(|bug| format!("{bug:?}") == name)
}

/// Mutations that only affect the Raft groups of multi-node regions.
const MULTI_NODE_MUTATIONS: [Mutation; 13] = [
    Mutation::ForgetVote,
    Mutation::AppendBeforeSync,
    Mutation::SnapshotWithoutVector,
    Mutation::ReadWithoutLease,
    Mutation::SkipBarrier,
    Mutation::IgnoreVoterFloors,
    Mutation::PromoteBeforeCatchUp,
    Mutation::ReuseNodeIncarnation,
    Mutation::IgnoreOldVoters,
    Mutation::ServeRemoved,
    Mutation::DropReplicaUnconfirmed,
    Mutation::VoteAfterDropping,
    Mutation::CheckpointBeforeApply,
];

/// Mutations tested in both single-node and multi-node regions, which use different code paths.
const ANY_TOPOLOGY_MUTATIONS: [Mutation; 4] = [
    Mutation::HandOverWithoutDrain,
    Mutation::ReleaseWithoutDependencies,
    Mutation::SkipAcquire,
    Mutation::SkipRemoteLookup,
];

/// Mutations tested only on request (docs/internals/testing.md). Detection takes impractically
/// long: a leader with a slow clock must be elected within milliseconds of the publication of a
/// closed timestamp that it has not applied.
const ELUSIVE: [Mutation; 2] = [Mutation::IgnoreVoterFloors, Mutation::IgnoreOldVoters];

/// Returns the seed's run configuration, biased toward the conditions that expose `bug`. Raft
/// mutations override `nodes` to get multi-node regions.
pub fn params(seed: u64, nodes: u64, bug: Mutation) -> RunParams {
    if let Some(selection) = mutations::selection(bug) {
        return Plan::draw(seed, &selection).params();
    }
    if let Some(rollback) = rollback_case(bug) {
        return rollback.small_params(seed);
    }
    if matches!(
        bug,
        Mutation::UseFormatBeforeFinalize | Mutation::FinalizeWithoutUnreachable
    ) {
        return upgrades::params(seed);
    }
    if bug == Mutation::RebuildCommitsWholeLog {
        // Odd seeds have three nodes. Only a second region can retain the replaced entries.
        return RunParams {
            regions: 2,
            partitions: 4,
            faults: Faults::default(),
            rollback: Some(Rollback::LOST_QUORUM_AFTER_FAILOVER),
            ..lost_quorum::params(2 * seed - 1)
        };
    }
    if matches!(bug, Mutation::LearnerInQuorum | Mutation::ConcurrentRegionChanges) {
        // Odd seeds add two regions and partition the first learner.
        let mut params = regions::params(2 * seed - 1);
        params.faults = Faults::default();
        params.workload = Workload {
            clients: 12,
            keys: 2,
            majority_percent: 100,
            ..registers_only(&params.workload)
        };
        return params;
    }
    if matches!(
        bug,
        Mutation::ReleaseWithoutDependencies | Mutation::SkipRemoteLookup
    ) {
        return crate::campaigns::handoffs::params_with_nodes(seed, nodes);
    }
    if bug == Mutation::SkipAcquire {
        // Replication lags behind the response of the home region.
        return RunParams {
            batch_delay_ms: 500,
            ..crate::campaigns::handoffs::params_with_nodes(seed, nodes)
        };
    }
    if bug == Mutation::ForwardWithoutPin {
        return crate::campaigns::secondaries::params(seed, nodes);
    }
    if bug == Mutation::IgnoreFallbackHubs {
        return crate::campaigns::hubs::failure_params(seed, 6);
    }
    if bug == Mutation::AcceptEvictedWrites {
        // Odd seeds evict a region.
        return departures::params(2 * seed - 1);
    }
    if let Some(case) = split_case(bug) {
        return case.params(seed.saturating_sub(1));
    }
    biased_params(seed, nodes, bug)
}

/// Returns a run of the default campaign, with the workload and faults adjusted to expose `bug`.
fn biased_params(seed: u64, nodes: u64, bug: Mutation) -> RunParams {
    let nodes = if MULTI_NODE_MUTATIONS.contains(&bug) {
        3
    } else {
        nodes
    };
    let mut params = RunParams {
        churn: None,
        replicas: DEFAULT_REPLICAS,
        expiring: bug == Mutation::TrustLocalClock,
        ..RunParams::draw_with_nodes(seed, nodes)
    };
    match bug {
        Mutation::StartUnprepared | Mutation::HandOverWithoutDrain => move_homes(&mut params),
        Mutation::SkipWriteQuorum => {
            params.workload.keys = 2;
            params.workload.majority_percent = 100;
        }
        Mutation::StalePrecondition => batch_conditional_writes(&mut params),
        Mutation::SkipBarrier => crash_busy_leaders(&mut params),
        Mutation::AppendBeforeSync => {
            crash_busy_leaders(&mut params);
            params.faults.crash = 10;
        }
        Mutation::RespondBeforeMajority => read_from_nearby_majority(&mut params),
        // The expiry check skews the clocks itself, after the workload has ended.
        Mutation::TrustLocalClock => {
            params.regions = 3;
            params.duration = Duration::from_secs(1);
        }
        Mutation::TokenFromTable => read_and_roam(&mut params),
        // Rows are only merged by a resync, which requires truncated logs.
        Mutation::JoinRemoved | Mutation::JoinUnseen | Mutation::VectorBeforeRows => {
            params = outage_with_small_logs(seed);
        }
        Mutation::StabilityFromReports
        | Mutation::StabilityWithoutUnreachable
        | Mutation::PurgeOneReplica => {
            params.workload.deletes_percent = 30;
        }
        Mutation::ResumeWithoutRewind | Mutation::FeedIgnoresConflicts => params.has_feeds = true,
        Mutation::DecideLocksLocally | Mutation::EndLockByLocalClock => params = locks::params(seed),
        // Every fourth seed has enough nodes to shard the catalog.
        Mutation::IgnoreRemoteCatalogRows => params = packs::params(4 * seed),
        Mutation::SweepShardsInFlight => params = packs::params(seed),
        Mutation::SpendForeignRights | Mutation::CreateCounterAnywhere => params = tickets::params(seed),
        // Every fourth seed has a rollback.
        Mutation::InheritLostRights => params = tickets::params(4 * seed),
        Mutation::SkipRepairVerification => params = with_stray_rows(seed),
        Mutation::CompareWithoutMask => scrub_during_writes(&mut params),
        // Force lagging nodes to catch up from snapshots.
        Mutation::SnapshotWithoutVector => params.raft_entries_retained = 4,
        Mutation::CheckpointBeforeApply => delay_partitions(&mut params),
        Mutation::ReadWithoutLease => read_at_old_leaders(&mut params),
        Mutation::IgnoreVoterFloors => skew_leader_clocks(&mut params),
        Mutation::PromoteBeforeCatchUp => change_nodes(&mut params, ChurnKind::Replace),
        Mutation::ReuseNodeIncarnation => change_nodes(&mut params, ChurnKind::WipeDisk),
        Mutation::ServeRemoved => change_nodes(&mut params, ChurnKind::Remove),
        // Replicas are only dropped if the node count exceeds the replication factor.
        Mutation::DropReplicaUnconfirmed | Mutation::VoteAfterDropping => {
            change_nodes(&mut params, ChurnKind::Replace);
            params.nodes = 4;
        }
        Mutation::IgnoreOldVoters => {
            read_at_old_leaders(&mut params);
            params.churn = only(ChurnKind::Replace);
        }
        Mutation::ConfirmChunksWithRow => upload_across_slow_links(&mut params),
        Mutation::ForgetReferences | Mutation::RespondBeforeChunkSync | Mutation::ForgetPins => {
            upload_continuously(&mut params);
        }
        _ => {}
    }
    params
}

/// Returns the restore of disk snapshots that exposes `bug`, if any.
fn rollback_case(bug: Mutation) -> Option<Rollback> {
    match bug {
        Mutation::TrustDiskWithoutPeers => Some(Rollback::ISOLATED_NODE),
        Mutation::SkipRecovery | Mutation::SkipRollbackCheck | Mutation::IgnoreDivergence => {
            Some(Rollback::ISOLATED_MAJORITY)
        }
        _ => None,
    }
}

/// Returns the case of the split campaign that exposes `bug`, if any.
fn split_case(bug: Mutation) -> Option<Case> {
    Some(match bug {
        Mutation::SplitForgetsVote | Mutation::SplitDropsLogTail => {
            Case::Fault(AimedFault::LeaderAhead(LeaderFault::Crash))
        }
        // The leader relies on its lease in the parent group after its followers have split.
        Mutation::SplitForgetsLeases => Case::Fault(AimedFault::LeaderBehind(LeaderFault::BlockIncoming)),
        Mutation::SnapshotSkipsPartition => Case::at(WritePoint::Install, Effect::CrashAfter),
        _ => return None,
    })
}

/// Adds and removes data while a region is unreachable, until the logs are truncated.
fn outage_with_small_logs(seed: u64) -> RunParams {
    let duration = Duration::from_secs(60);
    let mut params = RunParams {
        tick: Duration::from_millis(50),
        delay_ms: (50, 100),
        heartbeat_ms: 200,
        retention_bytes: 1 << 20,
        isolation: Some(Isolation {
            region: 1,
            from: Duration::from_secs(15),
            until: duration,
        }),
        duration,
        ..outage_beyond_retention(seed)
    };
    params.workload.value_bytes = 50_000;
    params.workload.think_time = Duration::from_millis(400);
    params.workload.sets = 20;
    params.workload.deletes_percent = 30;
    params
}

/// Makes partitions lag behind their group's log, and crashes nodes in that state.
fn delay_partitions(params: &mut RunParams) {
    params.regions = 1;
    params.partitions = 8;
    params.workload.keys = 20;
    params.faults = Faults {
        crash: 4,
        stall: 10,
        partition_panic: 6,
        ..Faults::default()
    };
}

fn only(change: ChurnKind) -> Option<Churn> {
    Some(Churn {
        rate: 100,
        growing_regions: 0,
        grows_to: None,
        only: Some(change),
    })
}

/// Configures frequent membership changes combined with crashes.
fn change_nodes(params: &mut RunParams, change: ChurnKind) {
    params.regions = 1;
    params.partitions = 4;
    params.churn = only(change);
    params.faults = Faults {
        crash: 4,
        cut: 2,
        ..Faults::default()
    };
}

/// Restricts a workload to register operations.
fn registers_only(workload: &Workload) -> Workload {
    Workload {
        registers: 1,
        conditions: 0,
        counters: 0,
        sets: 0,
        maps: 0,
        siblings: 0,
        strong: 0,
        batches: 0,
        handovers: 0,
        disconnect_percent: 0,
        ..workload.clone()
    }
}

/// Partitions leaders from their followers while clients keep reading from them. Writes are rare
/// because they would block the clients.
fn read_at_old_leaders(params: &mut RunParams) {
    params.regions = 1;
    params.partitions = 8;
    params.faults = Faults {
        cut: 3,
        ..Faults::default()
    };
    params.workload = Workload {
        clients: 16,
        keys: 2,
        think_time: Duration::from_millis(60),
        reads_percent: 93,
        deletes_percent: 0,
        ..registers_only(&params.workload)
    };
}

/// Queues conditional writes to one key behind a slow disk, so that they share an entry.
fn batch_conditional_writes(params: &mut RunParams) {
    params.regions = 1;
    params.disk.sync = Duration::from_millis(50);
    params.faults = Faults::default();
    params.workload = Workload {
        clients: 12,
        keys: 1,
        think_time: Duration::from_millis(50),
        conditions: 4,
        ..registers_only(&params.workload)
    };
}

/// Crashes leaders while their followers have entries that are not applied yet.
fn crash_busy_leaders(params: &mut RunParams) {
    batch_conditional_writes(params);
    params.partitions = 1;
    params.faults.crash = 4;
    params.faults.restart = 2;
}

/// Lets two regions complete reads before the writes of a distant or isolated region reach them.
fn read_from_nearby_majority(params: &mut RunParams) {
    params.regions = 3;
    params.delay_ms = (5, 180);
    params.loss_permille = 10;
    params.duration = Duration::from_secs(10);
    params.isolation = Some(Isolation {
        region: 1,
        from: Duration::from_secs(6),
        until: params.duration,
    });
    params.faults = Faults::default();
    params.workload = Workload {
        clients: 24,
        keys: 10,
        think_time: Duration::from_millis(20),
        majority_percent: 100,
        reads_percent: 65,
        tokens: false,
        ..registers_only(&params.workload)
    };
}

/// Makes clients read recent writes and then move to a region that has not received them.
fn read_and_roam(params: &mut RunParams) {
    params.partitions = 4;
    params.delay_ms = (60, 80);
    params.faults = Faults::default();
    params.workload = Workload {
        clients: 16,
        keys: 2,
        think_time: Duration::from_millis(5),
        tokens: true,
        roaming_percent: 50,
        reads_percent: 60,
        ..registers_only(&params.workload)
    };
}

/// Configures frequent home region handovers, no crashes and mostly strong operations. Disk stalls
/// and packet loss make nodes see the effects of a handover before the handover itself.
fn move_homes(params: &mut RunParams) {
    params.regions = 2;
    params.partitions = 8;
    params.delay_ms = (60, 80);
    params.loss_permille = 200;
    params.faults = Faults {
        stall: 20,
        ..Faults::default()
    };
    params.workload = Workload {
        clients: 12,
        keys: 4,
        think_time: Duration::from_millis(20),
        registers: 1,
        counters: 0,
        sets: 0,
        maps: 0,
        siblings: 0,
        batches: 0,
        strong: 20,
        handovers: 100,
        home_crash_percent: 0,
        disconnect_percent: 0,
        reads_percent: 60,
        ..params.workload.clone()
    };
}

/// Configures frequent leader changes under large clock skew. A returning node has not persisted
/// its voters' timestamp floor, and writes are too rare to have advanced its clock.
fn skew_leader_clocks(params: &mut RunParams) {
    params.regions = 2;
    params.partitions = 4;
    params.clock_error_ms = 3_000;
    params.faults = Faults {
        crash: 6,
        cut: 4,
        ..Faults::default()
    };
    params.workload = Workload {
        clients: 2,
        keys: 5,
        think_time: Duration::from_millis(400),
        reads_percent: 10,
        tokens: false,
        ..registers_only(&params.workload)
    };
}

/// Runs frequent scrubs under slow replication, so that the other regions agree on a stale row.
fn scrub_during_writes(params: &mut RunParams) {
    params.regions = 3;
    params.partitions = 1;
    params.scrub_interval = Duration::from_secs(1);
    params.batch_delay_ms = 50;
    params.loss_permille = 100;
    params.faults = Faults {
        stall: 10,
        ..Faults::default()
    };
    params.workload = Workload {
        keys: 4,
        think_time: Duration::from_millis(100),
        reads_percent: 10,
        ..registers_only(&params.workload)
    };
}

/// Configures continuous uploads in a single region, so that no peer can restore lost chunks. The
/// garbage collection grace period is shorter than a row write, so only pins protect reused chunks.
fn upload_continuously(params: &mut RunParams) {
    params.regions = 1;
    params.uploaders = 6;
    params.garbage_grace = Some(Duration::from_millis(30));
    params.disk = DiskSpeed {
        write: Duration::ZERO,
        sync: Duration::from_millis(100),
    };
    params.faults = Faults::default();
}

/// Makes object data arrive long after its rows are acknowledged.
fn upload_across_slow_links(params: &mut RunParams) {
    upload_continuously(params);
    params.regions = 2;
    params.delay_ms = (150, 200);
}

/// Runs `params` and returns the comma-separated names of the checkers that report violations.
fn found_by(params: &RunParams, bug: Option<Mutation>) -> String {
    let report = match bug {
        Some(_) => run(params, bug, Events::Dropped),
        None => run_and_trace_failure(params),
    };
    if bug.is_none() {
        show_failure(&report);
    }
    let checkers = report.violations.iter().map(|violation| violation.checker);
    let detected_by: BTreeSet<&str> = checkers.collect();
    detected_by.into_iter().collect::<Vec<_>>().join(", ")
}

/// Runs seeds until `bug` is detected and prints the result. Returns `true` if a seed fails with
/// the bug and passes without it.
fn detect(bug: Mutation, nodes: u64, campaign: Option<Campaign>) -> bool {
    let name = match nodes {
        1 => format!("{bug:?}"),
        nodes => format!("{bug:?} ({nodes} nodes)"),
    };
    for seeds in 1..=SEEDS_MAX {
        let params = campaign.map_or_else(|| params(seeds, nodes, bug), |campaign| campaign.params(seeds));
        let detected_by = found_by(&params, Some(bug));
        if detected_by.is_empty() {
            continue;
        }
        let without = found_by(&params, None);
        if without.is_empty() {
            println!(
                "{name:<26} found within {seeds:>3} seeds by {detected_by} (replay with --seed {seeds})"
            );
        } else {
            println!("{name:<26} seed {seeds} also FAILS without the mutation: {without}");
        }
        return without.is_empty();
    }
    println!("{name:<26} was NOT found in {SEEDS_MAX} seeds");
    false
}

/// Tests the whole corpus, or just the mutation `only` with `nodes` nodes per region. Returns
/// `true` if all were detected. A `campaign` replaces the predefined runs.
pub fn check(only: Option<Mutation>, nodes: u64, campaign: Option<Campaign>) -> bool {
    let bugs: Vec<(Mutation, u64)> = match only {
        Some(bug) => vec![(bug, nodes)],
        None => {
            let all = Mutation::iter().filter(|bug| !ELUSIVE.contains(bug));
            let multi_node = ANY_TOPOLOGY_MUTATIONS.into_iter().map(|bug| (bug, 3));
            all.map(|bug| (bug, 1)).chain(multi_node).collect()
        }
    };
    let started = Instant::now();
    let all = bugs.len();
    let found = on_all_cores(bugs.into_iter(), |(bug, nodes)| detect(bug, nodes, campaign));
    let seconds = started.elapsed().as_secs();
    println!("{found} of {all} known bugs were found ({seconds} s)");
    found == all
}
