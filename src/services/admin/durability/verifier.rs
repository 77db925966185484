//! Reads the copies that would remain after an operation, so that a corrupt copy does not count.
//! The stores remember a failed read, so later surveys omit the copy and the region repairs it.

use std::collections::BTreeSet;

use atoll_core::format::durability::DurabilityRequest;
use atoll_core::model::durability::{Check, Redundancy};
use atoll_core::model::health::Subject;
use atoll_core::model::objects::chunk::ChunkId;
use atoll_core::model::objects::pack::PackId;
use futures_util::future::join_all;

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
        let locations = inventory.local_chunks.packs.locate(&ids).await?;
        let mut reads = Vec::new();
        for ((id, data), location) in chunks.iter().zip(locations) {
            let nodes = check.nodes_to_verify(data);
            for node in nodes.iter().filter(|_| data.subject != Subject::Shards) {
                reads.push((*node, data.subject, DurabilityRequest::VerifyChunk(*id)));
            }
            if let Some((pack, _)) = location
                && let Some(stripe) = &pack.stripe
                && data.subject == Subject::Shards
                && !nodes.is_empty()
                && self.packs.insert(pack.id)
            {
                for shard in stripe.shards.iter().filter(|shard| nodes.contains(&shard.node)) {
                    let request = DurabilityRequest::VerifyShard(shard.id, stripe.shard_bytes);
                    reads.push((shard.node, data.subject, request));
                }
            }
        }
        for batch in reads.chunks(READS_MAX) {
            let mut calls = Vec::new();
            for (node, _, request) in batch {
                calls.push(inventory.fails(*node, request.clone()));
            }
            for (has_failed, (node, subject, _)) in join_all(calls).await.into_iter().zip(batch) {
                if has_failed.ok_or(CensusError::NodeFailed(*node))? {
                    check.add_corrupt(*subject);
                }
            }
        }
        Ok(())
    }
}
