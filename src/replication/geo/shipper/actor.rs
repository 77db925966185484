//! Runs a shipper under a supervisor.
//!
//! A failed shipper drops its connection. The dialer then reconnects, and the next instance resumes
//! from the version vectors that the peer reports.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use atoll_cluster::state::link::Link;
use atoll_cluster::state::peer_region::PeerRegion;
use atoll_runtime::supervision::{Activity, Failure, Spec, StartFailure, Supervised, Supervisor};
use ractor::{Actor, ActorRef};

use crate::geo::shipper::pump::Shipper;
use crate::geo::shipper::{ShipperHandle, ShipperMessage, ShipperShared};

/// Starts the shipper for the node at the other end of `link`, which belongs to region `peer`.
pub(crate) async fn start(
    shared: &Arc<ShipperShared>,
    peer: &Arc<PeerRegion>,
    link: &Arc<Link>,
    supervisor: &Supervisor,
) -> Result<ShipperHandle, StartFailure> {
    let is_growth_announced = Arc::new(AtomicBool::new(false));
    let actor = ShipperActor {
        shared: Arc::clone(shared),
        peer: Arc::clone(peer),
        link: Arc::clone(link),
        is_growth_announced: Arc::clone(&is_growth_announced),
    };
    let spec = Spec::new("shipper").key(link.peer().node);
    let address = supervisor.spawn_actor(spec, actor).await?;
    let handle = ShipperHandle::new(link.peer(), address.clone());
    // Subscriptions are permanent, so all instances share this subscription.
    shared.partitions.subscribe(Box::new(move |_| {
        let was_announced = is_growth_announced.swap(true, Ordering::AcqRel);
        if !was_announced {
            address.send(ShipperMessage::LogGrown);
        }
    }));
    Ok(handle)
}

/// Actor that ships commits and heartbeats to one remote node.
struct ShipperActor {
    shared: Arc<ShipperShared>,
    peer: Arc<PeerRegion>,
    link: Arc<Link>,
    /// Whether a `LogGrown` message is pending. Limits the mailbox to one such message.
    is_growth_announced: Arc<AtomicBool>,
}

impl Supervised for ShipperActor {}

impl Actor for ShipperActor {
    type Msg = ShipperMessage;
    type State = Shipper;
    type Arguments = Activity;

    async fn pre_start(&self, myself: ActorRef<ShipperMessage>, _: Activity) -> Result<Shipper, Failure> {
        // A restart may have lost a `LogGrown` or `Disconnected` message.
        self.is_growth_announced.store(false, Ordering::Release);
        self.link.set_needs_resync(false);
        let interval = self.shared.replication.heartbeat_interval;
        let shipper = myself.clone();
        // Unlike `send_interval`, this loop does not send every missed heartbeat after a suspension.
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(interval).await;
                if shipper.cast(ShipperMessage::Heartbeat).is_err() {
                    break;
                }
            }
        });
        let peer = Arc::clone(&self.peer);
        let link = Arc::clone(&self.link);
        Ok(Shipper::new(myself, Arc::clone(&self.shared), peer, link))
    }

    async fn handle(
        &self,
        _: ActorRef<ShipperMessage>,
        message: ShipperMessage,
        shipper: &mut Shipper,
    ) -> Result<(), Failure> {
        if matches!(message, ShipperMessage::LogGrown) {
            self.is_growth_announced.store(false, Ordering::Release);
        }
        Ok(shipper.dispatch(message).await?)
    }
}
