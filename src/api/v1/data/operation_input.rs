//! The input from which each record type builds its write operations.

use atoll_core::model::ids::SubKey;
use atoll_core::model::records::{RecordType, Version};
use atoll_core::model::request::Operation;
use serde::Deserialize;
use serde::de::value::MapDeserializer;
use serde_json::value::RawValue;

use crate::http_request::HttpRequest;
use crate::problem::Problem;
use crate::v1::data::json_fields::JsonFields;
use crate::{body, parsing};

/// A function that builds a write operation from an HTTP request or a batch entry.
pub(crate) type BuildOperation = fn(&OperationInput<'_>) -> Result<Operation, Problem>;

/// The input for building an operation: a standalone request or a batch entry.
pub struct OperationInput<'a> {
    pub http: &'a HttpRequest<'a>,
    pub(super) record_type: RecordType,
    /// The batch entry, or `None` for a standalone request.
    pub entry: Option<&'a RawValue>,
    /// The versions of a register that the client has read.
    pub context: Option<Vec<Version>>,
    /// The set member or map field named in the URL path, if any.
    pub(super) part: Option<SubKey>,
}

impl<'a> OperationInput<'a> {
    /// Deserializes the request body, or the type-specific fields of the batch entry.
    ///
    /// # Errors
    /// Returns 400 if the JSON does not match `T`.
    pub fn json<T: Deserialize<'a>>(&self) -> Result<T, Problem> {
        match self.entry {
            None => body::parse_object(self.http.body),
            Some(entry) => parse_specific_fields(entry),
        }
    }

    /// Validates the input of an operation that takes no arguments.
    ///
    /// # Errors
    /// Returns 400 if a batch entry has type-specific fields.
    pub(crate) fn ensure_no_fields(&self) -> Result<(), Problem> {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Nothing {}

        if self.entry.is_some() {
            let Nothing {} = self.json()?;
        }
        Ok(())
    }

    /// Returns the set member or map field named in the URL path.
    ///
    /// # Errors
    /// Returns 500 if the path names neither. This cannot happen if the endpoint table is correct.
    pub fn part(&self) -> Result<SubKey, Problem> {
        self.part.clone().ok_or_else(Problem::internal)
    }
}

/// Names of the JSON fields that every batch operation accepts, as defined by `BatchOperation`.
const COMMON_FIELDS: [&str; 7] = [
    "type",
    "op",
    "key",
    "if_match",
    "if_none_match",
    "context",
    "ttl_seconds",
];

/// Deserializes the type-specific fields of a batch operation.
///
/// # Errors
/// Returns 400 if the fields do not match `T`.
fn parse_specific_fields<'a, T: Deserialize<'a>>(entry: &'a RawValue) -> Result<T, Problem> {
    let all: JsonFields<'a> = check_parsed(entry, serde_json::from_str(entry.get()))?;
    let specific = all
        .fields()
        .iter()
        .filter(|(name, _)| !COMMON_FIELDS.contains(&name.as_str()))
        .map(|(name, value)| (name.as_str(), *value));
    let specific: MapDeserializer<'a, _, serde_json::Error> = MapDeserializer::new(specific);
    check_parsed(entry, T::deserialize(specific))
}

pub(super) fn check_parsed<T>(entry: &RawValue, parsed: Result<T, serde_json::Error>) -> Result<T, Problem> {
    if entry.get().starts_with('[') {
        return Err(Problem::invalid("the operation must be an object, not an array"));
    }
    parsed.map_err(|error| {
        // Strip the line and column, which are relative to the operation rather than the body.
        let message = parsing::excerpt(&error);
        let message = message.split(" at line ").next().unwrap_or_default();
        Problem::invalid(format!("unexpected JSON: {message}"))
    })
}
