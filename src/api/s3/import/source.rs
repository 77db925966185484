//! The port through which an import reads a bucket of another S3 store.

use std::ops::Range;
use std::sync::Arc;

use atoll_client::admin::imports::ImportSource;
use atoll_core::model::objects::lock::Lock;
use atoll_core::model::time::WallTime;
use axum::http::HeaderMap;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use serde::{Deserialize, Serialize};

/// Header that marks the listings of an import. A bucket that has a source itself rejects them, which
/// ends the loop if the source's DNS name is moved to this cluster.
pub(super) const IMPORT_HEADER: &str = "atoll-import";

/// A failed request to the source. Messages never contain credentials.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SourceError {
    /// A connection failure, timeout, truncated body or server error. A retry can succeed.
    #[error("{0}")]
    Unavailable(String),
    /// A permanent failure, such as wrong credentials, a missing bucket or an invalid response.
    #[error("{0}")]
    Rejected(String),
    /// The version was deleted or overwritten after it was listed.
    #[error("the source lists this version but does not return it")]
    Changed,
}

/// The pending response to a request.
pub type SourceFuture<'a, T> = BoxFuture<'a, Result<T, SourceError>>;

/// The data of a version, without any content decoding.
pub type SourceBody = BoxStream<'static, Result<Bytes, SourceError>>;

/// An object version or delete marker in a listing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceVersion {
    pub key: String,
    /// The version ID, which is `null` in an unversioned bucket.
    pub id: String,
    pub modified: WallTime,
    pub is_delete_marker: bool,
    pub size: u64,
    /// The entity tag without quotes. Empty for a delete marker.
    pub etag: String,
}

/// The exclusive start of a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceMarker {
    pub key: String,
    /// `None` starts after all versions of the key.
    pub version: Option<String>,
}

/// The parameters of `ListObjectVersions`.
#[derive(Debug, Clone)]
pub struct SourceListing {
    pub prefix: String,
    /// An empty delimiter disables grouping.
    pub delimiter: String,
    pub after: Option<SourceMarker>,
    pub limit: usize,
}

/// One page of a listing.
#[derive(Debug, Clone, Default)]
pub struct SourcePage {
    /// Versions and delete markers, sorted by key and then newest first.
    pub versions: Vec<SourceVersion>,
    pub common_prefixes: Vec<String>,
    /// The start of the next page, exactly as the source returned it. `None` on the last page.
    pub next: Option<SourceMarker>,
}

/// The attributes of a version that listings omit.
#[derive(Debug, Clone, Default)]
pub struct SourceAttributes {
    /// All response headers, including user-defined metadata, checksums and the encryption mode.
    pub headers: HeaderMap,
    pub tags: Vec<(String, String)>,
    pub lock: Lock,
}

/// A bucket in another S3 store. Implementations time out stalled requests and bodies, and callers
/// retry. A request for a version returns [`SourceError::Changed`] unless its ID and ETag match.
pub trait Source: Send + Sync {
    /// Lists versions. A store without versioning returns its objects as `null` versions. The page
    /// may start before a marker that has no version.
    fn list<'a>(&'a self, listing: &'a SourceListing) -> SourceFuture<'a, SourcePage>;

    /// Returns the current version of a key that listings omit. MinIO does not list `a/b` while `a` is
    /// an object, but still serves it.
    fn find_unlisted<'a>(&'a self, _key: &'a str) -> SourceFuture<'a, Option<SourceVersion>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// Lists all buckets of the store that the credentials can access.
    fn buckets(&self) -> SourceFuture<'_, Vec<String>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }

    /// Reads the attributes of a version.
    fn head<'a>(&'a self, version: &'a SourceVersion) -> SourceFuture<'a, SourceAttributes>;

    /// Reads the attributes and all data of a version.
    fn get<'a>(&'a self, version: &'a SourceVersion) -> SourceFuture<'a, (SourceAttributes, SourceBody)>;

    /// Reads a range that is not empty.
    fn get_range<'a>(&'a self, version: &'a SourceVersion, range: Range<u64>)
    -> SourceFuture<'a, SourceBody>;

    /// Returns the size of a part, numbered from 1, or `None` if the store does not report parts.
    fn part_size<'a>(&'a self, version: &'a SourceVersion, number: usize) -> SourceFuture<'a, Option<u64>>;
}

/// Validates the settings of a source and creates its client, without any network I/O.
pub type SourceConnector = Arc<dyn Fn(&ImportSource) -> Result<Arc<dyn Source>, SourceError> + Send + Sync>;
