//! Tracks references to a node's chunks in order to find missing chunks and collect garbage.
//!
//! Chunks are referenced by rows and by manifests, which are chunks that list other chunks. The
//! reference index records both kinds, as well as the time since which no row has needed a chunk. A
//! manifest's references are written before the manifest and deleted after it, so a stored manifest
//! always has them.
//!
//! A chunk is deleted once no manifest lists it and it has been neither put nor needed by a row for
//! the grace period. A writer can therefore reference a recently put or referenced chunk without
//! coordination (decision 0039).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{RwLock, oneshot};

use crate::model::chunk::{Chunk, ChunkOwner};
use crate::model::hlc::WallTime;
use crate::model::ids::PartitionId;
use crate::model::object::ChunkId;
use crate::ports::blocking::BlockingWork;
use crate::ports::chunks::{ChunkError, ChunkPage, ChunkStore, IsUsed};
use crate::ports::store::{Committer, Durability, Family, Store, StoreError, WriteSet};
use crate::storage::chunk_references::{Known, Referrers, key_of, needed_by, referred_after};
use crate::wire::keys::references::Referrer;
use crate::wire::manifest;
use crate::wire::values::encode_unused_since;

/// Maximum number of index changes per write set. Sets this small are accepted even on a full disk
/// ([`WriteSet::is_trim`]).
const CHANGES_TOGETHER: usize = 128;
/// An index key and its new value. `None` deletes the key.
type Change = (Vec<u8>, Option<Vec<u8>>);

/// A chunk that no row on this node has needed for the grace period. A put, a pin or a manifest may
/// still keep it alive.
#[derive(Debug)]
pub struct Garbage {
    pub id: ChunkId,
    is_manifest: bool,
}

/// The result of checking a page of chunks against the reference index.
#[derive(Default)]
struct Looked {
    /// Updates to apply to the index.
    changes: Vec<Change>,
    garbage: Vec<Garbage>,
}

impl Looked {
    fn at(
        store: &dyn Store,
        chunks: Vec<ChunkId>,
        grace: Duration,
        now: WallTime,
    ) -> Result<Self, StoreError> {
        let mut looked = Self::default();
        for chunk in chunks {
            let known = Known::read(store, &chunk)?;
            let note = |value| (key_of(chunk, Referrer::Nobody), value);
            match known.unused_since {
                Some(_) if known.has_owner => looked.changes.push(note(None)),
                None if !known.has_owner => looked.changes.push(note(Some(encode_unused_since(now)))),
                Some(_) if known.is_unused_for(grace, now) => looked.garbage.push(Garbage {
                    id: chunk,
                    is_manifest: known.is_manifest,
                }),
                _ => {}
            }
        }
        Ok(looked)
    }
}

/// A node's chunks and their reference index. All puts and removals must go through this type.
pub struct NodeChunks {
    chunks: Arc<dyn ChunkStore>,
    store: Arc<dyn Store>,
    committer: Arc<dyn Committer>,
    blocking: BlockingWork,
    /// Held shared while storing a manifest, and exclusively while deleting manifest references.
    manifests: RwLock<()>,
}

impl NodeChunks {
    /// Wraps `chunks`. `store` holds the rows that reference them.
    #[must_use]
    pub fn new(
        chunks: Arc<dyn ChunkStore>,
        store: Arc<dyn Store>,
        committer: Arc<dyn Committer>,
        blocking: BlockingWork,
    ) -> Self {
        Self {
            chunks,
            store,
            committer,
            blocking,
            manifests: RwLock::new(()),
        }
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
        let Some(named) = manifest::decode(chunk.bytes()) else {
            return Ok((self.chunks.put(chunk).await?, Vec::new()));
        };
        let id = chunk.id();
        let named: Vec<ChunkId> = named.iter().map(|chunk| chunk.id).collect();
        let not_removed = self.manifests.read().await;
        let mut references = WriteSet::new();
        for chunk in named.iter().chain([&id]) {
            let key = key_of(*chunk, Referrer::Manifest(id));
            references.put(Family::References, &key, &[]);
        }
        // Synced, because the manifest survives a crash and its references must too.
        self.write(references, Durability::Synced).await?;
        let put = self.chunks.put(chunk).await;
        drop(not_removed);
        if put.is_err() {
            // Stale references would keep the listed chunks alive. If this cleanup fails, the next
            // scan removes them.
            let referrers = Referrers {
                has_rows: false,
                manifests: vec![id],
            };
            let named = named.iter().chain([&id]);
            let referred = named.map(|chunk| (*chunk, referrers.clone())).collect();
            let _ = self.forget_manifests(&referred, [id].into()).await;
        }
        Ok((put?, named))
    }

    /// Returns the subset of `chunks` that rows need but that is missing locally, grouped by the
    /// partition of a referencing row.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    pub async fn lacking(
        &self,
        chunks: Vec<ChunkId>,
    ) -> Result<BTreeMap<PartitionId, Vec<ChunkId>>, ChunkError> {
        let has = self.chunks.has(&chunks).await?;
        let absent = chunks.into_iter().zip(has).filter(|(_, has)| !has);
        let absent: BTreeSet<ChunkId> = absent.map(|(chunk, _)| chunk).collect();
        let mut lacking: BTreeMap<PartitionId, Vec<ChunkId>> = BTreeMap::new();
        if absent.is_empty() {
            return Ok(lacking);
        }
        let look = move |store: &dyn Store| {
            for chunk in absent {
                if let Some(row) = needed_by(store, &chunk)? {
                    lacking.entry(row.partition).or_default().push(chunk);
                }
            }
            Ok(lacking)
        };
        Ok(self.look(look).await?)
    }

    /// Returns those of the chunks that a row on this node needs, directly or through a manifest.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    pub async fn referenced(&self, chunks: Vec<ChunkId>) -> Result<Vec<ChunkId>, ChunkError> {
        let check = move |store: &dyn Store| {
            let mut referenced = Vec::new();
            for chunk in chunks {
                if Known::read(store, &chunk)?.has_owner {
                    referenced.push(chunk);
                }
            }
            Ok(referenced)
        };
        Ok(self.look(check).await?)
    }

    /// Scans one page of references following `after` and returns the chunks that are missing
    /// locally. Also deletes orphaned manifest references, which a crash can leave behind.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    pub async fn missing_after(&self, after: Option<ChunkId>) -> Result<ChunkPage, ChunkError> {
        let (referred, has_more) = self.look(move |store| referred_after(store, after)).await?;
        let next = referred.last_key_value().map(|(chunk, _)| *chunk);
        let manifests = referred.values().flat_map(|referrers| &referrers.manifests);
        let named: BTreeSet<ChunkId> = referred.keys().chain(manifests).copied().collect();
        let named: Vec<ChunkId> = named.into_iter().collect();
        let has = self.chunks.has(&named).await?;
        let absent = named.into_iter().zip(has).filter(|(_, has)| !has);
        let absent: BTreeSet<ChunkId> = absent.map(|(chunk, _)| chunk).collect();
        let is_lost = |manifest: &&ChunkId| absent.contains(*manifest);
        let lost = referred.values().flat_map(|referrers| &referrers.manifests);
        let lost: BTreeSet<ChunkId> = lost.filter(is_lost).copied().collect();
        let gone = self.forget_manifests(&referred, lost).await?;
        let is_needed = |referrers: &Referrers| {
            let mut manifests = referrers.manifests.iter();
            referrers.has_rows || manifests.any(|manifest| !gone.contains(manifest))
        };
        let missing = referred
            .iter()
            .filter(|&(chunk, referrers)| absent.contains(chunk) && is_needed(referrers));
        Ok(ChunkPage {
            ids: missing.map(|(chunk, _)| *chunk).collect(),
            next: next.filter(|_| has_more),
        })
    }

    /// Deletes the references held by manifests that are both absent and unused. Returns those
    /// manifests.
    async fn forget_manifests(
        &self,
        referred: &BTreeMap<ChunkId, Referrers>,
        lost: BTreeSet<ChunkId>,
    ) -> Result<BTreeSet<ChunkId>, ChunkError> {
        if lost.is_empty() {
            return Ok(lost);
        }
        // Exclude concurrent manifest puts.
        let _alone = self.manifests.write().await;
        let look = move |store: &dyn Store| {
            // A manifest whose write failed partway may turn out to exist once the store is
            // reopened.
            store.recover()?;
            let mut unused = Vec::new();
            for manifest in lost {
                if !Known::read(store, &manifest)?.is_used {
                    unused.push(manifest);
                }
            }
            Ok(unused)
        };
        let unused = self.look(look).await?;
        let has = self.chunks.has(&unused).await?;
        let gone = unused.into_iter().zip(has).filter(|(_, has)| !has);
        let gone: BTreeSet<ChunkId> = gone.map(|(manifest, _)| manifest).collect();
        let mut changes = Vec::new();
        for (chunk, referrers) in referred {
            let manifests = referrers.manifests.iter().copied();
            let manifests = manifests.filter(|manifest| gone.contains(manifest));
            changes.extend(manifests.map(|manifest| (key_of(*chunk, Referrer::Manifest(manifest)), None)));
        }
        self.change(changes).await?;
        Ok(gone)
    }

    /// Scans one page of chunks following `after`. Returns the garbage and the cursor for the next
    /// page.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    pub async fn garbage_after(
        &self,
        after: Option<ChunkId>,
        grace: Duration,
        now: WallTime,
    ) -> Result<(Vec<Garbage>, Option<ChunkId>), ChunkError> {
        self.garbage_in(self.chunks.list(after).await?, grace, now).await
    }

    /// Like [`Self::garbage_after`], but skips the chunks of other owners.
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
        self.garbage_in(page, grace, now).await
    }

    async fn garbage_in(
        &self,
        ChunkPage { ids, next }: ChunkPage,
        grace: Duration,
        now: WallTime,
    ) -> Result<(Vec<Garbage>, Option<ChunkId>), ChunkError> {
        let look = move |store: &dyn Store| Looked::at(store, ids, grace, now);
        let Looked { changes, garbage } = self.look(look).await?;
        self.change(changes).await?;
        Ok((garbage, next))
    }

    /// Removes the chunks that are still garbage and returns how many were removed.
    ///
    /// # Errors
    /// [`ChunkError::Store`]. Some chunks may already have been removed.
    pub async fn remove(&self, garbage: Vec<Garbage>, grace: Duration) -> Result<u64, ChunkError> {
        let (mut removed, mut chunks) = (0, Vec::new());
        // Remove manifests first, so that the chunks they list can be removed in the same pass.
        for Garbage { id, is_manifest } in garbage {
            match is_manifest {
                true => removed += self.remove_manifest(id, grace).await?,
                false => chunks.push(id),
            }
        }
        if !chunks.is_empty() {
            removed += self.chunks.remove(&chunks, grace, self.is_used()).await?;
            let has = self.chunks.has(&chunks).await?;
            let gone = chunks.into_iter().zip(has).filter(|(_, has)| !has);
            let notes = gone.map(|(chunk, _)| (key_of(chunk, Referrer::Nobody), None));
            self.change(notes.collect()).await?;
        }
        Ok(removed)
    }

    async fn remove_manifest(&self, id: ChunkId, grace: Duration) -> Result<u64, ChunkError> {
        let _alone = self.manifests.write().await;
        let named = match self.chunks.get(id).await {
            Ok(bytes) => bytes
                .and_then(|bytes| manifest::decode(&bytes))
                .unwrap_or_default(),
            // The scan after the next restart cleans up its references.
            Err(ChunkError::Damaged { .. }) => Vec::new(),
            Err(error) => return Err(error),
        };
        let removed = self.chunks.remove(&[id], grace, self.is_used()).await?;
        if removed > 0 {
            let named = named.iter().map(|chunk| chunk.id).chain([id]);
            let references = named.map(|chunk| (key_of(chunk, Referrer::Manifest(id)), None));
            let note = (key_of(id, Referrer::Nobody), None);
            self.change(references.chain([note]).collect()).await?;
        }
        Ok(removed)
    }

    /// Returns the liveness check that the chunk store runs just before removing a chunk.
    fn is_used(&self) -> IsUsed {
        let store = Arc::clone(&self.store);
        Arc::new(move |chunk: &ChunkId| Ok(Known::read(store.as_ref(), chunk)?.is_used))
    }

    /// Runs an index read as blocking work, because it may wait for the disk.
    async fn look<T: Send + 'static>(
        &self,
        look: impl FnOnce(&dyn Store) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let store = Arc::clone(&self.store);
        let looked = self.blocking.run(move || look(store.as_ref())).await;
        // The result is missing only if the runtime is shutting down.
        looked.unwrap_or(Err(StoreError::Closed))
    }

    async fn change(&self, changes: Vec<Change>) -> Result<(), StoreError> {
        for together in changes.chunks(CHANGES_TOGETHER) {
            let mut set = WriteSet::new();
            for (key, value) in together {
                match value {
                    Some(value) => set.put(Family::References, key, value),
                    None => set.delete(Family::References, key),
                }
            }
            self.write(set, Durability::Deferred).await?;
        }
        Ok(())
    }

    async fn write(&self, set: WriteSet, durability: Durability) -> Result<(), StoreError> {
        let (done, written) = oneshot::channel();
        let told = Box::new(move |result| drop(done.send(result)));
        self.committer.submit(set, durability, told);
        written.await.unwrap_or(Err(StoreError::Closed))
    }
}

#[cfg(test)]
#[path = "node_chunks_test.rs"]
mod tests;
