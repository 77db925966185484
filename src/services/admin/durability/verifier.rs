//! Reads the copies that would remain after an operation, so that a corrupt copy does not count.
//! The stores remember a failed read, so later surveys omit the copy and the region repairs it.

use std::collections::BTreeSet;

use atoll_cluster::rpc::broadcast;
use atoll_cluster::rpc::calls::VerifyStored;
use atoll_core::model::durability::{Check, Redundancy};
use atoll_core::model::health::Subject;
use atoll_core::model::objects::{ChunkId, PackId};

use crate::admin::durability::census::CensusError;
use crate::admin::durability::inventory::Inventory;

/// Maximum number of concurrent reads. Each takes up to 4 MiB on the node that has the copy.
const READS_MAX: usize = 8;

/// Verifies the copies for one check.
#[derive(Default)]
pub(super) struct DurabilityVerifier {
    /// The packs whose shards have been read. Takes about 1 MiB per terabyte of stripes.
    packs: BTreeSet<PackId>,
}

impl DurabilityVerifier {
    /// Reads the copies of one page of chunks that `check` relies on, and adds the failures to it.
    pub(super) async fn verify(
        &mut self,
        inventory: &Inventory,
        check: &mut Check,
        chunks: &[(ChunkId, Redundancy)],
    ) -> Result<(), CensusError> {
        if check.has_too_few_copies() {
            return Ok(());
        }
        let ids: Vec<ChunkId> = chunks.iter().map(|(id, _)| *id).collect();
        let locations = inventory.packs.locate(&ids).await?;
        let mut reads = Vec::new();
        for ((id, data), location) in chunks.iter().zip(locations) {
            let nodes = check.nodes_to_verify(data);
            for node in nodes.iter().filter(|_| data.subject != Subject::Shards) {
                reads.push((*node, data.subject, VerifyStored::Chunk(*id)));
            }
            if let Some((pack, _)) = location
                && let Some(stripe) = &pack.stripe
                && data.subject == Subject::Shards
                && !nodes.is_empty()
                && !self.packs.contains(&pack.id)
            {
                self.packs.insert(pack.id);
                for shard in stripe.shards.iter().filter(|shard| nodes.contains(&shard.node)) {
                    let request = VerifyStored::Shard(shard.id, stripe.shard_bytes);
                    reads.push((shard.node, data.subject, request));
                }
            }
        }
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
}
