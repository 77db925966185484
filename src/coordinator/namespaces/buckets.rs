//! Bucket deletion. Only a bucket's home region creates, configures and deletes it.
//!
//! A bucket can be deleted only if it is empty in every region. An object may be written between
//! the check and the deletion, so the check is repeated after all regions have applied the
//! deletion. If the second check fails, the bucket is restored, unless it has been re-created. A
//! write that is still in flight when the bucket is deleted is rejected (decision 0054).

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_core::format::namespace::StoredSetting;
use atoll_core::inject_bug;
use atoll_core::model::causality::Consistency;
use atoll_core::model::ids::Namespace;
use atoll_core::model::namespaces::NamespaceConfiguration;
use atoll_core::model::objects::bucket::{Bucket, ObjectListing, ObjectListingKind, ObjectQuery};
use atoll_core::model::request::{Action, Query, Request};
use atoll_core::model::{RequestError, limits};
use tokio::time::Instant;

use crate::namespaces::confirmations::Confirmations;
use crate::namespaces::settings_store::{SettingsStore, setting_write, store_settings};
use crate::request::execution::Subrequests;
use crate::routing::ClusterRegions;

/// Timeout for checking that a bucket is empty in all regions. One client request runs the check
/// twice.
const EMPTY_CHECK_TIMEOUT: Duration = Duration::from_millis(limits::REQUEST_TIMEOUT_MS_DEFAULT / 3);

/// Checks the settings changes that create, configure or delete a bucket.
pub struct Buckets {
    pub namespaces: Arc<NamespaceCatalog>,
    pub regions: Arc<ClusterRegions>,
    pub settings_store: Arc<SettingsStore>,
    pub confirmations: Arc<Confirmations>,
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
            (Some(_), None) => {
                self.check_empty(namespace, Instant::now() + EMPTY_CHECK_TIMEOUT, subrequests)
                    .await
            }
            _ => Ok(()),
        }
    }

    /// Repeats the emptiness check after a bucket was deleted, and restores the bucket if the check
    /// fails.
    pub async fn check_deleted(
        &self,
        namespace: &Namespace,
        deleted: Arc<Bucket>,
        subrequests: Subrequests<'_>,
    ) -> Result<(), RequestError> {
        inject_bug!(CheckEmptyOnce, return Ok(()));
        let deadline = Instant::now() + EMPTY_CHECK_TIMEOUT;
        // A region that has confirmed the deletion accepts no more writes.
        let confirming = self
            .confirmations
            .confirm_settings(deadline, subrequests.admission);
        let result = match confirming.await {
            Ok(()) => self.check_empty(namespace, deadline, subrequests).await,
            Err(regions) => Err(RequestError::unavailable(format!(
                "{regions} did not confirm the deletion in time, so the bucket was not deleted: try again"
            ))),
        };
        if result.is_err() {
            let not_restored = |error: RequestError| error.after_commit("the bucket was deleted");
            let tags = self
                .settings_store
                .configuration_tags(namespace)
                .await
                .map_err(not_restored)?;
            if self.namespaces.read(namespace, |config| config.bucket.is_some()) {
                // The bucket was re-created. Its contents belong to the new owner, and the old
                // owner and policy must not be restored.
                return Ok(());
            }
            let bucket = Some(deleted);
            let restore = setting_write(namespace, &StoredSetting::Bucket { bucket }, &tags, None);
            store_settings(vec![restore], None, subrequests)
                .await
                .map_err(not_restored)?;
        }
        result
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
