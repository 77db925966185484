//! Data directories and backups of all releases remain readable, and newer data is left untouched.
//!
//! Each archive in `tests/compatibility` holds the data directories of a three-node region, a
//! backup, their test keys, and the output of some commands. Never modify or replace an archive.

mod features;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use atoll_runtime::env::store::{Durability, Family, Store as _, WriteSet};
use atoll_storage::{IDENTITY_KEY, RocksConfig, RocksStore};
use futures_util::future::join_all;

use crate::harness::{
    Cluster, CommandOutput, Region, atoll, atoll_command, check, command_output, free_port, wait_until,
};

const ARCHIVES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/compatibility");

/// The commands that populate a new archive.
const WRITES: [&str; 22] = [
    "namespace put carts --conflict-policy siblings",
    "put carts ada coconut",
    "put shop greeting hello",
    "put shop deleted value",
    "delete shop deleted",
    "counter add shop orders 42",
    "bounded-counter create shop tickets 100",
    "set add shop colors red green",
    "map set shop prices parasol 25",
    "flag enable shop sale",
    "map increment shop stock parasol 3",
    "sorted-set set shop scores ada 7",
    "sorted-set increment shop scores ada 2",
    "set add shop expiring first",
    "expire shop expiring 365d --type set",
    "kms create photos",
    "bucket create photos",
    "bucket versioning photos enable",
    "bucket search-index photos enable",
    "object put small photos/small",
    "object put small photos/large",
    "object put large photos/large",
];

/// The commands whose output a new archive records.
const READS: [&str; 12] = [
    "get carts ada",
    "get shop greeting",
    "keys shop",
    "counter get shop orders",
    "set members shop colors",
    "map get shop prices parasol",
    "flag get shop sale",
    "map get shop stock parasol",
    "sorted-set members shop scores",
    "bucket versioning photos",
    "object get photos/small -",
    "object get photos/large -",
];

/// Configures a region whose last node is encrypted. `backup` completes the `[[backup]]` table.
async fn prepare(nodes: usize, backup: &str) -> Cluster {
    let cluster = Cluster::builder()
        .name("archive")
        .regions(1)
        .nodes(nodes)
        .partitions(4);
    let cluster = cluster.prepare().await;
    let dir = cluster.dir().display();
    for (number, node) in (1..).zip(cluster.nodes()) {
        let quic = format!("quic = \"127.0.0.1:{}\"\n", node.port);
        let s3 = format!("{quic}s3 = \"127.0.0.1:{}\"\n", free_port());
        let mut tables = format!(
            "[storage]\npack_after_ms = 2000\npack_interval_ms = 1000\n\
             [[backup]]\nname = \"main\"\ntarget = \"{dir}/backup\"\nkey_file = \"{dir}/keys/root.key\"\n{backup}\n"
        );
        if number == nodes {
            tables = format!("{tables}[encryption]\nkey_file = \"{dir}/keys/root.key\"\n");
        }
        node.edit_config(|text| text.replace(&quic, &s3) + &tables);
        node.set_data(&cluster.dir().join("data").join(node.node()));
    }
    cluster
}

async fn start(cluster: &Cluster) {
    for node in cluster.nodes() {
        fs::copy(
            cluster.dir().join("keys/auth.key"),
            node.certificates().join("auth.key"),
        )
        .unwrap();
    }
    join_all(cluster.nodes().iter().map(|node| node.start())).await;
}

/// Runs a command in the cluster's directory, with the archive's access key if it exists.
fn run(cluster: &Cluster, node: &Region, line: &str) -> CommandOutput {
    let mut command = atoll_command();
    command
        .current_dir(cluster.dir())
        .env("ATOLL_ENDPOINT", node.url());
    if let Ok(key) = fs::read_to_string(cluster.dir().join("keys/access")) {
        command.env("ATOLL_KEY", key);
    }
    command_output(&command.args(line.split(' ')).output().unwrap())
}

/// Repeats a command until it succeeds, and returns its output.
async fn output(cluster: &Cluster, node: &Region, line: &str) -> String {
    wait_until(line, async || {
        let output = run(cluster, node, line);
        check(output.code == Some(0), &output.stderr).map(|()| output.stdout)
    })
    .await
}

async fn create_access_key(cluster: &Cluster) {
    let path = cluster.dir().join("keys/access");
    let _ = fs::remove_file(&path);
    let created = output(
        cluster,
        cluster.us(),
        "key create admin --role admin --auth-key keys/auth.key",
    )
    .await;
    let key = created.lines().find_map(|line| line.strip_prefix("key "));
    fs::write(path, key.unwrap().trim()).unwrap();
}

fn tar(cluster: &Cluster, mode: &str, archive: &Path, members: &[&str]) {
    let mut tar = Command::new("tar");
    tar.current_dir(cluster.dir())
        .arg(mode)
        .arg(archive)
        .args(members);
    assert!(tar.status().unwrap().success());
}

fn archives(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let archives: Vec<_> = paths.filter(|path| path.is_file()).collect();
    assert!(!archives.is_empty());
    archives
}

/// Returns the hash of every file below `dir`.
fn files(dir: &Path) -> BTreeMap<PathBuf, blake3::Hash> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let hashes = paths.flat_map(|path| {
        if path.is_dir() {
            files(&path)
        } else {
            [(path.clone(), blake3::hash(&fs::read(path).unwrap()))].into()
        }
    });
    hashes.collect()
}

async fn check_reads(cluster: &Cluster) {
    let reads = fs::read(cluster.dir().join("reads.json")).unwrap();
    let reads: BTreeMap<String, String> = serde_json::from_slice(&reads).unwrap();
    for node in cluster.nodes() {
        for (line, expected) in &reads {
            assert_eq!(output(cluster, node, line).await, *expected, "{line}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn data_directories_of_all_releases_open() {
    for archive in archives(Path::new(ARCHIVES)) {
        let cluster = prepare(3, "read_only = true").await;
        tar(&cluster, "-xzf", &archive, &[]);
        // Re-encodes every row and recomputes the digests, which must match the stored bytes.
        for node in cluster.nodes() {
            let data = node.data();
            let config = node.config();
            atoll(&[
                "verify",
                "--data",
                data.to_str().unwrap(),
                "--config",
                config.to_str().unwrap(),
            ])
            .expect(0);
        }
        start(&cluster).await;
        check_reads(&cluster).await;
        output(&cluster, cluster.us(), "upgrade finalize").await;
        output(&cluster, cluster.us(), "put shop greeting again").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_of_all_releases_restore() {
    for archive in archives(Path::new(ARCHIVES)) {
        let cluster = prepare(1, "read_only = true").await;
        tar(&cluster, "-xzf", &archive, &["backup", "keys", "reads.json"]);
        start(&cluster).await;
        create_access_key(&cluster).await;
        output(&cluster, cluster.us(), "backup verify").await;
        run(&cluster, cluster.us(), "backup restore --all --yes").expect(0);
        check_reads(&cluster).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn directory_of_a_later_release_is_rejected_without_changes() {
    let cluster = Cluster::builder().regions(1).nodes(1).prepare().await;
    let data = cluster.us().data();
    let (store, _) = RocksStore::open(&data, RocksConfig::default()).unwrap();
    let mut set = WriteSet::new();
    set.put(Family::Meta, IDENTITY_KEY, br#"{"format_version":99}"#);
    store.write(&[set], Durability::Synced).unwrap();
    drop(store);
    let before = files(&data);
    let served = command_output(&cluster.us().serve_command().output().unwrap());
    for output in [served, atoll(&["verify", "--data", data.to_str().unwrap()])] {
        assert_ne!(output.expect_stderr(&["has format 99"]).code, Some(0));
    }
    assert_eq!(files(&data), before);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "adds the archive of this version if it is missing"]
async fn write_release_archive() {
    let archive = Path::new(ARCHIVES).join(concat!(env!("CARGO_PKG_VERSION"), ".tar.gz"));
    if archive.exists() {
        return;
    }
    let cluster = prepare(3, "region = \"us-east\"").await;
    // By default, three nodes keep full copies, so the archive would have no stripes.
    for node in cluster.nodes() {
        node.edit_config(|text| text.replace("[[region]]\n", "[[region]]\nerasure_coding = '2+1'\n"));
    }
    let dir = cluster.dir();
    let node = cluster.us();
    fs::create_dir(dir.join("keys")).unwrap();
    run(&cluster, node, "key init --dir keys").expect(0);
    run(&cluster, node, "encryption new-key keys/root.key").expect(0);
    fs::write(dir.join("small"), "stored in its row").unwrap();
    fs::write(dir.join("large"), "stored in several chunks\n".repeat(100_000)).unwrap();
    start(&cluster).await;
    create_access_key(&cluster).await;
    output(&cluster, node, "upgrade finalize").await;
    // The backup has some of the data in a snapshot, and the rest in its log.
    for (writes, backup) in WRITES
        .chunks(WRITES.len().div_ceil(2))
        .zip(["backup create --snapshot", "backup create"])
    {
        for line in writes.iter().chain([&backup]) {
            run(&cluster, node, line).expect(0);
        }
    }
    wait_until("the object is erasure-coded", async || {
        let status = output(&cluster, node, "storage status --json").await;
        let status: serde_json::Value = serde_json::from_str(&status).unwrap();
        check(
            status["pending_bytes"] == 0 && status["stripes"][0].is_object(),
            &status,
        )
    })
    .await;
    let reads = BTreeMap::from(READS.map(|line| (line, run(&cluster, node, line).expect(0).stdout)));
    fs::write(dir.join("reads.json"), serde_json::to_vec(&reads).unwrap()).unwrap();
    join_all(cluster.nodes().iter().map(|node| node.stop())).await;
    // RocksDB's info logs and the backup's reserved space hold no data.
    let members = [
        "--exclude=LOG*",
        "--exclude=manifest.reserve",
        "data",
        "backup",
        "keys",
        "reads.json",
    ];
    tar(&cluster, "-czf", &archive, &members);
}
