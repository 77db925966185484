//! Request and response types for [`super::data`].

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::{BufferedResponse, ClientError, RequestPath};
use crate::cli::records::RecordKind;
use crate::cli::text;
use crate::model::ids::{Key, Namespace};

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
    /// Stored with the value and returned on reads.
    pub(crate) content_type: Option<&'a str>,
    /// Number of seconds until the value expires.
    pub(crate) ttl_seconds: Option<u64>,
    /// The context of siblings that this write replaces.
    pub(crate) context: Option<&'a str>,
}

/// Response metadata that later requests can refer to.
#[derive(Debug, Serialize)]
pub(crate) struct Receipt {
    /// The version written.
    pub(crate) version: Option<String>,
    /// A session token that covers the version.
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

/// A register's visible value.
#[derive(Debug)]
pub(crate) struct RegisterValue {
    pub(crate) bytes: Bytes,
    pub(crate) content_type: Option<String>,
    /// Version and session token.
    pub(crate) receipt: Receipt,
}

/// The result of reading a register.
#[derive(Debug)]
pub(crate) enum RegisterResponse {
    /// One version.
    Value(RegisterValue),
    /// Several concurrent versions, as the node's JSON.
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

/// Returns the collection path for a record type.
pub(super) fn collection(namespace: &Namespace, kind: RecordKind) -> Result<RequestPath, ClientError> {
    Ok(RequestPath::new("/v1/data")
        .segment(namespace.as_str())?
        .segment(&kind.plural())?)
}
