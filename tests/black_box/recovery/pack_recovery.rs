//! Objects survive the loss or the rollback of data directories while the object disks are intact
//! (decision 0096).

use std::collections::BTreeSet;
use std::fs;
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use atoll_core::config::ClusterConfig;
use atoll_core::format::keys::packs::full_range;
use atoll_core::model::objects::SlotSet;
use atoll_node::load_cipher;
use atoll_runtime::env::store::{Durability, Family, Store as _, WriteSet};
use atoll_storage::{CatalogSlots, RocksConfig, RocksStore, partition};
use futures_util::future::join_all;

use crate::harness::{Cluster, CommandOutput, Region, atoll, check, free_port, wait_until};
use crate::membership::nodes::wait_until_writable;
use crate::recovery::rollbacks::copy_directory;
use crate::recovery::targets::{s3_target, start_store};

const TABLES: &str = "[storage]\npack_after_ms = 600000\npack_interval_ms = 500\n\
                      [objects]\nlifecycle_day_ms = 4000\ngarbage_grace_ms = 4000\n";
const OBJECTS: usize = 4;
const OBJECT_BYTES: usize = 384 * 1024;

fn content(number: usize) -> Vec<u8> {
    let mut bytes = vec![0; OBJECT_BYTES];
    blake3::Hasher::new()
        .update(&number.to_le_bytes())
        .finalize_xof()
        .fill(&mut bytes);
    bytes
}

fn run(cluster: &Cluster, arguments: &[&str]) -> CommandOutput {
    atoll(&[arguments, &["--endpoint", &cluster.nodes()[0].url()]].concat())
}

fn files_below(path: &Path) -> Vec<PathBuf> {
    match fs::read_dir(path) {
        Ok(entries) => entries
            .flatten()
            .flat_map(|entry| files_below(&entry.path()))
            .collect(),
        Err(_) => vec![path.to_owned()],
    }
}

/// Returns the files in the given subdirectory of all object disks.
fn files(cluster: &Cluster, directory: &str) -> BTreeSet<PathBuf> {
    let all = files_below(&cluster.dir().join("disks")).into_iter();
    all.filter(|file| file.iter().any(|name| name == directory))
        .collect()
}

/// Starts three nodes with one object disk each, and waits until the objects exist only in stripes.
async fn start(tables: &str) -> Cluster {
    start_region(3, tables).await
}

fn put(cluster: &Cluster, key: &str, number: usize) {
    let file = cluster.dir().join("object");
    fs::write(&file, content(number)).unwrap();
    let target = format!("photos/{key}");
    run(cluster, &["object", "put", file.to_str().unwrap(), &target]).expect(0);
}

async fn restart_with(cluster: &Cluster, old: &str, new: &str) {
    stop_nodes(cluster).await;
    for node in cluster.nodes() {
        node.edit_config(|text| text.replace(old, new));
    }
    start_nodes(cluster).await;
}

async fn start_region(nodes: usize, tables: &str) -> Cluster {
    let cluster = start_unpacked(nodes, tables).await;
    // Packing starts only now, so that all objects share one pack.
    restart_with(&cluster, "pack_after_ms = 600000", "pack_after_ms = 200").await;
    wait_until_packed(&cluster).await;
    cluster
}

async fn start_unpacked(nodes: usize, tables: &str) -> Cluster {
    let cluster = Cluster::builder()
        .regions(1)
        .nodes(nodes)
        .replication_factor(3)
        .partitions(1)
        .tables(tables)
        .prepare()
        .await;
    for node in cluster.nodes() {
        let disk = cluster.dir().join("disks").join(node.node());
        fs::create_dir_all(&disk).unwrap();
        fs::write(node.certificates().join("root.key"), "5a".repeat(32)).unwrap();
        let quic = format!("quic = \"127.0.0.1:{}\"\n", node.port);
        let added = format!(
            "{quic}s3 = '127.0.0.1:{}'\ndisks = [{{ path = '{}' }}]\n",
            free_port(),
            disk.display()
        );
        node.edit_config(|text| {
            text.replace(&quic, &added)
                .replace("[[region]]\n", "[[region]]\nerasure_coding = '2+1'\n")
        });
    }
    start_nodes(&cluster).await;
    run(&cluster, &["bucket", "create", "photos"]).expect(0);
    for number in 0..OBJECTS {
        put(&cluster, &number.to_string(), number);
    }
    cluster
}

async fn wait_until_packed(cluster: &Cluster) {
    wait_until("the replicas are released", async || {
        let mut pages = Vec::new();
        for node in cluster.nodes() {
            pages.push(node.call("GET", "/metrics", "").await.text());
        }
        let lines = pages.iter().flat_map(|page| page.lines());
        let sizes: Vec<_> = lines
            .filter(|line| line.starts_with("atoll_chunks_bytes"))
            .collect();
        let is_packed = !sizes.is_empty() && sizes.iter().all(|line| line.ends_with(" 0"));
        check(is_packed, "replicas remain")
    })
    .await;
}

async fn wait_until_sharded(cluster: &Cluster) {
    wait_until("each row is on four nodes", async || {
        let mut rows = Vec::<usize>::new();
        for node in cluster.nodes() {
            let page = node.call("GET", "/metrics", "").await.text();
            let line = page
                .lines()
                .find(|line| line.starts_with("atoll_pack_catalog_rows"));
            rows.push(line.unwrap().rsplit(' ').next().unwrap().parse().unwrap());
        }
        // Five equal counts would also result from an unsharded catalog.
        let is_divided =
            rows.iter().sum::<usize>().is_multiple_of(4) && rows.iter().min() != rows.iter().max();
        check(is_divided && !rows.contains(&0), format!("{rows:?}"))
    })
    .await;
}

async fn start_nodes(cluster: &Cluster) {
    join_all(cluster.nodes().iter().map(|node| node.start())).await;
    wait_until_writable(&cluster.nodes()[0]).await;
}

async fn stop_nodes(cluster: &Cluster) {
    join_all(cluster.nodes().iter().map(|node| node.stop())).await;
}

fn read(cluster: &Cluster, number: usize) -> Result<(), String> {
    let file = cluster.dir().join("object");
    let output = run(
        cluster,
        &[
            "object",
            "get",
            &format!("photos/{number}"),
            file.to_str().unwrap(),
        ],
    );
    check(
        output.code == Some(0) && fs::read(file).unwrap() == content(number),
        output.stderr,
    )
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "restarts a three-node region twice"]
async fn one_command_rebuilds_a_catalog_that_was_destroyed_on_every_node() {
    let cluster = start(TABLES).await;
    stop_nodes(&cluster).await;
    for node in cluster.nodes() {
        let (store, _) = RocksStore::open(&node.data(), RocksConfig::default()).unwrap();
        let mut set = WriteSet::new();
        set.delete_range(Family::Packs, &[0], &[0xff]);
        store.write(&[set], Durability::Synced).unwrap();
        // With the default interval, the command runs before any background scan.
        node.edit_config(|text| text.replace("pack_interval_ms = 500\n", ""));
    }
    start_nodes(&cluster).await;
    run(&cluster, &["verify"]).expect(1);
    run(&cluster, &["storage", "rebuild"])
        .expect(0)
        .expect_stderr(&["0 lost, 0 unknown"]);
    (0..OBJECTS).for_each(|number| read(&cluster, number).unwrap());
    cluster.stop_and_verify().await;
}

/// Deletes or overwrites all entries in the encrypted catalogs of stopped nodes and their placements.
async fn destroy_catalogs(cluster: &Cluster, replacement: Option<&[u8]>) {
    for node in cluster.nodes() {
        let encryption = ClusterConfig::load(&node.config()).unwrap().encryption.unwrap();
        let cipher = load_cipher(&encryption, &node.data(), &node.certificates())
            .await
            .unwrap();
        let cipher = Some(cipher);
        let copies = fs::read_dir(node.data().join("placements")).unwrap();
        for data in copies.map(|copy| copy.unwrap().path()).chain([node.data()]) {
            let (store, _) = RocksStore::open_with(&data, RocksConfig::default(), cipher.clone()).unwrap();
            let mut set = WriteSet::new();
            partition::scan(&store, Family::Packs, &full_range(), |key, _| {
                match replacement {
                    Some(value) => set.put(Family::Packs, key, value),
                    None => set.delete(Family::Packs, key),
                }
                Ok(ControlFlow::Continue(()))
            })
            .unwrap();
            assert!(!set.is_empty());
            store.write(&[set], Durability::Synced).unwrap();
        }
        node.edit_config(|text| text.replace("pack_interval_ms = 500\n", ""));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "restarts a three-node region three times"]
async fn rebuild_covers_placements_cold_data_encryption_and_corrupt_entries() {
    let (store, port) = start_store().await;
    let cold = s3_target(&store, port, "cold");
    let cluster = start(&format!(
        "[region.cold]\n{cold}{TABLES}[encryption]\nkey_file = 'root.key'\n"
    ))
    .await;
    run(
        &cluster,
        &["placement", "create", "home", "us-east", "--partitions", "1"],
    )
    .expect(0);
    run(&cluster, &["bucket", "create", "placed", "--placement", "home"]).expect(0);
    let file = cluster.dir().join("object");
    let file = file.to_str().unwrap();
    let objects = [
        ("photos/cold", "GLACIER_IR"),
        ("placed/cold", "GLACIER_IR"),
        ("placed/hot", "STANDARD"),
    ];
    for (number, (name, class)) in (OBJECTS..).zip(objects) {
        fs::write(file, content(number)).unwrap();
        run(&cluster, &["object", "put", file, name, "--storage-class", class]).expect(0);
    }
    wait_until_packed(&cluster).await;
    for replacement in [None, Some(&b"corrupt"[..])] {
        stop_nodes(&cluster).await;
        destroy_catalogs(&cluster, replacement).await;
        start_nodes(&cluster).await;
        // The command skips the download if the file is up to date.
        fs::remove_file(file).unwrap();
        assert_ne!(
            run(&cluster, &["object", "get", "placed/hot", file]).code,
            Some(0)
        );
        run(&cluster, &["storage", "rebuild"]).expect(0);
        (0..OBJECTS).for_each(|number| read(&cluster, number).unwrap());
        for (number, (name, _)) in (OBJECTS..).zip(objects) {
            run(&cluster, &["object", "get", name, file]).expect(0);
            assert!(fs::read(file).unwrap() == content(number), "{name}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_finds_an_object_whose_replicas_are_all_corrupt() {
    let cluster = start_unpacked(3, TABLES).await;
    run(&cluster, &["verify"]).expect(0);
    run(&cluster, &["verify", "--quick"])
        .expect(0)
        .expect_stderr(&["the data was not read"]);
    let sample = content(0)[..64].to_vec();
    wait_until("every replica of the object is corrupt", async || {
        let mut found = Vec::new();
        for file in files(&cluster, "chunks") {
            let bytes = fs::read(&file).unwrap();
            let offset = bytes.windows(sample.len()).position(|window| window == sample);
            found.extend(offset.map(|offset| (file, offset as u64)));
        }
        check(found.len() == 3, format!("{found:?}"))?;
        for (path, offset) in found {
            let file = fs::File::options().write(true).open(path).unwrap();
            file.write_all_at(&[!sample[0]], offset).unwrap();
        }
        Ok::<_, String>(())
    })
    .await;
    let output = run(&cluster, &["verify"]).expect(1).expect_stderr(&["1 lost"]);
    assert!(output.stdout.contains("key \"0\""), "{}", output.stdout);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "restarts a three-node region twice"]
async fn node_that_has_repaired_its_lost_replicas_passes_verification() {
    let cluster = start("[storage]\npack_after_ms = 600000\npack_interval_ms = 500\n").await;
    restart_with(&cluster, "pack_after_ms = 200", "pack_after_ms = 600000").await;
    put(&cluster, "packed", 0);
    put(&cluster, "deleted", OBJECTS);
    put(&cluster, "replicated", OBJECTS + 1);
    run(&cluster, &["object", "delete", "photos/deleted"]).expect(0);
    cluster.converged().await;
    let node = &cluster.nodes()[0];
    let directory = cluster.dir().join("disks").join(node.node()).join("chunks");
    fs::remove_dir_all(&directory).unwrap();
    read(&cluster, 0).unwrap();
    wait_until("the only needed replica is repaired", async || {
        let sizes = files_below(&directory).into_iter().flat_map(fs::metadata);
        let bytes: u64 = sizes.map(|file| file.len()).sum();
        let status = node.call("GET", "/v1/cluster/status", "").await.json();
        check(
            bytes > OBJECT_BYTES as u64 && status["missing_chunks"] == 0,
            status,
        )
    })
    .await;
    cluster.stop_and_verify().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "restarts a three-node region"]
async fn rebuild_fails_if_the_shards_exist_but_are_corrupt() {
    let cluster = start(TABLES).await;
    for file in files(&cluster, "shards") {
        let mut bytes = fs::read(&file).unwrap();
        bytes[100] ^= 1;
        fs::write(file, bytes).unwrap();
    }
    let output = run(&cluster, &["storage", "rebuild"]).expect(1);
    assert!(output.stdout.contains("bucket photos"), "{}", output.stdout);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "restarts a region twice, and waits for its packs to be rewritten"]
async fn old_objects_survive_the_restore_of_a_majority_of_the_data_directories() {
    let cluster = start(TABLES).await;
    let restored = &cluster.nodes()[..2];
    stop_nodes(&cluster).await;
    for node in restored {
        copy_directory(&node.data(), &node.data().with_extension("snapshot"));
    }
    start_nodes(&cluster).await;
    let old = files(&cluster, "shards");
    for number in (0..OBJECTS).filter(|number| *number != 1) {
        run(&cluster, &["object", "rm", &format!("photos/{number}")]).expect(0);
    }
    wait_until("the packs are rewritten", async || {
        check(files(&cluster, "shards").is_disjoint(&old), "old shards remain")
    })
    .await;
    stop_nodes(&cluster).await;

    for node in restored {
        fs::remove_dir_all(node.data()).unwrap();
        node.set_data(&node.data().with_extension("snapshot"));
    }
    join_all(restored.iter().map(|node| node.start())).await;
    wait_until_writable(&restored[0]).await;
    cluster.nodes()[2].start().await;
    wait_until("the newer pack is adopted without a command", async || {
        read(&cluster, 1)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "recovers a lost quorum, and adds two nodes"]
async fn encrypted_disks_are_adopted_after_two_nodes_lose_their_data_directories() {
    let cluster = start(&format!("{TABLES}[encryption]\nkey_file = 'root.key'\n")).await;
    let lost = &cluster.nodes()[1..];
    for node in lost {
        node.kill();
        fs::remove_dir_all(node.data()).unwrap();
    }
    // A replacement serves requests only after it has been added.
    for node in lost {
        node.spawn(&[]);
    }
    let recover = ["node", "recover", "us-east-2", "us-east-3", "--yes", "--force"];
    wait_until("the region has detected the loss", async || {
        let output = run(&cluster, &recover);
        check(output.code == Some(0), output.stderr)
    })
    .await;
    // The redundancy is complete only after the second node has returned.
    run(&cluster, &["node", "add", "us-east-2", "--no-wait"]).expect(0);
    run(&cluster, &["node", "add", "us-east-3"]).expect(0);
    (0..OBJECTS).for_each(|number| read(&cluster, number).unwrap());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "restarts a five-node region twice"]
async fn encrypted_slots_survive_a_restart_and_offline_verification_reports_its_limits() {
    let tables = TABLES.replace("[storage]\n", "[storage]\nunsharded_catalog_rows = 0\n");
    let cluster = start_region(5, &format!("{tables}[encryption]\nkey_file = 'root.key'\n")).await;
    wait_until_sharded(&cluster).await;
    stop_nodes(&cluster).await;
    let mut has_unverified = false;
    for node in cluster.nodes() {
        let [data, config, certs] =
            [node.data(), node.config(), node.certificates()].map(|path| path.display().to_string());
        let report = atoll(&["verify", "--data", &data, "--config", &config, "--certs", &certs])
            .expect(1)
            .stdout;
        assert!(
            report.contains("NOT VERIFIED") && report.contains("incomplete, no errors found"),
            "{report}"
        );
        has_unverified |= !report.contains("whether 0 referenced");
    }
    assert!(has_unverified);
    start_nodes(&cluster).await;
    (0..OBJECTS).for_each(|number| read(&cluster, number).unwrap());
    run(&cluster, &["verify"]).expect(0);
}

/// Kills the `running` nodes, asserts that the first `copies` of them each have all catalog slots, and
/// restarts those nodes.
async fn assert_slot_copies(running: &[Arc<Region>], copies: usize) {
    running.iter().for_each(|node| node.kill());
    let survivors = &running[..copies];
    let mut used = SlotSet::ALL;
    let mut counts = [0; 256];
    for node in survivors {
        let (store, _) = RocksStore::open(&node.data(), RocksConfig::default()).unwrap();
        let slots = CatalogSlots(&store);
        let state = slots.state().unwrap().unwrap();
        assert!(state.resets.is_empty());
        for slot in 0..=u8::MAX {
            counts[usize::from(slot)] += usize::from(slots.copy(&state, slot).unwrap().is_some());
            if !state.used.contains(slot) {
                used.remove(slot);
            }
        }
    }
    assert!(!used.is_empty());
    for slot in used.slots() {
        assert!(counts[usize::from(slot)] >= copies, "slot {slot}: {counts:?}");
    }
    join_all(survivors.iter().map(|node| node.start())).await;
    wait_until_writable(&survivors[0]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "removes and replaces nodes of a five-node region"]
async fn node_can_be_destroyed_as_soon_as_a_command_has_waited_for_its_slots() {
    let tables = TABLES.replace("[storage]\n", "[storage]\nunsharded_catalog_rows = 0\n");
    let cluster = start_region(5, &tables).await;
    let nodes = cluster.nodes();
    wait_until_sharded(&cluster).await;
    // Slots now move later than partitions and shards, unless the commands wait for them.
    stop_nodes(&cluster).await;
    for node in nodes {
        node.edit_config(|text| text.replace("pack_interval_ms = 500\n", "pack_interval_ms = 5000\n"));
    }
    start_nodes(&cluster).await;
    run(&cluster, &["node", "check", "stop", "us-east-5", "--wait"]).expect(0);

    run(&cluster, &["node", "remove", "us-east-5"]).expect(0);
    assert_slot_copies(nodes, 4).await;

    // In a region of four nodes, the replacement of a dead node needs every slot.
    run(&cluster, &["node", "check", "stop", "us-east-4", "--wait"]).expect(0);
    let replaced = &nodes[3];
    replaced.kill();
    let disk = cluster.dir().join("disks").join(replaced.node());
    fs::remove_dir_all(replaced.data()).unwrap();
    fs::remove_dir_all(&disk).unwrap();
    fs::create_dir(&disk).unwrap();
    run(&cluster, &["node", "remove", "us-east-4"]).expect(0);
    replaced.spawn(&[]);
    replaced.wait_for_log("atoll node add").await;
    run(&cluster, &["node", "add", "us-east-4"]).expect(0);
    assert_slot_copies(&nodes[..4], 4).await;

    run(&cluster, &["node", "check", "stop", "us-east-4", "--wait"]).expect(0);
    run(&cluster, &["node", "remove", "us-east-4", "--no-wait"]).expect(0);
    run(&cluster, &["node", "check", "destroy", "us-east-4", "--wait"]).expect(0);
    assert_slot_copies(&nodes[..4], 3).await;
    for number in 0..OBJECTS {
        wait_until("the object is readable", async || read(&cluster, number)).await;
    }
}
