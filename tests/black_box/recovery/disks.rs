//! On a full disk, writes are rejected and reads continue. Writes resume without a restart once
//! space is freed, which deletes can do.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use futures_util::future::join_all;
use tempfile::TempDir;

use crate::harness::{Cluster, Load, atoll, check, free_port, wait_until};
use crate::membership::nodes::wait_until_writable;

/// Bytes that the node keeps free on its volume.
const RESERVE: u64 = 8 * 1024 * 1024;

/// A small tmpfs volume, unmounted when dropped.
struct Volume(TempDir);

impl Volume {
    /// Mounts the volume. Prints a message and returns `None` if mounting is not permitted.
    fn mount(bytes: u64) -> Option<Self> {
        let dir = TempDir::new().unwrap();
        let size = format!("size={bytes}");
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &size, "tmpfs"])
            .arg(dir.path())
            .output();
        match mounted {
            Ok(output) if output.status.success() => Some(Self(dir)),
            Ok(output) => {
                println!(
                    "skipped: cannot mount a tmpfs: {}",
                    String::from_utf8_lossy(&output.stderr)
                );
                None
            }
            Err(error) => {
                println!("skipped: cannot mount a tmpfs: {error}");
                None
            }
        }
    }

    fn path(&self) -> &Path {
        self.0.path()
    }

    /// Grows a ballast file until at most `free_bytes` remain free, and returns its path.
    fn fill_leaving(&self, free_bytes: u64) -> PathBuf {
        let path = self.path().join("filler");
        let mut file = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(&path)
            .unwrap();
        let free = || {
            let volume = rustix::fs::statvfs(self.path()).unwrap();
            volume.f_bavail * volume.f_frsize
        };
        while free() > free_bytes {
            file.write_all(&[7; 64 * 1024]).unwrap();
        }
        path
    }

    /// Grows the ballast file until the volume is full.
    fn fill(&self) {
        let path = self.path().join("filler");
        let error = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(&path)
            .and_then(|mut file| std::io::copy(&mut std::io::repeat(7), &mut file))
            .unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::StorageFull);
    }

    /// Changes the number of inodes so that `free_inodes` remain.
    fn set_free_inodes(&self, free_inodes: u64) {
        let volume = rustix::fs::statvfs(self.path()).unwrap();
        let used_inodes = volume.f_files - volume.f_ffree;
        let options = format!("remount,nr_inodes={}", used_inodes + free_inodes);
        let status = Command::new("mount")
            .args(["-o", &options])
            .arg(self.path())
            .status();
        assert!(status.unwrap().success());
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        // Unmounts lazily, because a process may still be using the volume after a test failure.
        let _ = Command::new("umount").arg("-l").arg(self.path()).status();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disk_rejects_writes_and_recovers_without_restart() {
    let Some(volume) = Volume::mount(96 * 1024 * 1024) else {
        return;
    };
    let options = format!("[storage]\ndisk_reserve_bytes = {RESERVE}\nmemtable_bytes = 2097152\n");
    let cluster = Cluster::prepare(&options).await;
    let us = cluster.us();
    let eu = cluster.eu();
    us.set_data(&volume.path().join("data"));
    for region in cluster.regions() {
        region.start().await;
    }
    cluster.linked().await;
    us.put("k", "before").await;
    let mut all = crate::harness::Acknowledged::default();
    for round in 0..2 {
        let load = Load::start(us, &format!("round{round}"), 4);
        load.wait_for_acknowledged(200).await;
        // Leaves half of the reserve, which is more than the load can write before the next disk
        // space check. Client writes are rejected, but the store does not run out of space yet.
        let ballast = volume.fill_leaving(RESERVE / 2);
        let rejection = wait_until("writes are rejected", async || {
            let response = us.call("PUT", "/v1/data/shop/registers/full", "x").await;
            if response.status == 503 {
                Ok(response)
            } else {
                Err(response.status)
            }
        })
        .await;
        let rejection = rejection.problem(503, "unavailable");
        assert!(rejection.text().contains("free"), "{}", rejection.text());
        // Waits for two rejections per client on average, so that the rejected writes include set
        // members.
        load.wait_for_rejected(8).await;
        volume.fill();
        // Reads continue, and the node reports the problem.
        assert_eq!(us.get("k").await.unwrap(), b"before");
        assert!(us.keys("shop").await.contains(&"k".to_owned()));
        us.call("GET", "/health/live", "").await.expect(200);
        wait_until("the region health check fails", async || {
            let response = us.call("GET", "/health/region", "").await;
            if response.status == 503 {
                Ok(())
            } else {
                Err(response.text())
            }
        })
        .await;
        us.wait_for_state("unhealthy").await;
        // The other regions are unaffected. Their writes reach us-east later.
        eu.put("elsewhere", round.to_string()).await;
        cluster.converged_among(&[1, 2]).await;
        // Writes keep being rejected for as long as the load runs.
        let acknowledged = load.finish().await;
        assert!(!acknowledged.rejected.is_empty());
        std::fs::remove_file(ballast).unwrap();
        wait_until("writes are accepted again", async || {
            let response = us.call("PUT", "/v1/data/shop/registers/full", "y").await;
            if response.status == 204 {
                Ok(())
            } else {
                Err(response.text())
            }
        })
        .await;
        us.wait_for_state("healthy").await;
        acknowledged.assert_present_in(us).await;
        all.merge(acknowledged);
        cluster.converged().await;
        assert_eq!(us.get("elsewhere").await.unwrap(), round.to_string().as_bytes());
    }
    us.kill();
    us.start().await;
    cluster.converged().await;
    for region in cluster.regions() {
        all.assert_matches(region).await;
    }
    cluster.stop_and_verify().await;
}

const MIB: u64 = 1024 * 1024;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for the disk monitor"]
async fn full_object_disk_is_reported() {
    let Some(volume) = Volume::mount(96 * MIB) else {
        return;
    };
    let tables = format!("[storage]\ndisk_reserve_bytes = {RESERVE}\n");
    let cluster = Cluster::builder()
        .regions(1)
        .nodes(1)
        .tables(&tables)
        .prepare()
        .await;
    let node = cluster.us();
    let disks = format!("\ndisks = [{{ path = '{}' }}]\nquic = ", volume.path().display());
    node.edit_config(|text| text.replace("\nquic = ", &disks));
    node.start().await;
    node.wait_for_state("healthy").await;
    volume.fill_leaving(RESERVE / 2);
    wait_until("the probe reports the disk", async || {
        let probe = node.call("GET", "/health/region", "").await.text();
        check(probe.contains("the object disks are full"), &probe)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "restarts a region, and waits for a repair"]
async fn stripe_regains_redundancy_on_mostly_full_disks() {
    let storage = "pack_after_ms = 200\npack_interval_ms = 100\nrepair_after_ms = 500\n";
    let coding = "erasure_coding = '2+1'\n";
    let Some(region) = SmallRegion::start(3, storage, coding).await else {
        return;
    };
    let nodes = region.cluster.nodes();
    region.put(&format!("{}/a", region.bucket)).await.unwrap();
    let wait_for_bytes = async |bytes_min: u64| {
        wait_until("only a complete stripe stores the object", async || {
            let status = nodes[0].call("GET", "/v1/cluster/storage", "").await.json();
            let bytes = status["tiers"][1]["physical_bytes"].as_u64();
            check(
                status["tiers"][0]["logical_bytes"] == 0
                    && bytes >= Some(bytes_min)
                    && status["degraded_stripes"] == 0,
                &status,
            )
        })
        .await;
    };
    wait_for_bytes(1_500_000).await;
    for (node, volume) in nodes.iter().zip(&region.volumes) {
        node.kill();
        node.edit_config(|text| {
            text.replace(coding, "")
                .replace(&SmallRegion::RESERVE.to_string(), &RESERVE.to_string())
        });
        // The volume is then 73% full.
        volume.fill_leaving(26 * MIB);
    }
    join_all(nodes[..2].iter().map(|node| node.start())).await;
    // Two nodes can only mirror the object.
    wait_for_bytes(2_000_000).await;
}

/// One region in which each node has a small volume.
struct SmallRegion {
    cluster: Cluster,
    volumes: Vec<Volume>,
    client: reqwest::Client,
    bucket: String,
}

/// Returns incompressible data that depends on `name`.
fn content(name: &str) -> Vec<u8> {
    let mut bytes = vec![0; 1_000_000];
    blake3::Hasher::new()
        .update(name.as_bytes())
        .finalize_xof()
        .fill(&mut bytes);
    bytes
}

impl SmallRegion {
    const RESERVE: u64 = 24 * MIB;

    /// Starts the region with additional lines for the tables `[storage]` and `[[region]]`.
    async fn start(nodes: usize, storage: &str, region: &str) -> Option<Self> {
        let volumes: Vec<Volume> = (0..nodes)
            .map(|_| Volume::mount(96 * MIB))
            .collect::<Option<_>>()?;
        let tables = format!(
            "[storage]\ndisk_reserve_bytes = {}\nmemtable_bytes = 4194304\n{storage}",
            Self::RESERVE
        );
        let cluster = Cluster::builder()
            .regions(1)
            .nodes(nodes)
            .partitions(4)
            .tables(&tables)
            .prepare()
            .await;
        let mut bucket = String::new();
        for (node, volume) in cluster.nodes().iter().zip(&volumes) {
            let address = format!("127.0.0.1:{}", free_port());
            let quic = format!("quic = \"127.0.0.1:{}\"\n", node.port);
            node.edit_config(|text| {
                text.replace(&quic, &format!("{quic}s3 = '{address}'\n"))
                    .replace("[[region]]\n", &format!("[[region]]\n{region}"))
            });
            node.set_data(&volume.path().join("data"));
            bucket = format!("http://{address}/photos");
        }
        join_all(cluster.nodes().iter().map(|node| node.start())).await;
        wait_until_writable(&cluster.nodes()[0]).await;
        let client = cluster.nodes()[0].client.clone();
        let region = Self {
            cluster,
            volumes,
            client,
            bucket,
        };
        region.run(&["bucket", "create", "photos"]);
        Some(region)
    }

    fn run(&self, arguments: &[&str]) {
        let node = self.cluster.nodes().last().unwrap();
        atoll(&[arguments, &["--endpoint", &node.url()]].concat()).expect(0);
    }

    async fn put(&self, url: &str) -> Result<(), String> {
        let response = self
            .client
            .put(url)
            .body(content(url))
            .send()
            .await
            .map_err(|error| error.to_string())?;
        check(
            response.status().is_success(),
            response.text().await.unwrap_or_default(),
        )
    }

    /// Writes values until one is rejected, and returns their URLs. Leaves no room for small writes.
    async fn fill(&self, prefix: &str) -> Vec<String> {
        let mut urls = Vec::new();
        let error = loop {
            let url = format!("{prefix}{}", urls.len());
            match self.put(&url).await {
                Ok(()) => urls.push(url),
                Err(error) => break error,
            }
        };
        assert!(
            error.contains("disk full"),
            "after {} values: {error}",
            urls.len()
        );
        self.use_up_space();
        urls
    }

    fn use_up_space(&self) {
        for volume in &self.volumes {
            volume.fill_leaving(Self::RESERVE - MIB);
        }
    }

    /// Deletes every third value, so that all files stay mostly live. Then checks that a write
    /// succeeds and that the other values are intact.
    async fn delete_some(&self, urls: &[String]) {
        self.cluster.nodes()[0].wait_for_state("unhealthy").await;
        for url in urls.iter().step_by(3) {
            let response = self.client.delete(url).send().await.unwrap();
            let status = response.status();
            assert_eq!(status, 204, "{url}: {:?}", response.text().await);
        }
        self.wait_for_space().await;
        for url in urls.chunks(3).flat_map(|urls| &urls[1..]) {
            let response = self.client.get(url).send().await.unwrap();
            assert!(response.bytes().await.unwrap() == content(url), "{url}");
        }
    }

    /// Waits until every node has room for a few values, and writes one.
    async fn wait_for_space(&self) {
        let url = format!("{}/v1/data/probe/registers/k", self.cluster.nodes()[0].url());
        wait_until("the space returns", async || {
            for volume in &self.volumes {
                let space = rustix::fs::statvfs(volume.path()).unwrap();
                let free = space.f_bavail * space.f_frsize;
                check(free > Self::RESERVE + 6 * MIB, format!("{free} bytes are free"))?;
            }
            Ok::<_, String>(())
        })
        .await;
        // The leader receives the disk state of the other nodes about once per second.
        wait_until("writes resume", async || self.put(&url).await).await;
    }
}

/// The segment's live data exceeds the free space, as in seaweedfs/seaweedfs#6764, and its garbage
/// is below the usual threshold, as in seaweedfs/seaweedfs#1623.
#[tokio::test(flavor = "multi_thread")]
async fn deleting_objects_frees_a_full_disk() {
    let Some(region) = SmallRegion::start(1, "", "").await else {
        return;
    };
    let urls = region.fill(&format!("{}/a", region.bucket)).await;
    region.delete_some(&urls).await;
    region.cluster.stop_and_verify().await;
}

/// A volume can run out of inodes while most of its space is free, as in minio/minio#5277.
#[tokio::test(flavor = "multi_thread")]
async fn shortage_of_inodes_counts_as_a_full_disk() {
    let Some(region) = SmallRegion::start(1, "", "").await else {
        return;
    };
    let node = &region.cluster.nodes()[0];
    let volume = &region.volumes[0];
    let old = format!("{}/old", region.bucket);
    let new = format!("{}/new", region.bucket);
    region.put(&old).await.unwrap();

    volume.set_free_inodes(200);
    let error = region.put(&new).await.unwrap_err();
    assert!(error.contains("inodes"), "{error}");
    node.wait_for_state("unhealthy").await;
    let response = region.client.get(&old).send().await.unwrap();
    assert!(response.bytes().await.unwrap() == content(&old));
    let response = region.client.delete(&old).send().await.unwrap();
    assert_eq!(response.status(), 204, "{:?}", response.text().await);

    volume.set_free_inodes(10_000);
    region.put(&new).await.unwrap();
    node.wait_for_state("healthy").await;
    region.cluster.stop_and_verify().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for log truncation and compaction"]
async fn deleting_records_frees_a_full_disk() {
    for nodes in [1, 3] {
        let Some(region) = SmallRegion::start(nodes, "", "").await else {
            return;
        };
        let node = &region.cluster.nodes()[0];
        let urls = region
            .fill(&format!("{}/v1/data/shop/registers/a", node.url()))
            .await;
        for number in 0..urls.len() {
            node.delete(&format!("a{number}")).await.expect(204);
        }
        region.wait_for_space().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "fills the disks six times"]
async fn deletes_erasures_and_drops_free_a_full_disk() {
    for nodes in [3, 1] {
        let Some(region) = SmallRegion::start(nodes, "", "").await else {
            return;
        };
        let urls = region.fill(&format!("{}/a", region.bucket)).await;
        region.delete_some(&urls).await;
        region.fill(&format!("{}/b", region.bucket)).await;
        region.run(&["erase", "prefix", "photos", "a", "--yes"]);
        region.wait_for_space().await;
        region.fill(&format!("{}/c", region.bucket)).await;
        region.run(&["namespace", "drop", "photos", "--yes"]);
        region.wait_for_space().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for packing and for a short grace period"]
async fn deleting_packed_objects_frees_a_full_disk() {
    let storage = "pack_after_ms = 500\npack_interval_ms = 300\n";
    let Some(region) = SmallRegion::start(3, storage, "erasure_coding = '2+1'\n").await else {
        return;
    };
    let urls: Vec<String> = (0..54)
        .map(|number| format!("{}/{number}", region.bucket))
        .collect();
    for batch in urls.chunks(6) {
        for url in batch {
            region.put(url).await.unwrap();
        }
        for node in region.cluster.nodes() {
            wait_until("the replicas are released", async || {
                let page = node.call("GET", "/metrics", "").await.text();
                let line = page
                    .lines()
                    .find(|line| line.starts_with("atoll_chunks_bytes"))
                    .unwrap();
                check(line.ends_with(" 0"), line)
            })
            .await;
        }
    }
    region.use_up_space();
    region.delete_some(&urls).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits until the replicas count as stalled"]
async fn deletes_free_a_follower_that_has_stopped_replicating() {
    overfill_one_node_and_delete(|region| {
        format!("{}/v1/data/shop/registers", region.cluster.nodes()[2].url())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "uploads more objects than one node can store"]
async fn object_deletes_free_a_follower_that_has_stopped_replicating() {
    overfill_one_node_and_delete(|region| region.bucket.clone()).await;
}

/// Writes more values under a URL than the first of three nodes can store, deletes most of them,
/// and checks that the node recovers.
async fn overfill_one_node_and_delete(base_url: fn(&SmallRegion) -> String) {
    let Some(region) = SmallRegion::start(3, "", "").await else {
        return;
    };
    for volume in &region.volumes[1..] {
        let mut mount = Command::new("mount");
        mount.args(["-o", "remount,size=512m"]).arg(volume.path());
        assert!(mount.status().unwrap().success());
    }
    let base_url = base_url(&region);
    let urls: Vec<String> = (0..120).map(|number| format!("{base_url}/a{number}")).collect();
    for url in &urls {
        // The full node rejects writes until it has transferred its leadership.
        wait_until("the majority stores the value", async || region.put(url).await).await;
    }
    for url in &urls[4..] {
        let response = region.client.delete(url).send().await.unwrap();
        let status = response.status();
        assert_eq!(status, 204, "{url}: {:?}", response.text().await);
    }
    region.wait_for_space().await;
    region.cluster.converged().await;
    for url in &urls[..4] {
        let response = region.client.get(url).send().await.unwrap();
        assert!(response.bytes().await.unwrap() == content(url), "{url}");
    }
}
