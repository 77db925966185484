//! Imports do not lose objects after an operator's mistake. The integration case `import_semantics`
//! covers a real source.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use atoll_api::s3::import::{
    Source, SourceAttributes, SourceBody, SourceError, SourceFuture, SourceListing, SourcePage, SourceVersion,
};
use atoll_auth::AuthKey;
use atoll_core::model::time::WallTime;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tempfile::tempdir;

use crate::harness::{ClusterNode, TestCluster, check, s3_client, wait_until};

const PATH: &str = "/v1/cluster/import?namespace=photos";
const KEYS: [&str; 4] = ["a", "b", "c", "d"];

/// Maps each key to its day of modification, which is also its only byte.
struct MemorySource(Mutex<BTreeMap<&'static str, u8>>);

impl MemorySource {
    fn day_of(&self, version: &SourceVersion) -> Result<u8, SourceError> {
        let day = self.0.lock().get(version.key.as_str()).copied();
        day.filter(|day| day.to_string() == version.etag)
            .ok_or(SourceError::Changed)
    }
}

impl Source for MemorySource {
    fn list<'a>(&'a self, listing: &'a SourceListing) -> SourceFuture<'a, SourcePage> {
        let objects = self.0.lock().clone().into_iter();
        let versions = objects.filter(|(key, _)| key.starts_with(&listing.prefix));
        let versions = versions.map(|(key, day)| SourceVersion {
            key: key.to_owned(),
            id: "null".to_owned(),
            modified: WallTime::from_millis(u64::from(day) * 86_400_000),
            is_delete_marker: false,
            size: 1,
            etag: day.to_string(),
        });
        let page = SourcePage {
            versions: versions.collect(),
            ..SourcePage::default()
        };
        Box::pin(async move { Ok(page) })
    }

    fn head<'a>(&'a self, version: &'a SourceVersion) -> SourceFuture<'a, SourceAttributes> {
        Box::pin(async move { self.day_of(version).map(|_| SourceAttributes::default()) })
    }

    fn get<'a>(&'a self, version: &'a SourceVersion) -> SourceFuture<'a, (SourceAttributes, SourceBody)> {
        Box::pin(async move {
            let data = Bytes::from(vec![self.day_of(version)?]);
            Ok((SourceAttributes::default(), stream::iter([Ok(data)]).boxed()))
        })
    }

    fn get_range<'a>(&'a self, _: &'a SourceVersion, _: Range<u64>) -> SourceFuture<'a, SourceBody> {
        unreachable!("no download is interrupted")
    }

    fn part_size<'a>(&'a self, _: &'a SourceVersion, _: usize) -> SourceFuture<'a, Option<u64>> {
        unreachable!("the objects have no parts")
    }
}

/// Returns a node that has imported [`KEYS`] as of day 2.
async fn imported(prune: bool) -> (TestCluster, Arc<MemorySource>) {
    let source = Arc::new(MemorySource(Mutex::new(KEYS.map(|key| (key, 2)).into())));
    let directory = tempdir().unwrap();
    let path = directory.path().join(atoll_auth::FILE_NAME);
    AuthKey::create(&path).unwrap();
    let auth_key = AuthKey::load(&path).unwrap().map(Arc::new);
    let client: Arc<dyn Source> = Arc::<MemorySource>::clone(&source);
    let builder = TestCluster::single_node().ports(move |_, mut ports| {
        let client = Arc::clone(&client);
        ports.import_sources = Arc::new(move |_| Ok(Arc::clone(&client)));
        ports.access.auth_key.clone_from(&auth_key);
        ports
    });
    let cluster = builder.start_with_bucket().await;
    run(
        &cluster[0],
        json!({"source": settings(), "prune": prune}),
        "succeeded",
    )
    .await;
    (cluster, source)
}

fn settings() -> Value {
    json!({"endpoint": "http://old", "bucket": "old", "access_key": "a", "secret_key": "s"})
}

async fn run(node: &ClusterNode, request: Value, state: &str) -> Value {
    node.api(&format!("PUT {PATH}"), &[], &request.to_string())
        .await
        .expect(202);
    let import = wait_until("the run ends", async || {
        let import = node.api(&format!("GET {PATH}"), &[], "").await.json();
        check(import["state"] != "running", &import).map(|()| import)
    })
    .await;
    assert_eq!(import["state"], state, "{import}");
    import
}

/// A conditional write would first bring the key's copies in line with the source.
async fn assert_conditional_write_is_rejected(node: &ClusterNode, condition: (&str, &str)) {
    let response = s3_client::send(node, "PUT /photos/a", &[condition], "new").await;
    response.expect(503);
}

/// Detaches the bucket, and returns the days of the objects that it has.
async fn detach(node: &ClusterNode) -> Vec<u8> {
    node.api(&format!("DELETE {PATH}&force=true"), &[], "")
        .await
        .expect(204);
    let mut days = Vec::new();
    for key in KEYS {
        let response = node.s3(&format!("GET /photos/{key}"), &[], "").await;
        if response.status != 404 {
            days.push(response.expect(200).body[0]);
        }
    }
    days
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn emptied_source_deletes_no_copy() {
    let (cluster, source) = imported(true).await;
    source.0.lock().clear();
    let import = run(&cluster[0], json!({}), "failed").await;
    assert!(
        import["message"].as_str().unwrap().contains("--max-delete 4"),
        "{import}"
    );
    assert_conditional_write_is_rejected(&cluster[0], ("if-match", "\"2\"")).await;
    assert_eq!(detach(&cluster[0]).await, [2; 4]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_conditional_write_deletes_no_copy() {
    let (cluster, source) = imported(true).await;
    let node = &cluster[0];
    source.0.lock().clear();
    for (request, condition, status) in [
        ("PUT /photos/a", ("if-match", "\"2\""), 404),
        ("PUT /photos/b", ("if-match", "*"), 404),
        ("PUT /photos/c", ("if-none-match", "*"), 200),
    ] {
        s3_client::send(node, request, &[condition], "\x07")
            .await
            .expect(status);
    }
    assert_eq!(detach(node).await, [2, 2, 7, 2]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolled_back_source_replaces_no_copy() {
    let (cluster, source) = imported(false).await;
    source.0.lock().extend([("a", 1), ("b", 1), ("c", 3)]);
    assert_eq!(
        run(&cluster[0], json!({}), "succeeded").await["counts"]["extra"],
        2
    );
    assert_conditional_write_is_rejected(&cluster[0], ("if-none-match", "*")).await;
    run(&cluster[0], json!({"prune": true}), "failed").await;
    assert_eq!(detach(&cluster[0]).await, [2, 2, 3, 2]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletes_within_the_limit_are_applied() {
    let (cluster, source) = imported(true).await;
    source.0.lock().remove("a");
    assert_eq!(
        run(&cluster[0], json!({}), "succeeded").await["counts"]["pruned"],
        1
    );
    source.0.lock().remove("b");
    source.0.lock().insert("c", 1);
    run(&cluster[0], json!({"max_delete": 1}), "failed").await;
    run(&cluster[0], json!({"max_delete": 2}), "succeeded").await;
    assert_eq!(detach(&cluster[0]).await, [1, 2]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_import_copies_deleted_objects_only_on_request() {
    let (cluster, _source) = imported(false).await;
    let node = &cluster[0];
    detach(node).await;
    node.s3("DELETE /photos/a", &[], "").await.expect(204);
    let request = json!({"source": settings()}).to_string();
    for query in ["", "&dry_run=true"] {
        let rejected = node.api(&format!("PUT {PATH}{query}"), &[], &request).await;
        rejected.problem_containing(409, "conflict", "--reimport");
    }
    let request = json!({"source": settings(), "reimport": true}).to_string();
    node.api(&format!("PUT {PATH}&dry_run=true"), &[], &request)
        .await
        .expect(204);
    node.s3("GET /photos/a", &[], "").await.expect(404);
    run(node, json!({"source": settings(), "reimport": true}), "succeeded").await;
    node.s3("GET /photos/a", &[], "").await.expect(200);
    cluster.stop().await;
}
