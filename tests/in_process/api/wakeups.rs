//! Tests that a waiting request continues at the instant at which its condition changes.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use atoll_core::format::keys::meta;
use atoll_core::model::ids::Namespace;
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_node::test_kit::{hooks, ports_on};
use atoll_runtime::env::Clock as _;
use atoll_runtime::env::store::{Durability, Family};
use atoll_runtime::wait::wait_until;
use atoll_storage::partition::{InitialSync, set_all_synced};
use futures_util::future::join;
use tokio::time::{Instant, sleep, timeout};

use crate::harness::api_client::{REGIONS, TestServer};

const PUT: &str = "PUT /v1/data/shop/registers/k";
const GET: &str = "GET /v1/data/shop/registers/k";
/// A prime number of milliseconds, so that no periodic check falls on the change.
const DELAY: Duration = Duration::from_millis(7);
const TIMEOUT: Duration = Duration::from_secs(60);

/// Applies `change` after [`DELAY`], and asserts that `waiting` completes at that instant.
async fn woken_by<T>(waiting: impl Future<Output = T>, change: impl FnOnce()) -> T {
    let started_at = Instant::now();
    let measuring = Box::pin(async {
        let output = timeout(TIMEOUT, waiting).await.unwrap();
        assert_eq!(started_at.elapsed(), DELAY);
        output
    });
    let changing = async {
        sleep(DELAY).await;
        change();
    };
    join(measuring, changing).await.0
}

#[tokio::test(start_paused = true)]
async fn heartbeat_wakes_a_read_with_a_staleness_bound() {
    for target in [GET, "GET /v1/data/shop/registers"] {
        let server = TestServer::start().await;
        server.body(PUT, "x").await.expect(204);
        let reading = server.send(target, &[("Atoll-Max-Staleness-Ms", "50")], "");
        let response = woken_by(reading, || server.advance_peer_watermark(1000)).await;
        response.expect(200);
    }
}

#[tokio::test(start_paused = true)]
async fn end_of_a_resync_wakes_a_read() {
    let server = TestServer::start().await;
    server.body(PUT, "x").await.expect(204);
    let state = server.node.handles();
    let set_resynced = |is_resynced| {
        for partition in state.partitions.ids() {
            state.groups.set_resynced(partition, is_resynced);
        }
    };
    set_resynced(false);
    woken_by(server.call(GET), || set_resynced(true))
        .await
        .expect(200);
}

#[tokio::test(start_paused = true)]
async fn last_request_wakes_a_handover() {
    let server = TestServer::start().await;
    let homes = &server.node.handles().homes;
    let namespace: Namespace = "shop".parse().unwrap();
    let request = homes.enter(&namespace);
    drop(homes.enter(&namespace));
    woken_by(homes.wait_until_idle(&namespace), || drop(request)).await;
}

#[tokio::test(start_paused = true)]
async fn changed_setting_notifies_subscribers() {
    let server = TestServer::start().await;
    let mut changes = server.node.handles().namespaces.subscribe();
    let setting = r#"{"home_region": "us-east", "force": true}"#;
    server.body("PUT /v1/data/shop", setting).await.expect(200);
    timeout(Duration::ZERO, changes.changed()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn heartbeat_and_its_timeout_wake_a_wait_for_liveness() {
    let server = TestServer::start().await;
    let state = server.node.handles();
    let peers = &state.peers;
    let region = "eu-west".parse().unwrap();
    let changes = || peers.subscribe_to_liveness_of(region);
    let heartbeat = || peers.region(&region).unwrap().links()[0].on_message(state.clock.tick());
    woken_by(wait_until(changes, || peers.is_shipping(region)), heartbeat).await;

    let seen_at = Instant::now();
    let failure = wait_until(changes, || !peers.is_shipping(region));
    timeout(TIMEOUT, failure).await.unwrap();
    assert_eq!(seen_at.elapsed(), Duration::from_millis(peers.timeout_ms() + 1));
}

/// Starts a node that has not yet reached the other region, and so has a provisional region list.
async fn start_new_region() -> TestServer {
    let store = Arc::default();
    let first = TestServer::start_on(REGIONS, ports_on(&store), hooks()).await;
    let mut reset = set_all_synced(first.node.handles().identity.partitions, InitialSync::Pending);
    drop(first);
    reset.delete(Family::Meta, &meta::region_list());
    let ports = ports_on(&store);
    ports.store.write(&[reset], Durability::Synced).unwrap();
    TestServer::start_on(REGIONS, ports, hooks()).await
}

#[tokio::test(start_paused = true)]
async fn membership_change_waits_for_the_first_region_list() {
    let server = start_new_region().await;
    let membership = &server.node.coordinator().membership;
    let deadline = Instant::now() + DELAY;
    let error = membership
        .change(deadline, |list| Ok(list.clone()))
        .await
        .unwrap_err();
    assert!(error.to_string().contains("has not yet reached"), "{error}");
    assert_eq!(Instant::now(), deadline);

    let started_at = Instant::now();
    let proposed_after = OnceLock::new();
    let changing = membership.change(started_at + 2 * DELAY, |list| {
        proposed_after.get_or_init(|| started_at.elapsed());
        Ok(list.clone())
    });
    let syncing = async {
        sleep(DELAY).await;
        server.node.handles().groups.set_resynced(SYSTEM_PARTITION, true);
    };
    // The change itself fails, because the other region is not running.
    let _ = join(changing, syncing).await;
    assert_eq!(proposed_after.get(), Some(&DELAY));
}
