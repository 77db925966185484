//! Tests the binding of namespaces, buckets and tenants to placements, through both APIs.

use std::sync::Arc;
use std::time::Duration;

use atoll_auth::AuthKey;
use atoll_core::format::keys::RowKey;
use atoll_core::format::{PeerRequest, binding};
use atoll_core::model::RequestError;
use atoll_core::model::ids::{Key, Namespace};
use atoll_core::model::namespaces::{Assignment, Binding, BindingState};
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_core::model::records::change::Content;
use atoll_core::model::records::{RecordId, RecordType};
use atoll_core::model::request::{
    Action, Operation, Precondition, Query, Request, Transaction, WriteRequest,
};
use atoll_core::model::results::QueryResult;
use atoll_core::model::security::Principal;
use atoll_runtime::env::store::Family;
use serde_json::{Value, json};
use tokio::join;

use crate::harness::api_client::TestResponse;
use crate::harness::s3_client::{UNSIGNED, assert_s3_error, send_signed, texts};
use crate::harness::{Access, ClusterNode, Disk, TestCluster, until};

const EU: &str = r#"{"placement":"eu"}"#;
const GLOBAL: &str = r#"{"placement":"global"}"#;
const SECRET: &str = "confidential";

/// Starts the regions `ap`, `de` and `fr`. The deciding region, `ap`, is outside the placement `eu`.
async fn start(ap_nodes: usize) -> TestCluster {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join(atoll_auth::FILE_NAME);
    AuthKey::create(&path).unwrap();
    let auth_key = AuthKey::load(&path).unwrap().map(Arc::new);
    let builder = TestCluster::builder()
        .partitions(2)
        .tables("[objects]\nglobal_names = true\n");
    let builder = builder.ports(move |_, mut ports| {
        ports.access.auth_key.clone_from(&auth_key);
        ports
    });
    let cluster = builder
        .region("ap", ap_nodes)
        .region("de", 1)
        .region("fr", 1)
        .start()
        .await;
    cluster.create_placement("eu", &["de", "fr"]).await;
    cluster
}

fn binding_of(node: &ClusterNode, name: &str) -> Binding {
    node.handles().namespaces.binding(&name.parse().unwrap())
}

fn placed(name: &str) -> Binding {
    Binding::Placed(name.parse().unwrap())
}

async fn configure(node: &ClusterNode, name: &str, body: &str) -> TestResponse {
    node.api(&format!("PUT /v1/data/{name}"), &[], body).await
}

async fn put(node: &ClusterNode, name: &str) -> TestResponse {
    node.api(&format!("PUT /v1/data/{name}/registers/k"), &[], SECRET)
        .await
}

async fn get(node: &ClusterNode, path: &str) -> Value {
    node.api(&format!("GET {path}"), &[], "").await.expect(200).json()
}

fn constraint(location: &str) -> String {
    format!(
        "<CreateBucketConfiguration><LocationConstraint>{location}</LocationConstraint></CreateBucketConfiguration>"
    )
}

fn transaction(record: RecordId, payload: Vec<u8>) -> Transaction {
    let content = Content {
        content_type: "application/json".to_owned(),
        payload: payload.into(),
        expires_at: None,
    };
    let operation = Operation::PutRegister {
        content,
        context: None,
    };
    Transaction::single(WriteRequest::new(
        record.namespace,
        record.key,
        Precondition::None,
        operation,
    ))
}

fn register(name: &str) -> RecordId {
    RecordId::new(
        name.parse().unwrap(),
        RecordType::Register,
        Key::new(SECRET).unwrap(),
    )
}

fn client_request(name: &str, action: Action) -> Request {
    Request {
        principal: Principal::Operator,
        ..Request::new(name.parse().unwrap(), action)
    }
}

fn write(name: &str) -> Request {
    client_request(name, Action::Write(transaction(register(name), SECRET.into())))
}

/// Stores the state that a request leaves behind if it is interrupted while binding a name to `eu`.
async fn interrupt(node: &ClusterNode, name: &str, remaining: Duration) {
    let to = Assignment {
        locations: vec![Some("eu".parse().unwrap())],
        bucket: None,
    };
    let state = BindingState {
        current: Assignment::default(),
        pending: Some((to, node.now().plus(remaining))),
    };
    let record = binding::record_of(None, &name.parse().unwrap());
    let request = Request::new(
        Namespace::system(),
        Action::Write(transaction(record, binding::encode(&state))),
    );
    node.executor().execute_direct(&request).await.unwrap();
}

async fn create_key(cluster: &TestCluster, query: &str) -> String {
    let created = cluster[0]
        .request_ok(&format!("POST /v1/cluster/keys?name=test&{query}"), "")
        .await;
    cluster.converge().await;
    ["id", "secret"]
        .map(|field| created.json()[field].as_str().unwrap().to_owned())
        .join(".")
}

async fn signed(node: &ClusterNode, key: &str, target: &str, body: &str) -> TestResponse {
    let key = key.split_once('.').unwrap();
    let mut response = None;
    until(async || {
        let sent = send_signed(node, key, target, &[], (UNSIGNED, body.to_owned())).await;
        response.insert(sent).status != 503
    })
    .await;
    response.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn binding_survives_a_drop_and_changes_only_while_empty() {
    let cluster = start(1).await;
    let ap = &cluster[0];
    let fr = &cluster[2];
    for body in [
        r#"{"placement":"ue"}"#,
        r#"{"placement":"eu","home_region":"ap"}"#,
        r#"{"placement":"eu","conflict_policy":"custom:unknown"}"#,
        r#"{"placement":"eu","mode":"home_writes"}"#,
        r#"{"placements":["eu"]}"#,
    ] {
        configure(fr, "shop", body).await.expect(400);
    }
    assert_eq!(binding_of(ap, "shop"), Binding::Global);
    let body = r#"{"placement":"eu","home_region":"fr","quota_records":9}"#;
    let settings = configure(ap, "shop", body).await.expect(200).json();
    assert_eq!([&settings["placement"], &settings["home_region"]], ["eu", "fr"]);
    assert!(put(fr, "shop").await.status.is_success());
    configure(ap, "shop", GLOBAL)
        .await
        .problem_containing(409, "conflict", "has data");
    configure(ap, "shop", EU).await.expect(200);
    for node in cluster.nodes() {
        let listed = &get(node, "/v1/data").await["usage"][0];
        assert_eq!(
            json!([
                listed["placement"],
                listed["quota_records"],
                listed["used_records"]
            ]),
            json!(["eu", 9, 1])
        );
    }
    ap.write("DELETE /v1/data/shop", "").await;
    assert!(put(ap, "shop").await.status.is_success());
    assert!(!cluster.disk("ap-1").contains(SECRET.as_bytes()));

    ap.api("DELETE /v1/cluster/placements/eu", &[], "")
        .await
        .expect(409);
    ap.write("DELETE /v1/data/shop", "").await;
    assert_eq!(get(ap, "/v1/data").await["namespaces"], json!(["shop"]));
    configure(ap, "shop", GLOBAL).await.expect(200);
    ap.api("DELETE /v1/cluster/placements/eu", &[], "")
        .await
        .expect(204);
    assert!(put(fr, "shop").await.status.is_success());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn either_the_binding_or_a_global_first_write_succeeds() {
    let cluster = start(1).await;
    for delay_ms in [0, 5, 10, 20, 40, 80, 160] {
        let name = format!("race{delay_ms}");
        let writing = async {
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
            cluster[2].executor().execute_direct(&write(&name)).await
        };
        let (bound, written) = join!(configure(&cluster[1], &name, EU), writing);
        bound.expect(if written.is_ok() { 409 } else { 200 });
        assert!(put(&cluster[2], &name).await.status.is_success());
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_creations_in_different_locations_have_one_winner() {
    let cluster = start(1).await;
    cluster.create_placement("asia", &["ap"]).await;
    for (bucket, locations) in [
        ("one", ["eu", "asia", "global"]),
        ("two", ["eu", "asia", "eu"]),
        ("three", ["eu"; 3]),
    ] {
        let target = format!("PUT /{bucket}");
        let bodies = locations.map(constraint);
        let creating = (0..3).map(|index| cluster[index].s3(&target, &[], &bodies[index]));
        let responses = futures_util::future::join_all(creating).await;
        let winners: Vec<usize> = (0..3).filter(|index| responses[*index].status != 409).collect();
        assert_eq!(winners.len(), 1, "{responses:?}");
        let found = cluster[0]
            .s3(&format!("HEAD /{bucket}"), &[], "")
            .await
            .expect(200);
        assert_eq!(found.header("x-amz-bucket-region"), locations[winners[0]]);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_change_is_finished_or_rolled_back() {
    let cluster = start(1).await;
    let ap = &cluster[0];
    let fr = &cluster[2];
    let remaining = Duration::from_secs(110);
    interrupt(ap, "empty", remaining).await;
    for target in [
        "PUT /v1/data/empty/registers/k",
        "PUT /v1/data/empty",
        "DELETE /v1/data/empty",
    ] {
        ap.request(target, &[], "{}")
            .await
            .problem_containing(503, "unavailable", "being changed");
    }
    configure(fr, "empty", EU).await.expect(200);
    assert_eq!(binding_of(fr, "empty"), placed("eu"));

    put(ap, "used").await;
    interrupt(ap, "used", remaining).await;
    configure(fr, "used", EU).await.expect(409);
    ap.wait_for_value("/v1/data/used/registers/k", SECRET).await;
    assert_eq!(binding_of(ap, "used"), Binding::Global);
    // The client never repeats this request.
    interrupt(ap, "used", Duration::ZERO).await;
    assert!(put(ap, "used").await.status.is_success());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn engines_reject_foreign_namespaces_after_a_restart_or_during_a_resync() {
    for (ap_nodes, restarted) in [(3, "ap-3"), (1, "ap-1")] {
        let mut cluster = start(ap_nodes).await;
        if ap_nodes == 3 {
            cluster.stop_node(restarted).await;
        }
        configure(cluster.node("de-1"), "shop", EU).await.expect(200);
        if ap_nodes == 1 {
            cluster.stop_node(restarted).await;
            cluster.replace_disk(restarted, Disk::default());
        }
        cluster.start_nodes(&[restarted]).await;
        let ap = cluster.node(restarted);
        let de = cluster.node("de-1");
        until(async || {
            let error = ap.executor().execute_direct(&write("shop")).await.unwrap_err();
            error.to_string().contains("has the placement eu")
        })
        .await;
        let engine = Arc::clone(&de.engine("eu").unwrap().coordinator.executor);
        for (executor, name) in [(&de.coordinator().executor, "shop"), (&engine, "other")] {
            for request in [
                write(name),
                client_request(name, Action::Get(register(name).row())),
            ] {
                let error = executor.execute_direct(&request).await.unwrap_err();
                assert!(error.to_string().contains("was routed to"), "{error}");
            }
        }
        // A write may have been queued before the binding arrived.
        let partition = &de.partitions()[usize::from(de.partition_of("shop", SECRET).0)];
        let admission = de.coordinator().admitter.admit_unlimited().unwrap();
        partition
            .write(None, transaction(register("shop"), Vec::new()), admission)
            .await
            .unwrap_err();
        assert!(
            cluster
                .nodes()
                .iter()
                .all(|node| !node.disk.contains(SECRET.as_bytes()))
        );
        cluster.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn first_write_waits_for_a_binding_that_a_restored_disk_is_missing() {
    let mut cluster = start(1).await;
    put(&cluster[0], "existing").await;
    cluster.converge().await;
    let snapshot = cluster.disk("ap-1").snapshot();
    // If `ap` made this change, it would wait for the change as one of its own lost writes.
    interrupt(cluster.node("de-1"), "late", Duration::from_secs(110)).await;
    cluster.stop_node("ap-1").await;
    cluster.replace_disk("ap-1", snapshot);
    let row = binding::record_of(None, &"late".parse().unwrap()).row();
    let row_key = RowKey::encode(SYSTEM_PARTITION, &row);
    let stall = cluster
        .disk("ap-1")
        .stall
        .block(Access::Get, Family::Rows, &row_key);
    cluster.start_nodes(&["ap-1"]).await;
    let ap = cluster.node("ap-1");
    stall.wait_until_blocked().await;
    assert!(put(ap, "existing").await.status.is_success());
    let headers = [("atoll-timeout-ms", "500")];
    let rejected = ap.request("PUT /v1/data/late/registers/k", &headers, "v").await;
    rejected.problem_containing(504, "timeout", "may have a placement");
    drop(stall);
    assert!(put(ap, "unbound").await.status.is_success());
    let rejected = ap.request("PUT /v1/data/late/registers/k", &[], "v").await;
    rejected.problem_containing(503, "unavailable", "being changed");
    cluster.stop().await;
}

/// Covers boto/boto3#125 (`us-east-1` is rejected as a constraint) and minio/minio#7697 (names that
/// are not buckets are listed).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn location_constraint_selects_the_placement() {
    let mut cluster = start(1).await;
    let ap = &cluster[0];
    for typo in ["ue", "EU", "eu-west-1"] {
        assert_s3_error(
            &ap.s3("PUT /photos", &[], &constraint(typo)).await,
            400,
            "InvalidLocationConstraint",
        );
    }
    let eu = placed("eu");
    let global = Binding::Global;
    for (location, expected) in [
        ("us-east-1", global),
        ("eu", eu),
        ("us-east-1", eu),
        ("fr", eu),
        ("global", global),
        ("ap", global),
        ("eu", eu),
    ] {
        ap.s3("PUT /photos", &[], &constraint(location)).await.expect(200);
        let other = constraint(if expected == eu { "global" } else { "eu" });
        assert_s3_error(
            &ap.s3("PUT /photos", &[], &other).await,
            409,
            "BucketAlreadyOwnedByYou",
        );
        assert_eq!(binding_of(ap, "photos"), expected, "{location}");
        assert_eq!(texts(&ap.s3("GET /", &[], "").await, "BucketRegion"), [location]);
        ap.s3("DELETE /photos", &[], "").await.expect(204);
        assert!(texts(&ap.s3("GET /", &[], "").await, "Name").is_empty());
    }
    let outside = ap.s3("PUT /photos", &[], &constraint("ap")).await;
    assert_s3_error(&outside, 400, "InvalidLocationConstraint");
    ap.s3("PUT /photos", &[], "").await.expect(200);
    ap.s3("PUT /public", &[], "").await.expect(200);
    configure(ap, "shop", EU).await.expect(200);

    cluster.stop_node("de-1").await;
    cluster.stop_node("fr-1").await;
    let ap = cluster.node("ap-1");
    assert_eq!(
        texts(&ap.s3("GET /", &[], "").await, "Name"),
        ["photos", "public"]
    );
    let listed = get(ap, "/v1/data").await;
    assert_eq!(listed["namespaces"], json!(["photos", "public", "shop"]));
    assert_eq!(listed["unreachable_placements"], json!(["eu"]));
    let attempt = ap
        .request("PUT /v1/data/late", &[("atoll-timeout-ms", "500")], EU)
        .await;
    assert!(attempt.status.is_server_error(), "{attempt:?}");
    assert_eq!(binding_of(ap, "late"), global);
    cluster.stop().await;
}

/// Covers minio/minio#8051: a stale directory entry blocks the name of a deleted bucket.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn global_bucket_names_span_placements() {
    let cluster = start(1).await;
    let acme = create_key(&cluster, "role=admin&tenant=acme").await;
    let other = create_key(&cluster, "role=admin&tenant=other").await;
    let ap = &cluster[0];
    for (owner, rival, location) in [
        (&acme, &other, "eu"),
        (&other, &acme, "global"),
        (&acme, &other, "eu"),
    ] {
        signed(ap, owner, "PUT /photos", &constraint(location))
            .await
            .expect(200);
        for attempt in ["eu", "global"] {
            assert_s3_error(
                &signed(ap, rival, "PUT /photos", &constraint(attempt)).await,
                409,
                "BucketAlreadyExists",
            );
        }
        assert_s3_error(&signed(ap, rival, "GET /photos/k", "").await, 403, "AccessDenied");
        assert!(texts(&signed(ap, rival, "GET /", "").await, "Name").is_empty());
        signed(ap, owner, "DELETE /photos", "").await.expect(204);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restricted_tenant_stays_in_its_placements_until_it_is_dropped() {
    let cluster = start(1).await;
    let admin = create_key(&cluster, "role=admin&tenant=acme").await;
    let writer = create_key(&cluster, "role=writer&tenant=acme").await;
    let ap = &cluster[0];
    let fr = &cluster[2];
    let only_eu = r#"{"placements":["eu"]}"#;
    for (key, target, body) in [
        (&admin, "PUT /v1/data/%2F", only_eu),
        (&writer, "PUT /v1/data/shop", EU),
    ] {
        fr.api(target, &[("authorization", &format!("Bearer {key}"))], body)
            .await
            .expect(403);
    }
    for list in [json!([]), json!(["ue"]), json!(["eu", "eu"])] {
        configure(fr, "acme%2F", &json!({ "placements": list }).to_string())
            .await
            .expect(400);
    }
    fr.write("PUT /v1/data/acme%2Fold/registers/k", "public").await;
    configure(fr, "acme%2F", only_eu)
        .await
        .problem_containing(409, "conflict", "acme/old");
    configure(fr, "acme%2F", r#"{"placements":["eu","global"]}"#)
        .await
        .expect(200);
    assert!(configure(fr, "acme%2Fold", "{}").await.expect(200).json()["placement"].is_null());
    fr.write("DELETE /v1/data/acme%2Fold", "").await;
    assert_eq!(
        configure(fr, "acme%2F", only_eu).await.json()["placements"],
        json!(["eu"])
    );

    put(ap, "acme%2Fshop")
        .await
        .problem_containing(409, "conflict", "only in these placements: eu");
    configure(ap, "acme%2Fshop", GLOBAL).await.expect(409);
    assert_eq!(configure(ap, "acme%2Fshop", "{}").await.json()["placement"], "eu");
    assert!(put(ap, "acme%2Fshop").await.status.is_success());
    configure(ap, "acme%2F", r#"{"placements":["global"]}"#)
        .await
        .expect(409);
    until(async || get(ap, "/v1/data/acme%2F").await["used_records"] == 1).await;
    for outside in ["global", "ap"] {
        assert_s3_error(
            &signed(ap, &admin, "PUT /photos", &constraint(outside)).await,
            400,
            "InvalidLocationConstraint",
        );
    }
    signed(ap, &admin, "PUT /photos", "").await.expect(200);
    assert_eq!(binding_of(ap, "acme/photos"), placed("eu"));
    assert!(!ap.disk.contains(SECRET.as_bytes()));

    ap.write("DELETE /v1/data/acme%2F", "").await;
    until(async || fr.handles().namespaces.bindings.all().is_empty()).await;
    configure(ap, "acme%2Fshop", EU).await.expect(200);
    fr.api("GET /v1/data/acme%2Fshop/registers/k", &[], "")
        .await
        .expect(404);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outside_region_cannot_send_record_or_system_requests_to_an_engine() {
    let cluster = start(1).await;
    let call = |request| PeerRequest::ExecuteIn("eu".parse().unwrap(), Box::new(request));
    assert!(PeerRequest::decode(&call(write("shop")).encode()).is_err());
    let system = call(client_request(
        "shop",
        Action::Read(Query::Configuration(Namespace::iam())),
    ));
    let response: Option<Result<QueryResult, RequestError>> =
        cluster[1].request_from(&cluster[0], &system).await;
    assert!(
        matches!(response, Some(Err(RequestError::Invalid(_)))),
        "{response:?}"
    );
    cluster.stop().await;
}
