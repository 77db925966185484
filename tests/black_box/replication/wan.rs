//! Every acknowledged write reaches every region while `atoll wan` injects latency, packet loss,
//! reordering and network partitions.

use std::time::{Duration, Instant};

use serde_json::Value;

use crate::harness::{Acknowledged, Cluster, Load, Region, Wan, atoll, check, wait_until};

/// Returns a `[[link]]` table with `fields` for every pair of regions.
pub(crate) fn all_links(fields: &str) -> String {
    [
        ("us-east", "eu-west"),
        ("us-east", "ap-south"),
        ("eu-west", "ap-south"),
    ]
    .map(|(first, second)| format!("[[link]]\nbetween = [\"{first}\", \"{second}\"]\n{fields}\n"))
    .concat()
}

/// Starts a load with `clients` clients in every region.
fn load_all(cluster: &Cluster, clients: usize) -> Vec<Load> {
    let regions = cluster.regions().iter();
    regions
        .map(|region| Load::start(region, "wan", clients))
        .collect()
}

/// Stops the loads, waits for convergence, and asserts that every region has every acknowledged
/// write.
async fn assert_all_replicated(cluster: &Cluster, loads: Vec<Load>) {
    let mut acknowledged = Acknowledged::default();
    for load in loads {
        acknowledged.merge(load.finish().await);
    }
    assert!(acknowledged.rejected.is_empty(), "{:?}", acknowledged.rejected);
    cluster.converged().await;
    for region in cluster.regions() {
        acknowledged.assert_matches(region).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn regions_converge_with_180_ms_latency_and_one_percent_loss() {
    let links = all_links("round_trip_ms = 180\njitter_ms = 20\nloss_percent = 1");
    let (cluster, wan) = Cluster::start_over_wan(&links).await;
    let loads = load_all(&cluster, 3);
    for load in &loads {
        load.wait_for_acknowledged(400).await;
    }
    let measured = |peer_status: &Value| peer_status["rtt_ms"].is_f64();
    let peer_status = cluster
        .us()
        .wait_for_peer("ap-south", "with a measured round-trip time", measured);
    let peer_status = peer_status.await;
    assert!(peer_status["rtt_ms"].as_f64().unwrap() >= 180.0, "{peer_status}");
    assert_all_replicated(&cluster, loads).await;
    for from in cluster.regions() {
        for to in cluster.regions().iter().filter(|to| to.id != from.id) {
            // Heartbeats continue, so a packet is eventually dropped even if the load was small.
            wait_until("the relay has both delivered and dropped packets", async || {
                let counts = wan.counts(from, to).await;
                let is_lossy = counts["dropped"]["loss"].as_u64() > Some(0);
                check(is_lossy && counts["packets"].as_u64() > Some(100), counts)
            })
            .await;
            from.wait_for_idle(to.id).await;
        }
    }
    cluster.stop_and_verify().await;
}

/// Isolates one region under load for at least `length` and until all regions detect it, then heals
/// the partition.
async fn partition_and_heal(length: Duration) {
    let links = all_links("round_trip_ms = 60\njitter_ms = 5\nloss_percent = 0.1");
    let (cluster, wan) = Cluster::start_over_wan(&links).await;
    let us = cluster.us();
    let eu = cluster.eu();
    let ap = cluster.ap();
    let loads = load_all(&cluster, 1);
    for load in &loads {
        load.wait_for_acknowledged(40).await;
    }
    for peer in [us, eu] {
        wan.cut(ap, peer).await;
        wan.cut(peer, ap).await;
    }
    let end = Instant::now() + length;
    let mut at_least = 40;
    // All regions keep accepting writes during the partition.
    while Instant::now() < end {
        at_least += 40;
        for load in &loads {
            load.wait_for_acknowledged(at_least).await;
        }
    }
    for peer in [us, eu] {
        peer.wait_for_link("ap-south", "down").await;
        ap.wait_for_link(peer.id, "down").await;
    }
    us.wait_for_link("eu-west", "up").await;
    for peer in [us, eu] {
        let counts = wan.counts(ap, peer).await;
        assert!(counts["dropped"]["cut"].as_u64() > Some(0), "{counts}");
        wan.heal(ap, peer).await;
        wan.heal(peer, ap).await;
    }
    cluster.linked().await;
    for load in &loads {
        load.wait_for_acknowledged(at_least + 40).await;
    }
    assert_all_replicated(&cluster, loads).await;
    cluster.stop_and_verify().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_under_load_heals() {
    partition_and_heal(Duration::from_secs(10)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes over a minute; see docs/internals/testing.md for when to run it"]
async fn a_partition_of_one_minute_under_load_heals() {
    partition_and_heal(Duration::from_secs(60)).await;
}

/// Asserts that packets are dropped only from `from` to `to`, and that both sides report the link
/// as down.
async fn assert_one_way_partition(wan: &Wan, from: &Region, to: &Region) {
    for (region, peer) in [(from, to), (to, from)] {
        // A link is down once either of its two connections is lost. A missing round-trip time
        // means that the outbound connection is gone and cannot be reestablished.
        region
            .wait_for_peer(peer.id, "as down", |peer_status| {
                peer_status["link"] == "down" && peer_status["rtt_ms"].is_null()
            })
            .await;
    }
    let forward = wan.counts(from, to).await;
    let reverse = wan.counts(to, from).await;
    assert!(forward["dropped"]["cut"].as_u64() > Some(0), "{forward}");
    assert_eq!(reverse["dropped"]["cut"], 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn region_serves_during_outbound_partition_and_converges() {
    let (cluster, wan) = Cluster::start_over_wan(&all_links("round_trip_ms = 40")).await;
    let us = cluster.us();
    let eu = cluster.eu();
    let ap = cluster.ap();
    let loads = load_all(&cluster, 1);
    for peer in [us, eu] {
        wan.cut(ap, peer).await;
    }
    for peer in [us, eu] {
        assert_one_way_partition(&wan, ap, peer).await;
    }
    us.wait_for_link("eu-west", "up").await;
    ap.put("from/ap", "written while cut off").await;
    us.put("from/us", "written while ap was cut off").await;
    for load in &loads {
        load.wait_for_acknowledged(200).await;
    }
    assert_eq!(us.get("from/ap").await, None);
    assert_eq!(ap.get("from/us").await, None);
    for peer in [us, eu] {
        wan.heal(ap, peer).await;
    }
    cluster.linked().await;
    assert_all_replicated(&cluster, loads).await;
    assert_eq!(us.get("from/ap").await.unwrap(), b"written while cut off");
    assert_eq!(ap.get("from/us").await.unwrap(), b"written while ap was cut off");
    cluster.stop_and_verify().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_way_partition_converges_through_third_region() {
    let (cluster, wan) = Cluster::start_over_wan(&all_links("round_trip_ms = 40")).await;
    let us = cluster.us();
    let eu = cluster.eu();
    let loads = load_all(&cluster, 1);
    wan.cut(us, eu).await;
    assert_one_way_partition(&wan, us, eu).await;
    for load in &loads {
        load.wait_for_acknowledged(200).await;
    }
    // The regions converge while the link is still down.
    assert_all_replicated(&cluster, loads).await;
    us.wait_for_link("eu-west", "down").await;
    wan.heal(us, eu).await;
    cluster.linked().await;
    us.put("after", "healed").await;
    cluster.converged().await;
    cluster.stop_and_verify().await;
}

/// Returns incompressible bytes.
fn noise(seed: u64, size_bytes: usize) -> Vec<u8> {
    let mut state = seed;
    let mut step = || {
        // Knuth's MMIX generator. The high byte of each state is random enough to defeat
        // compression.
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        state.to_be_bytes()[0]
    };
    (0..size_bytes).map(|_| step()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn reordering_links_converge_within_bandwidth_limit() {
    let links = all_links("round_trip_ms = 40\nreorder_percent = 5\nbandwidth_mbit = 4");
    let (cluster, wan) = Cluster::start_over_wan(&links).await;
    let us = cluster.us();
    let eu = cluster.eu();
    let started = Instant::now();
    let loads = load_all(&cluster, 1);
    for number in 0..24 {
        us.put(&format!("noise/{number}"), noise(number, 64 * 1024)).await;
    }
    for load in &loads {
        load.wait_for_acknowledged(100).await;
    }
    assert_all_replicated(&cluster, loads).await;
    // Lower bound for 1.5 MiB at 4 Mbit/s. The background load adds to it.
    let elapsed = started.elapsed();
    assert!(elapsed >= Duration::from_millis(3100), "{elapsed:?}");
    assert_eq!(eu.get("noise/23").await.unwrap(), noise(23, 64 * 1024));
    // Some data may have been relayed through the third region if the transfer delayed heartbeats.
    let first = wan.counts(us, eu).await;
    let second = wan.counts(cluster.ap(), eu).await;
    let bytes = [&first, &second].map(|counts| counts["bytes"].as_u64().unwrap());
    assert!(bytes.iter().sum::<u64>() > 24 * 64 * 1024, "{first} {second}");
    cluster.stop_and_verify().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cli_shows_and_updates_relay_links() {
    let cluster = Cluster::prepare(&all_links("round_trip_ms = 60")).await;
    let wan = Wan::start(&cluster).await;
    let wan_command = |arguments: &[&str]| {
        let all = [&["wan"], arguments, &["--control", wan.control()]].concat();
        atoll(&all)
    };
    let output = wan_command(&["show"]).expect(0).stdout;
    assert_eq!(output.lines().count(), 7, "{output}");
    assert!(output.contains("60 ms") && output.contains("open"), "{output}");

    let output = wan_command(&["set", "us-east", "eu-west", "--rtt", "180", "--loss", "1.5"])
        .expect(0)
        .stdout;
    assert_eq!(
        (output.matches("180 ms").count(), output.matches("1.5 %").count()),
        (2, 2)
    );
    let output = wan_command(&["cut", "us-east", "eu-west", "--one-way", "--json"])
        .expect(0)
        .stdout;
    let changed: Value = serde_json::from_str(&output).unwrap();
    assert_eq!(changed.as_array().unwrap().len(), 1);
    assert_eq!(
        (&changed[0]["cut"], &changed[0]["round_trip_ms"]),
        (&true.into(), &180.0.into())
    );
    let output = wan_command(&["heal", "us-east", "eu-west"]).expect(0).stdout;
    assert_eq!(output.matches("open").count(), 2, "{output}");

    wan_command(&["cut", "us-east", "mars"])
        .expect(1)
        .expect_stderr(&["from \"us-east\" to \"mars\"", "not_found"]);
    wan_command(&["set", "us-east", "eu-west", "--loss", "101"])
        .expect(1)
        .expect_stderr(&["loss_percent", "0 to 100"]);
    wan_command(&["set", "us-east", "eu-west"])
        .expect(2)
        .expect_stderr(&["--rtt"]);
    atoll(&["wan", "show", "--control", "127.0.0.1:1"])
        .expect(1)
        .expect_stderr(&[
            "cannot reach a relay at http://127.0.0.1:1",
            "atoll wan",
            "--control",
        ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_peer_overrides_are_rejected() {
    let cluster = Cluster::prepare("").await;
    let us = cluster.us();
    for (peer, words) in [
        ("mars=127.0.0.1:1", "no region mars"),
        ("us-east=127.0.0.1:1", "does not dial itself"),
        ("eu-west", "REGION=HOST:PORT"),
    ] {
        let failed = us.try_start(&["--peer", peer]).await.unwrap_err();
        assert!(failed.log.contains(words), "{}", failed.log);
    }
}
