//! Targets for client input: paths, query strings, bodies and complete HTTP requests.

use std::cell::Cell;
use std::mem::ManuallyDrop;

use atoll_core::format::keys::log::LogKey;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::records::change::EncodedCommit;
use atoll_core::model::request::Operation;
use atoll_node::NodeCore;
use atoll_runtime::env::store::Family;
use axum::body::Body;
use axum::http::response::Parts;
use axum::http::{HeaderName, HeaderValue, Method, Request, StatusCode, Uri, header};
use bytes::Bytes;
use http_body_util::BodyExt as _;
use tokio::runtime::Runtime;
use tower::ServiceExt as _;

use super::Verdict;
use crate::entry_points;
use crate::judge::input_expands_to;

/// Checks routing, segment parsing and percent-decoding of a raw path.
pub(super) fn path(input: &[u8]) -> Verdict {
    let Ok(text) = std::str::from_utf8(input) else {
        return Verdict::Rejected;
    };
    if let Some(decoded) = entry_points::percent_decoded(text) {
        // Any decoder must be able to reverse the encoding that escapes every byte.
        let encoded: String = decoded.bytes().map(|byte| format!("%{byte:02X}")).collect();
        assert_eq!(entry_points::percent_decoded(&encoded), Some(decoded));
    }
    let Some((template, names)) = entry_points::route(text) else {
        return Verdict::Rejected;
    };
    assert!(template.starts_with('/'));
    for raw in names {
        let segment = entry_points::segment(raw);
        let decoded = entry_points::percent_decoded(raw);
        for parsed in [
            segment.namespace.map(|name| name.to_string()),
            segment.key.map(|key| key.to_string()),
            segment.sub_key.map(|key| key.to_string()),
            segment.region.map(|region| region.to_string()),
        ] {
            assert!(
                parsed.is_none() || parsed == decoded,
                "{parsed:?} was parsed from {decoded:?}"
            );
        }
    }
    Verdict::Accepted
}

/// Checks that an accepted listing query is within the pagination limits.
pub(super) fn query(input: &[u8]) -> Verdict {
    let Ok(text) = std::str::from_utf8(input) else {
        return Verdict::Rejected;
    };
    let Some((prefix, after, limit)) = entry_points::listing_query(text) else {
        return Verdict::Rejected;
    };
    assert!((1..=atoll_core::model::limits::LISTING_MAX).contains(&limit));
    for text in [Some(prefix), after].into_iter().flatten() {
        assert!(text.len() <= atoll_core::model::limits::KEY_BYTES_MAX);
    }
    Verdict::Accepted
}

/// Checks that the values in a map update remain valid JSON and are preserved byte for byte.
pub(super) fn map_update(input: &[u8]) -> Verdict {
    let Some(operation) = entry_points::map_update(&Bytes::copy_from_slice(input)) else {
        return Verdict::Rejected;
    };
    let Operation::UpdateMap { set, remove } = operation else {
        panic!("a map update was parsed as {operation:?}");
    };
    assert!(set.len() + remove.len() <= atoll_core::model::limits::OPERATIONS_PER_REQUEST_MAX);
    for (_, value) in &set {
        let parsed: Result<&serde_json::value::RawValue, _> = serde_json::from_slice(value);
        assert_eq!(
            parsed.expect("field values are valid JSON").get().as_bytes(),
            value
        );
    }
    Verdict::Accepted
}

/// Sends a request in HTTP/1 syntax, without the version. Checks that the response is never a 500
/// and that errors have the format of the requested API.
pub(super) fn request(input: &[u8]) -> Verdict {
    let Some(request) = parse_request(input) else {
        return Verdict::Rejected;
    };
    // The server is only put back if it is healthy, so that one input cannot break the next.
    let mut server = match SERVER.take().map(ManuallyDrop::into_inner) {
        Some(server) if server.requests < REQUESTS_PER_NODE => server,
        _ => Server::start(),
    };
    server.requests += 1;
    let is_s3 = request.uri().path().starts_with("/v1/s3/");
    let (parts, body) = server.runtime.block_on(send(&server.node, request));
    assert_ne!(
        parts.status,
        StatusCode::INTERNAL_SERVER_ERROR,
        "{}",
        body.escape_ascii()
    );
    if (parts.status.is_client_error() || parts.status.is_server_error()) && !body.is_empty() {
        check_error(&parts, &body, is_s3);
    }
    // Peers must accept every commit that a client can produce.
    let log = LogKey::partition_range(PartitionId(0));
    let newest = server
        .node
        .handles()
        .database
        .store
        .last(Family::Log, &log.from, &log.to);
    if let Some((_, commit)) = newest.unwrap() {
        let decoded = EncodedCommit::try_from(commit).unwrap();
        let encoded = EncodedCommit::with_trailer(decoded.commit, decoded.trailer, FeatureLevel::LATEST);
        assert_eq!(encoded.bytes, decoded.bytes);
    }
    if parts.status != StatusCode::SERVICE_UNAVAILABLE {
        SERVER.set(Some(ManuallyDrop::new(server)));
    }
    Verdict::accepted_if(parts.status.is_success() || parts.status.is_redirection())
}

/// Checks that an error has problem details, or is an S3 error document for a request to `/v1/s3`.
/// Such a request also receives problem details if it is rejected before it reaches the S3 API.
fn check_error(parts: &Parts, body: &[u8], is_s3: bool) {
    let content_type = parts.headers.get(header::CONTENT_TYPE).map(HeaderValue::as_bytes);
    if is_s3 && content_type == Some(b"application/xml") {
        let document = std::str::from_utf8(body).expect("S3 errors are UTF-8");
        assert!(document.contains("<Error><Code>"), "{document}");
        return;
    }
    assert!(
        content_type == Some(b"application/problem+json"),
        "{}",
        parts.status
    );
    let problem: serde_json::Value = serde_json::from_slice(body).expect("problem details are valid JSON");
    assert_eq!(problem["status"], parts.status.as_u16());
}

/// Upper bound on the memory used by a node and its OpenAPI document.
const NODE_BYTES_MAX: usize = 1024 * 1024;

/// Requests before the node is replaced. Large enough to amortize startup, and small enough to keep
/// listings short.
const REQUESTS_PER_NODE: usize = 100;

/// Initial data for every node: records of several types, and a register with two siblings.
const RECORDS: [&str; 8] = [
    "PUT /v1/data/shop/registers/k\n\nhello",
    "POST /v1/data/shop/counters/visits\n\n{\"add\":70000}",
    "POST /v1/data/shop/sets/team\n\n{\"add\":[\"a\",\"b/c\",\"é\",\"\\\"quoted\\\"\"]}",
    "POST /v1/data/shop/sets/k\n\n{\"add\":[\"m\"]}",
    "POST /v1/data/shop/maps/config\n\n{\"set\":{\"theme\":{\"n\": 1.10}}}",
    "PUT /v1/data/siblings\n\n{\"conflict_policy\":\"siblings\",\"force\":true}",
    "PUT /v1/data/siblings/registers/siblings\natoll-context: -\n\none",
    "PUT /v1/data/siblings/registers/siblings\natoll-context: -\n\nanother",
];

thread_local! {
    /// Never dropped at thread exit, when other thread-locals may already have been destroyed.
    static SERVER: Cell<Option<ManuallyDrop<Server>>> = const { Cell::new(None) };
}

/// A node and the number of requests that it has served.
struct Server {
    node: NodeCore,
    runtime: Runtime,
    requests: usize,
}

impl Server {
    fn start() -> Self {
        // Do not charge the node's startup to the first input's budget.
        input_expands_to(NODE_BYTES_MAX);
        // With a paused clock, requests that wait take no real time.
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build();
        let runtime = runtime.expect("building a runtime without I/O cannot fail");
        let node = runtime.block_on(async {
            let node = entry_points::node().await;
            for record in RECORDS {
                let request = parse_request(record.as_bytes()).unwrap();
                let (parts, body) = send(&node, request).await;
                assert!(parts.status.is_success(), "{record}: {}", body.escape_ascii());
            }
            node
        });
        Self {
            node,
            runtime,
            requests: 0,
        }
    }
}

async fn send(node: &NodeCore, request: Request<Body>) -> (Parts, Bytes) {
    let response = node.http_service().oneshot(request).await;
    let (parts, body) = response.expect("the HTTP service is infallible").into_parts();
    (
        parts,
        body.collect()
            .await
            .expect("the response body is complete")
            .to_bytes(),
    )
}

/// Parses `METHOD target`, header lines, an empty line and the body. Returns `None` for input that
/// the HTTP library would reject.
fn parse_request(input: &[u8]) -> Option<Request<Body>> {
    let (head, body) = match input.windows(2).position(|two| two == b"\n\n") {
        Some(end) => (&input[..end], &input[end + 2..]),
        None => (input, &[][..]),
    };
    let mut lines = head.split(|byte| *byte == b'\n');
    let first = lines.next()?;
    let space = first.iter().position(|byte| *byte == b' ')?;
    let mut request = Request::new(Body::empty());
    *request.method_mut() = Method::from_bytes(&first[..space]).ok()?;
    *request.uri_mut() = Uri::try_from(&first[space + 1..]).ok()?;
    for line in lines {
        let colon = line.iter().position(|byte| *byte == b':')?;
        let name = HeaderName::from_bytes(&line[..colon]).ok()?;
        let value = HeaderValue::from_bytes(line[colon + 1..].trim_ascii()).ok()?;
        request.headers_mut().append(name, value);
    }
    let body = body.to_vec();
    *request.body_mut() = if request.headers().contains_key(header::TRANSFER_ENCODING) {
        // Stream the body in small chunks, as the network might deliver it.
        let pieces: Vec<_> = body
            .chunks(7)
            .map(|piece| Ok::<_, std::io::Error>(Bytes::copy_from_slice(piece)))
            .collect();
        Body::from_stream(futures_util::stream::iter(pieces))
    } else {
        Body::from(body)
    };
    Some(request)
}
