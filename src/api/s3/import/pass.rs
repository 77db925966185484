//! One pass over all keys, which resolves each difference between the bucket and its source.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use atoll_client::admin::imports::{ImportCounts, ImportFailure};
use atoll_core::model::ids::Key;
use atoll_core::model::objects::import::client_version_id;
use atoll_core::model::{RequestError, limits};
use atoll_runtime::wait::RetryPolicy;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;

use crate::s3::import::copy::{VersionCopy, prune};
use crate::s3::import::history::{Entry, History, Presence};
use crate::s3::import::importer::{ImportError, Importer};
use crate::s3::import::progress::{ImportPhase, ImportProgress, KeyOutcome};
use crate::s3::import::scan::{Scan, history_of};
use crate::s3::import::source::SourceError;

/// Permits for the transfers of one engine. Each stands for one chunk of buffered data.
pub(super) const TRANSFER_PERMITS: usize = 32;
/// Permits of a large transfer, which fills one chunk while others are being written.
const LARGE_TRANSFER_PERMITS: u32 = 4;
/// Number of keys by which a pass can run ahead of its slowest transfer.
const KEYS_AHEAD_MAX: usize = 2 * limits::OBJECT_LISTING_MAX;
/// Number of attempts for a key whose versions change or are temporarily unreadable.
const ATTEMPTS_MAX: usize = 4;
const RETRY: RetryPolicy = RetryPolicy::exponential(Duration::from_millis(50), Duration::from_secs(1));

pub(super) struct Pass {
    pub(super) importer: Importer,
    pub(super) progress: Arc<Mutex<ImportProgress>>,
    /// Limits the keys in flight on all nodes.
    pub(super) keys: Semaphore,
    /// Limits the transfers on this node.
    pub(super) transfers: Arc<Semaphore>,
    pub(super) phase: ImportPhase,
}

impl Pass {
    /// Processes the keys after the checkpoint. Fails if an error is not specific to one version.
    pub(super) async fn run(self: &Arc<Self>) -> Result<(), ImportError> {
        let scan = Scan {
            importer: &self.importer,
            prefix: "",
            delimiter: "",
            limit: limits::OBJECT_LISTING_MAX,
        };
        let mut after = self.progress.lock().checkpoint.clone();
        let mut tasks = VecDeque::new();
        loop {
            let range = scan.range_after(after.as_deref()).await?;
            for history in range.histories {
                // Separate tasks let the hashing use several cores.
                tasks.push_back(AbortOnDropHandle::new(tokio::spawn(
                    Arc::clone(self).import_key(history),
                )));
            }
            after = range.end;
            let ahead = after.as_ref().map_or(0, |_| KEYS_AHEAD_MAX);
            while tasks.len() > ahead
                && let Some(task) = tasks.pop_front()
            {
                let joined = task
                    .await
                    .map_err(|error| RequestError::Internal(error.to_string()))?;
                self.progress.lock().advance(joined?);
            }
            if after.is_none() {
                return Ok(());
            }
        }
    }

    fn import_key(
        self: Arc<Self>,
        mut history: History,
    ) -> BoxFuture<'static, Result<KeyOutcome, ImportError>> {
        Box::pin(async move {
            let _permit = self.keys.acquire().await;
            let mut retrier = RETRY.start();
            let mut attempt = 1;
            loop {
                let (counts, errors) = Box::pin(self.import_versions(&history)).await?;
                if errors
                    .iter()
                    .any(|(_, error)| !matches!(error, ImportError::Unusable(_)))
                {
                    retrier.pause().await;
                    // Fails if the whole source is unavailable, which must not be blamed on this key.
                    history = history_of(&self.importer, &history.name).await?;
                }
                if attempt == ATTEMPTS_MAX || !errors.iter().any(|(_, error)| is_transient(error)) {
                    return self.outcome(history.name, counts, errors);
                }
                attempt += 1;
            }
        })
    }

    /// Processes the versions of a key, newest first. Returns the errors by version ID.
    async fn import_versions(
        &self,
        history: &History,
    ) -> Result<(ImportCounts, Vec<(String, ImportError)>), ImportError> {
        let mut counts = ImportCounts {
            checked: history.source_versions,
            superseded: history.superseded,
            ..ImportCounts::default()
        };
        let pruned = prune(&self.importer, history, |count| self.may_delete(count)).await?;
        counts.extra = pruned.extra;
        self.progress.lock().add_changes(&pruned);
        let mut errors = Vec::new();
        for entry in &history.entries {
            match self.import_version(&history.name, entry).await {
                Ok(changes) => {
                    counts.extra += changes.extra;
                    self.progress.lock().add_changes(&changes);
                }
                Err(ImportError::Cluster(error)) if error != RequestError::BucketChanged => {
                    return Err(error.into());
                }
                Err(error) => errors.push((client_version_id(&entry.summary.id), error)),
            }
        }
        Ok((counts, errors))
    }

    fn may_delete(&self, count: u64) -> bool {
        self.importer.import.prunes && self.progress.lock().reserve_deletes(count)
    }

    async fn import_version(&self, name: &str, entry: &Entry) -> Result<ImportCounts, ImportError> {
        let importer = &self.importer;
        let key = Key::new(name).map_err(|error| ImportError::Unusable(error.to_string()))?;
        let mut counts = ImportCounts::default();
        let copy = VersionCopy {
            importer,
            key: &key,
            summary: &entry.summary,
            counts: &mut counts,
        };
        // Listings omit tags and locks, so comparing them costs a request per version.
        let refreshes = importer.import.run > 1 && self.phase == ImportPhase::Copying;
        match &entry.presence {
            Presence::Pending(pending) if pending.is_rollback() && !self.may_delete(1) => counts.extra = 1,
            Presence::Pending(pending) => {
                if let Some(counts) = Box::pin(copy.delegate(pending)).await? {
                    return Ok(counts);
                }
                let is_large = entry.summary.size > limits::CHUNK_BYTES_MAX as u64;
                let permits = if is_large { LARGE_TRANSFER_PERMITS } else { 1 };
                let _permits = self.transfers.acquire_many(permits).await;
                let admission = importer.api.admitter.admit_unlimited()?;
                copy.copy(pending, &admission).await?;
            }
            Presence::Copied(version) if refreshes && !version.is_delete_marker => {
                let _permit = self.transfers.acquire().await;
                copy.refresh(version).await?;
            }
            _ => counts.extra = entry.is_extra().into(),
        }
        Ok(counts)
    }

    fn outcome(
        &self,
        name: String,
        counts: ImportCounts,
        errors: Vec<(String, ImportError)>,
    ) -> Result<KeyOutcome, ImportError> {
        let mut failures = Vec::new();
        for (version, error) in errors {
            if matches!(error, ImportError::Outdated | ImportError::Cluster(_)) {
                return Err(error);
            }
            tracing::warn!(bucket = %self.importer.bucket, key = ?name, %version, %error, "failed to import an object version");
            self.importer.api.imports.counters.import_failures.increment();
            failures.push(ImportFailure {
                key: name.clone(),
                version,
                reason: error.to_string(),
            });
        }
        Ok(KeyOutcome {
            name,
            counts,
            failures,
        })
    }
}

/// Returns whether a step can succeed without an operator's intervention.
pub(super) fn is_transient(error: &ImportError) -> bool {
    !matches!(
        error,
        ImportError::Unusable(_)
            | ImportError::Source(SourceError::Rejected(_))
            | ImportError::Cluster(RequestError::QuotaExceeded(_) | RequestError::Invalid(_))
    )
}
