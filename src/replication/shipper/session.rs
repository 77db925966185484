//! The channels through which a shipper sends frames to its peer.

use bytes::Bytes;
use tokio::sync::mpsc;

use crate::model::replication::outbox::LaneKind;
use crate::replication::shipper::batches::{Collected, Frame};
use crate::replication::shipper::heartbeat::ControlStream;
use crate::topology::link::Link;
use crate::wire::messages::Message;

/// The channels of an established connection. Dropping them closes the connection.
pub(super) struct Session {
    pub(super) control: ControlStream,
    pub(super) lanes: Vec<mpsc::Sender<Bytes>>,
}

impl Session {
    pub(super) fn regular_lanes(&self) -> u16 {
        u16::try_from(self.lanes.len() - 2).expect("the lane count fits in a u8")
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
