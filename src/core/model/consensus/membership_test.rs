//! Tests membership plans and the steps that move a Raft group to its planned membership.

use super::*;
use crate::model::consensus::layout::SplitLevel;
use crate::model::ids::{Incarnation, PartitionCount};
use crate::model::samples::member;

/// Returns a layout with nine data groups.
fn layout() -> Layout {
    Layout::new(PartitionCount::new(64).unwrap(), SplitLevel(1))
}

fn members(names: &[(&str, NodeRole)]) -> Members {
    names.iter().map(|(name, role)| (member(name), *role)).collect()
}

fn active(names: &[&str]) -> Members {
    names
        .iter()
        .map(|name| (member(name), NodeRole::Active))
        .collect()
}

fn plan(members: &Members, factor: usize) -> MembershipPlan {
    let factor = ReplicationFactor::for_region(Some(i64::try_from(factor).unwrap()), 9).unwrap();
    MembershipPlan::new(layout(), factor, members.clone(), &BTreeMap::new())
}

fn group(id: GroupId, names: &[&str]) -> GroupMembers {
    let nodes = active(names);
    GroupMembers {
        group: id,
        voters: Voters::new(nodes.keys().copied().collect()),
        nodes,
    }
}

fn apply(group: &mut GroupMembers, step: &MembershipStep) {
    match step {
        MembershipStep::AddLearners(members) => {
            let added = members.iter().map(|member| (*member, NodeRole::Active));
            group.nodes.extend(added);
        }
        MembershipStep::SetVoters(voters) => {
            assert!(voters.iter().all(|voter| group.nodes.contains_key(voter)));
            group.voters = Voters::new(voters.clone());
        }
        MembershipStep::Remove(members) => {
            assert!(members.iter().all(|member| !group.voters.contains(*member)));
            group.nodes.retain(|member, _| !members.contains(member));
        }
        MembershipStep::None | MembershipStep::WaitFor(_) => panic!("{step:?}"),
    }
}

/// Applies steps until `group` satisfies `plan`, transferring leadership when no other step is
/// possible. Returns the minimum number of voters during the change.
fn settle(plan: &MembershipPlan, group: &mut GroupMembers) -> usize {
    let mut leader = *group.voters.latest().first().unwrap();
    let mut min_voters = usize::MAX;
    for _ in 0..20 {
        min_voters = min_voters.min(group.voters.latest().len());
        match plan.next_step(leader, group, |_| true) {
            MembershipStep::None if plan.is_satisfied_by(group) => return min_voters,
            MembershipStep::None => {
                let next = plan.order(group.group)[0];
                assert_ne!(next, leader, "{group:?} makes no progress");
                leader = next;
            }
            step => apply(group, &step),
        }
    }
    panic!("{group:?} does not converge");
}

#[test]
fn grows_to_three_nodes_and_shrinks_to_one() {
    for id in layout().groups() {
        let mut group = group(id, &["a"]);
        let min_voters = settle(&plan(&active(&["a", "b", "c"]), 3), &mut group);
        assert_eq!((min_voters, group.voters.latest().len()), (1, 3));
        let leaving = [
            ("a", NodeRole::Leaving),
            ("b", NodeRole::Active),
            ("c", NodeRole::Leaving),
        ];
        settle(&plan(&members(&leaving), 3), &mut group);
        assert_eq!(*group.voters.latest(), [member("b")].into());
        assert_eq!(group.nodes.len(), 1);
    }
}

#[test]
fn replacing_node_never_reduces_voter_count() {
    let leaving = [
        ("a", NodeRole::Active),
        ("b", NodeRole::Active),
        ("c", NodeRole::Leaving),
        ("d", NodeRole::Active),
    ];
    let plan = plan(&members(&leaving), 3);
    for id in layout().groups() {
        let mut group = group(id, &["a", "b", "c"]);
        assert_eq!(settle(&plan, &mut group), 3);
        assert_eq!(
            *group.voters.latest(),
            [member("a"), member("b"), member("d")].into()
        );
    }
}

#[test]
fn replica_count_is_limited_to_replication_factor() {
    let plan = plan(&active(&["a", "b", "c", "d"]), 3);
    let mut votes = 0;
    for id in layout().groups() {
        let mut group = group(id, &["a", "b", "c"]);
        assert_eq!(settle(&plan, &mut group), 3);
        // The region group includes every node.
        let replicas = if group.group == REGION_GROUP { 4 } else { 3 };
        assert_eq!(group.nodes.len(), replicas);
        votes += usize::from(group.voters.contains(member("d")));
    }
    // Roughly three quarters of the ten groups.
    assert!((6..=8).contains(&votes), "{votes}");
}

#[test]
fn drained_node_leads_and_votes_only_if_needed() {
    let drained = [
        ("a", NodeRole::Active),
        ("b", NodeRole::Drained),
        ("c", NodeRole::Active),
    ];
    let plan_of_three = plan(&members(&drained), 3);
    for id in layout().groups() {
        let order = plan_of_three.order(id);
        assert_eq!((order.len(), order[2]), (3, member("b")));
    }
    let mut with_a_fourth = members(&drained);
    with_a_fourth.extend(active(&["d"]));
    let plan_of_four = plan(&with_a_fourth, 3);
    let before = plan(&active(&["a", "b", "c", "d"]), 3);
    let mut retained = 0;
    for id in layout().groups() {
        let mut group = group(id, &["a", "b", "c"]);
        settle(&plan_of_four, &mut group);
        assert!(!group.voters.contains(member("b")));
        // A drained node keeps the replicas it would have when active, to avoid copying them again.
        let has_replica = group.nodes.contains_key(&member("b"));
        let is_placed = before.order(group.group).contains(&member("b"));
        assert_eq!(has_replica, is_placed || group.group == REGION_GROUP);
        retained += usize::from(has_replica);
    }
    assert!((6..=8).contains(&retained), "{retained}");
    // If all nodes are drained, they still lead.
    let all = members(&[("a", NodeRole::Drained), ("b", NodeRole::Drained)]);
    assert_eq!(plan(&all, 3).order(REGION_GROUP).len(), 2);
}

#[test]
fn moving_group_never_reduces_replica_count() {
    let before = plan(&active(&["a", "b", "c", "d"]), 3);
    let after = plan(&active(&["a", "b", "c", "d", "e"]), 3);
    let mut moved = 0;
    for id in layout().groups() {
        let mut group = group(id, &["a", "b", "c", "d"]);
        settle(&before, &mut group);
        assert!(before.is_satisfied_by(&group));
        let replicas = before.replicas(id);
        assert_eq!(settle(&after, &mut group), 3);
        moved += usize::from(after.replicas(id) != replicas);
    }
    // Roughly three fifths of the ten groups move.
    assert!((5..10).contains(&moved), "{moved}");
}

#[test]
fn leader_is_removed_only_after_transfer() {
    let plan = plan(&active(&["a", "b", "c", "d"]), 3);
    let elsewhere = |id: &GroupId| !plan.replicas(*id).contains(&member("a"));
    let id = layout().groups().find(elsewhere).unwrap();
    let group = group(id, &["a", "b", "c", "d"]);
    assert_eq!(
        plan.next_step(member("a"), &group, |_| true),
        MembershipStep::None
    );
    let others: BTreeSet<MemberId> = [member("b"), member("c"), member("d")].into();
    let new_leader_step = plan.next_step(member("b"), &group, |_| true);
    assert_eq!(new_leader_step, MembershipStep::SetVoters(others.clone()));
    let handed_over = GroupMembers {
        voters: Voters::new(others),
        ..group
    };
    let removal = plan.next_step(member("b"), &handed_over, |_| true);
    assert_eq!(removal, MembershipStep::Remove([member("a")].into()));
}

#[test]
fn learner_is_promoted_only_after_catching_up() {
    let plan = plan(&active(&["a", "b"]), 3);
    let mut group = group(REGION_GROUP, &["a"]);
    apply(&mut group, &MembershipStep::AddLearners([member("b")].into()));
    let step = plan.next_step(member("a"), &group, |_| false);
    assert_eq!(step, MembershipStep::WaitFor([member("b")].into()));
}

#[test]
fn learner_of_an_earlier_plan_is_removed_before_it_catches_up() {
    let plan = plan(&active(&["a", "b", "c", "d"]), 3);
    let elsewhere = |id: &GroupId| !plan.replicas(*id).contains(&member("d"));
    let mut group = group(layout().groups().find(elsewhere).unwrap(), &["a"]);
    apply(
        &mut group,
        &MembershipStep::AddLearners(["b", "d"].map(member).into()),
    );
    let step = plan.next_step(member("a"), &group, |_| false);
    assert_eq!(step, MembershipStep::Remove([member("d")].into()));
}

#[test]
fn new_leader_completes_joint_consensus() {
    let plan = plan(&active(&["a", "b", "c"]), 3);
    let mut group = group(REGION_GROUP, &["a", "b", "c"]);
    group.voters = Voters::joint(
        [member("a")].into(),
        [member("a"), member("b"), member("c")].into(),
    );
    assert!(!plan.is_satisfied_by(&group));
    let all = [member("a"), member("b"), member("c")].into();
    assert_eq!(
        plan.next_step(member("b"), &group, |_| true),
        MembershipStep::SetVoters(all)
    );
}

#[test]
fn leader_remains_voter_until_transfer() {
    let leaving = [("a", NodeRole::Leaving), ("b", NodeRole::Active)];
    let plan = plan(&members(&leaving), 3);
    let group = group(REGION_GROUP, &["a", "b"]);
    assert_eq!(
        plan.next_step(member("a"), &group, |_| true),
        MembershipStep::None
    );
    assert_eq!(
        plan.next_step(member("b"), &group, |_| true),
        MembershipStep::SetVoters([member("b")].into())
    );
}

#[test]
fn new_incarnation_is_distinct_member() {
    let mut later = member("c");
    later.incarnation = Incarnation(2);
    let mut all = active(&["a", "b"]);
    all.insert(later, NodeRole::Active);
    let plan = plan(&all, 3);
    let mut group = group(REGION_GROUP, &["a", "b", "c"]);
    settle(&plan, &mut group);
    assert!(group.voters.contains(later) && !group.nodes.contains_key(&member("c")));
}

#[test]
fn placement_uses_latest_incarnation() {
    let mut later = member("a");
    later.incarnation = Incarnation(2);
    let mut all = active(&["a", "b"]);
    all.insert(later, NodeRole::Active);
    let plan = plan(&all, 3);
    for id in layout().groups() {
        let order: BTreeSet<MemberId> = plan.order(id).iter().copied().collect();
        assert_eq!(order, [later, member("b")].into());
    }
}

#[test]
fn empty_plan_yields_no_step() {
    let plan = plan(&Members::new(), 3);
    let group = group(REGION_GROUP, &["a"]);
    assert_eq!(
        plan.next_step(member("a"), &group, |_| true),
        MembershipStep::None
    );
}

#[test]
fn group_of_another_layout_yields_no_step() {
    let parents = Layout::new(layout().partitions(), SplitLevel(0));
    let parent = group(parents.groups().last().unwrap(), &["a", "b"]);
    let step = plan(&active(&["a"]), 3).next_step(member("a"), &parent, |_| true);
    assert_eq!(step, MembershipStep::None);
}
