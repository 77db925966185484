//! Partitions of the local region, through which all local and remote writes pass. Each partition
//! has an actor, which [`supervisor`] restarts on failure. `reading` serves reads from the rows,
//! and [`fetch`] requests missing commits from other regions.
//!
//! One entry is in flight at a time, and work that arrives in the meantime forms the next entry
//! (group commit). Client tasks and the committer thread process cheap messages inline (`mailbox`).
//! Actors are unnamed, because ractor's registry is process-wide and one process can run several
//! regions.

mod actor;
mod engine;
pub mod fetch;
mod group;
mod handle;
pub(crate) mod mailbox;
mod maintenance;
mod message;
pub(crate) mod objects;
pub(crate) mod reading;
mod recovery;
mod rejections;
mod remote;
mod replication;
pub mod supervisor;

pub use handle::PartitionHandle;
pub use maintenance::Maintenance;
pub use message::{
    DrainResult, MaintenanceReply, Origin, PartitionMessage, PendingWrite, Receipts, ReceivedSnapshot,
};
pub use replication::{AppliedSender, Leadership};
