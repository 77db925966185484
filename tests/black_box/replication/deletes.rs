//! Deletes during outages and concurrent writes. Deleted data is not resurrected, later writes
//! survive, and losing versions appear in the conflict log.

use serde_json::{Value, json};

use crate::harness::{Cluster, HttpResponse, Region};

#[tokio::test(flavor = "multi_thread")]
async fn delete_reaches_peer_after_outage() {
    let cluster = Cluster::start().await;
    let us = cluster.us();
    let eu = cluster.eu();
    let ap = cluster.ap();
    eu.put("register", "v").await;
    eu.add("counter", 9).await;
    eu.change_set("set", &["a", "b"], &[]).await;
    eu.change_map("map", json!({ "f": 1, "g": 2 }), &[]).await;
    cluster.converged().await;
    for stop_mode in ["stop", "kill"] {
        match stop_mode {
            "stop" => eu.stop().await,
            _ => eu.kill(),
        }
        us.delete("register").await;
        us.call("DELETE", "/v1/data/shop/counters/counter", "")
            .await
            .expect(204);
        us.change_set("set", &[], &["a"]).await;
        ap.change_map("map", json!({}), &["f"]).await;
        // Restarts the sender during the peer's outage to check that the delete is durable.
        us.kill();
        us.start().await;
        eu.start().await;
        cluster.converged().await;
        for region in cluster.regions() {
            assert_eq!(region.get("register").await, None, "{stop_mode} {}", region.id);
            assert_eq!(region.count("counter").await, 0);
            assert_eq!(region.members("set").await, ["b"]);
            assert_eq!(region.fields("map").await, json!({ "g": 2 }));
            assert!(region.keys("shop").await.is_empty());
        }
        eu.put("register", "again").await;
        eu.add("counter", 4).await;
        eu.change_set("set", &["a"], &[]).await;
        eu.change_map("map", json!({ "f": 3 }), &[]).await;
        cluster.converged().await;
        assert_eq!(us.get("register").await.unwrap(), b"again");
        assert_eq!(us.count("counter").await, 4);
        assert_eq!(us.members("set").await, ["a", "b"]);
    }
    cluster.stop_and_verify().await;
}

const KEYS: [&str; 3] = ["deleted-last", "written-last", "written-twice"];

/// Asserts that the conflict log contains each losing version exactly once.
async fn assert_conflicts_logged(region: &Region, earlier: &[HttpResponse; 3], later: &[HttpResponse; 3]) {
    let conflicts = region.conflicts().await;
    let expected = [
        ("concurrent_delete", json!("bG9zdA==")),
        ("delete_overruled", json!(null)),
        ("concurrent_write", json!("AP8=")),
    ];
    for (index, (reason, value)) in expected.iter().enumerate() {
        let matches_key = |lost: &&Value| lost["key"] == KEYS[index];
        let lost: Vec<_> = conflicts.iter().filter(matches_key).collect();
        assert_eq!(lost.len(), 1, "{reason}: {conflicts:?}");
        assert_eq!(
            (&lost[0]["reason"], &lost[0]["value_base64"]),
            (&json!(reason), value)
        );
        assert_eq!(lost[0]["loser"], earlier[index].header("atoll-version"));
        assert_eq!(lost[0]["winner"], later[index].header("atoll-version"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_writes_merge_and_losing_versions_are_logged() {
    let cluster = Cluster::start_single_node_regions().await;
    let us = cluster.us();
    let eu = cluster.eu();
    let ap = cluster.ap();
    for key in KEYS {
        us.put(key, "before").await;
    }
    let all = ["removed", "added-again", "gone"];
    us.change_set("set", &all, &[]).await;
    us.change_map("map", json!({ "updated": 1, "removed": 1, "both": 1 }), &[])
        .await;
    cluster.converged().await;
    us.pause_all().await;
    let earlier = [
        us.put(KEYS[0], "lost").await,
        us.delete(KEYS[1]).await,
        us.put(KEYS[2], b"\x00\xff".to_vec()).await,
    ];
    us.change_set("set", &[], &["added-again", "gone"]).await;
    // A remove affects only the adds it has observed, so this concurrent add survives.
    us.change_set("set", &["removed"], &[]).await;
    us.change_map("map", json!({ "both": "us" }), &["updated", "removed"])
        .await;
    let later = [
        eu.delete(KEYS[0]).await,
        eu.put(KEYS[1], "stays").await,
        eu.put(KEYS[2], "from eu").await,
    ];
    eu.change_set("set", &["added-again"], &["removed", "gone"]).await;
    eu.change_map("map", json!({ "updated": 2, "both": "eu" }), &[])
        .await;
    us.resume_all().await;
    cluster.converged().await;
    for region in cluster.regions() {
        assert_eq!(region.get(KEYS[0]).await, None, "{}", region.id);
        assert_eq!(region.get(KEYS[1]).await.unwrap(), b"stays");
        assert_eq!(region.get(KEYS[2]).await.unwrap(), b"from eu");
        assert_eq!(region.keys("shop").await, KEYS[1..]);
        assert_eq!(region.members("set").await, ["added-again", "removed"]);
        let fields = region.fields("map").await;
        assert_eq!(fields, json!({ "updated": 2, "both": "eu" }));
        assert_conflicts_logged(region, &earlier, &later).await;
    }
    // A write that has observed the winning version is not a conflict.
    let conflict_count = us.conflicts().await.len();
    ap.put(KEYS[2], "after").await;
    ap.change_set("set", &[], &["added-again", "removed"]).await;
    cluster.converged().await;
    assert_eq!(us.get(KEYS[2]).await.unwrap(), b"after");
    assert!(us.members("set").await.is_empty());
    assert_eq!(us.conflicts().await.len(), conflict_count);
    cluster.stop_and_verify().await;
}
