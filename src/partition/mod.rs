//! A partition of this region: the one path of a write, local or remote. Each has an actor, which [`supervisor`] starts again when it
//! fails; `reading` answers from its rows, and [`fetch`] asks other regions for commits that it misses.
//!
//! One entry is in flight; what arrives meanwhile forms the next (natural group commit). Clients and the committer's thread do what is
//! quick themselves (`mailbox`). An actor has no name: ractor's registry is process-wide, and several regions may run in one process.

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
mod refusals;
mod remote;
mod replication;
pub mod supervisor;

pub use handle::PartitionHandle;
pub use maintenance::Maintenance;
pub use message::{Arrived, Drained, Origin, PartitionMessage, PendingWrite, Receipts, WhenTaken};
pub use replication::{Leadership, WhenApplied};
