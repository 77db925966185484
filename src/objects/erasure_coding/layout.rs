//! Determines which of the region's nodes can hold shards, and tracks their outages.

use std::collections::{BTreeMap, BTreeSet};

use atoll_core::inject_bug;
use atoll_core::model::RequestError;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::health::{Condition, Severity, Subject};
use atoll_core::model::ids::{NodeId, Zone};
use atoll_core::model::objects::{
    Coding, DiskReport, DiskState, PackId, Scheme, ShardCandidate, ShardHealth, ShardState, StorageReport,
    Stripe, StripeLayout, Tier,
};
use tokio::time::Instant;

use crate::erasure_coding::region::PackRegion;

/// Share of each disk that conversions to a larger scheme leave free for uploads.
const FREE_PERCENT: u64 = 20;
/// Like [`FREE_PERCENT`], for stripes that cannot lose another shard. Protecting stored data takes
/// precedence over space for new data.
const URGENT_FREE_PERCENT: u64 = 5;

/// The time since which each unreachable member, or member without a usable disk, has been down.
pub(crate) type Outages = BTreeMap<NodeId, Instant>;

/// The region's nodes at one moment.
pub struct RegionLayout {
    /// The nodes for hot and for warm stripes. Excludes nodes whose grace period has ended.
    tiers: [StripeLayout; 2],
    /// Nodes that are down, but whose grace period has not ended.
    waiting: BTreeSet<NodeId>,
    /// Reachable nodes that are being removed.
    leaving: BTreeSet<NodeId>,
    /// Bytes that this node may still add to each node by converting stripes to a larger scheme.
    growth_budget: u64,
    /// Like `growth_budget`, for stripes that cannot lose another shard.
    urgent_growth_budget: u64,
    /// Number of stripes that would gain redundancy from a conversion, but exceed the budget.
    pub(super) postponed_conversions: u64,
    /// Number of 2+1 stripes whose conversion waits for the finalization of the upgrade.
    pub(super) unfinalized_conversions: u64,
    /// Whether nodes of Atoll 1.0 may be running, whose automatic scheme can be 2+1.
    pub(super) may_have_old_nodes: bool,
}

/// Returns the space on a node's disks that exceeds `free_percent` of their size.
fn spare_bytes(disks: &[DiskReport], free_percent: u64) -> u64 {
    let healthy = disks.iter().filter(|disk| disk.state == DiskState::Healthy);
    let spare = healthy.map(|disk| {
        disk.available_bytes
            .saturating_sub(disk.total_bytes / 100 * free_percent)
    });
    spare.fold(0, u64::saturating_add)
}

fn candidate(node: NodeId, zone: Option<Zone>, disks: &[DiskReport], tier: Tier) -> ShardCandidate {
    let is_in_service = |disk: &&DiskReport| {
        matches!(
            disk.state,
            DiskState::Healthy | DiskState::Full | DiskState::ReadOnly
        )
    };
    let disks = || disks.iter().filter(is_in_service);
    let has_class = disks().any(|disk| disk.class == tier);
    let sizes = disks()
        .filter(|disk| disk.class == tier || !has_class)
        .map(|disk| disk.total_bytes);
    ShardCandidate {
        node,
        zone,
        capacity_bytes: sizes.fold(0, u64::saturating_add),
        has_room: disks().any(|disk| disk.state == DiskState::Healthy),
    }
}

pub(super) fn staying_nodes(region: &PackRegion) -> Vec<NodeId> {
    let staying = region.raft.as_ref().map(|raft| raft.router.staying_nodes());
    staying.unwrap_or_else(|| vec![region.identity.node])
}

impl RegionLayout {
    /// Queries the region's nodes.
    pub async fn load(region: &PackRegion) -> Self {
        region.layout(&region.recent_reports().await)
    }

    fn new(region: &PackRegion, reports: &[(NodeId, Option<StorageReport>)]) -> Self {
        let staying = staying_nodes(region);
        let mut outages = region.outages.lock();
        let previous = std::mem::take(&mut *outages);
        let empty = StripeLayout {
            coding: region.config.coding,
            factor: region.config.replication_factor().get().min(staying.len()),
            nodes: Vec::new(),
        };
        let mut layout = Self {
            tiers: [empty.clone(), empty],
            waiting: BTreeSet::new(),
            leaving: BTreeSet::new(),
            growth_budget: u64::MAX,
            urgent_growth_budget: u64::MAX,
            postponed_conversions: 0,
            unfinalized_conversions: 0,
            may_have_old_nodes: region.levels.active() < FeatureLevel::V3,
        };
        for (node, report) in reports {
            let disks = report.as_ref().map_or(&[][..], |report| &report.disks);
            let is_down = disks.iter().all(|disk| disk.state == DiskState::Failed);
            if is_down {
                let since = previous.get(node).copied().unwrap_or_else(Instant::now);
                outages.insert(*node, since);
                if since.elapsed() >= region.options.repair_after || !staying.contains(node) {
                    continue;
                }
                layout.waiting.insert(*node);
            } else if !staying.contains(node) {
                layout.leaving.insert(*node);
                continue;
            } else {
                // Every node converts stripes, so each may use only its share of the space.
                let share = |free_percent| spare_bytes(disks, free_percent) / reports.len() as u64;
                layout.growth_budget = layout.growth_budget.min(share(FREE_PERCENT));
                inject_bug!(PreferSpaceToRedundancy, layout.growth_budget = share(30));
                layout.urgent_growth_budget = layout.urgent_growth_budget.min(share(URGENT_FREE_PERCENT));
            }
            let zone = region.config.stripe_zone(*node, &staying);
            for (layout, tier) in layout.tiers.iter_mut().zip(Tier::ALL) {
                layout.nodes.push(candidate(*node, zone, disks, tier));
            }
        }
        layout
    }

    fn tier(&self, tier: Tier) -> &StripeLayout {
        &self.tiers[usize::from(tier != Tier::Hot)]
    }

    /// Returns the scheme for new stripes. Full nodes do not count. Nodes in their grace period do,
    /// so a restart delays packing instead of changing the scheme.
    pub fn scheme(&self, tier: Tier) -> Option<Scheme> {
        let mut layout = self.tier(tier).clone();
        layout
            .nodes
            .retain(|node| node.has_room || self.waiting.contains(&node.node));
        layout.scheme()
    }

    /// Returns the scheme and the holders for a new stripe.
    pub fn place(&self, tier: Tier, pack: PackId) -> Result<(Scheme, Vec<NodeId>), RequestError> {
        let placed = self
            .scheme(tier)
            .and_then(|scheme| Some((scheme, self.tier(tier).place(pack, scheme)?)));
        placed.ok_or_else(|| {
            RequestError::unavailable(
                "too few nodes are reachable and have free space for a new stripe: see `atoll storage status`",
            )
        })
    }

    pub(crate) fn is_leaving(&self, node: NodeId) -> bool {
        self.leaving.contains(&node)
    }

    /// Classifies a shard. `state` is `None` if the holder did not respond.
    pub fn health(&self, holder: NodeId, state: Option<ShardState>) -> ShardHealth {
        let is_listed = self.tiers[0].nodes.iter().any(|node| node.node == holder);
        match state {
            Some(ShardState::Present) => ShardHealth::Healthy,
            None if is_listed || self.leaving.contains(&holder) => ShardHealth::Waiting,
            _ => ShardHealth::Lost,
        }
    }

    /// Returns the shards to rebuild or move, each with its new holder.
    pub fn plan(
        &self,
        tier: Tier,
        pack: PackId,
        stripe: &Stripe,
        health: &[ShardHealth],
    ) -> Vec<(usize, NodeId)> {
        self.tier(tier)
            .plan(pack, stripe, health, self.waiting.is_empty())
    }

    /// Returns whether the chunks of a stripe should be encoded again with the current scheme, and
    /// reserves any additional space.
    pub(crate) fn should_convert(&mut self, tier: Tier, pack: PackId, stripe: &Stripe) -> bool {
        let (layout, Ok((best, _))) = (self.tier(tier), self.place(tier, pack)) else {
            return false;
        };
        let holders = stripe.shards.iter().map(|shard| shard.node);
        let grows = best.is_larger_than(stripe.scheme);
        if best == stripe.scheme {
            return false;
        } else if holders.clone().any(|node| self.leaving.contains(&node)) {
            let health = vec![ShardHealth::Healthy; stripe.shards.len()];
            return self.plan(tier, pack, stripe, &health).is_empty();
        }
        let lost = holders.filter(|node| self.health(*node, None) == ShardHealth::Lost);
        let redundancy = usize::from(stripe.scheme.parity).saturating_sub(lost.count());
        let adds_redundancy = usize::from(best.parity) > redundancy;
        let is_better = if layout.supports(stripe.scheme) {
            inject_bug!(IgnoreSchemeChange, return false);
            let would_be_reverted = self.may_have_old_nodes
                && layout.coding == Coding::Auto
                && grows
                && stripe.scheme == Scheme::new(2, 1);
            let is_current = layout.scheme() == Some(best);
            if is_current && would_be_reverted {
                self.unfinalized_conversions += u64::from(adds_redundancy);
                return false;
            }
            is_current
        } else {
            // No node can take over the lost shards, so only a narrower scheme restores redundancy.
            adds_redundancy
        };
        if !is_better || !grows {
            return is_better;
        }
        let shard_bytes =
            u64::from(stripe.shard_bytes) * u64::from(stripe.scheme.data) / u64::from(best.data);
        let budget = if redundancy == 0 {
            self.urgent_growth_budget
        } else {
            self.growth_budget
        };
        if shard_bytes > budget {
            self.postponed_conversions += u64::from(adds_redundancy);
            return false;
        }
        self.growth_budget = self.growth_budget.saturating_sub(shard_bytes);
        self.urgent_growth_budget = self.urgent_growth_budget.saturating_sub(shard_bytes);
        true
    }

    /// Describes the conversions that [`Self::should_convert`] has rejected for lack of space.
    pub(crate) fn conversion_condition(count: u64) -> Option<Condition> {
        (count > 0).then(|| Condition {
            subject: Subject::Shards,
            severity: Severity::Warning,
            summary: format!(
                "the disks have too little free space to raise the redundancy of {count} stripes"
            ),
            remedy: "add disks or nodes, or delete objects; see `atoll storage status`".to_owned(),
        })
    }

    /// Describes the conversions that [`Self::should_convert`] has rejected until finalization.
    pub(crate) fn finalization_condition(count: u64) -> Option<Condition> {
        (count > 0).then(|| Condition {
            subject: Subject::Shards,
            severity: Severity::Notice,
            summary: format!("{count} stripes keep the 2+1 scheme until the upgrade is finalized"),
            remedy: "They survive one loss. Upgrade all nodes and run `atoll upgrade finalize` to convert \
                     them, which takes up to twice the space."
                .to_owned(),
        })
    }
}

impl PackRegion {
    /// Returns the layout for the result of [`Self::reports`].
    pub fn layout(&self, reports: &[(NodeId, Option<StorageReport>)]) -> RegionLayout {
        RegionLayout::new(self, reports)
    }

    /// Rejects the removal of a reachable node without which the configured scheme does not fit.
    /// An unreachable node can always be removed, because that is how its disk is replaced.
    pub fn check_removal(&self, node: NodeId) -> Result<(), RequestError> {
        let mut remaining = staying_nodes(self);
        remaining.retain(|other| *other != node);
        let zones = remaining
            .iter()
            .map(|node| self.config.stripe_zone(*node, &remaining));
        match self.config.coding {
            Coding::Fixed(scheme)
                if self.reachable().contains(&node) && scheme.capacity(zones) < scheme.width() =>
            {
                Err(RequestError::Conflict(format!(
                    "without {node}, this region has too few nodes or zones for erasure_coding = \
                     \"{scheme}\": add another node first, or change the scheme"
                )))
            }
            _ => Ok(()),
        }
    }
}
