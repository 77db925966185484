//! Tests the recording of the dependencies of proxied requests.

use atoll_coordinator::consistency::proxied::record::{Dependencies, DependencyUpdate, Recorder, record_id};
use atoll_core::model::causality::Frontier;
use atoll_core::model::ids::{Incarnation, Namespace, PartitionId};
use atoll_core::model::samples::{dot, vector};
use futures_util::future::join_all;

use crate::harness::TestCluster;

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_updates_from_several_nodes_are_merged() {
    let cluster = Box::pin(TestCluster::single_node().start()).await;
    let iam = &cluster[0].coordinator().iam;
    let bucket: Namespace = "state".parse().unwrap();
    let id = record_id("eu".parse().unwrap(), &bucket, "us".parse().unwrap());
    let nodes = [Recorder::default(), Recorder::default()];
    let mut updates = Vec::new();
    for partition in 0..100 {
        let mut update = DependencyUpdate::default();
        update
            .added
            .frontier
            .insert_vector(PartitionId(partition), &vector(&[("de", 1)]));
        updates.push(update);
    }
    let mut writes = Vec::new();
    for (update, node) in updates.iter().zip(nodes.iter().cycle()) {
        writes.push(node.record(iam, &id, update));
    }
    assert!(join_all(writes).await.iter().all(Result::is_ok));
    let stored = Dependencies::load(iam, &id).await.unwrap();
    assert_eq!(stored.frontier.iter().count(), 100);

    let mut update = DependencyUpdate {
        removed: stored.frontier,
        ..DependencyUpdate::default()
    };
    update
        .added
        .frontier
        .insert_vector(PartitionId(0), &vector(&[("de", 2)]));
    nodes[0].record(iam, &id, &update).await.unwrap();
    assert_eq!(Dependencies::load(iam, &id).await.unwrap(), update.added);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ordered_record_drops_only_the_incarnations_that_a_member_removes() {
    let cluster = Box::pin(TestCluster::single_node().start()).await;
    let iam = &cluster[0].coordinator().iam;
    let bucket: Namespace = "state".parse().unwrap();
    let id = record_id("eu".parse().unwrap(), &bucket, "us".parse().unwrap());
    let frontier = |incarnations: &[u32]| {
        let mut frontier = Frontier::default();
        for &incarnation in incarnations {
            let mut change = dot("de", 1);
            change.replica.incarnation = Incarnation(incarnation);
            frontier.insert(PartitionId(0), change);
        }
        frontier
    };
    let recorder = Recorder::default();
    for (added, removed, expected) in [
        (frontier(&[97, 98, 99]), frontier(&[]), frontier(&[97, 98, 99])),
        (frontier(&[5]), frontier(&[]), frontier(&[5, 97, 98, 99])),
        (frontier(&[6]), frontier(&[5, 97, 98]), frontier(&[6, 99])),
    ] {
        let update = DependencyUpdate {
            added: Dependencies {
                frontier: added,
                holder: None,
                is_ordered: true,
            },
            removed,
            has_lost_changes: false,
        };
        recorder.record(iam, &id, &update).await.unwrap();
        assert_eq!(Dependencies::load(iam, &id).await.unwrap().frontier, expected);
    }
    cluster.stop().await;
}
