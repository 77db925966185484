//! Bucket listing and deletion. Only a bucket's home region creates, configures and deletes it.
//!
//! A bucket can be deleted only if it is empty in every region. An object may be written between
//! the check and the deletion, so the check is repeated after all regions have applied the
//! deletion. If the second check fails, the bucket is restored, unless it has been re-created. A
//! write that is still in flight when the bucket is deleted is rejected (decision 0054).

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::admission::Admission;
use crate::coordinator::LocalRegion;
use crate::model::bucket::{Bucket, BucketRejection, ObjectListing, ObjectListingKind, ObjectQuery};
use crate::model::errors::RegionError;
use crate::model::ids::{Namespace, RegionId};
use crate::model::limits;
use crate::model::namespace::NamespaceConfiguration;
use crate::model::object;
use crate::model::request::{Action, Query, Request};
use crate::model::results::QueryResult;
use crate::model::session::Consistency;
use crate::wire::namespace::StoredSetting;

/// Timeout for checking that a bucket is empty in all regions. One client request runs the check
/// twice.
const EMPTY_CHECK_TIMEOUT: Duration = Duration::from_millis(limits::REQUEST_TIMEOUT_MS_DEFAULT / 3);

/// Converts a rejected bucket configuration change into a region error.
pub(super) fn bucket_error(rejection: BucketRejection) -> RegionError {
    let reason = rejection.to_string();
    match rejection {
        BucketRejection::Exists => RegionError::Conflict(reason),
        BucketRejection::NotFound => RegionError::NotFound(reason),
        BucketRejection::TooLarge(_) => RegionError::Invalid(reason),
    }
}

impl LocalRegion {
    /// Returns all buckets known to this node, sorted by name.
    pub fn buckets(&self) -> Vec<(Namespace, Arc<Bucket>)> {
        self.context().namespaces.buckets()
    }

    /// Returns the region that owns a multipart upload's records, or `None` if that region has left
    /// the cluster.
    pub fn upload_region(&self, id: &str) -> Option<RegionId> {
        let (_, regions) = self.cluster();
        object::upload_region(id).filter(|region| regions.contains(region))
    }

    /// Rejects an invalid bucket configuration or the deletion of a non-empty bucket.
    pub(super) async fn check_bucket(
        &self,
        namespace: &Namespace,
        current: &NamespaceConfiguration,
        proposed: &NamespaceConfiguration,
        admission: &Admission,
    ) -> Result<(), RegionError> {
        match (&current.bucket, &proposed.bucket) {
            (_, Some(_)) if proposed.home_region.is_none() => Err(RegionError::Invalid(
                "a bucket needs a home_region to evaluate conditional writes; specify a region \
                 from regions.toml"
                    .to_owned(),
            )),
            (Some(_), None) => {
                self.check_empty(namespace, Instant::now() + EMPTY_CHECK_TIMEOUT, admission)
                    .await
            }
            _ => Ok(()),
        }
    }

    /// Repeats the emptiness check after a bucket was deleted, and restores the bucket if the check
    /// fails.
    pub(super) async fn check_deleted(
        &self,
        namespace: &Namespace,
        deleted: Arc<Bucket>,
        admission: &Admission,
    ) -> Result<(), RegionError> {
        let deadline = Instant::now() + EMPTY_CHECK_TIMEOUT;
        // A region that has confirmed the deletion accepts no more writes.
        let result = match self.confirm_settings(deadline, admission).await {
            Ok(()) => self.check_empty(namespace, deadline, admission).await,
            Err(regions) => Err(RegionError::unavailable(format!(
                "{regions} did not confirm the deletion in time, so the bucket was not deleted: try again"
            ))),
        };
        if result.is_err() {
            let tags = self.configuration_tags(namespace).await?;
            let namespaces = &self.context().namespaces;
            if namespaces.read(namespace, |config| config.bucket.is_some()) {
                // The bucket was re-created. Its contents belong to the new owner, and the old
                // owner and policy must not be restored.
                return Ok(());
            }
            let bucket = Some(deleted);
            let restore = Self::setting_write(namespace, &StoredSetting::Bucket { bucket }, &tags, None);
            self.store_settings(vec![restore], None, admission).await?;
        }
        result
    }

    /// Checks that a bucket is empty, taking into account the writes acknowledged by every region.
    async fn check_empty(
        &self,
        bucket: &Namespace,
        deadline: Instant,
        admission: &Admission,
    ) -> Result<(), RegionError> {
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
        self.catch_up_with_all_regions(bucket, remaining(), admission)
            .await?;
        let request = Request {
            consistency: Some(Consistency::LocalQuorum),
            timeout: remaining(),
            ..Request::new(bucket.clone(), Action::Read(query))
        };
        match self.execute_internal(request, admission).await? {
            QueryResult::Objects(page) if page.entries.is_empty() => Ok(()),
            QueryResult::Objects(_) => Err(RegionError::Conflict(
                "the bucket is not empty: delete its objects first, with all their versions".to_owned(),
            )),
            _ => Err(RegionError::unexpected()),
        }
    }

    /// Admits and executes a request without a protocol layer, for simulated clients and tests.
    #[cfg(any(test, feature = "testing"))]
    pub async fn execute_direct(&self, request: &Request) -> Result<QueryResult, RegionError> {
        let admission = self.admit(0, None)?;
        let response = self.execute(request, &admission).await;
        response.result.map(|success| success.value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::bucket::BucketChange;
    use crate::model::ids::Key;
    use crate::model::namespace::NamespaceChange;
    use crate::model::object::ObjectVersion;
    use crate::model::request::{Operation, Precondition, Transaction, WriteRequest};
    use crate::node::test_cluster::TestCluster;

    fn bucket_owned_by(owner: &str) -> Bucket {
        Bucket {
            owner: owner.to_owned(),
            ..Bucket::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn delete_rollback_preserves_recreated_bucket() {
        let node = TestCluster::single_node().start_isolated().await;
        let (region, photos) = (node.region(), Namespace::bucket(None, "photos").unwrap());
        let create = NamespaceChange {
            home_region: Some(Some(region.region())),
            bucket: Some(Box::new(BucketChange::Create(bucket_owned_by("new")))),
            ..NamespaceChange::default()
        };
        let put = Operation::PutObject {
            version: Arc::new(ObjectVersion::default()),
            keeps_versions: false,
        };
        let key = Key::new("k").unwrap();
        let put = WriteRequest::new(photos.clone(), key, Precondition::None, put);
        for action in [
            Action::Configure(create, None),
            Action::Write(Transaction::single(put)),
        ] {
            region
                .execute_direct(&Request::new(photos.clone(), action))
                .await
                .unwrap();
        }
        let admission = region.admit(0, None).unwrap();
        let check = region.check_deleted(&photos, Arc::new(bucket_owned_by("old")), &admission);
        Box::pin(check).await.unwrap();
        assert_eq!(region.buckets()[0].1.owner, "new");
    }
}
