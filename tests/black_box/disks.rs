//! On a full disk, writes are rejected and reads continue. Writes resume without a restart once
//! space is freed.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use crate::harness::{Cluster, Load, wait_until};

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
    let (us, eu) = (cluster.us(), cluster.eu());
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
