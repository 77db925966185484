//! Finds a node's unreferenced chunks, tracks their release, and removes them.

use std::sync::Arc;
use std::time::Duration;

use atoll_core::format::keys::Referrer;
use atoll_core::format::manifest;
use atoll_core::model::objects::object::ChunkId;
use atoll_core::model::objects::{ChunkOwner, ChunkRelease, Evidence};
use atoll_core::model::time::WallTime;
use atoll_runtime::env::store::{Store, StoreError};
use atoll_runtime::env::{ChunkError, IsUsed};

use super::{NodeChunks, store_error};
use crate::chunk_demand::{DemandReader, may_be_packed};
use crate::chunk_markers::{Garbage, GarbageScan, marker, read_releases, release_unknown};
use crate::chunk_references::{PART_MARKER, ReferenceStatus, reference_key, referenced_after};
use crate::pack_catalog::PackCatalog;

impl NodeChunks {
    /// Like [`Self::unreferenced_after`], but omits the chunks in quarantine.
    #[cfg(test)]
    pub(crate) async fn garbage_after(
        &self,
        after: Option<ChunkId>,
        grace: Duration,
        now: WallTime,
    ) -> Result<(Vec<Garbage>, Option<ChunkId>), ChunkError> {
        let (mut garbage, next) = self.unreferenced_after(after, grace, now).await?;
        garbage.retain(|chunk| !self.is_quarantined(chunk));
        Ok((garbage, next))
    }

    /// Scans one page of stored chunks, starting past the cursor `after`. Returns the candidates
    /// for garbage collection, including those in quarantine, and the cursor for the next page.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    pub async fn unreferenced_after(
        &self,
        after: Option<ChunkId>,
        grace: Duration,
        now: WallTime,
    ) -> Result<(Vec<Garbage>, Option<ChunkId>), ChunkError> {
        let page = self.chunks.list(after).await?;
        Ok((self.garbage_in(page.ids, grace, now).await?, page.next))
    }

    /// Like [`Self::unreferenced_after`], but considers only chunks that belong to `owner`.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    pub async fn garbage_of_owner(
        &self,
        after: Option<ChunkId>,
        owner: ChunkOwner,
        grace: Duration,
        now: WallTime,
    ) -> Result<(Vec<Garbage>, Option<ChunkId>), ChunkError> {
        let mut page = self.chunks.list(after).await?;
        page.ids.retain(|id| id.owner() == owner);
        Ok((self.garbage_in(page.ids, grace, now).await?, page.next))
    }

    /// Returns the chunks among `ids` that an earlier scan found unreferenced at least `grace` ago.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    pub async fn garbage_in(
        &self,
        ids: Vec<ChunkId>,
        grace: Duration,
        now: WallTime,
    ) -> Result<Vec<Garbage>, ChunkError> {
        let uptime = self.quarantine.now();
        let read = move |store: &dyn Store| GarbageScan::run(store, ids, grace, now, uptime);
        let GarbageScan { changes, mut garbage } = self.read_index(read).await?;
        if !garbage.is_empty() || !changes.is_empty() {
            let missing = self.missing_manifests().await?;
            for chunk in &mut garbage {
                let owner = chunk.id.owner();
                chunk.may_be_listed = if chunk.is_deleted {
                    missing.quarantined_owners.contains(&owner) && !self.sweeps.is_erased(owner)
                } else {
                    missing.owners.contains(&owner)
                };
            }
        }
        if !changes.is_empty() {
            self.quarantine.save_uptime().await;
        }
        self.apply_changes(changes).await?;
        Ok(garbage)
    }

    #[must_use]
    pub fn is_quarantined(&self, chunk: &Garbage) -> bool {
        chunk.may_be_listed
            || chunk
                .held_since
                .is_some_and(|since| !self.quarantine.has_expired(since))
    }

    /// Returns the release record of each chunk that has one and is unreferenced on this node.
    /// Starts the grace period of newly released chunks.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    pub async fn releases(
        &self,
        ids: Vec<ChunkId>,
        now: WallTime,
    ) -> Result<Vec<Option<ChunkRelease>>, ChunkError> {
        let read = move |store: &dyn Store| read_releases(store, ids, now);
        let (changes, releases) = self.read_index(read).await?;
        self.apply_changes(changes).await?;
        Ok(releases)
    }

    /// Removes the replicas among `ids` that are unpinned, are covered by a pack, and were last put
    /// at least `idle` ago. Returns their number.
    ///
    /// # Errors
    /// [`ChunkError::Store`]. Some replicas may already have been removed.
    pub async fn release(&self, ids: &[ChunkId], idle: Duration) -> Result<u64, ChunkError> {
        let store = Arc::clone(&self.database.store);
        let now = self.clock.now();
        let wanted = ids.to_vec();
        let fetching = self
            .catalog
            .prefetch(move |catalog| wanted.iter().try_for_each(|id| catalog.locate(id).map(drop)));
        // If these rows become outdated before the removal, the replicas are kept.
        let lookups = fetching.await.map_err(store_error)?;
        let is_used = move |chunk: &ChunkId| {
            let store = store.as_ref();
            Ok(!DemandReader { store, now }
                .is_covered(PackCatalog::exact(store, &lookups), chunk)
                .map_err(store_error)?)
        };
        self.chunks.remove(ids, idle, Arc::new(is_used)).await
    }

    /// Releases the chunks among `ids` that have been unknown for at most `age`. The caller must have
    /// evidence that their upload failed or that their object was deleted.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    pub async fn release_unknown(&self, ids: Vec<ChunkId>, age: Duration) -> Result<(), ChunkError> {
        let uptime = self.quarantine.now();
        let read = move |store: &dyn Store| release_unknown(store, ids, age, uptime);
        Ok(self.apply_changes(self.read_index(read).await?).await?)
    }

    /// Returns this node's evidence for each chunk.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    pub async fn evidence(&self, ids: Vec<ChunkId>) -> Result<Vec<Evidence>, ChunkError> {
        let present = self.chunks.has(&ids).await?;
        let read = move |store: &dyn Store| {
            let mut evidence = Vec::new();
            for (id, has_replica) in ids.iter().zip(present) {
                let status = ReferenceStatus::read(store, id)?;
                evidence.push(Evidence {
                    is_referenced: status.has_owner,
                    has_replica,
                    is_released: status.is_released && !status.has_owner,
                });
            }
            Ok(evidence)
        };
        Ok(self.read_index(read).await?)
    }

    /// Deletes the markers of all chunks that are referenced, or neither on this node nor in a pack.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    pub async fn purge_markers(&self) -> Result<(), ChunkError> {
        let mut after = None;
        loop {
            let (page, has_more) = self
                .read_index(move |store| referenced_after(store, after))
                .await?;
            after = page.last_key_value().map(|(chunk, _)| *chunk);
            let marked = page
                .into_iter()
                .filter(|(_, referrers)| referrers.has_marker)
                .map(|(chunk, _)| chunk)
                .collect();
            self.purge_markers_of(marked).await?;
            if !has_more {
                return Ok(());
            }
        }
    }

    async fn purge_markers_of(&self, chunks: Vec<ChunkId>) -> Result<(), ChunkError> {
        if chunks.is_empty() {
            return Ok(());
        }
        let infos = self.chunks.describe(&chunks).await?;
        let read = move |catalog: PackCatalog<'_>| {
            let store = catalog.store;
            let mut changes = Vec::new();
            for (chunk, info) in chunks.into_iter().zip(infos) {
                let is_gone = info.is_none() && catalog.locate(&chunk)?.is_none();
                if is_gone || ReferenceStatus::read(store, &chunk)?.has_owner {
                    changes.push(marker(chunk, None));
                }
            }
            Ok(changes)
        };
        Ok(self.apply_changes(self.read_catalog(read).await?).await?)
    }

    /// Copies the release record of a manifest to its packed chunks, which outlive the manifest.
    async fn release_listed(&self, listed: Vec<ChunkId>) -> Result<(), StoreError> {
        let read = move |store: &dyn Store| {
            let mut changes = Vec::new();
            for chunk in listed {
                let status = ReferenceStatus::read(store, &chunk)?;
                let is_recorded = status.unused_since.is_some() && status.held_since.is_none();
                if status.is_released && !is_recorded && may_be_packed(store, &chunk)? {
                    let value = if status.is_deleted { &[][..] } else { PART_MARKER };
                    changes.push(marker(chunk, Some(value.to_vec())));
                }
            }
            Ok(changes)
        };
        self.apply_changes(self.read_index(read).await?).await
    }

    /// Rechecks the candidates in `garbage` and removes the chunks that are still unused. Returns
    /// the number of chunks removed.
    ///
    /// # Errors
    /// [`ChunkError::Store`]. Some chunks may already have been removed.
    pub async fn remove(&self, garbage: Vec<Garbage>, grace: Duration) -> Result<u64, ChunkError> {
        let mut removed = 0;
        let mut chunks = Vec::new();
        // Remove manifests first, so that the chunks they list can be removed in the same pass.
        for Garbage { id, is_manifest, .. } in garbage {
            if is_manifest {
                removed += self.remove_manifest(id, grace).await?;
            } else {
                chunks.push(id);
            }
        }
        if !chunks.is_empty() {
            removed += self.chunks.remove(&chunks, grace, self.is_used()).await?;
            self.on_removed(chunks).await?;
        }
        Ok(removed)
    }

    /// Purges the markers of removed chunks, unless an erasure needs them to identify other copies.
    async fn on_removed(&self, chunks: Vec<ChunkId>) -> Result<(), ChunkError> {
        if self.sweeps.is_erasing() {
            return Ok(());
        }
        self.purge_markers_of(chunks).await
    }

    async fn remove_manifest(&self, id: ChunkId, grace: Duration) -> Result<u64, ChunkError> {
        let _guard = self.manifests.write().await;
        let listed = match self.chunks.get(id).await {
            Ok(bytes) => bytes
                .and_then(|bytes| manifest::decode(&bytes))
                .unwrap_or_default(),
            // The scan after the next restart cleans up its references.
            Err(ChunkError::Corrupt { .. }) => Vec::new(),
            Err(error) => return Err(error),
        };
        let removed = self.chunks.remove(&[id], grace, self.is_used()).await?;
        if removed > 0 {
            self.release_listed(listed.iter().map(|chunk| chunk.id).collect())
                .await?;
            let listed = listed.iter().map(|chunk| chunk.id).chain([id]);
            let references = listed.map(|chunk| (reference_key(chunk, Referrer::Manifest(id)), None));
            self.apply_changes(references.collect()).await?;
            self.on_removed(vec![id]).await?;
        }
        Ok(removed)
    }

    /// Returns a callback that checks whether a chunk is still in use. The chunk store calls it
    /// just before removing the chunk.
    fn is_used(&self) -> IsUsed {
        let store = Arc::clone(&self.database.store);
        Arc::new(move |chunk: &ChunkId| Ok(ReferenceStatus::read(store.as_ref(), chunk)?.is_used))
    }
}
