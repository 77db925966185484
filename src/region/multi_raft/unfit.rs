//! Nodes that are not to lead, though they live: this one while its disk hangs, and others that say that they do not serve.
//!
//! Heartbeats wait for no disk. A leader whose disk hangs would therefore be the leader for as long as that lasts, and nobody could write
//! what it leads. So it does not name that any more: its leases end, since nobody renews a promise, and others elect as if it were gone. Where
//! the disk hangs again and again, that lasts until it was well for a while: one that takes 6 s for each batch would cost its groups their leases each time,
//! and its node would stay the leader.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use super::{GroupState, MultiRaft, State};
use crate::model::agreement::MemberId;
use crate::model::health::{CommitDelay, NodeHealth, RegionState};
use crate::model::limits;
use crate::model::tick::Tick;

impl MultiRaft {
    /// Looks whether the disk of this node hangs, or has of late.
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

    /// Whether its disk hung when this node looked last.
    pub(super) fn does_disk_hang(&self) -> bool {
        self.disk_hangs.load(Ordering::Relaxed)
    }

    /// How this node is, for the others. One whose disk has hung of late must get nothing to lead, whatever its own thresholds say.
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

    /// The members that should get nothing to lead: they are not heard, or have said of late that they do not serve.
    pub(super) fn unfit(&self, state: &State, now: Tick) -> BTreeSet<MemberId> {
        let mut unfit = state.liveness.suspected(now);
        let members = state.plan.members().keys().copied();
        unfit.extend(members.filter(|member| self.context.health.is_unhealthy(&member.node, now)));
        unfit
    }

    /// Whether others can lead a group. Where they cannot, giving it up would only end the reads that rest on leases.
    pub(super) fn can_be_led_by_others(&self, group: &GroupState, unfit: &BTreeSet<MemberId>) -> bool {
        group.voters.can_spare(self.own, |voter| !unfit.contains(&voter))
    }
}
