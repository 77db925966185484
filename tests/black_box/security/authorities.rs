//! Certificate changes on a live cluster: CA rotation without failed requests
//! (docs/operations/troubleshooting.md) and certificate revocation (docs/guides/security.md).

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::Value;

use crate::harness::{Cluster, Region, atoll, check, wait_until};
use crate::membership::nodes::add_with_retries;
use crate::observability::metrics::value;

/// Runs a command that may block on nodes, and asserts that it succeeds.
fn run(arguments: &[&str]) {
    tokio::task::block_in_place(|| atoll(arguments)).expect(0);
}

fn copy(certificates: &Path, node: &Region, files: &[&str]) {
    for file in files {
        std::fs::copy(certificates.join(file), node.certificates().join(file)).unwrap();
    }
}

/// Waits until the node's trusted CAs satisfy `predicate`.
async fn wait_for_trusted_cas(node: &Region, description: &str, predicate: impl Fn(&[Value]) -> bool) {
    wait_until(&format!("{} {description}", node.node()), async || {
        let status = node
            .call("GET", "/v1/cluster/status", "")
            .await
            .expect(200)
            .json();
        check(predicate(status["authorities"].as_array().unwrap()), &status)
    })
    .await;
}

/// Performs every step of a CA rotation on all nodes.
async fn rotate_ca(cluster: &Cluster) {
    let certificates = cluster.dir().join("certs");
    let dir = certificates.to_str().unwrap();
    run(&["certs", "init", "--cluster", &cluster.name, "--dir", dir, "--add"]);
    for node in cluster.nodes() {
        copy(&certificates, node, &["ca.pem"]);
    }
    for node in cluster.nodes() {
        wait_for_trusted_cas(node, "trusts both CAs", |cas| cas.len() == 2).await;
    }
    for node in cluster.nodes() {
        let id = node.node();
        run(&[
            "certs", "issue", "--region", node.id, "--node", &id, "--dir", dir, "--force",
        ]);
        copy(&certificates, node, &[&format!("{id}.pem"), &format!("{id}.key")]);
        run(&["config", "reload", "--endpoint", &node.url()]);
    }
    cluster.linked().await;
    for node in cluster.nodes() {
        let is_old_ca_unused =
            |cas: &[Value]| cas[0]["connections"] == 0 && cas[1]["issued_local_certificate"] == true;
        wait_for_trusted_cas(node, "has no connections that use the old CA", is_old_ca_unused).await;
    }
    run(&["certs", "retire", "--dir", dir]);
    for node in cluster.nodes() {
        copy(&certificates, node, &["ca.pem"]);
    }
    for node in cluster.nodes() {
        wait_for_trusted_cas(node, "trusts only the new CA", |cas| cas.len() == 1).await;
    }
}

/// Increments a counter until stopped and returns the number of increments. Every request must
/// succeed on the first attempt.
async fn add_without_retries(region: Arc<Region>, key: &str, is_stopped: Arc<AtomicBool>) -> i64 {
    let path = format!("/v1/data/shop/counters/{key}");
    let mut adds = 0;
    while !is_stopped.load(Ordering::Relaxed) {
        region.call("POST", &path, r#"{"add": 1}"#).await.expect(200);
        adds += 1;
    }
    adds
}

#[tokio::test(flavor = "multi_thread")]
async fn ca_rotation_loses_no_requests() {
    // The long grace period keeps a disk stall from failing a request.
    let long_grace = "[http]\ndrain_ms = 0\nshutdown_grace_ms = 60000\n";
    let cluster = Cluster::builder().nodes(1).tables(long_grace).start().await;
    let is_stopped = Arc::new(AtomicBool::new(false));
    let clients = cluster.regions().iter().map(|region| {
        let region = Arc::clone(region);
        let is_stopped = Arc::clone(&is_stopped);
        tokio::spawn(async move {
            (
                region.id,
                add_without_retries(Arc::clone(&region), region.id, is_stopped).await,
            )
        })
    });
    let clients: Vec<_> = clients.collect();
    rotate_ca(&cluster).await;
    is_stopped.store(true, Ordering::Relaxed);
    for client in clients {
        let (region, adds) = client.await.unwrap();
        assert!(adds > 0);
        cluster.converged().await;
        assert_eq!(cluster.ap().count(region).await, adds, "{region}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ca_rotation_in_three_node_region_applies_writes_exactly_once() {
    let cluster = Cluster::builder().regions(1).nodes(3).start().await;
    let is_stopped = Arc::new(AtomicBool::new(false));
    let client = tokio::spawn(add_with_retries(
        cluster.nodes().to_vec(),
        0,
        Arc::clone(&is_stopped),
    ));
    rotate_ca(&cluster).await;
    is_stopped.store(true, Ordering::Relaxed);
    let (adds, longest) = client.await.unwrap();
    println!("{adds} adds, the longest took {longest:?}");
    cluster.converged().await;
    assert_eq!(cluster.nodes()[2].count("rolling-0").await, adds);
}

async fn revoked_connections(node: &Region) -> f64 {
    let metrics = node.call("GET", "/metrics", "").await.expect(200).text();
    value(&metrics, "atoll_revoked_connections_total", &[])
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_node_rejoins_with_new_certificate() {
    let cluster = Cluster::builder().nodes(1).start().await;
    let us = cluster.us();
    let eu = cluster.eu();
    let ap = cluster.ap();
    let certificates = cluster.dir().join("certs");
    let id = ap.node();
    let dir = certificates.to_str().unwrap();
    // Certificate issue times have a resolution of one second.
    tokio::time::sleep(Duration::from_secs(1)).await;
    run(&["certs", "revoke", &id, "--dir", dir]);

    // An invalid line would disable the revocation, so the reload must fail.
    let bundle = std::fs::read_to_string(certificates.join("ca.pem")).unwrap();
    std::fs::write(us.certificates().join("ca.pem"), bundle + "revoked mistyped\n").unwrap();
    let rejected =
        tokio::task::block_in_place(|| atoll(&["config", "reload", "--endpoint", &us.url()])).expect(1);
    assert!(
        rejected.stderr.contains("invalid revocation line"),
        "{}",
        rejected.stderr
    );

    for node in [us, eu] {
        copy(&certificates, node, &["ca.pem"]);
    }
    // A reload applies the revocation at once. The other node finds it by polling the file.
    run(&["config", "reload", "--endpoint", &us.url()]);
    assert!(revoked_connections(us).await > 0.0);
    for node in [us, eu] {
        node.wait_for_link_with_error(ap.id, "down", "revoked").await;
    }
    assert!(revoked_connections(eu).await > 0.0);
    ap.wait_for_link_with_error(us.id, "down", "revoked").await;
    ap.put("shared", "apart").await;

    run(&[
        "certs", "issue", "--region", ap.id, "--node", &id, "--dir", dir, "--force",
    ]);
    copy(
        &certificates,
        ap,
        &["ca.pem", &format!("{id}.pem"), &format!("{id}.key")],
    );
    cluster.linked().await;
    cluster.converged().await;
    assert_eq!(us.get("shared").await.unwrap(), b"apart");
}
