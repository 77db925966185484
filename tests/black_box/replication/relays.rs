//! Regions that cannot reach each other replicate through a third region.

use std::sync::Arc;

use crate::harness::{Cluster, DELAYED_DETOURS, Region, free_port, wait_until};

/// Configures `from` to dial `peer` on an unused port.
fn make_unreachable(from: &Region, peer: &Region) {
    let unused_port = free_port();
    from.edit_config(|text| {
        text.replace(
            &format!("quic = \"127.0.0.1:{}\"", peer.port),
            &format!("quic = \"127.0.0.1:{unused_port}\""),
        )
    });
}

async fn wait_for_value(region: &Arc<Region>, key: &str, value: &str) {
    wait_until(&format!("{} has {key}", region.id), async || {
        match region.get(key).await {
            Some(found) if found == value.as_bytes() => Ok(()),
            found => Err(format!("{found:?}")),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn regions_without_a_link_converge_through_a_third() {
    let cluster = Cluster::prepare("").await;
    let us = cluster.us();
    let eu = cluster.eu();
    let ap = cluster.ap();
    make_unreachable(us, ap);
    make_unreachable(ap, us);
    for region in cluster.regions() {
        region.start().await;
    }
    us.wait_for_link("eu-west", "up").await;
    ap.wait_for_link("eu-west", "up").await;
    for round in 0..20 {
        us.put(&format!("us{round}"), "from us").await;
        us.add("counter", 1).await;
        ap.add("counter", 1).await;
        eu.add("counter", 1).await;
    }
    ap.put("ap", "from ap").await;
    cluster.converged().await;
    for region in cluster.regions() {
        assert_eq!(region.count("counter").await, 60, "{}", region.id);
        assert_eq!(region.get("us19").await.unwrap(), b"from us");
        assert_eq!(region.get("ap").await.unwrap(), b"from ap");
    }
    us.wait_for_error("ap-south", "127.0.0.1").await;
    let peer_status = us.wait_for_link("ap-south", "down").await;
    assert_eq!(peer_status["state"], "unhealthy");
    cluster.stop_and_verify().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_of_failed_region_are_relayed() {
    let cluster = Cluster::start().await;
    let us = cluster.us();
    let eu = cluster.eu();
    let ap = cluster.ap();
    ap.pause_all().await;
    for region in [us, eu] {
        region.wait_for_link("ap-south", "paused").await;
    }
    us.put("a", "from us").await;
    us.put("b", "from us").await;
    us.change_set("set", &["x", "y"], &[]).await;
    wait_for_value(eu, "b", "from us").await;
    cluster.converged_among(&[0, 1]).await;
    us.kill();
    // These writes depend on commits from us-east that only eu-west has received.
    eu.put("b", "after us").await;
    eu.change_set("set", &[], &["x"]).await;
    assert_eq!(ap.get("a").await, None);
    ap.resume("eu-west").await;
    cluster.converged_among(&[1, 2]).await;
    assert_eq!(ap.get("a").await.unwrap(), b"from us");
    assert_eq!(ap.get("b").await.unwrap(), b"after us");
    assert_eq!(ap.members("set").await, ["y"]);
    assert!(
        ap.conflicts().await.is_empty(),
        "a causally later write must not conflict"
    );
    us.start().await;
    ap.resume("us-east").await;
    cluster.linked().await;
    cluster.converged().await;
    cluster.stop_and_verify().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dependency_on_paused_region_is_fetched_from_sender() {
    let cluster = Cluster::start_with(DELAYED_DETOURS).await;
    let us = cluster.us();
    let eu = cluster.eu();
    let ap = cluster.ap();
    // Until us-east counts as unreachable, its commits are fetched only as dependencies.
    ap.pause("us-east").await;
    us.wait_for_link("ap-south", "paused").await;
    us.put("k", "from us").await;
    wait_for_value(eu, "k", "from us").await;
    eu.put("k", "after us").await;
    wait_for_value(ap, "k", "after us").await;
    assert!(
        ap.conflicts().await.is_empty(),
        "a causally later write must not conflict"
    );
    ap.resume("us-east").await;
    cluster.converged().await;
}
