//! Collects the evidence that permits a deletion, and manages the region's quarantine (decision 0096).

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::{broadcast, calls};
use atoll_core::model::ids::NodeId;
use atoll_core::model::objects::{ChunkId, Demand, Evidence, QuarantineAction, QuarantineReport};
use atoll_core::model::{RequestError, limits};

use crate::erasure_coding::region::PackRegion;

impl PackRegion {
    /// Releases the chunks of a failed upload on `node`. Returns `false` if the call must be repeated.
    pub(crate) async fn release_upload(&self, node: NodeId, chunks: &[ChunkId], age: Duration) -> bool {
        if !self.reachable().contains(&node) {
            return false;
        }
        if !self.is_upgraded(node) {
            // Atoll 1.0 has no quarantine.
            return true;
        }
        for page in chunks.chunks(limits::CHUNK_PAGE_MAX) {
            let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
            let request = calls::ReleaseUpload(page.to_vec(), age_ms);
            if self.call(node, request).await.is_err() {
                return false;
            }
        }
        true
    }

    /// Returns the evidence of all reachable nodes for up to [`limits::CHUNK_PAGE_MAX`] chunks.
    pub async fn evidence(&self, ids: &[ChunkId]) -> Result<Vec<Evidence>, RequestError> {
        let mut combined = vec![Evidence::default(); ids.len()];
        let calls = broadcast(self.reachable(), |node| self.evidence_of(node, ids.to_vec()));
        for (_, response) in calls.try_all().await? {
            for (total, evidence) in combined.iter_mut().zip(response) {
                total.merge(evidence);
            }
        }
        Ok(combined)
    }

    async fn evidence_of(&self, node: NodeId, chunks: Vec<ChunkId>) -> Result<Vec<Evidence>, RequestError> {
        if self.is_upgraded(node) {
            return self.call(node, calls::GetEvidence(chunks)).await;
        }
        let is_linearizable = false;
        let survey = self
            .call(node, calls::SurveyReferences(chunks, is_linearizable))
            .await?;
        let convert = |demand: &Demand| Evidence {
            is_referenced: demand.is_referenced(),
            has_replica: demand.is_referenced() && !demand.needs_pack,
            is_released: false,
        };
        Ok(survey.demands.iter().map(convert).collect())
    }

    /// Performs an action on all reachable nodes, and combines their reports. Skips the nodes
    /// that run version 1.0.
    pub async fn quarantine(&self, action: QuarantineAction) -> QuarantineReport {
        let calls = broadcast(self.upgraded_nodes(), |node| {
            self.call(node, calls::ManageQuarantine(action))
        });
        let mut total = QuarantineReport::default();
        for (node, response) in calls.all().await {
            match response {
                Ok(report) => total.merge(report),
                Err(error) => total.error = Some(format!("{node} did not respond: {error}")),
            }
        }
        total
    }

    pub(super) fn quarantine_locally(&self, action: QuarantineAction) -> QuarantineReport {
        let placements = self
            .stats
            .placements
            .running()
            .into_iter()
            .map(|(_, stats)| stats);
        let mut total = QuarantineReport::default();
        for stats in placements.chain([Arc::clone(&self.stats)]) {
            stats.sweeps.request(action);
            total.merge(stats.sweeps.report());
        }
        total
    }
}
