//! Keeps leadership away from nodes that are alive but unhealthy: this node while its disk is
//! stalled, and peers that report they cannot serve.
//!
//! Heartbeats do not depend on the disk, so a leader with a stalled disk would keep its groups and
//! block their writes. It therefore omits those groups from its heartbeats. Its leases expire, and
//! the other members elect a new leader.
//!
//! After repeated stalls, the node keeps omitting the groups for a stabilization period. Otherwise
//! a node whose disk takes six seconds per batch would lose its leases during every batch but
//! remain the leader.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use super::{GroupState, MultiRaft, State};
use crate::model::consensus::MemberId;
use crate::model::health::{CommitDelay, NodeHealth, RegionState};
use crate::model::limits;
use crate::model::tick::Tick;

impl MultiRaft {
    /// Checks whether the local disk is stalled or has stalled recently. Logs when a stall starts
    /// or ends.
    pub(super) fn check_disk(&self, now: Tick) -> CommitDelay {
        let (context, region) = (&self.context, self.context.identity.region);
        let delay = context
            .health
            .commit_delay(context.database.committer.as_ref(), now);
        let is_stalled = delay.is_stalled();
        match (self.disk_stalled.swap(is_stalled, Ordering::Relaxed), is_stalled) {
            (false, true) => {
                let stalled_ms = delay.batch_ms;
                tracing::warn!(%region, stalled_ms, "the disk is stalled: until it recovers, this node gives up leadership \
                     wherever another node can lead; check the disk");
            }
            (true, false) => {
                let stabilization_ms = limits::DISK_STABILIZATION_MS;
                tracing::info!(%region, stabilization_ms, "the disk has recovered; this node resumes its share of leadership after a \
                     stabilization period without further stalls");
            }
            (false, false) | (true, true) => {}
        }
        delay
    }

    /// Returns whether the disk was stalled at the last check.
    pub(super) fn is_disk_stalled(&self) -> bool {
        self.disk_stalled.load(Ordering::Relaxed)
    }

    /// Returns this node's health for reporting to peers. After a recent disk stall, the node is
    /// reported as unhealthy regardless of the configured thresholds. This keeps peers from
    /// transferring leadership to it.
    pub(in crate::region) fn local_health(&self) -> NodeHealth {
        let mut health = self.context.health.local_health();
        let disk = self.check_disk(self.now());
        if (disk.stalled_batches > 0 || disk.is_unreadable) && health.state != RegionState::Unhealthy {
            health.state = RegionState::Unhealthy;
            let stabilization_seconds = limits::DISK_STABILIZATION_MS / 1000;
            let reason =
                format!("its disk hung or could not be read within the last {stabilization_seconds} s");
            health.reasons.push(reason);
        }
        health
    }

    /// Returns the members that should not lead because they are unreachable or recently reported
    /// being unhealthy.
    pub(super) fn unhealthy_members(&self, state: &State, now: Tick) -> BTreeSet<MemberId> {
        let mut unhealthy = state.liveness.suspected(now);
        let members = state.plan.members().keys().copied();
        unhealthy.extend(members.filter(|member| self.context.health.is_unhealthy(&member.node, now)));
        unhealthy
    }

    /// Returns whether the group has a healthy quorum without this node. If not, no other node
    /// could take over, and giving up leadership would only disable lease-based reads.
    pub(super) fn can_be_led_by_others(&self, group: &GroupState, unhealthy: &BTreeSet<MemberId>) -> bool {
        group
            .voters
            .can_spare(self.local_id, |voter| !unhealthy.contains(&voter))
    }
}
