//! Deliveries to a webhook. `scripts/ci/test-integrations` covers NATS, Kafka and signatures.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;

use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::cluster::placed_features as placed;
use crate::harness::feeds::Replica;
use crate::harness::{TestCluster, check, until, wait_until};
use crate::services::backup;

const RULE: &str = "<NotificationConfiguration><QueueConfiguration><Queue>arn:atoll:sqs:::hook</Queue>\
    <Event>s3:ObjectCreated:*</Event><Event>s3:ObjectRemoved:*</Event><Filter><S3Key><FilterRule>\
    <Name>suffix</Name><Value>.jpg</Value></FilterRule></S3Key></Filter></QueueConfiguration>\
    </NotificationConfiguration>";
const DEAD_LETTERS: &str = "/v1/cluster/sinks/hook/dead-letters";

#[derive(Default)]
struct Webhook {
    /// The status with which to respond to the events that contain a text.
    failure: Mutex<Option<(&'static str, u16)>>,
    /// One line for each accepted event, starting with the region that sent it.
    accepted: Mutex<BTreeSet<String>>,
}

impl Webhook {
    /// Starts a server, and returns it with its `[[sink]]` table.
    async fn start(options: &str) -> (Arc<Self>, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let webhook = Arc::<Self>::default();
        let address = listener.local_addr().unwrap();
        let server = Arc::clone(&webhook);
        let service = service_fn(move |request| Arc::clone(&server).respond(request));
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service.clone()));
            }
        });
        (
            webhook,
            format!("[[sink]]\nname = 'hook'\nurl = 'http://{address}/{{region}}'\n{options}"),
        )
    }

    async fn respond(self: Arc<Self>, request: Request<Incoming>) -> Result<Response<String>, Infallible> {
        let mut line = request.uri().path()[1..].to_owned();
        let event: Value = serde_json::from_slice(&request.collect().await.unwrap().to_bytes()).unwrap();
        for path in [
            "/Records/0/eventName",
            "/Records/0/s3/object/key",
            "/key",
            "/value",
        ] {
            line.extend(
                event
                    .pointer(path)
                    .and_then(Value::as_str)
                    .map(|text| format!(" {text}")),
            );
        }
        let failure = self.failure.lock().filter(|(text, _)| line.contains(text));
        self.accepted.lock().extend(failure.is_none().then_some(line));
        let response = Response::builder().status(failure.map_or(204, |(_, status)| status));
        Ok(response.body(String::new()).unwrap())
    }

    async fn expect(&self, lines: &[&str]) {
        wait_until("the webhook has exactly the expected events", async || {
            let accepted = self.accepted.lock();
            check(accepted.iter().eq(lines), format!("{accepted:?}"))
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn notifications_survive_an_outage_and_the_eviction_of_their_origin() {
    let (webhook, table) = Webhook::start("").await;
    let regions = TestCluster::builder()
        .region("ap", 1)
        .region("eu", 1)
        .region("us", 1);
    let mut cluster = regions.tables(&table).start_with_bucket().await;
    let eu = cluster.node("eu-1");
    let us = cluster.node("us-1");
    us.s3("PUT /photos/before-the-rule.jpg", &[], "v")
        .await
        .expect(200);
    us.s3("PUT /photos?notification", &[], &RULE.replace("hook", "unknown"))
        .await
        .expect(400);
    us.s3("PUT /photos?notification", &[], RULE).await.expect(200);
    cluster.converge().await;
    eu.s3("PUT /photos/filtered.txt", &[], "v").await.expect(200);
    eu.s3("PUT /photos/a/b%20c.jpg", &[], "v").await.expect(200);
    webhook.expect(&["eu ObjectCreated:Put a/b+c.jpg"]).await;

    *webhook.failure.lock() = Some(("", 503));
    eu.s3("DELETE /photos/a/b%20c.jpg", &[], "").await.expect(204);
    us.s3("PUT /photos/us.jpg", &[], "v").await.expect(200);
    cluster.converge().await;
    cluster.stop_node("eu-1").await;
    cluster[0].write("POST /v1/cluster/regions/eu/evict", "").await;
    *webhook.failure.lock() = None;
    webhook
        .expect(&[
            "eu ObjectCreated:Put a/b+c.jpg",
            "eu ObjectRemoved:Delete a/b+c.jpg",
            "us ObjectCreated:Put us.jpg",
        ])
        .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_events_become_dead_letters_that_can_be_replayed() {
    let (webhook, table) =
        Webhook::start("namespaces = ['shop']\ndelivery = 'every_region'\nmax_attempts = 2").await;
    let cluster = TestCluster::two_regions().tables(&table).start().await;
    let node = cluster.node("eu-3");
    let count = async |target: String| {
        let page = node.api(&target, &[], "").await.expect(200).json();
        page["dead_letters"].as_array().unwrap().len()
    };
    // A new region does not deliver the changes that are part of its initial resync.
    until(async || {
        node.handles()
            .partitions
            .ids()
            .all(|partition| node.holds(partition))
    })
    .await;
    cluster.converge().await;
    *webhook.failure.lock() = Some(("poison", 422));
    for path in ["shop/registers/poison", "shop/registers/fine", "bank/registers/k"] {
        node.write(&format!("PUT /v1/data/{path}"), "v").await;
    }
    webhook.expect(&["eu fine v", "us fine v"]).await;
    until(async || count(format!("GET {DEAD_LETTERS}")).await >= 2).await;
    assert_ne!(count(format!("POST {DEAD_LETTERS}/replay")).await, 0);

    *webhook.failure.lock() = None;
    until(async || {
        count(format!("POST {DEAD_LETTERS}/replay")).await + count(format!("GET {DEAD_LETTERS}")).await == 0
    })
    .await;
    webhook
        .expect(&["eu fine v", "eu poison v", "us fine v", "us poison v"])
        .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn live_restore_sends_notifications() {
    let target = tempfile::tempdir().unwrap();
    let (webhook, tables) = Webhook::start(&backup::table(&target, backup::WRITER)).await;
    let cluster = TestCluster::builder()
        .region("us", 1)
        .tables(&tables)
        .start_with_bucket()
        .await;
    let node = &cluster[0];
    node.s3("PUT /photos/lost.jpg", &[], "v").await.expect(200);
    backup::run(node, "create").await;
    let at = backup::restore_point(node).await;
    node.s3("DELETE /photos/lost.jpg", &[], "").await.expect(204);
    node.s3("PUT /photos/extra.jpg", &[], "v").await.expect(200);
    node.s3("PUT /photos?notification", &[], RULE).await.expect(200);
    backup::run(node, &format!("restore?namespace=photos&at={at}")).await;
    webhook
        .expect(&[
            "us ObjectCreated:Put lost.jpg",
            "us ObjectRemoved:Delete extra.jpg",
        ])
        .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_regions_of_a_placement_deliver_its_events() {
    let (webhook, table) =
        Webhook::start("namespaces = ['users']\ndelivery = 'every_region'\nmax_attempts = 1").await;
    let cluster = placed::start(placed::regions().tables(&table)).await;
    let de = cluster.node("de-1");
    let us = cluster.node("us-1");
    de.s3("PUT /photos", &[], placed::BUCKET_IN_EU).await.expect(200);
    de.s3("PUT /photos?notification", &[], RULE).await.expect(200);
    let mut replica = Replica::default();
    replica.catch_up(de, "users").await;
    us.write(
        "PUT /v1/data/users/consumers/indexer",
        &json!({"cursor": replica.cursor}).to_string(),
    )
    .await;

    *webhook.failure.lock() = Some(("poison", 422));
    de.write("PUT /v1/data/users/registers/poison", "v").await;
    de.s3("PUT /photos/cat.jpg", &[], "v").await.expect(200);
    let in_eu = async |target: &str| us.api(target, placed::IN_EU, "").await.expect(200).json();
    until(async || in_eu(&format!("GET {DEAD_LETTERS}")).await["dead_letters"][1].is_object()).await;
    *webhook.failure.lock() = None;
    until(async || {
        in_eu(&format!("POST {DEAD_LETTERS}/replay")).await;
        webhook.accepted.lock().len() >= 4
    })
    .await;
    webhook
        .expect(&[
            "de ObjectCreated:Put cat.jpg",
            "de poison v",
            "fr ObjectCreated:Put cat.jpg",
            "fr poison v",
        ])
        .await;
    until(async || {
        in_eu("GET /v1/cluster/consumers")
            .await
            .to_string()
            .contains("indexer")
    })
    .await;
    // Without the placement, a receiver would mistake events of different engines for duplicates.
    assert!(
        replica.catch_up(de, "users").await[0]["id"]
            .as_str()
            .unwrap()
            .starts_with("eu-")
    );
    assert!(!us.disk.contains(b"poison") && !us.disk.contains(b"cat.jpg"));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replay_continues_after_a_throttled_tenant() {
    let (webhook, table) =
        Webhook::start("namespaces = ['acme/shop', 'globex/shop']\nmax_attempts = 1").await;
    let cluster = TestCluster::builder()
        .region("us", 1)
        .tables(&table)
        .start()
        .await;
    let node = &cluster[0];
    cluster.converge().await;
    *webhook.failure.lock() = Some(("", 422));
    for tenant in ["acme", "globex"] {
        node.write(&format!("PUT /v1/data/{tenant}%2Fshop/registers/{tenant}"), "v")
            .await;
    }
    let call = async |target: &str| node.api(target, &[], "").await.expect(200).json();
    until(async || call(&format!("GET {DEAD_LETTERS}")).await["dead_letters"][1].is_object()).await;

    *webhook.failure.lock() = Some(("acme", 429));
    let page = call(&format!("POST {DEAD_LETTERS}/replay")).await;
    assert_eq!(page["dead_letters"][0]["key"], "acme");
    webhook.expect(&["us globex v"]).await;
    cluster.stop().await;
}
