//! Keeps leadership away from nodes that are alive but unhealthy: this node while its disk is
//! stalled, and peers that report they cannot serve.
//!
//! Heartbeats do not depend on the disk, so a leader with a stalled disk would keep its groups and
//! block their writes. It therefore omits those groups from its heartbeats. Its leases expire, and
//! the other members elect a new leader.
//!
//! After repeated stalls, this continues for a stabilization period. Otherwise a disk that takes 6
//! s per batch would lose its leases on every batch while its node remained the leader.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use super::{GroupState, MultiRaft, State};
use crate::model::agreement::MemberId;
use crate::model::health::{CommitDelay, NodeHealth, RegionState};
use crate::model::limits;
use crate::model::tick::Tick;

impl MultiRaft {
    /// Checks whether the local disk is stalled or was recently, and logs transitions.
    pub(super) fn look_at_disk(&self, now: Tick) -> CommitDelay {
        let (context, region) = (&self.context, self.context.identity.region);
        let delay = context.health.commit_delay(context.committer.as_ref(), now);
        let hangs = delay.hangs();
        match (self.disk_hangs.swap(hangs, Ordering::Relaxed), hangs) {
            (false, true) => {
                let waits_ms = delay.batch_ms;
                tracing::warn!(%region, waits_ms, "the disk is stalled: until it recovers, this node gives up leadership \
                     wherever another node can lead; check the disk");
            }
            (true, false) => {
                let calm_ms = limits::DISK_CALM_MS;
                tracing::info!(%region, calm_ms, "the disk has recovered; this node resumes its share of leadership after a \
                     stabilization period without further stalls");
            }
            (false, false) | (true, true) => {}
        }
        delay
    }

    /// Returns whether the disk was stalled at the last check.
    pub(super) fn does_disk_hang(&self) -> bool {
        self.disk_hangs.load(Ordering::Relaxed)
    }

    /// Returns the health to report to peers. A recent disk stall overrides the configured
    /// thresholds, so that no leadership is transferred to this node.
    pub(in crate::region) fn own_health(&self) -> NodeHealth {
        let mut health = self.context.health.found();
        let disk = self.look_at_disk(self.now());
        if (disk.hung_batches > 0 || disk.is_unreadable) && health.state != RegionState::Unhealthy {
            health.state = RegionState::Unhealthy;
            let calm_seconds = limits::DISK_CALM_MS / 1000;
            let reason = format!("its disk hung or could not be read within the last {calm_seconds} s");
            health.reasons.push(reason);
        }
        health
    }

    /// Returns the members that should not lead because they are unreachable or recently reported
    /// being unhealthy.
    pub(super) fn unfit(&self, state: &State, now: Tick) -> BTreeSet<MemberId> {
        let mut unfit = state.liveness.suspected(now);
        let members = state.plan.members().keys().copied();
        unfit.extend(members.filter(|member| self.context.health.is_unhealthy(&member.node, now)));
        unfit
    }

    /// Returns whether the group has a healthy quorum without this node. If not, giving up
    /// leadership would only disable lease reads.
    pub(super) fn can_be_led_by_others(&self, group: &GroupState, unfit: &BTreeSet<MemberId>) -> bool {
        group.voters.can_spare(self.own, |voter| !unfit.contains(&voter))
    }
}
