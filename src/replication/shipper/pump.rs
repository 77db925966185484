//! Shipping: when a batch is due, which one, and what the peer says to it.

use std::sync::Arc;
use std::time::Duration;

use ractor::ActorRef;

use crate::context::link::QUARANTINE;
use crate::model::ids::PartitionId;
use crate::model::mutation::{self, Mutation};
use crate::model::replication::outbox::Hold;
use crate::model::replication::pace::Due;
use crate::model::tick::Tick;
use crate::model::vector::Dot;
use crate::ports::blocking::EndedEarly;
use crate::ports::clock::Clock as _;
use crate::ports::error_chain;
use crate::replication::shipper::actor::Shipper;
use crate::replication::shipper::{RETRY, ShipperMessage};
use crate::replication::{leading, shipping};
use crate::wire::messages::{Heartbeat, Message, PartitionVector, Ping, Rewind, RewindReason};

/// Batches that one message sets in motion, so that the actor never works on one for long.
const BATCHES_PER_TURN_MAX: usize = 8;
/// Bytes of commits that are compressed without a hand-over to another thread: at the default level a tenth of a millisecond's work.
const BYTES_AT_ONCE_MAX: usize = 32 * 1024;
/// How long a promise waits for others, so that a busy region makes a hundred in a second and not thousands.
const PROMISE_DELAY: Duration = Duration::from_millis(10);
/// Each so many heartbeats tell all vectors instead of those that have changed, so that whatever was missed heals.
const HEARTBEATS_PER_FULL: u32 = 25;

impl Shipper {
    pub(super) async fn ship_when_due(
        &mut self,
        myself: &ActorRef<ShipperMessage>,
    ) -> Result<(), EndedEarly> {
        if self.session.is_none() {
            return Ok(());
        }
        let waiting = shipping::changes_waiting(&self.context, &self.outbox);
        // What has come since goes with the turn that is on its way, unless it fills a batch.
        if waiting == 0 || (self.is_turn_scheduled && !self.pace.is_full(waiting)) {
            return Ok(());
        }
        let now = self.context.clock.tick();
        match self.pace.due(waiting, self.outbox.is_idle(), now) {
            Due::Now => self.pump(myself).await?,
            Due::Turn(turn) => {
                self.is_turn_scheduled = true;
                drop(myself.send_after(turn, || ShipperMessage::PumpLane));
            }
        }
        Ok(())
    }

    /// Ships what waits for the next lane that has something.
    pub(super) async fn pump_lane(&mut self, myself: &ActorRef<ShipperMessage>) -> Result<(), EndedEarly> {
        self.is_turn_scheduled = false;
        let shipped = self.ship_one().await?;
        match shipped {
            Shipped::Batch => {
                self.finish_pump(myself);
                self.ship_when_due(myself).await?;
            }
            // What waits is held back: something else will set it in motion.
            Shipped::NothingDue => self.finish_pump(myself),
            Shipped::NoRoom => self.schedule_pump(myself, self.context.replication.batch_delay),
        }
        Ok(())
    }

    /// Clients that carry tokens wait in other regions, and in other partitions there, until they hear that nothing
    /// earlier is still to come: not for the next regular heartbeat.
    pub(super) fn promise_soon(&mut self, myself: &ActorRef<ShipperMessage>) {
        // What this node may promise: among several it waits for the others.
        let wanted = self.context.partitions.own_through();
        let is_new = self.context.groups.promise(wanted).through > self.promised;
        if is_new && self.session.is_some() && !self.is_promise_due {
            self.is_promise_due = true;
            drop(myself.send_after(PROMISE_DELAY, || ShipperMessage::Promise));
        }
    }

    fn schedule_pump(&mut self, myself: &ActorRef<ShipperMessage>, delay: Duration) {
        let due = self.context.clock.tick().plus(delay);
        // `<`: one that is as early is enough. A later one that was scheduled stays, and finds nothing to do.
        if self.pump_due.is_none_or(|earliest| due < earliest) {
            self.pump_due = Some(due);
            drop(myself.send_after(delay, || ShipperMessage::Pump));
        }
    }

    pub(super) async fn pump(&mut self, myself: &ActorRef<ShipperMessage>) -> Result<(), EndedEarly> {
        for _ in 0..BATCHES_PER_TURN_MAX {
            let shipped = self.ship_one().await?;
            match shipped {
                Shipped::Batch => {}
                Shipped::NothingDue => {
                    self.finish_pump(myself);
                    return Ok(());
                }
                // An acknowledgement makes room, or the lane does; the delay is for the latter.
                Shipped::NoRoom => {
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
            return; // What the peer needs is known once it has said what it has.
        }
        let mut earliest: Option<Tick> = None;
        for hold in self.outbox.holds() {
            match hold {
                Hold::Until(at) => earliest = Some(earliest.map_or(*at, |other| other.min(*at))),
                Hold::Resync | Hold::Untold | Hold::Stopped(_) | Hold::NotLeader => {}
            }
        }
        self.show_resync();
        if let Some(earliest) = earliest {
            self.schedule_pump(myself, earliest.after(self.context.clock.tick()));
        }
    }

    /// Whether the log lacks what the peer needs. Without a connection that is not known: the peer says what it has when the next
    /// one is made. What this node's log has forgotten of what the peer never acknowledged is for `retention` to show.
    pub(super) fn show_resync(&self) {
        let lacks = self.outbox.holds().any(|hold| *hold == Hold::Resync);
        self.link.set_needs_resync(self.session.is_some() && lacks);
    }

    /// Ships one batch of the first lane that has something due, beginning after the one served last.
    async fn ship_one(&mut self) -> Result<Shipped, EndedEarly> {
        let Some(session) = &self.session else {
            return Ok(Shipped::NothingDue);
        };
        if !self.outbox.has_room() {
            return Ok(Shipped::NoRoom);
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
                Shipped::NoRoom => outcome = Shipped::NoRoom,
                Shipped::NothingDue => {}
            }
        }
        Ok(outcome)
    }

    /// Ships one batch of a lane.
    async fn ship_lane(&mut self, lane: u16) -> Result<Shipped, EndedEarly> {
        let now = self.context.clock.tick();
        let Some(session) = &self.session else {
            return Ok(Shipped::NothingDue);
        };
        let sender = &session.lanes[usize::from(lane)];
        if sender.capacity() == 0 {
            return Ok(Shipped::NoRoom);
        }
        let (count, turn) = (self.context.identity.partitions.get(), self.next_turn);
        let lanes = u16::try_from(session.lanes.len()).expect("the lane count fits in a u8");
        let partitions = shipping::of_lane(lane, lanes, count, turn);
        let collecting = shipping::collect(&self.context, &mut self.outbox, partitions, now, RETRY);
        let collected = collecting.await?;
        for (partition, error) in collected.failures {
            let error = error_chain(&error);
            tracing::error!(own = %self.context.identity.region, peer = %self.peer.region(), %partition, %error, "reading the log for shipping failed");
            self.link
                .note_error(format!("partition {partition}: {error}"), false);
        }
        if collected.commits.parts.is_empty() {
            return Ok(Shipped::NothingDue);
        }
        let (packer, commits) = (Arc::clone(&self.packer), collected.commits);
        let pack = move || {
            let packed = packer.lock().pack(commits);
            (packed.plain_bytes(), Message::Batch(packed).encode())
        };
        let is_large = collected.bytes > BYTES_AT_ONCE_MAX;
        let (plain_bytes, frame) = self.context.blocking.run_behind_if(is_large, pack).await?;
        self.next_turn = (turn + 1) % count;
        // Capacity was there; an error means that the lane is gone, and `Disconnected` is on its way.
        let bytes = frame.len() as u64;
        let plain_bytes = plain_bytes.map_or(bytes, u64::from);
        self.link.shipped().note(collected.changes, plain_bytes, bytes);
        // Only where there is room for both.
        if sender.capacity() > 1 && !collected.traced.is_empty() {
            let _ = sender.try_send(Message::Traced(collected.traced).encode());
        }
        let _ = sender.try_send(frame);
        self.pace.note_shipped(now);
        Ok(Shipped::Batch)
    }

    fn note_vectors(&mut self, vectors: &[PartitionVector]) {
        let count = self.context.identity.partitions.get();
        for (partition, vector) in vectors.iter().filter(|(partition, _)| partition.0 < count) {
            self.outbox.acknowledge(*partition, vector);
            self.show_watermark(*partition);
        }
    }

    /// What the peer has said that it has of a partition, as far as that can be true. Only who leads knows for sure how much this region has
    /// made.
    pub(super) fn show_watermark(&mut self, partition: PartitionId) {
        // Before the incarnation is confirmed, the peer may be reporting changes lost in a rollback.
        let is_confirmed = self.context.name.is_confirmed();
        let replica = self.context.replica(partition);
        if is_confirmed
            && self.context.groups.leads_by_lease(partition)
            && let Some(seq) = self.context.made_by(&replica, partition)
            && self.outbox.bound(partition, Dot { replica, seq })
        {
            // The peer may hold different changes under the same sequence numbers, so its report
            // must not count toward a quorum.
            return;
        }
        self.link
            .set_watermark(partition, self.outbox.watermark(partition));
    }

    /// A heartbeat of the peer: what it has applied, and that it has told anew what it leads.
    pub(super) async fn handle_heartbeat(
        &mut self,
        myself: &ActorRef<ShipperMessage>,
        vectors: &[PartitionVector],
    ) -> Result<(), EndedEarly> {
        self.note_vectors(vectors);
        if self.outbox.told_again() {
            self.route(myself).await?;
        }
        self.handle_vectors(myself, &[]).await
    }

    pub(super) async fn handle_vectors(
        &mut self,
        myself: &ActorRef<ShipperMessage>,
        vectors: &[PartitionVector],
    ) -> Result<(), EndedEarly> {
        self.note_vectors(vectors);
        // It may have got elsewhere all that it needed, and then there is nothing to ship that would look.
        self.show_resync();
        self.context.acknowledged.notify_waiters();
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
        self.note_vectors(&[(partition, vector)]);
        let hold = match reason {
            RewindReason::Full => Hold::Until(now.plus(self.context.replication.batch_delay)),
            RewindReason::Storage => Hold::Until(now.plus(RETRY)),
            RewindReason::Clock => {
                if !self.link.is_quarantined(now) {
                    tracing::warn!(own = %self.context.identity.region, %peer, %partition, %detail, "link quarantined: the peer rejects this region's timestamps");
                }
                self.link.quarantine(
                    now.plus(QUARANTINE),
                    format!("{peer} rejects this region's commits: {detail}"),
                );
                Hold::Until(now.plus(RETRY))
            }
            RewindReason::NotLeader => {
                tracing::debug!(own = %self.context.identity.region, %peer, node = %self.link.peer().node, %partition, %detail, "the node does not lead the partition");
                Hold::NotLeader
            }
            RewindReason::Poison => {
                tracing::error!(own = %self.context.identity.region, %peer, %partition, %detail, "the peer failed to apply a commit: replication of this partition stops; \
                     other partitions continue");
                self.link.note_error(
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
        // Before everything else: at this moment of the peer's, whatever this region had acknowledged is in what follows.
        let heard = self.link.heard_ping();
        // Before the partitions are looked at: what takes a stamp after the look gets a greater one.
        let mut through = self.context.partitions.own_through();
        if mutation::is_on(Mutation::PromiseTooMuch) {
            let now = self.context.clock.now();
            through = self.context.hybrid_clock.stamp(now, 1);
        }
        let ids = self.context.identity.partitions.ids();
        let leading::Promises {
            leads,
            through,
            except,
        } = leading::promises(&self.context.groups, ids, through);
        self.heartbeats = self.heartbeats.wrapping_add(1);
        let tells_all = self.heartbeats.is_multiple_of(HEARTBEATS_PER_FULL);
        let (mut vectors, mut busy, mut sums) = (Vec::new(), Vec::new(), Vec::new());
        for partition in self.context.identity.partitions.ids() {
            let told = &session.told[usize::from(partition.0)];
            self.context.partitions.read(partition, |view| {
                // A copy that was given up takes nothing back that was told.
                if !view.vector.is_empty() && (view.vector != *told || tells_all) {
                    vectors.push((partition, view.vector.clone()));
                    sums.push((partition, view.digest_root.short()));
                }
                let has_unknown_stamps =
                    view.has_unknown_stamps && !mutation::is_on(Mutation::PromiseTooMuch);
                if has_unknown_stamps || except.contains(&partition) {
                    busy.push(partition);
                }
            });
        }
        let is_new = tells_all || session.told_leads.as_ref() != Some(&leads);
        let heartbeat = Heartbeat {
            sent_at: self.context.clock.own_time(),
            vectors: vectors.clone(),
            through,
            busy,
            own: Ping {
                boot_id: self.context.boot_id,
                tick: self.context.clock.tick().as_micros(),
            },
            heard,
            leads: is_new.then(|| leads.clone()),
            name: self
                .context
                .name
                .confirmed()
                .filter(|_| self.context.groups.is_alone()),
        };
        let frame = Message::Heartbeat(heartbeat).encode();
        // A full queue means that earlier heartbeats are still on their way: the next one tells it all.
        if session.control.try_send(frame).is_ok() {
            self.promised = through;
            session.told_leads = Some(leads);
            for (partition, vector) in vectors {
                session.told[usize::from(partition.0)] = vector;
            }
            // Right behind the vectors that they belong to.
            if tells_all {
                let _ = session.control.try_send(Message::Digests { sums }.encode());
            }
        }
    }
}

enum Shipped {
    Batch,
    NothingDue,
    NoRoom,
}
