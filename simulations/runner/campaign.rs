//! Runs many seeds in parallel and reports progress, violations and situation coverage.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use atoll_core::model::mutation::Mutation;
use parking_lot::Mutex;

use crate::campaigns::{
    departures, handoffs, locks, lost_quorum, packs, regions, rollback, splits, tickets, upgrades,
};
use crate::evidence::Violation;
use crate::runner::params::RunParams;
use crate::runner::run::{Report, run};
use crate::swarm::{Plan, Selection};
use crate::world::recorder::Events;

/// Number of trailing trace events printed for a failed seed.
const EVENTS_SHOWN: usize = 60;
/// A campaign with at least this many seeds must reach every situation in [`REQUIRED`].
const FULL_COVERAGE_SEEDS: u64 = 1000;
/// A multi-node campaign with at least this many seeds must reach every situation in
/// [`REQUIRED_MULTI_NODE`]. Those situations are common, so few seeds suffice.
const FULL_COVERAGE_SEEDS_MULTI_NODE: u64 = 40;

/// Situations that a campaign with single-node regions must reach for a pass to be meaningful.
const REQUIRED: [&str; 68] = [
    // Conflicts, detected in the logs by the checkers.
    "concurrent register writes under lww",
    "concurrent register writes under siblings",
    "delete against concurrent put",
    "member added against concurrent remove",
    "concurrent values of a field",
    "field set against concurrent remove",
    "counter reset against concurrent add",
    "concurrent counter resets",
    "siblings shown",
    "siblings written back with a context",
    "conflict log entry",
    // Requests.
    "write of unknown outcome was done",
    "write of unknown outcome was not done",
    "write rejected without effect",
    "precondition met",
    "precondition failed",
    "preconditions raced",
    "precondition on a member or counter met",
    "precondition on a member or counter failed",
    "write found nothing to change",
    "outcome unknown to the client",
    "batch committed",
    "batch rejected for one of its operations",
    "pair of a batch listed",
    "retry returned the first outcome",
    "write of unknown outcome repeated until it was decided",
    // Replication.
    "commit of several changes",
    "commit of several records",
    "commits logged in different orders",
    "dependency arrived after its dependent was committed",
    "commit held until its dependencies arrived",
    "batch delivered twice",
    "gap requested from its origin",
    "gap requested from a relay",
    "rewind requested: disk",
    // Faults.
    "commit of a second incarnation",
    "new incarnation after a torn write",
    "crash with no write in flight",
    "crash lost an in-flight write",
    "crash tore an in-flight write",
    "crash kept an unacknowledged write",
    "write of unknown outcome was lost",
    "write of unknown outcome was made",
    "disk full",
    "disk stalled",
    "process frozen",
    "partition restarted",
    "panic in a supervised activity",
    "panic in a shipper",
    "clock jumped",
    "record expired everywhere at once",
    "link cut in both directions",
    "link cut in one direction",
    "connections broken",
    "link paused",
    // Change feeds.
    "feed reported a lost conflict",
    "feed replica equals the store",
    // Object data.
    "uploaded objects read in all regions",
    "unreferenced chunks removed",
    "no unreferenced chunk left",
    // Home regions.
    "home handed over",
    "home handed over by the next incarnation of the old one",
    "strong operation served by a new home",
    "operation rejected during a home takeover",
    // Health.
    "region degraded",
    "region unhealthy",
    "region recovering",
    "region healthy again",
];

/// Situations that a campaign with multi-node regions must reach. Omits most of those already
/// covered by single-node campaigns.
const REQUIRED_MULTI_NODE: [&str; 26] = [
    "partition leader elected",
    "partition with a stale leader",
    "commits rejected by a follower",
    "chunk of a snapshot stored",
    "region cut into two halves",
    "panic in a supervised activity",
    "panic in a Raft group",
    "group of several partitions",
    "multi-partition snapshot received",
    "split committed",
    // Membership changes.
    "node added",
    "node drained",
    "node removed",
    "node replaced by another",
    "wiped node readmitted",
    "region grew from one node to three",
    "region shrunk to one node",
    "nodes of a region changed under faults",
    "joint consensus",
    "membership change rejected",
    "configuration reloaded",
    "removed node served no requests",
    "replica dropped",
    "partition without a local replica",
    // Home regions.
    "home handed over",
    "strong operation served by a new home",
];

/// The kind of run that a campaign draws from each seed.
#[derive(Debug, Clone, Copy)]
pub enum Campaign<'a> {
    /// Random combinations of workloads, operator procedures and faults.
    Swarm(&'a Selection),
    /// The full workload under crashes, partitions and disk faults.
    Faults { nodes: u64 },
    /// Disks that are restored from snapshots.
    Rollbacks,
    /// Faults during the splits and snapshots of Raft groups.
    Splits,
    /// Recovery from the permanent loss of a quorum.
    LostQuorums,
    /// Regions that join the cluster.
    Regions,
    /// Regions that are decommissioned or evicted.
    Departures,
    /// Sales from a bounded counter.
    Tickets,
    /// Object Lock under deletes, takeovers and wrong clocks.
    Locks,
    /// Release consistency and read-after-create for objects.
    Handoffs,
    /// Erasure coding, repair and tiering under crashes and lost shards.
    Packs,
    /// Rolling upgrades and downgrades.
    Upgrades,
}

impl Campaign<'_> {
    /// Returns the run for a seed.
    pub fn params(self, seed: u64) -> RunParams {
        match self {
            Self::Faults { nodes } => {
                splits::with_aimed_fault(fault_params(seed, nodes).with_activity_panics().with_feeds())
            }
            Self::Swarm(selection) => Plan::draw(seed, selection).params(),
            Self::Rollbacks => rollback::params(seed),
            Self::Splits => splits::params(seed),
            Self::LostQuorums => lost_quorum::params(seed),
            Self::Regions => regions::params(seed),
            Self::Handoffs => handoffs::params(seed),
            Self::Locks => locks::params(seed),
            Self::Packs => packs::params(seed),
            Self::Upgrades => upgrades::params(seed),
            Self::Tickets => tickets::params(seed),
            Self::Departures => departures::params(seed),
        }
    }

    /// Returns the situations that the campaign must reach, and after how many seeds.
    fn required(self) -> (&'static [&'static str], u64) {
        match self {
            Self::Faults { nodes: 1 } => (&REQUIRED, FULL_COVERAGE_SEEDS),
            Self::Faults { .. } => (&REQUIRED_MULTI_NODE, FULL_COVERAGE_SEEDS_MULTI_NODE),
            Self::Swarm(_) => (&[], FULL_COVERAGE_SEEDS),
            Self::Rollbacks => (&rollback::REQUIRED, rollback::SEEDS_THAT_REACH_ALL),
            Self::Splits => (&splits::REQUIRED, 3 * splits::CYCLE),
            Self::LostQuorums => (&lost_quorum::REQUIRED, lost_quorum::SEEDS_THAT_REACH_ALL),
            Self::Regions => (&regions::REQUIRED, regions::SEEDS_THAT_REACH_ALL),
            Self::Handoffs => (&handoffs::REQUIRED, handoffs::CYCLE),
            Self::Locks => (&locks::REQUIRED, locks::SEEDS_THAT_REACH_ALL),
            Self::Packs => (&packs::REQUIRED, packs::SEEDS_THAT_REACH_ALL),
            Self::Upgrades => (&upgrades::REQUIRED, upgrades::SEEDS_THAT_REACH_ALL),
            Self::Tickets => (&tickets::REQUIRED, tickets::SEEDS_THAT_REACH_ALL),
            Self::Departures => (&departures::REQUIRED, departures::SEEDS_THAT_REACH_ALL),
        }
    }
}

/// Generates the fault campaign's run configuration for `seed`, without activity panics. Scenarios
/// use this function for regression seeds that predate that fault.
pub fn fault_params(seed: u64, nodes: u64) -> RunParams {
    let params = RunParams {
        expiring: true,
        ..RunParams::draw_with_nodes(seed, nodes)
    };
    params.with_uploads()
}

/// Runs `params`. If it fails, reruns it with tracing enabled so that the report includes the events.
pub fn run_and_trace_failure(params: &RunParams) -> Report {
    let report = run(params, None, Events::Dropped);
    if report.violations.is_empty() {
        return report;
    }
    let mut rerun = run(params, None, Events::Traced);
    if rerun.violations.is_empty() {
        let detail = "rerunning the seed found no violations; the first run reported:".to_owned();
        rerun.violations.push(Violation {
            checker: "determinism",
            detail,
        });
        rerun.violations.extend(report.violations);
    }
    rerun
}

/// Runs one seed and prints the full report. Returns `true` if there were no violations.
pub fn replay_seed(
    params: &RunParams,
    bug: Option<Mutation>,
    logs: Option<tracing::Level>,
    trace: Option<&Path>,
) -> bool {
    let seed = params.seed;
    match &params.swarm {
        Some(plan) => println!("{plan}"),
        None => println!("{params:#?}"),
    }
    if let Some(logs) = logs {
        tracing_subscriber::fmt()
            .with_max_level(logs)
            .without_time()
            .with_ansi(false)
            .init();
    }
    let report = run(params, bug, Events::Traced);
    show_failure(&report);
    if let Some(path) = trace
        && let Err(error) = std::fs::write(path, report.trace.join("\n"))
    {
        println!("failed to write the trace to {}: {error}", path.display());
        return false;
    }
    println!(
        "seed {seed}: {} operations, {} commits, {:.1} s simulated, history {}",
        report.operations,
        report.commits,
        report.simulated.as_secs_f64(),
        report.hash
    );
    show_situations(&report.situations);
    report.violations.is_empty()
}

/// Runs each seed twice. Returns `true` if the histories always match and there are no violations.
pub fn check_determinism(first: u64, campaign: Campaign, count: u64) -> bool {
    let mut passed = true;
    for seed in first..first + count {
        let params = campaign.params(seed);
        let first_run = run(&params, None, Events::Traced);
        let rerun = run(&params, None, Events::Traced);
        if first_run.hash != rerun.hash {
            println!(
                "seed {seed} produced different histories: {} and {}",
                first_run.hash, rerun.hash
            );
            let mut events = first_run.trace.iter().zip(&rerun.trace);
            if let Some((one, other)) = events.find(|(one, other)| one != other) {
                println!("    {one}\n    {other}");
            }
        }
        show_failure(&first_run);
        passed &= first_run.hash == rerun.hash && first_run.violations.is_empty();
    }
    let outcome = if passed { "all histories match" } else { "FAILED" };
    println!("{count} seeds run twice: {outcome}");
    passed
}

/// Runs fresh seeds for the given number of minutes.
pub fn for_minutes(campaign: Campaign, minutes: u64) -> bool {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    // Time-based seeds have not been run before and are short enough to type.
    let first = since_epoch.as_secs() * 1000;
    seeds(first..u64::MAX, campaign, Duration::from_secs(minutes * 60))
}

/// Number of concurrent runs, if the command line overrides the default of one per core.
pub static JOBS: OnceLock<NonZeroUsize> = OnceLock::new();

/// Applies `work` to every item in parallel and returns the number of successes.
pub fn on_all_cores<T>(items: impl Iterator<Item = T> + Send, work: impl Fn(T) -> bool + Sync) -> usize {
    let items = Mutex::new(items);
    let successes = AtomicUsize::new(0);
    let cores = std::thread::available_parallelism().ok();
    let threads = JOBS.get().copied().or(cores).map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let item = items.lock().next();
                    let Some(item) = item else { break };
                    successes.fetch_add(usize::from(work(item)), Ordering::Relaxed);
                }
            });
        }
    });
    successes.into_inner()
}

/// Runs `seeds`, starting no new run after `time` has elapsed. Returns `true` if there were no
/// violations and the coverage requirement was met.
pub fn seeds(seeds: Range<u64>, campaign: Campaign, time: Duration) -> bool {
    let started = Instant::now();
    let tally = Mutex::new(Tally::default());
    on_all_cores(seeds.take_while(|_| started.elapsed() < time), |seed| {
        let params = campaign.params(seed);
        // Swarm violations are self-contained, so they need no trace.
        let report = if params.swarm.is_some() {
            run(&params, None, Events::Dropped)
        } else {
            run_and_trace_failure(&params)
        };
        let mut tally = tally.lock();
        tally.add(&report);
        for feature in params.swarm.iter().flat_map(|plan| &plan.features) {
            *tally.features.entry(feature.name()).or_default() += 1;
        }
        if tally.runs.is_multiple_of(50) {
            let runs = tally.runs;
            let failed = tally.failed.len();
            println!("{runs} seeds, {} s, {failed} failed", started.elapsed().as_secs());
        }
        report.violations.is_empty()
    });
    let tally = tally.into_inner();
    tally.show(started.elapsed());
    let (required, coverage_seeds) = campaign.required();
    let mut missing = required.to_vec();
    missing.retain(|name| tally.situations.get(name).is_none_or(|count| *count == 0));
    for name in &missing {
        println!("never reached: {name}");
    }
    // Short campaigns are not required to reach rare situations.
    tally.failed.is_empty() && (missing.is_empty() || tally.runs < coverage_seeds)
}

#[derive(Default)]
struct Tally {
    runs: u64,
    operations: usize,
    commits: usize,
    simulated: Duration,
    situations: BTreeMap<&'static str, u64>,
    /// Number of runs with each swarm feature.
    features: BTreeMap<&'static str, u64>,
    failed: Vec<u64>,
}

impl Tally {
    fn add(&mut self, report: &Report) {
        self.runs += 1;
        self.operations += report.operations;
        self.commits += report.commits;
        self.simulated += report.simulated;
        for (situation, count) in &report.situations {
            *self.situations.entry(situation).or_default() += count;
        }
        if let Some(violation) = report.violations.first() {
            let summary = violation.to_string().replace('\n', " ");
            println!("FAILED --seed {} {}: {summary}", report.seed, report.options);
            if self.failed.len() < 3 && !report.trace.is_empty() {
                show_failure(report);
            }
            self.failed.push(report.seed);
        }
    }

    fn show(&self, elapsed: Duration) {
        show_situations(&self.situations);
        for (feature, runs) in &self.features {
            println!("{runs:>12}  runs with {feature}");
        }
        println!(
            "{} seeds in {} s: {} operations, {} commits, {:.1} h simulated",
            self.runs,
            elapsed.as_secs(),
            self.operations,
            self.commits,
            self.simulated.as_secs_f64() / 3600.0
        );
        match self.failed.as_slice() {
            [] => println!("no violations found"),
            failed => println!("{} seeds failed: {failed:?}", failed.len()),
        }
    }
}

pub fn show_failure(report: &Report) {
    if report.violations.is_empty() {
        return;
    }
    println!("--- seed {} failed; last events:", report.seed);
    for event in &report.trace[report.trace.len().saturating_sub(EVENTS_SHOWN)..] {
        println!("    {event}");
    }
    for violation in report.violations.iter().take(10) {
        println!("--- {violation}");
    }
    let options = &report.options;
    let seed = report.seed;
    // A failed debug assertion does not reproduce in the optimized build.
    let build = if cfg!(debug_assertions) {
        " --unoptimized"
    } else {
        ""
    };
    println!("--- reproduce with: scripts/simulate{build} {options} --seed {seed}");
}

fn show_situations(situations: &BTreeMap<&'static str, u64>) {
    println!("situations reached:");
    for (situation, count) in situations {
        println!("{count:>12}  {situation}");
    }
}
