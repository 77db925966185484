//! Tests failure detection. Also checks, in a simulated region with clock drift, that a dead leader
//! is replaced promptly and a live leader is not.

use proptest::prelude::*;

use super::*;
use crate::model::consensus::cluster_test::{InjectedBug, World};
use crate::model::ids::{Incarnation, PartitionId};

const G: GroupId = GroupId::single(PartitionId(1));

fn at(ms: u64) -> Tick {
    Tick::from_millis(ms)
}

fn members() -> [MemberId; 3] {
    [1, 2, 3].map(|number| MemberId {
        node: "n".parse().unwrap(),
        incarnation: Incarnation(number),
    })
}

fn all_but(suspects: &[MemberId]) -> BTreeSet<MemberId> {
    let members = members().into_iter();
    members.filter(|member| !suspects.contains(member)).collect()
}

/// Returns the state of node 3 after heartbeats from the leader, node 1, until `leader_ms` and from
/// node 2 until 3 s. Node 2 reports that it suspects `suspects`.
fn after_heartbeats(leader_ms: u64, suspects: &[MemberId]) -> Liveness {
    let [first, second, third] = members();
    let mut liveness = Liveness::new(third, members(), at(0));
    for ms in (100..=3000).step_by(100) {
        if ms <= leader_ms {
            liveness.on_heartbeat(at(ms), first, [G].into(), all_but(&[]));
        }
        liveness.on_heartbeat(at(ms), second, BTreeSet::new(), all_but(suspects));
    }
    liveness
}

fn is_leaderless(liveness: &Liveness) -> bool {
    liveness.is_leaderless(at(3000), G, &Voters::new(members().into()))
}

#[test]
fn children_inherit_leader() {
    let parent = GroupId {
        first: G.first,
        last: PartitionId(2),
    };
    let mut liveness = after_heartbeats(2900, &[]);
    liveness.on_heartbeat(at(3000), members()[0], [parent].into(), all_but(&[]));
    liveness.split(parent, &[G, GroupId::single(parent.last)]);
    assert!(!is_leaderless(&liveness));
}

#[test]
fn peer_is_suspected_after_one_second() {
    let [first, ..] = members();
    let liveness = after_heartbeats(1000, &[]);
    assert!(liveness.suspected(at(1999)).is_empty());
    assert_eq!(liveness.suspected(at(2000)), [first].into());
}

#[test]
fn peer_without_any_heartbeat_is_suspected_after_one_second() {
    let liveness = Liveness::new(members()[0], members(), at(5000));
    assert!(liveness.suspected(at(5999)).is_empty());
    assert_eq!(liveness.suspected(at(6000)).len(), 2);
}

#[test]
fn slow_peers_rank_last_for_a_minute_and_unreachable_peers_are_omitted() {
    let [first, second, third] = members();
    let mut liveness = Liveness::new(third, members(), at(0));
    let mut order_at = |ms: u64, overtaken: Option<MemberId>| {
        liveness.on_heartbeat(at(ms), first, BTreeSet::new(), all_but(&[]));
        liveness.on_heartbeat(at(ms), second, BTreeSet::new(), all_but(&[]));
        if let Some(member) = overtaken {
            liveness.on_overtaken(at(ms), member);
        }
        liveness.fastest_first(at(ms), &members())
    };
    assert_eq!(order_at(100, None), [first, second]);
    assert_eq!(order_at(200, Some(first)), [second, first]);
    assert_eq!(order_at(300, None), [second, first], "the penalty persists");
    assert_eq!(order_at(400, Some(second)), [first, second], "both are slow");
    assert_eq!(order_at(500, Some(first)), [second, first]);
    assert_eq!(order_at(60_499, None), [second, first]);
    assert_eq!(order_at(60_500, None), [first, second]);
    assert_eq!(
        after_heartbeats(1000, &[]).fastest_first(at(3000), &members()),
        [second]
    );
}

#[test]
fn slow_heartbeats_extend_timeout() {
    let [first, second, _] = members();
    let mut liveness = Liveness::new(second, members(), at(0));
    for round in 1..=50 {
        liveness.on_heartbeat(at(round * 900), first, BTreeSet::new(), all_but(&[]));
    }
    assert!(!liveness.suspected(at(50 * 900 + 1100)).contains(&first));
    assert!(liveness.suspected(at(50 * 900 + 3000)).contains(&first));
}

#[test]
fn deposing_leader_requires_majority() {
    let [first, ..] = members();
    assert!(!is_leaderless(&after_heartbeats(3000, &[])));
    assert!(
        !is_leaderless(&after_heartbeats(1000, &[])),
        "only this node suspects the leader"
    );
    assert!(
        !is_leaderless(&after_heartbeats(3000, &[first])),
        "only node 2 suspects the leader"
    );
    assert!(is_leaderless(&after_heartbeats(1000, &[first])));
}

/// Regression test for simulation seed 1488 with three nodes.
#[test]
fn voter_unaware_of_leader_counts_as_suspecting_it() {
    let [_, second, third] = members();
    let lagging = Liveness::new(second, [second, third], at(3000));
    let leaderless_after = |leader_ms| {
        let mut liveness = after_heartbeats(leader_ms, &[]);
        liveness.on_heartbeat(at(3000), second, BTreeSet::new(), lagging.trusted(at(3000)));
        is_leaderless(&liveness)
    };
    assert!(leaderless_after(1000));
    assert!(!leaderless_after(3000), "a single voter cannot depose the leader");
}

#[test]
fn report_from_unreachable_node_is_ignored() {
    let [first, second, third] = members();
    let mut liveness = Liveness::new(third, members(), at(0));
    liveness.on_heartbeat(at(100), first, [G].into(), all_but(&[]));
    liveness.on_heartbeat(at(100), second, BTreeSet::new(), all_but(&[first]));
    assert!(!is_leaderless(&liveness));
}

#[test]
fn leader_that_sends_but_cannot_receive_is_suspected() {
    let [first, second, third] = members();
    let mut liveness = after_heartbeats(2900, &[]);
    liveness.on_heartbeat(at(3000), first, [G].into(), all_but(&[second, third]));
    assert!(!liveness.is_mutually_reachable(at(3000), first));
    assert!(is_leaderless(&liveness));
}

#[test]
fn group_is_leaderless_when_leader_drops_claim() {
    let mut liveness = after_heartbeats(2900, &[]);
    liveness.on_heartbeat(at(3000), members()[0], BTreeSet::new(), all_but(&[]));
    assert!(is_leaderless(&liveness));
}

#[test]
fn unknown_and_removed_nodes_are_ignored() {
    let [first, second, third] = members();
    let mut liveness = after_heartbeats(1000, &[first]);
    liveness.set_peers([second, third], at(3000));
    assert!(liveness.suspected(at(3000)).is_empty());
    liveness.on_heartbeat(at(3000), first, [G].into(), all_but(&[]));
    assert!(
        is_leaderless(&liveness),
        "a removed node does not count as the leader"
    );
    assert!(
        liveness.is_mutually_reachable(at(3000), second),
        "remaining peers keep their state"
    );
}

/// Returns the successor that each of three nodes would choose at `until_ms`. Between 1 s and 20 s,
/// heartbeats are dropped on the directed links that `is_blocked` selects.
fn successors(until_ms: u64, is_blocked: fn(usize, usize) -> bool) -> [Option<MemberId>; 3] {
    let members = members();
    let mut nodes = members.map(|local| Liveness::new(local, members, at(0)));
    for ms in (100..=until_ms).step_by(100) {
        let trusts = [0, 1, 2].map(|node: usize| nodes[node].trusted(at(ms)));
        for (from, to) in [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)] {
            if !(1001..20_000).contains(&ms) || !is_blocked(from, to) {
                nodes[to].on_heartbeat(at(ms), members[from], BTreeSet::new(), trusts[from].clone());
            }
        }
    }
    nodes.map(|node| node.successor(at(until_ms), &members, &BTreeSet::new()))
}

#[test]
fn leadership_returns_to_preferred_node() {
    let [first, ..] = members();
    assert_eq!(successors(1000, |_, _| false), [None, Some(first), Some(first)]);
}

#[test]
fn failed_leadership_transfer_backs_off() {
    let [first, second, third] = members();
    let mut liveness = Liveness::new(second, members(), at(0));
    let mut successor = |ms: u64, transfer_failed: bool| {
        for member in [third, first] {
            liveness.on_heartbeat(at(ms), member, BTreeSet::new(), all_but(&[]));
        }
        if transfer_failed {
            liveness.on_transfer_failed(at(ms), first);
        }
        liveness.successor(at(ms), &members(), &BTreeSet::new())
    };
    assert_eq!(successor(900, false), Some(first));
    assert_eq!(successor(1000, true), None);
    assert_eq!(successor(20_999, false), None);
    assert_eq!(successor(21_000, false), Some(first));
}

#[test]
fn partial_partition_moves_leadership_to_connected_node() {
    let [first, _, third] = members();
    let outages: [fn(usize, usize) -> bool; 3] = [
        |from, to| from + to == 1,
        |from, to| (from, to) == (0, 1),
        |from, to| (from, to) == (1, 0),
    ];
    for is_blocked in outages {
        assert_eq!(
            successors(6000, is_blocked)[0],
            None,
            "the outage may be transient"
        );
        assert_eq!(successors(8000, is_blocked), [Some(third), Some(third), None]);
        assert_eq!(successors(19_000, is_blocked), [Some(third), Some(third), None]);
        assert_eq!(successors(21_000, is_blocked), [None, Some(first), Some(first)]);
    }
}

#[test]
fn isolated_node_does_not_affect_other_leaders() {
    let [first, ..] = members();
    for until_ms in (1100..=22_000).step_by(100) {
        let [first_choice, _, third_choice] = successors(until_ms, |from, to| from == 1 || to == 1);
        assert_eq!((first_choice, third_choice), (None, Some(first)), "{until_ms}");
    }
}

/// Returns a three-node region with a stable leader, and the leader's index.
fn settled(seed: u64) -> (World, usize) {
    let mut world = World::new(seed, 3, false, InjectedBug::None);
    world.run_until(6000);
    assert!(
        world.elections >= 1 && world.elections <= 2,
        "{}",
        world.elections
    );
    let leader = world.nodes.iter().position(|node| node.leads() == world.elected);
    (world, leader.unwrap())
}

fn followers(leader: usize) -> [usize; 2] {
    [(leader + 1) % 3, (leader + 2) % 3]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_dead_leader_is_replaced_within_two_seconds(seed: u64) {
        let (mut world, leader) = settled(seed);
        let before = world.elections;
        world.crash(leader);
        world.run_until(8000);
        prop_assert_eq!(world.elections, before + 1);
        prop_assert!(world.nodes.iter().any(|node| node.leads() == world.elected));
    }

    #[test]
    fn leader_with_hung_disk_is_replaced_after_lease_expiry(seed: u64) {
        let (mut world, leader) = settled(seed);
        world.hung = Some(leader);
        world.run_until(10_000);
        let next = world.elected.unwrap().leader;
        prop_assert!(next != world.nodes[leader].id);
        prop_assert_eq!(world.violation, None);
    }

    #[test]
    fn follower_partitioned_from_leader_does_not_depose_it(seed: u64) {
        let (mut world, leader) = settled(seed);
        let before = world.elections;
        let other = followers(leader)[0];
        world.blocked_links.insert((leader, other), 60_000_000);
        world.blocked_links.insert((other, leader), 60_000_000);
        world.run_until(30_000);
        prop_assert_eq!(world.elections, before);
        prop_assert_eq!(world.nodes[leader].leads(), world.elected);
    }

    #[test]
    fn unreachable_leader_is_replaced(seed: u64) {
        let (mut world, leader) = settled(seed);
        let before = world.elections;
        for other in followers(leader) {
            world.blocked_links.insert((other, leader), 60_000_000);
        }
        world.run_until(12_000);
        prop_assert!(world.elections > before);
        prop_assert_eq!(world.violation, None);
    }

    #[test]
    fn leadership_survives_quick_restart(seed: u64) {
        let (mut world, leader) = settled(seed);
        let before = world.elections;
        world.restart(leader, 300);
        world.run_until(20_000);
        prop_assert_eq!(world.elections, before);
        prop_assert_eq!(world.violation, None);
    }
}

#[test]
fn next_suspicion_leads_to_the_exact_time_of_the_suspicion() {
    let [first, second, _] = members();
    for gap_ms in [100, 900] {
        let mut liveness = Liveness::new(second, [first], at(0));
        let mut now = at(0);
        for _ in 0..50 {
            now = now.plus_millis(gap_ms);
            liveness.on_heartbeat(now, first, BTreeSet::new(), all_but(&[]));
        }
        let mut wakeups = 0;
        while liveness.suspected(now).is_empty() {
            now = liveness.next_suspicion(now).unwrap();
            wakeups += 1;
            assert!(wakeups <= 2, "{gap_ms}");
        }
        assert!(liveness.suspected(now.minus_millis(1)).is_empty(), "{gap_ms}");
    }
}

#[test]
fn announced_pause_extends_only_the_next_timeout() {
    let [first, second, _] = members();
    let trusts = Arc::new(all_but(&[]));
    let mut liveness = Liveness::new(second, [first], at(0));
    for ms in (100..=20_100).step_by(2000) {
        assert!(liveness.suspected(at(ms)).is_empty());
        liveness.on_repeated_heartbeat(at(ms), first, [G].into(), &trusts, 1900);
    }
    assert!(liveness.suspected(at(22_999)).is_empty());
    assert_eq!(liveness.suspected(at(23_000)), [first].into());
    liveness.on_repeated_heartbeat(at(20_500), first, [G].into(), &trusts, 0);
    assert_eq!(liveness.suspected(at(21_500)), [first].into());
}
