//! Partitions of the local region, through which all local and remote writes pass. Each partition
//! has a supervised `actor`, which restarts on failure. `reading` and `listing` serve reads, and
//! `fetch` requests missing commits from other regions.
//!
//! One entry is in flight at a time, and work that arrives in the meantime forms the next entry
//! (group commit). Client tasks and the committer thread process cheap messages inline (`mailbox`).

mod actor;
mod apply_queue;
pub(crate) mod apply_window;
mod catalogs;
pub mod conflict_log;
mod construction;
mod engine;
mod entry;
pub mod events;
pub(crate) mod fetch;
mod group;
mod handle;
mod install;
pub mod lifecycle_index;
pub mod listing;
mod mailbox;
mod maintenance;
mod message;
pub mod objects;
pub mod reading;
mod recovery;
mod rejections;
mod remote;
mod replication;
mod search;
mod services;
mod shell;
mod space;

pub use actor::start;
pub use catalogs::Catalogs;
pub use fetch::Fetcher;
pub use handle::PartitionHandle;
pub use maintenance::{Maintenance, MaintenanceReply};
pub use message::{
    AppliedSender, CommitOrigin, DrainResult, Leadership, PartitionMessage, PendingWrite, Receipts,
    ReceivedSnapshot,
};
pub use search::Searcher;
pub use services::EngineServices;
