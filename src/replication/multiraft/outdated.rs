//! Finds the replicas that a full disk keeps from applying deletes (decision 0100).
//!
//! A follower cannot skip the new data that precedes the deletes in the log, and has no room for a
//! snapshot. Once the leader's data is smaller, the follower drops its replica and receives a new one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::broadcast;
use atoll_core::format::group::{GroupContents, GroupRequest, GroupResponse};
use atoll_core::format::raft::StoredLogId;
use atoll_core::model::consensus::GroupId;
use atoll_runtime::env::store::{ReserveShare, StoreError};
use atoll_storage::partition::{highest_log_id, read_checkpoint, read_position};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::multiraft::client::NodeClient;
use crate::multiraft::consensus::Consensus;
use crate::multiraft::directory::GroupDirectory;
use crate::multiraft::group_partitions::GroupPartitions;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which a replica must have been missing a committed entry. Compactions may free enough
/// space in the meantime.
const STALL_MIN: Duration = Duration::from_secs(10);
/// A new replica must be smaller by this fraction, because receiving a snapshot needs extra space.
const SAVING_DIVISOR: u64 = 8;

/// Runs both sides of the comparison between a full follower and its leader.
pub(super) struct OutdatedReplicas {
    pub(super) consensus: Arc<Consensus>,
    pub(super) client: Arc<NodeClient>,
    pub(super) directory: Arc<GroupDirectory>,
    pub(super) partitions: Arc<GroupPartitions>,
    /// A committed entry that each replica was missing, and the time of that observation.
    pub(super) stalls: Mutex<BTreeMap<GroupId, (StoredLogId, Instant)>>,
}

impl OutdatedReplicas {
    /// Returns a group whose replica is stalled by a full disk, and would be smaller if replaced.
    pub(super) async fn find(&self) -> Option<GroupId> {
        let store = &self.partitions.store;
        let is_full = matches!(store.check_writable(0), Err(StoreError::DiskFull { .. }));
        if !is_full || !store.has_reserve(ReserveShare::Essential) {
            return None;
        }
        let groups: Vec<GroupId> = self.consensus.layout().groups().collect();
        for group in groups {
            let bytes = self.partitions.footprint(group);
            if bytes > 0
                && let Some(leader) = self.superseding(group).await
                && self.stalled_for(group, leader.committed) >= STALL_MIN
                && leader.bytes < bytes - bytes / SAVING_DIVISOR
            {
                self.stalls.lock().remove(&group);
                return Some(group);
            }
        }
        None
    }

    fn stalled_for(&self, group: GroupId, committed: StoredLogId) -> Duration {
        let mut stalls = self.stalls.lock();
        match stalls.get(&group).copied() {
            Some((entry, since)) if self.is_missing(group, entry) => since.elapsed(),
            _ => {
                stalls.insert(group, (committed, Instant::now()));
                Duration::ZERO
            }
        }
    }

    fn is_missing(&self, group: GroupId, entry: StoredLogId) -> bool {
        let highest = highest_log_id(self.partitions.store.as_ref(), group);
        highest.is_ok_and(|highest| highest.is_none_or(|id| id.index < entry.index && id.term <= entry.term))
    }

    /// Returns the leader's report if it proves that the local replica is redundant: a quorum has
    /// committed a later entry without this node, and has every local change.
    pub(super) async fn superseding(&self, group: GroupId) -> Option<GroupContents> {
        // A stopped group does not track its leader.
        let request = GroupRequest::Contents(group);
        let calls = broadcast(self.consensus.reachable_peers(), |node| {
            self.client.call_node(node, &request, REQUEST_TIMEOUT)
        });
        let leader = calls
            .responses()
            .await
            .into_iter()
            .find_map(|response| match response {
                Ok(GroupResponse::Contents(contents)) => contents,
                _ => None,
            })?;
        for partition in group.partitions() {
            let local = read_position(self.partitions.store.as_ref(), partition).ok()?;
            if !leader.vectors.get(&partition)?.covers_all(&local.vector) {
                return None;
            }
        }
        self.is_missing(group, leader.committed).then_some(leader)
    }

    /// Describes a group, if this node leads the group and all its members are reachable.
    pub(super) async fn contents(&self, group: GroupId) -> Option<GroupContents> {
        let led = self.directory.led_groups(&[group].into()).await.pop()?;
        let now = self.consensus.now();
        let suspected = self.consensus.lock().liveness.suspected(now);
        if suspected.iter().any(|member| led.contains(*member)) {
            return None;
        }
        let store = self.partitions.store.as_ref();
        let mut vectors = BTreeMap::new();
        for partition in group.partitions() {
            vectors.insert(partition, read_position(store, partition).ok()?.vector);
        }
        Some(GroupContents {
            vote: led.vote,
            committed: read_checkpoint(store, group).ok()?.last?,
            vectors,
            bytes: self.partitions.footprint(group),
        })
    }
}
