//! Object uploads and downloads over S3 with `atoll object`. The tests in `src/api/s3` cover the S3
//! responses.

use std::path::Path;
use std::thread;

use futures_util::future::join_all;

use crate::harness::{
    Cluster, CommandOutput, Region, Wan, atoll, atoll_with_input, check, free_port, wait_until,
};

/// Prepares two regions with S3 ports without starting them.
async fn prepare(tables: &str) -> Cluster {
    let cluster = Cluster::builder()
        .regions(2)
        .nodes(1)
        .tables(tables)
        .prepare()
        .await;
    for node in cluster.nodes() {
        let quic = format!("quic = \"127.0.0.1:{}\"\n", node.port);
        let s3 = format!("{quic}s3 = \"127.0.0.1:{}\"\n", free_port());
        node.edit_config(|text| text.replace(&quic, &s3));
    }
    cluster
}

/// Starts two regions and creates a bucket that is visible in both.
pub(crate) async fn start() -> Cluster {
    let cluster = prepare("").await;
    join_all(cluster.nodes().iter().map(|node| node.start())).await;
    create_bucket(&cluster).await;
    cluster
}

async fn create_bucket(cluster: &Cluster) {
    cluster.linked().await;
    run(cluster.us(), &["bucket", "create", "photos"]).expect(0);
    wait_until("eu-west lists the bucket", async || {
        let listed = run(cluster.eu(), &["bucket", "list"]);
        check(listed.stdout == "photos\n", listed.stderr + &listed.stdout)
    })
    .await;
}

fn run(node: &Region, arguments: &[&str]) -> CommandOutput {
    atoll(&[arguments, &["--endpoint", &node.url()]].concat())
}

fn fetch(node: &Region, object: &str, to: &Path) -> CommandOutput {
    run(node, &["object", "get", object, to.to_str().unwrap()])
}

#[tokio::test(flavor = "multi_thread")]
async fn objects_replicate_and_survive_region_crash() {
    let cluster = start().await;
    let us = cluster.us();
    let eu = cluster.eu();
    let dir = cluster.dir().join("sent");
    std::fs::create_dir_all(dir.join("more")).unwrap();
    // Large enough for a multipart upload, with no duplicate chunks.
    let large: Vec<u8> = (0..3_000_000_u32).flat_map(u32::to_le_bytes).collect();
    let files = [
        ("large", &large[..]),
        ("more/small é", &b"hello"[..]),
        ("empty", &b""[..]),
    ];
    for (name, bytes) in files {
        std::fs::write(dir.join(name), bytes).unwrap();
    }
    let put = [
        "object",
        "put",
        "--recursive",
        dir.to_str().unwrap(),
        "photos/2026",
    ];
    run(us, &put).expect(0);
    let again = run(us, &put).expect(0).stdout;
    assert!(again.contains("3 more unchanged"), "{again}");
    us.kill();
    us.start().await;

    for (name, bytes) in files {
        let object = format!("photos/2026/{name}");
        let to = cluster.dir().join("got");
        for node in [us, eu] {
            wait_until(&format!("{} has {name}", node.id), async || {
                let output = fetch(node, &object, &to);
                check(output.code == Some(0), output.stderr)
            })
            .await;
            assert!(std::fs::read(&to).unwrap() == bytes, "{name} at {}", node.id);
            std::fs::remove_file(&to).unwrap();
        }
    }
    run(eu, &["object", "rm", "--recursive", "photos/2026"]).expect(0);
    wait_until("us-east lists no objects", async || {
        let listed = run(us, &["object", "list", "photos", "--recursive"]).expect(0);
        check(listed.stdout.is_empty(), listed.stdout)
    })
    .await;
    cluster.converged().await;
    cluster.stop_and_verify().await;
}

/// The data is incompressible and fills three transfer windows.
#[tokio::test(flavor = "multi_thread")]
async fn objects_replicate_over_low_bandwidth_link() {
    let cluster = prepare("[[link]]\nbetween = [\"us-east\", \"eu-west\"]\nbandwidth_mbit = 4\n").await;
    let wan = Wan::start(&cluster).await;
    join_all(cluster.nodes().iter().map(|node| wan.start_region(node))).await;
    create_bucket(&cluster).await;
    let dir = cluster.dir().join("sent");
    std::fs::create_dir(&dir).unwrap();
    for number in 0..12 {
        let mut data = vec![0_u8; 512 * 1024];
        blake3::Hasher::new()
            .update(&[number])
            .finalize_xof()
            .fill(&mut data);
        std::fs::write(dir.join(number.to_string()), data).unwrap();
    }
    let put = [
        "object",
        "put",
        "--recursive",
        dir.to_str().unwrap(),
        "photos/2026",
    ];
    run(cluster.us(), &put).expect(0);
    wait_until("eu-west has pulled all chunks", async || {
        let metrics = cluster.eu().call("GET", "/metrics", "").await.text();
        let pulled = metrics
            .lines()
            .find(|line| line.starts_with("atoll_chunks_pulled_total"))
            .unwrap_or_default();
        check(pulled.ends_with(" 12"), pulled)
    })
    .await;
    cluster.stop_and_verify().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn exactly_one_region_acquires_contended_lock() {
    let cluster = start().await;
    let nodes = [cluster.us(), cluster.eu()];
    for round in 0..5 {
        let object = format!("photos/lock-{round}");
        let contenders = nodes.map(|node| {
            let object = object.clone();
            let url = node.url();
            let put = move || {
                let put = ["object", "put", "-", &object, "--new", "--endpoint", &url];
                atoll_with_input(&put, url.as_bytes())
            };
            thread::spawn(put)
        });
        let output = contenders.map(|contender| contender.join().unwrap());
        let winner = output
            .iter()
            .position(|output| output.code == Some(0))
            .unwrap_or_else(|| panic!("neither region acquired the lock: {output:?}"));
        let [first, second] = output;
        let rejected = if winner == 0 { second } else { first };
        rejected.expect(1).expect_stderr(&["PreconditionFailed"]);
        for node in nodes {
            wait_until("both regions return the lock holder", async || {
                let holder = run(node, &["object", "get", &object, "-"]);
                check(
                    holder.stdout == nodes[winner].url(),
                    holder.stderr + &holder.stdout,
                )
            })
            .await;
        }
    }
}
