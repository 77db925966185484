//! The channels through which a shipper sends frames to its peer.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_cluster::state::link::Link;
use atoll_core::format::Message;
use atoll_core::model::ids::{PartitionId, RegionId};
use atoll_core::model::limits;
use atoll_core::model::replication::LaneKind;
use atoll_core::model::time::Tick;
use bytes::Bytes;
use tokio::sync::mpsc;

use crate::geo::shipper::batches::{Collected, Frame};
use crate::geo::shipper::heartbeat::ControlStream;

/// Minimum interval between identical `Expedite` messages, well below the duration of their effect.
const EXPEDITE_INTERVAL_MIN: Duration = Duration::from_millis(limits::EXPEDITE_MS / 8);
/// Number of lanes after the regular lanes: the express lane and the bulk lane.
pub(super) const BACKLOG_LANES: usize = 2;

/// The channels of an established connection. Dropping them closes the connection.
pub(super) struct ShipperSession {
    pub(super) control: ControlStream,
    pub(super) lanes: Vec<mpsc::Sender<Bytes>>,
    /// Earliest time of the next `Expedite` message for each partition and origin.
    next_expedite: BTreeMap<(PartitionId, RegionId), Tick>,
}

impl ShipperSession {
    pub(super) fn new(control: ControlStream, lanes: Vec<mpsc::Sender<Bytes>>) -> Self {
        Self {
            control,
            lanes,
            next_expedite: BTreeMap::new(),
        }
    }

    /// Sends `Expedite` to a hub. A full lane drops the message, which the waiting write repeats.
    pub(super) fn send_expedite(&mut self, partition: PartitionId, origin: RegionId, now: Tick) {
        let due = self.next_expedite.entry((partition, origin)).or_insert(now);
        if now < *due {
            return;
        }
        let message = Message::Expedite { partition, origin };
        let sent = self.lanes[0].try_send(message.encode());
        if sent.is_ok() {
            *due = now.plus(EXPEDITE_INTERVAL_MIN);
        }
    }

    pub(super) fn regular_lanes(&self) -> u16 {
        u16::try_from(self.lanes.len() - BACKLOG_LANES).expect("the lane count fits in a u8")
    }

    pub(super) fn kind_of(&self, lane: u16) -> LaneKind {
        match lane.checked_sub(self.regular_lanes()) {
            None => LaneKind::Regular,
            Some(0) => LaneKind::Express,
            Some(_) => LaneKind::Bulk,
        }
    }
}

/// Queues a batch. The caller must have checked the capacity of `sender`.
pub(super) fn send_batch(link: &Link, sender: &mpsc::Sender<Bytes>, collected: Collected, frame: Frame) {
    let bytes = frame.bytes.len() as u64;
    link.shipped().record(collected.changes, frame.plain_bytes, bytes);
    // Send the traces only if the channel has room for both the traces and the batch.
    if sender.capacity() > 1 && !collected.traced.is_empty() {
        let _ = sender.try_send(Message::Traced(collected.traced).encode());
    }
    // An error means that the lane has closed, and `Disconnected` will follow.
    let _ = sender.try_send(frame.bytes);
}
