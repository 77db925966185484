//! `atoll load` reads back what `atoll export` writes.

use std::time::{Duration, SystemTime};

use serde_json::{Value, json};

use crate::harness::{Cluster, atoll, atoll_with_input};

#[tokio::test(flavor = "multi_thread")]
async fn every_record_type_survives_export_and_load() {
    let cluster = Cluster::builder().regions(1).start().await;
    let us = cluster.us();
    let url = cluster.us().url();
    for namespace in ["shop", "copy"] {
        let settings = json!({"conflict_policy": "siblings"}).to_string();
        us.call("PUT", &format!("/v1/data/{namespace}"), settings)
            .await
            .expect(200);
    }
    let put = async |path: &str, headers: &[(&str, &str)], value: &[u8]| {
        let path = format!("/v1/data/shop/registers/{path}");
        us.try_call("PUT", &path, headers, value.to_vec())
            .await
            .unwrap()
            .expect(204);
    };
    put("binary", &[("content-type", "image/png")], b"\xff\x00\n").await;
    put("escapes", &[], &vec![1; 1024 * 1024]).await;
    put("expiring?ttl_seconds=3600", &[], b"soon").await;
    for value in [b"one", b"two"] {
        put("forked", &[("atoll-context", "-")], value).await;
    }
    us.add("visits", i64::MIN + 1).await;
    us.call("PUT", "/v1/data/shop/flags/off", r#"{"enabled":false}"#)
        .await
        .expect(204);
    let members: Vec<String> = (0..2500).map(|number| format!("{number:04}")).collect();
    for members in members.chunks(1000) {
        let members: Vec<&str> = members.iter().map(String::as_str).collect();
        us.change_set("large", &members, &[]).await;
    }
    for field in ["a", "b"] {
        us.change_map("large", json!({field: "x".repeat(900_000)}), &[])
            .await;
    }
    us.call("PUT", "/v1/data/shop/maps/a%2Fb/exact", "[1.10,\n 2]")
        .await
        .expect(204);

    for (method, path, body) in [
        ("POST", "counters/expiring", r#"{"add":1}"#),
        ("PUT", "flags/expiring", r#"{"enabled":true}"#),
        ("POST", "sets/large", r#"{"add":["z"]}"#),
        ("POST", "maps/large", r#"{"set":{"z":null}}"#),
    ] {
        let response = us
            .call(method, &format!("/v1/data/shop/{path}?ttl_seconds=3600"), body)
            .await;
        assert!(response.status < 300, "{response:?}");
    }

    let export = |namespace| atoll(&["export", namespace, "--endpoint", &url]).expect(0);
    let exported = export("shop").expect_stderr(&["11 records"]).stdout;
    let expired = r#"{"type":"register","key":"old","value":"x","expires_at":"2001-01-01T00:00:00Z"}"#;
    let input = format!("{exported}{expired}\n");
    // Loading twice changes nothing, even for counters and siblings.
    for _ in 0..2 {
        let load = ["load", "-", "--namespace", "copy", "--endpoint", &url];
        atoll_with_input(&load, input.as_bytes()).expect(0);
    }
    let copied = export("copy").stdout;
    assert_eq!(copied.lines().count(), 17);
    assert_eq!(copied.matches("expires_at").count(), 5);
    for (original, copy) in exported.lines().zip(copied.lines()) {
        if !original.contains("expires_at") {
            assert!(original == copy, "{original:.200} became {copy:.200}");
            continue;
        }
        let [original, copy] = [original, copy].map(|line| {
            let line: Value = serde_json::from_str(line).unwrap();
            humantime::parse_rfc3339(line["expires_at"].as_str().unwrap()).unwrap()
        });
        assert!(copy.duration_since(original).unwrap().as_secs() < 60);
    }
    let binary = us
        .call("GET", "/v1/data/copy/registers/binary", "")
        .await
        .expect(200);
    assert_eq!(
        (binary.header("content-type"), &binary.body[..]),
        ("image/png", &b"\xff\x00\n"[..])
    );
    us.call("GET", "/v1/data/copy/registers/forked", "")
        .await
        .expect(300);
    let counter = us.call("GET", "/v1/data/copy/counters/visits", "").await;
    assert_eq!(counter.json()["value"], i64::MIN + 1);
    assert!(copied.contains("1.10") && copied.contains("\"2499\""));

    let sets = [
        "export",
        "shop",
        "--type",
        "sets",
        "--prefix",
        "la",
        "--endpoint",
        &url,
    ];
    assert_eq!(atoll(&sets).expect(0).stdout.lines().count(), 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn sorted_sets_and_collection_ttls_survive_export_and_load() {
    let cluster = Cluster::builder().regions(1).start().await;
    let url = cluster.us().url();
    let load = |namespace, input: &str| {
        let load = ["load", "-", "--namespace", namespace, "--endpoint", &url];
        atoll_with_input(&load, input.as_bytes()).expect(0);
    };
    let export = |namespace| atoll(&["export", namespace, "--endpoint", &url]).expect(0).stdout;
    let in_hours = |hours| {
        let time = SystemTime::now() + Duration::from_hours(hours);
        humantime::format_rfc3339(time).to_string()
    };
    let scores =
        Value::from_iter((0..999).map(|number| (format!("{number:03}"), f64::from(number) / 7.0 + 0.01)));
    let lines = [
        json!({"type": "set", "key": "s", "members": ["a"], "collection_expires_at": in_hours(1)}),
        json!({"type": "map", "key": "m", "fields": {"f": 1}, "expires_at": in_hours(2), "collection_expires_at": in_hours(1)}),
        json!({"type": "sorted_set", "key": "z", "scores": scores, "collection_expires_at": in_hours(2)}),
        json!({"type": "sorted_set", "key": "z", "scores": {"last": 1000}, "expires_at": in_hours(1), "collection_expires_at": in_hours(2)}),
    ];
    let expired = json!({"type": "set", "key": "old", "members": ["a"], "collection_expires_at": "2001-01-01T00:00:00Z"});
    let input: String = lines
        .iter()
        .chain([&expired])
        .map(|line| format!("{line}\n"))
        .collect();
    load("shop", &input);
    load("copy", &export("shop"));

    let copied = export("copy");
    assert_eq!(copied.lines().count(), lines.len());
    for (original, copy) in lines.iter().zip(copied.lines()) {
        let mut copy: Value = serde_json::from_str(copy).unwrap();
        for field in ["expires_at", "collection_expires_at"] {
            let Some(time) = original.get(field) else { continue };
            let [expected, actual] =
                [time, &copy[field]].map(|time| humantime::parse_rfc3339(time.as_str().unwrap()).unwrap());
            let rounding = Duration::from_secs(1);
            assert!((actual + rounding).duration_since(expected).unwrap().as_secs() < 60);
            copy[field] = time.clone();
        }
        assert_eq!(&copy, original);
    }
}
