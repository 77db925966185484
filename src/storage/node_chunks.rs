//! Tracks references to a node's chunks in order to find missing chunks and collect garbage.
//!
//! Chunks are referenced by rows and by manifests, which are chunks that list other chunks. The
//! reference index records both kinds of reference. It also records when a chunk was found to be
//! unused. A manifest's references are written before the manifest and deleted after it, so the
//! index always contains the references of every stored manifest.
//!
//! A chunk is deleted once no manifest lists it and a full grace period has passed since it was
//! last put or needed by a row. A writer can therefore reference a recently put or referenced chunk
//! without coordinating with garbage collection (decision 0039). A chunk that no committed change
//! has released is also quarantined, because its rows may return (decision 0096).

mod garbage;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use atoll_core::format::keys::{ChunkQueue, Referrer};
use atoll_core::format::manifest;
use atoll_core::model::cluster::ExposureState;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::limits;
use atoll_core::model::objects::object::ChunkId;
use atoll_core::model::objects::{Chunk, ChunkOwner, MissingChunks};
use atoll_runtime::env::store::{Durability, Family, Store, StoreError, WriteSet};
use atoll_runtime::env::{ChunkError, ChunkPage, ChunkStore, Clock};
use atoll_runtime::wait::{ChangeNotifier, Subscription};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::RwLock;

use crate::change_feed::ChangeFeed;
use crate::chunk_demand::{DemandReader, is_expanded, partitions_that_had, unexpanded_manifests};
use crate::chunk_markers::MarkerUpdate;
use crate::chunk_queues::{ChunkQueues, record_change};
use crate::chunk_references::{
    ReferenceStatus, Referrers, manifest_references, needed_by, reference_key, referenced_after,
};
use crate::chunk_sweeps::ChunkSweeps;
use crate::database::Database;
use crate::missing_manifests::{ManifestAges, MissingManifests};
use crate::new_references::ReferenceQueue;
use crate::pack_catalog::{CatalogReader, PackCatalog};
use crate::partition::ReadError;
use crate::quarantine::QuarantineStore;

/// Maximum number of index changes per write set. Sets this small are accepted even on a full disk
/// ([`WriteSet::is_trim`]).
const CHANGES_PER_WRITE: usize = 128;

/// The locked backlog of missing chunks. Mutable access notifies the backlog's subscribers.
pub struct ChunkBacklogGuard<'a> {
    backlog: MutexGuard<'a, MissingChunks>,
    changed: &'a ChangeNotifier,
}

impl Deref for ChunkBacklogGuard<'_> {
    type Target = MissingChunks;

    fn deref(&self) -> &MissingChunks {
        &self.backlog
    }
}

impl DerefMut for ChunkBacklogGuard<'_> {
    fn deref_mut(&mut self) -> &mut MissingChunks {
        self.changed.notify();
        &mut self.backlog
    }
}

/// A node's chunks and their reference index. All puts and removals must go through this type.
pub struct NodeChunks {
    chunks: Arc<dyn ChunkStore>,
    database: Database,
    clock: Arc<dyn Clock>,
    /// Held shared while storing a manifest, and exclusively while deleting manifest references.
    manifests: RwLock<()>,
    /// Newly referenced chunks, which this node may have to fetch.
    pub new_references: Arc<ReferenceQueue>,
    pub queues: ChunkQueues,
    /// State of the sweeps that remove unreferenced chunks before their grace period ends.
    pub sweeps: ChunkSweeps,
    pub quarantine: QuarantineStore,
    pub catalog: CatalogReader,
    pub changes: ChangeFeed,
    manifest_ages: Mutex<ManifestAges>,
    backlog: Mutex<MissingChunks>,
    backlog_changed: ChangeNotifier,
    exposure: Mutex<ExposureState>,
}

impl NodeChunks {
    /// Adds reference tracking to the chunk store `chunks`. `database` holds the rows that
    /// reference the chunks. Unknown data is kept for the period `quarantine`.
    #[must_use]
    pub fn new(
        chunks: Arc<dyn ChunkStore>,
        database: Database,
        clock: Arc<dyn Clock>,
        quarantine: Duration,
    ) -> Self {
        let new_references = Arc::<ReferenceQueue>::default();
        Self {
            catalog: CatalogReader::new(database.clone()),
            queues: ChunkQueues::new(
                database.clone(),
                Arc::clone(&chunks),
                Arc::clone(&new_references),
                clock.now(),
            ),
            quarantine: QuarantineStore::new(database.clone(), Arc::clone(&clock), quarantine),
            chunks,
            database,
            clock,
            manifests: RwLock::new(()),
            new_references,
            sweeps: ChunkSweeps::default(),
            manifest_ages: Mutex::default(),
            changes: ChangeFeed::default(),
            backlog: Mutex::default(),
            backlog_changed: ChangeNotifier::default(),
            exposure: Mutex::default(),
        }
    }

    /// Locks the missing chunks that this node has yet to fetch. Hold the guard only briefly.
    pub fn backlog(&self) -> ChunkBacklogGuard<'_> {
        ChunkBacklogGuard {
            backlog: self.backlog.lock(),
            changed: &self.backlog_changed,
        }
    }

    /// Subscribes to changes of [`Self::backlog`].
    pub fn subscribe_to_backlog(&self) -> Subscription {
        self.backlog_changed.subscribe()
    }

    /// Locks the measurement of the data that exists in only one region. Hold the guard only briefly.
    pub fn exposure(&self) -> MutexGuard<'_, ExposureState> {
        self.exposure.lock()
    }

    /// Returns the underlying chunk store, for reading and pinning.
    #[must_use]
    pub fn stored(&self) -> &dyn ChunkStore {
        self.chunks.as_ref()
    }

    /// Stores a chunk durably and returns its ID. For a manifest, also returns the listed chunks,
    /// which may be missing locally.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    pub async fn put(&self, chunk: Chunk) -> Result<(ChunkId, Vec<ChunkId>), ChunkError> {
        let id = chunk.id();
        let Some((listed, mut references)) = manifest_references(id, chunk.bytes()) else {
            return Ok((self.store_and_queue(chunk).await?, Vec::new()));
        };
        for chunk in &listed {
            record_change(&mut references, chunk);
        }
        let guard = self.manifests.read().await;
        // Synced, because the manifest survives a crash and its references must too.
        self.database.commit(references, Durability::Synced).await?;
        let put = self.store_and_queue(chunk).await;
        drop(guard);
        if put.is_err() {
            // Stale references would keep the listed chunks alive. If this cleanup fails, the next
            // scan removes them.
            let referrers = Referrers {
                has_rows: false,
                has_marker: false,
                manifests: vec![id],
            };
            let listed = listed.iter().chain([&id]);
            let referenced = listed.map(|chunk| (*chunk, referrers.clone())).collect();
            let _ = self.purge_manifest_references(&referenced, [id].into()).await;
        }
        Ok((put?, listed))
    }

    async fn store_and_queue(&self, chunk: Chunk) -> Result<ChunkId, ChunkError> {
        let id = self.chunks.put(chunk).await?;
        let mut set = WriteSet::new();
        record_change(&mut set, &id);
        // If this write is lost and no row follows, the chunk stays until the next scrub.
        drop(self.database.submit(set, Durability::Deferred));
        Ok(id)
    }

    /// Filters `chunks` down to the chunks that are needed by a row but missing on this node, and
    /// that no pack covers. The result is grouped by the partition of a referencing row.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    pub async fn missing(
        &self,
        chunks: Vec<ChunkId>,
    ) -> Result<BTreeMap<PartitionId, Vec<ChunkId>>, ChunkError> {
        let present = self.chunks.has(&chunks).await?;
        let absent = absent_among(chunks, present);
        let mut missing: BTreeMap<PartitionId, Vec<ChunkId>> = BTreeMap::new();
        if absent.is_empty() {
            return Ok(missing);
        }
        let read = move |store: &dyn Store| {
            let mut needed = BTreeMap::new();
            for chunk in absent {
                needed.extend(needed_by(store, &chunk)?.map(|row| (chunk, row.partition)));
            }
            Ok(needed)
        };
        // The catalog is read last, because its rows can be on other nodes.
        let needed: BTreeMap<ChunkId, PartitionId> = self.read_index(read).await?;
        for chunk in self.without_covered(needed.keys().copied().collect()).await? {
            missing.entry(needed[&chunk]).or_default().push(chunk);
        }
        Ok(missing)
    }

    /// Returns the partitions that need any of the `missing` chunks that this node once had.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    pub async fn partitions_that_lost(
        &self,
        missing: Vec<ChunkId>,
    ) -> Result<BTreeSet<PartitionId>, ChunkError> {
        let infos = self.chunks.describe(&missing).await?;
        let read = move |catalog: PackCatalog<'_>| {
            let mut lost: BTreeMap<ChunkId, BTreeSet<PartitionId>> = BTreeMap::new();
            for (chunk, info) in missing.into_iter().zip(infos) {
                let partitions = partitions_that_had(catalog, &chunk, info.is_some())?;
                if !partitions.is_empty() {
                    lost.insert(chunk, partitions);
                }
            }
            Ok(lost)
        };
        let lost = self.read_catalog(read).await?;
        if lost.is_empty() {
            return Ok(BTreeSet::new());
        }
        // A chunk may have arrived in the meantime.
        let ids: Vec<ChunkId> = lost.keys().copied().collect();
        let present = self.chunks.has(&ids).await?;
        let absent = lost.into_values().zip(present).filter(|(_, present)| !present);
        Ok(absent.flat_map(|(partitions, _)| partitions).collect())
    }

    /// Removes the chunks whose replicas a pack makes unnecessary.
    async fn without_covered(&self, chunks: BTreeSet<ChunkId>) -> Result<BTreeSet<ChunkId>, StoreError> {
        if chunks.is_empty() || !self.has_packs() {
            return Ok(chunks);
        }
        let now = self.clock.now();
        self.read_catalog(move |catalog| {
            let store = catalog.store;
            let mut uncovered = BTreeSet::new();
            for chunk in chunks {
                if !(DemandReader { store, now }).is_covered(catalog, &chunk)? {
                    uncovered.insert(chunk);
                }
            }
            Ok(uncovered)
        })
        .await
    }

    /// Returns whether the region has ever written a pack. Costs one point read.
    #[must_use]
    pub fn has_packs(&self) -> bool {
        !matches!(
            PackCatalog::local(self.database.store.as_ref()).totals(),
            Ok(None)
        )
    }

    /// Returns `chunks` and the chunks that the stored manifests among them list. A row that adds a
    /// reference to a stored manifest can require replicas of chunks that are only in packs.
    /// Returns `None` if there are too many chunks, in which case the caller must scan the queue.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    pub async fn with_listed(&self, mut chunks: Vec<ChunkId>) -> Result<Option<Vec<ChunkId>>, ChunkError> {
        if !self.has_packs() {
            return Ok(Some(chunks));
        }
        let ids = chunks.clone();
        let manifests = self.read_index(move |store| {
            let is_manifest = |id| {
                is_expanded(store, id)
                    .map(|found| found.then_some(id))
                    .transpose()
            };
            ids.into_iter()
                .filter_map(is_manifest)
                .collect::<Result<Vec<_>, _>>()
                .map_err(store_error)
        });
        for id in manifests.await? {
            // A corrupt manifest is expanded when it has been fetched again.
            let bytes = self.chunks.get(id).await.unwrap_or_default();
            let listed = bytes
                .and_then(|bytes| manifest::decode(&bytes))
                .unwrap_or_default();
            chunks.extend(listed.iter().map(|chunk| chunk.id));
            if chunks.len() > limits::NEW_REFERENCES_MAX {
                return Ok(None);
            }
        }
        Ok(Some(chunks))
    }

    /// Like [`ChunkStore::list`], but includes the chunks in the region's packs.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    pub async fn list_with_packs(&self, after: Option<ChunkId>) -> Result<ChunkPage, ChunkError> {
        let replicas = self.chunks.list(after).await?.ids;
        let packed = self
            .read_catalog(move |catalog| catalog.chunks_after(after))
            .await?;
        // A short page does not end the index, so later replicas belong to the next page.
        let last = packed.last().copied();
        let replicas = replicas
            .into_iter()
            .filter(|id| last.is_none_or(|last| *id <= last));
        let ids: BTreeSet<ChunkId> = replicas.chain(packed).collect();
        let ids: Vec<ChunkId> = ids.into_iter().take(limits::CHUNK_PAGE_MAX).collect();
        let next = ids.last().copied();
        Ok(ChunkPage { ids, next })
    }

    /// Returns the referenced manifests that have not arrived. The reference index is
    /// missing the chunks that such a manifest lists.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    pub async fn missing_manifests(&self) -> Result<MissingManifests, ChunkError> {
        // Exclude the removal of manifest references.
        let _guard = self.manifests.read().await;
        let reading = self.read_index(|store| unexpanded_manifests(store).map_err(store_error));
        let (unexpanded, obsolete) = reading.await?;
        for keys in obsolete.chunks(CHANGES_PER_WRITE) {
            let mut set = WriteSet::new();
            keys.iter().for_each(|key| set.delete(Family::Chunks, key));
            // An obsolete marker is harmless, and the next call tries again.
            let _ = self.database.commit(set, Durability::Deferred).await;
        }
        Ok(self.manifest_ages.lock().observe(unexpanded, &self.quarantine))
    }

    /// Returns the subset of `chunks` that rows on this node reference, directly or through a
    /// manifest.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    pub async fn referenced(&self, chunks: Vec<ChunkId>) -> Result<Vec<ChunkId>, ChunkError> {
        let check = move |store: &dyn Store| {
            let mut referenced = Vec::new();
            for chunk in chunks {
                if ReferenceStatus::read(store, &chunk)?.has_owner {
                    referenced.push(chunk);
                }
            }
            Ok(referenced)
        };
        Ok(self.read_index(check).await?)
    }

    /// Scans one page of references following `after` and returns the chunks that are missing
    /// locally. Also deletes orphaned manifest references, which a crash can leave behind.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    pub async fn missing_after(&self, after: Option<ChunkId>) -> Result<ChunkPage, ChunkError> {
        let (referenced, has_more) = self
            .read_index(move |store| referenced_after(store, after))
            .await?;
        let next = referenced.last_key_value().map(|(chunk, _)| *chunk);
        let manifests = referenced.values().flat_map(|referrers| &referrers.manifests);
        let listed: BTreeSet<ChunkId> = referenced.keys().chain(manifests).copied().collect();
        let listed: Vec<ChunkId> = listed.into_iter().collect();
        let present = self.chunks.has(&listed).await?;
        let absent = absent_among(listed, present);
        let is_lost = |manifest: &&ChunkId| absent.contains(*manifest);
        let lost: BTreeSet<ChunkId> = referenced
            .values()
            .flat_map(|referrers| &referrers.manifests)
            .filter(is_lost)
            .copied()
            .collect();
        let gone = self.purge_manifest_references(&referenced, lost).await?;
        let absent = self.without_covered(absent).await?;
        let is_needed = |referrers: &Referrers| {
            let mut manifests = referrers.manifests.iter();
            referrers.has_rows || manifests.any(|manifest| !gone.contains(manifest))
        };
        let missing = referenced
            .iter()
            .filter(|&(chunk, referrers)| absent.contains(chunk) && is_needed(referrers));
        Ok(ChunkPage {
            ids: missing.map(|(chunk, _)| *chunk).collect(),
            next: next.filter(|_| has_more),
        })
    }

    /// Deletes the chunk references of manifests that are neither stored on this node nor in use.
    /// Returns the IDs of those manifests.
    async fn purge_manifest_references(
        &self,
        referenced: &BTreeMap<ChunkId, Referrers>,
        lost: BTreeSet<ChunkId>,
    ) -> Result<BTreeSet<ChunkId>, ChunkError> {
        if lost.is_empty() {
            return Ok(lost);
        }
        // Exclude concurrent manifest puts.
        let _guard = self.manifests.write().await;
        let read = move |store: &dyn Store| {
            // A manifest whose write failed partway may turn out to exist once the store is
            // reopened.
            store.recover()?;
            let mut unused = Vec::new();
            for manifest in lost {
                if !ReferenceStatus::read(store, &manifest)?.is_used {
                    unused.push(manifest);
                }
            }
            Ok(unused)
        };
        let unused = self.read_index(read).await?;
        let present = self.chunks.has(&unused).await?;
        let gone = absent_among(unused, present);
        let mut changes = Vec::new();
        for (chunk, referrers) in referenced {
            let manifests = referrers
                .manifests
                .iter()
                .copied()
                .filter(|manifest| gone.contains(manifest));
            changes.extend(
                manifests.map(|manifest| (reference_key(*chunk, Referrer::Manifest(manifest)), None)),
            );
        }
        self.apply_changes(changes).await?;
        if !gone.is_empty() {
            let ids: Vec<ChunkId> = referenced.keys().copied().collect();
            self.queues.push(ChunkQueue::Garbage, &ids).await?;
        }
        Ok(gone)
    }

    /// Returns the size of the chunks that count against an owner's chunk budget. Quarantined chunks
    /// do not count, because the owner cannot remove them.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    pub fn charged_bytes(&self, owner: ChunkOwner) -> Result<u64, ChunkError> {
        let stored = self.chunks.owner_bytes(owner)?;
        Ok(stored.saturating_sub(self.sweeps.quarantined_bytes(owner)))
    }

    async fn read_catalog<T: Send + 'static>(
        &self,
        read: impl FnOnce(PackCatalog<'_>) -> Result<T, ReadError> + Clone + Send + 'static,
    ) -> Result<T, StoreError> {
        self.catalog.read(read).await.map_err(store_error)
    }

    /// Runs an index read as blocking work, because it may wait for the disk.
    async fn read_index<T: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn Store) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let result = self.database.run(read).await;
        // The result is missing only if the runtime is shutting down.
        result.unwrap_or(Err(StoreError::Closed))
    }

    async fn apply_changes(&self, changes: Vec<MarkerUpdate>) -> Result<(), StoreError> {
        for batch in changes.chunks(CHANGES_PER_WRITE) {
            let mut set = WriteSet::new();
            for (key, value) in batch {
                match value {
                    Some(value) => set.put(Family::References, key, value),
                    None => set.delete(Family::References, key),
                }
            }
            self.database.commit(set, Durability::Deferred).await?;
        }
        Ok(())
    }
}

/// Returns the chunks whose entry in `present`, a result of [`ChunkStore::has`], is `false`.
fn absent_among(chunks: Vec<ChunkId>, present: Vec<bool>) -> BTreeSet<ChunkId> {
    chunks
        .into_iter()
        .zip(present)
        .filter(|(_, is_present)| !is_present)
        .map(|(chunk, _)| chunk)
        .collect()
}

fn store_error(error: ReadError) -> StoreError {
    match error {
        ReadError::Store(error) => error,
        ReadError::Decode(error) => StoreError::Corrupted {
            path: "db".into(),
            detail: error.to_string(),
        },
    }
}

#[cfg(test)]
#[path = "node_chunks_test.rs"]
mod tests;
