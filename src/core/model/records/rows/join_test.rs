//! Tests that joining another replica's rows produces the same bytes as applying its commits, for
//! any pair of histories.

use proptest::prelude::*;

use crate::model::records::rows::actions_test::{SimulationObserver, policies, run, steps};
use crate::model::records::rows::harness_test::{Replica, World};

/// Checks one pair of replicas after each step, rotating through all pairs.
struct JoinChecker {
    round: usize,
}

impl JoinChecker {
    fn check_next_pair(&mut self, world: &World) {
        let count = world.replicas.len();
        self.round += 1;
        let target = self.round % count;
        let step = 1 + self.round / count % (count - 1);
        check(
            world,
            &world.replicas[target],
            &world.replicas[(target + step) % count],
        );
    }
}

fn check(world: &World, target: &Replica, source: &Replica) {
    let mut joined = target.fork();
    joined.join(source);
    let commits: Vec<usize> = joined.applied.iter().copied().collect();
    let observer = world.observer(&commits);
    assert_eq!(
        joined.tables, observer.tables,
        "{} joins {}",
        target.id, source.id
    );
    assert_eq!(joined.digest, observer.digest);
    assert_eq!(joined.state.vector, observer.state.vector);
    assert_eq!(joined.state.timestamps, observer.state.timestamps);
    // After a crash the join is repeated, with the rows already merged but the old version vector.
    joined.state = target.state.clone();
    joined.join(source);
    assert_eq!(joined.tables, observer.tables);
}

impl SimulationObserver for JoinChecker {
    fn after_write(&mut self, world: &World, _replica: usize, _commit: usize) {
        self.check_next_pair(world);
    }

    fn after_delivery(&mut self, world: &World, _replica: usize, _commits: &[usize]) {
        self.check_next_pair(world);
    }
}

proptest! {
    #[test]
    fn join_equals_applying_missing_commits(
        replicas in 2_usize..5,
        steps in steps(policies()),
        turn in 0_usize..100,
    ) {
        run(replicas, &steps, &mut JoinChecker { round: turn });
    }
}
