//! The object data layer between the protocols and the core: uploads, downloads, chunk replication
//! and garbage collection.
//!
//! Protocols call `Objects`:
//!
//! - `store` and `join` write chunks to a majority of the partition's replicas.
//! - `execute` then writes the record.
//! - `open` reads chunks from this node or from other nodes.
//!
//! Background jobs fetch missing chunks (`pull`), verify chunks (`scrubber`), collect garbage
//! (`garbage`, `sweep`), and expire objects and uploads (`lifecycle`, `orphaned_uploads`).
//! `missing` finds the objects whose data no node has, and `exposure` measures the data that exists
//! in only one region.
//!
//! Chunks are durable before any record references them, and are retained for the grace period
//! after the last reference is removed (decision 0039). This module must not depend on a protocol
//! or interpret object data.
// Proving that a future is `Send` descends through every component that it references.
#![recursion_limit = "256"]

pub mod chunks;
pub mod construction;
pub mod erasure_coding;
mod expirer;
mod exposure;
mod failed_uploads;
mod failure;
mod frames;
mod garbage;
mod lifecycle;
mod missing;
mod orphaned_uploads;
mod prefetch;
mod pull;
mod pull_queue;
mod pull_worker;
mod read;
mod records;
mod replicas;
mod reservation;
mod scrubber;
mod service;
mod sweep;
pub mod tiering;
mod upload;

pub use expirer::Expirer;
pub use exposure::ExposureMeter;
pub use failed_uploads::FailedUploads;
pub use frames::Sealer;
pub use garbage::GarbageCollector;
pub use lifecycle::Lifecycle;
pub use missing::{MissingObject, MissingObjects, ScanDepth, ScanPosition};
pub use orphaned_uploads::OrphanedUploads;
pub use pull::ChunkPuller;
pub use pull_worker::PullWorker;
pub use records::RecordExecutor;
pub use replicas::ChunkReplicas;
pub use reservation::{Reservations, UploadDestination, UploadKind};
pub use scrubber::ChunkScrubber;
pub use service::Objects;
pub use sweep::Sweeper;
pub use upload::{StoreFailure, Stored, Uploader};
