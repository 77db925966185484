//! Assigns the slots of the pack catalog to nodes, and moves rows from the buffer to the slots
//! (decision 0147). Runs on the leader of the system partition.
//!
//! A row leaves the buffer, and a former owner loses a slot, only after all intended owners have
//! confirmed a durable copy at the revision on which that step is conditional.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::{broadcast, calls};
use atoll_core::model::RequestError;
use atoll_core::model::cluster::poll_spacing;
use atoll_core::model::health::{Condition, Severity, Subject};
use atoll_core::model::ids::{NodeId, Zone};
use atoll_core::model::objects::{
    Coding, PackChange, QuarantineAction, ShardingState, ShardingStep, SlotSet, weighted_score,
};
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_runtime::env::Entropy;
use atoll_runtime::supervision::{Activity, Failure, Next, Worker, external};
use tokio::time::{Instant, sleep};

use crate::erasure_coding::catalog_share::{assignment, count_buffer};
use crate::erasure_coding::catalog_totals;
use crate::erasure_coding::layout::{Outages, staying_nodes};
use crate::erasure_coding::region::{PackRegion, propose_to};

/// Minimum number of owners per slot. The widest automatic scheme survives three failures.
const OWNERS_MIN: usize = 4;
/// Interval between checks while an owner has no current copy.
const UNSETTLED_INTERVAL: Duration = Duration::from_secs(2);
/// Number of pack intervals between confirmations while nothing changes.
const IDLE_INTERVALS: u32 = 10;
const CONDITION: &str = "packs/catalog";

/// Returns the pause between checks while an owner has no current copy. Each check queries all nodes.
fn unsettled_pause(pack_interval: Duration, nodes: usize) -> Duration {
    UNSETTLED_INTERVAL.min(pack_interval).max(poll_spacing(nodes))
}

/// Returns the number of owners per slot in a region with enough nodes.
pub(super) fn owner_count(region: &PackRegion, stored_parity: u8) -> usize {
    let config = &region.config;
    let parity = match config.coding {
        Coding::Fixed(scheme) => scheme.parity.max(stored_parity),
        Coding::Auto | Coding::Off => stored_parity,
    };
    OWNERS_MIN
        .max(usize::from(parity) + 1)
        .max(config.replication_factor().get())
}

/// A node that is not being removed.
#[derive(Clone, Copy, PartialEq)]
struct Candidate {
    node: NodeId,
    zone: Option<Zone>,
    /// Whether the node has confirmed nothing for longer than its grace period.
    has_failed: bool,
}

/// Chooses owners by rendezvous hashing, with at most half of them in one zone if possible.
fn choose_owners(slot: u8, candidates: &[Candidate], count: usize) -> Vec<NodeId> {
    let score = |node: NodeId| weighted_score(slot.into(), node.as_str().as_bytes(), 1);
    let mut scored: Vec<_> = candidates
        .iter()
        .map(|candidate| (score(candidate.node), candidate))
        .collect();
    scored.sort_by(|(a, _), (b, _)| b.total_cmp(a));
    let mut per_zone = BTreeMap::<_, usize>::new();
    let mut ranked = Vec::new();
    for (_, candidate) in scored {
        let in_zone = per_zone
            .entry((candidate.zone, candidate.has_failed))
            .or_default();
        *in_zone += 1;
        let is_crowded = candidate.zone.is_some() && *in_zone > count / 2;
        ranked.push(((candidate.has_failed, is_crowded), candidate.node));
    }
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().take(count).map(|(_, node)| node).collect()
}

/// The up-to-date slots of each node of the region, or `None` for a node that did not respond.
type Confirmations = BTreeMap<NodeId, Option<SlotSet>>;

/// The difference between the actual and the intended owners.
#[derive(Default)]
struct Plan {
    changed: BTreeMap<u8, Vec<NodeId>>,
    /// Slots of which no owner has a copy, not even an unreachable owner.
    lost: SlotSet,
    /// Whether an intended owner has not confirmed its copy.
    is_waiting: bool,
    /// Number of used slots with too few confirmed copies.
    degraded: usize,
}

impl Plan {
    fn new(used: SlotSet, actual: &[Vec<NodeId>], intended: &[Vec<NodeId>], nodes: &Confirmations) -> Self {
        let mut plan = Self::default();
        for ((slot, actual), intended) in (0..=u8::MAX).zip(actual).zip(intended) {
            let has_copy =
                |node: &NodeId| matches!(nodes.get(node), Some(Some(slots)) if slots.contains(slot));
            let is_complete = intended.iter().all(has_copy);
            let mut owners = intended.clone();
            if !is_complete && used.contains(slot) {
                let mut sources = actual.clone();
                sources.retain(|node| has_copy(node) || nodes.get(node) == Some(&None));
                if sources.is_empty() {
                    plan.lost.insert(slot);
                }
                let copies = actual.iter().filter(|node| has_copy(node)).count();
                plan.degraded += usize::from(copies < intended.len());
                owners.extend(sources.into_iter().filter(|node| !intended.contains(node)));
            }
            plan.is_waiting |= !is_complete;
            if owners != *actual {
                plan.changed.insert(slot, owners);
            }
        }
        plan
    }

    /// Keeps the owners of the slots that cannot be copied. A new owner would fail to list its packs,
    /// and stop repairing the packs of its other slots.
    fn keep_unreachable(&mut self, used: SlotSet, actual: &[Vec<NodeId>], reachable: &[NodeId]) {
        for (slot, owners) in (0..=u8::MAX).zip(actual) {
            let has_source = owners.iter().any(|node| reachable.contains(node));
            if used.contains(slot) && !has_source && !self.lost.contains(slot) {
                self.changed.remove(&slot);
            }
        }
    }

    fn condition(&self, state: &ShardingState) -> Option<Condition> {
        if state.is_rebuilding {
            return Some(Condition {
                subject: Subject::Shards,
                severity: Severity::Warning,
                summary: "lost slots of the pack catalog are being rebuilt".to_owned(),
                remedy:
                    "Keep all nodes running. If this persists, `atoll storage rebuild` reports the cause."
                        .to_owned(),
            });
        }
        (self.degraded > 0).then(|| Condition {
            subject: Subject::Shards,
            severity: Severity::Warning,
            summary: format!(
                "{} slots of the pack catalog have too few confirmed copies",
                self.degraded
            ),
            remedy: "Start or replace the nodes that are down, and free space on full nodes.".to_owned(),
        })
    }
}

/// The worker that commits every [`ShardingStep`].
#[derive(Clone)]
pub(super) struct Sharder {
    region: Arc<PackRegion>,
    entropy: Arc<dyn Entropy>,
    outages: Outages,
    /// The intended owners of each slot, and the arguments from which they were computed.
    intended: Vec<Vec<NodeId>>,
    intended_for: (Vec<Candidate>, usize),
    /// The start of the next batch, during a pass over the buffer.
    cursor: Option<Vec<u8>>,
    /// The time of the last run if it found no work, and the nodes that were reachable then.
    idle: Option<(Instant, Vec<NodeId>)>,
    /// The staying nodes at the last run. Empty if this node was not the leader then.
    members: Vec<NodeId>,
}

impl Sharder {
    pub(super) fn new(region: Arc<PackRegion>, entropy: Arc<dyn Entropy>) -> Self {
        Self {
            region,
            entropy,
            outages: Outages::new(),
            intended: Vec::new(),
            intended_for: (Vec::new(), 0),
            cursor: None,
            idle: None,
            members: Vec::new(),
        }
    }

    fn update_intended(&mut self, stored_parity: u8) -> Result<(), RequestError> {
        let region = &self.region;
        let staying = staying_nodes(region);
        if staying.is_empty() {
            return Err(RequestError::unavailable("the region's nodes are not known yet"));
        }
        let candidates = staying.iter().map(|node| Candidate {
            node: *node,
            zone: region.config.stripe_zone(*node, &staying),
            has_failed: self
                .outages
                .get(node)
                .is_some_and(|since| since.elapsed() >= region.options.repair_after),
        });
        let arguments = (candidates.collect::<Vec<_>>(), owner_count(region, stored_parity));
        if arguments != self.intended_for {
            let (candidates, count) = &arguments;
            self.intended = (0..=u8::MAX)
                .map(|slot| choose_owners(slot, candidates, *count))
                .collect();
            self.intended_for = arguments;
        }
        Ok(())
    }

    /// Returns whether slots must move after a change of the leader or of the members.
    fn has_new_handover(&mut self) -> Result<bool, RequestError> {
        if !self.region.groups.leads_group(SYSTEM_PARTITION) {
            self.members.clear();
            return Ok(false);
        }
        if self.members == staying_nodes(&self.region) {
            return Ok(false);
        }
        let Some(state) = self.region.slots().state()? else {
            return Ok(false);
        };
        self.update_intended(state.parity)?;
        Ok(assignment(&self.region)?.owners != self.intended)
    }

    async fn commit(&self, revision: u64, step: ShardingStep) -> Result<Next, RequestError> {
        self.region.commit(PackChange::Shard { revision, step }).await?;
        Ok(Next::After(Duration::ZERO))
    }

    /// Shards the catalog once that saves space.
    async fn start(&mut self) -> Result<Next, RequestError> {
        if staying_nodes(&self.region).len() <= owner_count(&self.region, 0) {
            return Ok(Next::Scheduled);
        }
        let limit = self.region.options.unsharded_catalog_rows;
        if count_buffer(&self.region, limit + 1).await? <= limit {
            return Ok(Next::Scheduled);
        }
        self.update_intended(0)?;
        let owners = (0..=u8::MAX).zip(self.intended.clone()).collect();
        let lost = SlotSet::default();
        self.commit(0, ShardingStep::Assign { owners, lost }).await
    }

    /// Makes all nodes store the sealed batch, and records the nodes that fail to respond. Also
    /// returns whether all reachable nodes have finished rebuilding lost slots.
    async fn confirm(&mut self, revision: u64) -> (Confirmations, bool) {
        let region = &*self.region;
        let requests = broadcast(region.reachable(), |node| {
            region.call(node, calls::SyncSlots(revision))
        });
        let mut nodes = Confirmations::new();
        let mut is_rebuilt = true;
        for (node, response) in requests.all().await {
            is_rebuilt &= matches!(response, Ok((_, false)));
            nodes.insert(node, response.ok().map(|(slots, _)| slots));
        }
        for member in region.raft.iter().flat_map(|raft| raft.router.region_nodes()) {
            nodes.entry(member).or_default();
        }
        self.outages.retain(|node, _| nodes.get(node) == Some(&None));
        for (node, _) in nodes.iter().filter(|(_, slots)| slots.is_none()) {
            self.outages.entry(*node).or_insert_with(Instant::now);
        }
        (nodes, is_rebuilt)
    }

    /// Returns whether nothing has changed since a recent run that found no work.
    async fn is_idle(&self, state: &ShardingState) -> Result<bool, RequestError> {
        let region = &self.region;
        let is_recent = self.idle.as_ref().is_some_and(|(since, reachable)| {
            since.elapsed() < region.options.pack_interval * IDLE_INTERVALS
                && *reachable == region.reachable()
        });
        // During a pass, the buffer starts with the deletion markers of all evicted rows.
        if !is_recent {
            return Ok(false);
        }
        let buffered = region.catalog(|catalog| catalog.slots().buffered_rows(1)).await?;
        Ok(buffered == 0 && !state.needs_recount && !state.is_rebuilding)
    }

    async fn advance(&mut self, state: &ShardingState) -> Result<Next, RequestError> {
        let revision = state.revision;
        self.update_intended(state.parity)?;
        let is_assigned = assignment(&self.region)?.owners == self.intended;
        if is_assigned && self.is_idle(state).await? {
            return Ok(Next::Scheduled);
        }
        let actual = self.region.slots().all_owners()?;
        if actual.is_empty() {
            return Ok(Next::Scheduled);
        }
        self.idle = None;
        let (nodes, is_rebuilt) = self.confirm(revision).await;
        self.update_intended(state.parity)?;
        let mut plan = Plan::new(state.used, &actual, &self.intended, &nodes);
        plan.keep_unreachable(state.used, &actual, &self.region.reachable());
        self.region.conditions.set(CONDITION, plan.condition(state));
        if !plan.lost.is_empty() {
            let slots = plan.lost.slots().count();
            tracing::error!(
                slots,
                "slots of the pack catalog have lost all copies; rebuilding them from the packs"
            );
        }
        if !plan.changed.is_empty() || !plan.lost.is_empty() {
            let step = ShardingStep::Assign {
                owners: plan.changed,
                lost: plan.lost,
            };
            return self.commit(revision, step).await;
        }
        if state.needs_recount {
            self.region.quarantine(QuarantineAction::Scan).await;
            self.recount(revision).await?;
            return Ok(Next::Scheduled);
        }
        if state.is_rebuilding && is_rebuilt {
            return self.commit(revision, ShardingStep::FinishRebuild).await;
        }
        if plan.is_waiting {
            let pause = unsettled_pause(self.region.options.pack_interval, nodes.len());
            return Ok(Next::After(pause));
        }
        if state.sealed.is_some() {
            let next = self.commit(revision, ShardingStep::Evict).await?;
            return Ok(if self.cursor.is_some() {
                next
            } else {
                Next::Scheduled
            });
        }
        let from = self.cursor.take();
        let batch = self
            .region
            .catalog(move |catalog| catalog.slots().next_batch(from))
            .await?;
        if batch.rows.is_empty() {
            self.idle = Some((Instant::now(), self.region.reachable()));
            return Ok(Next::Scheduled);
        }
        self.cursor = batch.next_key();
        let step = ShardingStep::Seal {
            nonce: self.entropy.next_u64(),
            rows: batch.rows,
        };
        self.commit(revision, step).await
    }

    /// Recomputes the totals after records were lost. Blocks all other changes meanwhile.
    async fn recount(&self, revision: u64) -> Result<(), RequestError> {
        let region = &self.region;
        let system = region.system.lock().await;
        region.catch_up().await?;
        let before = region.catalog(|catalog| catalog.totals()).await?;
        let totals = catalog_totals::count_all(region).await?;
        // Another node may have been the leader during the scan.
        if region.catalog(|catalog| catalog.totals()).await? != before {
            return Ok(());
        }
        let step = ShardingStep::Recount(totals);
        propose_to(&system, PackChange::Shard { revision, step }).await
    }
}

impl Worker for Sharder {
    async fn run(&mut self, _: &Activity) -> Result<Next, Failure> {
        let region = &self.region;
        if !region.groups.leads_group(SYSTEM_PARTITION)
            || !region.describes_packs()
            || !region.should_scan_catalog()
        {
            region.conditions.set(CONDITION, None);
            self.outages.clear();
            self.members.clear();
            return Ok(Next::Scheduled);
        }
        self.members = staying_nodes(region);
        let state = region
            .catalog(|catalog| catalog.slots().state())
            .await
            .map_err(external)?;
        match state {
            Some(state) => Box::pin(self.advance(&state)).await.map_err(external),
            None => Box::pin(self.start()).await.map_err(external),
        }
    }

    async fn notified(&mut self) {
        loop {
            sleep(UNSETTLED_INTERVAL).await;
            // The next scheduled run reports a persistent error.
            if matches!(self.has_new_handover(), Ok(true)) {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn former_owner_keeps_a_slot_until_the_new_owner_confirms_it() {
        let [old, new] = ["old", "new"].map(|name| name.parse::<NodeId>().unwrap());
        let with_copy = Some(SlotSet::ALL);
        let without_copy = Some(SlotSet::default());
        for (of_old, of_new, is_dropped, is_lost) in [
            (with_copy, without_copy, false, false),
            (with_copy, None, false, false),
            (None, without_copy, false, false),
            (with_copy, with_copy, true, false),
            (without_copy, without_copy, true, true),
        ] {
            let nodes = [(old, of_old), (new, of_new)].into();
            let plan = Plan::new(SlotSet::ALL, &[vec![new, old]], &[vec![new]], &nodes);
            assert_eq!(plan.changed.contains_key(&0), is_dropped, "{nodes:?}");
            assert_eq!(plan.lost.contains(0), is_lost, "{nodes:?}");
            assert_eq!(plan.is_waiting, of_new != with_copy, "{nodes:?}");
        }
    }

    #[test]
    fn slot_gets_a_new_owner_only_if_it_can_be_copied() {
        let [old, new] = ["old", "new"].map(|name| name.parse::<NodeId>().unwrap());
        let nodes: Confirmations = [(old, None), (new, Some(SlotSet::default()))].into();
        let actual = [vec![old]];
        for reachable in [vec![new], vec![new, old]] {
            let mut plan = Plan::new(SlotSet::ALL, &actual, &[vec![new]], &nodes);
            plan.keep_unreachable(SlotSet::ALL, &actual, &reachable);
            assert_eq!(plan.changed.contains_key(&0), reachable.contains(&old));
        }
    }

    #[test]
    fn large_region_is_polled_less_often_while_an_owner_is_down() {
        let pause = |nodes| unsettled_pause(Duration::from_secs(60), nodes).as_secs();
        assert_eq!([9, 100, 250].map(pause), [2, 4, 10]);
    }

    #[test]
    fn owners_are_balanced_and_span_zones() {
        let candidates: Vec<_> = (0..100)
            .map(|number| Candidate {
                node: format!("n{number}").parse().unwrap(),
                zone: Some(format!("z{}", number % 3).parse().unwrap()),
                has_failed: number == 0,
            })
            .collect();
        let mut slots = BTreeMap::<NodeId, usize>::new();
        for slot in 0..=u8::MAX {
            let owners = choose_owners(slot, &candidates, OWNERS_MIN);
            let mut zones = BTreeMap::<_, usize>::new();
            for owner in candidates
                .iter()
                .filter(|candidate| owners.contains(&candidate.node))
            {
                assert!(!owner.has_failed);
                *zones.entry(owner.zone).or_default() += 1;
                *slots.entry(owner.node).or_default() += 1;
            }
            assert!(zones.values().all(|count| *count <= 2));
        }
        assert!(slots.values().all(|count| *count <= 24), "{slots:?}");
    }
}
