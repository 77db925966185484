//! Serves client requests for objects that are still in the source.
//!
//! Reads stream from the source and store nothing. A write that depends on a version copies it first.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use atoll_client::admin::imports::ImportCounts;
use atoll_core::model::RequestError;
use atoll_core::model::causality::Consistency;
use atoll_core::model::ids::{Key, Namespace, SubKey};
use atoll_core::model::objects::bucket::{Bucket, ObjectListing, ObjectListingKind};
use atoll_core::model::objects::import::{ImportChange, ImportFlag, client_version_id, is_importable};
use atoll_core::model::objects::object::NULL_VERSION;
use atoll_core::model::request::{Operation, Precondition};
use atoll_core::model::results::{ObjectPage, ObjectView};
use atoll_runtime::admission::Admission;
use atoll_services::jobs::JobState;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::timeout;

use crate::s3::import::admin::progress_of;
use crate::s3::import::copy::{VersionCopy, prune};
use crate::s3::import::download::{Download, Verifier, describe, part_sizes};
use crate::s3::import::history::{Entry, History, Presence};
use crate::s3::import::importer::{ImportError, Importer};
use crate::s3::import::listing::merged_page;
use crate::s3::import::scan::history_of;
use crate::s3::import::source::{IMPORT_HEADER, SourceAttributes, SourceError, SourceVersion};
use crate::s3::protocol::errors::S3Result;
use crate::s3::request::call::{Call, OpenBucket, copy_source_changed, no_such_key, precondition_failed};
use crate::s3::security::guard;

/// Number of attempts for an object that keeps changing.
const ATTEMPTS_MAX: usize = 4;
/// Time for which a read waits for the source before it uses an existing copy.
const REVALIDATION_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the error for a write that would first have to delete the only copy of a version.
fn copy_is_protected() -> ImportError {
    ImportError::Cluster(RequestError::unavailable(
        "the bucket is being imported, and its source no longer has the version that Atoll has copied, \
         so nothing was changed: check `atoll import status`, and repeat or cancel the import",
    ))
}

/// The result of comparing a write's precondition with a key that the source has deleted or rolled back.
enum Comparison {
    /// The partition can evaluate the precondition.
    Deferred,
    Absent,
    Different,
}

/// The data of an object version.
pub(in crate::s3) type ObjectData = BoxStream<'static, Result<Bytes, RequestError>>;

/// The access of one request to the source of a bucket. Futures are boxed, so that they do not
/// enlarge the futures of requests for other buckets.
pub(in crate::s3) struct ReadThrough {
    importer: Box<Importer>,
    /// Whether the response depends on part sizes, which cost one request each.
    needs_parts: bool,
    /// Whether copies are served while the source is unavailable.
    trusts_copies: bool,
}

impl ReadThrough {
    /// Returns `None` unless the bucket has a source. Even after a successful run, the source can have
    /// writes from before the applications switched.
    pub(in crate::s3) fn open(call: &Call, bucket: &OpenBucket) -> Result<Option<Self>, RequestError> {
        let level = bucket
            .at_home
            .then_some(Consistency::Strong)
            .or_else(|| call.level());
        Self::at_level(call, &bucket.name, &bucket.settings, level)
    }

    pub(in crate::s3) fn at_level(
        call: &Call,
        bucket: &Namespace,
        settings: &Bucket,
        level: Option<Consistency>,
    ) -> Result<Option<Self>, RequestError> {
        let Some(import) = settings.import() else {
            return Ok(None);
        };
        if call.head.headers.contains_key(IMPORT_HEADER) {
            return Err(RequestError::Invalid(
                "a bucket that is being imported cannot be the source of an import".to_owned(),
            ));
        }
        let has_parameter = |name| guard::parameter(&call.head, name).is_some();
        let needs_parts = if call.head.method.is_safe() {
            has_parameter("partNumber") || has_parameter("attributes")
        } else {
            call.head.headers.contains_key("x-amz-copy-source") && !has_parameter("uploadId")
        };
        // A repeat is needed because the source has changed, so earlier copies may be outdated.
        let trusts_copies = import.run == 1 || settings.incomplete_import().is_none();
        let importer = Box::new(Importer::open(&call.api, bucket, import, level)?);
        Ok(Some(Self {
            importer,
            needs_parts,
            trusts_copies,
        }))
    }

    pub(in crate::s3) fn list<'a>(
        &'a self,
        listing: &'a ObjectListing,
    ) -> BoxFuture<'a, Result<ObjectPage, RequestError>> {
        debug_assert_ne!(listing.kind, ObjectListingKind::Uploads);
        Box::pin(async move { Ok(merged_page(&self.importer, listing).await?) })
    }

    /// Returns version `id` or the current version, given the result of the same read in Atoll.
    pub(in crate::s3) fn version<'a>(
        &'a self,
        key: &'a Key,
        id: Option<&'a SubKey>,
        local: Option<ObjectView>,
    ) -> BoxFuture<'a, Result<Option<ObjectView>, RequestError>> {
        Box::pin(async move {
            let Some(local) = local else {
                return Ok(self.merged_version(key, id).await?);
            };
            if is_final(&local, id) {
                return Ok(Some(local));
            }
            if !self.trusts_copies || !local.version.has_import_flag(ImportFlag::WasCurrent) {
                return Ok(self.merged_version(key, id).await?);
            }
            match timeout(REVALIDATION_TIMEOUT, history_of(&self.importer, key.as_str())).await {
                Ok(Ok(history))
                    if history.find(None).is_none_or(|current| {
                        current.summary.version != local.written || current.summary.id != local.id
                    }) =>
                {
                    Ok(self.merged_version(key, id).await?)
                }
                _ => Ok(Some(local)),
            }
        })
    }

    async fn merged_version(
        &self,
        key: &Key,
        id: Option<&SubKey>,
    ) -> Result<Option<ObjectView>, ImportError> {
        for _ in 0..ATTEMPTS_MAX {
            let history = history_of(&self.importer, key.as_str()).await?;
            let Some(entry) = history.find(id.map(client_version_id).as_deref()).cloned() else {
                return Ok(None);
            };
            if history.is_unlisted && matches!(entry.presence, Presence::Pending(_)) {
                tracing::warn!(bucket = %self.importer.bucket, %key, "the source does not list this object; objects with the same prefix are imported only if they are read");
                let admission = self.importer.api.admitter.admit_unlimited()?;
                Box::pin(self.fetch(key, id, &Precondition::None, &admission)).await?;
            }
            match self.view(key, entry).await {
                Err(ImportError::Outdated | ImportError::Source(SourceError::Changed)) => {}
                result => return result.map(Some),
            }
        }
        Err(ImportError::Outdated)
    }

    async fn view(&self, key: &Key, entry: Entry) -> Result<ObjectView, ImportError> {
        let Presence::Pending(pending) = &entry.presence else {
            return self.importer.stored_version(key, &entry.summary.id).await;
        };
        let source = self.importer.source.as_ref();
        let attributes = if pending.version.is_delete_marker {
            SourceAttributes::default()
        } else {
            source.head(&pending.version).await?
        };
        let mut version = describe(&pending.version, &attributes);
        version.set_import_flag(ImportFlag::AtSource);
        if self.needs_parts {
            version.part_sizes = part_sizes(source, &pending.version).await?;
        }
        Ok(ObjectView {
            id: entry.summary.id,
            written: entry.summary.version,
            version: Arc::new(version),
            tags: attributes.tags,
            acl: None,
        })
    }

    /// Opens a range of a version that is in the source. A read of the whole version is verified, and
    /// fails before its last bytes if the data is corrupt.
    pub(in crate::s3) fn data<'a>(
        &'a self,
        key: &'a Key,
        view: &'a ObjectView,
        range: Range<u64>,
    ) -> BoxFuture<'a, Result<ObjectData, RequestError>> {
        Box::pin(async move {
            self.importer.api.imports.counters.import_source_reads.increment();
            let download = self.download(key, view, range).await.map_err(ImportError::from)?;
            let mut pieces = download.into_stream();
            // An error in the first piece can still be reported with a status code.
            let first = pieces.try_next().await?;
            let data: ObjectData = Box::pin(
                stream::iter(first.map(Ok))
                    .chain(pieces.fuse())
                    .map_err(RequestError::from),
            );
            Ok(data)
        })
    }

    async fn download(
        &self,
        key: &Key,
        view: &ObjectView,
        range: Range<u64>,
    ) -> Result<Download, SourceError> {
        let source = &self.importer.source;
        let version = SourceVersion {
            key: key.to_string(),
            id: client_version_id(&view.id),
            modified: view.written.hlc.wall(),
            is_delete_marker: false,
            size: view.version.size,
            etag: view.version.etag.clone(),
        };
        if range != (0..version.size) {
            let body = source.get_range(&version, range.clone()).await?;
            return Ok(Download::new(source, version, body, range));
        }
        let mut expected = (*view.version).clone();
        if !self.needs_parts {
            expected.part_sizes = part_sizes(source.as_ref(), &version).await?;
        }
        let (attributes, body) = source.get(&version).await?;
        let mut download = Download::new(source, version, body, range);
        download.verifier = Some(Box::new(Verifier::new(expected, &attributes.headers)));
        Ok(download)
    }

    /// Copies the versions that `writes` compare or update. Rejects a write whose precondition the
    /// partition could only fail after a copy has been pruned.
    pub(in crate::s3) fn prepare<'a>(
        &'a self,
        key: &'a Key,
        writes: &'a [(Precondition, Operation)],
        admission: &'a Admission,
    ) -> BoxFuture<'a, S3Result> {
        Box::pin(async move {
            let has_locks = self.importer.settings()?.has_object_lock();
            for (condition, operation) in writes {
                let is_conditional = *condition != Precondition::None;
                let id = match operation {
                    Operation::PutObject { .. } if is_conditional => None,
                    Operation::RemoveObjectVersion { id } if is_conditional || has_locks => Some(id),
                    Operation::TagObject { id, .. }
                    | Operation::SetObjectAcl { id, .. }
                    | Operation::SetObjectStorage { id, .. }
                    | Operation::LockObject { id, .. } => Some(id),
                    _ => continue,
                };
                if id.is_none_or(is_importable) {
                    let fetched = self.fetch(key, id, condition, admission).await;
                    match fetched.map_err(RequestError::from)? {
                        Comparison::Deferred => {}
                        Comparison::Absent => return Err(no_such_key()),
                        Comparison::Different if matches!(condition, Precondition::CurrentIs(_)) => {
                            return Err(copy_source_changed());
                        }
                        Comparison::Different => return Err(precondition_failed()),
                    }
                }
            }
            Ok(())
        })
    }

    async fn fetch(
        &self,
        key: &Key,
        id: Option<&SubKey>,
        condition: &Precondition,
        admission: &Admission,
    ) -> Result<Comparison, ImportError> {
        let local = self.importer.local_version(key, id).await?;
        if local.is_some_and(|local| !local.written.is_imported()) {
            return Ok(Comparison::Deferred);
        }
        for _ in 0..ATTEMPTS_MAX {
            let mut history = history_of(&self.importer, key.as_str()).await?;
            retain_compared_copies(&mut history, id);
            let entry = history.find(id.map(client_version_id).as_deref());
            if !history.obsolete.is_empty() && *condition != Precondition::None {
                if self.has_failed_run()? {
                    return Err(copy_is_protected());
                }
                let current = entry
                    .map(|entry| &entry.summary)
                    .filter(|summary| !summary.is_delete_marker);
                let holds = match condition {
                    Precondition::CurrentIs(version) => {
                        current.is_some_and(|summary| summary.version == *version)
                    }
                    other => other.holds(current.map(|summary| summary.etag.as_str())),
                };
                if !holds {
                    return Ok(current.map_or(Comparison::Absent, |_| Comparison::Different));
                }
                prune(&self.importer, &history, |_| true).await?;
            }
            let Some(entry) = entry else {
                return Ok(Comparison::Deferred);
            };
            let mut counts = ImportCounts::default();
            let copy = VersionCopy {
                importer: &self.importer,
                key,
                summary: &entry.summary,
                counts: &mut counts,
            };
            let result = match &entry.presence {
                Presence::Pending(pending) if pending.is_rollback() => Err(copy_is_protected()),
                Presence::Pending(pending) => copy.copy(pending, admission).await,
                // The source may have locked the version since it was copied.
                Presence::Copied(version) if id.is_some() && !version.is_delete_marker => {
                    copy.refresh(version).await
                }
                _ => Ok(()),
            };
            match result {
                Err(
                    ImportError::Outdated
                    | ImportError::Source(SourceError::Changed)
                    | ImportError::Cluster(RequestError::BucketChanged),
                ) => {}
                result => return result.map(|()| Comparison::Deferred),
            }
        }
        Err(ImportError::Outdated)
    }

    /// Returns whether the latest run has failed, as it does if the source was emptied.
    fn has_failed_run(&self) -> Result<bool, RequestError> {
        let importer = &self.importer;
        let progress = progress_of(&importer.api, &importer.bucket, &importer.import)?;
        Ok(progress.state == JobState::Failed)
    }

    /// Returns the sub-key of a version that has not been copied, and whether it is a delete marker.
    pub(in crate::s3) fn locate<'a>(
        &'a self,
        key: &'a Key,
        id: &'a SubKey,
    ) -> BoxFuture<'a, Result<Option<(SubKey, bool)>, RequestError>> {
        Box::pin(async move {
            let history = history_of(&self.importer, key.as_str()).await?;
            let entry = history.find(Some(id.as_str()));
            Ok(entry.map(|entry| (entry.summary.id.clone(), entry.summary.is_delete_marker)))
        })
    }
}

/// Retains only the obsolete copies against which the partition would evaluate a precondition on
/// version `id`. A read by an ID other than `null` returns the copy, so that copy is not obsolete.
fn retain_compared_copies(history: &mut History, id: Option<&SubKey>) {
    let current = history.find(None).map(|entry| entry.summary.sort_key());
    history.obsolete.retain(|copy| match id {
        Some(id) => id.as_str() == NULL_VERSION && copy.id == *id,
        None => current.as_ref().is_none_or(|current| copy.sort_key() < *current),
    });
}

/// Returns whether the source cannot have a better result for a read of version `id`.
fn is_final(local: &ObjectView, id: Option<&SubKey>) -> bool {
    !local.written.is_imported() || id.is_some_and(|id| id.as_str() != NULL_VERSION)
}

/// Returns the operation that must precede `operation`, so that an import cannot undo it.
pub(in crate::s3) fn exclusion(settings: &Bucket, operation: &Operation) -> Option<Operation> {
    match operation {
        Operation::RemoveObjectVersion { id } if is_importable(id) => Some(Operation::Import {
            import: settings.import()?.id,
            id: id.clone(),
            change: Box::new(ImportChange::Exclude),
        }),
        _ => None,
    }
}
