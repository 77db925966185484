//! Periodic workers that are active on one node per region.

use atoll_cluster::state::GroupTable;
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_runtime::supervision::{Activity, Failure, Next, Worker};

/// Returns whether this node runs the region's jobs. Long runs call this between their steps.
pub(crate) fn is_region_leader(groups: &GroupTable) -> bool {
    groups.leads(SYSTEM_PARTITION)
}

/// A periodic worker whose main work runs only on the leader of the system partition.
///
/// Each run calls [`Self::prepare`], followed by either [`Self::lead`] or [`Self::stand_by`]. A loss
/// of leadership does not cancel the current run.
pub trait LeaderWorker: Send + 'static {
    /// Returns the Raft groups of the worker's engine.
    fn groups(&self) -> &GroupTable;

    /// Returns `false` if even the leader must stand by, for example while its region joins.
    fn is_enabled(&self) -> bool {
        true
    }

    /// Performs the work that every node needs, such as updating metrics. An error ends the run.
    fn prepare(&mut self, _activity: &Activity) -> impl Future<Output = Result<(), Failure>> + Send {
        std::future::ready(Ok(()))
    }

    /// Performs the leader's work.
    fn lead(&mut self, activity: &Activity) -> impl Future<Output = Result<Next, Failure>> + Send;

    /// Releases the state and withdraws the reports of an earlier leadership.
    fn stand_by(&mut self, _activity: &Activity) -> Next {
        Next::Scheduled
    }

    /// Completes when the next run should start early, like [`Worker::notified`].
    fn notified(&mut self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }
}

/// Runs a [`LeaderWorker`] as a supervised [`Worker`].
pub struct OnLeader<W>(pub W);

impl<W: LeaderWorker> Worker for OnLeader<W> {
    async fn run(&mut self, activity: &Activity) -> Result<Next, Failure> {
        let worker = &mut self.0;
        worker.prepare(activity).await?;
        if is_region_leader(worker.groups()) && worker.is_enabled() {
            worker.lead(activity).await
        } else {
            Ok(worker.stand_by(activity))
        }
    }

    fn notified(&mut self) -> impl Future<Output = ()> + Send {
        self.0.notified()
    }
}

#[cfg(test)]
#[path = "leader_test.rs"]
mod tests;
