//! Divides a survey among the region's nodes (decision 0149). Each node examines the chunks that its
//! own rows reference, and returns totals. The steps keep no state between requests.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_cluster::rpc::{RpcResult, broadcast, calls};
use atoll_core::format::keys::ChunkQueue;
use atoll_core::format::{SurveyCounts, SurveyRoster, SurveyScope, SurveyStep};
use atoll_core::model::RequestError;
use atoll_core::model::durability::{Check, Elsewhere, Redundancy};
use atoll_core::model::health::Subject;
use atoll_core::model::ids::{NodeId, PartitionId};
use atoll_core::model::objects::ChunkId;
use atoll_core::model::partitions::{PartitionSet, SYSTEM_PARTITION};
use atoll_objects::erasure_coding::PackInspector;
use atoll_runtime::env::store::Store;
use atoll_storage::{QueuePage, partitions_after, partitions_needing};
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use crate::admin::durability::census::{Census, CensusError, ExpectedHolders};
use crate::admin::durability::inventory::Inventory;
use crate::admin::durability::outages::can_resume;
use crate::admin::durability::verifier::verify_replicas;

/// Time after which a step starts no further page.
pub(super) const STEP_TIME: Duration = Duration::from_secs(5);
/// Timeout of a step. Includes the rechecks of incomplete chunks, and queries to other regions.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(45);

/// The partitions whose chunks each member counts.
pub(super) type Shares = BTreeMap<NodeId, PartitionSet>;

/// Returns the nodes on which both `partition` and the pack catalog are current. With an outdated
/// catalog, recently packed chunks and moved shards would appear to be lost.
fn candidates(roster: &SurveyRoster, partition: PartitionId) -> Vec<NodeId> {
    roster.nodes_where(|_, replicas| {
        replicas.current.contains(partition) && replicas.current.contains(SYSTEM_PARTITION)
    })
}

/// Assigns each partition to one of its [`candidates`]. Returns `None` if a partition has none,
/// or if a member runs release 1.0.0.
pub(super) fn assign(inventory: &Inventory, roster: &SurveyRoster) -> Option<Shares> {
    let mut shares = Shares::new();
    for node in &roster.members {
        if !inventory.is_supported_by(*node) {
            return None;
        }
        shares.insert(*node, PartitionSet::default());
    }
    for partition in inventory.identity.partitions.ids() {
        let mut nodes = candidates(roster, partition);
        if nodes.is_empty() {
            return None;
        }
        // A replica omits the chunks of its missing manifests. If that affects all replicas, each
        // counts the partition.
        let planned = inventory.chunk_replicator.chunk_holders(partition);
        let best = nodes
            .iter()
            .copied()
            .filter(|node| !roster.partitions[node].unexpanded.contains(partition))
            .min_by_key(|node| (!planned.contains(node), shares[node].len()));
        if let Some(best) = best {
            nodes = vec![best];
        }
        for node in nodes {
            shares.entry(node).or_default().insert(partition);
        }
    }
    Some(shares)
}

/// Runs all shares concurrently, and returns their sum. Fails as soon as any share fails.
pub(super) async fn collect(
    census: &Census<'_>,
    mut shares: Shares,
    scope: SurveyScope,
    recorded: BTreeMap<Subject, usize>,
) -> Result<SurveyCounts, CensusError> {
    // A node that counts no partition takes part only to drain its queue of changes.
    shares.retain(|_, counted| scope == SurveyScope::Changed || !counted.is_empty());
    let mut running = broadcast(shares, |(node, counted)| {
        let step = SurveyStep {
            roster: census.roster.clone(),
            counted,
            scope,
            recorded: recorded.clone(),
            check: census.counts.check.as_ref().map(Check::without_hazards),
            after: None,
        };
        Box::pin(run_share(census.inventory, node, step))
    });
    let mut total = SurveyCounts::default();
    while let Some(((node, _), counts)) = running.next().await {
        total.merge(counts.ok_or(CensusError::ShareFailed(node))?);
    }
    Ok(total)
}

async fn run_share(inventory: &Inventory, node: NodeId, mut step: SurveyStep) -> Option<SurveyCounts> {
    let mut total = SurveyCounts::default();
    let started_at = Instant::now();
    loop {
        let request = || calls::RunSurveyStep(Box::new(step.clone()));
        let mut response = inventory.call_within(node, request(), STEP_TIMEOUT).await;
        if response.is_none()
            && step.scope == SurveyScope::All
            && step.after.is_some()
            && step.check.is_none()
            && Box::pin(can_resume(inventory, &step.roster.members, started_at)).await
        {
            response = inventory.call_within(node, request(), STEP_TIMEOUT).await;
        }
        let (counts, next) = response?;
        total.merge(counts);
        if let Some(check) = &total.check {
            step.check = Some(check.without_hazards());
        }
        step.after = next;
        if next.is_none() {
            return Some(total);
        }
    }
}

/// Runs one step of this node's share. Boxed, because the step sends requests to `inventory`.
pub(super) fn serve(
    inventory: &Inventory,
    step: SurveyStep,
) -> BoxFuture<'_, RpcResult<(SurveyCounts, Option<ChunkId>)>> {
    Box::pin(async move {
        let mut required = step.counted;
        if !required.is_empty() {
            required.insert(SYSTEM_PARTITION);
        }
        let before = generation(inventory, &required);
        let result = Box::pin(run_step(inventory, step)).await;
        if before.is_none() || before != generation(inventory, &required) {
            return Err(RequestError::unavailable(
                "a replica was removed during the survey",
            ));
        }
        result.map_err(|error| RequestError::unavailable(error.to_string()))
    })
}

fn generation(inventory: &Inventory, partitions: &PartitionSet) -> Option<u64> {
    partitions
        .iter()
        .map(|id| inventory.groups.replica_generation(id))
        .sum()
}

async fn run_step(
    inventory: &Inventory,
    step: SurveyStep,
) -> Result<(SurveyCounts, Option<ChunkId>), CensusError> {
    let started_at = Instant::now();
    let mut census = Census::new(inventory, step.roster.clone(), step.check.clone());
    let mut packs = census.pack_inspector();
    let mut after = step.after;
    loop {
        let page = SharePage::read(inventory, &step, after).await?;
        let ids: Vec<ChunkId> = page.holders.keys().copied().collect();
        let mut counted: Vec<(ChunkId, Redundancy)> = Vec::new();
        let mut kept = BTreeSet::new();
        for (id, data) in Box::pin(census.examine(ids, Some(&page.holders), &mut packs)).await? {
            let lowest = step.recorded.get(&data.subject);
            let is_recorded =
                data.elsewhere == Elsewhere::ColdStore || lowest.is_some_and(|lowest| *lowest <= data.target);
            if !data.is_complete() || !is_recorded {
                kept.insert(id);
            }
            if page.counted.contains(&id) {
                counted.push((id, data));
            } else {
                census.counts.record_tolerance(&data);
            }
        }
        after = page.next;
        if census.counts.check.as_ref().is_some_and(Check::reads_copies) {
            Box::pin(find_other_copies(&census, &mut counted, &mut packs)).await?;
            let deadline = Some(Instant::now() + STEP_TIME);
            let done = verify_replicas(&mut census, &counted, deadline).await?;
            if done < counted.len() {
                counted.truncate(done);
                after = Some(counted[done - 1].0);
            }
        }
        Box::pin(census.count_page(counted)).await?;
        if let Some(queued) = page.queued {
            let mut done = queued.ids.clone();
            done.retain(|id| !kept.contains(id));
            census.counts.dequeued += done.len() as u64;
            inventory.chunks.queues.complete(queued, done).await?;
        }
        if after.is_none() || started_at.elapsed() >= STEP_TIME {
            Box::pin(census.count_deferred()).await?;
            return Ok((census.counts, after));
        }
    }
}

/// Searches all nodes for the chunks that are incomplete or on a departing node. A check can depend on
/// copies of such chunks that are not on the expected nodes. Leaves `chunks` sorted.
async fn find_other_copies(
    census: &Census<'_>,
    chunks: &mut Vec<(ChunkId, Redundancy)>,
    packs: &mut PackInspector<'_>,
) -> Result<(), CensusError> {
    let mut ids = Vec::new();
    chunks.retain(|(id, data)| {
        let mut holders = data.forms.iter().flat_map(|form| &form.nodes);
        let is_settled = data.is_complete() && holders.all(|node| census.roster.staying.contains(node));
        ids.extend((!is_settled).then_some(*id));
        is_settled
    });
    chunks.extend(census.examine(ids, None, packs).await?);
    chunks.sort_unstable_by_key(|(id, _)| *id);
    Ok(())
}

/// The chunks that a step examines together.
#[derive(Default)]
struct SharePage {
    holders: ExpectedHolders,
    /// The chunks of this node's share. Other chunks are examined only to dequeue them.
    counted: BTreeSet<ChunkId>,
    queued: Option<QueuePage>,
    next: Option<ChunkId>,
}

impl SharePage {
    async fn read(
        inventory: &Inventory,
        step: &SurveyStep,
        after: Option<ChunkId>,
    ) -> Result<Self, CensusError> {
        let mut page = Self::default();
        let needed = if step.scope == SurveyScope::Changed {
            let queued = inventory.chunks.queues.page(ChunkQueue::Census, after).await?;
            page.next = queued.next;
            let ids = page.queued.insert(queued).ids.clone();
            let reading = inventory.read(move |store: &dyn Store| {
                let mut needed = BTreeSet::new();
                for id in ids {
                    let partitions = partitions_needing(store, &id)?;
                    needed.extend(partitions.into_iter().map(|partition| (id, partition)));
                }
                Ok(needed)
            });
            reading.await?
        } else {
            let (needed, next) = inventory
                .read(move |store| partitions_after(store, after))
                .await?;
            page.next = next;
            needed
        };
        let mut replicas = BTreeMap::<PartitionId, Vec<NodeId>>::new();
        for (id, partition) in needed {
            if step.counted.contains(partition) {
                page.counted.insert(id);
            } else if step.scope == SurveyScope::All {
                continue;
            }
            let nodes = replicas.entry(partition).or_insert_with(|| {
                let planned = inventory.chunk_replicator.chunk_holders(partition);
                step.roster
                    .nodes_where(|node, local| local.held.contains(partition) || planned.contains(node))
            });
            page.holders.entry(id).or_default().extend(nodes.iter().copied());
        }
        Ok(page)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_with_an_outdated_catalog_gets_no_share() {
        let partition = PartitionId(1);
        let [current, outdated] = ["a", "b"].map(|name| name.parse::<NodeId>().unwrap());
        let mut roster = SurveyRoster::default();
        for (node, id) in [
            (current, SYSTEM_PARTITION),
            (current, partition),
            (outdated, partition),
        ] {
            roster.partitions.entry(node).or_default().current.insert(id);
        }
        assert_eq!(candidates(&roster, partition), [current]);
    }
}
