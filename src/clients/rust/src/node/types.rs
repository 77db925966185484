//! Request and response types of [`NodeClient`](super::NodeClient).

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::{BufferedResponse, ClientError, RequestPath, escape};
use crate::{NameRange, ScoreRange};

/// The types of records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
pub enum RecordKind {
    /// Raw bytes.
    #[cfg_attr(feature = "clap", value(name = "register", alias = "registers"))]
    Registers,
    /// Numbers.
    #[cfg_attr(feature = "clap", value(name = "counter", alias = "counters"))]
    Counters,
    /// Sets of strings.
    #[cfg_attr(feature = "clap", value(name = "set", alias = "sets"))]
    Sets,
    /// Maps with JSON values.
    #[cfg_attr(feature = "clap", value(name = "map", alias = "maps"))]
    Maps,
    /// Strings that are ordered by a score.
    #[cfg_attr(feature = "clap", value(name = "sorted-set", aliases = ["sorted-sets", "sorted_set"]))]
    SortedSets,
    /// Boolean flags.
    #[cfg_attr(feature = "clap", value(name = "flag", alias = "flags"))]
    Flags,
    /// Numbers that never drop below a floor.
    #[cfg_attr(feature = "clap", value(name = "bounded-counter", aliases = ["bounded-counters", "bounded_counter"]))]
    BoundedCounters,
}

impl RecordKind {
    /// Returns the plural name used in URL paths.
    pub fn plural(self) -> &'static str {
        match self {
            Self::Registers => "registers",
            Self::Counters => "counters",
            Self::Sets => "sets",
            Self::Maps => "maps",
            Self::SortedSets => "sorted_sets",
            Self::Flags => "flags",
            Self::BoundedCounters => "bounded_counters",
        }
    }

    /// Returns whether records of this type consist of members or fields.
    pub fn is_collection(self) -> bool {
        matches!(self, Self::Sets | Self::Maps | Self::SortedSets)
    }

    /// Returns the name for a part of a collection: `field` for a map, and otherwise `member`.
    pub fn part_name(self) -> &'static str {
        if self == Self::Maps { "field" } else { "member" }
    }

    /// Returns the name used in JSON bodies.
    pub fn singular(self) -> &'static str {
        self.plural().trim_end_matches('s')
    }
}

/// The namespace and key of a record, without its type.
#[derive(Debug, Clone, Copy)]
pub struct RecordName<'a> {
    pub namespace: &'a str,
    pub key: &'a str,
}

impl RecordName<'_> {
    pub(crate) fn path(&self, kind: RecordKind) -> Result<RequestPath, ClientError> {
        Ok(collection(self.namespace, kind)?.segment(self.key)?)
    }

    pub(crate) fn describe(&self, action: &str, kind: RecordKind) -> String {
        format!(
            "{action} {} \"{}\" of {}",
            kind.singular(),
            escape(self.key),
            self.namespace
        )
    }
}

/// Options for writing a register.
#[derive(Debug, Clone, Default)]
pub struct PutOptions<'a> {
    /// Content type to store with the value and return on reads.
    pub content_type: Option<&'a str>,
    /// Number of seconds until the value expires.
    pub ttl_seconds: Option<u64>,
    /// Causal context from an earlier read. It identifies the versions that this write replaces.
    pub context: Option<&'a str>,
}

/// Metadata from response headers, such as the version and session token, for use in later
/// requests.
#[derive(Debug, Serialize)]
pub struct Receipt {
    /// The version written.
    pub version: Option<String>,
    /// Session token that guarantees that a later request sees at least this version.
    pub session: Option<String>,
    /// The register's causal context, if the namespace keeps siblings.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub context: Option<String>,
    /// The partition's leader, if the region has several nodes.
    #[serde(skip)]
    pub leader: Option<String>,
    /// The region that executed the request.
    #[serde(skip)]
    pub region: Option<String>,
}

impl From<&BufferedResponse> for Receipt {
    fn from(response: &BufferedResponse) -> Self {
        Self {
            version: response.header("atoll-version"),
            session: response.header("atoll-session"),
            context: response.header("atoll-context"),
            leader: response.header("atoll-leader"),
            region: response.header("atoll-region"),
        }
    }
}

/// The current value of a register, with its metadata.
#[derive(Debug)]
pub struct RegisterValue {
    /// The merge handler, if it computed the value from several siblings.
    pub merged_by: Option<String>,
    pub bytes: Bytes,
    pub content_type: Option<String>,
    /// Expiration time (RFC 3339).
    pub expires_at: Option<String>,
    /// Version and session token.
    pub receipt: Receipt,
}

/// The result of reading a register.
#[derive(Debug)]
pub enum RegisterResponse {
    /// The register has a single version.
    Value(RegisterValue),
    /// The register has several concurrent versions. Each is kept as the JSON that the node
    /// returned.
    Siblings(Siblings),
}

/// Concurrent versions of a register.
#[derive(Debug, Serialize, Deserialize)]
pub struct Siblings {
    /// Causal context. A write that passes it replaces exactly these versions.
    pub context: String,
    pub siblings: Vec<serde_json::Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub merge_error: Option<MergeError>,
}

/// The failure of a namespace's merge handler.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct MergeError {
    /// A stable code, such as `out_of_fuel`.
    pub reason: String,
    pub detail: String,
}

/// Filter and pagination parameters of a listing.
#[derive(Debug, Clone, Copy, Default)]
pub struct PageQuery<'a> {
    /// Only return names with this prefix.
    pub prefix: Option<&'a str>,
    /// Continue after this name or cursor, in the direction of the listing.
    pub after: Option<&'a str>,
    /// Maximum number of results.
    pub limit: usize,
    /// Bounds and direction for keys, set members and map fields.
    pub names: NameRange<'a>,
    /// Bounds and direction for the members of a sorted set.
    pub scores: ScoreRange,
    /// Order a sorted set by member, so that paging misses no member whose score changes.
    pub by_member: bool,
    /// Include the value of each key. Not available for collections.
    pub values: bool,
}

impl PageQuery<'_> {
    /// Appends the parameters to `path`.
    pub fn apply(&self, path: RequestPath) -> RequestPath {
        let path = self.scores.apply(self.names.apply(path));
        path.query_optional("prefix", self.prefix)
            .query_flag("values", self.values)
            .query_flag("by_member", self.by_member)
            .query_optional("after", self.after)
            .query("limit", &self.limit.to_string())
    }
}

/// A page of keys.
#[derive(Debug, Deserialize)]
pub struct KeysPage {
    /// The entries as raw JSON.
    pub keys: Vec<Box<RawValue>>,
    /// Cursor for the next page.
    pub next: Option<String>,
}

/// Returns the URL path for all records of one type in a namespace, such as
/// `/v1/data/shop/counters`.
pub(crate) fn collection(namespace: &str, kind: RecordKind) -> Result<RequestPath, ClientError> {
    Ok(RequestPath::new("/v1/data")
        .segment(namespace)?
        .segment(kind.plural())?)
}
