//! Restricts a cold store to reads unless this cluster owns it.

use std::ops::Range;
use std::sync::{Arc, OnceLock, Weak};

use atoll_cluster::health::Conditions;
use atoll_core::inject_bug;
use atoll_core::model::objects::{Chunk, ChunkId, Extent};
use atoll_core::model::services::ownership::Tenure;
use atoll_runtime::env::{ColdError, ColdStore};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;

use crate::backup::claim::{Claim, Purpose};
use crate::backup::cold::S3ColdStore;
use crate::backup::error::BackupError;
use crate::backup::sites::Sites;
use crate::backup::target::Target;

/// A cold store that proves its ownership before every write and every deletion.
pub struct OwnedColdStore {
    inner: S3ColdStore,
    /// Weak, because the claim refers to the coordinator, which refers to this store.
    claim: OnceLock<Weak<Claim>>,
}

/// The claim on a cold store. The store is read-only once the claim is dropped.
pub struct ColdClaim {
    claim: Arc<Claim>,
    target: Target,
}

impl ColdClaim {
    /// Makes this cluster the owner. Without `is_forced`, only checks the ownership.
    pub async fn take(&self, is_forced: bool) -> Result<(), BackupError> {
        Box::pin(self.claim.take(&self.target, is_forced)).await
    }
}

impl OwnedColdStore {
    pub fn new(inner: S3ColdStore) -> Self {
        Self {
            inner,
            claim: OnceLock::new(),
        }
    }

    /// Enables writes. Must be called once.
    pub fn claim(&self, sites: &Arc<Sites>, conditions: &Arc<Conditions>) -> ColdClaim {
        let claim = Claim::new(sites, &sites.log.groups, conditions, Purpose::Cold);
        claim.hold(&self.inner.target);
        self.claim.get_or_init(|| Arc::downgrade(&claim));
        ColdClaim {
            claim,
            target: self.inner.target.clone(),
        }
    }
}

impl ColdStore for OwnedColdStore {
    fn prove(&self) -> BoxFuture<'_, Result<Tenure, ColdError>> {
        Box::pin(async move {
            inject_bug!(SkipColdOwnership, return Ok(Tenure::Confirmed));
            let claim = self
                .claim
                .get()
                .and_then(Weak::upgrade)
                .ok_or_else(|| ColdError::Unavailable("the node is not running".to_owned()))?;
            let proved = claim.tenure(&self.inner.target).await;
            proved.map_err(|error| ColdError::Unavailable(error.to_string()))
        })
    }

    fn put<'a>(
        &'a self,
        path: &'a str,
        chunks: Vec<(ChunkId, Bytes)>,
    ) -> BoxFuture<'a, Result<Vec<Range<u32>>, ColdError>> {
        Box::pin(async move {
            self.prove().await?;
            self.inner.put(path, chunks).await
        })
    }

    fn read<'a>(&'a self, path: &'a str, range: Range<u32>) -> BoxFuture<'a, Result<Bytes, ColdError>> {
        self.inner.read(path, range)
    }

    fn read_all<'a>(&'a self, path: &'a str) -> BoxFuture<'a, Result<Vec<(Chunk, Extent)>, ColdError>> {
        self.inner.read_all(path)
    }

    fn exists<'a>(&'a self, path: &'a str) -> BoxFuture<'a, Result<bool, ColdError>> {
        self.inner.exists(path)
    }

    fn remove<'a>(&'a self, path: &'a str) -> BoxFuture<'a, Result<(), ColdError>> {
        Box::pin(async move {
            self.prove().await?;
            inject_bug!(LeakColdObjects, return Ok(()));
            self.inner.remove(path).await
        })
    }

    fn list_after(&self, directory: &str, after: &str) -> BoxStream<'static, Result<String, ColdError>> {
        self.inner.list_after(directory, after)
    }

    fn subdirectories<'a>(&'a self, directory: &'a str) -> BoxFuture<'a, Result<Vec<String>, ColdError>> {
        self.inner.subdirectories(directory)
    }

    fn list(&self, directory: &str) -> BoxStream<'static, Result<String, ColdError>> {
        self.inner.list(directory)
    }
}
