//! Names and failures of the merge handlers in `custom:` conflict policies (decision 0080).

use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::model::ids::HandlerName;
use crate::model::limits;

/// A function that computes a register's value from its siblings.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum MergeHandler {
    BuiltIn(BuiltIn),
    /// A WebAssembly module that belongs to the namespace's tenant.
    Module(HandlerName),
}

/// A handler that is available in every namespace.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
pub enum BuiltIn {
    /// Merges JSON objects field by field.
    #[display("json-merge")]
    JsonMerge,
    #[display("max")]
    Max,
    #[display("min")]
    Min,
    /// Selects the JSON object with the highest value in a top-level field.
    #[display("max-field:{_0}")]
    MaxField(String),
}

impl BuiltIn {
    /// The names as shown in listings.
    pub const NAMES: [&str; 4] = ["json-merge", "max", "min", "max-field:FIELD"];
}

/// The text is not a valid handler name.
#[derive(Debug, thiserror::Error)]
#[error(
    "{0:?} is not a merge handler: use json-merge, max, min, max-field:FIELD with a field name of \
     visible ASCII characters, or a name from `atoll handler list`"
)]
pub struct InvalidHandler(String);

impl FromStr for MergeHandler {
    type Err = InvalidHandler;

    fn from_str(text: &str) -> Result<Self, InvalidHandler> {
        let is_field = |field: &str| {
            (1..=limits::MERGE_FIELD_BYTES_MAX).contains(&field.len())
                && field.bytes().all(|byte| byte.is_ascii_graphic())
        };
        Ok(match (text, text.strip_prefix("max-field:")) {
            ("json-merge", _) => Self::BuiltIn(BuiltIn::JsonMerge),
            ("max", _) => Self::BuiltIn(BuiltIn::Max),
            ("min", _) => Self::BuiltIn(BuiltIn::Min),
            (_, Some(field)) if is_field(field) => Self::BuiltIn(BuiltIn::MaxField(field.to_owned())),
            _ => Self::Module(text.parse().map_err(|_| InvalidHandler(text.to_owned()))?),
        })
    }
}

impl TryFrom<String> for MergeHandler {
    type Error = InvalidHandler;

    fn try_from(text: String) -> Result<Self, InvalidHandler> {
        text.parse()
    }
}

impl From<MergeHandler> for String {
    fn from(handler: MergeHandler) -> Self {
        handler.to_string()
    }
}

/// The cause of a failed merge. The names appear in responses and as metric labels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::VariantArray, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum MergeFailure {
    MissingHandler,
    InvalidModule,
    InvalidInput,
    InvalidOutput,
    OutOfFuel,
    OutOfMemory,
    Trap,
}

impl MergeFailure {
    /// Creates an error with this cause.
    pub fn because(self, detail: impl Into<String>) -> MergeError {
        MergeError {
            reason: self,
            detail: detail.into(),
        }
    }
}

/// A failed merge. The siblings are unaffected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{detail}")]
pub struct MergeError {
    pub reason: MergeFailure,
    detail: String,
}
