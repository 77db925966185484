//! Results of reads.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use hyper::StatusCode;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize};

use crate::ClientError;
use crate::node::BufferedResponse;
use crate::node::types::MergeError;

/// The contents of a register.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Register {
    /// The value, or the newest value if the register has siblings.
    pub value: Bytes,
    pub content_type: String,
    /// Entity tag for [`Write::if_match`](crate::Write::if_match).
    pub etag: Option<String>,
    /// Causal context for [`Write::context`](crate::Write::context), if the namespace keeps
    /// siblings.
    pub context: Option<String>,
    /// All concurrent versions, newest first. Empty if there is no conflict or they were merged.
    pub siblings: Vec<Sibling>,
    /// The merge handler, if it computed the value. [`Self::context`] then covers all merged
    /// siblings.
    pub merged_by: Option<String>,
    pub(crate) merge_error: Option<MergeError>,
}

impl Register {
    /// Parses the value as JSON.
    pub fn json<T: DeserializeOwned>(&self) -> serde_json::Result<T> {
        serde_json::from_slice(&self.value)
    }

    /// Fails if the namespace's merge handler could not merge the siblings.
    pub(crate) fn check_merge(&self, key: &str) -> Result<(), ClientError> {
        match self.merge_error.clone() {
            Some(MergeError { reason, detail }) => Err(ClientError::MergeFailed {
                key: key.to_owned(),
                reason,
                detail,
            }),
            None => Ok(()),
        }
    }

    pub(crate) fn parse(response: &BufferedResponse) -> serde_json::Result<Self> {
        #[derive(Default, Deserialize)]
        struct Conflict {
            merge_error: Option<MergeError>,
            siblings: Vec<Sibling>,
        }
        let Conflict {
            merge_error,
            siblings,
        } = match response.status {
            StatusCode::MULTIPLE_CHOICES => serde_json::from_slice(&response.body)?,
            _ => Conflict::default(),
        };
        let (value, content_type) = match siblings.first() {
            Some(newest) => (newest.value.clone(), newest.content_type.clone()),
            None => (
                response.body.clone(),
                response.header("content-type").unwrap_or_default(),
            ),
        };
        Ok(Self {
            value,
            content_type,
            etag: response.header("etag"),
            context: response.header("atoll-context"),
            siblings,
            merged_by: response.header("atoll-merged-by"),
            merge_error,
        })
    }
}

/// One of the concurrent versions of a register.
#[derive(Debug, Clone, Deserialize)]
#[non_exhaustive]
pub struct Sibling {
    #[serde(rename = "value_base64", deserialize_with = "from_base64")]
    pub value: Bytes,
    pub content_type: String,
    /// The region that wrote this version.
    pub region: String,
    /// An opaque version that sorts by time.
    pub version: String,
}

pub(crate) fn from_base64<'de, D: Deserializer<'de>, T: From<Bytes>>(deserializer: D) -> Result<T, D::Error> {
    let bytes = STANDARD.decode(String::deserialize(deserializer)?);
    Ok(Bytes::from(bytes.map_err(D::Error::custom)?).into())
}

/// The value of a counter, flag or map field, or the score of a member.
#[derive(Debug, Clone)]
pub struct Versioned<T> {
    pub value: T,
    /// Entity tag for [`Write::if_match`](crate::Write::if_match). `None` for a counter that does
    /// not exist.
    pub etag: Option<String>,
}

/// A record in a listing.
#[derive(Debug, Clone, Deserialize)]
#[non_exhaustive]
pub struct ListedKey {
    pub key: String,
    /// Number of bytes of a register, members of a set or sorted set, or fields of a map.
    pub size: u64,
}

/// The size of a set, map or sorted set.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CollectionSize {
    /// Number of members or fields, which is 0 if the collection does not exist.
    pub size: u64,
    /// Expiration time of the whole collection (RFC 3339).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<String>,
}

/// A member of a sorted set.
#[derive(Debug, Clone, Deserialize)]
#[non_exhaustive]
pub struct ScoredMember {
    pub member: String,
    pub score: f64,
    /// Expiration time (RFC 3339).
    pub expires_at: Option<String>,
}

/// An object that matches a search.
#[derive(Debug, Clone, Deserialize)]
#[non_exhaustive]
pub struct ObjectInfo {
    pub key: String,
    /// Size in bytes.
    pub size: u64,
    pub content_type: Option<String>,
    /// Modification time (RFC 3339).
    pub last_modified: String,
    #[serde(default)]
    pub tags: BTreeMap<String, String>,
    #[serde(default)]
    pub metadata: BTreeMap<String, String>,
}
