//! Builds the HTTP requests for workload actions.

use atoll_core::model::ids::{Namespace, RegionId};
use atoll_core::model::records::RecordId;
use axum::body::Body;
use axum::http::request::Builder;
use axum::http::{Method, Request};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Map, Value, json};

use super::{HOME_NAMESPACE, SIBLINGS_NAMESPACE};
use crate::evidence::{Action, Condition};

/// Optional request headers.
#[derive(Debug, Clone, Copy, Default)]
pub struct HeaderOptions<'a> {
    /// Value of the `Atoll-Consistency` header.
    pub level: Option<&'a str>,
    /// Value of the `Atoll-Session` header.
    pub token: Option<&'a str>,
}

/// Builds the request for a single action.
pub fn request(record: &RecordId, action: &Action, options: HeaderOptions<'_>) -> Request<Body> {
    let path = record_path(record);
    let part = |name: &str| format!("{path}/{}", encoded(name));
    let (method, path, body) = match action {
        Action::Put { value, .. } => (Method::PUT, path, Body::from(value.clone())),
        Action::Delete { .. } | Action::Reset => (Method::DELETE, path, Body::empty()),
        Action::Get | Action::Count => (Method::GET, path, Body::empty()),
        Action::Members | Action::Fields => (Method::GET, format!("{path}?limit=1000"), Body::empty()),
        Action::Contains { member } => (Method::GET, part(member), Body::empty()),
        Action::Add { delta, .. } => (Method::POST, path, json_body(&json!({"add": delta}))),
        // Use the per-member endpoints where possible, so that they are covered too.
        Action::ChangeMembers { add, remove, .. } => match (add.as_slice(), remove.as_slice()) {
            ([member], []) => (Method::PUT, part(member), Body::empty()),
            ([], [member]) => (Method::DELETE, part(member), Body::empty()),
            _ => (
                Method::POST,
                path,
                json_body(&json!({"add": add, "remove": remove})),
            ),
        },
        Action::ChangeFields { set, remove } => match (set.as_slice(), remove.as_slice()) {
            ([], [field]) => (Method::DELETE, part(field), Body::empty()),
            _ => {
                let body = json!({"set": json_fields(set), "remove": remove});
                (Method::POST, path, json_body(&body))
            }
        },
    };
    let mut request = with_headers(Request::builder().method(method).uri(path), options);
    request = match action.condition() {
        Condition::None => request,
        Condition::Absent => request.header("If-None-Match", "*"),
        Condition::Present => request.header("If-Match", "*"),
        Condition::Tag(tag) => request.header("If-Match", tag),
    };
    if let Action::Put {
        context: Some(context),
        ..
    } = action
    {
        request = request.header("Atoll-Context", context);
    }
    request.body(body).expect("all request parts are encoded")
}

/// Builds a batch request.
pub fn batch(parts: &[(RecordId, Action)], options: HeaderOptions<'_>) -> Request<Body> {
    let operations: Vec<Value> = parts
        .iter()
        .map(|(record, action)| operation(record, action))
        .collect();
    let path = format!("/v1/data/{}/batch", parts[0].0.namespace);
    let body = json_body(&json!({ "operations": operations }));
    let request = with_headers(Request::post(path), options);
    request
        .body(body)
        .expect("namespace names are valid in a URI path")
}

fn operation(record: &RecordId, action: &Action) -> Value {
    let mut operation = match action {
        Action::Put { value, .. } => json!({"op": "put", "value": String::from_utf8_lossy(value)}),
        Action::Delete { .. } | Action::Reset => json!({"op": "delete"}),
        Action::Add { delta, .. } => json!({"op": "add", "add": delta}),
        Action::ChangeMembers { add, remove, .. } => json!({"op": "update", "add": add, "remove": remove}),
        Action::ChangeFields { set, remove } => {
            json!({"op": "update", "set": json_fields(set), "remove": remove})
        }
        _ => unreachable!("batches contain only writes"),
    };
    operation["type"] = record.record_type.name().into();
    operation["key"] = record.key.as_str().into();
    match action.condition() {
        Condition::None => {}
        Condition::Absent => operation["if_none_match"] = "*".into(),
        Condition::Present => operation["if_match"] = "*".into(),
        Condition::Tag(tag) => operation["if_match"] = tag.as_str().into(),
    }
    operation
}

/// Builds a request that lists the registers whose keys start with `prefix`.
pub fn list(namespace: &str, prefix: &str) -> Request<Body> {
    let prefix = encoded(prefix);
    get(
        format!("/v1/data/{namespace}/registers?prefix={prefix}"),
        HeaderOptions::default(),
    )
}

/// Builds a `strong` read, which the home region serves.
pub fn read_at_home() -> Request<Body> {
    let level = Some("strong");
    get(
        format!("/v1/data/{HOME_NAMESPACE}/registers/h0"),
        HeaderOptions { level, token: None },
    )
}

/// Builds an `eventual` read, which returns the receiving node's view.
pub fn read_from_node() -> Request<Body> {
    let level = Some("eventual");
    get(
        format!("/v1/data/{SIBLINGS_NAMESPACE}/registers/r0"),
        HeaderOptions { level, token: None },
    )
}

/// Builds a request that configures a namespace. `mode` is sent as the API field of that name.
pub fn configure(
    namespace: &Namespace,
    policy: &str,
    home: Option<RegionId>,
    mode: Option<&str>,
) -> Request<Body> {
    let body = json!({
        "conflict_policy": policy,
        "home_region": home.map(|region| region.to_string()),
        "mode": mode,
        "default_consistency": "local_quorum",
    });
    Request::put(format!("/v1/data/{namespace}"))
        .body(json_body(&body))
        .expect("namespace names are valid in a URI path")
}

fn get(path: String, options: HeaderOptions<'_>) -> Request<Body> {
    let request = with_headers(Request::get(path), options);
    request
        .body(Body::empty())
        .expect("all request parts are encoded")
}

fn with_headers(mut request: Builder, options: HeaderOptions<'_>) -> Builder {
    for (name, value) in [
        ("Atoll-Consistency", options.level),
        ("Atoll-Session", options.token),
    ] {
        if let Some(value) = value {
            request = request.header(name, value);
        }
    }
    request
}

fn record_path(record: &RecordId) -> String {
    let namespace = &record.namespace;
    let family = record.record_type.name();
    format!("/v1/data/{namespace}/{family}s/{}", encoded(record.key.as_str()))
}

fn encoded(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

fn json_fields(set: &[(String, String)]) -> Map<String, Value> {
    let fields = set.iter().map(|(field, text)| {
        let value = serde_json::from_str(text).expect("clients generate valid JSON");
        (field.clone(), value)
    });
    fields.collect()
}

fn json_body(value: &Value) -> Body {
    Body::from(value.to_string())
}
