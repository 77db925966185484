//! What the calls of [`super::data`] take and give: the JSON of the HTTP contract and names for its parts.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::{Answer, ClientError, RequestPath};
use crate::cli::records::RecordKind;
use crate::cli::text;
use crate::model::ids::{Key, Namespace};

/// Where a record is, without its type.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RecordName<'a> {
    /// The namespace.
    pub(crate) namespace: &'a Namespace,
    /// The key in it.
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

/// What goes with the bytes of a register.
#[derive(Debug, Clone, Default)]
pub(crate) struct PutOptions<'a> {
    /// Kept and given back with the bytes.
    pub(crate) content_type: Option<&'a str>,
    /// The register hides itself after that long.
    pub(crate) ttl_seconds: Option<u64>,
    /// The context of siblings that this write replaces.
    pub(crate) context: Option<&'a str>,
}

/// What a write gives back for later reads.
#[derive(Debug, Serialize)]
pub(crate) struct Receipt {
    /// The version written.
    pub(crate) version: Option<String>,
    /// The session token that covers it.
    pub(crate) session: Option<String>,
    /// What the client has seen of a register, in a namespace that keeps siblings.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) context: Option<String>,
    /// Which node leads its partition, where a region has several.
    #[serde(skip)]
    pub(crate) leader: Option<String>,
}

impl From<&Answer> for Receipt {
    fn from(answer: &Answer) -> Self {
        Self {
            version: answer.header("atoll-version"),
            session: answer.header("atoll-session"),
            context: answer.header("atoll-context"),
            leader: answer.header("atoll-leader"),
        }
    }
}

/// A register's visible value.
#[derive(Debug)]
pub(crate) struct RegisterValue {
    /// The bytes.
    pub(crate) bytes: Bytes,
    /// As given by the writer.
    pub(crate) content_type: Option<String>,
    /// Version and session token.
    pub(crate) receipt: Receipt,
}

/// What reading a register shows.
#[derive(Debug)]
pub(crate) enum RegisterAnswer {
    /// One version.
    Value(RegisterValue),
    /// Several concurrent versions, as the node's JSON.
    Siblings(Siblings),
}

/// Concurrent versions of a register.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Siblings {
    /// Written back with `--context`, it replaces exactly these versions.
    pub(crate) context: String,
    /// The versions.
    pub(crate) siblings: Vec<serde_json::Value>,
}

/// Which part of a listing is asked for.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PageQuery<'a> {
    /// Only names that start so.
    pub(crate) prefix: Option<&'a str>,
    /// Only names after this one.
    pub(crate) after: Option<&'a str>,
    /// At most so many.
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
    /// The entries as the node wrote them.
    pub(crate) keys: Vec<Box<RawValue>>,
    /// Where the next page starts.
    pub(crate) next: Option<String>,
}

#[derive(Deserialize)]
pub(super) struct Namespaces {
    pub(super) usage: Vec<NamespaceUse>,
    pub(super) s3: Option<String>,
}

/// How much a namespace takes, and may take.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct NamespaceUse {
    pub(crate) namespace: String,
    pub(crate) used_records: u64,
    pub(crate) used_bytes: u64,
    pub(crate) overhead_bytes: Option<u64>,
    pub(crate) quota_records: Option<u64>,
    pub(crate) quota_bytes: Option<u64>,
}

/// The path of all records of one type.
pub(super) fn collection(namespace: &Namespace, kind: RecordKind) -> Result<RequestPath, ClientError> {
    Ok(RequestPath::new("/v1/data")
        .segment(namespace.as_str())?
        .segment(&kind.plural())?)
}
