//! `/metrics` exposes exactly the metrics in docs/reference/metrics.md, and their values reflect
//! activity.

use std::collections::BTreeSet;

use crate::harness::{Cluster, Region, check, wait_until};

/// Returns the metric names in a Prometheus text exposition.
fn exposed_names(metrics: &str) -> BTreeSet<String> {
    let types = metrics.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    let names = types.map(|line| match line.split_once(' ') {
        Some((name, _)) => name.to_owned(),
        None => panic!("{line}"),
    });
    names.collect()
}

/// Returns the metric names in the first column of the tables in docs/reference/metrics.md.
fn documented_names() -> BTreeSet<String> {
    // Cargo runs tests from the package root.
    let text = std::fs::read_to_string("docs/reference/metrics.md").unwrap();
    let cells = text
        .lines()
        .filter_map(|line| line.strip_prefix("| ")?.split(" | ").next());
    let names = cells
        .flat_map(|cell| cell.split('`').skip(1).step_by(2))
        .filter(|name| name.starts_with("atoll_"));
    names
        .map(|name| name.split('{').next().unwrap().to_owned())
        .collect()
}

/// Sums all samples of a metric that have the given `labels`.
pub(crate) fn value(metrics: &str, name: &str, labels: &[&str]) -> f64 {
    let samples = metrics.lines().filter_map(|line| {
        let (series, value) = line.rsplit_once(' ')?;
        let has_labels = labels.iter().all(|label| series.contains(label));
        let is_match = series.split('{').next() == Some(name) && has_labels;
        is_match.then(|| value.parse::<f64>().unwrap())
    });
    samples.sum()
}

/// Concatenates the metrics of all nodes in a region, because only a partition's leader counts its
/// activity.
pub(crate) async fn metrics(region: &Region) -> String {
    let mut all = String::new();
    // Requests rotate across the region's nodes.
    for _ in 0..region.nodes() {
        all += &region.call("GET", "/metrics", "").await.expect(200).text();
    }
    all
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_match_documentation_and_reflect_activity() {
    let cluster = Cluster::start().await;
    let us = cluster.us();
    let eu = cluster.eu();
    us.put("k", "x".repeat(10_000)).await;
    cluster.converged().await;
    for region in [us, eu] {
        region.pause("ap-south").await;
    }
    us.pause("eu-west").await;
    us.put("k", "us").await;
    assert_eq!(us.get("missing").await, None);
    eu.put("k", "eu").await;
    us.resume("eu-west").await;
    for region in [us, eu] {
        region.resume("ap-south").await;
    }
    cluster.converged().await;
    // Lag is sampled every second, and digests are exchanged every five seconds.
    let text = wait_until("all metrics are exposed", async || {
        let text = metrics(us).await;
        let exposed = exposed_names(&text);
        let documented = documented_names();
        let mismatch = format!(
            "only exposed: {:?}, only documented: {:?}",
            exposed.difference(&documented).collect::<Vec<_>>(),
            documented.difference(&exposed).collect::<Vec<_>>(),
        );
        check(exposed == documented, mismatch).map(|()| text)
    })
    .await;

    let put = [
        "route=\"/v1/data/{namespace}/registers/{key}\"",
        "method=\"PUT\"",
        "level=\"local_quorum\"",
    ];
    let succeeded = [put.as_slice(), &["status=\"204\""]].concat();
    assert!(value(&text, "atoll_requests_total", &succeeded) >= 2.0, "{text}");
    let missing = ["method=\"GET\"", "status=\"404\""];
    assert!(value(&text, "atoll_requests_total", &missing) >= 1.0);
    assert!(value(&text, "atoll_request_seconds_count", &put) >= 2.0);
    assert!(value(&text, "atoll_request_seconds_sum", &put) > 0.0);
    let to_eu = ["peer=\"eu-west\""];
    for name in ["atoll_link_sent_bytes_total", "atoll_link_received_bytes_total"] {
        assert!(value(&text, name, &to_eu) > 1000.0, "{name} in {text}");
    }
    let plain = value(&text, "atoll_link_batch_uncompressed_bytes_total", &to_eu);
    let compressed = value(&text, "atoll_link_batch_bytes_sum", &to_eu);
    assert!(
        plain > 10_000.0 && compressed < plain / 2.0,
        "{compressed} of {plain}"
    );
    assert!(value(&text, "atoll_link_batch_changes_sum", &to_eu) >= 2.0);
    assert!(value(&text, "atoll_link_digest_mismatches", &[]) == 0.0);
    let conflict_labels = ["policy=\"lww\"", "reason=\"concurrent_write\""];
    assert!(
        value(&text, "atoll_conflicts_total", &conflict_labels) >= 1.0,
        "{text}"
    );
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let expiry = value(&text, "atoll_certificate_expiry_timestamp_seconds", &[]);
    assert!(expiry > now.unwrap().as_secs_f64(), "{expiry}");
    assert!(value(&text, "atoll_ca_connections", &["authority="]) >= 1.0);
}
