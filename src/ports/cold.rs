//! Cold store port: packs in an external object store.
//!
//! Implemented with `object_store` in `backup/cold.rs`, and in memory for simulation.

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use futures_util::stream::BoxStream;

use crate::model::chunk::ChunkId;
use crate::model::pack::PackId;
use crate::model::placement::{CopyId, GLOBAL};

/// Error from a cold store operation. The text names the object.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ColdError {
    #[error("the cold store has no object {0}")]
    Missing(String),
    #[error("an object in the cold store is corrupt: {0}")]
    Corrupt(String),
    /// The store is unreachable or rejected the request, or the key is wrong.
    #[error("the cold store is unavailable: {0}")]
    Unavailable(String),
}

/// Stores packs under paths that are relative to the region's prefix.
#[async_trait]
pub trait ColdStore: Send + Sync + 'static {
    /// Compresses, encrypts and durably stores chunks as one object. Returns their byte ranges.
    ///
    /// # Errors
    /// Fails if the upload fails, in which case the object may still have been created.
    async fn put(&self, path: &str, chunks: Vec<(ChunkId, Bytes)>) -> Result<Vec<Range<u32>>, ColdError>;

    /// Reads the chunk at a range that [`Self::put`] has returned.
    ///
    /// # Errors
    /// [`ColdError`].
    async fn read(&self, path: &str, range: Range<u32>) -> Result<Bytes, ColdError>;

    /// Returns whether an object exists.
    ///
    /// # Errors
    /// [`ColdError::Unavailable`].
    async fn exists(&self, path: &str) -> Result<bool, ColdError>;

    /// Deletes an object. Succeeds if it does not exist.
    ///
    /// # Errors
    /// [`ColdError::Unavailable`].
    async fn remove(&self, path: &str) -> Result<(), ColdError>;

    /// Lists the paths of all objects below a directory, in any order.
    fn list(&self, directory: &str) -> BoxStream<'static, Result<String, ColdError>>;
}

/// One engine's part of the region's cold store.
#[derive(Clone)]
pub struct ColdTier {
    pub store: Arc<dyn ColdStore>,
    /// The directory that holds all packs of the engine.
    pub directory: String,
}

impl ColdTier {
    /// Returns the tier of the global engine.
    pub fn new(store: Arc<dyn ColdStore>) -> Self {
        let directory = GLOBAL.to_owned();
        Self { store, directory }
    }

    #[must_use]
    pub fn for_placement(&self, copy: CopyId) -> Self {
        Self {
            store: Arc::clone(&self.store),
            directory: copy.to_string(),
        }
    }

    /// Deletes all packs of the engine.
    ///
    /// # Errors
    /// [`ColdError::Unavailable`]. The call can be repeated.
    pub async fn clear(&self) -> Result<(), ColdError> {
        let mut paths = self.store.list(&self.directory);
        while let Some(path) = paths.try_next().await? {
            self.store.remove(&path).await?;
        }
        Ok(())
    }

    /// Returns the directory of the catalog with the given
    /// [ID](crate::model::pack::CatalogTotals::id).
    #[must_use]
    pub fn catalog_directory(&self, catalog: PackId) -> String {
        format!("{}/{catalog}", self.directory)
    }

    #[must_use]
    pub fn path(&self, catalog: PackId, pack: PackId) -> String {
        format!("{}/{pack}", self.catalog_directory(catalog))
    }
}
