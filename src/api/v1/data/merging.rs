//! Applies a namespace's merge handler to the registers in the result of a read.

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

/// Returns whether a response comes from a namespace with a merge handler.
pub(super) fn has_handler(response: &Response) -> bool {
    let output = response.result.as_ref();
    output.is_ok_and(|output| output.policy == ConflictPolicy::Custom)
}

/// Merges the siblings of each register in a response. Returns one entry per row of the response.
pub(super) async fn merge_all(
    api: &DataApi,
    request: &Request,
    response: &Response,
    admission: &Admission,
) -> Result<Vec<Option<Merged>>, RequestError> {
    let rows: Vec<Option<&Row>> = match response.result.as_ref().map(|output| &output.value) {
        Ok(QueryResult::Row(row)) => vec![Some(row)],
        Ok(QueryResult::Rows(rows)) => rows.iter().map(Option::as_ref).collect(),
        Ok(QueryResult::Records(page)) => page.records.iter().map(|(_, row)| row.as_ref()).collect(),
        _ => Vec::new(),
    };
    let deadline = Instant::now() + request.timeout;
    let mut merged = Vec::with_capacity(rows.len());
    for row in rows {
        merged.push(match row {
            Some(Row::Register(row)) => merge(api, request, row, admission, deadline).await?,
            _ => None,
        });
    }
    Ok(merged)
}

/// Merges the visible siblings of `row`. Returns `None` if there is no conflict.
async fn merge(
    api: &DataApi,
    request: &Request,
    row: &RegisterRow,
    admission: &Admission,
    deadline: Instant,
) -> Result<Option<Merged>, RequestError> {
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
    Ok(Some(Merged { now, handler, result }))
}
