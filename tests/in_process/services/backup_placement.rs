//! Backups of placements, and restores of bindings.

use std::path::Path;

use serde_json::Value;
use tempfile::tempdir;

use crate::cluster::placed_features::{BUCKET_IN_EU, regions, start, with_auth_key};
use crate::harness::{ClusterNode, until};
use crate::services::backup::{finish_in, restore_point};

const RECORD: &str = "/v1/data/users/registers/secret-key";

fn table(name: &str, target: &Path, options: &str) -> String {
    format!(
        "[[backup]]\nname = '{name}'\ntarget = '{}'\ninterval_ms = 3600000\n{options}",
        target.display()
    )
}

/// Runs a job, and asserts that its state or message contains `expected`.
async fn run(node: &ClusterNode, backup: &str, operation: &str, expected: &str) {
    let job = finish_in(node, backup, operation).await;
    assert!(
        format!("{} {}", job["state"], job["message"]).contains(expected),
        "{job}"
    );
}

async fn settings(node: &ClusterNode, name: &str) -> Value {
    node.api(&format!("GET /v1/data/{name}"), &[], "")
        .await
        .expect(200)
        .json()
}

/// A restore must recreate the placement of its data (`cockroachdb/cockroach#57645`), and must fail if
/// the new cluster cannot provide that placement (`cockroachdb/cockroach#59984`).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restores_keep_data_in_its_placement() {
    let directory = tempdir().unwrap();
    let [main, eu] = ["main", "eu"].map(|name| directory.path().join(name));
    let source = regions().tables(&table("main", &main, "region = 'us'"));
    let source = start(source.tables(&table("eu", &eu, "region = 'de'\nplacement = 'eu'"))).await;
    let de = source.node("de-1");
    let us = source.node("us-1");
    de.write(&format!("PUT {RECORD}"), "secret-value").await;
    de.write("PUT /v1/data/shop/registers/k", "v").await;
    de.write("PUT /v1/data/acme%2F", r#"{"placements": ["eu"]}"#)
        .await;
    de.s3("PUT /photos", &[], BUCKET_IN_EU).await.expect(200);
    de.s3("PUT /photos/k", &[], "secret-photo").await.expect(200);
    tokio::join!(
        run(us, "main", "create", "succeeded"),
        run(us, "eu", "create", "succeeded")
    );
    let restore = format!(
        "restore?namespace=users&prefix=secret-&at={}",
        restore_point(de).await
    );
    de.write(&format!("PUT {RECORD}"), "overwritten").await;
    run(us, "eu", &restore, "succeeded").await;
    de.wait_for_value(RECORD, "secret-value").await;
    run(us, "eu", &format!("{restore}&into=copy"), "succeeded").await;
    us.wait_for_value("/v1/data/copy/registers/secret-key", "secret-value")
        .await;
    run(
        us,
        "eu",
        &format!("{restore}&into=shop"),
        "cannot restore the placement of shop",
    )
    .await;
    let rejected = us
        .api(&format!("POST /v1/cluster/backups/main/{restore}"), &[], "")
        .await;
    rejected.problem_containing(409, "conflict", "has the placement eu");
    run(de, "eu", "create", "succeeded").await;
    assert!(!us.disk.contains(b"secret-"));
    source.stop().await;

    let alias = directory.path().join("alias");
    std::os::unix::fs::symlink(&eu, &alias).unwrap();
    let clone = with_auth_key()
        .region("it", 1)
        .region("us", 1)
        .tables(&table("main", &main, "read_only = true"))
        .tables(&table("mislabeled", &alias, "read_only = true"))
        .tables(&table("eu", &eu, "read_only = true\nplacement = 'eu'"));
    let clone = clone.start().await;
    let us = clone.node("us-1");
    for operation in ["verify", "restore?all=true"] {
        run(us, "mislabeled", operation, "data of placement eu").await;
    }
    run(us, "main", "restore?all=true", "atoll placement create").await;
    clone.create_placement("eu", &["it"]).await;
    run(us, "main", "restore?all=true", "succeeded").await;
    assert_eq!(settings(us, "users").await["placement"], "eu");
    assert_eq!(settings(us, "acme%2F").await["placements"][0], "eu");
    let read = us.request(&format!("GET {RECORD}"), &[], "").await;
    read.problem_containing(503, "unavailable", "has not been restored");
    run(us, "eu", "restore?all=true", "succeeded").await;
    // The global backup predates this namespace.
    us.wait_for_value("/v1/data/copy/registers/secret-key", "secret-value")
        .await;
    us.wait_for_value(RECORD, "secret-value").await;
    assert_eq!(us.s3("GET /photos/k", &[], "").await.body, "secret-photo");
    assert!(!us.disk.contains(b"secret-"));
    clone.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_that_cannot_run_are_reported() {
    let directory = tempdir().unwrap();
    let [outside, unknown] = ["outside", "unknown"].map(|name| directory.path().join(name));
    let cluster = regions().tables(&table("outside", &outside, "region = 'us'\nplacement = 'eu'"));
    let cluster =
        start(cluster.tables(&table("unknown", &unknown, "region = 'us'\nplacement = 'asia'"))).await;
    let us = cluster.node("us-1");
    let list = us
        .api("GET /v1/cluster/backups", &[], "")
        .await
        .expect(200)
        .json();
    assert!(
        list["warnings"].to_string().contains("eu is not backed up"),
        "{list}"
    );
    for (index, (name, cause)) in [("outside", "not an active region"), ("unknown", "does not exist")]
        .into_iter()
        .enumerate()
    {
        assert!(
            list["backups"][index]["error"].to_string().contains(cause),
            "{list}"
        );
        let rejected = us
            .api(&format!("POST /v1/cluster/backups/{name}/create"), &[], "")
            .await;
        rejected.problem_containing(409, "conflict", cause);
    }
    until(async || {
        let conditions = us.handles().conditions.all();
        conditions
            .iter()
            .any(|condition| condition.summary == "no backup covers placement eu")
    })
    .await;
    assert!(!outside.exists() && !unknown.exists());
    cluster.stop().await;
}
