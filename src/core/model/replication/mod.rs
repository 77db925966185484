//! State machines for cross-region replication: shipping, buffering, catch-up and log retention.
//!
//! The partition log serves as the send queue. A peer that needs truncated entries receives rows
//! through a resync instead (decision 0027). `atoll_replication` drives these state machines.
//!
//! - `outbox`, `pace`, `leadership`: the contents, timing and destination of each batch.
//! - `inbox`, `stall`: causal ordering of received commits, and detection of lost commits.
//! - `vector_stream`: compression of the version vectors in acknowledgments and heartbeats.
//! - `lag`, `catch_up`: replication lag, and the estimated time until it ends.
//! - `retention`, `resync`: log truncation, and the choice of a resync source.
//! - `incarnation`: whether a restarted region can keep its replica ID.

mod catch_up;
mod inbox;
#[cfg(test)]
mod inbox_test;
pub mod incarnation;
mod lag;
pub mod leadership;
mod outbox;
mod pace;
mod resync;
mod retention;
mod stall;
pub(crate) mod vector_stream;

pub use catch_up::CatchUpRate;
pub use inbox::{Blocked, Dequeued, Inbox, MissingRange, OfferOutcome};
pub use lag::{Lag, LagTracker};
pub use outbox::{LaneKind, Outbox, ShippingPause};
pub use pace::{BatchPacer, ShipTiming};
pub use resync::{PeerReport, ResyncDecision, ResyncProgress, catch_up_source, decide_initial_resync};
pub use retention::{
    ConsumerHold, LogAges, LogEntryMeta, LogTruncation, TruncationPlanner, excess_bytes, truncation_bytes_min,
};
pub use stall::{PeerChangeTotals, StallDetector};
pub use vector_stream::{HEARTBEATS_PER_FULL, VectorStream};
