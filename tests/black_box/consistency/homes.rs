//! Home regions with 100 ms of round-trip latency between regions: initial assignment, handover and
//! forced failover.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::consistency::levels::{data_request, is_link_failure, remote_request, start_with_latency};
use crate::harness::{Cluster, HttpResponse, Region, check, wait_until};

const K: &str = "shop/registers/k";
const STRONG: (&str, &str) = ("Atoll-Consistency", "strong");

async fn configure(region: &Region, settings: Value) -> HttpResponse {
    data_request(region, "PUT", "shop", &[], &settings.to_string()).await
}

/// Assigns the initial home region, which ap-south arbitrates, and waits until all regions report
/// it.
async fn set_home(cluster: &Cluster, settings: Value) {
    let body = settings.to_string();
    remote_request(cluster.us(), "PUT", "shop", &[], &body)
        .await
        .expect(200);
    for region in cluster.regions() {
        wait_for_home(region, settings["home_region"].as_str().unwrap()).await;
    }
}

/// Waits until `region` reports `home` as the home region.
async fn wait_for_home(region: &Region, home: &str) {
    wait_until("the region reports the home region", async || {
        let response = data_request(region, "GET", "shop", &[], "").await.json();
        check(response["home_region"] == home, response)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn strong_register_is_linearizable_across_regions() {
    let (cluster, _wan) = start_with_latency().await;
    cluster.linked().await;
    data_request(cluster.ap(), "GET", K, &[STRONG], "")
        .await
        .problem(400, "invalid_request");
    set_home(&cluster, json!({"home_region": "us-east"})).await;
    // Three clients, one per region, race to create the register.
    let absent = [STRONG, ("If-None-Match", "*")];
    let mut statuses = Vec::new();
    let (us, eu, ap) = tokio::join!(
        remote_request(cluster.us(), "PUT", K, &absent, "us"),
        remote_request(cluster.eu(), "PUT", K, &absent, "eu"),
        remote_request(cluster.ap(), "PUT", K, &absent, "ap"),
    );
    for response in [us, eu, ap] {
        assert!([204, 412].contains(&response.status), "{}", response.text());
        statuses.push(response.status);
    }
    statuses.sort_unstable();
    assert_eq!(statuses, [204, 412, 412]);
    let home_read = data_request(cluster.us(), "GET", K, &[STRONG], "")
        .await
        .expect(200);
    let read = remote_request(cluster.ap(), "GET", K, &[STRONG], "")
        .await
        .expect(200);
    assert_eq!(read.text(), home_read.text());
    assert_eq!(read.header("atoll-region"), "us-east");
    assert_eq!(read.header("atoll-consistency"), "strong");
}

#[tokio::test(flavor = "multi_thread")]
async fn home_handover_keeps_writes_and_failover_requires_force() {
    let (cluster, _wan) = start_with_latency().await;
    cluster.linked().await;
    let ap = cluster.ap();
    set_home(&cluster, json!({"home_region": "us-east", "mode": "home_writes"})).await;
    // A write sent to ap-south at the default consistency level is executed in the home region.
    let written = remote_request(ap, "POST", "shop/counters/n", &[], r#"{"add": 1}"#)
        .await
        .expect(200);
    assert_eq!(written.header("atoll-region"), "us-east");
    // A client in ap-south increments while the home moves from us-east to eu-west and back. Any
    // region can request the move.
    let mut counted = 1;
    let mut unknown = 0;
    for home in ["eu-west", "us-east"] {
        let moving = wait_until("the home region has moved", async || {
            let moved = configure(ap, json!({"home_region": home, "mode": "home_writes"})).await;
            if is_link_failure(&moved) {
                return Err(moved.text());
            }
            Ok(moved.expect(200))
        });
        let counting = async {
            for _ in 0..8 {
                let added = data_request(ap, "POST", "shop/counters/n", &[], r#"{"add": 1}"#).await;
                if is_link_failure(&added) {
                    unknown += 1;
                } else {
                    added.expect(200);
                    counted += 1;
                }
            }
        };
        tokio::join!(moving, counting);
        wait_for_home(ap, home).await;
        let read = remote_request(ap, "GET", "shop/counters/n", &[STRONG], "")
            .await
            .expect(200);
        let value = read.json()["value"].as_i64().unwrap();
        let possible = counted..=counted + unknown;
        assert!(possible.contains(&value), "{value} is not in {possible:?}");
    }
    force_failover(&cluster).await;
}

/// Kills the home region and forces a failover to another region.
async fn force_failover(cluster: &Cluster) {
    let us = cluster.us();
    let eu = cluster.eu();
    us.kill();
    let short_timeout = [("Atoll-Timeout-Ms", "500")];
    let rejected = data_request(eu, "POST", "shop/counters/n", &short_timeout, r#"{"add": 1}"#).await;
    assert!([503, 504].contains(&rejected.status), "{}", rejected.text());
    wait_until("eu-west detects that the home region is down", async || {
        let rejected = configure(eu, json!({"home_region": "eu-west"})).await;
        check(rejected.status == 503, rejected.text())
    })
    .await;
    let forced = json!({"home_region": "eu-west", "mode": "home_writes", "force": true});
    configure(eu, forced).await.expect(200);
    data_request(eu, "POST", "shop/counters/n", &[], r#"{"add": 1}"#)
        .await
        .expect(200);
    us.start().await;
    cluster.converged_among(&[1, 2]).await;
    // Every region logs the overruled configuration, including the region that was down.
    for region in cluster.regions() {
        wait_for_overruled_home(region, "us-east").await;
    }
}

/// Waits until the region's conflict log contains the overruled configuration for `home`.
async fn wait_for_overruled_home(region: &Region, home: &str) {
    wait_until(
        "the conflict log contains the overruled configuration",
        async || {
            let path = "/v1/cluster/conflicts?namespace=_system";
            let conflict_log = region.call("GET", path, "").await.json();
            let matches_home = |entry: &Value| {
                let value = entry["value_base64"].as_str().unwrap_or_default();
                let configuration: Value = serde_json::from_slice(&STANDARD.decode(value).unwrap()).unwrap();
                (entry["key"] == "shop" && entry["reason"] == "overruled")
                    .then_some(configuration["home_region"] == home)
            };
            let found = conflict_log["conflicts"]
                .as_array()
                .unwrap()
                .iter()
                .filter_map(matches_home);
            check(found.eq([true]), &conflict_log)
        },
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn initial_home_is_immediately_usable_in_requesting_region() {
    let (cluster, _wan) = start_with_latency().await;
    cluster.linked().await;
    // The client is in eu-west and the home is us-east.
    let home = json!({"home_region": "us-east"}).to_string();
    let mut number = 0;
    for _ in 0..5 {
        wait_until("both regions are reachable", async || {
            number += 1;
            let namespace = format!("shop{number}");
            let set = data_request(cluster.eu(), "PUT", &namespace, &[], &home).await;
            check(!is_link_failure(&set), set.text())?;
            assert_eq!(set.expect(200).header("atoll-region"), "eu-west");
            let key = format!("{namespace}/registers/k");
            let written = data_request(cluster.eu(), "PUT", &key, &[STRONG], "x").await;
            check(!is_link_failure(&written), written.text())?;
            assert_eq!(written.expect(204).header("atoll-region"), "us-east");
            Ok::<(), String>(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_initial_assignments_yield_one_home() {
    let (cluster, _wan) = start_with_latency().await;
    cluster.linked().await;
    let mut round = 0;
    for _ in 0..3 {
        wait_until("both regions are reachable", async || {
            round += 1;
            race_initial_home(&cluster, &format!("shop{round}")).await
        })
        .await;
    }
}

/// Assigns an initial home region from two regions concurrently. The request that loses the
/// election may still succeed as a handover. Returns an error if a link was lost.
async fn race_initial_home(cluster: &Cluster, namespace: &str) -> Result<(), String> {
    let set = async |region: &Region, home: &str| {
        let settings = json!({"home_region": home}).to_string();
        data_request(region, "PUT", namespace, &[], &settings).await
    };
    let (first, second) = tokio::join!(set(cluster.us(), "us-east"), set(cluster.eu(), "eu-west"));
    check(
        !is_link_failure(&first) && !is_link_failure(&second),
        "a link was lost",
    )?;
    let mut statuses = [first.status, second.status];
    statuses.sort_unstable();
    let bodies = format!("{} {}", first.text(), second.text());
    // The second request finds either that another region now controls the home assignment, or that
    // the configuration changed after it was read.
    assert!(
        statuses[0] == 200 && [200, 409, 503].contains(&statuses[1]),
        "{bodies}"
    );
    cluster.converged().await;
    let homes: &[&str] = match (first.status, second.status) {
        (200, 200) => &["us-east", "eu-west"],
        (200, _) => &["us-east"],
        _ => &["eu-west"],
    };
    wait_until("all regions report the same home region", async || {
        let mut configs = Vec::new();
        for region in cluster.regions() {
            configs.push(
                data_request(region, "GET", namespace, &[], "")
                    .await
                    .expect(200)
                    .json(),
            );
        }
        let is_expected = homes.iter().any(|home| configs[0]["home_region"] == *home);
        let is_same = configs.iter().all(|found| *found == configs[0]);
        check(is_expected && is_same, format!("{configs:?}, {bodies}"))
    })
    .await;
    for region in cluster.regions() {
        let path = "/v1/cluster/conflicts?namespace=_system";
        let conflict_log = region.call("GET", path, "").await.expect(200).json();
        assert_eq!(
            conflict_log["conflicts"],
            json!([]),
            "there must never be two home regions"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn initial_home_requires_force_without_a_majority() {
    let (cluster, _wan) = start_with_latency().await;
    cluster.linked().await;
    cluster.ap().stop().await;
    cluster.eu().stop().await;
    wait_until("us-east rejects the change", async || {
        let rejected = configure(cluster.us(), json!({"home_region": "us-east"})).await;
        let is_expected = rejected.status == 503 && rejected.text().contains("needs 2 of the 3 regions");
        check(is_expected, rejected.text())
    })
    .await;
    data_request(cluster.us(), "PUT", K, &[STRONG], "x")
        .await
        .problem(400, "invalid_request");
    let forced = json!({"home_region": "us-east", "force": true});
    configure(cluster.us(), forced).await.expect(200);
    data_request(cluster.us(), "PUT", K, &[STRONG], "x")
        .await
        .expect(204);
    cluster.ap().start().await;
    wait_for_home(cluster.ap(), "us-east").await;
}
