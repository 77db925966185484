//! Home regions with 100 ms of round-trip latency between regions: initial assignment, handover and
//! forced failover.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::harness::{Answer, Cluster, Region, check, wait_until};
use crate::levels::{apart, ask, ask_afar, is_lost};

const K: &str = "shop/registers/k";
const STRONG: (&str, &str) = ("Atoll-Consistency", "strong");

async fn configure(region: &Region, settings: Value) -> Answer {
    ask(region, "PUT", "shop", &[], &settings.to_string()).await
}

/// Assigns the initial home region, which ap-south arbitrates, and waits until all regions report
/// it.
async fn set_home(cluster: &Cluster, settings: Value) {
    let body = settings.to_string();
    ask_afar(cluster.us(), "PUT", "shop", &[], &body)
        .await
        .expect(200);
    for region in cluster.regions() {
        knows_home(region, settings["home_region"].as_str().unwrap()).await;
    }
}

/// Waits until `region` reports `home` as the home region.
async fn knows_home(region: &Region, home: &str) {
    wait_until("the region reports the home region", async || {
        let answer = ask(region, "GET", "shop", &[], "").await.json();
        check(answer["home_region"] == home, answer)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn strong_is_one_register_for_clients_in_all_regions() {
    let (cluster, _wan) = apart().await;
    cluster.linked().await;
    ask(cluster.ap(), "GET", K, &[STRONG], "")
        .await
        .problem(400, "invalid_request");
    set_home(&cluster, json!({"home_region": "us-east"})).await;
    // Three clients, one per region, race to create the register.
    let absent = [STRONG, ("If-None-Match", "*")];
    let mut statuses = Vec::new();
    let (us, eu, ap) = tokio::join!(
        ask_afar(cluster.us(), "PUT", K, &absent, "us"),
        ask_afar(cluster.eu(), "PUT", K, &absent, "eu"),
        ask_afar(cluster.ap(), "PUT", K, &absent, "ap"),
    );
    for answer in [us, eu, ap] {
        assert!([204, 412].contains(&answer.status), "{}", answer.text());
        statuses.push(answer.status);
    }
    statuses.sort_unstable();
    assert_eq!(statuses, [204, 412, 412]);
    let shown = ask(cluster.us(), "GET", K, &[STRONG], "").await.expect(200);
    let read = ask_afar(cluster.ap(), "GET", K, &[STRONG], "").await.expect(200);
    assert_eq!(read.text(), shown.text());
    assert_eq!(read.header("atoll-region"), "us-east");
    assert_eq!(read.header("atoll-consistency"), "strong");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_home_is_handed_over_with_all_that_it_has_written_and_moved_by_force_when_it_is_lost() {
    let (cluster, _wan) = apart().await;
    cluster.linked().await;
    let ap = cluster.ap();
    set_home(&cluster, json!({"home_region": "us-east", "mode": "home_writes"})).await;
    // A write sent to ap-south at the default consistency level is executed in the home region.
    let written = ask_afar(ap, "POST", "shop/counters/n", &[], r#"{"add": 1}"#)
        .await
        .expect(200);
    assert_eq!(written.header("atoll-region"), "us-east");
    // A client in ap-south increments while the home moves from us-east to eu-west and back. Any
    // region can request the move.
    let (mut counted, mut unknown) = (1, 0);
    for home in ["eu-west", "us-east"] {
        let moving = wait_until("the home region has moved", async || {
            let moved = configure(ap, json!({"home_region": home, "mode": "home_writes"})).await;
            if is_lost(&moved) {
                return Err(moved.text());
            }
            Ok(moved.expect(200))
        });
        let counting = async {
            for _ in 0..8 {
                let added = ask(ap, "POST", "shop/counters/n", &[], r#"{"add": 1}"#).await;
                if is_lost(&added) {
                    unknown += 1;
                } else {
                    added.expect(200);
                    counted += 1;
                }
            }
        };
        tokio::join!(moving, counting);
        knows_home(ap, home).await;
        let read = ask_afar(ap, "GET", "shop/counters/n", &[STRONG], "")
            .await
            .expect(200);
        let value = read.json()["value"].as_i64().unwrap();
        let possible = counted..=counted + unknown;
        assert!(possible.contains(&value), "{value} is not in {possible:?}");
    }
    moves_by_force(&cluster).await;
}

/// Kills the home region and forces a failover to another region.
async fn moves_by_force(cluster: &Cluster) {
    let (us, eu) = (cluster.us(), cluster.eu());
    us.kill();
    let hurried = [("Atoll-Timeout-Ms", "500")];
    let refused = ask(eu, "POST", "shop/counters/n", &hurried, r#"{"add": 1}"#).await;
    assert!([503, 504].contains(&refused.status), "{}", refused.text());
    wait_until("eu-west detects that the home region is down", async || {
        let refused = configure(eu, json!({"home_region": "eu-west"})).await;
        check(refused.status == 503, refused.text())
    })
    .await;
    let forced = json!({"home_region": "eu-west", "mode": "home_writes", "force": true});
    configure(eu, forced).await.expect(200);
    ask(eu, "POST", "shop/counters/n", &[], r#"{"add": 1}"#)
        .await
        .expect(200);
    us.start().await;
    cluster.converged_among(&[1, 2]).await;
    // Every region logs the overruled configuration, including the region that was down.
    for region in cluster.regions() {
        overruled_home(region, "us-east").await;
    }
}

/// Waits until the region's conflict log contains the overruled configuration for `home`.
async fn overruled_home(region: &Region, home: &str) {
    wait_until(
        "the conflict log contains the overruled configuration",
        async || {
            let path = "/v1/cluster/conflicts?namespace=_system";
            let ledger = region.call("GET", path, "").await.json();
            let is_it = |entry: &Value| {
                let value = entry["value_base64"].as_str().unwrap_or_default();
                let configuration: Value = serde_json::from_slice(&STANDARD.decode(value).unwrap()).unwrap();
                (entry["key"] == "shop" && entry["reason"] == "overruled")
                    .then_some(configuration["home_region"] == home)
            };
            let found = ledger["conflicts"].as_array().unwrap().iter().filter_map(is_it);
            check(found.eq([true]), &ledger)
        },
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_first_home_can_be_used_at_once_where_it_was_asked_for() {
    let (cluster, _wan) = apart().await;
    cluster.linked().await;
    // ap-south arbitrates because its name sorts first. The client is in eu-west and the home is
    // us-east.
    let (home, mut number) = (json!({"home_region": "us-east"}).to_string(), 0);
    for _ in 0..5 {
        wait_until("both regions are reachable", async || {
            number += 1;
            let namespace = format!("shop{number}");
            let set = ask(cluster.eu(), "PUT", &namespace, &[], &home).await;
            check(!is_lost(&set), set.text())?;
            assert_eq!(set.expect(200).header("atoll-region"), "ap-south");
            let key = format!("{namespace}/registers/k");
            let written = ask(cluster.eu(), "PUT", &key, &[STRONG], "x").await;
            check(!is_lost(&written), written.text())?;
            assert_eq!(written.expect(204).header("atoll-region"), "us-east");
            Ok::<(), String>(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_regions_that_set_a_first_home_at_the_same_time_set_one() {
    let (cluster, _wan) = apart().await;
    cluster.linked().await;
    let mut round = 0;
    wait_until("two requests overlap", async || {
        round += 1;
        set_twice(&cluster, &format!("shop{round}")).await
    })
    .await;
}

/// Assigns an initial home region from two regions concurrently. Returns an error if a link was
/// lost or the requests did not overlap, in which case the second was a valid handover.
async fn set_twice(cluster: &Cluster, namespace: &str) -> Result<(), String> {
    let set = async |region: &Region, home: &str| {
        let settings = json!({"home_region": home}).to_string();
        ask(region, "PUT", namespace, &[], &settings).await
    };
    let (one, other) = tokio::join!(set(cluster.us(), "us-east"), set(cluster.eu(), "eu-west"));
    check(!is_lost(&one) && !is_lost(&other), "a link was lost")?;
    let mut statuses = [one.status, other.status];
    statuses.sort_unstable();
    let said = format!("{} {}", one.text(), other.text());
    // The second request finds either that another region now controls the home assignment, or that
    // the configuration changed after it was read.
    assert!(
        statuses[0] == 200 && [200, 409, 503].contains(&statuses[1]),
        "{said}"
    );
    cluster.converged().await;
    let homes: &[&str] = match (one.status, other.status) {
        (200, 200) => &["us-east", "eu-west"],
        (200, _) => &["us-east"],
        _ => &["eu-west"],
    };
    wait_until("all regions report the same home region", async || {
        let mut known = Vec::new();
        for region in cluster.regions() {
            known.push(ask(region, "GET", namespace, &[], "").await.expect(200).json());
        }
        let is_one = homes.iter().any(|home| known[0]["home_region"] == *home);
        let is_same = known.iter().all(|found| *found == known[0]);
        check(is_one && is_same, format!("{known:?}, {said}"))
    })
    .await;
    for region in cluster.regions() {
        let path = "/v1/cluster/conflicts?namespace=_system";
        let ledger = region.call("GET", path, "").await.expect(200).json();
        assert_eq!(
            ledger["conflicts"],
            json!([]),
            "there must never be two home regions"
        );
    }
    check(homes.len() == 1, format!("the requests did not overlap: {said}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn without_the_region_that_decides_a_first_home_takes_force() {
    let (cluster, _wan) = apart().await;
    cluster.linked().await;
    cluster.ap().stop().await;
    wait_until("us-east detects that ap-south is down", async || {
        let refused = configure(cluster.us(), json!({"home_region": "us-east"})).await;
        // A request that was in flight when ap-south stopped fails with a different error, so
        // retry.
        let says = |words: &str| refused.json()["detail"].as_str().unwrap().contains(words);
        let is_said = refused.status == 503 && says("ap-south") && says("\"force\": true");
        check(is_said, refused.text())
    })
    .await;
    ask(cluster.us(), "PUT", K, &[STRONG], "x")
        .await
        .problem(400, "invalid_request");
    let forced = json!({"home_region": "us-east", "force": true});
    configure(cluster.us(), forced).await.expect(200);
    ask(cluster.us(), "PUT", K, &[STRONG], "x").await.expect(204);
    cluster.ap().start().await;
    knows_home(cluster.ap(), "us-east").await;
}
