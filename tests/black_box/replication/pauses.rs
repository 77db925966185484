//! Links paused by an operator: regions diverge, report the pause, and converge after the link is
//! resumed.

use serde_json::json;

use crate::harness::Cluster;

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_region_diverges_and_converges_when_resumed() {
    let cluster = Cluster::start().await;
    let us = cluster.us();
    let eu = cluster.eu();
    let ap = cluster.ap();
    eu.put("shared", "before").await;
    eu.change_set("set", &["old"], &[]).await;
    cluster.converged().await;
    us.pause_all().await;
    for peer in [eu, ap] {
        us.wait_for_link(peer.id, "paused").await;
        peer.wait_for_link("us-east", "paused").await;
    }

    let by_us = us.put("shared", "us").await;
    us.put("only-us", "1").await;
    us.add("counter", 5).await;
    let by_eu = eu.put("shared", "eu").await;
    eu.add("counter", 7).await;
    eu.change_set("set", &["new"], &["old"]).await;
    ap.change_map("map", json!({ "field": [1, "two"] }), &[]).await;
    let peer_digest = cluster.converged_among(&[1, 2]).await;
    assert_ne!(us.digest().await["root"], peer_digest["root"]);
    assert_eq!(us.get("shared").await.unwrap(), b"us");
    assert_eq!(us.members("set").await, ["old"]);
    assert_eq!(eu.get("only-us").await, None);
    assert_eq!(ap.count("counter").await, 7);
    us.wait_for_peer("eu-west", "with a backlog of 3 changes", |peer_status| {
        peer_status["backlog_changes"] == 3
    })
    .await;

    us.resume_all().await;
    cluster.linked().await;
    cluster.converged().await;
    // In a multi-node region, a new leader's timestamps can be about 0.3 s ahead, so the last write
    // may not have the highest timestamp.
    let us_wins = by_us.header("atoll-version") > by_eu.header("atoll-version");
    let winner = if us_wins { b"us" } else { b"eu" };
    for region in cluster.regions() {
        assert_eq!(region.get("shared").await.unwrap(), winner, "{}", region.id);
        assert_eq!(region.get("only-us").await.unwrap(), b"1");
        assert_eq!(region.count("counter").await, 12);
        assert_eq!(region.members("set").await, ["new"]);
        assert_eq!(region.fields("map").await, json!({ "field": [1, "two"] }));
        assert_eq!(region.conflicts().await.len(), 1);
        for peer in cluster.regions().iter().filter(|peer| peer.id != region.id) {
            region.wait_for_idle(peer.id).await;
        }
    }
    cluster.stop_and_verify().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pause_survives_restarts_of_both_sides() {
    let cluster = Cluster::start().await;
    let us = cluster.us();
    let eu = cluster.eu();
    us.pause_all().await;
    us.put("k", "v").await;
    us.kill();
    us.start().await;
    eu.stop().await;
    eu.start().await;
    us.wait_for_link("eu-west", "paused").await;
    us.wait_for_link("ap-south", "paused").await;
    eu.wait_for_link("us-east", "paused").await;
    eu.wait_for_link("ap-south", "up").await;
    assert_eq!(eu.get("k").await, None);
    us.resume_all().await;
    cluster.converged().await;
    assert_eq!(eu.get("k").await.unwrap(), b"v");
}

#[tokio::test(flavor = "multi_thread")]
async fn link_survives_rapid_pause_and_resume() {
    let cluster = Cluster::start().await;
    let us = cluster.us();
    let eu = cluster.eu();
    for round in 0..20 {
        us.pause("eu-west").await;
        us.add("rounds", 1).await;
        us.resume("eu-west").await;
        if round % 3 == 0 {
            eu.pause("us-east").await;
            eu.resume("us-east").await;
        }
    }
    cluster.linked().await;
    cluster.converged().await;
    eu.put("after", "v").await;
    cluster.converged().await;
    assert_eq!(eu.count("rounds").await, 20);
    us.wait_for_idle("eu-west").await;
    eu.wait_for_idle("us-east").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_are_relayed_around_paused_link() {
    let cluster = Cluster::start().await;
    let us = cluster.us();
    let eu = cluster.eu();
    let ap = cluster.ap();
    us.pause("ap-south").await;
    ap.wait_for_link("us-east", "paused").await;
    us.put("k", "from us").await;
    ap.put("other", "from ap").await;
    cluster.converged_among(&[0, 1, 2]).await;
    for region in [us, eu] {
        assert_eq!(region.get("other").await.unwrap(), b"from ap");
    }
    assert_eq!(ap.get("k").await.unwrap(), b"from us");
}
