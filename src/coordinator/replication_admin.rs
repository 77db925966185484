//! Operator commands for replication between regions.

use std::sync::Arc;

use crate::health::scrub::ScrubState;
use crate::model::errors::RegionError;
use crate::model::ids::RegionId;
use crate::model::repair::ScrubProgress;
use crate::topology::identity::NodeIdentity;
use crate::topology::pauses::PauseTable;
use crate::topology::peer_regions::PeerRegions;

/// Pauses and resumes links, and starts scrubs.
pub(crate) struct ReplicationAdmin {
    pub(crate) identity: NodeIdentity,
    pub(crate) peers: Arc<PeerRegions>,
    pub(crate) pauses: Arc<PauseTable>,
    pub(crate) scrub: Arc<ScrubState>,
}

impl ReplicationAdmin {
    /// Pauses or resumes replication with a region in both directions. The setting survives
    /// restarts.
    pub(crate) async fn set_paused(&self, peer: &RegionId, is_paused: bool) -> Result<(), RegionError> {
        self.check_peer(peer)?;
        let written = self.pauses.decide(*peer, is_paused);
        let unavailable = |reason: String| RegionError::Unavailable {
            reason,
            outcome_unknown: true,
        };
        written
            .await
            .map_err(|_| unavailable("the node is shutting down".to_owned()))?
            .map_err(|error| unavailable(error.to_string()))?;
        Ok(())
    }

    /// Returns this node's scrub progress.
    pub(crate) fn scrub(&self) -> ScrubProgress {
        self.scrub.progress().clone()
    }

    /// Starts a scrub immediately. If `trusted` names a region, differences between regions are
    /// resolved in favor of that region's rows.
    pub(crate) fn start_scrub(&self, trusted: Option<RegionId>) -> Result<ScrubProgress, RegionError> {
        if let Some(trusted) = trusted.filter(|trusted| *trusted != self.identity.region) {
            self.check_peer(&trusted)?;
            let is_up = self
                .peers
                .region(&trusted)
                .is_some_and(|peer| peer.links().iter().any(|link| link.outbound().is_some()));
            if !is_up {
                let reason = format!("the link to {trusted} is down, so its rows cannot be fetched");
                return Err(RegionError::unavailable(reason));
            }
        }
        self.scrub.request(trusted);
        Ok(self.scrub())
    }

    fn check_peer(&self, peer: &RegionId) -> Result<(), RegionError> {
        if self.peers.region(peer).is_some() {
            return Ok(());
        }
        let peers = self.peers.iter().map(|peer| peer.region().to_string());
        let peers: Vec<String> = peers.collect();
        Err(RegionError::NotFound(format!(
            "there is no link to {peer}; this region's peers are {}",
            peers.join(", ")
        )))
    }
}
