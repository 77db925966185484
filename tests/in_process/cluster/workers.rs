//! Makes every activity in the supervision tree panic, and checks that the node recovers.

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::time::SystemTime;

use atoll_auth::AuthKey;
use atoll_core::config::ClusterConfig;
use atoll_core::model::ids::{NodeId, RegionId};
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_net::certificates::{CertificateDir, Overwrite, Validity};
use atoll_net::https::http_client;
use atoll_net::https::test_certificate::TestCertificate;
use atoll_node::internals::render_workers;
use atoll_node::metrics::page::MetricsPage;
use atoll_node::{Node, NodeOptions, test_kit};
use atoll_runtime::supervision::Kind::{Actor, Task, Thread, Worker};
use atoll_runtime::supervision::{
    ActivityState, ActivityStatus, FAILING_THRESHOLD, Kind, Registry, STABILIZATION_PERIOD,
};
use atoll_runtime::telemetry::TraceOptions;
use axum::body::Body;
use axum::http::Request;
use futures_util::future::join_all;
use serde_json::json;

use self::Needs::{FullNode, Nothing, Peers, Raft, RaftStartup};
use crate::harness::objects::content;
use crate::harness::{ClusterNode, DEADLINE, TestCluster, check, until, wait_until};

/// The condition under which a node runs an activity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Needs {
    Nothing,
    /// The cluster accepts invites.
    Invites,
    /// The cluster has another region.
    Peers,
    /// The region has several nodes.
    Raft,
    /// The region has several nodes, and the activity finishes once they have a quorum.
    RaftStartup,
    /// The node is a [`Node`] that trusts an online CA or accepts invites.
    OnlineCa,
    /// The node is a [`Node`] with HTTPS, an `auth.key`, encryption, a backup and a sink.
    FullNode,
    /// The region belongs to a placement.
    Placement,
}

/// The name, kind, criticality and condition of every activity. The dialers follow the peer
/// listener, so that their new connections exercise the restarted listener.
const ACTIVITIES: &[(&str, Kind, bool, Needs)] = &[
    ("storage/committer", Thread, true, FullNode),
    ("storage/chunk-writer", Thread, true, FullNode),
    ("storage/audit-writer", Thread, false, FullNode),
    ("storage/disk-check", Worker, false, FullNode),
    ("storage/root-key", Worker, false, FullNode),
    ("storage/encryption", Worker, false, FullNode),
    ("api/listener", Task, true, FullNode),
    ("api/certificates", Worker, false, FullNode),
    ("transport/acceptor", Task, true, FullNode),
    ("transport/certificates", Worker, false, FullNode),
    ("peers/listener", Task, true, Nothing),
    ("peers/dialer", Task, false, Peers),
    ("partitions/partition", Actor, false, Nothing),
    ("replication/links", Task, false, Nothing),
    ("replication/shipper", Actor, false, Peers),
    ("raft/tick", Worker, true, Raft),
    ("raft/group", Actor, false, Raft),
    ("raft/split", Worker, false, Raft),
    ("raft/commit-index", Task, false, Raft),
    ("raft/pauses", Worker, false, Raft),
    ("raft/node-health", Worker, false, Raft),
    ("raft/progress", Worker, false, Raft),
    ("raft/surplus-replicas", Worker, false, Raft),
    ("raft/recovery", Task, true, RaftStartup),
    ("raft/configuration-sync", Worker, false, RaftStartup),
    ("coordinator/renewal", Worker, false, FullNode),
    ("coordinator/issuer", Task, false, Needs::OnlineCa),
    ("coordinator/handovers", Worker, false, Nothing),
    ("coordinator/rollback-check", Worker, false, Nothing),
    ("coordinator/bandwidth", Worker, false, Nothing),
    ("coordinator/config-sync", Worker, false, Needs::Invites),
    ("coordinator/config-members", Worker, false, Needs::Invites),
    ("coordinator/enrollment", Task, false, Needs::Invites),
    ("coordinator/promotion", Worker, false, Nothing),
    ("coordinator/upgrade", Worker, false, Nothing),
    ("coordinator/departures", Worker, false, Nothing),
    ("coordinator/usage", Worker, false, Nothing),
    ("coordinator/bucket-deletions", Worker, false, Nothing),
    ("coordinator/dropped-data", Worker, false, Nothing),
    ("coordinator/durability", Worker, false, Nothing),
    ("coordinator/escrow", Worker, false, Nothing),
    ("coordinator/access-keys", Worker, false, FullNode),
    ("coordinator/kms-keys", Worker, false, FullNode),
    ("coordinator/oidc-keys", Worker, false, FullNode),
    ("coordinator/audit-head", Worker, false, FullNode),
    ("health/monitor", Worker, false, Nothing),
    ("maintenance/retention", Worker, false, Nothing),
    ("maintenance/resync", Worker, false, Nothing),
    ("maintenance/purge", Worker, false, Nothing),
    ("maintenance/search-index", Worker, false, Nothing),
    ("maintenance/search-usage", Worker, false, Nothing),
    ("maintenance/reclaim", Worker, false, Nothing),
    ("maintenance/scrubber", Worker, false, Nothing),
    ("objects/pull", Worker, false, Nothing),
    ("objects/exposure", Worker, false, Nothing),
    ("objects/gc", Worker, false, Nothing),
    ("objects/sweeps", Task, false, Nothing),
    ("objects/space", Worker, false, Nothing),
    ("objects/lifecycle", Worker, false, Nothing),
    ("objects/orphaned-uploads", Worker, false, Nothing),
    ("objects/scrubber", Worker, false, Nothing),
    ("objects/access-log-journal", Worker, false, Nothing),
    ("objects/access-logs", Worker, false, Nothing),
    ("objects/imports", Worker, false, Nothing),
    ("packs/catalog-sharder", Worker, false, Nothing),
    ("packs/catalog-share", Worker, false, Nothing),
    ("packs/hints", Worker, false, Nothing),
    ("packs/packer", Worker, false, Nothing),
    ("packs/compactor", Worker, false, Nothing),
    ("packs/repairer", Worker, false, Nothing),
    ("packs/shard-sweeper", Worker, false, Nothing),
    ("packs/cold-sweeper", Worker, false, Nothing),
    ("packs/shard-scrubber", Worker, false, Nothing),
    ("packs/cold-scrubber", Worker, false, Nothing),
    ("packs/disks", Worker, false, Nothing),
    ("erasure/jobs", Worker, false, Nothing),
    ("erasure/delete", Worker, false, Nothing),
    ("erasure/purge", Worker, false, Nothing),
    ("erasure/repeat", Worker, false, Nothing),
    ("placements/host", Task, false, Nothing),
    ("placements/engine", Task, false, Needs::Placement),
    ("feeds/frontier", Worker, false, Nothing),
    ("feeds/consumers", Worker, false, Nothing),
    ("feeds/sink", Worker, false, FullNode),
    ("backup/jobs", Worker, false, FullNode),
    ("backup/sites", Worker, false, FullNode),
    ("backup/targets", Worker, false, FullNode),
    ("backup/restore-guard", Worker, false, FullNode),
    ("backup/archive", Worker, false, FullNode),
];

fn activities(conditions: &[Needs]) -> Vec<(&'static str, Kind, bool)> {
    let selected = ACTIVITIES.iter().filter(|(.., needs)| conditions.contains(needs));
    selected
        .map(|&(name, kind, is_critical, _)| (name, kind, is_critical))
        .collect()
}

fn workers(node: &ClusterNode) -> &Registry {
    &node.handles().workers
}

/// Asserts that `registry` contains exactly the activities that run under `conditions`.
fn assert_matches_table(registry: &Registry, conditions: &[Needs]) {
    let snapshot = registry.snapshot();
    let paths: BTreeSet<_> = snapshot.iter().map(|status| &status.path).collect();
    assert_eq!(paths.len(), snapshot.len(), "paths must be unique");
    let expected = activities(conditions);
    for status in &snapshot {
        let row = (status.name.as_str(), status.kind, status.critical);
        assert!(expected.contains(&row), "add {row:?} to ACTIVITIES");
    }
    for (name, ..) in expected {
        assert!(
            snapshot.iter().any(|status| status.name == name),
            "{name} is not running"
        );
    }
}

async fn wait_for(
    registry: &Registry,
    path: &str,
    event: &str,
    condition: impl Fn(&ActivityStatus) -> bool,
) -> ActivityStatus {
    wait_until(&format!("{path} {event}"), async || {
        let status = registry
            .snapshot()
            .into_iter()
            .find(|status| status.path == path)
            .unwrap();
        check(condition(&status), format!("{status:?}")).map(|()| status)
    })
    .await
}

/// Makes a started activity panic and waits until it has restarted.
async fn crash(registry: &Registry, path: &str) {
    let is_up =
        |status: &ActivityStatus| matches!(status.state, ActivityState::Running | ActivityState::Idle);
    let before = wait_for(registry, path, "starts", is_up).await;
    assert!(registry.inject_panic(path));
    wait_for(registry, path, "restarts", |status| {
        status.restarts > before.restarts
    })
    .await;
}

/// Crashes all activities called `name`, and waits until each worker has completed another run.
async fn crash_and_recover(registry: &Registry, name: &str) {
    let named = registry
        .snapshot()
        .into_iter()
        .filter(|status| status.name == name);
    join_all(named.map(|before| async move {
        crash(registry, &before.path).await;
        if before.kind == Worker {
            // The ages rule out a run that completed just before the panic.
            let has_run = |status: &ActivityStatus| {
                let error_age_ms = status.last_error.as_ref().map(|error| error.age_ms);
                status.runs > before.runs && status.last_success_age_ms <= error_age_ms
            };
            wait_for(registry, &before.path, "runs again", has_run).await;
        }
    }))
    .await;
}

/// Uploads an object in each region, and waits until every node has pulled its chunks.
async fn assert_objects_replicate(cluster: &TestCluster) {
    for name in ["eu-1", "us-1"] {
        let writer = cluster.node(name);
        let bytes = content(name, 100_000);
        writer
            .s3(&format!("PUT /photos/{name}"), &[], &bytes)
            .await
            .expect(200);
        let version = writer.find_object(name).await.unwrap();
        for reader in cluster.nodes() {
            // Wait before reading, because a read would fetch missing chunks on demand.
            until(async || reader.has_chunks(&version).await).await;
            until(async || reader.s3(&format!("GET /photos/{name}"), &[], "").await.body == bytes).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_activity_of_a_cluster_recovers_from_a_panic() {
    let cluster = TestCluster::two_regions().start_with_bucket().await;
    cluster.assert_writes_replicate("before").await;
    let single = workers(cluster.node("us-1"));
    assert_matches_table(single, &[Nothing, Peers]);
    for node in cluster.nodes_of("eu") {
        assert_matches_table(workers(node), &[Nothing, Peers, Raft, RaftStartup]);
    }

    for (name, kind, is_critical) in activities(&[Nothing, Peers, Raft]) {
        if kind == Worker && !is_critical {
            // Writes do not depend on these workers, so crash them on all nodes at once.
            join_all(
                cluster
                    .nodes()
                    .iter()
                    .map(|node| crash_and_recover(workers(node), name)),
            )
            .await;
            continue;
        }
        let leader = cluster.leader_among(&[0, 1, 2], SYSTEM_PARTITION).await;
        crash_and_recover(workers(&cluster[(leader + 1) % 3]), name).await;
        join_all([workers(&cluster[leader]), single].map(|registry| crash_and_recover(registry, name))).await;
        cluster.assert_writes_replicate(name).await;
    }

    cluster.assert_writes_replicate("after").await;
    Box::pin(assert_objects_replicate(&cluster)).await;
    cluster.converge().await;
    for node in cluster.nodes() {
        let failing = workers(node).failing();
        assert!(failing.is_empty(), "{}: {failing:?}", node.id);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn startup_activities_finish_after_a_panic() {
    let mut cluster = TestCluster::builder().region("eu", 3).partitions(8).start().await;
    cluster.assert_writes_replicate("before").await;
    for name in ["eu-1", "eu-2", "eu-3"] {
        cluster.stop_node(name).await;
    }
    // A lone node has no quorum, so the activities cannot finish before they panic.
    cluster.start_nodes(&["eu-1"]).await;
    for (name, ..) in activities(&[RaftStartup]) {
        crash(workers(&cluster[0]), name).await;
    }
    cluster.start_nodes(&["eu-2", "eu-3"]).await;
    for (name, ..) in activities(&[RaftStartup]) {
        let is_finished = |status: &ActivityStatus| status.state == ActivityState::Finished;
        wait_for(workers(&cluster[0]), name, "finishes", is_finished).await;
    }
    cluster.assert_writes_replicate("after").await;
    cluster.stop().await;
}

/// Starts a [`Node`] that keeps its data next to `certificates`. Also returns its configuration.
pub(crate) async fn start_full_node(certificates: &CertificateDir) -> (Node, ClusterConfig) {
    let region: RegionId = "us".parse().unwrap();
    let node: NodeId = "us-1".parse().unwrap();
    let validity = Validity::days(SystemTime::now(), 365).unwrap();
    let pair = certificates
        .load_ca()
        .unwrap()
        .issue(region, node, validity)
        .unwrap();
    certificates.write_node(node, &pair, Overwrite::Keep).unwrap();
    let dir = certificates.ca_certificate().parent().unwrap().to_owned();
    AuthKey::create(&dir.join(atoll_auth::FILE_NAME)).unwrap();
    let target = dir.join("backup");
    let root_key = dir.join("root.key");
    atoll_node::add_root_key(&root_key).await.unwrap();
    let options = NodeOptions {
        region,
        node,
        data: dir.join("data"),
        certificates: dir,
        clock_offset_ms: 0,
        new_incarnation: false,
        start_empty: false,
        tracing: TraceOptions::default(),
        nodes_in_process: 1,
        dev_cluster: None,
    };
    // Retry, because another test can take a port before the node binds it.
    wait_until("the node starts", async || {
        let sockets = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let [http, s3, quic] = sockets.map(|socket| socket.local_addr().unwrap());
        let text = format!(
            "cluster = 'test'
            partitions = 2
            backup = [{{name = 'main', region = 'us', target = {target:?}, key_file = {root_key:?}}}]
            encryption = {{key_file = {root_key:?}}}
            sink = [{{name = 'hook', url = 'http://127.0.0.1:1'}}]
            [auth]
            anonymous = 'admin'
            [https]
            certificate = 'https.pem'
            key = 'https.key'
            [[region]]
            id = 'us'
            node = [{{ id = 'us-1', http = '{http}', s3 = '{s3}', quic = '{quic}' }}]"
        );
        let config = ClusterConfig::parse("regions.toml", &text).unwrap();
        let started = Box::pin(Node::start(
            &config,
            options.clone(),
            test_kit::hooks().configuration,
        ))
        .await;
        started.map(|node| (node, config))
    })
    .await
}

/// The panics of threads are injected into the actors that watch them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_activity_of_a_full_node_recovers_from_a_panic() {
    let certificate = TestCertificate::new();
    let (node, config) = Box::pin(start_full_node(&certificate.dir)).await;
    let s3_url = config.s3_url(&node.id()).unwrap();
    assert_matches_table(node.workers(), &[Nothing, FullNode]);
    for (name, ..) in activities(&[FullNode]) {
        crash_and_recover(node.workers(), name).await;
    }

    let client = http_client::<Body>(Some(certificate.client_tls()), DEADLINE);
    let write = Request::put(format!("{}/v1/data/shop/registers/k", node.url()));
    for request in [
        write.header("atoll-timeout-ms", "30000"),
        Request::get(format!("{s3_url}/")),
    ] {
        let response = client
            .request(request.body(Body::empty()).unwrap())
            .await
            .unwrap();
        assert!(response.status().is_success(), "{response:?}");
    }
    drop(client);
    Box::pin(node.stop()).await;
}

#[tokio::test(start_paused = true)]
async fn repeated_failures_affect_health_until_the_worker_recovers() {
    for (name, state, probe_status, low_priority_status) in [
        ("maintenance/scrubber", "degraded", 200, 204),
        ("health/monitor", "degraded", 200, 204),
        ("peers/listener", "unhealthy", 503, 503),
    ] {
        let node = TestCluster::single_node().start_isolated().await;
        let probe = async || node.request("GET /health/region", &[], "").await;
        for _ in 0..FAILING_THRESHOLD {
            assert_eq!(probe().await.json()["state"], "healthy", "{name}");
            crash(workers(&node), name).await;
        }

        let reason = format!("worker {name} is failing: see `atoll worker list`");
        let health = probe().await.expect(probe_status).json();
        assert_eq!(health, json!({"state": state, "reasons": [reason]}));
        let put = "PUT /v1/data/shop/registers/k";
        let headers = [("atoll-priority", "low")];
        node.request(put, &headers, "v").await.expect(low_priority_status);
        let mut page = MetricsPage::new("us", "us-1");
        render_workers(&mut page, workers(&node));
        let metrics = page.finish();
        for (metric, value) in [
            ("workers_failing", 1),
            ("worker_restarts_total", FAILING_THRESHOLD),
        ] {
            let sample = format!("atoll_{metric}{{region=\"us\",node=\"us-1\",worker={name:?}}} {value}\n");
            assert!(metrics.contains(&sample), "{metrics}");
        }

        tokio::time::sleep(STABILIZATION_PERIOD).await;
        until(async || probe().await.json()["state"] == "healthy").await;
    }
}

#[test]
fn documentation_lists_every_activity() {
    // Cargo runs tests from the package root.
    let tree = std::fs::read_to_string("docs/internals/supervision.md").unwrap();
    let mut subtree = "";
    let mut leaves = BTreeSet::new();
    for (indent, entry) in tree.lines().filter_map(|line| line.split_once("── ")) {
        let name = entry.split([' ', '/']).next().unwrap();
        if indent.chars().count() == 1 {
            subtree = name;
        } else {
            leaves.insert((format!("{subtree}/{name}"), entry.contains("critical")));
        }
    }
    let expected = ACTIVITIES
        .iter()
        .map(|&(name, _, is_critical, _)| (name.to_owned(), is_critical));
    assert_eq!(leaves, expected.collect::<BTreeSet<_>>());

    let operations = std::fs::read_to_string("docs/operations/workers.md").unwrap();
    for (name, ..) in ACTIVITIES {
        assert!(
            operations.contains(&format!("| `{name}`")),
            "add {name} to workers.md"
        );
    }
}
