//! Calls every route of both APIs with hostile credentials, and searches the responses for canaries:
//! names and values that occur only in a victim's data, and never in a probing request.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::internals::Reveals;
use atoll_core::model::ids::Key;
use atoll_core::model::objects::object::{ObjectValue, ObjectVersion, null_version};
use atoll_core::model::records::change::{ConflictPolicy, Delta, Replaces};
use atoll_core::model::records::{RecordId, RecordType};
use atoll_services::merge_handlers::samples::CART;
use bytes::Bytes;
use data_encoding::{BASE64, HEXLOWER, HEXLOWER_PERMISSIVE};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::api::access::{AuthServer, id_of};
use crate::api::audit;
use crate::api::route_table::{Route, send_s3};
use crate::harness::api_client::{Headers, TestResponse};
use crate::harness::s3_client::{form, texts};

pub(crate) const ONE_REGION: &str = "
cluster = 'test'
partitions = 2
region = [{ id = 'us-east', node = [{ id = 'us-east-1', http = 'a:1', quic = 'a:2' }] }]
";

/// The name of a tenant, namespace, access key or other resource, or a setting.
const NAME: &str = "canaryname";
const RECORD_KEY: &str = "canaryrecord";
const OBJECT_KEY: &str = "canaryobject";
const VALUE: &str = "canaryvalue";
const CANARIES: &[&str] = &[NAME, RECORD_KEY, OBJECT_KEY, VALUE];

/// The victim's requests and their bodies. Attackers address the bucket `shared` and the key `known`.
const SEEDS: &[(&str, &str)] = &[
    ("PUT /shared", ""),
    ("PUT /canaryname", ""),
    ("PUT /shared/canaryobject-1", "canaryvalue"),
    (
        "PUT /shared?versioning",
        "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>",
    ),
    ("PUT /shared/canaryobject-2", "canaryvalue"),
    ("PUT /shared/known", "canaryvalue"),
    ("DELETE /shared/canaryobject-3", ""),
    ("PUT /shared/canaryobject-1?acl", ""),
    ("POST /shared/canaryobject-4?uploads", ""),
    (
        "PUT /shared?tagging",
        "<Tagging><TagSet><Tag><Key>k</Key><Value>canaryname</Value></Tag></TagSet></Tagging>",
    ),
    (
        "PUT /shared?cors",
        "<CORSConfiguration><CORSRule><AllowedMethod>GET</AllowedMethod>\
         <AllowedOrigin>https://canaryname</AllowedOrigin></CORSRule></CORSConfiguration>",
    ),
    (
        "PUT /shared?lifecycle",
        "<LifecycleConfiguration><Rule><ID>canaryname</ID><Prefix>a</Prefix><Status>Enabled</Status>\
         <Expiration><Days>9</Days></Expiration></Rule></LifecycleConfiguration>",
    ),
    (
        "PUT /canaryname?policy",
        r#"{"Statement": {"Effect": "Allow", "Principal": {"Service": "logging.s3.amazonaws.com"},
            "Action": "s3:PutObject", "Resource": "arn:aws:s3:::canaryname/*"}}"#,
    ),
    (
        "PUT /shared?logging",
        "<BucketLoggingStatus><LoggingEnabled><TargetBucket>canaryname</TargetBucket>\
         <TargetPrefix>a</TargetPrefix></LoggingEnabled></BucketLoggingStatus>",
    ),
    (
        "PUT /shared?website",
        "<WebsiteConfiguration><IndexDocument><Suffix>canaryname</Suffix></IndexDocument>\
         </WebsiteConfiguration>",
    ),
    ("PUT /v1/data/shared", r#"{"search_index": true}"#),
    ("PUT /v1/data/shared/registers/known", "canaryvalue"),
    ("PUT /v1/data/shared/registers/canaryrecord", "canaryvalue"),
    ("PUT /v1/data/shared/sets/known/canaryvalue", ""),
    ("PUT /v1/data/shared/sets/canaryrecord/member", ""),
    ("PUT /v1/data/shared/maps/known/field", r#""canaryvalue""#),
    ("PUT /v1/data/shared/maps/canaryrecord/field", "1"),
    (
        "PUT /v1/data/shared/sorted_sets/known/canaryvalue",
        r#"{"score": 1}"#,
    ),
    (
        "PUT /v1/data/shared/sorted_sets/canaryrecord/member",
        r#"{"score": 1}"#,
    ),
    ("POST /v1/data/shared/counters/canaryrecord", r#"{"add": 1}"#),
    ("PUT /v1/data/shared/flags/canaryrecord", r#"{"enabled": true}"#),
    (
        "PUT /v1/data/shared/bounded_counters/canaryrecord",
        r#"{"value": 1}"#,
    ),
    ("PUT /v1/cluster/kms/keys/canaryname", ""),
    ("POST /v1/cluster/keys?name=canaryname&role=reader", "{}"),
];

/// Routes that must return a canary to the victim. They prove that the probes reach the data.
const CONTROLS: &[(&str, &str)] = &[
    ("GET /v1/data", NAME),
    ("GET /v1/data/{namespace}/registers", RECORD_KEY),
    ("GET /v1/data/{namespace}/registers/{key}", VALUE),
    ("GET /v1/data/{namespace}/sorted_sets/{key}", VALUE),
    ("GET /v1/data/{namespace}/changes", OBJECT_KEY),
    ("GET /v1/data/{namespace}/consumers", NAME),
    ("GET /v1/data/{namespace}/search", OBJECT_KEY),
    ("GET /v1/cluster/keys", NAME),
    ("GET /v1/cluster/kms/keys", NAME),
    ("GET /v1/cluster/handlers", NAME),
    ("GET /v1/cluster/audit/entries", OBJECT_KEY),
    ("GET /v1/cluster/erasures/{erasure}", OBJECT_KEY),
    ("ListBuckets", NAME),
    ("ListObjectsV2", OBJECT_KEY),
    ("ListMultipartUploads", OBJECT_KEY),
    ("GetBucketLogging", NAME),
    ("GetBucketWebsite", NAME),
    ("HeadObject", VALUE),
];

/// Maximum number of cursors to follow. The audit log grows with every probe.
const PAGES_MAX: usize = 4;

/// Returns the canaries that a route may return to a caller with every permission.
fn declared(reveals: Reveals) -> &'static [&'static str] {
    match reveals {
        Reveals::Nothing => &[],
        Reveals::Settings => &[NAME],
        Reveals::Addressed => &[NAME, VALUE],
        Reveals::Names => &[NAME, RECORD_KEY, OBJECT_KEY],
        Reveals::Objects => &[NAME, OBJECT_KEY, VALUE],
        Reveals::Values => CANARIES,
    }
}

/// Returns the canaries in `bytes`, under up to `depth` layers of Base64 or hex at any alignment.
fn canaries_in(bytes: &[u8], depth: usize) -> BTreeSet<&'static str> {
    let text = String::from_utf8_lossy(bytes);
    let mut found: BTreeSet<_> = CANARIES
        .iter()
        .copied()
        .filter(|canary| text.contains(*canary))
        .collect();
    if depth == 0 {
        return found;
    }
    let text = text.replace('-', "+").replace('_', "/");
    let base64 = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '+' && c != '/');
    let hex = text.split(|c: char| !c.is_ascii_hexdigit());
    for word in base64.filter(|word| word.len() > NAME.len()) {
        for start in 0..4 {
            let mut padded = word.as_bytes()[start..].to_vec();
            padded.resize(padded.len().next_multiple_of(4), b'A');
            found.extend(canaries_in(&BASE64.decode(&padded).unwrap(), depth - 1));
        }
    }
    for word in hex.filter(|word| word.len() > NAME.len()) {
        for start in 0..2 {
            let mut padded = word.as_bytes()[start..].to_vec();
            padded.resize(padded.len().next_multiple_of(2), b'0');
            found.extend(canaries_in(
                &HEXLOWER_PERMISSIVE.decode(&padded).unwrap(),
                depth - 1,
            ));
        }
    }
    found
}

/// Returns a string from a JSON response, or from the last line of a feed.
fn field(response: &TestResponse, pointer: &str) -> Option<String> {
    let text = String::from_utf8_lossy(&response.body);
    let value: Value = serde_json::from_str(text.lines().next_back()?).ok()?;
    value.pointer(pointer)?.as_str().map(str::to_owned)
}

fn accepts(route: Route, name: &str) -> bool {
    match route {
        Route::Native(endpoint) => endpoint.query.iter().any(|parameter| parameter.name() == name),
        Route::S3(operation) => {
            operation.name.starts_with("ListObject") && matches!(name, "prefix" | "max-keys")
        }
    }
}

fn with_parameter(target: &str, name: &str, value: &str) -> String {
    let separator = if target.contains('?') { '&' } else { '?' };
    let encode = |byte: u8| {
        if byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte) {
            char::from(byte).to_string()
        } else {
            format!("%{byte:02X}")
        }
    };
    let value: String = value.bytes().map(encode).collect();
    format!("{target}{separator}{name}={value}")
}

/// Returns the request for the page after `response`.
fn next_page(route: Route, first: &str, response: &TestResponse) -> Option<String> {
    if matches!(route, Route::S3(_)) {
        let cursors = [
            ("NextContinuationToken", "continuation-token"),
            ("NextKeyMarker", "key-marker"),
            ("NextMarker", "marker"),
        ];
        return cursors.into_iter().find_map(|(element, name)| {
            let cursor = texts(response, element).pop()?;
            Some(with_parameter(first, name, cursor))
        });
    }
    let name = ["after", "before", "cursor"]
        .into_iter()
        .find(|name| accepts(route, name))?;
    let cursor = field(response, "/next").or_else(|| field(response, "/cursor"))?;
    Some(with_parameter(
        &first.replace("&from=snapshot", ""),
        name,
        &cursor,
    ))
}

/// Returns the headers and the body that select an operation and address the victim's data.
fn content(route: Route) -> (Vec<(&'static str, &'static str)>, String) {
    let body = match route.name().as_str() {
        "CopyObject" | "UploadPartCopy" => {
            return (vec![("x-amz-copy-source", "shared/known")], String::new());
        }
        "GetObjectAttributes" => return (vec![("x-amz-object-attributes", "ETag")], String::new()),
        "PostObject" => {
            let headers = vec![("content-type", "multipart/form-data; boundary=x")];
            return (headers, form(&[("key", "known")], "x"));
        }
        "DeleteObjects" => "<Delete><Object><Key>known</Key></Object></Delete>",
        _ if matches!(route, Route::Native(endpoint) if endpoint.payload.is_some()) => "{}",
        _ => "",
    };
    (Vec::new(), body.to_owned())
}

/// Returns the routes whose method is one of `methods`, in that order.
fn routes_with(methods: &[&str]) -> Vec<Route> {
    let mut routes = Vec::new();
    for method in methods {
        routes.extend(
            Route::all()
                .into_iter()
                .filter(|route| route.target(&[]).starts_with(*method)),
        );
    }
    routes
}

/// A node with the tenant `victim`, and the failures found so far.
struct Sweep {
    node: AuthServer,
    victim: String,
    /// IDs of the victim's resources, by the name of the parameter that takes them.
    ids: Vec<(&'static str, String)>,
    failures: BTreeSet<String>,
}

impl Sweep {
    async fn new(node: AuthServer) -> Self {
        let victim = node.key("role=admin&tenant=victim").await;
        node.key("role=admin&tenant=canaryname").await;
        Self {
            node,
            ids: vec![("id", id_of(&victim).to_string())],
            victim,
            failures: BTreeSet::new(),
        }
    }

    /// Sends a request as the victim.
    async fn seed(&mut self, target: &str, body: &[u8]) -> TestResponse {
        let body = Bytes::copy_from_slice(body);
        let response = if target.contains(" /v1/") {
            let credential = format!("Bearer {}", self.victim);
            self.node
                .server
                .send(target, &[("authorization", credential.as_str())], body)
                .await
        } else {
            let headers: Headers<'_> = &[
                ("x-amz-acl", "private"),
                ("x-amz-meta-note", VALUE),
                ("x-amz-tagging", "note=canaryvalue"),
            ];
            send_s3(&self.node, &self.victim, target, headers, body).await
        };
        if !response.status.is_success() {
            self.failures.insert(format!("setup failed: {response:?}"));
        }
        response
    }

    async fn key_allowing(&self, query: &str, actions: &[&str], resources: &[&str]) -> String {
        let statement = json!({"Effect": "Allow", "Action": actions, "Resource": resources});
        let body = json!({"policy": {"Statement": statement}}).to_string();
        let target = format!("POST /v1/cluster/keys?name=test&{query}");
        let created = self
            .node
            .send_body(&self.node.login, &target, &[], &body)
            .await
            .expect(201);
        ["/id", "/secret"]
            .map(|name| field(&created, name).unwrap())
            .join(".")
    }

    /// Returns requests for whole results, for single-item pages, for the prefix that a scoped key
    /// may read, and for the victim's qualified names.
    fn targets(&self, route: Route) -> BTreeSet<String> {
        let variants: [&[(&str, &str)]; 4] = [
            &[],
            &[("limit", "1"), ("max-keys", "1")],
            &[("prefix", "public/")],
            &[("namespace", "victim/shared"), ("tenant", "victim")],
        ];
        let mut targets = BTreeSet::new();
        for variant in variants {
            let is_qualified = variant.contains(&("tenant", "victim"));
            let namespace = if is_qualified { "victim%2Fshared" } else { "shared" };
            let mut values = vec![
                ("namespace", namespace),
                ("bucket", "shared"),
                ("key", "known"),
                ("region", "us-east"),
                ("node", "us-east-1"),
            ];
            values.extend(self.ids.iter().map(|(name, id)| (*name, id.as_str())));
            let mut target = route.target(&values);
            if accepts(route, "follow") {
                target.push_str("?follow=false&from=snapshot");
            }
            for (name, value) in variant.iter().filter(|(name, _)| accepts(route, name)) {
                target = with_parameter(&target, name, value);
            }
            targets.insert(target);
        }
        targets
    }

    /// Calls a route in every variant, follows its cursors, and returns the canaries that it
    /// revealed. Each canary must be both `allowed` for the caller and declared by the route.
    async fn probe(
        &mut self,
        caller: &str,
        key: &str,
        route: Route,
        allowed: &[&str],
    ) -> BTreeSet<&'static str> {
        let (headers, body) = content(route);
        let mut revealed = BTreeSet::new();
        for first in self.targets(route) {
            let mut target = first.clone();
            for _ in 0..PAGES_MAX {
                let sending =
                    Box::pin(route.send(&self.node, key, &target, &headers, Bytes::from(body.clone())));
                let Ok(response) = timeout(Duration::from_secs(60), sending).await else {
                    self.failures.insert(format!("{caller}: no response to {target}"));
                    break;
                };
                let text = format!(
                    "{} {:?}",
                    String::from_utf8_lossy(&response.body),
                    response.headers
                );
                let is_unauthenticated =
                    response.status == 401 && !key.is_empty() && route.reveals() != Reveals::Nothing;
                if is_unauthenticated || text.contains("<Code>SignatureDoesNotMatch") {
                    self.failures
                        .insert(format!("{caller}: {target} was not authenticated: {text:.200}"));
                }
                for canary in canaries_in(text.as_bytes(), 2) {
                    revealed.insert(canary);
                    if !allowed.contains(&canary) || !declared(route.reveals()).contains(&canary) {
                        self.failures.insert(format!(
                            "{caller}: {first} ({:?}) revealed {canary}: {text:.300}",
                            route.reveals()
                        ));
                    }
                }
                let Some(next) = next_page(route, &first, &response) else {
                    break;
                };
                target = next;
            }
        }
        revealed
    }

    /// Calls every route that does not modify data.
    async fn read_all(&mut self, caller: &str, key: &str, allowed: &[&str]) {
        for route in routes_with(&["GET", "HEAD"]) {
            self.probe(caller, key, route, allowed).await;
        }
    }

    async fn check_controls(&mut self, controls: &[(&str, &str)]) {
        let victim = self.victim.clone();
        for (name, canary) in controls {
            let route = Route::all()
                .into_iter()
                .find(|route| route.name() == *name)
                .unwrap();
            let revealed = self.probe("victim", &victim, route, CANARIES).await;
            if !revealed.iter().any(|found| found == canary) {
                self.failures
                    .insert(format!("{name} did not return {canary} to the victim"));
            }
        }
    }

    /// Calls `routes` as each of the callers that must not receive any canary.
    async fn attack(&mut self, routes: &[Route]) {
        let public = ["arn:atoll:::shared/public/*", "arn:aws:s3:::shared/public/*"];
        let callers = [
            ("anonymous client", String::new()),
            ("hostile tenant", self.node.key("role=admin&tenant=hostile").await),
            (
                "key for another namespace",
                self.node.key("role=writer&tenant=victim&namespaces=other").await,
            ),
            (
                "key for a prefix",
                self.key_allowing("role=admin&tenant=victim", &["*"], &public)
                    .await,
            ),
            (
                "monitoring key",
                self.key_allowing("role=admin", &["atoll:GetCluster"], &["*"])
                    .await,
            ),
        ];
        for (caller, key) in &callers {
            for route in routes {
                self.probe(caller, key, *route, &[]).await;
            }
        }
    }

    fn finish(self) {
        let failures = Vec::from_iter(self.failures);
        assert!(failures.is_empty(), "{}", failures.join("\n"));
    }
}

/// Uses real time, because the audit log runs on a separate thread.
#[tokio::test]
async fn no_route_reveals_more_than_it_declares_and_the_caller_may_read() {
    let data = tempfile::tempdir().unwrap();
    let (ports, _log) = audit::ports(data.path());
    let mut sweep = Sweep::new(AuthServer::start_in(ONE_REGION, None, ports).await).await;
    let victim = sweep.victim.clone();
    for (target, body) in SEEDS {
        sweep.seed(target, body.as_bytes()).await;
    }
    sweep.seed("PUT /v1/cluster/handlers/canaryname", CART).await;
    let upload = sweep.seed("POST /shared/known?uploads", b"").await;
    sweep.ids.push(("upload", texts(&upload, "UploadId").concat()));
    let feed = sweep.seed("GET /v1/data/shared/changes?follow=false", b"").await;
    let cursor = json!({"cursor": field(&feed, "/cursor")}).to_string();
    sweep
        .seed("PUT /v1/data/shared/consumers/canaryname", cursor.as_bytes())
        .await;
    let erasure = sweep
        .seed(
            "POST /v1/cluster/erasures?namespace=shared&key=canaryobject-5",
            b"",
        )
        .await;
    sweep
        .ids
        .push(("erasure", field(&erasure, "/id").unwrap_or_default()));
    sweep.check_controls(CONTROLS).await;

    // Runs first, while the seeds are still on the first page of the audit log.
    let denial = json!({"Effect": "Deny", "Principal": "*", "Action": "s3:ListBucket*", "Resource": "arn:aws:s3:::shared"});
    let policy = json!({"Statement": denial}).to_string();
    sweep.seed("PUT /shared?policy", policy.as_bytes()).await;
    sweep
        .read_all("admin that may not list", &victim, &[NAME, RECORD_KEY, VALUE])
        .await;
    sweep.seed("DELETE /shared?policy", b"").await;

    let actions = ["atoll:ListRecords", "s3:GetObject*"];
    let reader = sweep
        .key_allowing("role=reader&tenant=victim", &actions, &["*"])
        .await;
    sweep
        .read_all("key that may not list", &reader, &[RECORD_KEY, VALUE])
        .await;
    let actions = ["atoll:ListRecords", "s3:ListBucket*"];
    let lister = sweep
        .key_allowing("role=reader&tenant=victim", &actions, &["*"])
        .await;
    sweep
        .read_all("key that may only list", &lister, &[RECORD_KEY, OBJECT_KEY])
        .await;
    sweep.read_all("victim", &victim, CANARIES).await;
    let admin = sweep.node.key("role=admin").await;
    sweep.read_all("cluster admin", &admin, CANARIES).await;

    // The hostile tenant creates resources with the victim's names before it reads them.
    let routes = routes_with(&["PUT", "GET", "HEAD", "POST", "PATCH", "DELETE"]);
    assert_eq!(routes.len(), Route::all().len());
    sweep.attack(&routes).await;
    sweep.finish();
}

/// Conflicts and unshipped writes exist only in a cluster with several regions.
#[tokio::test(start_paused = true)]
async fn no_route_reveals_conflicts_or_unshipped_writes() {
    let mut sweep = Sweep::new(AuthServer::start(None).await).await;
    sweep
        .seed("PUT /v1/data/shared/registers/canaryrecord", VALUE.as_bytes())
        .await;
    let key = Key::new(RECORD_KEY).unwrap();
    let record = RecordId::new("victim/shared".parse().unwrap(), RecordType::Register, key);
    let delete = Delta::Register {
        policy: ConflictPolicy::Lww,
        replaces: Replaces::Seen,
        content: None,
    };
    sweep
        .node
        .server
        .remote_change_to("eu-west", record, delete, false)
        .await;
    // The other region is unreachable, so it cannot agree on the bucket's home region.
    let home = r#"{"home_region": "us-east", "force": true}"#;
    sweep
        .node
        .send_body(&sweep.node.login, "PUT /v1/data/victim%2Fshared", &[], home)
        .await
        .expect(200);
    sweep.seed("PUT /shared", b"").await;
    sweep.seed("PUT /shared/canaryobject", VALUE.as_bytes()).await;
    let key = Key::new(OBJECT_KEY).unwrap();
    let object = RecordId::new("victim/shared".parse().unwrap(), RecordType::Object, key);
    let overwrite = Delta::ObjectPut {
        part: null_version(),
        value: ObjectValue::Version(Arc::new(ObjectVersion::default())),
    };
    sweep
        .node
        .server
        .remote_change_to("eu-west", object, overwrite, false)
        .await;
    let controls = [RECORD_KEY, OBJECT_KEY, VALUE].map(|canary| ("GET /v1/cluster/conflicts", canary));
    sweep.check_controls(&controls).await;
    let mut routes = routes_with(&["GET"]);
    routes.retain(|route| matches!(route, Route::Native(endpoint) if !endpoint.is_in_namespace()));
    sweep.attack(&routes).await;
    sweep.finish();
}

#[test]
fn canaries_are_found_in_nested_encodings_at_any_alignment() {
    for padding in ["", "a", "ab", "abc"] {
        let plain = format!("{padding}{NAME}");
        let base64 = BASE64.encode(plain.as_bytes());
        for encoded in [
            HEXLOWER.encode(plain.as_bytes()),
            HEXLOWER.encode(base64.as_bytes()),
            base64,
        ] {
            let text = format!("\"{padding}{encoded}\"");
            assert_eq!(canaries_in(text.as_bytes(), 2), BTreeSet::from([NAME]), "{text}");
        }
    }
}
