//! Plans the recovery of Raft groups that have permanently lost their quorum (decision 0067).
//!
//! Each such group is rebuilt on the survivor with the most up-to-date log, which becomes the only
//! voter in a new incarnation of the region. Ordinary membership changes then restore the other
//! replicas, and gap repair or a resync fetches the missing changes from other regions.
//!
//! The plan depends only on the survivors' reports, so an interrupted recovery is resumed by
//! planning again.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::inject_bug;
use crate::model::consensus::bootstrap_error::comma_separated;
use crate::model::consensus::layout::{GroupId, Layout, REGION_GROUP};
use crate::model::consensus::member::MemberId;
use crate::model::consensus::membership::{Members, MembershipPlan, NodeRole};
use crate::model::consensus::raft::{RaftIndex, Term};
use crate::model::consensus::recovery::{ReplicaReport, are_on_different_branches};
use crate::model::consensus::{LeaderEpoch, ReplicationFactor};
use crate::model::ids::{Incarnation, NodeId, Zone};

/// Reason that a recovery was rejected or did not finish. Each message includes the corrective
/// action.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecoverError {
    #[error("{0} is not a member of this region: run `atoll node list` to see the members")]
    NotAMember(NodeId),
    #[error(
        "{0} is reachable and still has its data directory, so it is not lost: name only nodes \
         that are permanently gone"
    )]
    Reachable(NodeId),
    #[error(
        "members of this region are unreachable or have lost their data directory, but were not \
         named as lost ({}): start them, or name them if they are permanently gone",
        comma_separated(.0)
    )]
    Unnamed(BTreeSet<NodeId>),
    #[error(
        "every Raft group of this region still has a quorum, so nothing needs to be recovered: \
         run `atoll node remove` for each lost node"
    )]
    HasQuorum,
    /// A survivor is splitting or restarting a group, is dropping a replica, or has a failed disk.
    #[error("Raft group {group} is not running on {node}: check `atoll status` on that node and try again")]
    NotRunning { node: NodeId, group: GroupId },
    #[error("the recovery did not finish: {0}; run the same command again to resume it")]
    Interrupted(String),
}

/// The state of the region, as collected from every node that responded.
#[derive(Debug, Clone)]
pub struct RegionSurvey {
    pub layout: Layout,
    pub factor: ReplicationFactor,
    pub zones: BTreeMap<NodeId, Zone>,
    pub reports: BTreeMap<MemberId, BTreeMap<GroupId, ReplicaReport>>,
    /// Nodes that did not report, but that another node can reach as a member.
    pub reachable: BTreeSet<NodeId>,
    /// Members that an earlier recovery has fenced.
    pub fenced: BTreeSet<MemberId>,
    pub has_other_regions: bool,
    /// Lower bound for the new incarnation: later than any that a lost node can have started.
    pub earliest: Incarnation,
    /// Determines how many incarnations to skip if the clock is behind.
    pub random: u64,
}

/// The steps that recover a region.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveryPlan {
    /// The members to fence and remove.
    pub lost: BTreeSet<MemberId>,
    pub survivors: BTreeSet<MemberId>,
    /// The roles that the recovery assigns in the region group.
    pub roles: Members,
    /// The groups to rebuild, in ascending order.
    pub groups: Vec<GroupRecovery>,
}

/// The recovery of one group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupRecovery {
    pub group: GroupId,
    /// The voters according to the replica on `source`. Empty if there is no replica.
    pub voters: BTreeSet<NodeId>,
    /// The survivor on which the group is rebuilt.
    pub source: MemberId,
    pub basis: Basis,
    /// Number of entries at the end of the source's log that are discarded.
    pub discarded_entries: u64,
    pub rebuild: Rebuild,
}

/// The reason for choosing the source of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Basis {
    /// No other survivor has a Raft log of the group.
    OnlyReplica,
    /// No other survivor has a more up-to-date Raft log.
    LongestLog,
    /// The survivors have only some partitions, from an interrupted snapshot.
    PartialReplica,
    /// No survivor has any data of the group.
    NoReplica,
}

/// Instructs a node to restart a group with itself as the only voter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rebuild {
    /// The first term of the new incarnation, and the node that rebuilds the group.
    pub epoch: LeaderEpoch,
    /// The term of the node's last log entry when the plan was computed. A different term means
    /// that the plan is outdated.
    pub last_term: Option<Term>,
    /// Later entries are discarded, unless the node has applied them.
    pub keep_through: RaftIndex,
    /// The new members. All except the rebuilding node are learners.
    pub members: Members,
}

impl RecoveryPlan {
    /// Returns whether both plans remove the same members and use the same sources.
    #[must_use]
    pub fn makes_same_choices(&self, other: &Self) -> bool {
        let choice = |group: &GroupRecovery| (group.group, group.source);
        self.lost == other.lost && self.groups.iter().map(choice).eq(other.groups.iter().map(choice))
    }
}

type Replicas<'a> = BTreeMap<MemberId, &'a ReplicaReport>;

impl RegionSurvey {
    /// Plans the recovery from the loss of the `named` nodes.
    ///
    /// # Errors
    /// Fails unless `named` lists exactly the unreachable members and a recovery is needed.
    pub fn plan(&self, named: &BTreeSet<NodeId>) -> Result<RecoveryPlan, RecoverError> {
        let mut members = self.region_members()?;
        let (survivors, mut lost): (BTreeSet<MemberId>, BTreeSet<MemberId>) = members
            .keys()
            .partition(|member| self.reports.contains_key(member));
        let mut roles: Members = lost.iter().map(|member| (*member, NodeRole::Leaving)).collect();
        let needs_force = self.is_removal_rejected(&members, &lost);
        if survivors
            .iter()
            .all(|member| members[member] == NodeRole::Leaving)
        {
            roles.extend(survivors.iter().map(|member| (*member, NodeRole::Active)));
        }
        members.extend(&roles);
        // A data group can have a member whose addition the surviving region group has missed.
        let replicas = self.reports.values().flat_map(BTreeMap::values);
        let listed = replicas.flat_map(|replica| replica.members.keys());
        lost.extend(
            listed.filter(|member| named.contains(&member.node) && !self.reports.contains_key(member)),
        );
        self.check_named(named, &survivors, &lost)?;

        let term = self.new_term();
        let placement = MembershipPlan::new(self.layout, self.factor, members, &self.zones);
        let mut groups = Vec::new();
        for group in self.layout.groups() {
            let replicas = self.replicas(group, &survivors)?;
            if !can_elect(&replicas) {
                groups.extend(self.plan_group(group, &replicas, &placement, term));
            }
        }
        if groups.is_empty() && !needs_force && !lost.is_subset(&self.fenced) {
            return Err(RecoverError::HasQuorum);
        }
        Ok(RecoveryPlan {
            lost,
            survivors,
            roles,
            groups,
        })
    }

    /// Returns the membership in the most up-to-date log of the region group.
    fn region_members(&self) -> Result<Members, RecoverError> {
        let replicas = self.reports.values().filter_map(|node| node.get(&REGION_GROUP));
        let longest = replicas.max_by_key(|replica| replica.last_log);
        let members = longest.map(|replica| replica.members.clone()).unwrap_or_default();
        if members.is_empty() {
            // The only log may be on a node whose region group is not running.
            self.replicas(REGION_GROUP, &self.reports.keys().copied().collect())?;
        }
        Ok(members)
    }

    /// Returns whether too many members are lost for `atoll node remove` to accept any of them,
    /// which can be the case even though every group has a quorum.
    fn is_removal_rejected(&self, members: &Members, lost: &BTreeSet<MemberId>) -> bool {
        let staying = members.iter().filter(|(_, role)| **role != NodeRole::Leaving);
        let unreachable = staying.clone().filter(|(member, _)| lost.contains(member));
        let voters = staying.count().saturating_sub(1).min(self.factor.get());
        unreachable.count().saturating_sub(1) > voters.saturating_sub(1) / 2
    }

    fn check_named(
        &self,
        named: &BTreeSet<NodeId>,
        survivors: &BTreeSet<MemberId>,
        lost: &BTreeSet<MemberId>,
    ) -> Result<(), RecoverError> {
        for node in named.iter().copied() {
            let is_in = |members: &BTreeSet<MemberId>| members.iter().any(|member| member.node == node);
            if is_in(survivors) || (is_in(lost) && self.reachable.contains(&node)) {
                return Err(RecoverError::Reachable(node));
            }
            if !is_in(lost) && !is_in(&self.fenced) {
                return Err(RecoverError::NotAMember(node));
            }
        }
        let unnamed: BTreeSet<NodeId> = lost
            .iter()
            .map(|member| member.node)
            .filter(|node| !named.contains(node))
            .collect();
        if unnamed.is_empty() {
            Ok(())
        } else {
            Err(RecoverError::Unnamed(unnamed))
        }
    }

    /// Returns the first term of an incarnation that no node has used.
    fn new_term(&self) -> Term {
        let replicas = self.reports.values().flat_map(BTreeMap::values);
        let used = replicas
            .map(|replica| {
                let (term, _) = replica.vote;
                replica.last_incarnation.max(term.incarnation())
            })
            .max()
            .unwrap_or(Incarnation::FIRST)
            .skip_if_ahead_of(self.earliest, self.random);
        Term::first_of(self.earliest.max(Incarnation(used.0.saturating_add(1))))
    }

    /// Returns the report of every survivor, because any of them may have the best replica.
    fn replicas(&self, group: GroupId, survivors: &BTreeSet<MemberId>) -> Result<Replicas<'_>, RecoverError> {
        let replica = |member: &MemberId| {
            let node = member.node;
            let report = self.reports[member].get(&group);
            Ok((*member, report.ok_or(RecoverError::NotRunning { node, group })?))
        };
        survivors.iter().map(replica).collect()
    }

    /// Plans the rebuild of a group. Returns `None` if there are no survivors.
    fn plan_group(
        &self,
        group: GroupId,
        replicas: &Replicas<'_>,
        placement: &MembershipPlan,
        term: Term,
    ) -> Option<GroupRecovery> {
        let preferred = placement.order(group).first();
        let (&source, best) = replicas.iter().max_by_key(|&(member, replica)| {
            let log = replica.last_log.filter(|_| can_lead(replica));
            // A leader stays first while its followers catch up, so concurrent plans agree.
            let has_led = log.is_some_and(|(_, leader, _)| leader.member() == Some(*member));
            let is_preferred = preferred == Some(member);
            (log, has_led, replica.committed, is_preferred, Reverse(*member))
        })?;
        let basis = match replicas.values().filter(|replica| can_lead(replica)).count() {
            0 if best.committed.is_none() => Basis::NoReplica,
            0 => Basis::PartialReplica,
            1 => Basis::OnlyReplica,
            _ => Basis::LongestLog,
        };
        // Every survivor with data must receive the new term, so that a former leader steps down
        // and a diverged replica is merged.
        let holders = replicas.iter().filter(|&(member, replica)| {
            *member == source || replica.last_log.or(replica.committed).is_some()
        });
        let members = match group {
            REGION_GROUP => placement.members().clone(),
            _ => holders.map(|(member, _)| (*member, NodeRole::Active)).collect(),
        };
        let keep_through = self.last_safe_entry(best, replicas);
        let last_index = best.last_log.map_or(0, |(_, _, index)| index.0);
        Some(GroupRecovery {
            group,
            voters: best.voters.iter().flatten().map(|voter| voter.node).collect(),
            source,
            basis,
            discarded_entries: last_index.saturating_sub(keep_through.0),
            rebuild: Rebuild {
                epoch: LeaderEpoch {
                    term: term.0,
                    leader: source,
                },
                last_term: best.last_log.map(|(term, ..)| term),
                keep_through,
                members,
            },
        })
    }

    /// Returns the index of the last entry of `source` that the rebuilt group may commit.
    ///
    /// The lost nodes may have replaced an uncommitted entry with different changes under the same
    /// sequence numbers, and shipped those to other regions. Only entries that a survivor has seen
    /// committed are then safe. Without other regions, no conflicting changes survive.
    fn last_safe_entry(&self, source: &ReplicaReport, replicas: &Replicas<'_>) -> RaftIndex {
        let Some(last @ (_, _, last_index)) = source.last_log else {
            return RaftIndex::default();
        };
        inject_bug!(RebuildCommitsWholeLog, return last_index);
        if !self.has_other_regions {
            return last_index;
        }
        let committed = replicas.values().filter_map(|replica| replica.committed);
        let shared = committed.filter(|committed| !are_on_different_branches(*committed, last));
        let through = shared.map(|(_, _, index)| index).max();
        through.unwrap_or_default().min(last_index)
    }
}

/// Returns whether a replica has a log from which all its partitions can continue.
fn can_lead(replica: &ReplicaReport) -> bool {
    replica.last_log.is_some() && !replica.is_ahead_of_log
}

/// Returns whether any of the surviving `replicas` can win an election. Counting the surviving
/// voters is not enough, because the replicas can disagree on the voters.
fn can_elect(replicas: &Replicas<'_>) -> bool {
    replicas.iter().any(|(member, candidate)| {
        let grants_vote = |voter: &&MemberId| {
            let replica = replicas.get(voter);
            replica.is_some_and(|voter| voter.last_log.max(voter.dropped_log) <= candidate.last_log)
        };
        let has_majority =
            |voters: &BTreeSet<MemberId>| voters.iter().filter(grants_vote).count() * 2 > voters.len();
        can_lead(candidate)
            && grants_vote(&member)
            && candidate.voters.iter().any(|voters| voters.contains(member))
            && candidate.voters.iter().all(has_majority)
    })
}

#[cfg(test)]
#[path = "lost_quorum_test.rs"]
mod tests;
