//! The commands of the disaster recovery runbook.

use std::fs;
use std::path::Path;

use futures_util::future::join_all;

use crate::harness::{
    Cluster, CommandOutput, Region, atoll_command, check, command_output, free_port, wait_until,
};

/// Runs a command in the cluster's directory, logged in with the node's `auth.key`.
fn run(cluster: &Cluster, node: &Region, line: &str) -> CommandOutput {
    let mut command = atoll_command();
    command
        .current_dir(cluster.dir())
        .env("ATOLL_ENDPOINT", node.url())
        .env("ATOLL_AUTH_KEY", node.certificates().join("auth.key"))
        .args(line.split(' '));
    tokio::task::block_in_place(|| command_output(&command.output().unwrap()))
}

/// Repeats a command in the first region until its output contains `expected`.
async fn wait_for_output(cluster: &Cluster, line: &str, expected: &str) {
    wait_until(line, async || {
        let output = run(cluster, cluster.us(), line).stdout;
        check(output.contains(expected), output)
    })
    .await;
}

/// Starts single-node regions with S3, `auth.key` and encrypted backups, given as names and options.
async fn start(regions: usize, backups: &[(&str, &str)]) -> Cluster {
    let cluster = Cluster::builder()
        .regions(regions)
        .nodes(1)
        .partitions(4)
        .prepare()
        .await;
    let dir = cluster.dir().display();
    let mut config = fs::read_to_string(cluster.us().config()).unwrap();
    for node in cluster.nodes() {
        let quic = format!("quic = \"127.0.0.1:{}\"\n", node.port);
        config = config.replace(&quic, &format!("{quic}s3 = \"127.0.0.1:{}\"\n", free_port()));
    }
    fs::create_dir(cluster.dir().join("keys")).unwrap();
    for (name, options) in backups {
        fs::write(format!("{dir}/keys/{name}"), name.repeat(32)).unwrap();
        config = format!(
            "{config}[[backup]]\nname = '{name}'\ntarget = '{dir}/{name}'\nkey_file = '{dir}/keys/{name}'\n{options}\n"
        );
    }
    run(&cluster, cluster.us(), "key init --dir keys").expect(0);
    for node in cluster.nodes() {
        node.edit_config(|_| config.clone());
        fs::copy(
            cluster.dir().join("keys/auth.key"),
            node.certificates().join("auth.key"),
        )
        .unwrap();
    }
    fs::write(cluster.dir().join("object"), object()).unwrap();
    start_nodes(&cluster).await;
    if regions > 1 {
        wait_for_status(&cluster, "digest", 0).await;
    }
    let key = run(&cluster, cluster.us(), "key create admin --role admin")
        .expect(0)
        .stdout;
    let key = key.lines().find_map(|line| line.strip_prefix("key ")).unwrap();
    cluster
        .nodes()
        .iter()
        .for_each(|node| node.set_access_key(key.trim()));
    cluster
}

async fn start_nodes(cluster: &Cluster) {
    join_all(cluster.nodes().iter().map(|node| node.start())).await;
}

async fn wait_for_status(cluster: &Cluster, line: &str, code: i32) -> String {
    wait_until(line, async || {
        let output = run(cluster, cluster.us(), line);
        check(
            output.code == Some(code),
            format!("{}{}", output.stdout, output.stderr),
        )
        .map(|()| output.stdout)
    })
    .await
}

fn object() -> String {
    "too large for a row\n".repeat(5000)
}

fn remove(directory: &Path) {
    fs::remove_dir_all(directory).unwrap();
}

async fn start_with_placement() -> Cluster {
    let backups = [
        ("main", "region = 'us-east'"),
        ("eu", "region = 'eu-west'\nplacement = 'eu'"),
    ];
    let cluster = start(2, &backups).await;
    for line in [
        "placement create eu eu-west --transit redirect --partitions 2",
        "namespace put patients --placement eu",
        "bucket create scans --placement eu",
        "put patients ann healthy",
        "object put object scans/ann",
        "put shop price 42",
        "backup create main",
        "backup create eu",
    ] {
        run(&cluster, cluster.eu(), line).expect(0);
    }
    cluster
}

fn assert_placed_data(cluster: &Cluster) {
    assert_eq!(
        run(cluster, cluster.eu(), "get patients ann").expect(0).stdout,
        "healthy"
    );
    assert!(
        run(cluster, cluster.eu(), "object get scans/ann -")
            .expect(0)
            .stdout
            == object()
    );
    assert!(
        fs::read_dir(cluster.us().data().join("placements"))
            .into_iter()
            .flatten()
            .next()
            .is_none()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_repairs_an_object_whose_metadata_is_unchanged() {
    let cluster = start(1, &[("main", "region = 'us-east'")]).await;
    let us = cluster.us();
    for line in ["bucket create data", "object put object data/k", "backup create"] {
        run(&cluster, us, line).expect(0);
    }
    for restore in ["backup restore --bucket data --yes", "backup restore --lost"] {
        for file in fs::read_dir(us.data().join("chunks")).unwrap() {
            let file = file.unwrap();
            let zeros = vec![0; usize::try_from(file.metadata().unwrap().len()).unwrap()];
            fs::write(file.path(), zeros).unwrap();
        }
        let report = run(&cluster, us, restore).expect(0).stdout;
        assert!(run(&cluster, us, "object get data/k -").expect(0).stdout == object());
        assert!(report.contains("1 repaired"), "{report}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for several periodic disk checks"]
async fn restore_and_status_report_the_failure_of_the_only_disk() {
    let cluster = start(1, &[("main", "region = 'us-east'")]).await;
    let us = cluster.us();
    us.edit_config(|text| text.replace("\nquic = ", "\ndisks = [{ path = 'only' }]\nquic = "));
    for line in [
        "config reload",
        "bucket create data",
        "object put object data/k",
        "backup create",
    ] {
        run(&cluster, us, line).expect(0);
    }
    let disk = us.data().join("only");
    fs::rename(&disk, cluster.dir().join("unmounted")).unwrap();
    fs::create_dir(&disk).unwrap();
    wait_for_output(&cluster, "status", "only is unusable").await;

    let started = std::time::Instant::now();
    run(&cluster, us, "backup restore --lost --no-wait").expect(0);
    wait_for_output(&cluster, "backup jobs", "atoll storage status").await;
    assert!(started.elapsed().as_secs() < 20, "the cause was reported late");

    run(&cluster, us, &format!("storage adopt {}", disk.display())).expect(0);
    run(&cluster, us, "backup restore --lost").expect(0);
    assert!(run(&cluster, us, "object get data/k -").expect(0).stdout == object());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for several periodic disk checks"]
async fn erasure_waits_for_a_failed_disk() {
    const SECRET: &str = "erase-this-marker";
    let cluster = start(1, &[]).await;
    let us = cluster.us();
    us.edit_config(|text| text.replace("\nquic = ", "\ndisks = [{ path = 'only' }]\nquic = "));
    // Random bytes keep the marker from being compressed.
    let mut content = vec![0; 100_000];
    blake3::Hasher::new().finalize_xof().fill(&mut content);
    content.extend(SECRET.bytes());
    fs::write(cluster.dir().join("secret"), content).unwrap();
    for line in ["config reload", "bucket create data", "object put secret data/k"] {
        run(&cluster, us, line).expect(0);
    }
    let disk = us.data().join("only");
    let has_secret = || {
        let mut search = std::process::Command::new("grep");
        search
            .args(["-rq", SECRET])
            .arg(&disk)
            .status()
            .unwrap()
            .success()
    };
    assert!(has_secret());
    let unmounted = cluster.dir().join("unmounted");
    fs::rename(&disk, &unmounted).unwrap();
    fs::create_dir(&disk).unwrap();
    wait_for_output(&cluster, "status", "only is unusable").await;

    run(&cluster, us, "erase key data k --yes --no-wait").expect(0);
    wait_for_output(&cluster, "erase list --json", "waiting for the failed disk").await;
    fs::remove_dir_all(&disk).unwrap();
    fs::rename(&unmounted, &disk).unwrap();
    wait_for_output(&cluster, "erase list", "  complete  ").await;
    assert!(!has_secret());
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_with_a_placement_is_restored_with_three_commands() {
    let cluster = start_with_placement().await;
    let us = cluster.us();
    run(
        &cluster,
        us,
        "backup secrets save secrets --config us-east-1.toml --certs us-east-1-certs",
    )
    .expect(0);
    let placements = run(&cluster, us, "placement list").expect(0).stdout;
    remove(&cluster.dir().join("keys"));
    for node in cluster.nodes() {
        node.kill();
        remove(&node.data());
        remove(&node.certificates());
    }

    run(&cluster, us, "backup secrets unpack secrets --dir new").expect(0);
    for node in cluster.nodes() {
        fs::copy(cluster.dir().join("new/regions.toml"), node.config()).unwrap();
        std::os::unix::fs::symlink(cluster.dir().join("new/certs"), node.certificates()).unwrap();
        node.spawn(&[]);
    }
    run(&cluster, us, "backup restore --all").expect(0);

    assert_placed_data(&cluster);
    assert_eq!(us.get("price").await.unwrap(), b"42");
    assert_eq!(run(&cluster, us, "placement list").expect(0).stdout, placements);
    run(&cluster, cluster.eu(), "backup create eu").expect(0);
    run(&cluster, us, "backup restore --all")
        .expect(1)
        .expect_stderr(&["empty cluster"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "destroys and restores a cluster with a placement"]
async fn placement_without_its_data_is_neither_empty_nor_healthy() {
    let cluster = start_with_placement().await;
    let us = cluster.us();
    let eu = cluster.eu();
    for node in cluster.nodes() {
        node.kill();
        remove(&node.data());
        node.edit_config(|text| text.replace("key_file =", "read_only = true\nkey_file ="));
    }
    fs::rename(cluster.dir().join("eu"), cluster.dir().join("unmounted")).unwrap();
    start_nodes(&cluster).await;
    wait_for_status(&cluster, "placement create eu eu-west", 0).await;
    let restore = run(&cluster, us, "backup restore main --all");
    eu.call("GET", "/v1/data/patients/registers/ann", "")
        .await
        .expect(503);
    restore.expect(1).expect_stderr(&["placement eu"]);
    run(&cluster, eu, "object ls scans").expect_stderr(&["has not been restored"]);
    let status = wait_for_status(&cluster, "status", 1).await;
    assert!(status.contains("has not been restored"), "{status}");

    fs::rename(cluster.dir().join("unmounted"), cluster.dir().join("eu")).unwrap();
    run(&cluster, us, "backup restore --all").expect(0);
    assert_placed_data(&cluster);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "destroys a placement twice"]
async fn placement_that_loses_its_only_copy_waits_for_a_restore() {
    let cluster = start_with_placement().await;
    let eu = cluster.eu();
    let read = async || eu.call("GET", "/v1/data/patients/registers/ann", "").await;
    for (exit, status) in [("backup restore --all", 200), ("placement open eu --force", 404)] {
        eu.stop().await;
        remove(&eu.data().join("placements"));
        eu.start().await;
        wait_until("the placement's engine runs", async || {
            let problem = read().await.expect(503).text();
            check(problem.contains("has not been restored"), &problem)
        })
        .await;
        run(&cluster, cluster.us(), exit).expect(0);
        read().await.expect(status);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_placement_without_a_backup_is_neither_empty_nor_healthy() {
    let cluster = start(1, &[]).await;
    let us = cluster.us();
    for line in [
        "placement create local us-east --partitions 2",
        "namespace put patients --placement local",
        "put patients ann healthy",
    ] {
        run(&cluster, us, line).expect(0);
    }
    us.kill();
    remove(&us.data().join("placements"));
    us.start().await;
    let read = async || us.call("GET", "/v1/data/patients/registers/ann", "").await;
    read().await.expect(503);
    wait_for_status(&cluster, "status", 1).await;
    run(&cluster, us, "placement open local --force").expect(0);
    read().await.expect(404);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "restarts two regions"]
async fn placement_in_two_regions_is_protected_once_it_has_a_namespace() {
    let cluster = start(2, &[]).await;
    let us = cluster.us();
    run(
        &cluster,
        us,
        "placement create both us-east eu-west --partitions 2",
    )
    .expect(0);
    run(&cluster, us, "namespace put patients --placement both").expect(0);
    for region in cluster.regions() {
        region.kill();
    }
    for region in cluster.regions() {
        remove(&region.data().join("placements"));
        region.start().await;
    }
    for region in cluster.regions() {
        wait_until("the placement's engine runs", async || {
            let response = region.call("GET", "/v1/data/patients/registers/ann", "").await;
            let problem = response.expect(503).text();
            check(problem.contains("has not been restored"), &problem)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn copying_nothing_or_only_a_part_is_not_a_success() {
    let cluster = start(1, &[]).await;
    fs::write(cluster.dir().join("empty.jsonl"), "").unwrap();
    for (line, code) in [
        ("bucket create data", 0),
        ("object put object data/dir/k", 0),
        ("object get --recursive data/dir copy", 0),
        ("object get --recursive data/typo copy", 1),
        ("object cp --recursive data/typo data/copy", 1),
        ("object delete --recursive data/typo", 0),
        ("object put object data/dir/not//a-path", 0),
        ("object get --recursive data/dir copy", 1),
        ("export typo", 1),
        ("load empty.jsonl --namespace shop", 1),
    ] {
        let output = run(&cluster, cluster.us(), line);
        assert_eq!(output.code, Some(code), "{line}: {}", output.stderr);
    }
}
