//! Backups and cold stores survive clones, stalled writers, damaged files and wrong clocks.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::Value;

use crate::harness::{
    Cluster, CommandOutput, DEADLINE, atoll_command, check, command_output, free_port, wait_until,
};

const WRITER: &str = "region = 'us-east'\ninterval_ms = 3600000";

async fn prepare(regions: usize) -> Cluster {
    prepare_with_s3(regions, free_port()).await
}

async fn prepare_with_s3(regions: usize, port: u16) -> Cluster {
    let cluster = Cluster::builder()
        .regions(regions)
        .nodes(1)
        .partitions(2)
        .prepare()
        .await;
    let s3 = format!("\ns3 = '127.0.0.1:{port}'\nquic = ");
    cluster
        .us()
        .edit_config(|text| text.replacen("\nquic = ", &s3, 1));
    cluster
}

/// Starts a cluster with a bucket, whose backup is in its directory `backup`.
async fn start(regions: usize, options: &str) -> Cluster {
    let cluster = prepare(regions).await;
    let target = cluster.dir().join("backup");
    start_with(&cluster, &format!("target = '{}'\n{options}", target.display())).await;
    cluster
}

async fn start_with(cluster: &Cluster, backup: &str) {
    for node in cluster.nodes() {
        node.edit_config(|text| format!("{text}\n[[backup]]\nname = 'main'\n{backup}\n"));
    }
    join_all(cluster.nodes().iter().map(|node| node.start())).await;
    cluster.linked().await;
    ok(cluster, "bucket create data");
    ok(cluster, "backup create");
}

fn run(cluster: &Cluster, line: &str) -> CommandOutput {
    let mut command = atoll_command();
    command
        .current_dir(cluster.dir())
        .env("ATOLL_ENDPOINT", cluster.us().url());
    command_output(&command.args(line.split(' ')).output().unwrap())
}

#[track_caller]
fn ok(cluster: &Cluster, line: &str) -> String {
    run(cluster, line).expect(0).stdout
}

async fn wait_for_output(cluster: &Cluster, line: &str, expected: &str) {
    wait_until(line, async || {
        let output = run(cluster, line).stdout;
        check(output.contains(expected), &output)
    })
    .await;
}

/// Reads the state of the backup from its target.
fn listing(cluster: &Cluster) -> Value {
    let line = format!("backup list --json --config {}", cluster.us().config().display());
    serde_json::from_str::<Value>(&ok(cluster, &line)).unwrap()["backups"][0].take()
}

fn create_point(cluster: &Cluster) -> String {
    ok(cluster, "backup create");
    let listing = listing(cluster);
    listing["restorable"].as_array().unwrap().last().unwrap()["through"]
        .as_str()
        .unwrap()
        .to_owned()
}

fn content(key: &str) -> String {
    (0..4000)
        .flat_map(|index| {
            blake3::hash(format!("{key}{index}").as_bytes())
                .to_string()
                .into_bytes()
        })
        .map(char::from)
        .collect()
}

fn put(cluster: &Cluster, key: &str) {
    fs::write(cluster.dir().join("upload"), content(key)).unwrap();
    ok(
        cluster,
        &format!("object put upload data/{key} --storage-class GLACIER_IR"),
    );
}

/// Restores the bucket under the name `into`, and checks that it has exactly the given objects.
#[track_caller]
fn assert_restores(cluster: &Cluster, into: &str, at: Option<&str>, keys: &[&str]) {
    let at = at.map(|at| format!(" --at {at}")).unwrap_or_default();
    let job = ok(
        cluster,
        &format!("backup restore --bucket data --into {into} --yes --json{at}"),
    );
    assert_eq!(
        serde_json::from_str::<Value>(&job).unwrap()["rows"]["written"],
        keys.len(),
        "{job}"
    );
    for key in keys {
        assert!(
            ok(cluster, &format!("object get {into}/{key} -")) == content(key),
            "{key}"
        );
    }
}

fn copy(from: &Path, to: &Path) {
    assert!(
        Command::new("cp")
            .arg("-a")
            .args([from, to])
            .status()
            .unwrap()
            .success()
    );
}

/// Returns the pack files of the backup, largest first.
fn packs(cluster: &Cluster) -> Vec<PathBuf> {
    let batches = fs::read_dir(cluster.dir().join("backup/batches")).unwrap();
    let mut packs: Vec<_> = batches
        .map(|batch| batch.unwrap().path().join("000000.pack"))
        .collect();
    packs.retain(|pack| pack.exists());
    packs.sort_by_key(|pack| std::cmp::Reverse(pack.metadata().unwrap().len()));
    packs
}

fn corrupt(file: &Path) {
    let mut bytes = fs::read(file).unwrap();
    bytes[30] ^= 1;
    fs::write(file, bytes).unwrap();
}

/// Starts an S3 service with the bucket `external`, and returns its port.
pub(crate) async fn start_store() -> (Cluster, u16) {
    let port = free_port();
    let store = prepare_with_s3(1, port).await;
    store.us().start().await;
    ok(&store, "bucket create external");
    fs::write(store.dir().join("credentials"), "anonymous:anonymous").unwrap();
    fs::write(store.dir().join("key"), "k".repeat(32)).unwrap();
    (store, port)
}

pub(crate) fn s3_target(store: &Cluster, port: u16, prefix: &str) -> String {
    let dir = store.dir().display();
    format!(
        "target = 's3://external/{prefix}'\ns3_endpoint = 'http://127.0.0.1:{port}'\n\
         s3_credentials_file = '{dir}/credentials'\nkey_file = '{dir}/key'\n"
    )
}

/// Starts a cluster with a backup and the cold object `old`, both in `store`.
async fn start_with_cold_object(store: &Cluster, port: u16) -> Cluster {
    let cluster = prepare(1).await;
    let node = cluster.us();
    let cold = s3_target(store, port, "cold");
    node.edit_config(|text| {
        format!("{text}[region.cold]\n{cold}[storage]\npack_after_ms = 200\npack_interval_ms = 100\n")
    });
    start_with(&cluster, &(s3_target(store, port, "backup") + WRITER)).await;
    put(&cluster, "old");
    wait_until("the object is only in the cold store", async || {
        let status: Value = serde_json::from_str(&run(&cluster, "storage status --json").stdout).unwrap();
        check(
            status["tiers"][3]["logical_bytes"] != 0 && status["tiers"][0]["logical_bytes"] == 0,
            &status,
        )
    })
    .await;
    ok(&cluster, "backup create");
    cluster
}

/// Without an `owner` file, the original and its exact image are indistinguishable.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for an erasure"]
async fn unconfirmed_owner_deletes_no_cold_data() {
    let (store, port) = start_store().await;
    let cluster = start_with_cold_object(&store, port).await;
    cluster.us().stop().await;
    let find = |part: &str| {
        let listing = ok(&store, "object list external --recursive --json");
        let mut strings = listing.split('"');
        strings
            .find(|key| key.starts_with("cold/") && key.contains(part))
            .map(str::to_owned)
    };
    ok(
        &store,
        &format!("object delete external/{}", find("/owner").unwrap()),
    );
    // An erasure waits until the backup has archived it.
    cluster
        .us()
        .edit_config(|text| text.replace("interval_ms = 3600000", "interval_ms = 500"));
    cluster.us().start().await;
    ok(&cluster, "erase key data old --yes --no-wait");
    wait_for_output(&cluster, "storage status", "1 cold object").await;
    assert!(find("/global/").is_some());
    ok(&cluster, "storage claim --force");
    wait_until("the cold object is deleted", async || {
        check(find("/global/").is_none(), "it exists")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts a node four times, and waits for the cold sweeper"]
async fn clone_changes_neither_the_cold_store_nor_the_backup() {
    let (store, port) = start_store().await;
    let cluster = start_with_cold_object(&store, port).await;
    let node = cluster.us();
    node.kill();
    let original = node.data();
    let clone = cluster.dir().join("clone");
    copy(&original, &clone);

    // The clone is up to date, has the same address, and starts first.
    let before = ok(&store, "object list external --recursive --json");
    node.set_data(&clone);
    node.start().await;
    put(&cluster, "staging");
    ok(&cluster, "erase key data old --yes --no-wait");
    for line in ["backup create", "backup claim", "storage claim"] {
        run(&cluster, line).expect_stderr(&["does not own", "--force"]);
    }
    wait_for_output(&cluster, "status", "does not own the cold store").await;
    wait_for_output(&cluster, "status", "does not own backup main").await;
    tokio::time::sleep(Duration::from_secs(8)).await;
    node.kill();
    assert_eq!(ok(&store, "object list external --recursive --json"), before);

    node.set_data(&original);
    node.start().await;
    assert!(ok(&cluster, "object get data/old -") == content("old"));
    ok(&cluster, "storage claim");
    node.kill();

    node.set_data(&clone);
    node.start().await;
    run(&cluster, "storage claim").expect_stderr(&["history that this cluster is missing"]);
    ok(&cluster, "storage claim --force");
    ok(&cluster, "storage claim");
}

#[tokio::test(flavor = "multi_thread")]
async fn disk_snapshot_continues_the_backup_only_after_a_forced_claim() {
    let cluster = start(1, WRITER).await;
    let node = cluster.us();
    let snapshot = cluster.dir().join("snapshot");
    put(&cluster, "old");
    node.kill();
    copy(&node.data(), &snapshot);
    node.start().await;
    put(&cluster, "new");
    let point = create_point(&cluster);
    node.kill();

    node.set_data(&snapshot);
    node.start().await;
    put(&cluster, "diverged");
    run(&cluster, "backup create").expect_stderr(&["does not own", "backup claim main --force"]);
    ok(&cluster, "backup claim --force");
    assert_restores(&cluster, "newest", None, &["old", "diverged"]);
    assert_restores(&cluster, "earlier", Some(&point), &["old", "new"]);
}

/// Version 1.0.0 wrote no `owner` file.
#[tokio::test(flavor = "multi_thread")]
async fn target_without_an_owner_is_claimed_by_the_original_but_not_by_a_copy() {
    let cluster = start(1, WRITER).await;
    let node = cluster.us();
    node.stop().await;
    let _ = fs::remove_file(cluster.dir().join("backup/owner"));
    let original = node.data();
    let clone = cluster.dir().join("clone");
    copy(&original, &clone);
    node.set_data(&clone);
    node.start().await;
    run(&cluster, "backup create").expect_stderr(&["this data directory is a copy"]);
    node.kill();
    node.set_data(&original);
    node.start().await;
    ok(&cluster, "backup create");
}

const FAST_PACKING: &str = "[storage]\npack_after_ms = 200\npack_interval_ms = 100\n";

async fn wait_until_packed(cluster: &Cluster) {
    for node in cluster.nodes() {
        wait_until("packs have replaced the replicas", async || {
            let status = node.call("GET", "/v1/cluster/storage", "").await.json();
            let has_data = |tier: usize| status["tiers"][tier]["logical_bytes"].as_u64() > Some(0);
            check(!has_data(0) && (1..4).any(has_data), &status)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for tiering and a scrub"]
async fn corrupt_cold_object_is_found_without_a_read() {
    let (store, port) = start_store().await;
    let cluster = prepare(1).await;
    let node = cluster.us();
    let cold = s3_target(&store, port, "cold");
    node.edit_config(|text| {
        format!("{text}[region.cold]\n{cold}{FAST_PACKING}scrub_interval_ms = 1000\nread_cache_bytes = 0\n")
    });
    node.start().await;
    ok(&cluster, "bucket create data");
    put(&cluster, "old");
    wait_until_packed(&cluster).await;

    let listed = ok(&store, "object list external --recursive");
    let is_pack = |word: &&str| word.starts_with("cold/") && !word.ends_with("owner");
    let key = listed.split_whitespace().find(is_pack).unwrap();
    ok(&store, &format!("object get external/{key} pack"));
    let mut bytes = fs::read(store.dir().join("pack")).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(store.dir().join("pack"), bytes).unwrap();
    ok(&store, &format!("object put pack external/{key}"));
    wait_until("the pack is reported as lost", async || {
        let status = node.call("GET", "/v1/cluster/storage", "").await.json();
        check(status["lost_packs"] == 1, &status)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "uploads a large object, and waits for an erasure in two regions"]
async fn lost_chunk_list_does_not_block_the_erasure_of_another_object() {
    const MAGIC: &[u8] = b"atoll-manifest";
    let cluster = prepare(2).await;
    for node in cluster.nodes() {
        node.edit_config(|text| format!("{text}{FAST_PACKING}"));
        node.start().await;
    }
    cluster.linked().await;
    ok(&cluster, "bucket create data");
    put(&cluster, "small");
    wait_until_packed(&cluster).await;

    // The second region receives the row of the large object, but never its chunk list.
    cluster.eu().stop().await;
    fs::write(cluster.dir().join("upload"), vec![7_u8; 18 << 20]).unwrap();
    ok(&cluster, "object put upload data/large");
    cluster.us().stop().await;
    let mut corrupted = 0;
    for entry in fs::read_dir(cluster.us().data().join("chunks")).unwrap() {
        let path = entry.unwrap().path();
        let mut bytes = fs::read(&path).unwrap_or_default();
        while let Some(offset) = bytes.windows(MAGIC.len()).position(|window| window == MAGIC) {
            bytes[offset] ^= 1;
            fs::write(&path, &bytes).unwrap();
            corrupted += 1;
        }
    }
    assert_ne!(corrupted, 0);
    join_all(cluster.nodes().iter().map(|node| node.start())).await;
    cluster.converged().await;

    let started = cluster
        .us()
        .call("POST", "/v1/cluster/erasures?namespace=data&prefix=small", "")
        .await
        .json();
    let path = format!("/v1/cluster/erasures/{}", started["id"].as_str().unwrap());
    wait_until("the erasure completes", async || {
        let erasure = cluster.us().call("GET", &path, "").await.json();
        check(erasure["state"] == "complete", &erasure)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_names_the_settings_that_it_omits() {
    let cluster = start(1, WRITER).await;
    put(&cluster, "old");
    let point = create_point(&cluster);
    cluster
        .us()
        .call("PUT", "/v1/data/data", r#"{"quota_bytes": 100000000}"#)
        .await
        .expect(200);
    let job = ok(
        &cluster,
        &format!("backup restore --bucket data --at {point} --yes --json"),
    );
    assert!(job.contains("are not restored: quota"), "{job}");
}

/// Forwards connections to `port`. Once `is_armed` is set, withholds one write of the manifest,
/// and sends its bytes to the returned channel instead.
fn start_proxy(port: u16, is_armed: Arc<AtomicBool>) -> (u16, mpsc::Receiver<Vec<u8>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let proxy_port = listener.local_addr().unwrap().port();
    let (sender, receiver) = mpsc::channel();
    let forward = move |mut client: TcpStream| -> std::io::Result<()> {
        let mut server = TcpStream::connect(("127.0.0.1", port))?;
        let mut responses = (server.try_clone()?, client.try_clone()?);
        std::thread::spawn(move || std::io::copy(&mut responses.0, &mut responses.1));
        let mut buffer = vec![0; 1 << 16];
        while let count @ 1.. = client.read(&mut buffer)? {
            let mut bytes = buffer[..count].to_vec();
            if bytes.starts_with(b"PUT /external/backup/manifest ") && is_armed.swap(false, Ordering::SeqCst)
            {
                client.set_read_timeout(Some(Duration::from_millis(500)))?;
                let _ = client.read_to_end(&mut bytes);
                sender.send(bytes).unwrap();
                return Ok(());
            }
            server.write_all(&bytes)?;
        }
        server.shutdown(Shutdown::Both)
    };
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let forward = forward.clone();
            std::thread::spawn(move || forward(client));
        }
    });
    (proxy_port, receiver)
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_writer_does_not_overwrite_the_manifest_of_its_successor() {
    let (store, port) = start_store().await;
    let is_armed = Arc::<AtomicBool>::default();
    let (proxy_port, withheld) = start_proxy(port, Arc::clone(&is_armed));
    let cluster = prepare(1).await;
    start_with(&cluster, &(s3_target(&store, proxy_port, "backup") + WRITER)).await;
    is_armed.store(true, Ordering::SeqCst);
    ok(&cluster, "backup create --no-wait");
    let request = withheld.recv_timeout(DEADLINE).unwrap();
    cluster.us().kill();
    cluster.us().start().await;
    put(&cluster, "new");
    ok(&cluster, "backup create");
    cluster.us().stop().await;

    let before = listing(&cluster);
    let mut connection = TcpStream::connect(("127.0.0.1", port)).unwrap();
    connection.write_all(&request).unwrap();
    let mut status = [0; 12];
    connection.read_exact(&mut status).unwrap();
    assert_eq!(listing(&cluster), before);
    assert_eq!(&status, b"HTTP/1.1 412");
}

/// A new snapshot must not reuse data that only the index still lists (`restic/restic#2827`).
#[tokio::test(flavor = "multi_thread")]
async fn new_snapshot_relies_on_no_damaged_file() {
    let cluster = start(1, WRITER).await;
    put(&cluster, "a");
    put(&cluster, "b");
    let point = create_point(&cluster);
    corrupt(&packs(&cluster)[0]);
    ok(&cluster, "backup create --snapshot");
    assert_restores(&cluster, "earlier", Some(&point), &["a", "b"]);

    for file in packs(&cluster) {
        corrupt(&file);
    }
    corrupt(&cluster.dir().join("backup/manifest"));
    assert!(ok(&cluster, "backup create --snapshot").contains("earlier restore points"));
    assert!(listing(&cluster)["restorable"][0]["from"].as_str().unwrap() > point.as_str());
    ok(&cluster, "backup prune --repack");
    ok(&cluster, "backup verify");
    assert_restores(&cluster, "newest", None, &["a", "b"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_backup_repairs_itself() {
    let cluster = start(
        1,
        "region = 'us-east'\ninterval_ms = 500\nsnapshot_interval_ms = 2000",
    )
    .await;
    put(&cluster, "a");
    let point = create_point(&cluster);
    fs::remove_file(&packs(&cluster)[0]).unwrap();
    // An offline verification cannot start the repair.
    let verify = format!("backup verify --config {}", cluster.us().config().display());
    wait_for_output(&cluster, &verify, "batches are intact").await;
    assert_restores(&cluster, "copy", Some(&point), &["a"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn batches_that_a_rolled_back_manifest_does_not_list_are_quarantined() {
    let cluster = start(1, WRITER).await;
    let manifest = cluster.dir().join("backup/manifest");
    let old = fs::read(&manifest).unwrap();
    put(&cluster, "a");
    ok(&cluster, "backup create");
    cluster.us().stop().await;
    let before = packs(&cluster);
    fs::write(&manifest, old).unwrap();
    cluster.us().start().await;
    ok(&cluster, "backup prune --repack");
    assert!(before.iter().all(|pack| pack.exists()));
    assert!(listing(&cluster)["quarantined"][0].is_string());
}

/// A timestamp in the future must not expire the other restore points (`restic/restic#3416`).
#[tokio::test(flavor = "multi_thread")]
async fn fast_clock_neither_hides_later_writes_nor_expires_restore_points() {
    let cluster = start(1, &format!("{WRITER}\nretention_ms = 600000")).await;
    let node = cluster.us();
    put(&cluster, "before");
    let before = create_point(&cluster);
    node.stop().await;
    node.start_with(&["--clock-offset-ms", "3600000"]).await;
    ok(&cluster, "put shop tick 1");
    let url = node.url();
    crate::harness::atoll(&["backup", "restore", "--all", "--at", "1s", "--endpoint", &url])
        .expect(1)
        .expect_stderr(&["clock differs"]);
    ok(&cluster, "backup create --snapshot");
    ok(&cluster, "backup prune");
    node.stop().await;
    node.start().await;
    put(&cluster, "after");
    let after = create_point(&cluster);
    put(&cluster, "last");
    ok(&cluster, "backup create");
    assert_restores(&cluster, "newest", None, &["before", "after", "last"]);
    assert_restores(&cluster, "after", Some(&after), &["before", "after"]);
    assert_restores(&cluster, "before", Some(&before), &["before"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "restore points wait 10 seconds for an unreachable region"]
async fn restore_points_continue_while_a_region_is_down() {
    let cluster = start(2, WRITER).await;
    cluster.eu().kill();
    ok(&cluster, "put shop key first");
    let point = create_point(&cluster);
    ok(&cluster, "put shop key second");
    assert!(ok(&cluster, "backup create").contains("unreachable region"));
    ok(&cluster, "backup restore --namespace shop --yes");
    assert_eq!(ok(&cluster, "get shop key").trim(), "second");
    ok(
        &cluster,
        &format!("backup restore --namespace shop --into copy --at {point} --yes"),
    );
    assert_eq!(ok(&cluster, "get copy key").trim(), "first");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "decommissions a region"]
async fn backup_of_a_removed_region_is_reported() {
    let cluster = start(2, "region = 'eu-west'").await;
    ok(&cluster, "region decommission eu-west");
    wait_for_output(&cluster, "status", "backup main is not being written").await;
    run(&cluster, "backup create")
        .expect(1)
        .expect_stderr(&["was removed"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for an erasure between two restarts"]
async fn restore_skips_a_key_that_was_erased_while_the_clock_was_slow() {
    let cluster = start(1, "region = 'us-east'\ninterval_ms = 500").await;
    let node = cluster.us();
    ok(&cluster, "put shop secret 1");
    let point = create_point(&cluster);
    node.stop().await;
    node.start_with(&["--clock-offset-ms=-3600000"]).await;
    ok(&cluster, "erase key shop secret --yes");
    node.stop().await;
    node.start().await;
    let report = ok(
        &cluster,
        &format!("backup restore --namespace shop --at {point} --yes"),
    );
    assert!(report.contains("1 skipped_erased"), "{report}");
}
