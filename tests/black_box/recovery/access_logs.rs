//! Undelivered S3 access log records survive a crash.

use std::fs;

use crate::harness::{Cluster, Region, atoll, check, wait_until};

const REQUESTS: usize = 50;

/// Returns whether RocksDB's write-ahead log contains `text`.
fn is_in_write_ahead_log(node: &Region, text: &str) -> bool {
    let paths = fs::read_dir(node.data().join("db"))
        .unwrap()
        .map(|entry| entry.unwrap().path());
    paths
        .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
        .filter_map(|path| fs::read(path).ok())
        .any(|bytes| String::from_utf8_lossy(&bytes).contains(text))
}

/// Returns the requested keys in all log objects, in ascending order.
fn logged_keys(run: impl Fn(&[&str]) -> String) -> Vec<String> {
    let mut keys = Vec::new();
    for line in run(&["object", "list", "logs"]).lines() {
        let name = line.split_whitespace().last().unwrap();
        let records = run(&["object", "get", &format!("logs/{name}"), "-"]);
        let fields = records.split(' ').filter(|field| field.starts_with("key-"));
        keys.extend(fields.map(str::to_owned));
    }
    keys.sort();
    keys
}

#[tokio::test(flavor = "multi_thread")]
async fn buffered_access_log_records_survive_a_crash() {
    // Only a restart delivers the records within this test.
    let tables = "[objects]\naccess_log_interval_ms = 3600000\n";
    let cluster = Cluster::builder()
        .regions(1)
        .nodes(1)
        .with_s3()
        .tables(tables)
        .start()
        .await;
    let node = cluster.us();
    let url = node.url();
    let run = |arguments: &[&str]| {
        atoll(&[arguments, &["--endpoint", &url]].concat())
            .expect(0)
            .stdout
    };
    run(&["bucket", "create", "photos"]);
    run(&["bucket", "create", "logs"]);
    run(&["bucket", "logging", "photos", "--target", "logs", "--grant"]);

    let mut expected = Vec::new();
    for round in 0..2 {
        for number in 0..REQUESTS {
            let key = format!("key-{round}-{number:02}");
            let response = node
                .try_s3("GET", &format!("/photos/{key}"), &[], Vec::new())
                .await;
            response.unwrap().expect(404);
            expected.push(key);
        }
        // A response does not wait for its record to be written.
        let last = expected.last().unwrap();
        wait_until("the last record is written", async || {
            check(is_in_write_ahead_log(node, last), last)
        })
        .await;
        node.kill();
        node.start().await;
        wait_until("every request is logged once", async || {
            let logged = logged_keys(run);
            check(logged == expected, format!("{logged:?}"))
        })
        .await;
    }
    cluster.stop_and_verify().await;
}
