//! Durable storage: the RocksDB store, an in-memory store with crash semantics for simulation, the
//! committer, disks, object chunks and shards, and the data directory identity.
//!
//! Implements the ports in [`atoll_runtime::env::store`] and [`atoll_runtime::env::chunks`]. Keys and values
//! are opaque here; `wire` and `model` define their meaning. The exceptions are [`partition`],
//! [`group_split`], [`group_rebuild`], [`pack_catalog`], and [`NodeChunks`], [`chunk_demand`] and
//! [`verify_chunks`](fn@verify_chunks), which track chunk references.

pub mod chunk_demand;
mod chunk_markers;
mod chunk_references;
pub mod chunk_sweeps;
mod chunks;
mod commit_queue;
mod committer;
pub mod compression;
mod database;
#[cfg(any(test, feature = "rocksdb"))]
mod disk_reserve;
pub mod disks;
mod fingerprint;
pub mod group_rebuild;
pub mod group_split;
mod identity;
#[cfg(any(test, feature = "testing"))]
mod memory;
pub mod missing_manifests;
pub mod new_references;
mod node_chunks;
pub mod pack_catalog;
pub mod partition;
pub mod permissions;
mod quarantine;
#[cfg(any(test, feature = "rocksdb"))]
pub mod rocks;
mod shards;
#[cfg(any(test, feature = "rocksdb"))]
pub mod torn_tail;
pub mod verify_chunks;
#[cfg(any(test, feature = "rocksdb"))]
pub mod wal_tail;

#[cfg(test)]
mod conformance;
#[cfg(test)]
mod stopping_store;

pub use chunk_markers::Garbage;
pub use chunk_references::{needed_after, rows_needing};
pub use chunks::FileChunks;
#[cfg(any(test, feature = "testing"))]
pub use chunks::{ChunkMemory, MemoryChunks};
pub use commit_queue::{CommitBatch, CommitQueue};
#[cfg(any(test, feature = "testing"))]
pub use committer::NoopCommitObserver;
pub use committer::{CommitObserver, CommitReport, CommitterThread};
pub use database::Database;
pub use disks::{
    DATA_KEY_COPY, DATA_KEY_FILE, DiskError, DiskOwner, Disks, PLACEMENTS_DIRECTORY, permit_adoption,
};
pub use fingerprint::DirectoryFingerprint;
pub use identity::{
    ExpectedIdentity, FORMAT_VERSION, IDENTITY_KEY, Identity, IdentityError, bump_incarnation,
    check_or_create, read,
};
#[cfg(feature = "testing")]
pub use identity::{decode as decode_identity, encode as encode_identity};
#[cfg(any(test, feature = "testing"))]
pub use memory::{FailedWrite, MemoryStore};
pub use node_chunks::NodeChunks;
pub use quarantine::QuarantineStore;
#[cfg(any(test, feature = "rocksdb"))]
pub use rocks::encryption::is_encrypted;
#[cfg(any(test, feature = "rocksdb"))]
pub use rocks::open::{OpenReport, check_format};
#[cfg(any(test, feature = "rocksdb"))]
pub use rocks::options::RocksConfig;
#[cfg(any(test, feature = "rocksdb"))]
pub use rocks::{EngineStats, RocksStore};
pub use shards::{FileShards, crc64};
#[cfg(any(test, feature = "testing"))]
pub use shards::{MemoryCold, MemoryShards};
pub use verify_chunks::{ChunkExamples, VerifiedChunks, verify_chunks};
#[cfg(any(test, feature = "rocksdb"))]
pub use wal_tail::TruncatedTail;
