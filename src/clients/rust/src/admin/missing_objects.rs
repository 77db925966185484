//! The search for object versions whose data no node has.

use serde::{Deserialize, Serialize};

use super::open_enum;
use crate::error::ClientError;
use crate::node::{NodeClient, Request, RequestPath};

/// The result of checking a page of object versions.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MissingObjectPage {
    /// The affected versions, sorted by bucket and key.
    pub objects: Vec<MissingVersion>,
    /// Number of versions that were checked for this page.
    pub checked: u64,
    /// Opaque cursor to pass as `after` for the next page. Null on the last page.
    pub next: Option<String>,
}

/// An object version whose data is incomplete on all reachable nodes combined.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MissingVersion {
    /// The bucket, prefixed with its tenant if it has one.
    pub bucket: String,
    /// The object's key.
    pub key: String,
    /// The S3 version ID, which is `null` in an unversioned bucket.
    pub version: String,
    /// Size of the version in bytes.
    pub size: u64,
    /// Whether this is the object's current version.
    pub is_current: bool,
    /// `lost` if every node has responded, and otherwise `unknown`. With `read`, a version whose
    /// data exists but could not be read is `unreadable`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub state: MissingState,
    /// The nodes that did not respond and may have the data.
    pub unreachable: Vec<String>,
}

open_enum! {
    /// The state of a missing version's data.
    pub enum MissingState {
        Lost = "lost",
        Unknown = "unknown",
        Unreadable = "unreadable",
    }
}

/// How thoroughly the data of an object is checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckDepth {
    /// Checks that a node has the data.
    Locate,
    /// Also reads the data.
    Read,
}

impl NodeClient {
    /// Checks the data of the next page of object versions.
    pub async fn missing_objects(
        &self,
        after: Option<&str>,
        depth: CheckDepth,
    ) -> Result<MissingObjectPage, ClientError> {
        let path = RequestPath::new("/v1/cluster/missing-objects")
            .query_optional("after", after)
            .query_flag("read", depth == CheckDepth::Read);
        self.send_json(Request::get(path), "check the data of objects")
            .await
    }
}
