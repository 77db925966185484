//! Applies a namespace's merge handler to the result of a register read.

use atoll_client::admin::merge_handlers::HandlerFailure;
use atoll_coordinator::request::response::Response;
use atoll_core::model::RequestError;
use atoll_core::model::records::change::{ConflictPolicy, Content};
use atoll_core::model::records::rows::{RegisterRow, Row};
use atoll_core::model::request::Request;
use atoll_core::model::results::QueryResult;
use atoll_core::model::time::WallTime;
use atoll_runtime::admission::Admission;
use atoll_services::merge_handlers::describe_failure;
use axum::http::HeaderValue;
use bytes::Bytes;
use tokio::time::Instant;

use crate::state::DataApi;

/// The outcome of running a handler on the siblings that were visible at `now`.
pub(super) struct Merged {
    pub(super) now: WallTime,
    pub(super) handler: HeaderValue,
    pub(super) result: Result<Content, HandlerFailure>,
}

/// Returns the register in a response if its namespace has a merge handler.
pub(super) fn candidate(response: &Response) -> Option<&RegisterRow> {
    let output = response.result.as_ref().ok()?;
    match (output.policy, &output.value) {
        (ConflictPolicy::Custom, QueryResult::Row(Row::Register(row))) => Some(row),
        _ => None,
    }
}

/// Merges the visible siblings of `row`. Returns `None` if there is no conflict.
pub(super) async fn merge(
    api: &DataApi,
    request: &Request,
    row: &RegisterRow,
    admission: &Admission,
) -> Result<Option<Box<Merged>>, RequestError> {
    let now = api.clock.expiry_time();
    let siblings: Vec<&Content> = row.visible(now).map(|(_, content)| content).collect();
    let handler = api.namespaces.read(&request.namespace, |config| {
        config.merge_handler.as_deref().cloned()
    });
    let [newest, _, ..] = siblings.as_slice() else {
        return Ok(None);
    };
    // Another region can serve the read before this node has the policy, as during a resync. A client
    // that mistook the newest sibling for the merged value would overwrite the other siblings.
    let handler = handler.ok_or_else(|| {
        RequestError::unavailable(format!(
            "this node has not received the merge handler of namespace {}: try again, or use another region",
            request.namespace.unqualified_name()
        ))
    })?;
    let values: Vec<Bytes> = siblings
        .iter()
        .rev()
        .map(|content| content.payload.clone())
        .collect();
    let name = handler.to_string();
    let deadline = Instant::now() + request.timeout;
    let merging = api
        .merge_handlers
        .merge(request.namespace.tenant(), handler, values, admission, deadline);
    let result = match merging.await? {
        Ok(payload) => Ok(Content {
            content_type: newest.content_type.clone(),
            payload,
            // The register exists until its last sibling expires.
            expires_at: siblings
                .iter()
                .try_fold(now, |latest, content| Some(latest.max(content.expires_at?))),
        }),
        Err(error) => Err(HandlerFailure {
            detail: format!(
                "merge handler {name} failed, because {error}; all siblings are intact: fix the \
                 handler, or merge the siblings and write the result with their context"
            ),
            ..describe_failure(&error)
        }),
    };
    let handler = HeaderValue::try_from(name).expect("handler names are visible ASCII");
    Ok(Some(Box::new(Merged { now, handler, result })))
}
