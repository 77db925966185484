//! Operator commands for replication between regions.

use std::sync::Arc;

use atoll_cluster::health::ScrubState;
use atoll_cluster::metadata::LinkCaps;
use atoll_cluster::state::{NodeIdentity, PauseTable, PeerRegions};
use atoll_coordinator::IamRecords;
use atoll_core::model::RequestError;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::RegionId;
use atoll_core::model::partitions::repair::ScrubProgress;

/// Pauses, resumes and caps links, and starts scrubs.
pub struct ReplicationAdmin {
    pub identity: NodeIdentity,
    pub peers: Arc<PeerRegions>,
    pub pauses: Arc<PauseTable>,
    pub scrub: Arc<ScrubState>,
    pub iam: Arc<IamRecords>,
}

impl ReplicationAdmin {
    /// Pauses or resumes replication with a region in both directions. The setting survives
    /// restarts.
    pub async fn set_paused(&self, peer: &RegionId, is_paused: bool) -> Result<(), RequestError> {
        self.check_peer(peer)?;
        let written = self.pauses.decide(*peer, is_paused);
        let unavailable = |reason: String| RequestError::Unavailable {
            reason,
            outcome_unknown: true,
        };
        written
            .await
            .map_err(|_| unavailable("the node is shutting down".to_owned()))?
            .map_err(|error| unavailable(error.to_string()))?;
        Ok(())
    }

    /// Sets or removes the bandwidth cap of the link to a region, in Mbit/s per direction.
    pub async fn set_cap(&self, peer: RegionId, mbit: Option<u32>) -> Result<(), RequestError> {
        self.check_peer(&peer)?;
        let local = self.identity.region;
        if mbit.is_some() && self.peers.levels.active() < FeatureLevel::V3 {
            return Err(RequestError::Conflict(
                "bandwidth caps require feature level 3: upgrade all nodes and run `atoll upgrade finalize`"
                    .to_owned(),
            ));
        }
        if mbit.is_some() && !self.peers.hub_layout().are_neighbors(local, peer) {
            return Err(RequestError::Conflict(format!(
                "{local} reaches {peer} only through a hub: cap the link to the hub that `atoll status` shows"
            )));
        }
        self.iam.write_all(vec![LinkCaps::write(local, peer, mbit)]).await
    }

    /// Returns this node's scrub progress.
    pub fn scrub(&self) -> ScrubProgress {
        self.scrub.progress().clone()
    }

    /// Starts a scrub immediately. If `trusted` names a region, differences between regions are
    /// resolved in favor of that region's rows.
    pub fn start_scrub(&self, trusted: Option<RegionId>) -> Result<ScrubProgress, RequestError> {
        if let Some(trusted) = trusted.filter(|trusted| *trusted != self.identity.region) {
            self.check_peer(&trusted)?;
            let is_up = self
                .peers
                .region(&trusted)
                .is_some_and(|peer| peer.links().iter().any(|link| link.outbound().is_some()));
            if !is_up {
                let reason = format!("the link to {trusted} is down, so its rows cannot be fetched");
                return Err(RequestError::unavailable(reason));
            }
        }
        self.scrub.request(trusted);
        Ok(self.scrub())
    }

    fn check_peer(&self, peer: &RegionId) -> Result<(), RequestError> {
        if self.peers.region(peer).is_some() {
            return Ok(());
        }
        let peers: Vec<String> = self.peers.iter().map(|peer| peer.region().to_string()).collect();
        Err(RequestError::NotFound(format!(
            "there is no link to {peer}; this region's peers are {}",
            peers.join(", ")
        )))
    }
}
