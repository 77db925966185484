//! Durable storage on one node: partitions in a key-value store, and object data in files.
//!
//! This crate implements the storage ports of `atoll_runtime`, with the encodings of `atoll_core`
//! and the cipher of `atoll_crypto`. It never uses the network. `atoll_replication` decides which
//! entries to write, and `atoll_objects` decides where object data belongs.
//!
//! # Design
//!
//! A partition changes one entry at a time. `EntryBuilder` stages commits on top of the stored
//! rows, and produces one write set with the log, the rows and all derived indexes (decision 0003).
//! The committer thread writes the queued sets of all partitions with one fsync.
//!
//! Object data bypasses the log. New chunks are appended to segment files (decision 0036), and may
//! later move into erasure-coded shards (decision 0092). A reference index, which is written with
//! the rows, determines which chunks are missing and which are garbage (decision 0039). Data
//! without evidence of its deletion is quarantined first (decision 0096).
//!
//! Most synchronous functions block on disk I/O. Run scans through [`Database::run`].
//!
//! # Modules
//!
//! - `rocks`, `memory`: the RocksDB store, and a store that simulates crashes. They require the
//!   `rocksdb` and `testing` features, respectively.
//! - `database`, `committer`, `commit_queue`: the handle to a store, and group commit.
//! - `volume`, `disk_reserve`, `wal_tail`, `torn_tail`: protection against full disks and torn
//!   writes.
//! - `identity`, `fingerprint`, `permissions`: checks of the data directory.
//! - `partition`: entries, logs, snapshots, resyncs, scrubbing and indexes.
//! - `group_split`, `group_rebuild`: rewrites of the stored state of Raft groups.
//! - `disks`, `chunks`, `shards`, `read_at`, `compression`, `pack_catalog`: object data and its
//!   location.
//! - `node_chunks`, `chunk_*`, `new_references`, `missing_manifests`, `quarantine`,
//!   `verify_chunks`: reference tracking and garbage collection.
//!
//! # Invariants
//!
//! The numbers refer to `docs/internals/invariants.md`.
//!
//! - An entry is atomic (2), and writes the same bytes on every replica (18).
//! - Write sets take effect in order, and a crash preserves a prefix of them (11). Operations with
//!   several writes, such as a snapshot installation (19), rely on that order to resume.
//! - A write that is rejected on a full disk has no effect (12). After a write with an unknown
//!   outcome, the store must be reopened (14).
//! - Pinned or referenced chunks are never removed as garbage (23).
//!
//! # Making changes
//!
//! - **An index derived from rows:** follow `partition/purge_index.rs`. In `partition/`, update the
//!   index in `row_writer.rs`, rebuild it in `snapshot_install.rs`, and delete it in `dropping.rs`.
//! - **Replicated partition data:** append a snapshot `Section` in `atoll_core`, and handle it in
//!   `partition/snapshot_stream.rs`. If a resync carries the data, also extend `snapshot_source.rs`
//!   and `joining.rs`.
//! - **A maintenance step:** stage it in `partition/entry/maintenance.rs`, and replay it on
//!   followers in `EntryBuilder::apply_entry`.
//! - **A column family:** extend `Family` in `atoll_runtime`, tune it in `rocks/options.rs`, and
//!   declare in `rocks/codec.rs` whether its keys contain user data.
//! - **A file in the data directory:** list it in `permissions.rs`.

mod change_feed;
mod chunk_demand;
mod chunk_markers;
mod chunk_queues;
mod chunk_references;
mod chunk_sweeps;
mod chunks;
mod commit_queue;
mod committer;
pub mod compression;
mod database;
#[cfg(any(test, feature = "rocksdb"))]
mod disk_reserve;
mod disks;
mod fingerprint;
mod group_rebuild;
mod group_split;
mod identity;
#[doc(hidden)]
pub mod internals;
#[cfg(any(test, feature = "testing"))]
mod memory;
mod missing_manifests;
mod new_references;
mod node_chunks;
mod pack_catalog;
pub mod partition;
pub mod permissions;
mod quarantine;
mod read_at;
#[cfg(any(test, feature = "rocksdb"))]
#[doc(hidden)]
pub mod rocks;
mod shards;
#[cfg(any(test, feature = "rocksdb"))]
mod torn_tail;
mod verify_chunks;
mod volume;
#[cfg(any(test, feature = "rocksdb"))]
#[doc(hidden)]
pub mod wal_tail;

#[cfg(test)]
mod conformance;
#[cfg(test)]
mod stopping_store;

pub use change_feed::{ChangeFeed, ChangeSet, ChangedKeys};
pub use chunk_demand::{DemandReader, expired_accesses};
pub use chunk_markers::Garbage;
pub use chunk_queues::{ChunkQueues, QueuePage};
pub use chunk_references::{needed_after, partitions_after, partitions_needing, rows_needing};
pub use chunk_sweeps::InDoubt;
pub use chunks::FileChunks;
#[cfg(any(test, feature = "testing"))]
pub use chunks::{ChunkMemory, MemoryChunks};
pub use commit_queue::{CommitBatch, CommitQueue};
#[cfg(any(test, feature = "testing"))]
pub use committer::NoopCommitObserver;
pub use committer::{CommitObserver, CommitReport, CommitterThread};
pub use database::Database;
pub use disks::{
    AdoptionMode, DATA_KEY_COPY, DATA_KEY_FILE, DiskError, DiskOwner, Disks, PLACEMENTS_DIRECTORY,
    permit_adoption,
};
pub use fingerprint::DirectoryFingerprint;
pub use group_rebuild::rebuild_group;
pub use group_split::{GroupSplit, read_split_level};
pub use identity::{
    ExpectedIdentity, FORMAT_VERSION, IDENTITY_KEY, Identity, IdentityError, bump_incarnation,
    check_or_create, read,
};
#[cfg(any(test, feature = "testing"))]
pub use memory::{FailedWrite, MemoryStore};
pub use new_references::NewReferences;
pub use node_chunks::NodeChunks;
pub use pack_catalog::{CatalogReader, CatalogSlots, PackCatalog, PackLookup, SlotOwners};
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
