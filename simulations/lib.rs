//! Deterministic simulation of whole clusters, with simulated clocks, networks and disks and a set
//! of invariant checkers. [`main`] implements the `simulate` binary.
//!
//! # Design
//!
//! Each simulated node is the production `NodeCore`, running on simulated implementations of the
//! ports in `atoll-runtime` (decision 0014). A seed determines the cluster, the workload and every
//! fault. A run records its evidence, and the checkers then search that evidence for violations.
//! Deliberate bugs, called mutations, verify that the checkers detect such violations.
//!
//! The same seed must produce the same run. Use only simulated time, seeded random numbers and
//! ordered collections. `docs/internals/testing.md` explains how to run and replay seeds.
//!
//! # Modules
//!
//! | Module | Purpose |
//! |---|---|
//! | `runner` | Generates run parameters from seeds, executes the runs and reports the results |
//! | `swarm` | Runs that combine random workloads, operator procedures and faults |
//! | `campaigns` | Runs that target one feature or procedure |
//! | `world` | The driver, and the simulated processes, network, disks and clocks |
//! | `workload` | Clients whose operations are recorded in the history |
//! | `feature_workloads` | Clients that check their own results |
//! | `faults` | Fault injection and disruptive operator actions |
//! | `monitors` | Checks that inspect nodes and disks directly |
//! | [`evidence`] | The data that a run records |
//! | [`checkers`] | Invariant checkers, which are pure functions of the evidence |
//! | [`rng`] | Seeded random number streams |
//!
//! The black-box tests use the public modules to check the histories of real processes.
//!
//! # Making changes
//!
//! - **A client operation:** generate it in `workload/generator.rs`, and record it in the history.
//! - **An invariant:** add a checker to `checkers/`, or a monitor if the check needs node state.
//! - **A feature or an operator procedure:** add an activity to `swarm/`, as described in
//!   `docs/internals/swarm.md`.
//! - **A mutation:** declare it in `src/core/model/mutation.rs`, insert it with `inject_bug!`, and
//!   list it in `swarm/mutations.rs` or `runner/corpus.rs`.

#![allow(
    unreachable_pub,
    reason = "in private modules, `pub` marks the items that other modules may use"
)]

mod campaigns;
pub mod checkers;
pub mod evidence;
mod faults;
mod feature_workloads;
mod monitors;
pub mod rng;
mod runner;
mod swarm;
mod workload;
mod world;

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{ArgGroup, Parser};

use crate::campaigns::{growth, handoffs, hubs};
use crate::runner::campaign::{self, Campaign};
use crate::runner::{corpus, scenarios};

/// Runs whole clusters on simulated clocks, networks and disks, and checks their invariants.
#[derive(Debug, Parser)]
#[command(name = "simulate")]
#[command(group(ArgGroup::new("campaign").conflicts_with_all(["nodes", "mutations", "scenarios", "scenario"])))]
struct Arguments {
    /// Replay one seed, and print its last events if it fails.
    #[arg(long, conflicts_with_all = ["seeds", "minutes"])]
    seed: Option<u64>,
    /// Number of seeds to run.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
    seeds: u64,
    /// First seed to run.
    #[arg(long, default_value_t = 1)]
    first: u64,
    /// Number of nodes per region.
    #[arg(long, default_value_t = 1, conflicts_with_all = ["mutations", "scenarios"], value_parser = clap::value_parser!(u64).range(1..=5))]
    nodes: u64,
    /// Number of seeds to run at once. The default is the number of cores.
    #[arg(long)]
    jobs: Option<NonZeroUsize>,
    /// Combine random workloads, operator procedures and faults.
    #[arg(long, group = "campaign")]
    swarm: bool,
    #[command(flatten)]
    selection: swarm::Selection,
    /// Restore disks from snapshots, in regions of one, three and five nodes.
    #[arg(long, group = "campaign")]
    rollbacks: bool,
    /// Grow a region, and inject faults into the splits and snapshots of its Raft groups.
    #[arg(long, group = "campaign")]
    splits: bool,
    /// Destroy the majority of a Raft group, and recover the region.
    #[arg(long, group = "campaign")]
    lost_quorums: bool,
    /// Add regions to a running cluster.
    #[arg(long, group = "campaign")]
    regions: bool,
    /// Decommission or evict a region.
    #[arg(long, group = "campaign")]
    departures: bool,
    /// Sell tickets from a bounded counter.
    #[arg(long, group = "campaign")]
    tickets: bool,
    /// Lock and delete object versions.
    #[arg(long, group = "campaign")]
    locks: bool,
    /// Erasure-code, repair and tier object data.
    #[arg(long, group = "campaign")]
    packs: bool,
    /// Upgrade and downgrade nodes, and finalize the upgrade.
    #[arg(long, group = "campaign")]
    upgrades: bool,
    /// Pass objects between regions through conditional writes, with hubs and placements.
    #[arg(long, group = "campaign")]
    handoffs: bool,
    /// Print the traffic and lag of mesh and hub topologies with up to 30 regions.
    #[arg(long, exclusive = true)]
    topologies: bool,
    /// Grow a region from one node to this many, and check the work per node.
    #[arg(long, group = "campaign", conflicts_with = "seed", value_name = "NODES", value_parser = clap::value_parser!(u64).range(4..=100))]
    growth: Option<u64>,
    #[command(flatten)]
    growth_options: growth::GrowthOptions,
    /// Count the sequential WAN round trips of bulk deletes and conditional writes.
    #[arg(long, conflicts_with_all = ["seed", "scenario"])]
    round_trips: bool,
    /// Check that a new object is found after a restart or a process pause.
    #[arg(long, conflicts_with_all = ["seed", "scenario", "round_trips"])]
    lookups: bool,
    /// Check that a region with a backlog sends at the rate of its bandwidth cap.
    #[arg(long, conflicts_with_all = ["seed", "scenario", "round_trips", "lookups"])]
    caps: bool,
    /// Run each seed twice to check determinism.
    #[arg(long, conflicts_with_all = ["seed", "minutes", "mutations", "scenarios"])]
    twice: bool,
    /// Run for this many minutes, starting from a time-based seed.
    #[arg(long, conflicts_with = "seeds")]
    minutes: Option<u64>,
    /// Check that every known bug in the mutation corpus is detected.
    #[arg(long, conflicts_with_all = ["seed", "minutes"])]
    mutations: bool,
    /// Run the predefined scenarios, such as a day-long partition, that random seeds do not
    /// generate.
    #[arg(long, conflicts_with_all = ["seed", "minutes", "mutations"])]
    scenarios: bool,
    /// Run one predefined scenario. With --seed: keep its parameters but use that seed.
    #[arg(long, conflicts_with_all = ["seeds", "nodes", "twice", "minutes", "mutations", "scenarios", "bug"], value_name = "NAME")]
    scenario: Option<String>,
    /// Search for a seed that detects this mutation, or enable it for the run given by --seed.
    /// A campaign option such as --swarm replaces the mutation's predefined runs.
    #[arg(long, conflicts_with_all = ["seeds", "minutes", "twice", "scenarios"], value_name = "NAME")]
    bug: Option<String>,
    /// With --seed: write all events to this file.
    #[arg(long, requires = "seed", value_name = "FILE")]
    trace: Option<PathBuf>,
    /// With --seed: also print node logs.
    #[arg(long, requires = "seed", num_args = 0..=1, default_missing_value = "info", value_name = "LEVEL")]
    logs: Option<tracing::Level>,
}

/// Runs the simulations that the command line selects. Returns a failure code if any check fails.
pub fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let bug = match arguments.bug.as_deref().map(corpus::mutation_by_name) {
        Some(None) => {
            eprintln!("unknown mutation; run `simulate --mutations` to list the names");
            return ExitCode::FAILURE;
        }
        Some(found) => found,
        None => None,
    };
    if let Err(problem) = arguments.selection.validate() {
        eprintln!("{problem}");
        return ExitCode::FAILURE;
    }
    if let Some(jobs) = arguments.jobs {
        campaign::JOBS.get_or_init(|| jobs);
    }
    let nodes = arguments.nodes;
    let flags = [
        (arguments.swarm, Campaign::Swarm(&arguments.selection)),
        (arguments.rollbacks, Campaign::Rollbacks),
        (arguments.lost_quorums, Campaign::LostQuorums),
        (arguments.splits, Campaign::Splits),
        (arguments.regions, Campaign::Regions),
        (arguments.handoffs, Campaign::Handoffs),
        (arguments.locks, Campaign::Locks),
        (arguments.packs, Campaign::Packs),
        (arguments.upgrades, Campaign::Upgrades),
        (arguments.tickets, Campaign::Tickets),
        (arguments.departures, Campaign::Departures),
    ];
    let selected = flags
        .into_iter()
        .find_map(|(is_set, campaign)| is_set.then_some(campaign));
    let campaign = selected.unwrap_or(Campaign::Faults { nodes });
    let passed = match arguments.seed {
        seed if arguments.scenario.is_some() => {
            let name = arguments.scenario.unwrap_or_default();
            scenarios::run_one(&name, seed, arguments.logs, arguments.trace.as_deref())
        }
        Some(seed) => {
            let params = match (bug, selected) {
                (Some(bug), None) => corpus::params(seed, nodes, bug),
                _ => campaign.params(seed),
            };
            campaign::replay_seed(&params, bug, arguments.logs, arguments.trace.as_deref())
        }
        None if arguments.topologies => hubs::traffic::compare(),
        None if arguments.growth.is_some() => arguments
            .growth
            .is_some_and(|nodes| growth::check(nodes, &arguments.growth_options)),
        None if arguments.round_trips => handoffs::round_trips::check(nodes),
        None if arguments.caps => handoffs::caps::check(nodes),
        None if arguments.lookups => {
            handoffs::lookups::check(arguments.first..arguments.first + arguments.seeds, nodes)
        }
        None if arguments.twice => campaign::check_determinism(arguments.first, campaign, arguments.seeds),
        None if arguments.mutations || bug.is_some() => corpus::check(bug, nodes, selected),
        None if arguments.scenarios => scenarios::run_all(),
        None => match arguments.minutes {
            Some(minutes) => campaign::for_minutes(campaign, minutes),
            None => {
                let end = arguments.first + arguments.seeds;
                campaign::seeds(arguments.first..end, campaign, Duration::MAX)
            }
        },
    };
    if passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
