//! Searches other regions for the chunks of which a survey has found too few copies.

use std::collections::BTreeSet;

use atoll_core::inject_bug;
use atoll_core::model::durability::{Elsewhere, Redundancy};
use atoll_core::model::health::Subject;
use atoll_core::model::ids::NodeId;
use atoll_core::model::objects::ChunkId;
use atoll_objects::chunks::ChunkSource;

use crate::admin::durability::inventory::Inventory;

/// The queries of one survey to other regions.
pub(super) struct RemoteSearch<'a> {
    inventory: &'a Inventory,
    /// Nodes that have failed to respond.
    unresponsive: BTreeSet<NodeId>,
}

impl<'a> RemoteSearch<'a> {
    pub(super) fn new(inventory: &'a Inventory) -> Self {
        Self {
            inventory,
            unresponsive: BTreeSet::new(),
        }
    }

    /// Looks up the chunks that may be lost, or may still be arriving from another region.
    pub(super) async fn search(&mut self, chunks: &mut [(ChunkId, Redundancy)]) {
        let mut pending: Vec<_> = chunks.iter_mut().collect();
        pending.retain(|(_, data)| {
            data.is_unreadable() || (data.subject == Subject::Chunks && data.tolerance() == Some(0))
        });
        inject_bug!(
            ReportLostAsRemote,
            for (_, data) in &mut pending {
                data.elsewhere = Elsewhere::OtherRegion;
            }
        );
        let nodes: Vec<_> = self
            .inventory
            .chunk_replicator
            .all_sources()
            .into_iter()
            .skip(1)
            .flatten()
            .collect();
        for (node, source) in nodes {
            if pending.is_empty() {
                return;
            }
            let ids: Vec<ChunkId> = pending.iter().map(|(id, _)| *id).collect();
            let found = self.probe(node, source, &ids).await;
            for (index, (_, data)) in pending.iter_mut().enumerate() {
                match found.get(index) {
                    Some(true) => data.elsewhere = Elsewhere::OtherRegion,
                    Some(false) => {}
                    None => data.elsewhere = Elsewhere::Unknown,
                }
            }
            pending.retain(|(_, data)| data.elsewhere != Elsewhere::OtherRegion);
        }
    }

    /// Returns whether a node of another region has each chunk, or nothing if it does not respond.
    async fn probe(&mut self, node: NodeId, source: Option<ChunkSource>, ids: &[ChunkId]) -> Vec<bool> {
        if let Some(source) = source
            && !self.unresponsive.contains(&node)
            && !self.is_suspended(&source)
            && let Ok(found) = Box::pin(self.inventory.chunk_replicator.probe_chunks(&source, ids)).await
        {
            return found;
        }
        self.unresponsive.insert(node);
        Vec::new()
    }

    /// Returns whether the copies on `source` may be about to be lost in an eviction.
    fn is_suspended(&self, source: &ChunkSource) -> bool {
        let peers = &self.inventory.peers;
        matches!(source, ChunkSource::Link(connection) if peers.is_suspended(&connection.peer().region))
    }
}
