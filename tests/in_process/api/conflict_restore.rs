//! Tests of restoring losing versions, and of listing them newest first.

use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::causality::Consistency;
use atoll_core::model::objects::object::{ChunkId, ChunkRef, ObjectBytes, ObjectVersion};
use atoll_core::model::records::change::{ConflictPolicy, Delta, Replaces};
use atoll_core::model::records::{RecordId, RecordType};
use atoll_core::model::request::{Action, Operation, Precondition, Transaction, WriteRequest};
use serde_json::{Value, json};

use crate::api::access::AuthServer;
use crate::harness::TestCluster;
use crate::harness::api_client::TestServer;
use crate::harness::objects::{content, key, photos};

fn restore(conflict: &Value) -> String {
    format!(
        "POST /v1/cluster/conflicts/restore?id={}",
        conflict["id"].as_str().unwrap()
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_losing_version_is_restored_in_all_regions() {
    let cluster = TestCluster::two_regions().start_with_bucket().await;
    let eu = &cluster[0];
    let us = cluster.node("us-1");
    us.write("PUT /v1/data/shop/registers/deleted", "base").await;
    for target in ["PUT /photos/removed", "PUT /photos/tagged"] {
        us.s3(target, &[], "base").await.expect(200);
    }
    cluster.converge().await;
    us.set_partitioned("eu", true).await;
    let photo = content("photo", 100_000);
    let tags = |value: &str| {
        format!("<Tagging><TagSet><Tag><Key>k</Key><Value>{value}</Value></Tag></TagSet></Tagging>")
    };
    us.api(
        "PUT /v1/data/shop/registers/typed",
        &[("content-type", "text/csv")],
        "lost",
    )
    .await
    .expect(204);
    us.write("DELETE /v1/data/shop/registers/deleted", "").await;
    us.write("PUT /v1/data/shop/maps/map/field", "1").await;
    us.s3("PUT /photos/large", &[("content-type", "image/png")], &photo)
        .await
        .expect(200);
    us.s3("DELETE /photos/removed", &[], "").await.expect(204);
    us.s3("PUT /photos/tagged?tagging", &[], &tags("lost"))
        .await
        .expect(200);
    // No node has this version's chunk, as after garbage collection.
    let chunk = ChunkRef {
        id: ChunkId::in_default_scope(b"gone"),
        len: 4,
    };
    let version = Arc::new(ObjectVersion {
        size: 4,
        bytes: ObjectBytes::Chunks(vec![chunk]),
        ..ObjectVersion::default()
    });
    let put = Operation::PutObject {
        version,
        keeps_versions: false,
    };
    let write = Transaction::single(WriteRequest::new(photos(), key("gone"), Precondition::None, put));
    us.execute(Consistency::LocalQuorum, Action::Write(write))
        .await
        .unwrap();
    for path in ["registers/typed", "registers/deleted", "maps/map/field"] {
        eu.write(&format!("PUT /v1/data/shop/{path}"), "2").await;
    }
    for path in ["large", "removed", "tagged?tagging", "gone"] {
        eu.s3(&format!("PUT /photos/{path}"), &[], &tags("won"))
            .await
            .expect(200);
    }
    us.set_partitioned("eu", false).await;
    cluster.converge().await;

    let list = async |order: &str| {
        let page = cluster[1]
            .api(&format!("GET /v1/cluster/conflicts?order={order}"), &[], "")
            .await
            .json();
        page["conflicts"].as_array().unwrap().clone()
    };
    let conflicts = list("newest").await;
    assert!(conflicts.iter().rev().eq(&list("oldest").await));
    assert_eq!(conflicts.len(), 7, "{conflicts:?}");
    for conflict in &conflicts {
        let response = eu.api(&restore(conflict), &[], "").await;
        if conflict["key"] == "gone" {
            response.problem_containing(409, "conflict", "garbage-collected");
            continue;
        }
        // The data may be unreachable until the link is up in both directions.
        if response.status != 204 {
            eu.write(&restore(conflict), "").await;
        }
        if conflict["key"] == "large" {
            assert_eq!(
                json!([conflict["content_type"], conflict["size"]]),
                json!(["image/png", 100_000])
            );
        }
    }
    cluster.converge().await;
    for node in [eu, us] {
        let typed = node.api("GET /v1/data/shop/registers/typed", &[], "").await;
        assert!(
            typed.body == "lost" && typed.header("content-type") == "text/csv",
            "{typed:?}"
        );
        node.api("GET /v1/data/shop/registers/deleted", &[], "")
            .await
            .expect(404);
        node.wait_for_value("/v1/data/shop/maps/map/field", "1").await;
        let large = node.s3("GET /photos/large", &[], "").await;
        assert!(large.body == photo && large.header("content-type") == "image/png");
        node.s3("GET /photos/removed", &[], "").await.expect(404);
        let tagged = node.s3("GET /photos/tagged?tagging", &[], "").await;
        assert!(String::from_utf8_lossy(&tagged.body).contains("lost"));
    }
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_tenant_restores_only_its_own_conflicts() {
    let node = AuthServer::start(None).await;
    let acme = node.key("role=admin&tenant=acme").await;
    let other = node.key("role=admin&tenant=other").await;
    node.send(&acme, "PUT /v1/data/shop/registers/k")
        .await
        .expect(204);
    let record = RecordId::new("acme/shop".parse().unwrap(), RecordType::Register, key("k"));
    let delete = Delta::Register {
        policy: ConflictPolicy::Lww,
        replaces: Replaces::Seen,
        content: None,
    };
    node.server
        .remote_change_to("eu-west", record, delete, false)
        .await;
    let target = restore(&node.send(&acme, "GET /v1/cluster/conflicts").await.json()["conflicts"][0]);
    for (caller, restored, read) in [(&other, 404, 404), (&acme, 204, 200)] {
        node.send(caller, &target).await.expect(restored);
        node.send(&acme, "GET /v1/data/shop/registers/k")
            .await
            .expect(read);
    }
    for (id, status) in [("0".repeat(36), 404), ("x".to_owned(), 400)] {
        node.send(&acme, &restore(&json!({"id": id})))
            .await
            .expect(status);
    }
}

#[tokio::test(start_paused = true)]
async fn newest_first_pages_reverse_the_log() {
    let server = TestServer::start().await;
    for (index, pause_ms) in [0, 0, 0, 0, 900, 1, 0, 0, 0, 0, 30, 2].into_iter().enumerate() {
        tokio::time::advance(Duration::from_millis(pause_ms)).await;
        server
            .body(&format!("PUT /v1/data/shop/registers/{index}"), "x")
            .await
            .expect(204);
        server
            .remote_put("eu-west", &index.to_string(), ConflictPolicy::Lww, None)
            .await;
    }
    let mut after = String::new();
    let mut listed = Vec::new();
    for _ in 0..6 {
        let page = server
            .json(
                &format!("GET /v1/cluster/conflicts?order=newest&limit=2&after={after}"),
                "",
            )
            .await;
        listed.extend(page["conflicts"].as_array().unwrap().iter().cloned());
        after = page["next"].as_str().unwrap_or_default().to_owned();
    }
    listed.reverse();
    assert_eq!(after, "");
    assert_eq!(
        json!(listed),
        server.json("GET /v1/cluster/conflicts", "").await["conflicts"]
    );
}
