//! The shipper actor's state and message dispatch.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::sync::mpsc;

use crate::context::NodeContext;
use crate::model::hlc::Hlc;
use crate::model::ids::PartitionId;
use crate::model::raft::Term;
use crate::model::replication::leadership::LeadershipClaim;
use crate::model::replication::outbox::Outbox;
use crate::model::replication::pace::BatchPacer;
use crate::model::tick::Tick;
use crate::model::vector::VersionVector;
use crate::partition::PartitionHandle;
use crate::ports::blocking::BlockingTaskError;
use crate::replication::shipper::ShipperMessage;
use crate::topology::link::Link;
use crate::topology::peer_region::PeerRegion;
use crate::wire::batch::Packer;

/// Startup arguments of a shipper.
pub(crate) struct ShipperArguments {
    pub(crate) context: Arc<NodeContext>,
    /// Destination region.
    pub(crate) peer: Arc<PeerRegion>,
    /// Link to the destination node.
    pub(crate) link: Arc<Link>,
    /// Local partition handles, indexed by partition ID.
    pub(crate) partitions: Arc<[PartitionHandle]>,
}

/// Actor that ships commits and heartbeats to one remote node.
pub(crate) struct ShipperActor;

pub(super) struct Session {
    pub(super) control: mpsc::Sender<Bytes>,
    pub(super) lanes: Vec<mpsc::Sender<Bytes>>,
    /// Last version vector sent in a heartbeat on this connection, per partition.
    pub(super) sent_vectors: Vec<VersionVector>,
    /// The partitions that this node leads, as last reported to the peer on this connection.
    pub(super) sent_leads: Option<LeadershipClaim>,
}

/// State of a shipper actor.
pub(crate) struct Shipper {
    pub(super) context: Arc<NodeContext>,
    pub(super) peer: Arc<PeerRegion>,
    pub(super) link: Arc<Link>,
    pub(super) partitions: Arc<[PartitionHandle]>,
    pub(super) outbox: Outbox,
    /// Encodes and compresses batches. Shared because large batches are compressed on another
    /// thread.
    pub(super) packer: Arc<Mutex<Packer>>,
    /// Partitions that this node led at the last routing update. Only used in multi-node regions.
    pub(super) led: BTreeMap<PartitionId, Term>,
    pub(super) session: Option<Session>,
    /// Time at which the earliest scheduled `Pump` message will trigger shipping.
    pub(super) pump_due: Option<Tick>,
    pub(super) pace: BatchPacer,
    pub(super) is_growth_announced: Arc<AtomicBool>,
    /// Next lane to ship from, in round-robin order. `next_turn` determines which of the lane's
    /// partitions is read first.
    pub(super) next_lane: u16,
    pub(super) next_turn: u16,
    /// Whether a `PumpLane` message is already scheduled to ship the next lane's batch.
    pub(super) is_turn_scheduled: bool,
    pub(super) heartbeats: u32,
    /// Last closed timestamp sent to the peer.
    pub(super) sent_closed_timestamp: Hlc,
    pub(super) is_closed_timestamp_scheduled: bool,
}

impl Actor for ShipperActor {
    type Msg = ShipperMessage;
    type State = Shipper;
    type Arguments = ShipperArguments;

    async fn pre_start(
        &self,
        myself: ActorRef<Self::Msg>,
        arguments: ShipperArguments,
    ) -> Result<Shipper, ActorProcessingErr> {
        let ShipperArguments {
            context,
            peer,
            link,
            partitions,
        } = arguments;
        let is_growth_announced = Arc::new(AtomicBool::new(false));
        let (me, announced) = (myself.clone(), Arc::clone(&is_growth_announced));
        context.partitions.subscribe(Box::new(move |_| {
            // Keep at most one such message in the mailbox.
            if !announced.swap(true, Ordering::AcqRel) {
                let _ = me.cast(ShipperMessage::LogGrown);
            }
        }));
        drop(myself.send_interval(context.replication.heartbeat_interval, || {
            ShipperMessage::Heartbeat
        }));
        let outbox = Outbox::new(usize::from(context.identity.partitions.get()));
        let replication = &context.replication;
        let packer = Arc::new(Mutex::new(Packer::new(replication.compression_level)));
        let pace = BatchPacer::new(
            replication.batch_delay,
            replication.lanes.into(),
            replication.batch_changes,
        );
        Ok(Shipper {
            context,
            peer,
            link,
            partitions,
            outbox,
            packer,
            led: BTreeMap::new(),
            session: None,
            pump_due: None,
            pace,
            is_growth_announced,
            next_lane: 0,
            next_turn: 0,
            is_turn_scheduled: false,
            heartbeats: 0,
            sent_closed_timestamp: Hlc::ZERO,
            is_closed_timestamp_scheduled: false,
        })
    }

    async fn handle(
        &self,
        myself: ActorRef<Self::Msg>,
        message: ShipperMessage,
        shipper: &mut Shipper,
    ) -> Result<(), ActorProcessingErr> {
        shipper.dispatch(&myself, message).await?;
        Ok(())
    }
}

impl Shipper {
    async fn dispatch(
        &mut self,
        myself: &ActorRef<ShipperMessage>,
        message: ShipperMessage,
    ) -> Result<(), BlockingTaskError> {
        match message {
            ShipperMessage::Connected(connected) => self.connect(myself, connected).await?,
            ShipperMessage::Disconnected => {
                self.session = None;
                self.publish_needs_resync();
            }
            ShipperMessage::LogGrown => {
                self.is_growth_announced.store(false, Ordering::Release);
                self.check_local_leadership(myself).await?;
                self.ship_when_due(myself).await?;
                self.schedule_closed_timestamp(myself);
            }
            ShipperMessage::ShipNow => self.pump(myself).await?,
            ShipperMessage::SendClosedTimestamp => {
                self.is_closed_timestamp_scheduled = false;
                self.heartbeat();
                self.schedule_closed_timestamp(myself);
            }
            ShipperMessage::Pump => {
                self.pump_due = None;
                self.pump(myself).await?;
            }
            ShipperMessage::PumpLane => self.pump_lane(myself).await?,
            ShipperMessage::Acknowledged(vectors) => self.handle_vectors(myself, &vectors).await?,
            ShipperMessage::Rewound(rewind) => self.handle_rewound(myself, rewind),
            ShipperMessage::PeerAdvanced(vectors) => self.handle_heartbeat(myself, &vectors).await?,
            ShipperMessage::LeadersChanged => self.route(myself).await?,
            ShipperMessage::Heartbeat => {
                self.heartbeat();
                self.check_local_leadership(myself).await?;
            }
        }
        Ok(())
    }
}
