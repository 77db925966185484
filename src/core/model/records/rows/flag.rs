//! Enable-wins flag (Shapiro et al., 2011): a boolean for which an enable wins over a concurrent
//! disable.
//!
//! The flag is modeled as a set with the possible members "on" and "off". A write removes the
//! observed adds of both members and then adds one member. The flag is enabled whenever "on" is
//! present.

use serde::{Deserialize, Serialize};

use crate::model::causality::Dot;
use crate::model::ids::ReplicaId;
use crate::model::records::change::ChangeMeta;
use crate::model::records::rows::{
    Delta, JoinedVectors, LosingVersion, MemberRow, Operation, Purge, Row, RowRules, Summary,
};
use crate::model::request::{WriteRejection, WriteRequest};
use crate::model::time::WallTime;

/// Stored state of a flag. The row exists from the first write until a delete.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FlagRow {
    enables: MemberRow,
    disables: MemberRow,
}

impl FlagRow {
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        !self.enables.dots().is_empty()
    }

    /// Returns the time at which the flag's current state expires, or `None` if it has no TTL.
    #[must_use]
    pub fn expires_at(&self) -> Option<WallTime> {
        let writes = if self.is_enabled() {
            &self.enables
        } else {
            &self.disables
        };
        writes.expires_at()
    }

    /// Returns the unquoted entity tag, which lists the sorted dots of all current writes, or
    /// `None` if the flag is absent.
    #[must_use]
    pub fn entity_tag(&self) -> Option<String> {
        let writes: Vec<_> = self.change_dots().iter().map(ToString::to_string).collect();
        (!writes.is_empty()).then(|| writes.join("+"))
    }
}

impl RowRules for FlagRow {
    fn merge(&mut self, delta: &Delta, change: &ChangeMeta<'_>) -> Option<Vec<LosingVersion>> {
        self.enables.remove(change);
        self.disables.remove(change);
        match delta {
            Delta::FlagPut { enabled } | Delta::FlagPutUntil { enabled, .. } => {
                let writes = if *enabled {
                    &mut self.enables
                } else {
                    &mut self.disables
                };
                writes.add(change, delta.expires_at());
            }
            Delta::FlagRemove => {}
            _ => return None,
        }
        Some(Vec::new())
    }

    fn join(&mut self, source: Row, vectors: &JoinedVectors<'_>) -> Option<Vec<LosingVersion>> {
        let Row::Flag(source) = source else {
            return None;
        };
        self.enables.join(Row::Member(source.enables), vectors)?;
        self.disables.join(Row::Member(source.disables), vectors)
    }

    fn is_empty(&self) -> bool {
        self.change_dots().is_empty()
    }

    fn tag(&self, _: WallTime) -> Option<String> {
        self.entity_tag()
    }

    fn change_dots(&self) -> Vec<Dot> {
        let mut dots = [self.enables.dots(), self.disables.dots()].concat();
        dots.sort_unstable();
        dots
    }

    fn summary(&self) -> Option<Summary> {
        (!self.is_empty()).then(|| Summary::single_row(!self.expirations().is_empty()))
    }

    fn expirations(&self) -> Vec<(Dot, WallTime)> {
        [self.enables.expirations(), self.disables.expirations()].concat()
    }

    fn purge(&mut self, purge: &Purge) {
        self.enables.purge(purge);
        self.disables.purge(purge);
    }

    fn size_bytes(&self) -> Option<u64> {
        Some(1)
    }

    fn prepare(&self, write: &WriteRequest, _: ReplicaId) -> Result<Option<Delta>, WriteRejection> {
        Ok(match write.operation {
            // Emit a delta even if the value is unchanged, because an enable must win over a
            // concurrent disable.
            Operation::PutFlag { enabled } => Some(Delta::FlagPut { enabled }.until(write.expires_at)),
            Operation::DeleteFlag if !self.is_empty() => Some(Delta::FlagRemove),
            _ => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::model::ids::Key;
    use crate::model::records::rows::harness_test::World;
    use crate::model::request::Precondition;

    fn write(world: &mut World, replica: usize, operation: Operation) {
        let namespace = "shop".parse().unwrap();
        let key = Key::new("k").unwrap();
        let request = WriteRequest::new(namespace, key, Precondition::None, operation);
        world.write(replica, &[request]);
    }

    /// Delivers all commits applied at `source` to `target`.
    fn sync(world: &mut World, source: usize, target: usize) {
        for commit in world.replicas[source].applied.clone() {
            world.deliver(target, commit);
        }
    }

    /// Returns the value that all replicas converge to, or `None` if the flag is absent.
    fn converged_value(mut world: World) -> Option<bool> {
        // Joining the rows must give the same result as applying the commits.
        let mut joined = world.replicas[0].fork();
        for source in &world.replicas[1..] {
            joined.join(source);
        }
        world.settle();
        for replica in &world.replicas {
            assert_eq!(replica.tables, joined.tables);
        }
        let (id, _) = joined.tables.rows.first_key_value()?;
        match joined.row(id) {
            Some(Row::Flag(row)) => Some(row.is_enabled()),
            other => panic!("expected a flag, got {other:?}"),
        }
    }

    #[test]
    fn enable_wins_only_over_concurrent_disable() {
        let on = Operation::PutFlag { enabled: true };
        let off = Operation::PutFlag { enabled: false };
        for (before, local, remote, expected) in [
            (&off, &on, &off, Some(true)),
            (&on, &on, &off, Some(true)),
            (&on, &off, &off, Some(false)),
            (&on, &on, &Operation::DeleteFlag, Some(true)),
            (&on, &off, &Operation::DeleteFlag, Some(false)),
            (&on, &Operation::DeleteFlag, &Operation::DeleteFlag, None),
        ] {
            let mut world = World::new(2);
            write(&mut world, 0, before.clone());
            sync(&mut world, 0, 1);
            write(&mut world, 0, local.clone());
            write(&mut world, 1, remote.clone());
            assert_eq!(
                converged_value(world),
                expected,
                "{before:?}: {local:?} and {remote:?}"
            );
        }
    }

    proptest! {
        #[test]
        fn enabled_while_any_enable_is_not_superseded(
            steps in prop::collection::vec((0_usize..3, 0_usize..3, 0_u8..6), 0..20)
        ) {
            let mut world = World::new(3);
            for (replica, source, step) in steps {
                match step {
                    0 | 1 => write(&mut world, replica, Operation::PutFlag { enabled: step == 0 }),
                    2 => write(&mut world, replica, Operation::DeleteFlag),
                    _ => sync(&mut world, source, replica),
                }
            }
            let events = world.events().into_values().flatten().collect::<Vec<_>>();
            let left = events.iter().filter(|event| !events.iter().any(|later| world.has_observed(later, event)));
            let left = left.filter_map(|event| match event.delta {
                Delta::FlagPut { enabled } => Some(*enabled),
                _ => None,
            });
            let expected = left.max();
            prop_assert_eq!(converged_value(world), expected);
        }
    }
}
