//! Request fingerprints, which distinguish a retry from a different request with the same
//! `Idempotency-Key`.

use std::borrow::Cow;

use atoll_coordinator::consistency::Retry;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::RegionId;
use atoll_core::model::limits;
use atoll_core::model::records::idempotency::{Fingerprint, Idempotency, IdempotencyKey, IdempotencyScope};
use atoll_core::model::request::Request;
use atoll_runtime::admission::{Admission, Scratch};
use axum::http::HeaderValue;
use tokio::time::Instant;

use crate::headers::ATOLL_CONTEXT;
use crate::http_request::HttpRequest;
use crate::parsing::ParsedSize;
use crate::path;
use crate::problem::Problem;
use crate::state::DataApi;
use crate::v1::data::preconditions::ReadConditions;
use crate::v1::data::registers;

/// Returns the data needed to recognize a retry of this request: the idempotency key, scoped to the
/// namespace, and a fingerprint of the request.
pub(super) fn request_idempotency(
    key: &IdempotencyKey,
    http: &HttpRequest<'_>,
    conditions: &ReadConditions,
) -> Result<Idempotency, Problem> {
    Ok(Idempotency {
        scope: IdempotencyScope {
            namespace: http.namespace()?.clone(),
            key: key.clone(),
        },
        fingerprint: request_fingerprint(http, conditions)?,
        pin_to: None,
    })
}

/// Derives an implicit key from `Atoll-Invocation-Id`, if every node supports such keys.
pub(super) fn invocation_idempotency(
    api: &DataApi,
    http: &HttpRequest<'_>,
    conditions: &ReadConditions,
) -> Result<Option<Idempotency>, Problem> {
    let levels = &api.peers.levels;
    let id = http.headers.get("atoll-invocation-id");
    let Some(id) = id.filter(|_| levels.active() >= FeatureLevel::V3) else {
        return Ok(None);
    };
    let request = request_fingerprint(http, conditions)?;
    // Including the caller prevents other clients from testing guesses about the request.
    let caller = http.caller.principal.username().unwrap_or_default();
    let invocation = Fingerprint::from_parts(&[id.as_bytes(), caller.as_bytes(), &request.0]);
    Ok(Some(Idempotency {
        scope: IdempotencyScope {
            namespace: http.namespace()?.clone(),
            key: IdempotencyKey::implicit(invocation),
        },
        // The key already covers the request, and a constant compresses well in a bulk load.
        fingerprint: Fingerprint([0; 32]),
        pin_to: None,
    }))
}

/// Hashes the canonical form of a request, because a client, library or proxy may encode a retry
/// differently from the original.
fn request_fingerprint(http: &HttpRequest<'_>, conditions: &ReadConditions) -> Result<Fingerprint, Problem> {
    let mut parts: Vec<Cow<'_, [u8]>> = vec![http.verb.name().as_bytes().into()];
    for segment in http.path.split('/') {
        parts.push(
            path::decode_segment("name", segment)?
                .into_owned()
                .into_bytes()
                .into(),
        );
    }
    for (name, value) in http.query.sorted() {
        parts.extend([name.as_bytes().into(), value.as_bytes().into()]);
    }
    parts.extend(conditions.to_canonical().map(|tags| tags.into_bytes().into()));
    let context = http
        .headers
        .get(&ATOLL_CONTEXT)
        .map_or(&b""[..], HeaderValue::as_bytes);
    parts.push(context.into());
    if http.endpoint.is_register() {
        parts.push(registers::content_type(http.headers)?.into_bytes().into());
        parts.push(http.body.as_ref().into());
    } else {
        let tree_bytes = ParsedSize::of_json(http.body).total();
        if tree_bytes > limits::PARSED_BYTES_MAX {
            // The body is valid but too complex to canonicalize, so a retry must repeat its bytes.
            parts.push(http.body.as_ref().into());
        } else {
            let scratch = http
                .admission
                .map(|admission| Scratch::for_request(admission, tree_bytes));
            let _scratch = scratch.transpose()?;
            parts.push(canonical_json(http.body));
        }
    }
    let parts: Vec<&[u8]> = parts.iter().map(AsRef::as_ref).collect();
    Ok(Fingerprint::from_parts(&parts))
}

/// Handles `Atoll-Retry`, whose value `earlier` is the region that received an earlier attempt.
pub(super) async fn prepare_retry(
    api: &DataApi,
    request: &mut Request,
    earlier: &HeaderValue,
    admission: &Admission,
) -> Result<(), Problem> {
    let earlier = earlier
        .to_str()
        .ok()
        .and_then(|name| name.parse::<RegionId>().ok());
    if earlier.is_none() {
        return Err(Problem::invalid(
            "the header Atoll-Retry is invalid: name the region that received the first attempt",
        ));
    }
    let started_at = Instant::now();
    let retry = Retry {
        executor: &api.executor,
        admission,
        namespace: &request.namespace,
    };
    let key = request.partition_key().map(|(_, key)| key);
    retry.prepare(request, earlier, retry.catch_up(key)).await?;
    // An unreachable region must not use up all of a short timeout.
    *request = request.after(started_at.elapsed().min(request.timeout / 2));
    Ok(())
}

/// Canonicalizes JSON by removing whitespace and sorting object keys. Many libraries do not
/// serialize keys in a stable order. Returns the text unchanged if it is invalid or if parsing
/// could round a number.
fn canonical_json(text: &[u8]) -> Cow<'_, [u8]> {
    match serde_json::from_slice::<serde_json::Value>(text) {
        Ok(value) if !has_rounded_number(text) => value.to_string().into_bytes().into(),
        // The body is empty or invalid, or `serde_json::Value` cannot represent it exactly.
        _ => text.into(),
    }
}

/// Returns whether `serde_json` may round a number when it parses `json`. Rounding could give
/// different requests the same fingerprint. Parsing is exact for 64-bit integers and for other
/// numbers of up to 15 digits.
fn has_rounded_number(json: &[u8]) -> bool {
    let mut in_string = false;
    let mut is_escaped = false;
    let mut numbers = json.split(|byte| {
        let in_number = !in_string && matches!(byte, b'0'..=b'9' | b'-' | b'+' | b'.' | b'e' | b'E');
        in_string ^= *byte == b'"' && !is_escaped;
        is_escaped = *byte == b'\\' && !is_escaped;
        !in_number
    });
    numbers.any(|number| {
        let is_long = number.len() > f64::DIGITS as usize;
        is_long && serde_json::from_slice::<serde_json::Number>(number).is_ok_and(|number| number.is_f64())
    })
}
