//! Tests of access key policies through the HTTP API.

use atoll_core::model::ids::{Key, Namespace};
use atoll_core::model::records::{RecordId, RecordType};
use atoll_core::model::request::{Action, Request};
use atoll_core::model::security::Principal;
use atoll_core::model::security::policy::{ConditionKey, RequestContext};
use serde_json::{Value, json};

use crate::api::access::{AuthServer, id_of};

const EVERYTHING: &str = r#"{"Effect": "Allow", "Action": "*", "Resource": "*"}"#;
const PUBLIC: &str = r#"{"Effect": "Allow", "Action": "atoll:*", "Resource": "arn:atoll:::shop/public/*"}"#;
const PUT: &str = "PUT /v1/data/shop/registers/secret";

fn body(statement: &str) -> String {
    format!(r#"{{"policy": {{"Version": "2012-10-17", "Statement": {statement}}}}}"#)
}

/// Creates an access key with the given role and policy statement.
async fn key(node: &AuthServer, role: &str, statement: &str) -> String {
    let target = format!("POST /v1/cluster/keys?name=test&role={role}");
    let policy = body(statement);
    let created = node.send_body(&node.login, &target, &[], &policy).await;
    let created = created.expect(201).json();
    let [id, secret] = ["id", "secret"].map(|name| created[name].as_str().unwrap());
    format!("{id}.{secret}")
}

#[tokio::test(start_paused = true)]
async fn reads_of_several_values_need_permission_for_each_key() {
    let node = AuthServer::start(None).await;
    for target in [PUT, "PUT /v1/data/shop/registers/open"] {
        node.send(&node.login, target).await.expect(204);
    }
    let deny = r#"{"Effect": "Deny", "Action": "atoll:GetRecord", "Resource": "arn:atoll:::shop/secret"}"#;
    let key = key(&node, "reader", &format!("[{EVERYTHING}, {deny}]")).await;
    for (query, status) in [("", 200), ("values=true", 403), ("values=true&end=s", 200)] {
        let target = format!("GET /v1/data/shop/registers?{query}");
        assert_eq!(node.send(&key, &target).await.status, status, "{target}");
    }
    for (second, status) in [("open", 200), ("secret", 403)] {
        let records = ["open", second].map(|key| json!({"type": "register", "key": key}));
        let body = json!({"records": records}).to_string();
        let read = node.send_body(&key, "POST /v1/data/shop/read", &[], &body).await;
        assert_eq!(read.status, status, "{second}");
    }
}

#[tokio::test(start_paused = true)]
async fn write_only_key_cannot_probe_a_field_with_overflows() {
    let node = AuthServer::start(None).await;
    let deny = r#"{"Effect": "Deny", "Action": "atoll:GetRecord", "Resource": "arn:atoll:::shop/*"}"#;
    let key = key(&node, "writer", &format!("[{EVERYTHING}, {deny}]")).await;
    for (amount, status) in [(1, 200), (i128::MAX - 10, 403)] {
        let body = format!(r#"{{"increment": {{"salary": {amount}}}}}"#);
        let response = node
            .send_body(&key, "POST /v1/data/shop/maps/ann", &[], &body)
            .await;
        assert_eq!(response.status, status, "{amount}");
    }
}

#[tokio::test(start_paused = true)]
async fn key_policy_is_enforced_per_record() {
    let node = AuthServer::start(None).await;
    node.send(&node.login, PUT).await.expect(204);
    let key = key(&node, "writer", PUBLIC).await;
    for (target, status) in [
        ("PUT /v1/data/shop/registers/public%2Fa", 204),
        ("GET /v1/data/shop/registers/public%2Fa", 200),
        ("HEAD /v1/data/shop/registers/%70ublic%2fa", 200),
        ("GET /v1/data/shop/registers/secret", 403),
        ("HEAD /v1/data/shop/registers/secret", 403),
        (PUT, 403),
        ("DELETE /v1/data/shop/registers/secret", 403),
        // `..` is not resolved, so this addresses a missing record instead of `secret`.
        ("GET /v1/data/shop/registers/public%2F..%2Fsecret", 404),
        ("GET /v1/data/shop/registers/%2Fpublic%2Fa", 403),
        ("GET /v1/data/bank/registers/public%2Fa", 403),
        ("GET /v1/data/shop/registers?prefix=public/", 200),
        // These listings would reveal keys that the client may not read.
        ("GET /v1/data/shop/registers", 403),
        ("GET /v1/data/shop/registers?prefix=s", 403),
        ("GET /v1/data/shop", 403),
    ] {
        assert_eq!(node.send(&key, target).await.status, status, "{target}");
    }
    let listed = node.send(&key, "GET /v1/data").await.expect(200).json();
    assert_eq!(listed, json!({"namespaces": [], "usage": []}));

    let add = async |keys: &[&str]| {
        let operations: Vec<Value> = keys
            .iter()
            .map(|key| json!({"type": "counter", "op": "add", "key": key, "add": 1}))
            .collect();
        let batch = json!({ "operations": operations }).to_string();
        let target = "POST /v1/data/shop/batch";
        node.send_body(&key, target, &[], &batch).await.status
    };
    assert_eq!(add(&["public/{n}", "public/{n}2"]).await, 200);
    assert_eq!(add(&["public/{n}", "{n}secret"]).await, 403);
    let read = "GET /v1/data/shop/counters/public%2F%7Bn%7D";
    let read = node.send(&key, read).await.expect(200).json();
    assert_eq!(read["value"], 1);
}

#[tokio::test(start_paused = true)]
async fn admin_with_a_policy_cannot_escalate_privileges() {
    let node = AuthServer::start(None).await;
    let admin = key(&node, "admin", EVERYTHING).await;
    let monitor = r#"{"Effect": "Allow", "Action": "atoll:GetCluster", "Resource": "*"}"#;
    let monitor = key(&node, "admin", monitor).await;
    let own_policy = format!("POST /v1/cluster/keys/{}/policy", id_of(&admin));
    for (key, target, status) in [
        (&admin, "GET /v1/cluster/status", 200),
        (&admin, "PUT /v1/data/shop", 200),
        (&admin, "POST /v1/cluster/keys?name=more&role=admin", 403),
        (&admin, own_policy.as_str(), 403),
        (&admin, "GET /v1/cluster/conflicts", 403),
        (&monitor, "GET /v1/cluster/status", 200),
        (&monitor, "POST /v1/cluster/scrub", 403),
        (&monitor, "PUT /v1/data/shop", 403),
        (&monitor, "GET /v1/data/shop/registers/a", 403),
    ] {
        assert_eq!(node.send(key, target).await.status, status, "{target}");
    }
}

#[tokio::test(start_paused = true)]
async fn key_policy_can_be_changed_listed_and_removed() {
    let node = AuthServer::start(None).await;
    let key = node.key("role=writer").await;
    let id = id_of(&key).to_string();
    let target = format!("POST /v1/cluster/keys/{id}/policy");
    let change = async |body: &str| node.send_body(&node.login, &target, &[], body).await;
    let listed_policies = async || {
        let listed = node.send(&node.login, "GET /v1/cluster/keys").await;
        listed.expect(200).json()["keys"][0]["policies"].clone()
    };
    node.send(&key, PUT).await.expect(204);
    let changed = change(&body(PUBLIC)).await.expect(200).json();
    assert_eq!(changed, json!({"id": id, "revision": 1}));
    let statement: Value = serde_json::from_str(PUBLIC).unwrap();
    let policy = json!({"Version": "2012-10-17", "Statement": statement});
    assert_eq!(listed_policies().await, json!([policy]));
    for (bad, expected) in [
        ("{}", "no \"policy\""),
        (r#"{"policy": {}}"#, "missing field `Statement`"),
        (&body(&PUBLIC.replace("atoll:*", "atoll:Read")), "unknown action"),
    ] {
        let rejected = change(bad).await;
        rejected.problem_containing(400, "invalid_request", expected);
    }
    let rejected = node.send(&key, PUT).await;
    rejected.problem_containing(403, "forbidden", "atoll:PutRecord");
    change(r#"{"policy": null}"#).await.expect(200);
    node.send(&key, PUT).await.expect(204);
    assert_eq!(listed_policies().await, Value::Null);
}

#[tokio::test(start_paused = true)]
async fn forwarded_requests_are_checked_against_the_policy() {
    let node = AuthServer::start(None).await;
    let ip_condition = r#", "Condition": {"IpAddress": {"aws:SourceIp": "10.0.0.0/8"}}}"#;
    let key = key(&node, "reader", &PUBLIC.replace('}', ip_condition)).await;
    for (name, address, is_allowed) in [
        ("public/a", Some("10.0.0.7"), true),
        ("public/a", Some("203.0.113.5"), false),
        ("public/a", None, false),
        ("secret", Some("10.0.0.7"), false),
    ] {
        let shop: Namespace = "shop".parse().unwrap();
        let record = RecordId::new(shop.clone(), RecordType::Register, Key::new(name).unwrap());
        let context = address.map(|address| RequestContext {
            permission: None,
            values: vec![(ConditionKey::SourceIp, address.to_owned())],
        });
        let forwarded = Request {
            principal: Principal::Key(id_of(&key)),
            context: context.map(Box::new),
            ..Request::new(shop, Action::Get(record.row()))
        };
        let result = node.forward(forwarded).await;
        assert_eq!(result.is_ok(), is_allowed, "{name} {address:?}: {result:?}");
    }
}
