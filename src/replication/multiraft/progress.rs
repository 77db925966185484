//! Detects stalls by reading from the Raft groups, as a client would (decision 0107).
//!
//! Heartbeats can arrive although reads cannot complete: an election may never finish, the leader
//! may be unreachable from only this node, or the local replica may have stopped applying entries.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;

use atoll_cluster::health::HealthMonitor;
use atoll_cluster::state::GroupTable;
use atoll_core::model::consensus::{GroupId, REGION_GROUP};
use atoll_runtime::supervision::{Activity, Failure};
use futures_util::future::join_all;
use tokio::time::timeout;

use crate::multiraft::consensus::Consensus;
use crate::multiraft::leases::Leases;
use crate::multiraft::read_index::ReadIndex;

/// Duration of a read at which the node is stalled: twice the default request timeout.
const STALL_SECONDS: u32 = 10;
/// Duration above which a request is slow: the default request timeout.
const SLOW_SECONDS: u32 = 5;
/// Number of consecutive slow probes at which the node is stalled.
const SLOW_PROBES_MAX: u32 = 3;
/// Number of groups that a probe reads besides the local data groups. Covers all groups of a region
/// with nine nodes and three replicas.
const ROTATING_GROUPS: usize = 7;

/// Reports to the health monitor whether requests can complete in time on this node.
pub(super) struct ProgressProbe {
    pub(super) consensus: Arc<Consensus>,
    pub(super) groups: Arc<GroupTable>,
    pub(super) leases: Arc<Leases>,
    pub(super) reads: Arc<ReadIndex>,
    pub(super) health: Arc<HealthMonitor>,
    /// Number of consecutive slow probes.
    pub(super) slow_probes: AtomicU32,
    /// Position among the groups that are read in turn. Advances only after a fast probe, so that a
    /// stall is reported until the stalled group recovers.
    pub(super) rotation: AtomicUsize,
}

impl ProgressProbe {
    fn next_groups(&self) -> Vec<GroupId> {
        let is_local = |group: &GroupId| *group != REGION_GROUP && self.groups.holds(group.first);
        let (mut selected, others): (Vec<_>, Vec<_>) = self.groups.layout().groups().partition(is_local);
        // Nodes start at different groups, which spreads the reads across the leaders.
        let rank = self
            .consensus
            .configured
            .range(..self.consensus.local_node())
            .count();
        let start = rank * ROTATING_GROUPS + self.rotation.load(Ordering::Relaxed);
        for offset in 0..ROTATING_GROUPS.min(others.len()) {
            selected.push(others[(start + offset) % others.len()]);
        }
        selected
    }

    pub(super) async fn probe(self: Arc<Self>, _: Activity) -> Result<(), Failure> {
        let mut reads = Vec::new();
        for group in self.next_groups() {
            reads.push(self.reads.catch_up_with_leader(group.first));
        }
        // A read fails only after a lost quorum or a removal, which have their own health checks.
        let read_seconds = seconds_to_complete(join_all(reads)).await;
        let round_trip_ms = self.leases.quorum_round_trip_ms(self.consensus.now());
        let Some(read_seconds) = read_seconds else {
            self.health.set_requests_stalled(true);
            return Ok(());
        };
        let seconds = write_seconds(read_seconds, round_trip_ms);
        if seconds <= SLOW_SECONDS {
            self.slow_probes.store(0, Ordering::Relaxed);
            // A result in the last second does not end a stall, so that a slow node does not flap.
            if seconds < SLOW_SECONDS {
                self.health.set_requests_stalled(false);
                self.rotation.fetch_add(ROTATING_GROUPS, Ordering::Relaxed);
            }
        } else {
            let slow_probes = self.slow_probes.fetch_add(1, Ordering::Relaxed) + 1;
            if slow_probes >= SLOW_PROBES_MAX {
                self.health.set_requests_stalled(true);
            }
        }
        Ok(())
    }
}

/// Estimates the duration of a write from that of a read. A write can take two more round trips,
/// because it waits for the previous batch and for the replication request that is in flight.
fn write_seconds(read_seconds: u32, round_trip_ms: u64) -> u32 {
    let queued_seconds = round_trip_ms.saturating_mul(2) / 1000;
    read_seconds.saturating_add(u32::try_from(queued_seconds).unwrap_or(u32::MAX))
}

/// Returns the duration of `work`, rounded up, or `None` after [`STALL_SECONDS`]. A pause of the
/// whole process counts as one second.
async fn seconds_to_complete(work: impl Future) -> Option<u32> {
    let mut work = std::pin::pin!(work);
    for seconds in 1..=STALL_SECONDS {
        if timeout(Duration::from_secs(1), work.as_mut()).await.is_ok() {
            return Some(seconds);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use tokio::time::{advance, sleep};

    use super::*;

    #[test]
    fn round_trips_that_only_reads_can_afford_are_slow() {
        assert!(write_seconds(1, 1) < SLOW_SECONDS);
        assert!(write_seconds(3, 900) < SLOW_SECONDS);
        assert!(write_seconds(3, 2000) > SLOW_SECONDS);
    }

    #[tokio::test(start_paused = true)]
    async fn process_pause_is_not_a_stall() {
        let read = || seconds_to_complete(sleep(Duration::from_millis(60_500)));
        assert_eq!(read().await, None);
        let (seconds, ()) = tokio::join!(read(), advance(Duration::from_secs(60)));
        assert_eq!(seconds, Some(2));
    }
}
