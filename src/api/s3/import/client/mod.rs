//! Reads a bucket of another store through the S3 API (decision 0145).

mod listing;
mod store;
mod trust;
mod xml;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use atoll_client::admin::imports::ImportSource;
use atoll_client::node::RequestPath;
use atoll_core::model::objects::object::NULL_VERSION;
use atoll_core::model::time::WallTime;
use axum::body::Body;
use axum::http::{HeaderMap, Method, Response, StatusCode};
use s3s::dto::{Timestamp, TimestampFormat};
use tokio::sync::OnceCell;

use crate::s3::import::source::{
    IMPORT_HEADER, Source, SourceAttributes, SourceBody, SourceError, SourceFuture, SourceListing,
    SourcePage, SourceVersion,
};
use crate::s3::objects::lock;
use crate::s3::protocol::headers::{format_time, header_text};
use xml::invalid;

pub use store::RemoteStore;
pub use xml::Element;

const WITH_CHECKSUMS: (&str, &str) = ("x-amz-checksum-mode", "ENABLED");

/// Creates the client for a source, without any network I/O.
pub fn connect(settings: &ImportSource) -> Result<Arc<dyn Source>, SourceError> {
    Ok(Arc::new(RemoteBucket {
        store: RemoteStore::new(settings)?,
        has_versions: AtomicBool::new(true),
        permission_check: OnceCell::new(),
    }))
}

struct RemoteBucket {
    store: RemoteStore,
    /// Cleared if the store does not implement `ListObjectVersions`.
    has_versions: AtomicBool,
    permission_check: OnceCell<()>,
}

impl RemoteBucket {
    fn path(&self, version: &SourceVersion) -> RequestPath {
        let id = self
            .has_versions
            .load(Ordering::Relaxed)
            .then_some(version.id.as_str());
        RequestPath::for_object(&self.store.settings.bucket, &version.key).query_optional("versionId", id)
    }

    async fn page(&self, request: &SourceListing) -> Result<SourcePage, SourceError> {
        let bucket = &self.store.settings.bucket;
        let mut key = request.after.as_ref().map(|marker| marker.key.as_str());
        let version = request
            .after
            .as_ref()
            .and_then(|marker| marker.version.as_deref());
        let delimiter = Some(request.delimiter.as_str()).filter(|text| !text.is_empty());
        let response = loop {
            let path = RequestPath::for_object(bucket, "")
                .query("encoding-type", "url")
                .query("max-keys", &request.limit.to_string())
                .query("prefix", &request.prefix)
                .query_optional("delimiter", delimiter);
            let has_versions = self.has_versions.load(Ordering::Relaxed);
            let path = if has_versions {
                path.query("versions", "")
                    .query_optional("key-marker", key)
                    .query_optional("version-id-marker", version)
            } else {
                let token = version.and_then(|text| text.strip_prefix(listing::TOKEN_PREFIX));
                path.query("list-type", "2")
                    .query_optional("start-after", key)
                    .query_optional("continuation-token", token)
            };
            match self
                .store
                .send(Method::GET, &path, &[(IMPORT_HEADER, "true")])
                .await?
            {
                Ok(response) => break response,
                // MinIO cannot store keys such as `a//b`, and rejects them as a marker or prefix.
                Err(rejection)
                    if matches!(
                        rejection.code.as_str(),
                        "XMinioInvalidObjectName" | "XMinioInvalidResourceName"
                    ) && version.is_none()
                        && (key.is_some() || !request.prefix.is_empty()) =>
                {
                    let Some(marker) = key else {
                        return Ok(SourcePage::default());
                    };
                    let parent = marker.rsplit_once('/').map(|(parent, _)| parent);
                    key = parent.filter(|parent| parent.starts_with(&request.prefix));
                }
                // MinIO also returns 501 for some markers, which must not hide its versions.
                Err(rejection)
                    if has_versions
                        && rejection.status == StatusCode::NOT_IMPLEMENTED
                        && self.is_unversioned_store().await? =>
                {
                    self.has_versions.store(false, Ordering::Relaxed);
                }
                Err(rejection) => {
                    return Err(self.store.explain(&rejection, &format!("list bucket {bucket}")));
                }
            }
        };
        let page = listing::parse(&self.store.text(response).await?)?;
        if page.next.is_some() && page.next == request.after {
            return Err(invalid("NextKeyMarker"));
        }
        Ok(page)
    }

    async fn is_unversioned_store(&self) -> Result<bool, SourceError> {
        let path = RequestPath::for_object(&self.store.settings.bucket, "")
            .query("versions", "")
            .query("max-keys", "1");
        Ok(self.store.document(&path, "list versions").await?.is_none())
    }

    /// Requests a version, and checks that the response belongs to it.
    async fn read(
        &self,
        method: Method,
        version: &SourceVersion,
        header: (&'static str, &str),
    ) -> Result<Response<Body>, SourceError> {
        let response = match self.store.send(method, &self.path(version), &[header]).await? {
            Ok(response) => response,
            Err(rejection)
                if rejection.code != "NoSuchBucket"
                    && matches!(rejection.status.as_u16(), 404 | 405 | 416) =>
            {
                return Err(SourceError::Changed);
            }
            Err(rejection) => return Err(self.store.explain(&rejection, "read the object")),
        };
        let etag = header_text(response.headers(), "etag").unwrap_or_default();
        let id = header_text(response.headers(), "x-amz-version-id");
        if etag.trim_matches('"') != version.etag || id.is_some_and(|id| id != version.id) {
            return Err(SourceError::Changed);
        }
        Ok(response)
    }

    /// Checks that the credentials may read tags and locks. Otherwise, stores omit both from their
    /// responses without an error, and the copies would be unprotected.
    async fn check_permissions(&self, version: &SourceVersion) -> Result<(), SourceError> {
        for name in ["tagging", "retention", "legal-hold"] {
            let path = self.path(version).query(name, "");
            if let Err(rejection) = self.store.send(Method::GET, &path, &[]).await?
                && !matches!(rejection.status.as_u16(), 400 | 404 | 405 | 501)
            {
                return Err(self
                    .store
                    .explain(&rejection, &format!("read the {name} of the object")));
            }
        }
        Ok(())
    }

    async fn attributes(
        &self,
        method: Method,
        version: &SourceVersion,
        headers: HeaderMap,
    ) -> Result<SourceAttributes, SourceError> {
        self.permission_check
            .get_or_try_init(|| self.check_permissions(version))
            .await?;
        let has_tags = header_text(&headers, "x-amz-tagging-count").is_some_and(|count| count != "0");
        // Only some stores report the number of tags in response to HEAD.
        let may_omit_count = method == Method::HEAD && !store::is_from_minio(&headers);
        let mut tags = Vec::new();
        if has_tags || may_omit_count {
            let path = self.path(version).query("tagging", "");
            match self.store.document(&path, "read the tags of the object").await? {
                Some(document) => tags = parse_tags(&document)?,
                None if has_tags => return Err(SourceError::Changed),
                None => {}
            }
        }
        let lock = lock::from_headers(&headers).map_err(|_| invalid("retention or legal hold"))?;
        Ok(SourceAttributes { headers, tags, lock })
    }
}

fn version_from_headers(key: &str, headers: &HeaderMap) -> Option<SourceVersion> {
    let modified =
        Timestamp::parse(TimestampFormat::HttpDate, header_text(headers, "last-modified")?).ok()?;
    let seconds: u64 = format_time(&modified, TimestampFormat::EpochSeconds)?
        .parse()
        .ok()?;
    Some(SourceVersion {
        key: key.to_owned(),
        id: header_text(headers, "x-amz-version-id")
            .unwrap_or(NULL_VERSION)
            .to_owned(),
        modified: WallTime::from_millis(seconds * 1000),
        is_delete_marker: false,
        size: header_text(headers, "content-length")?.parse().ok()?,
        etag: header_text(headers, "etag")?.trim_matches('"').to_owned(),
    })
}

fn parse_tags(document: &str) -> Result<Vec<(String, String)>, SourceError> {
    let set = Element::root(document)?
        .find("TagSet")
        .ok_or_else(|| invalid("TagSet"))?;
    set.children()
        .map(|tag| Ok((tag.required("Key")?, tag.required("Value")?)))
        .collect()
}

impl Source for RemoteBucket {
    fn list<'a>(&'a self, listing: &'a SourceListing) -> SourceFuture<'a, SourcePage> {
        Box::pin(self.page(listing))
    }

    fn find_unlisted<'a>(&'a self, key: &'a str) -> SourceFuture<'a, Option<SourceVersion>> {
        Box::pin(async move {
            // MinIO ignores a leading slash, and would return another object.
            if !key.contains('/') || key.starts_with('/') {
                return Ok(None);
            }
            let path = RequestPath::for_object(&self.store.settings.bucket, key);
            match self.store.send(Method::HEAD, &path, &[]).await? {
                Ok(response) if store::is_from_minio(response.headers()) => {
                    Ok(version_from_headers(key, response.headers()))
                }
                Err(rejection) if !matches!(rejection.status.as_u16(), 400 | 404 | 405) => {
                    Err(self.store.explain(&rejection, "read the object"))
                }
                _ => Ok(None),
            }
        })
    }

    fn buckets(&self) -> SourceFuture<'_, Vec<String>> {
        Box::pin(self.store.buckets())
    }

    fn head<'a>(&'a self, version: &'a SourceVersion) -> SourceFuture<'a, SourceAttributes> {
        Box::pin(async move {
            let (head, _) = self
                .read(Method::HEAD, version, WITH_CHECKSUMS)
                .await?
                .into_parts();
            self.attributes(Method::HEAD, version, head.headers).await
        })
    }

    fn get<'a>(&'a self, version: &'a SourceVersion) -> SourceFuture<'a, (SourceAttributes, SourceBody)> {
        Box::pin(async move {
            let mut response = self.read(Method::GET, version, WITH_CHECKSUMS).await?;
            let headers = std::mem::take(response.headers_mut());
            let attributes = self.attributes(Method::GET, version, headers).await?;
            Ok((attributes, self.store.body(response)))
        })
    }

    fn get_range<'a>(
        &'a self,
        version: &'a SourceVersion,
        range: Range<u64>,
    ) -> SourceFuture<'a, SourceBody> {
        Box::pin(async move {
            let span = format!("{}-{}", range.start, range.end - 1);
            let response = self
                .read(Method::GET, version, ("range", &format!("bytes={span}")))
                .await?;
            let is_requested_range = match header_text(response.headers(), "content-range") {
                Some(returned) => returned.starts_with(&format!("bytes {span}/")),
                None => range == (0..version.size),
            };
            if !is_requested_range {
                return Err(invalid("Content-Range"));
            }
            Ok(self.store.body(response))
        })
    }

    fn part_size<'a>(&'a self, version: &'a SourceVersion, number: usize) -> SourceFuture<'a, Option<u64>> {
        Box::pin(async move {
            let path = self.path(version).query("partNumber", &number.to_string());
            let etag = format!("\"{}\"", version.etag);
            match self
                .store
                .send(Method::HEAD, &path, &[("if-match", etag.as_str())])
                .await?
            {
                Ok(response) if response.headers().contains_key("x-amz-mp-parts-count") => {
                    Ok(header_text(response.headers(), "content-length")
                        .and_then(|size| size.parse::<u64>().ok()))
                }
                Ok(_) => Ok(None),
                Err(rejection) => match rejection.status.as_u16() {
                    400 | 416 | 501 => Ok(None),
                    404 | 405 | 412 => Err(SourceError::Changed),
                    _ => Err(self
                        .store
                        .explain(&rejection, "read the part sizes of the object")),
                },
            }
        })
    }
}
