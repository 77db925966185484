//! Tests `atoll dev`, which runs all regions in one process for local evaluation.

use std::fs::File;
use std::path::{Path, PathBuf};

use rustix::process::Signal;
use serde_json::Value;

use crate::harness::{Cluster, Process, atoll, atoll_command, wait_until};

/// A running `atoll dev`, killed when dropped.
struct Dev {
    process: Process,
    output: PathBuf,
}

impl Dev {
    async fn start(cluster: &Cluster, data: &Path, extra: &[&str]) -> Self {
        let output = cluster.dir().join("dev.out");
        let file = File::create(&output).unwrap();
        let child = atoll_command()
            .args(["dev", "--config"])
            .arg(cluster.us().config())
            .arg("--data")
            .arg(data)
            .args(extra)
            .stdout(file.try_clone().unwrap())
            .stderr(file)
            .spawn()
            .unwrap();
        let dev = Self {
            process: Process(child),
            output,
        };
        wait_until("all regions are serving", async || {
            let log = dev.read_output();
            if log.contains("3 regions are serving") {
                Ok(())
            } else {
                Err(log)
            }
        })
        .await;
        cluster.linked().await;
        dev
    }

    fn read_output(&self) -> String {
        // The file may end in a partially written character.
        String::from_utf8_lossy(&std::fs::read(&self.output).unwrap()).into_owned()
    }

    async fn stop(mut self, signal: Signal) -> String {
        self.process.signal(signal);
        let status = wait_until("the process exits", async || {
            self.process.0.try_wait().unwrap().ok_or("still running")
        })
        .await;
        assert_eq!(status.code(), Some(0), "{}", self.read_output());
        self.read_output()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_serves_all_regions_and_keeps_data_unless_fresh() {
    let cluster = Cluster::prepare("").await;
    let data = cluster.dir().join("dev");
    let dev = Dev::start(&cluster, &data, &[]).await;
    for region in cluster.regions() {
        region.put(region.id, "v").await;
        assert!(dev.read_output().contains(&region.url()), "{}", dev.read_output());
    }
    assert!(dev.read_output().contains("curl -X PUT"));
    let before = cluster.converged().await;
    let log = dev.stop(Signal::INT).await;
    assert!(!log.contains("ERROR") && !log.contains("panicked"), "{log}");
    for region in cluster.regions() {
        let dir = data.join(region.node());
        let output = atoll(&["verify", "--data", dir.to_str().unwrap()]);
        assert_eq!(output.code, Some(0), "{} {}", output.stdout, output.stderr);
    }

    let dev = Dev::start(&cluster, &data, &[]).await;
    assert_eq!(cluster.converged().await, before);
    dev.stop(Signal::TERM).await;

    let dev = Dev::start(&cluster, &data, &["--fresh"]).await;
    assert_eq!(cluster.us().get("us-east").await, None);
    cluster.us().put("again", "v").await;
    assert_ne!(cluster.converged().await, before);
    dev.stop(Signal::INT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_dev_endpoint_controls_both_sides_of_a_partition() {
    let cluster = Cluster::prepare("").await;
    let dev = Dev::start(&cluster, &cluster.dir().join("dev"), &[]).await;
    let us = cluster.us();
    assert!(dev.read_output().contains(&format!("{}/console/", us.url())));
    us.call("GET", "/console/", "").await.expect(200);
    assert_eq!(us.call("GET", "/v1/topology", "").await.json()["dev"], true);
    let in_eu = async |method: &str, path: &str, body: &str| {
        us.try_call(method, path, &[("atoll-target", "eu-west")], body.into())
            .await
            .unwrap()
    };
    let set_links = async |action: &str| {
        for peer in ["us-east", "ap-south"] {
            in_eu("POST", &format!("/v1/cluster/links/{peer}/{action}"), "")
                .await
                .expect(204);
        }
    };
    for region in cluster.regions() {
        region.put(region.id, "ready").await;
    }
    set_links("pause").await;
    let path = "/v1/data/demo/registers/k";
    in_eu("PUT", path, "eu").await.expect(204);
    us.call("PUT", path, "us").await.expect(204);
    assert_eq!(in_eu("GET", path, "").await.text(), "eu");
    let status = in_eu("GET", "/v1/cluster/status", "").await.json();
    assert!(
        status["problems"]
            .to_string()
            .contains("the link to us-east is paused"),
        "{status}"
    );
    assert!(status["requests"]["count"].as_u64() >= Some(3), "{status}");
    assert!(status["disk"]["total_bytes"].as_u64() > Some(0), "{status}");
    set_links("resume").await;
    cluster.converged().await;
    let conflicts = us.conflicts().await;
    let id = conflicts[0]["id"].as_str().unwrap();
    atoll(&["conflicts", "restore", id, "--endpoint", &us.url()]).expect(0);
    assert_eq!(us.call("GET", path, "").await.text(), "eu");
    dev.stop(Signal::INT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_applies_configured_wan_latency() {
    let links = "[[link]]\nbetween = [\"us-east\", \"eu-west\"]\nround_trip_ms = 120\n";
    let cluster = Cluster::prepare(links).await;
    let data = cluster.dir().join("dev");
    let dev = Dev::start(&cluster, &data, &["--wan", "--wan-control", "127.0.0.1:0"]).await;
    // The measured latency is never below the configured value. On a link with no configured
    // latency, a busy machine may inflate the first measurements.
    let us = cluster.us();
    us.wait_for_peer("ap-south", "with low latency", |peer_status| {
        peer_status["rtt_ms"].as_f64().is_some_and(|ms| ms < 120.0)
    })
    .await;
    let measured = |peer_status: &Value| peer_status["rtt_ms"].is_f64();
    let far = us
        .wait_for_peer("eu-west", "with a measured round-trip time", measured)
        .await;
    assert!(far["rtt_ms"].as_f64().unwrap() >= 120.0, "{far}");

    let log = dev.read_output();
    let (_, after) = log.split_once("--control ").unwrap();
    let control = after.lines().next().unwrap();
    let change = |command: &str| {
        let output = atoll(&["wan", command, "us-east", "eu-west", "--control", control]);
        output.expect(0);
    };
    change("cut");
    cluster.us().wait_for_link("eu-west", "down").await;
    cluster.us().wait_for_link("ap-south", "up").await;
    cluster.us().put("k", "v").await;
    change("heal");
    cluster.linked().await;
    cluster.converged().await;
    let log = dev.stop(Signal::INT).await;
    assert!(!log.contains("ERROR") && !log.contains("panicked"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_does_not_delete_unrelated_directory() {
    let cluster = Cluster::prepare("").await;
    let data = cluster.dir().join("precious");
    std::fs::create_dir(&data).unwrap();
    std::fs::write(data.join("thesis.tex"), "years of work").unwrap();
    Dev::start(&cluster, &data, &[]).await.stop(Signal::INT).await;
    let config = cluster.us().config();
    let output = atoll(&[
        "dev",
        "--fresh",
        "--config",
        config.to_str().unwrap(),
        "--data",
        data.to_str().unwrap(),
    ]);
    output.expect(1).expect_stderr(&["precious", "--fresh"]);
    assert!(data.join("thesis.tex").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_reports_port_in_use_and_exits() {
    let cluster = Cluster::prepare("").await;
    let taken = std::net::TcpListener::bind(("127.0.0.1", cluster.ap().port)).unwrap();
    let data = cluster.dir().join("dev");
    let config = cluster.us().config();
    let output = atoll(&[
        "dev",
        "--config",
        config.to_str().unwrap(),
        "--data",
        data.to_str().unwrap(),
    ]);
    output
        .expect(1)
        .expect_stderr(&[&format!("127.0.0.1:{} is in use", cluster.ap().port), "ap-south"]);
    drop(taken);
    let dev = Dev::start(&cluster, &data, &[]).await;
    dev.stop(Signal::INT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_rejects_invalid_node_counts() {
    let cluster = Cluster::prepare("").await;
    let data = cluster.dir().join("dev");
    let dev = |extra: &[&str]| {
        let config = cluster.us().config();
        let path_args = [
            "--config",
            config.to_str().unwrap(),
            "--data",
            data.to_str().unwrap(),
        ];
        atoll(&[&["dev"], path_args.as_slice(), extra].concat())
    };
    for number in ["0", "10", "three"] {
        dev(&["--nodes", number])
            .expect(2)
            .expect_stderr(&["--nodes", "from 1 to 9"]);
    }
    assert!(
        !data.exists(),
        "nothing may be created before validation completes"
    );
}
