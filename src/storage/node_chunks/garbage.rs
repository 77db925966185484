//! Finds a node's unreferenced chunks, tracks their release, and removes them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::format::keys::{ChunkQueue, Referrer};
use atoll_core::format::manifest;
use atoll_core::model::objects::object::ChunkId;
use atoll_core::model::objects::{ChunkOwner, ChunkRelease, Evidence};
use atoll_core::model::time::WallTime;
use atoll_runtime::env::store::{Store, StoreError};
use atoll_runtime::env::{ChunkError, IsUsed};

use super::{NodeChunks, store_error};
use crate::chunk_demand::{DemandReader, find_locally};
use crate::chunk_markers::{Garbage, GarbageScan, marker, read_releases, release_unknown};
use crate::chunk_queues::QueuePage;
use crate::chunk_references::{PART_MARKER, ReferenceStatus, reference_key, referenced_after};
use crate::pack_catalog::{PackCatalog, PackLookup};

/// The treatment of the release markers of chunks that this node does not store.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Markers {
    Keep,
    Purge,
}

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

    /// Queues the unreferenced chunks in one page of stored chunks. Returns the next cursor.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    pub async fn queue_unreferenced(&self, after: Option<ChunkId>) -> Result<Option<ChunkId>, ChunkError> {
        let mut page = self.chunks.list(after).await?;
        let referenced = BTreeSet::from_iter(self.referenced(page.ids.clone()).await?);
        page.ids.retain(|id| !referenced.contains(id));
        self.queues.push(ChunkQueue::Garbage, &page.ids).await?;
        Ok(page.next)
    }

    /// Examines one page of the garbage queue, and purges its obsolete markers. Returns the
    /// candidates for garbage collection, including those in quarantine, and the next cursor.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    pub async fn unreferenced_after(
        &self,
        after: Option<ChunkId>,
        grace: Duration,
        now: WallTime,
    ) -> Result<(Vec<Garbage>, Option<ChunkId>), ChunkError> {
        let page = self.queues.page(ChunkQueue::Garbage, after).await?;
        // An erasure needs the markers, and purges them itself.
        let markers = if self.sweeps.is_erasing() {
            Markers::Keep
        } else {
            Markers::Purge
        };
        Box::pin(self.garbage_in_queue(page, markers, grace, now)).await
    }

    /// Like [`Self::unreferenced_after`], but considers only chunks that belong to `owner`, and
    /// keeps the markers. Reads the chunk index if the queue may be incomplete, or during an erasure.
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
        if !self.queues.has_all_garbage() || self.sweeps.is_erasing() || self.sweeps.is_erased(owner) {
            let mut page = self.chunks.list(after).await?;
            page.ids.retain(|id| id.owner() == owner);
            return Ok((self.garbage_in(page.ids, grace, now).await?, page.next));
        }
        if after == Some(ChunkId::lower_bound(owner)) {
            Box::pin(self.queues.distribute()).await?;
        }
        let mut page = self.queues.page(ChunkQueue::Garbage, after).await?;
        page.ids.retain(|id| id.owner() == owner);
        Box::pin(self.garbage_in_queue(page, Markers::Keep, grace, now)).await
    }

    /// Returns the garbage in `page` and the next cursor. Dequeues the chunks that are referenced or
    /// not stored, once their markers need no further cleanup.
    async fn garbage_in_queue(
        &self,
        page: QueuePage,
        markers: Markers,
        grace: Duration,
        now: WallTime,
    ) -> Result<(Vec<Garbage>, Option<ChunkId>), ChunkError> {
        let ids = page.ids.clone();
        let infos = self.chunks.describe(&ids).await?;
        let read = move |store: &dyn Store| {
            let mut unreferenced = Vec::new();
            let mut marked = Vec::new();
            let mut done = Vec::new();
            let mut gone = BTreeSet::new();
            for (id, info) in ids.into_iter().zip(infos) {
                let status = ReferenceStatus::read(store, &id)?;
                let has_marker = status.is_released || status.unused_since.is_some();
                gone.extend((info.is_none() && !status.has_owner).then_some(id));
                if info.is_some() && !status.has_owner {
                    unreferenced.push(id);
                } else if !has_marker {
                    done.push(id);
                } else if status.has_owner || markers == Markers::Purge {
                    marked.push(id);
                    done.push(id);
                }
            }
            Ok((unreferenced, marked, done, gone))
        };
        let (unreferenced, marked, done, gone) = self.read_index(read).await?;
        let garbage = self.garbage_in(unreferenced, grace, now).await?;
        self.purge_markers_of(marked).await?;
        let next = page.next;
        self.queues.complete_and_purge(page, done, &gone).await?;
        Ok((garbage, next))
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
        let queued = ids.clone();
        let read = move |store: &dyn Store| release_unknown(store, ids, age, uptime);
        self.apply_changes(self.read_index(read).await?).await?;
        self.queues.push(ChunkQueue::Garbage, &queued).await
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
    /// Scans the whole reference index.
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
                return Box::pin(self.purge_queues()).await;
            }
        }
    }

    /// Dequeues the chunks that are neither stored nor referenced, because entries contain hashes.
    async fn purge_queues(&self) -> Result<(), ChunkError> {
        for queue in ChunkQueue::CONSUMERS {
            let mut cursor = Some(None);
            while let Some(after) = cursor {
                let page = self.queues.page(*queue, after).await?;
                cursor = page.next.map(Some);
                let infos = self.chunks.describe(&page.ids).await?;
                let referenced = BTreeSet::from_iter(self.referenced(page.ids.clone()).await?);
                let mut gone = Vec::new();
                for (id, info) in page.ids.iter().zip(infos) {
                    gone.extend((info.is_none() && !referenced.contains(id)).then_some(*id));
                }
                self.queues.complete(page, gone).await?;
            }
        }
        Ok(())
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
                if status.is_released
                    && !is_recorded
                    && !matches!(find_locally(store, &chunk)?, PackLookup::Unlisted)
                {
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
        self.changes.replicas.extend(chunks.iter().copied());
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
            let ids: Vec<ChunkId> = listed.iter().map(|chunk| chunk.id).collect();
            self.release_listed(ids.clone()).await?;
            let listed = listed.iter().map(|chunk| chunk.id).chain([id]);
            let references = listed.map(|chunk| (reference_key(chunk, Referrer::Manifest(id)), None));
            self.apply_changes(references.collect()).await?;
            self.on_removed(vec![id]).await?;
            self.queues.push(ChunkQueue::Garbage, &ids).await?;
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
