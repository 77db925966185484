//! Persists operator decisions to pause or resume the links to a region, and applies them to this
//! node's links. In a multi-node region, `multiraft` propagates the decisions to the other
//! nodes.

use std::sync::Arc;

use atoll_core::format::encode_pause;
use atoll_core::format::keys::meta;
use atoll_core::inject_bug;
use atoll_core::model::cluster::{LinkPause, LinkPauses};
use atoll_core::model::ids::RegionId;
use atoll_core::model::time::check_time;
use atoll_runtime::env::store::{Durability, Family, StoreError, WriteSet};
use atoll_runtime::env::{Clock as _, ClusterClock};
use atoll_runtime::telemetry::{Violation, Violations};
use atoll_storage::Database;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use crate::state::identity::NodeIdentity;
use crate::state::peer_regions::PeerRegions;

/// The pause and resume decisions known to this node.
pub struct PauseTable {
    decisions: Mutex<LinkPauses>,
    changed: watch::Sender<u64>,
    identity: NodeIdentity,
    clock: Arc<ClusterClock>,
    database: Database,
    peers: Arc<PeerRegions>,
    violations: Arc<Violations>,
}

impl PauseTable {
    /// Creates the table from the stored pause and resume decisions. The caller must already have
    /// applied them to the links.
    pub fn new(
        decisions: LinkPauses,
        identity: NodeIdentity,
        clock: Arc<ClusterClock>,
        database: Database,
        peers: Arc<PeerRegions>,
        violations: Arc<Violations>,
    ) -> Self {
        Self {
            decisions: Mutex::new(decisions),
            changed: watch::Sender::new(0),
            identity,
            clock,
            database,
            peers,
            violations,
        }
    }

    /// Returns all known pause and resume decisions, for propagation to other nodes.
    pub fn all(&self) -> Vec<(RegionId, LinkPause)> {
        self.decisions.lock().all()
    }

    /// Returns a receiver for a counter that is incremented on every change.
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Immediately pauses or resumes the links to `region` on behalf of an operator. The returned
    /// channel resolves once the setting is durable.
    pub fn decide(&self, region: RegionId, is_paused: bool) -> oneshot::Receiver<Result<(), StoreError>> {
        // The lock ensures that decisions have the same order in memory and on disk.
        let mut decisions = self.decisions.lock();
        let pause = decisions.decide(region, is_paused, self.clock.now(), self.identity.node);
        self.apply(region, pause)
    }

    /// Merges pause and resume decisions from another node of the region. New decisions take effect
    /// immediately. This does not wait for the disk write, because a decision lost in a crash would
    /// be received again.
    pub fn merge(&self, received: Vec<(RegionId, LinkPause)>) {
        let mut decisions = self.decisions.lock();
        for (region, pause) in received {
            // Reject far-future timestamps, because no later decision could override them.
            if let Err(drift) = check_time(self.clock.now(), pause.timestamp.at) {
                self.violations
                    .record(Violation::FarFuture, &pause.timestamp.node, &drift);
                continue;
            }
            // The sender's configuration may contain regions that are unknown here.
            if self.peers.region(&region).is_some() && decisions.merge(region, pause) {
                drop(self.apply(region, pause));
            }
        }
    }

    /// Copies the global engine's decisions into this placement engine until canceled.
    pub async fn follow(&self, global: &Self) {
        let mut decisions = global.subscribe();
        let mut regions = self.peers.subscribe();
        loop {
            self.merge(global.all());
            tokio::select! {
                biased;
                _ = decisions.changed() => {}
                () = regions.changed() => {}
            }
        }
    }

    fn apply(&self, region: RegionId, pause: LinkPause) -> oneshot::Receiver<Result<(), StoreError>> {
        let LinkPause { is_paused, timestamp } = pause;
        tracing::info!(
            region = %self.identity.region, peer = %region, is_paused, requested_by = %timestamp.node,
            "link paused or resumed by an operator"
        );
        let mut set = WriteSet::new();
        // The logs for a paused link can fill the disk, and resuming the link releases them.
        set.mark_urgent();
        inject_bug!(FullDiskKeepsLinkPaused, set = WriteSet::new());
        set.put(Family::Meta, &meta::paused_link(&region), &encode_pause(&pause));
        let written = self.database.submit(set, Durability::Synced);
        if let Some(peer) = self.peers.region(&region) {
            peer.set_paused(is_paused, self.identity.region);
        }
        self.changed.send_modify(|count| *count += 1);
        written
    }
}
