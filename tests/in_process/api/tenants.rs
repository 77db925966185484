//! Tests of tenant isolation through the HTTP API.

use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::ids::{Key, Namespace, PartitionId};
use atoll_core::model::limits;
use atoll_core::model::namespaces::NamespaceChange;
use atoll_core::model::namespaces::usage::Usage;
use atoll_core::model::records::change::{ConflictPolicy, Content, Delta, Replaces};
use atoll_core::model::records::{RecordId, RecordType};
use atoll_core::model::request::{Action, Query, Request};
use atoll_core::model::security::Principal;
use atoll_node::test_kit::ports_on;
use bytes::Bytes;
use serde_json::{Value, json};

use crate::api::access::{AuthServer, id_of};
use crate::api::canaries::ONE_REGION;
use crate::api::disclosure::key_allowing;
use crate::harness::feeds::parse_events;

const GET: &str = "GET /v1/data/shop/registers/k";
const PUT: &str = "PUT /v1/data/shop/registers/k";

/// Starts a node and returns it with admin keys for the tenants `acme` and `other`.
async fn two_tenants() -> (AuthServer, [String; 2]) {
    let node = AuthServer::start(None).await;
    let acme = node.key("role=admin&tenant=acme").await;
    let other = node.key("role=admin&tenant=other").await;
    (node, [acme, other])
}

#[tokio::test(start_paused = true)]
async fn namespace_names_are_scoped_to_the_tenant() {
    let (node, [acme, other]) = two_tenants().await;
    for (key, text) in [(&acme, "one"), (&other, "two"), (&node.login, "three")] {
        node.send_body(key, PUT, &[], text).await.expect(204);
    }
    for (key, namespace, text) in [
        (&acme, "shop", "one"),
        (&other, "shop", "two"),
        (&node.login, "shop", "three"),
        (&node.login, "acme%2Fshop", "one"),
        (&node.login, "%6fther%2fshop", "two"),
    ] {
        let target = format!("GET /v1/data/{namespace}/registers/k");
        let read = node.send(key, &target).await.expect(200);
        assert_eq!(read.body, text, "{target}");
    }
    for (key, names) in [
        (&acme, json!(["shop"])),
        (&other, json!(["shop"])),
        (&node.login, json!(["acme/shop", "other/shop", "shop"])),
    ] {
        let listed = node.send(key, "GET /v1/data").await.expect(200).json();
        assert_eq!(listed["namespaces"], names);
    }
    for target in [
        "GET /v1/data/other%2Fshop/registers/k",
        "HEAD /v1/data/other%2Fshop/registers/k",
        "GET /v1/data/acme%2Fshop/registers/k",
        "GET /v1/data/..%2Fother%2Fshop",
        "PUT /v1/data/other%2fshop",
        "POST /v1/data/other%2Fshop/batch",
        "GET /v1/data/_iam/registers",
        "GET /v1/cluster/conflicts?namespace=other/shop",
        "GET /v1/cluster/conflicts?namespace=_system",
        "POST /v1/cluster/keys?name=x&role=admin&tenant=other",
        "POST /v1/cluster/keys?name=x&role=reader&namespaces=shop,other%2Fshop",
    ] {
        assert_eq!(node.send(&acme, target).await.status, 400, "{target}");
    }
    let unescaped = node.send(&acme, "GET /v1/data/other/shop/registers/k").await;
    unescaped.problem(404, "not_found");
}

#[tokio::test(start_paused = true)]
async fn other_tenants_data_is_indistinguishable_from_missing_data() {
    let (node, [acme, other]) = two_tenants().await;
    let written = node.send(&acme, PUT).await.expect(204);
    let tag = written.header("etag");
    assert_ne!(tag, "");
    let settings = r#"{"default_consistency": "eventual"}"#;
    let configured = node.send_body(&acme, "PUT /v1/data/shop", &[], settings);
    configured.await.expect(200);
    for (method, path, headers) in [
        ("GET", "/registers/k", &[("If-None-Match", tag)][..]),
        ("GET", "/registers/k", &[("If-Match", tag)]),
        ("GET", "/registers/k", &[]),
        ("HEAD", "/registers/k", &[]),
        ("GET", "/registers", &[]),
        ("GET", "", &[]),
        ("DELETE", "/registers/k", &[("If-Match", tag)]),
        ("DELETE", "/registers/k", &[]),
        ("PUT", "/registers/k", &[("If-None-Match", "*")]),
    ] {
        let request = async |namespace: &str| {
            let target = format!("{method} /v1/data/{namespace}{path}");
            let response = node.send_body(&other, &target, headers, "").await;
            (response.status, response.body)
        };
        assert_eq!(request("shop").await, request("never").await, "{method} {path}");
    }
    assert_eq!(node.send(&acme, GET).await.expect(200).header("etag"), tag);
}

#[tokio::test(start_paused = true)]
async fn feed_has_only_the_tenants_changes_and_ends_when_its_key_is_revoked() {
    let (node, [acme, other]) = two_tenants().await;
    let writing = async {
        node.send_body(&other, PUT, &[], "foreign").await.expect(204);
        node.send_body(&acme, PUT, &[], "allowed").await.expect(204);
        tokio::time::sleep(Duration::from_secs(1)).await;
        let revoke = format!("POST /v1/cluster/keys/{}/revoke", id_of(&acme));
        node.send(&node.login, &revoke).await.expect(200);
        let put = "PUT /v1/data/acme%2Fshop/registers/k";
        node.send_body(&node.login, put, &[], "too late")
            .await
            .expect(204);
    };
    let (feed, ()) = tokio::join!(
        node.send(&acme, "GET /v1/data/shop/changes?from=snapshot"),
        writing
    );
    let events = parse_events(&feed.expect(200).body);
    let mut values: Vec<_> = events.iter().filter_map(|event| event.get("value")).collect();
    values.dedup();
    assert_eq!(values, ["allowed"]);
    assert_eq!(events.last().unwrap()["code"], "unauthenticated");
}

#[tokio::test(start_paused = true)]
async fn idempotency_keys_are_scoped_to_the_tenant() {
    let (node, keys) = two_tenants().await;
    let batch = json!({"operations": [{"op": "add", "type": "counter", "key": "n", "add": 1}]}).to_string();
    for key in &keys {
        for (target, body) in [
            (PUT, "x"),
            ("POST /v1/data/shop/batch", batch.as_str()),
            ("PUT /v1/data/shop", r#"{"default_consistency": "eventual"}"#),
        ] {
            let headers = [("Idempotency-Key", target)];
            let response = node.send_body(key, target, &headers, body).await;
            assert!(response.status.is_success(), "{response:?}");
            assert_eq!(response.header("idempotent-replayed"), "", "{target}");
        }
        // A replay would return the same response without applying the settings.
        let settings = node.send(key, "GET /v1/data/shop").await.json();
        assert_eq!(settings["default_consistency"], "eventual");
    }
}

#[tokio::test(start_paused = true)]
async fn tenant_admin_manages_only_the_tenants_keys() {
    let (node, [acme, other]) = two_tenants().await;
    let create = "POST /v1/cluster/keys?name=web&role=writer&namespaces=shop";
    let created = node.send(&acme, create).await.expect(201).json();
    let id = created["id"].as_str().unwrap();
    let secret = created["secret"].as_str().unwrap();
    let web = format!("{id}.{secret}");
    node.send(&web, PUT).await.expect(204);
    node.send(&web, "GET /v1/data/bank")
        .await
        .problem(403, "forbidden");
    for (key, count, expected) in [
        (&acme, 2, Some(json!([null, ["shop"]]))),
        (&other, 1, None),
        (&node.login, 3, Some(json!(["acme", ["acme/shop"]]))),
    ] {
        let listed = node.send(key, "GET /v1/cluster/keys").await.expect(200).json();
        let listed = listed["keys"].as_array().unwrap();
        assert_eq!(listed.len(), count, "{listed:?}");
        let found = listed.iter().find(|listed| listed["id"] == id);
        let found = found.map(|found| json!([found["tenant"], found["namespaces"]]));
        assert_eq!(found, expected);
    }
    for action in ["limit", "rotate", "revoke"] {
        let rejection = async |id: &str| {
            let target = format!("POST /v1/cluster/keys/{id}/{action}");
            let problem = node.send(&other, &target).await.problem(404, "not_found");
            problem.to_string().replace(id, "")
        };
        assert_eq!(rejection(id).await, rejection("00000000000000000000").await);
    }
    for action in ["limit", "revoke"] {
        let target = format!("POST /v1/cluster/keys/{id}/{action}");
        node.send(&acme, &target).await.expect(200);
    }
    node.send(&web, GET).await.problem(401, "unauthenticated");
}

#[tokio::test(start_paused = true)]
async fn tenant_admin_reads_only_the_tenants_conflicts() {
    let (node, [acme, other]) = two_tenants().await;
    for (key, namespace) in [(&acme, "acme/shop"), (&other, "other/shop")] {
        node.send(key, PUT).await.expect(204);
        let record = RecordId::new(
            namespace.parse().unwrap(),
            RecordType::Register,
            Key::new("k").unwrap(),
        );
        let content = Content {
            content_type: "text/plain".to_owned(),
            payload: Bytes::from_static(b"elsewhere"),
            expires_at: None,
        };
        let delta = Delta::Register {
            policy: ConflictPolicy::Lww,
            replaces: Replaces::Seen,
            content: Some(content),
        };
        node.server
            .remote_change_to("eu-west", record, delta, false)
            .await;
        // The conflict log is ordered by time.
        tokio::time::advance(Duration::from_secs(1)).await;
    }
    for (key, query, names) in [
        (&acme, "", json!(["shop"])),
        // The cursor must not reveal that other tenants have conflicts.
        (&acme, "?limit=1", json!(["shop"])),
        (&other, "?namespace=shop", json!(["shop"])),
        (&other, "?namespace=bank", json!([])),
        (&node.login, "", json!(["acme/shop", "other/shop"])),
        (&node.login, "?namespace=other/shop", json!(["other/shop"])),
        (&node.login, "?namespace=acme/", json!(["acme/shop"])),
    ] {
        let page = node.send(key, &format!("GET /v1/cluster/conflicts{query}")).await;
        let page = page.expect(200).json();
        let found: Vec<&Value> = page["conflicts"]
            .as_array()
            .unwrap()
            .iter()
            .map(|conflict| &conflict["namespace"])
            .collect();
        assert_eq!((json!(found), &page["next"]), (names, &Value::Null), "{query}");
    }
}

#[tokio::test(start_paused = true)]
async fn tenant_admin_erases_and_sees_only_the_tenants_data() {
    let (node, [acme, other]) = two_tenants().await;
    for key in [&acme, &other] {
        node.send(key, PUT).await.expect(204);
    }
    node.server.reach_peer();
    let erase = |namespace: &str| format!("POST /v1/cluster/erasures?namespace={namespace}&all=true");
    for namespace in ["other/", "other/shop", "_iam"] {
        node.send(&acme, &erase(namespace))
            .await
            .problem(400, "invalid_request");
    }
    let started = node.send(&acme, &erase("/")).await.expect(202).json();
    tokio::time::sleep(Duration::from_secs(5)).await;
    node.send(&acme, GET).await.expect(404);
    node.send(&other, GET).await.expect(200);

    let status = format!("GET /v1/cluster/erasures/{}", started["id"].as_str().unwrap());
    let pending = node.send(&acme, &status).await.expect(200).json();
    assert_eq!(pending["regions"][0]["waiting_for"], json!([]), "{pending}");
    node.send(&other, &status).await.problem(404, "not_found");
    let listed = node.send(&other, "GET /v1/cluster/erasures?limit=1").await.json();
    assert_eq!(listed, json!({"erasures": [], "next": null}));

    for _ in 1..limits::TENANT_ERASURES_PENDING_MAX {
        node.send(&acme, &erase("shop")).await.expect(202);
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    node.send(&acme, &erase("shop")).await.problem(409, "conflict");
    node.send(&node.login, &erase("acme/shop")).await.expect(202);
    node.send(&other, &erase("shop")).await.expect(202);
}

#[tokio::test(start_paused = true)]
async fn tenant_quota_is_read_only_for_the_tenant_admin() {
    let (node, [acme, other]) = two_tenants().await;
    let quota = r#"{"quota_records": 2}"#;
    let larger_quota = r#"{"quota_records": 100}"#;
    let put = async |key: &str, target: &str, body: &str| {
        let target = format!("PUT /v1/data/{target}");
        node.send_body(key, &target, &[], body).await
    };
    put(&node.login, "acme%2F", quota).await.expect(200);
    for namespace in ["shop", "bank"] {
        put(&acme, namespace, larger_quota).await.expect(200);
        let record = format!("{namespace}/registers/k");
        put(&acme, &record, "12").await.expect(204);
    }
    let rejection = put(&acme, "blog/registers/k", "12").await;
    rejection.problem_containing(507, "quota_exceeded", "the tenant has used up its quota");
    assert!(!format!("{rejection:?}").contains("acme"), "{rejection:?}");
    put(&acme, "shop/registers/k", "34").await.expect(204);
    put(&other, "shop/registers/k", "12").await.expect(204);
    put(&acme, "%2F", larger_quota).await.problem(403, "forbidden");
    for (key, path, name) in [(&acme, "%2F", "/"), (&node.login, "acme%2F", "acme/")] {
        let read = node.send(key, &format!("GET /v1/data/{path}")).await;
        let read = read.expect(200).json();
        assert_eq!(
            json!([read["quota_records"], read["used_records"]]),
            json!([2, 2])
        );
        let listed = node.send(key, "GET /v1/data").await.expect(200).json();
        let all = json!({"namespace": name, "quota_records": 2, "used_records": 2, "used_bytes": 6});
        assert_eq!(listed["usage"][0], all);
    }
    // The tenant entry itself accepts neither records nor namespace settings.
    for (target, body) in [
        ("acme%2F/registers/k", "12"),
        ("acme%2F", r#"{"conflict_policy": "siblings"}"#),
    ] {
        let response = put(&node.login, target, body).await;
        response.problem(400, "invalid_request");
    }
}

#[tokio::test(start_paused = true)]
async fn tenant_namespace_count_is_limited() {
    let (node, [acme, other]) = two_tenants().await;
    let put = async |key: &str, namespace: &str| {
        let target = format!("PUT /v1/data/{namespace}/registers/k");
        node.send(key, &target).await
    };
    put(&acme, "shop").await.expect(204);
    // Simulate data in the maximum number of namespaces.
    let written = (1..limits::TENANT_NAMESPACES_MAX).map(|number| {
        let usage = Usage {
            records: 1,
            bytes: 1,
            footprint: 1,
        };
        (format!("acme/n{number}").parse::<Namespace>().unwrap(), usage)
    });
    let usage = &node.server.node.handles().quotas.usage;
    usage.update(PartitionId(0), written.collect());
    let rejection = put(&acme, "new").await;
    rejection.problem_containing(507, "quota_exceeded", "the tenant has reached the limit of");
    for (key, namespace) in [(&acme, "shop"), (&other, "new"), (&node.login, "new")] {
        put(key, namespace).await.expect(204);
    }
    let delete = "DELETE /v1/data/shop/registers/k";
    node.send(&acme, delete).await.expect(204);
    put(&acme, "new").await.expect(204);
}

#[tokio::test(start_paused = true)]
async fn errors_do_not_name_the_tenant() {
    let (node, [acme, _]) = two_tenants().await;
    node.send(&acme, PUT).await.expect(204);
    for (target, headers, body, status) in [
        (GET, &[("Atoll-Consistency", "strong")][..], "", 400),
        (
            GET,
            &[("Atoll-Max-Staleness-Ms", "1"), ("Atoll-Timeout-Ms", "20")],
            "",
            503,
        ),
        ("GET /v1/data/shop/registers/missing", &[], "", 404),
        (
            "PUT /v1/data/shop",
            &[],
            r#"{"conflict_policy": "siblings"}"#,
            409,
        ),
        ("PUT /v1/data/shop", &[], r#"{"home_region": "eu-west"}"#, 503),
        ("GET /v1/cluster/status", &[], "", 403),
    ] {
        let response = node.send_body(&acme, target, headers, body).await;
        assert_eq!(response.status, status, "{response:?}");
        assert!(!format!("{response:?}").contains("acme"), "{response:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn forwarded_requests_are_confined_to_the_tenant() {
    let (node, [acme, _]) = two_tenants().await;
    let principal = Principal::Key(id_of(&acme));
    let is_allowed = async |namespace: &Namespace, action: Action| {
        let forwarded = Request {
            principal,
            ..Request::new(namespace.clone(), action)
        };
        node.forward(forwarded).await.is_ok()
    };
    for (name, belongs_to_tenant) in [("acme/shop", true), ("other/shop", false), ("shop", false)] {
        let namespace: Namespace = name.parse().unwrap();
        let read = Action::Read(Query::Configuration(namespace.clone()));
        assert_eq!(is_allowed(&namespace, read).await, belongs_to_tenant, "{name}");
        let configure = Action::Configure(NamespaceChange::default(), None);
        assert_eq!(
            is_allowed(&namespace, configure).await,
            belongs_to_tenant,
            "{name}"
        );
        let digests = Action::Read(Query::Digests);
        assert!(!is_allowed(&namespace, digests).await, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn dropping_a_tenant_removes_its_data_settings_and_keys() {
    // A name is reusable only after every region has confirmed the drop.
    let node = AuthServer::start_in(ONE_REGION, None, ports_on(&Arc::default())).await;
    let acme = node.key("role=admin&tenant=acme").await;
    let other = node.key("role=admin&tenant=acme2").await;
    for key in [&acme, &other] {
        for namespace in ["shop", "bank"] {
            let target = format!("PUT /v1/data/{namespace}/registers/k");
            node.send(key, &target).await.expect(204);
        }
    }
    let quota = r#"{"quota_records": 2}"#;
    for target in ["PUT /v1/data/acme%2F", "PUT /v1/data/acme%2Fshop"] {
        node.send_body(&node.login, target, &[], quota).await.expect(200);
    }

    // Dropping one namespace frees its share of the tenant's quota.
    let put = "PUT /v1/data/logs/registers/k";
    node.send(&acme, put).await.expect(507);
    node.send(&acme, "DELETE /v1/data/bank").await.expect(204);
    tokio::time::sleep(Duration::from_secs(2)).await;
    node.send(&acme, put).await.expect(204);

    node.send(&acme, "DELETE /v1/data/%2F").await.expect(403);
    let configurer = key_allowing(&node, "admin", &["atoll:ConfigureNamespace"]).await;
    node.send(&configurer, "DELETE /v1/data/acme%2F")
        .await
        .expect(403);
    node.send(&acme, "GET /v1/data/shop/registers/k")
        .await
        .expect(200);

    let drop_tenant = async || {
        let headers = [("idempotency-key", "drop")];
        node.send_body(&node.login, "DELETE /v1/data/acme%2F", &headers, "")
            .await
            .expect(204)
    };
    drop_tenant().await;
    let restarted = node.restarted_in(ONE_REGION).await;
    for node in [&node, &restarted] {
        node.send(&acme, "GET /v1/data").await.expect(401);
        let listed = node.send(&node.login, "GET /v1/data").await.expect(200).json();
        assert_eq!(listed["namespaces"], json!(["acme2/bank", "acme2/shop"]));
        let settings = node
            .send(&node.login, "GET /v1/data/acme%2F")
            .await
            .expect(200)
            .json();
        assert!(settings["quota_records"].is_null(), "{settings}");
        node.send(&other, "GET /v1/data/shop/registers/k")
            .await
            .expect(200);
    }
    let successor = node.key("role=admin&tenant=acme").await;
    // A retry of the drop leaves the new key valid.
    drop_tenant().await;
    node.send(&successor, "GET /v1/data/shop/registers/k")
        .await
        .expect(404);
}
