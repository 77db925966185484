//! Placements, Object Lock and jobs that earlier releases stored keep working.
//!
//! Each archive in `tests/compatibility/features` holds the data directory of a single node, the
//! backups of its two engines, and their test keys. Never modify or replace an archive.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::http::StatusCode;

use super::{ARCHIVES, archives, create_access_key, output, prepare, run, start, tar};
use crate::harness::{Cluster, atoll, check, free_port, wait_until};
use crate::recovery::lost_disks::NO_FEED_HISTORY;

/// The commands that populate a new archive.
const WRITES: &[&str] = &[
    "placement create home us-east",
    "namespace put patients --placement home",
    "put patients ann placed-value",
    "bucket create scans --placement home",
    "object put large scans/large",
    "bucket create vault",
    "bucket lock vault --enable",
    "object put large vault/retained",
    "object lock vault/retained --mode compliance --until 2099-01-31T00:00:00Z",
    "object put large vault/held",
    "object lock vault/held --legal-hold on",
    "bucket lock vault --enable --mode governance --days 30",
    "put users erased value",
    "erase key users erased --yes",
    "put events rejected-event value",
    "put shop greeting hello",
    "backup create main",
    "backup restore main --namespace shop --into copy --yes",
    "backup create placed",
    // The consumer keeps the second erasure pending.
    "watch users --consumer indexer --no-follow",
    "put users pending value",
    "erase key users pending --yes --no-wait",
];

/// Commands, and a part of their output.
const READS: &[(&str, &str)] = &[
    ("placement list", "home"),
    ("get patients ann", "placed-value"),
    ("get copy greeting", "hello"),
    ("bucket lock vault", "30 days"),
    ("object stat vault/retained", "2099-01-31"),
    ("object stat vault/held", "legal-hold  ON"),
];

/// Like [`READS`], but for state that expires.
const JOBS: &[(&str, &str)] = &[
    ("backup jobs", "restore"),
    ("backup jobs --placement home", "placed"),
    ("erase list", "  complete  "),
    ("erase list", "  pending  "),
    ("consumer list", "indexer"),
    ("sink dead-letters hook", "rejected-event"),
];

fn large() -> String {
    "stored in a chunk\n".repeat(5000)
}

/// Configures a node with a backup per engine and a webhook. `backup` completes the backup tables.
async fn prepare_node(backup: &str, webhook_port: u16) -> Cluster {
    let cluster = prepare(1, backup).await;
    let dir = cluster.dir().display();
    cluster.us().edit_config(|text| {
        format!(
            "{text}[[backup]]\nname = \"placed\"\nplacement = \"home\"\ntarget = \"{dir}/placed\"\n\
             key_file = \"{dir}/keys/root.key\"\n{backup}\n\
             [[sink]]\nname = \"hook\"\nurl = \"http://127.0.0.1:{webhook_port}\"\n\
             namespaces = [\"events\"]\nmax_attempts = 1\n{NO_FEED_HISTORY}"
        )
    });
    cluster
}

async fn check_reads(cluster: &Cluster, reads: &[(&str, &str)]) {
    for (line, expected) in reads {
        let found = output(cluster, cluster.us(), line).await;
        assert!(found.contains(expected), "{line}: {found}");
    }
}

/// Starts the node with its clock a few minutes after the creation of the archive.
async fn start_at_archive_time(cluster: &Cluster) {
    let key = cluster.dir().join("keys/auth.key");
    let millis = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap().as_millis() as i64;
    let created_at = fs::metadata(&key).unwrap().modified().unwrap();
    let offset = millis(created_at + Duration::from_secs(300)) - millis(SystemTime::now());
    fs::copy(key, cluster.us().certificates().join("auth.key")).unwrap();
    cluster
        .us()
        .start_with(&[&format!("--clock-offset-ms={offset}")])
        .await;
}

fn check_objects(cluster: &Cluster) {
    for object in ["scans/large", "vault/retained", "vault/held"] {
        let read = run(cluster, cluster.us(), &format!("object get {object} -"));
        assert!(read.expect(0).stdout == large(), "{object}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn placements_locks_and_jobs_of_all_releases_keep_working() {
    for archive in archives(&Path::new(ARCHIVES).join("features")) {
        let cluster = prepare_node("read_only = true", free_port()).await;
        let node = cluster.us();
        tar(&cluster, "-xzf", &archive, &[]);
        let data = format!("--data={}", node.data().display());
        atoll(&["verify", &data, &format!("--config={}", node.config().display())]).expect(0);
        start_at_archive_time(&cluster).await;
        check_reads(&cluster, JOBS).await;
        run(&cluster, node, "upgrade finalize").expect(0);
        for consumer in ["indexer --namespace users", "backup/main"] {
            run(&cluster, node, &format!("consumer delete {consumer}")).expect(0);
        }
        wait_until("the pending erasure completes", async || {
            let listed = output(&cluster, node, "erase list").await;
            assert!(!listed.contains("repeated"), "{listed}");
            check(listed.matches("  complete  ").count() == 2, listed)
        })
        .await;

        // S3 signatures need the real time.
        node.stop().await;
        node.start().await;
        check_reads(&cluster, READS).await;
        check_objects(&cluster);
        let shorten = "object lock vault/retained --mode compliance --until 2098-01-31T00:00:00Z";
        run(&cluster, node, shorten).expect(1);
        run(&cluster, node, "backup verify placed").expect(0);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "adds the archive of this version if it is missing"]
async fn write_release_archive() {
    let archive = Path::new(ARCHIVES).join(concat!("features/", env!("CARGO_PKG_VERSION"), ".tar.gz"));
    if archive.exists() {
        return;
    }
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let cluster = prepare_node("region = \"us-east\"", listener.local_addr().unwrap().port()).await;
    let webhook = axum::Router::new().fallback(async || StatusCode::BAD_REQUEST);
    tokio::spawn(async move { axum::serve(listener, webhook).await });
    let node = cluster.us();
    fs::create_dir(cluster.dir().join("keys")).unwrap();
    fs::write(cluster.dir().join("large"), large()).unwrap();
    run(&cluster, node, "key init --dir keys").expect(0);
    run(&cluster, node, "encryption new-key keys/root.key").expect(0);
    start(&cluster).await;
    create_access_key(&cluster).await;
    output(&cluster, node, "upgrade finalize").await;
    for line in WRITES {
        run(&cluster, node, line).expect(0);
    }
    check_reads(&cluster, &[READS, JOBS].concat()).await;
    node.stop().await;
    let members = [
        "--exclude=LOG*",
        "--exclude=manifest.reserve",
        "data",
        "backup",
        "placed",
        "keys",
    ];
    tar(&cluster, "-czf", &archive, &members);
}
