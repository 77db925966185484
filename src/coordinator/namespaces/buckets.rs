//! Bucket deletion. Only a bucket's home region creates, configures and deletes it.
//!
//! A bucket can be deleted only if it is empty in every region. An object may be written between
//! the check and the deletion, so the bucket is first marked, which holds back its writes. The check
//! is repeated after all regions enforce the mark, and the bucket is then deleted or unmarked. The
//! deletion is conditional on the mark, so removing the mark is always safe (decision 0054).
//!
//! Version 1.0.0 stores the mark but does not enforce it. Below feature level 3, a third check
//! therefore follows the deletion, and restores the bucket if it fails (decision 0135).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_core::format::namespace::StoredSetting;
use atoll_core::inject_bug;
use atoll_core::model::causality::Consistency;
use atoll_core::model::ids::Namespace;
use atoll_core::model::namespaces::NamespaceConfiguration;
use atoll_core::model::objects::bucket::{Bucket, DELETING, ObjectListing, ObjectListingKind, ObjectQuery};
use atoll_core::model::request::{Action, Query, Request};
use atoll_core::model::{RequestError, limits};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::namespaces::confirmations::Confirmations;
use crate::namespaces::settings_store::{SettingTags, SettingsStore, setting_write, store_settings};
use crate::request::execution::Subrequests;
use crate::routing::ClusterRegions;

/// Timeout for checking that a bucket is empty in all regions. One client request runs the check
/// up to three times.
const EMPTY_CHECK_TIMEOUT: Duration = Duration::from_millis(limits::REQUEST_TIMEOUT_MS_DEFAULT / 3);

/// Checks the settings changes that create, configure or delete a bucket.
pub struct Buckets {
    pub namespaces: Arc<NamespaceCatalog>,
    pub regions: Arc<ClusterRegions>,
    pub settings_store: Arc<SettingsStore>,
    pub confirmations: Arc<Confirmations>,
    /// The buckets that this node may have deleted below feature level 3, until their last check.
    pub unchecked: Arc<Mutex<BTreeMap<Namespace, Arc<Bucket>>>>,
}

impl Buckets {
    /// Rejects an invalid bucket configuration or the deletion of a non-empty bucket.
    pub(crate) async fn check_bucket(
        &self,
        namespace: &Namespace,
        current: &NamespaceConfiguration,
        proposed: &NamespaceConfiguration,
        subrequests: Subrequests<'_>,
    ) -> Result<(), RequestError> {
        match (&current.bucket, &proposed.bucket) {
            (_, Some(_)) if proposed.home_region.is_none() => Err(RequestError::Invalid(
                "a bucket needs a home_region to evaluate conditional writes; specify a region \
                 from regions.toml"
                    .to_owned(),
            )),
            (Some(bucket), None) if bucket.import().is_some() => Err(RequestError::Conflict(
                "the bucket is being imported: run `atoll import finish` or `atoll import cancel` first"
                    .to_owned(),
            )),
            (Some(bucket), None) if !bucket.is_being_deleted() => {
                self.check_empty(namespace, Instant::now() + EMPTY_CHECK_TIMEOUT, subrequests)
                    .await
            }
            _ => Ok(()),
        }
    }

    /// Runs the next step toward the deletion of `bucket`, whose settings have the ETags `tags`.
    /// Returns whether the bucket can be deleted. If not, the caller must reread the settings.
    pub(crate) async fn prepare_deletion(
        &self,
        namespace: &Namespace,
        bucket: &Bucket,
        tags: &SettingTags,
        subrequests: Subrequests<'_>,
    ) -> Result<bool, RequestError> {
        if !bucket.is_being_deleted() {
            toggle_mark(namespace, bucket, tags, subrequests).await?;
            return Ok(false);
        }
        let result = self.check_still_empty(namespace, subrequests).await;
        if result.is_err() {
            toggle_mark(namespace, bucket, tags, subrequests).await?;
        }
        result.map(|()| true)
    }

    /// Removes the mark of an interrupted deletion, unless the settings no longer equal `marked`.
    /// Must run in the bucket's home region, unless that region has left the cluster.
    pub async fn cancel_deletion(
        &self,
        namespace: &Namespace,
        marked: &Bucket,
        subrequests: Subrequests<'_>,
    ) -> Result<(), RequestError> {
        let tags = self.settings_store.configuration_tags(namespace).await?;
        if self.namespaces.get(namespace).bucket.as_deref() != Some(marked) {
            return Ok(());
        }
        toggle_mark(namespace, marked, &tags, subrequests).await
    }

    /// Checks that a marked or deleted bucket is empty once no region accepts its writes.
    async fn check_still_empty(
        &self,
        namespace: &Namespace,
        subrequests: Subrequests<'_>,
    ) -> Result<(), RequestError> {
        inject_bug!(CheckEmptyOnce, return Ok(()));
        let deadline = Instant::now() + EMPTY_CHECK_TIMEOUT;
        let confirming = self
            .confirmations
            .confirm_settings(deadline, subrequests.admission);
        match confirming.await {
            Ok(()) => self.check_empty(namespace, deadline, subrequests).await,
            Err(regions) => Err(RequestError::unavailable(format!(
                "{regions} did not confirm the deletion in time, so the bucket was not deleted: try again"
            ))),
        }
    }

    /// Repeats the emptiness check after a deletion whose mark some nodes may have ignored, and
    /// restores the bucket if the check fails.
    pub async fn check_deleted(
        &self,
        namespace: &Namespace,
        deleted: Arc<Bucket>,
        subrequests: Subrequests<'_>,
    ) -> Result<(), RequestError> {
        let mut result = self.check_still_empty(namespace, subrequests).await;
        if result.is_err() {
            let restored = self.restore(namespace, &deleted, subrequests).await;
            if !restored.map_err(|error| error.after_commit("the bucket was deleted"))? {
                result = Ok(());
            }
        }
        self.on_checked(namespace, &deleted);
        result
    }

    /// Runs the check of [`Self::check_deleted`] for an interrupted request. Restores the bucket only
    /// if it has an object, because a retry of the request may have reported the deletion.
    pub async fn resume_check(
        &self,
        namespace: &Namespace,
        deleted: &Bucket,
        subrequests: Subrequests<'_>,
    ) -> Result<(), RequestError> {
        let current = self.namespaces.get(namespace).bucket;
        match current.as_deref() {
            // The deletion can still commit until the mark is removed.
            Some(current) if current == deleted => return Ok(()),
            Some(_) => {}
            None => match self.check_still_empty(namespace, subrequests).await {
                Err(RequestError::Conflict(_)) => {
                    self.restore(namespace, deleted, subrequests).await?;
                }
                checked => checked?,
            },
        }
        self.on_checked(namespace, deleted);
        Ok(())
    }

    fn on_checked(&self, namespace: &Namespace, deleted: &Bucket) {
        let mut unchecked = self.unchecked.lock();
        unchecked.retain(|name, bucket| name != namespace || **bucket != *deleted);
    }

    /// Restores a deleted bucket without its mark. Returns `false` if the bucket was re-created. Its
    /// contents then belong to the new owner, and the old owner and policy must not be restored.
    async fn restore(
        &self,
        namespace: &Namespace,
        deleted: &Bucket,
        subrequests: Subrequests<'_>,
    ) -> Result<bool, RequestError> {
        let mut restored = deleted.clone();
        restored.changes = restored.changes.saturating_add(1);
        restored.documents.remove(DELETING);
        let tags = self.settings_store.configuration_tags(namespace).await?;
        if let Some(current) = self.namespaces.get(namespace).bucket {
            return Ok(current.id == deleted.id && current.owner == deleted.owner);
        }
        let bucket = Some(Arc::new(restored));
        let write = setting_write(namespace, &StoredSetting::Bucket { bucket }, &tags, None);
        store_settings(vec![write], None, subrequests).await?;
        Ok(true)
    }

    /// Checks that a bucket is empty, taking into account the writes acknowledged by every region.
    async fn check_empty(
        &self,
        bucket: &Namespace,
        deadline: Instant,
        subrequests: Subrequests<'_>,
    ) -> Result<(), RequestError> {
        let listing = ObjectListing {
            bucket: bucket.clone(),
            kind: ObjectListingKind::Versions,
            prefix: String::new(),
            delimiter: String::new(),
            after: None,
            limit: 1,
        };
        let query = Query::Objects(ObjectQuery::Listing(listing));
        let remaining = || deadline.saturating_duration_since(Instant::now());
        self.regions
            .catch_up_with_all_regions(bucket, remaining(), subrequests)
            .await?;
        let request = Request {
            consistency: Some(Consistency::LocalQuorum),
            timeout: remaining(),
            ..Request::new(bucket.clone(), Action::Read(query))
        };
        let page = subrequests.execute(request).await?.into_objects()?;
        if page.entries.is_empty() {
            return Ok(());
        }
        Err(RequestError::Conflict(
            "the bucket is not empty: delete its objects first, with all their versions".to_owned(),
        ))
    }
}

/// Adds or removes the mark of a deletion. Does nothing if the settings no longer match `tags`.
async fn toggle_mark(
    namespace: &Namespace,
    bucket: &Bucket,
    tags: &SettingTags,
    subrequests: Subrequests<'_>,
) -> Result<(), RequestError> {
    let mut changed = bucket.clone();
    changed.changes = changed.changes.saturating_add(1);
    if changed.documents.remove(DELETING).is_none() {
        changed.documents.insert(DELETING.to_owned(), String::new());
    }
    let bucket = Some(Arc::new(changed));
    let write = setting_write(namespace, &StoredSetting::Bucket { bucket }, tags, None);
    match store_settings(vec![write], None, subrequests).await {
        Err(RequestError::Conflict(_)) => Ok(()),
        stored => stored,
    }
}
