//! Data survives restarts, and replication resumes where it stopped.

use crate::harness::{Cluster, wait_until};

#[tokio::test(flavor = "multi_thread")]
async fn data_survives_full_cluster_restart() {
    let cluster = Cluster::start().await;
    for region in cluster.regions() {
        for number in 0..50 {
            region
                .put(&format!("{}/{number}", region.id), format!("value {number}"))
                .await;
        }
        region.add("counter", 11).await;
        region.change_set("set", &[region.id], &[]).await;
    }
    let before = cluster.converged().await;
    for stop_mode in ["stop", "kill"] {
        for region in cluster.regions() {
            match stop_mode {
                "stop" => region.stop().await,
                _ => region.kill(),
            }
        }
        for region in cluster.regions() {
            region.start().await;
            let after = region.digest().await;
            assert_eq!(after, before, "{stop_mode} {}", region.id);
        }
        for region in cluster.regions() {
            assert_eq!(region.keys("shop").await.len(), 150, "{stop_mode} {}", region.id);
            assert_eq!(region.get("eu-west/49").await.unwrap(), b"value 49");
            assert_eq!(region.count("counter").await, 33);
            assert_eq!(region.members("set").await.len(), 3);
        }
        cluster.linked().await;
    }
    // The next write must get a fresh dot.
    cluster.us().put("after", "restarts").await;
    cluster.converged().await;
    assert_eq!(cluster.ap().get("after").await.unwrap(), b"restarts");
    cluster.stop_and_verify().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shipping_resumes_from_the_watermark_after_a_restart_of_either_side() {
    let cluster = Cluster::start().await;
    let us = cluster.us();
    let eu = cluster.eu();
    us.put("k", "0").await;
    cluster.converged().await;
    // eu-west has the write, but us-east may not have received the acknowledgment yet.
    us.wait_for_idle("eu-west").await;
    eu.stop().await;
    us.wait_for_link("eu-west", "down").await;
    for number in 0..30 {
        us.put(&format!("during/{number}"), "v").await;
    }
    // A single-node region reports the backlog immediately. In larger regions, each node reports
    // only the changes it has applied.
    us.wait_for_peer("eu-west", "with a backlog of 30 changes", |peer_status| {
        peer_status["backlog_changes"] == 30
    })
    .await;
    us.kill();
    us.start().await;
    us.put("k", "1").await;
    // The peer's position is unknown until it reconnects, so the backlog may be overestimated but
    // never underestimated.
    us.wait_for_peer(
        "eu-west",
        "with a backlog of at least 31 changes",
        |peer_status| peer_status["backlog_changes"].as_u64().unwrap() >= 31,
    )
    .await;
    eu.start().await;
    cluster.linked().await;
    cluster.converged().await;
    us.wait_for_idle("eu-west").await;
    assert_eq!(eu.keys("shop").await.len(), 31);
    assert_eq!(eu.get("k").await.unwrap(), b"1");
    assert!(eu.conflicts().await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn isolated_region_serves_and_reports_unreachable_peers() {
    let cluster = Cluster::start_with("[health]\nquorum_lost_ms = 3600000\n").await;
    let us = cluster.us();
    cluster.eu().kill();
    cluster.ap().kill();
    us.put("k", "alone").await;
    assert_eq!(us.get("k").await.unwrap(), b"alone");
    for peer in ["eu-west", "ap-south"] {
        // The error is recorded shortly after the link goes down.
        let peer_status = us.wait_for_link_with_error(peer, "down", "").await;
        assert_eq!(peer_status["state"], "unhealthy", "{peer_status}");
    }
    us.call("GET", "/health/region", "").await.expect(200);
    us.wait_for_state("healthy").await;
    // The reported lag must keep growing while the peer is unreachable.
    wait_until("the reported lag reaches one second", async || {
        let peer_status = us.peer("eu-west").await;
        if peer_status["lag_ms"].as_u64().is_some_and(|lag| lag >= 1000) {
            Ok(())
        } else {
            Err(peer_status)
        }
    })
    .await;
    cluster.eu().start().await;
    cluster.ap().start().await;
    cluster.converged().await;
    us.wait_for_idle("eu-west").await;
}
