//! Compares searches with filtered S3 listings in clusters of real nodes.

use atoll_node::verify::verify_search_indexes;
use atoll_runtime::env::store::{Family, Store as _};

use crate::harness::s3_client::texts;
use crate::harness::{ClusterNode, TestCluster, check, until, wait_until};

const VERSIONING: &str = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
const PROD: &str = "<Tagging><TagSet><Tag><Key>env</Key><Value>prod</Value></Tag></TagSet></Tagging>";

async fn set_index(node: &ClusterNode, is_enabled: bool) {
    node.write(
        "PUT /v1/data/photos",
        &format!(r#"{{"search_index": {is_enabled}}}"#),
    )
    .await;
}

/// Writes an object with attributes that are derived from `seed`, and returns its version ID.
async fn put(node: &ClusterNode, key: usize, seed: usize) -> String {
    let headers = [
        ("x-amz-tagging", ["env=prod", "env=production"][seed % 2]),
        ("x-amz-meta-owner", ["Ann Lee", "Ann", "Bo"][seed % 3]),
        ("content-type", ["image/png", "text/plain"][seed / 2 % 2]),
    ];
    let response = node
        .s3(&format!("PUT /photos/{key}"), &headers, &"x".repeat(seed))
        .await;
    response.expect(200).header("x-amz-version-id").to_owned()
}

/// Returns the matching keys, or `None` if a page did not come from the index.
async fn search(node: &ClusterNode, query: &str) -> Option<Vec<String>> {
    let query: String = form_urlencoded::byte_serialize(query.as_bytes()).collect();
    let mut keys = Vec::new();
    let mut after = Some(String::new());
    while let Some(cursor) = after {
        let target = format!("GET /v1/data/photos/search?q={query}&limit=4&after={cursor}");
        let page = node.api(&target, &[], "").await.json();
        let objects = page["objects"].as_array().filter(|_| page["indexed"] == true)?;
        keys.extend(
            objects
                .iter()
                .map(|object| object["key"].as_str().unwrap().to_owned()),
        );
        after = page["next"].as_str().map(str::to_owned);
    }
    Some(keys)
}

async fn assert_matches_listing(cluster: &TestCluster) {
    cluster.converge().await;
    // Metadata names need neither their prefix nor a particular case (`minio/mc#4790`).
    let queries = [
        "tag.env=prod",
        "meta.Owner=\"Ann Lee\"",
        "type^=image/ size>4",
        "modified>=2020-01-01",
    ];
    let mut expected = queries.map(|_| Vec::<String>::new());
    let listing = cluster[0].s3("GET /photos", &[], "").await.expect(200);
    for key in texts(&listing, "Key") {
        let object = cluster[0].s3(&format!("GET /photos/{key}"), &[], "").await;
        let tags = cluster[0]
            .s3(&format!("GET /photos/{key}?tagging"), &[], "")
            .await;
        let matches = [
            texts(&tags, "Value") == ["prod"],
            object.header("x-amz-meta-owner") == "Ann Lee",
            object.header("content-type") == "image/png" && object.body.len() > 4,
            true,
        ];
        for (keys, is_match) in expected.iter_mut().zip(matches) {
            keys.extend(is_match.then(|| key.to_owned()));
        }
    }
    for node in cluster.nodes() {
        for (query, keys) in queries.iter().zip(&expected) {
            let found = wait_until("the index is ready", async || {
                search(node, query).await.ok_or("not ready")
            });
            assert_eq!(&found.await, keys, "{query} on {}", node.id);
        }
        // The check is not atomic, and replicas may still be moving.
        wait_until("the index matches the rows", async || {
            let mut findings = Vec::new();
            let count = cluster.config.partitions;
            verify_search_indexes(&*node.disk.store, count, |finding| findings.push(finding)).unwrap();
            check(findings.is_empty(), findings.join("\n"))
        })
        .await;
    }
}

async fn wait_for_removal(cluster: &TestCluster) {
    let is_empty = |node: &ClusterNode| node.disk.store.last(Family::Search, &[], &[u8::MAX]) == Ok(None);
    until(async || cluster.nodes().iter().all(is_empty)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn search_equals_a_filtered_listing_in_every_region() {
    let mut cluster = TestCluster::two_regions().start_with_bucket().await;
    let eu = cluster.node("eu-1");
    let us = cluster.node("us-1");
    for key in 0..12 {
        put(eu, key, key).await;
    }
    set_index(eu, true).await;
    assert_matches_listing(&cluster).await;

    us.set_partitioned("eu", true).await;
    for key in 0..4 {
        put(eu, key, key + 5).await;
        put(us, 3 - key, key + 6).await;
    }
    eu.s3("DELETE /photos/3", &[], "").await.expect(204);
    eu.s3("PUT /photos/5?tagging", &[], PROD).await.expect(200);
    us.s3("DELETE /photos/6?tagging", &[], "").await.expect(204);
    us.set_partitioned("eu", false).await;
    us.s3("PUT /photos?versioning", &[], VERSIONING).await.expect(200);
    us.s3("DELETE /photos/8", &[], "").await.expect(204);
    let id = put(eu, 5, 3).await;
    eu.s3(&format!("DELETE /photos/5?versionId={id}"), &[], "")
        .await
        .expect(204);
    put(eu, 7, 9).await;
    eu.s3("PUT /photos/7?tagging&versionId=null", &[], PROD)
        .await
        .expect(200);
    assert_matches_listing(&cluster).await;

    cluster.stop_node("eu-3").await;
    cluster.stop_node("us-1").await;
    put(&cluster[0], 11, 12).await;
    cluster.start_nodes(&["eu-3"]).await;
    cluster.start_new_nodes(&["us-1"]).await;
    until(async || {
        cluster
            .config
            .partitions
            .ids()
            .all(|id| cluster.node("us-1").holds(id))
    })
    .await;
    assert_matches_listing(&cluster).await;

    set_index(&cluster[0], false).await;
    wait_for_removal(&cluster).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn index_follows_moved_replicas_erasures_and_drops() {
    let builder = TestCluster::builder().region("us", 5).partitions(8);
    let cluster = builder.start_with_bucket().await;
    set_index(&cluster[0], true).await;
    for key in 0..12 {
        put(&cluster[0], key, key).await;
    }
    assert_matches_listing(&cluster).await;

    cluster[0].write("POST /v1/cluster/nodes/us-2/drain", "").await;
    cluster[0]
        .write("POST /v1/cluster/erasures?namespace=photos&prefix=1", "")
        .await;
    until(async || texts(&cluster[0].s3("GET /photos", &[], "").await, "Key").len() == 9).await;
    until(async || {
        cluster[0].api("GET /v1/cluster/nodes", &[], "").await.json()["nodes"][1]["state"] == "drained"
    })
    .await;
    assert_matches_listing(&cluster).await;

    cluster[0].write("DELETE /v1/data/photos", "").await;
    wait_for_removal(&cluster).await;
    cluster[0].s3("PUT /photos", &[], "").await.expect(200);
    put(&cluster[0], 20, 12).await;
    set_index(&cluster[0], true).await;
    assert_matches_listing(&cluster).await;
    cluster.stop().await;
}
