//! Tests read-after-create in multi-node regions, through hubs and in placements.

use crate::cluster::placed_features::{self, BUCKET_IN_EU};
use crate::harness::s3_client::send;
use crate::harness::{ClusterNode, TestCluster, until};

/// Delays replication, so that a read in another region overtakes the preceding write.
const SLOW_SHIPPING: &str = "[replication]\nbatch_delay_ms = 100\n";

async fn assert_read_after_create(writer: &ClusterNode, reader: &ClusterNode, key: &str) {
    let body = key.repeat(20_000);
    writer.s3("PUT /photos/starts-a-batch", &[], "").await.expect(200);
    writer
        .s3(&format!("PUT /photos/{key}"), &[], &body)
        .await
        .expect(200);
    let read = send(reader, &format!("GET /photos/{key}"), &[], "").await;
    assert!(read.expect(200).body == body);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_object_is_found_through_a_hub_from_every_node() {
    let builder = TestCluster::builder().region("us", 1).tables(SLOW_SHIPPING);
    let builder = builder.spoke("eu", 3, &["us"]).spoke("ap", 1, &["us"]);
    let cluster = Box::pin(builder.start_with_bucket()).await;
    let ap = cluster.node("ap-1");
    for (index, eu) in cluster.nodes_of("eu").iter().enumerate() {
        for peers in [&eu.handles().peers, &ap.handles().peers] {
            until(async || peers.iter().all(|peer| !peers.is_down(peer))).await;
        }
        assert_read_after_create(ap, eu, &format!("in{index}")).await;
        assert_read_after_create(eu, ap, &format!("out{index}")).await;
        let target = format!("PUT /photos/once{index}");
        ap.s3("PUT /photos/starts-a-batch", &[], "").await.expect(200);
        ap.s3(&target, &[], "first").await.expect(200);
        send(eu, &target, &[("if-none-match", "*")], "second")
            .await
            .expect(412);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lookup_stays_within_the_placement() {
    let builder = placed_features::regions().tables(SLOW_SHIPPING);
    let cluster = Box::pin(placed_features::start(builder)).await;
    let [de, fr, us] = ["de-1", "fr-1", "us-1"].map(|name| cluster.node(name));
    de.s3("PUT /photos", &[], BUCKET_IN_EU).await.expect(200);
    let outside = &us.handles().counters.cross_region_requests;
    let before = outside.get();
    assert_read_after_create(de, fr, "a").await;
    assert_read_after_create(fr, us, "b").await;
    fr.s3("GET /photos/missing", &[], "").await.expect(404);
    assert_eq!(outside.get(), before);

    let strong = [("atoll-consistency", "strong")];
    us.s3("PUT /vault", &strong, BUCKET_IN_EU).await.expect(200);
    let settings = fr.api("GET /v1/data/vault", &[], "").await.json();
    assert_eq!(settings["default_consistency"], "strong");
    cluster.stop().await;
}
