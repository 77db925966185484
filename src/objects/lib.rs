//! Object data: uploads, downloads, chunk replication, erasure coding and garbage collection.
//!
//! This crate stores chunks through `atoll-storage`, and writes the records that reference them
//! through `atoll-coordinator`. `atoll-api` and `atoll-services` call [`Objects`]. The crate must
//! not depend on a client protocol or interpret object data.
//!
//! # Design
//!
//! 1. [`Objects::store`] and [`Objects::join`] write chunks to a majority of a partition's replicas.
//! 2. [`Objects::execute`] writes the record, which replicates like any other record.
//! 3. Other nodes and regions pull the chunks that their records reference (decision 0034).
//! 4. Settled chunks move into erasure-coded or cold packs (decisions 0092 and 0093).
//!
//! [`Objects::open`] reads each chunk from this node, a pack, another node or another region.
//!
//! # Modules
//!
//! - Requests: `service`, `upload`, `reservation` (quotas), `frames` (encryption), `records`,
//!   `digests`, `read`, `prefetch` and `replicas`.
//! - Transfers between nodes: `chunks`, `pull`, `pull_queue` and `pull_worker` (decision 0109).
//! - Packs: `erasure_coding` and `tiering`.
//! - Garbage collection: `garbage`, `sweep` and `failed_uploads`.
//! - Expiration: `lifecycle`, `expirer` and `orphaned_uploads`.
//! - Verification: `scrubber` detects corruption, `missing` finds objects without data, and
//!   `exposure` measures the data that exists in only one region (decision 0111).
//! - `delegation` divides the transfers of a job among the region's nodes.
//! - `construction` creates the components and starts their workers.
//!
//! # Invariants
//!
//! - An upload's chunks are durable before its record is written.
//! - Unreferenced chunks are retained for a grace period (decision 0039). A sweep removes them
//!   sooner only after checking that they are not in use in the region (decision 0049).
//! - Nodes accept chunk writes only from their own region, and verify the hash of fetched chunks.
//! - Unreferenced data without a record of its deletion is quarantined (decision 0096).
//!
//! # Making changes
//!
//! - **A request between nodes:** append a variant to `ChunkRequest` or `PackRequest` in
//!   `atoll-core`, declare its response in `rpc/calls.rs` of `atoll-cluster`, and serve it in
//!   `chunks/local.rs` or `erasure_coding/region.rs`. Check the feature level before sending the
//!   request, and record the format in `tests/formats`.
//! - **A lifecycle action:** extend `ExpirationRule` in `atoll-core` and its parser in `atoll-api`.
//!   Select the versions in `lifecycle.rs`, and write the change in `expirer.rs`.
//! - **A background worker:** implement `Worker`, and start it in `construction.rs`, or in
//!   `erasure_coding/mod.rs` if it maintains packs.
// Proving that a future is `Send` descends through every component that it references.
#![recursion_limit = "256"]

pub mod chunks;
mod construction;
pub mod delegation;
mod digests;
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
mod tiering;
mod upload;

pub use construction::ObjectLayer;
pub use digests::BodyDigest;
pub(crate) use expirer::Expirer;
pub(crate) use exposure::ExposureMeter;
pub(crate) use failed_uploads::FailedUploads;
pub use frames::Sealer;
pub use garbage::GarbageCollector;
pub use lifecycle::Lifecycle;
pub use missing::{CheckVersions, MissingObject, MissingObjects, ReadObject, ScanDepth, ScanPosition};
pub(crate) use orphaned_uploads::OrphanedUploads;
pub(crate) use pull::ChunkPuller;
pub(crate) use pull_worker::PullWorker;
pub use records::RecordExecutor;
pub use replicas::ChunkReplicas;
pub(crate) use reservation::Reservations;
pub use reservation::{UploadDestination, UploadKind};
pub(crate) use scrubber::ChunkScrubber;
pub use service::Objects;
pub use sweep::Sweeper;
pub(crate) use upload::Uploader;
pub use upload::{StoreFailure, Stored};
