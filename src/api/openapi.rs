//! Generates the OpenAPI document from the endpoint table and the shared parameters, headers and
//! errors defined here.

use std::sync::LazyLock;

use atoll_core::model::records::RecordType;
use atoll_core::model::security::Resource;
use bytes::Bytes;
use serde_json::{Map, Value, json};

use crate::endpoints::Parameter::{Choice, Number, Text};
use crate::endpoints::{BodyContentType, Endpoint, Handler, Parameter, Schemas, Verb, reference};
use crate::problem::{Code, PROBLEM_MEDIA_TYPE, ProblemSchema};
use crate::relay::is_relayable;
use crate::routes;

/// The serialized OpenAPI document, shared by all nodes in the process.
pub(crate) static DOCUMENT: LazyLock<Bytes> = LazyLock::new(|| Bytes::from(document().to_string()));

fn document() -> Value {
    let mut paths = Map::new();
    let mut schemas = Schemas::new();
    for endpoint in routes::all() {
        let operations = paths.entry(endpoint.path).or_insert_with(|| json!({}));
        operations[endpoint.verb.name().to_lowercase()] = operation(endpoint, &mut schemas);
        if endpoint.verb == Verb::Get && endpoint.has_entity_tag() {
            let without_body = |(status, description, _)| (status, description, BodyContentType::Empty);
            let head = Endpoint {
                verb: Verb::Head,
                responses: endpoint.responses.map(|response| response.map(without_body)),
                ..*endpoint
            };
            operations["head"] = operation(&head, &mut schemas);
        }
    }
    // Error responses use a hard-coded `$ref` to this schema.
    reference::<ProblemSchema>(&mut schemas);
    let schemas = schemas.into_iter().map(|(name, schema)| (name, json!(schema)));
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Atoll",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "An active-active, multi-region store. Every region accepts writes, and all \
                 regions converge. Every GET endpoint also supports HEAD, with the same headers. \
                 Errors are problem details (RFC 9457) with a stable `code`.",
        },
        "paths": paths,
        "components": {
            "schemas": schemas.collect::<Map<_, _>>(),
            "securitySchemes": {"key": {
                "type": "http",
                "scheme": "bearer",
                "description": "An access key in the form `ID.SECRET`, as printed by `atoll key create`. \
                    A JWT from a configured identity provider is also accepted. \
                     Not required if the node allows anonymous access. Each operation lists the \
                     required role; `cluster` means that the key must not belong to a tenant. \
                     Tenant keys refer to namespaces without the tenant prefix (`shop`). All \
                     other keys include the prefix (`acme/shop`, or `acme%2Fshop` in paths)",
            }},
        },
        "tags": [
            {"name": "data", "description": "Records of all types, and their namespaces"},
            {"name": "cluster", "description": "Cluster status and administration, as seen from this node"},
            {"name": "auth", "description": "Sign-in, sessions and presigned links"},
            {"name": "health", "description": "Probes, metrics and this document"},
        ],
    })
}

fn operation(endpoint: &Endpoint, schemas: &mut Schemas) -> Value {
    let section = endpoint.path.split('/').nth(2).unwrap_or_default();
    let tag = if ["auth", "data", "cluster"].contains(&section) {
        section
    } else if section == "topology" {
        "cluster"
    } else {
        "health"
    };
    let is_conditional_read = endpoint.has_entity_tag() && !endpoint.writes();
    let unchanged = is_conditional_read.then_some((304, "Not modified", BodyContentType::Empty));
    let mut responses = Map::new();
    for (status, description, content) in endpoint.responses.iter().flatten().chain(&unchanged) {
        let mut response = json!({"description": description, "headers": response_headers(endpoint)});
        if let Some(content) = content_of(*content, schemas) {
            response["content"] = content;
        }
        responses.insert(status.to_string(), response);
    }
    let access_errors = ACCESS_ERRORS
        .into_iter()
        .filter(|_| endpoint.required_role().is_some());
    for (code, description) in errors(endpoint).into_iter().chain(access_errors) {
        let status = code.status().as_str().to_owned();
        let response = responses.entry(status).or_insert_with(|| problem(code));
        let before = response["description"].as_str().unwrap_or_default();
        let separator = if before.is_empty() { "" } else { "; " };
        response["description"] = format!("{before}{separator}{description}").into();
    }
    let mut operation = json!({
        "operationId": operation_id(endpoint.verb, endpoint.path),
        "tags": [tag],
        "summary": endpoint.description.lines().next(),
        "description": endpoint.description,
        "parameters": parameters(endpoint),
        "responses": responses,
    });
    if let Some((role, resource)) = endpoint.required_role() {
        let mut needed = vec![role.name()];
        needed.extend((resource == Resource::Cluster).then_some("cluster"));
        operation["security"] = json!([{"key": needed}]);
    }
    if let Some(payload) = endpoint.payload {
        let limit = match payload.bytes_max >> 20 {
            0 => format!("At most {} KiB", payload.bytes_max >> 10),
            limit => format!("At most {limit} MiB"),
        };
        let content = content_of(payload.content, schemas);
        operation["requestBody"] = json!({"description": limit, "required": true, "content": content});
    }
    operation
}

/// Returns the operation ID for generated clients, such as `get_v1_data_namespace_registers_key`.
fn operation_id(verb: Verb, path: &str) -> String {
    let words = path.split(['/', '.', '{', '}']).filter(|word| !word.is_empty());
    let words: Vec<_> = std::iter::once(verb.name()).chain(words).collect();
    words.join("_").to_lowercase()
}

fn content_of(content: BodyContentType, schemas: &mut Schemas) -> Option<Value> {
    match content {
        BodyContentType::Empty => None,
        BodyContentType::Json(schema) => Some(json!({"application/json": {"schema": schema(schemas)}})),
        BodyContentType::Other(media_type) => Some(json!({media_type: {}})),
    }
}

const WRITE_PRECONDITIONS: &[Parameter] = &[
    Text(
        "If-Match",
        "Writes only if the resource has one of these entity tags or, with `*`, if it exists. \
         Otherwise returns 412",
    ),
    Text(
        "If-None-Match",
        "Writes only if the resource has none of these entity tags or, with `*`, if it does not \
         exist. Otherwise returns 412",
    ),
];

const READ_PRECONDITIONS: &[Parameter] = &[
    Text(
        "If-Match",
        "Returns 412 unless the resource has one of these entity tags",
    ),
    Text(
        "If-None-Match",
        "Returns 304 if the resource has one of these entity tags",
    ),
];

/// Headers accepted by all data requests.
const DATA_HEADERS: &[Parameter] = &[
    Choice(
        "Atoll-Consistency",
        "The requested consistency level. Defaults to the namespace's level. `strong` requires a \
         home region",
        &["eventual", "local_quorum", "global_quorum", "strong"],
    ),
    Number(
        "Atoll-Timeout-Ms",
        "Time in milliseconds to wait for the outcome, for other regions, or for the region to \
         catch up with the session. Defaults to 5000; the maximum is 60000",
    ),
    Choice(
        "Atoll-Priority",
        "Requests with `low` priority are rejected first (503 `overloaded`) while the region is \
         not healthy",
        &["low", "normal"],
    ),
    Text(
        "Atoll-Session",
        "Session token from the `Atoll-Session` header of an earlier response. May be repeated",
    ),
    Text(
        "Atoll-Session-Fallback",
        "With `forward`, a region that has not caught up with the session forwards the request \
         to another region",
    ),
    Number(
        "Atoll-Max-Staleness-Ms",
        "Maximum staleness of a read, in milliseconds. The read waits until the bound is met, or \
         fails with 503",
    ),
    Text(
        "Atoll-Expect-Region",
        "Any other region that receives the request rejects it with 421. Makes retries through a \
         global name safe, because idempotency keys replicate asynchronously",
    ),
    Text(
        "traceparent",
        "The trace that the request is part of (W3C Trace Context). Invalid values are ignored",
    ),
];

const TARGET: &[Parameter] = &[Text(
    "Atoll-Target",
    "`REGION` or `REGION/NODE`. Executes the request there, with the caller's credentials. \
     Returns 404 if the target does not exist, and 503 if it is unreachable",
)];

const PLACEMENT: &[Parameter] = &[Text(
    "Atoll-Placement",
    "Applies the request to this placement instead of the global data. Changes to cluster-wide \
     state, such as access keys and regions, reject the header",
)];

const IDEMPOTENCY: &[Parameter] = &[
    Text(
        "Idempotency-Key",
        "A unique key of 1 to 128 bytes for this write. A retry in the same region within 24 hours \
     has no effect and returns the original outcome with `Idempotent-Replayed: true`. A different \
     request with the same key fails with 409",
    ),
    Text(
        "Atoll-Invocation-Id",
        "A unique ID for this record write, for bulk loads without `Idempotency-Key`. The outcome is \
     stored for 15 minutes, and is omitted if storage is scarce",
    ),
    Text(
        "Atoll-Retry",
        "The region that received an earlier attempt of this record write, if its outcome is unknown. \
     The node first fetches that outcome from the other regions",
    ),
];

fn parameters(endpoint: &Endpoint) -> Vec<Value> {
    let names = endpoint.path.split(['{', '}']).skip(1).step_by(2).map(|name| {
        let description = format!("The {name}, percent-encoded");
        json!({"name": name, "in": "path", "required": true, "description": description, "schema": {"type": "string"}})
    });
    let is_admitted = is_admitted(endpoint);
    let writes = endpoint.writes();
    let conditions = if writes {
        WRITE_PRECONDITIONS
    } else {
        READ_PRECONDITIONS
    };
    let others = [
        (ALWAYS, "query", endpoint.query),
        (ALWAYS, "header", endpoint.headers),
        (is_relayable(endpoint.path), "header", TARGET),
        (endpoint.engine.reads_placement_header(), "header", PLACEMENT),
        (endpoint.has_entity_tag(), "header", conditions),
        (is_admitted, "header", DATA_HEADERS),
        (is_admitted && writes, "header", IDEMPOTENCY),
    ];
    let others = others
        .into_iter()
        .filter(|(applies, ..)| *applies)
        .flat_map(|(_, location, parameters)| {
            parameters.iter().map(move |parameter| {
                let (name, description, schema) = match parameter {
                    Text(name, description) => (name, description, json!({"type": "string"})),
                    Number(name, description) => {
                        (name, description, json!({"type": "integer", "minimum": 1}))
                    }
                    Choice(name, description, choices) => {
                        (name, description, json!({"type": "string", "enum": choices}))
                    }
                };
                json!({"name": name, "in": location, "description": description, "schema": schema})
            })
        });
    names.chain(others).collect()
}

/// The condition of a table entry that applies to every endpoint.
const ALWAYS: bool = true;

fn is_admitted(endpoint: &Endpoint) -> bool {
    endpoint.path != "/v1/topology"
        && !matches!(
            endpoint.handler,
            Handler::Operators(..) | Handler::Admins(..) | Handler::Auth(..) | Handler::Probe(_)
        )
}

fn response_headers(endpoint: &Endpoint) -> Value {
    let mut headers = Map::new();
    let mut add = |applies: bool, name: &str, description: &str| {
        if applies {
            headers.insert(
                name.to_owned(),
                json!({"description": description, "schema": {"type": "string"}}),
            );
        }
    };
    let is_admitted = is_admitted(endpoint);
    let writes = endpoint.writes();
    let has_tag = endpoint.has_entity_tag();
    // Sessions do not cover namespace configuration.
    let is_record_request =
        is_admitted && !matches!(endpoint.handler, Handler::Namespaces(..) | Handler::Feeds(..));
    let is_key_change = writes && endpoint.path.starts_with("/v1/cluster/keys");
    add(ALWAYS, "Atoll-Region", "The region that served the request");
    add(
        is_admitted,
        "Atoll-Consistency",
        "The consistency level that was met",
    );
    add(
        is_record_request || is_key_change,
        "Atoll-Session",
        "Session token that covers the data read or written by this request",
    );
    add(
        is_record_request,
        "Atoll-Leader",
        "The node that leads the record's partition in the responding region. Sending requests \
         to that node saves a network hop. Absent from listings and in single-node regions",
    );
    add(
        is_record_request && !writes,
        "Atoll-Staleness-Ms",
        "Upper bound on the staleness of the data, in milliseconds. Absent until every region \
         has been reachable since startup",
    );
    add(
        has_tag && endpoint.verb != Verb::Delete,
        "ETag",
        "The entity tag, which changes with every write. Absent if the resource does not exist \
         or has siblings that the client has not read",
    );
    add(
        is_record_request && (writes || has_tag),
        "Atoll-Version",
        "The version of the last write, if any, or of the returned value. Opaque, and sortable as text",
    );
    add(
        has_tag && !writes,
        "Atoll-Expires-At",
        "The time at which the value expires (RFC 3339). Absent if the value has no TTL",
    );
    add(
        endpoint.is_register(),
        "Atoll-Context",
        "Unless the policy is `lww`: the causal context to send with the next write",
    );
    add(
        endpoint.is_register() && !writes,
        "Atoll-Merged-By",
        "The merge handler, if it computed the value from several siblings",
    );
    add(
        is_admitted && writes,
        "Idempotent-Replayed",
        "`true` if the response replays the original outcome for the idempotency key",
    );
    headers.into()
}

fn problem(code: Code) -> Value {
    let mut response = json!({
        "headers": {"Atoll-Region": {"description": "The region that served the request", "schema": {"type": "string"}}},
        "content": {PROBLEM_MEDIA_TYPE: {"schema": {"$ref": "#/components/schemas/Problem"}}},
    });
    let (name, description) = match code {
        Code::Unauthenticated => ("WWW-Authenticate", "The authentication scheme"),
        Code::Overloaded => (
            "Retry-After",
            "Seconds to wait before retrying, if the code is `overloaded`",
        ),
        Code::TooManyRequests => ("Retry-After", "Seconds to wait before retrying"),
        Code::PreconditionFailed => ("ETag", "The current entity tag"),
        _ => return response,
    };
    response["headers"][name] = json!({"description": description, "schema": {"type": "string"}});
    response
}

/// Authentication, authorization and rate limit errors.
const ACCESS_ERRORS: [(Code, &str); 3] = [
    (
        Code::Unauthenticated,
        "`unauthenticated`: the request requires a valid access key",
    ),
    (
        Code::Forbidden,
        "`forbidden`: the access key does not allow the request",
    ),
    (
        Code::TooManyRequests,
        "`too_many_requests`: the rate limit for the access key or for anonymous clients was \
         exceeded; nothing was changed",
    ),
];

/// Returns the errors that an endpoint can produce in addition to `ACCESS_ERRORS`.
fn errors(endpoint: &Endpoint) -> Vec<(Code, &'static str)> {
    let is_admitted = is_admitted(endpoint);
    let writes = endpoint.writes();
    let has_tag = endpoint.has_entity_tag();
    let has_body = (is_admitted && writes) || endpoint.payload.is_some();
    let is_batch = matches!(endpoint.handler, Handler::Batch);
    // A counter that was never written reads as 0.
    let can_be_absent = !matches!(endpoint.handler, Handler::Read(RecordType::Counter, _));
    let targets_cluster_item = endpoint.path.starts_with("/v1/cluster/") && endpoint.param_count > 0;
    let errors = [
        (
            ALWAYS,
            Code::Internal,
            "`internal`: the node failed; see its log for the cause",
        ),
        (
            endpoint.path.starts_with("/v1/"),
            Code::InvalidRequest,
            "`invalid_request`: the path, query, a header or the body is invalid; see `detail`",
        ),
        (
            endpoint.path.starts_with("/v1/"),
            Code::Overloaded,
            "`overloaded` (with `Retry-After`): nothing was changed; `unavailable`: a guarantee \
             cannot be met, see `detail`",
        ),
        (
            (has_tag && !writes && can_be_absent) || targets_cluster_item,
            Code::NotFound,
            "`not_found`: the resource does not exist",
        ),
        (
            has_tag || is_batch,
            Code::PreconditionFailed,
            "`precondition_failed`: `current_etag` contains the current entity tag",
        ),
        (
            is_admitted && writes,
            Code::Conflict,
            "`conflict`: the request conflicts with the stored state, or the idempotency key was \
             used for a different request",
        ),
        (
            endpoint.is_in_namespace(),
            Code::OutsidePlacement,
            "`outside_placement`: repeat the request at `Location`; nothing was changed",
        ),
        (
            is_admitted,
            Code::WrongRegion,
            "`wrong_region`: this is not the region in `Atoll-Expect-Region`; nothing was changed",
        ),
        (
            has_body,
            Code::TooLarge,
            "`too_large`: `limit_bytes` contains the limit",
        ),
        (
            has_body,
            Code::RequestTimeout,
            "`request_timeout`: the body took too long to arrive; nothing was changed",
        ),
        (
            is_admitted && writes,
            Code::Timeout,
            "`timeout`: the request timed out before its outcome was known; see `committed_locally`",
        ),
        (
            matches!(endpoint.handler, Handler::Write(..) | Handler::Batch) && endpoint.verb != Verb::Delete,
            Code::QuotaExceeded,
            "`quota_exceeded`: the namespace or its tenant has reached its quota, and this write \
             would increase usage; nothing was changed",
        ),
    ];
    let errors = errors.into_iter().filter(|(is_possible, ..)| *is_possible);
    errors.map(|(_, code, description)| (code, description)).collect()
}
