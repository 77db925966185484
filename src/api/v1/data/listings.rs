//! Listings of the keys of one record type, optionally with their values.

use atoll_coordinator::request::response::Response;
use atoll_core::model::records::RecordType;
use atoll_core::model::request::{Query, RecordListing, Request};
use atoll_core::model::results::QueryResult;
use atoll_core::model::security::policy::Permission;
use serde::Serialize;
use utoipa::ToSchema;

use crate::endpoints::{Endpoint, EngineChoice, Handler, KEYS, Verb, json};
use crate::http_request::HttpRequest;
use crate::problem::{HttpResult, Problem};
use crate::responses;
use crate::reveals::{Reveals, Viewer};
use crate::state::DataApi;
use crate::v1::data::response::ReadContext;
use crate::v1::data::values::RecordValue;

/// A page of keys of one type.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Keys {
    /// The records, in byte order of their keys.
    keys: Vec<ListedRecord>,
    /// Cursor to pass as `after` for the next page; null on the last page.
    next: Option<String>,
}

/// A record in a listing. Without `values=true`, it has only the `content_type` and `version` of a
/// register, which describe the highest of its siblings.
#[derive(Debug, Serialize, ToSchema)]
struct ListedRecord {
    /// The record key.
    key: String,
    /// Value size in bytes for a register, or the number of members or fields of a collection; 0
    /// for other types.
    size: u64,
    #[serde(flatten)]
    value: RecordValue,
}

/// Creates the endpoint that lists the keys of a record type.
pub(super) const fn keys_endpoint(path: &'static str, record_type: RecordType) -> Endpoint {
    let handler = Handler::Read(record_type, render);
    Endpoint::new(
        Verb::Get,
        path,
        "Lists the keys of this record type, in byte order.",
        handler,
        Reveals::Names,
        EngineChoice::Namespace,
    )
    .query(KEYS)
    .responses(200, "A page of keys", json::<Keys>())
}

/// Parses the query parameters of a listing.
///
/// # Errors
/// Returns 400 if a parameter is invalid.
pub(super) fn parse(http: &HttpRequest<'_>, record_type: RecordType) -> Result<Query, Problem> {
    let namespace = http.namespace()?.clone();
    let prefix = http.query.key_text("prefix")?.unwrap_or_default().to_owned();
    let range = http.query.name_range()?;
    let includes_rows = http.query.flag("values")?;
    if includes_rows && record_type.has_parts() {
        return Err(Problem::invalid(format!(
            "a {} can be too large for a listing: omit values, and read each key separately",
            record_type.name()
        )));
    }
    // Nodes of earlier releases have only this query.
    if range.is_plain_page() && !includes_rows {
        let page = range.page;
        return Ok(Query::Keys {
            namespace,
            record_type,
            prefix,
            page,
        });
    }
    Ok(Query::Records(Box::new(RecordListing {
        namespace,
        record_type,
        prefix,
        range,
        includes_rows,
    })))
}

/// Checks that the caller may read every value in a listing. Does nothing for other responses.
///
/// # Errors
/// Returns 403 if a policy withholds a value.
pub(super) fn authorize_values(
    api: &DataApi,
    http: &HttpRequest<'_>,
    request: &Request,
    response: &Response,
) -> Result<(), Problem> {
    // Every role that can list can also read, so only a policy can forbid reading.
    let (Some(_), Ok(output)) = (http.context, &response.result) else {
        return Ok(());
    };
    let QueryResult::Records(page) = &output.value else {
        return Ok(());
    };
    let viewer = Viewer::new(&api.authorizer, http);
    for (listed, _) in page.records.iter().filter(|(_, row)| row.is_some()) {
        viewer.require(Permission::GetRecord, &request.namespace, Some(&listed.key))?;
    }
    Ok(())
}

fn render(read: &ReadContext<'_>, result: QueryResult) -> HttpResult {
    let page = result.into_records()?;
    let mut keys = Vec::with_capacity(page.records.len());
    for (index, (listed, row)) in page.records.into_iter().enumerate() {
        let mut value = RecordValue::default();
        if let Some(row) = row {
            value = RecordValue::new(read, index, &row);
            if !value.exists() {
                continue;
            }
        }
        value.content_type = value.content_type.or(listed.content_type);
        value.version = listed.version.map(|version| version.to_string());
        keys.push(ListedRecord {
            key: listed.key,
            size: listed.size,
            value,
        });
    }
    Ok(responses::json(&Keys {
        keys,
        next: page.next,
    }))
}
