//! Reads the copies that would remain after an operation, so that a corrupt copy does not count.
//! The stores remember a failed read, so later surveys omit the copy and the region repairs it.
//!
//! Replicas are read while their chunks are counted. The chunks of a stripe belong to many shares,
//! so stripes are read afterward, in a pass that is divided by catalog slot (decision 0149).

use std::collections::{BTreeMap, BTreeSet};

use atoll_cluster::rpc::calls::{self, VerifyStored};
use atoll_cluster::rpc::{RpcResult, broadcast};
use atoll_core::format::{StripeStep, SurveyCounts};
use atoll_core::model::RequestError;
use atoll_core::model::durability::{Check, Redundancy};
use atoll_core::model::health::Subject;
use atoll_core::model::ids::NodeId;
use atoll_core::model::objects::{ChunkId, PackId, SlotSet};
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_objects::erasure_coding::PackInspector;
use atoll_storage::CatalogSlots;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use crate::admin::durability::census::{Census, CensusError};
use crate::admin::durability::inventory::Inventory;
use crate::admin::durability::shares::{STEP_TIME, STEP_TIMEOUT};

/// Maximum number of concurrent reads. Each takes up to 4 MiB on the node that has the copy.
const READS_MAX: usize = 8;

/// Reads copies, and adds the failures to `check`.
async fn read(
    inventory: &Inventory,
    check: &mut Check,
    reads: &[(NodeId, Subject, VerifyStored)],
) -> Result<(), CensusError> {
    for batch in reads.chunks(READS_MAX) {
        let calls = broadcast(batch, |(node, _, test)| inventory.fails(*node, *test));
        for ((node, subject, _), has_failed) in calls.all().await {
            if has_failed.ok_or(CensusError::NodeFailed(*node))? {
                check.add_corrupt(*subject);
            }
        }
    }
    Ok(())
}

/// Reads the replicas on which the check of `census` relies. Returns the number of leading `chunks`
/// that are done, which is all of them unless `deadline` passes, and at least one.
pub(super) async fn verify_replicas(
    census: &mut Census<'_>,
    chunks: &[(ChunkId, Redundancy)],
    deadline: Option<Instant>,
) -> Result<usize, CensusError> {
    let Some(check) = census.counts.check.as_mut().filter(|check| check.reads_copies()) else {
        return Ok(chunks.len());
    };
    let mut reads = Vec::new();
    for (index, (id, data)) in chunks.iter().enumerate() {
        if data.subject != Subject::Shards {
            for node in check.nodes_to_verify(data) {
                reads.push((node, data.subject, VerifyStored::Chunk(*id)));
            }
        }
        if reads.len() >= READS_MAX {
            read(census.inventory, check, &reads).await?;
            reads.clear();
            if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return Ok(index + 1);
            }
        }
    }
    read(census.inventory, check, &reads).await?;
    Ok(chunks.len())
}

/// Returns the last revision at which the pack catalog lost a slot.
pub(super) fn last_reset(inventory: &Inventory) -> Result<Option<u64>, RequestError> {
    let state = CatalogSlots(inventory.database.store.as_ref()).state()?;
    Ok(state.and_then(|state| state.resets.into_values().max()))
}

/// Assigns every slot to exactly one node. Any node can read any slot, so outdated `owners` only
/// cause remote reads.
fn assign(local: NodeId, members: &BTreeSet<NodeId>, owners: &[Vec<NodeId>]) -> BTreeMap<NodeId, SlotSet> {
    let mut shares = BTreeMap::<NodeId, SlotSet>::new();
    let mut loads = BTreeMap::<NodeId, usize>::new();
    for slot in 0..=u8::MAX {
        let owners = owners.get(usize::from(slot));
        let best = members.iter().copied().min_by_key(|node| {
            let is_remote = owners.is_some_and(|owners| !owners.contains(node));
            (is_remote, loads.get(node).copied())
        });
        let node = best.unwrap_or(local);
        shares.entry(node).or_default().insert(slot);
        *loads.entry(node).or_default() += 1;
    }
    shares
}

/// Divides the stripes among the members. Fails unless every share is read to its end.
pub(super) async fn verify_stripes_in_shares(
    inventory: &Inventory,
    step: StripeStep,
) -> Result<SurveyCounts, CensusError> {
    let owners = CatalogSlots(inventory.database.store.as_ref())
        .all_owners()
        .unwrap_or_default();
    let shares = assign(inventory.identity.node, &step.roster.members, &owners);
    let mut running = broadcast(shares, |(node, slots)| {
        Box::pin(run_share(
            inventory,
            node,
            StripeStep {
                slots,
                ..step.clone()
            },
        ))
    });
    let mut total = SurveyCounts::default();
    while let Some(((node, _), counts)) = running.next().await {
        total.merge(counts.ok_or(CensusError::ShareFailed(node))?);
    }
    Ok(total)
}

async fn run_share(inventory: &Inventory, node: NodeId, mut step: StripeStep) -> Option<SurveyCounts> {
    let mut total = SurveyCounts::default();
    loop {
        let request = calls::VerifyStripes(Box::new(step.clone()));
        let (counts, next) = inventory.call_within(node, request, STEP_TIMEOUT).await?;
        total.merge(counts);
        step.after = next;
        if next.is_none() {
            return Some(total);
        }
    }
}

/// Runs one step of this node's share. Boxed, because the step sends requests to `inventory`.
pub(super) fn serve(
    inventory: &Inventory,
    step: StripeStep,
) -> BoxFuture<'_, RpcResult<(SurveyCounts, Option<PackId>)>> {
    Box::pin(async move {
        let outdated = || RequestError::unavailable("the pack catalog of this node is not current");
        let generation = inventory.groups.replica_generation(SYSTEM_PARTITION);
        if generation.is_none() || !inventory.catch_up(SYSTEM_PARTITION).await {
            return Err(outdated());
        }
        let result = Box::pin(verify_stripes(inventory, step, Some(Instant::now() + STEP_TIME))).await;
        if generation != inventory.groups.replica_generation(SYSTEM_PARTITION) {
            return Err(outdated());
        }
        result.map_err(|error| RequestError::unavailable(error.to_string()))
    })
}

/// Reads the shards on which a check relies. Also returns the next cursor if `deadline` has passed.
pub(super) async fn verify_stripes(
    inventory: &Inventory,
    mut step: StripeStep,
    deadline: Option<Instant>,
) -> Result<(SurveyCounts, Option<PackId>), CensusError> {
    let is_late = || deadline.is_some_and(|deadline| Instant::now() >= deadline);
    let layout = inventory.pack_region.layout(&step.roster.reports);
    let mut packs = PackInspector::new(&inventory.packs, layout);
    loop {
        for (stripe, data) in packs.next_stripes(step.slots, &mut step.after).await? {
            let mut reads = Vec::new();
            for shard in &stripe.shards {
                // Includes holders that missed the probe, because the survey may have counted them.
                if step.check.must_read(&data, shard.node) && step.roster.members.contains(&shard.node) {
                    let test = VerifyStored::Shard(shard.id, stripe.shard_bytes);
                    reads.push((shard.node, Subject::Shards, test));
                }
            }
            read(inventory, &mut step.check, &reads).await?;
            if !reads.is_empty() && is_late() {
                step.after = Some(stripe.shards[0].id.pack);
                break;
            }
        }
        if step.after.is_none() || is_late() {
            break;
        }
    }
    // An emptied slot omits stripes that the survey has counted.
    if last_reset(inventory)? != step.last_reset {
        return Err(
            RequestError::unavailable("the pack catalog lost a slot during the check: try again").into(),
        );
    }
    let counts = SurveyCounts {
        check: Some(step.check),
        ..SurveyCounts::default()
    };
    Ok((counts, step.after))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_slot_has_one_verifier_even_without_a_responding_owner() {
        let nodes: Vec<NodeId> = (0..9)
            .map(|number| format!("n{number}").parse().unwrap())
            .collect();
        let sharded: Vec<_> = (0..256).map(|slot| vec![nodes[slot % 9]]).collect();
        for owners in [Vec::new(), sharded] {
            for count in [0, 1, 4, 9] {
                let shares = assign(nodes[0], &nodes[..count].iter().copied().collect(), &owners);
                let mut slots: Vec<u8> = shares.values().flat_map(|share| share.slots()).collect();
                slots.sort_unstable();
                assert!(slots.into_iter().eq(0..=u8::MAX));
                assert!(
                    shares
                        .values()
                        .all(|share| share.slots().count() <= 256 / count.max(1) + 2)
                );
            }
        }
    }
}
