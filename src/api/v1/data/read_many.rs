//! Reads of many records in one request. The records can be in any partitions, and records that
//! share a hash tag are read atomically.

use atoll_core::model::ids::{Key, SubKey};
use atoll_core::model::limits;
use atoll_core::model::records::RecordType;
use atoll_core::model::records::rows::Row;
use atoll_core::model::request::RowName;
use atoll_core::model::results::QueryResult;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::endpoints::{Endpoint, EngineChoice, Handler, Verb, json};
use crate::http_request::HttpRequest;
use crate::problem::{HttpResult, Problem};
use crate::reveals::Reveals;
use crate::v1::data::response::ReadContext;
use crate::v1::data::values::RecordValue;
use crate::{body, responses};

pub(super) const ENDPOINTS: &[Endpoint] = &[Endpoint::new(
    Verb::Post,
    "/v1/data/{namespace}/read",
    "Reads up to 1000 records, members or fields.\n\nThe keys need not share a `{tag}`, but keys \
     that do are read atomically. The values may total at most 16 MiB.",
    Handler::ReadMany,
    Reveals::Addressed,
    EngineChoice::Namespace,
)
.request_body("the body", limits::BATCH_BODY_BYTES_MAX, json::<ReadRequest>())
.responses(200, "The value of each record", json::<ReadResponse>())];

/// The records to read.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ReadRequest {
    /// 1 to 1000 records.
    records: Vec<RequestedRecord>,
}

/// A record, or one member or field of a collection.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct RequestedRecord {
    /// The type of the record.
    #[schema(example = "register")]
    r#type: String,
    /// The record key.
    key: String,
    /// The member. Required for a set or sorted set.
    member: Option<String>,
    /// The field. Required for a map.
    field: Option<String>,
}

/// The response to a read of many records.
#[derive(Debug, Serialize, ToSchema)]
struct ReadResponse {
    /// One result per requested record, in request order.
    results: Vec<ReadResult>,
}

/// The state of one requested record.
#[derive(Debug, Serialize, ToSchema)]
struct ReadResult {
    /// Whether the record, member or field exists. A missing counter has the value 0.
    found: bool,
    #[serde(flatten)]
    value: RecordValue,
}

/// Parses the rows that the body names.
///
/// # Errors
/// Returns 400 with the index of an invalid record, or if there are too many records.
pub(super) fn parse(http: &HttpRequest<'_>) -> Result<Vec<RowName>, Problem> {
    let ReadRequest { records } = body::parse_object(http.body)?;
    if !(1..=limits::RECORDS_PER_READ_MAX).contains(&records.len()) {
        return Err(Problem::invalid(format!(
            "the request names {} records: name 1 to {} per request",
            records.len(),
            limits::RECORDS_PER_READ_MAX
        )));
    }
    let rows = records.iter().enumerate().map(|(position, record)| {
        parse_record(record)
            .map_err(|reason| Problem::invalid(format!("in the body, records[{position}]: {reason}")))
    });
    rows.collect()
}

fn parse_record(record: &RequestedRecord) -> Result<RowName, String> {
    let mut types = RecordType::ALL
        .into_iter()
        .filter(|record_type| !record_type.has_chunks());
    let names = types.clone().map(RecordType::name);
    let Some(record_type) = types.find(|record_type| record_type.name() == record.r#type) else {
        let names = Vec::from_iter(names).join(", ");
        return Err(format!("type is {:?}: use one of {names}", record.r#type));
    };
    let key = Key::new(&record.key).map_err(|error| error.to_string())?;
    let part = parse_part(record_type, record.member.as_deref(), record.field.as_deref())?;
    if let (Some(part_name), None) = (record_type.part_name(), &part) {
        return Err(format!(
            "{part_name} is missing: name one {part_name}, or read the whole {} with GET",
            record_type.name()
        ));
    }
    Ok(RowName {
        record_type,
        key,
        part,
    })
}

/// Parses the `member` or `field` that addresses part of a record, if either is given.
pub(super) fn parse_part(
    record_type: RecordType,
    member: Option<&str>,
    field: Option<&str>,
) -> Result<Option<SubKey>, String> {
    let mut part = None;
    for (name, text) in [("member", member), ("field", field)] {
        let Some(text) = text else { continue };
        if record_type.part_name() != Some(name) {
            return Err(format!("a {} has no {name}s: omit {name}", record_type.name()));
        }
        part = Some(SubKey::new(text).map_err(|error| error.to_string())?);
    }
    Ok(part)
}

pub(super) fn render(read: &ReadContext<'_>, result: QueryResult) -> HttpResult {
    let rows: Option<Vec<Row>> = result.into_rows()?.into_iter().collect();
    let rows = rows.ok_or_else(Problem::internal)?;
    // Each node checks only the rows that it holds.
    let bytes: usize = rows.iter().map(Row::stored_bytes).sum();
    if bytes > limits::LISTING_BYTES_MAX && rows.len() > 1 {
        return Err(Problem::invalid(format!(
            "the requested records hold more than {} bytes: read fewer records per request",
            limits::LISTING_BYTES_MAX
        )));
    }
    let results = rows.iter().enumerate().map(|(index, row)| {
        let value = RecordValue::new(read, index, row);
        let found = value.exists();
        ReadResult { found, value }
    });
    Ok(responses::json(&ReadResponse {
        results: results.collect(),
    }))
}
