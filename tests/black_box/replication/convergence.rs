//! Regions that write to the same keys concurrently converge without silently losing data.

use serde_json::json;

use crate::harness::{Acknowledged, Cluster, Load};

#[tokio::test(flavor = "multi_thread")]
async fn three_regions_converge_after_concurrent_writes_to_the_same_keys() {
    let cluster = Cluster::start().await;
    let mut tasks = tokio::task::JoinSet::new();
    for region in cluster.regions() {
        let region = std::sync::Arc::clone(region);
        tasks.spawn(async move {
            let mut sum = 0;
            for round in 0..30_i64 {
                let key = format!("register/{}", round % 5);
                region.put(&key, format!("{} {round}", region.id)).await;
                sum += round - 10;
                region.add("counter", round - 10).await;
                let unique_member = format!("{}-{round}", region.id);
                region
                    .change_set("set", &[&unique_member, "shared"], &["shared"])
                    .await;
                region
                    .change_map("map", json!({ region.id: round, "last": unique_member }), &[])
                    .await;
            }
            sum
        });
    }
    let sums: i64 = tasks.join_all().await.into_iter().sum();
    cluster.converged().await;

    let members = cluster.us().members("set").await;
    assert_eq!(members.iter().filter(|member| *member != "shared").count(), 90);
    for region in cluster.regions() {
        assert_eq!(region.count("counter").await, sums, "{}", region.id);
        assert_eq!(region.members("set").await, members);
        assert_eq!(region.fields("map").await, cluster.us().fields("map").await);
        for round in 0..5 {
            let key = format!("register/{round}");
            assert_eq!(region.get(&key).await, cluster.us().get(&key).await, "{key}");
        }
        for peer in ["us-east", "eu-west", "ap-south"]
            .iter()
            .filter(|peer| **peer != region.id)
        {
            assert_eq!(region.fields("map").await[peer], 29);
            let peer_status = region.wait_for_idle(peer).await;
            assert_eq!(peer_status["state"], "healthy", "{peer_status}");
        }
    }
    cluster.stop_and_verify().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_load_on_all_regions_loses_no_writes() {
    let cluster = Cluster::start().await;
    let loads: Vec<_> = cluster
        .regions()
        .iter()
        .map(|region| Load::start(region, "all", 3))
        .collect();
    for load in &loads {
        load.wait_for_acknowledged(400).await;
    }
    let mut acknowledged = Acknowledged::default();
    for load in loads {
        acknowledged.merge(load.finish().await);
    }
    assert!(acknowledged.rejected.is_empty());
    cluster.converged().await;
    for region in cluster.regions() {
        acknowledged.assert_matches(region).await;
    }
    cluster.stop_and_verify().await;
}
