//! Tests of the cluster-wide check for objects whose data is missing.

use atoll_core::format::manifest;
use atoll_core::model::causality::Consistency;
use atoll_core::model::objects::Chunk;
use atoll_core::model::objects::object::{ChunkRef, ManifestRef, ObjectBytes};
use atoll_core::model::request::Precondition;
use atoll_objects::Stored;
use serde_json::{Value, json};

use crate::harness::objects::{content, version_of};
use crate::harness::{ClusterNode, TestCluster, check, s3_client, wait_until};

/// Writes intact objects, an object without its chunk, and an object with only its manifest.
async fn write_objects(node: &ClusterNode) {
    let put = async |name: &str, stored: &Stored| {
        let put = node.put_object(name, stored, Consistency::LocalQuorum, Precondition::default());
        assert_eq!(put.await, Ok(true));
    };
    put(
        "inline",
        &node.store_object("inline", &content("inline", 10)).await,
    )
    .await;
    let mut stored = node.store_object("intact", &content("intact", 20_000)).await;
    put("intact", &stored).await;
    let scope = version_of(&stored).chunks()[0].scope();
    let lost = ChunkRef {
        id: Chunk::new(scope, content("lost", 20_000)).id(),
        len: 20_000,
    };
    stored.bytes = ObjectBytes::Chunks(vec![lost]);
    put("no-chunk", &stored).await;
    let listing = Chunk::new(scope, manifest::encode(&[lost]));
    let (id, _) = node.chunks().put(listing).await.unwrap();
    stored.bytes = ObjectBytes::Manifests(vec![ManifestRef { id, len: 20_000 }]);
    put("only-manifest", &stored).await;
}

/// Scans all pages. Returns the number of checked versions and the affected versions.
async fn scan(node: &ClusterNode, limit: usize) -> (u64, Value) {
    let mut checked = 0;
    let mut found = Vec::new();
    let mut after = String::new();
    loop {
        let target = format!("GET /v1/cluster/missing-objects?limit={limit}&after={after}");
        let page = node.api(&target, &[], "").await.expect(200).json();
        checked += page["checked"].as_u64().unwrap();
        found.extend(page["objects"].as_array().unwrap().iter().cloned());
        match page["next"].as_str() {
            Some(next) => after = next.to_owned(),
            None => return (checked, found.into()),
        }
    }
}

fn expected(state: &str, unreachable: &[&str]) -> (u64, Value) {
    let entries = ["no-chunk", "only-manifest"].map(|key| {
        json!({
            "bucket": "photos", "key": key, "version": "null", "size": 20_000, "is_current": true,
            "state": state, "unreachable": unreachable,
        })
    });
    (4, json!(entries))
}

async fn wait_for_scan(node: &ClusterNode, expected: &(u64, Value)) {
    wait_until("the scan has the expected result", async || {
        let found = scan(node, 1000).await;
        check(found == *expected, format!("{found:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_node_lists_lost_objects_in_pages() {
    let cluster = TestCluster::single_node().start_with_bucket().await;
    assert_eq!(scan(&cluster[0], 1000).await, (0, json!([])));
    write_objects(&cluster[0]).await;
    for limit in [1, 3, 1000] {
        assert_eq!(scan(&cluster[0], limit).await, expected("lost", &[]));
    }
    for (key, data) in [
        ("inline", "present"),
        ("intact", "present"),
        ("no-chunk", "missing"),
        ("only-manifest", "missing"),
    ] {
        let head = s3_client::send(
            &cluster[0],
            &format!("HEAD /photos/{key}"),
            &[("atoll-data", "check")],
            "",
        )
        .await;
        assert_eq!(head.expect(200).headers["atoll-data"], data, "{key}");
    }
    let rejected = cluster[0]
        .request("GET /v1/cluster/missing-objects?after=x", &[], "")
        .await;
    rejected.problem_containing(400, "invalid_request", "not a valid cursor");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_is_lost_only_if_every_node_has_responded() {
    let builder = TestCluster::builder().region("eu", 4).region("us", 1);
    let mut cluster = builder.start_with_bucket().await;
    write_objects(cluster.node("us-1")).await;
    for node in cluster.nodes() {
        wait_for_scan(node, &expected("lost", &[])).await;
    }
    cluster.stop_node("eu-4").await;
    for node in ["eu-1", "us-1"] {
        wait_for_scan(cluster.node(node), &expected("unknown", &["eu-4"])).await;
    }
    // One copy on any node is enough.
    let version = cluster.node("us-1").find_object("no-chunk").await.unwrap();
    let chunk = Chunk::new(version.chunks()[0].scope(), content("lost", 20_000));
    cluster.node("us-1").chunks().put(chunk).await.unwrap();
    assert_eq!(scan(&cluster[0], 1000).await, (4, json!([])));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_objects_are_found_in_the_share_of_another_node() {
    let mut cluster = TestCluster::builder().region("us", 3).start_with_bucket().await;
    // These keys fill the first two shares.
    for key in 0..32 {
        cluster[0]
            .s3(&format!("PUT /photos/{key}"), &[], "data")
            .await
            .expect(200);
    }
    write_objects(&cluster[0]).await;
    assert_eq!(scan(&cluster[0], 1000).await, (36, expected("lost", &[]).1));
    cluster.stop_node("us-3").await;
    assert_eq!(
        scan(&cluster[0], 1000).await,
        (36, expected("unknown", &["us-3"]).1)
    );
    cluster.stop().await;
}
