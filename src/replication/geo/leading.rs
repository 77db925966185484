//! Determines the leadership and closed timestamps that this node reports to other regions.
//!
//! Three conclusions require confirmed leadership:
//! - Bounded staleness: this node had all of its region's acknowledged writes when it received a
//!   peer's ping.
//! - `global_quorum`: its response to `get-vectors` covers those writes.
//! - Loss detection: missing local changes mean that its disk has lost them.
//!
//! A deposed leader that has not yet noticed would get all three wrong, so every such leadership
//! check must go through this module.

use std::collections::{BTreeMap, BTreeSet};

use atoll_cluster::state::{GroupTable, PartitionTable};
use atoll_core::format::AppliedReport;
use atoll_core::model::consensus::Term;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::replication::leadership::LeadershipClaim;
use atoll_core::model::time::Hlc;

/// Returns the term if this node leads `partition` with a valid lease.
pub(super) fn term(groups: &GroupTable, partition: PartitionId) -> Option<Term> {
    term_and_closed_timestamp(groups, partition).map(|(term, _)| term)
}

/// Returns the current term and the closed timestamp that a quorum has stored. Returns `None`
/// unless this node leads `partition` with a valid lease.
fn term_and_closed_timestamp(groups: &GroupTable, partition: PartitionId) -> Option<(Term, Hlc)> {
    let view = groups.view(partition);
    let (_, term) = view.leader.filter(|_| groups.leads_by_lease(partition))?;
    Some((term, view.closed_timestamp))
}

/// Returns the requested partitions that this node leads with a valid lease. Partitions without a
/// lease are omitted, and the requester retries. Read partition state only after this call.
pub(super) fn confirmed(
    groups: &GroupTable,
    requested: impl Iterator<Item = PartitionId>,
) -> LeadershipClaim {
    if groups.is_single_node() {
        return single_node_leads(groups, requested);
    }
    let led = requested.filter_map(|partition| Some((partition, term(groups, partition)?)));
    LeadershipClaim::Partitions(led.collect())
}

/// Returns the durably applied version vectors of those `partitions` that this node leads. An empty
/// list selects all partitions.
pub(super) fn applied(
    groups: &GroupTable,
    table: &PartitionTable,
    partitions: &[PartitionId],
) -> AppliedReport {
    // Deduplicate and validate, since a peer can send arbitrary IDs up to the frame size.
    let mut requested: BTreeSet<PartitionId> = partitions.iter().copied().collect();
    let count = table.ids().count();
    requested.retain(|partition| usize::from(partition.0) < count);
    if partitions.is_empty() {
        requested.extend(table.ids());
    }
    let is_missing =
        |partition: &PartitionId| !groups.is_resynced(*partition) && groups.leads_group_by_lease(*partition);
    let missing = requested.iter().copied().filter(is_missing).collect();
    // Confirm leadership first, so that the version vectors include every write acknowledged until
    // then.
    let leads = confirmed(groups, requested.iter().copied());
    let led = requested
        .into_iter()
        .filter(|partition| leads.contains(*partition));
    let vectors = led.map(|partition| {
        let vector = table.read(partition, |view| view.vector.clone());
        (partition, vector)
    });
    AppliedReport {
        vectors: vectors.filter(|(_, vector)| !vector.is_empty()).collect(),
        leads,
        missing,
    }
}

/// Returns the leadership claim to report for a single-node region. The node leads every partition
/// that it holds.
fn single_node_leads(groups: &GroupTable, requested: impl Iterator<Item = PartitionId>) -> LeadershipClaim {
    let (led, missing): (BTreeSet<_>, BTreeSet<_>) =
        requested.partition(|partition| groups.leads(*partition));
    if missing.is_empty() {
        return LeadershipClaim::All;
    }
    LeadershipClaim::Partitions(led.into_iter().map(|partition| (partition, Term(0))).collect())
}

/// Leadership and closed timestamp to send in a heartbeat.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct LeaderClaims {
    pub(super) leads: LeadershipClaim,
    /// Closed timestamp for the partitions that this node leads. Every future commit by this region
    /// in those partitions has a greater timestamp.
    pub(super) through: Hlc,
    /// Partitions to which `through` does not apply.
    pub(super) except: BTreeSet<PartitionId>,
}

/// Returns the partitions that this node leads and their closed timestamp. `wanted` is the lower
/// bound on this node's future timestamps.
///
/// Call this before reading the version vectors for the same heartbeat, so that the vectors include
/// everything committed before this call.
pub(super) fn leader_claims(
    groups: &GroupTable,
    partitions: impl Iterator<Item = PartitionId>,
    wanted: Hlc,
) -> LeaderClaims {
    let closed = groups.closed_timestamp(wanted);
    let through = closed.through;
    let mut except = closed.except;
    if groups.is_single_node() {
        // Without a claim, secondaries and proxies send their writes to another region.
        let leads = if groups.is_disk_stalled() {
            LeadershipClaim::empty()
        } else {
            single_node_leads(groups, partitions)
        };
        return LeaderClaims {
            leads,
            through,
            except,
        };
    }
    let mut leads = BTreeMap::new();
    for partition in partitions {
        let Some((term, stored)) = term_and_closed_timestamp(groups, partition) else {
            continue;
        };
        leads.insert(partition, term);
        // `through` does not account for leadership gained since it was computed. A partition can
        // be closed only up to and including its stored timestamp.
        if stored < through {
            except.insert(partition);
        }
    }
    LeaderClaims {
        leads: LeadershipClaim::Partitions(leads),
        through,
        except,
    }
}

#[cfg(test)]
mod tests {
    use atoll_cluster::state::GroupView;
    use atoll_core::model::ids::{NodeId, PartitionCount};

    use super::*;

    const P: PartitionId = PartitionId(0);
    const Q: PartitionId = PartitionId(1);

    fn node(name: &str) -> NodeId {
        name.parse().unwrap()
    }

    fn lead(groups: &GroupTable, partition: PartitionId, closed: u64) {
        groups.update(partition, |group| {
            *group = GroupView {
                leader: Some((node("n1"), Term(3))),
                is_serving: true,
                closed_timestamp: Hlc(closed),
                has_restarted: false,
            };
        });
    }

    fn four_partition_table() -> GroupTable {
        GroupTable::new(node("n1"), PartitionCount::new(4).unwrap())
    }

    fn ids() -> impl Iterator<Item = PartitionId> {
        PartitionCount::new(4).unwrap().ids()
    }

    #[test]
    fn single_node_leads_all_and_closes_requested_timestamp() {
        let alone = GroupTable::single_node(node("n1"), PartitionCount::new(4).unwrap());
        let all = LeaderClaims {
            leads: LeadershipClaim::All,
            through: Hlc(7),
            except: BTreeSet::new(),
        };
        assert_eq!(leader_claims(&alone, ids(), Hlc(7)), all);
        assert_eq!(term(&alone, PartitionId(2)), Some(Term(0)));
        // A partition that the node does not hold yet is excluded.
        alone.mark_incomplete(PartitionId(2));
        let others = [P, Q, PartitionId(3)].map(|partition| (partition, Term(0)));
        assert_eq!(
            leader_claims(&alone, ids(), Hlc(7)).leads,
            LeadershipClaim::Partitions(others.into())
        );
        assert_eq!(term(&alone, PartitionId(2)), None);
        alone.set_disk_stalled(true);
        assert_eq!(
            leader_claims(&alone, ids(), Hlc(7)).leads,
            LeadershipClaim::empty()
        );
    }

    #[test]
    fn member_reports_led_partitions_and_exceptions() {
        let groups = four_partition_table();
        let nothing = leader_claims(&groups, ids(), Hlc(9));
        assert_eq!(
            (nothing.leads, nothing.through),
            (LeadershipClaim::empty(), Hlc::ZERO)
        );
        lead(&groups, P, 5);
        lead(&groups, Q, 8);
        // Elected, but the barrier entry has not been applied yet.
        groups.update(PartitionId(2), |group| {
            group.leader = Some((node("n1"), Term(4)));
        });
        let claims = leader_claims(&groups, ids(), Hlc(9));
        assert_eq!(
            claims.leads,
            LeadershipClaim::Partitions([(P, Term(3)), (Q, Term(3))].into())
        );
        assert_eq!((claims.through, claims.except), (Hlc(8), [P].into()));
    }

    #[test]
    fn concurrently_gained_leadership_is_excluded_from_closed_timestamp() {
        let groups = four_partition_table();
        lead(&groups, P, 8);
        // The iterator runs after the closed timestamp is computed.
        let late = ids().inspect(|partition| {
            if *partition == P {
                lead(&groups, Q, 2);
            }
        });
        let claims = leader_claims(&groups, late, Hlc(9));
        assert!(claims.leads.contains(Q) && claims.except.contains(&Q));
        assert!(!claims.except.contains(&P));
    }

    #[test]
    fn confirmed_returns_requested_partitions_led_locally() {
        let groups = four_partition_table();
        lead(&groups, P, 0);
        lead(&groups, Q, 0);
        let leads = confirmed(&groups, [Q, PartitionId(2)].into_iter());
        assert_eq!(leads, LeadershipClaim::Partitions([(Q, Term(3))].into()));
        let alone = GroupTable::single_node(node("n1"), PartitionCount::new(4).unwrap());
        assert_eq!(confirmed(&alone, [Q].into_iter()), LeadershipClaim::All);
    }
}
