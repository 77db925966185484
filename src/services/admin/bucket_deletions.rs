//! Cleans up after interrupted `DeleteBucket` requests (decision 0135).

use std::sync::Arc;
use std::time::Duration;

use atoll_coordinator::request::Executor;
use atoll_core::inject_bug;
use atoll_core::model::cluster::MemberState;
use atoll_core::model::ids::Namespace;
use atoll_core::model::objects::bucket::Bucket;
use atoll_core::model::{RequestError, limits};
use atoll_runtime::supervision::{Activity, Failure, Next, Schedule, Spec, Supervisor, Worker, external};

/// Time after which a step of a deletion counts as interrupted. Each check times out sooner.
const INTERVAL: Duration = Duration::from_millis(limits::REQUEST_TIMEOUT_MS_DEFAULT / 2);

type BucketList = Vec<(Namespace, Arc<Bucket>)>;

/// Runs on every node, because the region's leader may run version 1.0.0. All writes are conditional.
pub(super) struct BucketDeletions {
    executor: Arc<Executor>,
    /// The buckets that were marked in the previous run.
    marked: BucketList,
    /// The deletions that were waiting for their last check in the previous run.
    unchecked: BucketList,
}

impl BucketDeletions {
    pub(super) fn start(executor: Arc<Executor>, supervisor: &Supervisor) {
        let create = move || Self {
            executor: Arc::clone(&executor),
            marked: Vec::new(),
            unchecked: Vec::new(),
        };
        supervisor.spawn_worker(Spec::new("bucket-deletions"), Schedule::every(INTERVAL), create);
    }

    /// Returns whether this region is the home of a bucket, or the home has left the cluster.
    fn is_responsible(&self, bucket: &Namespace) -> bool {
        let executor = &self.executor;
        let home = executor.namespaces.read(bucket, |config| config.home_region);
        home.is_some_and(|home| {
            let state = executor.peers.list().state(&home);
            home == executor.identity.region || state.is_some_and(|state| !state.is_linked())
        })
    }

    /// Lets clients write again to the buckets that were marked but not deleted.
    async fn remove_marks(&mut self) -> Result<(), RequestError> {
        inject_bug!(KeepBucketMark, return Ok(()));
        let executor = &self.executor;
        let mut marked = executor.namespaces.buckets();
        marked.retain(|(name, bucket)| bucket.is_being_deleted() && self.is_responsible(name));
        for (name, bucket) in unchanged(&mut self.marked, marked) {
            let admission = executor.admitter.admit_unlimited()?;
            let subrequests = executor.subrequests(&admission);
            let buckets = &executor.settings.buckets;
            buckets.cancel_deletion(&name, &bucket, subrequests).await?;
        }
        Ok(())
    }

    /// Restores the deleted buckets in which a node of version 1.0.0 has stored an object.
    async fn resume_checks(&mut self) -> Result<(), RequestError> {
        let executor = &self.executor;
        let buckets = &executor.settings.buckets;
        let unchecked = Vec::from_iter(buckets.unchecked.lock().clone());
        let mut result = Ok(());
        for (name, bucket) in unchanged(&mut self.unchecked, unchecked) {
            let admission = executor.admitter.admit_unlimited()?;
            let subrequests = executor.subrequests(&admission);
            result = result.and(buckets.resume_check(&name, &bucket, subrequests).await);
        }
        result
    }
}

/// Replaces `previous` with `current`, and returns the entries that are in both.
fn unchanged(previous: &mut BucketList, current: BucketList) -> BucketList {
    let mut common = std::mem::replace(previous, current);
    common.retain(|entry| previous.contains(entry));
    common
}

impl Worker for BucketDeletions {
    async fn run(&mut self, _: &Activity) -> Result<Next, Failure> {
        if self.executor.peers.local_state() == Some(MemberState::Active) {
            let removed = Box::pin(self.remove_marks()).await;
            let resumed = Box::pin(self.resume_checks()).await;
            removed.and(resumed).map_err(external)?;
        }
        Ok(Next::Scheduled)
    }
}
