//! Tests of the decisions that follow from a region's departure.

use super::*;
use crate::model::cluster::region_list::NodeAddress;
use crate::model::namespaces::Takeover;
use crate::model::time::Hlc;

const PARTITION: PartitionId = PartitionId(2);

fn id(name: &str) -> RegionId {
    name.parse().unwrap()
}

fn nodes(region: &str) -> Vec<NodeAddress> {
    vec![NodeAddress {
        node: format!("{region}-1").parse().unwrap(),
        address: format!("{region}:1"),
    }]
}

fn dot(region: &str, incarnation: u32, seq: Seq) -> Dot {
    let replica = ReplicaId {
        region: id(region),
        incarnation: Incarnation(incarnation),
    };
    Dot { replica, seq }
}

fn vectors(dots: &[Dot]) -> RegionVectors {
    [(PARTITION, dots.iter().copied().collect())].into()
}

fn initial() -> RegionList {
    RegionList::provisional(["ap", "eu", "us"].map(|name| (id(name), nodes(name)))).recorded()
}

/// Returns a list in which `eu` was removed after change 5 of incarnation 7, in favor of `us`.
fn removed() -> RegionList {
    let changes = FinalChanges::of(id("eu"), [&vectors(&[dot("eu", 7, 5)])]);
    let evicting = initial().evict(id("eu"), id("us")).unwrap();
    evicting.remove(id("eu"), &changes).unwrap()
}

fn readmitted() -> RegionList {
    let joining = removed().readmit(id("eu"), nodes("eu")).unwrap();
    joining.promote(id("eu")).unwrap()
}

#[test]
fn final_changes_are_the_maximum_over_all_reports() {
    let one = vectors(&[dot("eu", 7, 5), dot("us", 1, 9)]);
    let other = vectors(&[dot("eu", 7, 3), dot("eu", 8, 1)]);
    let all = FinalChanges::of(id("eu"), [&one, &other]);
    let missing = |report| all.count_beyond(&FinalChanges::of(id("eu"), [report]));
    assert_eq!((missing(&one), missing(&other)), (1, 2));
    assert_eq!(all.count_beyond(&FinalChanges::default()), 6);
}

#[test]
fn unshipped_changes_are_found_in_every_incarnation() {
    let changes = FinalChanges::of(id("eu"), [&vectors(&[dot("eu", 6, 2), dot("eu", 7, 5)])]);
    let local = [dot("ap", 1, 9), dot("eu", 6, 2), dot("eu", 7, 8), dot("eu", 9, 1)];
    let next = |after| changes.first_beyond(id("eu"), PARTITION, &local.into_iter().collect(), after);
    assert_eq!(next(None), Some(dot("eu", 7, 6)));
    assert_eq!(next(Some(dot("eu", 7, 6))), Some(dot("eu", 7, 7)));
    assert_eq!(next(Some(dot("eu", 7, 8))), Some(dot("eu", 9, 1)));
    assert_eq!(next(Some(dot("eu", 9, 1))), None);
}

#[test]
fn changes_beyond_the_final_sequence_numbers_stay_abandoned_after_readmission() {
    for (change, while_removed, after_readmission) in [
        (dot("eu", 7, 5), false, false),
        (dot("eu", 7, 6), true, true),
        (dot("eu", 6, 1), true, false),
        (dot("eu", 8, 1), true, false),
        (dot("us", 7, 6), false, false),
    ] {
        let found = [removed(), readmitted()].map(|list| list.is_abandoned(PARTITION, &change));
        assert_eq!(found, [while_removed, after_readmission], "{change}");
    }
}

#[test]
fn new_region_cannot_use_the_address_of_a_member() {
    let mut copied = nodes("eu");
    copied[0].address = "us:1".to_owned();
    let error = removed().readmit(id("eu"), copied).unwrap_err().to_string();
    assert!(error.contains("already the address of node us-1"), "{error}");
}

#[test]
fn successor_must_be_another_active_region() {
    for successor in ["eu", "moon"] {
        assert!(initial().decommission(id("eu"), id(successor)).is_err());
    }
    let leaving = initial().decommission(id("eu"), id("us")).unwrap();
    assert_eq!(
        (leaving.successor(id("eu")), leaving.heir(id("eu"))),
        (id("us"), id("eu"))
    );
    assert_eq!(removed().heir(id("eu")), id("us"));
    let successor_leaving = removed().decommission(id("us"), id("ap")).unwrap();
    assert_eq!(successor_leaving.heir(id("eu")), id("us"));
    let without_successor = removed().evict(id("us"), id("ap")).unwrap();
    assert_eq!(without_successor.heir(id("eu")), id("ap"));
}

#[test]
fn token_replaces_removed_region_with_epoch() {
    let token = |epoch| {
        let mut token = SessionToken::from_iter([(id("eu"), Hlc(9)), (id("us"), Hlc(4))]);
        token.epoch = epoch;
        token
    };
    for (list, issued, expected) in [
        (initial(), 0, (0, Hlc(9))),
        (removed(), 0, (3, Hlc::ZERO)),
        // The timestamp may be from a readmitted region, of which this list is unaware.
        (removed(), 5, (5, Hlc(9))),
        (readmitted(), 0, (5, Hlc::ZERO)),
        (readmitted(), 5, (5, Hlc(9))),
    ] {
        let mut token = token(issued);
        list.prune_issued(&mut token);
        assert_eq!((token.epoch, token.timestamp(id("eu"))), expected, "{list}");
        assert_eq!(token.timestamp(id("us")), Hlc(4));
    }
    let has_all = |seq| removed().has_final_changes(PARTITION, &[dot("eu", 7, seq)].into_iter().collect());
    assert!(has_all(5) && !has_all(4));
}

#[test]
fn home_is_repaired_only_if_it_depends_on_a_removed_region() {
    let needs = |seq| Some(vectors(&[dot("eu", 7, seq)]).into_iter().collect());
    for (home, takeover, expected) in [
        (Some("eu"), None, Some("us")),
        (Some("ap"), None, None),
        (None, None, None),
        // `ap` may still have strong writes in flight.
        (Some("eu"), Some(("ap", None)), None),
        (Some("eu"), Some(("ap", needs(5))), Some("us")),
        (Some("ap"), Some(("eu", None)), Some("ap")),
        (Some("ap"), Some(("eu", needs(5))), None),
        (Some("ap"), Some(("eu", needs(6))), Some("ap")),
        (None, Some(("eu", None)), Some("us")),
    ] {
        let configuration = NamespaceConfiguration {
            home_region: home.map(id),
            takeover: takeover.map(|(from, needs)| Takeover {
                from: id(from),
                needs,
            }),
            ..NamespaceConfiguration::default()
        };
        assert_eq!(
            removed().home_repairer(&configuration),
            expected.map(id),
            "{configuration:?}"
        );
    }
}

#[test]
fn node_that_missed_its_removal_stays_removed() {
    let current = readmitted();
    let eu = id("eu");
    assert!(current.has_readmitted(&eu, &initial()) && !current.has_readmitted(&id("us"), &initial()));
    assert!(!current.has_readmitted(&eu, &current) && !removed().has_readmitted(&eu, &initial()));
    let own = current.before_readmission(&eu, &initial());
    assert!(own.is_fenced(&eu) && current.has_readmitted(&eu, &own));
    assert_eq!(own.epoch(), removed().epoch());
}

#[test]
fn suspension_is_reversible_and_preserves_a_decommission() {
    let eu = id("eu");
    let leaving = initial().decommission(eu, id("us")).unwrap();
    for list in [initial(), leaving.seal(eu).unwrap(), leaving] {
        let suspended = list.suspend(eu).unwrap();
        assert!(suspended.is_suspended(&eu) && !list.is_suspended(&eu));
        assert!(suspended.evict(eu, id("us")).unwrap().resume(eu).is_err());
        let resumed = suspended.resume(eu).unwrap();
        assert!(!resumed.is_suspended(&eu));
        assert_eq!(resumed.state(&eu), list.state(&eu));
        assert_eq!(resumed.successor(eu), list.successor(eu));
        assert_eq!(resumed.is_sealed(&eu), list.is_sealed(&eu));
    }
}
