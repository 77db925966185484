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
mod upload;

pub(crate) use expirer::Expirer;
pub(crate) use exposure::ExposureMeter;
pub(crate) use failed_uploads::FailedUploads;
pub(crate) use frames::Sealer;
pub(crate) use garbage::GarbageCollector;
pub(crate) use lifecycle::Lifecycle;
pub(crate) use missing::{MissingObject, MissingObjects, ScanDepth, ScanPosition};
pub(crate) use orphaned_uploads::OrphanedUploads;
pub(crate) use pull::ChunkPuller;
pub(crate) use pull_worker::PullWorker;
pub(crate) use records::RecordExecutor;
pub(crate) use replicas::ChunkReplicas;
pub(crate) use reservation::{UploadDestination, Reservations, UploadKind};
pub(crate) use scrubber::ChunkScrubber;
pub(crate) use service::Objects;
pub(crate) use sweep::Sweeper;
pub(crate) use upload::{StoreFailure, Stored, Uploader};

#[cfg(test)]
mod restart_test;
