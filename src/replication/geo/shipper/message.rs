//! Messages handled by a shipper.

use atoll_core::format::{PartitionVector, Rewind};
use atoll_core::model::ids::{PartitionId, RegionId};
use atoll_runtime::env::blocking::BlockingTaskError;
use bytes::Bytes;
use tokio::sync::mpsc;

use crate::geo::shipper::backlog::PreparedBatch;

/// A message to a shipper. Messages about a connection arrive between its `Connected` and
/// `Disconnected`, but a restarted shipper may receive the rest of its predecessor's messages.
#[derive(Debug)]
pub enum ShipperMessage {
    Connected(Connected),
    Disconnected,
    /// Commits were appended to a partition log.
    LogGrown,
    /// Ships pending commits, because the batch delay has elapsed or more batches are ready.
    Pump,
    /// Ships one batch from the next lane. The lanes take turns at intervals spread over the batch
    /// delay.
    PumpLane,
    /// The peer has durably applied these version vectors.
    Acknowledged(Vec<PartitionVector>),
    /// The peer requests retransmission for a partition.
    Rewound(Rewind),
    /// The peer reported its durably applied version vectors in a heartbeat.
    PeerAdvanced(Vec<PartitionVector>),
    /// Leadership has moved among the nodes of the peer's region.
    LeadersChanged,
    /// The local routes or the peer's subscriptions have changed.
    RoutesChanged,
    /// Sends the periodic heartbeat.
    Heartbeat,
    /// Sends an extra heartbeat because the closed timestamp has advanced.
    SendClosedTimestamp,
    /// Skips the batch delay because a request is waiting for the peer's acknowledgment.
    ShipNow,
    /// Like `ShipNow`, and ships the partition's backlog before other backlogs.
    Expedite(PartitionId),
    /// Like `Expedite`, if this shipper relays the commits of the given region.
    ExpediteRelayed(PartitionId, RegionId),
    /// The read of a backlog for the given lane has finished.
    BacklogRead(u16, Result<Vec<PreparedBatch>, BlockingTaskError>),
}

/// Frame channels and initial peer state of an established connection.
#[derive(Debug)]
pub struct Connected {
    /// Channel for heartbeats.
    pub control: mpsc::Sender<Bytes>,
    /// One channel for batches per lane: the regular lanes, the express lane and the bulk lane.
    pub lanes: Vec<mpsc::Sender<Bytes>>,
    /// The peer's durably applied version vectors.
    pub vectors: Vec<PartitionVector>,
}
