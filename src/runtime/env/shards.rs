//! Shard port: the erasure-coded shards on the local disks.
//!
//! Implemented with one file per shard, and in memory for simulation. Both implementations pass the
//! tests in `storage/shards/shards_test.rs`.

use std::ops::Range;

use async_trait::async_trait;
use atoll_core::model::objects::{DiskReport, PackDescription, ShardId, ShardState, Tier};
use bytes::Bytes;

use crate::env::store::StoreError;

/// Error from a shard store operation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ShardError {
    #[error("shard {0} is missing")]
    Missing(ShardId),
    #[error("shard {id} is corrupt: {detail}")]
    Corrupt { id: ShardId, detail: String },
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The shards of one bucket on a node's disks.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ShardListing {
    /// The shards that were found, in ascending order.
    pub ids: Vec<ShardId>,
    /// The error of a directory that could not be listed, and may have further shards.
    pub failure: Option<StoreError>,
}

/// Stores immutable shards. An operation may still take effect if its future is dropped.
#[async_trait]
pub trait ShardStore: Send + Sync + 'static {
    /// Durably stores a shard on a disk for `tier`.
    ///
    /// # Errors
    /// Fails if no disk has room, or the write fails.
    async fn put(
        &self,
        id: ShardId,
        tier: Tier,
        bytes: Bytes,
        description: Option<PackDescription>,
    ) -> Result<(), ShardError>;

    /// Adds or replaces the description of a stored shard.
    ///
    /// # Errors
    /// Fails if the shard cannot be read or rewritten.
    async fn describe(&self, id: ShardId, description: PackDescription) -> Result<(), ShardError>;

    /// Returns the description of a shard, or `None` if it is absent or corrupt.
    ///
    /// # Errors
    /// Fails if the runtime is shutting down.
    async fn description(&self, id: ShardId) -> Result<Option<PackDescription>, ShardError>;

    /// Returns whether a shard has a description, without verifying the description.
    ///
    /// # Errors
    /// Fails if the shard is missing.
    async fn is_described(&self, id: ShardId) -> Result<bool, ShardError>;

    /// Returns the space that a shard takes.
    ///
    /// # Errors
    /// Fails if the shard is missing.
    async fn stored_bytes(&self, id: ShardId) -> Result<u64, ShardError>;

    /// Reads and verifies a byte range of a shard.
    ///
    /// # Errors
    /// Returns [`ShardError::Corrupt`] if the range is unreadable, after which [`Self::probe`]
    /// reports the shard as corrupt. Other ranges may still be readable.
    async fn read(&self, id: ShardId, range: Range<u32>) -> Result<Bytes, ShardError>;

    /// Returns the state of each shard, in the order of `ids`. Does not read shard data.
    ///
    /// # Errors
    /// Fails if the runtime is shutting down.
    async fn probe(&self, ids: Vec<ShardId>) -> Result<Vec<ShardState>, ShardError>;

    /// Deletes a shard, or the remains of an interrupted `put`. Succeeds if there is neither.
    ///
    /// # Errors
    /// Fails if a file cannot be deleted.
    async fn remove(&self, id: ShardId) -> Result<(), ShardError>;

    /// Lists the shards of the packs in a [bucket](atoll_core::model::objects::PackId::bucket), including
    /// incomplete shards.
    ///
    /// # Errors
    /// Fails if the runtime is shutting down. Failed disks are skipped.
    async fn list(&self, bucket: u8) -> Result<ShardListing, ShardError>;

    /// Rewrites a shard of `len` bytes if it is on a draining disk, on a disk of the wrong class,
    /// or not encrypted although it should be. Without `len`, a truncated shard may go undetected.
    ///
    /// # Errors
    /// Fails if the shard must be moved but cannot be.
    async fn relocate(&self, id: ShardId, tier: Tier, len: Option<u32>) -> Result<(), ShardError>;

    /// Returns the node's disks as of their last check. Does not block.
    fn disks(&self) -> Vec<DiskReport>;

    /// Counts the times that a shard that was presumed intact has been found corrupt. Does not block.
    fn corruptions_detected(&self) -> u64;
}
