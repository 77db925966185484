//! Tests the transitions of placement definitions and of the lists that follow them.

use super::*;
use crate::model::cluster::region_list::{FinalChanges, NodeAddress};

fn regions() -> [RegionId; 3] {
    ["a", "b", "c"].map(|id| id.parse().unwrap())
}

fn list_of(regions: &[RegionId]) -> RegionList {
    let nodes = |id: &RegionId| {
        vec![NodeAddress {
            node: id.as_str().parse().unwrap(),
            address: format!("{id}:1"),
        }]
    };
    RegionList::provisional(regions.iter().map(|id| (*id, nodes(id)))).recorded()
}

fn put(list: &RegionList, name: &str, regions: &[RegionId]) -> Transition {
    let regions = regions.iter().copied().collect();
    list.put_placement(
        name.parse().unwrap(),
        &regions,
        Transit::Proxy,
        PartitionCount::new(4).unwrap(),
    )
}

/// Returns the cluster's list with the placement `eu`, the engine's list and the placement's ID.
fn placed_in(members: &[RegionId]) -> (RegionList, RegionList, PlacementId) {
    let cluster = put(&list_of(&regions()), "eu", members).unwrap();
    let id = cluster.placements()[0].id;
    (cluster, list_of(members), id)
}

/// Finishes a join or advances a departure, as the engine's workers do.
fn advance(engine: &RegionList) -> Option<RegionList> {
    let entry = engine.changing().next()?;
    match entry.state {
        Joining => engine.promote(entry.id).ok(),
        Leaving => engine.finish_decommission(entry.id, None).ok(),
        _ => engine.remove(entry.id, &FinalChanges::default()).ok(),
    }
}

/// Runs all steps, and returns every version of the cluster's list and of the engine's list.
fn settle(
    cluster: &mut RegionList,
    engine: &mut RegionList,
    id: PlacementId,
) -> Vec<(RegionList, RegionList)> {
    let mut history = Vec::new();
    loop {
        assert!(cluster.is_valid() && engine.is_valid() && history.len() < 20);
        history.push((cluster.clone(), engine.clone()));
        if let Some(next) = engine.follow(cluster, id).or_else(|| advance(engine)) {
            *engine = next;
        } else if let Some(next) = cluster.record_progress(id, engine) {
            *cluster = next;
        } else {
            return history;
        }
    }
}

#[test]
fn invalid_changes_are_explained() {
    let [a, b, c] = regions();
    let (list, _, PlacementId { name, .. }) = placed_in(&[a]);
    let full = (1..PLACEMENTS_MAX).fold(list.clone(), |list, n| {
        put(&list, &format!("p{n}"), &[a]).unwrap()
    });
    let joining = list.add_to_placement(name, b).unwrap();
    let deleting = list.start_deletion(name).unwrap();
    let restarted = put(&deleting, "eu", &[a]).unwrap().start_deletion(name).unwrap();
    for (result, text) in [
        (put(&list, "us", &[]), "no regions"),
        (put(&list, "us", &["x".parse().unwrap()]), "not an active region"),
        (
            put(&list.decommission(c, a).unwrap(), "us", &[c]),
            "not an active region",
        ),
        (put(&list, "global", &[a]), "reserved"),
        (put(&list, "b", &[a]), "names a region"),
        (put(&list, "eu", &[a, b]), "already exists"),
        (put(&full, "us", &[a]), "at most"),
        (list.add("eu".parse().unwrap(), Vec::new()), "names a placement"),
        (list.remove_from_placement(name, b, false), "not in placement"),
        (joining.remove_from_placement(name, a, true), "last copy"),
        (joining.decommission(a, b), "last copy"),
        (
            placed_in(&[a, b]).0.decommission(a, b).unwrap().seal(a),
            "still being removed",
        ),
        (restarted.delete_placement(name, deleting.epoch()), "changed"),
    ] {
        let error = result.unwrap_err().to_string();
        assert!(error.contains(text), "{error}");
    }
}

#[test]
fn outdated_lists_never_undo_a_change() {
    let [a, b, _] = regions();
    let (mut cluster, mut engine, id) = placed_in(&[a]);
    let mut history = Vec::new();
    for is_member in [true, false, true, false] {
        cluster = if is_member {
            cluster.add_to_placement(id.name, b).unwrap()
        } else {
            cluster.remove_from_placement(id.name, b, false).unwrap()
        };
        assert!(
            history
                .iter()
                .all(|(_, old)| cluster.record_progress(id, old).is_none())
        );
        history.extend(settle(&mut cluster, &mut engine, id));
        assert_eq!(
            (engine.is_voter(&b), cluster.placements()[0].is_serving(&b)),
            (is_member, is_member)
        );
        for (old_cluster, old_engine) in &history {
            assert_eq!(engine.follow(old_cluster, id), None);
            assert_eq!(cluster.record_progress(id, old_engine), None);
        }
    }
}

#[test]
fn restored_engine_reconnects_to_a_leaving_member() {
    let [a, b, _] = regions();
    let (mut cluster, mut engine, id) = placed_in(&[a]);
    // The first snapshot has no entry for the member, and the second has its earlier removal.
    for _ in 0..2 {
        let snapshot = engine.clone();
        cluster = cluster.add_to_placement(id.name, b).unwrap();
        settle(&mut cluster, &mut engine, id);
        cluster = cluster.remove_from_placement(id.name, b, false).unwrap();
        let restored = snapshot.follow(&cluster, id).unwrap();
        assert_eq!(restored.state(&b), Some(Joining));
        assert_eq!(cluster.record_progress(id, &restored), None);
        settle(&mut cluster, &mut engine, id);
    }
}

#[test]
fn leaving_region_stays_if_the_last_active_region_is_lost() {
    let [a, b, _] = regions();
    let (cluster, engine, id) = placed_in(&[a, b]);
    let cluster = cluster.remove_from_placement(id.name, a, false).unwrap();
    let mut engine = engine.follow(&cluster, id).unwrap();
    let mut cluster = cluster.remove_from_placement(id.name, b, true).unwrap();
    settle(&mut cluster, &mut engine, id);
    assert!(engine.linked().eq([a]) && cluster.placements()[0].serving_regions().eq([a]));
}

#[test]
fn region_joins_again_if_its_removal_is_canceled_too_late() {
    let [a, b, _] = regions();
    let (cluster, mut engine, id) = placed_in(&[a, b]);
    let copy = cluster.placements()[0].copy_in(&a).unwrap();
    let leaving = cluster.remove_from_placement(id.name, a, false).unwrap();
    settle(&mut leaving.clone(), &mut engine, id);
    let canceled = leaving.add_to_placement(id.name, a).unwrap();
    let reversed = canceled.remove_from_placement(id.name, b, false).unwrap();
    for mut cluster in [canceled, reversed] {
        settle(&mut cluster, &mut engine.clone(), id);
        assert!(cluster.placements()[0].serving_regions().eq([a, b]));
        assert_eq!(cluster.obsolete, [(a, copy)]);
    }
}

/// NATS deleted streams that were missing from its metadata (nats-server issues 4410 and 5382).
#[test]
fn copy_is_obsolete_only_after_a_recorded_removal() {
    let [a, b, c] = regions();
    let (cluster, engine, id) = placed_in(&[a, b]);
    let copy = cluster.placements()[0].copy_in(&b).unwrap();
    assert_eq!(
        (CopyId::parse("eu-2"), CopyId::parse("eu-02")),
        (Some(copy), None)
    );
    assert!(!list_of(&[a, b, c]).advanced().advanced().is_obsolete(&b, copy));
    let joining = placed_in(&[a]).0.add_to_placement(id.name, b).unwrap();
    assert_eq!(joining.evict(a, b).unwrap().obsolete, []);
    for (changed, is_obsolete) in [(cluster.decommission(b, a), true), (cluster.evict(b, a), false)] {
        let mut changed = changed.unwrap();
        assert!(!changed.is_obsolete(&b, copy));
        settle(&mut changed, &mut engine.clone(), id);
        assert_eq!(changed.placements()[0].member(&b), None);
        assert_eq!(
            (changed.is_obsolete(&a, copy), changed.is_obsolete(&b, copy)),
            (false, is_obsolete)
        );
    }
}
