//! Sends adversarial input to every endpoint of both APIs, and compares the peak allocation with
//! the peak charge of the node's memory pools.
//!
//! The node runs on the test's thread, which is the only thread that is measured.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::endpoints::{BodyContentType, Parameter, Payload, Schemas};
use atoll_core::model::limits;
use atoll_core::model::security::Principal;
use atoll_node::test_kit::ports_on;
use atoll_runtime::admission::Scratch;
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use counting_allocator::{CountingAllocator, Meter};
use serde_json::Value;

use crate::api::access::{AuthServer, id_of};
use crate::api::canaries::ONE_REGION;
use crate::api::route_table::{Route, send_s3};
use crate::harness::s3_client::{assert_s3_error, texts};

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

/// Memory that any request may use without a charge, including the test client's copies.
const ALLOWANCE_BYTES: usize = 512 * 1024;
/// Copies of an accepted body in the log and the store, which are both in memory here.
const STORED_COPIES: usize = 8;
/// Size of most bodies. A maximal body with as many items would be rejected before it is parsed.
const BODY_BYTES: usize = 128 * 1024;
/// Size of most headers and queries.
const TEXT_BYTES: usize = 24 * 1024;
const PARAMETERS: &[(&str, &str)] = &[("namespace", "shop"), ("bucket", "files"), ("key", "k")];

/// Headers that hold lists or tokens, each with a prefix and a repeated item.
const HEADERS: [(&str, &str, &str); 10] = [
    ("if-match", "\"a\"", ",\"a\""),
    ("if-none-match", "\"a\"", ",\"a\""),
    ("atoll-session", "", "AAAA"),
    ("atoll-context", "", "AAAA"),
    ("cookie", "", "a=b;"),
    ("range", "bytes=0-1", ",0-1"),
    ("x-amz-tagging", "a", "&a"),
    ("x-amz-grant-read", "id=a", ",id=a"),
    ("x-amz-object-attributes", "a", ",a"),
    ("x-amz-security-token", "", "AAAA"),
];

/// S3 documents: a part of the operation's name, the enclosing elements and a repeated element.
const DOCUMENTS: [(&str, &str, &str); 10] = [
    ("DeleteObjects", "Delete", "<Object><Key/></Object>"),
    ("CompleteMultipart", "CompleteMultipartUpload", "<Part/>"),
    ("Tagging", "Tagging TagSet", "<Tag/>"),
    ("Acl", "AccessControlPolicy AccessControlList", "<Grant/>"),
    ("Cors", "CORSConfiguration CORSRule", "<AllowedOrigin/>"),
    ("Lifecycle", "LifecycleConfiguration", "<Rule><Status/></Rule>"),
    ("Encryption", "ServerSideEncryptionConfiguration", "<Rule/>"),
    (
        "Logging",
        "BucketLoggingStatus LoggingEnabled TargetGrants",
        "<Grant/>",
    ),
    (
        "Notification",
        "NotificationConfiguration QueueConfiguration",
        "<Event/>",
    ),
    ("CreateBucket", "CreateBucketConfiguration Tags", "<Tag/>"),
];

#[derive(Default)]
struct Input {
    query: String,
    header: Option<(&'static str, String)>,
    body: Bytes,
}

impl Input {
    fn with_body(body: String) -> Self {
        Self {
            body: body.into(),
            ..Self::default()
        }
    }

    fn with_query(query: String) -> Self {
        Self {
            query,
            ..Self::default()
        }
    }

    fn and_header(self, name: &'static str, value: &str) -> Self {
        Self {
            header: Some((name, value.to_owned())),
            ..self
        }
    }

    fn describe(&self) -> String {
        let header = self.header.as_ref().map_or("", |(name, _)| *name);
        let start = String::from_utf8_lossy(&self.body[..self.body.len().min(70)]);
        format!(
            "?{:.30} [{header}] {} bytes {start:?}",
            self.query,
            self.body.len()
        )
    }
}

/// Repeats `item` between `start` and `end`, up to a total of `bytes`.
fn fill(start: &str, item: &str, end: &str, bytes: usize) -> String {
    let count = bytes.saturating_sub(start.len() + end.len()) / item.len();
    [start, item.repeat(count).as_str(), end].concat()
}

/// Returns JSON with the largest tree for its size.
fn nested(bytes: usize) -> String {
    fill("[", r#"{"":{"":{"":{"":0}}}},"#, "0]", bytes)
}

fn wide_object(bytes: usize) -> String {
    let fields: Vec<_> = (0..bytes / 10).map(|index| format!("\"{index:x}\":0")).collect();
    format!("{{{}}}", fields.join(","))
}

fn policies() -> [String; 2] {
    let start = r#"{"Statement":{"Effect":"Deny","Action":"*","Resource":["arn:aws:s3:::files/"#;
    ["?a", "\",\"*"].map(|item| fill(start, item, "\"]}}", limits::POLICY_BYTES_MAX))
}

fn forged_token() -> String {
    let claims = format!(r#"{{"alg":"RS256","iss":"a","a":{}}}"#, nested(5000));
    let part = URL_SAFE_NO_PAD.encode(claims);
    format!("{part}.{part}.AAAA")
}

/// Returns a document for each string, list and map in `schema`, in which that value has `bytes`.
fn documents(schema: &Value, schemas: &Schemas, bytes: usize) -> Vec<String> {
    if let Some(reference) = schema["$ref"].as_str() {
        let name = reference.rsplit('/').next().unwrap();
        let found = schemas.iter().find(|(known, _)| known == name);
        let resolved = found.map(|(_, schema)| serde_json::to_value(schema).unwrap());
        return documents(&resolved.unwrap_or_default(), schemas, bytes);
    }
    if let Some(variants) = schema["oneOf"].as_array().or(schema["allOf"].as_array()) {
        return variants
            .iter()
            .flat_map(|variant| documents(variant, schemas, bytes))
            .collect();
    }
    if let Some(properties) = schema["properties"].as_object() {
        let mut all = Vec::new();
        for (name, property) in properties {
            let values = documents(property, schemas, bytes);
            all.extend(values.iter().map(|value| format!("{{\"{name}\":{value}}}")));
        }
        return all;
    }
    match schema["type"].as_str().or(schema["type"][0].as_str()) {
        Some("array") => vec![
            fill("[", "\"a\",", "\"a\"]", bytes),
            fill("[", "{},", "{}]", bytes),
        ],
        Some("string") => vec![fill("\"", "\x7f", "\"", bytes)],
        Some("object") | None => vec![wide_object(bytes), format!("{{\"a\":{}}}", nested(bytes))],
        Some(_) => Vec::new(),
    }
}

fn native_bodies(name: &str, payload: Payload) -> Vec<Input> {
    let bytes = payload.bytes_max.min(BODY_BYTES).saturating_sub(128);
    let mut bodies = vec![
        fill("{\"", "a", "\":0}", payload.bytes_max),
        fill("\"", "\x7f", "\"", bytes),
        nested(bytes),
    ];
    if let BodyContentType::Json(register) = payload.content {
        let mut schemas = Schemas::new();
        let schema = register(&mut schemas);
        bodies.extend(documents(&schema, &schemas, bytes));
    }
    // The schemas do not describe policies or the type-specific fields of a batch.
    if name.contains("/keys") {
        bodies.extend(policies().map(|policy| format!("{{\"policy\":{policy}}}")));
    }
    if name.ends_with("/batch") {
        let start = r#"{"operations":[{"type":"map","op":"update","key":"k","#;
        bodies.push(format!("{start}\"set\":{}}}]}}", wide_object(bytes)));
        bodies.push(fill(
            &format!("{start}\"remove\":["),
            "\"a\",",
            "\"a\"]}]}",
            payload.bytes_max,
        ));
    }
    let inputs = bodies.into_iter().map(Input::with_body).enumerate();
    inputs
        .map(|(index, input)| input.and_header("idempotency-key", &format!("{}-{index}", name.len())))
        .collect()
}

fn form(name: &str, value: &str) -> Input {
    let fields = [
        ("key", "k"),
        ("x-amz-signature", "0"),
        (name, value),
        ("file", ""),
    ];
    let parts = fields.map(|(name, value)| {
        format!("--b\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n{value}\r\n")
    });
    Input::with_body(parts.concat() + "--b--\r\n")
        .and_header("content-type", "multipart/form-data; boundary=b")
}

fn s3_bodies(name: &str) -> Vec<Input> {
    let bodies = match name {
        "PostObject" => {
            let policy = STANDARD.encode(format!("{{\"conditions\":{}}}", nested(47_000)));
            return vec![
                form("policy", &policy),
                form("x-amz-tagging", &"a&".repeat(31_000)),
            ];
        }
        // Object data is not parsed, and its buffers are limited by permits.
        "PutObject" | "UploadPart" => Vec::new(),
        "PutBucketPolicy" => policies().to_vec(),
        _ if name.starts_with("AssumeRole") => {
            let names: Vec<_> = (0..7000).map(|index| format!("{index:x}")).collect();
            vec![names.join("&"), format!("WebIdentityToken={}", forged_token())]
        }
        _ => {
            let known = DOCUMENTS.into_iter().find(|(part, ..)| name.contains(*part));
            let (_, path, item) = known.unwrap_or(("", "Document", "<Item/>"));
            let start = format!("<{}>", path.replace(' ', "><"));
            let end = format!("</{}>", path.rsplit(' ').collect::<Vec<_>>().join("></"));
            // A vector has just doubled at this length.
            let mut bodies = vec![[start.as_str(), item.repeat(4097).as_str(), end.as_str()].concat()];
            if name == "DeleteObjects" {
                // minio/minio#6033: the body of a bulk delete exhausted the server's memory.
                bodies.push(fill(
                    "<Delete><![CDATA[",
                    "\"",
                    "]]></Delete>",
                    limits::S3_DOCUMENT_BYTES_MAX,
                ));
                // Character references make the node rewrite the document, and an error may quote it.
                bodies.push(fill(
                    "<Delete><Quiet>&#128512;",
                    "&#1;",
                    "</Quiet></Delete>",
                    4 * BODY_BYTES,
                ));
            }
            bodies
        }
    };
    bodies.into_iter().map(Input::with_body).collect()
}

fn bodies(route: Route) -> Vec<Input> {
    match route {
        Route::Native(endpoint) => endpoint
            .payload
            .map_or_else(Vec::new, |payload| native_bodies(&route.name(), payload)),
        Route::S3(operation) if operation.request.starts_with('P') => s3_bodies(operation.name),
        Route::S3(_) => Vec::new(),
    }
}

/// Returns long queries and headers. Endpoints share their header parsers, so a few endpoints
/// receive every header at the maximum size, and each other endpoint receives one header.
fn heads(route: Route, index: usize) -> Vec<Input> {
    let names: Vec<&str> = match route {
        Route::Native(endpoint) => {
            let texts = endpoint
                .query
                .iter()
                .filter(|parameter| matches!(parameter, Parameter::Text(..)));
            texts.map(Parameter::name).collect()
        }
        Route::S3(operation) if operation.name.starts_with("List") => vec!["prefix", "continuation-token"],
        Route::S3(_) => Vec::new(),
    };
    let queries = names
        .iter()
        .map(|name| fill(&format!("{name}="), "aa%2C", "aa", TEXT_BYTES));
    let mut inputs: Vec<_> = queries.map(Input::with_query).collect();
    let is_thorough = matches!(
        route.name().as_str(),
        "PutObject" | "PUT /v1/data/{namespace}/registers/{key}"
    );
    let bytes = if is_thorough {
        limits::HEAD_BYTES_MAX - 1024
    } else {
        TEXT_BYTES
    };
    for (position, (name, start, item)) in HEADERS.into_iter().enumerate() {
        if is_thorough || position == index % HEADERS.len() {
            inputs.push(Input::default().and_header(name, &fill(start, item, "", bytes)));
        }
    }
    inputs
}

#[derive(Debug)]
struct Measurement {
    /// 0 for a stream that stayed open.
    status: u16,
    allocated: usize,
    charged: usize,
}

impl Measurement {
    async fn of(node: &AuthServer, request: impl Future<Output = u16>) -> Self {
        let admissions = &node.server.node.coordinator().admitter.admissions;
        admissions.take_peak_bytes();
        let meter = Meter::start();
        let status = tokio::time::timeout(Duration::from_secs(1), request).await;
        Self {
            status: status.unwrap_or(0),
            allocated: meter.usage().peak_bytes,
            charged: admissions.take_peak_bytes(),
        }
    }

    fn uncharged(&self, input: &Input) -> usize {
        let copies = if (200..300).contains(&self.status) {
            STORED_COPIES
        } else {
            0
        };
        self.allocated
            .saturating_sub(self.charged + copies * input.body.len())
    }
}

async fn send(node: &AuthServer, route: Route, key: &str, input: &Input) -> Measurement {
    let mut target = route.target(PARAMETERS);
    if !input.query.is_empty() {
        target.push(if target.contains('?') { '&' } else { '?' });
        target.push_str(&input.query);
    }
    let mut headers: Vec<_> = input
        .header
        .iter()
        .map(|(name, value)| (*name, value.as_str()))
        .collect();
    if route.name().contains("Copy") {
        headers.push(("x-amz-copy-source", "files/k"));
    }
    let request = Box::pin(async {
        let response = route.send(node, key, &target, &headers, input.body.clone()).await;
        response.status.as_u16()
    });
    Measurement::of(node, request).await
}

fn route_named(name: &str) -> Route {
    Route::all()
        .into_iter()
        .find(|route| route.name() == name)
        .unwrap()
}

/// Sends the inputs of every route as every caller, and reports all violations.
async fn check_all(inputs_of: fn(Route, usize) -> Vec<Input>) {
    let node = AuthServer::start(None).await;
    let hostile = node.key("role=admin&tenant=hostile").await;
    let narrow = node.key("role=reader&tenant=hostile&namespaces=shop").await;
    let callers = [
        ("anonymous", ""),
        ("hostile", hostile.as_str()),
        ("narrow", narrow.as_str()),
    ];
    let fixture = ["CreateBucket", "PutObject"].map(route_named);
    let plain = Input::default();
    let mut violations = Vec::new();
    let mut parsed = 0;
    for (index, route) in Route::all().into_iter().enumerate() {
        let inputs = inputs_of(route, index);
        if matches!(route, Route::S3(_)) && !inputs.is_empty() {
            // An earlier request may have deleted the bucket or the object.
            for step in fixture {
                send(&node, step, &hostile, &plain).await;
            }
        }
        for input in &inputs {
            for (caller, key) in callers {
                let first = send(&node, route, key, input).await;
                parsed += usize::from(first.charged > 0 && first.status == 400);
                if first.uncharged(input) <= ALLOWANCE_BYTES {
                    continue;
                }
                // Exclude lazy initialization, and memory that does not depend on the input.
                let second = send(&node, route, key, input).await;
                let baseline = send(&node, route, key, &plain).await.uncharged(&plain);
                if second.uncharged(input) > ALLOWANCE_BYTES + baseline {
                    violations.push(format!(
                        "{} as {caller}, {}: {second:?}, baseline {baseline}",
                        route.name(),
                        input.describe()
                    ));
                }
            }
        }
    }
    assert!(
        violations.is_empty(),
        "uncharged memory:\n{}",
        violations.join("\n")
    );
    assert!(parsed >= 30, "only {parsed} requests reached a parser");
}

#[tokio::test(start_paused = true)]
async fn every_endpoint_charges_for_parsing_its_body() {
    Box::pin(check_all(|route, _| bodies(route))).await;
}

#[tokio::test(start_paused = true)]
async fn every_endpoint_charges_for_parsing_its_query_and_headers() {
    Box::pin(check_all(heads)).await;
}

#[tokio::test(start_paused = true)]
async fn parser_that_is_charged_by_wire_size_is_detected() {
    let node = AuthServer::start(None).await;
    let input = Input::with_body(nested(TEXT_BYTES));
    let admitter = &node.server.node.coordinator().admitter;
    let handler = async {
        let _admission = admitter.admit(input.body.len(), None).unwrap();
        let body = input.body.clone();
        let parsing = tokio::spawn(async move { serde_json::from_slice::<Value>(&body).unwrap() });
        assert!(parsing.await.unwrap().is_array());
        200
    };
    let measured = Measurement::of(&node, handler).await;
    assert!(measured.charged >= input.body.len(), "{measured:?}");
    assert!(measured.uncharged(&input) > ALLOWANCE_BYTES, "{measured:?}");
}

#[tokio::test(start_paused = true)]
async fn maximal_valid_values_are_accepted() {
    let node = AuthServer::start(None).await;
    let key = node.key("role=writer&tenant=acme").await;
    let tree = nested(limits::VALUE_BYTES_MAX);
    let text = "\x7f".repeat(limits::VALUE_BYTES_MAX);
    let map = format!(r#"{{"type":"map","op":"update","key":"k","set":{{"a":{tree},"b":{tree}}}}}"#);
    let register = format!(r#"{{"type":"register","op":"put","key":"k","value":"{text}"}}"#);
    let batch = format!(r#"{{"operations":[{map},{register}]}}"#);
    let headers = [("idempotency-key", "once")];
    node.send_body(&key, "POST /v1/data/shop/batch", &headers, &batch)
        .await
        .expect(200);
}

#[tokio::test(start_paused = true)]
async fn maximal_multipart_completion_is_admitted_during_another_upload() {
    let node = AuthServer::start_in(ONE_REGION, None, ports_on(&Arc::default())).await;
    let key = node.key("role=admin&tenant=acme").await;
    let access = &node.server.node.handles().access;
    let usage = access.usage(Principal::Key(id_of(&key)));
    let admitter = &node.server.node.coordinator().admitter;
    let upload = admitter.admit(0, usage.as_ref()).unwrap();
    upload.count_body(1024 * 1024).unwrap();

    let post = async |target: &str, body: String| send_s3(&node, &key, target, &[], body.into()).await;
    post("PUT /files", String::new()).await.expect(200);
    let created = post("POST /files/k?uploads", String::new()).await.expect(200);
    let target = format!("POST /files/k?uploadId={}", texts(&created, "UploadId")[0]);
    // Go's XML encoder writes quotes as character references.
    let etag = format!("<ETag>&#34;{}&#34;</ETag>", "0".repeat(32));
    let checksum = format!("<ChecksumSHA256>{}</ChecksumSHA256>", STANDARD.encode([0; 32]));
    let parts: String = (1..=limits::UPLOAD_PARTS_MAX)
        .map(|number| format!("<Part>{checksum}{etag}<PartNumber>{number}</PartNumber></Part>"))
        .collect();
    let document = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>");
    // No part was uploaded, which the node detects only after it has parsed the document.
    assert_s3_error(&post(&target, document).await, 400, "InvalidPart");
}

/// minio/minio#5887: input that was read before authentication had no memory limit.
#[tokio::test(start_paused = true)]
async fn unauthenticated_input_is_limited_without_blocking_ordinary_requests() {
    let node = AuthServer::start(None).await;
    let key = node.key("role=reader&tenant=acme").await;
    let admissions = &node.server.node.coordinator().admitter.admissions;
    let full = Scratch::for_unidentified(admissions, limits::UNIDENTIFIED_BYTES_MAX).unwrap();
    let large = forged_token().repeat(2);
    let ordinary = format!("{0}.{0}.AAAA", "A".repeat(3500));
    node.send(&large, "GET /v1/data").await.expect(503);
    node.send(&ordinary, "GET /v1/data").await.expect(401);
    node.send(&key, "GET /v1/data").await.expect(200);
    drop(full);
    node.send(&large, "GET /v1/data").await.expect(401);
}
