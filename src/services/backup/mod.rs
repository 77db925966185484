//! Continuous backups and point-in-time restores (decision 0074).
//!
//! The storage format, from the bottom up:
//!
//! - `io` is the port for secrets, S3 clients, temporary databases and blocking work.
//! - `target` accesses a directory or an S3 bucket, and `replace` adds conditional writes.
//! - `claim` proves from the `sites` that this cluster owns a target, also for `owned_cold`.
//!   `clone_detector` extends that protection to sinks. `location` detects a vanished backup.
//! - `envelope` compresses, encrypts and checksums each blob.
//! - `batch` groups blobs into immutable directories, each sealed by a Merkle root.
//! - `manifest` lists the batches. Replacing its root file is the only commit point.
//!
//! The operations, which `service` and `worker` run on a schedule or as replicated `jobs`:
//!
//! - `archiver` adds log entries through `copying`, and `snapshots`. `storing` adds their `chunks`.
//! - `delegation` sends each node a `task`, such as a `scan` of batches or a `snapshot_copy`.
//! - `chunk_index` is a `sharded_set`. Each node's `sessions` hold its share in a `chunk_map`.
//! - `prune` removes expired data, `verify` reads everything back, and `repair` replaces damaged files.
//! - `image` reconstructs the rows as of a time. `restore` and `reconcile` write them to the cluster.
//! - `slices` bounds the size of an image, and `restore_writer` uploads objects on any node.
//! - `restore_request` validates a restore, `restore_point` selects its cut, and `erasures` finds
//!   the keys that it must skip. `live_requests` and `rows` access the destination.
//! - `settings` plans the changes to settings, and `restore_settings` applies them.
//! - `system_records` restores keys and handlers, and `lost_objects` repairs object data.
//! - `placement` keeps restored data in its placement, and `restore_guard` closes a placement whose
//!   data is missing. `outdated` rejects the backups of outdated recovery secrets.

mod archiver;
#[doc(hidden)]
pub mod batch;
mod chunk_index;
mod chunk_map;
mod chunks;
mod claim;
mod clone_detector;
mod cold;
mod copying;
mod delegation;
mod envelope;
mod erasures;
mod error;
mod image;
mod io;
mod jobs;
mod live_requests;
mod location;
mod lost_objects;
#[doc(hidden)]
pub mod manifest;
mod outdated;
mod owned_cold;
mod placement;
mod prune;
mod reconcile;
mod repair;
mod replace;
mod restore;
mod restore_guard;
mod restore_point;
mod restore_request;
mod restore_settings;
mod restore_writer;
mod rows;
mod scan;
mod service;
mod sessions;
mod settings;
mod sharded_set;
mod sites;
mod slices;
mod snapshot_copy;
mod snapshots;
mod storing;
mod summary;
mod system_records;
pub(crate) mod target;
mod task;
mod verify;
mod worker;

pub(crate) use clone_detector::CloneDetector;
pub use cold::S3ColdStore;
pub use error::BackupError;
pub use image::ScratchSpace;
pub use io::{BackupIo, ScratchStore, system_io};
pub(crate) use jobs::LAST_RESTORE;
pub use jobs::{BackupJobRecord, JobKind, Jobs};
pub use manifest::Manifest;
pub use owned_cold::{ColdClaim, OwnedColdStore};
pub use restore_request::{RestorePoint, RestoreRequest, RestoreScope};
pub use restore_writer::RestoreObject;
pub use service::BackupService;
pub(crate) use sessions::BackupSessions;
pub use sites::Sites;
pub use summary::describe_backups;
pub use system_records::find_unusable_key;
pub use target::Target;
pub use task::{BackupTask, BackupTaskOutcome};
pub use verify::{VerifyBatch, verify};
