//! `atoll worker list` and `/metrics` report the background workers of running nodes.

use serde_json::Value;

use crate::harness::{Cluster, atoll, check, wait_until};
use crate::observability::metrics::{metrics, value};

#[tokio::test(flavor = "multi_thread")]
async fn workers_of_every_node_are_listed_and_counted() {
    let cluster = Cluster::builder().regions(2).nodes(1).start().await;
    let endpoints = format!("{},{}", cluster.us().url(), cluster.eu().url());
    let list = |options: &[&str]| {
        atoll(
            &[
                ["worker", "list", "--endpoint", endpoints.as_str()].as_slice(),
                options,
            ]
            .concat(),
        )
    };

    let table = list(&[]).expect(0).stdout;
    for text in [", 0 failing", "storage/committer ", "partitions/partition ("] {
        assert_eq!(table.matches(text).count(), 2, "{text} in {table}");
    }
    let table = list(&["partitions", "--all"]).expect(0).stdout;
    assert!(
        table.contains("partitions/partition/0 ") && !table.contains("storage/"),
        "{table}"
    );
    let table = list(&["storage", "--errors"]).expect(0).stdout;
    assert!(table.contains("(eu-west): no matching workers"), "{table}");

    let json: Value = serde_json::from_str(&list(&["health", "--json"]).expect(0).stdout).unwrap();
    assert_eq!(json[1]["region"], "eu-west");
    assert_eq!(json[1]["status"]["workers"][0]["path"], "health/monitor");

    let partly_down = format!("127.0.0.1:1,{endpoints}");
    let table = atoll(&["worker", "list", "--endpoint", &partly_down])
        .expect(1)
        .stdout;
    assert!(
        table.contains("127.0.0.1:1  unreachable") && table.contains("(us-east)"),
        "{table}"
    );

    wait_until("the metrics count a run", async || {
        let text = metrics(cluster.us()).await;
        assert!(!text.contains("partitions/partition/"), "{text}");
        let runs = value(&text, "atoll_worker_runs_total", &["worker=\"health/monitor\""]);
        check(runs >= 1.0, text)
    })
    .await;
}
