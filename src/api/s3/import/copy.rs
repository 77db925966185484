//! Copies, updates and prunes single versions. Every step is idempotent.

use std::sync::Arc;

use atoll_client::admin::imports::ImportCounts;
use atoll_core::model::ids::Key;
use atoll_core::model::objects::bucket::{Bucket, Versioning};
use atoll_core::model::objects::import::{ImportChange, ImportFlag, client_version_id};
use atoll_core::model::objects::lock::{DAY, Lock};
use atoll_core::model::objects::object::{NULL_VERSION, ObjectVersion};
use atoll_core::model::objects::sse::{self, Encryption};
use atoll_core::model::records::rows::ObjectSummary;
use atoll_objects::delegation::TaskKind;
use atoll_objects::{StoreFailure, Stored, UploadDestination, UploadKind};
use atoll_runtime::admission::Admission;
use atoll_runtime::env::Clock as _;
use futures_util::future::BoxFuture;

use crate::s3::import::download::{Download, Verifier, describe, part_sizes};
use crate::s3::import::history::{History, Pending};
use crate::s3::import::importer::{ImportError, Importer};
use crate::s3::import::scan::history_of;
use crate::s3::import::source::{SourceAttributes, SourceError, SourceVersion};
use crate::s3::import::task::ImportVersion;
use crate::s3::objects::encryption::Protection;

/// One version of a key, and the counts of the changes to it.
pub(super) struct VersionCopy<'a> {
    pub(super) importer: &'a Importer,
    pub(super) key: &'a Key,
    pub(super) summary: &'a ObjectSummary,
    pub(super) counts: &'a mut ImportCounts,
}

/// A version whose data is stored and pinned.
struct Transferred {
    version: ObjectVersion,
    has_matching_digest: bool,
    _data: Option<Stored>,
}

impl<'a> VersionCopy<'a> {
    /// Copies the version. The future is boxed because it is large.
    pub(super) fn copy(
        self,
        pending: &'a Pending,
        admission: &'a Admission,
    ) -> BoxFuture<'a, Result<(), ImportError>> {
        Box::pin(async move {
            let transferred = self.transfer(&pending.version, admission).await?;
            let mut version = transferred.version.clone();
            if pending.is_current {
                version.set_import_flag(ImportFlag::WasCurrent);
            }
            if let Some(fault) = version.validation_error() {
                return Err(ImportError::Unusable(format!(
                    "the version cannot be stored: {fault}"
                )));
            }
            let hlc = self.summary.version.hlc;
            let put = ImportChange::Put {
                hlc,
                version: Arc::new(version),
                replaces: pending.replaces,
            };
            if self.is_erased(&pending.version).await? || !self.apply(put).await? {
                return Err(ImportError::Outdated);
            }
            self.undo_if_erased(pending).await?;
            self.counts.copied += 1;
            self.counts.copied_bytes += self.summary.size;
            self.counts.unverified += u64::from(!transferred.has_matching_digest);
            let counters = &self.importer.api.imports.counters;
            counters.imported_versions.increment();
            counters.imported_bytes.add(self.summary.size);
            Ok(())
        })
    }

    /// Returns the counts of the changes if another node has copied the version.
    pub(super) async fn delegate(&self, pending: &Pending) -> Result<Option<ImportCounts>, ImportError> {
        let delegator = &self.importer.api.imports.delegator;
        let Some(node) = delegator.assign(TaskKind::ImportVersion, self.summary.size) else {
            return Ok(None);
        };
        let task = ImportVersion {
            bucket: self.importer.bucket.clone(),
            run_id: self.importer.import.run_id,
            key: self.key.clone(),
            summary: self.summary.clone(),
            pending: pending.clone(),
        };
        let counts = node.run(task).await.flatten();
        // The other node may have failed after its write, or may not have applied a new erasure yet.
        self.undo_if_erased(pending).await?;
        Ok(counts)
    }

    /// Deletes an erased version. An erasure that started just before a write does not cover the write.
    async fn undo_if_erased(&self, pending: &Pending) -> Result<(), ImportError> {
        if self.is_erased(&pending.version).await? {
            let hlc = self.summary.version.hlc;
            self.apply(ImportChange::Prune { hlc }).await?;
            return Err(ImportError::Outdated);
        }
        Ok(())
    }

    /// Copies the tags and the lock if they have changed in the source.
    pub(super) async fn refresh(self, source: &SourceVersion) -> Result<(), ImportError> {
        let SourceAttributes { tags, lock, .. } = self.importer.source.head(source).await?;
        let stored = self
            .importer
            .stored_version(self.key, &self.summary.id)
            .await?
            .version;
        let has_same_tags =
            tags.len() == stored.tags.len() && tags.iter().all(|tag| stored.tags.contains(tag));
        if has_same_tags && stored.lock() == lock {
            return Ok(());
        }
        self.check_lock(&*self.importer.settings()?, lock)?;
        let hlc = self.summary.version.hlc;
        let is_updated = self.apply(ImportChange::Refresh { hlc, tags, lock }).await?;
        self.counts.updated += u64::from(is_updated);
        Ok(())
    }

    async fn apply(&self, change: ImportChange) -> Result<bool, ImportError> {
        Ok(self.importer.change(self.key, &self.summary.id, change).await?)
    }

    async fn is_erased(&self, version: &SourceVersion) -> Result<bool, ImportError> {
        Ok(self
            .importer
            .erasures()
            .await?
            .covers(&version.key, version.modified))
    }

    /// Checks that the bucket can enforce a lock.
    fn check_lock(&self, settings: &Bucket, lock: Lock) -> Result<(), ImportError> {
        let api = &self.importer.api;
        let now = api.clock.now();
        if lock.check_removal(now).is_ok() {
            return Ok(());
        }
        if !settings.has_object_lock() {
            let detail = "the version is locked: enable Object Lock on the bucket, and repeat the import";
            return Err(ImportError::Unusable(detail.to_owned()));
        }
        let millis = lock
            .retention
            .map_or(0, |retention| retention.until.millis_since(now));
        let checked = api
            .namespaces
            .check_retention(&self.importer.bucket, millis / 1000 / DAY.as_secs());
        checked.map_err(|error| ImportError::Unusable(error.to_string()))
    }

    /// Stores and verifies the data, subject to the bucket's quota and default encryption.
    async fn transfer(
        &self,
        listed: &SourceVersion,
        admission: &Admission,
    ) -> Result<Transferred, ImportError> {
        let Importer {
            api, bucket, source, ..
        } = self.importer;
        let settings = self.importer.settings()?;
        let keeps_versions = listed.id != NULL_VERSION;
        if (keeps_versions || listed.is_delete_marker) && settings.versioning == Versioning::Off {
            let detail = "the source is versioned: enable versioning on the bucket, and repeat the import";
            return Err(ImportError::Unusable(detail.to_owned()));
        }
        if listed.is_delete_marker {
            return Ok(Transferred {
                version: describe(listed, &SourceAttributes::default()),
                has_matching_digest: true,
                _data: None,
            });
        }
        let protection = Protection::from_bucket_default(api, (bucket, &*settings), admission).await?;
        let part_sizes = part_sizes(source.as_ref(), listed).await?;
        let (attributes, body) = source.get(listed).await?;
        self.check_lock(&settings, attributes.lock)?;
        let mut version = ObjectVersion {
            part_sizes,
            ..describe(listed, &attributes)
        };
        let verifier = Verifier::new(version.clone(), &attributes.headers);
        let to = UploadDestination {
            bucket,
            key: self.key,
            writer: bucket.tenant(),
            kind: UploadKind::Restore { keeps_versions },
        };
        let body = Download::new(source, listed.clone(), body, 0..listed.size).into_stream();
        let storing: BoxFuture<'_, _> = Box::pin(api.objects.store_sealed(
            &to,
            Some(listed.size),
            body,
            protection.object_sealer(),
            verifier,
            admission,
        ));
        let (stored, verifier) = storing.await.map_err(|failure| match failure {
            StoreFailure::Body(error) => error,
            StoreFailure::Region(error) => error.into(),
            StoreFailure::TooLarge => ImportError::Unusable("the version is too large".to_owned()),
        })?;
        let result = verifier.finish()?;
        version.checksums = result.checksums;
        version.bytes = stored.bytes.clone();
        protection.seal(&mut version, Vec::from_iter(stored.segment));
        if protection.is_sealed() {
            // The data is one encrypted segment, and each part would need its own.
            version.part_sizes.clear();
        } else if attributes.headers.contains_key(sse::HEADER) && api.security.encrypts_at_rest {
            version.encryption = Encryption::AtRest;
        }
        Ok(Transferred {
            version,
            has_matching_digest: result.has_matching_digest,
            _data: Some(stored),
        })
    }
}

/// Deletes the obsolete versions of a key if `may_delete` accepts their number. Locked versions and
/// other versions that remain count as extra.
pub(super) async fn prune(
    importer: &Importer,
    history: &History,
    may_delete: impl FnOnce(u64) -> bool,
) -> Result<ImportCounts, ImportError> {
    let mut counts = ImportCounts::default();
    let Some(key) = Key::new(&history.name)
        .ok()
        .filter(|_| !history.obsolete.is_empty())
    else {
        return Ok(counts);
    };
    // A version also appears obsolete if it was written and copied just after the source was listed.
    let mut confirmed = history_of(importer, &history.name).await?.obsolete;
    confirmed.retain(|summary| history.obsolete.contains(summary));
    // A source can omit a key from its listings, so each deletion needs direct evidence.
    for summary in &confirmed {
        let version = SourceVersion {
            key: history.name.clone(),
            id: client_version_id(&summary.id),
            modified: summary.version.hlc.wall(),
            is_delete_marker: summary.is_delete_marker,
            size: summary.size,
            etag: summary.etag.clone(),
        };
        match importer.source.head(&version).await {
            Ok(_) => return Ok(counts),
            Err(SourceError::Changed) => {}
            Err(error) => return Err(error.into()),
        }
    }
    if !may_delete(confirmed.len() as u64) {
        counts.extra = confirmed.len() as u64;
        return Ok(counts);
    }
    // Oldest first, so that no older version becomes current.
    while let Some(summary) = confirmed.pop() {
        let hlc = summary.version.hlc;
        if importer
            .change(&key, &summary.id, ImportChange::Prune { hlc })
            .await?
        {
            counts.pruned += 1;
        } else {
            counts.extra += 1;
        }
    }
    Ok(counts)
}
