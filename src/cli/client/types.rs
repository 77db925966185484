//! Request and response types for [`super::data`].

use bytes::Bytes;
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::{BufferedResponse, ClientError, RequestPath};
use crate::cli::text;
use crate::model::ids::{Key, Namespace};

/// The types of records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum RecordKind {
    /// Raw bytes.
    Registers,
    /// Numbers.
    Counters,
    /// Sets of strings.
    Sets,
    /// Maps with JSON values.
    Maps,
    /// Boolean flags.
    Flags,
}

impl RecordKind {
    /// Returns the plural name used in URL paths.
    pub(crate) fn plural(self) -> String {
        let name = self.to_possible_value().expect("no type is hidden");
        name.get_name().to_owned()
    }
}

/// The namespace and key of a record, without its type.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RecordName<'a> {
    pub(crate) namespace: &'a Namespace,
    pub(crate) key: &'a Key,
}

impl RecordName<'_> {
    pub(super) fn path(&self, kind: RecordKind) -> Result<RequestPath, ClientError> {
        Ok(collection(self.namespace, kind)?.segment(self.key.as_str())?)
    }

    pub(super) fn describe(&self, action: &str, kind: RecordKind) -> String {
        format!(
            "{action} {} \"{}\" of {}",
            kind.plural().trim_end_matches('s'),
            text::escape(self.key.as_str()),
            self.namespace
        )
    }
}

/// Options for writing a register.
#[derive(Debug, Clone, Default)]
pub(crate) struct PutOptions<'a> {
    /// Content type to store with the value and return on reads.
    pub(crate) content_type: Option<&'a str>,
    /// Number of seconds until the value expires.
    pub(crate) ttl_seconds: Option<u64>,
    /// Causal context from an earlier read. It identifies the versions that this write replaces.
    pub(crate) context: Option<&'a str>,
}

/// Metadata from response headers, such as the version and session token, for use in later
/// requests.
#[derive(Debug, Serialize)]
pub(crate) struct Receipt {
    /// The version written.
    pub(crate) version: Option<String>,
    /// Session token that guarantees that a later request sees at least this version.
    pub(crate) session: Option<String>,
    /// The register's causal context, if the namespace keeps siblings.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) context: Option<String>,
    /// The partition's leader, if the region has several nodes.
    #[serde(skip)]
    pub(crate) leader: Option<String>,
}

impl From<&BufferedResponse> for Receipt {
    fn from(response: &BufferedResponse) -> Self {
        Self {
            version: response.header("atoll-version"),
            session: response.header("atoll-session"),
            context: response.header("atoll-context"),
            leader: response.header("atoll-leader"),
        }
    }
}

/// The current value of a register, with its metadata.
#[derive(Debug)]
pub(crate) struct RegisterValue {
    pub(crate) bytes: Bytes,
    pub(crate) content_type: Option<String>,
    /// Expiration time (RFC 3339).
    pub(crate) expires_at: Option<String>,
    /// Version and session token.
    pub(crate) receipt: Receipt,
}

/// The result of reading a register.
#[derive(Debug)]
pub(crate) enum RegisterResponse {
    /// The register has a single version.
    Value(RegisterValue),
    /// The register has several concurrent versions. Each is kept as the JSON that the node
    /// returned.
    Siblings(Siblings),
}

/// Concurrent versions of a register.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Siblings {
    /// Causal context. A write that passes it with `--context` replaces exactly these versions.
    pub(crate) context: String,
    pub(crate) siblings: Vec<serde_json::Value>,
}

/// Filter and pagination parameters of a listing.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PageQuery<'a> {
    /// Only return names with this prefix.
    pub(crate) prefix: Option<&'a str>,
    /// Only return names that sort after this one.
    pub(crate) after: Option<&'a str>,
    /// Maximum number of results.
    pub(crate) limit: usize,
}

impl PageQuery<'_> {
    pub(super) fn apply(&self, path: RequestPath) -> RequestPath {
        path.query_optional("prefix", self.prefix)
            .query_optional("after", self.after)
            .query("limit", &self.limit.to_string())
    }
}

/// A page of keys.
#[derive(Debug, Deserialize)]
pub(crate) struct KeysPage {
    /// The entries as raw JSON.
    pub(crate) keys: Vec<Box<RawValue>>,
    /// Cursor for the next page.
    pub(crate) next: Option<String>,
}

#[derive(Deserialize)]
pub(super) struct Namespaces {
    pub(super) usage: Vec<NamespaceUse>,
    pub(super) s3: Option<String>,
}

/// Usage and quota of a namespace.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct NamespaceUse {
    pub(crate) namespace: String,
    pub(crate) used_records: u64,
    pub(crate) used_bytes: u64,
    pub(crate) overhead_bytes: Option<u64>,
    pub(crate) quota_records: Option<u64>,
    pub(crate) quota_bytes: Option<u64>,
}

/// Returns the URL path for all records of one type in a namespace, such as
/// `/v1/data/shop/counters`.
pub(super) fn collection(namespace: &Namespace, kind: RecordKind) -> Result<RequestPath, ClientError> {
    Ok(RequestPath::new("/v1/data")
        .segment(namespace.as_str())?
        .segment(&kind.plural())?)
}
