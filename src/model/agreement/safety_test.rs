//! Checks that no lease outlives an election and no commit violates a closed timestamp under clock
//! faults, network faults and crashes. Also checks that the simulation detects each injected bug.

use proptest::prelude::*;

use super::cluster_test::{Break, Violation, World};
use crate::model::hlc::Hlc;

/// Duration of a run, in simulated milliseconds.
const RUN_MS: u64 = 20_000;
/// Maximum number of seeds tried per injected bug. Most bugs are detected within the first 50.
const SEEDS: u64 = 400;

fn run(seed: u64, nodes: usize, broken: Break) -> World {
    let mut world = World::new(seed, nodes, true, broken);
    world.run_until(RUN_MS);
    world
}

/// Asserts that `broken` causes `violation` for at least one seed.
fn finds(broken: Break, violation: Violation) {
    let finds = |seed: &u64| {
        let nodes = if seed.is_multiple_of(2) { 3 } else { 5 };
        run(*seed, nodes, broken).violation == Some(violation)
    };
    let found = (0..SEEDS).find(finds);
    println!("{broken:?}: {violation:?} with seed {found:?}");
    assert!(found.is_some(), "{broken:?} was not found with {SEEDS} seeds");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]
    #[test]
    fn leases_and_promises_are_kept(seed: u64, nodes in prop::sample::select(vec![2_usize, 3, 4, 5])) {
        prop_assert_eq!(run(seed, nodes, Break::Nothing).violation, None);
    }
}

#[test]
fn the_simulation_elects_leases_promises_and_commits() {
    let (mut elections, mut leased, mut commits, mut promising) = (0, 0, 0, 0);
    for seed in 0..20 {
        let world = run(seed, 3, Break::Nothing);
        elections += world.elections;
        leased += world.leased_looks;
        commits += world.commits;
        promising += u64::from(world.promised > Hlc::ZERO);
    }
    assert!(
        elections > 25 && leased > 10_000 && commits > 500 && promising > 10,
        "{elections} {leased} {commits}"
    );
}

#[test]
fn each_rule_that_is_broken_is_found() {
    for broken in [
        Break::CountReceipt,
        Break::LongLease,
        Break::ClockStandsStill,
        Break::VoteAfterRestart,
        Break::ForgetVote,
        Break::AcknowledgeOldLeader,
        Break::PromiseWhileStoring,
        Break::OwnVoteIsFree,
    ] {
        finds(broken, Violation::Lease);
    }
    for broken in [
        Break::FloorForgotten,
        Break::FloorNotDurable,
        // The original design in decision 0018, in which each node considered only its local floor.
        Break::FloorNotTold,
        Break::FloorNotAdopted,
        Break::PromiseAlone,
        Break::LeaderStoresNothing,
    ] {
        finds(broken, Violation::Stamp);
    }
}
