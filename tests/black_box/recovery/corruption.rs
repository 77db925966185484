//! Corrupt files. Torn writes from a crash are recovered and reported. Disk corruption causes an
//! error that identifies the file.

use std::fs;
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use atoll_core::format::keys::RowKey;
use atoll_core::format::values::{decode_row, encode_row};
use atoll_core::model::records::rows::Row;
use atoll_runtime::env::store::{Durability, Family, Store as _, WriteSet};
use atoll_storage::{RocksConfig, RocksStore};

use crate::harness::{Cluster, Load, Region, atoll, check, command_output, wait_until};
use crate::membership::nodes::run_until_success;
use crate::observability::metrics::{metrics, value};

/// Configures a small memtable so that SST files are written early.
const SMALL_TABLES: &str = "[storage]\nmemtable_bytes = 1048576\n";

/// Returns the database files with the given extension, oldest first.
fn files(region: &Region, extension: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(region.data().join("db")).unwrap();
    let mut paths: Vec<_> = entries
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|found| found == extension))
        .collect();
    paths.sort();
    paths
}

fn largest(paths: Vec<PathBuf>) -> PathBuf {
    let size = |path: &PathBuf| fs::metadata(path).unwrap().len();
    paths
        .into_iter()
        .max_by_key(size)
        .expect("at least one file exists")
}

fn flip(path: &PathBuf, offset: u64) {
    let file = fs::OpenOptions::new().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 0x10], offset).unwrap();
}

/// Returns incompressible bytes seeded by `number`.
fn noise(number: u32, length: usize) -> Vec<u8> {
    let mut state = u64::from(number).wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    (0..length)
        .map(|_| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state.to_le_bytes()[3]
        })
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn torn_wal_tail_is_recovered_and_reported() {
    let cluster = Cluster::start_single_node_regions().await;
    let us = cluster.us();
    us.put("early", "v").await;
    let load = Load::start(us, "torn", 3);
    load.wait_for_acknowledged(100).await;
    us.kill();
    let acknowledged = load.finish().await;
    let log = files(us, "log").pop().unwrap();
    let length = fs::metadata(&log).unwrap().len();
    fs::OpenOptions::new()
        .write(true)
        .open(&log)
        .unwrap()
        .set_len(length - 5)
        .unwrap();

    us.start().await;
    us.wait_for_log("discarded an incomplete record at the end of the write-ahead log")
        .await;
    us.wait_for_log("new incarnation").await;
    let incarnation = us.status().await["incarnation"].clone();
    assert_ne!(incarnation, 1);
    assert_eq!(us.get("early").await.unwrap(), b"v");
    us.put("after", "v").await;
    let digest = cluster.converged().await;
    // The region's earlier changes now belong to a different replica ID.
    let vector = digest["vector"].to_string();
    assert!(vector.contains("us-east@"), "{vector}");
    for region in cluster.regions() {
        assert_eq!(region.get("after").await.unwrap(), b"v");
        assert_eq!(region.conflicts().await.len(), 0, "{}", region.id);
    }
    // The next restart keeps the new incarnation.
    us.kill();
    us.start().await;
    assert_eq!(us.status().await["incarnation"], incarnation);
    us.put("after", "w").await;
    cluster.converged().await;
    // The truncated write was acknowledged. It is recovered only if it had reached another region.
    assert!(acknowledged.rounds() > 0);
    cluster.stop_and_verify().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wal_corruption_fails_startup_with_file_name() {
    let cluster = Cluster::start_single_node_regions().await;
    let us = cluster.us();
    for number in 0..40 {
        us.put(&format!("k{number}"), noise(number, 2000)).await;
    }
    us.kill();
    let log = largest(files(us, "log"));
    let length = fs::metadata(&log).unwrap().len();
    flip(&log, length / 2);
    let failed = us.try_start(&[]).await.unwrap_err();
    assert_eq!(failed.status.code(), Some(1));
    let name = log.file_name().unwrap().to_str().unwrap();
    assert!(failed.log.contains(name), "{name} in {}", failed.log);
    assert!(
        failed.log.contains("replace the node") && !failed.log.contains("from a backup"),
        "{}",
        failed.log
    );
    let output = atoll(&["verify", "--data", us.data().to_str().unwrap()]);
    output.expect(1).expect_stderr(&[name]);
    // Restoring the byte makes all data readable again.
    flip(&log, length / 2);
    us.start().await;
    for number in 0..40 {
        assert_eq!(us.get(&format!("k{number}")).await.unwrap(), noise(number, 2000));
    }
    cluster.converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_sst_data_is_never_served() {
    let cluster = Cluster::builder().nodes(1).tables(SMALL_TABLES).start().await;
    let us = cluster.us();
    for number in 0..300 {
        us.put(&format!("k{number}"), noise(number, 16_000)).await;
    }
    cluster.converged().await;
    us.stop().await;
    let table = largest(files(us, "sst"));
    let length = fs::metadata(&table).unwrap().len();
    for step in 1..20 {
        flip(&table, length * step / 20);
    }
    let name = table.file_name().unwrap().to_str().unwrap().to_owned();
    let output = atoll(&["verify", "--data", us.data().to_str().unwrap()]);
    output.expect(1).expect_stderr(&[&name]);
    match us.try_start(&[]).await {
        Err(failed) => {
            assert_eq!(failed.status.code(), Some(1));
            assert!(failed.log.contains(&name), "{name} in {}", failed.log);
        }
        Ok(()) => {
            let mut failures = 0;
            for number in 0..300 {
                let path = format!("/v1/data/shop/registers/k{number}");
                let response = us.call("GET", &path, "").await;
                match response.status {
                    200 => assert_eq!(response.body, noise(number, 16_000), "k{number}"),
                    status => {
                        assert!(status >= 500, "k{number}: {status} {}", response.text());
                        failures += 1;
                    }
                }
            }
            if failures > 0 {
                us.wait_for_log(&name).await;
            }
        }
    }
    // The other regions are unaffected.
    cluster.eu().put("k0", "new").await;
    cluster.converged_among(&[1, 2]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_detects_tampered_rows() {
    let cluster = Cluster::start_single_node_regions().await;
    let us = cluster.us();
    us.put("k", "honest").await;
    us.change_set("set", &["a", "b"], &[]).await;
    us.add("counter", 3).await;
    cluster.converged().await;
    us.stop().await;
    let data = us.data();
    let verify = || atoll(&["verify", "--data", data.to_str().unwrap()]);
    verify().expect(0);
    let config = RocksConfig {
        disk_reserve_bytes: 0,
        ..RocksConfig::default()
    };
    let mut rows = Vec::new();
    {
        let (store, _) = RocksStore::open(&data, config).unwrap();
        store
            .scan(Family::Rows, b"", &[0xff; 64], &mut |key, value| {
                rows.push((key.to_vec(), value.to_vec()));
                ControlFlow::Continue(())
            })
            .unwrap();
    }
    assert_eq!(rows.len(), 4);
    let write = |set: WriteSet| {
        let (store, _) = RocksStore::open(&data, config).unwrap();
        store.write(&[set], Durability::Synced).unwrap();
    };
    for (key, value) in &rows {
        let mut changed = value.clone();
        let last = changed.len() - 1;
        changed[last] ^= 1;
        for manipulated in [Some(changed), None] {
            let mut set = WriteSet::new();
            match &manipulated {
                Some(value) => set.put(Family::Rows, key, value),
                None => set.delete(Family::Rows, key),
            }
            write(set);
            let output = verify().expect(1);
            assert!(
                format!("{}{}", output.stdout, output.stderr).contains("partition"),
                "{} {}",
                output.stdout,
                output.stderr
            );
            let mut set = WriteSet::new();
            set.put(Family::Rows, key, value);
            write(set);
        }
    }
    verify().expect(0);
}

/// Runs `atoll-testing damage` on the `shop` namespace of a stopped node.
fn damage(data: &Path, arguments: &[&str]) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_atoll-testing"));
    command.args(["damage", "--data", data.to_str().unwrap(), "shop"]);
    command_output(&command.args(arguments).output().unwrap()).expect(0);
}

/// Corrupts the first `count` of the registers `k0` to `k49` on a stopped node. If `update_digest`
/// is set, also updates the partition digests to match.
fn corrupt_registers(data: &Path, count: usize, update_digest: bool) {
    let keys: Vec<String> = (0..count).map(|number| format!("k{number}")).collect();
    let mut arguments: Vec<&str> = keys.iter().map(String::as_str).collect();
    arguments.extend(update_digest.then_some("--with-digest"));
    damage(data, &arguments);
}

/// Increases the only counter in a stopped node's store.
fn raise_counter(data: &Path, by: u64) {
    let (store, _) = RocksStore::open(data, RocksConfig::default()).unwrap();
    let mut set = WriteSet::new();
    store
        .scan(Family::Rows, &[], &[u8::MAX], &mut |key, row| {
            let record_type = RowKey::decode(key).unwrap().row.record.record_type;
            if let Row::Counter(mut counter) = decode_row(record_type, row).unwrap() {
                let (replica, up, down) = counter.floors_for_reset()[0];
                counter.merge_totals(replica, up + by, down);
                set.put(Family::Rows, key, &encode_row(&Row::Counter(counter)));
            }
            ControlFlow::Continue(())
        })
        .unwrap();
    store.write(&[set], Durability::Synced).unwrap();
}

/// Asserts that the rows changed by `corrupt_registers` are repaired and recorded in the conflict
/// log.
async fn assert_repaired(region: &Region, repaired: usize) {
    for number in 0..50 {
        let expected = format!("right {number}").into_bytes();
        assert_eq!(region.get(&format!("k{number}")).await, Some(expected));
    }
    let conflicts = region.conflicts().await;
    assert_eq!(conflicts.len(), repaired);
    assert!(conflicts.iter().all(|conflict| conflict["reason"] == "repaired"));
}

/// Repeats a scrub until it exits with `code` and prints `words`. Retries are needed because late
/// responses from other regions are deferred to the next round.
async fn scrub_until(region: &Region, code: i32, words: &str) {
    let url = region.url();
    wait_until(words, async || {
        let output = atoll(&["scrub", "--now", "--endpoint", &url]);
        check(
            output.code == Some(code) && output.stdout.contains(words),
            format!("{output:?}"),
        )
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_row_is_repaired_from_another_region() {
    let cluster = Cluster::builder().regions(2).nodes(1).start().await;
    let us = cluster.us();
    let eu = cluster.eu();
    for number in 0..50 {
        us.put(&format!("k{number}"), format!("right {number}")).await;
    }
    cluster.converged().await;
    eu.stop().await;
    corrupt_registers(&eu.data(), 3, false);
    eu.start().await;
    cluster.linked().await;
    scrub_until(eu, 0, "3 corrupt ranges repaired").await;
    assert_repaired(eu, 3).await;
    cluster.converged().await;

    // Incrementing a corrupt counter before a scrub detects it spreads the wrong value to all
    // regions.
    assert_eq!(eu.add("stock", 5).await, 5);
    eu.stop().await;
    raise_counter(&eu.data(), 100);
    eu.start().await;
    cluster.linked().await;
    assert_eq!(eu.add("stock", 1).await, 106);
    scrub_until(eu, 1, "no reachable node can repair them").await;
    assert_eq!(eu.add("stock", -100).await, 6);
    run_until_success(eu, &["repair", "--from", "us-east"]).await;
    cluster.converged().await;
    assert_eq!(us.count("stock").await, 6);
    cluster.stop_and_verify().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn diverged_region_is_repaired_from_majority_or_chosen_region() {
    let cluster = Cluster::start_single_node_regions().await;
    let us = cluster.us();
    let eu = cluster.eu();
    let ap = cluster.ap();
    for number in 0..50 {
        us.put(&format!("k{number}"), format!("right {number}")).await;
    }
    cluster.converged().await;
    eu.stop().await;
    corrupt_registers(&eu.data(), 3, true);
    eu.start().await;
    cluster.linked().await;
    // Runs the scrub under write load, and only in an intact region.
    let load = Load::start(us, "busy", 3);
    us.call("POST", "/v1/cluster/scrub", "").await.expect(202);
    wait_until("eu-west repairs its rows from the other regions", async || {
        let output = atoll(&["scrub", "--endpoint", &eu.url()]);
        check(
            output.stdout.contains("3 corrupt ranges repaired"),
            format!("{output:?}"),
        )
    })
    .await;
    wait_until("no digest mismatches remain", async || {
        let differing = value(&metrics(us).await, "atoll_link_digest_mismatches", &[]);
        check(differing == 0.0, differing)
    })
    .await;
    load.finish().await;
    assert_repaired(eu, 3).await;
    cluster.converged().await;

    // A region that cannot fetch the rows reports the failure, even while the command is waiting
    // for another region.
    scrub_until(ap, 0, "no corruption found").await;
    ap.pause_all().await;
    scrub_until(ap, 0, "not compared with region eu-west").await;
    let both = format!("{},{}", us.url(), ap.url());
    wait_until("the repair is rejected", async || {
        let output = atoll(&["repair", "--from", "us-east", "--endpoint", &both]);
        let is_reported = output.stdout.contains("rejected: the link to us-east is down");
        check(output.code == Some(1) && is_reported, format!("{output:?}"))
    })
    .await;
    ap.resume_all().await;
    scrub_until(ap, 0, "no corruption found\n").await;

    // Two regions that disagree have no majority.
    ap.stop().await;
    eu.stop().await;
    corrupt_registers(&eu.data(), 2, true);
    eu.start().await;
    eu.wait_for_link("us-east", "up").await;
    scrub_until(eu, 1, "there is no majority to resolve the difference").await;
    atoll(&["repair", "--from", "nowhere", "--endpoint", &eu.url()]).expect(1);
    run_until_success(eu, &["repair", "--from", "us-east"]).await;
    assert_repaired(eu, 5).await;
    ap.start().await;
    cluster.converged().await;
    cluster.stop_and_verify().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leaders_and_followers_are_repaired_within_region() {
    let cluster = Cluster::builder().regions(1).nodes(3).start().await;
    for number in 0..50 {
        cluster
            .us()
            .put(&format!("k{number}"), format!("right {number}"))
            .await;
    }
    // Corrupts enough rows to cover both partitions that the node leads and partitions that it
    // follows.
    for (node, update_digest) in cluster.nodes().iter().zip([false, true]) {
        cluster.converged().await;
        node.stop().await;
        corrupt_registers(&node.data(), 12, update_digest);
        node.start().await;
        scrub_until(node, 0, "12 corrupt ranges repaired").await;
        for number in 0..12 {
            let expected = format!("right {number}").into_bytes();
            assert_eq!(node.get(&format!("k{number}")).await, Some(expected));
        }
    }
    cluster.converged().await;
    for node in cluster.nodes() {
        node.wait_for_state("healthy").await;
    }

    let running = &cluster.nodes()[0];
    let stopped = &cluster.nodes()[1];
    stopped.stop().await;
    scrub_until(running, 0, "not compared with node us-east-2").await;
    stopped.start().await;
    scrub_until(running, 0, "repaired\n").await;
    cluster.stop_and_verify().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_resync_sources_repair_themselves_immediately() {
    let cluster = Cluster::start_single_node_regions().await;
    let us = cluster.us();
    let eu = cluster.eu();
    let ap = cluster.ap();
    let keys: Vec<String> = (0..50).map(|number| format!("{{one}}{number}")).collect();
    for key in &keys {
        us.put(key, "right").await;
    }
    cluster.converged().await;
    ap.kill();
    fs::remove_dir_all(ap.data()).unwrap();
    // Corrupts the same partition in both regions, so that neither can serve as a resync source.
    for (region, key) in [us, eu].into_iter().zip(&keys) {
        region.stop().await;
        damage(&region.data(), &[key.as_str()]);
        region.start().await;
    }
    ap.start().await;
    ap.wait_for_state("healthy").await;
    for key in &keys {
        assert_eq!(ap.get(key).await.unwrap(), b"right");
    }
}
