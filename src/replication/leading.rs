//! Determines the leadership and closed timestamps that this node reports to other regions.
//!
//! Three conclusions require confirmed leadership:
//! - Bounded staleness: this node had all of its region's acknowledged writes when it received a
//!   peer's ping.
//! - `global_quorum`: its response to `ask-vectors` covers those writes.
//! - Loss detection: missing local changes mean that its disk has lost them.
//!
//! A deposed leader that has not yet noticed would get all three wrong, so every such leadership
//! check must go through this module.

use std::collections::{BTreeMap, BTreeSet};

use crate::context::NodeContext;
use crate::context::group_table::GroupTable;
use crate::model::hlc::Hlc;
use crate::model::ids::PartitionId;
use crate::model::raft::Term;
use crate::model::replication::leadership::Leads;
use crate::wire::messages::AppliedThere;

/// Returns the term if this node leads `partition` with a valid lease.
pub(super) fn term(groups: &GroupTable, partition: PartitionId) -> Option<Term> {
    stored(groups, partition).map(|(term, _)| term)
}

/// Returns the term and the quorum-stored closed timestamp if this node leads `partition` with a
/// valid lease.
fn stored(groups: &GroupTable, partition: PartitionId) -> Option<(Term, Hlc)> {
    let view = groups.view(partition);
    let (_, term) = view.leader.filter(|_| groups.leads_by_lease(partition))?;
    Some((term, view.promised))
}

/// Returns the requested partitions that this node leads with a valid lease. Partitions without a
/// lease are omitted, and the requester retries. Read partition state only after this call.
pub(super) fn confirmed(groups: &GroupTable, asked: impl Iterator<Item = PartitionId>) -> Leads {
    if groups.is_alone() {
        return of_only_node(groups, asked);
    }
    let led = asked.filter_map(|partition| Some((partition, term(groups, partition)?)));
    Leads::These(led.collect())
}

/// Returns the durably applied version vectors of those `partitions` that this node leads. An empty
/// list selects all partitions.
pub(super) fn applied(context: &NodeContext, partitions: &[PartitionId]) -> AppliedThere {
    // Deduplicate and validate, since a peer can send arbitrary IDs up to the frame size.
    let mut asked: BTreeSet<PartitionId> = partitions.iter().copied().collect();
    asked.retain(|partition| partition.0 < context.identity.partitions.get());
    if partitions.is_empty() {
        asked.extend(context.partitions.ids());
    }
    let groups = &context.groups;
    let is_missing =
        |partition: &PartitionId| !groups.is_filled(*partition) && groups.decides_by_lease(*partition);
    let missing = asked.iter().copied().filter(is_missing).collect();
    // Confirm leadership first, so that the version vectors include every write acknowledged until
    // then.
    let leads = confirmed(groups, asked.iter().copied());
    let led = asked.into_iter().filter(|partition| leads.contains(*partition));
    let vectors = led.map(|partition| {
        let vector = context.partitions.read(partition, |view| view.vector.clone());
        (partition, vector)
    });
    AppliedThere {
        vectors: vectors.filter(|(_, vector)| !vector.is_empty()).collect(),
        leads,
        missing,
    }
}

/// Returns the leadership of a single-node region, whose node leads every partition it holds.
fn of_only_node(groups: &GroupTable, asked: impl Iterator<Item = PartitionId>) -> Leads {
    let (led, missing): (BTreeSet<_>, BTreeSet<_>) = asked.partition(|partition| groups.leads(*partition));
    if missing.is_empty() {
        return Leads::All;
    }
    Leads::These(led.into_iter().map(|partition| (partition, Term(0))).collect())
}

/// Leadership and closed timestamp to send in a heartbeat.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Promises {
    pub(super) leads: Leads,
    /// Closed timestamp. The region's later commits in the partitions led by this node have greater
    /// timestamps.
    pub(super) through: Hlc,
    /// Partitions to which `through` does not apply.
    pub(super) except: BTreeSet<PartitionId>,
}

/// Returns the partitions that this node leads and their closed timestamp. `wanted` is the lower
/// bound on this node's future timestamps.
///
/// Call this before reading the accompanying version vectors, so that they include everything
/// committed until then.
pub(super) fn promises(
    groups: &GroupTable,
    partitions: impl Iterator<Item = PartitionId>,
    wanted: Hlc,
) -> Promises {
    let promised = groups.promise(wanted);
    let (through, mut except) = (promised.through, promised.except);
    if groups.is_alone() {
        let leads = of_only_node(groups, partitions);
        return Promises {
            leads,
            through,
            except,
        };
    }
    let mut leads = BTreeMap::new();
    for partition in partitions {
        let Some((term, stored)) = stored(groups, partition) else {
            continue;
        };
        leads.insert(partition, term);
        // `through` does not account for leadership gained since it was computed. A partition can
        // be closed only up to and including its stored timestamp.
        if stored < through {
            except.insert(partition);
        }
    }
    Promises {
        leads: Leads::These(leads),
        through,
        except,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::group_table::GroupView;
    use crate::model::ids::{NodeId, PartitionCount};

    const P: PartitionId = PartitionId(0);
    const Q: PartitionId = PartitionId(1);

    fn node(name: &str) -> NodeId {
        name.parse().unwrap()
    }

    fn lead(groups: &GroupTable, partition: PartitionId, promised: u64) {
        groups.update(partition, |group| {
            *group = GroupView {
                leader: Some((node("n1"), Term(3))),
                is_serving: true,
                promised: Hlc(promised),
                has_restarted: false,
            };
        });
    }

    fn of_four_partitions() -> GroupTable {
        GroupTable::new(node("n1"), PartitionCount::new(4).unwrap())
    }

    fn ids() -> impl Iterator<Item = PartitionId> {
        PartitionCount::new(4).unwrap().ids()
    }

    #[test]
    fn the_only_node_leads_everything_and_promises_what_it_wants() {
        let alone = GroupTable::alone(node("n1"), PartitionCount::new(4).unwrap());
        let all = Promises {
            leads: Leads::All,
            through: Hlc(7),
            except: BTreeSet::new(),
        };
        assert_eq!(promises(&alone, ids(), Hlc(7)), all);
        assert_eq!(term(&alone, PartitionId(2)), Some(Term(0)));
        // A partition that the node does not hold yet is excluded.
        alone.set_held(PartitionId(2), false);
        let others = [P, Q, PartitionId(3)].map(|partition| (partition, Term(0)));
        assert_eq!(promises(&alone, ids(), Hlc(7)).leads, Leads::These(others.into()));
        assert_eq!(term(&alone, PartitionId(2)), None);
    }

    #[test]
    fn one_of_several_names_what_it_leads_and_where_its_promise_does_not_hold() {
        let groups = of_four_partitions();
        let nothing = promises(&groups, ids(), Hlc(9));
        assert_eq!((nothing.leads, nothing.through), (Leads::nothing(), Hlc::ZERO));
        lead(&groups, P, 5);
        lead(&groups, Q, 8);
        // Elected, but the barrier entry has not been applied yet.
        groups.update(PartitionId(2), |group| {
            group.leader = Some((node("n1"), Term(4)));
        });
        let said = promises(&groups, ids(), Hlc(9));
        assert_eq!(said.leads, Leads::These([(P, Term(3)), (Q, Term(3))].into()));
        assert_eq!((said.through, said.except), (Hlc(8), [P].into()));
    }

    #[test]
    fn leadership_that_comes_while_the_promise_is_made_is_not_promised_for() {
        let groups = of_four_partitions();
        lead(&groups, P, 8);
        // The iterator runs after the closed timestamp is computed.
        let late = ids().inspect(|partition| {
            if *partition == P {
                lead(&groups, Q, 2);
            }
        });
        let said = promises(&groups, late, Hlc(9));
        assert!(said.leads.contains(Q) && said.except.contains(&Q));
        assert!(!said.except.contains(&P));
    }

    #[test]
    fn a_node_answers_for_what_it_leads_of_what_was_asked() {
        let groups = of_four_partitions();
        lead(&groups, P, 0);
        lead(&groups, Q, 0);
        let leads = confirmed(&groups, [Q, PartitionId(2)].into_iter());
        assert_eq!(leads, Leads::These([(Q, Term(3))].into()));
        let alone = GroupTable::alone(node("n1"), PartitionCount::new(4).unwrap());
        assert_eq!(confirmed(&alone, [Q].into_iter()), Leads::All);
    }
}
