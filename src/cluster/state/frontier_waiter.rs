//! Lets a partition wait for changes in other partitions, which other nodes of the region may hold.

use atoll_core::model::ids::PartitionId;
use atoll_core::model::replication::Blocked;
use futures_util::future::BoxFuture;

/// The result of waiting for the frontier of a remote commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FrontierStatus {
    /// The region has applied all changes in the frontier that still exist.
    Applied,
    /// Changes are still missing, so the wait must be repeated.
    Pending,
    /// The commit's sender has lost both the commit and a part of its frontier.
    Lost,
}

/// Implemented by the coordinator, which can reach the leaders of all partitions.
pub trait FrontierWaiter: Send + Sync {
    /// Waits a few seconds for the frontier of a commit in `partition`, and fetches missing changes.
    fn wait_for_frontier<'a>(
        &'a self,
        partition: PartitionId,
        commit: Blocked<'a>,
    ) -> BoxFuture<'a, FrontierStatus>;
}
