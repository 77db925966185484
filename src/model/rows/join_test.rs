//! Tests that joining another replica's rows produces the same bytes as applying its commits, for
//! any pair of histories.

use proptest::prelude::*;

use crate::model::rows::actions_test::{Witness, policies, run, steps};
use crate::model::rows::harness_test::{Replica, World};

/// Checks one pair of replicas after each step, rotating through all pairs.
struct Joins {
    turn: usize,
}

impl Joins {
    fn look(&mut self, world: &World) {
        let count = world.replicas.len();
        self.turn += 1;
        let (target, step) = (self.turn % count, 1 + self.turn / count % (count - 1));
        check(
            world,
            &world.replicas[target],
            &world.replicas[(target + step) % count],
        );
    }
}

fn check(world: &World, target: &Replica, source: &Replica) {
    let mut joined = target.copy();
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
    assert_eq!(joined.state.stamps, observer.state.stamps);
    // After a crash the join is repeated, with the rows already merged but the old version vector.
    joined.state = target.state.clone();
    joined.join(source);
    assert_eq!(joined.tables, observer.tables);
}

impl Witness for Joins {
    fn wrote(&mut self, world: &World, _replica: usize, _commit: usize) {
        self.look(world);
    }

    fn applied(&mut self, world: &World, _replica: usize, _commits: &[usize]) {
        self.look(world);
    }
}

proptest! {
    #[test]
    fn joined_rows_are_those_that_the_missing_commits_would_have_given(
        replicas in 2_usize..5,
        steps in steps(policies()),
        turn in 0_usize..100,
    ) {
        run(replicas, &steps, &mut Joins { turn });
    }
}
