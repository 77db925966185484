//! Untrusted or incompatible peers are rejected, and both sides report the reason.

use std::path::Path;
use std::time::{Duration, SystemTime};

use atoll_net::certificates::{CertificateDir, Overwrite, Validity};

use crate::harness::{Cluster, DEADLINE, Region, atoll};

/// Issues a node certificate from the CA in `from`, and installs it on the node along with the CA
/// certificate.
fn install_certificate(region: &Region, from: &Path) {
    let node = region.node();
    let dir = from.to_str().unwrap();
    let node_args = ["--region", region.id, "--node", &node, "--dir", dir];
    atoll(&[&["certs", "issue", "--force"][..], &node_args].concat()).expect(0);
    for file in ["ca.pem".to_owned(), format!("{node}.pem"), format!("{node}.key")] {
        std::fs::copy(from.join(&file), region.certificates().join(&file)).unwrap();
    }
}

/// Asserts that the other regions keep replicating while eu-west is rejected.
async fn assert_other_regions_replicate(cluster: &Cluster) {
    cluster.us().put("among-others", "v").await;
    cluster.converged_among(&[0, 2]).await;
    assert_eq!(cluster.eu().get("among-others").await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_from_untrusted_ca_is_rejected() {
    let cluster = Cluster::start_single_node_regions().await;
    let us = cluster.us();
    let eu = cluster.eu();
    eu.stop().await;
    let other = cluster.dir().join("other-certs");
    let dir = other.to_str().unwrap();
    atoll(&["certs", "init", "--cluster", &cluster.name, "--dir", dir]).expect(0);
    install_certificate(eu, &other);
    eu.start().await;
    us.wait_for_error("eu-west", "cluster's CA").await;
    eu.wait_for_error("us-east", "cluster's CA").await;
    us.wait_for_link("eu-west", "down").await;
    us.wait_for_log("cluster's CA").await;
    eu.wait_for_log("cluster's CA").await;
    assert_other_regions_replicate(&cluster).await;
    // Installing valid certificates is enough for the node to rejoin.
    eu.stop().await;
    install_certificate(eu, &cluster.dir().join("certs"));
    eu.start().await;
    cluster.converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn partition_count_mismatch_is_rejected() {
    let cluster = Cluster::start_single_node_regions().await;
    let us = cluster.us();
    let eu = cluster.eu();
    eu.stop().await;
    std::fs::remove_dir_all(eu.data()).unwrap();
    eu.edit_config(|text| text.replace("partitions = 16", "partitions = 32"));
    eu.start_with(&["--start-empty"]).await;
    for (region, peer) in [(us, "eu-west"), (eu, "us-east")] {
        region.wait_for_error(peer, "32 partitions").await;
        region.wait_for_log("32 partitions").await;
    }
    assert_other_regions_replicate(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn region_missing_from_the_file_remains_a_member() {
    let cluster = Cluster::start_single_node_regions().await;
    let us = cluster.us();
    let eu = cluster.eu();
    us.stop().await;
    us.edit_config(|text| {
        let from = text.find("[[region]]\nid = \"eu-west\"").unwrap();
        let to = text.find("[[region]]\nid = \"ap-south\"").unwrap();
        format!("{}{}", &text[..from], &text[to..])
    });
    us.start().await;
    us.wait_for_log("differ from the cluster's region list").await;
    us.wait_for_link("eu-west", "up").await;
    eu.put("from-eu", "v").await;
    cluster.converged().await;
}

/// Installs a certificate that is valid for one day and expires at `expiry`.
fn issue_until(cluster: &Cluster, region: &Region, expiry: SystemTime) {
    let ca = CertificateDir::new(cluster.dir().join("certs"))
        .load_ca()
        .unwrap();
    let node = region.node().parse().unwrap();
    let not_before = expiry - Duration::from_secs(24 * 60 * 60);
    let validity = Validity::days(not_before, 1).unwrap();
    let pair = ca.issue(region.id.parse().unwrap(), node, validity).unwrap();
    CertificateDir::new(region.certificates())
        .write_node(node, &pair, Overwrite::Replace)
        .unwrap();
}

/// Starts a region and returns whether its link comes up before `expiry`. If not, the region is
/// left stopped.
async fn is_linked_before(peer: &Region, region: &Region, expiry: SystemTime) -> bool {
    match region.try_start(&[]).await {
        Ok(()) => {}
        Err(failed) if failed.log.contains("expired at") => return false,
        Err(failed) => panic!("{} did not start ({}): {}", region.id, failed.status, failed.log),
    }
    while SystemTime::now() < expiry {
        if peer.peer(region.id).await["link"] == "up" {
            return true;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    region.stop().await;
    false
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_certificate_fails_handshake_and_startup() {
    let cluster = Cluster::start_single_node_regions().await;
    let us = cluster.us();
    let eu = cluster.eu();
    eu.stop().await;
    // The certificate must stay valid until the node has started and linked. Doubles the lifetime
    // after each failed attempt.
    let mut lifetime = Duration::from_secs(4);
    let expiry = loop {
        let expiry = SystemTime::now() + lifetime;
        issue_until(&cluster, eu, expiry);
        if is_linked_before(us, eu, expiry).await {
            break expiry;
        }
        lifetime *= 2;
        assert!(lifetime < DEADLINE, "no link before the certificate expired");
    };
    // Existing connections stay open. The first handshake after the expiry fails on both sides.
    while SystemTime::now() <= expiry + Duration::from_secs(1) {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    us.kill();
    us.start().await;
    us.wait_for_error("eu-west", "expired").await;
    eu.wait_for_error("us-east", "expired").await;
    us.wait_for_log("expired").await;
    eu.wait_for_log("expired").await;
    // The rejected region is still connected to ap-south, so it can receive this write by relay.
    cluster.us().put("among-others", "v").await;
    cluster.converged_among(&[0, 2]).await;

    eu.stop().await;
    let failed = eu.try_start(&[]).await.unwrap_err();
    assert_eq!(failed.status.code(), Some(1));
    for words in ["eu-west-1.pem", "expired at", "atoll certs issue"] {
        assert!(failed.log.contains(words), "no {words:?} in {}", failed.log);
    }
    // The fix that the error suggests works.
    install_certificate(eu, &cluster.dir().join("certs"));
    eu.start().await;
    cluster.converged().await;
}
