//! Aborts the multipart uploads of deleted buckets. These uploads count against the quota, although
//! no client can list or abort them. The hourly lifecycle pass cleans up any uploads missed because
//! of a failure or restart.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_core::model::ids::Namespace;
use atoll_core::model::limits;
use atoll_core::model::time::Backoff;
use atoll_runtime::supervision::{Activity, Failure, Next, Schedule, Spec, Supervisor, Worker};

use crate::lifecycle::Lifecycle;

/// Minimum delay between deleting a bucket and aborting its multipart uploads. If an object was
/// written concurrently with the deletion, the bucket is restored within this delay.
const ORPHANED_UPLOAD_DELAY: Duration = Duration::from_millis(limits::REQUEST_TIMEOUT_MS_DEFAULT);
/// The default retry after a failed run would shorten [`ORPHANED_UPLOAD_DELAY`].
const RETRY: Backoff = Backoff::new(ORPHANED_UPLOAD_DELAY, ORPHANED_UPLOAD_DELAY);

/// Runs a lifecycle scan of each bucket shortly after its deletion.
pub(crate) struct OrphanedUploads {
    lifecycle: Arc<Lifecycle>,
    namespaces: Arc<NamespaceCatalog>,
    /// Buckets that were deleted before the previous run ended. Must start empty, because a
    /// restarted worker runs without waiting for [`ORPHANED_UPLOAD_DELAY`].
    deleted: Vec<Namespace>,
}

impl OrphanedUploads {
    pub(crate) fn start(
        lifecycle: Arc<Lifecycle>,
        namespaces: Arc<NamespaceCatalog>,
        supervisor: &Supervisor,
    ) {
        let schedule = Schedule::every(ORPHANED_UPLOAD_DELAY)
            .first_after(Duration::ZERO)
            .retry(RETRY);
        supervisor.spawn_worker(Spec::new("orphaned-uploads"), schedule, move || Self {
            lifecycle: Arc::clone(&lifecycle),
            namespaces: Arc::clone(&namespaces),
            deleted: Vec::new(),
        });
    }
}

impl Worker for OrphanedUploads {
    async fn run(&mut self, activity: &Activity) -> Result<Next, Failure> {
        let deleted = std::mem::take(&mut self.deleted);
        let result = self.lifecycle.expire(deleted, activity).await;
        self.deleted.extend(self.namespaces.take_deleted_buckets());
        result.map(|()| Next::Scheduled)
    }
}
