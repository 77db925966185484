//! Lets a partition wait for changes in other partitions, which other nodes of the region may hold.

use async_trait::async_trait;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::replication::inbox::Blocked;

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
#[async_trait]
pub trait FrontierWaiter: Send + Sync {
    /// Waits a few seconds for the frontier of a commit in `partition`, and fetches missing changes.
    async fn wait_for_frontier(&self, partition: PartitionId, commit: Blocked<'_>) -> FrontierStatus;
}
