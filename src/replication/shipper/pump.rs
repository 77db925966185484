//! Schedules and sends batches and heartbeats, and handles the peer's receipts.

use std::sync::Arc;
use std::time::Duration;

use ractor::ActorRef;

use crate::model::ids::PartitionId;
use crate::model::mutation::{self, Mutation};
use crate::model::replication::outbox::Hold;
use crate::model::replication::pace::ShipTiming;
use crate::model::tick::Tick;
use crate::model::vector::Dot;
use crate::ports::blocking::BlockingTaskError;
use crate::ports::clock::Clock as _;
use crate::ports::error_chain;
use crate::replication::shipper::actor::Shipper;
use crate::replication::shipper::{RETRY_DELAY, ShipperMessage};
use crate::replication::{leading, shipping};
use crate::topology::link::QUARANTINE;
use crate::wire::messages::{Heartbeat, Message, PartitionVector, Ping, Rewind, RewindReason};

/// Maximum number of batches shipped per actor message, which keeps the actor responsive.
const BATCHES_PER_TURN_MAX: usize = 8;
/// Largest batch compressed inline instead of on another thread. Takes about 0.1 ms at the default
/// level.
const INLINE_COMPRESSION_BYTES_MAX: usize = 32 * 1024;
/// Delay for coalescing closed timestamp updates, so that a busy region sends about 100 per second
/// instead of thousands.
const CLOSED_TIMESTAMP_DELAY: Duration = Duration::from_millis(10);
/// Interval, in heartbeats, at which all version vectors are sent instead of only the changed ones.
/// This repairs any missed update.
const HEARTBEATS_PER_FULL: u32 = 25;

impl Shipper {
    pub(super) async fn ship_when_due(
        &mut self,
        myself: &ActorRef<ShipperMessage>,
    ) -> Result<(), BlockingTaskError> {
        if self.session.is_none() {
            return Ok(());
        }
        let unsent = shipping::unsent_changes(&self.context, &self.outbox);
        // New changes wait for the scheduled turn unless they fill a batch.
        if unsent == 0 || (self.is_turn_scheduled && !self.pace.is_full(unsent)) {
            return Ok(());
        }
        let now = self.context.clock.tick();
        match self.pace.due(unsent, self.outbox.is_idle(), now) {
            ShipTiming::Now => self.pump(myself).await?,
            ShipTiming::NextLaneAfter(turn) => {
                self.is_turn_scheduled = true;
                drop(myself.send_after(turn, || ShipperMessage::PumpLane));
            }
        }
        Ok(())
    }

    /// Ships one batch from the next lane with pending commits.
    pub(super) async fn pump_lane(
        &mut self,
        myself: &ActorRef<ShipperMessage>,
    ) -> Result<(), BlockingTaskError> {
        self.is_turn_scheduled = false;
        let shipped = self.ship_one().await?;
        match shipped {
            Shipped::Batch => {
                self.finish_pump(myself);
                self.ship_when_due(myself).await?;
            }
            // Any pending commits are on hold until another event releases them.
            Shipped::NothingDue => self.finish_pump(myself),
            Shipped::NoCapacity => self.schedule_pump(myself, self.context.replication.batch_delay),
        }
        Ok(())
    }

    /// Schedules an early heartbeat if the closed timestamp has advanced. In other regions,
    /// requests with a session token wait for the closed timestamp, even if they read unrelated
    /// partitions. The early heartbeat saves them from waiting for the next periodic one.
    pub(super) fn schedule_closed_timestamp(&mut self, myself: &ActorRef<ShipperMessage>) {
        // In a multi-node region, the closed timestamp advances only once a quorum has stored it.
        let wanted = self.context.partitions.max_local_timestamp();
        let is_new = self.context.groups.closed_timestamp(wanted).through > self.sent_closed_timestamp;
        if is_new && self.session.is_some() && !self.is_closed_timestamp_scheduled {
            self.is_closed_timestamp_scheduled = true;
            drop(myself.send_after(CLOSED_TIMESTAMP_DELAY, || ShipperMessage::SendClosedTimestamp));
        }
    }

    fn schedule_pump(&mut self, myself: &ActorRef<ShipperMessage>, delay: Duration) {
        let due = self.context.clock.tick().plus(delay);
        // Schedule only if this is earlier than the pending pump. The later pump still fires, which
        // is harmless.
        if self.pump_due.is_none_or(|earliest| due < earliest) {
            self.pump_due = Some(due);
            drop(myself.send_after(delay, || ShipperMessage::Pump));
        }
    }

    pub(super) async fn pump(&mut self, myself: &ActorRef<ShipperMessage>) -> Result<(), BlockingTaskError> {
        for _ in 0..BATCHES_PER_TURN_MAX {
            let shipped = self.ship_one().await?;
            match shipped {
                Shipped::Batch => {}
                Shipped::NothingDue => {
                    self.finish_pump(myself);
                    return Ok(());
                }
                // Capacity is freed by an acknowledgment or by the lane draining. The timer covers
                // the second case.
                Shipped::NoCapacity => {
                    self.schedule_pump(myself, self.context.replication.batch_delay);
                    return Ok(());
                }
            }
        }
        self.schedule_pump(myself, Duration::ZERO);
        Ok(())
    }

    fn finish_pump(&mut self, myself: &ActorRef<ShipperMessage>) {
        if self.session.is_none() {
            return; // The peer's state is unknown until it connects.
        }
        let mut earliest: Option<Tick> = None;
        for hold in self.outbox.holds() {
            match hold {
                Hold::Until(at) => earliest = Some(earliest.map_or(*at, |other| other.min(*at))),
                Hold::Resync | Hold::AwaitingReport | Hold::Stopped(_) | Hold::NotLeader => {}
            }
        }
        self.publish_needs_resync();
        if let Some(earliest) = earliest {
            self.schedule_pump(myself, earliest.duration_since(self.context.clock.tick()));
        }
    }

    /// Publishes whether the peer needs a resync because the log no longer has the commits it
    /// needs. The flag is cleared while the peer is disconnected, because the peer reports its
    /// state again when it reconnects. `retention` separately reports the truncation of
    /// unacknowledged commits.
    pub(super) fn publish_needs_resync(&self) {
        let needs_resync = self.outbox.holds().any(|hold| *hold == Hold::Resync);
        self.link.set_needs_resync(self.session.is_some() && needs_resync);
    }

    /// Ships one batch from the next lane, in round-robin order, that has commits ready.
    async fn ship_one(&mut self) -> Result<Shipped, BlockingTaskError> {
        let Some(session) = &self.session else {
            return Ok(Shipped::NothingDue);
        };
        if !self.outbox.has_capacity() {
            return Ok(Shipped::NoCapacity);
        }
        let lanes = u16::try_from(session.lanes.len()).expect("the lane count fits in a u8");
        let first = self.next_lane % lanes;
        let mut outcome = Shipped::NothingDue;
        for offset in 0..lanes {
            let lane = (first + offset) % lanes;
            let shipped = self.ship_lane(lane).await?;
            match shipped {
                Shipped::Batch => {
                    self.next_lane = (lane + 1) % lanes;
                    return Ok(Shipped::Batch);
                }
                Shipped::NoCapacity => outcome = Shipped::NoCapacity,
                Shipped::NothingDue => {}
            }
        }
        Ok(outcome)
    }

    /// Ships one batch on `lane`.
    async fn ship_lane(&mut self, lane: u16) -> Result<Shipped, BlockingTaskError> {
        let now = self.context.clock.tick();
        let Some(session) = &self.session else {
            return Ok(Shipped::NothingDue);
        };
        let sender = &session.lanes[usize::from(lane)];
        if sender.capacity() == 0 {
            return Ok(Shipped::NoCapacity);
        }
        let (count, turn) = (self.context.identity.partitions.get(), self.next_turn);
        let lanes = u16::try_from(session.lanes.len()).expect("the lane count fits in a u8");
        let partitions = shipping::lane_partitions(lane, lanes, count, turn);
        let collecting = shipping::collect(&self.context, &mut self.outbox, partitions, now, RETRY_DELAY);
        let collected = collecting.await?;
        for (partition, error) in collected.failures {
            let error = error_chain(&error);
            tracing::error!(own = %self.context.identity.region, peer = %self.peer.region(), %partition, %error, "reading the log for shipping failed");
            self.link
                .record_error(format!("partition {partition}: {error}"), false);
        }
        if collected.commits.parts.is_empty() {
            return Ok(Shipped::NothingDue);
        }
        let (packer, commits) = (Arc::clone(&self.packer), collected.commits);
        let pack = move || {
            let packed = packer.lock().pack(commits);
            (packed.plain_bytes(), Message::Batch(packed).encode())
        };
        let is_large = collected.bytes > INLINE_COMPRESSION_BYTES_MAX;
        let (plain_bytes, frame) = self
            .context
            .database
            .blocking
            .run_background_if(is_large, pack)
            .await?;
        self.next_turn = (turn + 1) % count;
        // Capacity was checked above, so a send error means that the lane closed and `Disconnected`
        // will follow.
        let bytes = frame.len() as u64;
        let plain_bytes = plain_bytes.map_or(bytes, u64::from);
        self.link.shipped().record(collected.changes, plain_bytes, bytes);
        // Send the traces only if the channel has room for both the traces and the batch.
        if sender.capacity() > 1 && !collected.traced.is_empty() {
            let _ = sender.try_send(Message::Traced(collected.traced).encode());
        }
        let _ = sender.try_send(frame);
        self.pace.record_shipped(now);
        Ok(Shipped::Batch)
    }

    fn record_vectors(&mut self, vectors: &[PartitionVector]) {
        let count = self.context.identity.partitions.get();
        for (partition, vector) in vectors.iter().filter(|(partition, _)| partition.0 < count) {
            self.outbox.acknowledge(*partition, vector);
            self.publish_watermark(*partition);
        }
    }

    /// Publishes the peer's watermark, which is its acknowledged replication progress in a
    /// partition. The update is skipped if the peer claims more changes than this region has
    /// written. Only the partition's leader can detect such a claim reliably.
    pub(super) fn publish_watermark(&mut self, partition: PartitionId) {
        // Before the incarnation is confirmed, the peer may be reporting changes lost in a
        // rollback.
        let is_confirmed = self.context.local_replica.is_confirmed();
        let replica = self.context.local_replica.replica_for(partition);
        if is_confirmed
            && self.context.groups.leads_by_lease(partition)
            && let Some(seq) = self.context.local_replica.origin_seq(&replica, partition)
            && self.outbox.clamp_watermark(partition, Dot { replica, seq })
        {
            // The peer may hold different changes under the same sequence numbers, so its report
            // must not count toward a quorum.
            return;
        }
        self.link
            .set_watermark(partition, self.outbox.watermark(partition));
    }

    /// Handles a peer heartbeat, which updates the peer's applied version vectors and reconfirms
    /// its leadership.
    pub(super) async fn handle_heartbeat(
        &mut self,
        myself: &ActorRef<ShipperMessage>,
        vectors: &[PartitionVector],
    ) -> Result<(), BlockingTaskError> {
        self.record_vectors(vectors);
        if self.outbox.on_report() {
            self.route(myself).await?;
        }
        self.handle_vectors(myself, &[]).await
    }

    pub(super) async fn handle_vectors(
        &mut self,
        myself: &ActorRef<ShipperMessage>,
        vectors: &[PartitionVector],
    ) -> Result<(), BlockingTaskError> {
        self.record_vectors(vectors);
        // The peer may have caught up from another source, in which case no pump would run to clear
        // the flag.
        self.publish_needs_resync();
        self.context.peers.acknowledged.notify_waiters();
        self.ship_when_due(myself).await
    }

    pub(super) fn handle_rewound(&mut self, myself: &ActorRef<ShipperMessage>, rewind: Rewind) {
        let Rewind {
            partition,
            vector,
            reason,
            detail,
        } = rewind;
        if partition.0 >= self.context.identity.partitions.get() {
            return;
        }
        let now = self.context.clock.tick();
        let peer = self.peer.region();
        self.record_vectors(&[(partition, vector)]);
        let hold = match reason {
            RewindReason::Full => Hold::Until(now.plus(self.context.replication.batch_delay)),
            RewindReason::Storage => Hold::Until(now.plus(RETRY_DELAY)),
            RewindReason::Clock => {
                if !self.link.is_quarantined(now) {
                    tracing::warn!(own = %self.context.identity.region, %peer, %partition, %detail, "link quarantined: the peer rejects this region's timestamps");
                }
                self.link.quarantine(
                    now.plus(QUARANTINE),
                    format!("{peer} rejects this region's commits: {detail}"),
                );
                Hold::Until(now.plus(RETRY_DELAY))
            }
            RewindReason::NotLeader => {
                tracing::debug!(own = %self.context.identity.region, %peer, node = %self.link.peer().node, %partition, %detail, "the node does not lead the partition");
                Hold::NotLeader
            }
            RewindReason::Poison => {
                tracing::error!(own = %self.context.identity.region, %peer, %partition, %detail, "the peer failed to apply a commit: replication of this partition stops; \
                     other partitions continue");
                self.link.record_error(
                    format!("{peer} has stopped partition {partition}: {detail}"),
                    false,
                );
                Hold::Stopped(detail)
            }
        };
        self.outbox.rewind(partition, Some(hold));
        if mutation::is_on(Mutation::RewindAcknowledges) {
            let everything = self.context.partitions.view(partition).vector;
            self.outbox.acknowledge(partition, &everything);
            self.link
                .set_watermark(partition, self.outbox.watermark(partition));
        }
        self.schedule_pump(myself, self.context.replication.batch_delay);
    }

    pub(super) fn heartbeat(&mut self) {
        let Some(session) = &mut self.session else { return };
        // Read the ping first, so that the heartbeat covers everything this region had acknowledged
        // when the peer sent it.
        let peer_ping = self.link.last_ping();
        // Read the highest local timestamp before the partition states, so that any timestamp
        // issued afterward is greater.
        let mut through = self.context.partitions.max_local_timestamp();
        if mutation::is_on(Mutation::CloseTimestampEarly) {
            let now = self.context.clock.now();
            through = self.context.hybrid_clock.reserve(now, 1);
        }
        let ids = self.context.identity.partitions.ids();
        let leading::LeaderClaims {
            leads,
            through,
            except,
        } = leading::leader_claims(&self.context.groups, ids, through);
        self.heartbeats = self.heartbeats.wrapping_add(1);
        let is_full = self.heartbeats.is_multiple_of(HEARTBEATS_PER_FULL);
        let (mut vectors, mut busy, mut sums) = (Vec::new(), Vec::new(), Vec::new());
        for partition in self.context.identity.partitions.ids() {
            let sent = &session.sent_vectors[usize::from(partition.0)];
            self.context.partitions.read(partition, |view| {
                // A dropped replica has an empty version vector, which must not retract an earlier
                // report.
                if !view.vector.is_empty() && (view.vector != *sent || is_full) {
                    vectors.push((partition, view.vector.clone()));
                    sums.push((partition, view.digest_root.short()));
                }
                let has_unknown_timestamps =
                    view.has_pending_timestamps && !mutation::is_on(Mutation::CloseTimestampEarly);
                if has_unknown_timestamps || except.contains(&partition) {
                    busy.push(partition);
                }
            });
        }
        let is_new = is_full || session.sent_leads.as_ref() != Some(&leads);
        let heartbeat = Heartbeat {
            sent_at: self.context.clock.local_time(),
            vectors: vectors.clone(),
            through,
            busy,
            ping: Ping {
                boot_id: self.context.identity.boot_id,
                tick: self.context.clock.tick().as_micros(),
            },
            echo: peer_ping,
            leads: is_new.then(|| leads.clone()),
            incarnation: self
                .context
                .local_replica
                .confirmed()
                .filter(|_| self.context.groups.is_single_node()),
        };
        let frame = Message::Heartbeat(heartbeat).encode();
        // If the queue is full, earlier heartbeats are still pending, and the next heartbeat will
        // include these updates.
        if session.control.try_send(frame).is_ok() {
            self.sent_closed_timestamp = through;
            session.sent_leads = Some(leads);
            for (partition, vector) in vectors {
                session.sent_vectors[usize::from(partition.0)] = vector;
            }
            // Digests must directly follow their version vectors.
            if is_full {
                let _ = session.control.try_send(Message::Digests { sums }.encode());
            }
        }
    }
}

enum Shipped {
    Batch,
    NothingDue,
    NoCapacity,
}
