//! Tests of the recovery plan for a region of five nodes, `a` to `e`, with one data group.

use super::*;
use crate::model::consensus::SplitLevel;
use crate::model::consensus::recovery::LogPosition;
use crate::model::ids::{PartitionCount, PartitionId};
use crate::model::samples::member;

const DATA: GroupId = GroupId::single(PartitionId(1));
const TERM: Term = Term(100_000_007);

fn members(names: &str) -> BTreeSet<MemberId> {
    names.split_whitespace().map(member).collect()
}

fn nodes(names: &str) -> BTreeSet<NodeId> {
    members(names).iter().map(|member| member.node).collect()
}

fn at(index: u64) -> Option<LogPosition> {
    Some((TERM, member("e").into(), RaftIndex(index)))
}

/// A replica whose log ends at `last`. `voters` separates the sets of a joint consensus with `|`.
fn replica(voters: &str, committed: u64, last: u64) -> ReplicaReport {
    let voters: Vec<_> = voters.split('|').map(members).collect();
    ReplicaReport {
        vote: (TERM, member("e").into()),
        last_log: at(last),
        committed: at(committed),
        members: voters
            .iter()
            .flatten()
            .map(|id| (*id, NodeRole::Active))
            .collect(),
        voters,
        ..ReplicaReport::default()
    }
}

/// A survey in which the region group has a quorum if `a` and `b` report.
fn survey<const N: usize>(data: [(&str, ReplicaReport); N]) -> RegionSurvey {
    let region = ReplicaReport {
        members: replica("a b c d e", 0, 0).members,
        ..replica("a b e", 5, 5)
    };
    let reports = data.map(|(name, data)| {
        (
            member(name),
            [(REGION_GROUP, region.clone()), (DATA, data)].into(),
        )
    });
    RegionSurvey {
        layout: Layout::new(PartitionCount::new(2).unwrap(), SplitLevel(0)),
        factor: ReplicationFactor::for_region(None, 5).unwrap(),
        zones: BTreeMap::new(),
        reports: reports.into(),
        reachable: BTreeSet::new(),
        fenced: BTreeSet::new(),
        has_other_regions: true,
        earliest: Incarnation(500),
        random: 7,
    }
}

/// Plans the loss of `d` and `e`, and returns the recovery of the data group.
fn recover(a: ReplicaReport, b: ReplicaReport, c: ReplicaReport) -> Result<GroupRecovery, RecoverError> {
    let mut plan = survey([("a", a), ("b", b), ("c", c)]).plan(&nodes("d e"))?;
    assert_eq!(plan.groups.len(), 1, "the region group has a quorum");
    Ok(plan.groups.remove(0))
}

fn empty() -> ReplicaReport {
    ReplicaReport::default()
}

#[test]
fn most_up_to_date_replica_is_chosen() {
    let partial = || ReplicaReport {
        is_ahead_of_log: true,
        ..replica("a d e", 90, 3)
    };
    let cases = [
        (empty(), replica("b d e", 5, 5), "b", Basis::OnlyReplica),
        // A learner can be ahead of the only surviving voter.
        (
            replica("a d e", 5, 5),
            replica("a d e", 6, 9),
            "b",
            Basis::LongestLog,
        ),
        (replica("a d e", 2, 2), partial(), "a", Basis::OnlyReplica),
        (empty(), partial(), "b", Basis::PartialReplica),
    ];
    for (a, b, source, basis) in cases {
        let group = recover(a, b, empty()).unwrap();
        assert_eq!((group.source, group.basis), (member(source), basis));
        assert_eq!(group.rebuild.epoch.term, Term::first_of(Incarnation(500)).0);
        assert!(!group.rebuild.members.contains_key(&member("c")));
    }
    let group = recover(empty(), empty(), empty()).unwrap();
    assert_eq!(group.basis, Basis::NoReplica);
    assert!(group.rebuild.members.keys().eq([&group.source]));
}

#[test]
fn group_is_rebuilt_if_no_survivor_can_be_elected() {
    let dropped = || ReplicaReport {
        dropped_log: at(8),
        ..empty()
    };
    let old = || replica("a b e", 5, 5);
    assert_eq!(recover(old(), old(), empty()), Err(RecoverError::HasQuorum));
    let mut diverged = old();
    diverged.exclude_from_quorum();
    assert!(recover(old(), diverged, empty()).is_ok());
    // The lost nodes were about to take over the group.
    assert!(recover(old(), replica("a b e|b d e", 5, 6), empty()).is_ok());
    // The group moved to the lost nodes while `a` was offline.
    assert!(recover(replica("a b c", 5, 5), dropped(), dropped()).is_ok());
}

/// See <https://github.com/tikv/tikv/issues/3092> for the loss of entries that are committed
/// without the knowledge of the survivors.
#[test]
fn uncertain_entries_are_discarded_only_if_other_regions_may_conflict() {
    let data = [
        ("a", replica("a d e", 4, 9)),
        ("b", replica("a d e", 6, 7)),
        ("c", empty()),
    ];
    let mut survey = survey(data);
    for (has_other_regions, kept, discarded) in [(true, 6, 3), (false, 9, 0)] {
        survey.has_other_regions = has_other_regions;
        let group = survey.plan(&nodes("d e")).unwrap().groups.remove(0);
        assert_eq!(group.rebuild.keep_through, RaftIndex(kept));
        assert_eq!(group.discarded_entries, discarded);
    }
}

#[test]
fn named_nodes_must_be_exactly_the_unreachable_members() {
    let mut survey = survey([("a", replica("a d e", 5, 5)), ("b", empty()), ("c", empty())]);
    let node = |name| member(name).node;
    for (named, error) in [
        ("c d e", RecoverError::Reachable(node("c"))),
        ("d e x", RecoverError::NotAMember(node("x"))),
        ("d", RecoverError::Unnamed(nodes("e"))),
    ] {
        assert_eq!(survey.plan(&nodes(named)), Err(error));
    }
    survey.reachable = nodes("e");
    assert_eq!(
        survey.plan(&nodes("d e")),
        Err(RecoverError::Reachable(node("e")))
    );
    survey.reachable.clear();
    survey.reports.get_mut(&member("b")).unwrap().remove(&DATA);
    let node = node("b");
    let group = DATA;
    assert_eq!(
        survey.plan(&nodes("d e")),
        Err(RecoverError::NotRunning { node, group })
    );
}

#[test]
fn stopped_region_group_is_not_mistaken_for_a_quorum() {
    let mut survey = survey([("a", replica("a d e", 5, 5))]);
    let node = member("a").node;
    let group = REGION_GROUP;
    survey.reports.get_mut(&member("a")).unwrap().remove(&group);
    assert_eq!(
        survey.plan(&nodes("d e")),
        Err(RecoverError::NotRunning { node, group })
    );
}

#[test]
fn lost_nodes_stay_in_the_rebuilt_region_group_until_they_have_left_all_groups() {
    let mut survey = survey([("a", replica("a d e", 5, 5))]);
    // The clock is behind the incarnation in use.
    survey.earliest = Incarnation(99);
    let plan = survey.plan(&nodes("b c d e")).unwrap();
    let [region, data] = plan.groups.as_slice() else {
        panic!("{plan:?}");
    };
    let leaving = region
        .rebuild
        .members
        .iter()
        .filter(|(_, role)| **role == NodeRole::Leaving);
    assert!(leaving.map(|(member, _)| member).eq(&members("b c d e")));
    assert!(data.rebuild.members.keys().eq(&members("a")));
    assert_eq!(Term(data.rebuild.epoch.term).incarnation(), Incarnation(101));
}

#[test]
fn finished_recovery_can_be_repeated() {
    let healthy = || replica("a b c", 5, 5);
    let mut survey = survey([("a", healthy()), ("b", healthy()), ("c", healthy())]);
    survey.fenced = members("d e x");
    assert_eq!(survey.plan(&nodes("d e x")).unwrap().groups, []);
}

#[test]
fn nodes_that_cannot_be_removed_individually_are_removed_together() {
    let healthy = || replica("a b c", 5, 5);
    let plan = survey([("a", healthy()), ("b", healthy())]).plan(&nodes("c d e"));
    let plan = plan.unwrap();
    assert_eq!((plan.groups.len(), plan.roles.len()), (0, 3));
}
