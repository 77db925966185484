//! Tests of the region list's transitions.

use super::*;

fn id(name: &str) -> RegionId {
    name.parse().unwrap()
}

fn nodes(name: &str) -> Vec<NodeAddress> {
    vec![NodeAddress {
        node: name.parse().unwrap(),
        address: format!("{name}:7000"),
    }]
}

fn provisional(names: &[&str]) -> RegionList {
    RegionList::provisional(names.iter().map(|name| (id(name), nodes(name))))
}

fn recorded(names: &[&str]) -> RegionList {
    provisional(names).recorded()
}

#[test]
fn learner_counts_in_no_quorum_until_it_is_promoted() {
    let joining = recorded(&["a", "b", "c"]).add(id("d"), nodes("d")).unwrap();
    assert_eq!(joining.to_string(), "epoch 2 (a, b, c, d joining)");
    assert_eq!((joining.majority(), joining.linked().count()), (2, 4));
    let promoted = joining.promote(id("d")).unwrap();
    assert_eq!((promoted.epoch(), promoted.majority()), (Epoch(3), 3));
}

#[test]
fn invalid_changes_are_rejected() {
    let list = recorded(&["a", "b"]);
    let joining = list.add(id("c"), nodes("c")).unwrap();
    let leaving = list.decommission(id("b"), id("a")).unwrap();
    let alone = leaving
        .evict(id("b"), id("a"))
        .unwrap()
        .remove(id("b"), &FinalChanges::default())
        .unwrap();
    let cases = [
        (list.add(id("b"), nodes("x")), "already a member"),
        (list.add(id("c"), Vec::new()), "list 1 to"),
        (list.add(id("c"), nodes("a")), "already belongs to region a"),
        (
            list.add(id("c"), [nodes("c"), nodes("c")].concat()),
            "listed twice",
        ),
        (list.evict(id("x"), id("b")), "not a member"),
        (list.promote(id("a")), "cannot be promoted"),
        (list.readmit(id("a"), nodes("a")), "cannot be readmitted"),
        (joining.add(id("d"), nodes("d")), "c is still joining"),
        (joining.decommission(id("a"), id("b")), "c is still joining"),
        (leaving.evict(id("a"), id("b")), "last active region"),
        (alone.decommission(id("a"), id("b")), "last active region"),
        (alone.add(id("b"), nodes("b")), "atoll region readmit"),
    ];
    for (result, expected) in cases {
        let error = result.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn every_transition_changes_at_most_one_voter() {
    let mut lists = vec![recorded(&["a", "b", "c"])];
    for _ in 0..5 {
        let mut successors = Vec::new();
        for (list, name) in lists
            .iter()
            .flat_map(|list| ["a", "b", "c", "d"].map(|name| (list, name)))
        {
            let region = id(name);
            let successor = list.choose_successor(region, region);
            let results = [
                list.add(region, nodes(name)),
                list.readmit(region, nodes(name)),
                list.promote(region),
                list.decommission(region, successor),
                list.seal(region),
                list.cancel_decommission(region),
                list.evict(region, successor),
                list.remove(region, &FinalChanges::default()),
            ];
            for next in results.into_iter().flatten() {
                let before: BTreeSet<_> = list.voters().collect();
                let after: BTreeSet<_> = next.voters().collect();
                assert!(
                    before.symmetric_difference(&after).count() <= 1,
                    "{list} to {next}"
                );
                assert!(next.is_valid() && next.epoch() == list.epoch().next(), "{next}");
                if !successors.contains(&next) {
                    successors.push(next);
                }
            }
        }
        lists = successors;
    }
}

#[test]
fn only_lists_with_a_common_history_replace_each_other() {
    let first = recorded(&["a", "b"]);
    let add = |list: &RegionList, name| list.add(id(name), nodes(name)).unwrap();
    let cases = [
        (
            provisional(&["a", "b"]),
            provisional(&["b", "a"]),
            RegionListComparison::Known,
        ),
        (
            provisional(&["a", "b"]),
            provisional(&["a", "b", "c"]),
            RegionListComparison::Conflicting,
        ),
        (
            provisional(&["a", "b", "c"]),
            first.clone(),
            RegionListComparison::Newer,
        ),
        (
            first.clone(),
            provisional(&["a", "b", "c"]),
            RegionListComparison::Known,
        ),
        (first.clone(), add(&first, "c"), RegionListComparison::Newer),
        (add(&first, "c"), first.clone(), RegionListComparison::Known),
        (
            add(&first, "c"),
            add(&first, "d"),
            RegionListComparison::Conflicting,
        ),
        (
            recorded(&["c"]),
            add(&first, "c"),
            RegionListComparison::Conflicting,
        ),
    ];
    for (local, remote, expected) in cases {
        assert_eq!(local.compare(&remote), expected, "{local} and {remote}");
    }
}
