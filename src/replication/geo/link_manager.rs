//! Starts and stops the shippers and dialers of remote regions as the region list changes.
//! In a cluster with hubs, also keeps the routes up to date.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::{Dialers, PeerService};
use atoll_cluster::state::peer_region::PeerRegion;
use atoll_runtime::env::Clock as _;
use atoll_runtime::supervision::{Activity, Failure, Spec, StartFailure, Supervisor};
use tokio::sync::Mutex;

use crate::geo::shipper::{self, ShipperMessage, ShipperShared, Shippers};

/// Interval between route selections, which is short compared with the failure detection time.
const ROUTING_INTERVAL: Duration = Duration::from_millis(100);

/// The activities for one remote region. Dropping this value cancels them.
pub struct RegionActivities {
    peer: Arc<PeerRegion>,
    shippers: Supervisor,
    dialers: Supervisor,
}

/// Keeps one shipper and one dialer running for each node of each linked region.
pub struct LinkManager {
    pub shared: Arc<ShipperShared>,
    pub shippers: Arc<Shippers>,
    pub service: Arc<dyn PeerService>,
    pub dialers: Dialers,
    pub shipper_tree: Supervisor,
    pub dialer_tree: Supervisor,
    /// Outlives restarts of the manager's task, so that a restart does not drop any link.
    pub running: Mutex<Vec<RegionActivities>>,
}

impl LinkManager {
    /// Links to the current regions, then follows the region list in a supervised task.
    pub async fn start(self, supervisor: &Supervisor) -> Result<(), StartFailure> {
        self.reconcile().await?;
        supervisor.spawn_task(Spec::new("links"), Arc::new(self), Self::run);
        Ok(())
    }

    async fn run(self: Arc<Self>, _: Activity) -> Result<(), Failure> {
        let peers = &self.shared.peers;
        loop {
            let epoch = peers.list().epoch();
            self.reconcile().await?;
            tokio::select! {
                biased;
                () = peers.wait_for_epoch_after(epoch) => {}
                () = self.maintain_routes(), if !peers.hub_layout().is_mesh() => {}
            }
        }
    }

    async fn maintain_routes(&self) {
        let peers = &self.shared.peers;
        let local = self.shared.identity.region;
        loop {
            let now = self.shared.clock.tick();
            let has_changed = peers.routing.refresh(local, peers, now, peers.timeout_ms());
            if has_changed {
                for shipper in peers.links().filter_map(|link| self.shippers.get(&link.peer())) {
                    shipper.send(ShipperMessage::RoutesChanged);
                }
            }
            tokio::time::sleep(ROUTING_INTERVAL).await;
        }
    }

    async fn reconcile(&self) -> Result<(), StartFailure> {
        let mut running = self.running.lock().await;
        let wanted = self.shared.peers.current().regions();
        let is_retired =
            |region: &mut RegionActivities| !wanted.iter().any(|peer| Arc::ptr_eq(peer, &region.peer));
        let retired: Vec<_> = running.extract_if(.., is_retired).collect();
        // Stop first, because a stopping dialer clears the outbound connection of its node's link.
        for region in retired {
            region.dialers.stop().await;
            region.shippers.stop().await;
            self.shippers.remove_region(region.peer.region());
        }
        for peer in wanted {
            if !running.iter().any(|region| Arc::ptr_eq(peer, &region.peer)) {
                running.push(self.start_region(peer).await?);
            }
        }
        Ok(())
    }

    async fn start_region(&self, peer: &Arc<PeerRegion>) -> Result<RegionActivities, StartFailure> {
        let shippers = self.shipper_tree.unnamed_subtree();
        for link in peer.links() {
            let shipper = shipper::start(&self.shared, peer, link, &shippers).await?;
            self.shippers.insert(shipper);
        }
        let dialers = self.dialer_tree.unnamed_subtree();
        let targets: Vec<_> = peer.links().iter().map(|link| link.target()).collect();
        self.dialers.start(targets, &self.service, &dialers);
        Ok(RegionActivities {
            peer: Arc::clone(peer),
            shippers,
            dialers,
        })
    }
}
