//! The state of a running shipper, which routes partitions and schedules batches and heartbeats.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::state::link::Link;
use atoll_cluster::state::peer_region::PeerRegion;
use atoll_core::format::PartitionVector;
use atoll_core::format::batch::BatchEncoder;
use atoll_core::model::cluster::{Announcement, FeatureLevel};
use atoll_core::model::consensus::Term;
use atoll_core::model::ids::{PartitionId, RegionId};
use atoll_core::model::replication::{BatchPacer, LaneKind, Outbox, ShipTiming, ShippingPause};
use atoll_core::model::time::Tick;
use atoll_runtime::env::blocking::BlockingTaskError;
use atoll_runtime::env::{Clock as _, error_chain};
use parking_lot::Mutex;
use ractor::ActorRef;

use crate::geo::shipper::backlog::{self, PreparedBatch};
use crate::geo::shipper::batches::{self, BatchBudget, Collected, Frame, PartitionSpans};
use crate::geo::shipper::heartbeat::{ControlStream, HeartbeatSender};
use crate::geo::shipper::receipts::{RETRY_DELAY, ReceiptHandler};
use crate::geo::shipper::session::{ShipperSession, send_batch};
use crate::geo::shipper::{Connected, ShipperMessage, ShipperShared};

/// Maximum number of batches shipped per actor message, which keeps the actor responsive.
const BATCHES_PER_TURN_MAX: usize = 8;
/// Largest batch compressed inline instead of on another thread. Takes about 0.1 ms at the default
/// level.
const INLINE_COMPRESSION_BYTES_MAX: usize = 32 * 1024;
/// Delay for coalescing closed timestamp updates, so that a busy region sends about 100 per second
/// instead of thousands.
const CLOSED_TIMESTAMP_DELAY: Duration = Duration::from_millis(10);

/// State of a shipper actor.
pub(super) struct Shipper {
    myself: ActorRef<ShipperMessage>,
    shared: Arc<ShipperShared>,
    peer: Arc<PeerRegion>,
    link: Arc<Link>,
    outbox: Outbox,
    receipts: ReceiptHandler,
    /// Whether the peer is reached through hubs, which then deliver the commits and heartbeats.
    is_tunneled: bool,
    /// The regions whose commits are shipped to the peer.
    origins: Vec<RegionId>,
    /// The routes to announce. `None` in a full mesh and in tunnels.
    routes: Option<Announcement>,
    /// Encodes and compresses batches. Shared because large batches are compressed on another
    /// thread.
    packer: Arc<Mutex<BatchEncoder>>,
    /// Partitions that this node led at the last routing update. Only used in multi-node regions.
    led: BTreeMap<PartitionId, Term>,
    session: Option<ShipperSession>,
    /// Time at which the earliest scheduled `Pump` message will trigger shipping.
    pump_due: Option<Tick>,
    pace: BatchPacer,
    /// Next lane to ship from, in round-robin order. `next_turn` determines which of the lane's
    /// partitions is read first.
    next_lane: u16,
    next_turn: u16,
    /// The partitions that the express lane and the bulk lane served last.
    last_served: BTreeMap<LaneKind, PartitionId>,
    /// The lanes whose backlog is being read.
    reading: BTreeSet<u16>,
    /// Whether a `PumpLane` message is already scheduled to ship the next lane's batch.
    is_turn_scheduled: bool,
    heartbeats: HeartbeatSender,
    is_closed_timestamp_scheduled: bool,
}

impl Shipper {
    pub(super) fn new(
        myself: ActorRef<ShipperMessage>,
        shared: Arc<ShipperShared>,
        peer: Arc<PeerRegion>,
        link: Arc<Link>,
    ) -> Self {
        let outbox = Outbox::new(usize::from(shared.partition_count().get()));
        let replication = &shared.replication;
        let packer = Arc::new(Mutex::new(BatchEncoder::new(replication.compression_level)));
        let pace = BatchPacer::new(
            replication.batch_delay,
            replication.lanes.into(),
            replication.batch_changes,
        );
        let local = shared.local_region();
        let is_tunneled = !shared.hub_layout().are_neighbors(local, peer.region());
        Self {
            is_tunneled,
            origins: if is_tunneled { Vec::new() } else { vec![local] },
            routes: None,
            receipts: ReceiptHandler {
                shared: Arc::clone(&shared),
                link: Arc::clone(&link),
            },
            myself,
            shared,
            peer,
            link,
            outbox,
            packer,
            led: BTreeMap::new(),
            session: None,
            pump_due: None,
            pace,
            next_lane: 0,
            next_turn: 0,
            last_served: BTreeMap::new(),
            reading: BTreeSet::new(),
            is_turn_scheduled: false,
            heartbeats: HeartbeatSender::default(),
            is_closed_timestamp_scheduled: false,
        }
    }

    pub(super) async fn dispatch(&mut self, message: ShipperMessage) -> Result<(), BlockingTaskError> {
        match message {
            ShipperMessage::Connected(connected) => self.connect(connected).await?,
            ShipperMessage::Disconnected => {
                self.session = None;
                self.publish_needs_resync();
            }
            ShipperMessage::LogGrown | ShipperMessage::ShipNow if self.is_tunneled => {}
            ShipperMessage::RoutesChanged => {
                self.follow_routes();
                self.ship_when_due().await?;
            }
            ShipperMessage::LogGrown => {
                self.check_local_leadership().await?;
                self.ship_when_due().await?;
                self.schedule_closed_timestamp();
            }
            ShipperMessage::ShipNow => self.pump().await?,
            ShipperMessage::Expedite(partition) => {
                self.expedite(partition, self.shared.local_region()).await?;
            }
            ShipperMessage::ExpediteRelayed(partition, origin) => self.expedite(partition, origin).await?,
            ShipperMessage::SendClosedTimestamp => {
                self.is_closed_timestamp_scheduled = false;
                self.heartbeat();
                self.schedule_closed_timestamp();
            }
            ShipperMessage::Pump => {
                self.pump_due = None;
                self.pump().await?;
            }
            ShipperMessage::BacklogRead(lane, prepared) => self.ship_backlog(lane, prepared?).await?,
            ShipperMessage::PumpLane => self.pump_lane().await?,
            ShipperMessage::Acknowledged(vectors) => self.handle_vectors(&vectors).await?,
            ShipperMessage::Rewound(rewind) => {
                self.receipts
                    .handle_rewound(&mut self.outbox, &self.origins, rewind);
                self.schedule_pump(self.shared.replication.batch_delay);
            }
            ShipperMessage::PeerAdvanced(vectors) => self.handle_heartbeat(&vectors).await?,
            ShipperMessage::LeadersChanged => self.route().await?,
            ShipperMessage::Heartbeat => {
                self.outbox.expire_precedence(self.shared.clock.tick());
                self.heartbeat();
                self.check_local_leadership().await?;
            }
        }
        Ok(())
    }

    async fn connect(&mut self, connected: Connected) -> Result<(), BlockingTaskError> {
        let Connected {
            control,
            lanes,
            vectors,
        } = connected;
        let count = self.shared.partition_count().get();
        let control = ControlStream::new(control, !self.shared.hub_layout().is_mesh());
        self.session = Some(ShipperSession::new(control, lanes));
        self.receipts.check_for_lost_changes(&vectors);
        // Record the peer's version vectors before its first heartbeat, so that a node that just
        // started can detect missing changes.
        self.peer.on_vectors(
            &self.link,
            self.shared.clock.tick(),
            self.shared.peers.timeout_ms(),
            &self.shared.partitions,
            vectors
                .iter()
                .filter(|(partition, _)| partition.0 < count)
                .map(|(partition, vector)| (*partition, vector)),
        );
        self.outbox.restart(vectors);
        for partition in self.shared.partition_count().ids() {
            self.receipts.publish_watermark(&mut self.outbox, partition);
        }
        self.follow_routes();
        self.heartbeat();
        self.route().await?;
        self.pump().await
    }

    /// Gives a partition precedence on this link and on later hops, if they carry commits of `origin`.
    async fn expedite(&mut self, partition: PartitionId, origin: RegionId) -> Result<(), BlockingTaskError> {
        if !self.origins.contains(&origin) {
            return Ok(());
        }
        let now = self.shared.clock.tick();
        self.outbox.expedite(partition, now);
        let peers = &self.shared.peers;
        let layout = self.shared.hub_layout();
        if !layout.is_mesh()
            && layout.is_hub(self.peer.region())
            && peers.levels.active() >= FeatureLevel::V3
            && self.outbox.is_shipping(partition)
            && let Some(session) = &mut self.session
        {
            session.send_expedite(partition, origin, now);
        }
        self.pump().await
    }

    /// Announces the current routes to a neighbor. On a hub, also adopts the neighbor's
    /// subscriptions.
    fn follow_routes(&mut self) {
        let peers = &self.shared.peers;
        let local = self.shared.local_region();
        let peer = self.peer.region();
        if self.shared.hub_layout().is_mesh() || self.is_tunneled {
            return;
        }
        let is_hub = self.shared.hub_layout().is_hub(local);
        let routes = self.routes.insert(peers.routes().announcement(peer, is_hub));
        if let Some(session) = &mut self.session {
            session.control.announce(routes);
        }
        self.origins = vec![local];
        if is_hub && let Some(announcement) = self.link.neighbor.announcement.get() {
            let others = peers.iter().map(|other| other.region());
            self.origins
                .extend(others.filter(|other| *other != peer && announcement.subscriptions.contains(other)));
        }
    }

    /// Recomputes routing after a possible leadership change in either region. A partition is
    /// shipped only if both nodes lead it, and resumes from the peer's reported version vector.
    async fn route(&mut self) -> Result<(), BlockingTaskError> {
        self.led = self.shared.groups.led();
        let is_alone = self.shared.groups.is_single_node();
        let mut led_by_peer = self
            .peer
            .led_by(&self.link, self.shared.partition_count().ids())
            .into_iter()
            .peekable();
        let mut is_new = false;
        for partition in self.shared.partition_count().ids() {
            // Both iterators are in ascending order.
            let is_led_by_peer = led_by_peer.next_if_eq(&partition).is_some();
            let is_led_locally = is_alone || self.led.contains_key(&partition);
            let has_started = self.outbox.route(partition, is_led_locally && is_led_by_peer);
            if has_started {
                is_new = true;
                self.receipts.publish_watermark(&mut self.outbox, partition);
            }
        }
        if is_new {
            self.pump().await?;
        }
        Ok(())
    }

    /// Updates the set of partitions shipped to the peer if this node has gained or lost
    /// leadership. Shippers are not notified of elections, so this check runs on every heartbeat
    /// and every `LogGrown` message. That message is also sent when this node becomes a leader.
    async fn check_local_leadership(&mut self) -> Result<(), BlockingTaskError> {
        let groups = &self.shared.groups;
        if !groups.is_single_node() && groups.led() != self.led {
            self.route().await?;
        }
        Ok(())
    }

    async fn ship_when_due(&mut self) -> Result<(), BlockingTaskError> {
        if self.session.is_none() || self.is_tunneled {
            return Ok(());
        }
        let unsent = batches::unsent_changes(&self.shared, &self.outbox, &self.origins);
        // New changes wait for the scheduled turn unless they fill a batch.
        if unsent == 0 || (self.is_turn_scheduled && !self.pace.is_full(unsent)) {
            return Ok(());
        }
        let now = self.shared.clock.tick();
        match self.pace.due(unsent, self.outbox.is_idle(), now) {
            ShipTiming::Now => self.pump().await?,
            ShipTiming::NextLaneAfter(turn) => {
                self.is_turn_scheduled = true;
                drop(self.myself.send_after(turn, || ShipperMessage::PumpLane));
            }
        }
        Ok(())
    }

    /// Ships one batch from the next lane with pending commits.
    async fn pump_lane(&mut self) -> Result<(), BlockingTaskError> {
        self.is_turn_scheduled = false;
        let shipped = self.ship_one().await?;
        match shipped {
            Shipped::Batch | Shipped::Diverted => {
                self.finish_pump();
                self.ship_when_due().await?;
            }
            // Any pending commits are on hold until another event releases them.
            Shipped::NothingDue => self.finish_pump(),
            Shipped::NoCapacity => self.schedule_pump(self.shared.replication.batch_delay),
        }
        Ok(())
    }

    /// Schedules an early heartbeat if the closed timestamp has advanced. In other regions,
    /// requests with a session token wait for the closed timestamp, even if they read unrelated
    /// partitions. The early heartbeat saves them from waiting for the next periodic one.
    fn schedule_closed_timestamp(&mut self) {
        // In a multi-node region, the closed timestamp advances only once a quorum has stored it.
        let wanted = self.shared.partitions.max_local_timestamp();
        let is_new =
            self.shared.groups.closed_timestamp(wanted).through > self.heartbeats.sent_closed_timestamp;
        if is_new && self.session.is_some() && !self.is_closed_timestamp_scheduled {
            self.is_closed_timestamp_scheduled = true;
            drop(
                self.myself
                    .send_after(CLOSED_TIMESTAMP_DELAY, || ShipperMessage::SendClosedTimestamp),
            );
        }
    }

    fn schedule_pump(&mut self, delay: Duration) {
        let due = self.shared.clock.tick().plus(delay);
        // Schedule only if this is earlier than the pending pump. The later pump still fires, which
        // is harmless.
        if self.pump_due.is_none_or(|earliest| due < earliest) {
            self.pump_due = Some(due);
            drop(self.myself.send_after(delay, || ShipperMessage::Pump));
        }
    }

    async fn pump(&mut self) -> Result<(), BlockingTaskError> {
        for _ in 0..BATCHES_PER_TURN_MAX {
            let shipped = self.ship_one().await?;
            match shipped {
                Shipped::Batch | Shipped::Diverted => {}
                Shipped::NothingDue => {
                    self.finish_pump();
                    return Ok(());
                }
                // Capacity is freed by an acknowledgment or by the lane draining. The timer covers
                // the second case.
                Shipped::NoCapacity => {
                    self.schedule_pump(self.shared.replication.batch_delay);
                    return Ok(());
                }
            }
        }
        self.schedule_pump(Duration::ZERO);
        Ok(())
    }

    fn finish_pump(&mut self) {
        if self.session.is_none() {
            return; // The peer's state is unknown until it connects.
        }
        let mut earliest: Option<Tick> = None;
        for hold in self.outbox.holds() {
            match hold {
                ShippingPause::Until(at) => earliest = Some(earliest.map_or(*at, |other| other.min(*at))),
                ShippingPause::Resync
                | ShippingPause::AwaitingReport
                | ShippingPause::Stopped(_)
                | ShippingPause::NotLeader => {}
            }
        }
        self.publish_needs_resync();
        if let Some(earliest) = earliest {
            self.schedule_pump(earliest.duration_since(self.shared.clock.tick()));
        }
    }

    /// Publishes whether the peer needs a resync because the log no longer has the commits it
    /// needs. The flag is cleared while the peer is disconnected, because the peer reports its
    /// state again when it reconnects. `retention` separately reports the truncation of
    /// unacknowledged commits.
    fn publish_needs_resync(&self) {
        let needs_resync = self.outbox.holds().any(|hold| *hold == ShippingPause::Resync);
        self.link.set_needs_resync(self.session.is_some() && needs_resync);
    }

    /// Ships one batch from the next lane, in round-robin order, that has commits ready.
    async fn ship_one(&mut self) -> Result<Shipped, BlockingTaskError> {
        let Some(session) = &self.session else {
            return Ok(Shipped::NothingDue);
        };
        if !self.outbox.has_capacity(LaneKind::Regular) {
            return Ok(Shipped::NoCapacity);
        }
        let lanes = u16::try_from(session.lanes.len()).expect("the lane count fits in a u8");
        let first = self.next_lane % lanes;
        let mut outcome = Shipped::NothingDue;
        for offset in 0..lanes {
            let lane = (first + offset) % lanes;
            let shipped = self.ship_lane(lane).await?;
            match shipped {
                Shipped::Batch | Shipped::Diverted => {
                    self.next_lane = (lane + 1) % lanes;
                    return Ok(shipped);
                }
                Shipped::NoCapacity => outcome = Shipped::NoCapacity,
                Shipped::NothingDue => {}
            }
        }
        Ok(outcome)
    }

    /// Returns the partitions that currently use `lane`, in the order in which they are read.
    fn partitions_of(&self, session: &ShipperSession, lane: u16) -> Vec<PartitionId> {
        let count = self.shared.partition_count();
        let kind = session.kind_of(lane);
        let uses_lane = |partition: &PartitionId| self.outbox.lane(*partition) == kind;
        if kind == LaneKind::Regular {
            let assigned =
                batches::lane_partitions(lane, session.regular_lanes(), count.get(), self.next_turn);
            return assigned.filter(uses_lane).collect();
        }
        if !self.outbox.has_capacity(kind) {
            return Vec::new();
        }
        let last = self.last_served.get(&kind).copied();
        let mut partitions: Vec<_> = count.ids().filter(uses_lane).collect();
        partitions.sort_by_key(|id| Some(*id) <= last);
        partitions
    }

    /// Ships one batch on a regular lane, or starts to read the backlog of another lane.
    async fn ship_lane(&mut self, lane: u16) -> Result<Shipped, BlockingTaskError> {
        let now = self.shared.clock.tick();
        let Some(session) = &self.session else {
            return Ok(Shipped::NothingDue);
        };
        let sender = session.lanes[usize::from(lane)].clone();
        if sender.capacity() == 0 {
            return Ok(Shipped::NoCapacity);
        }
        let kind = session.kind_of(lane);
        let partitions = self.partitions_of(session, lane).into_iter();
        if kind != LaneKind::Regular {
            if !self.reading.contains(&lane) {
                let parts =
                    batches::unsent_parts(&self.shared, &mut self.outbox, &self.origins, partitions, now);
                self.read_backlog(lane, kind, parts, sender.capacity().min(backlog::BATCHES_MAX));
            }
            return Ok(Shipped::NothingDue);
        }
        let collecting = batches::collect(
            &self.shared,
            &mut self.outbox,
            &self.origins,
            partitions,
            now,
            RETRY_DELAY,
        );
        let mut collected = collecting.await?;
        self.report_failures(&collected);
        if collected.commits.parts.is_empty() {
            return Ok(if collected.has_diverted {
                Shipped::Diverted
            } else {
                Shipped::NothingDue
            });
        }
        let packer = Arc::clone(&self.packer);
        let commits = std::mem::take(&mut collected.commits);
        let pack = move || Frame::pack(&mut packer.lock(), commits);
        let is_large = collected.bytes > INLINE_COMPRESSION_BYTES_MAX;
        let frame = self
            .shared
            .database
            .blocking
            .run_background_if(is_large, pack)
            .await?;
        send_batch(&self.link, &sender, collected, frame);
        self.next_turn = (self.next_turn + 1) % self.shared.partition_count().get();
        self.pace.record_shipped(now);
        Ok(Shipped::Batch)
    }

    /// Starts to prepare up to `count` batches, which arrive in a `BacklogRead` message.
    fn read_backlog(&mut self, lane: u16, kind: LaneKind, parts: Vec<PartitionSpans>, count: usize) {
        if parts.is_empty() {
            return;
        }
        self.reading.insert(lane);
        let store = Arc::clone(&self.shared.database.store);
        let budget = BatchBudget::new(&self.shared);
        let level = self.shared.replication.compression_level;
        let prepare = move || {
            backlog::prepare(
                store.as_ref(),
                parts,
                budget,
                &mut BatchEncoder::new(level),
                count,
            )
        };
        let blocking = self.shared.database.blocking;
        let myself = self.myself.clone();
        tokio::spawn(async move {
            let prepared = if kind == LaneKind::Express {
                blocking.run(prepare).await
            } else {
                blocking.run_background(prepare).await
            };
            let _ = myself.send_message(ShipperMessage::BacklogRead(lane, prepared));
        });
    }

    /// Ships the prepared batches that are still current, and continues with the backlog.
    async fn ship_backlog(
        &mut self,
        lane: u16,
        prepared: Vec<PreparedBatch>,
    ) -> Result<(), BlockingTaskError> {
        self.reading.remove(&lane);
        let Some(session) = &self.session else {
            return Ok(());
        };
        let kind = session.kind_of(lane);
        let sender = session.lanes[usize::from(lane)].clone();
        let now = self.shared.clock.tick();
        // A gap in relayed changes yields no commits, and must not be read again in a loop.
        let mut should_continue = false;
        for batch in prepared {
            if sender.capacity() == 0 || !batch.is_current(&self.outbox, kind) {
                should_continue = true;
                continue;
            }
            let collected =
                batches::assemble_batch(&self.shared, &mut self.outbox, batch.read, now.plus(RETRY_DELAY));
            self.report_failures(&collected);
            let Some(&(last, _)) = collected.commits.parts.last() else {
                continue;
            };
            self.last_served.insert(kind, last);
            self.pace.record_shipped(now);
            send_batch(&self.link, &sender, collected, batch.frame);
            should_continue = true;
        }
        self.finish_pump();
        if !should_continue {
            return Ok(());
        }
        match kind {
            LaneKind::Express => self.pump().await,
            LaneKind::Regular | LaneKind::Bulk => self.ship_when_due().await,
        }
    }

    fn report_failures(&self, collected: &Collected) {
        for (partition, error) in &collected.failures {
            let error = error_chain(error);
            tracing::error!(own = %self.shared.local_region(), peer = %self.peer.region(), %partition, %error, "reading the log for shipping failed");
            self.link.record_error(format!("partition {partition}: {error}"));
        }
    }

    /// Handles a peer heartbeat, which updates the peer's applied version vectors and reconfirms
    /// its leadership.
    async fn handle_heartbeat(&mut self, vectors: &[PartitionVector]) -> Result<(), BlockingTaskError> {
        self.receipts
            .record_vectors(&mut self.outbox, &self.origins, vectors);
        if self.outbox.on_report() {
            self.route().await?;
        }
        self.on_peer_progress().await
    }

    async fn handle_vectors(&mut self, vectors: &[PartitionVector]) -> Result<(), BlockingTaskError> {
        self.receipts
            .record_vectors(&mut self.outbox, &self.origins, vectors);
        self.on_peer_progress().await
    }

    /// Publishes the effects of the peer's new version vectors, and ships the commits that are due.
    async fn on_peer_progress(&mut self) -> Result<(), BlockingTaskError> {
        // The peer may have caught up from another source, in which case no pump would run to clear
        // the flag.
        self.publish_needs_resync();
        self.shared.peers.acknowledged.notify();
        self.ship_when_due().await
    }

    fn heartbeat(&mut self) {
        let Some(ShipperSession { control, .. }) = &mut self.session else {
            return;
        };
        if self.is_tunneled {
            return control.send_echo(&self.shared, &self.link);
        }
        self.heartbeats.send(&self.shared, &self.link, control);
        // The queue may have been full when the routes changed.
        if let Some(routes) = &self.routes {
            control.announce(routes);
        }
    }
}

enum Shipped {
    Batch,
    /// Nothing was sent, but a partition has left its regular lane.
    Diverted,
    NothingDue,
    NoCapacity,
}
